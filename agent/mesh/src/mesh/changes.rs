//! Tracks what has changed, so that a [pass](super::pass), which is one computation of the map
//! contents, does not have to recompute the addresses of all pods.
//!
//! | change | computed again |
//! |---|---|
//! | address of a pod on another node | its entry in the ipcache |
//! | backends of a service, or their shares in a slow start | its frontends |
//! | service with only cluster IPs and node ports | its frontends |
//! | identity that no rule of this node selects, and no pod of this node has | nothing |
//! | identity that only simple allow rules select | its entries in these rules |
//! | other identity, policy, or pod of this node | the rules of this node |
//! | other node | its entries, its pods, and the services with backends there |
//! | the same, with host policies or rules that list addresses | also the rules of this node |
//! | health of a node | the services with backends there |
//! | health of another cluster as a whole, or of its store | the services that it exports |
//! | other service, announced address, host port, shares of traffic, health of this cluster as a whole | all services |
//! | this node, configuration of a cluster, service CIDRs, record about a range of addresses | everything |
//!
//! If a changed node or cluster IP has an address that another node also claims, the owners of all
//! node addresses are recomputed. As long as any record covers an address range, every change of a
//! node or cluster IP causes a full recomputation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ClusterName, IpOrPrefix, IpPrefix, LocalPod, LocalService, NamespacedName, NumericIdentity,
    PathFault, RecordName,
};

use super::Mesh;
use super::hosts::KUBERNETES_API;
use crate::nodes::ipcache::{is_single, node_of};
use crate::policy::EditedRules;
use crate::{NodeRef, PathQuality, Reachability};

/// The inputs that have changed since the map contents were last computed.
#[derive(Clone, Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the inputs change independently"
)]
pub(super) struct Changes {
    /// The other nodes whose store records have changed since the last map update.
    pub(super) nodes: BTreeSet<NodeRef>,
    /// Whether the pods of this node, or anything that their policy rules depend on, have changed.
    pub(super) policies: bool,
    /// The policy map entries that [identity updates](crate::policy::identity_updates) have changed.
    pub(super) rules: EditedRules,
    pub(super) all_services: bool,
    /// Whether the health of a node of this cluster has changed, on which announcements depend.
    pub(super) local_health: bool,
    /// Addresses whose ipcache entry may have changed.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The addresses that may have moved to a different node. Services with backends at these
    /// addresses have to be recomputed.
    pub(super) moved: BTreeSet<IpPrefix>,
    /// The load balancer addresses that nodes have started or stopped announcing.
    pub(super) announced: BTreeSet<IpAddr>,
    /// Whether the BGP configuration, or a service that BGP may announce, has changed.
    pub(super) bgp: bool,
    pub(super) services: BTreeSet<NamespacedName>,
    /// The previous definitions of the services in which more than the backends has changed. The
    /// value is `None` for a new service.
    pub(super) redefined: BTreeMap<NamespacedName, Option<LocalService>>,
}

/// The properties of a backend's node that affect backend selection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BackendNode {
    is_this_node: bool,
    is_reachable: bool,
    fault: Option<PathFault>,
    /// The fraction of its normal new connections that the node receives, where
    /// [`Ramp::ALL`](landbridge_kvstore_schema::Ramp::ALL) means 100%.
    share: u32,
}

impl Mesh {
    /// Makes the next call of [`Mesh::pass`] recompute all map contents.
    pub fn recompute(&mut self) {
        self.changes = None;
    }

    /// Whether the next call of [`Mesh::pass`] will recompute all map contents.
    pub const fn needs_everything(&self) -> bool {
        self.changes.is_none()
    }

    /// Whether the next call of [`Mesh::pass`] will recompute this node's policy rules.
    pub(crate) fn needs_policies(&self) -> bool {
        self.changes.as_ref().is_none_or(|changes| changes.policies)
    }

    /// Whether [`Mesh::problems`] may be outdated, and will stay so until the next full
    /// recomputation of the BPF map contents.
    pub const fn has_old_problems(&self) -> bool {
        self.has_old_problems
    }

