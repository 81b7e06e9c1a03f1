//! Decides which reachable nodes new connections avoid, and how long a handshake may take.
//!
//! - A node is avoided if its path is [lossy or slow](super::history).
//! - In a large mesh, only a few nodes of each cluster are probed continuously. If most of these
//!   nodes are avoided, so are the cluster's nodes that are not probed continuously.
//! - If nearly all paths are bad, including the paths within the local cluster, this node itself is
//!   the cause, and no node is avoided.
//! - A newly connected cluster is avoided until a full-size probe has been answered, or the path
//!   MTU is known.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landbridge_bpf_maps::ServiceSettings;
use landbridge_kvstore_schema::{ClusterName, PathFault};

use super::NodePath;
use crate::NodeRef;

/// The minimum number of lossy or slow network paths before the fault is attributed to a whole
/// cluster or to this node, rather than to individual remote nodes.
const MIN_BAD_PATHS: usize = 2;

/// The measured quality of the paths to reachable nodes. With the default, no node is avoided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathQuality {
    /// Nodes with a lossy or slow path.
    pub degraded: BTreeMap<NodeRef, PathFault>,
    /// The clusters in which most watched paths are lossy or slow. The fault also applies to the
    /// nodes of these clusters that are not probed at all.
    pub degraded_clusters: BTreeMap<ClusterName, DegradedCluster>,
    /// The clusters that new connections may use, because health probes have verified the network
    /// paths to them. `None` treats all clusters as verified.
    pub proven: Option<BTreeSet<ClusterName>>,
    /// The connect timeout for each cluster, as the number of times that one second is halved
    /// ([`ServiceSettings::timeout_shift`]). Clusters with the shortest timeout are omitted.
    pub timeout_shifts: BTreeMap<ClusterName, u8>,
    /// Whether this node itself is the cause of its lossy or slow paths to other nodes.
    pub is_own_fault: bool,
}

/// A cluster in which most watched paths are lossy or slow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DegradedCluster {
    fault: PathFault,
    /// The nodes that are judged by their own probes: those that are watched or unreachable.
    exceptions: BTreeSet<NodeRef>,
}

impl PathQuality {
    /// Returns the state before the first probe, in which the paths to all clusters are untested.
    pub fn unproven() -> Self {
        Self {
            proven: Some(BTreeSet::new()),
            ..Self::default()
        }
    }

    /// Derives from the probe results in `paths` which nodes new connections should avoid, and the
    /// connect timeout for each cluster. `self` is the previous result.
    #[must_use]
    pub fn next(&self, local_cluster: &ClusterName, paths: &BTreeMap<NodeRef, NodePath>) -> Self {
        let mut clusters: BTreeMap<&ClusterName, Vec<(&NodeRef, &NodePath)>> = BTreeMap::new();
        for (node, path) in paths {
            clusters
                .entry(&node.cluster)
                .or_default()
                .push((node, path));
        }

        let mut next = Self::unproven();
        let mut total_faults = Faults::default();
        let mut local_faults = Faults::default();
        for (cluster, paths) in clusters {
            // A remote cluster is used only after probes have found its path MTU and all its
            // reachable nodes have replied. From then on, the cluster stays verified.
            let has_passed_probes = reachable(&paths).any(|path| path.has_known_mtu)
                && reachable(&paths).all(|path| path.round_trip.is_some());
            if has_passed_probes || cluster == local_cluster || self.is_proven(cluster) {
                next.proven.get_or_insert_default().insert(cluster.clone());
            }

            let faults = next.add_degraded_nodes(cluster, &paths);
            total_faults.bad += faults.bad;
            total_faults.paths += faults.paths;
            if cluster == local_cluster {
                local_faults = faults;
            }

            // Adapt the connect timeout, which is one second halved `shift` times, to the cluster's
            // round-trip time. The shortest timeout is the default and is not stored.
            let previous_shift = self.timeout_shift(cluster);
            let shift = median_delay(&paths)
                .map_or(previous_shift, |delay| timeout_shift(delay, previous_shift));
            if shift < ServiceSettings::MAX_TIMEOUT_SHIFT {
                next.timeout_shifts.insert(cluster.clone(), shift);
            }
        }

        // If the paths to nearly all nodes are lossy or slow, even within the local cluster, this
        // node is the cause. Steering connections away from other nodes would not help.
        next.is_own_fault = total_faults.bad >= MIN_BAD_PATHS
            && total_faults.is_nearly_all()
            && local_faults.is_nearly_all();
        if next.is_own_fault {
            next.degraded.clear();
            next.degraded_clusters.clear();
        }
        next
    }

