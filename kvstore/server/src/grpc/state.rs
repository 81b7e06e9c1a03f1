//! State of the member for health checks and metrics. Reading it needs no permission, and it reveals nothing
//! about keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_store::Store;
use tonic::Status;

use super::service::Service;
use crate::access::Credentials;
use crate::engine::counters::Counters;
use crate::engine::{EngineStatus, Traffic};

impl Service {
    /// Whether there is a leader, as far as this member knows.
    pub(crate) fn has_leader(&self) -> bool {
        self.engine().has_leader()
    }

    /// Whether this member rejects writes because its disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.engine().is_disk_full()
    }

    pub(crate) fn engine_status(&self) -> EngineStatus {
        self.engine().status()
    }

    /// Runs `read` on the store, which does not change during the call.
    pub(crate) fn read_store<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        self.engine().read(read)
    }

    /// Returns whether the store requires clients to authenticate.
    pub(crate) fn has_users(&self) -> bool {
        self.permissions(&Credentials::default()).is_err()
    }

    /// Checks that this member can serve linearizable reads. Always succeeds if `is_local` is set,
    /// because a local read needs no leader.
    pub(crate) async fn can_read(&self, is_local: bool) -> Result<(), Status> {
        if !is_local {
            self.engine().read_barrier().await?;
        }
        Ok(())
    }

    /// Returns the names of the active alarms (etcd's `NOSPACE` and `CORRUPT`). A name appears once
    /// for each member that raised the alarm.
    pub(crate) fn active_alarms(&self) -> Vec<&'static str> {
        self.engine()
            .alarms()
            .into_iter()
            .map(|alarm| alarm.kind.name())
            .collect()
    }

    pub(crate) fn counters(&self) -> &Counters {
        self.engine().counters()
    }

    /// Returns the counters of the Raft traffic between this member and each other member, by
    /// member ID.
    pub(crate) fn traffic(&self) -> BTreeMap<u64, Arc<Traffic>> {
        self.engine().traffic()
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.engine().is_learner()
    }

    /// Limit for the size of the store in bytes, if there is one.
    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        self.engine().quota_bytes()
    }
}