    pub(super) const fn note_policies(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes.policies = true;
        }
    }

    /// Marks services for recomputation if the reachability of a node has changed. The table in the
    /// module documentation lists the affected services.
    pub(super) fn note_reachability(&mut self, next: &Reachability) {
        let previous = &self.observed.reachability;
        let nodes = previous.unreachable.symmetric_difference(&next.unreachable);
        let nodes = nodes.filter(|node| previous.is_reachable(node) != next.is_reachable(node));
        let clusters = previous
            .down_clusters
            .symmetric_difference(&next.down_clusters);

        let nodes = nodes.cloned().collect();
        let clusters = clusters.cloned().collect();
        self.note_node_health(&nodes);
        self.note_cluster_health(&clusters);
    }

    /// Marks the affected services for recomputation if the quality of the path to a node has
    /// changed.
    pub(super) fn note_quality(&mut self, next: &PathQuality) {
        let previous = &self.observed.quality;
        let nodes = previous.degraded.keys().chain(next.degraded.keys());
        let nodes = nodes.filter(|node| previous.degraded.get(node) != next.degraded.get(node));

        let state = |quality: &PathQuality, cluster| {
            let degraded = quality.degraded_clusters.get(cluster).cloned();
            (
                quality.is_proven(cluster),
                quality.timeout_shift(cluster),
                degraded,
            )
        };
        let clusters = self
            .clusters()
            .map(|(cluster, _)| cluster)
            .filter(|cluster| state(previous, cluster) != state(next, cluster));

        let nodes = nodes.cloned().collect();
        let clusters = clusters.cloned().collect();
        self.note_node_health(&nodes);
        self.note_cluster_health(&clusters);
    }

    /// Marks for recomputation the services that have backends on `nodes`.
    fn note_node_health(&mut self, nodes: &BTreeSet<NodeRef>) {
        let Some(changes) = &mut self.changes else {
            return;
        };

        for node in nodes {
            let services = self.caches.services_in_maps.services_on(node);
            changes.services.extend(services.cloned());
            changes.local_health |= node.cluster == self.local.cluster;
        }
    }

    /// Marks for recomputation the services that depend on the network paths to the nodes of
    /// `clusters`.
    pub(super) fn note_cluster_health(&mut self, clusters: &BTreeSet<ClusterName>) {
        let Some(changes) = &mut self.changes else {
            return;
        };

        changes.all_services |= clusters.contains(&self.local.cluster);
        let peers = clusters
            .iter()
            .filter_map(|cluster| self.records.peers.get(cluster));
        changes.services.extend(peers.flat_map(|peer| {
            peer.records
                .services()
                .keys()
                .map(|name| local_name(&self.records.services, name).clone())
        }));
    }

    /// Marks for recomputation the map entries that depend on a changed store record of `cluster`.
    /// For an IP record, `old_node` is the state of the node that hosted the address before the
    /// change (see [`Mesh::backend_node`]).
    pub(super) fn note_change(
        &mut self,
        cluster: &ClusterName,
        name: &RecordName,
        old_node: Option<BackendNode>,
    ) {
        let new_node = self.backend_node(cluster, name);
        let Some(changes) = &mut self.changes else {
            return;
        };

        match name {
            RecordName::Ip(ip) if is_single(*ip) => {
                changes.addresses.insert(ip.covered().network());
                if old_node != new_node {
                    changes.moved.insert(ip.covered());
                }
            }
            RecordName::Node(node)
                if (cluster, node) != (&self.local.cluster, &self.local.node) =>
            {
                changes.nodes.insert(NodeRef {
                    cluster: cluster.clone(),
                    node: node.clone(),
                });
            }
            RecordName::Service(service) => {
                changes
                    .services
                    .insert(local_name(&self.records.services, service).clone());
            }
            // Endpoint slices, service exports and identities need no BPF map update here.
            // Identities affect only policy rules, which `note_rules` handles.
            RecordName::EndpointSlice(_)
            | RecordName::ServiceExport(_)
            | RecordName::Identity(_) => {}
            // Recompute all BPF map contents if the changed record describes this node, or a whole
            // CIDR rather than a single IP.
            RecordName::Ip(_) | RecordName::Node(_) => self.recompute(),
        }
    }

    /// Marks the policy rules for recomputation if they depend on a changed store record of
    /// `cluster`. `was_in_rules` says whether they depended on the record before the change (see
    /// [`Mesh::is_in_rules`]).
    pub(super) fn note_rules(
        &mut self,
        cluster: &ClusterName,
        name: &RecordName,
        was_in_rules: bool,
    ) {
        let mut is_in_rules = was_in_rules || self.is_in_rules(cluster, name);
        if let RecordName::Identity(identity) = name {
            let records = self
                .records
                .peers
                .get(cluster)
                .map_or(&self.records.own, |peer| &peer.records);
            // Ignore a security identity that does not belong to the cluster that published the
            // record. A peer could otherwise remove another cluster's identity from the policy
            // rules.
            if records.id().is_some_and(|id| id.owns(*identity)) {
                // Rules are edited in place only if they are otherwise up to date.
                let editable_rules = self
                    .changes
                    .as_mut()
                    .filter(|changes| !changes.policies && !is_in_rules)
                    .map(|changes| &mut changes.rules);
                let labels = records.identities().get(identity);
                is_in_rules |= self
                    .policies
                    .set_labels(cluster, *identity, labels, editable_rules);
            }
        }

        if is_in_rules {
            self.policies.note_cluster(cluster);
            self.note_policies();
        }
    }

    /// Whether this node's policy rules depend on a store record, and must be recomputed when it
    /// changes. Label selectors are not considered here, because [`Mesh::note_rules`] checks them.
    pub(super) fn is_in_rules(&self, cluster: &ClusterName, name: &RecordName) -> bool {
        match name {
            RecordName::Service(service) => self
                .policies
                .refer_to(local_name(&self.records.services, service)),
            RecordName::Node(_) => *cluster == self.local.cluster && self.policies.are_for_nodes(),
            RecordName::Ip(ip) if *cluster == self.local.cluster => self.is_local_ip_in_rules(ip),
            RecordName::Ip(ip) => self.is_remote_ip_in_rules(cluster, ip),
            // Do not match an identity's labels against the policies if the rules will be
            // recomputed anyway. The initial sync would otherwise do so for every identity.
            RecordName::Identity(identity) if !self.needs_policies() => {
                let labels = self
                    .records_of(cluster)
                    .and_then(|records| records.identities().get(identity));
                labels.is_some_and(|labels| self.policies.need_labels_of(*identity, labels))
            }
            _ => false,
        }
    }

    /// Whether policy rules depend on the local cluster's IP record for `ip`.
    fn is_local_ip_in_rules(&self, ip: &IpOrPrefix) -> bool {
        let pod = || {
            self.records
                .own
                .ips()
                .get(ip)?
                .pod()
                .and_then(|pod| self.records.pods.get(&pod))
        };
        self.policies.depend_on_addresses(&self.local.cluster)
            || pod().is_some_and(|pod| self.needs_address_of(pod))
    }

    /// Whether policy rules depend on the named ports or the address of a remote cluster's pod.
    fn is_remote_ip_in_rules(&self, cluster: &ClusterName, ip: &IpOrPrefix) -> bool {
        let Some(records) = self.records.peers.get(cluster).map(|peer| &peer.records) else {
            return false;
        };
        let Some(owner) = records.ips().get(ip) else {
            return false;
        };

        let labels = records.identities().get(&owner.identity);
        self.policies
            .depend_on(cluster, owner.identity, owner.named_ports())
            || labels.is_some_and(|labels| self.policies.need_remote_address(labels, owner))
    }

    /// Whether any policy rule matches the given pod of this cluster by its IP address.
    pub(super) fn needs_address_of(&self, pod: &LocalPod) -> bool {
        let labels = self
            .records
            .own
            .identities()
            .get(&NumericIdentity(pod.identity));
        labels.is_some_and(|labels| self.policies.need_address_of(labels, pod))
    }

    /// Marks a changed service of the local cluster for recomputation, together with the policy
    /// rules and other services that may depend on it.
    pub(super) fn note_service(
        &mut self,
        name: &NamespacedName,
        old_service: Option<&LocalService>,
    ) {
        let Some(changes) = &mut self.changes else {
            return;
        };

        let new_service = self.records.services.get(name);
        let affects_host_firewall = self.policies.are_for_nodes() && *name == *KUBERNETES_API;
        changes.policies |= self.policies.refer_to(name) || affects_host_firewall;
        changes.all_services |= [old_service, new_service]
            .into_iter()
            .flatten()
            .any(|service| self.caches.services_in_maps.has_external_backend(service));
        changes.services.insert(name.clone());

        let announced = |service: Option<&LocalService>| -> BTreeSet<IpAddr> {
            let addresses = service
                .iter()
                .flat_map(|service| service.external.l2_addresses());
            addresses.collect()
        };
        changes
            .announced
            .extend(&announced(old_service) ^ &announced(new_service));
        changes.bgp |= old_service.is_some_and(|service| service.external.routable.is_some());

        // If the service has changed in anything other than its backends, remember its old
        // definition, which describes the entries that are still in the BPF maps.
        let without_backends = |service: &LocalService| LocalService {
            backends: BTreeMap::new(),
            more_backends: BTreeMap::new(),
            ..service.clone()
        };
        let old_definition = old_service.map(without_backends);
        let new_definition = new_service.map(without_backends);
        if old_definition != new_definition {
            changes
                .redefined
                .entry(name.clone())
                .or_insert(old_definition);
        }
    }

    /// Marks the Services of all Gateways for recomputation. A change to a Gateway or to a node's
    /// gateway lease can affect which of their load balancer IPs this node claims.
    pub(super) fn note_gateway_addresses(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes
                .services
                .extend(self.records.routing.gateway_services());
        }
    }

    /// Records that the distribution of service traffic among backends has changed.
    pub(super) fn note_traffic(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes
                .services
                .extend(self.records.services.keys().cloned());
        }
    }

    /// Returns the state of the node that hosts the address of an IP record. Returns `None` for
    /// other kinds of records, and if a full recomputation is pending anyway.
    pub(super) fn backend_node(
        &self,
        cluster: &ClusterName,
        name: &RecordName,
    ) -> Option<BackendNode> {
        if self.needs_everything() {
            return None;
        }
        let RecordName::Ip(ip) = name else {
            return None;
        };

        let records = self.records_of(cluster)?;
        let node = node_of(
            self.caches.last_topology.as_ref()?,
            cluster,
            records,
            ip.covered().network(),
        )
        .ok()??;

        let share = self.traffic.node_share(&node.cluster, &node.node);
        Some(BackendNode {
            is_this_node: self.local.is_this_node(node),
            is_reachable: self.observed.reachability.is_reachable(node),
            fault: self.observed.quality.fault(node),
            share,
        })
    }
}

/// Maps the name under which a service is shared between clusters to the name of the corresponding
/// Service in the local cluster.
pub(super) fn local_name<'a>(
    services: &'a BTreeMap<NamespacedName, LocalService>,
    shared: &'a NamespacedName,
) -> &'a NamespacedName {
    if !shared.is_derived() {
        return shared;
    }

    // Search only the services in the same namespace, which are adjacent in the sorted map.
    let later_services = services
        .range::<NamespacedName, _>(shared..)
        .take_while(|(name, _)| name.namespace == shared.namespace);
    let earlier_services = services
        .range::<NamespacedName, _>(..shared)
        .rev()
        .take_while(|(name, _)| name.namespace == shared.namespace);
    earlier_services
        .chain(later_services)
        .map(|(name, _)| name)
        .find(|name| name.shared_name().as_ref() == shared)
        .unwrap_or(shared)
}
