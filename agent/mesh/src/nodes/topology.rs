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
    Alias, ClusterName, IpPrefix, ObjectName, Translation, tunnel_address,
};

use crate::Problem;
use crate::address_ranges::{Blocks, Range, Ranges};
use crate::names::{AddressOwner, NodeRef};
use crate::node_table::NodeTable;
use crate::records::{MeshNode, NodeRecord};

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
    nodes: NodeTable<Arc<MeshNode>>,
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
    /// With `prefers_ipv6`, tunnels end at an IPv6 address of a node, if it has one. Unchanged nodes
    /// are shared with the `previous` topology.
    pub(crate) fn new<'a>(
        local: &ClusterName,
        prefers_ipv6: bool,
        translations: BTreeMap<ClusterName, Translation>,
        services: impl Iterator<Item = IpAddr>,
        nodes: impl Iterator<Item = (&'a ClusterName, &'a ObjectName, Option<&'a Arc<MeshNode>>)>,
        previous: Option<&Self>,
    ) -> Self {
        let mut topology = Self {
            local: local.clone(),
            services: services.map(Range::address).collect(),
            prefers_ipv6,
            translations,
            nodes: NodeTable::default(),
            ranges: Ranges::default(),
            endpoint_blocks: BTreeMap::new(),
            ignored: BTreeSet::new(),
            ignored_claims: Ranges::default(),
            problems: Vec::new(),
        };

        let no_nodes = NodeTable::default();
        let previous_nodes = previous.map_or(&no_nodes, |previous| &previous.nodes);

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
                topology.insert(topology.with_tunnel_end(node, previous_nodes));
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
        let mut previous_nodes = NodeTable::default();
        for (name, _) in records {
            if self.ignored.contains(name) {
                return None;
            }
            if let Some(node) = self.remove(name) {
                if self.is_contested(&node) {
                    return None;
                }
                previous_nodes.insert(node);
            }
        }

        for record in records.iter().filter_map(|(_, record)| *record) {
            let node = record.node()?;
            if self.is_contested(node) || self.taken_claim(node).is_some() {
                return None;
            }
            self.insert(self.with_tunnel_end(node, &previous_nodes));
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

    pub(crate) fn shrink_to_fit(&mut self) {
        self.ranges.shrink_to_fit();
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

    /// Returns `node` with the addresses at which the tunnels of this node reach it.
    fn with_tunnel_end(
        &self,
        node: &Arc<MeshNode>,
        previous_nodes: &NodeTable<Arc<MeshNode>>,
    ) -> Arc<MeshNode> {
        let ipv6 = node.internal_ips().find(IpAddr::is_ipv6);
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
        if node_ip == node.node_ip && underlay == node.underlay {
            return Arc::clone(node);
        }

        let mut copy = MeshNode::clone(node);
        copy.node_ip = node_ip;
        copy.underlay = underlay;

        // Other parts of the agent keep pointing to the previous copy of an unchanged node.
        match previous_nodes.get(&node.name) {
            Some(previous) if **previous == copy => Arc::clone(previous),
            _ => Arc::new(copy),
        }
    }

    fn insert(&mut self, node: Arc<MeshNode>) {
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
        self.nodes.insert(node);
    }

    fn remove(&mut self, name: &NodeRef) -> Option<Arc<MeshNode>> {
        let node = self.nodes.remove(name)?;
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
    ) -> impl Iterator<Item = &Arc<MeshNode>> {
        let clusters = self.endpoint_blocks.iter();
        clusters
            .filter(|(_, blocks)| blocks.may_overlap(ranges))
            .flat_map(|(cluster, _)| self.shared_nodes_of(cluster))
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
        let other_nodes = self
            .nodes
            .clusters()
            .filter(|(cluster, _)| **cluster != self.local)
            .flat_map(|(_, nodes)| nodes);

        self.shared_nodes_of(&self.local).iter().chain(other_nodes)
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
        self.shared_nodes_of(cluster).iter().map(Arc::as_ref)
    }

    /// Like [`Topology::nodes_of`], for callers that keep the nodes.
    pub(crate) fn shared_nodes_of(&self, cluster: &ClusterName) -> &[Arc<MeshNode>] {
        self.nodes.of_cluster(cluster)
    }

    pub(crate) fn node(&self, name: &NodeRef) -> Option<&MeshNode> {
        self.shared_node(name).map(Arc::as_ref)
    }

    /// Like [`Topology::node`], for callers that keep the node.
    pub(crate) fn shared_node(&self, name: &NodeRef) -> Option<&Arc<MeshNode>> {
        self.nodes.get(name)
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
