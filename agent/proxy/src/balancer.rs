//! Selects backends for requests, connections and UDP sessions, and reports their results.
//!
//! ```text
//! agent ── services.json ──► Balancer ─► Directory ─┬─► Routes    listeners, rules and keys
//!       ── routing.json ───►                        └─► Caller ───► Attempt ─► Pool
//!       ── allowances ─────►                            one for each pod or Gateway, and frontend
//!       ◄─ results ─────────
//! ```
//!
//! - The agent decides about backends, weights and ejections, with the same code as for the
//!   datapath. Without an agent, the backends stay and ejections end.
//! - Pods share nothing. Each pod has its own connections, which carry its address, and its own
//!   request limit and retry budget.
//! - The clients of a Gateway share its connections. Their request limits and results are separate,
//!   so that one client can neither lock the others out nor eject a backend for them.

mod attempt;
mod caller;
mod choice;
mod pool;
mod results;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landbridge_agent_mesh::{BalancedServices, RouteTarget, Routing};
use landbridge_bpf_maps::ConnectResult;
use landbridge_kvstore_schema::{BackendPort, NamespacedName, RouteBackend};
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::Folder;
use landbridge_proxy_contract::results::{Allowance, ResultCounts};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

pub(crate) use self::attempt::{Attempt, DatagramResult};
pub(crate) use self::caller::{BackendIdentity, Caller, OpenRequest};
use self::choice::Frontend;
pub(crate) use self::pool::{Fault, PooledBody};
use self::results::Results;
use crate::dialer::{DialError, DialMethod};
use crate::followed_file::FollowedFile;
use crate::routes::{LocalGateway, Routes};
use crate::sync::lock;

/// How often idle connections are closed.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);
/// The placeholder service ID for connection failures of which the proxy knows only the
/// backend. The agent looks up the actual service.
const UNKNOWN_SERVICE: u32 = 0;

/// Reloads services and routes when the agent replaces their files. The main thread owns this
/// value.
pub(crate) struct Balancer {
    folder: Folder,
    services_file: FollowedFile,
    routing_file: FollowedFile,
    directory: Arc<Directory>,
    next_cleanup: Instant,
}

/// The routes, and the load balancing state of each pod or Gateway that calls a service. All
/// threads share them.
#[derive(Default)]
pub(crate) struct Directory {
    routes: watch::Sender<Arc<Routes>>,
    frontends: Mutex<Frontends>,
    /// The failure counts of proxied connections whose backend was selected by the BPF datapath
    /// rather than by the proxy.
    direct_results: Mutex<Results>,
    backend_relabelled: watch::Sender<()>,
}

#[derive(Default)]
struct Frontends {
    by_target: HashMap<Target, Arc<Frontend>>,
    callers: HashMap<(Source, Target), Arc<Caller>>,
    /// The pod for which the connections to each backend IP were opened.
    backend_pods: BTreeMap<IpAddr, NamespacedName>,
}

impl Frontends {
    /// Returns the backend IPs that `services` attributes to another pod than before.
    fn reused_addresses(&self, services: &BalancedServices) -> BTreeSet<IpAddr> {
        let mut reused_addresses = BTreeSet::new();
        for (address, pod) in &services.backend_pods {
            let earlier_pod = self.backend_pods.get(address);
            if earlier_pod.is_some_and(|earlier_pod| earlier_pod != pod) {
                reused_addresses.insert(*address);
            }
        }
        reused_addresses
    }
}

/// A pod or Gateway that calls a service. Each has its own load balancing state ([`Caller`]) and
/// backend connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Source {
    /// A pod. Its endpoint tag distinguishes it from an earlier pod with the same address, so that
    /// it never reuses that pod's connections.
    Pod { address: IpAddr, tag: u32 },
    /// A Gateway. `tls_id` identifies its backend TLS settings, so that connections with different
    /// settings are pooled separately. It is 0 without TLS.
    Gateway { address: IpAddr, tls_id: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Target {
    Frontend(SocketAddr),
    Route(RouteTarget),
}

/// The backends of one service, and how a pod or Gateway reaches them.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) caller: Arc<Caller>,
    /// The source address of connections to the backends.
    pub(crate) source: IpAddr,
    /// How to connect to the backends. A pod's policies may change this to [`DialMethod::WithMtls`]
    /// for individual backends.
    pub(crate) method: DialMethod,
}

impl Directory {
    pub(crate) fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    /// Waits until the node no longer serves this Gateway.
    pub(crate) async fn gateway_removed(&self, gateway: &LocalGateway, address: IpAddr) {
        let is_removed =
            |routes: &Arc<Routes>| routes.gateway_at(address).as_deref() != Some(gateway);
        // `self` owns the sender of the channel, so the wait cannot fail.
        let _ = self.routes.subscribe().wait_for(is_removed).await;
    }

