//! Outlier detection: ejects backends by the results of real traffic, and limits their open
//! connections.
//!
//! ```text
//! counts of an interval ─► settlement ─► final outcomes ─┬─► ejections ─► allowances
//!                          late answers,                 └─► statistics ─► reports
//!                          one-way protocols
//! ```
//!
//! - As with an Envoy sidecar, failures are tracked per client, so that no client can get a backend
//!   ejected for another client.
//! - The failures of external clients are also tracked jointly, because many of these clients
//!   connect only once. See [`ejections`] for the failures that count there.
//! - Backends on a node that fails health probes are not ejected here. They return to service when
//!   their node does, as with Envoy's active health checks.
//! - Traffic that a network policy has dropped is not a failure of the service, and does not appear
//!   in reports. The backend's node is queried to identify such traffic, see [`inquiries`].

mod ejections;
pub(crate) mod inquiries;
mod settlement;
mod statistics;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_bpf_maps::{Address, BACKEND_KEYS_LEN, BackendKey, ConnectResult, ConnectStats};
use landbridge_kvstore_schema::{
    ClusterName, Ejection, EjectionCause, NamespacedName, ObjectName, PassiveHealth, ServiceReport,
};

use self::ejections::{EjectedBackend, Ejections};
use self::inquiries::{DatagramCounts, Inquiry, InquiryAnswer, InquiryClient, RecentDatagrams};
use self::settlement::Settlement;
pub use self::statistics::ConnectTotals;
use self::statistics::Statistics;
use crate::services::backend_weights::Destination;
use crate::{Interest, NodeRef};

/// How long an idle service, or an idle client of a service, is remembered.
const MEMORY: Duration = Duration::from_mins(10);
/// How long a node counts as used after the last call to one of its backends.
const NODE_MEMORY: Duration = Duration::from_mins(5);
/// Maximum number of ejected backends in the report of a service.
const MAX_REPORTED: usize = 8;
/// The maximum number of allowances (map entries that limit new connections to a backend) for
/// individual external clients. The limit leaves space for the allowances of pods.
const MAX_EXTERNAL_ALLOWANCES: usize = BACKEND_KEYS_LEN as usize / 4;
/// When a backend does not respond, its node is asked why. This is the maximum number of such
/// queries per measurement interval.
const MAX_INQUIRIES: usize = 128;
/// How long to remember the Gateway through which a client called an unresponsive backend. This
/// must exceed the three measurement intervals that it takes to decide whether the backend has
/// failed.
const GATEWAY_MEMORY: Duration = Duration::from_secs(5);

/// One port of a backend. A TCP port and a UDP port with the same number are different backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendId {
    /// The backend address, or `::` for connection results that belong to no backend.
    pub address: Address,
    /// The backend port in network byte order.
    pub port: [u8; 2],
    pub is_udp: bool,
}

impl BackendId {
    /// Extracts the backend from a key of the BPF maps that hold connection results and limits.
    #[must_use]
    pub const fn of(key: &BackendKey) -> Self {
        Self {
            address: key.address,
            port: key.port,
            is_udp: key.is_udp != 0,
        }
    }

    /// Returns the key under which the BPF maps hold this backend's connection results and limits
    /// for a client and a service ID.
    #[must_use]
    pub const fn key(self, client: Address, service: u32) -> BackendKey {
        BackendKey::new(client, service, self.address, self.port).with_udp(self.is_udp)
    }

    #[must_use]
    pub fn socket_address(self) -> SocketAddr {
        SocketAddr::new(self.address.into(), u16::from_be_bytes(self.port))
    }
}

