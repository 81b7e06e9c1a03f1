//! Converts Kubernetes Services and their endpoint slices into store records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    Affinity, Backend, ClusterService, LoadBalancing, LocalBackend, LocalBackendPort, LocalPort,
    LocalService, Protocol, ServicePort, Zone, count_backends,
};
use landbridge_objects::addresses::ExternalIps;
use landbridge_objects::load_balancer_pool::AddressPools;
use landbridge_objects::{Endpoint, EndpointSlice, FailoverSettings, Service};

use super::cilium_peers::CiliumPeers;
use super::records::ClusterFacts;

/// The largest number of ports, summed over all backends, that are collected for a service. No more
/// fit into a record. A small endpoint slice can have millions, because its ports apply to each of
/// its addresses.
const MAX_BACKEND_PORTS: usize = 1 << 15;

/// A service with the backends of all its endpoint slices.
pub(super) struct ServiceBackends<'a> {
    service: &'a Service,
    balance: LoadBalancing,
    /// The backends by IP. An IP has several backends if several pods use the host network of one
    /// node.
    backends: BTreeMap<IpAddr, Vec<ServiceBackend>>,
    /// The number of backend addresses that are left out, because the service is too large.
    omitted_addresses: usize,
}

struct ServiceBackend {
    local: LocalBackend,
    hostname: Option<Box<str>>,
    zone: Option<Arc<str>>,
}

impl<'a> ServiceBackends<'a> {
    /// Collects the backends of a service from all of its endpoint `slices`. The settings of
    /// `policy` take precedence over the service's own settings.
    pub(super) fn new(
        service: &'a Service,
        policy: Option<&FailoverSettings>,
        slices: impl Iterator<Item = &'a EndpointSlice>,
    ) -> Self {
        let mut balance = service.balance.clone();
        service.failover.apply_to(&mut balance);
        if let Some(policy) = policy {
            policy.apply_to(&mut balance);
        }

        let mut service_backends = Self {
            service,
            balance,
            backends: BTreeMap::new(),
            omitted_addresses: 0,
        };
        let is_headless = service.cluster_ips.is_headless();
        let slices: Vec<_> = slices
            .filter(|slice| is_headless || !slice.is_headless || service.export.is_some())
            .collect();

        let omitted = surplus_addresses(&slices);
        service_backends.omitted_addresses = omitted.len();
        for slice in slices {
            service_backends.add(slice, &omitted);
        }
        service_backends
    }

    /// Adds the endpoints of an endpoint slice to the service's backends, and merges duplicates.
    /// Skips the `omitted` addresses.
    fn add(&mut self, slice: &EndpointSlice, omitted: &BTreeSet<IpAddr>) {
        let ports = slice.ports.iter().filter_map(|(name, (protocol, port))| {
            Some((
                self.port_name(name)?.to_owned(),
                LocalBackendPort {
                    protocol: *protocol,
                    port: *port,
                },
            ))
        });
        let ports: BTreeMap<_, _> = ports.collect();

        for endpoint in &slice.endpoints {
            for address in &endpoint.addresses {
                if omitted.contains(address) {
                    continue;
                }

                let backend = ServiceBackend::new(endpoint, ports.clone());
                let known = self.backends.entry(*address).or_default();
                match known.iter_mut().find(|known| known.is_same(&backend)) {
                    Some(known) => known.merge(backend),
                    None => known.push(backend),
                }
            }
        }
    }

    pub(super) fn address_count(&self) -> usize {
        self.backends.len()
    }

    /// Keeps only the backends at `count` addresses, and prefers ready backends.
    pub(super) fn truncate(&mut self, count: usize) {
        let mut ranked: Vec<_> = std::mem::take(&mut self.backends).into_iter().collect();
        ranked.sort_by_cached_key(|(address, backends)| {
            let is_ready = backends.iter().any(|backend| backend.local.ready);
            rank(*address, is_ready)
        });

        self.omitted_addresses += ranked.len().saturating_sub(count);
        ranked.truncate(count);
        self.backends = ranked.into_iter().collect();
    }

