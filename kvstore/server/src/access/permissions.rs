//! The permissions of one user.

use landbridge_kvstore_store::auth::{AuthStore, EffectivePermissions, KeySet};
use landbridge_kvstore_store::{KeyRange, LeaseId, Op, PutRequest, Store, TxnRequest};

use super::AccessError;

/// The permissions of one user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    scope: Scope,
    /// The [`AuthStore::version`] that these permissions were derived from, or 0 if they were
    /// configured by the program that embeds this server.
    version: u64,
    /// Whether the user's auth token was issued before the last change to users and roles.
    is_stale: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Scope {
    All,
    Granted {
        read: KeySet,
        write: KeySet,
        /// Whether the user needs write access to keys in order to use leases.
        leases_need_write: bool,
    },
    /// The client's user name does not exist in the store, so every operation is denied.
    Unknown {
        has_name: bool,
    },
}

impl Permissions {
    /// Returns permissions that allow every operation.
    pub fn all() -> Self {
        Self {
            scope: Scope::All,
            version: 0,
            is_stale: false,
        }
    }

    /// Creates permissions from the readable and writable keys that the program embedding this
    /// server has configured for a user.
    pub(super) fn from_rules(read: KeySet, write: KeySet) -> Self {
        let scope = Scope::Granted {
            read,
            write,
            leases_need_write: true,
        };
        Self {
            scope,
            version: 0,
            is_stale: false,
        }
    }

    /// The permissions that users and roles in the store grant.
    pub(super) fn from_store(auth: &AuthStore, user: &str) -> Self {
        let scope = match auth.granted(user) {
            _ if !auth.is_enabled() => Scope::All,
            None => Scope::Unknown {
                has_name: !user.is_empty(),
            },
            Some(EffectivePermissions { root: true, .. }) => Scope::All,
            Some(EffectivePermissions { read, write, .. }) => Scope::Granted {
                read,
                write,
                leases_need_write: false,
            },
        };
        Self {
            scope,
            version: auth.version(),
            is_stale: false,
        }
    }

    /// Marks the permissions as belonging to a token issued before the last change of users and
    /// roles.
    pub(super) fn stale(mut self) -> Self {
        self.is_stale = true;
        self
    }

    /// Returns the version of users and roles from which these permissions were computed. The
    /// version is proposed to Raft together with each command that the permissions authorize.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Checks that the permissions are still current. `auth` must come from the same state of the
    /// store as the data that the user is accessing.
    ///
    /// # Errors
    /// [`AccessError::OldRevision`] if users or roles have changed since the permissions were
    /// computed.
    pub(crate) fn check_current(&self, auth: &AuthStore) -> Result<(), AccessError> {
        if auth.is_outdated(self.version) {
            Err(AccessError::OldRevision)
        } else {
            Ok(())
        }
    }

    /// Checks that the user may manage the store as a whole. As in etcd, the age of the token does not matter
    /// here.
    ///
    /// # Errors
    /// [`AccessError`] if the user does not have root permissions.
    pub fn root(&self) -> Result<(), AccessError> {
        match self.scope {
            Scope::All => Ok(()),
            Scope::Granted { .. } => Err(AccessError::Denied),
            Scope::Unknown { has_name: true } => Err(AccessError::UserNotFound),
            Scope::Unknown { has_name: false } => Err(AccessError::Anonymous),
        }
    }

    /// Checks that the user may read and watch all keys of a range.
    ///
    /// # Errors
    /// [`AccessError::Denied`] if the range is not granted, and [`AccessError::OldRevision`] if the
    /// token is older than the last change of users and roles.
    pub fn read(&self, range: &KeyRange) -> Result<(), AccessError> {
        self.check_granted(|read, _| read.contains_range(range))
    }

    /// Checks that the user may put and delete all keys of a range.
    ///
    /// # Errors
    /// Returns the same errors as [`Permissions::read`].
    pub fn write(&self, range: &KeyRange) -> Result<(), AccessError> {
        self.check_granted(|_, write| write.contains_range(range))
    }

    fn check_granted(
        &self,
        is_granted: impl FnOnce(&KeySet, &KeySet) -> bool,
    ) -> Result<(), AccessError> {
        if self.is_stale {
            return Err(AccessError::OldRevision);
        }

        allowed(match &self.scope {
            Scope::All => true,
            Scope::Granted { read, write, .. } => is_granted(read, write),
            Scope::Unknown { .. } => false,
        })
    }

