//! Selects the backends of a frontend among the candidates of all clusters, with their weights.
//!
//! ```text
//! candidates ─ ports ─► best condition ─► levels of clusters ─► loads ─► nearest backends ─► weights
//! ```
//!
//! A candidate is *ready* if it accepts new connections, and *draining* if it is terminating but
//! still serves. It is *out of service* if an operator has drained its cluster, its node, or the
//! service in its cluster. Until such a drain is complete, the candidate stays ready but receives
//! less traffic. Once a forced drain has removed a candidate, the service no longer uses any
//! candidate that is out of service.
//!
//! | condition | node is reachable | node is unreachable |
//! |---|---|---|
//! | ready | 1 | 4 |
//! | out of service | 2 | 5 |
//! | draining | 3 | 6 |
//!
//! Within each condition, candidates behind a lossy or slow path come last. A new peer counts as
//! unreachable until its path has been tested.
//!
//! Only candidates of the best condition get connections. If they are ready,
//! [`failover`](crate::services::failover) decides how many each cluster gets.
//!
//! Within a failover priority level, clients use the nearest candidates if the endpoints have
//! topology hints and the clusters have no weights. As in kube-proxy, the traffic policy `Local`
//! ignores hints. So do external clients with direct server return and Maglev.
//!
//! With session affinity, the reachable ready candidates of all levels are in the map. Candidates
//! without a load have weight 0: they get no new clients, but keep their existing sessions.
//!
//! For TCP and UDP, some of the other reachable ready candidates are *standby* backends, for
//! connection retries and in place of ejected backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_bpf_maps::{Address, Algorithm, Backend, BackendRole, ServiceKey, ServiceSettings};
use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};
use landbridge_kvstore_schema::{
    BalanceAlgorithm, ClusterName, FailoverReport, LocalService, PassiveHealth, PathFault,
    Protocol, Ramp,
};

use crate::ServiceSpec;
use crate::maps::protocol_numbers;
use crate::names::NodeRef;
use crate::services::backend_weights::{BackendShare, Destination, Group, with_weights};
use crate::services::can_translate;
use crate::services::dsr::DsrBackends;
use crate::services::failover::{Health, loads};
use crate::services::frontends::{BackendScope, Frontend};
use crate::services::nearest_backends::{Nearness, retain_nearest};

/// All backends that a service may use.
#[derive(Clone, Default)]
pub(crate) struct Candidates<'a> {
    pub(crate) backends: Vec<Candidate<'a>>,
    /// The clusters in which the service exists, keyed by cluster ID.
    pub(crate) clusters: BTreeMap<u16, Member<'a>>,
    /// A per-node seed, so that nodes do not all fall back to the same standby backends when a
    /// connection fails.
    pub(crate) seed: usize,
    pub(crate) dsr: DsrBackends,
}

/// The failover priority, weight and backend health of one cluster in which a service exists.
#[derive(Clone)]
pub(crate) struct Member<'a> {
    pub(crate) name: &'a ClusterName,
    pub(crate) is_peer: bool,
    /// The failover priority of the cluster, where 0 is the best. See
    /// [`level`](crate::services::failover::level).
    pub(crate) level: usize,
    /// The weight of the cluster, if the service has cluster weights.
    pub(crate) weight: Option<u32>,
    /// The health of the cluster's IPv4 backends and IPv6 backends, in this order.
    pub(crate) health: [Health; 2],
    /// The initial SYN retransmission timeout for connections to this cluster, as the number of
    /// times that one second is halved. See [`ServiceSettings::timeout_shift`].
    pub(crate) timeout_shift: u8,
}

