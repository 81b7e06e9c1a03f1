//! Log entries that are applied together.

use openraft::storage::ApplyResponder;

use crate::engine::batch::weight;
use crate::engine::types::{Entry, Payload, Proposal, TypeConfig};

/// No more entries are added once there are this many requests. Readers wait for the lock as long as these
/// take.
const MAX_REQUESTS: usize = 512;

/// Entries that are applied under one lock.
#[derive(Default)]
pub(super) struct ApplyBatch {
    pub(super) entries: Vec<(Entry, Option<ApplyResponder<TypeConfig>>)>,
    /// An entry without requests counts as one, so that the number of entries is bounded, too.
    pub(super) requests: usize,
    pub(super) bytes: u64,
    /// Entries that have requests.
    pub(super) batches: u64,
}

impl ApplyBatch {
    pub(super) const fn is_full(&self) -> bool {
        self.requests >= MAX_REQUESTS
    }

    pub(super) fn push(&mut self, (entry, responder): (Entry, Option<ApplyResponder<TypeConfig>>)) {
        if let Payload::Normal(Proposal(batch)) = &entry.payload {
            let bytes: usize = batch
                .requests
                .iter()
                .map(|request| weight(&request.command))
                .sum();
            self.bytes += bytes as u64;
            self.requests += batch.requests.len().max(1);
            self.batches += 1;
        } else {
            self.requests += 1;
        }
        self.entries.push((entry, responder));
    }
}
