//! What the agent tells the forwarder of its node, and what the forwarder reports back.
//!
//! The *forwarder* carries WireGuard's datagrams between clusters whose nodes cannot reach each
//! other. It runs in `landbridge-wireguard`, and exchanges datagrams only with its *neighbours*:
//!
//! ```text
//! node ── border node ══════════════════════════ border node ── node
//!              ╚══ border node of a transit cluster ══╝
//! ```
//!
//! - A *link* joins two neighbours. Each node has a link with each border node of its cluster.
//! - The *edge* of a cluster consists of its border nodes, or of all its nodes if it has none. The
//!   edges of two connected clusters have links with each other.
//! - The agent only says which links exist. The forwarder finds out which of them work, and chooses
//!   among them, so failover needs neither the agent nor a store.

mod report;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use landbridge_bpf_maps::NodeNumber;
use landbridge_kvstore_schema::{BORDER_PORT, ClusterName, Forwarding, NodeKeys, ObjectName};
use serde::{Deserialize, Serialize};

use crate::NodeRef;

const _: () = assert!(BORDER_PORT == landbridge_bpf_maps::BORDER_PORT);

/// The bytes that the forwarder adds to each WireGuard datagram.
pub const FORWARDING_OVERHEAD: u32 = 28;

/// The maximum number of links with the nodes of one peer. Larger clusters need border nodes.
const MAX_LINKS_PER_PEER: usize = 1024;

/// The start of the loopback addresses that stand for remote nodes.
const FIRST_LOCAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 76, 0, 0);

/// Returns the loopback address to which WireGuard sends the datagrams for a node.
///
/// WireGuard's endpoint for the node never changes when the path does. Otherwise datagrams that are
/// still on the old path would make WireGuard roam back to it.
pub(crate) const fn local_address(number: NodeNumber) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_LOCAL_ADDRESS.to_bits() + number.0)
}

/// The nodes between which a forwarder carries datagrams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForwardingPlan {
    pub this_node: NodeRef,
    /// This node's cluster, and each peer whose traffic is forwarded.
    pub clusters: BTreeMap<ClusterName, ForwardedCluster>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwardedCluster {
    pub settings: Forwarding,
    pub nodes: BTreeMap<ObjectName, ForwardedNode>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwardedNode {
    pub is_border: bool,
    /// The loopback address at which WireGuard sees the node. `None` for nodes of this cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_address: Option<Ipv4Addr>,
    /// Set if the node is a neighbour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<PlannedLink>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PlannedLink {
    /// The addresses at which to call the neighbour. Without any, the neighbour has to call.
    pub endpoints: Vec<SocketAddr>,
    /// The neighbour's WireGuard keys, or `None` while it has published none.
    pub keys: Option<NodeKeys>,
}

impl ForwardingPlan {
    /// Finds the node's neighbours, and gives each the link that `link_to` returns. Both ends of a
    /// link come to the same result from their own plans.
    pub fn add_links(&mut self, link_to: impl Fn(&NodeRef) -> Option<PlannedLink>) {
        let own_cluster = self.clusters.get(&self.this_node.cluster);
        let has_own_borders = own_cluster.is_some_and(ForwardedCluster::has_borders);
        let is_border = self.is_border(&self.this_node);
        let is_edge = is_border || !has_own_borders;

        for (cluster_name, cluster) in &mut self.clusters {
            let has_borders = cluster.has_borders();
            // Two clusters without border nodes need a link for each pair of nodes. If they have a
            // transit cluster, they most likely cannot reach each other anyway.
            let has_direct_links = has_own_borders || has_borders || cluster.settings.via.is_none();

            for (position, (node_name, node)) in cluster.nodes.iter_mut().enumerate() {
                let is_neighbour = if *cluster_name == self.this_node.cluster {
                    *node_name != self.this_node.node && (is_border || node.is_border)
                } else {
                    let is_remote_edge =
                        node.is_border || (!has_borders && position < MAX_LINKS_PER_PEER);
                    is_edge && has_direct_links && is_remote_edge
                };

                if is_neighbour {
                    node.link = link_to(&NodeRef {
                        cluster: cluster_name.clone(),
                        node: node_name.clone(),
                    });
                }
            }
        }
    }

    /// Returns the node's neighbours with their links.
    pub fn links(&self) -> impl Iterator<Item = (NodeRef, &PlannedLink)> {
        self.clusters.iter().flat_map(|(cluster, planned)| {
            planned.nodes.iter().filter_map(|(name, node)| {
                let link = node.link.as_ref()?;
                let neighbour = NodeRef {
                    cluster: cluster.clone(),
                    node: name.clone(),
                };
                Some((neighbour, link))
            })
        })
    }

    /// Returns the clusters other than this node's.
    pub fn peers(&self) -> impl Iterator<Item = (&ClusterName, &ForwardedCluster)> {
        let clusters = self.clusters.iter();
        clusters.filter(|(name, _)| **name != self.this_node.cluster)
    }

    /// Describes each peer that has more nodes than can have links.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let is_too_large =
            |peer: &ForwardedCluster| peer.nodes.len() > MAX_LINKS_PER_PEER && !peer.has_borders();

        let peers = self.peers().filter(move |(_, peer)| is_too_large(peer));
        peers.map(|(name, _)| {
            format!(
                "only {MAX_LINKS_PER_PEER} nodes of cluster {name} can be reached; select border nodes there"
            )
        })
    }

    pub fn node(&self, name: &NodeRef) -> Option<&ForwardedNode> {
        self.clusters.get(&name.cluster)?.nodes.get(&name.node)
    }

    pub fn is_border(&self, name: &NodeRef) -> bool {
        self.node(name).is_some_and(|node| node.is_border)
    }
}

