//! Defines the types that identify nodes, pods and address owners throughout this crate.

use std::fmt;

use landbridge_kvstore_schema::{ClusterId, ClusterName, NamespacedName, ObjectName};
use serde::{Deserialize, Serialize};

/// Cluster and name of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeRef {
    pub cluster: ClusterName,
    pub node: ObjectName,
}

impl NodeRef {
    /// Returns a name that sorts before or at every node of `cluster`, as the start of a range.
    pub(crate) fn first_in(cluster: &ClusterName) -> Self {
        Self {
            cluster: cluster.clone(),
            node: ObjectName::new("0").expect("a digit is a valid name"),
        }
    }
}

impl fmt::Display for NodeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.node)
    }
}

/// Identifies the node on which this agent runs, and that node's cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    pub cluster: ClusterName,
    /// ID of the cluster.
    pub id: ClusterId,
    pub node: ObjectName,
}

impl LocalNode {
    pub(crate) fn is_this_node(&self, node: &NodeRef) -> bool {
        node.node == self.node && node.cluster == self.cluster
    }
}

/// A pod of this node with its interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEndpoint {
    /// Interface index of the node's end of the veth pair.
    pub interface: u32,
    /// The MAC address of the pod's end of the veth pair.
    pub mac: [u8; 6],
    /// The MAC address of the node's end of the veth pair.
    pub host_mac: [u8; 6],
    /// Endpoint ID, unique on this node.
    pub id: u16,
    pub pod: NamespacedName,
    /// Whether traffic that policies would deny is only reported. See
    /// [`Endpoint::AUDIT`](landbridge_bpf_maps::Endpoint::AUDIT).
    pub is_audited: bool,
    /// Whether packets to the pod have to pass a queueing discipline. See
    /// [`Endpoint::RATE_LIMITED`](landbridge_bpf_maps::Endpoint::RATE_LIMITED).
    pub is_rate_limited: bool,
}

/// The node or service that an IP address belongs to, as reported in address conflicts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressOwner {
    /// The address belongs to the given node or to one of its pods.
    Node(NodeRef),
    /// The address belongs to a service of the local cluster.
    Services(ClusterName),
    /// The address has a special purpose, such as loopback or link-local, so no node or service may
    /// own it.
    SpecialPurpose,
}

impl fmt::Display for AddressOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Services(cluster) => write!(f, "services of cluster {cluster}"),
            Self::SpecialPurpose => {
                f.write_str("no cluster, because it is a special-purpose address")
            }
        }
    }
}
