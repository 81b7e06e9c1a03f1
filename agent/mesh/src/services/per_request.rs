//! Computes the backends and settings that the node's proxy needs to balance requests.
//!
//! The proxy uses the same backends and weights as the BPF maps, so failover order, weights, slow
//! start and drains apply to requests in the same way as to connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{Address, Backend, IpcacheEntry, ServiceKey, identity};
use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_bpf_verdict::packet::protocol::TCP;
use landbridge_kvstore_schema::{
    BackendPort, LocalService, NamespacedName, ObjectName, Protocol, RequestBalancing,
};
use serde::{Deserialize, Serialize};

use super::frontends::{at, frontends_of};
use super::slow_start::SlowStart;
use super::{Services, settings_of};
use crate::{MapContents, ServiceSpec};

/// The maximum length of the list of deleted backend pods, to which the proxy closes its
/// connections. The proxy reads the list ten times per second, and far fewer pods are deleted
/// between two reads.
const MAX_DELETED_BACKENDS: usize = 512;
/// The maximum number of backend pods that are followed without a record. They stay for long only if
/// the ipcache is full.
const MAX_VANISHED_BACKENDS: usize = 4096;

/// The services with L7 load balancing, and the services that are backends of routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BalancedServices {
    pub frontends: BTreeMap<SocketAddr, BalancedFrontend>,
    /// The backends of each service port that a route forwards to, listed separately for each IP
    /// family of this node's pods.
    pub backends: Vec<(RouteTarget, BalancedFrontend)>,
    pub gateways: BTreeMap<NamespacedName, GatewayEndpoint>,
    /// The Gateways that are drained on this node. The proxy asks their clients to reconnect.
    pub drained_gateways: BTreeSet<NamespacedName>,
    /// The namespace of each pod on this node, which determines the pod's resource quota in the
    /// proxy and the routes that apply to its requests. The field is serialized as `consumers` for
    /// compatibility with older proxies.
    #[serde(rename = "consumers")]
    pub pod_namespaces: BTreeMap<IpAddr, ObjectName>,
    /// The `NODES` map indexes of the nodes that do not reply to health probes. The proxy stops
    /// waiting for a backend on such a node if it can retry the request elsewhere.
    pub unreachable: BTreeSet<u32>,
    /// The `NODES` map indexes of the nodes that have not replied to health probes for a long time.
    /// The proxy aborts requests to backends on these nodes, even if it cannot retry them.
    pub lost: BTreeSet<u32>,
    /// The current identities of pods that are no longer backends, but may still have open
    /// connections.
    pub former_backends: BTreeMap<IpAddr, u32>,
    /// The IPs of recently deleted backend pods, oldest first. The proxy closes connections to
    /// them.
    pub deleted_backends: VecDeque<IpAddr>,
    /// The IPs of backend pods whose record has gone, while the node cannot tell yet whether they were
    /// deleted. In a large mesh, the store may merely have stopped copying them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub vanished_backends: BTreeSet<IpAddr>,
    /// The pod behind the IP of each current or former backend. If the pod of an IP changes, the
    /// proxy closes its connections to that IP. A node that learns of a deletion and of the reuse of
    /// the IP in one update never lists the IP as deleted.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub backend_pods: BTreeMap<IpAddr, NamespacedName>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RouteTarget {
    pub port: BackendPort,
    pub is_ipv4: bool,
}

/// The endpoint ID and the IP addresses of a Gateway on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayEndpoint {
    pub id: u16,
    /// The addresses of the Gateway, IPv4 first.
    pub addresses: Vec<IpAddr>,
}

