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

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use landbridge_kvstore_schema::{
    AddressType, Alias, ClusterId, ClusterName, IpOrPrefix, IpPrefix, Layout, Node, NodeAddress,
    NodeKeys, ObjectName, Origin, Translation, tunnel_address,
};

use crate::Problem;
use crate::address_ranges::{Blocks, Range, Ranges};
use crate::names::{AddressOwner, NodeRef};

/// The offset of a node's router address in its pod CIDR.
const ROUTER_OFFSET: u128 = 1;
/// The offset of a node's health address in its pod CIDR.
const HEALTH_OFFSET: u128 = 2;

/// A node of any cluster in the mesh, with the addresses and keys needed to reach it and its pods.
///
/// Every agent keeps one for each node of the mesh, so the lists have no spare capacity, and the
/// parts of the agent share one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshNode {
    pub name: NodeRef,
    pub cluster_id: ClusterId,
    /// The node's main address, or its alias: its first internal IPv4 address, else an internal IPv6
    /// address, else an external one. If this node has no IPv4 address, internal IPv6 addresses come
    /// first.
    pub node_ip: IpAddr,
    /// Where tunnels to the node end. This is `node_ip`, unless the node's cluster is reached at
    /// [tunnel addresses](tunnel_address).
    pub underlay: IpAddr,
    /// The node's addresses of the Kubernetes type `InternalIP`.
    pub internal: Box<[IpAddr]>,
    pub pod_cidrs: Box<[IpPrefix]>,
    /// The gateway addresses of the node's pods, one for each IP family with a pod CIDR.
    pub routers: Box<[IpAddr]>,
    /// Addresses that answer health probes, one for each IP family with a pod CIDR. IPv4 comes first. Without any pod CIDR,
    /// these are internal addresses.
    pub health: Box<[IpAddr]>,
    /// Whether the node appears to run Cilium, which allocates arbitrary router and health
    /// addresses. Landbridge uses fixed offsets in the pod CIDR.
    pub is_cilium: bool,
    /// The node's public WireGuard keys.
    pub keys: Option<NodeKeys>,
    /// The WireGuard endpoints from the node's record. See [`Node::wireguard_endpoints`].
    pub endpoints: Box<[SocketAddr]>,
    /// Whether the node's cluster has made it a border node.
    pub is_border: bool,
}

impl MeshNode {
    /// Builds a node from its store record. Returns `None` if the node has no usable address.
    pub(crate) fn new(cluster: &ClusterName, cluster_id: ClusterId, node: &Node) -> Option<Self> {
        let ips_of_type = |address_type: AddressType| {
            node.addresses
                .iter()
                .filter(move |address| address.address_type == address_type)
                .map(|address| address.ip)
                .filter(|ip| is_unicast(*ip))
        };
        let internal: Vec<_> = ips_of_type(AddressType::InternalIp).collect();
        let node_ip = internal
            .iter()
            .find(|ip| ip.is_ipv4())
            .or(internal.first())
            .copied()
            .or_else(|| ips_of_type(AddressType::ExternalIp).next())?;
        let pod_cidrs: Vec<_> = node.pod_cidrs().collect();

        let declared_routers: Vec<_> = ips_of_type(AddressType::CiliumInternalIp).collect();
        let routers = addresses_in_pod_cidrs(&pod_cidrs, &declared_routers, ROUTER_OFFSET);
        let health =
            (node.ipv4_health.map(IpAddr::V4).into_iter()).chain(node.ipv6_health.map(IpAddr::V6));
        let mut health: Vec<_> = health.collect();
        let health_in_pod_cidrs = addresses_in_pod_cidrs(&pod_cidrs, &health, HEALTH_OFFSET);

        // Landbridge puts the router and health addresses at fixed offsets in the pod CIDR, so a
        // node that declares other addresses is assumed to run Cilium.
        let fixed_addresses = |offset| addresses_in_pod_cidrs(&pod_cidrs, &[], offset);
        let is_cilium = routers != fixed_addresses(ROUTER_OFFSET)
            || health_in_pod_cidrs != fixed_addresses(HEALTH_OFFSET);

        if pod_cidrs.is_empty() {
            // A node without pod CIDRs uses another CNI, so probe it at an internal node IP.
            health.retain(|ip| internal.contains(ip));
        } else if is_cilium {
            // Cilium's health endpoint stops with its agent, although pods keep running. Probe the
            // router address instead, where the kernel answers.
            health.clone_from(&routers);
        } else {
            health = health_in_pod_cidrs;
        }

        Some(Self {
            name: NodeRef {
                cluster: cluster.clone(),
                node: node.name.clone(),
            },
            cluster_id,
            node_ip,
            underlay: node_ip,
            routers: routers[..].into(),
            health: health[..].into(),
            is_cilium,
            internal: internal[..].into(),
            pod_cidrs: pod_cidrs[..].into(),
            keys: node.wireguard_keys(),
            endpoints: node.wireguard_endpoints().collect(),
            is_border: node.is_border(),
        })
    }

