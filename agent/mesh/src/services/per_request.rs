//! Computes the backends and settings that the node's proxy needs to balance requests.
//!
//! The backends and their weights are those of the maps. So order, weights, slow start and drains mean the same for a request as for
//! a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{Backend, IpcacheEntry, identity};
use landbridge_kvstore_schema::{LocalService, RequestBalancing};
use serde::{Deserialize, Serialize};

use crate::MapContents;
use crate::services::frontends::frontends_of;

/// The services that are balanced per request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BalancedServices {
    pub frontends: BTreeMap<SocketAddr, BalancedFrontend>,
    /// Numbers of the nodes that do not reply to probes. Requests do not wait for them if they can be repeated.
    pub unreachable: BTreeSet<u32>,
    /// Those that have not replied for long. No request waits for them.
    pub lost: BTreeSet<u32>,
}

/// An address and port of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancedFrontend {
    /// See [`ServiceSettings::service`](landbridge_bpf_maps::ServiceSettings::service).
    pub service: u32,
    pub settings: RequestBalancing,
    /// How many backends a request may try, at least 1.
    pub tries: u8,
    /// Sorted by cluster.
    pub backends: Vec<BalancedBackend>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancedBackend {
    /// The ID of its cluster.
    pub cluster: u16,
    pub address: SocketAddr,
    /// With 0, it gets only the requests that others have failed, or are ejected for.
    pub weight: u16,
    /// For the egress rules of clients.
    pub identity: u32,
    /// The number of its node; 0 for this node, and outside of the mesh.
    pub node: u32,
}

/// Returns the frontends that the service with the ID `id` has in the maps, as far as they are balanced per request.
pub(crate) fn balanced_frontends<'a>(
    (id, service): (u32, &'a LocalService),
    maps: &'a MapContents,
    is_in_mesh: &'a impl Fn(IpAddr) -> bool,
) -> impl Iterator<Item = (SocketAddr, BalancedFrontend)> + 'a {
    let backend = move |backend: &Backend| {
        let address = SocketAddr::new(backend.address.into(), u16::from_be_bytes(backend.port));
        // Until the identity of a pod arrives, no rule allows requests to it.
        let unknown = if is_in_mesh(address.ip()) { identity::UNKNOWN } else { identity::WORLD };
        let known = maps.ipcache.get(&backend.address);
        let (identity, node) =
            known.map_or((unknown, 0), |IpcacheEntry { identity, node }| (*identity, node.0));
        BalancedBackend { cluster: backend.cluster, address, weight: backend.weight, identity, node }
    };
    frontends_of(service).filter_map(move |frontend| {
        let (key, settings) = (frontend.key, frontend.request_balancing(service)?.clone());
        let spec = maps
            .services
            .get(&key)
            .filter(|spec| spec.settings.is_per_request && spec.settings.service == id)?;
        let mut backends: Vec<_> = spec.all_backends().iter().map(backend).collect();
        backends.sort_unstable();
        let address = SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port));
        Some((address, BalancedFrontend { service: id, settings, tries: spec.settings.tries, backends }))
    })
}