    /// Marks the reachable nodes of one cluster whose paths are lossy or slow as degraded. Returns
    /// how many of the continuously probed paths are bad.
    fn add_degraded_nodes(
        &mut self,
        cluster: &ClusterName,
        paths: &[(&NodeRef, &NodePath)],
    ) -> Faults {
        let continuous_probe_faults = || {
            reachable(paths)
                .filter(|path| path.is_watched)
                .map(|path| path.fault)
        };
        let faults = Faults {
            bad: continuous_probe_faults().flatten().count(),
            paths: continuous_probe_faults().count(),
        };

        // Loss and latency measurements of rarely probed nodes may be stale. Treat these nodes as
        // degraded if most of the continuously probed nodes in their cluster are degraded.
        let most_are_bad = faults.bad >= MIN_BAD_PATHS && faults.bad * 2 > faults.paths;
        let cluster_fault = if most_are_bad {
            continuous_probe_faults().flatten().min()
        } else {
            None
        };

        for (node, path) in paths {
            let fault = if path.is_watched {
                path.fault
            } else {
                cluster_fault
            };
            if path.reachable
                && let Some(fault) = fault
            {
                self.degraded.insert((*node).clone(), fault);
            }
        }

        if let Some(fault) = cluster_fault {
            let exceptions = paths
                .iter()
                .filter(|(_, path)| path.is_watched || !path.reachable)
                .map(|(node, _)| (*node).clone())
                .collect();
            self.degraded_clusters
                .insert(cluster.clone(), DegradedCluster { fault, exceptions });
        }
        faults
    }

    /// Returns whether the path to a node is lossy or slow.
    pub fn degradation(&self, node: &NodeRef) -> Option<PathFault> {
        self.degraded.get(node).copied().or_else(|| {
            let cluster = self.degraded_clusters.get(&node.cluster)?;
            (!cluster.exceptions.contains(node)).then_some(cluster.fault)
        })
    }

    pub fn is_proven(&self, cluster: &ClusterName) -> bool {
        self.proven
            .as_ref()
            .is_none_or(|proven| proven.contains(cluster))
    }

    /// Returns the reason why new connections avoid a reachable node, or `None` if they do not.
    pub fn fault(&self, node: &NodeRef) -> Option<PathFault> {
        if self.is_proven(&node.cluster) {
            self.degradation(node)
        } else {
            Some(PathFault::Unproven)
        }
    }

    pub(crate) fn timeout_shift(&self, cluster: &ClusterName) -> u8 {
        self.timeout_shifts
            .get(cluster)
            .copied()
            .unwrap_or(ServiceSettings::MAX_TIMEOUT_SHIFT)
    }
}

#[derive(Clone, Copy, Default)]
struct Faults {
    bad: usize,
    paths: usize,
}

impl Faults {
    const fn is_nearly_all(self) -> bool {
        self.bad * 3 > self.paths * 2
    }
}

/// Returns the network paths that lead to reachable nodes.
fn reachable<'a>(paths: &[(&NodeRef, &'a NodePath)]) -> impl Iterator<Item = &'a NodePath> {
    paths
        .iter()
        .map(|(_, path)| *path)
        .filter(|path| path.reachable)
}

