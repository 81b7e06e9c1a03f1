//! Lets the optional records that a feed has delivered share their traits. All pods of a workload
//! have the same.

use std::collections::BTreeSet;
use std::sync::Arc;

use landbridge_kvstore_schema::RecordTraits;

/// The traits of the delivered records. Each is forgotten together with its last record.
#[derive(Debug, Default)]
pub(super) struct SharedTraits(BTreeSet<Arc<RecordTraits>>);

impl SharedTraits {
    /// Returns a shared copy of `traits`, which the caller has to [release](Self::release).
    pub(super) fn share(&mut self, traits: RecordTraits) -> Arc<RecordTraits> {
        if let Some(shared) = self.0.get(&traits) {
            return Arc::clone(shared);
        }

        let shared = Arc::new(traits);
        self.0.insert(Arc::clone(&shared));
        shared
    }

    /// Forgets `traits` if no other record has them. Call this before dropping the reference.
    pub(super) fn release(&mut self, traits: &Arc<RecordTraits>) {
        // One reference is in the set, and one is the caller's.
        if Arc::strong_count(traits) == 2 {
            self.0.remove(traits);
        }
    }
}
