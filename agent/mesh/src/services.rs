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
//! Records of other clusters do not say whether a backend is draining (Cilium, `ClusterService`), so that all
//! of them count as ready.

pub(crate) mod backend_selection;
pub(crate) mod backend_weights;
mod changes;
pub(crate) mod drains;
pub(crate) mod dsr;
pub(crate) mod failover;
pub(crate) mod frontends;
pub(crate) mod host_ports;
pub(crate) mod nearest_backends;
pub(crate) mod node_ports;
mod other_ports;
pub(crate) mod outliers;
pub(crate) mod per_request;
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
use landbridge_bpf_verdict::rendezvous::needs_table;
use landbridge_bpf_verdict::selection::{MAX_POSITIONS_PER_BACKEND, groups_of};
use landbridge_kvstore_schema::{
    Affinity, BalanceAlgorithm, ClusterName, FailoverReport, LocalBackend, LocalService,
    NamespacedName, ObjectName, PathFault, Protocol, count_backends,
};

use crate::address_ranges::cidr_key;
use crate::maps::protocol_numbers;
use crate::names::NodeRef;
use crate::nodes::ipcache::node_of;
use crate::nodes::topology::Topology;
use crate::records::Records;
use crate::services::backend_selection::{Candidate, Candidates, Location, Member};
use crate::services::failover::{Health, level};
use crate::services::nearest_backends::Place;
use crate::services::outliers::{BackendId, CalledService};
use crate::services::reserved_ports::ReservedPorts;
use crate::services::slow_start::SlowStart;
use crate::services::traffic::Traffic;
use crate::{FullMap, LocalNode, MapLimits, PathQuality, Problem, Reachability, ServiceSpec};

pub(crate) use changes::{ChangedFrontends, ServicesInMaps};

/// Overview of a service of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSummary {
    pub name: NamespacedName,
    /// The addresses of the service. The list is empty for a headless service.
    pub addresses: Vec<IpAddr>,
    /// Whether the service uses backends of other clusters.
    pub global: bool,
    /// The preferred clusters, for a global service only.
    pub affinity: Affinity,
    pub backends: BTreeMap<ClusterName, BackendCount>,
}

/// Number of backends in a cluster.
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

/// The inputs from which the backends of services are computed.
pub(crate) struct Services<'a> {
    pub(crate) local: &'a LocalNode,
    pub(crate) topology: &'a Topology,
    pub(crate) own: &'a Records,
    /// Records of other clusters.
    pub(crate) remote: &'a BTreeMap<&'a ClusterName, &'a Records>,
    pub(crate) reachability: &'a Reachability,
    pub(crate) quality: &'a PathQuality,
    pub(crate) traffic: &'a Traffic,
    /// The peers whose records may be outdated.
    pub(crate) stale_peers: &'a BTreeSet<ClusterName>,
    pub(crate) reserved: ReservedPorts<'a>,
    /// Settings for direct server return. `None` if Landbridge runs alongside another CNI.
    pub(crate) dsr: Option<&'a dsr::DsrSettings>,
}

/// Label with the zone of a node (Kubernetes, "Well-Known Labels").
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

impl<'a> Services<'a> {
    /// Returns all frontends of `services`, the client ranges of restricted ones, and problems.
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
        let mut room = limits.for_services();
        let without_room = |service: &NamespacedName, name, size| Problem::ServiceWithoutRoom {
            service: service.clone(),
            map: FullMap { name, size },
        };
        let served = self.with_room(services, &mut room, |service, map| {
            let size = if map == "services" {
                limits.services
            } else {
                limits.sources
            };
            problems.push(without_room(service, map, size));
        });
        let served_names: BTreeSet<&NamespacedName> =
            served.iter().map(|(name, _)| *name).collect();
        let owners = frontends::owners(services, |name| served_names.contains(name), self.reserved);

        let mut all_specs: BTreeMap<ServiceKey, ServiceSpec> = BTreeMap::new();
        let mut sources = BTreeSet::new();
        let mut claims: BTreeMap<ClusterName, (usize, String)> = BTreeMap::new();
        let mut failovers = BTreeMap::new();
        let mut without_backends = BTreeSet::new();

