//! The hub dispatches store changes to watch streams, and wakes only the streams with a matching
//! watch. Each stream has an event buffer, called its inbox. The hub's position is the last
//! revision that it has fully dispatched.
//!
//! ```text
//! change feed ─► advance: WatchIndex ─► inbox of a stream ─► its watches
//!                   └─► position: all changes up to this revision are in the inboxes
//! ```
//!
//! Invariants:
//! - A stream that reads the position and then its inbox has all events for its watches, from their
//!   registration up to that position.
//! - A stream is woken only after the position has passed its events, so it never sees a partial
//!   revision.
//! - If the change feed loses changes, all watches read the history, starting after the position.
//! - A watch registers before it reads the store, so it cannot miss a change: any change that is
//!   not yet in the store will arrive in the inbox.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use landbridge_kvstore_store::{Event, KeyRange, WatchFilter, WatchIndex, WatcherId};

use super::counters::{Counted, Gauge, WatchCounters};
use super::deltas::Deltas;
use super::inbox::{Inbox, InboxContents};
use super::watches::ReadStore;
use crate::engine::{ChangeFeed, Engine, NextChanges};
use crate::grpc::selection::{Transition, WatchedRecords};
use crate::watched_selections::SelectionRegistration;

/// The maximum number of revisions that are dispatched to watch streams before the affected streams
/// are woken.
const REVISIONS_PER_TURN: usize = 256;

/// Dispatches store changes to the event buffers of the streams that have a matching watch.
#[derive(Debug)]
pub(crate) struct Hub {
    feed: Arc<ChangeFeed>,
    counters: Arc<WatchCounters>,
    deltas: Deltas,
    registry: Mutex<Registry>,
    position: AtomicI64,
}

#[derive(Debug)]
struct Registry {
    index: WatchIndex<RegisteredWatch>,
    streams: BTreeMap<u64, Arc<Inbox>>,
    next_stream: u64,
    /// The watch streams that asked to be woken once a store revision has been dispatched, as
    /// `(revision, stream ID)` in order of revision.
    awaited: BTreeSet<(i64, u64)>,
}

#[derive(Debug)]
struct RegisteredWatch {
    inbox: Arc<Inbox>,
    id: i64,
    filter: WatchFilter,
    selection: Option<Arc<WatchedRecords>>,
}

impl Registry {
    /// Adds `event` to the event buffer of every watch that matches it. The buffers whose streams
    /// need a wake-up are appended to `inboxes_to_wake`.
    fn dispatch(
        &self,
        event: &Event,
        store: &impl ReadStore,
        inboxes_to_wake: &mut Vec<Arc<Inbox>>,
    ) {
        // The store is read at most once for each event, and only for watches with a selection.
        let transition = LazyCell::new(|| {
            if Transition::may_be_limited(event) {
                store.read(|store| Transition::read(event, store))
            } else {
                Transition::unlimited(event)
            }
        });
        let audience = LazyCell::new(|| transition.audience());

        self.index.matching(event.key(), |watch: &RegisteredWatch| {
            let selection = watch.selection.as_deref();
            let is_wanted = watch.filter.accepts(event)
                && selection.is_none_or(|selection| audience.includes(selection));

            if is_wanted && watch.inbox.push(watch.id, event) {
                inboxes_to_wake.push(Arc::clone(&watch.inbox));
            }
        });
    }

    /// Finds the watch streams that wait for `dispatched_revision` or an earlier revision, ends
    /// their wait, and appends their event buffers to `inboxes_to_wake`.
    fn release_waiting_streams(
        &mut self,
        dispatched_revision: i64,
        inboxes_to_wake: &mut Vec<Arc<Inbox>>,
    ) {
        while let Some((revision, stream)) = self.awaited.first().copied()
            && revision <= dispatched_revision
        {
            self.awaited.pop_first();
            if let Some(inbox) = self.streams.get(&stream)
                && inbox.request_wake()
            {
                inboxes_to_wake.push(Arc::clone(inbox));
            }
        }
    }
}

impl Hub {
    /// Creates a dispatcher that delivers all future store changes to watch streams. `seed` is the
    /// random seed for the index that finds the watches of a key.
    pub(crate) fn new(feed: Arc<ChangeFeed>, seed: u64) -> Arc<Self> {
        let position = AtomicI64::new(feed.subscribe());
        let registry = Registry {
            index: WatchIndex::new(seed),
            streams: BTreeMap::new(),
            next_stream: 0,
            awaited: BTreeSet::new(),
        };
        Arc::new(Self {
            feed,
            counters: Arc::default(),
            deltas: Deltas::default(),
            registry: Mutex::new(registry),
            position,
        })
    }

    pub(crate) fn counters(&self) -> &Arc<WatchCounters> {
        &self.counters
    }

