//! Computes the frontends of all services, with backends in all clusters.
//!
//! ```text
//! LocalService ── backends ──┐
//!                            ├─► Candidates ─► backends of each frontend ─► ServiceSpec
//! ClusterService ─ backends ─┘
//! (other clusters, same namespace and name, if the LocalService is global)
//! ```
//!
//! [`backend_selection`](crate::services::backend_selection) selects among the candidates.
//!
//! The service records of remote clusters (Cilium's `ClusterService`) do not say whether a backend
//! is draining, so all remote backends are treated as ready.

pub(crate) mod backend_selection;
pub(crate) mod backend_weights;
mod changes;
pub(crate) mod drains;
pub(crate) mod dsr;
pub(crate) mod failover;
pub(crate) mod frontends;
pub(crate) mod host_ports;
pub(crate) mod nearest_backends;
mod node_index;
pub(crate) mod node_ports;
mod other_ports;
pub(crate) mod outliers;
pub(crate) mod per_request;
pub(crate) mod reach;
pub(crate) mod reserved_ports;
pub(crate) mod slow_start;
pub(crate) mod stale_connections;
pub(crate) mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_bpf_maps::{Algorithm, ServiceKey, ServiceSettings, SourceKey};
use landbridge_bpf_verdict::maglev;
use landbridge_bpf_verdict::packet::protocol::{SCTP, UDP};
use landbridge_bpf_verdict::rendezvous::weight_slot_count;
use landbridge_bpf_verdict::selection::{MAX_POSITIONS_PER_BACKEND, groups_of};
use landbridge_kvstore_schema::{
    Affinity, BalanceAlgorithm, ClusterName, FailoverReport, ForwardingMode, Gateway, IpOrPrefix,
    LocalBackend, LocalService, NamespacedName, ObjectName, PathFault, Protocol, count_backends,
};

use crate::address_ranges::cidr_key;
use crate::maps::protocol_numbers;
use crate::names::NodeRef;
use crate::nodes::ipcache::node_of;
use crate::nodes::topology::Topology;
use crate::records::{Records, RemoteService};
use crate::services::backend_selection::{Candidate, Candidates, Location, Member};
use crate::services::failover::{Health, level};
use crate::services::nearest_backends::Place;
use crate::services::node_index::NodeIndex;
use crate::services::outliers::{BackendId, CalledService};
use crate::services::reach::ServiceReach;
use crate::services::reserved_ports::ReservedPorts;
use crate::services::slow_start::SlowStart;
use crate::services::traffic::Traffic;
use crate::{FullMap, LocalNode, MapLimits, PathQuality, Problem, Reachability, ServiceSpec};

pub(crate) use changes::{ChangedFrontends, ServicesInMaps, node_ports_of};

/// Overview of a service of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSummary {
    pub name: NamespacedName,
    /// The addresses of the service. The list is empty for a headless service.
    pub addresses: Vec<IpAddr>,
    /// Whether the service uses backends of other clusters.
    pub global: bool,
    /// Which clusters' backends the service prefers. This applies only to global services.
    pub affinity: Affinity,
    pub backends: BTreeMap<ClusterName, BackendCount>,
}

/// The number of backends that a service has in one cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendCount {
    /// The number of ready and draining backends.
    pub known: usize,
    /// The number of ready backends on reachable nodes.
    pub healthy: usize,
}

/// Response to the health check of an external load balancer (`healthCheckNodePort`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    pub service: NamespacedName,
    /// Number of ready backends on this node.
    pub ready: usize,
}

/// The state of the local and remote clusters from which the backends of services are computed.
pub(crate) struct Services<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) topology: &'a Topology,
    pub(crate) own: &'a Records,
    /// The nodes, identities, IPs and services that each remote cluster has published.
    pub(crate) remote: &'a BTreeMap<&'a ClusterName, &'a Records>,
    pub(crate) reachability: &'a Reachability,
    pub(crate) quality: &'a PathQuality,
    pub(crate) traffic: &'a Traffic,
    /// The remote clusters for which this agent's copy of the store records may be out of date.
    pub(crate) stale_peers: &'a BTreeSet<ClusterName>,
    pub(crate) reserved: ReservedPorts<'a>,
    /// Settings for direct server return. `None` if Landbridge runs alongside another CNI.
    pub(crate) dsr: Option<&'a dsr::DsrSettings>,
}

/// Label with the zone of a node (Kubernetes, "Well-Known Labels").
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// Tracks the free entries of the service BPF maps while services are added to them.
struct MapBudget {
    limits: MapLimits,
    room: MapLimits,
}

