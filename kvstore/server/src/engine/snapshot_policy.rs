//! Decides when to take a snapshot, and how much of the log before it to keep.
//!
//! A snapshot writes the whole store, however little has changed. So the next one is due when the log has
//! grown by a fraction of the store's size. Writes continue meanwhile, because the snapshot is written from a
//! copy.
//!
//! The leader keeps older entries as long as other members are writing them, because a snapshot costs more. If the
//! disk of a member is full or hangs, the leader purges the entries, and sends a snapshot when the disk works again.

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
/// Size of the log at which the leader no longer keeps entries for members that are behind, unless the snapshot is
/// larger.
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

    /// Whether the log since `at_last_snapshot` is long enough for a snapshot.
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

impl Followers {
    /// Records each connected member's last log index, and any snapshot that the member is
    /// receiving. Members that are not connected are no longer tracked.
    fn update(
        &mut self,
        now: Instant,
        members: impl Iterator<Item = (u64, Option<u64>, Option<Transfer>)>,
    ) {
        let updated = members.map(|(member, index, transfer)| {
            let known = self.0.get(&member).filter(|known| known.index == index);
            let follower = match transfer {
                Some(transfer) => Follower {
                    index: index.max(Some(transfer.index)),
                    since: transfer.progress,
                },
                None => known.copied().unwrap_or(Follower { index, since: now }),
            };
            (member, follower)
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
    /// Size of the log without its unused parts.
    pub(super) log_bytes: Arc<AtomicU64>,
    pub(super) disk_space: DiskSpace,
    pub(super) snapshots: Snapshots,
    /// Notified when the newest snapshot has to be replaced.
    pub(super) damaged: Arc<Notify>,
    pub(super) snapshot_requests: u64,
}

impl SnapshotSchedule {
    /// Takes snapshots and purges the log until `stop` is cancelled or openraft has stopped.
    pub(super) async fn run(self, mut applied: watch::Receiver<u64>, stop: CancellationToken) {
        // Log entries that already exist at startup count toward the next snapshot, because every
        // start has to replay them.
        let mut at_last_snapshot = Progress::default();
        let mut followers = Followers::default();
        // The index up to which the log will be purged stays fixed until the purge is done, so that
        // followers can catch up to it. Only then does a newer snapshot set a new index.
        let mut purge_target = None;
        let mut has_newer_snapshot = false;

        let taking = async {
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
                    has_newer_snapshot = true;
                }

                purge_target = purge_target.filter(|upto| *upto >= self.log.lock().first_index());
                if purge_target.is_none() && mem::take(&mut has_newer_snapshot) {
                    purge_target = self.purgeable();
                }
                if let Some(upto) = purge_target
                    && !self.is_needed(upto, &mut followers)
                {
                    self.purge(upto).await?;
                }

                // Limit how often this loop runs, because waking up for every applied entry would
                // slow down writes.
                sleep(CHECK_INTERVAL).await;
                tokio::select! {
                    changed = applied.changed(), if purge_target.is_none() => changed.ok()?,
                    () = self.damaged.notified() => self.take_snapshot(0).await?,
                    () = std::future::ready(()), if purge_target.is_some() => {}
                }
            }
        };
        let _: Option<Option<()>> = stop.run_until_cancelled(taking).await;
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

    /// Whether another member needs entries up to `upto`, and there is space for them.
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
        followers.update(
            now,
            connected.map(|(member, last_log_id)| {
                (
                    member,
                    last_log_id.map(|log_id| log_id.index),
                    self.peers.transfer(member),
                )
            }),
        );

        self.log_bytes.load(Ordering::Relaxed) < MAX_LOG_BYTES.max(self.snapshots.bytes())
            && !self.disk_space.is_low()
            && followers.need(upto, now, timeout * PATIENCE)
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
            // openraft does not purge entries while it is still replicating them.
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
            followers.update(at(seconds), members.iter().copied());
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
