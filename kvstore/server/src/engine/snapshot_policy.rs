//! Decides when to take a snapshot, and how much of the log before it to keep.
//!
//! A snapshot writes the whole store, however little has changed. So the next one is due when the log has
//! grown by a fraction of the store's size. Writes continue meanwhile, because the snapshot is written from a
//! copy.
//!
//! The leader keeps older log entries while followers are still replicating them, because sending a
//! snapshot costs more. If a follower's disk is full or hangs, the leader purges the entries, and
//! sends a snapshot when the disk works again.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::counters::Counters;
use super::log::SharedLog;
use super::peers::{Peers, Transfer};
use super::state_machine::Snapshots;
use super::types::Raft;
use crate::wal::DiskSpace;

/// A snapshot is due after this many bytes of log, even if they hold only a few requests.
const LOG_BYTES: u64 = 64 << 20;
/// A snapshot is due only after the log has grown by the last snapshot's size divided by this
/// number.
const SNAPSHOT_FRACTION: u64 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How many bytes of log to keep before the end of a snapshot, for members that lag slightly.
const KEPT_BYTES: usize = 4 << 20;
/// The log size in bytes at which the leader stops keeping entries for lagging members. If the
/// snapshot is larger, its size is the limit instead.
const MAX_LOG_BYTES: u64 = 512 << 20;
/// The number of election timeouts without replication progress after which the leader stops
/// keeping log entries for a lagging member.
const PATIENCE: u32 = 10;

/// The number of requests and bytes that were applied since the member started.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    requests: u64,
    bytes: u64,
}

impl Progress {
    fn now(counters: &Counters) -> Self {
        Self {
            requests: counters.requests_applied.get(),
            bytes: counters.bytes_applied.get(),
        }
    }

    /// Returns whether the log has grown enough since the last snapshot to take a new snapshot.
    fn is_due(self, at_last_snapshot: Self, snapshot_requests: u64, snapshot_bytes: u64) -> bool {
        let requests = self.requests - at_last_snapshot.requests;
        let bytes = self.bytes - at_last_snapshot.bytes;
        let is_long = requests >= snapshot_requests || bytes >= LOG_BYTES;
        is_long && bytes.saturating_mul(SNAPSHOT_FRACTION) >= snapshot_bytes
    }
}

/// Tracks how much of the Raft log each follower has written to disk.
#[derive(Debug, Default)]
struct Followers(BTreeMap<u64, Follower>);

#[derive(Clone, Copy, Debug)]
struct Follower {
    /// The index of the last entry that is known to be on the follower's disk.
    index: Option<u64>,
    /// When the follower last made progress.
    since: Instant,
}

/// The current replication status of a member that is connected to the leader.
struct ConnectedMember {
    id: u64,
    /// The index of the last log entry that the member is known to have replicated.
    index: Option<u64>,
    transfer: Option<Transfer>,
}

impl Followers {
    /// Records each connected member's last log index, and any snapshot that the member is
    /// receiving. Members that are not connected are no longer tracked.
    fn update(&mut self, now: Instant, members: impl Iterator<Item = ConnectedMember>) {
        let updated = members.map(|member| {
            let ConnectedMember {
                id,
                index,
                transfer,
            } = member;
            // If a follower has replicated nothing new, keep its old timestamp, which shows how
            // long it has been stalled.
            let unchanged_follower = self.0.get(&id).filter(|follower| follower.index == index);
            let follower = match transfer {
                Some(transfer) => Follower {
                    index: index.max(Some(transfer.index)),
                    since: transfer.progress,
                },
                None => unchanged_follower
                    .copied()
                    .unwrap_or(Follower { index, since: now }),
            };
            (id, follower)
        });
        self.0 = updated.collect();
    }

    /// Returns whether any follower lacks entries up to `upto` and has made progress within
    /// `patience`.
    fn need(&self, upto: u64, now: Instant, patience: Duration) -> bool {
        let mut lagging_followers = self
            .0
            .values()
            .filter(|follower| follower.index < Some(upto));
        lagging_followers.any(|follower| now.duration_since(follower.since) < patience)
    }
}

