//! The state of a pod or Gateway that calls one service. All its connections share this state,
//! on any thread.
//!
//! The *client* of a request is the pod itself, or the client of the Gateway.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use landbridge_agent_mesh::{BalancedBackend, BalancedServices};
use landbridge_bpf_maps::ConnectResult;
use landbridge_proxy_contract::results::{Allowance, ResultCounts};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tower::retry::budget::{Budget as _, TpsBudget};

use super::attempt::Attempt;
use super::choice::{Frontend, Load, SelectionInput};
use super::pool::Pool;
use super::results::{ALL_EXTERNAL_CLIENTS, Results};
use crate::sockets::client_network;
use crate::sync::lock;

/// How long a connection waits for the proxy to learn the backends of a new service. The agent
/// updates the BPF maps first, so connections can arrive before the proxy knows the service.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);
/// The latency above which a response counts as slow. The datapath uses the same limit for stalled
/// connections.
pub(super) const SLOW_RESPONSE: Duration = Duration::from_millis(500);
/// The threshold for detecting a hanging backend: this many consecutive requests must be
/// waiting for it, while other backends have answered this many requests quickly. The second
/// condition keeps long polling from looking like a hang.
const HANG_EVIDENCE: u32 = 5;
/// A client avoids a hanging backend once this many of its requests are open, even before the
/// agent has ejected the backend.
const AVOID_HANGING_FROM: u32 = 64;
/// How long a backend without requests keeps its connections.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long idle connections stay open to a backend that the service no longer uses. The time is
/// short, so that a drain ends soon.
const UNUSED_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long backends stay ejected from load balancing if the agent stops sending updates. The
/// datapath uses the same time.
const ALLOWANCE_LIFETIME: Duration = Duration::from_secs(10);

pub(crate) struct Caller {
    frontend: watch::Sender<KnownFrontend>,
    retry_budget: TpsBudget,
    state: Mutex<State>,
}

struct KnownFrontend {
    /// The most recent backends and settings that the agent has sent for this service address.
    latest: Arc<Frontend>,
    /// Whether the service is in the agent's latest configuration. This is false if the service was
    /// removed or has not arrived yet.
    is_listed: bool,
}

/// An in-flight request, which counts towards its client's request limit until it is dropped.
pub(crate) struct OpenRequest {
    caller: Arc<Caller>,
    limit_key: IpAddr,
    /// The same request, counted for the proxy that has sent it on the client's behalf.
    of_sender: Option<Box<Self>>,
}

/// The current identity of a backend, which changes with the labels of its pod.
#[derive(Clone, Debug)]
pub(crate) struct BackendIdentity(Arc<AtomicU32>);

pub(super) struct State {
    /// The counter from which round robin selects the next backend.
    turn: u32,
    pub(super) backends: HashMap<SocketAddr, Backend>,
    pub(super) results: Results,
    /// The number of in-flight requests per client, keyed by [`client_network`].
    open_requests: HashMap<IpAddr, u32>,
    /// The total number of responses, from any backend, that arrived within [`SLOW_RESPONSE`].
    quick_responses: u64,
    /// How many more trial requests a client may send to a backend that outlier detection has
    /// ejected, keyed by client IP and backend address.
    allowances: HashMap<(IpAddr, SocketAddr), u32>,
    /// The client and backend pairs for which outlier detection blocks all requests, including the
    /// trial requests that test whether the backend has recovered.
    ejections: HashSet<(IpAddr, SocketAddr)>,
    allowances_expire_at: Instant,
}

/// The connection pool and request statistics of a backend that has had traffic recently.
pub(super) struct Backend {
    source: BalancedBackend,
    pub(super) identity: BackendIdentity,
    pub(super) pool: Arc<Pool>,
    pub(super) open_attempts: u32,
    last_request: Instant,
    last_response: Option<Instant>,
    /// Tracks the unanswered requests since the backend's last response, to detect that it hangs.
    silence: Option<Silence>,
}

