//! Frees the memory of compacted history in small steps, so that neither reads nor writes wait for it.
//!
//! Before that, it computes the checksum at the compacted revision, which etcd returns until it restarts. Members that
//! compare it do not have to compute it at the same moment.
//!
//! Other answers of the store do not depend on the progress, so each member does this by itself.

use std::collections::VecDeque;
use std::sync::Arc;

use landbridge_kvstore_store::HashKv;
use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;

use super::state_machine::Shared;
use crate::platform::Platform;

/// Keys per step. A step holds the lock for some tens of microseconds.
const STEP_KEYS: usize = 128;
/// Number of compactions whose checksum is kept, as in etcd.
const KEPT_HASHES: usize = 10;

/// The last compactions, and their checksums.
#[derive(Debug)]
pub(super) struct Compactions {
    /// The newest compacted revision.
    newest: i64,
    /// Compactions without a checksum: the compacted revision before, and the new one.
    waiting: VecDeque<(i64, i64)>,
    hashes: VecDeque<HashKv>,
    /// Compactions come faster than their checksums. They get none until all history is freed.
    is_behind: bool,
}

impl Compactions {
    /// Starts with a store that is compacted to `newest`.
    pub(super) const fn new(newest: i64) -> Self {
        Self {
            newest,
            waiting: VecDeque::new(),
            hashes: VecDeque::new(),
            is_behind: false,
        }
    }

    pub(super) fn add(&mut self, revision: i64) {
        let before = std::mem::replace(&mut self.newest, revision);
        self.is_behind |= self.waiting.len() >= KEPT_HASHES;
        if self.is_behind {
            self.waiting.clear();
        } else {
            self.waiting.push_back((before, revision));
        }
    }

    /// All compacted history is freed.
    pub(super) fn caught_up(&mut self) {
        self.is_behind = false;
    }

    /// The next compaction that needs a checksum.
    pub(super) fn next(&self) -> Option<(i64, i64)> {
        self.waiting.front().copied()
    }

    /// Adds the checksum of the next compaction, unless a snapshot has replaced the store meanwhile.
    fn finish(&mut self, hash: HashKv) {
        if self
            .next()
            .is_some_and(|(_, revision)| revision == hash.hash_revision)
        {
            self.waiting.pop_front();
            self.hashes.push_back(hash);
            if self.hashes.len() > KEPT_HASHES {
                self.hashes.pop_front();
            }
        }
    }

    /// The checksum at a revision that was compacted since the start.
    pub(super) fn hash(&self, revision: i64) -> Option<HashKv> {
        self.hashes
            .iter()
            .find(|hash| hash.hash_revision == revision)
            .copied()
    }
}

/// Frees compacted history, until `stop`.
pub(super) async fn run(shared: Arc<Shared>, platform: Platform, stop: CancellationToken) {
    let compacting = async {
        loop {
            // Start with what was left at the last stop.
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
        let (store, next) = {
            let state = shared.state();
            let Some(next) = shared.compactions().next() else {
                return;
            };
            (state.store.clone(), next)
        };
        let (before, revision) = next;
        // Reads all keys. The computation is cancelled only if the program exits.
        let Ok(hash) = platform
            .blocking(move || store.hash_compaction(before, revision))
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
        assert_eq!(compactions.next(), Some((99, 100)));
    }
}
