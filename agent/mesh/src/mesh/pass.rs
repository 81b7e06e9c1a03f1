//! Implements a *pass*: one computation of the BPF map entries that recent
//! [changes](super::changes) affect.
//!
//! ```text
//! nodes ─┬─► endpoints, policies and CIDRs ─► addresses ─┬─► desired part ─┐
//!        └─► services ───────────────────────────────────┘                 ├─► writes
//!                                          the same part of the maps ──────┘
//! ```
//!
//! An incremental pass has the same result as [`Mesh::desired`], with three exceptions:
//!
//! - The reported problems may be outdated.
//! - The rule for a named port may outlive the last pod of its identity, until the identity is
//!   deleted or other ports in its cluster change.
//! - While the maps are full, it depends on the order of events which nodes and addresses are left out.

mod cidrs;
mod moved_addresses;
mod parts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_maps::{Address, CidrKey, Endpoint, IpcacheEntry};
use landbridge_kvstore_schema::{
    ClusterName, HostPort, IpOrPrefix, IpPrefix, LocalService, NamespacedName,
};

use super::{Changes, Mesh};
use crate::nodes::address_quotas::{AddressQuotas, Admission, Applicant};
use crate::nodes::ipcache;
use crate::nodes::node_quota::NodeQuota;
use crate::nodes::topology::Topology;
use crate::services::node_ports::node_port_keys;
use crate::services::{ChangedFrontends, node_ports_of};
use crate::{MapContents, MapWrite, MeshNode, NodeRef, Problem};

/// The result of one computation of the map contents by [`Mesh::pass`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pass {
    /// The writes that bring the BPF maps to their desired contents, in the order to apply them.
    pub writes: Vec<MapWrite>,
    pub scope: PassScope,
    /// The remote nodes that were added, modified or removed since the previous BPF map update.
    /// Only incremental updates fill this list.
    pub nodes: Vec<NodeChange>,
}

/// The state of a remote node before and after a BPF map update. Either state is `None` if the
/// agent did not know or ignored the node at that point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeChange {
    pub name: NodeRef,
    pub before: Option<Arc<MeshNode>>,
    pub after: Option<Arc<MeshNode>>,
}

impl NodeChange {
    /// Returns the old and the new version of a changed node, skipping a version that is absent.
    pub fn versions(&self) -> impl Iterator<Item = &MeshNode> {
        self.before.iter().chain(&self.after).map(Arc::as_ref)
    }
}

/// Describes how much of the BPF maps an update has recomputed, from individual entries to
/// everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassScope {
    /// Only individual addresses and services were recomputed. Nodes, endpoints, health checks and
    /// announced addresses are unchanged.
    Entries,
    /// The update recomputed the BPF map entries for some nodes, for network policies or for all
    /// services, but did not recompute the entries for every IP address.
    Parts,
    Everything,
}

/// Intermediate results of the previous BPF map computation, cached so that an incremental update
/// does not have to compute them again.
#[derive(Clone, Debug, Default)]
pub(super) struct LastPass {
    /// The ipcache entries of the IP records that cover a CIDR. See [`ipcache::Ipcache::cidrs`].
    cidr_records: BTreeMap<CidrKey, IpcacheEntry>,
    /// Whether any cluster has published an IP record for a whole CIDR instead of a single address.
    /// See [`ipcache::Ipcache::has_cidr_records`].
    has_cidr_records: bool,
    address_quotas: AddressQuotas,
    node_quota: NodeQuota,
    /// The host ports of this node's pods, as returned by [`Mesh::host_ports`].
    host_ports: Vec<(IpAddr, NamespacedName, HostPort)>,
    node_problems: Vec<Problem>,
    endpoint_problems: Vec<Problem>,
    address_problems: Vec<Problem>,
    service_problems: Vec<Problem>,
}

/// The desired and the actual state of the map entries that an incremental update compares.
#[derive(Default)]
struct Difference {
    desired: MapContents,
    actual: MapContents,
}

