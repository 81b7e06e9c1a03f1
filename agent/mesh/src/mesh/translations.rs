//! Looks up how this cluster's view of a peer differs from the peer itself.
//!
//! The copies of a peer's records already have the local values. The real values matter only for
//! what comes from the peer directly, such as packets and certificates.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_bpf_maps::{Address, AliasKey, AliasedNode, NodeNumber};
use landbridge_kvstore_schema::{
    Alias, ClusterName, IpPrefix, Translation, tunnel_address, tunnel_network,
};

use super::Mesh;
use crate::MeshNode;
use crate::address_ranges::cidr_key;

impl Mesh {
    fn translation(&self, cluster: &ClusterName) -> Option<&Translation> {
        let config = self.records.peers.get(cluster)?.config.as_ref()?;
        Some(&config.capabilities.translation)
    }

    /// Returns the peers that this cluster does not see as they are.
    fn translated_peers(&self) -> impl Iterator<Item = (&ClusterName, &Translation)> {
        self.records.peers.keys().filter_map(|cluster| {
            let translation = self.translation(cluster)?;
            (!translation.is_empty()).then_some((cluster, translation))
        })
    }

    pub(super) fn translations(&self) -> BTreeMap<ClusterName, Translation> {
        let peers = self.translated_peers();
        peers
            .map(|(cluster, translation)| (cluster.clone(), translation.clone()))
            .collect()
    }

    /// Returns the aliases of all peers.
    pub(super) fn aliases(&self) -> Vec<Alias> {
        let peers = self.translated_peers();
        peers
            .flat_map(|(_, translation)| &translation.aliases)
            .copied()
            .collect()
    }

    /// Returns the ranges that need an `unreachable` route, so that packets to them do not follow
    /// the default route: the aliases, and the tunnel addresses, which only tunnel packets may use.
    ///
    /// The routes to nodes are more specific. An alias that belongs to a single node is left out,
    /// because its route would replace the route to that node.
    pub fn unroutable_ranges(&self) -> Vec<IpPrefix> {
        let topology = self.current_topology();
        let mut ranges: Vec<_> = self.aliases().iter().map(Alias::local).collect();

        ranges.retain(|alias| {
            let node = topology.node_with(alias.network());
            node.is_none_or(|node| !node.tunneled_prefixes().contains(alias))
        });
        if self.own_tunnel_address().is_some() {
            ranges.push(tunnel_network());
        }
        ranges
    }

    /// Returns the address that a peer itself uses for `alias`, or `None` if that is not an alias.
    pub fn real_address(&self, alias: IpAddr) -> Option<IpAddr> {
        let peers = self.translated_peers();
        peers
            .map(|(_, translation)| translation.to_real(alias))
            .find(|real| *real != alias.to_canonical())
    }

    /// Returns the [tunnel address](tunnel_address) of this node, if any peer needs it.
    pub(super) fn own_tunnel_address(&self) -> Option<IpAddr> {
        let mut peers = self.translated_peers();
        let is_needed = peers.any(|(_, translation)| translation.uses_tunnel_addresses);
        is_needed.then(|| tunnel_address(&self.local.cluster, &self.local.node).into())
    }

    /// Computes the `ALIASES` map.
    pub(super) fn alias_entries(&self) -> BTreeMap<AliasKey, Address> {
        let mut entries = BTreeMap::new();
        for (cluster, translation) in self.translated_peers() {
            let Some(id) = self.records.peers[cluster].records.id() else {
                continue;
            };

            for alias in &translation.aliases {
                // An IPv4 address is stored behind a prefix, whose bits must not be flipped.
                let differing_bits = match alias.differing_bits() {
                    IpAddr::V4(bits) => Address(bits.to_ipv6_compatible().octets()),
                    IpAddr::V6(bits) => Address(bits.octets()),
                };

                let incoming = AliasKey::new(id.get().into(), cidr_key(alias.real()));
                let outgoing = AliasKey::new(AliasKey::LOCAL, cidr_key(alias.local()));
                entries.insert(incoming, differing_bits);
                entries.insert(outgoing, differing_bits);
            }
        }
        entries
    }

    /// Returns the `ALIASED_NODES` map entries of `nodes`. Call this only after the nodes have been
    /// assigned their numbers.
    pub(super) fn aliased_node_entries<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> impl Iterator<Item = (Address, AliasedNode)> {
        self.with_numbers(nodes).filter_map(|(number, node)| {
            let translation = self.translation(&node.name.cluster)?;
            let entry = AliasedNode {
                cluster: node.cluster_id.get().into(),
                translating_node: if translation.is_aliased_by_peer {
                    number
                } else {
                    NodeNumber::NONE
                },
            };
            translation
                .needs_tunnel()
                .then_some((node.underlay.into(), entry))
        })
    }

    /// Whether `address` is the underlay address of a node that sees this cluster's pods at aliases.
    pub(super) fn is_translating_node(&self, address: IpAddr) -> bool {
        let topology = self.current_topology();
        topology.node_with(address).is_some_and(|node| {
            node.underlay == address && topology.translation(&node.name.cluster).is_aliased_by_peer
        })
    }

    /// Returns the real ID of a peer, or `None` unless this cluster has renumbered it.
    pub(super) fn real_id(&self, cluster: &ClusterName) -> Option<u16> {
        self.translation(cluster)?.real_id
    }

    /// Returns the real IDs of all renumbered peers, by their local ID.
    pub(super) fn real_ids(&self) -> BTreeMap<u32, u32> {
        let ids = self.clusters().filter_map(|(cluster, records)| {
            let local_id = records.id()?.get();
            let real_id = self.real_id(cluster)?;
            Some((local_id.into(), real_id.into()))
        });
        ids.collect()
    }
}