    /// Returns a store record from which [`MeshNode::new`] builds this node again.
    pub(crate) fn record(&self) -> Node {
        let mut record = Node::new(self.name.node.clone());
        let mut add_address = |address_type, ip| {
            record.addresses.push(NodeAddress { address_type, ip });
        };

        for ip in &self.internal {
            add_address(AddressType::InternalIp, *ip);
        }
        if self.internal.is_empty() {
            add_address(AddressType::ExternalIp, self.node_ip);
        }
        for ip in &self.routers {
            add_address(AddressType::CiliumInternalIp, *ip);
        }

        for cidr in &self.pod_cidrs {
            match cidr {
                IpPrefix::V4(cidr) => record.ipv4_pod_cidrs.push(*cidr),
                IpPrefix::V6(cidr) => record.ipv6_pod_cidrs.push(*cidr),
            }
        }
        for ip in &self.health {
            match ip {
                IpAddr::V4(ip) => record.ipv4_health = Some(*ip),
                IpAddr::V6(ip) => record.ipv6_health = Some(*ip),
            }
        }

        if let Some(keys) = self.keys {
            record.set_wireguard_keys(keys);
        }
        record.set_wireguard_endpoints(&self.endpoints);
        if self.is_border {
            record.mark_as_border();
        }
        record
    }

    /// Returns the node's own addresses in the pod network: its router and health addresses.
    pub(crate) fn overlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let health: &[IpAddr] = if self.is_cilium { &[] } else { &self.health };
        self.routers.iter().chain(health).copied()
    }

    /// Returns each router address of the node, paired with the node IP of the same IP family.
    ///
    /// The node sends tunneled packets from the router address, but policies match the node IP.
    pub(crate) fn routers_with_own_address(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.routers.iter().map(|router| {
            let node_ip = self
                .internal
                .iter()
                .find(|node_ip| node_ip.is_ipv4() == router.is_ipv4());
            (*router, node_ip.copied().unwrap_or(self.node_ip))
        })
    }

    /// Whether tunnels to the node end at its [tunnel address](tunnel_address). Its node IPs are
    /// then aliases, which are only reachable through the tunnel.
    pub(crate) fn has_tunnel_address(&self) -> bool {
        self.underlay != self.node_ip
    }

    /// Returns the node's internal addresses, and its main address if that is an external one.
    pub(crate) fn node_ips(&self) -> impl Iterator<Item = IpAddr> {
        let external = Some(self.node_ip).filter(|node_ip| !self.internal.contains(node_ip));
        self.internal.iter().copied().chain(external)
    }

    /// Returns the node IPs, and the tunnel address if it is in use.
    pub(crate) fn underlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let tunnel_address = self.has_tunnel_address().then_some(self.underlay);
        self.node_ips().chain(tunnel_address)
    }

    /// Returns the destinations for which other nodes need a route into the tunnel: the pod CIDRs,
    /// and the node IPs if they are aliases.
    pub fn tunneled_prefixes(&self) -> Vec<IpPrefix> {
        let mut prefixes = self.pod_cidrs.to_vec();
        if self.has_tunnel_address() {
            prefixes.extend(self.node_ips().map(IpPrefix::host));
        }
        prefixes
    }

    /// Returns the pod CIDRs and underlay addresses that the node [claims](Self::claims), as
    /// address ranges.
    fn ranges(&self) -> impl Iterator<Item = Range> {
        self.claims().map(|claim| Range::prefix(claim.covered()))
    }

    /// Whether the address belongs to the node itself, not to one of its pods.
    pub(crate) fn has(&self, ip: IpAddr) -> bool {
        self.overlay_addresses()
            .chain(self.underlay_addresses())
            .any(|node_ip| node_ip == ip)
    }

    /// Returns the addresses that the node claims as its own: its pod CIDRs and its node IPs.
    pub(crate) fn claims(&self) -> impl Iterator<Item = IpOrPrefix> {
        let cidrs = self.pod_cidrs.iter().copied().map(IpOrPrefix::prefix);
        cidrs.chain(self.underlay_addresses().map(IpOrPrefix::address))
    }
}

