//! Assigns IPs from the pool to services of type `LoadBalancer`, one per address family.
//!
//! - A service keeps its addresses for as long as it asks for them.
//! - No two services share an address. A service never gets a node IP or an address that another
//!   load balancer has assigned.
//! - Addresses in `externalIPs` are not reserved, because any tenant can set that field.
//! - The addresses of each family are a [shared pool](crate::model::shared_pool).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{AddressRange, IpPrefix, NamespacedName};

use super::allocator::{Allocator, Item as _};
use super::released::Released;
use crate::model::load_balancer_pool::LoadBalancerPool;
use crate::model::shared_pool::SharedPool;
use crate::model::{LoadBalancer, Objects, Service};

const SHORTAGE_ADVICE: &str =
    "delete unused services of type LoadBalancer, or add a range to --load-balancer-pool";

/// The load balancer IPs of each service.
pub type LoadBalancerIps = BTreeMap<NamespacedName, BTreeSet<IpAddr>>;

/// The load balancer IPs that [`assign`] gave to services, and the reasons for failed assignments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignedIps {
    pub ips: LoadBalancerIps,
    /// For each service that lacks an address it needs, a message that explains why.
    pub problems: BTreeMap<NamespacedName, String>,
}

/// A service that needs load balancer IPs from the pool.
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

    /// Whether the service may keep a load balancer IP: it must still use that address family and must
    /// not request a different IP.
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

/// Assigns load balancer IPs to all services that `pool` serves. Services keep their `earlier` IPs
/// where possible. IPs that are no longer used are added to `released`, and are reused last.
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

    let mut clients: BTreeMap<&NamespacedName, Client<'_>> = BTreeMap::new();
    for (name, service) in &objects.services {
        if let Some(load_balancer) = service.load_balancer.as_deref()
            && pool.serves(load_balancer)
        {
            let client = Client {
                service,
                load_balancer,
            };
            clients.insert(name, client);
        }
    }

    // Claim addresses in order of precedence: IPs already in use, then requested IPs, then free IPs.
    let mut allocator = Allocator::new();
    reserve_node_ips(objects, pool, &mut allocator);
    keep_earlier(
        objects,
        earlier,
        &clients,
        pool,
        &mut allocator,
        &mut assigned,
    );
    reserve_foreign_ips(objects, pool, &mut allocator);
    released.add(earlier.values().flatten(), assigned.ips.values().flatten());
    assign_requested(&clients, pool, &mut allocator, &mut assigned);
    assign_free(&clients, pool, released, &mut allocator, &mut assigned);
    assigned
}

/// Reserves the node IPs that lie within the load balancer pool, so that no service gets them.
fn reserve_node_ips(
    objects: &Objects,
    pool: &LoadBalancerPool,
    allocator: &mut Allocator<IpAddr, String>,
) {
    for node in objects.nodes.values() {
        let owner = format!("node {}", node.name);
        for address in node
            .addresses
            .iter()
            .filter(|address| pool.contains(address.ip))
        {
            // The reservation fails if two nodes have the same IP. Ignore that error, because
            // duplicate node IPs are reported elsewhere.
            allocator.reserve(address.ip, &owner).ok();
        }
    }
}

/// Lets services keep their previous load balancer IPs, if the IPs still match their requests.
fn keep_earlier(
    objects: &Objects,
    earlier: &LoadBalancerIps,
    clients: &BTreeMap<&NamespacedName, Client<'_>>,
    pool: &LoadBalancerPool,
    allocator: &mut Allocator<IpAddr, String>,
    assigned: &mut AssignedIps,
) {
    for (name, addresses) in earlier {
        let may_keep = |address: &IpAddr| match clients.get(name) {
            Some(client) => client.may_keep(*address),
            // Keep the IP of a missing service while some objects are unreadable, because the service
            // may still exist.
            None => !objects.is_complete && !objects.services.contains_key(name),
        };
        let owner = owner(name);
        for address in addresses
            .iter()
            .filter(|address| pool.contains(**address) && may_keep(address))
        {
            if allocator.reserve(*address, &owner).is_ok() {
                assigned
                    .ips
                    .entry(name.clone())
                    .or_default()
                    .insert(*address);
            }
        }
    }
}

/// Reserves the addresses within the pool that other load balancers have assigned.
fn reserve_foreign_ips(
    objects: &Objects,
    pool: &LoadBalancerPool,
    allocator: &mut Allocator<IpAddr, String>,
) {
    for (name, service) in &objects.services {
        for address in &service.external.addresses {
            // A service's external addresses include the IPs that it got from this pool. Skip
            // those, because only the IPs of other load balancers are reserved here.
            let is_from_pool = service
                .load_balancer
                .as_ref()
                .is_some_and(|load_balancer| load_balancer.assigned.contains(address));
            if !is_from_pool && pool.contains(*address) && !service.external_ips.contains(address) {
                allocator.reserve(*address, &owner(name)).ok();
            }
        }
    }
}

fn owner(service: &NamespacedName) -> String {
    format!("service {service}")
}

