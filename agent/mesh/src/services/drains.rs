//! Reports which drains this node has applied to its maps, and which local backends are drained.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use landbridge_bpf_maps::{Backend, ServiceKey};
use landbridge_kvstore_schema::{
    AppliedDrains, ClusterName, DrainedPart, Drains, LocalService, NamespacedName, ObjectName, Ramp,
};

use super::Services;
use crate::ServiceSpec;
use crate::nodes::ipcache::node_of;
use crate::services::frontends::frontends_of;

/// Maximum number of services, per drain, that a node reports as still using drained backends.
const MAX_LAST_RESORTS: usize = 10;

/// The backends on this node that are drained or being drained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainedBackends {
    /// The version number of the store record that lists the local cluster's drains.
    pub generation: i64,
    pub backends: Vec<DrainedBackend>,
}

/// A port of a backend on this node that an operator has drained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainedBackend {
    pub service: NamespacedName,
    pub address: SocketAddr,
    /// The schedule for closing the drained backend's connections, which gives the fraction that
    /// may still be open at each time. With `None`, all connections stay open.
    pub close: Option<Ramp>,
}

/// Whether a drain applies to the backends that a service has on a node. A service that is not
/// global is affected only by node drains, because it has no backends in other clusters to fall
/// back to.
fn concerns(
    part: &DrainedPart,
    name: &NamespacedName,
    service: &LocalService,
    node: Option<&ObjectName>,
) -> bool {
    part.contains(name, node) && (service.global || matches!(part, DrainedPart::Node(_)))
}

impl Services<'_> {
    /// Reports, for each cluster, the versions of the drain records that this node has applied, and
    /// the services that still use drained backends as a last resort. `actual` holds the frontends
    /// that are in the BPF maps.
    pub(crate) fn applied_drains(
        &self,
        services: &BTreeMap<NamespacedName, LocalService>,
        actual: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> BTreeMap<ClusterName, AppliedDrains> {
        let records = self.traffic.records();

        let mut applied_drains: BTreeMap<ClusterName, AppliedDrains> = BTreeMap::new();
        for (cluster, drains) in &records.drains {
            applied_drains
                .entry(cluster.clone())
                .or_default()
                .generation = drains.generation;
        }
        for (cluster, drains) in &records.clients.peers {
            applied_drains
                .entry(cluster.clone())
                .or_default()
                .own_generation = drains.generation;
        }
        if applied_drains.is_empty() {
            return applied_drains;
        }

        for (cluster, part, name) in self.last_resorts(services, actual) {
            let cluster_drains = applied_drains.entry(cluster.clone()).or_default();
            let reported_services = cluster_drains.last_resort.entry(part).or_default();
            if reported_services.len() < MAX_LAST_RESORTS {
                reported_services.insert(name.clone());
            }
        }
        applied_drains
    }

    /// Finds the services that still send traffic to fully drained backends, according to the BPF
    /// map contents in `actual`. Each result names the cluster, the part of it that is drained, and
    /// the service.
    fn last_resorts<'s>(
        &'s self,
        services: &'s BTreeMap<NamespacedName, LocalService>,
        actual: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> BTreeSet<(&'s ClusterName, DrainedPart, &'s NamespacedName)> {
        let records = self.traffic.records();
        let now = self.traffic.now();

        let mut last_resorts = BTreeSet::new();
        for (name, service) in services {
            let internal_frontends =
                frontends_of(service).filter(|frontend| frontend.key.scope == ServiceKey::INTERNAL);
            for spec in internal_frontends.filter_map(|frontend| actual.get(&frontend.key)) {
                let places = spec
                    .backends
                    .iter()
                    .filter_map(|backend| self.place_of(service, backend));
                // A frontend uses fully drained backends only as a last resort. If one of its
                // backends is not drained, the rest need not be checked.
                let drained_places = places.take_while(|(cluster, node)| {
                    self.traffic.share(name, cluster, node.as_ref()) == 0
                });
                for (cluster, node) in drained_places {
                    for (part, ramp) in records.drains_of(cluster).flat_map(Drains::parts) {
                        let is_complete = ramp.at(now) == 0;
                        if is_complete && concerns(&part, name, service, node.as_ref()) {
                            last_resorts.insert((cluster, part, name));
                        }
                    }
                }
            }
        }
        last_resorts
    }

    /// Returns the cluster and the node of a backend.
    fn place_of(
        &self,
        service: &LocalService,
        backend: &Backend,
    ) -> Option<(&ClusterName, Option<ObjectName>)> {
        let address = backend.address.into();
        if backend.cluster == self.local.id.get() {
            let (_, local) = service
                .all_backends()
                .find(|(known, _)| known.to_canonical() == address)?;
            return Some((
                &self.local.cluster,
                self.node_of_backend(address, local).map(|node| node.node),
            ));
        }

        let (cluster, records) = self
            .remote
            .iter()
            .find(|(_, records)| records.id().is_some_and(|id| id.get() == backend.cluster))?;
        let node = node_of(self.topology, cluster, records, address).ok()?;
        Some((cluster, node.map(|node| node.node.clone())))
    }

    /// Returns the backends on this node that are drained or being drained, and the version of the
    /// local cluster's drain record. Returns `None` if the cluster has no drains.
    pub(crate) fn drained_backends(
        &self,
        services: &BTreeMap<NamespacedName, LocalService>,
    ) -> Option<DrainedBackends> {
        let drains = self
            .traffic
            .records()
            .drains
            .get(&self.local.cluster)
            .filter(|drains| !drains.notes.is_empty())?;

        let mut drained_backends = Vec::new();
        for (name, service) in services {
            let applicable_drains = || {
                drains
                    .notes
                    .iter()
                    .filter(|(part, _)| concerns(part, name, service, Some(&self.local.node)))
            };
            if applicable_drains().next().is_none() {
                continue;
            }

            // Several drains may apply to these backends, each with its own schedule for closing
            // open connections. Follow the schedule that ends first.
            let close_schedule = applicable_drains()
                .filter_map(|(_, drain)| drain.close)
                .min_by_key(|schedule| schedule.end);
            for (address, backend) in service.all_backends() {
                if self
                    .node_of_backend(*address, backend)
                    .is_some_and(|node| self.local.is_this_node(&node))
                {
                    let ports = backend
                        .ports
                        .values()
                        .map(|port| SocketAddr::new(address.to_canonical(), port.port.get()));
                    drained_backends.extend(ports.map(|address| DrainedBackend {
                        service: name.clone(),
                        address,
                        close: close_schedule,
                    }));
                }
            }
        }
        Some(DrainedBackends {
            generation: drains.generation,
            backends: drained_backends,
        })
    }
}
