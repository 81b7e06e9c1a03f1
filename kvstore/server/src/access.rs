//! Decides which user may read and write which keys.
//!
//! ```text
//! certificate, token ─► Credentials ─► Authorizer ─► Permissions
//!                                          └─ AccessRules, or users and roles in the store
//! ```
//!
//! Invariants:
//! - Each request uses the current rules. The permissions of a user are computed once for each version of the
//!   rules.
//! - A range is allowed only if every key that it can contain, now or later, is granted. Granted ranges that
//!   touch or overlap count as one.
//! - Without a grant, everything is denied.

mod authorizer;
mod credentials;
mod permissions;

pub(crate) use authorizer::{Authorizer, Identity, PermissionChanges};
pub(crate) use credentials::Credentials;
pub use permissions::Permissions;

use std::collections::BTreeMap;

use landbridge_kvstore_store::KeyRange;
use tokio::sync::watch;

use crate::auth_token::AuthToken;

/// The source of user permissions: either access rules set by the embedding program, or users and
/// roles in the store.
#[derive(Clone, Debug)]
pub enum Access {
    /// Access rules from the program that runs this server as a library. It may change them at any
    /// time, and a change applies to the next request and to running watches.
    Rules(watch::Receiver<AccessRules>),
    /// Users and roles in the store, as in etcd. Clients change them through the Auth service.
    Store(AuthOptions),
}

/// Settings for password and token authentication.
#[derive(Clone, Debug)]
pub struct AuthOptions {
    /// The kind of token that a client gets for its password, as in etcd's `--auth-token`. The
    /// lifetime of tokens of the kind `simple` is configured separately, in the engine's options.
    pub token: AuthToken,
    /// Cost of checking a password, as a power of two from 4 to 31; etcd's `--bcrypt-cost`.
    pub bcrypt_cost: u32,
}

impl Default for AuthOptions {
    fn default() -> Self {
        Self {
            token: AuthToken::Simple,
            bcrypt_cost: 10,
        }
    }
}

/// The access rules that determine which store keys each user may read and write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessRules {
    /// Access control is disabled, so every client may perform every operation.
    Open,
    /// Users are identified by the common name of their certificate, and may do what is granted to them.
    ByUser(Grants),
}

/// The grants of all users. Each agent of a cluster is a user, and all of them are checked again
/// whenever a node joins, so finding one must not take longer in a large cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants(BTreeMap<String, Vec<Grant>>);

impl Grants {
    fn of(&self, user: &str) -> &[Grant] {
        self.0.get(user).map_or(&[], Vec::as_slice)
    }
}

impl From<Vec<Grant>> for Grants {
    fn from(grants: Vec<Grant>) -> Self {
        let mut by_user: BTreeMap<String, Vec<Grant>> = BTreeMap::new();
        for grant in grants {
            by_user.entry(grant.user.clone()).or_default().push(grant);
        }
        Self(by_user)
    }
}

/// The permissions granted to one user. Several grants for the same user are combined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The user name, which must exactly match the common name of the client certificate.
    pub user: String,
    /// Whether the user has root permissions, which allow every operation.
    pub root: bool,
    /// Keys that the user may read and watch.
    pub read: Vec<KeyRange>,
    /// Keys that the user may put and delete.
    pub write: Vec<KeyRange>,
    /// A certificate with one of these public keys has no permissions, whatever other grants say.
    pub revoked: Vec<KeyFingerprint>,
    /// If set, only a certificate with this public key is accepted. All other keys count as
    /// revoked.
    pub only_key: Option<KeyFingerprint>,
}

/// SHA-256 of the `SubjectPublicKeyInfo` of a certificate.
pub type KeyFingerprint = [u8; 32];

/// Why a request is rejected. The error messages are part of etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The client has neither a certificate nor a token.
    #[error("etcdserver: user name is empty")]
    Anonymous,
    #[error("etcdserver: permission denied")]
    Denied,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    /// Users and roles have changed since the token was issued, or while the request was processed.
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
    #[error("etcdserver: user name not found")]
    UserNotFound,
}

impl AccessRules {
    /// Returns the permissions of a user; `None` is a connection without a certificate.
    ///
    /// # Errors
    /// [`AccessError::Anonymous`] if the rules require a user and the client has no user name, and
    /// [`AccessError::Denied`] if the user has no grant.
    pub fn of(&self, user: Option<&str>) -> Result<Permissions, AccessError> {
        let Self::ByUser(grants) = self else {
            return Ok(Permissions::all());
        };

        let user = user
            .filter(|user| !user.is_empty())
            .ok_or(AccessError::Anonymous)?;
        let grants = grants.of(user);
        if grants.is_empty() {
            return Err(AccessError::Denied);
        }
        if grants.iter().any(|grant| grant.root) {
            return Ok(Permissions::all());
        }

        let read = grants
            .iter()
            .flat_map(|grant| grant.read.iter().cloned())
            .collect();
        let write = grants
            .iter()
            .flat_map(|grant| grant.write.iter().cloned())
            .collect();
        Ok(Permissions::from_rules(read, write))
    }

    pub(crate) fn is_revoked(&self, user: &str, key: &KeyFingerprint) -> bool {
        let Self::ByUser(grants) = self else {
            return false;
        };

        grants.of(user).iter().any(|grant| {
            grant.revoked.contains(key) || grant.only_key.is_some_and(|only_key| only_key != *key)
        })
    }
}

#[cfg(test)]
mod tests;