struct Silence {
    since: Instant,
    waiting_requests: u32,
    /// The count of quick responses from all backends ([`State::quick_responses`]) when this
    /// backend stopped responding. It shows how many requests the other backends have answered
    /// since.
    quick_responses_before: u64,
}

impl Caller {
    pub(super) fn new(frontend: Option<&Arc<Frontend>>) -> Self {
        let state = State {
            // The random start makes pods that start together begin with different backends.
            turn: fastrand::u32(..),
            backends: HashMap::new(),
            results: Results::default(),
            open_requests: HashMap::new(),
            quick_responses: 0,
            allowances: HashMap::new(),
            ejections: HashSet::new(),
            allowances_expire_at: Instant::now(),
        };

        Self {
            frontend: watch::Sender::new(KnownFrontend {
                latest: frontend.cloned().unwrap_or_default(),
                is_listed: frontend.is_some(),
            }),
            // The retry budget is the default of Gateway API and Linkerd: 20 % of the requests of
            // the last ten seconds, plus ten retries per second.
            retry_budget: TpsBudget::new(Duration::from_secs(10), 10, 0.2),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn frontend(&self) -> Arc<Frontend> {
        Arc::clone(&self.frontend.borrow().latest)
    }

    /// Whether the service is gone, or no longer has L7 load balancing. The proxy then learns
    /// nothing more about its backends.
    pub(crate) fn is_removed(&self) -> bool {
        !self.frontend.borrow().is_listed
    }

    pub(crate) async fn service_removed(&self) {
        // `self` owns the sender of the channel, so the wait cannot fail.
        let _ = self
            .frontend
            .subscribe()
            .wait_for(|known| !known.is_listed)
            .await;
    }

    /// Waits briefly until the agent has sent the backends of a new service.
    ///
    /// # Errors
    /// [`io::ErrorKind::TimedOut`] if they do not arrive.
    pub(crate) async fn wait_for_service(&self) -> io::Result<()> {
        if !self.is_removed() {
            return Ok(());
        }

        let mut changes = self.frontend.subscribe();
        let arrival = timeout(SERVICE_TIMEOUT, changes.wait_for(|known| known.is_listed));
        arrival.await?.map(drop).map_err(io::Error::other)
    }

    /// Admits a request through the circuit breaker. Returns `None` if the client already has
    /// `limit` open requests.
    ///
    /// Requests that are stuck at unresponsive backends do not count towards the limit, so that
    /// they cannot block requests to healthy backends.
    pub(crate) fn admit(self: &Arc<Self>, client: IpAddr, limit: u32) -> Option<OpenRequest> {
        let limit_key = client_network(client);
        let mut state = self.state();

        let open = state.open_requests_of(client);
        if open >= limit && open.saturating_sub(state.attempts_at_hanging_backends()) >= limit {
            state.results.count(client, None, ConnectResult::Failed);
            return None;
        }
        state.open_requests.insert(limit_key, open + 1);
        drop(state);

        self.retry_budget.deposit();
        Some(OpenRequest {
            caller: Arc::clone(self),
            limit_key,
            of_sender: None,
        })
    }

    /// Like [`Caller::admit`], for a `client` whom a trusted proxy has named. The request also counts for that
    /// `sender`, whose open requests show which backends hang, but the sender has no limit.
    pub(crate) fn admit_through(
        self: &Arc<Self>,
        sender: IpAddr,
        client: IpAddr,
        limit: u32,
    ) -> Option<OpenRequest> {
        let mut request = self.admit(client, limit)?;

        let limit_key = client_network(sender);
        if limit_key != request.limit_key {
            *self.state().open_requests.entry(limit_key).or_default() += 1;
            request.of_sender = Some(Box::new(OpenRequest {
                caller: Arc::clone(self),
                limit_key,
                of_sender: None,
            }));
        }
        Some(request)
    }

    /// Takes a retry from the budget. Returns false if the budget is used up.
    pub(crate) fn take_retry(&self) -> bool {
        self.retry_budget.withdraw()
    }

    /// Selects the backend for a client's next attempt, avoiding the backends in `tried`, and
    /// counts the attempt as load on that backend. Returns `None` if the service has no backend.
    pub(crate) fn select(
        self: &Arc<Self>,
        client: IpAddr,
        tried: &[BalancedBackend],
    ) -> Option<Attempt> {
        let max_attempts = self.frontend().source.tries;
        self.select_with_limit(client, tried, max_attempts.into())
    }

    /// Like [`Caller::select`], but with a limit of attempts that replaces the service's limit.
    pub(crate) fn select_with_limit(
        self: &Arc<Self>,
        client: IpAddr,
        tried: &[BalancedBackend],
        max_attempts: usize,
    ) -> Option<Attempt> {
        let frontend = self.frontend();
        let is_last = tried.len() + 1 >= max_attempts;
        let now = Instant::now();
        let mut state = self.state();

        let input = SelectionInput {
            turn: state.turn,
            random: [fastrand::u64(..), fastrand::u64(..)],
            tried,
            is_last,
        };
        let selected = frontend.select(&input, |backend| state.load(client, backend.address, now));
        let Some(&selected) = selected else {
            state.results.count(client, None, ConnectResult::Failed);
            return None;
        };

        // Retries do not advance the round-robin counter.
        if tried.is_empty() {
            state.turn = state.turn.wrapping_add(1);
        }

        // An ejected backend gets only a limited number of requests to test whether it has
        // recovered. Count this attempt against that limit.
        state.use_allowances(client, selected.address);

        let backend = state.backend_entry(selected, now);
        backend.open_attempts += 1;
        Some(Attempt::new(
            Arc::clone(self),
            client,
            selected,
            backend,
            is_last,
        ))
    }

    /// Whether a client's UDP session may stay with its backend.
    pub(crate) fn keeps(&self, client: IpAddr, backend: &BalancedBackend) -> bool {
        let frontend = self.frontend();
        let has_alternative = frontend.source.backends.len() > 1;
        let must_move = has_alternative && self.state().is_ejected(client, backend.address);

        !self.is_removed() && frontend.uses(backend) && !must_move
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn set_frontend(&self, new: Option<&Arc<Frontend>>) {
        self.frontend.send_if_modified(|known| {
            if let Some(new) = new {
                known.latest = Arc::clone(new);
            }

            // The subscribers of this channel only wait for the service to be added or removed, so
            // do not wake them for other changes.
            let was_listed = std::mem::replace(&mut known.is_listed, new.is_some());
            was_listed != known.is_listed
        });
    }

    /// Cancels the requests and connections to deleted backends, including the backends whose IP is
    /// among the `reused_addresses`. Also cancels those to backends on unreachable nodes, if the
    /// service now sends its traffic to other backends.
    pub(super) fn leave_backends(
        &self,
        services: &BalancedServices,
        reused_addresses: &BTreeSet<IpAddr>,
    ) {
        let frontend = self.frontend();
        let is_removed = self.is_removed();
        let has_backends = !frontend.source.backends.is_empty();

        for backend in self.state().backends.values() {
            // A backend whose IP is reported as deleted stays usable as long as the service still
            // lists it. This does not apply if the service itself was removed, because its backend
            // list is then no longer updated.
            let is_in_use = frontend.uses(&backend.source);
            let address = backend.source.address.ip();
            let is_reported_as_deleted =
                (is_removed || !is_in_use) && services.deleted_backends.contains(&address);
            let is_deleted = is_reported_as_deleted || reused_addresses.contains(&address);
            let is_replaced = has_backends && !is_in_use;

            let node = backend.source.node;
            if is_deleted || (is_replaced && services.unreachable.contains(&node)) {
                backend.pool.unreachable.cancel();
            }
            if is_deleted || (is_replaced && services.lost.contains(&node)) {
                backend.pool.lost.cancel();
            }
        }
    }

    /// Updates the security identities of the backends in use. Returns whether any identity has
    /// changed.
    pub(super) fn follow_identities(&self, former_backends: &BTreeMap<IpAddr, u32>) -> bool {
        let frontend = self.frontend();
        let mut has_changed = false;

        for backend in self.state().backends.values() {
            let identity = match frontend.find(&backend.source) {
                Some(current) => Some(current.identity),
                None => former_backends.get(&backend.source.address.ip()).copied(),
            };
            if let Some(identity) = identity {
                has_changed |= backend.identity.0.swap(identity, Relaxed) != identity;
            }
        }
        has_changed
    }

    pub(super) fn take_results(&self, is_udp: bool) -> Vec<ResultCounts> {
        let service = self.frontend().source.service;
        self.state().results.take(service, is_udp)
    }

    pub(super) fn set_allowances<'a>(&self, allowances: impl Iterator<Item = &'a Allowance>) {
        let mut state = self.state();
        state.allowances.clear();
        state.ejections.clear();

        for allowance in allowances {
            let key = (allowance.client, allowance.backend);
            state.allowances.insert(key, allowance.requests);
            if allowance.requests == 0 {
                state.ejections.insert(key);
            }
        }
        state.allowances_expire_at = Instant::now() + ALLOWANCE_LIFETIME;
    }

    /// Closes idle backend connections. Returns whether this load balancing state is still needed.
    pub(super) fn clean_up(&self, now: Instant) -> bool {
        let frontend = self.frontend();
        let state = &mut *self.state();
        if now >= state.allowances_expire_at {
            state.allowances.clear();
            state.ejections.clear();
        }

        state.backends.retain(|_, backend| {
            let idle_time = now.saturating_duration_since(backend.last_request);
            let idle_timeout = if frontend.uses(&backend.source) {
                IDLE_TIMEOUT
            } else {
                UNUSED_IDLE_TIMEOUT
            };

            if idle_time >= idle_timeout {
                backend.pool.close_all();
            } else {
                backend.pool.close_idle(now);
            }
            idle_time < IDLE_TIMEOUT || backend.open_attempts > 0
        });

        state
            .results
            .retain_backends(|address| state.backends.contains_key(address));
        !state.backends.is_empty()
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        if let Entry::Occupied(mut open) = self.caller.state().open_requests.entry(self.limit_key) {
            *open.get_mut() -= 1;
            if *open.get() == 0 {
                open.remove();
            }
        }
    }
}

impl BackendIdentity {
    pub(crate) fn get(&self) -> u32 {
        self.0.load(Relaxed)
    }
}

impl State {
    /// Counts a request as waiting for a backend's response, in order to detect backends that hang.
    pub(super) fn begin_wait(&mut self, address: SocketAddr, now: Instant) {
        if let Some(backend) = self.backends.get_mut(&address) {
            let silence = backend.silence.get_or_insert(Silence {
                since: now,
                waiting_requests: 0,
                quick_responses_before: self.quick_responses,
            });
            silence.waiting_requests += 1;
        }
    }

    /// Stops counting a request as evidence that its backend hangs, because the request was
    /// abandoned before a response arrived.
    pub(super) fn abandon_wait(&mut self, address: SocketAddr, sent_at: Instant) {
        let Some(backend) = self.backends.get_mut(&address) else {
            return;
        };

        if let Some(silence) = &mut backend.silence
            && silence.since <= sent_at
        {
            silence.waiting_requests = silence.waiting_requests.saturating_sub(1);
            if silence.waiting_requests == 0 {
                backend.silence = None;
            }
        }
    }

    pub(super) fn note_response(&mut self, address: SocketAddr, sent_at: Option<Instant>) {
        let now = Instant::now();
        if sent_at.is_some_and(|sent_at| now < sent_at + SLOW_RESPONSE) {
            self.quick_responses += 1;
        }

        if let Some(backend) = self.backends.get_mut(&address) {
            backend.last_response = Some(now);
            backend.silence = None;
        }
    }

    /// Whether the proxy has received no response from the backend at `address` since the given
    /// time.
    pub(super) fn is_silent_since(&self, address: SocketAddr, since: Instant) -> bool {
        let backend = self.backends.get(&address);
        backend.is_some_and(|backend| backend.last_response < Some(since))
    }

    pub(super) fn is_hanging(&self, address: SocketAddr, now: Instant) -> bool {
        let backend = self.backends.get(&address);
        let Some(silence) = backend.and_then(|backend| backend.silence.as_ref()) else {
            return false;
        };

        now >= silence.since + SLOW_RESPONSE
            && silence.waiting_requests >= HANG_EVIDENCE
            && self.quick_responses - silence.quick_responses_before >= HANG_EVIDENCE.into()
    }

    fn attempts_at_hanging_backends(&self) -> u32 {
        let now = Instant::now();
        self.backends
            .iter()
            .filter(|(address, _)| self.is_hanging(**address, now))
            .map(|(_, backend)| backend.open_attempts)
            .sum()
    }

    fn open_requests_of(&self, client: IpAddr) -> u32 {
        let open = self.open_requests.get(&client_network(client));
        open.copied().unwrap_or_default()
    }

    fn load(&self, client: IpAddr, address: SocketAddr, now: Instant) -> Load {
        let open_attempts = self
            .backends
            .get(&address)
            .map_or(0, |backend| backend.open_attempts);
        let is_avoided = open_attempts >= HANG_EVIDENCE
            && self.is_hanging(address, now)
            && self.open_requests_of(client) >= AVOID_HANGING_FROM;

        Load {
            open: open_attempts.into(),
            is_ejected: is_avoided || self.has_used_allowance(client, address),
        }
    }

    fn is_ejected(&self, client: IpAddr, backend: SocketAddr) -> bool {
        [client, ALL_EXTERNAL_CLIENTS]
            .iter()
            .any(|client| self.ejections.contains(&(*client, backend)))
    }

    /// Whether a backend may get no further request from a client, because it is ejected or has
    /// used up its trial requests.
    fn has_used_allowance(&self, client: IpAddr, backend: SocketAddr) -> bool {
        [client, ALL_EXTERNAL_CLIENTS]
            .iter()
            .any(|client| self.allowances.get(&(*client, backend)) == Some(&0))
    }

    fn use_allowances(&mut self, client: IpAddr, backend: SocketAddr) {
        for client in [client, ALL_EXTERNAL_CLIENTS] {
            if let Some(requests_left) = self.allowances.get_mut(&(client, backend)) {
                *requests_left = requests_left.saturating_sub(1);
            }
        }
    }

    /// Returns the state of a backend that was just selected for a request. Creates the backend's
    /// connection pool, or replaces the pool if its connections can no longer be used.
    fn backend_entry(&mut self, selected: BalancedBackend, now: Instant) -> &mut Backend {
        let backend = self
            .backends
            .entry(selected.address)
            .or_insert_with(|| Backend {
                source: selected,
                identity: BackendIdentity(Arc::new(selected.identity.into())),
                pool: Arc::new(Pool::new(CancellationToken::new())),
                open_attempts: 0,
                last_request: now,
                last_response: None,
                silence: None,
            });

        // Replace the connection pool if the backend's node was unreachable, or if the backend
        // address may now belong to another pod.
        if backend.pool.unreachable.is_cancelled() || backend.source.identity != selected.identity {
            // Share the `lost` cancellation token between the old and the new pool, so that the
            // streams in both are aborted if the backend's node stays unreachable for too long.
            let lost = if backend.pool.lost.is_cancelled() {
                CancellationToken::new()
            } else {
                backend.pool.lost.clone()
            };
            backend.pool = Arc::new(Pool::new(lost));
        }

        backend.source = selected;
        backend.last_request = now;
        backend
    }
}