#[derive(Clone)]
pub(crate) struct Candidate<'a> {
    pub(crate) cluster: u16,
    /// The backend's share of its normal traffic: less than [`Ramp::ALL`] during a drain or a slow
    /// start, and 0 if the backend is out of service.
    pub(crate) share: u32,
    /// Whether a forced drain has removed the backend, so that it is not used even if its service
    /// has no other backends.
    pub(crate) is_removed: bool,
    /// The node that runs the backend, if it is known.
    pub(crate) node: Option<NodeRef>,
    pub(crate) location: Location,
    pub(crate) is_draining: bool,
    pub(crate) is_unreachable: bool,
    pub(crate) path_fault: Option<PathFault>,
    pub(crate) nearness: Nearness,
    pub(crate) address: IpAddr,
    /// The name, protocol and number of each backend port. For a backend in another cluster, the
    /// name is taken from the matching port of the local service.
    pub(crate) ports: Vec<(&'a str, Protocol, NonZeroU16)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Location {
    ThisNode,
    ThisCluster,
    OtherCluster,
}

/// How suitable a backend is for new connections. The best condition sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Condition {
    is_unreachable: bool,
    state: State,
    is_degraded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Ready,
    OutOfService,
    Draining,
}

impl Condition {
    const HEALTHY: Self = Self {
        is_unreachable: false,
        state: State::Ready,
        is_degraded: false,
    };
}

impl Candidate<'_> {
    /// Whether the backend is ready, and on a reachable node with no path fault.
    pub(crate) const fn is_healthy(&self) -> bool {
        !self.is_draining && !self.is_unreachable && self.path_fault.is_none()
    }

    const fn condition(&self) -> Condition {
        let state = match self {
            Self {
                is_draining: true, ..
            } => State::Draining,
            Self { share: 0, .. } => State::OutOfService,
            _ => State::Ready,
        };
        let is_unreachable =
            self.is_unreachable || matches!(self.path_fault, Some(PathFault::Unproven));
        Condition {
            is_unreachable,
            state,
            is_degraded: self.path_fault.is_some(),
        }
    }
}

/// Returns the index of an IP family in [`Member::health`].
const fn family(is_ipv4: bool) -> usize {
    if is_ipv4 { 0 } else { 1 }
}