/// Takes snapshots and purges the log.
pub(super) struct SnapshotSchedule {
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) log: SharedLog,
    /// The size of the write-ahead log in bytes, excluding the parts that are no longer needed.
    pub(super) log_bytes: Arc<AtomicU64>,
    pub(super) disk_space: DiskSpace,
    pub(super) snapshots: Snapshots,
    /// Notified when the newest snapshot is found to be corrupt and has to be replaced.
    pub(super) damaged: Arc<Notify>,
    pub(super) snapshot_requests: u64,
}

/// Tracks the log purge that follows a snapshot, which may have to wait for lagging followers.
#[derive(Default)]
struct PendingPurge {
    /// The index up to which the log will be purged. It stays fixed until the purge is done, so
    /// that followers can catch up to it.
    target_index: Option<u64>,
    /// Whether another log purge is needed, because a snapshot was taken after the last purge was
    /// planned.
    has_newer_snapshot: bool,
    followers: Followers,
}

impl SnapshotSchedule {
    /// Takes snapshots and purges the log until `stop` is cancelled or openraft has stopped.
    pub(super) async fn run(self, mut applied: watch::Receiver<u64>, stop: CancellationToken) {
        // The minimum log index for a snapshot that replaces a corrupt one. It is 0 because any new
        // snapshot will do.
        const ANY_INDEX: u64 = 0;

        // Log entries that already exist at startup count toward the next snapshot, because every
        // start has to replay them.
        let mut at_last_snapshot = Progress::default();
        let mut pending_purge = PendingPurge::default();

        let snapshot_loop = async {
            loop {
                let progress = Progress::now(&self.snapshots.counters);
                if progress.is_due(
                    at_last_snapshot,
                    self.snapshot_requests,
                    self.snapshots.bytes(),
                ) {
                    let index = *applied.borrow_and_update();
                    self.take_snapshot(index).await?;
                    at_last_snapshot = progress;
                    pending_purge.has_newer_snapshot = true;
                }

                self.advance_purge(&mut pending_purge).await?;

                // Limit how often this loop runs, because waking up for every applied entry would
                // slow down writes.
                sleep(CHECK_INTERVAL).await;

                // Keep polling while a log purge is pending. Otherwise wait until an entry is
                // applied. In either case, replace the snapshot if it is reported as corrupt.
                let is_purge_pending = pending_purge.target_index.is_some();
                tokio::select! {
                    changed = applied.changed(), if !is_purge_pending => changed.ok()?,
                    () = self.damaged.notified() => self.take_snapshot(ANY_INDEX).await?,
                    () = std::future::ready(()), if is_purge_pending => {}
                }
            }
        };
        let _: Option<Option<()>> = stop.run_until_cancelled(snapshot_loop).await;
    }

    /// Purges the log entries that a snapshot covers, unless a follower still needs them. Returns
    /// `None` if openraft has stopped.
    async fn advance_purge(&self, purge: &mut PendingPurge) -> Option<()> {
        let is_done = purge
            .target_index
            .is_some_and(|index| index < self.log.lock().first_index());
        if is_done {
            purge.target_index = None;
        }
        if purge.target_index.is_none() && mem::take(&mut purge.has_newer_snapshot) {
            purge.target_index = self.purgeable();
        }

        if let Some(index) = purge.target_index
            && !self.is_needed(index, &mut purge.followers)
        {
            self.purge(index).await?;
        }
        Some(())
    }

    /// Takes a snapshot, and waits until a snapshot covers `index`. Returns `None` if openraft has
    /// stopped.
    async fn take_snapshot(&self, index: u64) -> Option<()> {
        self.raft.trigger().snapshot().await.ok()?;
        self.snapshots
            .newest
            .subscribe()
            .wait_for(|taken| *taken >= index)
            .await
            .ok()?;
        Some(())
    }

    /// Returns the index up to which the log can be purged, given the newest snapshot.
    fn purgeable(&self) -> Option<u64> {
        let snapshot_index = *self.snapshots.newest.borrow();
        let log = self.log.lock();

        // Walk backwards from the snapshot until enough entries are kept for lagging members.
        let mut bytes = 0;
        let mut requests = 0;
        let mut entries = log.sizes(..=snapshot_index).rev();
        let last_purged_entry = entries.find(|(_, size)| {
            bytes += size.bytes;
            requests += size.requests;
            bytes > KEPT_BYTES || requests > self.snapshot_requests / 10
        });
        last_purged_entry.map(|(log_id, _)| log_id.index)
    }