        // Forget the slow starts of services that do not fit into the maps. These services are not
        // updated, so their next slow start step would stay due.
        slow_start.retain(|name| served_names.contains(name));
        for (name, service) in served {
            let settings = settings_of(service, ids[name]);
            let candidates =
                self.current_candidates(name, service, slow_start, |cluster, address| {
                    claims
                        .entry(cluster.clone())
                        .or_insert_with(|| (0, format!("{address} of service {name}")))
                        .0 += 1;
                });
            problems.extend(self.other_ports(name, service));

            // Map entries are reserved for the service only if all of its frontends fit.
            let mut service_specs: BTreeMap<ServiceKey, ServiceSpec> = BTreeMap::new();
            let mut room_left = room;
            let mut full_map = None;
            for frontend in frontends::frontends_of(service) {
                if service_specs.contains_key(&frontend.key) {
                    continue;
                }
                let Some(owner) = owners.get(&frontend.internal_key()).copied() else {
                    if frontend.key.scope == ServiceKey::INTERNAL {
                        problems.push(self.reserved_frontend_problem(name, &frontend));
                    }
                    continue;
                };
                if owner == name {
                    let spec = service_specs.entry(frontend.key).or_insert_with(|| {
                        let settings = ServiceSettings {
                            is_restricted: frontend.is_restricted(service),
                            is_for_this_node: frontend.is_for_this_node(&service.external),
                            ..settings
                        };
                        candidates.select(service, &frontend, settings)
                    });
                    full_map =
                        take_reduced_room(name, spec, &mut room_left, &limits, &mut problems);
                    if full_map.is_some() {
                        break;
                    }
                } else if frontend.key.scope == ServiceKey::INTERNAL {
                    // Report the conflict only once: the external frontend has the same address.
                    problems.push(Problem::FrontendTaken {
                        service: name.clone(),
                        address: frontend.describe(),
                        holder: owner.clone(),
                    });
                }
            }

            if let Some(FullMap { name: map, size }) = full_map {
                problems.push(without_room(name, map, size));
            } else {
                room = room_left;
                failovers.extend(failover(name, service, &candidates, &service_specs));
                if has_no_backends(service, &service_specs) {
                    without_backends.insert(name.clone());
                }
                all_specs.extend(service_specs);
                let ranges = service.external.source_ranges.iter();
                sources
                    .extend(ranges.map(|range| SourceKey::new(settings.service, cidr_key(*range))));
            }
        }

        problems.extend(claims.into_iter().map(|(cluster, (addresses, example))| {
            Problem::AddressClaims {
                cluster,
                addresses,
                example,
            }
        }));
        problems.sort_unstable();
        problems.dedup();

