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
    /// The generation of the local cluster's drain record.
    pub generation: i64,
    pub backends: Vec<DrainedBackend>,
}

/// A port of a backend on this node that an operator has drained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainedBackend {
    pub service: NamespacedName,
    pub address: SocketAddr,
    /// The fraction of the backend's connections that may stay open, as a function of time. With
    /// `None`, all connections stay open.
    pub close: Option<Ramp>,
}

/// Whether a drain of `part` is about the backends of a service on a node. A service that is not global has no backends in
/// other clusters, so the drain of a cluster leaves it alone.
fn concerns(
    part: &DrainedPart,
    name: &NamespacedName,
    service: &LocalService,
    node: Option<&ObjectName>,
) -> bool {
    part.contains(name, node) && (service.global || matches!(part, DrainedPart::Node(_)))
}

impl Services<'_> {
    /// Returns the drains of each cluster, with the services whose frontends in `actual` still have drained backends.
    pub(crate) fn applied_drains(
        &self,
        services: &BTreeMap<NamespacedName, LocalService>,
        actual: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> BTreeMap<ClusterName, AppliedDrains> {
        let records = self.traffic.records();
        let now = self.traffic.now();

        let mut applied: BTreeMap<ClusterName, AppliedDrains> = BTreeMap::new();
        for (cluster, drains) in &records.drains {
            applied.entry(cluster.clone()).or_default().generation = drains.generation;
        }
        for (cluster, drains) in &records.clients.peers {
            applied.entry(cluster.clone()).or_default().own_generation = drains.generation;
        }
        if applied.is_empty() {
            return applied;
        }

        let mut last_resorts = BTreeSet::new();
        for (name, service) in services {
            let specs =
                frontends_of(service).filter(|frontend| frontend.key.scope == ServiceKey::INTERNAL);
            for spec in specs.filter_map(|frontend| actual.get(&frontend.key)) {
                let places = spec
                    .backends
                    .iter()
                    .filter_map(|backend| self.place_of(service, backend));
                // All backends of a frontend have the same condition, so the search can stop at the
                // first backend that is not drained.
                for (cluster, node) in places.take_while(|(cluster, node)| {
                    self.traffic.share(name, cluster, node.as_ref()) == 0
                }) {
                    let parts = records.drains_of(cluster).flat_map(Drains::parts);
                    let parts = parts.filter(|(part, ramp)| {
                        ramp.at(now) == 0 && concerns(part, name, service, node.as_ref())
                    });
                    last_resorts.extend(parts.map(|(part, _)| (cluster, part, name)));
                }
            }
        }

        for (cluster, part, name) in last_resorts {
            let services = applied
                .entry(cluster.clone())
                .or_default()
                .last_resort
                .entry(part)
                .or_default();
            if services.len() < MAX_LAST_RESORTS {
                services.insert(name.clone());
            }
        }
        applied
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

    /// Returns the backends on this node that are drained or being drained, and the generation of
    /// the local cluster's drain record.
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
            let notes = || {
                drains
                    .notes
                    .iter()
                    .filter(|(part, _)| concerns(part, name, service, Some(&self.local.node)))
            };
            if notes().next().is_none() {
                continue;
            }

            let close = notes()
                .filter_map(|(_, note)| note.close)
                .min_by_key(|ramp| ramp.end);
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
                        close,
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
