//! Derives the inputs of WireGuard [encryption](crate::encryption) from the node and cluster
//! records in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use landbridge_bpf_maps::{CidrKey, NodeAddress, NodeNumber};
use landbridge_kvstore_schema::{
    BORDER_PORT, ClusterEncryption, ClusterName, IpPrefix, ProbeSampling, WIREGUARD_PORT,
    WireGuardKind,
};

use super::Mesh;
use crate::address_ranges::{Range, Ranges, cidr_key, covers};
use crate::nodes::topology::Topology;
use crate::records::is_unicast;
use crate::{EncryptedNode, EncryptedNodes, Encryption, EncryptionPlan, MeshNode, NodeChange};

impl Mesh {
    /// Sets the WireGuard implementation of this node, which `clusterctl why` reports.
    pub const fn set_wireguard(&mut self, kind: WireGuardKind) {
        self.encryption.device = Some(kind);
    }

    pub const fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// Whether the packets between a pod of this node and an address are encrypted.
    pub fn is_encrypted(&self, address: IpAddr) -> bool {
        !self.encryption.clusters.is_empty()
            && self
                .caches
                .last_topology
                .as_ref()
                .and_then(|topology| topology.node_with(address))
                .is_some_and(|node| {
                    self.encryption.is_required(&node.name.cluster)
                        && !self.local.is_this_node(&node.name)
                })
    }

    /// Returns the nodes, keys and modes with which the WireGuard device should be configured.
    pub fn encryption_plan(&self) -> EncryptionPlan {
        let topology = self.current_topology();
        let this_node = self.this_node();

        let clusters = self.encryption.clusters.keys();
        let nodes = clusters
            .flat_map(|cluster| topology.shared_nodes_of(cluster))
            .filter_map(|node| self.wireguard_peer(topology, this_node.as_ref(), node));
        self.plan_with(topology, nodes.collect())
    }

    /// Returns the same as [`Mesh::encryption_plan`] after an incremental pass, by editing a copy of
    /// the `previous` plan. `changes` are the nodes that the pass has changed.
    pub fn edited_encryption_plan(
        &self,
        previous: &EncryptionPlan,
        changes: &[NodeChange],
    ) -> EncryptionPlan {
        let topology = self.current_topology();
        let this_node = self.this_node();

        let mut nodes = previous.nodes.clone();
        for change in changes {
            nodes.remove(&change.name);
        }

        // An endpoint is ignored if its IP belongs to another node. So the changed nodes also affect
        // each node that publishes one of their IPs as an endpoint, or has it as its real node IP.
        let versions = changes.iter().flat_map(NodeChange::versions);
        let claims: BTreeSet<IpPrefix> = versions
            .flat_map(MeshNode::claims)
            .map(|claim| claim.covered())
            .collect();
        let claims: Ranges<()> = claims.into_iter().map(Range::prefix).collect();
        let affected_nodes = topology.nodes_with_endpoint_in(&claims);

        let changed_nodes = changes.iter().filter_map(|change| change.after.as_ref());
        for node in changed_nodes.chain(affected_nodes) {
            if let Some(encrypted) = self.wireguard_peer(topology, this_node.as_ref(), node) {
                nodes.insert(encrypted);
            }
        }
        self.plan_with(topology, nodes)
    }

    fn plan_with(&self, topology: &Topology, nodes: EncryptedNodes) -> EncryptionPlan {
        let clusters = self.encryption.clusters.iter();

        EncryptionPlan {
            nodes,
            sampling: self.sampling(topology),
            clusters: clusters
                .map(|(name, settings)| (name.clone(), settings.mode))
                .collect(),
            tunnel_address: self.own_tunnel_address(),
            published: self.this_node().and_then(|node| node.keys),
            retired: self.encryption.retired.clone(),
            forwarding: self.forwarding_plan(topology),
        }
    }

    /// Returns the WireGuard peer for `node`, or `None` if that node is no peer of this node.
    fn wireguard_peer(
        &self,
        topology: &Topology,
        this_node: Option<&MeshNode>,
        node: &Arc<MeshNode>,
    ) -> Option<EncryptedNode> {
        let is_encrypted = self.encryption.clusters.contains_key(&node.name.cluster);
        if !is_encrypted || self.local.is_this_node(&node.name) {
            return None;
        }

        let endpoints = self.wireguard_endpoints(topology, node)?;
        Some(self.encrypted_node(this_node, node, &endpoints))
    }

