//! Balancing per request: the backends of services, and the state of each pod that calls one.
//!
//! ```text
//! agent ── services.json ──► Balancer ─► Caller ─┬─► choice (pure)   which backend?
//!       ── allowances ─────►             for a   └─► pool            connections to one backend
//!       ◄─ results ─────────             pod and a frontend
//! ```
//!
//! - The agent decides about backends, weights and ejections, with the same code as for connections. Without an agent, the backends
//!   stay, and ejections end.
//! - Pods share nothing: each has its own connections, which have its address, and its own limit and retry budget.

mod caller;
mod choice;
mod pool;
mod replay;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{BackendResults, BalancedServices};
use landbridge_bpf_maps::{BackendKey, ConnectStats};
use serde::{Deserialize, Serialize};
use tracing::warn;

pub(crate) use self::caller::Caller;
pub(super) use self::caller::{OpenRequest, Try};
use self::choice::Frontend;
pub(super) use self::pool::{Fault, MAX_HEAD_BYTES, SEND_BUFFER_BYTES};
pub(super) use self::replay::Replay;
use crate::control::{Folder, FollowedFile};
use crate::sockets::Intercepted;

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

/// All balanced services. It belongs to the main thread.
pub(crate) struct Balancer {
    folder: Folder,
    file: FollowedFile,
    frontends: HashMap<SocketAddr, Arc<Frontend>>,
    /// By the address and tag of the pod, and the frontend. A new pod with a reused address gets no connection of the former one.
    callers: HashMap<(IpAddr, u32, SocketAddr), Arc<Caller>>,
    next_cleanup: Instant,
}

impl ResultCounts {
    pub fn parts(&self) -> (BackendKey, BackendResults) {
        let (client, service) = (self.client.into(), self.service);
        let key = self.backend.map_or(BackendKey::without_backend(client, service), |backend| {
            BackendKey::new(client, service, backend.ip().into(), backend.port().to_be_bytes())
        });
        (key, BackendResults { connects: ConnectStats(self.counts), server_errors: self.server_errors })
    }
}

impl Allowance {
    pub fn new(key: &BackendKey, requests: u32) -> Self {
        let backend = SocketAddr::new(key.address.into(), u16::from_be_bytes(key.port));
        Self { client: key.client.into(), service: key.service, backend, requests }
    }
}

impl Balancer {
    pub(crate) fn new(folder: Folder) -> Self {
        let (file, frontends, callers) = Default::default();
        Self { folder, file, frontends, callers, next_cleanup: Instant::now() }
    }

    /// Returns the caller for a new connection of the pod with this tag.
    pub(crate) fn caller(&mut self, packet: &Intercepted, tag: u32) -> Arc<Caller> {
        self.follow_services();
        let new = || Arc::new(Caller::new(self.frontends.get(&packet.server)));
        Arc::clone(self.callers.entry((packet.client.ip(), tag, packet.server)).or_insert_with(new))
    }

    /// Reads new backends, and closes idle connections.
    pub(crate) fn maintain(&mut self) {
        self.follow_services();
        let now = Instant::now();
        if now >= self.next_cleanup {
            self.next_cleanup = now + CLEANUP_INTERVAL;
            self.callers.retain(|_, caller| caller.clean_up(now) || Arc::strong_count(caller) > 1);
        }
    }

    pub(crate) fn take_results(&self) -> Vec<ResultCounts> {
        let of_caller = |(&(client, ..), caller): (&(IpAddr, u32, SocketAddr), &Arc<Caller>)| {
            let service = caller.frontend().source.service;
            caller.take_results().into_iter().map(
                move |(backend, BackendResults { connects, server_errors })| ResultCounts {
                    client,
                    service,
                    backend,
                    counts: connects.0,
                    server_errors,
                },
            )
        };
        self.callers.iter().flat_map(of_caller).collect()
    }

    /// Replaces all allowances.
    pub(crate) fn set_allowances(&self, allowances: Vec<Allowance>) {
        let mut all = HashMap::<_, HashMap<_, _>>::new();
        for Allowance { client, service, backend, requests } in allowances {
            all.entry((client, service)).or_default().insert(backend, requests);
        }
        for ((client, ..), caller) in &self.callers {
            caller.set_allowances(
                all.get(&(*client, caller.frontend().source.service)).cloned().unwrap_or_default(),
            );
        }
    }

    fn follow_services(&mut self) {
        let Some(read) = self.file.changed(|| self.folder.services()) else { return };
        let BalancedServices { frontends, unreachable, lost } = match read {
            Ok(services) => services,
            Err(error) => {
                return warn!(%error, "services keep their backends: use the same version for agent and proxy");
            }
        };
        let mut before = std::mem::take(&mut self.frontends);
        for (address, source) in frontends {
            let known = before.remove(&address).filter(|known| known.source == source);
            self.frontends.insert(address, known.unwrap_or_else(|| Arc::new(Frontend::new(source))));
        }
        for ((.., address), caller) in &self.callers {
            caller.set_frontend(self.frontends.get(address));
            caller.leave_nodes(&unreachable, &lost);
        }
    }
}