/// A service that clients of this node call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CalledService {
    pub name: NamespacedName,
    pub health: PassiveHealth,
    /// All TCP and UDP backends of the service, each with the name of its cluster.
    pub backends: BTreeMap<BackendId, ClusterName>,
    /// The backends that new connections avoid, because their node is unreachable or behind a
    /// faulty path.
    pub avoided: BTreeSet<BackendId>,
    /// The backends that reply to external clients directly (direct server return).
    pub dsr: BTreeSet<BackendId>,
    /// The backend addresses that belong to pods in the service's namespace. The set is empty if
    /// the service has no connection limit.
    pub own_pods: BTreeSet<Address>,
    /// The node of each backend address, as far as it is known.
    pub nodes: BTreeMap<Address, NodeRef>,
    /// Whether the datapath does not count some of the service's traffic, so that all backends have
    /// to be treated as used.
    pub has_uncounted_traffic: bool,
    /// Number of backend pods that are ready and not drained.
    pub in_service: usize,
}

/// The connection results between one client and one backend in one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendResults {
    /// The number of connections that were accepted, refused, unanswered and so on. With L7 load
    /// balancing, the proxy counts each request as a connection.
    pub connects: ConnectStats,
    /// The number of requests that failed with a server error. See
    /// [`ConnectErrors::server_errors`](landbridge_kvstore_schema::ConnectErrors::server_errors).
    pub server_errors: u64,
}

impl BackendResults {
    const fn get(&self, result: ConnectResult) -> i64 {
        self.connects.get(result)
    }
}

impl From<ConnectStats> for BackendResults {
    fn from(connects: ConnectStats) -> Self {
        Self {
            connects,
            server_errors: 0,
        }
    }
}

impl std::ops::AddAssign for BackendResults {
    fn add_assign(&mut self, other: Self) {
        self.connects += other.connects;
        self.server_errors += other.server_errors;
    }
}

/// Identifies an ejection: a failing backend, and the client whose new connections avoid it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EjectionKey {
    /// The client whose new connections avoid the backend: the IP of a pod or an external client,
    /// [`BackendKey::NODE`] for the node itself, or [`BackendKey::OUTSIDE`] for all external
    /// clients.
    pub client: IpAddr,
    pub backend: SocketAddr,
    pub is_udp: bool,
}

/// Why a backend is ejected for a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EjectionDetails {
    pub service: NamespacedName,
    pub cause: EjectionCause,
    /// Whether the client has probably caused the failures itself. Such an ejection steers the
    /// client's traffic, but is not reported as a problem of the service.
    pub is_fault_of_client: bool,
}

/// The health of the backends that clients of this node call.
#[derive(Clone, Debug, Default)]
pub struct Outliers {
    /// The services that clients call, by service ID ([`BackendKey::service`]).
    services: BTreeMap<u32, Service>,
    /// The addresses of this node's pods, each with a tag that distinguishes pods which reuse the
    /// address. Any other client is the node itself or an external client.
    pods: BTreeMap<Address, u16>,
    /// The number of open TCP connections to each backend when they were last counted.
    open: BTreeMap<Destination, u32>,
    /// When a backend on each node was last called, or last had an open connection.
    used_nodes: BTreeMap<NodeRef, Instant>,
    recent_datagrams: RecentDatagrams,
    /// The Gateway through which a client called a backend that did not answer, and when that was
    /// last reported. The backend's node sees only the Gateway's address, so queries to that node
    /// must use it.
    gateways: BTreeMap<Pair, (IpAddr, Instant)>,
    /// The number of measurement intervals that have been processed.
    intervals: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    /// A client on this node: either a pod, or the node itself ([`BackendKey::NODE`]).
    Internal(Address),
    /// A placeholder for all external clients together. It also receives the connection results of
    /// external clients that the BPF maps had no room to track individually.
    AllExternal,
    External(Address),
}

impl Client {
    /// Classifies the client address of a [`BackendKey`] as local to this node or external. `pods`
    /// has the addresses of this node's pods.
    fn of(address: Address, pods: &BTreeMap<Address, u16>) -> Self {
        if address == BackendKey::OUTSIDE {
            Self::AllExternal
        } else if address == BackendKey::NODE || pods.contains_key(&address) {
            Self::Internal(address)
        } else {
            Self::External(address)
        }
    }