    /// Returns the clusters that are too large for this node to probe all of their nodes.
    fn sampling(&self, topology: &Topology) -> ProbeSampling {
        // Counting stops above the threshold.
        let limit = ProbeSampling::THRESHOLD + 1;
        let local_nodes = topology
            .local_nodes()
            .filter(|node| !self.local.is_this_node(&node.name));

        ProbeSampling::new(
            local_nodes.take(limit).count(),
            self.other_nodes(topology).take(limit).count(),
            ProbeSampling::THRESHOLD,
        )
    }

    /// Returns the UDP endpoints that WireGuard tries for another node, at least one. Returns `None`
    /// if the node is reached through the forwarder, but has no address there.
    fn wireguard_endpoints(&self, topology: &Topology, node: &MeshNode) -> Option<Vec<SocketAddr>> {
        if self.encryption.is_forwarded(&node.name.cluster) {
            let address = self.forwarder_address(node)?;
            return Some(vec![(address, BORDER_PORT).into()]);
        }

        // The real IP of an aliased node may belong to another node here. It is still the last
        // resort, because the node may reach us although we cannot reach it.
        let mut endpoints = self.public_endpoints(topology, node);
        if endpoints.is_empty() {
            endpoints.push(default_endpoint(topology, node));
        }
        Some(endpoints)
    }

    /// Returns the addresses at which the WireGuard port of `node` may be reachable, best first.
    pub(super) fn public_endpoints(&self, topology: &Topology, node: &MeshNode) -> Vec<SocketAddr> {
        // Reject a WireGuard endpoint whose IP belongs to a pod or node of the mesh, unless it is
        // the IP at which `node` itself receives tunnel packets.
        let is_usable = |endpoint: &SocketAddr| {
            let owner = topology.node_with(endpoint.ip());
            endpoint.port() != 0
                && is_unicast(endpoint.ip())
                && owner.is_none_or(|owner| owner == node && endpoint.ip() == node.underlay)
        };

        // Try a node's advertised WireGuard endpoints only if the node is in another cluster.
        // Then try its node IP.
        let is_remote = node.name.cluster != self.local.cluster;
        let mut endpoints: Vec<_> = node
            .endpoints
            .iter()
            .copied()
            .filter(|endpoint| is_remote && is_usable(endpoint))
            .collect();

        let default = default_endpoint(topology, node);
        if is_usable(&default) && !endpoints.contains(&default) {
            endpoints.push(default);
        }
        endpoints
    }

    /// Builds the WireGuard peer configuration for another node: its keys, its tunnel addresses and
    /// the UDP endpoints to try.
    fn encrypted_node(
        &self,
        this_node: Option<&MeshNode>,
        node: &Arc<MeshNode>,
        endpoints: &[SocketAddr],
    ) -> EncryptedNode {
        // Choose addresses in an IP family that both nodes have: the local source IP of tunnel
        // packets, and the remote node's IP inside the tunnel (its router address).
        let is_family_shared = |router: &IpAddr| {
            let own_routers = this_node.into_iter().flat_map(MeshNode::routers);
            first_in_family(own_routers, *router).is_some()
        };
        let source = if node.has_tunnel_address() {
            self.own_tunnel_address()
        } else {
            let own_ips = this_node.into_iter().flat_map(MeshNode::node_ips);
            first_in_family(own_ips, node.underlay)
        };

        EncryptedNode {
            node: Arc::clone(node),
            source,
            router: node.routers().find(is_family_shared),
            endpoints: endpoints.into(),
        }
    }