/// The backend addresses that remote clusters publish without owning them, by cluster.
#[derive(Default)]
struct RejectedBackends(BTreeMap<ClusterName, RejectedAddresses>);

struct RejectedAddresses {
    count: usize,
    example: String,
}

impl RejectedBackends {
    fn add(&mut self, cluster: &ClusterName, service: &NamespacedName, address: IpAddr) {
        let addresses = self
            .0
            .entry(cluster.clone())
            .or_insert_with(|| RejectedAddresses {
                count: 0,
                example: format!("{address} of service {service}"),
            });
        addresses.count += 1;
    }

    fn into_problems(self) -> impl Iterator<Item = Problem> {
        self.0
            .into_iter()
            .map(|(cluster, addresses)| Problem::AddressClaims {
                cluster,
                addresses: addresses.count,
                example: addresses.example,
            })
    }
}

impl<'a> Services<'a> {
    /// Computes the BPF map contents for all `services` from scratch, skipping services that do not
    /// fit within `limits`.
    ///
    /// Returns the frontends with their backends, the keys for `loadBalancerSourceRanges`, the
    /// problems found, and the state that later incremental updates start from.
    pub(crate) fn frontends(
        &self,
        services: &'a BTreeMap<NamespacedName, LocalService>,
        limits: MapLimits,
        slow_start: &mut SlowStart,
    ) -> (
        BTreeMap<ServiceKey, ServiceSpec>,
        BTreeSet<SourceKey>,
        Vec<Problem>,
        ServicesInMaps,
    ) {
        let mut used_ids = BTreeSet::new();
        let ids: BTreeMap<_, _> = services
            .keys()
            .map(|name| (name, service_id(name, &mut used_ids)))
            .collect();

        let mut problems = Vec::new();
        let mut budget = MapBudget {
            limits,
            room: limits.for_services(),
        };
        let served_services = self.with_room(services, &mut budget, &mut problems);
        let served_names: BTreeSet<&NamespacedName> =
            served_services.iter().map(|(name, _)| *name).collect();
        let owners = frontends::owners(services, |name| served_names.contains(name), self.reserved);

        let mut all_specs: BTreeMap<ServiceKey, ServiceSpec> = BTreeMap::new();
        let mut sources = BTreeSet::new();
        let mut rejected_backends = RejectedBackends::default();
        let mut failovers = BTreeMap::new();
        let mut without_backends = BTreeSet::new();
        let mut reaches = Vec::new();
        let mut node_index = NodeIndex::default();

        // Stop ramping up traffic (slow start) for services that do not fit into the maps. Nothing
        // advances their ramp-up, so its next step would be overdue forever.
        slow_start.retain(|name| served_names.contains(name));
        for (name, service) in served_services {
            let settings = settings_of(service, ids[name]);
            let candidates =
                self.current_candidates(name, service, slow_start, |cluster, address| {
                    rejected_backends.add(cluster, name, address);
                });
            problems.extend(self.other_ports(name, service));
            node_index.set(ids[name], candidates.nodes());

            let select_backends = |frontend: &frontends::Frontend<'_>| {
                let settings = ServiceSettings {
                    is_restricted: frontend.is_restricted(service),
                    is_for_this_node: frontend.is_for_this_node(&service.external),
                    ..settings
                };
                candidates.select(service, frontend, settings)
            };
            let Some(service_specs) = self.owned_frontends(
                name,
                service,
                &owners,
                select_backends,
                &mut budget,
                &mut problems,
            ) else {
                continue;
            };

            failovers.extend(failover(name, service, &candidates, &service_specs));
            if has_no_backends(service, &service_specs) {
                without_backends.insert(name.clone());
            }
            reaches.push((name, ServiceReach::new(&candidates, &service_specs)));
            all_specs.extend(service_specs);
            let ranges = service.external.source_ranges.iter();
            sources.extend(ranges.map(|range| SourceKey::new(settings.service, cidr_key(*range))));
        }

        problems.extend(rejected_backends.into_problems());
        problems.sort_unstable();
        problems.dedup();