/// The ipcache entry for an IP record, and the cluster that publishes the record.
#[derive(Clone, Copy)]
struct RecordEntry<'a> {
    cluster: &'a ClusterName,
    entry: IpcacheEntry,
}

/// An address that needs an ipcache entry and has none yet.
struct NewEntry {
    address: IpAddr,
    /// The cluster that publishes the address, if the entry may be left out of a full map.
    optional_in: Option<ClusterName>,
}

impl Mesh {
    /// Computes the complete desired contents of the BPF maps. The result is empty until the store
    /// has been read completely for the first time.
    ///
    /// The method takes `&mut self` because it assigns numeric IDs to new nodes, rule sets and CIDRs.
    pub fn desired(&mut self) -> MapContents {
        if !self.records.was_complete {
            return MapContents::default();
        }

        self.changes = Some(Changes::default());
        self.has_old_problems = false;
        self.policies.clear_caches();
        self.interest.clear_caches();

        let topology = self
            .caches
            .next_topology
            .take()
            .unwrap_or_else(|| self.topology());
        let nodes = self.number_nodes(&topology);
        let encrypted = self.all_encrypted(&topology);
        let aliased_nodes = self.aliased_node_entries(topology.nodes()).collect();
        let (endpoints, rule_maps) = self.endpoints_and_policy(&topology);
        let ipcache = self.all_addresses(&topology, &endpoints);
        let (cidrs, routers) = self.cidrs_and_routers(self.other_nodes(&topology));
        let (services, sources) = self.all_services(&topology);
        self.caches.last_topology = Some(topology);

        MapContents {
            ipcache,
            cidrs,
            ip_blocks: rule_maps.ip_blocks,
            routers,
            nodes,
            encrypted,
            aliases: self.alias_entries(),
            aliased_nodes,
            exemptions: self.hosts.exemptions.clone(),
            node_addresses: self.hosts.node_addresses.clone(),
            endpoints,
            policy: rule_maps.policy,
            sources,
            services,
        }
    }

    /// Computes the writes that bring the BPF maps from `actual` to their desired contents.
    ///
    /// `actual` must be the result of the writes from the last call. If any of those writes failed,
    /// call [`Mesh::recompute`] first.
    pub fn pass(&mut self, actual: &MapContents) -> Pass {
        self.partial_pass(actual).unwrap_or_else(|| {
            let writes =
                self.desired()
                    .writes_within(actual, self.records.complete, &self.settings.limits);
            Pass {
                writes,
                scope: PassScope::Everything,
                nodes: Vec::new(),
            }
        })
    }

    /// Returns how much of [`MapLimits::nodes`](crate::MapLimits::nodes) the other nodes use.
    pub const fn pod_cidr_count(&self) -> usize {
        self.caches.last_pass.node_quota.pod_cidr_count()
    }

    /// Returns a predicate for addresses without an ipcache entry. It is true if the lack of the
    /// entry shows that no pod or node has the address.
    pub fn is_tracked(&self) -> impl Fn(IpAddr) -> bool {
        let topology = self.current_topology();
        let quotas = &self.caches.last_pass.address_quotas;

        move |ip| {
            topology.node_with(ip).is_some()
                && !quotas.is_left_out(ip)
                && self.would_know_pod_at(topology, ip)
        }
    }

    /// Whether `address` has no ipcache entry because that map is full.
    pub(super) fn is_left_out(&self, address: IpAddr) -> bool {
        self.caches.last_pass.address_quotas.is_left_out(address)
    }

    /// Whether another node has no entry in the `NODES` map because that map is full.
    pub(super) fn is_refused(&self, node: &NodeRef) -> bool {
        self.caches.last_pass.node_quota.has_refused() && self.numbers.get(node).is_none()
    }

