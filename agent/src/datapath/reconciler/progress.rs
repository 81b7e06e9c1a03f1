//! Tracks how far each feed (a list-then-watch stream of one store prefix) has read, and decides
//! when the first reconciliation may start.
//!
//! ```text
//! Reading ── every feed is synced ──┬── maps were empty ─────────────────────────────────► Running
//!                                   └── maps were taken over ─► Probing ─ probes, or 3 s ──► Running
//! ```
//!
//! Replaying the records that the previous agent saved also ends `Reading`, although the store
//! revision is unknown in that case.
//!
//! Pure: time is an argument.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::store::feeds::PREFIXES;

/// How long the first reconciliation waits at most for the health probes of other nodes. The probes
/// need 1.65 s to detect an unreachable node.
const PROBING_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct StoreProgress {
    feeds: [Option<Position>; PREFIXES.len()],
    /// The indices of the store watches that are currently disconnected.
    disconnected: BTreeSet<usize>,
    /// The indices of the store watches that have lost their history and are listing again.
    relisting: BTreeSet<usize>,
    /// The indices of the store watches that have delivered their initial records, either from the
    /// store or from the copy that the previous agent saved.
    complete: BTreeSet<usize>,
    phase: Phase,
    /// Whether the first reconciliation waits for the pods of other clusters that its policies need.
    awaits_records: bool,
}

/// How far a store watch has read since it delivered its initial list of records.
#[derive(Clone, Copy, Debug)]
struct Position {
    /// The store revision up to which this watch has delivered every change.
    revision: i64,
    /// When this store watch was last known to be up to date.
    updated_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// At least one store watch has not delivered its initial list yet. `took_over` is true if the
    /// BPF maps contain entries from a previous agent.
    Reading { took_over: bool },
    /// Every store watch is synced, and the reconciler is waiting for the first health probe
    /// results.
    Probing { deadline: Instant },
    /// Startup is complete, and the reconciler may write the BPF maps.
    Running,
}

impl StoreProgress {
    pub(super) const fn new(took_over: bool) -> Self {
        let phase = Phase::Reading { took_over };
        Self {
            feeds: [None; PREFIXES.len()],
            disconnected: BTreeSet::new(),
            relisting: BTreeSet::new(),
            complete: BTreeSet::new(),
            phase,
            awaits_records: false,
        }
    }

    /// Records that a store watch has lost its connection. Returns true if all watches were
    /// connected until now.
    pub(super) fn disconnected(&mut self, feed: usize) -> bool {
        let is_first = self.disconnected.is_empty();
        self.disconnected.insert(feed);
        is_first
    }

    /// Records that a store watch is connected. Returns true if it was the last disconnected watch.
    pub(super) fn connected(&mut self, feed: usize) -> bool {
        self.disconnected.remove(&feed) && self.disconnected.is_empty()
    }

    /// Records that a store watch is listing its records again, so that the agent has a mix of old
    /// and new records.
    pub(super) fn relisting(&mut self, feed: usize) {
        self.relisting.insert(feed);
    }

    /// Records that a store watch has reached `revision`. Revisions are tracked only after the
    /// watch has delivered its initial list.
    pub(super) fn advance(&mut self, feed: usize, revision: i64, now: Instant) {
        // A listing is ordered by key, so earlier changes may still be missing.
        if self.relisting.contains(&feed) {
            return;
        }

        if let Some(position) = &mut self.feeds[feed] {
            *position = Position {
                revision: revision.max(position.revision),
                updated_at: now,
            };
        }
    }

    /// Records that a store watch has listed all its records. Returns true if this completes the
    /// initial read of all watches.
    pub(super) fn synced(&mut self, feed: usize, revision: i64, now: Instant) -> bool {
        self.relisting.remove(&feed);

        // Accept the revision of a new listing even if this watch had reached a higher one, because
        // the store may have been restored from a backup.
        self.feeds[feed] = Some(Position {
            revision,
            updated_at: now,
        });
        self.completed(feed, now)
    }

    /// Records that a store watch has delivered its initial records, from the store or from a saved
    /// copy. Returns true if this completes the initial read of all watches.
    pub(super) fn completed(&mut self, feed: usize, now: Instant) -> bool {
        self.complete.insert(feed);

        let Phase::Reading { took_over } = self.phase else {
            return false;
        };
        if self.complete.len() < PREFIXES.len() {
            return false;
        }
        self.phase = if took_over {
            Phase::Probing {
                deadline: now + PROBING_TIMEOUT,
            }
        } else {
            // The BPF maps are empty, and health probes cannot succeed until they are filled. So
            // start reconciling without waiting for probe results.
            Phase::Running
        };
        true
    }

    /// Returns whether the first reconciliation is waiting for health probe results.
    pub(super) const fn needs_probes(&self) -> bool {
        matches!(self.phase, Phase::Probing { .. })
    }

    /// Ends the startup wait for health probe results. Returns whether the first reconciliation was
    /// waiting for them.
    pub(super) fn probes_settled(&mut self) -> bool {
        let needed = self.needs_probes();
        if needed {
            self.phase = Phase::Running;
        }
        needed
    }

