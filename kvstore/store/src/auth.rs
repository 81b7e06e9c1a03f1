//! Users, roles, and permissions on ranges of keys.
//!
//! ```text
//! AuthCommand in log order ─► AuthStore ── users ─► roles ─► permissions
//!                                 └─► EffectivePermissions: the keys that a user may read and write
//! ```
//!
//! Invariants:
//! - Deterministic: the same commands in the same order create the same state on every member.
//!   Commands therefore carry passwords that are already hashed, and token secrets that the
//!   requesting member has already generated.
//! - A refused command changes nothing and does not increase the revision.
//! - Everything that is not granted is denied. A user with the role `root` may do everything.
//!
//! The rules and error messages match etcd (`server/auth/store.go`, `range_perm_cache.go`),
//! including the quirks that clients can observe.

mod apply;
mod command;
mod error;
mod key_set;

pub use command::{AuthChange, AuthCommand, AuthOutcome};
pub use error::AuthError;
pub use key_set::KeySet;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::KeyRange;

/// The name of the administrator user and role. This user must exist and hold this role before
/// authentication can be enabled.
pub const ROOT: &str = "root";

/// The store's authentication state: all users and roles, and whether authentication is enabled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthStore {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash of the password. An empty hash matches no password.
    pub password_hash: Bytes,
    /// The user can only authenticate with a certificate.
    pub no_password: bool,
    /// The names of the roles that are granted to the user.
    pub roles: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The role's permissions, sorted by key and then by the order in which they were granted.
    pub permissions: Vec<Permission>,
}

/// A permission on a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    pub kind: PermissionKind,
    /// The first key of the range that the permission covers.
    pub key: Bytes,
    /// End of the range in etcd's form: empty for one key, one zero byte for no end.
    pub range_end: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionKind {
    /// Allows reading and watching the keys in the range.
    Read,
    /// Allows writing and deleting the keys in the range.
    Write,
    ReadWrite,
    /// A permission type that etcd's API does not define. It is stored, but allows nothing.
    Unknown(i32),
}

/// The combined permissions of all roles that are granted to a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EffectivePermissions {
    /// Whether the user has the `root` role, which allows every operation.
    pub root: bool,
    /// Keys that the user may get and watch.
    pub read: KeySet,
    /// Keys that the user may put and delete.
    pub write: KeySet,
}

impl Default for AuthStore {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl AuthStore {
    /// The value that [`AuthStore::version`] returns while authentication is disabled.
    ///
    /// The auth revision never has this value while authentication is enabled, because enabling
    /// requires a root user, and creating that user increases the revision.
    pub const OFF: u64 = 1;

    /// Restores exported users and roles.
    pub fn from_parts(
        enabled: bool,
        revision: u64,
        users: impl IntoIterator<Item = (String, User)>,
        roles: impl IntoIterator<Item = (String, Role)>,
    ) -> Self {
        Self {
            enabled,
            revision,
            users: users.into_iter().collect(),
            roles: roles.into_iter().collect(),
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision. It starts at 1, and increases with each change to users or roles
    /// and when authentication is disabled.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the version of the permissions that requests are authorized against: the auth
    /// revision, or [`AuthStore::OFF`] while authentication is disabled.
    pub fn version(&self) -> u64 {
        if self.enabled {
            self.revision
        } else {
            Self::OFF
        }
    }

    /// Whether the permissions have changed since a request was authorized at `version`, so that
    /// the request must be authorized again.
    ///
    /// Always false while authentication is disabled, and for version 0, which stands for requests that need
    /// no permissions.
    pub fn is_outdated(&self, version: u64) -> bool {
        self.enabled && version != 0 && version != self.revision
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.users.iter().map(|(name, user)| (&name[..], user))
    }

    /// Returns all roles, sorted by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &Role)> {
        self.roles.iter().map(|(name, role)| (&name[..], role))
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    /// Checks that a user may manage users, roles and members. An empty name is an anonymous client.
    ///
    /// Everyone may do so while authentication is disabled.
    ///
    /// # Errors
    /// [`AuthError`] if authentication is on, and the user is anonymous, unknown or without the role `root`.
    pub fn check_root(&self, user: &str) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        if user.is_empty() {
            return Err(AuthError::UserEmpty);
        }

        let user = self.user(user).ok_or(AuthError::UserNotFound)?;
        if user.roles.contains(ROOT) {
            Ok(())
        } else {
            Err(AuthError::PermissionDenied)
        }
    }

    /// Returns the combined permissions of a user's roles, or `None` if the user does not exist.
    pub fn granted(&self, user: &str) -> Option<EffectivePermissions> {
        let user = self.user(user)?;
        let permissions = || {
            user.roles
                .iter()
                .filter_map(|role| self.role(role))
                .flat_map(|role| &role.permissions)
        };
        let allowed_keys = |kind| {
            permissions()
                .filter(|permission| permission.allows(kind))
                .map(Permission::range)
                .collect()
        };

        Some(EffectivePermissions {
            root: user.roles.contains(ROOT),
            read: allowed_keys(PermissionKind::Read),
            write: allowed_keys(PermissionKind::Write),
        })
    }
}

impl PermissionKind {
    /// Returns the numeric value of this permission type in etcd's API.
    pub fn number(self) -> i32 {
        match self {
            Self::Read => 0,
            Self::Write => 1,
            Self::ReadWrite => 2,
            Self::Unknown(number) => number,
        }
    }

    pub fn from_number(number: i32) -> Self {
        match number {
            0 => Self::Read,
            1 => Self::Write,
            2 => Self::ReadWrite,
            unknown => Self::Unknown(unknown),
        }
    }
}

impl Permission {
    pub fn range(&self) -> KeyRange {
        KeyRange::new(self.key.clone(), self.range_end.clone())
    }

    fn allows(&self, kind: PermissionKind) -> bool {
        self.kind == PermissionKind::ReadWrite || self.kind == kind
    }
}
