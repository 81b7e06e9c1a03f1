//! Stands in for the Kubernetes control plane in standalone clusters.
//!
//! ```text
//! declared objects ──────────┐              ┌─► objects with cluster IPs, node ports, pod CIDRs and slices
//!                            ├── complete ──┤
//! allocations from the store ┘              └─► allocations for the store
//! ```
//!
//! - An allocation lasts as long as its object is declared. [`Allocations`] are persisted in the
//!   store, so they survive a restart or a failover to another apiserver.
//! - No two services get the same cluster IP or node port, and no two nodes get overlapping pod CIDRs. Values
//!   that an object requests are reserved first. If a value cannot be assigned, a problem says why.
//! - No namespace can exhaust a [shared pool](super::shared_pool), even with explicit requests.

mod allocator;
mod cluster_ips;
mod endpoint_slices;
mod load_balancer_ips;
mod node_ports;
mod pod_cidrs;
mod released;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{IpPrefix, LocalService, NamespacedName, ObjectName};

use super::{Objects, update_all};
use crate::model::addresses::{ClusterCidrs, Ipam, overlap};
use crate::model::load_balancer_pool::AddressPools;

pub use load_balancer_ips::{AssignedIps, LoadBalancerIps, assign as assign_load_balancer_ips};
pub use released::{Released, ReleasedAllocations};

/// The automatically allocated addresses, node ports and pod CIDRs. Values that an object
/// explicitly requests appear only in `owners`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allocations {
    pub cluster_ips: BTreeMap<NamespacedName, Ipv4Addr>,
    pub cluster_ips6: BTreeMap<NamespacedName, Ipv6Addr>,
    pub load_balancer_ips: LoadBalancerIps,
    /// Node ports, keyed by service name and service port number.
    pub node_ports: BTreeMap<(NamespacedName, NonZeroU16), NonZeroU16>,
    pub pod_cidrs: BTreeMap<ObjectName, IpPrefix>,
    pub released: ReleasedAllocations,
    pub owners: Owners,
}

/// The service that holds each cluster IP and node port. A service that explicitly requests a value
/// which it already holds keeps that value.
///
/// Owners have no store records of their own, because the published services contain them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners {
    cluster_ips: BTreeMap<Ipv4Addr, NamespacedName>,
    cluster_ips6: BTreeMap<Ipv6Addr, NamespacedName>,
    node_ports: BTreeMap<NonZeroU16, NamespacedName>,
}

impl Owners {
    /// Records the cluster IPs and node ports of a service that an earlier publisher has published.
    pub fn restore(&mut self, name: &NamespacedName, service: &LocalService) {
        for address in &service.addresses {
            match *address {
                IpAddr::V4(address) => self.cluster_ips.insert(address, name.clone()),
                IpAddr::V6(address) => self.cluster_ips6.insert(address, name.clone()),
            };
        }

        let node_ports = service.ports.iter().filter_map(|port| port.node_port);
        for number in node_ports.chain(service.external.health_check_port) {
            self.node_ports.insert(number, name.clone());
        }
    }
}

/// Assigns a pod CIDR of each family to the nodes that have no pod CIDR. Returns the new CIDRs by
/// node, and messages that explain failed assignments.
///
/// This is for clusters whose control plane assigns no pod CIDRs, or assigns them for another CNI.
pub fn assign_pod_cidrs(
    objects: &Objects,
    cidrs: &ClusterCidrs,
) -> (BTreeMap<ObjectName, Vec<IpPrefix>>, Vec<String>) {
    // During a migration, the previous CNI still hands out addresses from its own pod CIDRs, so an
    // overlapping range would produce duplicate pod IPs.
    let mut former_cidrs = objects.nodes.values().flat_map(|node| &node.ignored_cidrs);
    if cidrs.ipam == Ipam::Migration
        && let Some(former) =
            former_cidrs.find(|former| cidrs.pods.iter().any(|pods| overlap(pods, former)))
    {
        let problem = format!(
            "no node gets a pod CIDR, because the former CNI uses {former}; set a second range in --pod-cidr"
        );
        return (BTreeMap::new(), vec![problem]);
    }

    // `pod_cidrs::assign` gives each node a single CIDR and prefers IPv4, so call it a second time
    // with only the IPv6 ranges.
    let assign = |pods: &[IpPrefix], problems: &mut _| {
        pod_cidrs::assign(&mut objects.clone(), &BTreeMap::new(), pods, problems)
    };
    let ipv6_ranges: Vec<_> = cidrs
        .pods
        .iter()
        .copied()
        .filter(|pods| pods.network().is_ipv6())
        .collect();
    let mut problems = Vec::new();
    let primary_cidrs = assign(&cidrs.pods, &mut problems);
    // The second call does not know the IPv4 ranges, so most of its problems would be wrong.
    let ipv6_cidrs = assign(&ipv6_ranges, &mut Vec::new());

    let is_dual_stack = !ipv6_ranges.is_empty() && ipv6_ranges.len() < cidrs.pods.len();
    for (name, node) in &objects.nodes {
        if is_dual_stack && node.pod_cidr6.is_none() && !ipv6_cidrs.contains_key(name) {
            problems.push(format!(
                "node {name} has no IPv6 podCIDR, because --pod-cidr has no free /64; use a larger --pod-cidr"
            ));
        }
    }

    let mut cidrs_by_node = BTreeMap::new();
    for (node, primary_cidr) in primary_cidrs {
        let mut node_cidrs = vec![primary_cidr];
        // Avoid a duplicate: in an IPv6-only cluster, the primary CIDR already is the IPv6 CIDR.
        if let Some(&ipv6_cidr) = ipv6_cidrs.get(&node)
            && ipv6_cidr != primary_cidr
        {
            node_cidrs.push(ipv6_cidr);
        }
        cidrs_by_node.insert(node, node_cidrs);
    }
    (cidrs_by_node, problems)
}

