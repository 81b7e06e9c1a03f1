//! Assigns IPs from the pools to services of type `LoadBalancer`, one per address family.
//!
//! - A service keeps its addresses for as long as it asks for them and their pool selects it.
//! - Services share an address only if they [agree to](Client::check_sharing). If they stop agreeing,
//!   the service that has had the address longest keeps it.
//! - A service never gets a node IP or an address that another
//!   load balancer has assigned.
//! - Addresses in `externalIPs` are not reserved, because any tenant can set that field.
//! - The addresses of each family in a pool without a selector are a
//!   [shared pool](crate::model::shared_pool).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{AddressRange, IpPrefix, NamespacedName, TrafficPolicy};

use super::allocator::Item as _;
use super::released::Released;
use crate::model::annotations::{SHARING_KEY, SHARING_NAMESPACES};
use crate::model::gateway::SERVICE_LABEL;
use crate::model::load_balancer_pool::{AddressPools, Pool};
use crate::model::shared_pool::{Reserved, SharedPool};
use crate::model::{LoadBalancer, Objects, Service};

/// The load balancer IPs of each service.
pub type LoadBalancerIps = BTreeMap<NamespacedName, BTreeSet<IpAddr>>;

/// The load balancer IPs that [`assign`] gave to services, and the reasons for failed assignments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignedIps {
    pub ips: LoadBalancerIps,
    /// For each service that lacks an address it needs, a message that explains why.
    pub problems: BTreeMap<NamespacedName, String>,
}

/// A service that needs load balancer IPs from the pools.
#[derive(Clone, Copy)]
struct Client<'a> {
    service: &'a Service,
    load_balancer: &'a LoadBalancer,
}

/// Who has an address.
enum Holder<'a> {
    /// A node, or a service whose address the pools do not manage at present. The text names it.
    Other(String),
    /// The services that share the address, or a single service. The list is not empty.
    Clients(Vec<Client<'a>>),
}

/// The addresses of one IP family in one pool.
struct Supply<'a> {
    pool: &'a Pool,
    is_ipv4: bool,
    /// The addresses that have not been tried yet, in the order in which they are assigned.
    candidates: Box<dyn Iterator<Item = IpAddr> + 'a>,
    shares: SharedPool,
}

/// The state of one run of [`assign`].
struct Assignment<'a> {
    pools: &'a AddressPools,
    holders: BTreeMap<IpAddr, Holder<'a>>,
    /// The addresses of the services with each sharing key.
    shared: BTreeMap<&'a str, BTreeSet<IpAddr>>,
    result: AssignedIps,
}

/// Assigns load balancer IPs to all services that `pools` serve. Services keep their `earlier` IPs
/// where possible. IPs that are no longer used are added to `released`, and are reused last.
pub fn assign(
    objects: &Objects,
    earlier: &LoadBalancerIps,
    released: &mut Released<IpAddr>,
    pools: &AddressPools,
) -> AssignedIps {
    let clients = clients_of(objects, pools);
    let mut assignment = Assignment {
        pools,
        holders: BTreeMap::new(),
        shared: BTreeMap::new(),
        result: AssignedIps::default(),
    };

    // Claim addresses in order of precedence: IPs already in use, then requested IPs, then free IPs.
    assignment.reserve_node_ips(objects);
    assignment.keep_earlier(&clients, earlier);
    assignment.keep_for_missing_services(objects, earlier);
    assignment.reserve_foreign_ips(objects);

    let kept = assignment.result.ips.values().flatten();
    released.add(earlier.values().flatten(), kept);
    if pools.pools().is_empty() {
        return assignment.result;
    }

    let mut supplies = assignment.supplies(released);
    for client in &clients {
        for address in &client.load_balancer.requested {
            assignment.assign_requested(*client, *address, &mut supplies);
        }
    }
    for client in &clients {
        for is_ipv4 in [true, false] {
            assignment.assign_free(*client, is_ipv4, &mut supplies);
        }
    }
    assignment.result
}

fn clients_of<'a>(objects: &'a Objects, pools: &AddressPools) -> Vec<Client<'a>> {
    let mut clients = Vec::new();
    for service in objects.services.values() {
        if let Some(load_balancer) = service.load_balancer.as_deref()
            && pools.serves(load_balancer)
        {
            clients.push(Client {
                service,
                load_balancer,
            });
        }
    }
    clients
}