    /// Maps the port name of an endpoint slice to the service's port name. Returns `None` if a
    /// multi-cluster service lacks the port, because clusters have exported conflicting definitions
    /// of it.
    fn port_name<'s>(&'s self, name: &'s str) -> Option<&'s str> {
        let Some(export) = &self.service.export else {
            return Some(name);
        };
        let exported_port = export
            .properties
            .ports
            .iter()
            .find(|port| port.name == name)?;
        let merged = self.service.ports.iter().find(|port| {
            (port.protocol, port.port) == (exported_port.protocol, exported_port.port)
        })?;
        Some(&merged.name)
    }

    /// Returns the addresses that the service has only because of its `externalIPs`.
    fn declared_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let Service {
            external,
            external_ips,
            load_balancer,
            ..
        } = self.service;
        let is_assigned = |address: &IpAddr| {
            load_balancer
                .iter()
                .any(|balancer| balancer.assigned.contains(address))
        };
        external_ips
            .intersection(&external.addresses)
            .copied()
            .filter(move |address| !is_assigned(address))
    }

    /// Returns the service's `externalIPs` that this cluster refuses to serve, each with the reason.
    fn refused_external_ips(
        &self,
        facts: &ClusterFacts,
        pools: &AddressPools,
    ) -> impl Iterator<Item = (IpAddr, &'static str)> {
        let ExternalIps {
            is_enabled,
            cidrs,
            kubernetes_api,
            ..
        } = &facts.external_ips;
        self.declared_addresses().filter_map(move |address| {
            let mut frontends = self.service.ports.iter().map(|port| (address, port.port.get()).into());
            let reason = if !is_enabled {
                "external IPs are turned off in this cluster; an administrator can set --external-ips"
            } else if pools.contains(address) {
                "it is in the load balancer pool; use type LoadBalancer, and request it with loadBalancerIP"
            } else if facts.cidrs.service_cidrs().chain(facts.cidrs.pods.iter().copied()).any(|cidr| cidr.contains(address)) {
                "it is in a service CIDR or pod CIDR of this cluster"
            } else if !cidrs.is_empty() && !cidrs.iter().any(|cidr| cidr.contains(address)) {
                "it is not in the allowed ranges; an administrator can add it to --external-ip-cidr"
            } else if frontends.any(|frontend| kubernetes_api.contains(&frontend)) {
                "the Kubernetes API has this address and port"
            } else {
                return None;
            };
            Some((address, reason))
        })
    }

    /// Returns the service record that the agents of this cluster read.
    pub(super) fn local(&self, facts: &ClusterFacts, pools: &AddressPools) -> LocalService {
        let Service {
            ports,
            global,
            shared,
            affinity,
            traffic,
            external,
            ..
        } = self.service;
        let to_local_port = |port: &landbridge_objects::ServicePort| LocalPort {
            name: port.name.clone(),
            protocol: port.protocol,
            port: port.port,
            node_port: port.node_port.given(),
        };

        // Several backends can share an IP, but the service record's `backends` map holds only one
        // per IP. Put a ready backend there if possible, and the others in `more_backends`.
        let mut backends = BTreeMap::new();
        let mut more_backends = BTreeMap::new();
        for (address, address_backends) in &self.backends {
            let mut records: Vec<_> = address_backends
                .iter()
                .map(|backend| backend.local.clone())
                .collect();
            records.sort_by_key(|backend| !backend.ready);
            let more_records = records.split_off(1);
            backends.extend(records.into_iter().map(|first| (*address, first)));
            if !more_records.is_empty() {
                more_backends.insert(*address, more_records);
            }
        }

        // Record which external addresses a load balancer assigned, as opposed to those that the
        // user listed in `externalIPs`. Then remove the `externalIPs` that this cluster refuses.
        let mut external = external.clone();
        external.assigned = &external.addresses - &self.declared_addresses().collect();
        for (address, _) in self.refused_external_ips(facts, pools) {
            external.addresses.remove(&address);
        }
        external.serves_cluster_ips = facts.external_ips.includes_cluster_ips;

        let mut balance = self.balance.clone();
        if !self.service.has_algorithm {
            balance.algorithm = facts.default_algorithm;
        }

        LocalService {
            addresses: self.service.cluster_ips.given().collect(),
            ports: ports.iter().map(to_local_port).collect(),
            global: *global,
            shared: *shared,
            affinity: *affinity,
            balance,
            traffic: *traffic,
            external,
            backends,
            more_backends,
        }
    }

    /// Returns the service record that other clusters read, or `None` if the service is not shared.
    pub(super) fn exported(&self, cilium: &CiliumPeers) -> Option<ClusterService> {
        if !(self.service.global && self.service.shared) {
            return None;
        }

        let ports = self.service.ports.iter().map(|port| {
            (
                port.name.clone(),
                ServicePort {
                    protocol: port.protocol,
                    port: port.port,
                },
            )
        });
        let ports: BTreeMap<_, _> = ports.collect();

        let backends = self.exported_backends();

        // Cilium does not know about drains, so drained backends are withheld from it. Whether a
        // backend is drained also depends on its node.
        let backend_nodes = backends
            .keys()
            .map(|address| (*address, self.backends[address][0].local.node.as_ref()));
        Some(ClusterService {
            name: self.service.name.shared_name().into_owned(),
            withheld: cilium.withheld(&self.service.name, backend_nodes),
            frontends: self
                .service
                .cluster_ips
                .given()
                .map(|address| (address, ports.clone()))
                .collect(),
            backends,
            labels: self.service.labels.clone(),
            selector: self.service.selector.clone(),
            not_ready: self.not_ready(),
        })
    }

    /// Returns the backends that other clusters may use, by IP. A terminating backend is only
    /// included for ports that have no ready backend of the same IP family.
    fn exported_backends(&self) -> BTreeMap<IpAddr, Backend> {
        let mut ready_ports: BTreeSet<(bool, &str)> = BTreeSet::new();
        for (address, backends) in &self.backends {
            for backend in backends.iter().filter(|backend| backend.local.ready) {
                for port_name in backend.local.ports.keys() {
                    ready_ports.insert((address.is_ipv4(), port_name.as_str()));
                }
            }
        }

        let records = self.backends.iter().filter_map(|(address, backends)| {
            let record = exported(backends, |port_name| {
                ready_ports.contains(&(address.is_ipv4(), port_name))
            })?;
            Some((*address, record))
        });
        records.collect()
    }

    /// Returns the number of pods that other clusters do not see because they are not ready.
    ///
    /// Returns 0 unless the service sets `min_healthy_percent`, to avoid needless record updates.
    fn not_ready(&self) -> u32 {
        if self.balance.failover.min_healthy_percent == 0 {
            return 0;
        }
        let is_missing =
            |backend: &ServiceBackend| !backend.local.ready && !backend.local.terminating;
        let missing = self
            .backends
            .iter()
            .filter(|(_, address_backends)| address_backends.iter().all(is_missing));
        u32::try_from(count_backends(missing.map(|(address, _)| address))).unwrap_or(u32::MAX)
    }

    /// Returns a problem message if the service has failover annotations that have no effect.
    fn failover_problem(&self, facts: &ClusterFacts) -> Option<String> {
        let Service {
            name,
            global,
            affinity,
            failover,
            ..
        } = self.service;
        let declares_minimum = failover
            .min_healthy_percent
            .is_some_and(|percent| percent > 0);
        let declares_order = failover
            .order
            .as_ref()
            .is_some_and(|order| !order.is_empty());
        let has_cluster_preference = *affinity != Affinity::None
            || !self.balance.failover.order.is_empty()
            || !self.balance.weights.is_empty();

        // The DNS zone applies the settings of a service with a name, and of the backend of a route.
        let can_fail_over = *global || facts.has_dns_zone;

        let problem = if !can_fail_over && (declares_minimum || declares_order) {
            Some(
                "landbridge.io/order and min-healthy, because it is not global; annotate it with service.cilium.io/global=true",
            )
        } else if declares_minimum && !has_cluster_preference {
            Some(
                "landbridge.io/min-healthy, because all clusters share its connections; annotate it with landbridge.io/order=local",
            )
        } else {
            None
        };
        problem.map(|problem| format!("service {name} ignores {problem}"))
    }

    /// Returns problem messages for the settings of the service that have no effect.
    pub(super) fn problems(
        &self,
        facts: &ClusterFacts,
        pools: &AddressPools,
    ) -> impl Iterator<Item = String> {
        let name = &self.service.name;

        // Report only the first refused external IP, because a service can have thousands.
        let refused_ip = self.refused_external_ips(facts, pools).next();
        let external_ip_problem = refused_ip.map(|(address, reason)| {
            format!("service {name} ignores its external IP {address}, because {reason}")
        });

        let slice_sync_problem = (self.service.syncs_slices && !facts.syncs_slices).then(|| {
            format!(
                "service {name} ignores global-sync-endpoint-slices; an administrator can set \
                 --sync-endpoint-slices"
            )
        });

        let size_problem = (self.omitted_addresses > 0).then(|| {
            format!(
                "service {name} uses only {} of its {} backend addresses, because more do not fit \
                 into its record or into the budget of its namespace; split the service, or use \
                 fewer ports",
                self.address_count(),
                self.address_count() + self.omitted_addresses
            )
        });

        [
            size_problem,
            slice_sync_problem,
            self.sctp_problem(),
            self.port_name_problem(),
            self.failover_problem(facts),
            external_ip_problem,
        ]
        .into_iter()
        .flatten()
    }

    /// Returns a problem message if port names seem mismatched: a service port has no backends, and
    /// the endpoints have a port name that the service lacks.
    fn port_name_problem(&self) -> Option<String> {
        let Service {
            name,
            ports,
            cluster_ips,
            ..
        } = self.service;
        let endpoint_ports = self
            .backends
            .values()
            .flatten()
            .flat_map(|backend| backend.local.ports.keys());
        let mut endpoint_ports: BTreeSet<&String> = endpoint_ports.collect();
        let unserved_port = ports
            .iter()
            .find(|port| !cluster_ips.is_headless() && !endpoint_ports.contains(&port.name))?;

        for port in ports {
            endpoint_ports.remove(&port.name);
        }
        Some(format!(
            "service {name} has no backends for its port {:?}, because its endpoints have the port {:?}; use the same name",
            unserved_port.name,
            endpoint_ports.first()?
        ))
    }

    /// Describes an SCTP port that would need port translation. Nodes can only translate the
    /// addresses of SCTP packets.
    fn sctp_problem(&self) -> Option<String> {
        let Service { name, ports, .. } = self.service;
        ports.iter().filter(|port| port.protocol == Protocol::Sctp).find_map(|port| {
            let number = port.port;
            let mut targets =
                self.backends.values().flatten().filter_map(|backend| backend.local.ports.get(&port.name));
            if let Some(target) = targets.find(|target| target.port != number) {
                return Some(format!(
                    "service {name} does not use backends at port {}, because nodes cannot change the ports of SCTP; \
                     set targetPort to {number}",
                    target.port
                ));
            }
            let node_port = port.node_port.given().filter(|node_port| *node_port != number)?;
            Some(format!(
                "service {name} does not serve the node port {node_port}, because nodes cannot change the ports of SCTP; \
                 use the type ClusterIP, or the same number for port and nodePort"
            ))
        })
    }
}