/// Counts the IPv4 or IPv6 addresses that each namespace holds. The addresses of nodes and of other
/// load balancers do not count as part of the pool.
fn count_shares(
    pool: &LoadBalancerPool,
    is_ipv4: bool,
    allocator: &Allocator<IpAddr, String>,
    ips: &LoadBalancerIps,
) -> SharedPool {
    let mut holders = Vec::new();
    for (name, addresses) in ips {
        let of_family = addresses
            .iter()
            .filter(|address| address.is_ipv4() == is_ipv4);
        holders.extend(of_family.map(|_| &name.namespace));
    }

    let taken_count = allocator
        .assignments()
        .filter(|(address, _)| address.is_ipv4() == is_ipv4)
        .count();
    let foreign_count = taken_count.saturating_sub(holders.len());
    let capacity = pool_size(pool, is_ipv4).saturating_sub(foreign_count as u128);
    SharedPool::new("load balancer addresses", capacity, holders)
}

/// Returns the number of distinct IPv4 or IPv6 addresses in the pool, whose ranges may overlap.
fn pool_size(pool: &LoadBalancerPool, is_ipv4: bool) -> u128 {
    let spans: BTreeSet<(u128, u128)> = pool
        .ranges
        .iter()
        .filter(|range| range.is_ipv4() == is_ipv4)
        .flat_map(AddressRange::cidrs)
        .map(|cidr| match cidr {
            IpPrefix::V4(cidr) => cidr.span(),
            IpPrefix::V6(cidr) => cidr.span(),
        })
        .collect();

    let mut size = 0;
    let mut counted_until = 0;
    for (first, last) in spans {
        let end = last.saturating_add(1);
        size += end.saturating_sub(first.max(counted_until));
        counted_until = end.max(counted_until);
    }
    size
}

/// Assigns the load balancer IPs that services explicitly request. Reports a problem if an IP is
/// outside the pool, already taken, or needed for other namespaces.
fn assign_requested(
    clients: &BTreeMap<&NamespacedName, Client<'_>>,
    pool: &LoadBalancerPool,
    allocator: &mut Allocator<IpAddr, String>,
    assigned: &mut AssignedIps,
) {
    let mut ipv4_shares = count_shares(pool, true, allocator, &assigned.ips);
    let mut ipv6_shares = count_shares(pool, false, allocator, &assigned.ips);

    for (name, client) in clients {
        for address in &client.load_balancer.requested {
            let service_ips = assigned.ips.entry((*name).clone()).or_default();
            if service_ips.contains(address) || !client.has_family(address.is_ipv4()) {
                continue;
            }

            let shares = if address.is_ipv4() {
                &mut ipv4_shares
            } else {
                &mut ipv6_shares
            };
            let problem = if !pool.contains(*address) {
                format!(
                    "which is not in the pool {pool}; use one of these addresses, or omit the request"
                )
            } else if let Err(reserved) = shares.check_reserve(&name.namespace) {
                format!("but {reserved}; {SHORTAGE_ADVICE}")
            } else if let Err((_, other)) = allocator.reserve(*address, &owner(name)) {
                format!("which is assigned to {other}; use another one, or omit the request")
            } else {
                shares.add(&name.namespace);
                service_ips.insert(*address);
                continue;
            };
            let problem =
                format!("service {name} requests the load balancer address {address}, {problem}");
            assigned.problems.entry((*name).clone()).or_insert(problem);
        }
    }
    assigned.ips.retain(|_, addresses| !addresses.is_empty());
}

/// Assigns a free address for each family in which a service neither has nor requests an address.
fn assign_free(
    clients: &BTreeMap<&NamespacedName, Client<'_>>,
    pool: &LoadBalancerPool,
    released: &Released<IpAddr>,
    allocator: &mut Allocator<IpAddr, String>,
    assigned: &mut AssignedIps,
) {
    for is_ipv4 in [true, false] {
        let family = if is_ipv4 { "IPv4" } else { "IPv6" };
        let mut free_ips = released.last_in(pool.addresses(is_ipv4)).peekable();
        let pool_has_family = free_ips.peek().is_some();
        let mut shares = count_shares(pool, is_ipv4, allocator, &assigned.ips);
        for (name, client) in clients {
            let has_address = assigned
                .ips
                .get(*name)
                .is_some_and(|ips| ips.iter().any(|address| address.is_ipv4() == is_ipv4));
            if has_address || !client.has_family(is_ipv4) || client.request(is_ipv4).is_some() {
                continue;
            }

            // If the pool has no range of this IP family, a missing address is not reported as a
            // problem for a dual-stack service, which can use the other family.
            let needs_family = pool_has_family || !client.has_family(!is_ipv4);
            if let Err(reserved) = shares.check_reserve(&name.namespace) {
                let problem = format!(
                    "service {name} has no {family} load balancer address, because {reserved}; {SHORTAGE_ADVICE}"
                );
                assigned.problems.entry((*name).clone()).or_insert(problem);
            } else if let Some(address) = allocator.assign(&mut free_ips, &owner(name)) {
                shares.add(&name.namespace);
                assigned
                    .ips
                    .entry((*name).clone())
                    .or_default()
                    .insert(address);
            } else if needs_family {
                let problem = format!(
                    "service {name} has no {family} load balancer address, because the pool {pool} is exhausted; add a range to --load-balancer-pool"
                );
                assigned.problems.entry((*name).clone()).or_insert(problem);
            }
        }
    }
}