    /// Returns whether a follower still needs log entries up to index `upto`, and there is enough
    /// disk space to keep them.
    fn is_needed(&self, upto: u64, followers: &mut Followers) -> bool {
        let now = Instant::now();
        let timeout = self.peers.election_timeout();
        let metrics = self.raft.metrics().borrow_watched().clone();
        let heartbeats = metrics.heartbeat.unwrap_or_default();
        let indices = metrics.replication.unwrap_or_default().into_iter();
        let connected = indices.filter(|(member, _)| {
            heartbeats
                .get(member)
                .copied()
                .flatten()
                .is_some_and(|last| last.elapsed() <= timeout)
        });
        let members = connected.map(|(id, last_log_id)| ConnectedMember {
            id,
            index: last_log_id.map(|log_id| log_id.index),
            transfer: self.peers.transfer(id),
        });
        followers.update(now, members);

        let has_space = self.log_bytes.load(Ordering::Relaxed)
            < MAX_LOG_BYTES.max(self.snapshots.bytes())
            && !self.disk_space.is_low();
        has_space && followers.need(upto, now, timeout * PATIENCE)
    }

    /// Purges entries up to `upto`, even if another member has not written them yet. Returns `None`
    /// if openraft has stopped.
    async fn purge(&self, upto: u64) -> Option<()> {
        self.raft.trigger().purge_log(upto).await.ok()?;

        let replication = self
            .raft
            .metrics()
            .borrow_watched()
            .replication
            .clone()
            .unwrap_or_default();
        for (member, last_log_id) in replication {
            // Interrupt replication to lagging members, because openraft does not purge log entries
            // while it is still replicating them.
            if last_log_id.is_none_or(|last_log_id| last_log_id.index < upto)
                && self.peers.interrupt_replication(member)
            {
                let member = format!("{member:016x}");
                info!(
                    member,
                    "the member is far behind: it gets a snapshot instead of the log"
                );
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_kept_for_members_that_make_progress() {
        const PATIENCE: Duration = Duration::from_secs(10);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut followers = Followers::default();
        let mut needs = |seconds, upto, members: &[(u64, Option<u64>, Option<Transfer>)]| {
            let members = members
                .iter()
                .map(|&(id, index, transfer)| ConnectedMember {
                    id,
                    index,
                    transfer,
                });
            followers.update(at(seconds), members);
            followers.need(upto, at(seconds), PATIENCE)
        };
        assert!(!needs(0, 5, &[]));
        assert!(!needs(0, 5, &[(1, Some(5), None), (2, Some(7), None)]));
        assert!(needs(0, 5, &[(1, Some(4), None), (2, Some(7), None)]));
        // It still writes.
        assert!(needs(9, 8, &[(1, Some(5), None)]));
        assert!(needs(18, 8, &[(1, Some(5), None)]));
        // It has stopped.
        assert!(!needs(19, 8, &[(1, Some(5), None)]));
        assert!(!needs(30, 8, &[(1, Some(5), None)]));
        // It receives a snapshot, and then needs the entries behind it.
        let transfer = |index, progress| {
            Some(Transfer {
                index,
                progress: at(progress),
            })
        };
        assert!(needs(40, 8, &[(1, Some(5), transfer(7, 39))]));
        assert!(!needs(40, 8, &[(1, Some(5), transfer(8, 39))]));
        assert!(
            !needs(50, 8, &[(1, Some(5), transfer(7, 40))]),
            "the transfer hangs"
        );
        // It was not connected meanwhile.
        assert!(!needs(51, 8, &[]));
        assert!(needs(52, 8, &[(1, None, None)]));
    }

    #[test]
    fn a_snapshot_is_due_when_the_log_has_a_fraction_of_its_size() {
        let done = |requests, bytes| Progress { requests, bytes };
        let none = Progress::default();
        assert!(!done(9, 1 << 20).is_due(none, 10, 0));
        assert!(done(10, 100).is_due(none, 10, 400));
        // A large store needs more than a few small entries.
        assert!(!done(10, 100).is_due(none, 10, 401));
        assert!(!done(1_000, 50 << 20).is_due(none, 10, 250 << 20));
        assert!(done(1_000, 63 << 20).is_due(none, 10, 250 << 20));
        // A few large entries are enough.
        assert!(done(2, LOG_BYTES).is_due(none, 10_000, 0));
        assert!(!done(12, 100).is_due(done(10, 50), 10, 0));
    }
}
