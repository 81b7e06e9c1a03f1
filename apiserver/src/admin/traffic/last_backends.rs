//! Finds the services that a drain would leave without a healthy backend. Pure.

use std::collections::BTreeMap;
use std::fmt;

use landbridge_kvstore_schema::{
    ClusterName, Drains, LocalService, NamespacedName, ObjectName, Ramp, TrafficRecords,
};

use crate::admin::backends::Backends;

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
    /// Changes the share of this part in the record of its cluster, and returns how.
    pub(super) fn shift(&self, drains: &mut Drains, share: u32, now: i64, duration: i64) -> Ramp {
        let shift =
            |before: Option<Ramp>| before.unwrap_or(Ramp::constant(Ramp::ALL)).towards(share, now, duration);
        let is_needed = |ramp: &Ramp| *ramp != Ramp::constant(Ramp::ALL);
        let ramp = match (&self.node, &self.service) {
            (Some(node), _) => {
                let ramp = shift(drains.nodes.remove(node));
                drains.nodes.extend(is_needed(&ramp).then(|| (node.clone(), ramp)));
                ramp
            }
            (None, Some(service)) => {
                let ramp = shift(drains.services.remove(service));
                drains.services.extend(is_needed(&ramp).then(|| (service.clone(), ramp)));
                ramp
            }
            (None, None) => {
                let ramp = shift(drains.cluster.take());
                drains.cluster = is_needed(&ramp).then_some(ramp);
                ramp
            }
        };
        // A later drain has to be forced again.
        let Drains { cluster, nodes, services, forced, forced_on_nodes } = drains;
        let is_out = |ramp: Option<&Ramp>| ramp.is_some_and(|ramp| ramp.to == 0);
        forced.retain(|service| is_out(cluster.as_ref()) || is_out(services.get(service)));
        forced_on_nodes.retain(|node, _| is_out(nodes.get(node)));
        ramp
    }

    /// Takes this part away from `services`, although it has their last backends.
    pub(super) fn force(&self, drains: &mut Drains, services: &[NamespacedName]) {
        for service in services.iter().cloned() {
            match &self.node {
                Some(node) => drains.forced_on_nodes.entry(node.clone()).or_default().insert(service),
                None => drains.forced.insert(service),
            };
        }
    }

    fn contains(&self, cluster: &ClusterName, node: Option<&ObjectName>) -> bool {
        self.cluster == *cluster && (self.node.is_none() || self.node.as_ref() == node)
    }
}

/// Returns the services whose last healthy backends are in `part`, also if it is drained already.
///
/// The drain of a cluster does not concern services that are not global: their clients have no other backends anyway.
pub(super) fn last_backends(state: &ServiceState, part: &Part) -> Vec<NamespacedName> {
    let is_last = |service: &NamespacedName| {
        let healthy =
            state.backends.healthy(service).map(|(cluster, backend)| (cluster, backend.node.as_ref()));
        let (concerned, others): (Vec<_>, Vec<_>) =
            healthy.partition(|(cluster, node)| part.contains(cluster, *node));
        // Backends that leave service soon do not count.
        let leaves = |(cluster, node)| state.traffic.share(service, cluster, node, i64::MAX) == 0;
        !concerned.is_empty() && others.into_iter().all(leaves)
    };
    let concerned = state.services.iter().filter(|(name, service)| {
        (service.global || part.node.is_some()) && part.service.as_ref().is_none_or(|part| part == *name)
    });
    concerned.map(|(name, _)| name).filter(|name| is_last(name)).cloned().collect()
}
