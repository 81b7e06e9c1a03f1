//! A pod that calls a frontend. All its connections share this, on any thread.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::{Request, Response};
use landbridge_agent_mesh::{BackendResults, BalancedBackend};
use landbridge_bpf_maps::ConnectResult::{
    self, Accepted, Failed, Refused, Responded, Stalled, Unanswered,
};
use tokio::sync::watch;
use tokio::time::timeout;
use tower::retry::budget::{Budget as _, TpsBudget};

use super::choice::{Draw, Frontend, Load};
use super::pool::{Dial, Fault, Pool, Stream};
use super::replay::Replay;
use crate::sockets::Intercepted;
use crate::streams::lock;
use crate::streams::transport::Transport;

/// The maps have a new service before the proxy. Its first connections wait so long for it.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);
/// A try waits so long for a connection; the last one for three SYNs.
const CONNECT_TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];
/// A backend hangs if a client gives up after so long, and has got no other response from it meanwhile.
const STALL: Duration = Duration::from_millis(500);
/// How long a backend without requests keeps its connections: one that has a share, and another one.
const IDLE_TIMES: [Duration; 2] = [Duration::from_mins(1), Duration::from_secs(1)];
/// Ejections end so long after the last message of the agent, as those of connections do.
const ALLOWANCE_LIFETIME: Duration = Duration::from_secs(10);

pub(crate) struct Caller {
    /// The frontend as it was last known, and whether it is balanced now.
    frontend: watch::Sender<(Arc<Frontend>, bool)>,
    budget: TpsBudget,
    open: Arc<()>,
    state: Mutex<State>,
}

/// Counts towards the limit of its caller until it is dropped.
pub(in crate::streams) struct OpenRequest {
    _count: Arc<()>,
}

/// A request at one backend, until its response has ended.
pub(in crate::streams) struct Try {
    caller: Arc<Caller>,
    backend: BalancedBackend,
    pool: Arc<Pool>,
    stream: Option<Stream>,
    /// Set while it waits for a response.
    sent_at: Option<Instant>,
}

struct State {
    turn: u32,
    backends: HashMap<SocketAddr, Backend>,
    /// Since the agent has last asked. `None` stands for the service.
    results: HashMap<Option<SocketAddr>, BackendResults>,
    allowances: HashMap<SocketAddr, u32>,
    allowances_until: Instant,
}

/// A backend that had requests not long ago.
struct Backend {
    source: BalancedBackend,
    /// Each [`Try`] holds a clone.
    pool: Arc<Pool>,
    last_request: Instant,
    last_response: Option<Instant>,
}

impl Caller {
    pub(super) fn new(frontend: Option<&Arc<Frontend>>) -> Self {
        let (backends, results, allowances) = Default::default();
        // Pods that start together begin with different backends.
        let state = State {
            turn: fastrand::u32(..),
            backends,
            results,
            allowances,
            allowances_until: Instant::now(),
        };
        Self {
            frontend: watch::Sender::new((
                frontend.cloned().unwrap_or_default(),
                frontend.is_some(),
            )),
            // The default of Gateway API and Linkerd: a fifth of the requests of ten seconds, and ten in a second besides.
            budget: TpsBudget::new(Duration::from_secs(10), 10, 0.2),
            open: Arc::default(),
            state: Mutex::new(state),
        }
    }

    pub(in crate::streams) fn frontend(&self) -> Arc<Frontend> {
        Arc::clone(&self.frontend.borrow().0)
    }

    /// Whether the service is gone, or is no longer balanced per request. The proxy then learns nothing more about its backends.
    pub(in crate::streams) fn is_removed(&self) -> bool {
        !self.frontend.borrow().1
    }

    pub(in crate::streams) async fn service_removed(&self) {
        // This has the sender.
        let _ = self
            .frontend
            .subscribe()
            .wait_for(|(_, is_balanced)| !is_balanced)
            .await;
    }

    /// # Errors
    /// If the agent does not tell the proxy about the service.
    pub(in crate::streams) async fn wait_for_service(&self) -> io::Result<()> {
        if !self.is_removed() {
            return Ok(());
        }
        let mut changes = self.frontend.subscribe();
        timeout(
            SERVICE_TIMEOUT,
            changes.wait_for(|(_, is_balanced)| *is_balanced),
        )
        .await?
        .map(drop)
        .map_err(io::Error::other)
    }

    /// The circuit breaker: returns `None` if `limit` requests are open.
    pub(in crate::streams) fn admit(&self, limit: u32) -> Option<OpenRequest> {
        let count = Arc::clone(&self.open);
        if Arc::strong_count(&count) - 1 > limit as usize {
            lock(&self.state).count(None, Failed);
            return None;
        }
        self.budget.deposit();
        Some(OpenRequest { _count: count })
    }

