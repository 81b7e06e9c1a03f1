//! Queues newly applied revisions for the watch hub, which dispatches store changes to watches.
//!
//! ```text
//! state machine: each applied revision ─► queue ─► watch hub
//!                                           └─ full, or a snapshot was installed ─► Lost: read the history
//! ```
//!
//! Invariants:
//! - The queue has each revision once and in order. A revision is queued before it can be read from the
//!   store. So after reading a revision, taking the whole queue includes it.
//! - The queue is bounded. If it overflows, it is emptied and reports that. The store's history still has
//!   those revisions.
//! - Queued revisions survive a compaction, so a watcher that was up to date misses nothing.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use landbridge_kvstore_store::{Changes, Event, Store};

const MAX_REVISIONS: usize = 16 << 10;
/// The maximum total size of the changed keys and values that are waiting to be dispatched to
/// watches.
const MAX_BYTES: usize = 64 << 20;

/// A queue of newly applied store revisions whose changes have not been dispatched to watches yet.
#[derive(Debug)]
pub(crate) struct ChangeFeed(Mutex<Queue>);

#[derive(Debug)]
struct Queue {
    has_subscriber: bool,
    revisions: VecDeque<Changes>,
    bytes: usize,
    /// The latest store revision that the state machine has reported, whether or not it was queued.
    newest: i64,
    /// Whether revisions were dropped since the last [`ChangeFeed::take`].
    is_lost: bool,
}

/// The next store changes to dispatch to watches, or a notice that changes were dropped.
#[derive(Debug)]
pub(crate) enum NextChanges {
    /// The changes of the next consecutive revisions. The list is empty if no revisions are queued.
    Changes(Vec<Changes>),
    /// Revisions were dropped from the queue. Everything up to and including the given revision has
    /// to be read from the store's history.
    Lost(i64),
}

impl ChangeFeed {
    /// Creates an empty queue of store changes, for a store whose current revision is `revision`.
    pub(crate) fn new(revision: i64) -> Self {
        let revisions = VecDeque::new();
        let queue = Queue {
            has_subscriber: false,
            revisions,
            bytes: 0,
            newest: revision,
            is_lost: false,
        };
        Self(Mutex::new(queue))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts queueing newly applied revisions, and returns the last revision that was not queued.
    /// The queue supports only one subscriber.
    pub(crate) fn subscribe(&self) -> i64 {
        let mut queue = self.queue();
        queue.has_subscriber = true;
        queue.newest
    }

    /// Queues the changes of the store's latest revision for dispatch to watches, if that revision
    /// is new. Called after each applied command, before readers can see its result.
    pub(crate) fn record(&self, store: &Store) {
        let mut queue = self.queue();
        let newest = store.revision();
        let expected_revision = queue.newest + 1;
        if newest < expected_revision {
            return;
        }

        queue.newest = newest;
        if !queue.has_subscriber || queue.is_lost {
            return;
        }
        match store.changes_at(newest) {
            Some(changes) if newest == expected_revision => queue.push(changes),
            _ => queue.drop_all(),
        }
    }

    /// Discards all queued revisions, because a Raft snapshot has replaced the store.
    pub(crate) fn replace(&self, store: &Store) {
        let mut queue = self.queue();
        queue.newest = store.revision();
        queue.drop_all();
    }

    /// Removes and returns the changes of at most `limit` queued revisions.
    pub(crate) fn take(&self, limit: usize) -> NextChanges {
        let mut queue = self.queue();
        if std::mem::take(&mut queue.is_lost) {
            return NextChanges::Lost(queue.newest);
        }

        let count = queue.revisions.len().min(limit);
        let changes: Vec<_> = queue.revisions.drain(..count).collect();
        queue.bytes -= changes.iter().map(|changes| bytes(changes)).sum::<usize>();
        NextChanges::Changes(changes)
    }
}

impl Queue {
    fn push(&mut self, changes: Changes) {
        let bytes = bytes(&changes);
        if self.revisions.len() >= MAX_REVISIONS || self.bytes + bytes > MAX_BYTES {
            self.drop_all();
        } else {
            self.bytes += bytes;
            self.revisions.push_back(changes);
        }
    }

    fn drop_all(&mut self) {
        self.revisions = VecDeque::new();
        self.bytes = 0;
        self.is_lost = self.has_subscriber;
    }
}

fn bytes(changes: &[Event]) -> usize {
    changes
        .iter()
        .map(|event| event.key_value().encoded().len())
        .sum()
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_store::PutRequest;

    use super::*;

    fn put(store: &mut Store, feed: &ChangeFeed) {
        store
            .put(&PutRequest {
                key: "a".into(),
                ..PutRequest::default()
            })
            .unwrap();
        feed.record(store);
    }

    fn taken(feed: &ChangeFeed, limit: usize) -> Vec<i64> {
        let NextChanges::Changes(changes) = feed.take(limit) else {
            panic!("revisions were dropped")
        };
        changes
            .iter()
            .map(|changes| changes[0].revision())
            .collect()
    }

    #[test]
    fn each_revision_is_taken_once_even_if_it_is_compacted_meanwhile() {
        let mut store = Store::new();
        let feed = ChangeFeed::new(store.revision());
        put(&mut store, &feed);
        assert_eq!(feed.subscribe(), 2);
        put(&mut store, &feed);
        put(&mut store, &feed);
        feed.record(&store);
        store.compact(4).unwrap();
        assert_eq!(taken(&feed, 1), [3]);
        assert_eq!(taken(&feed, 10), [4]);
        assert!(taken(&feed, 10).is_empty());
    }

    #[test]
    fn an_overflow_is_reported() {
        let mut store = Store::new();
        let feed = ChangeFeed::new(store.revision());
        feed.subscribe();
        for _ in 0..=MAX_REVISIONS {
            put(&mut store, &feed);
        }
        assert!(matches!(feed.take(1), NextChanges::Lost(newest) if newest == store.revision()));
        put(&mut store, &feed);
        assert_eq!(taken(&feed, 10), [store.revision()]);
        feed.replace(&store);
        assert!(matches!(feed.take(1), NextChanges::Lost(_)));
    }
}