        let is_full = problems.iter().any(Problem::is_full_service_map);
        let ids = ids
            .into_iter()
            .map(|(name, id)| (name.clone(), id))
            .collect();
        let mut in_maps =
            ServicesInMaps::new(services, self.reserved, ids, (!is_full).then_some(room));
        in_maps.failovers = failovers;
        in_maps.without_backends = without_backends;
        (all_specs, sources, problems, in_maps)
    }

    /// Returns the problem to report for a frontend at a pod address or at a reserved port.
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

    /// Returns the services whose frontends and client ranges fit into the maps, and reserves map
    /// entries for them. Passes each other service to `reject`, together with the map that is full.
    ///
    /// The smallest namespaces come first, so that many small services count like a large one.
    fn with_room(
        &self,
        services: &'a BTreeMap<NamespacedName, LocalService>,
        room: &mut MapLimits,
        mut reject: impl FnMut(&NamespacedName, &'static str),
    ) -> Vec<(&'a NamespacedName, &'a LocalService)> {
        let with_sizes = services.iter().map(|(name, service)| {
            let frontends = frontends::frontends_of(service).count();
            let mut backends = service.all_backends().count();
            if service.global {
                let remote_counts = self
                    .remote
                    .values()
                    .filter_map(|records| Some(records.service(name)?.backend_count()));
                backends += remote_counts.sum::<usize>();
            }
            let entries = frontends * (1 + backends) + service.external.source_ranges.len();
            (entries, frontends, (name, service))
        });
        let mut by_size: Vec<_> = with_sizes.collect();

        let mut namespace_entries: BTreeMap<&ObjectName, usize> = BTreeMap::new();
        for (entries, _, (name, _)) in &by_size {
            *namespace_entries.entry(&name.namespace).or_default() += entries;
        }
        by_size.sort_by_key(|(entries, _, (name, _))| {
            (
                namespace_entries[&name.namespace],
                &name.namespace,
                *entries,
            )
        });

        let mut accepted_services = Vec::new();
        for (_, frontends, (name, service)) in by_size {
            let sources = service.external.source_ranges.len();
            if frontends > room.services {
                reject(name, "services");
            } else if sources > room.sources {
                reject(name, "sources");
            } else {
                room.services -= frontends;
                room.sources -= sources;
                accepted_services.push((name, service));
            }
        }
        accepted_services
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

    /// Describes a service for [`Outliers`](outliers::Outliers).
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
        for candidate in &candidates {
            let Some(cluster) = clusters.get(&candidate.cluster) else {
                continue;
            };
            for (_, protocol, port) in &candidate.ports {
                for number in protocol_numbers(*protocol) {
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

        let in_service = candidates
            .iter()
            .filter(|candidate| !candidate.is_draining && candidate.share > 0);
        let in_service = count_backends(in_service.map(|candidate| &candidate.address));
        CalledService {
            name: name.clone(),
            health: service.balance.failover.passive_health,
            backends,
            avoided,
            dsr,
            in_service,
        }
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

    /// Returns all backends that `service` may use.
    ///
    /// Calls `reject` for each backend address that does not belong to the cluster that claims it.
    fn candidates<'s>(
        &'s self,
        name: &NamespacedName,
        service: &'s LocalService,
        mut reject: impl FnMut(&ClusterName, IpAddr),
    ) -> Candidates<'s> {
        let weight_overrides = self.traffic.weights(name);
        let weights = Some(
            weight_overrides
                .as_ref()
                .unwrap_or(&service.balance.weights),
        );
        let weights = weights.filter(|weights| service.global && !weights.is_empty());
        let weight =
            |cluster: &ClusterName| Some(weights?.get(cluster).copied().unwrap_or_default());

        let member = |name: &'s ClusterName, not_ready: [u64; 2]| {
            let weight = weight(name);
            let health = not_ready.map(|known| Health {
                known,
                ..Health::default()
            });
            let local_cluster = &self.local.cluster;
            let level = level(
                service,
                weight,
                local_cluster,
                name,
                self.stale_peers.contains(name),
            );
            let timeout_shift = self.quality.timeout_shift(name);
            Member {
                name,
                is_peer: name != local_cluster,
                level,
                weight,
                health,
                timeout_shift,
            }
        };

        let not_ready = [true, false].map(|is_ipv4| {
            let missing = service
                .all_backends()
                .filter(|(_, backend)| !backend.ready && !backend.terminating);
            let missing =
                missing.filter(|(address, _)| address.to_canonical().is_ipv4() == is_ipv4);
            missing.map(|_| 1).sum()
        });
        let local_member = (self.local.id.get(), member(&self.local.cluster, not_ready));
        let mut clusters = BTreeMap::from([local_member]);

        let local = service.all_backends();
        let local = local.filter_map(|(ip, backend)| self.local_candidate(name, *ip, backend));
        let mut candidates: Vec<_> = local.collect();

        let place = self.place();
        for (cluster, records) in self.remote {
            if !service.global {
                break;
            }
            let Some((id, remote)) = records.id().zip(records.service(name)) else {
                continue;
            };
            clusters.insert(id.get(), member(cluster, [remote.not_ready.into(); 2]));
            if self.traffic.is_withdrawn(name, cluster) {
                continue;
            }

            for (address, backend) in remote.backends() {
                let Ok(node) = node_of(self.topology, cluster, records, *address) else {
                    reject(cluster, *address);
                    continue;
                };
                candidates.push(Candidate {
                    cluster: id.get(),
                    share: self
                        .traffic
                        .share(name, cluster, node.map(|node| &node.node)),
                    is_removed: self
                        .traffic
                        .removes(name, cluster, node.map(|node| &node.node)),
                    location: Location::OtherCluster,
                    is_draining: false,
                    is_unreachable: node.is_some_and(|node| !self.reachability.is_reachable(node)),
                    path_fault: node.and_then(|node| self.path_fault(node)),
                    nearness: place.nearness_from_elsewhere(&backend.for_zones),
                    address: address.to_canonical(),
                    ports: self.usable_ports(
                        *address,
                        backend.ports.iter().flat_map(|(name, port)| {
                            remote
                                .port_names(name, &service.ports)
                                .map(|name| (name, port.protocol, port.port))
                        }),
                    ),
                });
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

    /// Returns the path fault that makes new connections avoid a reachable node. An untested path
    /// counts only for remote nodes with a health address, which probes need to test the path.
    fn path_fault(&self, node: &NodeRef) -> Option<PathFault> {
        let needs_proof = || {
            node.cluster != self.local.cluster
                && self
                    .topology
                    .node(node)
                    .is_some_and(|node| !node.health.is_empty())
        };
        self.quality
            .fault(node)
            .filter(|fault| *fault != PathFault::Unproven || needs_proof())
    }

    fn local_candidate<'s>(
        &self,
        service: &NamespacedName,
        address: IpAddr,
        backend: &'s LocalBackend,
    ) -> Option<Candidate<'s>> {
        let is_draining = !backend.ready;
        if is_draining && !(backend.serving && backend.terminating)
            || self.traffic.is_withdrawn(service, &self.local.cluster)
        {
            return None;
        }

        let address = address.to_canonical();
        let node = self.node_of_backend(address, backend);
        let is_here = node
            .as_ref()
            .is_some_and(|node| self.local.is_this_node(node));
        let node_name = node.as_ref().map(|node| &node.node);

        Some(Candidate {
            cluster: self.local.id.get(),
            share: self.traffic.share(service, &self.local.cluster, node_name),
            is_removed: self
                .traffic
                .removes(service, &self.local.cluster, node_name),
            location: if is_here {
                Location::ThisNode
            } else {
                Location::ThisCluster
            },
            is_draining,
            path_fault: node.as_ref().and_then(|node| self.path_fault(node)),
            is_unreachable: !is_here
                && node.is_some_and(|node| !self.reachability.is_reachable(&node)),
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
        let node = self.own.nodes().get(&self.local.node);
        let zone = node
            .and_then(|node| node.labels.get(ZONE_LABEL))
            .map(String::as_str);
        Place {
            node: &self.local.node,
            zone,
        }
    }

    /// Returns the ports of a backend, except those on which a node receives tunnel traffic.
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

/// Returns the service with a report if its preferred clusters do not get all connections.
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

/// Whether a global service refuses all connections.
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
/// The frontend first loses its standby backends, then the backends that only keep existing
/// sessions, and then its weights. Returns `None` on success, or the map that is still full.
fn take_reduced_room(
    name: &NamespacedName,
    spec: &mut ServiceSpec,
    room: &mut MapLimits,
    limits: &MapLimits,
    problems: &mut Vec<Problem>,
) -> Option<FullMap> {
    let map = |name| FullMap {
        name,
        size: if name == "backends" {
            limits.backends
        } else {
            limits.tables
        },
    };

    // `take_room` returns `None` on success, so each `?` returns as soon as the frontend fits.
    let mut full = take_room(spec, room)?;
    if !spec.standby.is_empty() {
        spec.standby.clear();
        problems.push(Problem::StandbyWithoutRoom {
            service: name.clone(),
            map: map(full),
        });
        full = take_room(spec, room)?;
    }
    if spec.backends.iter().any(|backend| backend.weight == 0) {
        spec.backends.retain(|backend| backend.weight > 0);
        problems.push(Problem::SessionsWithoutRoom {
            service: name.clone(),
            map: map(full),
        });
        full = take_room(spec, room)?;
    }
    if full == "tables" && drop_weights(spec) {
        problems.push(Problem::WeightsWithoutRoom {
            service: name.clone(),
            map: map(full),
        });
        full = take_room(spec, room)?;
    }
    Some(map(full))
}

/// Gives all backends the same weight. Returns false if the frontend needs its lookup table for something else, too.
fn drop_weights(spec: &mut ServiceSpec) -> bool {
    let is_only_for_weights = !needs_table(spec.settings.algorithm, spec.backends.len())
        && spec.settings.affinity_seconds == 0;
    if is_only_for_weights {
        spec.backends
            .iter_mut()
            .for_each(|backend| backend.weight = 1);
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
    /// The most entries that the frontend can need in the maps `backends` and `tables`.
    pub fn room(&self) -> FrontendRoom {
        let keeps_positions = self.settings.affinity_seconds > 0;
        let positions = self.backends.len()
            * if keeps_positions {
                MAX_POSITIONS_PER_BACKEND
            } else {
                1
            }
            + self.standby.len();

        // Backends with weight 0 have no slots in the lookup table.
        let weights = || {
            self.backends
                .iter()
                .map(|backend| backend.weight)
                .filter(|weight| *weight > 0)
        };
        let has_table = keeps_positions
            || needs_table(self.settings.algorithm, self.backends.len())
            || weights().min() != weights().max();
        let table_len = if has_table {
            maglev::table_len(weights()).unwrap_or_default()
        } else {
            0
        };
        FrontendRoom {
            backends: positions,
            tables: usize::try_from(groups_of(table_len)).unwrap_or(usize::MAX),
        }
    }
}

/// Whether the datapath can send packets for the port `called` to the port `backend`. SCTP has to keep its ports.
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
        // The next three fields are set per frontend, in `Candidates::select`.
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
/// The ID is a hash of the name, so that it is the same on every node, except for services with the same
/// hash.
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
