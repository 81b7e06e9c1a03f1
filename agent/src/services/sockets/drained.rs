//! Counts the TCP connections that drained backends of this node still have, and closes them when the drain says so.
//!
//! The count uses the server-side sockets, so it covers clients in every cluster and needs no help
//! from them. The client of a closed connection receives a TCP reset.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use landbridge_agent_mesh::{DrainedBackend, DrainedBackends};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{DrainedConnections, NamespacedName, Ramp};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use super::diagnosis::Diagnosis;
use crate::datapath::view::{NodeView, QueryError};
use crate::host::network_namespace;

const INTERVAL: Duration = Duration::from_millis(500);
/// Ratio of the pause to the duration of the last count. The kernel walks through its table of connections once for each pod.
const PAUSE_RATIO: u32 = 10;

pub(crate) struct DrainedSockets {
    view: NodeView,
    connections: watch::Sender<Option<DrainedConnections>>,
    /// The end times of the closing schedules that have finished. Later connections are kept,
    /// because their clients have no other backends.
    closed: BTreeSet<i64>,
}

impl DrainedSockets {
    pub(crate) fn new(view: NodeView) -> (Self, watch::Receiver<Option<DrainedConnections>>) {
        let (connections, counted) = watch::channel(None);
        (
            Self {
                view,
                connections,
                closed: BTreeSet::new(),
            },
            counted,
        )
    }

    /// Counts and closes the connections of drained backends until the future is dropped.
    pub(crate) async fn run(mut self) -> ! {
        loop {
            let begin = Instant::now();
            // Counting only fails if the reconciler has ended. The agent must see that error first.
            let Ok(counted) = self.count().await else {
                pending().await
            };
            self.connections.send_replace(counted);
            sleep((begin.elapsed() * PAUSE_RATIO).clamp(INTERVAL, 10 * INTERVAL)).await;
        }
    }

    async fn count(&mut self) -> Result<Option<DrainedConnections>, QueryError> {
        let Some(DrainedBackends {
            generation,
            backends,
        }) = self.view.drained_backends().await?
        else {
            return Ok(None);
        };

        let endpoints = self.view.endpoints().await?.into_iter();
        let paths: BTreeMap<IpAddr, PathBuf> = endpoints
            .filter_map(|endpoint| {
                Some((
                    endpoint.record.address,
                    endpoint.record.activation?.network_namespace.into(),
                ))
            })
            .collect();

        let now = unix_millis(SystemTime::now());
        let finished_schedules = backends
            .iter()
            .filter_map(|backend| Some(backend.close?.end))
            .filter(|end| *end <= now)
            .collect();

        let mut namespaces: BTreeMap<Option<PathBuf>, Vec<DrainedBackend>> = BTreeMap::new();
        for mut backend in backends {
            backend
                .close
                .take_if(|ramp| self.closed.contains(&ramp.end));
            // A backend without an endpoint is in the node's network namespace.
            namespaces
                .entry(paths.get(&backend.address.ip()).cloned())
                .or_default()
                .push(backend);
        }

        // Use a separate thread, because a thread cannot return to the node's network namespace.
        // The node's namespace has the key `None`, so it is visited first.
        let visit = move || {
            thread::spawn(move || visit_all(&namespaces, now))
                .join()
                .ok()
                .flatten()
        };
        let by_service = spawn_blocking(visit).await.ok().flatten();
        if by_service.is_some() {
            self.closed = finished_schedules;
        }
        Ok(by_service.map(|by_service| DrainedConnections {
            generation,
            by_service,
        }))
    }
}

/// Closes the connections that are due, and counts the others. `None` if the kernel does not list them.
fn visit_all(
    namespaces: &BTreeMap<Option<PathBuf>, Vec<DrainedBackend>>,
    now: i64,
) -> Option<BTreeMap<NamespacedName, u64>> {
    let mut open = BTreeMap::new();
    let mut closed = 0_u64;
    for (path, backends) in namespaces {
        // The namespace of a pod that was just deleted cannot be entered.
        if path
            .as_ref()
            .is_some_and(|path| network_namespace::enter(path).is_err())
        {
            continue;
        }

        let listed =
            Diagnosis::open().and_then(|diagnosis| Ok((diagnosis.sending_sockets()?, diagnosis)));
        let (sockets, diagnosis) = listed
            .inspect_err(|error| {
                warn!(
                    error = chain(error),
                    "connections of drained backends not counted"
                );
            })
            .ok()?;

        for socket in sockets {
            let local = SocketAddr::new(
                socket.id.source_address.to_canonical(),
                socket.id.source_port,
            );
            let Some(backend) = backends.iter().find(|backend| backend.address == local) else {
                continue;
            };
            if backend
                .close
                .is_some_and(|ramp| is_due(socket.cookie(), &ramp, now))
                && diagnosis.destroy(&socket).is_ok()
            {
                closed += 1;
            } else {
                *open.entry(backend.service.clone()).or_default() += 1;
            }
        }
    }

    if closed > 0 {
        info!(
            connections = closed,
            "closed connections of drained backends"
        );
    }
    Some(open)
}

/// Whether the socket with a cookie is among those that are closed by `now`. Consecutive cookies are spread evenly.
fn is_due(cookie: u64, ramp: &Ramp, now: i64) -> bool {
    /// The golden ratio as a fraction of 2^64.
    const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
    let place = ((cookie.wrapping_mul(SPREAD) >> 32) * u64::from(Ramp::ALL)) >> 32;
    place >= ramp.at(now).into()
}
