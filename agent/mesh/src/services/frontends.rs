//! Computes the frontends of a service: the addresses and ports at which clients reach it.
//!
//! | frontend | client in the mesh | external client |
//! |---|---|---|
//! | cluster IP | all backends, or those of this node (`internalTrafficPolicy`) | with `bpf.lbExternalClusterIP`, the same backends; otherwise not reachable |
//! | external IP, `NodePort` | all backends | all backends, or those of this node (`externalTrafficPolicy`) |
//!
//! A client in the mesh that connects to another node's `NodePort` is treated as external if
//! `externalTrafficPolicy` restricts the port to that node's backends.
//!
//! This is what kube-proxy does. As there, `loadBalancerSourceRanges` restrict pods and external
//! clients, at external IPs only. A `NodePort` has no such restriction, because the load balancer
//! in front of it checks the ranges itself. The ranges also restrict external clients at a cluster IP,
//! which would otherwise be a way around them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_bpf_maps::{Address, ServiceKey};
use landbridge_kvstore_schema::{
    BalanceAlgorithm, ExternalAccess, ForwardingMode, LocalPort, LocalService, NamespacedName,
    Protocol, RequestBalancing, TrafficPolicy,
};

use crate::maps::protocol_numbers;
use crate::services::reserved_ports::ReservedPorts;

pub(crate) struct Frontend<'a> {
    pub(crate) key: ServiceKey,
    /// The port of the service behind the frontend.
    pub(crate) port: &'a LocalPort,
    pub(crate) backends: BackendScope,
}

impl Frontend<'_> {
    /// Whether the frontend serves pods at a cluster IP or external IP, rather than at a
    /// `NodePort`.
    pub(crate) fn is_for_pods(&self) -> bool {
        self.key.scope == ServiceKey::INTERNAL && !self.key.is_node_port()
    }

    /// Returns the L7 load balancing settings, if the proxy balances pod requests to this frontend.
    pub(crate) fn request_balancing<'a>(
        &self,
        service: &'a LocalService,
    ) -> Option<&'a RequestBalancing> {
        let settings = service.balance.per_request.as_deref();
        settings.filter(|settings| {
            self.is_for_pods() && !settings.opaque_ports.contains(&self.port.port.get())
        })
    }

    /// Whether `loadBalancerSourceRanges` restrict the clients of this frontend.
    pub(crate) fn is_restricted(&self, service: &LocalService) -> bool {
        let is_internal_cluster_ip = self.key.scope == ServiceKey::INTERNAL
            && service.addresses.contains(&self.key.address.into());
        let mut ranges = service.external.source_ranges.iter();

        !is_internal_cluster_ip
            && !self.key.is_node_port()
            && ranges.any(|range| range.network().is_ipv4() == self.key.address.is_ipv4())
    }

    /// Whether the frontend is a `NodePort` with `externalTrafficPolicy: Local`. See
    /// [`ServiceSettings::is_for_this_node`](landbridge_bpf_maps::ServiceSettings::is_for_this_node).
    pub(crate) fn is_for_this_node(&self, external: &ExternalAccess) -> bool {
        self.key.is_node_port() && external.traffic == TrafficPolicy::Local
    }

    /// Returns the service map key with which clients in the mesh reach this address and port.
    /// Conflicts between services are decided on this key, for external clients too.
    pub(crate) fn internal_key(&self) -> ServiceKey {
        ServiceKey {
            scope: ServiceKey::INTERNAL,
            ..self.key
        }
    }

    /// Formats the frontend for messages, such as `10.0.0.1 port 80 TCP`.
    pub(crate) fn describe(&self) -> String {
        let ServiceKey { address, port, .. } = self.key;
        let port = u16::from_be_bytes(port);
        let protocol = self.port.protocol;
        if self.key.is_node_port() {
            format!("NodePort {port} {protocol}")
        } else {
            format!("{} port {port} {protocol}", IpAddr::from(address))
        }
    }
}

/// The backends that a frontend can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackendScope {
    All,
    ThisNode,
}

impl From<TrafficPolicy> for BackendScope {
    fn from(policy: TrafficPolicy) -> Self {
        match policy {
            TrafficPolicy::Cluster => Self::All,
            TrafficPolicy::Local => Self::ThisNode,
        }
    }
}

/// Returns all frontends of a service. If two have the same map key, callers must use the first.
pub(crate) fn frontends_of(service: &LocalService) -> impl Iterator<Item = Frontend<'_>> {
    at_cluster_ips(service)
        .chain(at_external_cluster_ips(service))
        .chain(at_other_addresses(service))
        .chain(later_choices(service))
}