/// Returns the position of a backend among the backends of a service that is too large. The first
/// backends are kept.
fn rank(address: IpAddr, is_ready: bool) -> impl Ord {
    let bits: u128 = match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    };

    // Sorting by the reversed bits mixes nodes and IP families. It also keeps nearly the same
    // backends when others come and go.
    (!is_ready, bits.reverse_bits())
}

/// Returns the addresses to leave out, so that the other backends have at most
/// [`MAX_BACKEND_PORTS`] ports.
fn surplus_addresses(slices: &[&EndpointSlice]) -> BTreeSet<IpAddr> {
    struct Entry {
        address: IpAddr,
        is_ready: bool,
        port_count: usize,
    }

    let entries = || {
        slices.iter().flat_map(|slice| {
            slice.endpoints.iter().flat_map(|endpoint| {
                endpoint.addresses.iter().map(|address| Entry {
                    address: *address,
                    is_ready: endpoint.ready,
                    port_count: slice.ports.len().max(1),
                })
            })
        })
    };
    if entries().map(|entry| entry.port_count).sum::<usize>() <= MAX_BACKEND_PORTS {
        return BTreeSet::new();
    }

    let mut ranked: Vec<_> = entries().collect();
    ranked.sort_by_key(|entry| rank(entry.address, entry.is_ready));

    let mut surplus = BTreeSet::new();
    let mut total_ports = 0;
    for entry in ranked {
        total_ports += entry.port_count;
        if total_ports > MAX_BACKEND_PORTS {
            surplus.insert(entry.address);
        }
    }
    surplus
}

