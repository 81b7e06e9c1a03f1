//! Recomputes the frontends of changed services incrementally, if no other service is affected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_bpf_maps::{Address, ServiceKey};
use landbridge_kvstore_schema::{ExternalAccess, FailoverReport, LocalService, NamespacedName};

use super::{Services, failover, first_id, has_no_backends, next_id, settings_of, take_room};
use crate::services::frontends::{self, frontends_of};
use crate::services::node_index::NodeIndex;
use crate::services::reach::ServiceReach;
use crate::services::reserved_ports::ReservedPorts;
use crate::services::slow_start::SlowStart;
use crate::{MapLimits, NodeRef, ServiceSpec};

type Frontends = BTreeMap<ServiceKey, ServiceSpec>;

/// The state of the services in the BPF maps, as of the last reconciliation.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServicesInMaps {
    ids: BTreeMap<NamespacedName, u32>,
    names: BTreeMap<u32, NamespacedName>,
    node_index: NodeIndex,
    /// A reference count for each node port that services use.
    node_ports: BTreeMap<NonZeroU16, usize>,
    /// A reference count for each IP that services use as a cluster IP or external address.
    declared: BTreeMap<IpAddr, usize>,
    external: BTreeSet<IpAddr>,
    /// The service that owns all ports of each load balancer address. See [`frontends::holders`].
    holders: BTreeMap<Address, NamespacedName>,
    /// The remaining capacity of the BPF service maps. `None` if a service did not fit, which
    /// forces a full recomputation, because a change to any other service may make room for it.
    room: Option<MapLimits>,
    /// Services that fail over: some of their connections go to other clusters than the preferred
    /// ones.
    pub(crate) failovers: BTreeMap<NamespacedName, FailoverReport>,
    /// Global services that refuse connections, because no cluster has a backend.
    pub(crate) without_backends: BTreeSet<NamespacedName>,
    /// The reach of each service for which it is not [`ServiceReach::BEST`].
    poor_reaches: BTreeMap<NamespacedName, ServiceReach>,
}

/// The recomputed frontends of the changed services, as returned by
/// [`Services::changed_frontends`].
#[derive(Default)]
pub(crate) struct ChangedFrontends {
    pub(crate) frontends: Frontends,
    /// The previous frontends of services that were deleted or whose spec changed. They must be
    /// removed from the BPF maps, unless they also appear in `frontends`.
    pub(crate) removed: Vec<ServiceKey>,
    /// Whether any of the changed services has unusable backends in another cluster.
    pub(crate) has_problems: bool,
}

impl ServicesInMaps {
    /// Records the result of a full recomputation, and indexes the addresses of all services so
    /// that incremental updates can detect conflicts. `room` is `None` if a service did not fit.
    pub(super) fn new(
        services: &BTreeMap<NamespacedName, LocalService>,
        reserved: ReservedPorts<'_>,
        ids: BTreeMap<NamespacedName, u32>,
        node_index: NodeIndex,
        room: Option<MapLimits>,
    ) -> Self {
        let external = || {
            services
                .values()
                .flat_map(|service| &service.external.addresses)
        };
        let mut declared = BTreeMap::new();
        for address in services
            .values()
            .flat_map(|service| &service.addresses)
            .chain(external())
        {
            *declared.entry(address.to_canonical()).or_default() += 1;
        }

        let mut node_ports = BTreeMap::new();
        for port in services.values().flat_map(node_ports_of) {
            *node_ports.entry(port).or_default() += 1;
        }

        let holders = frontends::holders(services, reserved).into_iter();
        Self {
            names: ids.iter().map(|(name, id)| (*id, name.clone())).collect(),
            ids,
            node_index,
            node_ports,
            declared,
            external: external().copied().collect(),
            holders: holders
                .map(|(address, name)| (address, name.clone()))
                .collect(),
            room,
            ..Self::default()
        }
    }

    /// Returns the numeric ID of each service. See
    /// [`ServiceSettings::service`](landbridge_bpf_maps::ServiceSettings::service).
    pub(crate) fn ids(&self) -> &BTreeMap<NamespacedName, u32> {
        &self.ids
    }

    /// Returns where the connections of a service go, or `None` if there is no such service.
    pub(crate) fn reach(&self, name: &NamespacedName) -> Option<ServiceReach> {
        let poor_reach = self.poor_reaches.get(name).copied();
        self.ids
            .contains_key(name)
            .then(|| poor_reach.unwrap_or(ServiceReach::BEST))
    }

