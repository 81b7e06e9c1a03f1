//! Frees the memory of compacted history in small steps, so that neither reads nor writes wait for it.
//!
//! Before freeing the history, the task computes the checksum at the compacted revision. As in
//! etcd, that checksum is served until the member restarts, so members that compare their checksums
//! do not have to compute them at the same moment.
//!
//! No other response of the store depends on how much history has been freed, so each member frees
//! its history independently.

use std::collections::VecDeque;
use std::sync::Arc;

use landbridge_kvstore_store::HashKv;
use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;

use super::state_machine::Shared;
use crate::platform::Platform;

/// The number of keys whose compacted history is freed in one step. A step holds the state lock for
/// some tens of microseconds.
const STEP_KEYS: usize = 128;
/// Number of compactions whose checksum is kept, as in etcd.
const KEPT_HASHES: usize = 10;

/// A compaction whose checksum has not been computed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PendingCompaction {
    /// The revision up to which the previous compaction discarded the store's history.
    previous_revision: i64,
    revision: i64,
}

/// Tracks recent compactions of the store's history, and the store checksum at each compaction.
#[derive(Debug)]
pub(super) struct Compactions {
    /// The store revision up to which the history was most recently compacted.
    newest: i64,
    waiting: VecDeque<PendingCompaction>,
    hashes: VecDeque<HashKv>,
    /// Whether compactions arrive faster than the store checksum can be computed for each of them.
    /// If so, checksums are skipped until all compacted history has been freed.
    is_behind: bool,
}

impl Compactions {
    /// Starts tracking compactions for a store whose history is compacted up to revision `newest`.
    pub(super) const fn new(newest: i64) -> Self {
        Self {
            newest,
            waiting: VecDeque::new(),
            hashes: VecDeque::new(),
            is_behind: false,
        }
    }

    pub(super) fn add(&mut self, revision: i64) {
        let previous_revision = std::mem::replace(&mut self.newest, revision);
        self.is_behind |= self.waiting.len() >= KEPT_HASHES;
        if self.is_behind {
            self.waiting.clear();
        } else {
            self.waiting.push_back(PendingCompaction {
                previous_revision,
                revision,
            });
        }
    }

    /// Resumes computing a store checksum at each compaction, after the backlog of compacted
    /// history has been freed.
    pub(super) fn caught_up(&mut self) {
        self.is_behind = false;
    }

    /// Returns the oldest compaction for which the store checksum has not been computed yet.
    pub(super) fn next(&self) -> Option<PendingCompaction> {
        self.waiting.front().copied()
    }

    /// Saves the store checksum for the oldest pending compaction. The checksum is discarded if a
    /// Raft snapshot replaced the store while it was being computed.
    fn finish(&mut self, hash: HashKv) {
        if self
            .next()
            .is_some_and(|pending| pending.revision == hash.hash_revision)
        {
            self.waiting.pop_front();
            self.hashes.push_back(hash);
            if self.hashes.len() > KEPT_HASHES {
                self.hashes.pop_front();
            }
        }
    }

    /// Returns the stored checksum of a recent compaction at `revision`, if there is one.
    pub(super) fn hash(&self, revision: i64) -> Option<HashKv> {
        self.hashes
            .iter()
            .find(|hash| hash.hash_revision == revision)
            .copied()
    }
}

/// Frees compacted history until `stop` is cancelled.
pub(super) async fn run(shared: Arc<Shared>, platform: Platform, stop: CancellationToken) {
    let compacting = async {
        loop {
            // The first iteration frees any compacted history that was left over when the member
            // last stopped.
            while shared.compact_step(STEP_KEYS) {
                hash_compactions(&shared, &platform).await;
                yield_now().await;
            }
            shared.compacted.notified().await;
        }
    };

    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = compacting => {}
    }
}

async fn hash_compactions(shared: &Shared, platform: &Platform) {
    loop {
        let (store, pending) = {
            let state = shared.state();
            let Some(pending) = shared.compactions().next() else {
                return;
            };
            (state.store.clone(), pending)
        };
        let PendingCompaction {
            previous_revision,
            revision,
        } = pending;

        // Hashing reads all keys, so it runs on a blocking thread. It is cancelled only if the
        // program exits.
        let Ok(hash) = platform
            .blocking(move || store.hash_compaction(previous_revision, revision))
            .await
        else {
            return;
        };
        shared.compactions().finish(hash);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_compactions_do_not_wait_for_their_checksums() {
        let mut compactions = Compactions::new(1);
        for revision in 2..100 {
            compactions.add(revision);
        }
        assert_eq!(compactions.next(), None, "history can be freed");
        compactions.caught_up();
        compactions.add(100);
        assert_eq!(
            compactions.next(),
            Some(PendingCompaction {
                previous_revision: 99,
                revision: 100
            })
        );
    }
}