    const fn address(self) -> Address {
        match self {
            Self::Internal(address) | Self::External(address) => address,
            Self::AllExternal => BackendKey::OUTSIDE,
        }
    }

    const fn is_external(self) -> bool {
        !matches!(self, Self::Internal(_))
    }

    /// Maps every external client to [`Client::AllExternal`], so that their failures can be tracked
    /// jointly. Local clients are unchanged.
    const fn group(self) -> Self {
        match self {
            Self::Internal(_) => self,
            Self::AllExternal | Self::External(_) => Self::AllExternal,
        }
    }

    /// Merges the external clients of an IPv6 /64 into one, because a single host can use all of
    /// its addresses (RFC 8981).
    fn host(self) -> Self {
        match self {
            Self::External(mut address) if !address.is_ipv4() => {
                address.0[8..].fill(0);
                Self::External(address)
            }
            _ => self,
        }
    }
}

/// A client and one of the backends that it calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    client: Client,
    backend: BackendId,
}

impl Pair {
    /// Returns the client-backend pair under which failures are tracked jointly: an external client
    /// becomes [`Client::AllExternal`], and a local client is unchanged.
    const fn group(self) -> Self {
        self.with_client(self.client.group())
    }

    const fn with_client(self, client: Client) -> Self {
        Self { client, ..self }
    }
}

#[derive(Clone, Debug)]
struct Service {
    called: CalledService,
    /// When the service last had a connection attempt or an open connection.
    last_used: Option<Instant>,
    /// When each pod of this node last called the service.
    callers: BTreeMap<Address, Instant>,
    settlement: Settlement,
    ejections: Ejections,
    statistics: Statistics,
}

impl Outliers {
    /// The length of a measurement interval, which is the time between calls to
    /// [`Outliers::observe`].
    pub const INTERVAL: Duration = Duration::from_millis(500);

    /// Returns the IDs of the services that outlier detection currently tracks.
    pub fn services(&self) -> BTreeSet<u32> {
        self.services.keys().copied().collect()
    }

    /// Returns the tag of the local pod with the given address. The tag distinguishes the pod from
    /// earlier pods with that address.
    pub fn pod_tag(&self, address: &Address) -> Option<u16> {
        self.pods.get(address).copied()
    }

    /// Whether the connection results under `key` belong to a service or backend that outlier
    /// detection does not know yet. If so, call [`Outliers::set_services`] before processing them.
    pub fn is_unknown(&self, key: &BackendKey) -> bool {
        if key.service == BackendKey::UNKNOWN_SERVICE {
            return false;
        }
        let Some(service) = self.services.get(&key.service) else {
            return true;
        };
        !key.address.is_none() && !service.called.backends.contains_key(&BackendId::of(key))
    }

    /// Whether a service has a connection limit, so that open connections have to be counted in
    /// each interval.
    pub fn has_limits(&self) -> bool {
        self.services.values().any(Service::has_limit)
    }

    /// Replaces the services that outlier detection tracks. A service keeps its failure history if
    /// its ID and name are unchanged.
    pub fn set_services(&mut self, services: BTreeMap<u32, CalledService>) {
        let mut previous_services = std::mem::take(&mut self.services);
        for (id, called) in services {
            let service = match previous_services.remove(&id) {
                Some(mut existing_service) if existing_service.called.name == called.name => {
                    existing_service.ejections.retain_backends(&called);
                    Service {
                        called,
                        ..existing_service
                    }
                }
                _ => Service::new(called),
            };
            self.services.insert(id, service);
        }
    }

