//! Watches: each is a position in the history.
//!
//! A watcher has no queue. If its reader is slow, the unread changes stay in the history until a compaction
//! removes them. Then the watcher ends with [`WatchStep::Compacted`].

use crate::{Event, KeyRange, KeyValue, Store};

/// Maximum number of revisions that a watcher scans at a time, so that a lagging watcher cannot
/// block other watchers.
const REVISIONS_PER_STEP: usize = 1_000;

/// A watcher ends its event batch after the revision at which the keys and values exceed this many
/// bytes.
///
/// The result stays in memory until it is delivered, even if the history has removed these changes.
const BYTES_PER_STEP: usize = 4 << 20;

/// Excludes events from a watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchFilter {
    /// Exclude puts.
    pub no_put: bool,
    /// Exclude deletions.
    pub no_delete: bool,
}

impl WatchFilter {
    pub fn accepts(self, event: &Event) -> bool {
        if event.is_deletion() {
            !self.no_delete
        } else {
            !self.no_put
        }
    }
}

/// A watch on a range of keys.
#[derive(Clone, Debug)]
pub struct Watcher {
    range: KeyRange,
    filter: WatchFilter,
    prev_kv: bool,
    /// The first revision that this watcher has not yet scanned for matching events.
    next_revision: i64,
}

/// Result of one step of a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchStep {
    /// A batch of events for the watcher. The next step may return more events.
    Events(WatchBatch),
    /// The checked revisions had no events for this watcher, and more revisions are left.
    Behind,
    /// The watch starts at a future revision. Until then, it gets neither events nor progress notifications.
    Waiting,
    /// No new events. All events up to and including this revision were delivered.
    UpToDate(i64),
    /// The next revision was compacted. The watch must be canceled with this compacted revision.
    Compacted(i64),
}

/// The events of whole revisions, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchBatch {
    /// The events, each with the previous version of its key if requested and not compacted.
    pub events: Vec<(Event, Option<KeyValue>)>,
    /// All events up to and including this revision were delivered. The watch can resume after it.
    pub revision: i64,
}

impl Watcher {
    /// Watches `range` from `start_revision`; 0 starts after the current revision.
    ///
    /// A negative revision counts as compacted once there was a compaction, as in etcd.
    pub fn new(
        store: &Store,
        range: KeyRange,
        start_revision: i64,
        filter: WatchFilter,
        prev_kv: bool,
    ) -> Self {
        let next_revision = if start_revision == 0 {
            store.revision() + 1
        } else {
            start_revision
        };
        Self {
            range,
            filter,
            prev_kv,
            next_revision,
        }
    }

    /// Returns the first revision whose events have not been delivered yet.
    pub fn next_revision(&self) -> i64 {
        self.next_revision
    }

    /// Advances to `revision`, for a caller that knows that no earlier event matches this watcher.
    /// The position never moves backwards.
    pub fn skip_to(&mut self, revision: i64) {
        self.next_revision = self.next_revision.max(revision);
    }

    /// Whether events need the previous version of the key.
    pub fn wants_previous(&self) -> bool {
        self.prev_kv
    }

    /// Builds a batch from events that the caller has already matched to this watcher.
    ///
    /// `events` must be all events for this watcher from its next revision up to and including `revision`, in
    /// order. This does not read the history, so compactions make no difference. `store` is only needed if
    /// [`Watcher::wants_previous`].
    pub fn batch(
        &mut self,
        events: Vec<Event>,
        revision: i64,
        store: Option<&Store>,
    ) -> WatchBatch {
        let events = events
            .into_iter()
            .map(|event| {
                let previous = store.and_then(|store| self.previous(store, &event));
                (event, previous)
            })
            .collect();
        self.skip_to(revision + 1);
        WatchBatch { events, revision }
    }

    /// Finds the next events for this watcher in the history.
    pub fn step(&mut self, store: &Store) -> WatchStep {
        if self.next_revision < store.compacted_revision() {
            return WatchStep::Compacted(store.compacted_revision());
        }
        if self.next_revision > store.revision() + 1 {
            return WatchStep::Waiting;
        }

        let mut events = Vec::new();
        let unread_revisions = store
            .history
            .since(self.next_revision)
            .take(REVISIONS_PER_STEP);
        let mut read_count = 0;
        let mut bytes = 0;
        for changes in unread_revisions {
            read_count += 1;
            for event in changes.iter().filter(|event| self.wants(event)) {
                let previous = self.previous(store, event);
                bytes += event.key_value().encoded().len();
                bytes += previous.as_ref().map_or(0, |kv| kv.encoded().len());
                events.push((event.clone(), previous));
            }
            if bytes >= BYTES_PER_STEP {
                break;
            }
        }

        self.next_revision = self.next_revision.max(store.revisions().oldest) + read_count;
        if events.is_empty() {
            let up_to_date = self.next_revision > store.revision();
            return if up_to_date {
                WatchStep::UpToDate(store.revision())
            } else {
                WatchStep::Behind
            };
        }
        WatchStep::Events(WatchBatch {
            events,
            revision: self.next_revision - 1,
        })
    }

    fn wants(&self, event: &Event) -> bool {
        self.filter.accepts(event) && self.range.contains(event.key())
    }

    fn previous(&self, store: &Store, event: &Event) -> Option<KeyValue> {
        let previous_revision = event.revision() - 1;
        // Versions before the compacted revision may still be in memory on one member, but not on another.
        if !self.prev_kv || previous_revision < store.compacted_revision() {
            return None;
        }

        store
            .keys
            .get(event.key())
            .and_then(|versions| versions.at(previous_revision))
            .cloned()
    }
}
