//! An inbox buffers the events for the watches of one stream. It is filled by the hub, which
//! dispatches store changes to all watch streams.
//!
//! Invariants:
//! - Events are in order. A stream takes only complete revisions, even while the hub is adding the
//!   events of the next revision.
//! - The inbox is bounded, however slow the stream is. A full inbox drops its events, and records
//!   for each watch the revision from which the watch has to read the history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use landbridge_kvstore_store::Event;
use tokio::sync::Notify;

use super::counters::WatchCounters;

/// The maximum number of events that are buffered for one watch stream. The limit is low in tests
/// so that they reach it.
const MAX_EVENTS: usize = if cfg!(test) { 8 } else { 1_024 };
/// The maximum total size in bytes of the events that are buffered for one watch stream. A single
/// event may exceed it.
const MAX_BYTES: usize = 1 << 20;

/// A bounded buffer of events for the watches of one stream.
#[derive(Debug)]
pub(super) struct Inbox {
    state: Mutex<State>,
    woken: Notify,
    counters: Arc<WatchCounters>,
}

#[derive(Debug, Default)]
struct State {
    events: VecDeque<(i64, Event)>,
    bytes: usize,
    /// Maps the ID of a watch whose events were dropped to the first revision that it must read
    /// from the store's history. No events are buffered for such a watch.
    unsynced: BTreeMap<i64, i64>,
    /// The revision from which all watches must catch up from the store's history, if the whole
    /// stream has lost events. A watch's own revision in `unsynced` takes precedence.
    all_unsynced: Option<i64>,
    /// Whether a wake-up of the watch stream is already scheduled.
    wake_pending: bool,
}

/// The buffered events of a watch stream, and the watches that must catch up from the store's
/// history because their events were dropped.
#[derive(Debug, Default)]
pub(super) struct InboxContents {
    /// The buffered key change events, each paired with the ID of the watch that receives it.
    pub(super) events: VecDeque<(i64, Event)>,
    /// Maps a watch ID to the first revision that the watch must read from the history. The watch
    /// has received all earlier events.
    pub(super) unsynced: BTreeMap<i64, i64>,
    /// The first revision that all watches of the stream have missed, if any. A watch's own
    /// revision in `unsynced` takes precedence.
    pub(super) all_unsynced: Option<i64>,
}

impl Inbox {
    pub(super) fn new(counters: Arc<WatchCounters>) -> Self {
        Self {
            state: Mutex::default(),
            woken: Notify::new(),
            counters,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event for a watch. Returns true if the caller must wake the stream, which is the
    /// case if the event was accepted and no wake-up is pending yet.
    pub(super) fn push(&self, watch: i64, event: &Event) -> bool {
        let mut state = self.state();
        if state.all_unsynced.is_some() || state.unsynced.contains_key(&watch) {
            return false;
        }

        let bytes = event.key_value().encoded().len();
        state.events.push_back((watch, event.clone()));
        state.bytes += bytes;
        self.counters.add_pending(1);
        if state.events.len() > MAX_EVENTS || (state.bytes > MAX_BYTES && state.events.len() > 1) {
            self.drop_events(&mut state);
        }
        !std::mem::replace(&mut state.wake_pending, true)
    }

    /// Drops the stream's buffered events and makes all its watches catch up from the store's
    /// history. `revision` is the first revision whose changes were lost, and is later than all
    /// buffered events. Returns true if the caller must wake the stream.
    pub(super) fn invalidate(&self, revision: i64) -> bool {
        let mut state = self.state();
        self.drop_events(&mut state);
        state.all_unsynced.get_or_insert(revision);
        !std::mem::replace(&mut state.wake_pending, true)
    }

    /// Records that the watch stream needs a wake-up even though it has no new event. Returns true
    /// if the caller must wake the stream, and false if a wake-up was already pending.
    pub(super) fn request_wake(&self) -> bool {
        !std::mem::replace(&mut self.state().wake_pending, true)
    }

    fn drop_events(&self, state: &mut State) {
        self.counters.add_pending(-count(state.events.len()));
        state.bytes = 0;
        for (watch, event) in std::mem::take(&mut state.events) {
            state.unsynced.entry(watch).or_insert(event.revision());
        }
    }

    /// Wakes the watch stream. The caller must first advance the last dispatched revision to cover
    /// all buffered events, because the stream only takes events up to that revision.
    pub(super) fn wake(&self) {
        self.state().wake_pending = false;
        self.counters.woken();
        self.woken.notify_one();
    }

    /// Waits until the task that dispatches store changes wakes this watch stream.
    pub(super) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Takes the buffered watch events up to and including `revision`, together with the list of
    /// watches whose events were dropped. Events of later revisions stay in the buffer.
    pub(super) fn take(&self, revision: i64) -> InboxContents {
        let mut state = self.state();

        // Count the buffered events up to `revision`. No binary search is needed if that includes
        // the newest event.
        let is_ready = |(_, event): &(i64, Event)| event.revision() <= revision;
        let count_taken = if state.events.back().is_none_or(is_ready) {
            state.events.len()
        } else {
            state.events.partition_point(is_ready)
        };
        if count_taken == 0 && state.unsynced.is_empty() && state.all_unsynced.is_none() {
            return InboxContents::default();
        }

        let later_events = state.events.split_off(count_taken);
        let events = std::mem::replace(&mut state.events, later_events);
        state.bytes = state
            .events
            .iter()
            .map(|(_, event)| event.key_value().encoded().len())
            .sum();
        self.counters.add_pending(-count(events.len()));

        let unsynced = std::mem::take(&mut state.unsynced);
        let all_unsynced = state.all_unsynced.take();
        InboxContents {
            events,
            unsynced,
            all_unsynced,
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.counters.add_pending(-count(self.state().events.len()));
    }
}

fn count(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}