    /// Waits until an operator has drained this Gateway on this node.
    pub(crate) async fn gateway_drained(&self, gateway: &LocalGateway) {
        let is_drained = |routes: &Arc<Routes>| routes.is_drained(&gateway.name);
        // `self` owns the sender of the channel, so the wait cannot fail.
        let _ = self.routes.subscribe().wait_for(is_drained).await;
    }

    /// Returns a channel that is notified when the security identity of a backend in use changes.
    pub(crate) fn backend_relabellings(&self) -> watch::Receiver<()> {
        self.backend_relabelled.subscribe()
    }

    /// Returns the backends and connection settings that the pod at `address` uses for the service
    /// address `frontend`. `tag` distinguishes the pod from earlier pods with the same IP.
    pub(crate) fn service_at(&self, frontend: SocketAddr, address: IpAddr, tag: u32) -> Service {
        Service {
            caller: self.caller(Source::Pod { address, tag }, Target::Frontend(frontend)),
            source: address,
            method: DialMethod::AsClient,
        }
    }

    /// Returns the backends and connection settings to use when an L7 route forwards a pod's
    /// request to the service port `port`. `tag` distinguishes the pod from earlier pods with the
    /// same IP.
    pub(crate) fn service_for_pod(&self, port: &BackendPort, address: IpAddr, tag: u32) -> Service {
        Service {
            caller: self.caller(Source::Pod { address, tag }, route_target(port, address)),
            source: address,
            method: DialMethod::AsClient,
        }
    }

    /// Returns the service to which a Gateway's route forwards, with the settings for connecting to
    /// it. Returns `None` if the route's backend reference or its TLS settings are invalid.
    ///
    /// `may_encrypt` is false for traffic that the Gateway passes on without decrypting it.
    pub(crate) fn service_for_gateway(
        &self,
        gateway: &LocalGateway,
        backend: &RouteBackend,
        may_encrypt: bool,
    ) -> Option<Service> {
        let port = backend.port.as_ref()?;
        let address = self.address_with_backends(&gateway.endpoint.addresses, port)?;

        let tls = match &backend.tls {
            Some(policy) if may_encrypt => Some(self.routes().backend_tls(
                &gateway.name,
                policy,
                backend.is_http2,
            )?),
            _ => None,
        };
        let source = Source::Gateway {
            address,
            tls_id: tls.as_ref().map_or(0, |tls| tls.id),
        };

        Some(Service {
            caller: self.caller(source, route_target(port, address)),
            source: address,
            method: tls.map_or(DialMethod::AsGateway, DialMethod::AsGatewayWithTls),
        })
    }

    /// Counts a failure of the proxy to connect to a backend on behalf of a pod. The BPF datapath
    /// cannot count it, because it saw the proxy accept the pod's connection.
    pub(crate) fn count_failed_connection(&self, ends: &Intercepted, error: &DialError) {
        let client = ends.client.ip();
        let mut results = lock(&self.direct_results);

        results.count(client, Some(ends.server), ConnectResult::Failed);
        if error.is_fault_of_server() {
            results.count(client, Some(ends.server), ConnectResult::Refused);
        }
    }

    /// Selects one of `addresses`, preferring an IP family in which the service has backends.
    fn address_with_backends(&self, addresses: &[IpAddr], port: &BackendPort) -> Option<IpAddr> {
        if let [only_address] = addresses {
            return Some(*only_address);
        }

        let frontends = lock(&self.frontends);
        let has_backends = |address: &&IpAddr| {
            let frontend = frontends.by_target.get(&route_target(port, **address));
            frontend.is_some_and(|frontend| !frontend.source.backends.is_empty())
        };
        addresses
            .iter()
            .find(has_backends)
            .or(addresses.first())
            .copied()
    }

    fn caller(&self, source: Source, target: Target) -> Arc<Caller> {
        let Frontends {
            by_target, callers, ..
        } = &mut *lock(&self.frontends);
        let caller = callers
            .entry((source, target))
            .or_insert_with_key(|(_, target)| Arc::new(Caller::new(by_target.get(target))));
        Arc::clone(caller)
    }

    /// Replaces the proxy's routes and services. An argument of `None` keeps the current value.
    pub(crate) fn update(&self, routing: Option<Routing>, services: Option<BalancedServices>) {
        if routing.is_none() && services.is_none() {
            return;
        }

        let routes = self.routes().followed_by(routing, services.as_ref());
        self.routes.send_replace(Arc::new(routes));
        if let Some(services) = services {
            self.set_services(services);
        }
    }

