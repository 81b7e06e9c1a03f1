//! Chooses the node that announces a load balancer address by ARP and NDP.
//!
//! All agents have the same records, so they choose the same node. Only their views of which nodes are reachable may
//! differ: [`AddressClaims`](crate::AddressClaims) keeps two nodes from answering at the same time.
//!
//! The first difference decides:
//!
//! 1. reachable nodes
//! 2. nodes with a ready backend, if only these get the traffic (`externalTrafficPolicy: Local`); then those with a draining
//!    one, and never others
//! 3. nodes that no operator has drained
//! 4. nodes without the label `node.kubernetes.io/exclude-from-external-load-balancers` (KEP-1143). kubeadm sets it on nodes
//!    of the control plane, which may be the only ones
//! 5. a hash of node and address, so that addresses are spread, and few of them move when a node comes or goes

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{LocalService, NamespacedName, TrafficPolicy};

use crate::names::NodeRef;
use crate::nodes::topology::MeshNode;
use crate::policy::hash;
use crate::services::Services;

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

impl Services<'_> {
    /// Returns the addresses that this node announces.
    pub(crate) fn announced_here(
        &self,
        services: &BTreeMap<NamespacedName, LocalService>,
    ) -> BTreeSet<IpAddr> {
        let announced = services
            .iter()
            .filter(|(_, service)| !service.external.announced.is_empty());
        let here = announced.flat_map(|(name, service)| {
            let nodes = self.candidates_for_addresses(name, service);
            let is_here = move |address: &IpAddr| {
                let best = nodes
                    .iter()
                    .min_by_key(|(node, rank)| (*rank, Reverse(preference(node, *address))));
                best.is_some_and(|(node, _)| self.local.is_this_node(node))
            };
            service.external.announced.iter().copied().filter(is_here)
        });
        here.collect()
    }

    /// Returns the nodes that may announce the addresses of a service. A smaller rank comes first.
    fn candidates_for_addresses(
        &self,
        name: &NamespacedName,
        service: &LocalService,
    ) -> Vec<(&NodeRef, [bool; 4])> {
        let backends =
            (service.external.traffic == TrafficPolicy::Local).then(|| self.backend_nodes(service));
        let cluster = &self.local.cluster;
        let nodes = self
            .topology
            .local_nodes()
            .map(|MeshNode { name, .. }| name);
        let rank = |node: &NodeRef| {
            let has_no_ready = match &backends {
                None => false,
                Some(backends) => !*backends.get(node)?,
            };
            let is_unreachable =
                !self.local.is_this_node(node) && !self.reachability.is_reachable(node);
            let is_drained = self.traffic.share(name, cluster, Some(&node.node)) == 0;
            let record = self.own.nodes().get(&node.node);
            let is_excluded = record.is_some_and(|record| record.labels.contains_key(EXCLUDED));
            Some([is_unreachable, has_no_ready, is_drained, is_excluded])
        };
        nodes.filter_map(|node| Some((node, rank(node)?))).collect()
    }

    /// Returns the nodes with backends of a service, and whether one of these is ready.
    fn backend_nodes(&self, service: &LocalService) -> BTreeMap<NodeRef, bool> {
        let mut nodes = BTreeMap::new();
        for (address, backend) in service.all_backends() {
            let is_used = backend.ready || (backend.serving && backend.terminating);
            if let Some(node) = self
                .node_of_backend(address.to_canonical(), backend)
                .filter(|_| is_used)
            {
                *nodes.entry(node).or_default() |= backend.ready;
            }
        }
        nodes
    }
}

/// The node with the highest number gets the address.
fn preference(node: &NodeRef, address: IpAddr) -> u32 {
    // Names differ in their last characters, which change few bits of a hash. The multiplication spreads them.
    let spread = |number: u32| (number ^ (number >> 16)).wrapping_mul(0x7feb_352d);
    spread(spread(hash(format!("{address} {}", node.node).as_bytes())))
}