impl ServiceBackend {
    fn new(endpoint: &Endpoint, ports: BTreeMap<String, LocalBackendPort>) -> Self {
        let Endpoint {
            ready,
            serving,
            terminating,
            node,
            hostname,
            zone,
            hints,
            ..
        } = endpoint;
        Self {
            local: LocalBackend {
                node: node.clone(),
                ports,
                ready: *ready,
                serving: *serving,
                terminating: *terminating,
                hints: hints.clone(),
            },
            hostname: hostname.clone(),
            zone: zone.clone(),
        }
    }

    /// Whether two entries with the same IP from different endpoint slices are the same backend.
    ///
    /// Entries with identical ports are duplicates, which occur while an endpoint moves between
    /// slices, or when a new pod gets the IP of a terminating one. Entries with different port
    /// names are one backend whose ports are spread over several slices, provided that their node
    /// and state match.
    fn is_same(&self, other: &Self) -> bool {
        let ours = &self.local;
        let theirs = &other.local;
        let state = |backend: &LocalBackend| (backend.ready, backend.serving, backend.terminating);
        let is_compatible = |(name, port)| ours.ports.get(name).is_none_or(|ours| ours == port);
        ours.ports == theirs.ports
            || (state(ours) == state(theirs)
                && ours.node == theirs.node
                && theirs.ports.iter().all(is_compatible))
    }

