//! Commands that change users and roles.

use bytes::Bytes;

use super::Permission;

/// A change of users and roles, and the user that requested it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthCommand {
    /// The requesting user; empty for an anonymous client. Permissions are checked when the command is
    /// applied.
    pub by: String,
    pub change: AuthChange,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthChange {
    /// Enable authentication.
    Enable,
    /// Disable authentication.
    Disable,
    /// Create a token for a user. The member that received the request has already checked the password.
    /// Needs no permission.
    Authenticate {
        user: String,
        /// The random part of the new authentication token.
        secret: String,
    },
    UserAdd {
        name: String,
        password_hash: Bytes,
        /// The user has no password; `password_hash` is ignored.
        no_password: bool,
    },
    UserDelete {
        name: String,
    },
    UserChangePassword {
        name: String,
        /// The new password hash, or `None` if the hash in the request is invalid.
        password_hash: Option<Bytes>,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        name: String,
    },
    /// Delete a role and revoke it from all users.
    RoleDelete {
        name: String,
    },
    /// Add a permission to a role, or change the kind (read or write) of an existing permission.
    RoleGrantPermission {
        role: String,
        /// The permission to grant, or `None` if the request did not include it.
        permission: Option<Permission>,
    },
    RoleRevokePermission {
        role: String,
        /// The first key of the range whose permission is revoked.
        key: Bytes,
        /// The end of the key range whose permission is revoked. The range must be exactly the one
        /// that was granted.
        range_end: Bytes,
    },
}

/// The effect of an auth command on the clients' authentication tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthOutcome {
    /// The command succeeded, and all authentication tokens stay valid.
    Done,
    /// Authentication was disabled, which invalidates all tokens.
    Disabled,
    /// A user was deleted or changed password, which invalidates that user's tokens.
    TokensRevoked { user: String },
    /// A user has authenticated and is issued a new token.
    Authenticated {
        user: String,
        /// The new auth token in etcd's format: a random secret, a dot, and the Raft log index of
        /// the login command.
        token: String,
    },
}