    /// Replaces the list of this node's pods. Each pod IP comes with a
    /// [tag](landbridge_bpf_maps::Endpoint::tag) that distinguishes pods which reuse the address,
    /// so that a new pod does not inherit the failure history of an earlier pod.
    pub fn set_pods(&mut self, pods: BTreeMap<Address, u16>) {
        let is_gone = |client: Client| match client {
            Client::Internal(address) if address != BackendKey::NODE => {
                pods.get(&address) != self.pods.get(&address)
            }
            _ => false,
        };
        for service in self.services.values_mut() {
            service
                .callers
                .retain(|address, _| !is_gone(Client::Internal(*address)));
            service.settlement.forget_clients(is_gone);
            service.ejections.forget_clients(is_gone);
        }
        self.pods = pods;
    }

    /// Sets the number of open TCP connections of each backend, and forgets services that have been
    /// idle for a long time.
    pub fn set_open(&mut self, now: Instant, open: BTreeMap<Destination, u32>) {
        self.open = open;
        self.services.retain(|_, service| {
            let is_always_tracked = service.has_limit() || service.called.has_uncounted_traffic;
            if is_always_tracked || !service.open_by_cluster(&self.open).is_empty() {
                service.last_used = Some(now);
            }
            service
                .last_used
                .is_some_and(|last_used| now < last_used + MEMORY)
        });

        let busy_addresses: BTreeSet<&Address> =
            self.open.keys().map(|(address, _)| address).collect();
        for Service { called, .. } in self.services.values() {
            for (address, node) in &called.nodes {
                if called.has_uncounted_traffic || busy_addresses.contains(address) {
                    self.used_nodes.insert(node.clone(), now);
                }
            }
        }
        self.used_nodes
            .retain(|_, last_used| now < *last_used + NODE_MEMORY);
    }

    /// Returns the nodes with backends of the services that clients of this node call.
    pub fn interest(&self) -> Interest {
        let called_services = self
            .services
            .values()
            .filter(|service| service.last_used.is_some());
        let candidates = called_services.flat_map(|service| service.called.nodes.values());

        Interest {
            used: self.used_nodes.keys().cloned().collect(),
            candidates: candidates.cloned().collect(),
        }
    }

    /// Returns the number of nodes in [`Interest::used`], which is cheaper to get.
    pub fn used_node_count(&self) -> usize {
        self.used_nodes.len()
    }

    /// Forgets all failures, so that ejected backends receive traffic again.
    pub fn forget_failures(&mut self) {
        for service in self.services.values_mut() {
            service.settlement.forget_pending();
            service.ejections = Ejections::default();
        }
    }

    /// Records that a client got no answer from a backend that it called through `gateway`. The
    /// backend's policies see only the Gateway's address, so that address is used when asking the
    /// backend's node whether a policy has dropped the traffic.
    pub fn note_gateway(&mut self, now: Instant, key: &BackendKey, gateway: IpAddr) {
        let pair = Pair {
            client: Client::of(key.client, &self.pods),
            backend: BackendId::of(key),
        };
        self.gateways.insert(pair, (gateway, now));
    }

    /// Processes the connection results that were counted during one [`Outliers::INTERVAL`].
    pub fn observe(&mut self, now: Instant, results: &BTreeMap<BackendKey, BackendResults>) {
        self.intervals = self.intervals.wrapping_add(1);
        self.gateways
            .retain(|_, (_, noted_at)| now < *noted_at + GATEWAY_MEMORY);

        let mut by_service = self.attribute_to_services(now, results);
        for (id, service) in &mut self.services {
            service.observe(now, &by_service.remove(id).unwrap_or_default());
        }

        let external_results = results
            .iter()
            .filter(|(key, _)| Client::of(key.client, &self.pods).is_external())
            .map(|(key, counts)| (BackendId::of(key), *counts));
        self.recent_datagrams.observe(external_results);
    }

