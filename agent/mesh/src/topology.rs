//! All nodes of the mesh, and the owners of their addresses.
//!
//! ```text
//! precedence: this node, other nodes of this cluster, nodes of cluster a, nodes of cluster b, …
//! ```
//!
//! - An address belongs to at most one node. If several nodes claim it, the one with the highest precedence
//!   gets it. The order in which their records arrived makes no difference.
//! - If a node loses one of its addresses or pod CIDRs, it is ignored completely. Otherwise this node might
//!   send packets for its pods to another machine.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    AddressType, ClusterId, ClusterName, IpOrPrefix, IpPrefix, Node, ObjectName,
};

use crate::Problem;
use crate::address_ranges::{Range, Ranges};

/// Cluster and name of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeRef {
    pub cluster: ClusterName,
    pub node: ObjectName,
}

impl fmt::Display for NodeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.node)
    }
}

/// A node with its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshNode {
    pub name: NodeRef,
    pub cluster_id: ClusterId,
    /// Where tunnels to the node end: its first internal IPv4 address, else an internal IPv6 address, else an
    /// external one. If this node has no IPv4 address, internal IPv6 addresses come first.
    pub underlay: IpAddr,
    /// All internal addresses.
    pub internal: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpPrefix>,
    /// Gateway addresses of its pods, one for each IP family with a pod CIDR.
    pub routers: Vec<IpAddr>,
    /// Addresses that answer health probes, one for each IP family with a pod CIDR. IPv4 comes first.
    pub health: Vec<IpAddr>,
}

impl MeshNode {
    /// Converts a record; `None` if the node has no usable address.
    pub(crate) fn new(cluster: &ClusterName, cluster_id: ClusterId, node: &Node) -> Option<Self> {
        let of_type = |wanted: AddressType| {
            let wanted = node.addresses.iter().filter(move |address| address.address_type == wanted);
            wanted.map(|address| address.ip).filter(|ip| is_unicast(*ip))
        };
        let internal: Vec<_> = of_type(AddressType::InternalIp).collect();
        let underlay = internal.iter().find(|ip| ip.is_ipv4()).or(internal.first()).copied();
        let pod_cidrs: Vec<_> = node.pod_cidrs().collect();
        // An address from the record counts only within the node's own pod CIDRs. Otherwise the address has a
        // fixed offset there (DESIGN, node addresses).
        let in_pod_cidrs = |declared: Vec<IpAddr>, offset| {
            let of_family = |is_v4: bool| {
                let cidrs = || pod_cidrs.iter().filter(move |cidr| cidr.network().is_ipv4() == is_v4);
                let declared = declared.iter().copied().find(|ip| cidrs().any(|cidr| cidr.contains(*ip)));
                declared.or_else(|| cidrs().next().and_then(|cidr| Range::prefix(*cidr).nth(offset)))
            };
            [true, false].into_iter().filter_map(of_family).collect()
        };
        let health = (node.ipv4_health.map(IpAddr::V4).into_iter()).chain(node.ipv6_health.map(IpAddr::V6));
        Some(Self {
            name: NodeRef { cluster: cluster.clone(), node: node.name.clone() },
            cluster_id,
            underlay: underlay.or_else(|| of_type(AddressType::ExternalIp).next())?,
            routers: in_pod_cidrs(of_type(AddressType::CiliumInternalIp).collect(), 1),
            health: in_pod_cidrs(health.collect(), 2),
            internal,
            pod_cidrs,
        })
    }

    /// Addresses of the node in its pod CIDRs.
    pub(crate) fn overlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.routers.iter().chain(&self.health).copied()
    }

    /// The gateway addresses of its pods, each with the node's own address of the same IP family.
    ///
    /// In tunnels, packets of the node have the first one. Policies name the node by the second one.
    pub(crate) fn routers_with_own_address(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.routers.iter().map(|router| {
            let own = self.internal.iter().find(|own| own.is_ipv4() == router.is_ipv4());
            (*router, own.copied().unwrap_or(self.underlay))
        })
    }

    pub(crate) fn underlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let external = Some(self.underlay).filter(|underlay| !self.internal.contains(underlay));
        self.internal.iter().copied().chain(external)
    }

    /// Whether the address belongs to the node itself, not to one of its pods.
    pub(crate) fn has(&self, ip: IpAddr) -> bool {
        self.overlay_addresses().chain(self.underlay_addresses()).any(|own| own == ip)
    }

    /// Pod CIDRs and underlay addresses of the node.
    pub(crate) fn claims(&self) -> impl Iterator<Item = IpOrPrefix> {
        let cidrs = self.pod_cidrs.iter().copied().map(IpOrPrefix::prefix);
        cidrs.chain(self.underlay_addresses().map(IpOrPrefix::address))
    }
}

/// Whether other machines can send packets to `ip`.
fn is_unicast(ip: IpAddr) -> bool {
    let is_special = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}

/// The owner of an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressOwner {
    /// A node or one of its pods.
    Node(NodeRef),
    /// A service of this cluster.
    Services(ClusterName),
    /// No owner is possible: the address is loopback, link-local or the like.
    SpecialPurpose,
}

impl fmt::Display for AddressOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            Self::Services(cluster) => write!(f, "services of cluster {cluster}"),
            Self::SpecialPurpose => f.write_str("no cluster, because it is a special-purpose address"),
        }
    }
}

/// The accepted nodes and their addresses.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    /// Name of this cluster.
    local: ClusterName,
    /// Service addresses of this cluster.
    services: Ranges<()>,
    nodes: Vec<MeshNode>,
    /// Pod CIDRs and underlay addresses, with the index of their node.
    ranges: Ranges<usize>,
    /// Indexes of nodes by cluster and underlay address. Records of pods refer to their node by this address.
    by_underlay: BTreeMap<ClusterName, BTreeMap<IpAddr, usize>>,
    problems: Vec<Problem>,
}

