//! Applies commands to users and roles.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    AuthChange, AuthCommand, AuthError, AuthOutcome, AuthStore, Permission, ROOT, Role, User,
};

impl AuthStore {
    /// Applies the auth command from Raft log entry `index`, if the requesting user is authorized.
    ///
    /// The `Arc` is replaced only if something changes, so callers can detect a change by comparing
    /// pointers.
    ///
    /// # Errors
    /// [`AuthError`] if the command is refused. The store is then unchanged.
    pub fn apply(
        this: &mut Arc<Self>,
        command: &AuthCommand,
        index: u64,
    ) -> Result<AuthOutcome, AuthError> {
        if let AuthChange::Authenticate { user, secret } = &command.change {
            return this.authenticate(user, secret, index);
        }
        this.check_root(&command.by)?;

        let mut updated_store = Self::clone(this);
        let outcome = updated_store.change(&command.change, index)?;
        if updated_store.revision != this.revision || updated_store.enabled != this.enabled {
            *this = Arc::new(updated_store);
        }
        Ok(outcome)
    }

    /// Dispatches a change to users or roles, from Raft log entry `index`, to its handler. Any
    /// change with an effect increases the auth revision or enables authentication.
    fn change(&mut self, change: &AuthChange, index: u64) -> Result<AuthOutcome, AuthError> {
        use AuthChange as Change;
        match change {
            Change::Enable => self.enable(),
            Change::Disable => Ok(self.disable()),
            Change::Authenticate { user, secret } => self.authenticate(user, secret, index),
            Change::UserAdd {
                name,
                password_hash,
                no_password,
            } => self.user_add(name, password_hash, *no_password),
            Change::UserDelete { name } => self.user_delete(name),
            Change::UserChangePassword {
                name,
                password_hash,
            } => self.user_change_password(name, password_hash.as_ref()),
            Change::UserGrantRole { user, role } => self.user_grant_role(user, role),
            Change::UserRevokeRole { user, role } => self.user_revoke_role(user, role),
            Change::RoleAdd { name } => self.role_add(name),
            Change::RoleDelete { name } => self.role_delete(name),
            Change::RoleGrantPermission { role, permission } => {
                self.role_grant_permission(role, permission.as_ref())
            }
            Change::RoleRevokePermission {
                role,
                key,
                range_end,
            } => self.role_revoke_permission(role, key, range_end),
        }
    }

    fn changed(&mut self) -> AuthOutcome {
        self.revision += 1;
        AuthOutcome::Done
    }

    /// Enables authentication. As in etcd, enabling does not increase the revision; disabling does.
    fn enable(&mut self) -> Result<AuthOutcome, AuthError> {
        if !self.enabled {
            let root = self.user(ROOT).ok_or(AuthError::RootUserMissing)?;
            if !root.roles.contains(ROOT) {
                return Err(AuthError::RootRoleMissing);
            }
            self.enabled = true;
        }
        Ok(AuthOutcome::Done)
    }

    fn disable(&mut self) -> AuthOutcome {
        if !self.enabled {
            return AuthOutcome::Done;
        }
        self.enabled = false;
        self.changed();
        AuthOutcome::Disabled
    }

    fn authenticate(&self, user: &str, secret: &str, index: u64) -> Result<AuthOutcome, AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        let account = self.user(user).ok_or(AuthError::AuthenticationFailed)?;
        if account.no_password {
            return Err(AuthError::AuthenticationFailed);
        }