/// Returns the [entries](ServiceKey::SECOND_CHOICE) that find the backends of TCP connections which a
/// router has moved to another node. They have backends only with direct server return.
fn later_choices(service: &LocalService) -> impl Iterator<Item = Frontend<'_>> {
    let can_move = service.balance.algorithm == BalanceAlgorithm::Maglev
        && service.balance.forwarding_mode != Some(ForwardingMode::Snat);

    let external_addresses = service.external.addresses.iter();
    let external_addresses =
        external_addresses.filter(|_| service.external.traffic == TrafficPolicy::Cluster);
    let cluster_ips = service
        .external_cluster_ips()
        .filter(|_| service.traffic == TrafficPolicy::Cluster);

    // A cluster that prefers other backends would not return a packet to the first choice.
    let scopes: &[u8] = if service.global && !service.has_relative_preference() {
        &[ServiceKey::SECOND_CHOICE, ServiceKey::THIRD_CHOICE]
    } else {
        &[ServiceKey::SECOND_CHOICE]
    };

    combinations(external_addresses.chain(cluster_ips), &service.ports)
        .filter(move |(_, port)| can_move && port.protocol == Protocol::Tcp)
        .flat_map(move |(address, port)| {
            let in_scope =
                move |scope: &u8| at(address, port.port, port, *scope, BackendScope::All);
            scopes.iter().flat_map(in_scope)
        })
}

fn at_cluster_ips(service: &LocalService) -> impl Iterator<Item = Frontend<'_>> {
    combinations(&service.addresses, &service.ports).flat_map(|(address, port)| {
        at(
            address,
            port.port,
            port,
            ServiceKey::INTERNAL,
            service.traffic.into(),
        )
    })
}

fn at_external_cluster_ips(service: &LocalService) -> impl Iterator<Item = Frontend<'_>> {
    combinations(service.external_cluster_ips(), &service.ports).flat_map(|(address, port)| {
        let backends = external_backends(port, service.traffic);
        at(address, port.port, port, ServiceKey::EXTERNAL, backends)
    })
}

/// Returns the backends that external clients of a port can use.
fn external_backends(port: &LocalPort, policy: TrafficPolicy) -> BackendScope {
    // Reaching other nodes requires masquerading, which cannot rewrite SCTP ports.
    if port.protocol == Protocol::Sctp {
        BackendScope::ThisNode
    } else {
        policy.into()
    }
}

/// Returns the frontends at a service's external addresses and node ports. Each address and port
/// has one frontend for clients in the mesh, and one for external clients.
fn at_other_addresses(service: &LocalService) -> impl Iterator<Item = Frontend<'_>> {
    let LocalService {
        addresses,
        ports,
        external,
        ..
    } = service;

    // A service has NodePorts for the IP families of its cluster IPs, or for IPv4 if it has no
    // cluster IP yet.
    let has_ipv4 = addresses.is_empty() || addresses.iter().any(IpAddr::is_ipv4);
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
    let node_wildcards = [
        has_ipv4.then_some(ServiceKey::NODE_PORT),
        has_ipv6.then_some(ServiceKey::NODE_PORT6),
    ];
    let node_ports = node_wildcards
        .into_iter()
        .flatten()
        .flat_map(|node_wildcard| {
            ports
                .iter()
                .filter_map(move |port| Some((node_wildcard, port.node_port?, port)))
        });
    let external_ports =
        combinations(&external.addresses, ports).map(|(address, port)| (address, port.port, port));

    external_ports
        .chain(node_ports)
        .flat_map(|(address, number, port)| {
            let internal_frontends = at(
                address,
                number,
                port,
                ServiceKey::INTERNAL,
                BackendScope::All,
            );
            let backends = external_backends(port, external.traffic);
            internal_frontends.chain(at(address, number, port, ServiceKey::EXTERNAL, backends))
        })
}

/// Pairs each of a service's IP addresses with each of its ports.
fn combinations<'a>(
    addresses: impl IntoIterator<Item = &'a IpAddr>,
    ports: &'a [LocalPort],
) -> impl Iterator<Item = (Address, &'a LocalPort)> {
    let addresses = addresses
        .into_iter()
        .map(|ip| Address::from(ip.to_canonical()));
    addresses.flat_map(|address| ports.iter().map(move |port| (address, port)))
}

/// Returns a frontend for each IP protocol of the port.
pub(super) fn at(
    address: Address,
    number: NonZeroU16,
    port: &LocalPort,
    scope: u8,
    backends: BackendScope,
) -> impl Iterator<Item = Frontend<'_>> {
    keys(address, number, port.protocol, scope).map(move |key| Frontend {
        key,
        port,
        backends,
    })
}

/// Returns a service map key for each IP protocol of a port.
fn keys(
    address: Address,
    number: NonZeroU16,
    protocol: Protocol,
    scope: u8,
) -> impl Iterator<Item = ServiceKey> {
    let port = number.get().to_be_bytes();
    protocol_numbers(protocol)
        .iter()
        .map(move |protocol| ServiceKey {
            address,
            port,
            protocol: *protocol,
            scope,
        })
}

