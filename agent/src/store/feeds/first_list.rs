//! Merges the initial listing of a store prefix with the records that the previous agent saved.
//! This module does no I/O.
//!
//! The result is the same as if the agent had not restarted. Saved records apply until the store
//! replaces them, and are deleted if they are missing from the complete listing.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_client::FeedEvent;

#[derive(Debug, Default)]
pub(super) struct FirstList {
    /// The keys that the store has sent so far in its initial listing.
    listed_keys: BTreeSet<String>,
    /// The keys of the records saved by the previous agent that the store has not listed yet.
    unconfirmed_keys: BTreeSet<String>,
}

impl FirstList {
    /// Tracks an event of the store's initial listing. At the end of the listing, returns deletions
    /// for the records that the previous agent saved and the store no longer has. The caller must
    /// apply these deletions before `event`.
    pub(super) fn observe(&mut self, event: &FeedEvent) -> Vec<FeedEvent> {
        match event {
            FeedEvent::Upsert(record) => {
                self.unconfirmed_keys.remove(&record.key);
                self.listed_keys.insert(record.key.clone());
                Vec::new()
            }
            &FeedEvent::Synced { revision } => {
                // Delete in reverse key order, so that each IP goes before its security identity.
                let stale_keys = std::mem::take(&mut self.unconfirmed_keys).into_iter().rev();
                stale_keys
                    .map(|key| FeedEvent::Delete { key, revision })
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the saved records for which the store has not sent a newer version.
    pub(super) fn restore(
        &mut self,
        mut saved: BTreeMap<String, Vec<u8>>,
    ) -> BTreeMap<String, Vec<u8>> {
        saved.retain(|key, _| !self.listed_keys.contains(key));
        self.unconfirmed_keys = saved.keys().cloned().collect();
        saved
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_client::KeyValue;

    use super::*;

    fn upsert(key: &str) -> FeedEvent {
        FeedEvent::Upsert(KeyValue {
            key: key.to_owned(),
            value: Vec::new().into(),
            create_revision: 7,
            mod_revision: 7,
            version: 1,
            lease: 0,
        })
    }

    #[test]
    fn the_store_replaces_and_deletes_saved_records() {
        let saved =
            ["deleted", "listed early", "listed late"].map(|key| (key.to_owned(), Vec::new()));
        let mut list = FirstList::default();

        list.observe(&upsert("listed early"));
        let restored: Vec<String> = list.restore(saved.into()).into_keys().collect();
        assert_eq!(restored, ["deleted", "listed late"]);

        list.observe(&upsert("listed late"));
        let deletions = list.observe(&FeedEvent::Synced { revision: 7 });
        assert!(
            matches!(&deletions[..], [FeedEvent::Delete { key, .. }] if key == "deleted"),
            "{deletions:?}"
        );
    }
}