impl ForwardedCluster {
    pub fn borders(&self) -> impl Iterator<Item = &ObjectName> {
        let borders = self.nodes.iter().filter(|(_, node)| node.is_border);
        borders.map(|(name, _)| name)
    }

    fn has_borders(&self) -> bool {
        self.borders().next().is_some()
    }
}

/// The links that a drill cuts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkCut {
    pub cluster: ClusterName,
    /// The neighbour whose link is cut, or `None` for all neighbours in `cluster`.
    pub node: Option<ObjectName>,
    /// The time after which the forwarder restores the links by itself.
    pub duration: Duration,
}

/// How well a link works, or the worst link of a path. Better values come first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LinkHealth {
    #[default]
    Good,
    /// The link works, but has recently been down or lossy.
    Degraded,
    Down,
}

/// The rank of a path. Better paths come first, so a good path through a transit cluster is
/// preferred to a degraded direct path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PathCost {
    pub health: LinkHealth,
    pub is_transit: bool,
}

impl PathCost {
    pub const UNREACHABLE: Self = Self {
        health: LinkHealth::Down,
        is_transit: false,
    };

    pub fn is_reachable(self) -> bool {
        self.health != LinkHealth::Down
    }
}

/// The costs of the paths from this node to the nodes of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterRoutes {
    /// The cost for all nodes that are not in `exceptions`.
    pub usual: PathCost,
    pub exceptions: BTreeMap<ObjectName, PathCost>,
    /// See [`ForwardedPaths::has_transit`](landbridge_kvstore_schema::ForwardedPaths).
    pub has_transit: Option<bool>,
}

/// The paths from this node to each peer whose traffic is forwarded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedRoutes(pub BTreeMap<ClusterName, ClusterRoutes>);

impl ForwardedRoutes {
    /// Returns the cost of the path that the forwarder uses for `node`.
    pub fn cost(&self, node: &NodeRef) -> PathCost {
        self.0
            .get(&node.cluster)
            .map_or(PathCost::UNREACHABLE, |routes| routes.cost(&node.node))
    }
}

impl ClusterRoutes {
    fn cost(&self, node: &ObjectName) -> PathCost {
        self.exceptions.get(node).copied().unwrap_or(self.usual)
    }
}

/// The state of a running forwarder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwarderStatus {
    pub routes: ForwardedRoutes,
    pub links: Vec<LinkStatus>,
    /// The traffic that has entered or left the cluster at this node.
    pub traffic: Vec<PairTraffic>,
    /// The number of dropped datagrams, by reason.
    pub drops: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkStatus {
    pub neighbour: NodeRef,
    /// How long the link has been down, or `None` while it is up.
    pub down_for: Option<Duration>,
    pub has_worked: bool,
    /// Whether the link is avoided because it has recently lost many hellos.
    pub is_lossy: bool,
    /// Whether the neighbour already uses the next WireGuard key of this node.
    pub knows_next_key: bool,
}

/// The bytes of WireGuard's datagrams that a forwarder has carried from one cluster to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PairTraffic {
    pub from: ClusterName,
    pub to: ClusterName,
    pub bytes: u64,
}
