//! Assigns cluster IPs of one address family to services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_kvstore_schema::{Family, NamespacedName, Prefix};

use super::allocator::{Allocator, Item};
use super::released::Released;
use crate::model::shared_pool::SharedPool;
use crate::model::{ClusterIps, Objects, RequestedAddress, Service, update_all};

const SHORTAGE_ADVICE: &str = "delete unused services, or use a larger --service-cidr";

/// Assigns a cluster IP to each service that needs one. Returns the automatically allocated IPs.
///
/// Services first keep their `earlier` IPs, then explicitly requested IPs are reserved, and the
/// remaining services get free IPs. `field` selects a service's cluster IP of this address family.
/// `owners` has the previous owner of each IP, and is updated.
pub(super) fn assign<A: Family + Item>(
    objects: &mut Objects,
    field: fn(&mut ClusterIps) -> &mut RequestedAddress<A>,
    earlier: &BTreeMap<NamespacedName, A>,
    owners: &mut BTreeMap<A, NamespacedName>,
    released: &mut Released<A>,
    cidr: Option<Prefix<A>>,
    problems: &mut Vec<String>,
) -> BTreeMap<NamespacedName, A> {
    let request = |service: &Service| *field(&mut service.cluster_ips.clone());
    let requests: BTreeMap<NamespacedName, RequestedAddress<A>> = objects
        .services
        .iter()
        .map(|(name, service)| (name.clone(), request(service)))
        .collect();
    let needs_allocation = |request: &RequestedAddress<A>| match request {
        RequestedAddress::Any => true,
        RequestedAddress::AnyIfPossible => cidr.is_some(),
        RequestedAddress::Given(_) | RequestedAddress::None | RequestedAddress::Headless => false,
    };

    let mut allocator = Allocator::new();
    let mut allocated_ips = allocator.keep(
        earlier,
        |name| name,
        |name, address| {
            // If some objects or service imports could not be read, a service that seems deleted
            // may still exist. Keep its cluster IP reserved in that case.
            let may_exist = !objects.is_complete
                || (!objects.has_all_imports && name.exported_name().is_some());
            let is_still_needed = requests.get(name).map_or(may_exist, needs_allocation);
            is_still_needed && cidr.is_some_and(|cidr| cidr.contains(address))
        },
    );

    // Services also keep the requested IPs that they already hold.
    for (&address, name) in &*owners {
        let is_still_requested = match requests.get(name) {
            Some(request) => request.given() == Some(address),
            None => !objects.is_complete,
        };
        if is_still_requested && cidr.is_some_and(|cidr| is_usable(cidr, address)) {
            allocator.reserve(address, name).ok();
        }
    }

    let holders = allocator.assignments().map(|(_, name)| &name.namespace);
    let mut shares = SharedPool::new("cluster IPs", cidr.map_or(0, usable_count), holders);
    let requested_ips = reserve_requested(&mut allocator, &mut shares, &requests, cidr, problems);

    // Hand out released IPs last, because clients may still have them cached.
    released.add(earlier.values(), allocated_ips.values());
    let mut pool = released.last_in(cidr.into_iter().flat_map(usable_addresses));
    for (name, request) in &requests {
        if !needs_allocation(request) || allocated_ips.contains_key(name) {
            continue;
        }
        if let Err(reserved) = shares.check_reserve(&name.namespace) {
            let family = A::NAME;
            problems.push(format!(
                "service {name} has no {family} clusterIP, because {reserved}; {SHORTAGE_ADVICE}"
            ));
        } else if let Some(address) = allocator.assign(&mut pool, name) {
            shares.add(&name.namespace);
            allocated_ips.insert(name.clone(), address);
        } else {
            problems.push(no_address_message(name, cidr));
        }
    }
    *owners = allocator
        .assignments()
        .map(|(address, name)| (address, name.clone()))
        .collect();

    // Write the IPs to the services. A service whose requested IP was refused is left without one.
    update_all(&mut objects.services, |name, service| {
        let address = field(&mut service.cluster_ips);
        let assigned = requested_ips.get(name).or_else(|| allocated_ips.get(name));
        *address = match (*address, assigned) {
            (_, Some(assigned)) => RequestedAddress::Given(*assigned),
            // The requested IP was refused, so the service still needs an IP.
            (RequestedAddress::Given(_), None) => RequestedAddress::Any,
            // No cluster IP of this family is available, but the service does not require this
            // family.
            (RequestedAddress::AnyIfPossible, None) => RequestedAddress::None,
            (request, None) => request,
        };
    });
    allocated_ips
}

