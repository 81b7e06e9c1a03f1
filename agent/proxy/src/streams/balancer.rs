//! Balancing per request: the backends of services, and the state of each pod that calls one.
//!
//! ```text
//! agent ── services.json ──► Balancer ─► Directory ─┬─► Routes   listeners, rules and keys
//!       ── routing.json ───►                        └─► Caller ─┬─► choice (pure)   which backend?
//!       ── allowances ─────►                            for a   └─► pool            connections to one backend
//!       ◄─ results ─────────                            pod or Gateway, and a frontend
//! ```
//!
//! - The agent decides about backends, weights and ejections, with the same code as for connections. Without an agent, the backends
//!   stay, and ejections end.
//! - Pods share nothing: each has its own connections, which have its address, and its own limit and retry budget.

mod caller;
mod certificates;
mod choice;
mod pool;
mod replay;
mod routes;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{BackendResults, BalancedServices, RouteTarget, Routing};
use landbridge_bpf_maps::{BackendKey, ConnectStats};
use landbridge_kvstore_schema::BackendPort;
use serde::{Deserialize, Serialize};
use tracing::warn;

pub(crate) use self::caller::Caller;
pub(super) use self::caller::{OpenRequest, Try};
pub(super) use self::certificates::BackendTls;
use self::choice::Frontend;
pub(super) use self::pool::{Dial, Fault};
pub(super) use self::replay::Replay;
pub(super) use self::routes::{LocalGateway, Routes};
use super::lock;
use crate::control::{Folder, FollowedFile};

/// How often idle connections are closed.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// What a pod has seen of a backend since the agent has last asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResultCounts {
    client: IpAddr,
    service: u32,
    /// `None` for counts that belong to no backend.
    backend: Option<SocketAddr>,
    /// See [`ConnectStats`].
    counts: [i64; 7],
    server_errors: u64,
}

/// How many requests of a pod an ejected backend may get until the next message of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Allowance {
    client: IpAddr,
    service: u32,
    backend: SocketAddr,
    requests: u32,
}

/// Follows the files of the agent. It belongs to the main thread.
pub(crate) struct Balancer {
    folder: Folder,
    /// For the services, and for the routes.
    files: [FollowedFile; 2],
    directory: Arc<Directory>,
    next_cleanup: Instant,
}

/// Where all threads find routes and callers.
#[derive(Default)]
pub(crate) struct Directory {
    routes: Mutex<Arc<Routes>>,
    frontends: Mutex<Frontends>,
}

#[derive(Default)]
struct Frontends {
    all: HashMap<Target, Arc<Frontend>>,
    callers: HashMap<(Client, Target), Arc<Caller>>,
}

/// An address, and a number that keeps its pools apart: the tag of a pod, so that a new pod with a reused address gets no connection
/// of the former one, or the [TLS](BackendTls::id) of a Gateway.
pub(super) type Client = (IpAddr, u64);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Target {
    Frontend(SocketAddr),
    Route(RouteTarget),
}

impl ResultCounts {
    pub fn parts(&self) -> (BackendKey, BackendResults) {
        let (client, service) = (self.client.into(), self.service);
        let key = self
            .backend
            .map_or(BackendKey::without_backend(client, service), |backend| {
                BackendKey::new(
                    client,
                    service,
                    backend.ip().into(),
                    backend.port().to_be_bytes(),
                )
            });
        (
            key,
            BackendResults {
                connects: ConnectStats(self.counts),
                server_errors: self.server_errors,
            },
        )
    }
}

impl Allowance {
    pub fn new(key: &BackendKey, requests: u32) -> Self {
        let backend = SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port));
        Self {
            client: key.client.into(),
            service: key.service,
            backend,
            requests,
        }
    }
}