impl Client<'_> {
    fn request(&self, is_ipv4: bool) -> Option<IpAddr> {
        let mut requested = self.load_balancer.requested.iter().copied();
        requested.find(|address| address.is_ipv4() == is_ipv4)
    }

    /// Whether the service still uses the family of `address`, and does not request a different IP.
    fn wants(&self, address: IpAddr) -> bool {
        let request = self.request(address.is_ipv4());
        self.has_family(address.is_ipv4()) && request.is_none_or(|requested| requested == address)
    }

    fn has_family(&self, is_ipv4: bool) -> bool {
        let mut cluster_ips = self.service.cluster_ips.given();
        cluster_ips.any(|address| address.is_ipv4() == is_ipv4)
    }

    /// Checks that this service and `other` can have the same address. The error completes the phrase
    /// "cannot share it, because". The rules are Cilium's.
    fn check_sharing(&self, other: &Self) -> Result<(), String> {
        let own_service = self.service;
        let other_service = other.service;

        let sharing = self.load_balancer.sharing.as_ref();
        let Some((own_sharing, other_sharing)) = sharing
            .zip(other.load_balancer.sharing.as_ref())
            .filter(|(own, other)| own.key == other.key)
        else {
            return Err(format!("they do not have the same {}", SHARING_KEY[0]));
        };

        let own_namespace = &own_service.name.namespace;
        let other_namespace = &other_service.name.namespace;
        let do_both_accept =
            own_sharing.accepts(other_namespace) && other_sharing.accepts(own_namespace);
        if own_namespace != other_namespace && !do_both_accept {
            let annotation = SHARING_NAMESPACES[0];
            return Err(format!("each needs the other's namespace in {annotation}"));
        }

        let common_port = own_service.ports.iter().find(|port| {
            let mut other_ports = other_service.ports.iter();
            other_ports.any(|other| other.port == port.port && other.protocol == port.protocol)
        });
        if let Some(port) = common_port {
            return Err(format!("both have port {} {}", port.port, port.protocol));
        }

        // A node stops announcing the address of a Gateway while its proxy is down.
        let is_gateway = |service: &Service| service.labels.contains_key(SERVICE_LABEL);
        if is_gateway(own_service) || is_gateway(other_service) {
            return Err("a Gateway needs an address of its own".to_owned());
        }

        // One node receives the traffic for both services, so it needs a backend of both.
        let traffic = own_service.external.traffic;
        let have_same_pods =
            !own_service.selector.is_empty() && own_service.selector == other_service.selector;
        if traffic != other_service.external.traffic {
            Err("their externalTrafficPolicy differs".to_owned())
        } else if traffic == TrafficPolicy::Local && !have_same_pods {
            Err("externalTrafficPolicy Local needs the same selector in both".to_owned())
        } else {
            Ok(())
        }
    }
}

impl Supply<'_> {
    /// Whether the pool gives `client` further addresses of this IP family.
    fn is_open_for(&self, client: Client<'_>, is_ipv4: bool) -> bool {
        self.is_ipv4 == is_ipv4 && self.pool.is_open && self.pool.selects(client.service)
    }

    /// Checks that `client` would not use an address that is reserved for other namespaces. A pool
    /// with a selector has no reserve, because it may belong to a single namespace.
    fn check_reserve(&self, client: Client<'_>) -> Result<(), String> {
        if !self.pool.selects_all() {
            return Ok(());
        }

        let result = self.shares.check_reserve(&client.service.name.namespace);
        result.map_err(|reserved: Reserved| {
            let advice = self.pool.advice_to_grow();
            format!("{reserved}; delete unused services of type LoadBalancer, or {advice}")
        })
    }
}

impl<'a> Assignment<'a> {
    /// Reserves the node IPs that lie within a pool, so that no service gets them.
    fn reserve_node_ips(&mut self, objects: &Objects) {
        for node in objects.nodes.values() {
            for address in &node.addresses {
                self.reserve(address.ip, || format!("node {}", node.name));
            }
        }
    }

