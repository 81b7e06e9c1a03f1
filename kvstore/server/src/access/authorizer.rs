//! Identifies users by their credentials, and looks up their permissions.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use landbridge_kvstore_store::auth::AuthStore;
use tokio::sync::watch;

use super::{
    Access, AccessError, AccessRules, AuthOptions, Credentials, KeyFingerprint, Permissions,
};
use crate::auth_token::AuthToken;
use crate::engine::Engine;

/// Maximum number of users in the permission cache. A limit is needed because every certificate
/// that the CA signs can name a new user. It has room for the agents of the largest cluster, with two
/// certificates each.
const MAX_CACHED_USERS: usize = 16_384;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct User {
    /// The user name, or `None` if the client has neither a certificate nor a token.
    name: Option<Arc<str>>,
    /// The fingerprint of the certificate's key, or `None` if no certificate identifies the user.
    key: Option<KeyFingerprint>,
}

/// Authenticates clients and looks up their permissions.
#[derive(Debug)]
pub(crate) struct Authorizer {
    /// The users in the store, or `None` if the embedding program sets the access rules.
    users: Option<StoreUsers>,
    cache: Mutex<PermissionCache>,
}

/// The settings and the store handle for authenticating users that are managed through etcd's auth
/// API.
#[derive(Debug)]
struct StoreUsers {
    options: AuthOptions,
    engine: Engine,
}

/// Caches each user's permissions until the access rules change.
#[derive(Debug)]
struct PermissionCache {
    source: Source,
    by_user: HashMap<User, Result<Arc<Permissions>, AccessError>>,
}

#[derive(Clone, Debug)]
enum Source {
    Rules(watch::Receiver<AccessRules>),
    Store(watch::Receiver<Arc<AuthStore>>),
}

/// A user, as identified by its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    user: User,
    /// The auth revision (the version of the store's users and roles) at which the token was
    /// issued, if the token contains it.
    revision: Option<u64>,
}

/// Notifies when permissions may have changed.
#[derive(Clone, Debug)]
pub(crate) struct PermissionChanges(Source);

impl Authorizer {
    pub(crate) fn new(access: Access, engine: Engine) -> Self {
        match access {
            Access::Rules(rules) => Self::with_rules(rules),
            Access::Store(options) => Self::with_source(
                Source::Store(engine.auth()),
                Some(StoreUsers { options, engine }),
            ),
        }
    }

    pub(crate) fn with_rules(rules: watch::Receiver<AccessRules>) -> Self {
        Self::with_source(Source::Rules(rules), None)
    }

    fn with_source(source: Source, users: Option<StoreUsers>) -> Self {
        Self {
            users,
            cache: Mutex::new(PermissionCache {
                source,
                by_user: HashMap::new(),
            }),
        }
    }

    /// Returns the authentication settings for the users that are kept in the store, or `None` if
    /// the program that embeds the server sets the access rules.
    pub(crate) fn options(&self) -> Option<&AuthOptions> {
        self.users.as_ref().map(|users| &users.options)
    }

    /// Identifies the user: by the token if there is one, else by the certificate.
    ///
    /// # Errors
    /// [`AccessError::InvalidToken`] if the token is invalid, even if the certificate is valid.
    pub(crate) fn identify(&self, credentials: &Credentials) -> Result<Identity, AccessError> {
        let certificate_identity = Identity {
            user: User {
                name: credentials.user.clone(),
                key: credentials.key,
            },
            revision: None,
        };
        let (Some(StoreUsers { options, engine }), Some(token)) = (&self.users, &credentials.token)
        else {
            return Ok(certificate_identity);
        };
        if !engine.auth().borrow().is_enabled() {
            return Ok(certificate_identity);
        }

        let token_identity = match &options.token {
            AuthToken::Simple => engine
                .token_user(token)
                .map(|name| Identity::from_token(name, None)),
            AuthToken::Jwt(jwt) => jwt
                .verify(token)
                .map(|claims| Identity::from_token(claims.user, Some(claims.revision))),
            AuthToken::None => None,
        };
        token_identity.ok_or(AccessError::InvalidToken)
    }

