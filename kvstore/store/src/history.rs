//! The history of changes to keys, ordered by revision, from which watches read their events.
//!
//! ```text
//! compacted, not removed yet ─► oldest … full chunks … ─► tail, not full ─► newest
//! ```
//!
//! Invariants:
//! - The history holds the changes of every revision from the oldest to the newest, without gaps.
//! - Revisions are stored in fixed-size chunks that clones share, so cloning is cheap. The next
//!   change copies only the last chunk, the tail.

mod chunk;

use std::ops::{Bound, Deref};
use std::slice;
use std::sync::Arc;

use chunk::{CHUNK_LEN, CHUNK_REVISIONS, Chunk};

use crate::tree::Tree;
use crate::{KeyRange, KeyValue};

/// A put or deletion of a key. It shares the new version with the key index, so cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event(KeyValue);

impl Event {
    /// Creates the watch event for the put or deletion that produced this version of a key.
    pub fn new(version: KeyValue) -> Self {
        Self(version)
    }

    /// Returns the key version that a put wrote, or `None` for a deletion. If the put created the
    /// key, the version's create revision equals its mod revision.
    pub fn put(&self) -> Option<&KeyValue> {
        if self.is_deletion() {
            None
        } else {
            Some(&self.0)
        }
    }

    /// Whether the key was deleted.
    pub fn is_deletion(&self) -> bool {
        self.0.is_deletion()
    }

    /// The key as etcd's API returns it in an event. A deletion has only the key and the mod revision.
    pub fn key_value(&self) -> &KeyValue {
        &self.0
    }

    pub fn key(&self) -> &[u8] {
        self.0.key()
    }

    pub fn revision(&self) -> i64 {
        self.0.mod_revision()
    }
}

/// The revisions that are in the history: `oldest..=newest`, or none if `oldest` is above `newest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    pub oldest: i64,
    /// The store's current revision.
    pub newest: i64,
}

/// The puts and deletions that were made at one revision. A single change is stored inline.
#[derive(Clone, Debug)]
pub struct Changes(Events);

#[derive(Clone, Debug)]
enum Events {
    One(Event),
    Many(Arc<Vec<Event>>),
    /// The changes of this revision were removed from memory after a compaction.
    Removed,
}

impl Changes {
    const REMOVED: Self = Self(Events::Removed);

    pub(crate) fn new(mut events: Vec<Event>) -> Self {
        if events.len() > 1 {
            return Self(Events::Many(Arc::new(events)));
        }
        Self(events.pop().map_or(Events::Removed, Events::One))
    }
}

impl Deref for Changes {
    type Target = [Event];

    fn deref(&self) -> &[Event] {
        match &self.0 {
            Events::One(event) => slice::from_ref(event),
            Events::Many(events) => events,
            Events::Removed => &[],
        }
    }
}

/// Returns the effect of an event on the key count: 1 if it creates a key, -1 if it deletes a key.
fn key_count_change(event: &Event) -> i64 {
    let kv = event.key_value();
    match kv.version() {
        _ if kv.is_deletion() => -1,
        1 => 1,
        _ => 0,
    }
}

#[derive(Clone, Debug)]
pub(crate) struct History {
    oldest: i64,
    full: Tree<Arc<Chunk>>,
    tail: Arc<Chunk>,
}

impl History {
    /// The history of an empty store. Its first write will be revision 2.
    pub(crate) fn new() -> Self {
        Self::from(2)
    }

    /// An empty history whose first revision will be `oldest`.
    pub(crate) fn from(oldest: i64) -> Self {
        Self {
            oldest,
            full: Tree::default(),
            tail: Arc::new(Chunk::new(oldest)),
        }
    }

    /// Appends `changes` to the history as the next revision.
    pub(crate) fn push(&mut self, changes: Changes) {
        let tail = Arc::make_mut(&mut self.tail);
        tail.push(changes);
        if tail.len() == CHUNK_LEN {
            let next = Arc::new(Chunk::new(tail.end()));
            self.full.insert(std::mem::replace(&mut self.tail, next));
        }
    }

