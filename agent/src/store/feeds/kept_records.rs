//! Keeps the records of a connected cluster that the store has lost, until it has copied them again. Pure.
//!
//! The apiserver of that cluster may be down while its pods serve. A list has its deletions at the end, so they come after the
//! [key](landbridge_kvstore_schema::lost_cache_key) that says that the records are lost.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_client::FeedEvent;
use landbridge_kvstore_schema::cluster_of_lost_cache_key;

/// Holds back deletions. It maps the name of a cluster to the keys that the store has lost and the agent still uses.
#[derive(Debug, Default)]
pub(super) struct KeptRecords(BTreeMap<String, BTreeSet<String>>);

impl KeptRecords {
    /// Returns the events to apply instead of `event`.
    pub(super) fn filter(&mut self, event: FeedEvent) -> impl Iterator<Item = FeedEvent> + use<> {
        let mut released = Vec::new();
        let mut is_kept = false;

        match &event {
            FeedEvent::Upsert(record) => {
                if let Some(cluster) = cluster_of_lost_cache_key(&record.key) {
                    self.0.entry(cluster.to_owned()).or_default();
                } else if let Some(deleted) = self.held_deletions(&record.key) {
                    deleted.remove(&record.key);
                }
            }
            FeedEvent::Delete { key, revision } => {
                if let Some(cluster) = cluster_of_lost_cache_key(key) {
                    let deleted = self.0.remove(cluster).into_iter().flatten();
                    // The reverse order deletes each address before its identity.
                    released.extend(deleted.rev().map(|key| FeedEvent::Delete {
                        key,
                        revision: *revision,
                    }));
                } else if let Some(deleted) = self.held_deletions(key) {
                    deleted.insert(key.clone());
                    is_kept = true;
                }
            }
            _ => {}
        }

        let forwarded_event = if is_kept { None } else { Some(event) };
        released.into_iter().chain(forwarded_event)
    }

    /// Returns the deletions that are held back for the cluster of `key`. `None` unless the store has lost its records.
    fn held_deletions(&mut self, key: &str) -> Option<&mut BTreeSet<String>> {
        // cilium/cache/<kind>/v1/<cluster>/…
        self.0
            .get_mut(key.strip_prefix("cilium/cache/")?.split('/').nth(2)?)
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_client::KeyValue;
    use landbridge_kvstore_schema::{ClusterName, lost_cache_key};

    use super::*;

    #[test]
    fn records_stay_until_their_cluster_is_copied_again() {
        let mut kept = KeptRecords::default();
        // Returns the deleted keys.
        let mut apply = |key: &str, exists: bool| {
            let key = key.to_owned();
            let event = if exists {
                FeedEvent::Upsert(KeyValue {
                    key,
                    value: Vec::new().into(),
                    create_revision: 7,
                    mod_revision: 7,
                    version: 1,
                    lease: 0,
                })
            } else {
                FeedEvent::Delete { key, revision: 7 }
            };
            let deleted = |event| {
                if let FeedEvent::Delete { key, .. } = event {
                    Some(key)
                } else {
                    None
                }
            };
            kept.filter(event).filter_map(deleted).collect::<Vec<_>>()
        };
        let lost = lost_cache_key(&ClusterName::new("lyon").unwrap());
        let [gone, back, of_nice] =
            ["lyon/n1", "lyon/n2", "nice/n1"].map(|node| format!("cilium/cache/nodes/v1/{node}"));
        apply(&lost, true);
        assert!(apply(&gone, false).is_empty() && apply(&back, false).is_empty());
        assert_eq!(apply(&of_nice, false), [of_nice.as_str()]);
        apply(&back, true);
        assert_eq!(apply(&lost, false), [gone.as_str(), lost.as_str()]);
        assert_eq!(apply(&back, false), [back.as_str()]);
    }
}
