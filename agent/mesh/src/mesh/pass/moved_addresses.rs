//! Finds the pods and services that a changed node or cluster IP affects: their addresses may have another owner now.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::NodeNumber;
use landbridge_kvstore_schema::{ClusterName, IpPrefix};

use super::{Changes, Difference};
use crate::address_ranges::{Range, Ranges};
use crate::node_numbers::NodeNumbers;
use crate::topology::{MeshNode, NodeRef, Topology};
use crate::{MapContents, Mesh};

/// A pass always follows this many addresses one by one: those of a full node.
const MIN_ADDRESS_LIMIT: usize = 512;

impl Mesh {
    /// Returns the present topology, and adds all that depends on its changes to `changes` and `difference`.
    ///
    /// Returns `None` if everything has to be computed.
    pub(super) fn follow_topology(
        &mut self,
        changes: &mut Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<Topology> {
        let mut topology = self.last_topology.take()?;
        let cluster_ips = self.changed_cluster_ips(changes);
        if changes.nodes || !cluster_ips.is_empty() {
            if self.last_pass.has_cidr_records {
                return None;
            }
            let mut cidrs = cluster_ips;
            if changes.nodes || topology.depends_on_services_in(&ranges_of(&cidrs)) {
                let before = std::mem::replace(&mut topology, self.topology());
                if before.nodes() != topology.nodes() {
                    cidrs.extend(self.follow_nodes([&before, &topology], changes, actual, difference));
                }
            } else {
                topology.set_services(self.service_addresses());
            }
            // Each CIDR is looked up in all clusters. For many, one pass over all records is faster.
            let limit = (actual.ipcache.len() / (1 + self.peers.len())).max(MIN_ADDRESS_LIMIT);
            if cidrs.len() > limit {
                return None;
            }
            let with_records = self
                .clusters()
                .flat_map(|(_, records)| cidrs.iter().flat_map(|cidr| records.addresses_within(*cidr)));
            let with_records: Vec<IpAddr> = with_records.collect();
            if with_records.len() > limit {
                return None;
            }
            // Rules may name these pods by address.
            changes.policies |= !with_records.is_empty();
            changes.addresses.extend(with_records);
            changes.moved.extend(cidrs);
        }
        if !changes.moved.is_empty() {
            self.add_services_with_moved_backends(changes);
        }
        Some(topology)
    }

    /// The cluster IPs that services have got or lost.
    fn changed_cluster_ips(&self, changes: &Changes) -> BTreeSet<IpPrefix> {
        let services =
            changes.redefined.iter().map(|(name, before)| [before.as_ref(), self.services.get(name)]);
        let addresses = services.map(|both| both.map(|service| service.map(|service| &service.addresses)));
        let addresses = addresses.filter(|[before, after]| before != after).flatten().flatten().flatten();
        addresses.map(|address| IpPrefix::host(*address)).collect()
    }

    /// Computes the nodes. Returns the addresses and pod CIDRs of those that have changed.
    fn follow_nodes(
        &mut self,
        [before, after]: [&Topology; 2],
        changes: &mut Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> BTreeSet<IpPrefix> {
        let old = with_numbers(before, &self.numbers);
        (difference.desired.nodes, difference.actual.nodes) =
            (self.number_nodes(after), actual.nodes.clone());
        difference.desired.services = self.node_marks(after, &actual.services);
        difference.actual.services = self.node_marks(before, &actual.services);
        let new = with_numbers(after, &self.numbers);
        let changed = [(&old, &new), (&new, &old)].into_iter().flat_map(|(one, other)| {
            one.iter().filter(|(name, node)| other.get(*name) != Some(node)).map(|(_, (node, _))| *node)
        });
        let mut hosts: BTreeMap<&ClusterName, BTreeSet<IpAddr>> = BTreeMap::new();
        let mut cidrs: BTreeSet<IpPrefix> = BTreeSet::new();
        for node in changed {
            hosts.entry(&node.name.cluster).or_default().extend(node.underlay_addresses());
            changes.addresses.extend(node.underlay_addresses().chain(node.overlay_addresses()));
            cidrs.extend(&node.pod_cidrs);
            cidrs.extend(node.underlay_addresses().map(IpPrefix::host));
        }
        // Pods may have addresses outside of the pod CIDRs of their node.
        for (cluster, records) in self.clusters() {
            let Some(hosts) = hosts.get(cluster) else { continue };
            let pods = records.ips().iter();
            let pods = pods.filter(|(_, owner)| owner.host.is_some_and(|host| hosts.contains(&host)));
            cidrs.extend(pods.map(|(ip, _)| ip.covered()));
        }
        // A service at the address of a changed node may get or lose reserved ports.
        let ranges = ranges_of(&cidrs);
        changes.all_services |= self.services_in_maps.addresses().any(|address| ranges.contains(address));
        changes.policies = true;
        cidrs
    }

    fn add_services_with_moved_backends(&self, changes: &mut Changes) {
        let moved = ranges_of(&changes.moved);
        let local = self.services.iter();
        let local = local.filter(|(_, service)| service.all_backends().any(|(ip, _)| moved.contains(*ip)));
        let remote = self.peers.values().flat_map(|peer| peer.records.services_with_backends_in(&moved));
        changes.services.extend(local.map(|(name, _)| name.clone()));
        for name in remote {
            changes.policies |= self.policies.refer_to(name);
            changes.services.insert(name.clone());
        }
    }
}

fn with_numbers<'a>(
    topology: &'a Topology,
    numbers: &NodeNumbers,
) -> BTreeMap<&'a NodeRef, (&'a MeshNode, Option<NodeNumber>)> {
    topology.nodes().iter().map(|node| (&node.name, (node, numbers.get(&node.name)))).collect()
}

fn ranges_of(cidrs: &BTreeSet<IpPrefix>) -> Ranges<()> {
    // A CIDR is sorted before those within it.
    cidrs.iter().copied().map(Range::prefix).collect()
}
