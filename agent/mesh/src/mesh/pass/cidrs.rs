//! Computes the `CIDRS` and `ROUTERS` maps. Most of their entries are those of nodes, of which a pass needs few.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::{Address, CidrKey, IpcacheEntry};
use landbridge_kvstore_schema::IpPrefix;

use super::{Difference, NodeChange};
use crate::address_ranges::{Range, cidr_key};
use crate::nodes::ipcache;
use crate::nodes::topology::{MeshNode, Topology};
use crate::{MapContents, Mesh};

type Cidrs = BTreeMap<CidrKey, IpcacheEntry>;

impl Mesh {
    /// Computes both maps with the entries of these nodes, after [`Mesh::endpoints_and_policy`].
    pub(super) fn cidrs_and_routers<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> (Cidrs, BTreeMap<Address, Address>) {
        let nodes: Vec<_> = self.with_numbers(nodes).collect();
        let mut cidrs = self.last_pass.cidr_records.clone();
        cidrs.extend(
            nodes
                .iter()
                .flat_map(|(number, node)| ipcache::pod_cidrs(*number, node)),
        );
        self.policies.cidr_identities.add_to(&mut cidrs);
        ipcache::add_service_cidrs(&mut cidrs, self.served_cidrs());
        // Nobody else answers at the other ports of an announced address.
        cidrs.extend(self.announced_keys().map(|key| (key, ipcache::UNUSED)));
        (
            cidrs,
            self.policies
                .cidr_identities
                .routers(nodes.into_iter().map(|(_, node)| node)),
        )
    }

    fn announced_keys(&self) -> impl Iterator<Item = CidrKey> {
        let served = self
            .serves()
            .then_some(&self.services)
            .into_iter()
            .flat_map(BTreeMap::values);
        let announced = served.flat_map(|service| &service.external.announced);
        announced.map(|address| cidr_key(IpPrefix::host(*address)))
    }

    /// Adds a part of both maps to the difference. It leaves out the entries of nodes that neither have changed nor overlap a
    /// CIDR that matters. `before` are the CIDRs of policies at the last pass.
    pub(super) fn compute_cidrs(
        &self,
        topology: &Topology,
        changed: &[NodeChange],
        before: &BTreeSet<IpPrefix>,
        actual: &MapContents,
        Difference {
            desired,
            actual: part,
        }: &mut Difference,
    ) {
        let after: BTreeSet<IpPrefix> = self.policies.cidr_identities.ranges().collect();
        let ranges = before.union(&after).chain(&self.service_cidrs);
        let mut keys: BTreeSet<CidrKey> = ranges.copied().map(cidr_key).collect();
        keys.extend(
            self.last_pass
                .cidr_records
                .keys()
                .copied()
                .chain(self.announced_keys()),
        );
        keys.extend(
            changed
                .iter()
                .flat_map(NodeChange::versions)
                .flat_map(keys_of),
        );

        let around_keys = keys
            .iter()
            .filter_map(|key| topology.node_with(key.address.into()));
        // Their router addresses may need an entry now, or no longer.
        let in_changed_ranges = before
            .symmetric_difference(&after)
            .flat_map(|range| topology.nodes_in(Range::prefix(*range)));
        let nodes: BTreeMap<_, _> = around_keys
            .chain(in_changed_ranges)
            .map(|node| (&node.name, node))
            .collect();
        keys.extend(nodes.values().copied().flat_map(keys_of));
        (desired.cidrs, desired.routers) = self.cidrs_and_routers(nodes.into_values());

        let new_blocks = desired
            .ip_blocks
            .keys()
            .filter(|key| !actual.ip_blocks.contains_key(key))
            .count();
        if (actual.cidrs.len() + keys.len()).max(actual.ip_blocks.len() + new_blocks)
            <= self.limits.cidrs
        {
            part.cidrs = keys
                .iter()
                .filter_map(|key| Some((*key, *actual.cidrs.get(key)?)))
                .collect();
            let hosts = keys
                .iter()
                .filter(|key| key.prefix_len == u128::BITS)
                .map(|key| key.address);
            part.routers = hosts
                .filter_map(|host| Some((host, *actual.routers.get(&host)?)))
                .collect();
        } else {
            // The order of writes depends on how full the maps are.
            (desired.cidrs, desired.routers) = self.cidrs_and_routers(topology.nodes());
            (part.cidrs, part.routers) = (actual.cidrs.clone(), actual.routers.clone());
        }
    }
}

/// The keys that a node may have in the maps.
fn keys_of(node: &MeshNode) -> impl Iterator<Item = CidrKey> {
    node.pod_cidrs
        .iter()
        .copied()
        .chain(node.routers.iter().copied().map(IpPrefix::host))
        .map(cidr_key)
}