    /// Returns up to `capacity` keys under which local clients are likely to have connection
    /// results: the backends of the services that they have recently called. The clients take
    /// turns, and each client starts with its smallest service.
    pub fn expected_keys(&self, capacity: usize) -> Vec<BackendKey> {
        let mut services_by_client: BTreeMap<Address, Vec<(u32, &CalledService)>> = BTreeMap::new();
        for (id, service) in &self.services {
            for client in service.callers.keys() {
                services_by_client
                    .entry(*client)
                    .or_default()
                    .push((*id, &service.called));
            }
        }

        // The keys are generated lazily, because there can be millions of them.
        let mut turns = VecDeque::new();
        for (client, mut services) in services_by_client {
            services.sort_by_key(|(_, called)| called.backends.len());
            turns.push_back(services.into_iter().flat_map(move |(id, called)| {
                let backends = called.backends.keys();
                backends.map(move |backend| backend.key(client, id))
            }));
        }

        let mut keys = Vec::new();
        while keys.len() < capacity
            && let Some(mut client_keys) = turns.pop_front()
        {
            if let Some(key) = client_keys.next() {
                keys.push(key);
                turns.push_back(client_keys);
            }
        }
        keys
    }

    /// Groups connection results by service ID, and records which local clients call each service.
    fn attribute_to_services(
        &mut self,
        now: Instant,
        results: &BTreeMap<BackendKey, BackendResults>,
    ) -> BTreeMap<u32, BTreeMap<Pair, BackendResults>> {
        let mut by_service: BTreeMap<u32, BTreeMap<Pair, BackendResults>> = BTreeMap::new();
        let mut add = |service, pair, counts| {
            let service_results = by_service.entry(service).or_default();
            *service_results.entry(pair).or_default() += counts;
        };

        for (key, counts) in results {
            let client = Client::of(key.client, &self.pods);
            let Some(service) = self.services.get_mut(&key.service) else {
                continue;
            };
            if let Client::Internal(address) = client {
                service.callers.insert(address, now);
            }
            if let Some(node) = service.called.nodes.get(&key.address) {
                self.used_nodes.insert(node.clone(), now);
            }
            let backend = BackendId::of(key);
            add(key.service, Pair { client, backend }, *counts);
        }

        // The proxy reports some connections as failed after the datapath has counted them as
        // accepted. These reports name no service, so attribute them to each service that the
        // client calls and that has this backend.
        for (key, counts) in results {
            if key.service != BackendKey::UNKNOWN_SERVICE {
                continue;
            }
            let pair = Pair {
                client: Client::Internal(key.client),
                backend: BackendId::of(key),
            };

            // The datapath counted these connections as accepted before the proxy reported them as
            // failed, so subtract them from the accepted count.
            let mut counts = *counts;
            let accepted = counts.get(ConnectResult::Accepted) - counts.get(ConnectResult::Failed);
            counts.connects = counts.connects.with(ConnectResult::Accepted, accepted);

            for (id, service) in &self.services {
                if service.callers.contains_key(&key.client)
                    && service.called.backends.contains_key(&pair.backend)
                {
                    add(*id, pair, counts);
                }
            }
        }
        by_service
    }

    /// Returns the queries to send to the nodes that host unresponsive backends, to learn for
    /// example whether a policy dropped the traffic. They are sent after each measurement interval,
    /// and a reply counts only if it arrives within a second.
    pub fn inquiries(&self, now: Instant) -> BTreeSet<Inquiry> {
        // The services take turns, so that a service with many unresponsive backends cannot use up
        // the query limit. Another service has the first turn in each interval.
        let mut services: Vec<_> = self.services.iter().collect();
        let rotation = self.intervals.checked_rem(services.len()).unwrap_or(0);
        services.rotate_right(rotation);

        let mut candidates = Vec::new();
        for (id, service) in services {
            let called = &service.called;
            for pair in service.settlement.unexplained_silences(now, called) {
                let mut inquiry = Inquiry::new(pair, called.dsr.contains(&pair.backend));
                if let Some((gateway, _)) = self.gateways.get(&pair) {
                    inquiry.client = InquiryClient::Direct(*gateway);
                }
                candidates.push((*id, inquiry));
            }
        }

        round_robin(candidates, |(service_id, _)| *service_id)
            .into_iter()
            .take(MAX_INQUIRIES)
            .map(|(_, inquiry)| inquiry)
            .collect()
    }