    pub(super) fn set_reach(&mut self, name: &NamespacedName, reach: ServiceReach) {
        if reach == ServiceReach::BEST {
            self.poor_reaches.remove(name);
        } else {
            self.poor_reaches.insert(name.clone(), reach);
        }
    }

    /// Returns the services with a backend on `node`, and rarely some more.
    pub(crate) fn services_on(
        &self,
        node: &NodeRef,
    ) -> impl Iterator<Item = &NamespacedName> + use<'_> {
        let ids = self.node_index.services_on(node);
        ids.filter_map(|id| self.names.get(&id))
    }

    /// Returns the cluster IPs and external addresses of all services.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.declared.keys().copied()
    }

    /// Whether a backend of `service` has an IP that is also the external address of some service.
    /// Traffic to the backend's ports at that IP then goes to the backend rather than to that
    /// service. See [`frontends::owners`].
    pub(crate) fn has_external_backend(&self, service: &LocalService) -> bool {
        service
            .all_backends()
            .any(|(address, _)| self.external.contains(address))
    }

    /// Removes a service in an incremental update. Returns `None` if all services must be
    /// recomputed instead, because another service may take over the freed address, node port
    /// or ID.
    fn remove(
        &mut self,
        name: &NamespacedName,
        service: &LocalService,
        actual: &Frontends,
    ) -> Option<()> {
        let id = self
            .ids
            .remove(name)
            .filter(|id| !self.names.contains_key(&next_id(*id)))?;
        self.names.remove(&id);
        self.node_index.remove(id);

        for port in node_ports_of(service) {
            self.node_ports.remove(&port).filter(|count| *count == 1)?;
        }
        for address in &service.addresses {
            self.declared
                .remove(&address.to_canonical())
                .filter(|count| *count == 1)?;
        }

        let room = self.room.as_mut()?;
        room.services += frontends_of(service).count();
        for key in frontends_of(service)
            .map(|frontend| frontend.key)
            .collect::<BTreeSet<_>>()
        {
            give_back_room(actual.get(&key)?, room);
        }

        self.failovers.remove(name);
        self.without_backends.remove(name);
        self.poor_reaches.remove(name);
        Some(())
    }

    /// Adds a service in an incremental update, and returns its frontends, whose backends are not
    /// selected yet. Returns `None` if all services must be recomputed instead, because another
    /// service has the same address, node port or ID, or because the BPF maps are full.
    fn add(&mut self, name: &NamespacedName, service: &LocalService) -> Option<Frontends> {
        let id = first_id(name);
        if self.names.insert(id, name.clone()).is_some() {
            return None;
        }
        for port in node_ports_of(service) {
            if self.node_ports.insert(port, 1).is_some() {
                return None;
            }
        }

        self.ids.insert(name.clone(), id);
        if service
            .addresses
            .iter()
            .any(|address| self.declared.insert(address.to_canonical(), 1).is_some())
        {
            return None;
        }

        let room = self.room.as_mut()?;
        room.services = room.services.checked_sub(frontends_of(service).count())?;
        let empty = ServiceSpec {
            settings: settings_of(service, id),
            ..ServiceSpec::default()
        };
        Some(
            frontends_of(service)
                .map(|frontend| (frontend.key, empty.clone()))
                .collect(),
        )
    }
}

