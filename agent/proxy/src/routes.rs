//! A snapshot of the proxy's routing configuration and of the Gateways that run on this node.

mod certificates;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landbridge_agent_mesh::{
    BalancedServices, GatewayEndpoint, ListenerPort, RouteTables, RoutedListener, Routing,
};
use landbridge_kvstore_schema::{self as schema, Gateway, Listener, NamespacedName, ObjectName};
use rustls::ServerConfig;
use tracing::warn;

pub(crate) use self::certificates::BackendTls;
use self::certificates::server_config;
use crate::sync::lock;
use crate::transport::{Activity, quiet_for};

#[derive(Clone, Default)]
pub(crate) struct Routes {
    compiled: Arc<Compiled>,
    gateways: BTreeMap<IpAddr, Arc<LocalGateway>>,
    drained_gateways: BTreeSet<NamespacedName>,
    pod_namespaces: BTreeMap<IpAddr, ObjectName>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LocalGateway {
    pub(crate) name: NamespacedName,
    pub(crate) endpoint: GatewayEndpoint,
}

/// The Gateway and the port on which a client connection was accepted.
#[derive(Clone)]
pub(crate) struct GatewayPort {
    pub(crate) gateway: Arc<LocalGateway>,
    pub(crate) port: u16,
    /// The name of the listener that has terminated TLS. `None` without TLS.
    pub(crate) secured_by: Option<String>,
    /// The Gateway's record when the connection was accepted, whose frontend settings apply.
    pub(crate) record: Arc<Gateway>,
    /// The sender of the connection, or the client that its PROXY protocol header names.
    pub(crate) client: IpAddr,
    /// Whether the sender is one of the Gateway's trusted proxies.
    pub(crate) is_trusted: bool,
    /// Set only if the Gateway has a stream timeout.
    pub(crate) activity: Option<Activity>,
}

#[derive(Default)]
struct Compiled {
    tables: RouteTables,
    keys: Arc<Keys>,
}

/// TLS configurations, built on first use. They survive route changes, which preserves the TLS
/// sessions of clients.
#[derive(Default)]
struct Keys {
    /// The settings that the cached TLS configurations are built from. Routes are left out, so that
    /// a route change does not invalidate the cache.
    source: Routing,
    /// TLS server configurations, keyed by Gateway and listener name.
    servers: Built<(NamespacedName, String), ServerConfig>,
    /// TLS client configurations, keyed by Gateway, backend TLS policy, and whether HTTP/2 is used.
    clients: Built<(NamespacedName, schema::BackendTls, bool), BackendTls>,
}

/// A cache of TLS configurations. A value of `None` records that the configuration could not be
/// built because its settings are invalid.
type Built<K, V> = Mutex<HashMap<K, Option<Arc<V>>>>;

impl GatewayPort {
    /// Returns the number of entries at the end of `X-Forwarded-For` that trusted proxies have added.
    pub(crate) fn trusted_hops(&self) -> usize {
        if self.is_trusted {
            self.record.frontend.trusted_hops.into()
        } else {
            0
        }
    }

    /// Returns how long an HTTP connection may stay without a request.
    pub(crate) fn idle_timeout(&self) -> Duration {
        const DEFAULT: Duration = Duration::from_mins(1);

        let seconds = self.record.frontend.idle_timeout_seconds;
        seconds.map_or(DEFAULT, |seconds| Duration::from_secs(seconds.get().into()))
    }

    /// Completes with an error when no data has moved for the Gateway's stream timeout, although
    /// `is_open` says that a request or tunnel is open.
    pub(crate) async fn stalled(&self, is_open: impl Fn() -> bool) -> std::io::Error {
        let timeout = self.record.frontend.stream_timeout_seconds;
        let Some((seconds, activity)) = timeout.zip(self.activity.as_ref()) else {
            return std::future::pending().await;
        };

        let timeout = Duration::from_secs(seconds.get().into());
        Box::pin(quiet_for(timeout, || activity.take() || !is_open())).await;
        std::io::Error::new(
            std::io::ErrorKind::TimedOut,
            "no data has moved within the stream timeout",
        )
    }

    /// Returns the Gateway listener on this TCP port whose hostname is the most specific match for
    /// `host`.
    pub(crate) fn listener<'a>(
        &self,
        routes: &'a Routes,
        host: &str,
    ) -> Option<&'a RoutedListener> {
        routes
            .tables()
            .listener(&self.gateway.name, ListenerPort::Tcp(self.port), host)
    }
}