impl Candidates<'_> {
    /// Returns the node of each backend, as far as it is known.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeRef> {
        self.backends
            .iter()
            .filter_map(|backend| backend.node.as_ref())
    }

    /// Applies slow start, which reduces the traffic of backends that have just become healthy.
    pub(crate) fn start_slowly(&mut self, shares: &BTreeMap<IpAddr, u32>) {
        for backend in &mut self.backends {
            if !backend.is_healthy() {
                continue;
            }
            let Some(share) = shares.get(&backend.address) else {
                continue;
            };

            let reduced = backend.share * share / Ramp::ALL;
            backend.share = reduced.max(backend.share.min(1));
            if let Some(cluster) = self.clusters.get_mut(&backend.cluster) {
                cluster.health[family(backend.address.is_ipv4())].is_starting = true;
            }
        }
    }

    /// Counts each backend in the health statistics of its cluster.
    pub(crate) fn count(&mut self) {
        for backend in self.backends.iter().filter(|backend| !backend.is_draining) {
            let Some(cluster) = self.clusters.get_mut(&backend.cluster) else {
                continue;
            };
            let is_healthy = backend.is_healthy();
            let share = if is_healthy { backend.share } else { 0 };
            cluster.health[family(backend.address.is_ipv4())].add(Health {
                known: 1,
                healthy: is_healthy.into(),
                shares: share.into(),
                largest_share: share,
                is_starting: false,
            });
        }
    }

    /// Returns the combined backend health of all clusters at one failover priority level.
    ///
    /// A peer can claim any number of unhealthy backends. That number is capped at the number of
    /// healthy backends in the level, so that the peer cannot move connections away from the other
    /// clusters of its level.
    fn health(&self, level: usize, is_ipv4: bool) -> Health {
        let members = self
            .clusters
            .values()
            .filter(|cluster| cluster.level == level);
        let members = members.map(|cluster| (cluster.is_peer, cluster.health[family(is_ipv4)]));
        let healthy: u64 = members.clone().map(|(_, health)| health.healthy).sum();
        let mut sum = Health::default();
        for (is_peer, mut health) in members {
            if is_peer && health.healthy < healthy {
                health.known = health.known.min(health.healthy + healthy);
            }
            sum.add(health);
        }
        sum
    }

    /// Selects the backends of a frontend, and fills in the `settings` that depend on them.
    pub(crate) fn select(
        &self,
        service: &LocalService,
        frontend: &Frontend<'_>,
        settings: ServiceSettings,
    ) -> ServiceSpec {
        let candidates = match frontend.key.scope {
            ServiceKey::SECOND_CHOICE => self.without_drains(),
            ServiceKey::THIRD_CHOICE => self.without_drains().in_other_clusters(),
            _ => return self.select_for_clients(service, frontend, settings),
        };

        let spec = candidates.select_for_clients(service, frontend, settings);
        self.dsr.second_choices(spec)
    }

    /// Returns the candidates as they would be if this cluster were drained.
    fn in_other_clusters(mut self) -> Self {
        self.backends
            .retain(|backend| backend.location == Location::OtherCluster);
        self.clusters.retain(|_, cluster| cluster.is_peer);
        self
    }

    /// Returns the candidates as they would be without drains and slow starts. A forced drain stays
    /// in effect, because its backends must not get any traffic.
    fn without_drains(&self) -> Self {
        let mut candidates = self.clone();
        if self.backends.iter().any(|backend| backend.is_removed) {
            return candidates;
        }

        for backend in &mut candidates.backends {
            backend.share = Ramp::ALL;
        }
        for health in candidates
            .clusters
            .values_mut()
            .flat_map(|cluster| &mut cluster.health)
        {
            health.shares = health.healthy * u64::from(Ramp::ALL);
            health.largest_share = if health.healthy > 0 { Ramp::ALL } else { 0 };
            health.is_starting = false;
        }
        candidates
    }

    fn select_for_clients(
        &self,
        service: &LocalService,
        frontend: &Frontend<'_>,
        mut settings: ServiceSettings,
    ) -> ServiceSpec {
        let conditions = self.by_condition(frontend);
        let backends = self.best(service, frontend, &conditions);

        if settings.algorithm == Algorithm::Maglev {
            let has_tiers = backends.iter().any(|backend| backend.role.tier() > 0);
            let has_cluster_groups =
                clusters_keep_weights(service) && self.is_split_by_weight(&conditions, &backends);
            if has_tiers || has_cluster_groups {
                settings.algorithm = Algorithm::MaglevByGroup;
            }
        }

        let PassiveHealth {
            connect_tries,
            eject_after,
            ..
        } = service.balance.failover.passive_health;

        let protocol = frontend.key.protocol;
        let settings = if protocol == TCP {
            ServiceSettings {
                tries: connect_tries.clamp(1, PassiveHealth::MAX_TRIES),
                timeout_shift: self.timeout_shift(&backends, &settings),
                is_per_request: !settings.is_restricted
                    && frontend.request_balancing(service).is_some(),
                ..settings
            }
        } else {
            // Only TCP is retried on other backends. For UDP, `tries` is 1, which still enables
            // connection statistics and outlier detection. For SCTP it is 0, which disables both.
            ServiceSettings {
                tries: (protocol == UDP).into(),
                ..settings
            }
        };

        // Standby backends are needed only for connection retries, or to replace ejected backends.
        let can_retry = settings.tries > 1;
        let can_eject = matches!(protocol, TCP | UDP) && eject_after > 0;
        let standby = if can_retry || can_eject {
            self.standby(&conditions, &backends)
        } else {
            Vec::new()
        };

        let spec = ServiceSpec {
            settings,
            backends,
            standby,
        };
        // If the frontend uses direct server return, mark the backends that reply directly.
        self.dsr.mark(&frontend.key, spec)
    }

    /// Whether cluster weights divide the connections to `backends` among several clusters.
    fn is_split_by_weight(&self, conditions: &Conditions<'_>, backends: &[Backend]) -> bool {
        // Cluster weights do not apply to fully drained backends that serve as a last resort.
        let best_state = conditions.keys().next().map(|condition| condition.state);
        if best_state == Some(State::OutOfService) {
            return false;
        }

        let cluster_weight = |backend: &Backend| self.clusters.get(&backend.cluster)?.weight;
        let weighted_clusters: BTreeSet<u16> = backends
            .iter()
            .filter(|backend| backend.weight > 0)
            .filter(|backend| cluster_weight(backend).is_some_and(|weight| weight > 0))
            .map(|backend| backend.cluster)
            .collect();
        weighted_clusters.len() > 1
    }

    /// Returns the initial SYN retransmission timeout of a TCP frontend, as the number of times
    /// that one second is halved. It is the longest timeout that any backend's cluster needs.
    fn timeout_shift(&self, backends: &[Backend], settings: &ServiceSettings) -> u8 {
        // Do not shorten the SYN timeout for a service with session affinity, so that one lost
        // packet does not move a client to another backend.
        if settings.affinity_seconds > 0 {
            return 0;
        }
        backends
            .iter()
            .filter_map(|backend| Some(self.clusters.get(&backend.cluster)?.timeout_shift))
            .min()
            .unwrap_or_default()
    }

    /// Selects standby backends among the ready backends that are not `in_use`, taking the best
    /// backend of each cluster in turn.
    fn standby(&self, conditions: &Conditions<'_>, in_use: &[Backend]) -> Vec<Backend> {
        let ready_conditions = conditions
            .iter()
            .filter(|(condition, _)| !condition.is_unreachable && condition.state == State::Ready);
        let mut ranked_backends = Vec::new();
        for level in ready_conditions.flat_map(|(_, levels)| levels.values()) {
            let mut clusters: BTreeMap<u16, Vec<Destination>> = BTreeMap::new();
            for (destination, candidate) in level {
                let is_in_use = in_use
                    .binary_search_by_key(destination, |backend| (backend.address, backend.port))
                    .is_ok();
                if !is_in_use {
                    clusters
                        .entry(candidate.cluster)
                        .or_default()
                        .push(*destination);
                }
            }

            for (cluster, mut destinations) in clusters {
                // Rotate the backend list by a node-specific offset, so that nodes do not all retry
                // failed connections on the same backends.
                let first = self.seed % destinations.len();
                destinations.rotate_left(first);
                let backends = destinations
                    .into_iter()
                    .map(|(address, port)| Backend::standby(address, port, cluster));
                ranked_backends.extend(backends.take(Backend::MAX_STANDBY).enumerate());
            }
        }

        // Interleave the clusters by sorting on each backend's rank within its cluster. The sort is
        // stable, so preferred clusters stay first.
        ranked_backends.sort_by_key(|(rank, _)| *rank);
        let mut standby: Vec<_> = ranked_backends
            .into_iter()
            .take(Backend::MAX_STANDBY)
            .map(|(_, backend)| backend)
            .collect();
        standby.sort_unstable();
        standby
    }

    /// Returns the candidate backends that serve the port of a frontend, grouped by how suitable
    /// they are for new connections.
    fn by_condition(&self, frontend: &Frontend<'_>) -> Conditions<'_> {
        let Frontend {
            key:
                ServiceKey {
                    address,
                    protocol,
                    port: frontend_port,
                    ..
                },
            port,
            backends: scope,
        } = frontend;
        let is_ipv4 = address.is_ipv4();
        let is_in_scope = |candidate: &&Candidate<'_>| match scope {
            BackendScope::All => true,
            BackendScope::ThisNode => candidate.location == Location::ThisNode,
        };

        // After a forced drain, fully drained backends are excluded even as a last resort.
        let is_forced = self.backends.iter().any(|candidate| candidate.is_removed);
        let candidates = self
            .backends
            .iter()
            .filter(is_in_scope)
            .filter(|candidate| !is_forced || candidate.share > 0);
        let candidates = candidates.filter(|candidate| candidate.address.is_ipv4() == is_ipv4);

        let mut conditions = Conditions::new();
        for candidate in candidates {
            let condition = candidate.condition();
            // Only ready backends are ranked by the failover priority of their cluster.
            let level = match self.clusters.get(&candidate.cluster) {
                Some(cluster) if condition.state == State::Ready => cluster.level,
                _ => 0,
            };

            for (name, backend_protocol, number) in &candidate.ports {
                let backend_port = number.get().to_be_bytes();
                let serves_frontend = port.name == *name
                    && protocol_numbers(*backend_protocol).contains(protocol)
                    && can_translate(*protocol, *frontend_port, backend_port);
                if serves_frontend {
                    let destination = (Address::from(candidate.address), backend_port);
                    let levels = conditions.entry(condition).or_default();
                    // Add a backend port only once, even if it has several names (cilium#45109).
                    levels
                        .entry(level)
                        .or_default()
                        .entry(destination)
                        .or_insert(candidate);
                }
            }
        }
        conditions
    }

    /// Returns the backends that get new connections, with their weights.
    ///
    /// Only the candidates in the best available condition are used. Each failover priority level
    /// takes as much traffic as its healthy backends allow, and the rest overflows to the next
    /// level.
    fn best(
        &self,
        service: &LocalService,
        frontend: &Frontend<'_>,
        conditions: &Conditions<'_>,
    ) -> Vec<Backend> {
        let Some((condition, levels)) = conditions.first_key_value() else {
            return Vec::new();
        };

        // A router may move a connection to any node, so all nodes have to select the same backend.
        let can_move =
            frontend.key.scope != ServiceKey::INTERNAL && self.dsr.can_move_connections(service);
        let allows_hints = frontend.backends == BackendScope::All && !can_move;

        let is_ipv4 = frontend.key.address.is_ipv4();
        let is_healthy = *condition == Condition::HEALTHY;
        // A cluster normally loses traffic when too few of its backends are healthy. Disable that
        // threshold if the service has no healthy backend anywhere.
        let min_healthy = if is_healthy {
            service.balance.failover.min_healthy_percent
        } else {
            0
        };

        let mut groups = Vec::new();
        let mut healthy_backends = Vec::new();
        for (level, backends) in levels {
            // A backend in a drain or slow start takes only a fraction of its normal traffic. The
            // largest fraction among the backends of a priority level caps the traffic of that
            // level.
            let largest_share = backends
                .values()
                .map(|backend| backend.share)
                .max()
                .unwrap_or_default();
            let capacity = if is_healthy {
                self.health(*level, is_ipv4)
                    .capacity(min_healthy)
                    .min(largest_share)
            } else {
                largest_share
            };
            if is_healthy {
                healthy_backends.extend(
                    backends
                        .iter()
                        .map(|(destination, backend)| (*destination, backend.cluster)),
                );
            }
            groups.extend(self.by_distance(backends, allows_hints, capacity, min_healthy));
        }

        distribute_load(&mut groups);
        assign_tiers(&mut groups, service);

        let mut backends = with_weights(&groups, service.balance.algorithm);
        if service.balance.session_affinity_seconds > 0 && service.global {
            // Add the healthy backends that get no new clients with weight 0, so that clients with
            // session affinity can stay on them.
            self.keep_clients(&mut backends, healthy_backends);
        }
        backends
    }

    /// Splits the backends of a failover priority level into the nearest backends and the others,
    /// and returns the capacity of each group.
    fn by_distance(
        &self,
        backends: &Level<'_>,
        allows_hints: bool,
        capacity: u32,
        min_healthy_percent: u8,
    ) -> Vec<Group> {
        let weight = |backend: &Candidate<'_>| self.cluster_weight(backend, min_healthy_percent);

        let mut near_backends: Vec<_> = backends
            .iter()
            .map(|(destination, backend)| (*destination, *backend))
            .collect();
        // Ignore topology hints with cluster weights or draining backends.
        let use_hints = allows_hints
            && near_backends
                .iter()
                .all(|(_, backend)| weight(backend).is_none() && !backend.is_draining);
        let far_backends = if use_hints {
            retain_nearest(&mut near_backends, |(_, backend)| backend.nearness)
        } else {
            Vec::new()
        };

        // More distant backends get only the traffic that the nearest backends cannot take during a
        // drain or slow start.
        let largest_share = near_backends
            .iter()
            .map(|(_, backend)| backend.share)
            .max()
            .unwrap_or_default();
        let near_capacity = capacity.min(largest_share);
        let mut groups = vec![self.group(near_capacity, near_backends, min_healthy_percent)];
        if !far_backends.is_empty() {
            groups.push(self.group(capacity - near_capacity, far_backends, min_healthy_percent));
        }
        groups
    }

    /// Returns the weight of a backend's cluster, reduced if too few of the cluster's backends are
    /// healthy. Returns `None` if the service has no cluster weights.
    fn cluster_weight(&self, backend: &Candidate<'_>, min_healthy_percent: u8) -> Option<u32> {
        let cluster = self.clusters.get(&backend.cluster)?;
        let health = cluster.health[family(backend.address.is_ipv4())];
        Some(cluster.weight? * health.relative_capacity(min_healthy_percent))
    }

    /// Builds a group of backends that together receive a share of a service's new connections.
    /// `load` is the size of that share relative to the other groups.
    fn group(
        &self,
        load: u32,
        backends: Vec<(Destination, &Candidate<'_>)>,
        min_healthy_percent: u8,
    ) -> Group {
        let backends = backends.into_iter().map(|(destination, backend)| {
            let share = BackendShare {
                cluster: backend.cluster,
                weight: self.cluster_weight(backend, min_healthy_percent),
                share: backend.share,
            };
            (destination, share)
        });
        Group {
            load,
            backends: backends.collect(),
            role: BackendRole::ACTIVE,
        }
    }

    /// Adds the remaining healthy backends with weight 0, so that they keep their sessions but get
    /// no new clients. Backends of clusters with weight 0 are left out.
    fn keep_clients(&self, backends: &mut Vec<Backend>, healthy: Vec<(Destination, u16)>) {
        let has_weight = |cluster: &u16| {
            self.clusters
                .get(cluster)
                .is_some_and(|cluster| cluster.weight != Some(0))
        };
        let used: BTreeSet<_> = backends
            .iter()
            .map(|backend| (backend.address, backend.port))
            .collect();
        let others = healthy
            .into_iter()
            .filter(|(destination, cluster)| !used.contains(destination) && has_weight(cluster));
        let others = others.map(|((address, port), cluster)| Backend {
            weight: 0,
            ..Backend::new(address, port, cluster)
        });
        backends.extend(others);
        backends.sort_unstable();
    }

    /// Reports why a frontend with these `backends` fails over, and which fraction of its
    /// connections each cluster receives.
    ///
    /// Returns `None` if no backend receives connections, or if the preferred clusters receive all
    /// of them and have no backend behind a faulty path.
    pub(crate) fn report(
        &self,
        service: &LocalService,
        is_ipv4: bool,
        backends: &[Backend],
    ) -> Option<FailoverReport> {
        let has_backends = |cluster: &&Member<'_>| cluster.health[family(is_ipv4)].known > 0;
        // The preferred clusters have the best failover priority among the clusters with backends.
        let preferred_level = self
            .clusters
            .values()
            .filter(has_backends)
            .map(|cluster| cluster.level)
            .min()?;

        let mut cluster_weights: BTreeMap<u16, u64> = BTreeMap::new();
        for backend in backends {
            *cluster_weights.entry(backend.cluster).or_default() += u64::from(backend.weight);
        }
        let total_weight: u64 = cluster_weights.values().sum();

        let is_preferred = |id: &u16| {
            self.clusters
                .get(id)
                .is_some_and(|cluster| cluster.level == preferred_level)
        };
        let uses_only_preferred = cluster_weights
            .iter()
            .all(|(id, weight)| *weight == 0 || is_preferred(id));
        let bad_paths = self.bad_paths(preferred_level, is_ipv4);
        let is_failing_over = !uses_only_preferred || bad_paths.is_some();
        if total_weight == 0 || !is_failing_over {
            return None;
        }

        // Express each cluster's part of the total weight on a scale where `Ramp::ALL` is 100%.
        let rounded_fraction = |weight: u64| {
            u32::try_from((weight * u64::from(Ramp::ALL) + total_weight / 2) / total_weight)
                .unwrap_or(Ramp::ALL)
        };
        let shares = cluster_weights.iter().filter(|(_, weight)| **weight > 0);
        let shares = shares.filter_map(|(id, weight)| {
            Some((
                self.clusters.get(id)?.name.clone(),
                rounded_fraction(*weight),
            ))
        });

        let preferred_clusters = self
            .clusters
            .values()
            .filter(has_backends)
            .filter(|cluster| cluster.level == preferred_level);
        let names: Vec<&str> = preferred_clusters
            .map(|cluster| cluster.name.as_str())
            .collect();
        let min_healthy = service.balance.failover.min_healthy_percent;
        let reason = self
            .health(preferred_level, is_ipv4)
            .reason(&names.join(", "), min_healthy);
        Some(FailoverReport {
            shares: shares.collect(),
            reason: bad_paths.unwrap_or(reason),
        })
    }

    /// Describes the ready backends of a failover priority level whose network path is faulty, such
    /// as "2 backends in b are unreachable".
    fn bad_paths(&self, level: usize, is_ipv4: bool) -> Option<String> {
        const MAX_CLAUSES: usize = 3;
        let mut counts: BTreeMap<(&ClusterName, &str), usize> = BTreeMap::new();
        for backend in self
            .backends
            .iter()
            .filter(|backend| !backend.is_draining && backend.address.is_ipv4() == is_ipv4)
        {
            let state = match backend.path_fault {
                _ if backend.is_unreachable => "unreachable",
                Some(PathFault::Lossy) => "behind a lossy path",
                Some(PathFault::Slow) => "behind a slow path",
                Some(PathFault::Unproven) | None => continue,
            };
            if let Some(cluster) = self
                .clusters
                .get(&backend.cluster)
                .filter(|cluster| cluster.level == level)
            {
                *counts.entry((cluster.name, state)).or_default() += 1;
            }
        }

        let clauses = counts
            .into_iter()
            .take(MAX_CLAUSES)
            .map(|((cluster, state), count)| match count {
                1 => format!("1 backend in {cluster} is {state}"),
                _ => format!("{count} backends in {cluster} are {state}"),
            });
        clauses.reduce(|all, clause| format!("{all}, {clause}"))
    }
}

