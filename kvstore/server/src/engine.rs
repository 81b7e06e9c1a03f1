//! The replicated store of one member: commands are agreed on, made durable and applied.
//!
//! ```text
//! propose ─► batch ─┬─► forward to the leader ─┐
//!                   └─► this member leads ─────┴─► openraft ─► logs of a quorum ─► committed ─► applied ─► answer
//!                                                                                                  └─► snapshots
//! read ─► the leader confirms itself ─► its commit index is applied here ─► store
//!
//! <data_dir>/wal   the log (crate::wal)
//!           /snap  the last snapshot
//! ```
//!
//! Invariants:
//! - A command is answered when a quorum has it on disk and this member has applied it. No crash loses an
//!   answered command.
//! - The files contain Landbridge's own messages, so that openraft can be upgraded or replaced. No
//!   openraft type is public.
//! - Each restart begins a new Raft term. A member acts as leader and serves reads only after it has
//!   applied all earlier committed entries.
//! - A command is proposed a second time only if it is certain that the first proposal failed.
//! - A read sees every write that any member answered before the read began, because the leader
//!   confirms its leadership with a quorum for each read.
//!
//! `bootstrap` finds out the identity of a new member, `membership` adds and removes members, and `peers`
//! connects them.

mod alarms;
pub mod backup;
mod batch;
mod bootstrap;
mod change_feed;
mod codec;
mod command;
mod compaction;
#[cfg(test)]
mod conformance;
mod contacts;
mod corruption;
pub mod counters;
#[cfg(test)]
mod crash_points;
mod elections;
mod error;
mod force_new_cluster;
mod forward;
mod full_disk;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(test)]
mod garbage;
mod identity;
mod joining;
mod lease_calls;
mod lease_time;
mod leases;
mod log;
mod log_location;
mod members;
mod membership;
mod network;
mod open;
mod options;
mod peers;
mod proposals;
mod raft_timer;
mod reads;
#[cfg(test)]
mod simulation;
mod snapshot;
mod snapshot_policy;
mod state_machine;
mod storage;
mod tasks;
mod tokens;
mod types;

pub use alarms::{Alarm, AlarmKind};
pub(crate) use change_feed::{ChangeFeed, NextChanges};
pub use codec::DecodeError;
pub use command::{Applied, Command, Outcome};
pub use error::{OpenError, ProposeError, ReadError, ShutdownError};
pub use joining::has_running_cluster;
pub use members::ClusterMember;
pub use membership::MemberError;
pub use options::{
    ClusterOptions, ClusterState, CorruptChecks, EngineOptions, EngineStatus, InitialMember,
    PeerOptions,
};
pub use peers::{Direction, Partition, Traffic};
pub use snapshot::{Damage, SnapshotError};

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use landbridge_kvstore_store::auth::AuthStore;
use landbridge_kvstore_store::{LeaseId, Store};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use batch::Request;
use counters::Counters;
use identity::Identity;
use log::{Failure, SharedLog};
use peers::Peers;
use proposals::Proposals;
use reads::ReadRounds;
use state_machine::{Shared, Snapshots};
use tasks::Tasks;
use types::{Raft, ServerMetrics};

use crate::platform::Platform;
use crate::wal::DiskSpace;

/// A handle of the replicated store. Cheap to clone.
///
/// [`Engine::shutdown`] stops it cleanly. Otherwise it stops some time after the last handle was dropped.
#[derive(Clone, Debug)]
pub struct Engine(Arc<Inner>);

struct Inner {
    raft: Raft,
    /// The Raft role, leader and membership that openraft last reported.
    server_metrics: ServerMetrics,
    proposals: Proposals,
    peers: Peers,
    /// Reads that are waiting for the leader to confirm its leadership.
    read_rounds: ReadRounds,
    /// A lock that ensures that only one membership change runs at a time.
    membership_change: tokio::sync::Mutex<()>,
    shared: Arc<Shared>,
    snapshots: Snapshots,
    identity: Identity,
    options: EngineOptions,
    failure: Failure,
    log: SharedLog,
    needed_log_bytes: Arc<AtomicU64>,
    disk_space: DiskSpace,
    /// Wakes the task that raises the NOSPACE alarm.
    quota_exceeded: Arc<Notify>,
    counters: Arc<Counters>,
    /// Set once it is certain that this member has not lost its data directory since it last ran in
    /// the cluster. Either its own Raft log or another member confirms this.
    is_start_confirmed: AtomicBool,
    /// Set once the cluster knows the name and the client URLs of this member.
    published: SetOnce<()>,
    stop: CancellationToken,
    tasks: Tasks,
}