    /// Returns the problems that were found while computing the map contents.
    pub(super) fn problems_of_maps(&self) -> impl Iterator<Item = &Problem> {
        let LastPass {
            node_problems,
            endpoint_problems,
            address_problems,
            service_problems,
            ..
        } = &self.caches.last_pass;
        let topology_problems = self
            .caches
            .last_topology
            .iter()
            .flat_map(Topology::problems);
        let problems = node_problems
            .iter()
            .chain(endpoint_problems)
            .chain(topology_problems);
        problems.chain(address_problems).chain(service_problems)
    }

    /// Performs an incremental update: collects the desired and actual values of only those map
    /// entries whose inputs have changed, and returns the writes that make them equal. Returns
    /// `None` if everything has to be recomputed.
    fn partial_pass(&mut self, actual: &MapContents) -> Option<Pass> {
        if !self.records.complete {
            return None;
        }

        let changes = std::mem::take(self.changes.as_mut()?);
        let mut topology = self.caches.last_topology.take()?;
        let pass = self.follow_changes(&mut topology, changes, actual);

        // Even a full pass needs the topology, to reuse its nodes.
        self.caches.last_topology = Some(topology);
        pass
    }

    /// Computes the [partial pass](Self::partial_pass) for `changes`, and updates `topology`.
    fn follow_changes(
        &mut self,
        topology: &mut Topology,
        mut changes: Changes,
        actual: &MapContents,
    ) -> Option<Pass> {
        let mut difference = Difference::default();

        // Apply node changes first, because all other BPF map entries depend on the nodes. Each
        // step collects the desired and actual values of its entries in `difference`, and may mark
        // further entries as outdated in `changes` for the later steps.
        let nodes = self.follow_topology(topology, &mut changes, actual, &mut difference)?;

        if changes.policies || !nodes.is_empty() || !changes.announced.is_empty() {
            let cidrs_before = self.policies.cidr_identities.ranges().collect();
            if changes.policies {
                self.compute_policies(topology, &mut changes, actual, &mut difference);
            }
            self.compute_cidrs(
                topology,
                &nodes,
                &cidrs_before,
                &changes.announced,
                actual,
                &mut difference,
            );
        }
        if !changes.policies {
            self.compute_edited_rules(&changes, actual, &mut difference);
        }
        self.compute_addresses(topology, &changes, actual, &mut difference)?;

        self.compute_services(topology, &mut changes, actual, &mut difference);

        // An incremental update cannot tell whether previously reported address conflicts or port
        // mismatches have been resolved. If there are any, note that the list of problems may be
        // outdated.
        let may_be_solved = |problem: &Problem| {
            matches!(
                problem,
                Problem::AddressClaims { .. } | Problem::OtherPorts { .. }
            )
        };
        self.has_old_problems = self.has_old_problems || self.problems_of_maps().any(may_be_solved);

        // The store has been read completely, so stale map entries can be deleted.
        let deletions = true;
        Some(Pass {
            writes: difference.desired.writes_within(
                &difference.actual,
                deletions,
                &self.settings.limits,
            ),
            scope: self.scope_of(&changes, &nodes),
            nodes,
        })
    }

    /// Returns whether the pending changes affect only the BPF map entries of individual addresses
    /// and services, or larger parts of the maps.
    fn scope_of(&self, changes: &Changes, nodes: &[NodeChange]) -> PassScope {
        let mut services = changes
            .services
            .iter()
            .filter_map(|name| self.records.services.get(name));

        // A node can change without its record, if a service takes or frees one of its addresses.
        let has_parts = !changes.nodes.is_empty()
            || !nodes.is_empty()
            || changes.policies
            || changes.all_services
            || changes.local_health
            || changes.bgp
            || !changes.announced.is_empty()
            || services.any(depends_on_local_backends)
            || changes
                .services
                .iter()
                .any(|name| self.is_behind_announced_gateway(name));
        if has_parts {
            PassScope::Parts
        } else {
            PassScope::Entries
        }
    }