/// Returns a node's router or health address for each IP family that has a pod CIDR, IPv4 first.
///
/// An address that the node has `declared` is accepted only if it lies in the node's pod CIDRs.
/// Otherwise, the address at `offset` in the first pod CIDR is used (DESIGN, node addresses).
fn addresses_in_pod_cidrs(
    pod_cidrs: &[IpPrefix],
    declared: &[IpAddr],
    offset: u128,
) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for is_ipv4 in [true, false] {
        let cidrs = || {
            pod_cidrs
                .iter()
                .filter(move |cidr| cidr.network().is_ipv4() == is_ipv4)
        };
        let declared_address = declared
            .iter()
            .copied()
            .find(|ip| cidrs().any(|cidr| cidr.contains(*ip)));
        addresses.extend(declared_address.or_else(|| Range::prefix(*cidrs().next()?).nth(offset)));
    }
    addresses
}

/// Whether `ip` is a routable unicast address, unlike a loopback, link-local or multicast address.
pub(crate) fn is_unicast(ip: IpAddr) -> bool {
    let is_special = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}

/// What an agent keeps of the store record of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRecord {
    node: Option<Arc<MeshNode>>,
    /// The whole record with its labels, which is kept only for the nodes of this cluster.
    original: Option<Box<Node>>,
}

impl NodeRecord {
    pub(crate) fn new(origin: &Origin, record: Node) -> Self {
        let node = MeshNode::new(&origin.keyspace.cluster, origin.cluster_id, &record);
        let is_of_peer = origin.keyspace.layout == Layout::Cache;

        Self {
            node: node.map(Arc::new),
            original: (!is_of_peer).then(|| Box::new(record)),
        }
    }

    /// Returns the node, or `None` if it has no usable address.
    pub(crate) const fn node(&self) -> Option<&Arc<MeshNode>> {
        self.node.as_ref()
    }

    /// Returns the whole record, or `None` for the node of a peer.
    pub(crate) fn original(&self) -> Option<&Node> {
        self.original.as_deref()
    }

    /// Returns a store record that has the same meaning for an agent as the original.
    pub(crate) fn into_record(self, name: ObjectName) -> Node {
        match (self.original, self.node) {
            (Some(original), _) => *original,
            (None, Some(node)) => node.record(),
            (None, None) => Node::new(name),
        }
    }
}

/// The nodes of all clusters, indexed by name and by address. Nodes that have no usable address or
/// that lose an address conflict are ignored.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    /// Name of this cluster.
    local: ClusterName,
    /// The service IPs of the local cluster, which nodes and pods of other clusters must not use.
    services: Ranges<()>,
    /// Whether tunnels end at a node's IPv6 address if it has one. See [`Topology::new`].
    prefers_ipv6: bool,
    /// The translations of the peers that have one.
    translations: BTreeMap<ClusterName, Translation>,
    nodes: BTreeMap<ClusterName, BTreeMap<ObjectName, Arc<MeshNode>>>,
    /// Maps each pod CIDR and node IP to the node that owns it.
    ranges: Ranges<Arc<MeshNode>>,
    /// For each cluster, the address blocks with the [endpoint IPs](Topology::endpoint_ips) of its
    /// nodes.
    endpoint_blocks: BTreeMap<ClusterName, Blocks>,
    /// The nodes that are ignored because they have no usable address or lost an address conflict.
    ignored: BTreeSet<NodeRef>,
    ignored_claims: Ranges<()>,
    problems: Vec<Problem>,
}