    /// Merges two entries for the same backend. The state of the entry that is not terminating
    /// wins, as in kube-proxy.
    fn merge(&mut self, other: Self) {
        let mut ports = std::mem::take(&mut self.local.ports);
        ports.extend(other.local.ports.clone());
        if self.local.terminating && !other.local.terminating {
            *self = other;
        } else if self.local.terminating == other.local.terminating {
            self.local.ready |= other.local.ready;
            self.local.serving |= other.local.serving;
        }
        self.local.ports = ports;
    }
}

/// Merges the backends that share one IP into the single entry that other clusters read. Returns
/// `None` if none of the backends should receive traffic.
///
/// Other clusters cannot tell that a backend is terminating, so such a backend is only included for
/// port names for which `has_ready_backend` returns false. Cilium's format allows one port per port
/// name, so the port of a ready backend takes precedence.
fn exported(
    backends: &[ServiceBackend],
    has_ready_backend: impl Fn(&str) -> bool,
) -> Option<Backend> {
    let mut ready_first: Vec<_> = backends.iter().collect();
    ready_first.sort_by_key(|backend| !backend.local.ready);

    let mut ports = BTreeMap::new();
    let mut first_used_backend = None;
    for backend in ready_first {
        let LocalBackend {
            ready,
            serving,
            terminating,
            ..
        } = backend.local;
        // A ready backend is exported even if it has no ports.
        if ready {
            first_used_backend.get_or_insert(backend);
        }
        let exports_port =
            |name: &str| ready || (serving && terminating && !has_ready_backend(name));
        for (name, port) in backend
            .local
            .ports
            .iter()
            .filter(|(name, _)| exports_port(name))
        {
            ports.entry(name.clone()).or_insert(ServicePort {
                protocol: port.protocol,
                port: port.port,
            });
            first_used_backend.get_or_insert(backend);
        }
    }

    // The merged entry takes its hostname and zone from the first backend that receives traffic.
    let ServiceBackend {
        hostname,
        zone,
        local,
    } = first_used_backend?;
    Some(Backend {
        ports,
        hostname: hostname.as_deref().map(str::to_owned),
        zone: zone.as_deref().map(|zone| Zone {
            zone: zone.to_owned(),
            for_zones: local
                .hints
                .as_ref()
                .map_or_default(|hints| hints.zones.clone()),
        }),
    })
}