/// Distributes a frontend's traffic over groups of backends, filling the groups in order, and
/// removes the groups that get none. A group's `load` holds its capacity before the call, and its
/// assigned traffic afterwards.
fn distribute_load(groups: &mut Vec<Group>) {
    let capacities: Vec<u32> = groups.iter().map(|group| group.load).collect();
    for (group, load) in groups.iter_mut().zip(loads(&capacities)) {
        group.load = load;
    }
    groups.retain(|group| group.load > 0);
}

/// Puts each group into its own [tier](BackendRole::in_tier), if consistent hashing needs one to keep
/// the connections of a failed backend within its group. In a group with cluster weights, each
/// cluster already serves that purpose.
fn assign_tiers(groups: &mut [Group], service: &LocalService) {
    if service.balance.algorithm != BalanceAlgorithm::Maglev || groups.len() < 2 {
        return;
    }

    for (group, position) in groups.iter_mut().zip(1_usize..) {
        let is_split_by_cluster = group.has_cluster_weights() && clusters_keep_weights(service);
        if !is_split_by_cluster {
            group.role = BackendRole::in_tier(u8::try_from(position).unwrap_or(u8::MAX));
        }
    }
}

/// Whether a weighted cluster can keep its weight when one of its backends fails.
///
/// If all backends have to be healthy, a cluster instead loses weight with each failed backend. Its
/// other backends then keep their weights, so hashing is consistent without selecting a cluster.
const fn clusters_keep_weights(service: &LocalService) -> bool {
    service.balance.failover.min_healthy_percent < 100
}

/// Candidate backends, grouped by their suitability for new connections and then by the failover
/// priority of their cluster.
type Conditions<'a> = BTreeMap<Condition, BTreeMap<usize, Level<'a>>>;
type Level<'a> = BTreeMap<Destination, &'a Candidate<'a>>;