    /// Lets services keep their previous load balancer IPs, if the IPs still match their requests.
    fn keep_earlier(&mut self, clients: &[Client<'a>], earlier: &LoadBalancerIps) {
        let mut longest_first = clients.to_vec();
        longest_first.sort_by_key(|client| {
            let assigned_at = client.load_balancer.assigned_at.as_ref();
            (assigned_at.is_none(), assigned_at)
        });

        for client in &longest_first {
            for address in earlier.get(&client.service.name).into_iter().flatten() {
                let has_pool =
                    self.pools.offers(client.service, *address) || self.pools.may_lack(*address);
                let may_keep = has_pool && client.wants(*address);
                if may_keep && self.check_available(*client, *address).is_ok() {
                    self.give(*client, *address);
                }
            }
        }
    }

    /// Keeps the IPs of missing services while some objects are unreadable, because these services
    /// may still exist.
    fn keep_for_missing_services(&mut self, objects: &Objects, earlier: &LoadBalancerIps) {
        if objects.is_complete {
            return;
        }

        for (name, addresses) in earlier {
            if !objects.services.contains_key(name) {
                for address in addresses {
                    self.reserve(*address, || format!("service {name}"));
                }
                self.result.ips.insert(name.clone(), addresses.clone());
            }
        }
    }

    /// Reserves the addresses within the pools that other load balancers have assigned.
    fn reserve_foreign_ips(&mut self, objects: &Objects) {
        for (name, service) in &objects.services {
            for address in &service.external.addresses {
                // A service's external addresses also include its IPs from the pools.
                let load_balancer = service.load_balancer.as_ref();
                let is_ours = load_balancer.is_some_and(|state| state.assigned.contains(address));

                if !is_ours && !service.external_ips.contains(address) {
                    self.reserve(*address, || format!("service {name}"));
                }
            }
        }
    }

    /// Returns the addresses of each pool and IP family, in the order in which they are assigned.
    fn supplies(&self, released: &'a Released<IpAddr>) -> Vec<Supply<'a>> {
        let mut supplies = Vec::new();
        for pool in self.pools.pools() {
            for is_ipv4 in [true, false] {
                if pool.addresses(is_ipv4).next().is_some() {
                    supplies.push(Supply {
                        pool,
                        is_ipv4,
                        candidates: Box::new(released.last_in(pool.addresses(is_ipv4))),
                        shares: self.count_shares(pool, is_ipv4),
                    });
                }
            }
        }
        supplies
    }

    /// Counts the IPv4 or IPv6 addresses of a pool that each namespace holds. The addresses of nodes
    /// and of other load balancers do not count as part of the pool.
    fn count_shares(&self, pool: &Pool, is_ipv4: bool) -> SharedPool {
        let mut namespaces = Vec::new();
        let mut capacity = pool_size(pool, is_ipv4);

        for (address, holder) in &self.holders {
            if address.is_ipv4() == is_ipv4 && pool.contains(*address) {
                match holder {
                    Holder::Other(_) => capacity = capacity.saturating_sub(1),
                    Holder::Clients(clients) => namespaces.push(&clients[0].service.name.namespace),
                }
            }
        }
        SharedPool::new("load balancer addresses", capacity, namespaces)
    }

    /// Assigns an address that a service explicitly requests, or reports why that is impossible.
    fn assign_requested(
        &mut self,
        client: Client<'a>,
        address: IpAddr,
        supplies: &mut [Supply<'_>],
    ) {
        let is_ipv4 = address.is_ipv4();
        if self.has_address(client, is_ipv4) || !client.has_family(is_ipv4) {
            return;
        }

        let supply = supplies
            .iter_mut()
            .find(|supply| supply.pool.contains(address) && supply.is_open_for(client, is_ipv4));
        let outcome = match supply {
            Some(supply) => self.take_requested(client, address, supply),
            None => Err(self.why_no_pool_offers(client, address)),
        };

        if let Err(reason) = outcome {
            let name = &client.service.name;
            let problem =
                format!("service {name} requests the load balancer address {address}, {reason}");
            self.report(client, problem);
        }
    }

    fn take_requested(
        &mut self,
        client: Client<'a>,
        address: IpAddr,
        supply: &mut Supply<'_>,
    ) -> Result<(), String> {
        self.check_available(client, address)?;

        // A shared address counts only for its first service.
        if !self.holders.contains_key(&address) {
            supply
                .check_reserve(client)
                .map_err(|reserved| format!("but {reserved}"))?;
            supply.shares.add(&client.service.name.namespace);
        }
        self.give(client, address);
        Ok(())
    }

    fn why_no_pool_offers(&self, client: Client<'_>, address: IpAddr) -> String {
        let pools = self.pools.pools();
        if let Some(pool) = pools.iter().find(|pool| pool.contains(address)) {
            let reason = if pool.selects(client.service) {
                "assigns no further addresses"
            } else {
                "does not select the service"
            };
            return format!("but {pool} {reason}; use another address, or omit the request");
        }

        match pools {
            [pool] => {
                format!("which is not in {pool}; use one of its addresses, or omit the request")
            }
            _ => {
                "which is not in any pool; use an address of a pool, or omit the request".to_owned()
            }
        }
    }

    /// Assigns a free address if a service neither has nor requests an address of this IP family.
    fn assign_free(&mut self, client: Client<'a>, is_ipv4: bool, supplies: &mut [Supply<'_>]) {
        let needs_address = client.has_family(is_ipv4)
            && client.request(is_ipv4).is_none()
            && !self.has_address(client, is_ipv4);
        if !needs_address {
            return;
        }

        if let Some(address) = self.address_to_share(client, is_ipv4) {
            self.give(client, address);
            return;
        }

        let mut shortage = None;
        for supply in supplies.iter_mut() {
            if supply.is_open_for(client, is_ipv4) {
                match self.take_free(client, supply) {
                    Ok(()) => return,
                    Err(reason) => shortage = Some(reason),
                }
            }
        }

        // A dual-stack service can do without an IP family for which there is no pool.
        let has_other_family = client.has_family(!is_ipv4)
            && (self.has_address(client, !is_ipv4)
                || supplies
                    .iter()
                    .any(|supply| supply.is_open_for(client, !is_ipv4)));
        if shortage.is_none() && has_other_family {
            return;
        }

        let family = if is_ipv4 { "IPv4" } else { "IPv6" };
        let reason = shortage.unwrap_or_else(|| {
            format!(
                "no enabled pool with {family} addresses selects it; add a range to --load-balancer-pool, or \
                 check the serviceSelector of the CiliumLoadBalancerIPPools"
            )
        });
        let name = &client.service.name;
        let problem =
            format!("service {name} has no {family} load balancer address, because {reason}");
        self.report(client, problem);
    }

    /// Returns an address of other services that `client` can share.
    fn address_to_share(&self, client: Client<'_>, is_ipv4: bool) -> Option<IpAddr> {
        let key = client.load_balancer.sharing.as_ref()?.key.as_str();
        let is_offered = |address: IpAddr| {
            let mut pools = self.pools.pools().iter();
            pools.any(|pool| pool.is_open && pool.contains(address) && pool.selects(client.service))
        };

        self.shared.get(key)?.iter().copied().find(|address| {
            address.is_ipv4() == is_ipv4
                && is_offered(*address)
                && self.check_available(client, *address).is_ok()
        })
    }

    fn take_free(&mut self, client: Client<'a>, supply: &mut Supply<'_>) -> Result<(), String> {
        supply.check_reserve(client)?;

        let is_free = |address: &IpAddr| !self.holders.contains_key(address);
        let Some(address) = supply.candidates.find(is_free) else {
            let pool = supply.pool;
            return Err(format!("{pool} is exhausted; {}", pool.advice_to_grow()));
        };

        supply.shares.add(&client.service.name.namespace);
        self.give(client, address);
        Ok(())
    }

    /// Checks that no other holder keeps `client` from having `address`.
    fn check_available(&self, client: Client<'_>, address: IpAddr) -> Result<(), String> {
        let taken_by = |holder: &str| {
            format!("which is assigned to {holder}; use another one, or omit the request")
        };
        let others = match self.holders.get(&address) {
            None => return Ok(()),
            Some(Holder::Other(holder)) => return Err(taken_by(holder)),
            Some(Holder::Clients(others)) => others,
        };

        for other in others {
            let name = &other.service.name;
            match client.check_sharing(other) {
                Ok(()) => {}
                Err(reason) if client.load_balancer.sharing.is_some() => {
                    return Err(format!(
                        "but cannot share it with service {name}, because {reason}"
                    ));
                }
                Err(_) => return Err(taken_by(&format!("service {name}"))),
            }
        }
        Ok(())
    }

    fn has_address(&self, client: Client<'_>, is_ipv4: bool) -> bool {
        let addresses = self.result.ips.get(&client.service.name);
        let mut addresses = addresses.into_iter().flatten();
        addresses.any(|address| address.is_ipv4() == is_ipv4)
    }

    fn give(&mut self, client: Client<'a>, address: IpAddr) {
        let entry = self.holders.entry(address);
        if let Holder::Clients(clients) = entry.or_insert(Holder::Clients(Vec::new())) {
            clients.push(client);
        }
        if let Some(sharing) = &client.load_balancer.sharing {
            self.shared.entry(&sharing.key).or_default().insert(address);
        }

        let addresses = self.result.ips.entry(client.service.name.clone());
        addresses.or_default().insert(address);
    }

    /// Keeps an address of a pool from being assigned. Its first holder stays.
    fn reserve(&mut self, address: IpAddr, holder: impl FnOnce() -> String) {
        if self.pools.contains(address) {
            let entry = self.holders.entry(address);
            entry.or_insert_with(|| Holder::Other(holder()));
        }
    }

    /// Reports the first problem of a service.
    fn report(&mut self, client: Client<'_>, problem: String) {
        let entry = self.result.problems.entry(client.service.name.clone());
        entry.or_insert(problem);
    }
}

/// Returns the number of distinct IPv4 or IPv6 addresses in the pool, whose ranges may overlap.
fn pool_size(pool: &Pool, is_ipv4: bool) -> u128 {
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