    /// Takes a retry from the budget, if it has one.
    pub(in crate::streams) fn take_retry(&self) -> bool {
        self.budget.withdraw()
    }

    /// Returns the next try of a request. `None` if the service has no backend.
    pub(in crate::streams) fn select(
        self: &Arc<Self>,
        tried: &[BalancedBackend],
        is_last: bool,
    ) -> Option<Try> {
        let (frontend, state) = (self.frontend(), &mut *lock(&self.state));
        let load = |BalancedBackend { address, .. }: &BalancedBackend| Load {
            open: state
                .backends
                .get(address)
                .map_or(0, |known| Arc::strong_count(&known.pool) as u64 - 1),
            is_ejected: state.allowances.get(address) == Some(&0),
        };
        let draw = Draw {
            turn: state.turn,
            random: [fastrand::u64(..), fastrand::u64(..)],
            tried,
            is_last,
        };
        let Some(&backend) = frontend.select(&draw, load) else {
            state.count(None, Failed);
            return None;
        };
        state.turn = state.turn.wrapping_add(tried.is_empty().into());
        state
            .allowances
            .entry(backend.address)
            .and_modify(|left| *left = left.saturating_sub(1));
        let now = Instant::now();
        let new = || Backend {
            source: backend,
            pool: Arc::default(),
            last_request: now,
            last_response: None,
        };
        let known = state.backends.entry(backend.address).or_insert_with(new);
        // Its node is back, or another pod has its address.
        if known.pool.unreachable.is_cancelled() || known.source.identity != backend.identity {
            *known = new();
        }
        (known.source, known.last_request) = (backend, now);
        Some(Try {
            caller: Arc::clone(self),
            backend,
            pool: Arc::clone(&known.pool),
            stream: None,
            sent_at: None,
        })
    }

    /// Returns the backend for a connection that is not HTTP.
    pub(in crate::streams) fn select_once(self: &Arc<Self>) -> Option<BalancedBackend> {
        self.select(&[], false).map(|selected| selected.backend)
    }

    /// Connects to a backend from the address `source`, with as many tries as the service has. The try stands for the connection.
    pub(in crate::streams) async fn connect(
        self: &Arc<Self>,
        source: IpAddr,
        dial: &Dial,
    ) -> Option<(Transport, Try)> {
        let mut tried = Vec::new();
        loop {
            let is_last = tried.len() + 1 >= self.frontend().source.tries.into();
            let mut attempt = self.select(&tried, is_last)?;
            match attempt
                .pool
                .open(
                    (&attempt.packet((source, 0).into()), dial),
                    CONNECT_TIMEOUTS[usize::from(is_last)],
                )
                .await
            {
                Ok(stream) => {
                    attempt.count_response(false);
                    return Some((stream, attempt));
                }
                Err(fault) => {
                    attempt.count_fault(&fault);
                    if is_last {
                        attempt.count_failure(&fault);
                        return None;
                    }
                }
            }
            tried.push(attempt.backend);
        }
    }

    /// Whether a backend still gets new traffic.
    pub(in crate::streams) fn uses(&self, backend: &BalancedBackend) -> bool {
        self.frontend().uses(backend)
    }

    pub(super) fn set_frontend(&self, new: Option<&Arc<Frontend>>) {
        self.frontend.send_if_modified(|(frontend, is_balanced)| {
            if let Some(new) = new {
                frontend.clone_from(new);
            }
            // Connections only wait for this.
            std::mem::replace(is_balanced, new.is_some()) != new.is_some()
        });
    }

    /// Ends the wait for backends on these nodes, unless the service has no better ones.
    pub(super) fn leave_nodes(&self, unreachable: &BTreeSet<u32>, lost: &BTreeSet<u32>) {
        let (frontend, state) = (self.frontend(), lock(&self.state));
        let silent = state
            .backends
            .values()
            .filter(|backend| unreachable.contains(&backend.source.node));
        for Backend { source, pool, .. } in silent.filter(|backend| !frontend.uses(&backend.source))
        {
            pool.unreachable.cancel();
            if lost.contains(&source.node) {
                pool.lost.cancel();
            }
        }
    }

    pub(super) fn take_results(&self) -> HashMap<Option<SocketAddr>, BackendResults> {
        std::mem::take(&mut lock(&self.state).results)
    }

    pub(super) fn set_allowances(&self, allowances: HashMap<SocketAddr, u32>) {
        let state = &mut *lock(&self.state);
        (state.allowances, state.allowances_until) =
            (allowances, Instant::now() + ALLOWANCE_LIFETIME);
    }