        // While a BPF map is full, any change may make room for a service that did not fit. Record
        // the free space as unknown (`None`), which makes the next update recompute all services.
        let is_full = problems.iter().any(Problem::is_full_service_map);
        let free_room = if is_full { None } else { Some(budget.room) };
        let ids = ids
            .into_iter()
            .map(|(name, id)| (name.clone(), id))
            .collect();
        let mut in_maps = ServicesInMaps::new(services, self.reserved, ids, node_index, free_room);
        in_maps.failovers = failovers;
        in_maps.without_backends = without_backends;
        for (name, reach) in reaches {
            in_maps.set_reach(name, reach);
        }
        (all_specs, sources, problems, in_maps)
    }

    /// Selects backends for each frontend whose address and port the service owns, and reserves the
    /// map entries for them. Reports the service's other frontends in `problems`.
    ///
    /// If any frontend does not fit, reports a problem, reserves nothing and returns `None`.
    fn owned_frontends(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        owners: &BTreeMap<ServiceKey, &NamespacedName>,
        select_backends: impl Fn(&frontends::Frontend<'_>) -> ServiceSpec,
        budget: &mut MapBudget,
        problems: &mut Vec<Problem>,
    ) -> Option<BTreeMap<ServiceKey, ServiceSpec>> {
        let mut specs: BTreeMap<ServiceKey, ServiceSpec> = BTreeMap::new();
        let mut room_left = budget.room;
        for frontend in frontends::frontends_of(service) {
            if specs.contains_key(&frontend.key) {
                continue;
            }

            let owner = owners.get(&frontend.internal_key()).copied();
            if owner != Some(name) {
                // An address can have one frontend for in-cluster clients and another for external
                // clients. Report the address conflict only once.
                if frontend.key.scope == ServiceKey::INTERNAL {
                    problems.push(match owner {
                        Some(owner) => Problem::FrontendTaken {
                            service: name.clone(),
                            address: frontend.describe(),
                            holder: owner.clone(),
                        },
                        None => self.reserved_frontend_problem(name, &frontend),
                    });
                }
                continue;
            }

            let mut spec = select_backends(&frontend);
            let full_map =
                take_reduced_room(name, &mut spec, &mut room_left, &budget.limits, problems);
            if let Some(map) = full_map {
                problems.push(Problem::ServiceWithoutRoom {
                    service: name.clone(),
                    map,
                });
                return None;
            }
            specs.insert(frontend.key, spec);
        }

        budget.room = room_left;
        Some(specs)
    }

    /// Returns the problem to report for a service frontend that is rejected because it uses a
    /// pod's IP or a reserved port.
    fn reserved_frontend_problem(
        &self,
        name: &NamespacedName,
        frontend: &frontends::Frontend<'_>,
    ) -> Problem {
        let service = name.clone();
        let address = frontend.describe();
        if self.reserved.is_pod(frontend.key.address.into()) {
            Problem::PodAddress { service, address }
        } else {
            Problem::ReservedPort { service, address }
        }
    }

    /// Returns the services whose frontends and source ranges fit into the BPF maps, and reserves
    /// map entries for them. Reports a problem for each service that does not fit.
    fn with_room(
        &self,
        services: &'a BTreeMap<NamespacedName, LocalService>,
        budget: &mut MapBudget,
        problems: &mut Vec<Problem>,
    ) -> Vec<(&'a NamespacedName, &'a LocalService)> {
        let MapBudget { limits, room } = budget;
        let mut accepted_services = Vec::new();
        for SizedService {
            name,
            service,
            frontend_count,
            ..
        } in self.smallest_first(services)
        {
            let without_room = |map_name, size| Problem::ServiceWithoutRoom {
                service: name.clone(),
                map: FullMap {
                    name: map_name,
                    size,
                },
            };
            let source_count = service.external.source_ranges.len();
            if frontend_count > room.services {
                problems.push(without_room("services", limits.services));
            } else if source_count > room.sources {
                problems.push(without_room("sources", limits.sources));
            } else {
                room.services -= frontend_count;
                room.sources -= source_count;
                accepted_services.push((name, service));
            }
        }
        accepted_services
    }

    /// Sorts services by the number of map entries that their namespace needs, and then by their
    /// own size. Many small services in a namespace therefore rank like a single large service.
    fn smallest_first(
        &self,
        services: &'a BTreeMap<NamespacedName, LocalService>,
    ) -> Vec<SizedService<'a>> {
        let mut sized_services = Vec::with_capacity(services.len());
        let mut namespace_entries: BTreeMap<&ObjectName, usize> = BTreeMap::new();
        for (name, service) in services {
            let frontend_count = frontends::frontends_of(service).count();
            let mut backend_count = service.all_backends().count();
            if service.global {
                let remote_counts = self
                    .remote
                    .values()
                    .filter_map(|records| Some(records.service(name)?.backend_count()));
                backend_count += remote_counts.sum::<usize>();
            }

            let map_entries =
                frontend_count * (1 + backend_count) + service.external.source_ranges.len();
            *namespace_entries.entry(&name.namespace).or_default() += map_entries;
            sized_services.push(SizedService {
                name,
                service,
                frontend_count,
                map_entries,
            });
        }

        sized_services.sort_by_key(|service| {
            let name: &'a NamespacedName = service.name;
            (
                namespace_entries[&name.namespace],
                &name.namespace,
                service.map_entries,
            )
        });
        sized_services
    }

    pub(crate) fn summary(&self, name: &NamespacedName, service: &LocalService) -> ServiceSummary {
        let mut backends: BTreeMap<ClusterName, BackendCount> = BTreeMap::new();
        let Candidates {
            backends: candidates,
            clusters,
            ..
        } = self.candidates(name, service, |_, _| ());
        for candidate in candidates {
            let Some(cluster) = clusters.get(&candidate.cluster) else {
                continue;
            };
            let count = backends.entry(cluster.name.clone()).or_default();
            count.known += 1;
            count.healthy += usize::from(candidate.is_healthy());
        }
        ServiceSummary {
            name: name.clone(),
            addresses: service.addresses.clone(),
            global: service.global,
            affinity: service.affinity,
            backends,
        }
    }

    /// Collects what [outlier detection](outliers::Outliers) needs to know about a service: its TCP
    /// and UDP backends, and which of them are behind a faulty path or use direct server return.
    pub(crate) fn called(&self, name: &NamespacedName, service: &LocalService) -> CalledService {
        let Candidates {
            backends: candidates,
            clusters,
            dsr: dsr_backends,
            ..
        } = self.candidates(name, service, |_, _| ());

        let mut backends = BTreeMap::new();
        let mut dsr = BTreeSet::new();
        let mut avoided = BTreeSet::new();
        let mut own_pods = BTreeSet::new();
        let mut nodes = BTreeMap::new();
        let has_limit = service.balance.failover.passive_health.max_connections > 0;
        for candidate in &candidates {
            let Some(cluster) = clusters.get(&candidate.cluster) else {
                continue;
            };
            if has_limit
                && let Some(pod) = self.pod_at(cluster, candidate.address)
                && pod.namespace == name.namespace
            {
                own_pods.insert(candidate.address.into());
            }
            if let Some(node) = &candidate.node {
                nodes.insert(candidate.address.into(), node.clone());
            }

            for (_, protocol, port) in &candidate.ports {
                for number in protocol_numbers(*protocol) {
                    // Skip SCTP ports, because outlier detection does not support SCTP.
                    if *number == SCTP {
                        continue;
                    }
                    let backend = BackendId {
                        address: candidate.address.into(),
                        port: port.get().to_be_bytes(),
                        is_udp: *number == UDP,
                    };
                    backends.insert(backend, cluster.name.clone());
                    if candidate.is_unreachable || candidate.path_fault.is_some() {
                        avoided.insert(backend);
                    }
                    if dsr_backends.includes(&backend.address, *number) {
                        dsr.insert(backend);
                    }
                }
            }
        }

        // Count the backends that receive new connections.
        let active_candidates = candidates
            .iter()
            .filter(|candidate| !candidate.is_draining && candidate.share > 0);
        let in_service = count_backends(active_candidates.map(|candidate| &candidate.address));
        CalledService {
            name: name.clone(),
            health: service.balance.failover.passive_health,
            backends,
            avoided,
            dsr,
            own_pods,
            nodes,
            has_uncounted_traffic: has_uncounted_traffic(service),
            in_service,
        }
    }

    /// Whether `node` is cordoned or shutting down.
    pub(crate) fn is_leaving(&self, node: &NodeRef) -> bool {
        self.topology.node(node).is_some_and(|node| node.is_leaving)
    }

    /// Whether `service` belongs to a Gateway whose proxy on `node` counts as drained.
    ///
    /// With direct server return, a Gateway uses the proxies of all nodes. `kubectl drain` evicts
    /// the backends of other services before a reboot, but it cannot evict a proxy.
    pub(crate) fn is_leaving_proxy(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        node: &NodeRef,
    ) -> bool {
        service.balance.forwarding_mode == Some(ForwardingMode::Dsr)
            && name.name.as_str().starts_with(Gateway::SERVICE_PREFIX)
            && self.is_leaving(node)
    }

    /// Returns the name of the pod that has `address` in `cluster`.
    fn pod_at(&self, cluster: &Member<'_>, address: IpAddr) -> Option<NamespacedName> {
        let records = if cluster.is_peer {
            *self.remote.get(cluster.name)?
        } else {
            self.own
        };
        records.ips().get(&IpOrPrefix::address(address))?.pod()
    }

    /// Number of ready backends of `service` on this node.
    pub(crate) fn ready_here(&self, name: &NamespacedName, service: &LocalService) -> usize {
        let is_ready_here = |candidate: Candidate<'_>| {
            candidate.location == Location::ThisNode
                && !candidate.is_draining
                && candidate.share > 0
        };
        let ready = service.all_backends().filter(|(address, backend)| {
            self.local_candidate(name, **address, backend)
                .is_some_and(is_ready_here)
        });
        count_backends(ready.map(|(address, _)| address))
    }

    /// Returns all backends that `service` may use, each with the fraction of its normal traffic
    /// that it currently gets, and the health of their clusters.
    fn current_candidates<'s>(
        &'s self,
        name: &NamespacedName,
        service: &'s LocalService,
        slow_start: &mut SlowStart,
        reject: impl FnMut(&ClusterName, IpAddr),
    ) -> Candidates<'s> {
        let mut candidates = self.candidates(name, service, reject);
        let healthy = candidates
            .backends
            .iter()
            .filter(|backend| backend.is_healthy());
        let healthy = healthy.map(|backend| backend.address);
        let seconds = service.balance.failover.slow_start_seconds;
        let shares = slow_start.update(name, seconds, self.traffic.now(), healthy);
        candidates.start_slowly(&shares);
        candidates.count();
        candidates
    }

    /// Returns all backends that `service` may use, including those in remote clusters if the
    /// service is global, along with the failover priority and weight of each cluster.
    ///
    /// Calls `reject` for each backend address that does not belong to the cluster that claims it.
    fn candidates<'s>(
        &'s self,
        name: &NamespacedName,
        service: &'s LocalService,
        mut reject: impl FnMut(&ClusterName, IpAddr),
    ) -> Candidates<'s> {
        let weight_overrides = self.traffic.weights(name);
        let weights = weight_overrides
            .as_ref()
            .unwrap_or(&service.balance.weights);
        let has_weights = service.global && !weights.is_empty();
        // If a service has cluster weights, a cluster that is not listed has weight 0.
        let weight_of = |cluster: &ClusterName| {
            has_weights.then(|| weights.get(cluster).copied().unwrap_or_default())
        };

        let local_cluster = &self.local.cluster;
        let local_member = self.member(
            service,
            local_cluster,
            weight_of(local_cluster),
            not_ready_by_family(service),
        );
        let mut clusters = BTreeMap::from([(self.local.id.get(), local_member)]);
        let mut candidates: Vec<_> = service
            .all_backends()
            .filter_map(|(ip, backend)| self.local_candidate(name, *ip, backend))
            .collect();

        for (cluster, records) in self.remote {
            if !service.global {
                break;
            }
            let Some((id, remote)) = records.id().zip(records.service(name)) else {
                continue;
            };

            // A remote cluster publishes a single count of unready pods, so use it for both IP
            // families.
            let not_ready = [u64::from(remote.not_ready); 2];
            clusters.insert(
                id.get(),
                self.member(service, cluster, weight_of(cluster), not_ready),
            );
            if !self.traffic.is_withdrawn(name, cluster) {
                let source = RemoteBackends {
                    cluster,
                    cluster_id: id.get(),
                    records,
                    service: remote,
                };
                self.add_remote_candidates(name, service, source, &mut reject, &mut candidates);
            }
        }

        for candidate in &mut candidates {
            let node = candidate.node.as_ref();
            if node.is_some_and(|node| self.is_leaving_proxy(name, service, node)) {
                candidate.share = 0;
            }
        }

        Candidates {
            dsr: self.dsr_backends(
                service,
                candidates.iter().map(|candidate| candidate.address),
            ),
            backends: candidates,
            clusters,
            seed: crate::policy::hash(self.local.node.as_str().as_bytes()) as usize,
        }
    }

    /// Returns the failover priority, weight and initial health counters of one cluster that
    /// provides a service. `not_ready` holds the cluster's numbers of unready IPv4 and IPv6
    /// backends, in this order. The ready backends are not counted yet.
    fn member<'s>(
        &self,
        service: &LocalService,
        cluster: &'s ClusterName,
        weight: Option<u32>,
        not_ready: [u64; 2],
    ) -> Member<'s> {
        let local_cluster = &self.local.cluster;
        let is_stale = self.stale_peers.contains(cluster);
        Member {
            name: cluster,
            is_peer: cluster != local_cluster,
            level: level(service, weight, local_cluster, cluster, is_stale),
            weight,
            health: not_ready.map(|known| Health {
                known,
                ..Health::default()
            }),
            timeout_shift: self.quality.timeout_shift(cluster),
        }
    }

    /// Appends the backends that one remote cluster publishes for a service to `candidates`. A
    /// backend whose address does not belong to that cluster is passed to `reject` instead.
    fn add_remote_candidates<'s>(
        &self,
        name: &NamespacedName,
        service: &'s LocalService,
        source: RemoteBackends<'s>,
        reject: &mut impl FnMut(&ClusterName, IpAddr),
        candidates: &mut Vec<Candidate<'s>>,
    ) {
        let cluster = source.cluster;
        let place = self.place();
        for (address, backend) in source.service.backends() {
            let Ok(node) = node_of(self.topology, cluster, source.records, *address) else {
                reject(cluster, *address);
                continue;
            };
            let node_name = node.map(|node| &node.node);

            // The remote cluster may name its ports differently, so translate them to the local
            // names.
            let ports = backend.ports.iter().flat_map(|(remote_name, port)| {
                let local_names = source.service.port_names(remote_name, &service.ports);
                local_names.map(|local_name| (local_name, port.protocol, port.port))
            });
            candidates.push(Candidate {
                cluster: source.cluster_id,
                share: self.traffic.share(name, cluster, node_name),
                is_removed: self.traffic.removes(name, cluster, node_name),
                node: node.cloned(),
                location: Location::OtherCluster,
                is_draining: false,
                is_unreachable: node.is_some_and(|node| !self.reachability.is_reachable(node)),
                path_fault: node.and_then(|node| self.path_fault(node)),
                nearness: place.nearness_from_elsewhere(&backend.for_zones),
                address: address.to_canonical(),
                ports: self.usable_ports(*address, ports),
            });
        }
    }

    /// Returns the problem with the network path to a reachable node, if new connections should
    /// avoid that node. A node in another cluster is also avoided until health probes show that the
    /// path works, unless it has no address to probe.
    fn path_fault(&self, node: &NodeRef) -> Option<PathFault> {
        let needs_proof = || {
            node.cluster != self.local.cluster
                && self
                    .topology
                    .node(node)
                    .is_some_and(|node| node.health_ips().next().is_some())
        };
        self.quality
            .fault(node)
            .filter(|fault| *fault != PathFault::Unproven || needs_proof())
    }

    /// Describes a backend of the local cluster for backend selection. Returns `None` if the
    /// backend cannot serve traffic, or if a failover drill simulates the loss of this cluster's
    /// backends.
    fn local_candidate<'s>(
        &self,
        service: &NamespacedName,
        address: IpAddr,
        backend: &'s LocalBackend,
    ) -> Option<Candidate<'s>> {
        let is_draining = !backend.ready;
        let can_serve = backend.ready || (backend.serving && backend.terminating);
        if !can_serve || self.traffic.is_withdrawn(service, &self.local.cluster) {
            return None;
        }

        let address = address.to_canonical();
        let node = self.node_of_backend(address, backend);
        let is_on_this_node = node
            .as_ref()
            .is_some_and(|node| self.local.is_this_node(node));
        let node_name = node.as_ref().map(|node| &node.node);

        Some(Candidate {
            cluster: self.local.id.get(),
            share: self.traffic.share(service, &self.local.cluster, node_name),
            is_removed: self
                .traffic
                .removes(service, &self.local.cluster, node_name),
            location: if is_on_this_node {
                Location::ThisNode
            } else {
                Location::ThisCluster
            },
            is_draining,
            path_fault: if is_on_this_node {
                None
            } else {
                node.as_ref().and_then(|node| self.path_fault(node))
            },
            is_unreachable: !is_on_this_node
                && node
                    .as_ref()
                    .is_some_and(|node| !self.reachability.is_reachable(node)),
            node,
            nearness: self.place().nearness(backend.hints.as_deref()),
            address,
            ports: self.usable_ports(
                address,
                backend
                    .ports
                    .iter()
                    .map(|(name, port)| (name.as_str(), port.protocol, port.port)),
            ),
        })
    }

    /// Returns the node of a backend in this cluster.
    pub(crate) fn node_of_backend(
        &self,
        address: IpAddr,
        backend: &LocalBackend,
    ) -> Option<NodeRef> {
        let named_node = backend.node.clone().map(|node| NodeRef {
            cluster: self.local.cluster.clone(),
            node,
        });
        let node_by_address = || {
            node_of(self.topology, &self.local.cluster, self.own, address)
                .ok()
                .flatten()
                .cloned()
        };
        named_node.or_else(node_by_address)
    }

    fn place(&self) -> Place<'a> {
        let node = self.own.original_node(&self.local.node);
        let zone = node
            .and_then(|node| node.labels.get(ZONE_LABEL))
            .map(String::as_str);
        Place {
            node: &self.local.node,
            zone,
        }
    }

    /// Returns the ports of a backend that may receive service traffic. If the backend's address
    /// belongs to a node, this excludes the ports on which that node receives tunnel packets.
    fn usable_ports<'s>(
        &self,
        address: IpAddr,
        ports: impl Iterator<Item = (&'s str, Protocol, NonZeroU16)>,
    ) -> Vec<(&'s str, Protocol, NonZeroU16)> {
        let is_tunnel = |protocol: Protocol, port: NonZeroU16| {
            protocol_numbers(protocol)
                .iter()
                .any(|number| self.reserved.is_tunnel(address, *number, port.get()))
        };
        ports
            .filter(|(_, protocol, port)| !is_tunnel(*protocol, *port))
            .collect()
    }
}

