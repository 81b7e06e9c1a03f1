//! Computes only what has changed, so that a change of one pod costs the same in a small and in a large mesh.
//!
//! | changed record | computed again |
//! |---|---|
//! | address of a pod on another node | its entry in the ipcache |
//! | backends of a service | its frontends |
//! | identity that no rule of this node selects, and no pod of this node has | nothing |
//! | shares of traffic | the frontends of all services |
//! | shares of backends that have just become healthy | the frontends of their service |
//! | another one | everything |
//!
//! The results are the same as those of [`Mesh::desired`]. Only the problems may be older.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::{Address, IpcacheEntry, identity};
use landbridge_kvstore_schema::{
    ClusterName, IpOrPrefix, IpPrefix, LocalPod, LocalService, NamespacedName, NumericIdentity, RecordName,
};

use super::Mesh;
use crate::ipcache::{Ipcache, is_single, node_of};
use crate::topology::Topology;
use crate::{MapContents, MapWrite, Problem};

/// What has changed since the last pass.
#[derive(Clone, Debug)]
pub(super) enum Changes {
    Everything,
    Some { addresses: BTreeSet<IpAddr>, services: BTreeSet<NamespacedName> },
}

impl Changes {
    pub(super) const NONE: Self = Self::Some { addresses: BTreeSet::new(), services: BTreeSet::new() };
}

/// What the node of a backend means for a service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct BackendNode {
    is_this: bool,
    is_reachable: bool,
    /// Share of new connections, see [`Ramp::ALL`](landbridge_kvstore_schema::Ramp::ALL).
    share: u32,
}

/// Whether more than the frontends of a service depends on the nodes of its backends: health checks and announced
/// addresses.
fn depends_on_local_backends(service: &LocalService) -> bool {
    service.external.health_check_port.is_some() || !service.external.announced.is_empty()
}

impl Mesh {
    /// Returns the writes that turn `actual` into the desired contents, in the right order.
    ///
    /// `actual` has to be the result of the writes from the last call. If one of them has failed, call
    /// [`Mesh::recompute`] before.
    pub fn writes(&mut self, actual: &MapContents) -> Vec<MapWrite> {
        if let Some(writes) = self.partial_writes(actual) {
            self.changes = Changes::NONE;
            return writes;
        }
        let limits = self.limits;
        self.desired().writes_within(actual, self.complete, &limits)
    }

    /// Computes everything at the next call of [`Mesh::writes`].
    pub fn recompute(&mut self) {
        self.changes = Changes::Everything;
    }

    /// Whether [`Mesh::writes`] will compute everything.
    pub const fn needs_everything(&self) -> bool {
        matches!(self.changes, Changes::Everything)
    }

    /// Whether addresses that belong to others have changed since [`Mesh::desired`] has counted them.
    pub const fn has_old_problems(&self) -> bool {
        self.has_old_problems
    }

    /// Records a change of a record of `cluster`. `before` is [`Mesh::backend_node`] before the change.
    pub(super) fn note_change(
        &mut self,
        cluster: &ClusterName,
        name: &RecordName,
        before: Option<BackendNode>,
    ) {
        let after = self.backend_node(cluster, name);
        let Changes::Some { addresses, services } = &mut self.changes else { return };
        match name {
            // If the node is another one, services have other backends.
            RecordName::Ip(ip) if is_single(*ip) && before == after => {
                addresses.insert(ip.covered().network());
            }
            RecordName::Service(service) => {
                services.insert(service.clone());
            }
            // Only policies depend on identities, see `is_in_rules`.
            RecordName::EndpointSlice(_) | RecordName::ServiceExport(_) | RecordName::Identity(_) => {}
            RecordName::Ip(_) | RecordName::Node(_) => self.recompute(),
        }
    }

    /// Whether policy rules depend on a record.
    pub(super) fn is_in_rules(&self, cluster: &ClusterName, name: &RecordName) -> bool {
        match name {
            RecordName::Service(service) => self.policies.refer_to(service),
            RecordName::Ip(ip) if *cluster == self.local.cluster => {
                let pod = || self.own.ips().get(ip)?.pod().and_then(|pod| self.pods.get(&pod));
                self.policies.depend_on_addresses() || pod().is_some_and(|pod| self.needs_address_of(pod))
            }
            RecordName::Ip(ip) => {
                let Some(records) = self.peers.get(cluster).map(|peer| &peer.records) else { return false };
                let Some(owner) = records.ips().get(ip) else { return false };
                let labels = records.identities().get(&owner.identity);
                self.policies.depend_on(owner.identity, owner.named_ports())
                    || labels.is_some_and(|labels| self.policies.need_remote_address(labels, owner))
            }
            // During the first list, it would be checked for all identities in vain.
            RecordName::Identity(identity) if !self.needs_everything() => {
                let is_own = *cluster == self.local.cluster;
                let records =
                    if is_own { Some(&self.own) } else { self.peers.get(cluster).map(|peer| &peer.records) };
                let labels = records.and_then(|records| records.identities().get(identity));
                labels.is_some_and(|labels| self.policies.need_labels_of(*identity, labels))
            }
            _ => false,
        }
    }

    /// Whether rules need the address of a pod of this cluster.
    pub(super) fn needs_address_of(&self, pod: &LocalPod) -> bool {
        let labels = self.own.identities().get(&NumericIdentity(pod.identity));
        labels.is_some_and(|labels| self.policies.need_address_of(labels, pod))
    }