    /// Closes idle connections. Returns whether anything is left to remember.
    pub(super) fn clean_up(&self, now: Instant) -> bool {
        let (frontend, state) = (self.frontend(), &mut *lock(&self.state));
        if now >= state.allowances_until {
            state.allowances.clear();
        }
        state.backends.retain(
            |_,
             Backend {
                 source,
                 pool,
                 last_request,
                 ..
             }| {
                let idle = now.saturating_duration_since(*last_request);
                pool.close(now, idle >= IDLE_TIMES[usize::from(!frontend.uses(source))]);
                idle < IDLE_TIMES[0] || Arc::strong_count(pool) > 1
            },
        );
        // Without an agent, nothing else removes them.
        state.results.retain(|backend, _| {
            backend.is_none_or(|backend| state.backends.contains_key(&backend))
        });
        !state.backends.is_empty()
    }
}

impl State {
    fn count(&mut self, backend: Option<SocketAddr>, result: ConnectResult) {
        self.results.entry(backend).or_default().connects.0[result as usize] += 1;
    }

    /// As for a connection, a request that stalls was accepted before.
    fn count_stall(&mut self, backend: Option<SocketAddr>) {
        self.count(backend, Accepted);
        self.count(backend, Stalled);
    }
}

impl Try {
    pub(in crate::streams) const fn backend(&self) -> BalancedBackend {
        self.backend
    }

    /// Returns the connection from a client to the backend.
    pub(in crate::streams) const fn packet(&self, client: SocketAddr) -> Intercepted {
        Intercepted {
            client,
            server: self.backend.address,
            is_tcp: true,
            is_ingress: false,
            peer: self.backend.identity,
        }
    }

    /// Sends the request. If the node of the backend becomes unreachable, it gives up as soon as it `can_move` to another one.
    pub(in crate::streams) async fn send(
        &mut self,
        to: (&Intercepted, &Dial),
        request: Request<Replay>,
        is_last: bool,
        can_move: impl Fn() -> bool,
    ) -> Result<Response<Incoming>, Fault> {
        self.sent_at = Some(Instant::now());
        tokio::select! {
            biased;
            sent = self.pool.send(to, request, CONNECT_TIMEOUTS[usize::from(is_last)], &mut self.stream) => {
                sent.map_err(|fault| if self.pool.lost.is_cancelled() && !fault.is_safe_to_repeat(false) { Fault::Unreachable } else { fault })
            }
            true = async { self.pool.unreachable.cancelled().await; can_move() } => Err(Fault::Unreachable),
        }
    }

    /// Notes that the backend has responded, maybe with an error of its own.
    pub(in crate::streams) fn count_response(&mut self, is_error: bool) {
        let (address, state) = (self.backend.address, &mut *lock(&self.caller.state));
        self.sent_at = None;
        state
            .backends
            .entry(address)
            .and_modify(|known| known.last_response = Some(Instant::now()));
        state.count(Some(address), Responded);
        if is_error {
            state
                .results
                .entry(Some(address))
                .or_default()
                .server_errors += 1;
        } else {
            state.count(Some(address), Accepted);
        }
    }

    /// Notes why the backend has not responded.
    pub(in crate::streams) fn count_fault(&mut self, fault: &Fault) {
        let (address, state) = (Some(self.backend.address), &mut *lock(&self.caller.state));
        self.sent_at = None;
        match fault {
            Fault::Refused | Fault::Handshake => state.count(address, Refused),
            Fault::Unanswered | Fault::Unreachable => state.count(address, Unanswered),
            Fault::Timeout => state.count_stall(address),
            Fault::Died | Fault::Invalid => {
                state.results.entry(address).or_default().server_errors += 1
            }
            Fault::Unprocessed | Fault::Reset(_) => {}
        }
    }

    /// Notes that this was the last try, so that the client sees the fault.
    pub(in crate::streams) fn count_failure(&self, fault: &Fault) {
        // A stall counts as one already.
        if !matches!(fault, Fault::Timeout | Fault::Reset(_)) {
            lock(&self.caller.state).count(None, Failed);
        }
    }
}

impl Drop for Try {
    fn drop(&mut self) {
        if let Some(sent_at) = self.sent_at.filter(|at| at.elapsed() >= STALL) {
            let state = &mut *lock(&self.caller.state);
            if state
                .backends
                .get(&self.backend.address)
                .is_some_and(|known| known.last_response < Some(sent_at))
            {
                state.count_stall(Some(self.backend.address));
            }
        }
    }
}