/// Reserves and returns the cluster IPs that services explicitly request. Reports a problem for each
/// IP that is not available.
fn reserve_requested<'a, A: Family + Item>(
    allocator: &mut Allocator<A, NamespacedName>,
    shares: &mut SharedPool,
    requests: &'a BTreeMap<NamespacedName, RequestedAddress<A>>,
    cidr: Option<Prefix<A>>,
    problems: &mut Vec<String>,
) -> BTreeMap<&'a NamespacedName, A> {
    let mut requested_ips = BTreeMap::new();
    for (name, request) in requests {
        let RequestedAddress::Given(address) = *request else {
            continue;
        };
        if let Err(reason) = reserve(allocator, shares, name, address, cidr) {
            problems.push(format!(
                "service {name} requests clusterIP {address}, {reason}"
            ));
        } else {
            requested_ips.insert(name, address);
        }
    }
    requested_ips
}

/// Explains why no cluster IP could be allocated: the service CIDR is exhausted or not configured.
fn no_address_message<A: Family>(name: &NamespacedName, cidr: Option<Prefix<A>>) -> String {
    let family = A::NAME;
    match cidr {
        Some(cidr) => format!(
            "service {name} has no {family} clusterIP, because the service CIDR {cidr} has no free \
             address; use a larger --service-cidr"
        ),
        None => format!(
            "service {name} has no {family} clusterIP, because the cluster has no {family} service \
             CIDR; add one with --service-cidr"
        ),
    }
}

/// Reserves the address that a service requests, or returns why it is not available.
fn reserve<A: Family + Item>(
    allocator: &mut Allocator<A, NamespacedName>,
    shares: &mut SharedPool,
    service: &NamespacedName,
    address: A,
    cidr: Option<Prefix<A>>,
) -> Result<(), String> {
    let family = A::NAME;
    let Some(cidr) = cidr else {
        return Err(format!(
            "but the cluster has no {family} service CIDR; add one with --service-cidr, or omit clusterIP"
        ));
    };
    if !is_usable(cidr, address) {
        return Err(format!(
            "which is not an address of the service CIDR {cidr}; use one of these addresses, or omit \
             clusterIP"
        ));
    }

    if allocator
        .conflict(address)
        .is_some_and(|(_, owner)| owner == service)
    {
        return Ok(());
    }

    shares
        .check_reserve(&service.namespace)
        .map_err(|reserved| format!("but {reserved}; {SHORTAGE_ADVICE}"))?;
    allocator.reserve(address, service).map_err(|(_, owner)| {
        format!("which is assigned to service {owner}; use another one, or omit clusterIP")
    })?;
    shares.add(&service.namespace);
    Ok(())
}

/// Returns the number of addresses in `cidr` that are [usable](is_usable).
fn usable_count<A: Family>(cidr: Prefix<A>) -> u128 {
    let has_broadcast = matches!(cidr.network().into(), IpAddr::V4(_));
    match cidr.last_host() {
        last @ (0 | 1) => last + 1,
        last => last - u128::from(has_broadcast),
    }
}

/// Returns the usable addresses of `cidr` in the order of assignment.
///
/// The lowest 1/16 of the CIDR (at least 16 and at most 256 addresses) comes last, because users
/// choose static cluster IPs from that band (KEP-3070).
fn usable_addresses<A: Family>(cidr: Prefix<A>) -> impl Iterator<Item = A> {
    let first = cidr.network().number();
    let size = cidr.last_host().saturating_add(1);
    let static_size = (size / 16).clamp(16, 256).min(size);

    let address = move |host: u128| A::from_number(first.checked_add(host)?);
    let hosts = (static_size..size).chain(0..static_size);
    hosts
        .filter_map(address)
        .filter(move |address| is_usable(cidr, *address))
}

/// Whether `address` is in `cidr` and is neither its network address nor its IPv4 broadcast address.
/// In a CIDR of one or two addresses, every address is usable.
fn is_usable<A: Family>(cidr: Prefix<A>, address: A) -> bool {
    let last = cidr.last_host();
    let host = address.number() & last;
    let has_broadcast = matches!(address.into(), IpAddr::V4(_));
    cidr.contains(address) && (last <= 1 || (host != 0 && !(has_broadcast && host == last)))
}
