//! Chooses the node that announces a load balancer address by ARP and NDP.
//!
//! All agents have the same records, so they choose the same node. Only their views of which nodes are reachable may
//! differ: [`AddressClaims`](crate::AddressClaims) keeps two nodes from answering at the same time.
//!
//! A service's record may limit the choice to nodes with certain labels. Nodes are ranked by these criteria, from the most to the least important:
//!
//! 1. reachable nodes. If services share the address, then those that are eligible for most of the services
//! 2. with `externalTrafficPolicy: Local`, nodes with a ready backend, then nodes with a draining
//!    backend. Nodes without a backend are not eligible
//! 3. nodes that no operator has drained
//! 4. nodes without the label `node.kubernetes.io/exclude-from-external-load-balancers` (KEP-1143). kubeadm sets it on nodes
//!    of the control plane, which may be the only ones
//! 5. a hash of node and address, so that addresses are spread, and few of them move when a node comes or goes
//!
//! The address of a Gateway also needs the proxy of its node. The agent withdraws the node's backend when the proxy dies. While
//! that agent is down, the node remains the owner, and the best node with an agent is the *standby* for the address.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    InterfacePattern, L2Announcer, LocalService, NamespacedName, ObjectName, TrafficPolicy,
};

use crate::announcement::address_claims::ClaimKind;
use crate::names::{LocalEndpoint, NodeRef};
use crate::policy::hash;
use crate::records::MeshNode;
use crate::services::Services;

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The Gateway state that is needed to choose the node that announces a load balancer address.
pub(crate) struct Gateways<'a> {
    /// The names of the Services that expose Gateways.
    pub(crate) services: BTreeSet<NamespacedName>,
    /// The nodes whose agent is running and serves Gateways, as shown by their
    /// [`GatewayLease`](landbridge_kvstore_schema::GatewayLease).
    pub(crate) nodes_with_agent: &'a BTreeSet<ObjectName>,
    /// The pods on this node, keyed by IP address.
    pub(crate) endpoints: &'a BTreeMap<IpAddr, LocalEndpoint>,
}

impl Gateways<'_> {
    /// Whether a service belongs to a Gateway, and none of its backends is running on this node.
    ///
    /// The store alone cannot tell: if the agent and the proxy have died, it still lists the backend
    /// that vanished with the proxy's network namespace.
    pub(super) fn lacks_own_backend(&self, name: &NamespacedName, service: &LocalService) -> bool {
        let is_own_backend = |(address, _): (&IpAddr, _)| self.endpoints.contains_key(address);
        self.services.contains(name) && !service.all_backends().any(is_own_backend)
    }
}

/// Who announces the load balancer addresses of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcements {
    /// The addresses that this node announces, or would take over if their owner stopped answering.
    pub claims: BTreeMap<IpAddr, ClaimKind>,
    /// The patterns for the uplinks on which this node may announce a claimed address. An address
    /// without an entry is announced on all uplinks.
    pub interfaces: BTreeMap<IpAddr, BTreeSet<InterfacePattern>>,
    /// The nodes that own or stand by for an address. This node has to probe them, because it may
    /// be next in line.
    pub nodes: BTreeSet<NodeRef>,
}

/// How well a node is suited to announce an address. The lowest rank wins, and the fields are
/// compared in the order in which they are declared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent criteria"
)]
struct Rank {
    is_unreachable: bool,
    /// For how many of the services that share the address the node is not eligible.
    unserved_count: usize,
    has_no_ready_backend: bool,
    is_drained: bool,
    is_excluded: bool,
}

