//! What [encryption](crate::encryption) needs from the records.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{CidrKey, NodeAddress, NodeNumber};
use landbridge_kvstore_schema::{
    ClusterEncryption, ClusterName, IpPrefix, WIREGUARD_PORT, WireGuardKind,
};

use super::Mesh;
use crate::address_ranges::{Range, cidr_key, covers};
use crate::nodes::topology::{Topology, is_unicast};
use crate::{EncryptedNode, Encryption, EncryptionPlan, MeshNode};

impl Mesh {
    /// Sets the smallest MTU of the uplinks.
    #[must_use]
    pub const fn with_link_mtu(mut self, mtu: u32) -> Self {
        self.encryption.link_mtu = mtu;
        self
    }

    /// Sets what runs WireGuard on this node, for `why`.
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
                .last_topology
                .as_ref()
                .and_then(|topology| topology.node_with(address))
                .is_some_and(|node| {
                    self.encryption.is_required(&node.name.cluster)
                        && !self.local.is_this_node(&node.name)
                })
    }

    /// Returns what the device needs.
    pub fn encryption_plan(&self) -> EncryptionPlan {
        let (topology, this) = (self.current_topology(), self.this_node());
        let clusters = self
            .encryption
            .clusters
            .iter()
            .map(|(name, settings)| (name.clone(), settings.mode));
        let clusters: BTreeMap<_, _> = clusters.collect();
        let nodes = self
            .other_nodes(&topology)
            .take_while(|_| !clusters.is_empty());
        let nodes = nodes.filter(|node| clusters.contains_key(&node.name.cluster));
        let nodes = nodes.map(|node| {
            (
                node.name.clone(),
                self.encrypted_node(&topology, this.as_ref(), node),
            )
        });
        EncryptionPlan {
            nodes: nodes.collect(),
            clusters,
            published: this.and_then(|node| node.keys),
            retired: self.encryption.retired.clone(),
        }
    }

    fn encrypted_node(
        &self,
        topology: &Topology,
        this: Option<&MeshNode>,
        node: &MeshNode,
    ) -> EncryptedNode {
        let is_usable = |endpoint: &SocketAddr| {
            let owner = topology.node_with(endpoint.ip());
            endpoint.port() != 0
                && is_unicast(endpoint.ip())
                && owner.is_none_or(|owner| owner == node && endpoint.ip() == node.underlay)
        };
        let is_remote = node.name.cluster != self.local.cluster;
        let mut endpoints: Vec<_> = node
            .endpoints
            .iter()
            .copied()
            .filter(|at| is_remote && is_usable(at))
            .collect();
        let own = SocketAddr::new(node.underlay, WIREGUARD_PORT);
        endpoints.extend((!endpoints.contains(&own)).then_some(own));
        let of_family = |all: &[IpAddr], other: IpAddr| {
            all.iter()
                .copied()
                .find(|own| own.is_ipv4() == other.is_ipv4())
        };
        let has_router_for =
            |router: &IpAddr| this.is_some_and(|this| of_family(&this.routers, *router).is_some());
        EncryptedNode {
            underlay: node.underlay,
            source: this.and_then(|this| {
                of_family(
                    &this.underlay_addresses().collect::<Vec<_>>(),
                    node.underlay,
                )
            }),
            router: node.routers.iter().copied().find(has_router_for),
            keys: node.keys,
            endpoints,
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
            // Pods keep the tunnel for their open connections to these nodes.
            let nodes = self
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

    /// Computes the `ENCRYPTED` map, after the nodes have their numbers.
    pub(super) fn all_encrypted(&mut self, topology: &Topology) -> BTreeMap<CidrKey, u32> {
        // A pod CIDR may be as wide as the network of the nodes, such as 10.0.0.0/8.
        let is_needed = |cidr: IpPrefix| {
            let mut of_nodes = topology
                .nodes_in(Range::prefix(cidr))
                .flat_map(MeshNode::underlay_addresses);
            of_nodes.any(|address| cidr.contains(address))
                || self.store.iter().any(|store| cidr.contains(store.ip()))
        };
        let has_node = |range| topology.nodes().any(|node| overlaps(node, range));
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

    /// The entries of nodes in that map.
    pub(super) fn encrypted_entries<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> impl Iterator<Item = (CidrKey, u32)> {
        let nodes =
            self.with_numbers(nodes.filter(|node| self.encryption.is_required(&node.name.cluster)));
        nodes.map(|(number, node)| (cidr_key(IpPrefix::host(node.underlay)), number.0))
    }

    /// Whether a new node may end the guard of a pod CIDR.
    pub(super) fn changes_guards(&self, node: &MeshNode) -> bool {
        let has = |range, address| covers(range, cidr_key(IpPrefix::host(address)));
        self.encryption.former().any(|range| overlaps(node, range))
            || self
                .encryption
                .guarded()
                .any(|range| node.underlay_addresses().any(|address| has(range, address)))
    }

    /// Whether the node drops plain packets to an address.
    pub(super) fn is_guarded(&self, address: IpAddr) -> bool {
        self.encryption
            .guarded()
            .any(|range| covers(range, cidr_key(IpPrefix::host(address))))
    }
}

fn overlaps(node: &MeshNode, range: CidrKey) -> bool {
    node.claims()
        .map(|claim| cidr_key(claim.covered()))
        .any(|claim| covers(range, claim) || covers(claim, range))
}
