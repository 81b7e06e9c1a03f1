//! Stores the change history in chunks, each of which holds a run of consecutive revisions.

use std::ops::Bound;
use std::sync::Arc;

use super::{Changes, key_count_change};
use crate::tree::{Bounds, Item};

/// The number of store revisions in a full chunk of the change history. Chunks are small, so that
/// copy-on-write is cheap.
pub(super) const CHUNK_LEN: usize = 256;
/// The number of revisions in a full chunk ([`CHUNK_LEN`]), as an `i64` for revision arithmetic.
pub(super) const CHUNK_REVISIONS: i64 = 256;

/// A section of the history that holds the changes of up to [`CHUNK_LEN`] consecutive revisions.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    first: i64,
    changes: Vec<Changes>,
    /// A bitmap of the revisions that create or delete a key. Counting keys at a past revision
    /// visits only these revisions.
    count_changes: [u64; CHUNK_LEN / 64],
    /// The revisions that create or delete a key, sorted by key. Only full chunks have this index.
    by_key: Option<ByKey>,
}

/// The revisions of a chunk that create or delete a key, sorted by key.
///
/// `growth[n]` is the net change in the key count over the first `n` entries of `revisions`.
#[derive(Clone, Debug)]
struct ByKey {
    revisions: Vec<u8>,
    growth: Vec<i16>,
}

impl Chunk {
    pub(super) fn new(first: i64) -> Self {
        Self {
            first,
            changes: Vec::new(),
            count_changes: [0; CHUNK_LEN / 64],
            by_key: None,
        }
    }

    pub(super) fn push(&mut self, changes: Changes) {
        let index = self.changes.len();
        if changes.iter().any(|event| key_count_change(event) != 0) {
            self.count_changes[index / 64] |= 1 << (index % 64);
        }

        self.changes.push(changes);
        if self.changes.len() == CHUNK_LEN {
            self.by_key = self.sorted_by_key();
        }
    }

    /// Whether the revision at `index` creates or deletes a key.
    fn changes_key_count(&self, index: usize) -> bool {
        self.count_changes[index / 64] >> (index % 64) & 1 == 1
    }

    /// Builds a sorted index of the keys that this chunk creates or deletes, for counting the keys
    /// in a range. Returns `None` if a revision that creates or deletes a key has several changes,
    /// in which case counting has to scan the chunk.
    fn sorted_by_key(&self) -> Option<ByKey> {
        let count_changes =
            (0..=u8::MAX).filter(|index| self.changes_key_count(usize::from(*index)));
        let mut revisions: Vec<u8> = count_changes.collect();
        if revisions
            .iter()
            .any(|index| self.changes[usize::from(*index)].len() != 1)
        {
            return None;
        }

        revisions.sort_by_key(|index| self.changes[usize::from(*index)][0].key());
        let mut growth = vec![0];
        for index in &revisions {
            let sum = i64::from(*growth.last()?)
                + key_count_change(&self.changes[usize::from(*index)][0]);
            growth.push(i16::try_from(sum).ok()?);
        }
        Some(ByKey { revisions, growth })
    }

    /// Returns how many keys within `bounds` this chunk's revisions create, minus how many they
    /// delete. Returns `None` if the revisions are not indexed by key.
    pub(super) fn growth(&self, bounds: Bounds<'_, [u8]>) -> Option<i64> {
        let (start, end) = bounds;
        let by_key = self.by_key.as_ref()?;
        let growth_while = |is_before: &dyn Fn(&[u8]) -> bool| {
            let is_before = |index: &u8| {
                self.changes[usize::from(*index)]
                    .first()
                    .is_some_and(|event| is_before(event.key()))
            };
            i64::from(by_key.growth[by_key.revisions.partition_point(is_before)])
        };

        let growth_to_start = match start {
            Bound::Included(start) => growth_while(&|key| key < start),
            Bound::Excluded(start) => growth_while(&|key| key <= start),
            Bound::Unbounded => 0,
        };
        let growth_to_end = match end {
            Bound::Included(end) => growth_while(&|key| key <= end),
            Bound::Excluded(end) => growth_while(&|key| key < end),
            Bound::Unbounded => growth_while(&|_| true),
        };
        Some(growth_to_end - growth_to_start)
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn first(&self) -> i64 {
        self.first
    }

    /// Returns the first revision after this chunk.
    pub(super) fn end(&self) -> i64 {
        self.first + i64::try_from(self.changes.len()).expect("a chunk is short")
    }

    /// Iterates over the changes of each revision in this chunk, from revision `first` onwards.
    pub(super) fn since(&self, first: i64) -> impl Iterator<Item = &Changes> {
        self.changes[self.index(first)..].iter()
    }

    /// Iterates over the changes of the revisions that create or delete a key, from revision
    /// `first` onwards.
    pub(super) fn key_count_changes_since(&self, first: i64) -> impl Iterator<Item = &Changes> {
        let start = self.index(first);
        (start..self.changes.len())
            .filter(|index| self.changes_key_count(*index))
            .map(|index| &self.changes[index])
    }

    /// Frees the changes of a compacted revision, leaving an empty placeholder in the chunk.
    pub(super) fn remove(&mut self, revision: i64) {
        let index = self.index(revision);
        if let Some(changes) = self.changes.get_mut(index) {
            *changes = Changes::REMOVED;
        }
    }

    /// Returns the index of `revision` in `changes`, clamped to the bounds of the chunk.
    fn index(&self, revision: i64) -> usize {
        usize::try_from(revision - self.first)
            .unwrap_or(0)
            .min(self.changes.len())
    }
}

impl Item for Arc<Chunk> {
    type Key = i64;
    type Separator = i64;

    fn key(&self) -> &i64 {
        &self.first
    }

    fn separator(_: &Self, from: &Self) -> i64 {
        from.first
    }
}