/// Returns a service map key (for internal clients) for each port of the service's backends whose
/// IP is in `addresses`.
fn backend_keys(
    service: &LocalService,
    addresses: &BTreeSet<IpAddr>,
) -> impl Iterator<Item = ServiceKey> {
    let backends = service
        .all_backends()
        .filter(|(address, _)| addresses.contains(*address));
    backends.flat_map(|(address, backend)| {
        let address = Address::from(address.to_canonical());
        let ports = backend.ports.values();
        ports.flat_map(move |port| keys(address, port.port, port.protocol, ServiceKey::INTERNAL))
    })
}

/// Maps each load balancer IP to its holder, the service that owns all ports of the IP, even unused
/// ports. This covers IPs that this cluster announces or that another load balancer has assigned,
/// except for node IPs.
///
/// If two services have the same address, one that has it from this cluster's pools is the holder,
/// and otherwise the first service by name.
pub(crate) fn holders<'a>(
    services: &'a BTreeMap<NamespacedName, LocalService>,
    reserved: ReservedPorts<'_>,
) -> BTreeMap<Address, &'a NamespacedName> {
    let mut holders = pool_holders(services);
    for (name, service) in services {
        let assigned = service
            .external
            .assigned
            .iter()
            .filter(|address| !reserved.is_node(**address));
        for address in assigned {
            holders
                .entry(Address::from(address.to_canonical()))
                .or_insert(name);
        }
    }
    holders
}

/// Maps each address that this cluster's pools have assigned to the first service that has it.
fn pool_holders(
    services: &BTreeMap<NamespacedName, LocalService>,
) -> BTreeMap<Address, &NamespacedName> {
    let mut holders = BTreeMap::new();
    for (name, service) in services {
        for address in service.external.pool_addresses() {
            let address = Address::from(address.to_canonical());
            holders.entry(address).or_insert(name);
        }
    }
    holders
}

/// Decides which service owns each address and port, because several services may claim the same
/// one. The result uses the service map keys for clients in the mesh. The first rule that applies
/// decides:
///
/// | address and port | owner |
/// |---|---|
/// | a cluster IP | its service |
/// | [reserved](ReservedPorts) | none |
/// | assigned by this cluster, which may share it | the first of those services by name that uses the port |
/// | assigned only by another load balancer | the first service by name that uses the port |
/// | another port of such an address | its [holder](holders), which does not use it |
/// | a backend | its service, which does not use it as a frontend |
/// | in `externalIPs` | the first service by name |
///
/// Backends are protected because they include the Kubernetes API servers and the store, which
/// nodes need to learn that an offending service was deleted. A service that does not fit into the
/// BPF maps (`is_served` is false) keeps its cluster IPs and backends, but owns no other addresses.
pub(crate) fn owners<'a>(
    services: &'a BTreeMap<NamespacedName, LocalService>,
    is_served: impl Fn(&NamespacedName) -> bool,
    reserved: ReservedPorts<'_>,
) -> BTreeMap<ServiceKey, &'a NamespacedName> {
    let mut owners = BTreeMap::new();
    for (name, service) in services {
        for frontend in at_cluster_ips(service) {
            owners.entry(frontend.internal_key()).or_insert(name);
        }
    }

    // For each load balancer IP, find the service that has a claim on all of its ports.
    let holders = holders(services, reserved);
    let pool_holders = pool_holders(services);
    let mut external_ip_claims = Vec::new();
    for (name, service) in services.iter().filter(|(name, _)| is_served(name)) {
        let external = &service.external;
        for frontend in
            at_other_addresses(service).filter(|frontend| !reserved.keeps(service, &frontend.key))
        {
            let key = frontend.internal_key();
            let address = IpAddr::from(frontend.key.address);
            let holder = holders.get(&key.address).copied();

            // A status that names an address of the pools proves nothing, because it may be forged.
            let is_assigned = if pool_holders.contains_key(&key.address) {
                external.pool_addresses().any(|own| own == address)
            } else {
                external.assigned.contains(&address)
            };
            if is_assigned || key.is_node_port() {
                owners.entry(key).or_insert(name);
            } else {
                // Handle `externalIPs` last, because they have the lowest precedence when several
                // services claim the same address and port.
                external_ip_claims.push((key, holder, name));
            }
        }
    }

    // Reserve each backend's IP and port for its own service first, so that another service cannot
    // capture the backend's traffic by listing that IP in `externalIPs`.
    let unheld_addresses: BTreeSet<IpAddr> = external_ip_claims
        .iter()
        .filter(|(_, holder, _)| holder.is_none())
        .map(|(key, ..)| key.address.into())
        .collect();
    if !unheld_addresses.is_empty() {
        for (name, service) in services {
            for key in backend_keys(service, &unheld_addresses) {
                owners.entry(key).or_insert(name);
            }
        }
    }

    for (key, holder, name) in external_ip_claims {
        owners.entry(key).or_insert(holder.unwrap_or(name));
    }
    owners
}