    pub(crate) fn revisions(&self) -> Revisions {
        Revisions {
            oldest: self.oldest,
            newest: self.tail.end() - 1,
        }
    }

    /// Iterates over the changes of each revision, from revision `first` onwards.
    pub(crate) fn since(&self, first: i64) -> impl Iterator<Item = &[Event]> {
        let first = first.max(self.oldest);
        self.chunks(first)
            .flat_map(move |chunk| chunk.since(first))
            .map(|changes| &**changes)
    }

    /// Returns the net change in the number of keys in `range` since `revision`.
    ///
    /// The history is stored in chunks of consecutive revisions. A chunk with a key index is
    /// counted by binary search, and any other chunk is scanned. Returns `None` if the range is
    /// empty or a scan exceeds the total budget of `max_comparisons` key comparisons.
    pub(crate) fn growth_since(
        &self,
        revision: i64,
        range: &KeyRange,
        max_comparisons: usize,
    ) -> Option<i64> {
        // The number of key comparisons for two binary searches, one for each end of the key range,
        // in one chunk of the history.
        const COMPARISONS_PER_CHUNK: usize = 2 * CHUNK_LEN.ilog2() as usize;

        let bounds = range.bounds()?;
        let first_revision = revision + 1;
        let mut comparisons = 0;
        let mut growth = 0;
        for chunk in self.chunks(first_revision) {
            // The index of a history chunk counts the key changes of all its revisions, so it can
            // be used only if all of them are after `revision`.
            if chunk.first() >= first_revision
                && let Some(chunk_growth) = chunk.growth(bounds)
            {
                comparisons += COMPARISONS_PER_CHUNK;
                growth += chunk_growth;
                continue;
            }

            // This chunk of the history cannot be counted by binary search, so scan those of its
            // revisions that create or delete a key.
            if comparisons > max_comparisons {
                return None;
            }
            for event in chunk
                .key_count_changes_since(first_revision)
                .flat_map(|changes| &**changes)
            {
                comparisons += 1;
                if comparisons > max_comparisons {
                    return None;
                }
                if range.contains(event.key()) {
                    growth += key_count_change(event);
                }
            }
        }
        Some(growth)
    }

    /// Hides the history before `revision` from watches. [`History::remove`] frees the memory later.
    pub(crate) fn hide_before(&mut self, revision: i64) {
        self.oldest = self.oldest.max(revision);
    }

    /// Returns the changes made at `revision`. The changes of a compacted revision remain available
    /// until they are removed from memory.
    pub(crate) fn at(&self, revision: i64) -> Option<Changes> {
        let chunk = self
            .chunks(revision)
            .next()
            .filter(|chunk| chunk.first() <= revision)?;
        chunk.since(revision).next().cloned()
    }

    /// Removes the changes of a compacted revision from memory.
    pub(crate) fn remove(&mut self, revision: i64) {
        let remove = |chunk: &mut Arc<Chunk>| Arc::make_mut(chunk).remove(revision);
        if revision >= self.tail.first() {
            return remove(&mut self.tail);
        }

        let Some(first) = self.chunks(revision).next().map(Chunk::first) else {
            return;
        };
        self.full.alter(&first, |chunk| match chunk {
            Some(chunk) if chunk.end() - 1 > revision => {
                remove(chunk);
                (crate::tree::Change::Keep, ())
            }
            // Drop the whole history chunk once its last revision is removed.
            _ => (crate::tree::Change::Remove, ()),
        });
    }

    /// Iterates over the chunks of the history, from the chunk that contains revision `first`.
    fn chunks(&self, first: i64) -> impl Iterator<Item = &Chunk> {
        let lower_bound = first.saturating_sub(CHUNK_REVISIONS);
        let full = self
            .full
            .range((Bound::Excluded(&lower_bound), Bound::Unbounded));
        full.map(|chunk| &**chunk).chain([&*self.tail])
    }
}

/// Returns the net change that `events` make to the number of keys in `range`.
pub(crate) fn growth(events: &[Event], range: &KeyRange) -> i64 {
    events
        .iter()
        .filter(|event| range.contains(event.key()))
        .map(key_count_change)
        .sum()
}