    /// Collects the desired and actual BPF map entries of the changed services in `difference`, for
    /// later comparison. If those services cannot be updated in isolation, recomputes all services
    /// and sets `changes.all_services`.
    fn compute_services(
        &mut self,
        topology: &Topology,
        changes: &mut Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) {
        if !changes.all_services
            && self
                .compute_changed_services(topology, changes, actual, difference)
                .is_some()
        {
            return;
        }

        changes.all_services = true;
        (difference.desired.services, difference.desired.sources) = self.all_services(topology);
        difference.actual.services.clone_from(&actual.services);
        difference.actual.sources.clone_from(&actual.sources);
    }

    /// Recomputes the BPF map entries for endpoints, policy rules and the host firewall, and
    /// collects them for comparison with the current entries. Marks the affected ipcache entries
    /// and host ports as outdated in `changes`.
    fn compute_policies(
        &mut self,
        topology: &Topology,
        changes: &mut Changes,
        actual: &MapContents,
        Difference {
            desired,
            actual: actual_part,
        }: &mut Difference,
    ) {
        let (endpoints, rule_maps) = self.endpoints_and_policy(topology);
        desired.endpoints = endpoints;
        desired.policy = rule_maps.policy;
        desired.ip_blocks = rule_maps.ip_blocks;
        actual_part.endpoints.clone_from(&actual.endpoints);
        actual_part.policy.clone_from(&actual.policy);
        actual_part.ip_blocks.clone_from(&actual.ip_blocks);

        // Compare every desired entry of the host firewall's BPF maps with the actual entries.
        desired.exemptions.clone_from(&self.hosts.exemptions);
        actual_part.exemptions.clone_from(&actual.exemptions);
        desired
            .node_addresses
            .clone_from(&self.hosts.node_addresses);
        actual_part
            .node_addresses
            .clone_from(&actual.node_addresses);

        // Schedule an ipcache update for each local pod whose entry is missing or outdated.
        let local_pods = desired
            .endpoints
            .iter()
            .filter(|(address, _)| **address != Endpoint::HOST_KEY);
        let changed_endpoints = local_pods.filter(|(address, pod)| {
            actual.ipcache.get(address) != Some(&ipcache::local_entry(pod))
        });
        changes
            .addresses
            .extend(changed_endpoints.map(|(address, _)| IpAddr::from(*address)));

        // Host ports share a map with services, so they are recomputed together.
        changes.all_services |= self.host_ports() != self.caches.last_pass.host_ports;
    }

    /// Adds the desired and actual values of the rules that were edited in place to `difference`.
    fn compute_edited_rules(
        &self,
        changes: &Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) {
        if changes.rules.keys.is_empty() {
            return;
        }

        for key in &changes.rules.keys {
            let desired_entry = self.policies.entry(key);
            let actual_entry = actual.policy.get(key);
            difference
                .desired
                .policy
                .extend(desired_entry.map(|entry| (*key, entry)));
            difference
                .actual
                .policy
                .extend(actual_entry.map(|entry| (*key, *entry)));
        }

        // The order of the writes depends on which rule sets are in use.
        difference.desired.endpoints.clone_from(&actual.endpoints);
        difference.actual.endpoints.clone_from(&actual.endpoints);
    }

