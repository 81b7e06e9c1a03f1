//! Compaction: makes old versions invisible at once, and removes them from memory step by step.
//!
//! ```text
//! compact(30) ─► reads and watches before revision 30 are refused
//! compact_step ─► revisions 12 … 30: removes invisible versions of keys that changed there
//! ```
//!
//! Invariants:
//! - Apart from its size, no answer of a store depends on the progress of the steps.
//! - The next compaction visits the changes of the compacted revision again. It removes deletions there,
//!   whether or not the steps of the previous compaction had passed them.

use crate::store::size_of_version;
use crate::tree::Change;
use crate::{RangeError, Store};

/// Revision of the first write in a store.
pub(crate) const FIRST_REVISION: i64 = 2;

/// Progress of the removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sweep {
    /// The next revision to visit, and the number of its changes that are done.
    next: (i64, usize),
    /// Everything that a compaction to this revision makes invisible is removed.
    done: i64,
}

impl Sweep {
    /// Progress of a store without invisible versions, compacted to `compacted`.
    pub(crate) fn new(compacted: i64) -> Self {
        Self {
            next: (compacted.max(FIRST_REVISION), 0),
            done: compacted,
        }
    }
}

impl Store {
    /// Makes all data invisible that only reads and watches before `revision` can see.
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
        let (next, done) = &mut self.sweep.next;
        if *next == self.compacted {
            *done = 0;
        }
        self.compacted = revision;
        Ok(())
    }

    /// Removes invisible versions of at most `max_keys` keys from memory. Returns whether more are left.
    pub fn compact_step(&mut self, max_keys: usize) -> bool {
        let compacted = self.compacted;
        let mut left = max_keys;
        while self.sweep.done < compacted && left > 0 {
            let (revision, done) = self.sweep.next;
            let changes = self.history.at(revision);
            let events = changes
                .as_ref()
                .and_then(|changes| changes.get(done..))
                .unwrap_or_default();
            let now = events.len().min(left);
            for event in &events[..now] {
                let size = &mut self.size;
                self.keys.alter(event.key(), |versions| {
                    let is_left = versions.is_none_or(|versions| {
                        versions.compact(compacted, |gone| *size -= size_of_version(gone))
                    });
                    (
                        if is_left {
                            Change::Keep
                        } else {
                            Change::Remove
                        },
                        (),
                    )
                });
            }
            // A revision without changes also counts, so that a step is bounded.
            left -= now.max(1);
            if now < events.len() {
                self.sweep.next = (revision, done + now);
            } else if revision < compacted {
                drop(changes);
                self.history.remove(revision);
                self.sweep.next = (revision + 1, 0);
            } else {
                self.sweep = Sweep::new(compacted);
            }
        }
        self.sweep.done < compacted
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
