//! Decides whether the records of a peer come from its store or from the apiserver's copy. Pure.
//!
//! ```text
//!        ── a complete list from the peer ──►
//! copy                                         direct: changes of the copy wait
//!        ◄── the peer cannot be read ───────
//! ```
//!
//! The apiserver's copy may be older than what the node has read directly. Falling back to the copy
//! therefore applies only the changes that the node has not seen. Drains from both sources apply
//! immediately, because the node reports the revision of the local store that it follows.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_client::{FeedEvent, Write};
use landbridge_kvstore_schema::{ClusterName, Drains, Epoch, cluster_of_config_key};

use crate::store::feeds::{Change, StoreEvent};

const CACHE_PREFIX: &str = "cilium/cache/";

/// What the node has read from the store of a peer, after admission.
#[derive(Debug)]
pub(super) enum Update {
    /// The complete list of records that were read from a connected cluster's store.
    List(Vec<Write>),
    Changes(Vec<Write>),
    /// The peer's drain record, or `None` if the peer drains nothing.
    Drains(Option<Vec<u8>>),
}

#[derive(Debug, Default)]
pub(super) struct Copies(BTreeMap<ClusterName, PeerCopy>);

#[derive(Debug, Default)]
struct PeerCopy {
    /// Whether the local store has a config of this cluster.
    is_peer: bool,
    is_direct: bool,
    /// The records that the reconciler has.
    applied: BTreeMap<String, Vec<u8>>,
    /// Changes to the apiserver's copy that are held back because they differed from the applied
    /// records when they arrived. `None` is a deletion.
    held: BTreeMap<String, Option<Vec<u8>>>,
}

impl Copies {
    /// Returns the clusters that have a cluster config, including the local cluster.
    pub(super) fn peers(&self) -> BTreeSet<ClusterName> {
        self.0
            .iter()
            .filter(|(_, copy)| copy.is_peer)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the events to apply in place of an event from the local store.
    pub(super) fn filter(&mut self, event: StoreEvent) -> Vec<StoreEvent> {
        let Some(Change { key, value }) = event.change() else {
            return vec![event];
        };

        if let Ok(cluster) = cluster_of_config_key(key.as_bytes()) {
            if value.is_some() {
                self.0.entry(cluster).or_default().is_peer = true;
                return vec![event];
            }

            // The peer was removed. Delete all applied records, because the apiserver's copy may
            // lack some records that the node has read directly.
            let keys = self
                .0
                .remove(&cluster)
                .into_iter()
                .flat_map(|copy| copy.applied.into_keys().rev());
            let keys = keys.chain([Drains::copy_key(&cluster).to_string()]);
            return [event]
                .into_iter()
                .chain(keys.map(|key| StoreEvent::Direct(Write::Delete { key })))
                .collect();
        }

        // cilium/cache/<kind>/v1/<cluster>/…
        let cluster = key
            .strip_prefix(CACHE_PREFIX)
            .and_then(|path| ClusterName::new(path.split('/').nth(2)?).ok());
        let Some(cluster) =
            cluster.filter(|cluster| value.is_some() || self.0.contains_key(cluster))
        else {
            return vec![event];
        };

        let copy = self.0.entry(cluster).or_default();
        if !copy.is_direct {
            copy.set(key, value);
            return vec![event];
        }

        if copy.applied.get(key).map(Vec::as_slice) == value {
            copy.held.remove(key);
        } else {
            copy.held.insert(key.to_owned(), value.map(<[u8]>::to_vec));
        }

        // The reconciler still has to learn how far the feed has come.
        let progress =
            |feed, revision| vec![StoreEvent::Feed(feed, FeedEvent::Progress { revision })];
        match event {
            StoreEvent::Feed(feed, FeedEvent::Upsert(record)) => {
                progress(feed, record.mod_revision)
            }
            StoreEvent::Feed(feed, FeedEvent::Delete { revision, .. }) => progress(feed, revision),
            _ => Vec::new(),
        }
    }

    /// Returns the events for what the node has read itself.
    pub(super) fn update(&mut self, peer: &ClusterName, update: Update) -> Vec<StoreEvent> {
        let Some(copy) = self.0.get_mut(peer).filter(|copy| copy.is_peer) else {
            return Vec::new();
        };

        match update {
            Update::Drains(value) => {
                vec![StoreEvent::Direct(write(
                    Drains::copy_key(peer).to_string(),
                    value,
                ))]
            }
            Update::Changes(writes) if copy.is_direct => copy.apply(writes),
            // The changes can be dropped, because a complete list will follow.
            Update::Changes(_) => Vec::new(),
            Update::List(mut writes) => {
                copy.is_direct = true;
                let listed: BTreeSet<_> = writes.iter().map(|write| parts(write).0).collect();
                // The reverse order deletes each address before its identity.
                let stale = copy
                    .applied
                    .keys()
                    .rev()
                    .filter(|key| !listed.contains(key.as_str()));
                writes.extend(
                    stale
                        .map(|key| Write::Delete { key: key.clone() })
                        .collect::<Vec<_>>(),
                );

                // The epoch goes last, because it confirms all changes, including the deletions.
                writes.sort_by_key(|write| Epoch::peer_of(parts(write).0).is_some());
                copy.held.clear();
                copy.apply(writes)
            }
        }
    }

    /// Switches `peer` back to the apiserver's copy, and returns the changes that were held back.
    pub(super) fn fall_back(&mut self, peer: &ClusterName) -> Vec<StoreEvent> {
        let Some(copy) = self.0.get_mut(peer) else {
            return Vec::new();
        };
        copy.is_direct = false;
        let held = std::mem::take(&mut copy.held);
        copy.apply(
            held.into_iter()
                .map(|(key, value)| write(key, value))
                .collect(),
        )
    }
}

impl PeerCopy {
    /// Returns whether the record has changed.
    fn set(&mut self, key: &str, value: Option<&[u8]>) -> bool {
        let old_value = match value {
            Some(value) => self.applied.insert(key.to_owned(), value.to_vec()),
            None => self.applied.remove(key),
        };
        old_value.as_deref() != value
    }

