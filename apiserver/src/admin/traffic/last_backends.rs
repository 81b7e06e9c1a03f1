//! Finds the services that a drain would leave without a healthy backend. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ClusterName, DrainedPart, Drains, EjectionCause, LocalService, NamespacedName, NodeReport,
    ObjectName, Ramp, TrafficRecords,
};

use crate::store::backends::{Backend, Backends};

/// What an operator drains: a cluster, one of its nodes, or one of its services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) cluster: ClusterName,
    pub(super) node: Option<ObjectName>,
    pub(super) service: Option<NamespacedName>,
}

/// The services of this cluster, with their backends and drains in all clusters.
#[derive(Clone, Debug)]
pub(super) struct ServiceState {
    pub(super) services: BTreeMap<NamespacedName, LocalService>,
    pub(super) backends: Backends,
    pub(super) traffic: TrafficRecords,
    /// The backends that are ready but fail for real clients. See [`failing_backends`].
    pub(super) failing: BTreeSet<(NamespacedName, IpAddr)>,
    /// Whether every node has said which backends fail. Otherwise `failing` may be incomplete, and a
    /// drain cannot be confirmed as safe.
    pub(super) knows_all_failures: bool,
}

impl ServiceState {
    pub(super) fn is_global(&self, name: &NamespacedName) -> bool {
        self.services
            .get(name)
            .is_some_and(|service| service.global)
    }
}

/// Returns the backends that are ready but fail for real clients, and so cannot take over traffic.
///
/// Timeouts may come from a policy that blocks one client, and server errors from that client's
/// requests. Both therefore only count if the backend's cluster accepts no connections at all.
pub(super) fn failing_backends(
    reports: &BTreeMap<ObjectName, NodeReport>,
) -> BTreeSet<(NamespacedName, IpAddr)> {
    let services = || reports.values().flat_map(|report| &report.services);
    let accepting: BTreeSet<_> = services()
        .flat_map(|(name, report)| report.accepted.keys().map(move |cluster| (name, cluster)))
        .collect();

    let ejected = services()
        .flat_map(|(name, report)| report.ejected.iter().map(move |ejected| (name, ejected)));
    let failing = ejected.filter(|(name, (_, ejection))| {
        !matches!(
            ejection.cause,
            EjectionCause::Unanswered | EjectionCause::ServerErrors
        ) || !accepting.contains(&(*name, &ejection.cluster))
    });
    failing
        .map(|(name, (address, _))| (name.clone(), address.ip()))
        .collect()
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.node, &self.service) {
            (Some(node), _) => write!(f, "{}/{node}", self.cluster),
            (None, Some(service)) => write!(f, "{service} in {}", self.cluster),
            (None, None) => write!(f, "{}", self.cluster),
        }
    }
}

impl Part {
    pub(super) fn new(cluster: ClusterName, part: DrainedPart) -> Self {
        match part {
            DrainedPart::Cluster => Self {
                cluster,
                node: None,
                service: None,
            },
            DrainedPart::Node(node) => Self {
                cluster,
                node: Some(node),
                service: None,
            },
            DrainedPart::Service(service) => Self {
                cluster,
                node: None,
                service: Some(service),
            },
        }
    }

    /// Returns what is drained (a node, a service or the whole cluster), without the cluster's
    /// name.
    pub(super) fn key(&self) -> DrainedPart {
        match (&self.node, &self.service) {
            (Some(node), _) => DrainedPart::Node(node.clone()),
            (None, Some(service)) => DrainedPart::Service(service.clone()),
            (None, None) => DrainedPart::Cluster,
        }
    }

    /// Records in `drains` that the traffic of this cluster, node or service gradually changes to
    /// `share` thousandths of its normal amount, starting at `now` and taking `duration`
    /// milliseconds. Returns that transition.
    pub(super) fn shift(&self, drains: &mut Drains, share: u32, now: i64, duration: i64) -> Ramp {
        let shift = |old_ramp: Option<Ramp>| {
            old_ramp
                .unwrap_or(Ramp::constant(Ramp::ALL))
                .towards(share, now, duration)
        };
        // Do not store an entry that constantly allows 100% of the traffic, because a missing entry
        // means the same.
        let is_needed = |ramp: &Ramp| *ramp != Ramp::constant(Ramp::ALL);

        let ramp = match (&self.node, &self.service) {
            (Some(node), _) => {
                let ramp = shift(drains.nodes.remove(node));
                if is_needed(&ramp) {
                    drains.nodes.insert(node.clone(), ramp);
                }
                ramp
            }
            (None, Some(service)) => {
                let ramp = shift(drains.services.remove(service));
                if is_needed(&ramp) {
                    drains.services.insert(service.clone(), ramp);
                }
                ramp
            }
            (None, None) => {
                let ramp = shift(drains.cluster.take());
                drains.cluster = is_needed(&ramp).then_some(ramp);
                ramp
            }
        };

        clear_obsolete_force_flags(drains);
        ramp
    }

