//! Groups committed log entries, so that they are applied under one acquisition of the state lock.

use openraft::storage::ApplyResponder;

use crate::engine::batch::weight;
use crate::engine::types::{Entry, Payload, Proposal, TypeConfig};

/// A batch is full once it has this many requests. The limit bounds how long readers wait for the
/// state lock.
const MAX_REQUESTS: usize = 512;

/// A group of log entries that are applied without releasing the state lock in between.
#[derive(Default)]
pub(super) struct ApplyBatch {
    pub(super) entries: Vec<(Entry, Option<ApplyResponder<TypeConfig>>)>,
    /// The total number of requests in the batch's Raft log entries. An entry without requests
    /// counts as one, so that the limit on requests also bounds the number of entries.
    pub(super) requests: usize,
    pub(super) bytes: u64,
    /// The number of log entries that carry requests, as opposed to blank and membership entries.
    pub(super) batches: u64,
}

impl ApplyBatch {
    pub(super) const fn is_full(&self) -> bool {
        self.requests >= MAX_REQUESTS
    }

    pub(super) fn push(&mut self, entry: Entry, responder: Option<ApplyResponder<TypeConfig>>) {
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