/// Returns the median round-trip time to the reachable nodes. With the median, one slow node does
/// not delay all connection retries.
fn median_delay(paths: &[(&NodeRef, &NodePath)]) -> Option<Duration> {
    let mut delays: Vec<Duration> = reachable(paths).filter_map(|path| path.delay).collect();
    delays.sort_unstable();
    delays.get(delays.len() / 2).copied()
}

/// Returns how many times the one-second connect timeout can be halved and still cover two round
/// trips plus 25 ms. The timeout only becomes shorter than before if it has 25% to spare, because
/// every change rewrites service entries in the BPF maps.
fn timeout_shift(delay: Duration, previous_shift: u8) -> u8 {
    let needed = delay * 2 + Duration::from_millis(25);
    let fits = |shift: &u8| {
        let needed = if *shift > previous_shift {
            needed * 5 / 4
        } else {
            needed
        };
        needed <= Duration::from_secs(1) / (1 << shift)
    };
    (1..=ServiceSettings::MAX_TIMEOUT_SHIFT)
        .rev()
        .find(fits)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::ObjectName;

    use super::*;

    const GOOD: NodePath = NodePath {
        reachable: true,
        round_trip: Some(Duration::from_millis(1)),
        mtu: None,
        has_known_mtu: true,
        delay: Some(Duration::from_millis(1)),
        loss_percent: 0,
        fault: None,
        is_watched: true,
    };
    const LOSSY: NodePath = NodePath {
        fault: Some(PathFault::Lossy),
        ..GOOD
    };

    fn node(name: &str) -> NodeRef {
        NodeRef {
            cluster: ClusterName::new(&name[..1]).unwrap(),
            node: ObjectName::new(name).unwrap(),
        }
    }

    /// The quality for the node a1.
    fn next(before: &PathQuality, paths: &[(&str, NodePath)]) -> PathQuality {
        before.next(
            &node("a1").cluster,
            &paths
                .iter()
                .map(|(name, path)| (node(name), *path))
                .collect(),
        )
    }

    #[test]
    fn a_node_that_loses_packets_itself_blames_no_other() {
        let with = |a2| {
            next(
                &PathQuality::default(),
                &[("a2", a2), ("b1", LOSSY), ("b2", LOSSY)],
            )
        };
        assert_eq!(
            with(GOOD).degraded.into_keys().collect::<Vec<_>>(),
            [node("b1"), node("b2")]
        );
        assert!(with(LOSSY).is_own_fault && with(LOSSY).degraded.is_empty());
    }

    #[test]
    fn the_watched_nodes_speak_for_their_cluster() {
        let unwatched = NodePath {
            is_watched: false,
            ..GOOD
        };
        let with = |b2| {
            next(
                &PathQuality::default(),
                &[("a2", GOOD), ("b1", LOSSY), ("b2", b2), ("b3", unwatched)],
            )
        };
        assert_eq!(
            [GOOD, LOSSY].map(|b2| with(b2).fault(&node("b3"))),
            [None, Some(PathFault::Lossy)]
        );
        assert_eq!(
            [GOOD, LOSSY].map(|b2| with(b2).fault(&node("b4"))),
            [None, Some(PathFault::Lossy)],
            "a node that is not probed"
        );
    }

    #[test]
    fn a_new_peer_is_avoided_until_a_large_probe_has_passed() {
        let small_only = [(
            "b1",
            NodePath {
                has_known_mtu: false,
                ..GOOD
            },
        )];
        let new = next(&PathQuality::unproven(), &small_only);
        assert_eq!(new.fault(&node("b1")), Some(PathFault::Unproven));
        let proven = next(&new, &[("b1", GOOD)]);
        assert_eq!(next(&proven, &small_only).fault(&node("b1")), None);
    }

    #[test]
    fn a_handshake_gets_two_round_trips() {
        let shift = |millis, before| timeout_shift(Duration::from_millis(millis), before);
        assert_eq!(
            [1, 45, 100, 200, 300].map(|millis| shift(millis, 3)),
            [3, 3, 2, 1, 0]
        );
        assert_eq!(shift(45, 2), 2, "it returns only with a margin");
    }
}