/// A service with an estimate of the BPF map entries that it needs.
struct SizedService<'a> {
    name: &'a NamespacedName,
    service: &'a LocalService,
    frontend_count: usize,
    map_entries: usize,
}

/// The backends of a service in a remote cluster, with the store records of that cluster.
#[derive(Clone, Copy)]
struct RemoteBackends<'a> {
    cluster: &'a ClusterName,
    cluster_id: u16,
    records: &'a Records,
    service: &'a RemoteService,
}

/// Counts the local backends of a service that are neither ready nor terminating. Returns the
/// counts for IPv4 and IPv6, in this order.
fn not_ready_by_family(service: &LocalService) -> [u64; 2] {
    let mut ipv4_count = 0;
    let mut ipv6_count = 0;
    for (address, backend) in service.all_backends() {
        if backend.ready || backend.terminating {
            continue;
        }
        if address.to_canonical().is_ipv4() {
            ipv4_count += 1;
        } else {
            ipv6_count += 1;
        }
    }
    [ipv4_count, ipv6_count]
}

/// Returns the name of a global service and a report on its failover to other clusters. There is a
/// report only if the service's preferred clusters do not receive all connections, or if the
/// network path to some of their backends is faulty.
fn failover(
    name: &NamespacedName,
    service: &LocalService,
    candidates: &Candidates<'_>,
    frontends: &BTreeMap<ServiceKey, ServiceSpec>,
) -> Option<(NamespacedName, FailoverReport)> {
    let is_cluster_ip = |key: &ServiceKey| key.scope == ServiceKey::INTERNAL && !key.is_node_port();
    let (key, spec) = frontends
        .iter()
        .find(|(key, _)| service.global && is_cluster_ip(key))?;
    Some((
        name.clone(),
        candidates.report(service, key.address.is_ipv4(), &spec.backends)?,
    ))
}