/// The backends and L7 load balancing settings for one address and port of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancedFrontend {
    /// The numeric ID of the service. See
    /// [`ServiceSettings::service`](landbridge_bpf_maps::ServiceSettings::service).
    pub service: u32,
    /// The service port, used to look up the routes that are attached to it. It is `None` if this
    /// frontend is itself the destination of a route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<BackendPort>,
    pub settings: RequestBalancing,
    /// Maximum number of attempts per request, at least 1.
    pub tries: u8,
    /// The backends across which the proxy balances requests, sorted by cluster ID.
    pub backends: Vec<BalancedBackend>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancedBackend {
    /// The ID of the backend's cluster.
    pub cluster: u16,
    pub address: SocketAddr,
    /// A backend with weight 0 gets a request only if other backends have failed or are ejected.
    pub weight: u16,
    /// The backend's security identity, used to evaluate the egress rules of clients.
    pub identity: u32,
    /// The `NODES` map index of the backend's node, or 0 for this node and for backends outside the
    /// mesh.
    pub node: u32,
}

impl BalancedServices {
    /// Records which backends in `previous` have left their service or been deleted. `maps` is used
    /// to check whether their pods still exist.
    ///
    /// `is_tracked` says whether an address without an ipcache entry belongs to a deleted pod.
    pub(crate) fn follow_backends(
        &mut self,
        previous: &Self,
        maps: &MapContents,
        is_tracked: impl Fn(IpAddr) -> bool,
    ) {
        let current_backends: BTreeSet<IpAddr> = self
            .all_backends()
            .map(|backend| backend.address.ip())
            .collect();

        // Collect the pods that were backends earlier, to check whether they still exist. A backend
        // is a pod, and not an external server, if its security identity was allocated in the mesh.
        // A pod whose record has never arrived does not count.
        let had_record = |backend: &&BalancedBackend| {
            let unknown_pod = maps.unknown_pod_at(backend.address.ip().into());
            is_allocated(backend.identity)
                && unknown_pod.is_none_or(|entry| entry.identity != backend.identity)
        };
        let previous_pods = previous.all_backends().filter(had_record);
        let mut known_pods: BTreeSet<IpAddr> =
            previous_pods.map(|backend| backend.address.ip()).collect();
        known_pods.extend(previous.former_backends.keys());
        known_pods.extend(&previous.vanished_backends);

        // A pod counts as deleted once its IP is missing from the ipcache, which can happen before
        // or after the pod leaves its service. The IP stays on the list until it is a backend again,
        // because the proxy may not have read the list before another pod gets the IP.
        let identity_of = |address: IpAddr| Some(maps.ipcache.get(&address.into())?.identity);
        self.deleted_backends.clone_from(&previous.deleted_backends);
        self.deleted_backends.retain(|address| {
            identity_of(*address).is_none() || !current_backends.contains(address)
        });

        for address in known_pods {
            match identity_of(address) {
                Some(_) if current_backends.contains(&address) => {}
                Some(identity) => {
                    // The pod has left its service but still exists, so it may have connections.
                    self.former_backends.insert(address, identity);
                }
                None if is_tracked(address) => self.deleted_backends.push_back(address),
                None => {
                    let has_node = maps.unknown_pod_at(address.into()).is_some();
                    if has_node && self.vanished_backends.len() < MAX_VANISHED_BACKENDS {
                        self.vanished_backends.insert(address);
                    }
                }
            }
        }

        let excess = self
            .deleted_backends
            .len()
            .saturating_sub(MAX_DELETED_BACKENDS);
        self.deleted_backends.drain(..excess);
    }

    /// Records the pod behind each followed address. `published_pod` returns the pod for which the
    /// store lists an address. An address without a record keeps the pod that it had in `previous`.
    pub(crate) fn follow_backend_pods(
        &mut self,
        previous: &Self,
        published_pod: impl Fn(IpAddr) -> Option<NamespacedName>,
    ) {
        let with_pod = |address: IpAddr| {
            let previous_pod = || previous.backend_pods.get(&address).cloned();
            Some((address, published_pod(address).or_else(previous_pod)?))
        };
        self.backend_pods = self.followed_addresses().filter_map(with_pod).collect();
    }