    /// Forces the drain for `services`, even though it removes their last backends.
    pub(super) fn force(&self, drains: &mut Drains, services: &[NamespacedName]) {
        for service in services.iter().cloned() {
            match &self.node {
                Some(node) => drains
                    .forced_on_nodes
                    .entry(node.clone())
                    .or_default()
                    .insert(service),
                None => drains.forced.insert(service),
            };
        }
    }

    fn contains(&self, cluster: &ClusterName, node: Option<&ObjectName>) -> bool {
        self.cluster == *cluster && (self.node.is_none() || self.node.as_ref() == node)
    }
}

/// Withdraws the permission to drain a service's last backends once the cluster, node or service is
/// no longer drained, so that a later drain must be forced again.
fn clear_obsolete_force_flags(drains: &mut Drains) {
    let Drains {
        cluster,
        nodes,
        services,
        forced,
        forced_on_nodes,
        ..
    } = drains;
    let is_drained = |ramp: Option<&Ramp>| ramp.is_some_and(|ramp| ramp.to == 0);
    forced.retain(|service| is_drained(cluster.as_ref()) || is_drained(services.get(service)));
    forced_on_nodes.retain(|node, _| is_drained(nodes.get(node)));
}

/// Returns the shared services for which a Cilium peer would have no backends left if `part` of
/// this cluster were drained.
///
/// A Cilium cluster cannot be asked whether a drain is safe for it, so this is inferred from its
/// records. It publishes all of its shared global services, even those without backends.
pub(in crate::admin) fn needed_by_cilium<'a>(
    services: &'a BTreeMap<NamespacedName, LocalService>,
    backends: &Backends,
    traffic: &TrafficRecords,
    local_cluster: &ClusterName,
    part: &DrainedPart,
    peer: &ClusterName,
) -> Vec<&'a NamespacedName> {
    let is_needed = |name: &NamespacedName| {
        let Some(clusters) = backends.0.get(name) else {
            return false;
        };
        let nodes = || {
            clusters
                .get(local_cluster)
                .into_iter()
                .flatten()
                .map(|backend| backend.node.as_ref())
        };

        let peer_has_no_backends = clusters.get(peer).is_some_and(Vec::is_empty);
        let drain_removes_backends = nodes().any(|node| part.contains(name, node));
        let no_local_backend_stays = nodes()
            .all(|node| part.contains(name, node) || traffic.is_leaving(name, local_cluster, node));
        peer_has_no_backends && drain_removes_backends && no_local_backend_stays
    };

    services
        .iter()
        .filter(|(name, service)| service.shared && is_needed(name))
        .map(|(name, _)| name)
        .collect()
}

/// Returns the services whose last healthy backends are in the drain target `part`, even if the
/// target is already drained.
///
/// A cluster drain does not affect services that are not global, because their clients have no
/// other cluster to use.
pub(super) fn last_backends(state: &ServiceState, part: &Part) -> Vec<NamespacedName> {
    let mut stranded_services = Vec::new();
    for (name, service) in &state.services {
        let can_be_drained = service.global || part.node.is_some();
        let is_selected = part.service.as_ref().is_none_or(|target| target == name);
        if can_be_drained && is_selected && holds_last_backends(state, part, name) {
            stranded_services.push(name.clone());
        }
    }
    stranded_services
}

/// Returns whether the drain target `part` has a working backend of `service`, while no backend
/// elsewhere could take over its traffic.
fn holds_last_backends(state: &ServiceState, part: &Part, service: &NamespacedName) -> bool {
    let is_failing =
        |backend: &Backend| state.failing.contains(&(service.clone(), backend.address));
    let (drained_backends, other_backends): (Vec<_>, Vec<_>) = state
        .backends
        .healthy(service)
        .partition(|(cluster, backend)| part.contains(cluster, backend.node.as_ref()));
    let (failing_others, working_others): (Vec<_>, Vec<_>) = other_backends
        .into_iter()
        .partition(|(_, backend)| is_failing(backend));

    // A broken dual-stack backend shows failures only in the IP family that clients use, while its
    // unused address still looks healthy. So if any backend outside the drain is failing, count
    // only addresses of the failing IP family as possible replacements.
    let is_family_in_use = |backend: &Backend| {
        failing_others.is_empty()
            || failing_others
                .iter()
                .any(|(_, other)| other.address.is_ipv4() == backend.address.is_ipv4())
    };

    // A backend that is itself about to be drained cannot take over traffic.
    let has_replacement = working_others.iter().any(|(cluster, backend)| {
        let node = backend.node.as_ref();
        is_family_in_use(backend) && !state.traffic.is_leaving(service, cluster, node)
    });
    let drains_working_backend = drained_backends
        .iter()
        .any(|(_, backend)| !is_failing(backend));
    drains_working_backend && !has_replacement
}