/// Whether a global service refuses all connections because none of its frontends has a backend.
fn has_no_backends(service: &LocalService, frontends: &BTreeMap<ServiceKey, ServiceSpec>) -> bool {
    service.global
        && !frontends.is_empty()
        && frontends.values().all(|spec| spec.backends.is_empty())
}

/// Reserves a frontend's entries in the `backends` and `tables` maps. Returns `None` on success, or
/// the name of the map that is full.
fn take_room(spec: &ServiceSpec, room: &mut MapLimits) -> Option<&'static str> {
    let needed_room = spec.room();
    let Some(backends) = room.backends.checked_sub(needed_room.backends) else {
        return Some("backends");
    };
    let Some(tables) = room.tables.checked_sub(needed_room.tables) else {
        return Some("tables");
    };
    room.backends = backends;
    room.tables = tables;
    None
}

/// Reserves a frontend's map entries, and shrinks the frontend if it does not fit.
///
/// Shrinking first removes the backends that are kept for failover, then the backends that only
/// serve existing sessions, and then the backend weights. Returns `None` on success, or the map
/// that is still full.
fn take_reduced_room(
    name: &NamespacedName,
    spec: &mut ServiceSpec,
    room: &mut MapLimits,
    limits: &MapLimits,
    problems: &mut Vec<Problem>,
) -> Option<FullMap> {
    let full_map = |name| FullMap {
        name,
        size: if name == "backends" {
            limits.backends
        } else {
            limits.tables
        },
    };

    // Shrink the frontend step by step until it fits into the BPF maps. `take_room` returns `None`
    // once it has reserved the map entries, so each `?` returns early on success.
    let mut full_map_name = take_room(spec, room)?;
    if !spec.standby.is_empty() {
        spec.standby.clear();
        problems.push(Problem::StandbyWithoutRoom {
            service: name.clone(),
            map: full_map(full_map_name),
        });
        full_map_name = take_room(spec, room)?;
    }
    if spec.backends.iter().any(|backend| backend.weight == 0) {
        // A backend with weight 0 only serves existing sessions.
        spec.backends.retain(|backend| backend.weight > 0);
        problems.push(Problem::SessionsWithoutRoom {
            service: name.clone(),
            map: full_map(full_map_name),
        });
        full_map_name = take_room(spec, room)?;
    }
    if full_map_name == "tables" && drop_weights(spec) {
        problems.push(Problem::WeightsWithoutRoom {
            service: name.clone(),
            map: full_map(full_map_name),
        });
        full_map_name = take_room(spec, room)?;
    }
    Some(full_map(full_map_name))
}