/// The result of checking whether an address range that a cluster claims already has an owner.
pub(crate) enum Claim<'a> {
    Free,
    /// The address range belongs to the given node, which is in the cluster that claims the range.
    Own(&'a MeshNode),
    /// The address range has an owner outside the claiming cluster, which therefore may not use it.
    Foreign(AddressOwner),
}

impl Topology {
    /// Builds the topology from `nodes`, given in order of precedence. A node is ignored and
    /// reported if it has no address, or if its addresses belong to an earlier node or to `services`.
    ///
    /// Each item has the node's cluster and name, and the node unless it lacks a usable address.
    /// With `prefers_ipv6`, tunnels end at an IPv6 address of a node, if it has one.
    pub(crate) fn new<'a>(
        local: &ClusterName,
        prefers_ipv6: bool,
        translations: BTreeMap<ClusterName, Translation>,
        services: impl Iterator<Item = IpAddr>,
        nodes: impl Iterator<Item = (&'a ClusterName, &'a ObjectName, Option<&'a Arc<MeshNode>>)>,
    ) -> Self {
        let mut topology = Self {
            local: local.clone(),
            services: services.map(Range::address).collect(),
            prefers_ipv6,
            translations,
            nodes: BTreeMap::new(),
            ranges: Ranges::default(),
            endpoint_blocks: BTreeMap::new(),
            ignored: BTreeSet::new(),
            ignored_claims: Ranges::default(),
            problems: Vec::new(),
        };

        let mut ignored_claims = Vec::new();
        for (cluster, node_name, node) in nodes {
            let name = || NodeRef {
                cluster: cluster.clone(),
                node: node_name.clone(),
            };
            let Some(node) = node else {
                topology.ignored.insert(name());
                topology
                    .problems
                    .push(Problem::NodeWithoutAddress { node: name() });
                continue;
            };
            if let Some((address, owner)) = topology.taken_claim(node) {
                topology.ignored.insert(name());
                ignored_claims.extend(node.ranges());
                topology.problems.push(Problem::NodeClaim {
                    node: name(),
                    address,
                    owner,
                });
            } else {
                topology.insert(Arc::clone(node));
            }
        }

        topology.ignored_claims = largest_first(ignored_claims).collect();
        topology
    }

    /// Updates individual nodes from their current store records. `None` removes a node.
    ///
    /// Returns `None` if the precedence of nodes matters: a changed node is ignored before or after
    /// the change, or has an address that an ignored node claims. The caller must then
    /// [rebuild](Self::new) the topology. Nodes that are not in `records` are never modified.
    pub(crate) fn replace_nodes(
        &mut self,
        records: &[(&NodeRef, Option<&NodeRecord>)],
    ) -> Option<()> {
        // Remove all changed nodes first, because addresses may have moved between them.
        for (name, _) in records {
            if self.ignored.contains(name) {
                return None;
            }
            if self
                .remove(name)
                .is_some_and(|node| self.is_contested(&node))
            {
                return None;
            }
        }

        for record in records.iter().filter_map(|(_, record)| *record) {
            let node = record.node()?;
            if self.is_contested(node) || self.taken_claim(node).is_some() {
                return None;
            }
            self.insert(Arc::clone(node));
        }
        Some(())
    }

    /// Replaces the set of cluster IPs. `changed` lists the addresses that were added or removed.
    ///
    /// Returns `None` if a node claims a changed address. The caller must then
    /// [rebuild](Self::new) the topology.
    pub(crate) fn replace_services(
        &mut self,
        changed: &BTreeSet<IpPrefix>,
        services: impl Iterator<Item = IpAddr>,
    ) -> Option<()> {
        let mut ranges = changed.iter().copied().map(Range::prefix);
        if ranges.any(|range| self.ranges.overlaps(range) || self.ignored_claims.overlaps(range)) {
            return None;
        }
        if !changed.is_empty() {
            self.services = services.map(Range::address).collect();
        }
        Some(())
    }

    /// Whether an address of `node` is also claimed by a node that lost an address conflict.
    fn is_contested(&self, node: &MeshNode) -> bool {
        node.ranges()
            .any(|range| self.ignored_claims.overlaps(range))
    }