    /// Ends the startup wait for health probe results if its deadline has passed.
    pub(super) fn check_deadline(&mut self, now: Instant) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.phase = Phase::Running;
        }
    }

    /// Returns the deadline of the startup wait for health probe results, if the agent is waiting.
    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Probing { deadline } => Some(deadline),
            Phase::Reading { .. } | Phase::Running => None,
        }
    }

    /// Returns whether startup is complete, so that the reconciler may write the BPF maps.
    pub(super) fn is_running(&self) -> bool {
        self.phase == Phase::Running && !self.awaits_records
    }

    /// Sets whether the first reconciliation waits for pods of other clusters.
    pub(super) const fn set_awaits_records(&mut self, awaits_records: bool) {
        self.awaits_records = awaits_records;
    }

    /// Returns whether every watch has a complete list from the store itself. The copy that the
    /// previous agent saved does not count, and neither does an unfinished relist.
    pub(super) fn has_read_store(&self) -> bool {
        self.feeds.iter().all(Option::is_some) && self.relisting.is_empty()
    }

    /// Returns whether every store watch has delivered its initial list and is still connected.
    pub(super) fn follows_store(&self) -> bool {
        self.has_read_store() && self.disconnected.is_empty()
    }

    pub(super) fn synced_feeds(&self) -> usize {
        self.feeds.iter().flatten().count()
    }

    /// Returns the store revision that all watches have reached, or `None` until all are synced.
    pub(super) fn revision(&self) -> Option<i64> {
        self.oldest(|position| position.revision)
    }

    /// Returns when the slowest store watch was last up to date, or `None` until all are synced.
    pub(super) fn current_at(&self) -> Option<Instant> {
        self.oldest(|position| position.updated_at)
    }

    fn oldest<T: Ord>(&self, value: impl Fn(&Position) -> T) -> Option<T> {
        let all: Option<Vec<T>> = self
            .feeds
            .iter()
            .map(|feed| feed.as_ref().map(&value))
            .collect();
        all?.into_iter().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: usize = PREFIXES.len() - 1;

    /// Syncs all feeds but the last.
    fn nearly_synced(took_over: bool, now: Instant) -> StoreProgress {
        let mut progress = StoreProgress::new(took_over);
        for feed in 0..LAST {
            assert!(!progress.synced(feed, 10, now));
        }
        progress
    }

    #[test]
    fn a_node_does_not_follow_the_store_while_any_feed_is_relisting() {
        let now = Instant::now();
        let mut progress = nearly_synced(false, now);
        progress.synced(LAST, 10, now);

        for feed in 0..=LAST {
            progress.relisting(feed);
            assert!(progress.is_running() && !progress.follows_store());

            progress.synced(feed, 20, now);
            assert!(progress.follows_store());
        }
    }

    #[test]
    fn an_unfinished_relist_does_not_advance_the_revision() {
        let synced_at = Instant::now();
        let later = synced_at + PROBING_TIMEOUT;

        for relisted_feed in 0..=LAST {
            let mut progress = nearly_synced(false, synced_at);
            progress.synced(LAST, 10, synced_at);

            progress.relisting(relisted_feed);
            (0..=LAST).for_each(|feed| progress.advance(feed, 20, later));
            assert_eq!(progress.revision(), Some(10));
            assert_eq!(progress.current_at(), Some(synced_at));

            progress.synced(relisted_feed, 20, later);
            assert_eq!(progress.revision(), Some(20));
            assert_eq!(progress.current_at(), Some(later));
        }
    }

    #[test]
    fn the_first_pass_waits_for_every_feed() {
        let now = Instant::now();
        let mut progress = nearly_synced(false, now);
        assert_eq!(
            (
                progress.is_running(),
                progress.revision(),
                progress.synced_feeds()
            ),
            (false, None, LAST)
        );
        assert!(progress.synced(LAST, 12, now));
        assert_eq!(
            (progress.is_running(), progress.revision()),
            (true, Some(10))
        );
        assert!(
            !progress.synced(LAST, 13, now),
            "only the first read starts the passes"
        );
    }

    #[test]
    fn where_maps_were_taken_over_the_first_pass_waits_for_probes_but_not_for_ever() {
        let now = Instant::now();
        let mut progress = nearly_synced(true, now);
        assert!(
            !progress.probes_settled(),
            "probes do not replace the store"
        );
        assert!(progress.synced(LAST, 12, now));
        assert!(!progress.is_running() && progress.needs_probes());
        progress.check_deadline(now + PROBING_TIMEOUT / 2);
        assert!(!progress.is_running());
        progress.check_deadline(now + PROBING_TIMEOUT);
        assert!(progress.is_running());

        let mut progress = nearly_synced(true, now);
        progress.synced(LAST, 12, now);
        assert!(progress.probes_settled() && progress.is_running());
    }

    #[test]
    fn a_restored_store_continues_at_an_earlier_revision() {
        let now = Instant::now();
        let mut progress = nearly_synced(false, now);
        progress.advance(LAST, 5, now);
        assert_eq!(
            progress.revision(),
            None,
            "a feed has no position before its first list"
        );
        progress.synced(LAST, 12, now);
        (0..=LAST).for_each(|feed| progress.advance(feed, 20, now));
        (0..=LAST).for_each(|feed| progress.advance(feed, 15, now));
        assert_eq!(progress.revision(), Some(20));
        progress.synced(0, 3, now);
        assert_eq!(progress.revision(), Some(3));
    }

    #[test]
    fn an_outage_starts_with_the_first_feed_and_ends_with_the_last() {
        let mut progress = StoreProgress::new(false);
        assert!(progress.disconnected(0) && !progress.disconnected(1));
        assert!(!progress.connected(0) && progress.connected(1) && !progress.connected(1));
    }
}