impl Services<'_> {
    /// Chooses the node that announces each load balancer address.
    pub(crate) fn announcements(
        &self,
        services: &BTreeMap<NamespacedName, LocalService>,
        gateways: &Gateways<'_>,
    ) -> Announcements {
        let is_this_node = |node: &NodeRef| self.local.is_this_node(node);
        let has_agent =
            |node: &NodeRef| is_this_node(node) || gateways.nodes_with_agent.contains(&node.node);

        let mut services_by_address: BTreeMap<IpAddr, Vec<_>> = BTreeMap::new();
        for (name, service) in services {
            for address in service.external.l2_addresses() {
                let sharing_services = services_by_address.entry(address).or_default();
                sharing_services.push((name, service));
            }
        }

        let mut announcements = Announcements::default();
        for (address, services) in services_by_address {
            // An external IP can be that of a node, which answers for it and must get it back after an
            // outage.
            if self.reserved.is_node(address) {
                continue;
            }
            if services
                .iter()
                .any(|(name, service)| gateways.lacks_own_backend(name, service))
            {
                continue;
            }

            let is_gateway = services
                .iter()
                .any(|(name, _)| gateways.services.contains(name));
            let candidates = self.common_candidates(&services, gateways);
            let owner = best_node(&candidates, address, |_| true);
            let standby = if is_gateway {
                best_node(&candidates, address, has_agent)
            } else {
                None
            };
            announcements
                .nodes
                .extend(owner.into_iter().chain(standby).cloned());

            let is_owner = owner.is_some_and(is_this_node);
            let kind = if is_owner && is_gateway {
                ClaimKind::Gateway
            } else if is_owner {
                ClaimKind::Service
            } else if standby.is_some_and(is_this_node) {
                // All nodes that are preferred for announcing the Gateway's address lack a
                // running agent. This node therefore stands by to take over if the announcing
                // node stops answering ARP or NDP.
                ClaimKind::GatewayStandby
            } else {
                continue;
            };
            announcements.claims.insert(address, kind);

            if let Some(patterns) = self.own_interfaces(&services) {
                announcements.interfaces.insert(address, patterns);
            }
        }
        announcements
    }

    /// Returns the nodes that may announce an address that `services` share. A node has its worst rank
    /// for any of them, and comes later for each service for which it is not eligible.
    fn common_candidates(
        &self,
        services: &[(&NamespacedName, &LocalService)],
        gateways: &Gateways<'_>,
    ) -> Vec<(&NodeRef, Rank)> {
        if let [(name, service)] = services {
            return self.candidates_for_addresses(name, service, gateways);
        }

        let mut ranks: BTreeMap<&NodeRef, Rank> = BTreeMap::new();
        for (name, service) in services {
            for (node, rank) in self.candidates_for_addresses(name, service, gateways) {
                let common_rank = ranks.entry(node).or_insert(Rank {
                    unserved_count: services.len(),
                    ..rank
                });
                common_rank.unserved_count -= 1;
                common_rank.has_no_ready_backend |= rank.has_no_ready_backend;
                common_rank.is_drained |= rank.is_drained;
            }
        }
        ranks.into_iter().collect()
    }

    /// Returns the nodes that may announce the load balancer addresses of a service, and how well
    /// each is suited to do so. With `externalTrafficPolicy: Local`, and for a Gateway, only nodes
    /// that run a backend are eligible.
    fn candidates_for_addresses(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        gateways: &Gateways<'_>,
    ) -> Vec<(&NodeRef, Rank)> {
        let needs_backend =
            service.external.traffic == TrafficPolicy::Local || gateways.services.contains(name);
        let backends = needs_backend.then(|| self.backend_nodes(service));
        let nodes = self
            .topology
            .local_nodes()
            .map(|MeshNode { name, .. }| name)
            .filter(|node| self.may_announce(service, node));

        let rank = |node: &NodeRef| {
            let has_no_ready_backend = match &backends {
                None => false,
                Some(backends) => !*backends.get(node)?,
            };
            let is_unreachable =
                !self.local.is_this_node(node) && !self.reachability.is_reachable(node);
            Some(Rank {
                is_unreachable,
                unserved_count: 0,
                has_no_ready_backend,
                is_drained: self.is_drained_for(name, node),
                is_excluded: self.is_excluded_from_load_balancers(node),
            })
        };
        nodes.filter_map(|node| Some((node, rank(node)?))).collect()
    }

    fn may_announce(&self, service: &LocalService, node: &NodeRef) -> bool {
        let mut announcers = self.announcers_on(service, &node.node);
        service.external.announcers.is_empty() || announcers.next().is_some()
    }

    /// Returns the announcers of `service` that select a node of this cluster.
    fn announcers_on<'a>(
        &self,
        service: &'a LocalService,
        node: &ObjectName,
    ) -> impl Iterator<Item = &'a L2Announcer> {
        service.external.announcers.iter().filter(move |announcer| {
            let record = self.own.original_node(node);
            record.is_some_and(|record| announcer.nodes.selects_object(&record.labels))
        })
    }

    /// Returns the patterns for the uplinks on which this node announces the address of `services`, or
    /// `None` for all uplinks. Each service and each policy adds to them.
    fn own_interfaces(
        &self,
        services: &[(&NamespacedName, &LocalService)],
    ) -> Option<BTreeSet<InterfacePattern>> {
        let mut patterns = BTreeSet::new();
        for (_, service) in services {
            if service.external.announcers.is_empty() {
                return None;
            }

            for announcer in self.announcers_on(service, &self.local.node) {
                if announcer.interfaces.is_empty() {
                    return None;
                }
                patterns.extend(announcer.interfaces.iter().cloned());
            }
        }
        Some(patterns)
    }

    /// Whether an operator has drained a node of this cluster, or the service or the whole cluster.
    pub(crate) fn is_drained_for(&self, service: &NamespacedName, node: &NodeRef) -> bool {
        self.traffic
            .share(service, &self.local.cluster, Some(&node.node))
            == 0
    }

    pub(super) fn is_excluded_from_load_balancers(&self, node: &NodeRef) -> bool {
        let record = self.own.original_node(&node.node);
        record.is_some_and(|record| record.labels.contains_key(EXCLUDED))
    }

    /// Returns the nodes with backends of a service, and whether each node has a ready backend.
    pub(super) fn backend_nodes(&self, service: &LocalService) -> BTreeMap<NodeRef, bool> {
        let mut nodes = BTreeMap::new();
        for (address, backend) in service.all_backends() {
            let is_used = backend.ready || (backend.serving && backend.terminating);
            if is_used && let Some(node) = self.node_of_backend(address.to_canonical(), backend) {
                *nodes.entry(node).or_default() |= backend.ready;
            }
        }
        nodes
    }
}

/// Returns the eligible node that is best suited to announce a load balancer address.
fn best_node<'a>(
    candidates: &[(&'a NodeRef, Rank)],
    address: IpAddr,
    is_eligible: impl Fn(&NodeRef) -> bool,
) -> Option<&'a NodeRef> {
    candidates
        .iter()
        .filter(|(node, _)| is_eligible(node))
        .min_by_key(|(node, rank)| (*rank, Reverse(preference(node, address))))
        .map(|(node, _)| *node)
}

/// Hashes a node name and a load balancer address to break ties. Among equally suitable nodes, the
/// one with the highest hash announces the address.
fn preference(node: &NodeRef, address: IpAddr) -> u32 {
    // Node names often differ only in their last characters, which affect few bits of the hash. Mix
    // the bits, so that addresses are spread evenly over the nodes.
    let spread = |number: u32| (number ^ (number >> 16)).wrapping_mul(0x7feb_352d);
    spread(spread(hash(format!("{address} {}", node.node).as_bytes())))
}
