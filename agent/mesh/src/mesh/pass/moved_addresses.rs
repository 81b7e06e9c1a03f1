//! Finds the pods and services to recompute when a node or cluster IP changes, because their
//! addresses may now have a different owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{ClusterName, IpPrefix};

use super::{Changes, Difference, NodeChange};
use crate::address_ranges::{Range, Ranges};
use crate::mesh::changes::local_name;
use crate::nodes::topology::Topology;
use crate::records::Records;
use crate::{MapContents, Mesh, MeshNode};

/// Up to this many changed addresses are never a reason to recompute all BPF maps instead of
/// updating them incrementally. The number covers all pods of a full node, and larger clusters get
/// a higher limit.
const MIN_ADDRESS_LIMIT: usize = 512;

impl Mesh {
    /// Applies changed nodes and cluster IPs to `topology`, and returns the changed nodes. The
    /// nodes' map entries are added to `difference`, and the affected pod addresses and services are
    /// marked in `changes`.
    ///
    /// Returns `None` if a full recomputation is needed instead.
    pub(super) fn follow_topology(
        &mut self,
        topology: &mut Topology,
        changes: &mut Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<Vec<NodeChange>> {
        let mut nodes = Vec::new();
        let mut cidrs = self.changed_cluster_ips(changes);

        if !changes.nodes.is_empty() || !cidrs.is_empty() {
            // Fall back to recomputing all maps if a cluster publishes a security identity for a
            // whole CIDR, because the incremental update only handles single addresses.
            if self.caches.last_pass.has_cidr_records {
                return None;
            }

            nodes = self.update_topology(topology, changes, &cidrs);
            if !nodes.is_empty() {
                self.compute_nodes(&nodes, actual, difference)?;
                cidrs.extend(self.mark_node_changes(&nodes, changes));
            }

            self.mark_addresses_within(&cidrs, actual, changes)?;
            changes.moved.extend(cidrs);
        }

        if !changes.moved.is_empty() {
            self.add_services_with_moved_backends(changes);
        }
        Some(nodes)
    }

    /// Marks the pod addresses in `cidrs` for recomputation. Returns `None` if so many addresses are
    /// affected that a full recomputation is faster.
    fn mark_addresses_within(
        &self,
        cidrs: &BTreeSet<IpPrefix>,
        actual: &MapContents,
        changes: &mut Changes,
    ) -> Option<()> {
        let addresses_per_cluster = actual.ipcache.len() / (1 + self.records.peers.len());
        let limit = addresses_per_cluster.max(MIN_ADDRESS_LIMIT);
        if cidrs.len() > limit {
            return None;
        }

        // Pods that arrive together with their node are already marked as changed. Do not count
        // them against the size limit of an incremental update.
        let limit = limit + changes.addresses.len();
        for address in cidrs.iter().flat_map(|cidr| self.addresses_within(*cidr)) {
            changes.addresses.insert(address);
            changes.policies |= self.policies.has_address_rules();
            if changes.addresses.len() > limit {
                return None;
            }
        }
        Some(())
    }

    /// Applies the changed node records and `cluster_ips` to the cached topology, and returns the
    /// old and new version of each node that differs as a result.
    fn update_topology(
        &self,
        topology: &mut Topology,
        changes: &Changes,
        cluster_ips: &BTreeSet<IpPrefix>,
    ) -> Vec<NodeChange> {
        let mut old_nodes: BTreeMap<_, _> = changes
            .nodes
            .iter()
            .map(|name| (name.clone(), topology.shared_node(name).cloned()))
            .collect();
        let new_node_records = changes.nodes.iter().map(|name| {
            let records = self.records_of(&name.cluster);
            (
                name,
                records.and_then(|records| records.nodes().get(&name.node)),
            )
        });

        let is_updated_in_place = topology
            .replace_services(cluster_ips, self.service_addresses())
            .is_some()
            && topology
                .replace_nodes(&new_node_records.collect::<Vec<_>>())
                .is_some();
        if !is_updated_in_place {
            // An address conflict may affect other nodes too. Rebuild the topology and compare all
            // nodes.
            let old_topology = std::mem::replace(topology, self.topology_after(Some(topology)));
            for node in old_topology.nodes().chain(topology.nodes()) {
                old_nodes
                    .entry(node.name.clone())
                    .or_insert_with(|| old_topology.shared_node(&node.name).cloned());
            }
        }

        let changed_nodes = old_nodes
            .into_iter()
            .filter(|(name, before)| before.as_ref() != topology.shared_node(name));
        changed_nodes
            .map(|(name, before)| NodeChange {
                after: topology.shared_node(&name).cloned(),
                name,
                before,
            })
            .collect()
    }

    /// Returns the addresses in `cidr` for which any cluster publishes a security identity.
    fn addresses_within(&self, cidr: IpPrefix) -> impl Iterator<Item = IpAddr> {
        let peers = self
            .caches
            .block_users
            .within(Range::prefix(cidr))
            .into_iter();
        let clusters = peers
            .filter_map(|cluster| self.records_of(cluster))
            .chain([&self.records.own]);
        clusters.flat_map(move |records| records.addresses_within(cidr))
    }

    /// Returns the old and new cluster IPs of the services whose cluster IPs have changed.
    fn changed_cluster_ips(&self, changes: &Changes) -> BTreeSet<IpPrefix> {
        let mut cluster_ips = BTreeSet::new();
        for (name, old_service) in &changes.redefined {
            let old_addresses = old_service.as_ref().map(|service| &service.addresses);
            let new_addresses = self
                .records
                .services
                .get(name)
                .map(|service| &service.addresses);
            if old_addresses != new_addresses {
                let addresses = old_addresses.into_iter().chain(new_addresses).flatten();
                cluster_ips.extend(addresses.map(|address| IpPrefix::host(*address)));
            }
        }
        cluster_ips
    }

    /// Collects the old and new map entries of the changed nodes: their entries in `NODES`,
    /// `ENCRYPTED` and `ALIASED_NODES`, and the service entries that enable node ports at their addresses.
    ///
    /// Returns `None` if a full recomputation is needed, because a node has to take the room of
    /// another, or the CIDRs that are blocked for unencrypted traffic may change.
    fn compute_nodes(
        &mut self,
        nodes: &[NodeChange],
        actual: &MapContents,
        Difference {
            desired,
            actual: old_entries,
        }: &mut Difference,
    ) -> Option<()> {
        let old_nodes = || nodes.iter().filter_map(|change| change.before.as_deref());
        let new_nodes = || nodes.iter().filter_map(|change| change.after.as_deref());
        let may_change_blocked_cidrs = new_nodes().any(|node| self.changes_guards(node));
        if may_change_blocked_cidrs {
            return None;
        }

        old_entries
            .encrypted
            .extend(self.encrypted_entries(old_nodes()));
        old_entries
            .aliased_nodes
            .extend(self.aliased_node_entries(old_nodes()));
        old_entries.nodes.extend(
            self.with_numbers(old_nodes())
                .map(|(number, node)| (number, self.node_entry(node))),
        );

        self.number_changed_nodes(nodes)?;
        desired.nodes.extend(
            self.with_numbers(new_nodes())
                .map(|(number, node)| (number, self.node_entry(node))),
        );
        desired
            .encrypted
            .extend(self.encrypted_entries(new_nodes()));
        desired
            .aliased_nodes
            .extend(self.aliased_node_entries(new_nodes()));

        // Free the `NODES` map indexes of removed nodes last, so that a node added in the same
        // update does not get one of them.
        for removed_node in nodes.iter().filter(|change| change.after.is_none()) {
            self.numbers.release(&removed_node.name);
        }

        // The service map enables node ports only at the addresses of the local cluster's nodes, so
        // changes to the nodes of other clusters do not affect those entries.
        let has_local_change = nodes
            .iter()
            .any(|change| change.name.cluster == self.local.cluster);
        if has_local_change {
            desired.services = self.node_marks(new_nodes(), &actual.services);
            old_entries.services = self.node_marks(old_nodes(), &actual.services);
        }
        Some(())
    }

    /// Gives each new node an index in the `NODES` map, if its entries fit. Returns `None` if a node
    /// that has priority does not fit.
    fn number_changed_nodes(&mut self, nodes: &[NodeChange]) -> Option<()> {
        let limits = self.settings.limits;
        let quota = &mut self.caches.last_pass.node_quota;

        // A node that was refused earlier may fit now, or may be gone.
        let cidr_count =
            |node: &Option<Arc<MeshNode>>| node.as_ref().map(|node| node.pod_cidrs().count());
        let frees_entries =
            |change: &NodeChange| cidr_count(&change.after) < cidr_count(&change.before);
        self.has_old_problems |= quota.has_refused() && nodes.iter().any(frees_entries);

        for node in nodes.iter().filter_map(|change| change.before.as_deref()) {
            if self.numbers.get(&node.name).is_some() {
                quota.release(node);
            }
        }

        // The local cluster's nodes get their indexes first, as in a full recomputation.
        let is_local = |node: &MeshNode| node.name.cluster == self.local.cluster;
        let (local_nodes, peer_nodes): (Vec<_>, Vec<_>) = nodes
            .iter()
            .filter_map(|change| change.after.as_deref())
            .partition(|node| is_local(node));
        for node in local_nodes.into_iter().chain(peer_nodes) {
            if quota.reserve(node, &limits) {
                self.numbers.add(node, limits.nodes)?;
            } else if is_local(node) || self.numbers.get(&node.name).is_some() {
                return None;
            }
        }

        self.caches.last_pass.node_problems = quota.problems(&limits);
        Some(())
    }

    /// Marks the addresses, policy rules and services that depend on the changed nodes for
    /// recomputation. Returns the node IPs and pod CIDRs of these nodes, and their pods' addresses.
    fn mark_node_changes(&self, nodes: &[NodeChange], changes: &mut Changes) -> BTreeSet<IpPrefix> {
        let mut node_ips_by_cluster: BTreeMap<&ClusterName, BTreeSet<IpAddr>> = BTreeMap::new();
        let mut cidrs: BTreeSet<IpPrefix> = BTreeSet::new();
        for node in nodes.iter().flat_map(NodeChange::versions) {
            node_ips_by_cluster
                .entry(&node.name.cluster)
                .or_default()
                .extend(node.underlay_addresses());
            changes
                .addresses
                .extend(node.underlay_addresses().chain(node.overlay_addresses()));
            cidrs.extend(node.pod_cidrs());
            cidrs.extend(node.underlay_addresses().map(IpPrefix::host));
        }

        // A pod's IP may lie outside its node's pod CIDRs. Add such IPs individually, so that the
        // map entries of all pods on the changed nodes are recomputed.
        let node_ranges = ranges_of(&cidrs);
        for (cluster, node_ips) in node_ips_by_cluster {
            let pods = self.records_of(cluster).into_iter().flat_map(Records::ips);
            let pods =
                pods.filter(|(_, owner)| owner.host.is_some_and(|host| node_ips.contains(&host)));
            cidrs.extend(
                pods.map(|(ip, _)| ip.covered())
                    .filter(|pod| !node_ranges.contains(pod.network())),
            );
        }

        // Services may not use certain ports on a node's IP. So if any service uses an address of a
        // changed node, its allowed ports may have changed, and all services are recomputed.
        let ranges = ranges_of(&cidrs);
        changes.all_services |= self
            .caches
            .services_in_maps
            .addresses()
            .any(|address| ranges.contains(address));

        let has_host_entries =
            self.policies.are_for_nodes() || !self.hosts.node_addresses.is_empty();
        changes.policies |= has_host_entries || self.policies.has_address_rules();
        cidrs
    }

    fn add_services_with_moved_backends(&self, changes: &mut Changes) {
        let moved_ranges = ranges_of(&changes.moved);
        let local_services = self.records.services.iter();
        let local_services = local_services.filter(|(_, service)| {
            service
                .all_backends()
                .any(|(ip, _)| moved_ranges.contains(*ip))
        });
        let remote_services = self
            .records
            .peers
            .values()
            .flat_map(|peer| peer.records.services_with_backends_in(&moved_ranges));

        changes
            .services
            .extend(local_services.map(|(name, _)| name.clone()));
        for shared_name in remote_services {
            let name = local_name(&self.records.services, shared_name);
            changes.policies |= self.policies.refer_to(name);
            changes.services.insert(name.clone());
        }
    }
}

fn ranges_of(cidrs: &BTreeSet<IpPrefix>) -> Ranges<()> {
    // Collecting into `Ranges` drops any CIDR that overlaps an earlier one. All addresses remain
    // covered, because a CIDR sorts before the smaller CIDRs that it contains.
    cidrs.iter().copied().map(Range::prefix).collect()
}
