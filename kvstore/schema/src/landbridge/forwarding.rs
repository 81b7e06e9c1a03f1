//! Border nodes and transit clusters, which carry the traffic between clusters whose nodes cannot
//! reach each other (`docs/decisions/0015-forwarding.md`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::is_default;
use crate::{ClusterName, Node, ObjectName};

/// The UDP port of the forwarder on each node. On border nodes, it is the only port that other
/// clusters have to reach for pod traffic.
pub const BORDER_PORT: u16 = 51_873;

/// The label that selects border nodes, with the value `true`. Node records have an annotation of
/// the same name, which is what agents go by.
pub const BORDER_LABEL: &str = "landbridge.io/border";

/// The maximum number of border nodes in a cluster. Each node has a link with each of them.
pub const MAX_BORDER_NODES: usize = 16;

/// The settings of a peer whose traffic passes through forwarders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Forwarding {
    /// The transit cluster through which this cluster reaches the peer if there is no direct path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<ClusterName>,
    /// The clusters that the peer may reach through this cluster. An entry only counts if the other
    /// cluster's record names the peer, too.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub transit_for: BTreeSet<ClusterName>,
}

impl Forwarding {
    /// The maximum size of `transit_for`. A border node lists all these clusters in one datagram.
    pub const MAX_TRANSIT_PEERS: usize = 64;
}

/// How a node reaches the nodes of a peer whose traffic passes through forwarders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwardedPaths {
    /// The peer's border nodes. Empty if each of its nodes exchanges packets with other clusters.
    #[serde(skip_serializing_if = "is_default")]
    pub borders: Vec<ObjectName>,
    #[serde(skip_serializing_if = "is_default")]
    pub via: Option<ClusterName>,
    /// The number of the peer's nodes that this node reaches without a transit cluster.
    pub direct_nodes: u32,
    /// The number of the peer's nodes that this node reaches through the transit cluster.
    pub transit_nodes: u32,
    /// Whether the transit cluster offers a working path to the peer. `None` without a transit
    /// cluster, and on nodes that leave this to their border nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub has_transit: Option<bool>,
    /// What is wrong with this node's own links to the peer, if none of them is good.
    #[serde(skip_serializing_if = "is_default")]
    pub direct_fault: Option<LinkFault>,
}

/// A link with a border node that does not work as it should.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BadLink {
    pub cluster: ClusterName,
    pub border: ObjectName,
    /// The addresses at which the border node is called, such as "192.0.2.1:51873".
    pub endpoints: Vec<String>,
    pub fault: LinkFault,
}

/// Why a link between two forwarders is avoided. The less serious faults come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LinkFault {
    /// The link works, but has recently lost many hellos.
    Lossy,
    /// The link has worked, and has been down for this long.
    Down { seconds: u32 },
    /// The link has not worked since the forwarder started.
    NeverWorked,
}

impl LinkFault {
    /// Returns the fault without its duration, which changes constantly.
    #[must_use]
    pub const fn without_duration(self) -> Self {
        match self {
            Self::Down { .. } => Self::Down { seconds: 0 },
            other => other,
        }
    }
}

impl Node {
    /// Whether the node is a border node of its cluster.
    pub fn is_border(&self) -> bool {
        self.annotations.contains_key(BORDER_LABEL)
    }

    pub fn mark_as_border(&mut self) {
        self.annotations
            .insert(BORDER_LABEL.to_owned(), "true".to_owned());
    }
}
