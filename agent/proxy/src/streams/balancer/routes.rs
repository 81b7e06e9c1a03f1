//! One version of the routes, with the Gateways of this node.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use landbridge_agent_mesh::{BalancedServices, GatewayEndpoint, RouteTables, Routing};
use landbridge_kvstore_schema::{self as schema, Gateway, Listener, NamespacedName, ObjectName};
use rustls::ServerConfig;
use tracing::warn;

use super::certificates::{BackendTls, server_config};
use crate::streams::lock;

#[derive(Clone, Default)]
pub(in crate::streams) struct Routes {
    compiled: Arc<Compiled>,
    gateways: BTreeMap<IpAddr, Arc<LocalGateway>>,
    consumers: BTreeMap<IpAddr, ObjectName>,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::streams) struct LocalGateway {
    pub(in crate::streams) name: NamespacedName,
    pub(in crate::streams) endpoint: GatewayEndpoint,
}

#[derive(Default)]
struct Compiled {
    tables: RouteTables,
    keys: Arc<Keys>,
}

/// The settings of TLS, built at their first use. They outlast changes of routes, and so do the sessions of clients.
#[derive(Default)]
struct Keys {
    /// Without routes.
    source: Routing,
    /// By Gateway and listener.
    servers: Built<(NamespacedName, String), ServerConfig>,
    /// By Gateway, policy, and whether they are for HTTP/2.
    clients: Built<(NamespacedName, schema::BackendTls, bool), BackendTls>,
}

/// `None` stands for settings that are invalid.
type Built<K, V> = Mutex<HashMap<K, Option<Arc<V>>>>;

impl Routes {
    pub(super) fn followed_by(
        &self,
        routing: Option<Routing>,
        services: Option<&BalancedServices>,
    ) -> Self {
        let mut next = self.clone();
        if let Some(mut source) = routing {
            let (tables, mut keys) = (RouteTables::new(&source), Arc::clone(&self.compiled.keys));
            source.routes.clear();
            if keys.source != source {
                keys = Arc::new(Keys {
                    source,
                    ..Keys::default()
                });
            }
            next.compiled = Arc::new(Compiled { tables, keys });
        }
        if let Some(BalancedServices {
            gateways,
            consumers,
            ..
        }) = services
        {
            next.consumers.clone_from(consumers);
            next.gateways.clear();
            for (name, endpoint) in gateways {
                let gateway = Arc::new(LocalGateway {
                    name: name.clone(),
                    endpoint: endpoint.clone(),
                });
                next.gateways.extend(
                    endpoint
                        .addresses
                        .iter()
                        .map(|address| (*address, Arc::clone(&gateway))),
                );
            }
        }
        next
    }

    pub(in crate::streams) fn tables(&self) -> &RouteTables {
        &self.compiled.tables
    }

    pub(in crate::streams) fn gateway_at(&self, address: IpAddr) -> Option<Arc<LocalGateway>> {
        self.gateways.get(&address).cloned()
    }

    /// Returns each address of a Gateway, with its record.
    pub(in crate::streams) fn gateways(
        &self,
    ) -> impl Iterator<Item = (IpAddr, &Arc<LocalGateway>, &Gateway)> {
        let records = &self.compiled.keys.source.gateways;
        self.gateways.iter().filter_map(|(address, gateway)| {
            Some((*address, gateway, &**records.get(&gateway.name)?))
        })
    }

    /// Returns the namespace of a pod, if that has routes of its own for services of others.
    pub(in crate::streams) fn consumer(&self, pod: IpAddr) -> Option<&ObjectName> {
        self.consumers.get(&pod)
    }

    /// `None` if a certificate is missing or unusable.
    pub(in crate::streams) fn server_tls(
        &self,
        gateway: &NamespacedName,
        listener: &Listener,
    ) -> Option<Arc<ServerConfig>> {
        let Keys {
            source, servers, ..
        } = &*self.compiled.keys;
        let new = || {
            let built = server_config(listener, &source.certificates);
            built.inspect_err(|error| warn!(%gateway, listener = listener.name, %error, "a listener refuses all clients")).ok()
        };
        lock(servers)
            .entry((gateway.clone(), listener.name.clone()))
            .or_insert_with(new)
            .clone()
    }

    /// Likewise.
    pub(in crate::streams) fn backend_tls(
        &self,
        gateway: &NamespacedName,
        policy: &schema::BackendTls,
        is_http2: bool,
    ) -> Option<Arc<BackendTls>> {
        let Keys {
            source, clients, ..
        } = &*self.compiled.keys;
        // The status of the policy says what is wrong.
        let new = || {
            let own = source.gateways.get(gateway)?.client_certificate.as_ref();
            BackendTls::new(policy, (own, is_http2), &source.certificates)
                .ok()
                .map(Arc::new)
        };
        lock(clients)
            .entry((gateway.clone(), policy.clone(), is_http2))
            .or_insert_with(new)
            .clone()
    }
}
