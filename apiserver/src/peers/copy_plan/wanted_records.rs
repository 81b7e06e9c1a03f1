//! Collects the records that this cluster wants to copy, within fixed limits. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_kvstore_peers::watcher::CopyPlan;
use landbridge_kvstore_schema::{
    ANY_CLUSTER, ClusterName, ObjectName, RecordSelection, Selector, Topic,
};

/// A peer is copied completely once this many of its namespaces, or of its single pods, are wanted.
/// Each further one would change its `PartialCopy`, which every node reads.
const MAX_TOPICS_OF_PEER: usize = 1024;
/// So many peers may be copied completely because of single pods. In other peers, the further pods
/// are ignored. A pod that scans the mesh must not fill the store.
const MAX_BUSY_PEERS: usize = 4;
/// All peers are copied completely once this many namespaces are wanted from all of them.
const MAX_TOPICS_OF_MESH: usize = 2048;
/// So many topics with names of the maximum length still fit into one [`RecordSelection`].
const TOPICS_PER_ADDITION: usize = 2000;

/// A growing set of namespaces, single pods and whole clusters.
#[derive(Clone, Debug, Default)]
pub(super) struct WantedRecords {
    all: Topics,
    /// The number of namespaces that were added for each cluster, and for [`ANY_CLUSTER`].
    namespace_counts: BTreeMap<String, usize>,
    /// The number of single pods that were added for each peer.
    pod_counts: BTreeMap<String, usize>,
    /// The number of peers that are wanted completely because of their single pods.
    busy_peer_count: usize,
    /// What `all` has gained since the last [`Self::take_additions`].
    additions: Topics,
}

/// A selection in which whole clusters do not replace smaller topics. The store may have room only
/// for the smaller ones.
#[derive(Clone, Debug, Default)]
struct Topics {
    /// Namespaces and single pods.
    records: RecordSelection,
    whole_clusters: RecordSelection,
}

impl Topics {
    fn has(&self, cluster: &str, topic: &Topic<'_>) -> bool {
        match topic {
            Topic::All => self.whole_clusters.has(cluster, topic),
            _ => self.records.has(cluster, topic),
        }
    }

    fn insert(&mut self, cluster: &str, topic: Topic<'_>) {
        match topic {
            Topic::All => self.whole_clusters.insert(cluster, topic),
            _ => self.records.insert(cluster, topic),
        }
    }
}

impl WantedRecords {
    /// Adds what has to be copied for a reader of `selection`. Names that no peer or namespace can
    /// have are ignored.
    pub(super) fn add(
        &mut self,
        selection: &RecordSelection,
        is_peer: impl Fn(&ClusterName) -> bool,
    ) {
        for (cluster, topic) in selection.iter() {
            let Some(topic) = topic.to_copy() else {
                continue;
            };
            if self.all.has(cluster, &topic) {
                continue;
            }

            let is_known_cluster = cluster == ANY_CLUSTER
                || ClusterName::new(cluster).is_ok_and(|name| is_peer(&name));
            let is_valid_topic = match &topic {
                Topic::Namespace(name) => ObjectName::new(name).is_ok(),
                Topic::PodAt(_) => cluster != ANY_CLUSTER,
                _ => true,
            };
            if is_known_cluster && is_valid_topic {
                self.insert(cluster, topic);
            }
        }
    }

    /// Returns what was added since the last call, in parts that can be encoded.
    pub(super) fn take_additions(&mut self) -> Vec<RecordSelection> {
        let additions = std::mem::take(&mut self.additions);

        let mut parts = Vec::new();
        for selection in [&additions.records, &additions.whole_clusters] {
            let topics: Vec<_> = selection.iter().collect();
            for part in topics.chunks(TOPICS_PER_ADDITION) {
                parts.push(part.iter().copied().collect());
            }
        }
        parts
    }

    pub(super) fn into_plan(self, selectors: Arc<BTreeSet<Selector>>) -> CopyPlan {
        CopyPlan {
            records: self.all.records,
            whole_clusters: self.all.whole_clusters,
            selectors,
        }
    }

