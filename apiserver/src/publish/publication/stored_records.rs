//! Tracks the store's content as hashes, to save memory: a cluster has several records per pod.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};

/// The hashes of the keys and values in the store. Each reconciliation marks the records that are
/// still needed.
pub(super) struct StoredRecords {
    /// The hash of each stored value, indexed by the hash of its store key.
    values: BTreeMap<u64, u64>,
    /// The hashes of the store keys that the current reconciliation has found to be part of the
    /// desired state.
    confirmed: HashSet<u64>,
    hashes: RandomState,
}

impl StoredRecords {
    pub(super) fn new(hashes: RandomState) -> Self {
        Self {
            values: BTreeMap::new(),
            confirmed: HashSet::new(),
            hashes,
        }
    }

    /// Starts a new comparison of the store with the desired state, by forgetting which records the
    /// previous comparison found to be needed.
    pub(super) fn start_pass(&mut self) {
        self.confirmed = HashSet::new();
    }

    pub(super) fn insert(&mut self, key: &str, value: &[u8]) {
        self.values
            .insert(self.hashes.hash_one(key), self.hashes.hash_one(value));
    }

    /// Replaces the tracked hashes with a fresh listing of the store. Returns whether the listing
    /// differs from what was tracked, and the keys that were not tracked before.
    pub(super) fn replace<'a>(
        &mut self,
        records: impl Iterator<Item = (&'a str, &'a [u8])>,
    ) -> (bool, Vec<String>) {
        let earlier = std::mem::take(&mut self.values);
        let mut unknown = Vec::new();
        for (key, value) in records {
            let hash = self.hashes.hash_one(key);
            self.values.insert(hash, self.hashes.hash_one(value));
            if !earlier.contains_key(&hash) {
                unknown.push(key.to_owned());
            }
        }
        (earlier != self.values, unknown)
    }

    /// Marks a store record as still needed, and remembers the hash of its desired value. Returns
    /// whether the record is new or has changed, and so must be written.
    pub(super) fn update(&mut self, key: &str, value: &[u8]) -> bool {
        let key_hash = self.hashes.hash_one(key);
        let value_hash = self.hashes.hash_one(value);
        self.confirmed.insert(key_hash);
        self.values.insert(key_hash, value_hash) != Some(value_hash)
    }

    /// Marks the store record at `key` as part of the desired state, without checking its value.
    /// Returns whether the record exists.
    pub(super) fn confirm(&mut self, key: &str) -> bool {
        let key = self.hashes.hash_one(key);
        self.confirmed.insert(key);
        self.values.contains_key(&key)
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.values.contains_key(&self.hashes.hash_one(key))
    }

    /// Whether the store has exactly this value at `key`.
    pub(super) fn has(&self, key: &str, value: &[u8]) -> bool {
        self.values.get(&self.hashes.hash_one(key)) == Some(&self.hashes.hash_one(value))
    }

    pub(super) fn is_confirmed(&self, key: &str) -> bool {
        self.confirmed.contains(&self.hashes.hash_one(key))
    }

    /// Stops tracking the store record at `key`. Returns whether the record was tracked.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        self.values.remove(&self.hashes.hash_one(key)).is_some()
    }
}