    /// Handles the reply of a backend's node to a query about unanswered traffic.
    pub fn apply_answer(&mut self, now: Instant, inquiry: &Inquiry, answer: &InquiryAnswer) {
        let address = match inquiry.client {
            InquiryClient::Node => BackendKey::NODE,
            InquiryClient::Direct(address) | InquiryClient::Forwarded(address) => address.into(),
        };
        let pair = Pair {
            client: Client::of(address, &self.pods),
            backend: inquiry.backend_id(),
        };

        let mut pairs = vec![pair];
        for (other, (gateway, _)) in &self.gateways {
            if other.backend == pair.backend && inquiry.client == InquiryClient::Direct(*gateway) {
                pairs.push(*other);
            }
        }

        for service in self.services.values_mut() {
            for pair in &pairs {
                service
                    .settlement
                    .apply_answer(now, &service.called, *pair, answer);
            }
        }
    }

    /// Returns the UDP traffic that this node has recently counted for a backend, to answer another
    /// node's query about that backend.
    pub fn recent_datagrams(&self, inquiry: &Inquiry) -> DatagramCounts {
        self.recent_datagrams.counts(inquiry.backend_id())
    }

    /// Returns the maximum number of new connections that each backend may receive in the next
    /// interval, because of ejections or connection limits. Backends that are not listed are
    /// unrestricted.
    pub fn allowances(&self, now: Instant) -> BTreeMap<BackendKey, u32> {
        let mut allowances: BTreeMap<BackendKey, u32> = BTreeMap::new();
        let mut claims = Vec::new();
        let mut external_claims = Vec::new();
        let mut limits: BTreeMap<BackendKey, Limit> = BTreeMap::new();

        for (id, service) in &self.services {
            let namespace = &service.called.name.namespace;
            for ejected in service.ejections.ejected(now) {
                let Pair { client, backend } = ejected.pair;
                let key = backend.key(client.address(), *id);
                allowances.insert(key, ejected.allowance);

                let claim = Claim { namespace, key };
                match client {
                    Client::External(_) => external_claims.push(claim),
                    Client::Internal(_) | Client::AllExternal => claims.push(claim),
                }
            }

            if !service.has_limit() {
                continue;
            }
            for backend in service.tcp_backends() {
                let open_connections = self.open.get(&(backend.address, backend.port));
                let limit = service.called.health.max_connections;
                let free_connections =
                    limit.saturating_sub(open_connections.copied().unwrap_or_default());

                let candidate = Limit {
                    is_from_owner: service.called.own_pods.contains(&backend.address),
                    free_connections,
                };
                let key = BackendKey::limit(backend.address, backend.port);
                let effective_limit = limits.entry(key).or_insert(candidate);
                *effective_limit = candidate.max(*effective_limit);
                claims.push(Claim { namespace, key });
            }
        }
        for (key, limit) in limits {
            allowances.insert(key, limit.free_connections);
        }

        // The BPF map may be too small for all ejections and connection limits. The ejections for
        // individual external clients are the first to be left out.
        let capacity = BACKEND_KEYS_LEN as usize;
        let mut keys = select_fairly(claims, capacity);
        let external_capacity = (capacity - keys.len()).min(MAX_EXTERNAL_ALLOWANCES);
        keys.extend(select_fairly(external_claims, external_capacity));

        allowances.retain(|key, _| keys.contains(key));
        allowances
    }