/// The declared objects with their assigned addresses, ports and endpoint slices, as returned by
/// [`complete`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completed {
    pub objects: Objects,
    /// The allocated addresses, node ports and pod CIDRs, which must be written to the store before
    /// `objects` are published.
    pub allocations: Allocations,
    /// One message for each address, node port or pod CIDR that could not be assigned.
    pub problems: Vec<String>,
}

/// Adds cluster IPs, load balancer IPs, node ports, pod CIDRs and endpoint slices to the declared
/// objects. Earlier allocations are kept where possible.
pub fn complete(declared: &Objects, earlier: &Allocations, cidrs: &ClusterCidrs) -> Completed {
    let mut objects = declared.clone();
    let mut released = earlier.released.clone();
    let mut owners = earlier.owners.clone();
    let mut problems = Vec::new();

    // A cluster without an IPv4 service CIDR gives its services IPv6 cluster IPs instead.
    if cidrs.services.is_none() {
        update_all(&mut objects.services, |_, service| {
            service.cluster_ips = service.cluster_ips.in_ipv6_cluster();
        });
    }
    let cluster_ips = cluster_ips::assign(
        &mut objects,
        |ips| &mut ips.ipv4,
        &earlier.cluster_ips,
        &mut owners.cluster_ips,
        &mut released.cluster_ips,
        cidrs.services,
        &mut problems,
    );
    let cluster_ips6 = cluster_ips::assign(
        &mut objects,
        |ips| &mut ips.ipv6,
        &earlier.cluster_ips6,
        &mut owners.cluster_ips6,
        &mut released.cluster_ips6,
        cidrs.services6,
        &mut problems,
    );
    remove_unusable_external_addresses(&mut objects, &mut problems);

    let pools = AddressPools::new(cidrs, &objects);
    let assignment = assign_load_balancer_ips(
        &objects,
        &earlier.load_balancer_ips,
        &mut released.load_balancer_ips,
        &pools,
    );
    update_all(&mut objects.services, |name, service| {
        // A manifest may claim an address in its status, so replace that even if nothing is assigned.
        let ips = assignment.ips.get(name).cloned().unwrap_or_default();
        service.set_load_balancer_ips(&ips);
    });
    problems.extend(pools.problems(&objects));
    problems.extend(assignment.problems.into_values());
    let load_balancer_ips = assignment.ips;

    let node_ports = node_ports::assign(
        &mut objects,
        &earlier.node_ports,
        &mut owners.node_ports,
        &mut released.node_ports,
        cidrs.node_ports,
        &mut problems,
    );
    let pod_cidrs = pod_cidrs::assign(&mut objects, &earlier.pod_cidrs, &cidrs.pods, &mut problems);

    for slice in endpoint_slices::generate(&objects) {
        objects
            .endpoint_slices
            .insert(slice.name.clone(), Arc::new(slice));
    }

    let allocations = Allocations {
        cluster_ips,
        cluster_ips6,
        load_balancer_ips,
        node_ports,
        pod_cidrs,
        released,
        owners,
    };
    Completed {
        objects,
        allocations,
        problems,
    }
}

/// Removes and reports each external address of a service that has no cluster IP of that family.
fn remove_unusable_external_addresses(objects: &mut Objects, problems: &mut Vec<String>) {
    update_all(&mut objects.services, |name, service| {
        let cluster_ips = service.cluster_ips;
        let addresses = &mut service.external.addresses;
        for address in addresses.extract_if(.., |address| !cluster_ips.has_family_of(address)) {
            problems.push(format!(
                "service {name} does not use its address {address}, because the cluster has no service CIDR \
                 of this family; add one with --service-cidr"
            ));
        }
    });
}