/// Selects one of a rule's backends at random, by their weights.
pub(crate) fn draw_backend(rule: &schema::RouteRule) -> Option<&schema::RouteBackend> {
    let total_weight: u64 = rule
        .backends
        .iter()
        .map(|backend| u64::from(backend.weight))
        .sum();
    let position = fastrand::u64(..).checked_rem(total_weight)?;

    let mut end = 0;
    rule.backends.iter().find(|backend| {
        end += u64::from(backend.weight);
        position < end
    })
}

/// Indexes the Gateways of this node by each of their IP addresses.
fn gateways_by_address(services: &BalancedServices) -> BTreeMap<IpAddr, Arc<LocalGateway>> {
    let mut gateways = BTreeMap::new();
    for (name, endpoint) in &services.gateways {
        let gateway = Arc::new(LocalGateway {
            name: name.clone(),
            endpoint: endpoint.clone(),
        });
        for address in &endpoint.addresses {
            gateways.insert(*address, Arc::clone(&gateway));
        }
    }
    gateways
}

impl Routes {
    /// Returns a copy of this routing snapshot with new route tables from `routing`, and new local
    /// Gateways and pod namespaces from `services`. An argument of `None` leaves its part
    /// unchanged.
    pub(crate) fn followed_by(
        &self,
        routing: Option<Routing>,
        services: Option<&BalancedServices>,
    ) -> Self {
        let mut next = self.clone();

        if let Some(mut source) = routing {
            let tables = RouteTables::new(&source);

            // Keep the cached TLS configurations if only routes changed, to preserve TLS sessions.
            let mut keys = Arc::clone(&self.compiled.keys);
            source.routes.clear();
            if keys.source != source {
                keys = Arc::new(Keys {
                    source,
                    ..Keys::default()
                });
            }
            next.compiled = Arc::new(Compiled { tables, keys });
        }

        if let Some(services) = services {
            next.pod_namespaces.clone_from(&services.pod_namespaces);
            next.drained_gateways.clone_from(&services.drained_gateways);
            next.gateways = gateways_by_address(services);
        }

        next
    }

    pub(crate) fn tables(&self) -> &RouteTables {
        &self.compiled.tables
    }

    pub(crate) fn gateway_at(&self, address: IpAddr) -> Option<Arc<LocalGateway>> {
        self.gateways.get(&address).cloned()
    }

    pub(crate) fn record_of(&self, gateway: &NamespacedName) -> Option<Arc<Gateway>> {
        self.compiled.keys.source.gateways.get(gateway).cloned()
    }

    pub(crate) fn is_drained(&self, gateway: &NamespacedName) -> bool {
        self.drained_gateways.contains(gateway)
    }

    /// Returns each Gateway IP on this node, with the Gateway's local endpoint and configuration.
    pub(crate) fn gateways(&self) -> impl Iterator<Item = (IpAddr, &Arc<LocalGateway>, &Gateway)> {
        let records = &self.compiled.keys.source.gateways;
        self.gateways.iter().filter_map(|(address, gateway)| {
            Some((*address, gateway, &**records.get(&gateway.name)?))
        })
    }

    /// Returns the namespace of a pod or Gateway on this node.
    pub(crate) fn namespace_of(&self, pod: IpAddr) -> Option<&ObjectName> {
        self.pod_namespaces.get(&pod)
    }

    /// Returns a listener's TLS configuration, or `None` if a certificate is missing or unusable.
    pub(crate) fn server_tls(
        &self,
        gateway: &NamespacedName,
        listener: &Listener,
    ) -> Option<Arc<ServerConfig>> {
        let Keys {
            source, servers, ..
        } = &*self.compiled.keys;
        let build_config = || {
            let built = server_config(listener, &source.certificates);
            built.inspect_err(|error| warn!(%gateway, listener = listener.name, %error, "a listener refuses all clients")).ok()
        };
        lock(servers)
            .entry((gateway.clone(), listener.name.clone()))
            .or_insert_with(build_config)
            .clone()
    }

    /// Returns the TLS configuration for connecting to a backend, or `None` if a CA or the
    /// Gateway's client certificate is missing or unusable.
    pub(crate) fn backend_tls(
        &self,
        gateway: &NamespacedName,
        policy: &schema::BackendTls,
        is_http2: bool,
    ) -> Option<Arc<BackendTls>> {
        let Keys {
            source, clients, ..
        } = &*self.compiled.keys;
        // An invalid TLS configuration is not logged, because the status of the backend TLS policy
        // already reports it.
        let build_config = || {
            let client_certificate = source.gateways.get(gateway)?.client_certificate.as_ref();
            BackendTls::new(policy, client_certificate, is_http2, &source.certificates)
                .ok()
                .map(Arc::new)
        };
        lock(clients)
            .entry((gateway.clone(), policy.clone(), is_http2))
            .or_insert_with(build_config)
            .clone()
    }
}
