//! Decides which nodes fit into the `NODES` map and the other maps that are sized with it.
//!
//! The nodes of this cluster come first, and then the nodes that already have entries, so a new peer
//! cannot displace another one. The addresses of a refused node keep their identities, but refer to
//! [`NodeNumber::UNUSABLE`](landbridge_bpf_maps::NodeNumber::UNUSABLE). So policies and encryption
//! still apply to them, and packets that would need a tunnel are dropped.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::ClusterName;

use crate::records::MeshNode;
use crate::{FullMap, MapLimits, Problem};

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeQuota {
    /// The sum of the [costs](cost) of the admitted nodes.
    used: usize,
    /// The clusters of which a node was refused.
    refused_clusters: BTreeSet<ClusterName>,
}

/// Returns the most entries that a node has in any of the maps.
fn cost(node: &MeshNode) -> usize {
    node.pod_cidrs().count().max(1)
}

impl NodeQuota {
    /// Reserves the entries of a node. Returns false, and notes a problem, if they do not fit.
    pub(crate) fn reserve(&mut self, node: &MeshNode, limits: &MapLimits) -> bool {
        let needed = self.used + cost(node);
        if needed > limits.node_pod_cidrs() {
            self.refuse(node);
            return false;
        }

        self.used = needed;
        true
    }

    /// Frees what [`NodeQuota::reserve`] has reserved for this version of a node.
    pub(crate) fn release(&mut self, node: &MeshNode) {
        self.used -= cost(node);
    }

    pub(crate) fn refuse(&mut self, node: &MeshNode) {
        self.refused_clusters.insert(node.name.cluster.clone());
    }

    pub(crate) const fn pod_cidr_count(&self) -> usize {
        self.used
    }

    pub(crate) fn has_refused(&self) -> bool {
        !self.refused_clusters.is_empty()
    }

    pub(crate) fn problems(&self, limits: &MapLimits) -> Vec<Problem> {
        let problem = |cluster: &ClusterName| Problem::NodesWithoutRoom {
            cluster: cluster.clone(),
            map: FullMap {
                name: "nodes",
                size: limits.nodes,
            },
        };
        self.refused_clusters.iter().map(problem).collect()
    }
}
