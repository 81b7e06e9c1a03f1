//! Compares the desired keys with those in the store, and plans the writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::feed::FeedEvent;
use crate::key_value::Write;

/// The keys that the store currently holds under the prefix, as reported by a watch.
#[derive(Debug, Default)]
pub(super) struct Actual {
    /// Whether the initial listing of the keys in the store is complete.
    pub(super) is_complete: bool,
    /// The stored value and lease ID of each key under the watched prefix.
    keys: BTreeMap<String, (Bytes, i64)>,
    /// Keys that this process has written. Only these are deleted when they are not desired.
    written: BTreeSet<String>,
}

impl Actual {
    pub(super) fn apply(&mut self, event: FeedEvent) {
        match event {
            FeedEvent::Upsert(kv) => drop(self.keys.insert(kv.key, (kv.value, kv.lease))),
            FeedEvent::Delete { key, .. } => drop(self.keys.remove(&key)),
            FeedEvent::Synced { .. } => self.is_complete = true,
            FeedEvent::Progress { .. }
            | FeedEvent::Interrupted { .. }
            | FeedEvent::TooManyKeys { .. } => {}
        }
    }

    /// Remembers keys that this process has written.
    pub(super) fn note_written<'a>(&mut self, keys: impl Iterator<Item = &'a String>) {
        self.written.extend(keys.cloned());
    }

    /// Returns the writes that make the store match `desired`, with each key attached to `lease`.
    /// If `lease` is `None`, every desired key needs a write.
    pub(super) fn plan(
        &self,
        desired: &BTreeMap<String, Vec<u8>>,
        lease: Option<i64>,
    ) -> Vec<Write> {
        let exists = |key: &str, value: &[u8]| {
            self.keys
                .get(key)
                .is_some_and(|(stored_value, stored_lease)| {
                    *stored_value == value && Some(*stored_lease) == lease
                })
        };
        let puts = desired
            .iter()
            .filter(|(key, value)| !exists(key, value))
            .map(|(key, value)| Write::Put {
                key: key.clone(),
                value: value.clone(),
            });
        let deletes = self
            .written
            .iter()
            .filter(|key| self.keys.contains_key(*key) && !desired.contains_key(*key))
            .map(|key| Write::Delete { key: key.clone() });
        puts.chain(deletes).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::key_value::KeyValue;

    const LEASE: i64 = 7;

    fn upsert(key: &str, value: &[u8], lease: i64) -> FeedEvent {
        let value = Bytes::copy_from_slice(value);
        FeedEvent::Upsert(KeyValue {
            key: key.to_owned(),
            value,
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease,
        })
    }

    fn any_desired() -> impl Strategy<Value = BTreeMap<String, Vec<u8>>> {
        prop::collection::btree_map("[a-f]", prop::collection::vec(0..3_u8, 0..2), 0..6)
    }

    proptest! {
        /// Whatever is in the store, the writes lead to the desired keys, and then nothing is left to write.
        #[test]
        fn plan_reaches_the_desired_keys(
            existing in prop::collection::vec(("[a-f]", prop::collection::vec(0..3_u8, 0..2), 6..8_i64), 0..12),
            before in any_desired(),
            desired in any_desired(),
        ) {
            let mut actual = Actual::default();
            for (key, value, lease) in &existing {
                actual.apply(upsert(key, value, *lease));
            }
            actual.note_written(before.keys());
            let foreign: Vec<String> =
                actual.keys.keys().filter(|key| !before.contains_key(*key)).cloned().collect();
            for write in actual.plan(&desired, Some(LEASE)) {
                actual.apply(match write {
                    Write::Put { key, value } => upsert(&key, &value, LEASE),
                    Write::Delete { key } => FeedEvent::Delete { key, revision: 2 },
                });
            }
            prop_assert_eq!(actual.plan(&desired, Some(LEASE)), []);
            for (key, value) in &desired {
                prop_assert_eq!(&actual.keys[key], &(Bytes::from(value.clone()), LEASE));
            }
            prop_assert!(foreign.iter().all(|key| actual.keys.contains_key(key)), "keys of other clients must stay");
            prop_assert!(before.keys().all(|key| desired.contains_key(key) || !actual.keys.contains_key(key)));
        }
    }
}