    /// Applies `writes`, and returns an event for each changed record. Ignores the peer's config.
    fn apply(&mut self, writes: Vec<Write>) -> Vec<StoreEvent> {
        let changes = writes.into_iter().filter(|write| {
            let (key, value) = parts(write);
            self.held.remove(key);
            key.starts_with(CACHE_PREFIX) && self.set(key, value)
        });
        changes.map(StoreEvent::Direct).collect()
    }
}

fn write(key: String, value: Option<Vec<u8>>) -> Write {
    match value {
        Some(value) => Write::Put { key, value },
        None => Write::Delete { key },
    }
}

fn parts(write: &Write) -> (&str, Option<&[u8]>) {
    match write {
        Write::Put { key, value } => (key, Some(value)),
        Write::Delete { key } => (key, None),
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_client::KeyValue;

    use super::*;

    const CONFIG: &str = "cilium/cluster-config/lyon";
    const NODES: &str = "cilium/cache/nodes/v1/lyon/";

    /// The copies, and the nodes of lyon that the reconciler has.
    #[derive(Default)]
    struct Agent(Copies, BTreeMap<String, String>);

    impl Agent {
        fn after(
            &mut self,
            step: impl FnOnce(&mut Copies, &ClusterName) -> Vec<StoreEvent>,
        ) -> String {
            for event in step(&mut self.0, &"lyon".parse().unwrap()) {
                let Some(Change { key, value }) = event.change() else {
                    continue;
                };
                match value {
                    Some(value) => self
                        .1
                        .insert(key.to_owned(), String::from_utf8(value.to_vec()).unwrap()),
                    None => self.1.remove(key),
                };
            }
            let nodes = self
                .1
                .iter()
                .filter_map(|(key, value)| Some(format!("{}={value}", key.strip_prefix(NODES)?)));
            nodes.collect::<Vec<_>>().join(" ")
        }

        fn copied(&mut self, key: &str, value: Option<&'static str>) -> String {
            let key = if key == CONFIG {
                key.to_owned()
            } else {
                format!("{NODES}{key}")
            };
            let event = match value {
                Some(value) => FeedEvent::Upsert(KeyValue {
                    key,
                    value: value.into(),
                    create_revision: 7,
                    mod_revision: 7,
                    version: 1,
                    lease: 0,
                }),
                None => FeedEvent::Delete { key, revision: 7 },
            };
            self.after(|copies, _| copies.filter(StoreEvent::Feed(0, event)))
        }

        fn read(&mut self, update: fn(Vec<Write>) -> Update, nodes: &[(&str, &str)]) -> String {
            let writes = nodes
                .iter()
                .map(|(node, value)| write(format!("{NODES}{node}"), Some((*value).into())));
            self.after(|copies, lyon| copies.update(lyon, update(writes.collect())))
        }
    }

    #[test]
    fn an_older_copy_does_not_replace_what_the_node_has_read() {
        let mut agent = Agent::default();
        agent.copied("gone", Some("1"));
        agent.copied(CONFIG, Some(""));
        assert_eq!(agent.read(Update::List, &[("n1", "2")]), "n1=2");
        assert_eq!(agent.copied("n1", Some("1")), "n1=2");
        agent.copied("n1", Some("2"));
        // The apiserver is down, and then the peer.
        assert_eq!(
            agent.read(Update::Changes, &[("n1", "3"), ("n2", "1")]),
            "n1=3 n2=1"
        );
        assert_eq!(agent.after(Copies::fall_back), "n1=3 n2=1");

        assert_eq!(agent.copied(CONFIG, None), "", "the copy never had n2");
        assert_eq!(
            agent.read(Update::List, &[("n1", "4")]),
            "",
            "it is disconnected"
        );
    }

    #[test]
    fn a_node_that_cannot_read_a_peer_misses_no_change_of_the_copy() {
        let mut agent = Agent::default();
        agent.copied(CONFIG, Some(""));
        agent.read(Update::List, &[("n1", "1"), ("n2", "1")]);
        // The node has not noticed yet.
        agent.copied("n1", None);
        agent.copied("n2", Some("2"));
        assert_eq!(agent.after(Copies::fall_back), "n2=2");
        assert_eq!(agent.copied("n3", Some("1")), "n2=2 n3=1");
        assert_eq!(agent.read(Update::Changes, &[("n1", "0")]), "n2=2 n3=1");
        assert_eq!(agent.read(Update::List, &[("n2", "2")]), "n2=2");
    }
}