    pub(super) const fn deltas(&self) -> &Deltas {
        &self.deltas
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the revision up to which all store changes have been dispatched to the watch
    /// streams.
    fn position(&self) -> i64 {
        self.position.load(Ordering::Acquire)
    }

    /// Dispatches the changes of new revisions to watch streams until the store stops.
    pub(crate) async fn run(self: Arc<Self>, engine: Engine) {
        let mut revisions = engine.revisions();
        while revisions.changed().await.is_ok() {
            // Yield to other tasks only while more revisions are waiting to be dispatched. Yielding
            // every time would make Tokio wake another thread for each write to the store.
            while self.advance(&engine) && self.position() < *revisions.borrow() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Dispatches the changes of the next revisions to watch streams. Returns whether there were
    /// any new revisions.
    pub(super) fn advance(&self, store: &impl ReadStore) -> bool {
        // Hold the registry lock until the last dispatched revision is recorded, so that only one
        // task dispatches changes at a time.
        let mut registry = self.registry();

        let mut inboxes_to_wake = Vec::new();
        let dispatched_revision = match self.feed.take(REVISIONS_PER_TURN) {
            NextChanges::Changes(revisions) => {
                let Some(last_event) = revisions.last().and_then(|changes| changes.last()) else {
                    return false;
                };
                for event in revisions.iter().flat_map(|changes| changes.iter()) {
                    registry.dispatch(event, store, &mut inboxes_to_wake);
                }
                last_event.revision()
            }
            NextChanges::Lost(newest_revision) => {
                // Some changes were lost before they could be dispatched, so make every watch
                // catch up from the store's history.
                let first_lost_revision = self.position() + 1;
                for inbox in registry.streams.values() {
                    if inbox.invalidate(first_lost_revision) {
                        inboxes_to_wake.push(Arc::clone(inbox));
                    }
                }
                newest_revision
            }
        };
        self.position.store(dispatched_revision, Ordering::Release);
        registry.release_waiting_streams(dispatched_revision, &mut inboxes_to_wake);

        // Wake the watch streams while the registry is still locked, so that events of later
        // revisions trigger a separate wake-up.
        for inbox in inboxes_to_wake {
            inbox.wake();
        }
        true
    }

    /// Registers a new watch stream with an empty event buffer.
    pub(super) fn add_stream(self: &Arc<Self>) -> HubStream {
        let inbox = Arc::new(Inbox::new(Arc::clone(&self.counters)));
        let mut registry = self.registry();
        let stream = registry.next_stream;
        registry.next_stream += 1;
        registry.streams.insert(stream, Arc::clone(&inbox));

        HubStream {
            hub: Arc::clone(self),
            inbox,
            stream,
            awaited: None,
            _counted: self.counters.count(Gauge::Stream),
        }
    }
}

/// The handle through which a watch stream receives store changes. Dropping the handle unregisters
/// the stream.
#[derive(Debug)]
pub(super) struct HubStream {
    hub: Arc<Hub>,
    inbox: Arc<Inbox>,
    stream: u64,
    awaited: Option<i64>,
    _counted: Counted,
}

impl HubStream {
    /// Registers a watch for changes to `range`, starting with the next revision that is
    /// dispatched.
    pub(super) fn register(
        &self,
        watch_id: i64,
        range: KeyRange,
        filter: WatchFilter,
        selection: Option<Arc<WatchedRecords>>,
    ) -> Registration {
        let selections = self.hub.counters.selections();
        let watched = selection.as_ref();
        let registered =
            watched.and_then(|watched| selections.register(&range, watched.selection()));

        let watch = RegisteredWatch {
            inbox: Arc::clone(&self.inbox),
            id: watch_id,
            filter,
            selection,
        };
        let id = self.hub.registry().index.register(range, watch);
        Registration {
            hub: Arc::clone(&self.hub),
            id,
            _counted: self.hub.counters.count(Gauge::Watcher),
            _selection: registered,
        }
    }

    /// Takes the events that are buffered for this watch stream. They are complete up to the
    /// returned revision.
    pub(super) fn take(&self) -> (i64, InboxContents) {
        // Read the last dispatched revision before taking the buffered events, so that no event up
        // to that revision is missing. Events that arrive between the two steps belong to later
        // revisions.
        let position = self.hub.position();
        (position, self.inbox.take(position))
    }

    /// Dispatches changes to watch streams up to `revision`, without waiting for the background
    /// dispatch task. The store must already have applied that revision.
    pub(super) fn advance_to(&self, revision: i64, store: &impl ReadStore) {
        while self.hub.position() < revision && self.hub.advance(store) {}
    }

    /// Wakes the stream when all changes up to `revision` are dispatched. A stream waits for only
    /// one revision at a time, so this replaces any earlier request.
    pub(super) fn wake_at(&mut self, revision: i64) {
        if self.awaited == Some(revision) && self.hub.position() < revision {
            return;
        }

        let mut registry = self.hub.registry();
        if let Some(previous_revision) = self.awaited.replace(revision) {
            registry.awaited.remove(&(previous_revision, self.stream));
        }
        registry.awaited.insert((revision, self.stream));
        if self.hub.position() >= revision {
            self.inbox.wake();
        }
    }

    /// Waits until new events may have been buffered for this watch stream.
    pub(super) async fn woken(&self) {
        self.inbox.woken().await;
    }

    pub(super) fn counters(&self) -> &Arc<WatchCounters> {
        &self.hub.counters
    }
}

impl Drop for HubStream {
    fn drop(&mut self) {
        let mut registry = self.hub.registry();
        registry.streams.remove(&self.stream);
        if let Some(revision) = self.awaited {
            registry.awaited.remove(&(revision, self.stream));
        }
    }
}

/// Keeps a watch registered until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    hub: Arc<Hub>,
    id: WatcherId,
    _counted: Counted,
    _selection: Option<SelectionRegistration>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.hub.registry().index.remove(self.id);
    }
}

#[cfg(test)]
mod tests;