    /// Returns the current permissions of a user.
    ///
    /// # Errors
    /// [`AccessError`] if the user has no permissions at all.
    pub(crate) fn permissions(&self, identity: &Identity) -> Result<Arc<Permissions>, AccessError> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let permissions = cache.permissions(&identity.user)?;

        // Mark the permissions as stale if users or roles have changed since the client's token was
        // issued. If the store has no users, or the embedding program sets the access rules, the
        // permissions have version 0, so no token is older than they are.
        if identity
            .revision
            .is_some_and(|revision| revision < permissions.version())
        {
            return Ok(Arc::new(Permissions::clone(&permissions).stale()));
        }
        Ok(permissions)
    }

    /// Like [`Authorizer::permissions`], but accepts tokens older than the last change of users and roles.
    pub(crate) fn permissions_by_name(
        &self,
        identity: &Identity,
    ) -> Result<Arc<Permissions>, AccessError> {
        self.permissions(&Identity {
            revision: None,
            ..identity.clone()
        })
    }

    pub(crate) fn changes(&self) -> PermissionChanges {
        PermissionChanges(
            self.cache
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .source
                .clone(),
        )
    }
}

impl Identity {
    fn from_token(name: Arc<str>, revision: Option<u64>) -> Self {
        Self {
            user: User {
                name: Some(name),
                key: None,
            },
            revision,
        }
    }

    /// Returns the user name, or an empty string if the client is anonymous.
    pub(crate) fn name(&self) -> &str {
        self.user.name.as_deref().unwrap_or_default()
    }
}

impl PermissionCache {
    /// Returns a user's permissions from the cache, or computes them. The cache is cleared when it
    /// is full or when the rules have changed.
    fn permissions(&mut self, user: &User) -> Result<Arc<Permissions>, AccessError> {
        let Self { source, by_user } = self;
        let mut get_or_compute =
            |is_outdated: bool, compute: &dyn Fn() -> Result<Permissions, AccessError>| {
                if is_outdated || by_user.len() >= MAX_CACHED_USERS {
                    by_user.clear();
                }
                if let Some(permissions) = by_user.get(user) {
                    return permissions.clone();
                }
                let permissions = compute().map(Arc::new);
                by_user.insert(user.clone(), permissions.clone());
                permissions
            };

        match source {
            Source::Rules(rules) => {
                let rules = rules.borrow_and_update();
                get_or_compute(rules.has_changed(), &|| match user {
                    User {
                        name: Some(name),
                        key: Some(key),
                    } if rules.is_revoked(name, key) => Err(AccessError::Denied),
                    User { name, .. } => rules.of(name.as_deref()),
                })
            }
            Source::Store(auth) => {
                let auth = auth.borrow_and_update();
                get_or_compute(auth.has_changed(), &|| match &user.name {
                    None if auth.is_enabled() => Err(AccessError::Anonymous),
                    user => Ok(Permissions::from_store(
                        &auth,
                        user.as_deref().unwrap_or_default(),
                    )),
                })
            }
        }
    }
}

impl PermissionChanges {
    /// Whether permissions may have changed since the last call.
    pub(crate) fn have_changed(&mut self) -> bool {
        match &mut self.0 {
            Source::Rules(rules) => rules.borrow_and_update().has_changed(),
            Source::Store(auth) => auth.borrow_and_update().has_changed(),
        }
    }

    /// Waits until permissions may have changed. Never returns if the source of the rules has been
    /// dropped.
    pub(crate) async fn changed(&mut self) {
        let changed = match &mut self.0 {
            Source::Rules(rules) => rules.changed().await,
            Source::Store(auth) => auth.changed().await,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
