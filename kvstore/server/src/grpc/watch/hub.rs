//! Dispatches changes to the streams with a matching watch, and wakes only those.
//!
//! ```text
//! change feed ─► advance: WatchIndex ─► inbox of a stream ─► its watches
//!                   └─► position: all changes up to this revision are in the inboxes
//! ```
//!
//! Invariants:
//! - A stream that reads the position, and then its inbox, has all events up to the position for its watches,
//!   from the revision on at which they were registered.
//! - A stream is woken only when the position has passed its events, so that it never sees a part of a
//!   revision.
//! - After the feed has lost changes, all watches read the history from the position on.
//! - A watch is registered first and reads the store then. So it misses nothing: a change that is not in the
//!   store yet will be in the inbox.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use landbridge_kvstore_store::{KeyRange, WatchFilter, WatchIndex, WatcherId};
use tokio::sync::watch;

use super::counters::{Counted, Kind, WatchCounters};
use super::inbox::{Inbox, InboxContents};
use crate::engine::{ChangeFeed, NextChanges};

/// Revisions that are dispatched before streams are woken for them.
const REVISIONS_PER_TURN: usize = 256;

/// Dispatches changes to streams; see the module.
#[derive(Debug)]
pub(crate) struct Hub {
    feed: Arc<ChangeFeed>,
    counters: Arc<WatchCounters>,
    registry: Mutex<Registry>,
    position: AtomicI64,
}

#[derive(Debug)]
struct Registry {
    index: WatchIndex<RegisteredWatch>,
    streams: BTreeMap<u64, Arc<Inbox>>,
    next_stream: u64,
    /// Revisions that streams wait for, with the number of the stream.
    awaited: BTreeSet<(i64, u64)>,
}

#[derive(Debug)]
struct RegisteredWatch {
    inbox: Arc<Inbox>,
    id: i64,
    filter: WatchFilter,
}

impl Hub {
    /// Dispatches what `feed` contains from now on. `seed` should be random.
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
            registry: Mutex::new(registry),
            position,
        })
    }

    pub(crate) fn counters(&self) -> &Arc<WatchCounters> {
        &self.counters
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All changes up to this revision are in the inboxes.
    fn position(&self) -> i64 {
        self.position.load(Ordering::Acquire)
    }

    /// Dispatches new revisions until the store stops.
    pub(crate) async fn run(self: Arc<Self>, mut revisions: watch::Receiver<i64>) {
        while revisions.changed().await.is_ok() {
            // No yield after the last revision: that would wake another thread for each write.
            while self.advance() && self.position() < *revisions.borrow() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Dispatches the next revisions. Returns whether there were any.
    pub(super) fn advance(&self) -> bool {
        // Locked until the position is stored: changes are dispatched by one task at a time.
        let mut registry = self.registry();
        let Registry {
            index,
            streams,
            awaited,
            ..
        } = &mut *registry;
        let mut to_wake = Vec::new();
        let position = match self.feed.take(REVISIONS_PER_TURN) {
            NextChanges::Changes(revisions) => {
                let Some(last) = revisions.last().and_then(|changes| changes.last()) else {
                    return false;
                };
                for event in revisions.iter().flat_map(|changes| changes.iter()) {
                    index.matching(event.key(), |watch: &RegisteredWatch| {
                        if watch.filter.accepts(event) && watch.inbox.push(watch.id, event) {
                            to_wake.push(Arc::clone(&watch.inbox));
                        }
                    });
                }
                last.revision()
            }
            NextChanges::Lost(newest) => {
                let first = self.position() + 1;
                to_wake.extend(
                    streams
                        .values()
                        .filter(|inbox| inbox.invalidate(first))
                        .cloned(),
                );
                newest
            }
        };
        self.position.store(position, Ordering::Release);
        while let Some((_, stream)) = awaited
            .first()
            .copied()
            .filter(|(revision, _)| *revision <= position)
        {
            awaited.pop_first();
            to_wake.extend(
                streams
                    .get(&stream)
                    .filter(|inbox| inbox.request_wake())
                    .cloned(),
            );
        }
        // Still locked: events of later revisions are followed by a wake-up of their own.
        for inbox in to_wake {
            inbox.wake();
        }
        true
    }

    /// Dispatches changes until the position reaches a revision that the store already has.
    fn advance_to(&self, revision: i64) {
        while self.position() < revision && self.advance() {}
    }

    /// Adds a stream.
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
            _counted: self.counters.count(Kind::Stream),
        }
    }
}

/// A stream of the hub. The hub forgets it when this is dropped.
#[derive(Debug)]
pub(super) struct HubStream {
    hub: Arc<Hub>,
    inbox: Arc<Inbox>,
    stream: u64,
    awaited: Option<i64>,
    _counted: Counted,
}

impl HubStream {
    /// Registers a watch for changes of `range`, from the next revision on that the hub dispatches.
    pub(super) fn register(
        &self,
        watch_id: i64,
        range: KeyRange,
        filter: WatchFilter,
    ) -> Registration {
        let watch = RegisteredWatch {
            inbox: Arc::clone(&self.inbox),
            id: watch_id,
            filter,
        };
        let id = self.hub.registry().index.register(range, watch);
        Registration {
            hub: Arc::clone(&self.hub),
            id,
            _counted: self.hub.counters.count(Kind::Watcher),
        }
    }

    /// Takes the contents of the inbox. They are complete up to the returned revision.
    pub(super) fn take(&self) -> (i64, InboxContents) {
        // The position first: events that arrive in between are of later revisions.
        let position = self.hub.position();
        (position, self.inbox.take(position))
    }

    /// Dispatches changes up to a revision that the store already has, without waiting for the hub's task.
    pub(super) fn advance_to(&self, revision: i64) {
        self.hub.advance_to(revision);
    }

    /// Wakes the stream when all changes up to `revision` are dispatched. It can wait for one revision at a
    /// time.
    pub(super) fn wake_at(&mut self, revision: i64) {
        if self.awaited == Some(revision) && self.hub.position() < revision {
            return;
        }
        let mut registry = self.hub.registry();
        if let Some(before) = self.awaited.replace(revision) {
            registry.awaited.remove(&(before, self.stream));
        }
        registry.awaited.insert((revision, self.stream));
        if self.hub.position() >= revision {
            self.inbox.wake();
        }
    }

    /// Waits until there may be something in the inbox.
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
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.hub.registry().index.remove(self.id);
    }
}

#[cfg(test)]
mod tests;
