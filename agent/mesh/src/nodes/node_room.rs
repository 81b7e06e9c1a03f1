//! Decides which nodes fit into the BPF maps.
//!
//! A node gets all of its entries or none. Without them, it is unreachable, and its packets are
//! dropped. The nodes of this cluster come first, and then the nodes that already have entries, so a
//! new peer cannot displace another one.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::ClusterName;

use crate::nodes::topology::MeshNode;
use crate::{FullMap, MapLimits, Problem};

/// The map entries of one or more nodes.
#[derive(Clone, Copy, Debug, Default)]
struct Footprint {
    /// The entries in each map that is sized by [`MapLimits::nodes`]. A node has at most one for each
    /// pod CIDR, and a node without pod CIDRs counts as having one.
    pod_cidrs: usize,
    /// The entries in the `IPCACHE` map.
    addresses: usize,
}

impl Footprint {
    fn of(node: &MeshNode) -> Self {
        Self {
            pod_cidrs: node.pod_cidrs.len().max(1),
            addresses: node.underlay_addresses().count() + node.overlay_addresses().count(),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeRoom {
    used: Footprint,
    /// The clusters of which a node was refused, each with the map that was full.
    refusals: BTreeMap<ClusterName, FullMap>,
}

impl NodeRoom {
    /// Takes the room for a node's entries. Returns false, and notes a problem, if they do not fit.
    pub(crate) fn take(&mut self, node: &MeshNode, limits: &MapLimits) -> bool {
        let footprint = Footprint::of(node);
        let needed = Footprint {
            pod_cidrs: self.used.pod_cidrs + footprint.pod_cidrs,
            addresses: self.used.addresses + footprint.addresses,
        };

        let full_map = if needed.pod_cidrs > limits.node_pod_cidrs() {
            FullMap {
                name: "nodes",
                size: limits.nodes,
            }
        } else if needed.addresses > limits.node_addresses() {
            FullMap {
                name: "ipcache",
                size: limits.ipcache,
            }
        } else {
            self.used = needed;
            return true;
        };

        self.refusals.insert(node.name.cluster.clone(), full_map);
        false
    }

    /// Frees the room that [`NodeRoom::take`] has taken for this version of a node.
    pub(crate) fn give_back(&mut self, node: &MeshNode) {
        let footprint = Footprint::of(node);
        self.used.pod_cidrs -= footprint.pod_cidrs;
        self.used.addresses -= footprint.addresses;
    }

    pub(crate) const fn pod_cidr_count(&self) -> usize {
        self.used.pod_cidrs
    }

    pub(crate) fn has_refused(&self) -> bool {
        !self.refusals.is_empty()
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let refusals = self.refusals.iter();
        refusals
            .map(|(cluster, map)| Problem::NodesWithoutRoom {
                cluster: cluster.clone(),
                map: *map,
            })
            .collect()
    }
}
