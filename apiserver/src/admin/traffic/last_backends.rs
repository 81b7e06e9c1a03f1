//! Finds the services that a drain would leave without a healthy backend. Pure.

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

    /// Returns the key that identifies this drain target within its cluster.
    pub(super) fn key(&self) -> DrainedPart {
        match (&self.node, &self.service) {
            (Some(node), _) => DrainedPart::Node(node.clone()),
            (None, Some(service)) => DrainedPart::Service(service.clone()),
            (None, None) => DrainedPart::Cluster,
        }
    }

    /// Moves the traffic share of this drain target towards `share` in `drains`, and returns the
    /// resulting gradual transition.
    pub(super) fn shift(&self, drains: &mut Drains, share: u32, now: i64, duration: i64) -> Ramp {
        let shift = |old_ramp: Option<Ramp>| {
            old_ramp
                .unwrap_or(Ramp::constant(Ramp::ALL))
                .towards(share, now, duration)
        };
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

        // Clear the force flag of drain targets that are in service, so that a later drain must be
        // forced again.
        let Drains {
            cluster,
            nodes,
            services,
            forced,
            forced_on_nodes,
            ..
        } = drains;
        let is_out = |ramp: Option<&Ramp>| ramp.is_some_and(|ramp| ramp.to == 0);
        forced.retain(|service| is_out(cluster.as_ref()) || is_out(services.get(service)));
        forced_on_nodes.retain(|node, _| is_out(nodes.get(node)));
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

/// Returns the services of this cluster for which a peer with Cilium has no other backends than those in `part`.
///
/// Cilium does not answer drain proposals. However, it publishes all of its shared global services,
/// including services without backends.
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
        clusters.get(peer).is_some_and(Vec::is_empty)
            && nodes().any(|node| part.contains(name, node))
            && nodes().all(|node| {
                part.contains(name, node) || traffic.is_leaving(name, local_cluster, node)
            })
    };

    services
        .iter()
        .filter(|(name, service)| service.shared && is_needed(name))
        .map(|(name, _)| name)
        .collect()
}

/// Returns the services whose last healthy backends are in `part`, also if it is drained already.
///
/// The drain of a cluster does not concern services that are not global: their clients have no other backends anyway.
pub(super) fn last_backends(state: &ServiceState, part: &Part) -> Vec<NamespacedName> {
    let is_last = |service: &NamespacedName| {
        let (concerned, others): (Vec<_>, Vec<_>) = state
            .backends
            .healthy(service)
            .partition(|(cluster, backend)| part.contains(cluster, backend.node.as_ref()));
        let fails = |backend: &Backend| state.failing.contains(&(service.clone(), backend.address));

        // A dual-stack backend has one address per IP family, and clients may use only one family.
        let (failing, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(_, backend)| fails(backend));
        let is_used = |backend: &Backend| {
            failing.is_empty()
                || failing
                    .iter()
                    .any(|(_, other)| other.address.is_ipv4() == backend.address.is_ipv4())
        };

        // Backends that leave service soon do not count.
        let stays = |(cluster, backend): &(&ClusterName, &Backend)| {
            is_used(backend)
                && !state
                    .traffic
                    .is_leaving(service, cluster, backend.node.as_ref())
        };
        concerned.iter().any(|(_, backend)| !fails(backend)) && !others.iter().any(stays)
    };

    let concerned = state.services.iter().filter(|(name, service)| {
        (service.global || part.node.is_some())
            && part.service.as_ref().is_none_or(|part| part == *name)
    });
    concerned
        .map(|(name, _)| name)
        .filter(|name| is_last(name))
        .cloned()
        .collect()
}
