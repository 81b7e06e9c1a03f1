//! Assigns addresses of the pool to services of type `LoadBalancer`: one for each address family of the service.
//!
//! - A service keeps its addresses for as long as it asks for them.
//! - No two services share an address, and none gets that of a node or one that another load balancer has assigned.
//! - `externalIPs` reserve nothing: any tenant can write them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::NamespacedName;

use super::allocator::Allocator;
use super::released::Released;
use crate::objects::load_balancer_pool::LoadBalancerPool;
use crate::objects::{LoadBalancer, Objects, Service};

/// Addresses by service.
pub type LoadBalancerIps = BTreeMap<NamespacedName, BTreeSet<IpAddr>>;

/// The result of [`assign`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignedIps {
    pub ips: LoadBalancerIps,
    /// Why a service has no address, or one less than it needs.
    pub problems: BTreeMap<NamespacedName, String>,
}

/// A service that needs addresses.
struct Client<'a> {
    service: &'a Service,
    load_balancer: &'a LoadBalancer,
}

impl Client<'_> {
    fn request(&self, is_ipv4: bool) -> Option<IpAddr> {
        self.load_balancer
            .requested
            .iter()
            .copied()
            .find(|address| address.is_ipv4() == is_ipv4)
    }

    /// Whether the service wants an address that it had before.
    fn may_keep(&self, address: IpAddr) -> bool {
        self.has_family(address.is_ipv4())
            && self
                .request(address.is_ipv4())
                .is_none_or(|requested| requested == address)
    }

    fn has_family(&self, is_ipv4: bool) -> bool {
        self.service
            .cluster_ips
            .given()
            .any(|address| address.is_ipv4() == is_ipv4)
    }
}

/// Assigns addresses to all services that `pool` serves. `earlier` are those that they had.
pub fn assign(
    objects: &Objects,
    earlier: &LoadBalancerIps,
    released: &mut Released<IpAddr>,
    pool: &LoadBalancerPool,
) -> AssignedIps {
    let mut assigned = AssignedIps::default();
    if pool.ranges.is_empty() {
        return assigned;
    }
    let clients: BTreeMap<&NamespacedName, Client<'_>> = objects
        .services
        .iter()
        .filter_map(|(name, service)| {
            let load_balancer = service
                .load_balancer
                .as_deref()
                .filter(|found| pool.serves(found))?;
            Some((
                name,
                Client {
                    service,
                    load_balancer,
                },
            ))
        })
        .collect();
    let mut allocator: Allocator<IpAddr, String> = Allocator::new();
    let mut reserve = |address: IpAddr, owner: &String| allocator.reserve(address, owner);
    for node in objects.nodes.values() {
        let owner = format!("node {}", node.name);
        for address in node
            .addresses
            .iter()
            .filter(|address| pool.contains(address.ip))
        {
            // Two nodes with the same address are reported elsewhere.
            reserve(address.ip, &owner).ok();
        }
    }
    for (name, addresses) in earlier {
        let may_keep = |address: &IpAddr| match clients.get(name) {
            Some(client) => client.may_keep(*address),
            // A service that is missing from incomplete objects may still exist.
            None => !objects.is_complete && !objects.services.contains_key(name),
        };
        let owner = owner(name);
        for address in addresses
            .iter()
            .filter(|address| pool.contains(**address) && may_keep(address))
        {
            if reserve(*address, &owner).is_ok() {
                assigned
                    .ips
                    .entry(name.clone())
                    .or_default()
                    .insert(*address);
            }
        }
    }
    for (name, service) in &objects.services {
        // Addresses that the pool has assigned are among the external ones of a service, too.
        let own = service.load_balancer.as_ref().map(|found| &found.assigned);
        let others = service
            .external
            .addresses
            .iter()
            .filter(|address| !own.is_some_and(|own| own.contains(address)));
        for address in others
            .filter(|address| pool.contains(**address) && !service.external_ips.contains(address))
        {
            reserve(*address, &owner(name)).ok();
        }
    }
    released.add(earlier.values().flatten(), assigned.ips.values().flatten());
    assign_requested(&clients, pool, &mut allocator, &mut assigned);
    assign_free(&clients, pool, released, &mut allocator, &mut assigned);
    assigned
}

fn owner(service: &NamespacedName) -> String {
    format!("service {service}")
}

fn assign_requested(
    clients: &BTreeMap<&NamespacedName, Client<'_>>,
    pool: &LoadBalancerPool,
    allocator: &mut Allocator<IpAddr, String>,
    assigned: &mut AssignedIps,
) {
    for (name, client) in clients {
        for address in &client.load_balancer.requested {
            let own = assigned.ips.entry((*name).clone()).or_default();
            if own.contains(address) || !client.has_family(address.is_ipv4()) {
                continue;
            }
            let problem = if !pool.contains(*address) {
                format!(
                    "which is not in the pool {pool}; use one of these addresses, or omit the request"
                )
            } else if let Err((_, other)) = allocator.reserve(*address, &owner(name)) {
                format!("which {other} has; use another one, or omit the request")
            } else {
                own.insert(*address);
                continue;
            };
            let problem =
                format!("service {name} requests the load balancer address {address}, {problem}");
            assigned.problems.entry((*name).clone()).or_insert(problem);
        }
    }
    assigned.ips.retain(|_, addresses| !addresses.is_empty());
}

fn assign_free(
    clients: &BTreeMap<&NamespacedName, Client<'_>>,
    pool: &LoadBalancerPool,
    released: &Released<IpAddr>,
    allocator: &mut Allocator<IpAddr, String>,
    assigned: &mut AssignedIps,
) {
    for is_ipv4 in [true, false] {
        let family = if is_ipv4 { "IPv4" } else { "IPv6" };
        let mut free = released.last_in(pool.addresses(is_ipv4)).peekable();
        let has_family = free.peek().is_some();
        for (name, client) in clients {
            let own = assigned.ips.get(*name);
            let has_one =
                own.is_some_and(|own| own.iter().any(|address| address.is_ipv4() == is_ipv4));
            if has_one || !client.has_family(is_ipv4) || client.request(is_ipv4).is_some() {
                continue;
            }
            // A dual-stack service may have an address of one family only, if the pool has no other.
            let needs_family = has_family || !client.has_family(!is_ipv4);
            if let Some(address) = allocator.assign(&mut free, &owner(name)) {
                assigned
                    .ips
                    .entry((*name).clone())
                    .or_default()
                    .insert(address);
            } else if needs_family {
                let problem = format!(
                    "service {name} has no {family} load balancer address, because the pool {pool} has no free one; add a \
                     range to --load-balancer-pool, or to loadBalancer.pool of the chart"
                );
                assigned.problems.entry((*name).clone()).or_insert(problem);
            }
        }
    }
}