    /// Checks that the user may have leases.
    ///
    /// Under the embedding program's access rules, leases require write access, because a read-only
    /// user could use leases only to fill the store. In etcd, every user may have leases.
    ///
    /// # Errors
    /// [`AccessError::Denied`] if the user may not have leases.
    pub fn leases(&self) -> Result<(), AccessError> {
        allowed(match &self.scope {
            Scope::Granted {
                write,
                leases_need_write,
                ..
            } => !leases_need_write || !write.is_empty(),
            Scope::All | Scope::Unknown { .. } => true,
        })
    }

    /// Checks that the user may put and delete every key attached to a lease.
    ///
    /// The keys are deleted with the lease. So a user that may not delete them all must neither attach its
    /// own keys to the lease, nor keep it alive, nor revoke it. Costs one lookup for each granted range that
    /// contains keys of the lease.
    ///
    /// # Errors
    /// Returns the same errors as [`Permissions::read`].
    pub fn write_lease(&self, store: &Store, lease: LeaseId) -> Result<(), AccessError> {
        self.check_lease(store, lease, |_, write| write.contains_lease(store, lease))
    }

    /// Returns the key ranges that limit which leases the user may revoke: all keys attached to the
    /// lease must lie within them. `None` means that the user may revoke any lease.
    pub fn revocable_keys(&self) -> Option<KeySet> {
        match &self.scope {
            Scope::All => None,
            Scope::Granted { write, .. } => Some(write.clone()),
            Scope::Unknown { .. } => Some(KeySet::default()),
        }
    }

    /// Checks that the user may read every key attached to a lease.
    ///
    /// # Errors
    /// Returns the same errors as [`Permissions::read`].
    pub fn read_lease(&self, store: &Store, lease: LeaseId) -> Result<(), AccessError> {
        self.check_lease(store, lease, |read, _| read.contains_lease(store, lease))
    }

    fn check_lease(
        &self,
        store: &Store,
        lease: LeaseId,
        is_granted: impl FnOnce(&KeySet, &KeySet) -> bool,
    ) -> Result<(), AccessError> {
        if matches!(self.scope, Scope::All) || store.lease_key_from(lease, &[]).is_none() {
            return Ok(());
        }
        self.check_granted(is_granted)
    }

    /// Checks that the user may make a put. [`Permissions::write_lease`] checks the put's lease
    /// separately.
    ///
    /// # Errors
    /// Returns the same errors as [`Permissions::read`].
    pub fn put(&self, put: &PutRequest) -> Result<(), AccessError> {
        let key = KeyRange::Single(put.key.clone());
        self.write(&key)?;
        if put.prev_kv { self.read(&key) } else { Ok(()) }
    }

    /// Checks that the user may delete a key range. If `prev_kv` is set, the user must also be
    /// allowed to read the range.
    ///
    /// # Errors
    /// Returns the same errors as [`Permissions::read`].
    pub fn delete(&self, range: &KeyRange, prev_kv: bool) -> Result<(), AccessError> {
        self.write(range)?;
        if prev_kv { self.read(range) } else { Ok(()) }
    }

    /// Checks that the user has permission for a transaction's comparisons and for the operations
    /// in both of its branches.
    ///
    /// The branch that is not taken counts too, since which branch is taken reveals something about keys.
    ///
    /// # Errors
    /// Returns the same errors as [`Permissions::read`].
    pub fn txn(&self, txn: &TxnRequest) -> Result<(), AccessError> {
        if matches!(self.scope, Scope::All) && !self.is_stale {
            return Ok(());
        }

        txn.compare
            .iter()
            .try_for_each(|compare| self.read(&compare.range))?;

        txn.success
            .iter()
            .chain(&txn.failure)
            .try_for_each(|op| match op {
                Op::Range(range) => self.read(&range.range),
                Op::Put(put) => self.put(put),
                Op::Delete(delete) => self.delete(&delete.range, delete.prev_kv),
                Op::Txn(inner) => self.txn(inner),
            })
    }
}

fn allowed(allowed: bool) -> Result<(), AccessError> {
    if allowed {
        Ok(())
    } else {
        Err(AccessError::Denied)
    }
}