impl Services<'_> {
    /// Incrementally recomputes the frontends of the `changed` services. `redefined` holds the
    /// previous definition of each service that was deleted or had a change other than to its
    /// backends.
    ///
    /// Returns `None` if all services must be recomputed instead. In that case, `in_maps` no longer
    /// describes the BPF maps correctly.
    pub(crate) fn changed_frontends<'s>(
        &self,
        changed: impl Iterator<Item = (&'s NamespacedName, &'s LocalService)>,
        redefined: &BTreeMap<NamespacedName, Option<LocalService>>,
        actual: &Frontends,
        in_maps: &mut ServicesInMaps,
        slow_start: &mut SlowStart,
    ) -> Option<ChangedFrontends> {
        let mut changes = ChangedFrontends::default();
        // Remove old definitions first, because a new service may reuse the address of a deleted
        // one.
        for (name, old_service) in redefined {
            let Some(old_service) = old_service else {
                continue;
            };
            in_maps.remove(name, self.if_self_contained(old_service)?, actual)?;
            changes
                .removed
                .extend(frontends_of(old_service).map(|frontend| frontend.key));
        }

        for (name, service) in changed {
            let added = if redefined.contains_key(name) {
                Some(in_maps.add(name, self.if_self_contained(service)?)?)
            } else {
                None
            };
            let existing = added.as_ref().unwrap_or(actual);
            self.select_backends(name, service, existing, in_maps, slow_start, &mut changes)?;
        }
        Some(changes)
    }

    /// Returns the service if it can be added or removed incrementally. That requires that all of its
    /// frontends are cluster IPs or ordinary node ports, and that none is at a node's address.
    fn if_self_contained<'s>(&self, service: &'s LocalService) -> Option<&'s LocalService> {
        let range = self.reserved.ports.node_ports;
        let is_unusual_node_port = |key: ServiceKey| {
            let port = u16::from_be_bytes(key.port);
            key.is_node_port() && (!range.contains(port) || self.reserved.keeps(service, &key))
        };

        let only_cluster_ips = ExternalAccess {
            serves_cluster_ips: service.external.serves_cluster_ips,
            routable: service.external.routable.clone(),
            dns: service.external.dns.clone(),
            ..ExternalAccess::default()
        };

        let has_others = service.external != only_cluster_ips
            || frontends_of(service).any(|frontend| is_unusual_node_port(frontend.key))
            || service
                .addresses
                .iter()
                .any(|address| self.reserved.is_node(address.to_canonical()));
        (!has_others).then_some(service)
    }

    /// Selects new backends for the `existing` frontends of a service, adds the result to
    /// `changes`, and updates the service's map usage and failover status in `in_maps`.
    ///
    /// Returns `None` if all services must be recomputed, for example because a frontend is
    /// unexpectedly missing or no longer fits into the maps.
    fn select_backends(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        existing: &Frontends,
        in_maps: &mut ServicesInMaps,
        slow_start: &mut SlowStart,
        changes: &mut ChangedFrontends,
    ) -> Option<()> {
        let id = *in_maps.ids.get(name)?;
        let room = in_maps.room.as_mut()?;
        let candidates = self.current_candidates(name, service, slow_start, |_, _| {
            changes.has_problems = true;
        });
        changes.has_problems |= self.other_ports(name, service).next().is_some();
        in_maps.node_index.set(id, candidates.nodes());

        let mut new_specs = Frontends::new();
        for frontend in frontends_of(service) {
            let Some(old_spec) = existing.get(&frontend.key) else {
                // This service frontend is not in the BPF maps. That is expected if a node, a pod
                // or another service owns its address and port. Otherwise, recompute all services.
                let holder = in_maps.holders.get(&frontend.key.address);
                if self.reserved.keeps(service, &frontend.key)
                    || holder.is_some_and(|holder| holder != name)
                {
                    continue;
                }
                return None;
            };

            // Skip duplicate frontends, and frontends whose address and port another service owns.
            if old_spec.settings.service == id && !new_specs.contains_key(&frontend.key) {
                give_back_room(old_spec, room);
                let spec = candidates.select(service, &frontend, old_spec.settings);
                let full_map = take_room(&spec, room);
                if full_map.is_some() {
                    return None;
                }
                new_specs.insert(frontend.key, spec);
            }
        }

        in_maps.failovers.remove(name);
        in_maps
            .failovers
            .extend(failover(name, service, &candidates, &new_specs));
        in_maps.without_backends.remove(name);
        if has_no_backends(service, &new_specs) {
            in_maps.without_backends.insert(name.clone());
        }
        in_maps.set_reach(name, ServiceReach::new(&candidates, &new_specs));
        changes.frontends.extend(new_specs);
        Some(())
    }
}

/// Returns the distinct node ports of a service.
pub(crate) fn node_ports_of(service: &LocalService) -> BTreeSet<NonZeroU16> {
    let ports = service.ports.iter();
    ports.filter_map(|port| port.node_port).collect()
}

fn give_back_room(spec: &ServiceSpec, room: &mut MapLimits) {
    let needed_room = spec.room();
    room.backends = room.backends.saturating_add(needed_room.backends);
    room.tables = room.tables.saturating_add(needed_room.tables);
}