    /// Returns the namespaces whose ejections or connection limits did not all fit into
    /// `allowances`. Ejections for individual external clients do not count, because anyone can
    /// cause them with spoofed addresses.
    pub fn truncated_namespaces(
        &self,
        now: Instant,
        allowances: &BTreeMap<BackendKey, u32>,
    ) -> BTreeSet<ObjectName> {
        let mut namespaces = BTreeSet::new();
        if allowances.len() < BACKEND_KEYS_LEN as usize {
            return namespaces;
        }

        for (id, service) in &self.services {
            let lacks_ejection = service.ejections.ejected(now).any(|ejected| {
                let Pair { client, backend } = ejected.pair;
                !matches!(client, Client::External(_))
                    && !allowances.contains_key(&backend.key(client.address(), *id))
            });
            let lacks_limit = service.has_limit()
                && service.tcp_backends().any(|backend| {
                    !allowances.contains_key(&BackendKey::limit(backend.address, backend.port))
                });
            if lacks_ejection || lacks_limit {
                namespaces.insert(service.called.name.namespace.clone());
            }
        }
        namespaces
    }

    /// Whether the proxy must be told about the backend restriction stored under `key`. This is
    /// true for an ejection, and false for a limit on open connections, which only the datapath
    /// enforces.
    pub fn is_for_proxy(&self, key: &BackendKey) -> bool {
        self.services.contains_key(&key.service)
    }

    /// Returns the reports of the services that have connections, errors or ejected backends.
    pub fn reports(&self, now: Instant) -> BTreeMap<NamespacedName, ServiceReport> {
        self.services
            .values()
            .map(|service| (service.called.name.clone(), service.report(now, &self.open)))
            .filter(|(_, report)| *report != ServiceReport::default())
            .collect()
    }

    /// Returns the total accepted connections and errors of each service since tracking began.
    pub fn totals(&self) -> BTreeMap<NamespacedName, ConnectTotals> {
        self.services
            .values()
            .map(|service| (service.called.name.clone(), service.statistics.totals()))
            .collect()
    }

    /// Returns every ejected backend with its client and the reason for the ejection. Ejections
    /// that result from network policy drops are left out.
    pub fn ejected(&self, now: Instant) -> BTreeMap<EjectionKey, EjectionDetails> {
        let mut ejections = BTreeMap::new();
        for service in self.services.values() {
            let backend_faults: BTreeSet<Pair> = service
                .blamed_backends(now)
                .map(|ejected| ejected.pair)
                .collect();
            let ejected = service
                .ejections
                .ejected(now)
                .filter(|ejected| !ejected.is_denied);

            for EjectedBackend { pair, cause, .. } in ejected {
                let key = EjectionKey {
                    client: pair.client.address().into(),
                    backend: pair.backend.socket_address(),
                    is_udp: pair.backend.is_udp,
                };
                let details = EjectionDetails {
                    service: service.called.name.clone(),
                    cause,
                    is_fault_of_client: !backend_faults.contains(&pair),
                };

                // Several services may eject the same backend for a client, but only one ejection
                // is returned. Prefer one whose failures the backend caused, so that failures
                // caused by the client cannot hide a faulty backend.
                if !details.is_fault_of_client || !ejections.contains_key(&key) {
                    ejections.insert(key, details);
                }
            }
        }
        ejections
    }
}

/// The connection limit that one service sets for a backend. If services share the backend, the
/// greatest value applies: the order of the fields prefers the backend's own namespace, and then
/// the highest limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Limit {
    /// Whether the backend is a pod in the service's namespace.
    is_from_owner: bool,
    free_connections: u32,
}

/// An entry that a service in `namespace` needs in the BPF map of allowances.
struct Claim<'a> {
    namespace: &'a ObjectName,
    key: BackendKey,
}

/// Selects at most `capacity` map keys. If not all keys fit, the namespaces take turns, as do the
/// clients of each namespace's services. Whoever needs the most entries thus loses entries first.
fn select_fairly(mut claims: Vec<Claim<'_>>, capacity: usize) -> BTreeSet<BackendKey> {
    if claims.len() > capacity {
        claims = round_robin(claims, |claim| (claim.namespace, claim.key.client));
        claims = round_robin(claims, |claim| claim.namespace);
    }

    // Services that share a backend claim the same key, which takes only one entry.
    let mut keys = BTreeSet::new();
    for claim in claims {
        if keys.len() == capacity {
            break;
        }
        keys.insert(claim.key);
    }
    keys
}

