//! Watches on key ranges. A watcher is a cursor that reads events from the store's change history.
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
/// The limit bounds memory use: a batch stays in memory until it is delivered, even if its events
/// have been compacted.
const BYTES_PER_STEP: usize = 4 << 20;

/// Selects the event types (puts or deletions) that a watch does not report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchFilter {
    /// Whether the watch omits put events.
    pub no_put: bool,
    /// Whether the watch omits delete events.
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

/// The result of scanning the next part of the history for a watcher's events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchStep {
    /// A batch of events for the watcher. The next scan of the history may return more events.
    Events(WatchBatch),
    /// The checked revisions had no events for this watcher, and more revisions are left.
    Behind,
    /// The watch starts at a future revision. Until then, it gets neither events nor progress notifications.
    Waiting,
    /// No new events. All events up to and including this revision were delivered.
    UpToDate(i64),
    /// The next revision that the watcher needs was compacted. The caller must cancel the watch and
    /// report the given compaction revision.
    Compacted(i64),
}

/// An ordered batch of watch events. The events of one revision are never split across batches.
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

    /// Advances the watcher to `revision` without reading the history. The caller must know that no
    /// skipped event matches the watcher. The watcher never moves backwards.
    pub fn skip_to(&mut self, revision: i64) {
        self.next_revision = self.next_revision.max(revision);
    }

    /// Whether the client asked for each watch event to include the previous version of the key.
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

        let events = self.read_events(store);
        if !events.is_empty() {
            WatchStep::Events(WatchBatch {
                events,
                revision: self.next_revision - 1,
            })
        } else if self.next_revision > store.revision() {
            WatchStep::UpToDate(store.revision())
        } else {
            WatchStep::Behind
        }
    }

    /// Collects this watcher's next events from the history, and advances the watcher past the
    /// scanned revisions. [`REVISIONS_PER_STEP`] and [`BYTES_PER_STEP`] limit the scan.
    fn read_events(&mut self, store: &Store) -> Vec<(Event, Option<KeyValue>)> {
        let mut events = Vec::new();
        let unread_revisions = store
            .history
            .since(self.next_revision)
            .take(REVISIONS_PER_STEP);
        let mut scanned_revisions = 0;
        let mut batch_bytes = 0;
        for changes in unread_revisions {
            scanned_revisions += 1;
            for event in changes.iter().filter(|event| self.wants(event)) {
                let previous = self.previous(store, event);
                batch_bytes += event.key_value().encoded().len();
                batch_bytes += previous.as_ref().map_or(0, |kv| kv.encoded().len());
                events.push((event.clone(), previous));
            }
            if batch_bytes >= BYTES_PER_STEP {
                break;
            }
        }

        self.next_revision = self.next_revision.max(store.revisions().oldest) + scanned_revisions;
        events
    }

    fn wants(&self, event: &Event) -> bool {
        self.filter.accepts(event) && self.range.contains(event.key())
    }

    fn previous(&self, store: &Store, event: &Event) -> Option<KeyValue> {
        let previous_revision = event.revision() - 1;
        // Omit the key's previous version if it was compacted, even if it is still in memory.
        // Members free that memory at different times, and would otherwise send different watch
        // events.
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