    /// Records a change of a service of this cluster.
    pub(super) fn note_service(&mut self, name: &NamespacedName, before: Option<&LocalService>) {
        let (Some(before), Some(after)) = (before, self.services.get(name)) else { return self.recompute() };
        let without_backends = |service: &LocalService| LocalService {
            backends: BTreeMap::new(),
            more_backends: BTreeMap::new(),
            ..service.clone()
        };
        // An external address belongs to the service with a backend there.
        let external: BTreeSet<_> =
            self.services.values().flat_map(|service| &service.external.addresses).collect();
        let has_external =
            |service: &LocalService| service.all_backends().any(|(address, _)| external.contains(address));
        let is_in_rules = self.policies.refer_to(name);
        let is_same = without_backends(before) == without_backends(after)
            && (external.is_empty() || !(has_external(before) || has_external(after)));
        match &mut self.changes {
            Changes::Some { services, .. }
                if is_same && !is_in_rules && !depends_on_local_backends(after) =>
            {
                services.insert(name.clone());
            }
            _ => self.recompute(),
        }
    }

    /// Records a change of the shares that services send to their backends.
    pub(super) fn note_traffic(&mut self) {
        match &mut self.changes {
            Changes::Some { services, .. } if !self.services.values().any(depends_on_local_backends) => {
                services.extend(self.services.keys().cloned());
            }
            _ => self.recompute(),
        }
    }

    /// The node of a backend with this address. `None` for other records, and if everything is computed anyway.
    pub(super) fn backend_node(&self, cluster: &ClusterName, name: &RecordName) -> Option<BackendNode> {
        let (RecordName::Ip(ip), Changes::Some { .. }) = (name, &self.changes) else { return None };
        let records =
            if *cluster == self.local.cluster { &self.own } else { &self.peers.get(cluster)?.records };
        let node = node_of(self.last_topology.as_ref()?, cluster, records, ip.covered().network()).ok()??;
        let (is_this, is_reachable) = (self.local.is_this_node(node), self.reachability.is_reachable(node));
        let share = self.traffic.node_share(&node.cluster, &node.node);
        Some(BackendNode { is_this, is_reachable, share })
    }

    /// Returns `None` if everything has to be computed.
    fn partial_writes(&mut self, actual: &MapContents) -> Option<Vec<MapWrite>> {
        let Changes::Some { addresses, services } = &self.changes else { return None };
        let topology = self.last_topology.as_ref().filter(|_| self.complete)?;
        let mut has_claims = false;
        let (mut writes, mut deletions) = (Vec::new(), Vec::new());
        for ip in addresses {
            let address = Address::from(*ip);
            let existing = actual.ipcache.get(&address);
            let is_of_node =
                |entry: &IpcacheEntry| [identity::HOST, identity::REMOTE_NODE].contains(&entry.identity);
            if self.endpoints.contains_key(ip)
                || existing.is_some_and(is_of_node)
                || topology.node_with(*ip).is_some_and(|node| node.has(*ip))
            {
                return None;
            }
            match (self.ipcache_entry(topology, *ip, &mut has_claims), existing) {
                (Some(entry), existing) if existing != Some(&entry) => {
                    writes.push(MapWrite::UpsertIpcache(address, entry));
                }
                (None, Some(_)) => deletions.push(MapWrite::DeleteIpcache(address)),
                _ => {}
            }
        }
        if !services.is_empty() {
            // If this fails, everything is computed, including these.
            let mut in_maps = std::mem::take(&mut self.services_in_maps);
            let mut slow_start = std::mem::take(&mut self.slow_start);
            let remote = self.peers.iter().map(|(cluster, peer)| (cluster, &peer.records)).collect();
            let parts = self.service_parts(topology, &remote);
            let changed = services.iter().filter_map(|name| self.services.get_key_value(name));
            let changed = changed.map(|(name, service)| {
                parts.changed_frontends(name, service, actual, &mut in_maps, &mut slow_start, &mut has_claims)
            });
            let changed: Option<Vec<_>> = changed.collect();
            self.slow_start = slow_start;
            writes.extend(changed?.into_iter().flatten());
            self.services_in_maps = in_maps;
        }
        // They may be solved now.
        has_claims |= self
            .problems
            .iter()
            .any(|problem| matches!(problem, Problem::AddressClaims { .. } | Problem::OtherPorts { .. }));
        self.has_old_problems |= has_claims;
        writes.extend(deletions);
        Some(writes)
    }

    /// The entry of the ipcache for an address that is neither that of a node nor of a pod on this node.
    fn ipcache_entry(&self, topology: &Topology, ip: IpAddr, has_claims: &mut bool) -> Option<IpcacheEntry> {
        let ipcache = Ipcache::new(&self.local, topology, &self.numbers);
        let keys = [IpOrPrefix::address(ip), IpOrPrefix::prefix(IpPrefix::host(ip))];
        let mut found = None;
        for (cluster, records) in self.clusters() {
            for key in keys {
                let Some(owner) = records.ips().get(&key) else { continue };
                match ipcache.entry(cluster, key, owner) {
                    Ok(Some(entry)) if found.is_none() => found = Some(entry),
                    Ok(entry) => *has_claims |= entry.is_some(),
                    Err(()) => *has_claims = true,
                }
            }
        }
        found
    }
}