    fn insert(&mut self, cluster: &str, topic: Topic<'_>) {
        let limit = match cluster {
            ANY_CLUSTER => MAX_TOPICS_OF_MESH,
            _ => MAX_TOPICS_OF_PEER,
        };
        let is_pod = matches!(topic, Topic::PodAt(_));
        let counts = if is_pod {
            &mut self.pod_counts
        } else {
            &mut self.namespace_counts
        };
        let count = counts.entry(cluster.to_owned()).or_default();
        *count += 1;

        let topic = if *count > limit { Topic::All } else { topic };
        if self.all.has(cluster, &topic) {
            return;
        }
        if is_pod && topic == Topic::All {
            if self.busy_peer_count == MAX_BUSY_PEERS {
                return;
            }
            self.busy_peer_count += 1;
        }

        self.all.insert(cluster, topic.borrowed());
        self.additions.insert(cluster, topic);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn is_peer(name: &ClusterName) -> bool {
        name.as_str() != "made-up"
    }

    fn union(wanted: WantedRecords) -> RecordSelection {
        let mut plan = wanted.into_plan(Arc::default());
        plan.records.add(&plan.whole_clusters);
        plan.records
    }

    fn pods(cluster: &str, count: usize) -> RecordSelection {
        let mut selection = RecordSelection::default();
        for number in (0..).take(count) {
            selection.insert(cluster, Topic::PodAt(Ipv4Addr::from_bits(number).into()));
        }
        selection
    }

    #[test]
    fn a_reader_gets_what_it_needs_and_nothing_for_made_up_names() {
        let shop = || "shop".into();
        let cases = [
            (
                "lyon",
                Topic::IdentitiesIn(shop()),
                Some(Topic::Namespace(shop())),
            ),
            (
                "*",
                Topic::ServicesIn(shop()),
                Some(Topic::Namespace(shop())),
            ),
            ("lyon", Topic::All, Some(Topic::All)),
            ("lyon", Topic::AllIdentities, None),
            ("lyon", Topic::Identity(7), None),
            ("lyon", Topic::PodsWith(7), None),
            ("lyon", Topic::Namespace("no/name".into()), None),
            ("made-up", Topic::All, None),
        ];

        for (cluster, topic, expected) in cases {
            let mut wanted = WantedRecords::default();
            wanted.add(&RecordSelection::of(cluster, topic.clone()), is_peer);

            let expected = expected.map_or_default(|topic| RecordSelection::of(cluster, topic));
            assert_eq!(union(wanted), expected, "{cluster}: {topic:?}");
        }
    }

    #[test]
    fn only_a_peer_above_the_limit_is_copied_completely() {
        let mut wanted = WantedRecords::default();
        for _ in 0..2 {
            wanted.add(&pods("lyon", MAX_TOPICS_OF_PEER), is_peer);
            wanted.add(&pods("nice", MAX_TOPICS_OF_PEER + 1), is_peer);
        }

        let mut expected = pods("lyon", MAX_TOPICS_OF_PEER);
        expected.insert("nice", Topic::All);
        assert_eq!(union(wanted), expected);
    }

    #[test]
    fn a_scan_of_the_mesh_gets_only_a_few_peers_copied_completely() {
        let peers: Vec<_> = (0..20).map(|number| format!("peer-{number}")).collect();
        let mut wanted = WantedRecords::default();
        for peer in &peers {
            wanted.add(&pods(peer, 2 * MAX_TOPICS_OF_PEER), is_peer);
        }

        let selection = union(wanted);
        let complete_peers = peers.iter().filter(|peer| selection.has(peer, &Topic::All));
        assert_eq!(complete_peers.count(), MAX_BUSY_PEERS);
    }

    #[test]
    fn a_whole_cluster_does_not_replace_its_namespaces_in_any_replica() {
        let shop = RecordSelection::of("lyon", Topic::Namespace("shop".into()));
        let mut wanted = WantedRecords::default();
        wanted.add(&RecordSelection::everything(), is_peer);
        wanted.add(&shop, is_peer);

        let mut other_replica = WantedRecords::default();
        for addition in wanted.take_additions() {
            other_replica.add(&addition, is_peer);
        }

        for replica in [wanted, other_replica] {
            let plan = replica.into_plan(Arc::default());
            assert_eq!(plan.records, shop);
            assert!(plan.whole_clusters.is_everything());
        }
    }

    #[test]
    fn the_additions_can_be_decoded_and_add_up_to_the_whole() {
        let mut wanted = WantedRecords::default();
        for peer in 0..30 {
            wanted.add(&pods(&format!("peer-{peer}"), MAX_TOPICS_OF_PEER), is_peer);
        }

        let mut sum = RecordSelection::default();
        for addition in wanted.take_additions() {
            sum.add(&RecordSelection::decode(&addition.encode()).unwrap());
        }
        assert!(wanted.take_additions().is_empty());
        assert!(sum.size() > RecordSelection::MAX_SIZE);
        assert_eq!(sum, union(wanted));
    }
}
