//! Computes the backends and settings that the node's proxy needs to balance requests.
//!
//! The backends and their weights are those of the maps. So order, weights, slow start and drains mean the same for a request as for
//! a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{Address, Backend, IpcacheEntry, ServiceKey, identity};
use landbridge_kvstore_schema::{
    BackendPort, LocalService, NamespacedName, ObjectName, Protocol, RequestBalancing,
};
use serde::{Deserialize, Serialize};

use super::frontends::{at, frontends_of};
use super::slow_start::SlowStart;
use super::{Services, settings_of};
use crate::{MapContents, ServiceSpec};

/// The services that are balanced per request, and those that routes lead to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BalancedServices {
    pub frontends: BTreeMap<SocketAddr, BalancedFrontend>,
    /// Each backend of a route, with each IP family of this node's pods.
    pub backends: Vec<(RouteTarget, BalancedFrontend)>,
    pub gateways: BTreeMap<NamespacedName, GatewayEndpoint>,
    /// The namespace of each pod that has routes of its own for a service of another one.
    pub consumers: BTreeMap<IpAddr, ObjectName>,
    /// Numbers of the nodes that do not reply to probes. Requests do not wait for them if they can be repeated.
    pub unreachable: BTreeSet<u32>,
    /// Those that have not replied for long. No request waits for them.
    pub lost: BTreeSet<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteTarget {
    pub port: BackendPort,
    pub is_ipv4: bool,
}

/// A Gateway on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayEndpoint {
    pub id: u16,
    /// IPv4 first.
    pub addresses: Vec<IpAddr>,
}

/// An address and port of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancedFrontend {
    /// See [`ServiceSettings::service`](landbridge_bpf_maps::ServiceSettings::service).
    pub service: u32,
    /// For the search of its routes. `None` for the backend of a route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<BackendPort>,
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

impl BalancedFrontend {
    fn new(
        spec: &ServiceSpec,
        settings: RequestBalancing,
        maps: &MapContents,
        is_in_mesh: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let backend = |backend: &Backend| {
            let address = SocketAddr::new(backend.address.into(), u16::from_be_bytes(backend.port));
            // Until the identity of a pod arrives, no rule allows requests to it.
            let unknown = if is_in_mesh(address.ip()) {
                identity::UNKNOWN
            } else {
                identity::WORLD
            };
            let known = maps.ipcache.get(&backend.address);
            let (identity, node) = known.map_or((unknown, 0), |IpcacheEntry { identity, node }| {
                (*identity, node.0)
            });
            BalancedBackend {
                cluster: backend.cluster,
                address,
                weight: backend.weight,
                identity,
                node,
            }
        };
        let mut backends: Vec<_> = spec.all_backends().iter().map(backend).collect();
        backends.sort_unstable();
        Self {
            service: spec.settings.service,
            port: None,
            settings,
            tries: spec.settings.tries,
            backends,
        }
    }
}

/// Returns the frontends that the service with the ID `id` has in the maps, as far as they are balanced per request.
pub(crate) fn balanced_frontends<'a>(
    (name, id, service): (&'a NamespacedName, u32, &'a LocalService),
    maps: &'a MapContents,
    is_in_mesh: &'a impl Fn(IpAddr) -> bool,
) -> impl Iterator<Item = (SocketAddr, BalancedFrontend)> + 'a {
    frontends_of(service).filter_map(move |frontend| {
        let (key, settings) = (frontend.key, frontend.request_balancing(service)?.clone());
        let spec = maps
            .services
            .get(&key)
            .filter(|spec| spec.settings.is_per_request && spec.settings.service == id)?;
        let address = SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port));
        let port = Some(BackendPort {
            service: name.clone(),
            port: address.port(),
            is_udp: false,
        });
        Some((
            address,
            BalancedFrontend {
                port,
                ..BalancedFrontend::new(spec, settings, maps, is_in_mesh)
            },
        ))
    })
}

impl Services<'_> {
    /// Returns the backends of a route's target. `None` if the service lacks the port or the IP family.
    pub(crate) fn route_backends(
        &self,
        target: &RouteTarget,
        (id, service): (u32, &LocalService),
        maps: &MapContents,
        is_in_mesh: impl Fn(IpAddr) -> bool,
    ) -> Option<BalancedFrontend> {
        let protocol = if target.port.is_udp {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        let port = service
            .ports
            .iter()
            .find(|port| (port.protocol, port.port.get()) == (protocol, target.port.port))?;
        let frontend = |address: Address| {
            at(
                address,
                port.port,
                port,
                ServiceKey::INTERNAL,
                service.traffic.into(),
            )
            .next()
        };
        let settings = service
            .balance
            .per_request
            .as_deref()
            .cloned()
            .unwrap_or_default();
        if service.addresses.is_empty() {
            // The maps have nothing of a headless service.
            let any = if target.is_ipv4 {
                IpAddr::from([0_u8; 4])
            } else {
                IpAddr::from([0_u8; 16])
            };
            let candidates = self.current_candidates(
                &target.port.service,
                service,
                &mut SlowStart::default(),
                |_, _| (),
            );
            let spec = candidates.select(service, &frontend(any.into())?, settings_of(service, id));
            return Some(BalancedFrontend::new(&spec, settings, maps, is_in_mesh));
        }
        let address = service
            .addresses
            .iter()
            .find(|address| address.is_ipv4() == target.is_ipv4)?;
        let spec = maps
            .services
            .get(&frontend((*address).into())?.key)
            .filter(|spec| spec.settings.service == id)?;
        Some(BalancedFrontend::new(spec, settings, maps, is_in_mesh))
    }
}