/// Saves BPF map space by giving all backends the same weight, so that the frontend needs no Maglev
/// lookup table. Does nothing and returns `false` if session affinity needs the table anyway.
fn drop_weights(spec: &mut ServiceSpec) -> bool {
    let is_only_for_weights = spec.settings.affinity_seconds == 0;
    if is_only_for_weights {
        spec.backends
            .iter_mut()
            .for_each(|backend| backend.weight = 1);
        if spec.settings.algorithm == Algorithm::MaglevByGroup {
            spec.settings.algorithm = Algorithm::Maglev;
        }
    }
    is_only_for_weights
}

/// The number of entries that a frontend needs in the `backends` and `tables` maps.
#[derive(Clone, Copy, Debug)]
pub struct FrontendRoom {
    pub backends: usize,
    pub tables: usize,
}

impl ServiceSpec {
    /// Returns the maximum number of BPF map entries that this frontend needs for its backends and
    /// for its Maglev lookup table.
    pub fn room(&self) -> FrontendRoom {
        let has_affinity = self.settings.affinity_seconds > 0;
        let entries_per_backend = if has_affinity {
            MAX_POSITIONS_PER_BACKEND
        } else {
            1
        };
        let positions = self.backends.len() * entries_per_backend;
        let backend_entries = positions + self.standby.len();

        // Ignore backends with weight 0, because they do not appear in the Maglev lookup table.
        let weights = || {
            self.backends
                .iter()
                .map(|backend| backend.weight)
                .filter(|weight| *weight > 0)
        };
        let has_table = has_affinity || weights().min() != weights().max();
        let table_len = if has_table {
            maglev::table_len(weights()).unwrap_or_default()
        } else {
            0
        };
        let weight_count = weight_slot_count(
            self.settings.algorithm,
            u32::try_from(positions).unwrap_or(u32::MAX),
        );
        let slot_count = weight_count.saturating_add(table_len);

        FrontendRoom {
            backends: backend_entries,
            tables: usize::try_from(groups_of(slot_count)).unwrap_or(usize::MAX),
        }
    }
}