        Ok(AuthOutcome::Authenticated {
            user: user.to_owned(),
            token: format!("{secret}.{index}"),
        })
    }

    fn user_add(
        &mut self,
        name: &str,
        password_hash: &Bytes,
        no_password: bool,
    ) -> Result<AuthOutcome, AuthError> {
        if name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(name) {
            return Err(AuthError::UserExists);
        }

        let password_hash = if no_password {
            Bytes::new()
        } else {
            password_hash.clone()
        };
        let user = User {
            password_hash,
            no_password,
            ..User::default()
        };
        self.users.insert(name.to_owned(), user);
        Ok(self.changed())
    }

    fn user_delete(&mut self, name: &str) -> Result<AuthOutcome, AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.users.remove(name).ok_or(AuthError::UserNotFound)?;
        self.changed();
        Ok(AuthOutcome::TokensRevoked {
            user: name.to_owned(),
        })
    }

    fn user_change_password(
        &mut self,
        name: &str,
        password_hash: Option<&Bytes>,
    ) -> Result<AuthOutcome, AuthError> {
        let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
        user.password_hash = if user.no_password {
            Bytes::new()
        } else {
            password_hash.ok_or(AuthError::NoPasswordUser)?.clone()
        };
        self.changed();
        Ok(AuthOutcome::TokensRevoked {
            user: name.to_owned(),
        })
    }

    /// Grants a role to a user. The role `root` can be granted before it exists, and granting a
    /// role twice changes nothing.
    fn user_grant_role(&mut self, user: &str, role: &str) -> Result<AuthOutcome, AuthError> {
        let role_exists = role == ROOT || self.roles.contains_key(role);
        let user = self.users.get_mut(user).ok_or(AuthError::UserNotFound)?;
        if !role_exists {
            return Err(AuthError::RoleNotFound);
        }
        Ok(if user.roles.insert(role.to_owned()) {
            self.changed()
        } else {
            AuthOutcome::Done
        })
    }

    fn user_revoke_role(&mut self, name: &str, role: &str) -> Result<AuthOutcome, AuthError> {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
        if user.roles.remove(role) {
            Ok(self.changed())
        } else {
            Err(AuthError::RoleNotGranted)
        }
    }

    fn role_add(&mut self, name: &str) -> Result<AuthOutcome, AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(AuthError::RoleExists);
        }
        self.roles.insert(name.to_owned(), Role::default());
        Ok(self.changed())
    }

    fn role_delete(&mut self, name: &str) -> Result<AuthOutcome, AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.roles.remove(name).ok_or(AuthError::RoleNotFound)?;
        for user in self.users.values_mut() {
            user.roles.remove(name);
        }
        Ok(self.changed())
    }

    /// Adds a permission to a role, keeping the role's permissions sorted by key. If the role
    /// already has a permission for the same key range, only its kind (read or write) is updated.
    fn role_grant_permission(
        &mut self,
        role: &str,
        permission: Option<&Permission>,
    ) -> Result<AuthOutcome, AuthError> {
        let permission = permission.ok_or(AuthError::PermissionNotGiven)?;
        if !permission.is_valid() {
            return Err(AuthError::InvalidManagement);
        }

        let role = self.roles.get_mut(role).ok_or(AuthError::RoleNotFound)?;
        let first_index = role
            .permissions
            .partition_point(|existing| existing.key < permission.key);
        match role.permissions.get_mut(first_index) {
            // Update the role's existing permission for this key range. Like etcd, compare only the
            // first permission that has the same start key, even though this can leave two
            // permissions for one range.
            Some(existing)
                if existing.key == permission.key && existing.range_end == permission.range_end =>
            {
                existing.kind = permission.kind;
            }
            _ => {
                let insert_index = role
                    .permissions
                    .partition_point(|existing| existing.key <= permission.key);
                role.permissions.insert(insert_index, permission.clone());
            }
        }
        Ok(self.changed())
    }

    fn role_revoke_permission(
        &mut self,
        role: &str,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<AuthOutcome, AuthError> {
        let role = self.roles.get_mut(role).ok_or(AuthError::RoleNotFound)?;
        let old_len = role.permissions.len();
        role.permissions
            .retain(|existing| existing.key != *key || existing.range_end != *range_end);
        if role.permissions.len() == old_len {
            return Err(AuthError::PermissionNotGranted);
        }
        Ok(self.changed())
    }
}

impl Permission {
    /// Whether the permission has a start key and covers at least one possible key (etcd's
    /// `isValidPermissionRange`).
    fn is_valid(&self) -> bool {
        !self.key.is_empty() && !self.range().is_empty()
    }
}
