//! Finds the pods and services that a changed node or cluster IP affects: their addresses may have another owner now.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{ClusterName, IpPrefix};

use super::{Changes, Difference, NodeChange};
use crate::address_ranges::{Range, Ranges};
use crate::nodes::topology::Topology;
use crate::records::Records;
use crate::{MapContents, Mesh};

/// A pass always follows this many addresses one by one: those of a full node.
const MIN_ADDRESS_LIMIT: usize = 512;

impl Mesh {
    /// Returns the present topology and the changed nodes, and adds all that depends on them to `changes` and `difference`.
    ///
    /// Returns `None` if everything has to be computed.
    pub(super) fn follow_topology(
        &mut self,
        changes: &mut Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<(Topology, Vec<NodeChange>)> {
        let (mut topology, mut nodes) = (self.last_topology.take()?, Vec::new());
        let mut cidrs = self.changed_cluster_ips(changes);
        if !changes.nodes.is_empty() || !cidrs.is_empty() {
            if self.last_pass.has_cidr_records {
                return None;
            }
            nodes = self.update_topology(&mut topology, changes, &cidrs);
            if !nodes.is_empty() {
                self.compute_nodes(&nodes, actual, difference)?;
                cidrs.extend(self.follow_nodes(&nodes, changes));
            }
            // For many addresses, one pass over all records is faster.
            let limit = (actual.ipcache.len() / (1 + self.peers.len())).max(MIN_ADDRESS_LIMIT);
            if cidrs.len() > limit {
                return None;
            }
            // Pods that arrive together with their node are in there already, and do not count.
            let limit = limit + changes.addresses.len();
            for address in cidrs.iter().flat_map(|cidr| self.addresses_within(*cidr)) {
                changes.addresses.insert(address);
                // Rules may name these pods by address.
                changes.policies = true;
                if changes.addresses.len() > limit {
                    return None;
                }
            }
            changes.moved.extend(cidrs);
        }
        if !changes.moved.is_empty() {
            self.add_services_with_moved_backends(changes);
        }
        Some((topology, nodes))
    }

    /// Brings the topology of the last pass up to date, and returns the nodes that have changed.
    fn update_topology(
        &self,
        topology: &mut Topology,
        changes: &Changes,
        cluster_ips: &BTreeSet<IpPrefix>,
    ) -> Vec<NodeChange> {
        let mut before: BTreeMap<_, _> = changes
            .nodes
            .iter()
            .map(|name| (name.clone(), topology.node(name).cloned()))
            .collect();
        let records = changes.nodes.iter().map(|name| {
            let records = self.records_of(&name.cluster);
            (
                name,
                records.and_then(|records| records.id().zip(records.nodes().get(&name.node))),
            )
        });
        let updated = topology.replace_services(cluster_ips, self.service_addresses());
        if updated
            .and_then(|()| topology.replace_nodes(&records.collect::<Vec<_>>()))
            .is_none()
        {
            let old = std::mem::replace(topology, self.topology());
            for node in old.nodes().chain(topology.nodes()) {
                before
                    .entry(node.name.clone())
                    .or_insert_with(|| old.node(&node.name).cloned());
            }
        }
        let changed = before
            .into_iter()
            .filter(|(name, before)| before.as_ref() != topology.node(name));
        changed
            .map(|(name, before)| NodeChange {
                after: topology.node(&name).cloned(),
                name,
                before,
            })
            .collect()
    }

    /// The addresses in `cidr` that have a record in any cluster.
    fn addresses_within(&self, cidr: IpPrefix) -> impl Iterator<Item = IpAddr> {
        let peers = self.block_users.within(Range::prefix(cidr)).into_iter();
        let clusters = peers
            .filter_map(|cluster| self.records_of(cluster))
            .chain([&self.own]);
        clusters.flat_map(move |records| records.addresses_within(cidr))
    }

    /// The cluster IPs that services have got or lost.
    fn changed_cluster_ips(&self, changes: &Changes) -> BTreeSet<IpPrefix> {
        let services = changes
            .redefined
            .iter()
            .map(|(name, before)| [before.as_ref(), self.services.get(name)]);
        let addresses =
            services.map(|both| both.map(|service| service.map(|service| &service.addresses)));
        let addresses = addresses
            .filter(|[before, after]| before != after)
            .flatten()
            .flatten()
            .flatten();
        addresses.map(|address| IpPrefix::host(*address)).collect()
    }

    /// Computes numbers and marks of the changed nodes. Returns `None` if numbers are scarce, or guards may change.
    fn compute_nodes(
        &mut self,
        nodes: &[NodeChange],
        actual: &MapContents,
        Difference {
            desired,
            actual: part,
        }: &mut Difference,
    ) -> Option<()> {
        if !self.last_pass.node_problems.is_empty() {
            return None;
        }
        let before = || nodes.iter().filter_map(|change| change.before.as_ref());
        let after = || nodes.iter().filter_map(|change| change.after.as_ref());
        if after().any(|node| self.changes_guards(node)) {
            return None;
        }
        part.encrypted.extend(self.encrypted_entries(before()));
        part.nodes.extend(
            self.with_numbers(before())
                .map(|(number, node)| (number, self.node_entry(node))),
        );
        // As in a computation of everything, the nodes of this cluster come first.
        let (local, others): (Vec<_>, Vec<_>) =
            after().partition(|node| node.name.cluster == self.local.cluster);
        for node in local.into_iter().chain(others) {
            desired
                .nodes
                .insert(self.numbers.add(node)?, self.node_entry(node));
        }
        desired.encrypted.extend(self.encrypted_entries(after()));
        for gone in nodes.iter().filter(|change| change.after.is_none()) {
            self.numbers.release(&gone.name);
        }
        if nodes
            .iter()
            .any(|change| change.name.cluster == self.local.cluster)
        {
            desired.services = self.node_marks(after(), &actual.services);
            part.services = self.node_marks(before(), &actual.services);
        }
        Some(())
    }

    /// Returns the addresses and pod CIDRs of the changed nodes and of their pods.
    fn follow_nodes(&self, nodes: &[NodeChange], changes: &mut Changes) -> BTreeSet<IpPrefix> {
        let mut hosts: BTreeMap<&ClusterName, BTreeSet<IpAddr>> = BTreeMap::new();
        let mut cidrs: BTreeSet<IpPrefix> = BTreeSet::new();
        for node in nodes.iter().flat_map(NodeChange::versions) {
            hosts
                .entry(&node.name.cluster)
                .or_default()
                .extend(node.underlay_addresses());
            changes
                .addresses
                .extend(node.underlay_addresses().chain(node.overlay_addresses()));
            cidrs.extend(&node.pod_cidrs);
            cidrs.extend(node.underlay_addresses().map(IpPrefix::host));
        }
        // Pods may have addresses outside of the pod CIDRs of their node.
        let covered = ranges_of(&cidrs);
        for (cluster, hosts) in hosts {
            let pods = self.records_of(cluster).into_iter().flat_map(Records::ips);
            let pods =
                pods.filter(|(_, owner)| owner.host.is_some_and(|host| hosts.contains(&host)));
            cidrs.extend(
                pods.map(|(ip, _)| ip.covered())
                    .filter(|pod| !covered.contains(pod.network())),
            );
        }
        // A service at the address of a changed node may get or lose reserved ports.
        let ranges = ranges_of(&cidrs);
        changes.all_services |= self
            .services_in_maps
            .addresses()
            .any(|address| ranges.contains(address));
        changes.policies = true;
        cidrs
    }

    fn add_services_with_moved_backends(&self, changes: &mut Changes) {
        let moved = ranges_of(&changes.moved);
        let local = self.services.iter();
        let local =
            local.filter(|(_, service)| service.all_backends().any(|(ip, _)| moved.contains(*ip)));
        let remote = self
            .peers
            .values()
            .flat_map(|peer| peer.records.services_with_backends_in(&moved));
        changes.services.extend(local.map(|(name, _)| name.clone()));
        for name in remote {
            changes.policies |= self.policies.refer_to(name);
            changes
                .services
                .insert(crate::mesh::changes::local_name(&self.services, name).clone());
        }
    }
}

fn ranges_of(cidrs: &BTreeSet<IpPrefix>) -> Ranges<()> {
    // A CIDR is sorted before those within it.
    cidrs.iter().copied().map(Range::prefix).collect()
}
