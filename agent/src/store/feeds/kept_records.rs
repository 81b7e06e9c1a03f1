//! Keeps using a connected cluster's records after the local store has lost its cached copy, until
//! the cache is rebuilt. This module does no I/O.
//!
//! Rebuilding can take long, because the remote apiserver may be down while its pods still serve.
//! A [marker key](landbridge_kvstore_schema::lost_cache_key) announces the loss. The marker arrives
//! before the deletions, because a new listing of the store sends its deletions last.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_client::{FeedEvent, KeyValue};
use landbridge_kvstore_schema::{Epoch, cluster_of_lost_cache_key};

/// The keys that the local store has lost but the agent still uses, by connected cluster. Their
/// deletions are held back until the store has cached the cluster's records again.
#[derive(Debug, Default)]
pub(super) struct KeptRecords(BTreeMap<String, HeldEvents>);

#[derive(Debug, Default)]
struct HeldEvents {
    deleted_keys: BTreeSet<String>,
    /// The cluster's latest [`Epoch`], which the node must not confirm before it has the deletions.
    epoch: Option<KeyValue>,
}

impl KeptRecords {
    /// Handles a store event, and returns the events to pass to the reconciler.
    ///
    /// While a cluster has a marker key for a lost cache, deletions of its records are held back,
    /// and are cancelled if the record reappears. Deleting the marker releases the remaining ones.
    pub(super) fn filter(&mut self, event: FeedEvent) -> impl Iterator<Item = FeedEvent> + use<> {
        let mut released_events = Vec::new();
        let mut is_held_back = false;

        match &event {
            FeedEvent::Upsert(record) => {
                if let Some(cluster) = cluster_of_lost_cache_key(&record.key) {
                    self.0.entry(cluster.to_owned()).or_default();
                } else if let Some(held) = self.held_events(&record.key) {
                    held.deleted_keys.remove(&record.key);
                    if Epoch::peer_of(&record.key).is_some() {
                        held.epoch = Some(record.clone());
                        is_held_back = true;
                    }
                }
            }
            FeedEvent::Delete { key, revision } => {
                if let Some(cluster) = cluster_of_lost_cache_key(key) {
                    let held = self.0.remove(cluster).unwrap_or_default();
                    let held_keys = held.deleted_keys.into_iter();
                    // Reverse key order deletes each IP record before the identity that it refers
                    // to.
                    released_events.extend(held_keys.rev().map(|key| FeedEvent::Delete {
                        key,
                        revision: *revision,
                    }));
                    released_events.extend(held.epoch.map(FeedEvent::Upsert));
                } else if let Some(held) = self.held_events(key) {
                    held.epoch.take_if(|epoch| epoch.key == *key);
                    held.deleted_keys.insert(key.clone());
                    is_held_back = true;
                }
            }
            _ => {}
        }

        let forwarded_event = if is_held_back { None } else { Some(event) };
        released_events.into_iter().chain(forwarded_event)
    }

    /// Returns the events that are held back for the connected cluster that `key` belongs
    /// to. Returns `None` unless the local store has lost its cache of that cluster.
    fn held_events(&mut self, key: &str) -> Option<&mut HeldEvents> {
        // Take the cluster name from a key of the form `cilium/cache/<kind>/v1/<cluster>/…`.
        self.0
            .get_mut(key.strip_prefix("cilium/cache/")?.split('/').nth(2)?)
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn an_epoch_follows_the_deletions_that_were_held_back() {
        let lyon = ClusterName::new("lyon").unwrap();
        let marker = lost_cache_key(&lyon);
        let epoch = "cilium/cache/withdrawals/v1/lyon/epoch";
        let address = "cilium/cache/ip/v1/lyon/10.2.1.7";
        let upsert = |key: &str| {
            FeedEvent::Upsert(KeyValue {
                key: key.to_owned(),
                value: Vec::new().into(),
                create_revision: 7,
                mod_revision: 7,
                version: 1,
                lease: 0,
            })
        };
        let delete = |key: &str| FeedEvent::Delete {
            key: key.to_owned(),
            revision: 7,
        };

        let mut kept = KeptRecords::default();
        let events = [
            upsert(&marker),
            delete(epoch),
            delete(address),
            upsert(epoch),
            delete(&marker),
        ];
        let keys: Vec<String> = events
            .into_iter()
            .flat_map(|event| kept.filter(event))
            .map(|event| match event {
                FeedEvent::Upsert(record) => record.key,
                FeedEvent::Delete { key, .. } => key,
                other => panic!("unexpected event: {other:?}"),
            })
            .collect();

        assert_eq!(keys, [marker.as_str(), address, epoch, marker.as_str()]);
    }
}