impl Directory {
    pub(super) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&lock(&self.routes))
    }

    pub(super) fn caller(&self, client: Client, target: Target) -> Arc<Caller> {
        let Frontends { all, callers } = &mut *lock(&self.frontends);
        let caller = callers
            .entry((client, target))
            .or_insert_with_key(|(_, target)| Arc::new(Caller::new(all.get(target))));
        Arc::clone(caller)
    }

    /// Returns a source address and a caller for the backend of a route. It prefers an address of an IP family with backends.
    pub(super) fn route_caller(
        &self,
        addresses: &[IpAddr],
        tag: u64,
        port: &BackendPort,
    ) -> Option<(IpAddr, Arc<Caller>)> {
        let target = |address: &IpAddr| {
            Target::Route(RouteTarget {
                port: port.clone(),
                is_ipv4: address.is_ipv4(),
            })
        };
        let has_backends = |address: &&IpAddr| {
            lock(&self.frontends)
                .all
                .get(&target(address))
                .is_some_and(|found| !found.source.backends.is_empty())
        };
        let address = addresses
            .iter()
            .filter(|_| addresses.len() > 1)
            .find(has_backends)
            .or(addresses.first())?;
        Some((*address, self.caller((*address, tag), target(address))))
    }
}

impl Balancer {
    pub(crate) fn new(folder: Folder) -> Self {
        let (files, directory) = Default::default();
        Self {
            folder,
            files,
            directory,
            next_cleanup: Instant::now(),
        }
    }

    /// Returns the directory, with the latest files.
    pub(crate) fn directory(&mut self) -> &Arc<Directory> {
        // In this order, the routes are never older than the services.
        let services = self.files[0].changed(|| self.folder.services());
        let routing = self.files[1].changed::<Routing>(|| self.folder.routing());
        let advice = "use the same version for agent and proxy";
        let services = services.and_then(|read| {
            read.inspect_err(|error| warn!(%error, "services stay as they are: {advice}"))
                .ok()
        });
        // The error may quote a key.
        let routing = routing.and_then(|read| {
            read.inspect_err(|_| warn!("routes stay as they are: {advice}"))
                .ok()
        });
        if services.is_some() || routing.is_some() {
            let routes = Arc::new(
                self.directory
                    .routes()
                    .followed_by(routing, services.as_ref()),
            );
            // The old ones are dropped without the lock.
            let _old = std::mem::replace(&mut *lock(&self.directory.routes), routes);
        }
        if let Some(services) = services {
            self.set_services(services);
        }
        &self.directory
    }

    /// Reads new backends, and closes idle connections.
    pub(crate) fn maintain(&mut self) {
        self.directory();
        let now = Instant::now();
        if now >= self.next_cleanup {
            self.next_cleanup = now + CLEANUP_INTERVAL;
            lock(&self.directory.frontends)
                .callers
                .retain(|_, caller| caller.clean_up(now) || Arc::strong_count(caller) > 1);
        }
    }

    pub(crate) fn take_results(&self) -> Vec<ResultCounts> {
        let mut all = Vec::new();
        for (((client, _), _), caller) in &lock(&self.directory.frontends).callers {
            let (client, service) = (*client, caller.frontend().source.service);
            all.extend(caller.take_results().into_iter().map(
                |(
                    backend,
                    BackendResults {
                        connects,
                        server_errors,
                    },
                )| ResultCounts {
                    client,
                    service,
                    backend,
                    counts: connects.0,
                    server_errors,
                },
            ));
        }
        all
    }

    /// Replaces all allowances.
    pub(crate) fn set_allowances(&self, allowances: Vec<Allowance>) {
        let mut all = HashMap::<_, HashMap<_, _>>::new();
        for Allowance {
            client,
            service,
            backend,
            requests,
        } in allowances
        {
            all.entry((client, service))
                .or_default()
                .insert(backend, requests);
        }
        for (((client, _), _), caller) in &lock(&self.directory.frontends).callers {
            caller.set_allowances(
                all.get(&(*client, caller.frontend().source.service))
                    .cloned()
                    .unwrap_or_default(),
            );
        }
    }

    fn set_services(
        &self,
        BalancedServices {
            frontends,
            backends,
            unreachable,
            lost,
            ..
        }: BalancedServices,
    ) {
        let frontends = frontends
            .into_iter()
            .map(|(address, source)| (Target::Frontend(address), source));
        let sources = frontends.chain(
            backends
                .into_iter()
                .map(|(target, source)| (Target::Route(target), source)),
        );
        let new = sources
            .map(|(target, source)| (target, Arc::new(Frontend::new(source))))
            .collect();
        let Frontends { all, callers } = &mut *lock(&self.directory.frontends);
        *all = new;
        for ((_, target), caller) in callers {
            caller.set_frontend(all.get(target));
            caller.leave_nodes(&unreachable, &lost);
        }
    }
}