    fn set_services(&self, mut services: BalancedServices) {
        let mut by_target = HashMap::new();
        for (address, source) in std::mem::take(&mut services.frontends) {
            by_target.insert(Target::Frontend(address), Arc::new(Frontend::new(source)));
        }
        for (target, source) in std::mem::take(&mut services.backends) {
            by_target.insert(Target::Route(target), Arc::new(Frontend::new(source)));
        }

        let mut frontends = lock(&self.frontends);
        let reused_addresses = frontends.reused_addresses(&services);
        let mut is_any_relabelled = false;
        for ((_, target), caller) in &frontends.callers {
            caller.set_frontend(by_target.get(target));
            caller.leave_backends(&services, &reused_addresses);
            is_any_relabelled |= caller.follow_identities(&services.former_backends);
        }
        frontends.by_target = by_target;
        frontends.backend_pods = services.backend_pods;

        if is_any_relabelled {
            self.backend_relabelled.send_replace(());
        }
    }

    /// Closes idle backend connections, and drops the load balancing state of pods and Gateways
    /// that have no connections left.
    pub(crate) fn clean_up(&self, now: Instant) {
        lock(&self.frontends)
            .callers
            .retain(|_, caller| caller.clean_up(now) || Arc::strong_count(caller) > 1);
    }

    /// Returns the request outcomes that were counted for outlier detection since the last call.
    pub(crate) fn take_results(&self) -> Vec<ResultCounts> {
        let mut counts = lock(&self.direct_results).take(UNKNOWN_SERVICE, false);
        for ((source, target), caller) in &lock(&self.frontends).callers {
            let gateway = match source {
                Source::Pod { .. } => None,
                Source::Gateway { address, .. } => Some(*address),
            };
            let caller_results = caller.take_results(target.is_udp()).into_iter();
            counts.extend(caller_results.map(|results| ResultCounts { gateway, ..results }));
        }
        counts
    }

    /// Replaces the limits on how many trial requests each client may send to backends that outlier
    /// detection has ejected.
    pub(crate) fn set_allowances(&self, allowances: &[Allowance]) {
        let mut by_service: HashMap<(u32, bool), Vec<&Allowance>> = HashMap::new();
        for allowance in allowances {
            by_service
                .entry((allowance.service, allowance.is_udp))
                .or_default()
                .push(allowance);
        }

        for ((source, target), caller) in &lock(&self.frontends).callers {
            let applies = |allowance: &&Allowance| match source {
                Source::Pod { address, .. } => allowance.client == *address,
                Source::Gateway { .. } => true,
            };
            let service_allowances =
                by_service.get(&(caller.frontend().source.service, target.is_udp()));
            caller.set_allowances(
                service_allowances
                    .into_iter()
                    .flatten()
                    .copied()
                    .filter(applies),
            );
        }
    }
}

impl Target {
    const fn is_udp(&self) -> bool {
        match self {
            Self::Frontend(_) => false,
            Self::Route(route) => route.port.is_udp,
        }
    }
}

fn route_target(port: &BackendPort, source: IpAddr) -> Target {
    Target::Route(RouteTarget {
        port: port.clone(),
        is_ipv4: source.is_ipv4(),
    })
}

impl Balancer {
    pub(crate) fn new(folder: Folder, directory: Arc<Directory>) -> Self {
        Self {
            folder,
            services_file: FollowedFile::default(),
            routing_file: FollowedFile::default(),
            directory,
            next_cleanup: Instant::now(),
        }
    }

    /// Reads the services and routes if the agent has replaced their files.
    pub(crate) fn follow_files(&mut self) {
        const ADVICE: &str = "use the same version for agent and proxy";

        // The agent may replace both files between these two reads. Read the services first, so
        // that the proxy never combines new services with older routes.
        let services = self.services_file.changed(|| self.folder.services());
        let routing = self.routing_file.changed(|| self.folder.routing());

        if let Some(Err(error)) = &services {
            warn!(%error, "cannot read the services, keeping the old ones: {ADVICE}");
        }
        // The error is not logged, because it may quote a private key.
        if let Some(Err(_)) = &routing {
            warn!("cannot read the routes, keeping the old ones: {ADVICE}");
        }
        self.directory
            .update(routing.and_then(Result::ok), services.and_then(Result::ok));
    }

    /// Reloads changed services and routes, and periodically closes idle backend connections.
    pub(crate) fn maintain(&mut self) {
        self.follow_files();

        let now = Instant::now();
        if now >= self.next_cleanup {
            self.next_cleanup = now + CLEANUP_INTERVAL;
            self.directory.clean_up(now);
        }
    }
}
