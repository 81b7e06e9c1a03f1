//! Chunks of the history.

use std::ops::Bound;
use std::sync::Arc;

use super::{Changes, key_count_change};
use crate::tree::{Bounds, Item};

/// Revisions in a full chunk. Small enough to copy a chunk for a change after the history was cloned.
pub(super) const CHUNK_LEN: usize = 256;
/// [`CHUNK_LEN`] as a difference between revisions.
pub(super) const CHUNK_REVISIONS: i64 = 256;

/// The changes of consecutive revisions.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    first: i64,
    changes: Vec<Changes>,
    /// A bit for each revision that creates or deletes a key. Counting keys at an old revision visits only
    /// these.
    count_changes: [u64; CHUNK_LEN / 64],
    /// The same revisions, sorted by key. Only for a full chunk.
    by_key: Option<ByKey>,
}

/// The revisions of a chunk that create or delete a key, sorted by key.
///
/// `growth[n]` is the change of the number of keys in the first `n` of them.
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
        let at = self.changes.len();
        if changes.iter().any(|event| key_count_change(event) != 0) {
            self.count_changes[at / 64] |= 1 << (at % 64);
        }
        self.changes.push(changes);
        if self.changes.len() == CHUNK_LEN {
            self.by_key = self.sorted_by_key();
        }
    }

    /// `None` if one of the revisions has several changes. Then counting has to visit them all.
    fn sorted_by_key(&self) -> Option<ByKey> {
        let count_changes = (0..=u8::MAX)
            .filter(|at| self.count_changes[usize::from(*at) / 64] >> (at % 64) & 1 == 1);
        let mut revisions: Vec<u8> = count_changes.collect();
        if revisions
            .iter()
            .any(|at| self.changes[usize::from(*at)].len() != 1)
        {
            return None;
        }
        revisions.sort_by_key(|at| self.changes[usize::from(*at)][0].key());
        let mut growth = vec![0];
        for at in &revisions {
            let sum =
                i64::from(*growth.last()?) + key_count_change(&self.changes[usize::from(*at)][0]);
            growth.push(i16::try_from(sum).ok()?);
        }
        Some(ByKey { revisions, growth })
    }

    /// By how much the chunk increases the number of keys in a range. `None` if that needs a look at all
    /// changes.
    pub(super) fn growth(&self, (start, end): Bounds<'_, [u8]>) -> Option<i64> {
        let by_key = self.by_key.as_ref()?;
        let up_to = |is_before: &dyn Fn(&[u8]) -> bool| {
            let is_before = |at: &u8| {
                self.changes[usize::from(*at)]
                    .first()
                    .is_some_and(|event| is_before(event.key()))
            };
            i64::from(by_key.growth[by_key.revisions.partition_point(is_before)])
        };
        let before = match start {
            Bound::Included(start) => up_to(&|key| key < start),
            Bound::Excluded(start) => up_to(&|key| key <= start),
            Bound::Unbounded => 0,
        };
        let within = match end {
            Bound::Included(end) => up_to(&|key| key <= end),
            Bound::Excluded(end) => up_to(&|key| key < end),
            Bound::Unbounded => up_to(&|_| true),
        };
        Some(within - before)
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn first(&self) -> i64 {
        self.first
    }

    /// The revision after the last one.
    pub(super) fn end(&self) -> i64 {
        self.first + i64::try_from(self.changes.len()).expect("a chunk is short")
    }

    /// The changes of each revision, starting with `first`.
    pub(super) fn since(&self, first: i64) -> impl Iterator<Item = &Changes> {
        self.changes[self.index(first)..].iter()
    }

    /// The changes of each revision that creates or deletes a key, starting with `first`.
    pub(super) fn key_count_changes_since(&self, first: i64) -> impl Iterator<Item = &Changes> {
        let start = self.index(first);
        (start..self.changes.len())
            .filter(|at| self.count_changes[at / 64] >> (at % 64) & 1 == 1)
            .map(|at| &self.changes[at])
    }

    /// Removes the changes of a revision.
    pub(super) fn remove(&mut self, revision: i64) {
        let at = self.index(revision);
        if let Some(changes) = self.changes.get_mut(at) {
            *changes = Changes::REMOVED;
        }
    }

    /// Index of a revision. Revisions before the first one have index 0.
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