/// Whether the datapath can translate the frontend port `called` to the port `backend`. It cannot
/// rewrite SCTP ports, so for SCTP both ports must be equal.
pub(crate) fn can_translate(protocol: u8, called: [u8; 2], backend: [u8; 2]) -> bool {
    protocol != SCTP || called == backend
}

/// The settings of the frontends at the cluster IPs of a service.
const fn settings_of(service: &LocalService, id: u32) -> ServiceSettings {
    ServiceSettings {
        service: id,
        algorithm: algorithm(service.balance.algorithm),
        affinity_seconds: service.balance.session_affinity_seconds,
        is_restricted: false,
        is_for_this_node: false,
        // The retry count, the timeout and the per-request flag are placeholders.
        // `Candidates::select` sets them when it selects the backends of each frontend.
        tries: 0,
        timeout_shift: 0,
        is_per_request: false,
        has_limit: service.balance.failover.passive_health.max_connections > 0,
    }
}

const fn algorithm(declared: BalanceAlgorithm) -> Algorithm {
    match declared {
        BalanceAlgorithm::Random => Algorithm::Random,
        BalanceAlgorithm::RoundRobin => Algorithm::RoundRobin,
        BalanceAlgorithm::Maglev => Algorithm::Maglev,
    }
}

/// Assigns a service ID that is not in `used`. It is never 0.
///
/// The ID is a hash of the name, so that it is the same on every node, except for services with the
/// same hash.
fn service_id(name: &NamespacedName, used: &mut BTreeSet<u32>) -> u32 {
    let mut id = first_id(name);
    while !used.insert(id) {
        id = next_id(id);
    }
    id
}

fn first_id(name: &NamespacedName) -> u32 {
    crate::policy::hash(name.to_string().as_bytes()).max(1)
}

fn next_id(id: u32) -> u32 {
    id.wrapping_add(1).max(1)
}

/// Whether a service has an SCTP port, whose traffic the datapath does not count.
pub(crate) fn has_uncounted_traffic(service: &LocalService) -> bool {
    let mut protocols = service.ports.iter().map(|port| port.protocol);
    protocols.any(|protocol| protocol_numbers(protocol).contains(&SCTP))
}
