//! Compaction: makes old versions invisible at once, and removes them from memory step by step.
//!
//! ```text
//! compact(30) ─► reads and watches before revision 30 are refused
//! compact_step ─► revisions 12 … 30: removes invisible versions of keys that changed there
//! ```
//!
//! Invariants:
//! - The progress of the removal affects only the reported size of the store, no other response.
//! - The next compaction revisits the previously compacted revision and removes its deletion
//!   markers, even if the previous compaction had already visited them.

use crate::store::size_of_version;
use crate::tree::Change;
use crate::{RangeError, Store};

/// Revision of the first write in a store.
pub(crate) const FIRST_REVISION: i64 = 2;

/// Tracks the incremental removal of compacted versions from memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sweep {
    /// The next revision whose keys are checked for compacted versions to remove.
    next_revision: i64,
    /// How many of the keys changed in `next_revision` have had their old versions freed, so that
    /// compaction can resume in the middle of a revision.
    visited_changes: usize,
    /// The most recent compaction revision whose obsolete versions have all been freed.
    completed_revision: i64,
}

impl Sweep {
    /// Creates a sweep that has no work to do, for a store that has already freed all versions that
    /// the compaction to revision `compacted` made obsolete.
    pub(crate) fn new(compacted: i64) -> Self {
        Self {
            next_revision: compacted.max(FIRST_REVISION),
            visited_changes: 0,
            completed_revision: compacted,
        }
    }
}

impl Store {
    /// Hides all data that only reads and watches before `revision` could see.
    ///
    /// `revision` itself stays readable and watchable. The cost does not depend on the amount of data:
    /// [`Store::compact_step`] frees the memory.
    ///
    /// # Errors
    /// [`RangeError::Compacted`] if the store is already compacted to `revision`, [`RangeError::Future`] if
    /// it does not exist yet.
    pub fn compact(&mut self, revision: i64) -> Result<(), RangeError> {
        if revision <= self.compacted {
            return Err(RangeError::Compacted);
        }
        if revision > self.revision() {
            return Err(RangeError::Future);
        }

        self.history.hide_before(revision);
        if self.sweep.next_revision == self.compacted {
            self.sweep.visited_changes = 0;
        }
        self.compacted = revision;
        Ok(())
    }

    /// Frees the compacted versions of at most `max_keys` keys. Returns whether work is left.
    ///
    /// Only keys that were changed can have obsolete versions, so this walks the change history up
    /// to the compacted revision. `self.sweep` records where the next call resumes.
    pub fn compact_step(&mut self, max_keys: usize) -> bool {
        let compacted = self.compacted;
        let mut remaining_keys = max_keys;
        while self.sweep.completed_revision < compacted && remaining_keys > 0 {
            let revision = self.sweep.next_revision;
            let visited_changes = self.sweep.visited_changes;
            let changes = self.history.at(revision);
            let unvisited_changes = changes
                .as_ref()
                .and_then(|changes| changes.get(visited_changes..))
                .unwrap_or_default();

            let batch_len = unvisited_changes.len().min(remaining_keys);
            for change in &unvisited_changes[..batch_len] {
                self.compact_key(change.key());
            }
            // Each revision uses up at least one of the `max_keys` that a call may process, so that
            // the call cannot walk an unlimited number of empty revisions.
            remaining_keys -= batch_len.max(1);

            if batch_len < unvisited_changes.len() {
                // This call has compacted `max_keys` keys before finishing the revision. Remember
                // where the next call must resume.
                self.sweep.visited_changes += batch_len;
            } else if revision < compacted {
                // All keys changed in this revision have been compacted. Watches can no longer
                // start at it, so remove it from the change history.
                drop(changes);
                self.history.remove(revision);
                self.sweep.next_revision = revision + 1;
                self.sweep.visited_changes = 0;
            } else {
                // The compaction has reached its target revision. Keep that revision in the change
                // history, because watches may still start at it.
                self.sweep = Sweep::new(compacted);
            }
        }

        self.sweep.completed_revision < compacted
    }

    /// Removes the compacted versions of `key` from memory, and the key itself if none are left.
    fn compact_key(&mut self, key: &[u8]) {
        let compacted = self.compacted;
        let size = &mut self.size;
        self.keys.alter(key, |versions| {
            let keeps_key = versions.is_none_or(|versions| {
                versions.compact(compacted, |removed| *size -= size_of_version(removed))
            });
            let change = if keeps_key {
                Change::Keep
            } else {
                Change::Remove
            };
            (change, ())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeleteRequest, KeyRange, PutRequest};

    /// Two keys are deleted at one revision. The next compaction comes when one of them has been visited.
    #[test]
    fn next_compaction_removes_a_deletion_that_steps_had_passed() {
        let mut store = Store::new();
        for key in ["a", "b"] {
            store
                .put(&PutRequest {
                    key: key.into(),
                    ..PutRequest::default()
                })
                .unwrap();
        }
        let everything = KeyRange::From("\0".into());
        store
            .delete(&DeleteRequest {
                range: everything,
                prev_kv: false,
            })
            .unwrap();
        store
            .put(&PutRequest {
                key: "c".into(),
                ..PutRequest::default()
            })
            .unwrap();
        store.compact(4).unwrap();
        // One step for each put, and one for the first deletion.
        store.compact_step(3);
        store.compact(5).unwrap();
        while store.compact_step(1) {}
        assert_eq!(
            store.size_bytes(),
            size_of_version(store.current(b"c").unwrap())
        );
    }
}