impl fmt::Debug for Inner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Inner")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Engine {
    /// Recovers the data directory, or creates or joins a cluster if it is empty.
    ///
    /// If this member is the cluster's only voter, it is the leader and has applied all committed
    /// log entries on return. A larger cluster may not have a leader yet. Requires a Tokio runtime
    /// with timers enabled.
    ///
    /// # Errors
    /// [`OpenError`] if the engine cannot start. No background tasks are left running.
    pub async fn open(options: EngineOptions) -> Result<Self, OpenError> {
        Self::open_on(options, Platform::default()).await
    }

    /// Like [`Engine::open`], but uses the disk and the clock of the given `platform`.
    ///
    /// # Errors
    /// As for [`Engine::open`].
    pub async fn open_on(options: EngineOptions, platform: Platform) -> Result<Self, OpenError> {
        open::open(options, platform).await
    }

    /// Replicates a command, makes it durable and applies it.
    ///
    /// The returned value contains the store's result, which is an error if the store refused the
    /// command. If the caller drops this future, the command may still be applied.
    ///
    /// # Errors
    /// [`ProposeError`]. [`ProposeError::may_be_carried_out`] says whether the command may still be applied.
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.propose_as(command, 0).await
    }

    /// Replicates and applies a command on behalf of a user. `auth_revision` is the version of the
    /// store's users and roles against which the user's permissions were checked.
    ///
    /// If `auth_revision` is outdated when the command is applied, the store refuses the command.
    /// An `auth_revision` of 0 means that the command needs no authorization.
    ///
    /// # Errors
    /// As for [`Self::propose`].
    pub async fn propose_as(
        &self,
        command: Command,
        auth_revision: u64,
    ) -> Result<Applied, ProposeError> {
        let Inner {
            proposals,
            counters,
            failure,
            peers,
            ..
        } = &*self.0;

        // The quota does not apply to commands that free space or disarm the NOSPACE alarm.
        let exceeds_quota = alarms::grows(&command) && self.has_reached_quota();
        if exceeds_quota || self.is_disk_full() {
            return Err(ProposeError::NoSpace);
        }

        let request = Request {
            command,
            auth_revision,
        };
        let pending_gauge_guard = counters.proposals_pending.hold();
        let answer = timeout(self.request_timeout(), proposals.propose(request)).await;
        drop(pending_gauge_guard);

        let Ok(answer) = answer else {
            counters.proposals_failed.add(1);
            return Err(ProposeError::TimedOut {
                has_leader: self.leader().is_some(),
            });
        };

        // A proposal ends without a result if the engine has stopped, so report why it stopped.
        let answer = answer.unwrap_or_else(|| Err(error::End::new(failure, peers, None).into()));
        answer.inspect_err(|_| counters.proposals_failed.add(1))
    }

    /// Calls `read` with this member's store while holding the state lock, so `read` must be fast.
    pub fn read<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        read(&self.0.shared.state().store)
    }

    /// Returns a cheap copy of this member's store, so that a long read does not block writes.
    pub fn snapshot(&self) -> Store {
        self.read(Store::clone)
    }

    /// Returns a channel that reports the store's current revision. A revision can be read from the
    /// store once the channel reports it.
    pub fn revisions(&self) -> watch::Receiver<i64> {
        self.0.shared.revisions.subscribe()
    }

    /// Returns the queue of newly applied revisions, from which changes are dispatched to watches.
    pub(crate) fn change_feed(&self) -> Arc<ChangeFeed> {
        Arc::clone(&self.0.shared.feed)
    }

    /// Returns a channel that reports the current users and roles. A change appears on the channel
    /// before the request that made it is answered.
    pub fn auth(&self) -> watch::Receiver<Arc<AuthStore>> {
        self.0.shared.auth.subscribe()
    }

    /// Reads a consistent view of keys, users and roles under the state lock, so `read` must be
    /// fast.
    pub fn read_state<R>(&self, read: impl FnOnce(&Store, &AuthStore) -> R) -> R {
        let state = self.0.shared.state();
        read(&state.store, &state.auth)
    }

    /// Returns the user that a simple (non-JWT) auth token belongs to, if this member knows the
    /// token, and extends the token's lifetime.
    pub fn token_user(&self, token: &str) -> Option<Arc<str>> {
        self.0.shared.token_user(token)
    }

    /// Returns the member ID of the Raft leader, as far as this member knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.0.server_metrics.borrow_watched().current_leader
    }

    /// Whether this member considers itself the Raft leader.
    pub(crate) fn leads(&self) -> bool {
        self.0.server_metrics.borrow_watched().state.is_leader()
    }

    /// Whether this member is a learner. Learners serve only a few kinds of requests.
    pub fn is_learner(&self) -> bool {
        let metrics = self.0.server_metrics.borrow_watched();
        let node = metrics
            .membership_config
            .get_node(&self.0.identity.member_id);
        !metrics.state.is_leader() && node.is_some_and(|node| node.is_learner)
    }

    /// Updates the peer URLs used to reach `member` from the current Raft membership.
    fn update_urls(&self, member: u64) {
        let metrics = self.0.server_metrics.borrow_watched();
        if let Some(node) = metrics.membership_config.get_node(&member) {
            self.0.peers.set_urls(member, &node.peer_urls);
        }
    }

    fn request_timeout(&self) -> Duration {
        self.0.options.request_timeout()
    }

    /// Returns the handle that simulates network partitions.
    pub fn partition(&self) -> Partition {
        self.0.peers.partition()
    }

    /// Returns the active alarms, according to the log entries that this member has applied.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.0.shared.state().alarms.iter().collect()
    }

    /// The size limit of the store, if there is one.
    pub fn quota_bytes(&self) -> Option<u64> {
        self.0.options.quota()
    }

    /// Returns whether the store has reached its quota. If so, also requests the NOSPACE alarm,
    /// which stays raised even after space is freed.
    fn has_reached_quota(&self) -> bool {
        let Inner {
            shared,
            options,
            quota_exceeded,
            ..
        } = &*self.0;
        let has_reached_quota = options
            .quota()
            .is_some_and(|quota| shared.size_bytes() >= quota);
        if has_reached_quota {
            quota_exceeded.notify_one();
        }
        has_reached_quota
    }

    /// Waits until this member has freed the memory of all compacted history.
    pub async fn compaction_finished(&self) {
        self.0.shared.compaction_finished().await;
    }

    /// Returns the engine's metrics, accumulated since the engine started.
    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// Returns the statistics of the traffic with each other member since this engine started.
    pub fn traffic(&self) -> BTreeMap<u64, Arc<Traffic>> {
        self.0.peers.all_traffic()
    }

    /// Returns the current Raft term, as far as this member knows.
    pub fn term(&self) -> u64 {
        self.0.raft.metrics().borrow_watched().current_term
    }

    /// Whether there is a leader, and this member has been in contact with it within an election timeout.
    ///
    /// A leader needs contact with a quorum. False if the engine has stopped.
    pub fn has_leader(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let has_contact = match metrics.current_leader {
            None => false,
            Some(leader) if leader == self.0.identity.member_id => {
                let is_only_voter = metrics.membership_config.voter_ids().eq([leader]);
                let acked = metrics.last_quorum_acked.as_ref();
                is_only_voter
                    || acked.is_some_and(|acked| acked.elapsed() <= self.0.options.election_timeout)
            }
            Some(_) => self.0.peers.has_leader_contact(),
        };

        metrics.running_state.is_ok() && has_contact
    }

    /// Returns the status of this member. This call reads the sizes of the member's files from
    /// disk.
    pub fn status(&self) -> EngineStatus {
        let Inner {
            identity,
            options,
            shared,
            snapshots,
            ..
        } = &*self.0;
        let snapshot_bytes = snapshots.bytes();
        let disk_bytes =
            snapshot_bytes + storage::dir_bytes(&*snapshots.platform.disk, &options.log_dir());
        let applied_index = *shared.applied.borrow();
        let has_leader = self.has_leader();

        // Borrow the Raft metrics only briefly, because openraft cannot update them while they are
        // borrowed.
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        EngineStatus {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            name: options.name.clone(),
            peer_urls: options.peers.advertise.clone(),
            leader: if has_leader {
                metrics.current_leader
            } else {
                None
            },
            is_leader: metrics.state.is_leader(),
            term: metrics.current_term,
            committed_index: metrics
                .local_committed
                .map_or(0, |committed| committed.index)
                .max(applied_index),
            applied_index,
            store_bytes: shared.size_bytes(),
            disk_bytes,
            used_bytes: snapshot_bytes + self.0.needed_log_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the time until a lease expires, or zero if it has expired but is not yet revoked.
    ///
    /// Returns `None` if the lease does not exist, or if this member is not the leader.
    pub fn lease_remaining(&self, id: LeaseId) -> Option<Duration> {
        self.0
            .shared
            .with_clock(|clock, now| clock.remaining(now, id))
            .flatten()
    }

    /// Sorts leases by their remaining time. Leases with the same time keep their order.
    pub fn sort_leases(&self, leases: &mut [LeaseId]) {
        self.0.shared.with_clock(|clock, now| {
            leases.sort_by_cached_key(|lease| clock.remaining(now, *lease));
        });
    }

    /// Waits until the cluster knows the name and the client URLs of this member.
    ///
    /// Before that, the member list shows this member as not started. After a restart it returns at once.
    pub async fn published(&self) {
        self.0.published.wait().await;
    }

    /// Whether this member has learned that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.0.peers.is_removed()
    }

    /// Waits until the engine has stopped. Returns the error message if a failure stopped it.
    ///
    /// After that, writes are refused and the state is no longer updated.
    pub async fn ended(&self) -> Option<String> {
        // Detect that openraft has stopped by waiting for its server metrics channel to close. The
        // full metrics channel would wake this task for every log entry, which costs more than the
        // write itself.
        let mut server_metrics = self.0.raft.server_metrics();
        while server_metrics.changed().await.is_ok() {}

        match &self.0.raft.metrics().borrow_watched().running_state {
            Err(fatal) => error::failed(fatal, &self.0.failure),
            Ok(()) => self.0.failure.get().cloned(),
        }
    }

    /// Stops the engine cleanly: all writes are on disk, and the data directory is unlocked.
    ///
    /// A leader first transfers its leadership if another member can take it. Pending requests and other
    /// handles get an error.
    ///
    /// # Errors
    /// [`ShutdownError`] if a task has failed, or the last writes cannot be synced.
    pub async fn shutdown(self) -> Result<(), ShutdownError> {
        self.step_down().await;
        self.0.stop.cancel();
        self.0.tasks.join().await
    }
}
