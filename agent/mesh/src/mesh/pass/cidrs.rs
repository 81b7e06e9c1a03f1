//! Computes the BPF maps `CIDRS`, which maps a CIDR to its identity and node, and `ROUTERS`, which
//! maps a pod gateway address to its node IP. Most entries belong to nodes, and an incremental
//! update recomputes only the entries of the affected nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::{Address, CidrKey, IpcacheEntry, NodeNumber};
use landbridge_kvstore_schema::IpPrefix;

use super::{Difference, NodeChange};
use crate::address_ranges::{Range, cidr_key};
use crate::nodes::ipcache;
use crate::nodes::topology::Topology;
use crate::records::MeshNode;
use crate::{MapContents, Mesh};

type Cidrs = BTreeMap<CidrKey, IpcacheEntry>;

impl Mesh {
    /// Computes the `CIDRS` map (CIDR to identity and node) and the `ROUTERS` map (pod gateway
    /// address to node IP). Per-node entries are included only for `nodes`. Must be called after
    /// [`Mesh::endpoints_and_policy`].
    pub(super) fn cidrs_and_routers<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> (Cidrs, BTreeMap<Address, Address>) {
        let nodes: Vec<_> = self.with_any_numbers(nodes).collect();
        let mut cidrs = self.caches.last_pass.cidr_records.clone();
        cidrs.extend(
            nodes
                .iter()
                .flat_map(|(number, node)| ipcache::pod_cidrs(*number, node)),
        );
        self.policies.cidr_identities.add_to(&mut cidrs);
        ipcache::add_service_cidrs(&mut cidrs, self.served_cidrs());
        // Mark the load balancer addresses that this node announces as belonging to no host, so
        // that the datapath refuses packets to them unless they match a service port.
        cidrs.extend(self.announced_keys().map(|key| (key, ipcache::UNUSED)));

        // A router address appears only in tunnels, which a node without a number cannot use.
        let usable_nodes = nodes
            .into_iter()
            .filter(|(number, _)| *number != NodeNumber::UNUSABLE)
            .map(|(_, node)| node);
        (cidrs, self.policies.cidr_identities.routers(usable_nodes))
    }

    fn announced_keys(&self) -> impl Iterator<Item = CidrKey> {
        let served = self
            .serves()
            .then_some(&self.records.services)
            .into_iter()
            .flat_map(BTreeMap::values);
        let announced = served.flat_map(|service| &service.external.announced);
        announced.map(|address| cidr_key(IpPrefix::host(*address)))
    }

    /// Returns the keys of the `CIDRS` map that every incremental update checks for changes: the
    /// keys for `policy_cidrs`, service CIDRs, CIDR records, load balancer addresses and changed
    /// nodes.
    fn cidr_keys_to_compare<'a>(
        &'a self,
        policy_cidrs: impl Iterator<Item = &'a IpPrefix>,
        changed_nodes: &[NodeChange],
    ) -> BTreeSet<CidrKey> {
        let cidrs = policy_cidrs.chain(&self.records.service_cidrs);
        let mut keys: BTreeSet<CidrKey> = cidrs.copied().map(cidr_key).collect();
        keys.extend(self.caches.last_pass.cidr_records.keys().copied());
        keys.extend(self.announced_keys());
        keys.extend(
            changed_nodes
                .iter()
                .flat_map(NodeChange::versions)
                .flat_map(keys_of),
        );
        keys
    }

    /// Collects the desired and actual entries of the `CIDRS` and `ROUTERS` maps for an incremental
    /// update. Omits the nodes that have not changed and overlap no relevant CIDR. `old_cidrs`
    /// holds the CIDRs that policies referred to in the previous update, and `changed_announced` the
    /// load balancer addresses that nodes have started or stopped announcing.
    pub(super) fn compute_cidrs(
        &self,
        topology: &Topology,
        changed_nodes: &[NodeChange],
        old_cidrs: &BTreeSet<IpPrefix>,
        changed_announced: &BTreeSet<IpAddr>,
        actual: &MapContents,
        Difference {
            desired,
            actual: actual_to_compare,
        }: &mut Difference,
    ) {
        let new_cidrs: BTreeSet<IpPrefix> = self.policies.cidr_identities.ranges().collect();
        let mut keys = self.cidr_keys_to_compare(old_cidrs.union(&new_cidrs), changed_nodes);
        keys.extend(
            changed_announced
                .iter()
                .map(|address| cidr_key(IpPrefix::host(*address))),
        );

        let nodes_owning_keys = keys
            .iter()
            .filter_map(|key| topology.node_with(key.address.into()));
        // Recompute the entries of the nodes inside a CIDR that policies have started or stopped
        // using. A rule for that CIDR must also match each such node's pod gateway address, which
        // requires an entry in `ROUTERS`.
        let nodes_in_changed_ranges = old_cidrs
            .symmetric_difference(&new_cidrs)
            .flat_map(|range| topology.nodes_in(Range::prefix(*range)));
        let nodes: BTreeMap<_, _> = nodes_owning_keys
            .chain(nodes_in_changed_ranges)
            .map(|node| (&node.name, node))
            .collect();
        keys.extend(nodes.values().copied().flat_map(keys_of));
        (desired.cidrs, desired.routers) = self.cidrs_and_routers(nodes.into_values());

        // Estimate the peak number of entries during the update, in the `cidrs` map and in the
        // `ip_blocks` map, which holds the CIDRs of policy rules.
        let new_blocks = desired
            .ip_blocks
            .keys()
            .filter(|key| !actual.ip_blocks.contains_key(key))
            .count();
        let limits = &self.settings.limits;
        if actual.cidrs.len() + keys.len() <= limits.all_cidrs()
            && actual.ip_blocks.len() + new_blocks <= limits.cidrs
        {
            // The BPF maps cannot overflow, so only the recomputed entries need to be compared with
            // the current map contents.
            actual_to_compare.cidrs = keys
                .iter()
                .filter_map(|key| Some((*key, *actual.cidrs.get(key)?)))
                .collect();
            let hosts = keys
                .iter()
                .filter(|key| key.prefix_len == u128::BITS)
                .map(|key| key.address);
            actual_to_compare.routers = hosts
                .filter_map(|host| Some((host, *actual.routers.get(&host)?)))
                .collect();
        } else {
            // The BPF maps may overflow during this update. Compare all of their desired and
            // current entries, because the order of the writes depends on how much space is free.
            (desired.cidrs, desired.routers) = self.cidrs_and_routers(topology.nodes());
            actual_to_compare.cidrs.clone_from(&actual.cidrs);
            actual_to_compare.routers.clone_from(&actual.routers);
        }
    }
}

/// Returns the CIDR keys under which the BPF maps may hold entries for a node.
fn keys_of(node: &MeshNode) -> impl Iterator<Item = CidrKey> {
    node.pod_cidrs()
        .chain(node.routers().map(IpPrefix::host))
        .map(cidr_key)
}