/// Returns the first item of every group, then the second item of every group, and so on.
fn round_robin<T, Group: Ord>(items: Vec<T>, group_of: impl Fn(&T) -> Group) -> Vec<T> {
    let mut counts: BTreeMap<Group, usize> = BTreeMap::new();
    let mut turns = Vec::with_capacity(items.len());
    for item in items {
        let count = counts.entry(group_of(&item)).or_default();
        turns.push((*count, item));
        *count += 1;
    }

    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, item)| item).collect()
}

impl Service {
    fn new(called: CalledService) -> Self {
        Self {
            called,
            last_used: None,
            callers: BTreeMap::new(),
            settlement: Settlement::default(),
            ejections: Ejections::default(),
            statistics: Statistics::default(),
        }
    }

    const fn has_limit(&self) -> bool {
        self.called.health.max_connections > 0
    }

    fn tcp_backends(&self) -> impl Iterator<Item = &BackendId> {
        let backends = self.called.backends.keys();
        backends.filter(|backend| !backend.is_udp)
    }

    fn open_by_cluster(&self, open: &BTreeMap<Destination, u32>) -> BTreeMap<ClusterName, u64> {
        let mut by_cluster = BTreeMap::new();
        for (backend, cluster) in &self.called.backends {
            if !backend.is_udp
                && let Some(count) = open.get(&(backend.address, backend.port))
            {
                *by_cluster.entry(cluster.clone()).or_default() += u64::from(*count);
            }
        }
        by_cluster
    }

    fn observe(&mut self, now: Instant, results: &BTreeMap<Pair, BackendResults>) {
        if !results.is_empty() {
            self.last_used = Some(now);
        }
        self.callers
            .retain(|_, last_call| now < *last_call + MEMORY);

        let outcomes = self.settlement.settle(now, &self.called, results);
        self.ejections.observe(now, &self.called, &outcomes);
        self.statistics.observe(now, &self.called, &outcomes);
        self.statistics
            .update_troublemakers(now, self.ejections.ejected(now));
    }

    /// Returns the ejected backends to report to operators. Ejections are left out if the failures
    /// were caused by a network policy, or by a single client rather than the backend.
    fn blamed_backends(&self, now: Instant) -> impl Iterator<Item = EjectedBackend> {
        let mut ejecting_pods: BTreeMap<BackendId, usize> = BTreeMap::new();
        for EjectedBackend { pair, .. } in self.ejections.ejected(now) {
            *ejecting_pods.entry(pair.backend).or_default() +=
                usize::from(!pair.client.is_external());
        }

        self.ejections.ejected(now).filter(move |ejected| {
            let is_single_client = match ejected.pair.client {
                Client::Internal(_) => ejecting_pods.get(&ejected.pair.backend) == Some(&1),
                Client::External(_) => true,
                Client::AllExternal => false,
            };
            let is_fault_of_client = is_single_client
                && self.statistics.is_fault_of_client(
                    now,
                    ejected.pair,
                    ejected.cause,
                    ejected.last_failure,
                );
            !ejected.is_denied && !is_fault_of_client
        })
    }

    fn report(&self, now: Instant, open: &BTreeMap<Destination, u32>) -> ServiceReport {
        let mut ejected = BTreeMap::new();
        for EjectedBackend { pair, cause, .. } in self.blamed_backends(now) {
            if ejected.len() == MAX_REPORTED {
                break;
            }
            if let Some(cluster) = self.called.backends.get(&pair.backend) {
                let ejection = Ejection {
                    cluster: cluster.clone(),
                    cause,
                    is_udp: pair.backend.is_udp,
                };
                ejected.insert(pair.backend.socket_address(), ejection);
            }
        }

        ServiceReport {
            open: self.open_by_cluster(open),
            ejected,
            ..self.statistics.report(now, &self.called.health)
        }
    }
}