    /// Returns the first address or pod CIDR of a new node that is already taken, and its owner.
    fn taken_claim(&self, node: &MeshNode) -> Option<(String, AddressOwner)> {
        node.claims().find_map(|claim| {
            let owner = self.owner(&node.name.cluster, Range::prefix(claim.covered()))?;
            Some((claim.to_string(), owner))
        })
    }

    fn insert(&mut self, mut node: Arc<MeshNode>) {
        let ipv6 = node.internal.iter().copied().find(IpAddr::is_ipv6);
        let node_ip = match ipv6 {
            Some(ipv6) if self.prefers_ipv6 => ipv6,
            _ => node.node_ip,
        };
        let underlay = if self.translation(&node.name.cluster).uses_tunnel_addresses {
            tunnel_address(&node.name.cluster, &node.name.node).into()
        } else {
            node_ip
        };

        // Most nodes are used as they were published, and need no copy.
        if node_ip != node.node_ip || underlay != node.underlay {
            let copy = Arc::make_mut(&mut node);
            copy.node_ip = node_ip;
            copy.underlay = underlay;
        }

        for ip in self.endpoint_ips(&node) {
            let blocks = self.endpoint_blocks.entry(node.name.cluster.clone());
            blocks.or_insert_with(Blocks::new).insert(ip);
        }

        // A node's address ranges may repeat or nest, and `insert_if_free` skips a range that
        // overlaps an existing one. Insert the largest first, so that every address of the node can
        // be looked up.
        for range in largest_first(node.ranges().collect()) {
            self.ranges.insert_if_free(range, Arc::clone(&node));
        }
        self.nodes
            .entry(node.name.cluster.clone())
            .or_default()
            .insert(node.name.node.clone(), node);
    }

    fn remove(&mut self, name: &NodeRef) -> Option<Arc<MeshNode>> {
        let node = self.nodes.get_mut(&name.cluster)?.remove(&name.node)?;
        // All of the node's address ranges can be removed safely, because none overlaps another
        // node's range.
        for range in node.ranges() {
            self.ranges.remove(range);
        }

        for ip in self.endpoint_ips(&node) {
            if let Some(blocks) = self.endpoint_blocks.get_mut(&name.cluster) {
                blocks.remove(ip);
            }
        }
        Some(node)
    }

