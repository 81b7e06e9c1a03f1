//! The state that a member builds from the Raft log, and the code that applies a log entry to it.

use std::sync::Arc;

use landbridge_kvstore_store::auth::AuthStore;
use landbridge_kvstore_store::{Store, StoreError};

use crate::engine::alarms::Alarms;
use crate::engine::batch::Request;
use crate::engine::members::Members;
use crate::engine::types::{Entry, LogId, Payload, Proposal, SnapshotMeta, StoredMembership};
use crate::engine::{Applied, Command};

/// The data that results from applying the Raft log: keys, users, members and alarms.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct State {
    pub(in crate::engine) store: Store,
    pub(in crate::engine) auth: Arc<AuthStore>,
    pub(in crate::engine) members: Members,
    pub(in crate::engine) alarms: Alarms,
    pub(in crate::engine) last_applied: Option<LogId>,
    pub(in crate::engine) membership: StoredMembership,
}

impl State {
    /// Applies the next committed log entry. After each request in the entry, calls `report` with
    /// the updated store, the command and its result.
    pub(in crate::engine) fn apply(
        &mut self,
        entry: &Entry,
        mut report: impl FnMut(&Store, &Command, Applied),
    ) {
        self.last_applied = Some(entry.log_id);
        match &entry.payload {
            Payload::Blank => {}
            Payload::Membership(membership) => {
                self.members
                    .update(self.membership.membership(), membership);
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
            }
            Payload::Normal(Proposal(batch)) => {
                let term = **entry.log_id.committed_leader_id();
                let index = entry.log_id.index;
                for Request {
                    command,
                    auth_revision,
                } in &batch.requests
                {
                    // Reject a request that was authorized before users or roles last changed.
                    let outcome = if self.auth.is_outdated(*auth_revision) {
                        Err(StoreError::AuthOldRevision)
                    } else {
                        command.apply(self, index)
                    };
                    let applied = Applied {
                        outcome,
                        revision: self.store.revision(),
                        term,
                    };
                    report(&self.store, command, applied);
                }
            }
        }
    }

    pub(in crate::engine) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        }
    }
}