    /// Adds the desired and actual ipcache entries of the changed addresses to `difference`. A local
    /// pod takes precedence over a node address, and a node address over an IP record.
    ///
    /// Returns `None` if the map has to be divided among the clusters again.
    fn compute_addresses(
        &mut self,
        topology: &Topology,
        changes: &Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<()> {
        let endpoints: &BTreeMap<Address, Endpoint> = if changes.policies {
            &difference.desired.endpoints
        } else {
            &actual.endpoints
        };
        let ipcache = self.ipcache(topology);
        let mut new_entries = Vec::new();
        let mut has_conflicts = false;

        for ip in &changes.addresses {
            let address = Address::from(*ip);
            let (record, has_claims) = self.entry_of_records(topology, *ip);

            // Only a full recomputation reports address conflicts. If this address has a conflict,
            // note that the list of reported problems is out of date.
            let conflicts_with_local_pod = record.is_some() && endpoints.contains_key(&address);
            has_conflicts |= has_claims || conflicts_with_local_pod;

            let node_entry = ipcache.entry_of_node(*ip, &self.observed.node_addresses);
            let own_entry = endpoints
                .get(&address)
                .map(ipcache::local_entry)
                .or(node_entry);
            let entry = own_entry.or(record.map(|record| record.entry));
            let actual_entry = actual.ipcache.get(&address);

            if entry.is_some() && actual_entry.is_none() {
                let optional_record = record.filter(|record| {
                    own_entry.is_none() && ipcache.is_optional(record.cluster, *ip, record.entry)
                });
                new_entries.push(NewEntry {
                    address: *ip,
                    optional_in: optional_record.map(|record| record.cluster.clone()),
                });
            }

            difference
                .desired
                .ipcache
                .extend(entry.map(|entry| (address, entry)));
            difference
                .actual
                .ipcache
                .extend(actual_entry.map(|entry| (address, *entry)));
        }

        self.has_old_problems |= has_conflicts;
        self.admit_addresses(changes, &new_entries, actual, difference)
    }

    /// Removes the `new_entries` for which the ipcache has no space from `difference`. Returns `None`
    /// if the map has to be divided among the clusters again.
    fn admit_addresses(
        &mut self,
        changes: &Changes,
        new_entries: &[NewEntry],
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<()> {
        let quotas = &mut self.caches.last_pass.address_quotas;
        for address in &changes.addresses {
            quotas.forget(*address);
        }

        let unchanged_len = actual.ipcache.len() - difference.actual.ipcache.len();
        let mut map_len = unchanged_len + difference.desired.ipcache.len() - new_entries.len();
        for entry in new_entries {
            let applicant = entry.optional_in.as_ref().map(|cluster| {
                let peer = self.records.peers.get(cluster);
                let records = peer.map_or(&self.records.own, |peer| &peer.records);
                Applicant {
                    address: entry.address,
                    cluster,
                    record_count: records.ips().len(),
                }
            });

            match quotas.admit(applicant, map_len) {
                Admission::Accepted => map_len += 1,
                Admission::Refused => {
                    difference.desired.ipcache.remove(&entry.address.into());
                }
                Admission::NeedsNewQuotas => return None,
            }
        }

        (!quotas.are_obsolete(map_len)).then_some(())
    }

    /// Returns the ipcache entry for `ip` according to the IP records that the clusters publish,
    /// and whether any cluster has published the address without owning it.
    fn entry_of_records(&self, topology: &Topology, ip: IpAddr) -> (Option<RecordEntry<'_>>, bool) {
        let ipcache = self.ipcache(topology);
        let keys = [
            IpOrPrefix::address(ip),
            IpOrPrefix::prefix(IpPrefix::host(ip)),
        ];
        let mut first_entry = None;
        let mut has_claims = false;
        let peers = self
            .caches
            .block_users
            .of(ip)
            .filter_map(|cluster| Some((cluster, &self.records.peers.get(cluster)?.records)));

        for (cluster, records) in
            std::iter::once((&self.local.cluster, &self.records.own)).chain(peers)
        {
            for key in keys {
                let Some(owner) = records.ips().get(&key) else {
                    continue;
                };
                match ipcache.entry(cluster, key, owner) {
                    Ok(Some(entry)) if first_entry.is_none() => {
                        first_entry = Some(RecordEntry { cluster, entry });
                    }
                    Ok(entry) => has_claims |= entry.is_some(),
                    Err(()) => has_claims = true,
                }
            }
        }
        (first_entry, has_claims)
    }

    /// Recomputes the frontends of the changed services, and updates their cached state and the
    /// traffic ramp-up of their new backends. Returns `None` if all services have to be recomputed.
    fn recompute_frontends(
        &mut self,
        topology: &Topology,
        changes: &Changes,
        actual: &MapContents,
    ) -> Option<ChangedFrontends> {
        // Move the mutable state out of `self`, which the computation borrows immutably.
        let mut in_maps = std::mem::take(&mut self.caches.services_in_maps);
        let mut slow_start = std::mem::take(&mut self.slow_start);

        let peer_records = self.peer_records();
        let changed_services = changes
            .services
            .iter()
            .filter_map(|name| self.records.services.get_key_value(name));
        let changed_frontends = self
            .service_parts(topology, &peer_records)
            .changed_frontends(
                changed_services,
                &changes.redefined,
                &actual.services,
                &mut in_maps,
                &mut slow_start,
            );
        if !changes.redefined.is_empty() {
            // For deleted services, drop the slow start state that gradually increases the traffic
            // to new backends.
            slow_start.retain(|name| self.records.services.contains_key(name));
        }

        self.slow_start = slow_start;
        self.caches.services_in_maps = in_maps;
        changed_frontends
    }

    /// Whether a new or removed node port has the number of a host port, over which it has priority.
    fn may_displace_host_port(&self, changes: &Changes) -> bool {
        let host_ports = &self.caches.last_pass.host_ports;
        let is_host_port = |port| host_ports.iter().any(|(.., other)| other.host_port == port);

        changes.redefined.iter().any(|(name, old_service)| {
            let versions = old_service.iter().chain(self.records.services.get(name));
            versions.flat_map(node_ports_of).any(is_host_port)
        })
    }

    /// Marks the addresses of the cluster's nodes in the service map when the first node port
    /// appears. Returns `None` if all services have to be recomputed, because the last one is gone.
    fn follow_first_and_last_node_port(
        &self,
        topology: &Topology,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<()> {
        let had_node_ports = node_port_keys(&actual.services).next().is_some();
        let has_unchanged_node_ports = node_port_keys(&actual.services)
            .any(|key| !difference.actual.services.contains_key(key));
        let has_node_ports = has_unchanged_node_ports
            || node_port_keys(&difference.desired.services)
                .next()
                .is_some();

        if has_node_ports && !had_node_ports {
            let marks = self.node_marks(topology.local_nodes(), &difference.desired.services);
            difference.desired.services.extend(marks);
        }
        (has_node_ports || !had_node_ports).then_some(())
    }

    /// Adds the desired and actual frontends of the changed services to `difference`. Returns `None`
    /// if all services have to be recomputed.
    fn compute_changed_services(
        &mut self,
        topology: &Topology,
        changes: &Changes,
        actual: &MapContents,
        difference: &mut Difference,
    ) -> Option<()> {
        if !changes.services.is_empty() && self.serves() {
            if self.may_displace_host_port(changes) {
                return None;
            }

            let ChangedFrontends {
                frontends,
                removed,
                has_problems,
            } = self.recompute_frontends(topology, changes, actual)?;
            self.has_old_problems |= has_problems;

            let keys: BTreeSet<_> = frontends.keys().chain(&removed).collect();
            let existing = keys
                .into_iter()
                .filter_map(|key| Some((*key, actual.services.get(key)?.clone())));
            difference.actual.services.extend(existing);
            difference.desired.services.extend(frontends);

            self.follow_first_and_last_node_port(topology, actual, difference)?;
        }

        // Host ports use the space that services leave in the map. If the number of frontends
        // changes while the map is nearly full, recompute all services and host ports.
        let old_count = difference.actual.services.len();
        let new_count = difference.desired.services.len();
        let peak_count = actual.services.len() + new_count.saturating_sub(old_count);
        (old_count == new_count || peak_count <= self.settings.limits.for_services().services)
            .then_some(())
    }
}

/// Whether a service has a health check or announced addresses, both of which depend on the nodes
/// that its backends run on.
fn depends_on_local_backends(service: &LocalService) -> bool {
    let external = &service.external;
    external.health_check_port.is_some()
        || external.l2_addresses().next().is_some()
        || external.routable.is_some()
}