/// Owner of an address range, from the perspective of a cluster that publishes a record about it.
pub(crate) enum Claim<'a> {
    Free,
    /// The range belongs to this node of the same cluster.
    Own(&'a MeshNode),
    /// The cluster may not use the range.
    Foreign(AddressOwner),
}

impl Topology {
    /// Accepts `nodes` in their order, unless their addresses belong to an earlier node or to `services`.
    pub(crate) fn new<'a>(
        local: &ClusterName,
        services: impl Iterator<Item = IpAddr>,
        nodes: impl Iterator<Item = (&'a ClusterName, ClusterId, &'a Node)>,
    ) -> Self {
        let mut topology = Self {
            local: local.clone(),
            services: services.map(Range::address).collect(),
            nodes: Vec::new(),
            ranges: Ranges::default(),
            by_underlay: BTreeMap::new(),
            problems: Vec::new(),
        };
        for (cluster, cluster_id, node) in nodes {
            if let Some(node) = MeshNode::new(cluster, cluster_id, node) {
                topology.insert(node);
            } else {
                let node = NodeRef { cluster: cluster.clone(), node: node.name.clone() };
                topology.problems.push(Problem::NodeWithoutAddress { node });
            }
        }
        topology
    }

    /// Whether other nodes may be accepted if a service gets or loses one of these addresses.
    pub(crate) fn depends_on_services_in(&self, addresses: &Ranges<()>) -> bool {
        let mut claims = self.nodes.iter().flat_map(MeshNode::claims);
        !self.problems.is_empty() || claims.any(|claim| addresses.overlaps(Range::prefix(claim.covered())))
    }

    /// Replaces the addresses of services. No node may [depend](Self::depends_on_services_in) on the changed ones.
    pub(crate) fn set_services(&mut self, services: impl Iterator<Item = IpAddr>) {
        self.services = services.map(Range::address).collect();
    }

    /// Lets tunnels to all nodes end at an IPv6 address, if they have one.
    pub(crate) fn prefer_ipv6(&mut self) {
        for node in &mut self.nodes {
            node.underlay = node.internal.iter().copied().find(IpAddr::is_ipv6).unwrap_or(node.underlay);
        }
    }

    fn insert(&mut self, node: MeshNode) {
        let taken = node.claims().find_map(|claim| {
            let owner = self.owner(&node.name.cluster, Range::prefix(claim.covered()))?;
            Some((claim.to_string(), owner))
        });
        if let Some((address, owner)) = taken {
            self.problems.push(Problem::NodeClaim { node: node.name, address, owner });
            return;
        }
        let index = self.nodes.len();
        for claim in node.claims() {
            // A record may have an address twice, or an underlay address within a pod CIDR.
            self.ranges.insert_if_free(Range::prefix(claim.covered()), index);
        }
        let by_underlay = self.by_underlay.entry(node.name.cluster.clone()).or_default();
        by_underlay.extend(node.underlay_addresses().map(|ip| (ip, index)));
        self.nodes.push(node);
    }

    /// The owner of an address in `range`, if a new node of `cluster` cannot have it.
    fn owner(&self, cluster: &ClusterName, range: Range) -> Option<AddressOwner> {
        let node = self.ranges.overlapping(range).next().map(|index| self.nodes[*index].name.clone());
        node.map(AddressOwner::Node).or_else(|| self.owner_besides_nodes(cluster, range))
    }

    /// The owner of an address in `range` that no node has, but that `cluster` cannot have either.
    fn owner_besides_nodes(&self, cluster: &ClusterName, range: Range) -> Option<AddressOwner> {
        if *cluster == self.local {
            None
        } else if self.services.overlaps(range) {
            Some(AddressOwner::Services(self.local.clone()))
        } else {
            range.has_special_purpose().then_some(AddressOwner::SpecialPurpose)
        }
    }

    /// The accepted nodes by precedence.
    pub(crate) fn nodes(&self) -> &[MeshNode] {
        &self.nodes
    }

    /// Why other nodes are ignored.
    pub(crate) fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// The node of `cluster` with the underlay address `ip`.
    pub(crate) fn node_at(&self, cluster: &ClusterName, ip: IpAddr) -> Option<&MeshNode> {
        self.by_underlay.get(cluster)?.get(&ip).map(|index| &self.nodes[*index])
    }

    /// The node that `ip` belongs to, either itself or as the address of a pod.
    pub(crate) fn node_with(&self, ip: IpAddr) -> Option<&MeshNode> {
        self.ranges.overlapping(Range::address(ip)).next().map(|index| &self.nodes[*index])
    }

    /// Whether a pod of `cluster` may have `address`.
    pub(crate) fn may_have(&self, cluster: &ClusterName, address: IpAddr) -> bool {
        !matches!(self.claim(cluster, Range::address(address)), Claim::Foreign(_))
    }

    /// Finds the owner of `range` from the perspective of `cluster`. Owners in other clusters have
    /// precedence.
    pub(crate) fn claim(&self, cluster: &ClusterName, range: Range) -> Claim<'_> {
        let owners = || self.ranges.overlapping(range).map(|index| &self.nodes[*index]);
        if let Some(node) = owners().find(|node| node.name.cluster != *cluster) {
            return Claim::Foreign(AddressOwner::Node(node.name.clone()));
        }
        if let Some(owner) = self.owner_besides_nodes(cluster, range) {
            return Claim::Foreign(owner);
        }
        owners().next().map_or(Claim::Free, Claim::Own)
    }
}