    /// Returns the addresses of the current backends, and of the former ones that may still exist.
    pub(crate) fn followed_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let current = self.all_backends().map(|backend| backend.address.ip());
        let former = self.former_backends.keys().chain(&self.vanished_backends);
        current.chain(former.copied())
    }

    fn all_backends(&self) -> impl Iterator<Item = &BalancedBackend> {
        let route_frontends = self.backends.iter().map(|(_, frontend)| frontend);
        self.frontends
            .values()
            .chain(route_frontends)
            .flat_map(|frontend| &frontend.backends)
    }
}

impl BalancedFrontend {
    /// Converts a frontend from the BPF maps to the proxy's format, and looks up the identity and
    /// the node of each backend in the ipcache.
    fn new(
        spec: &ServiceSpec,
        settings: RequestBalancing,
        maps: &MapContents,
        is_in_mesh: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let backend = |backend: &Backend| {
            let address = SocketAddr::new(backend.address.into(), u16::from_be_bytes(backend.port));
            // A pod whose record has not arrived is an unknown pod of its cluster, as in the
            // datapath. A pod of this node that is not in the ipcache yet matches no policy rule.
            let fallback_identity = if is_in_mesh(address.ip()) {
                identity::UNKNOWN
            } else {
                identity::WORLD
            };
            let own_entry = maps.ipcache.get(&backend.address);
            let ipcache_entry = own_entry.or_else(|| maps.unknown_pod_at(backend.address));
            let (identity, node) = ipcache_entry
                .map_or((fallback_identity, 0), |IpcacheEntry { identity, node }| {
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

/// Returns the frontends of a service that use L7 load balancing. `id` is the service ID, which is
/// used to skip frontends that another service owns.
///
/// The ports in `consumed` are always included, because client namespaces have attached routes to
/// them.
pub(crate) fn balanced_frontends<'a>(
    name: &'a NamespacedName,
    id: u32,
    service: &'a LocalService,
    consumed: &'a BTreeSet<&BackendPort>,
    maps: &'a MapContents,
    is_in_mesh: &'a impl Fn(IpAddr) -> bool,
) -> impl Iterator<Item = (SocketAddr, BalancedFrontend)> + 'a {
    frontends_of(service).filter_map(move |frontend| {
        let key = frontend.key;
        let spec = maps.services.get(&key)?;
        let address = SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port));
        let port = BackendPort {
            service: name.clone(),
            port: address.port(),
            is_udp: false,
        };

        let has_consumer_routes =
            frontend.is_for_pods() && key.protocol == TCP && consumed.contains(&port);
        let uses_proxy = spec.settings.is_per_request || has_consumer_routes;
        if spec.settings.service != id || !uses_proxy {
            return None;
        }

        let settings = frontend
            .request_balancing(service)
            .cloned()
            .unwrap_or_default();
        Some((
            address,
            BalancedFrontend {
                port: Some(port),
                ..BalancedFrontend::new(spec, settings, maps, is_in_mesh)
            },
        ))
    })
}

impl Services<'_> {
    /// Returns the backends and L7 load balancing settings of the service port that a route
    /// forwards to.
    ///
    /// Returns `None` if the service lacks the port or the IP family, or if the BPF maps have no
    /// entry for its address and port that carries the service ID `id`.
    pub(crate) fn route_backends(
        &self,
        target: &RouteTarget,
        id: u32,
        service: &LocalService,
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

        let frontend_at = |address: Address| {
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
            // A headless service has no backend list in the BPF maps that could be reused, so
            // compute one.
            let unspecified_address = if target.is_ipv4 {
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
            let spec = candidates.select(
                service,
                &frontend_at(unspecified_address.into())?,
                settings_of(service, id),
            );
            return Some(BalancedFrontend::new(&spec, settings, maps, is_in_mesh));
        }

        // Reuse the backends that were already selected for the service's cluster IP.
        let address = service
            .addresses
            .iter()
            .find(|address| address.is_ipv4() == target.is_ipv4)?;
        let spec = maps
            .services
            .get(&frontend_at((*address).into())?.key)
            .filter(|spec| spec.settings.service == id)?;
        Some(BalancedFrontend::new(spec, settings, maps, is_in_mesh))
    }
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::NodeNumber;

    use super::*;

    const POD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 2, 0, 1));
    const IDENTITY: u32 = 0x2_0100;
    const RELABELLED: u32 = IDENTITY + 1;

    /// Whether the pod is a backend, and its identity in the ipcache.
    type Step = (bool, Option<u32>);

    fn after(steps: &[Step]) -> BalancedServices {
        let mut previous = BalancedServices::default();
        for &(is_backend, known_identity) in steps {
            let mut maps = MapContents::default();
            if let Some(identity) = known_identity {
                let node = NodeNumber(1);
                maps.ipcache
                    .insert(POD.into(), IpcacheEntry { identity, node });
            }

            let mut frontend = BalancedFrontend::default();
            if is_backend {
                frontend.backends.push(BalancedBackend {
                    cluster: 2,
                    address: SocketAddr::new(POD, 80),
                    weight: 1,
                    identity: known_identity.unwrap_or(identity::UNKNOWN),
                    node: 1,
                });
            }

            let mut services = BalancedServices::default();
            services
                .frontends
                .insert(([10, 96, 0, 1], 80).into(), frontend);
            services.follow_backends(&previous, &maps, |_| true);
            previous = services;
        }
        previous
    }

    #[test]
    fn a_followed_address_has_the_pod_that_was_last_published_for_it() {
        // Each row has whether the address is followed, its published pod, and the expected pod.
        let rows = [
            (true, None, None),
            (true, Some("shop/web"), Some("shop/web")),
            (true, None, Some("shop/web")),
            (true, Some("other/spy"), Some("other/spy")),
            (false, Some("other/spy"), None),
        ];

        let mut previous = BalancedServices::default();
        for (is_followed, published, expected) in rows {
            let mut services = BalancedServices::default();
            if is_followed {
                services.former_backends.insert(POD, IDENTITY);
            }
            services.follow_backend_pods(&previous, |_| published?.parse().ok());

            let pod = services.backend_pods.get(&POD).map(ToString::to_string);
            assert_eq!(pod.as_deref(), expected);
            previous = services;
        }
    }

    #[test]
    fn a_backend_is_followed_until_its_pod_is_deleted() {
        let serving = (true, Some(IDENTITY));
        let terminating = (false, Some(IDENTITY));
        let gone = (false, None);

        let cases: &[(&str, &[Step], Option<u32>, bool)] = &[
            ("serving", &[serving, serving], None, false),
            (
                "terminating",
                &[serving, terminating, terminating],
                Some(IDENTITY),
                false,
            ),
            (
                "relabelled",
                &[serving, terminating, (false, Some(RELABELLED))],
                Some(RELABELLED),
                false,
            ),
            ("ready again", &[serving, terminating, serving], None, false),
            ("deleted at once", &[serving, gone, gone], None, true),
            ("deleted later", &[serving, terminating, gone], None, true),
            (
                "record deleted first",
                &[serving, (true, None), gone],
                None,
                true,
            ),
            ("address reused", &[serving, gone, terminating], None, true),
            (
                "reused by a backend",
                &[serving, gone, serving],
                None,
                false,
            ),
            ("never known", &[(true, None), gone], None, false),
        ];
        for (name, steps, former_identity, is_deleted) in cases {
            let services = after(steps);
            assert_eq!(
                services.former_backends.get(&POD).copied(),
                *former_identity,
                "{name}"
            );
            assert_eq!(
                services.deleted_backends.len(),
                usize::from(*is_deleted),
                "{name}"
            );
        }
    }
}