    pub(super) fn set_encryption(
        &mut self,
        cluster: &ClusterName,
        settings: Option<ClusterEncryption>,
    ) {
        if self.encryption.clusters.get(cluster) == settings.as_ref() {
            return;
        }

        let was_required = self.encryption.is_required(cluster);
        self.encryption.clusters.remove(cluster);
        self.encryption
            .clusters
            .extend(settings.map(|settings| (cluster.clone(), settings)));

        if was_required && !self.encryption.is_required(cluster) {
            // Traffic to `cluster` is no longer encrypted. Add its node IPs to the `NODE_ADDRESSES`
            // BPF map, so that the connections that pods opened to them while encryption was on
            // keep using the tunnel.
            let nodes = self
                .caches
                .last_topology
                .iter()
                .flat_map(Topology::nodes)
                .filter(|node| node.name.cluster == *cluster);
            self.hosts
                .node_addresses
                .extend(nodes.map(|node| (node.underlay.into(), NodeAddress::default())));
        }
        self.recompute();
    }

    /// Computes the `ENCRYPTED` BPF map: the node IPs and pod CIDRs that must not receive
    /// plaintext. Its values refer to nodes by their index in the `NODES` map, so call this only
    /// after the nodes have been assigned their indexes.
    pub(super) fn all_encrypted(&mut self, topology: &Topology) -> BTreeMap<CidrKey, u32> {
        // A wide pod CIDR such as 10.0.0.0/8 may also contain node IPs or the store's address,
        // which must stay reachable without WireGuard. Do not block plaintext to such a CIDR.
        let is_needed = |cidr: IpPrefix| {
            let mut node_ips = topology
                .nodes_in(Range::prefix(cidr))
                .filter(|node| !node.has_tunnel_address())
                .flat_map(MeshNode::underlay_addresses);
            node_ips.any(|address| cidr.contains(address))
                || self
                    .settings
                    .store_addresses
                    .iter()
                    .any(|store| cidr.contains(store.ip()))
        };
        let has_node = |key| topology.nodes_in(Range::of_key(key)).next().is_some();
        self.encryption
            .update_guarded(self.traffic.now(), is_needed, has_node);

        let ranges = self
            .encryption
            .guarded()
            .map(|range| (range, NodeNumber::NONE.0));
        ranges
            .chain(self.encrypted_entries(topology.nodes()))
            .collect()
    }

    /// Returns the `ENCRYPTED` map entries that forbid plaintext to those `nodes` whose cluster
    /// requires encryption. Each entry maps a node's IP to its index in the `NODES` map.
    pub(super) fn encrypted_entries<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> impl Iterator<Item = (CidrKey, u32)> {
        let nodes = self
            .with_any_numbers(nodes.filter(|node| self.encryption.is_required(&node.name.cluster)));
        nodes.map(|(number, node)| (cidr_key(IpPrefix::host(node.underlay)), number.0))
    }

    /// Whether adding `node` requires recomputing the list of pod CIDRs that must not receive
    /// plaintext.
    pub(super) fn changes_guards(&self, node: &MeshNode) -> bool {
        let contains = |range, address| covers(range, cidr_key(IpPrefix::host(address)));
        let needs_plaintext = |range| {
            !node.has_tunnel_address() && node.node_ips().any(|address| contains(range, address))
        };
        self.encryption.former().any(|range| overlaps(node, range))
            || self.encryption.guarded().any(needs_plaintext)
    }

    /// Whether the node drops unencrypted packets to an address.
    pub(super) fn is_guarded(&self, address: IpAddr) -> bool {
        self.encryption
            .guarded()
            .any(|range| covers(range, cidr_key(IpPrefix::host(address))))
    }
}

/// Returns the WireGuard port at the node IP that `node` has in its own cluster.
fn default_endpoint(topology: &Topology, node: &MeshNode) -> SocketAddr {
    let translation = topology.translation(&node.name.cluster);
    SocketAddr::new(translation.to_real(node.node_ip), WIREGUARD_PORT)
}

/// Returns the first of `addresses` that has the IP family of `other`.
fn first_in_family(mut addresses: impl Iterator<Item = IpAddr>, other: IpAddr) -> Option<IpAddr> {
    addresses.find(|address| address.is_ipv4() == other.is_ipv4())
}

fn overlaps(node: &MeshNode, range: CidrKey) -> bool {
    node.claims()
        .map(|claim| cidr_key(claim.covered()))
        .any(|claim| covers(range, claim) || covers(claim, range))
}