    /// Returns the IPs at which WireGuard may try to reach `node`, and that another node could own:
    /// the published endpoints, and the real node IP unless tunnels end there.
    fn endpoint_ips<'a>(&self, node: &'a MeshNode) -> impl Iterator<Item = IpAddr> + use<'a> {
        let real_ip = self.translation(&node.name.cluster).to_real(node.node_ip);
        let published = node.endpoints.iter().map(SocketAddr::ip);
        published.chain((real_ip != node.underlay).then_some(real_ip))
    }

    /// Returns the nodes with an [endpoint IP](Topology::endpoint_ips) in `ranges`.
    pub(crate) fn nodes_with_endpoint_in(
        &self,
        ranges: &Ranges<()>,
    ) -> impl Iterator<Item = &MeshNode> {
        let clusters = self.endpoint_blocks.iter();
        clusters
            .filter(|(_, blocks)| blocks.may_overlap(ranges))
            .flat_map(|(cluster, _)| self.nodes_of(cluster))
            .filter(|node| self.endpoint_ips(node).any(|ip| ranges.contains(ip)))
    }

    /// Returns the owner of an address in `range` that prevents a new node of `cluster` from using
    /// the range.
    fn owner(&self, cluster: &ClusterName, range: Range) -> Option<AddressOwner> {
        let node = self.nodes_in(range).next().map(|node| node.name.clone());
        node.map(AddressOwner::Node)
            .or_else(|| self.owner_besides_nodes(cluster, range))
    }

    /// Returns why a remote `cluster` may not use `range` even if no node owns it: the range
    /// contains a local service IP or a special-purpose address.
    fn owner_besides_nodes(&self, cluster: &ClusterName, range: Range) -> Option<AddressOwner> {
        if *cluster == self.local {
            None
        } else if self.services.overlaps(range) {
            Some(AddressOwner::Services(self.local.clone()))
        } else {
            // The default pool for aliases is in a range that is reserved otherwise.
            let is_inside = |alias: &Alias| Range::prefix(alias.local()).covers(range);
            let is_alias = || self.translation(cluster).aliases.iter().any(is_inside);
            (range.has_special_purpose() && !is_alias()).then_some(AddressOwner::SpecialPurpose)
        }
    }

    /// Returns how this cluster's view of `cluster` differs from what that cluster really has.
    pub(crate) fn translation(&self, cluster: &ClusterName) -> &Translation {
        static NONE: LazyLock<Translation> = LazyLock::new(Translation::default);

        self.translations.get(cluster).unwrap_or(&NONE)
    }

    /// Returns all usable nodes: first the local cluster's nodes, then the others in name order.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &MeshNode> {
        self.shared_nodes().map(Arc::as_ref)
    }

    /// Like [`Topology::nodes`], for callers that keep the nodes.
    pub(crate) fn shared_nodes(&self) -> impl Iterator<Item = &Arc<MeshNode>> {
        let local = self.nodes.get_key_value(&self.local);
        let others = self
            .nodes
            .iter()
            .filter(|(cluster, _)| **cluster != self.local);

        local
            .into_iter()
            .chain(others)
            .flat_map(|(_, nodes)| nodes.values())
    }

    /// Returns the nodes of the local cluster, except for nodes without a usable, unique address.
    pub(crate) fn local_nodes(&self) -> impl Iterator<Item = &MeshNode> {
        self.nodes_of(&self.local)
    }

    /// Returns the usable nodes of `cluster` in name order.
    pub(crate) fn nodes_of(
        &self,
        cluster: &ClusterName,
    ) -> impl Iterator<Item = &MeshNode> + use<'_> {
        self.nodes
            .get(cluster)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(Arc::as_ref)
    }

    pub(crate) fn node(&self, name: &NodeRef) -> Option<&MeshNode> {
        self.shared_node(name).map(Arc::as_ref)
    }

    /// Like [`Topology::node`], for callers that keep the node.
    pub(crate) fn shared_node(&self, name: &NodeRef) -> Option<&Arc<MeshNode>> {
        self.nodes.get(&name.cluster)?.get(&name.node)
    }

    /// Returns the nodes with an address or a pod CIDR in `range`. A node appears once per match.
    pub(crate) fn nodes_in(&self, range: Range) -> impl Iterator<Item = &MeshNode> {
        self.ranges.overlapping(range).map(Arc::as_ref)
    }

    /// Returns the problems that explain why nodes were left out of the topology.
    pub(crate) fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// The node of `cluster` with the underlay address `ip`.
    pub(crate) fn node_at(&self, cluster: &ClusterName, ip: IpAddr) -> Option<&MeshNode> {
        self.node_with(ip).filter(|node| {
            node.name.cluster == *cluster && node.underlay_addresses().any(|node_ip| node_ip == ip)
        })
    }

    /// The node that `ip` belongs to, either itself or as the address of a pod.
    pub(crate) fn node_with(&self, ip: IpAddr) -> Option<&MeshNode> {
        self.nodes_in(Range::address(ip)).next()
    }

    /// Whether a pod of `cluster` may use `address`, because nothing outside that cluster owns it.
    pub(crate) fn may_have(&self, cluster: &ClusterName, address: IpAddr) -> bool {
        !matches!(
            self.claim(cluster, Range::address(address)),
            Claim::Foreign(_)
        )
    }

    /// Checks whether `range` is free, belongs to a node of `cluster`, or has an owner outside
    /// `cluster`. If it overlaps both kinds of owner, the outside owner is returned.
    pub(crate) fn claim(&self, cluster: &ClusterName, range: Range) -> Claim<'_> {
        if let Some(node) = self
            .nodes_in(range)
            .find(|node| node.name.cluster != *cluster)
        {
            return Claim::Foreign(AddressOwner::Node(node.name.clone()));
        }
        if let Some(owner) = self.owner_besides_nodes(cluster, range) {
            return Claim::Foreign(owner);
        }
        self.nodes_in(range).next().map_or(Claim::Free, Claim::Own)
    }
}

/// Sorts address ranges by descending size. [`Ranges`] skips overlapping insertions, so a small
/// range that came first would keep out the larger range that contains it.
fn largest_first(mut ranges: Vec<Range>) -> impl Iterator<Item = Range> {
    ranges.sort_unstable_by_key(|range| Reverse(range.span()));
    ranges.into_iter()
}
