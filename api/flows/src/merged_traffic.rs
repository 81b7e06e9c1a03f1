//! Merges the traffic statistics of several servers into one stream.
//!
//! ```text
//! server ─► stream ─┐
//! server ─► stream ─┼─► TrafficTotals ─► one response for each interval ─► client
//! server ─► stream ─┘
//! ```
//!
//! - All servers send at the same time. A merged response is complete when every server has sent,
//!   or after waiting [`PATIENCE`] for late servers. A server that was late is not waited for until
//!   it sends again, and its traffic is never lost.
//! - Failed servers are listed in each response, and retried.

mod peer_response;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered, Stream, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::{FlowServer, FlowServers, TrafficTotals};
use landbridge_api::traffic::traffic_client::TrafficClient;
use landbridge_api::traffic::{WatchRequest, WatchResponse};

/// The maximum number of edges in a response. An edge describes the traffic between two workloads,
/// and takes a few hundred bytes.
const MAX_EDGES: usize = 5000;
/// The maximum number of edges (traffic between two workloads) that all connected clusters may
/// contribute to a response. The rest is reserved for this cluster.
const MAX_PEER_EDGES: usize = MAX_EDGES / 2;
/// How long a merged traffic response is delayed for servers that have not reported yet.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long the first merged response waits for servers that have not reported yet. This is shorter
/// than for later responses, so that the user sees output quickly.
const FIRST_PATIENCE: Duration = Duration::from_millis(400);
/// The factor by which the wait for a traffic report is longer for a flow relay than for an agent.
/// A relay needs more time, because it first collects the reports of other servers.
const RELAY_FACTOR: u32 = 2;
/// The maximum time between two merged responses if no server sends any data.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// The minimum time between two merged responses. Without it, a server whose clock is wrong would
/// report out of step with the others and trigger an extra response.
const MIN_INTERVAL: Duration = Duration::from_millis(1500);
/// How often new servers are discovered and failed servers are retried.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for opening a traffic stream to a server.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of traffic reports from one connected cluster that go into a merged response.
/// A cluster normally sends one report per interval, and the limit bounds memory use.
const MAX_PEER_RESPONSES: u32 = 8;
/// The number of merged responses without data from a server after which the server is reported as
/// missing.
const MAX_MISSED: u32 = 2;

/// Returns the traffic of all servers, one response for each interval.
///
/// `metadata` is sent to all servers. The stream ends with an error only if the request is invalid.
pub fn merged_traffic(
    servers: FlowServers,
    request: WatchRequest,
    metadata: MetadataMap,
) -> impl Stream<Item = Result<WatchResponse, Status>> + Send {
    let merged = MergedTraffic::new(servers, request, metadata);
    stream::unfold(Some(merged), |merged| async {
        let mut merged = merged?;
        match merged.next().await {
            Ok(response) => Some((Ok(response), Some(merged))),
            Err(status) => Some((Err(status), None)),
        }
    })
}

type ServerName = Arc<str>;

struct MergedTraffic {
    servers: FlowServers,
    request: WatchRequest,
    metadata: MetadataMap,
    known: BTreeMap<ServerName, ServerState>,
    /// How many of the servers that report traffic are flow relays in other clusters.
    peers: usize,
    /// The pending operations that open or read a server's traffic stream, at most one per server.
    events: FuturesUnordered<BoxFuture<'static, Event>>,
    totals: TrafficTotals,
    /// The longest reporting interval, in milliseconds, that a connected cluster has sent. The merged
    /// response uses this value only if no trusted server has reported an interval.
    peer_interval_millis: u32,
    /// When the first data for the next merged response arrived.
    begun_at: Option<Instant>,
    last_sent_at: Option<Instant>,
    started_at: Instant,
    retry_at: Instant,
}

#[derive(Default)]
struct ServerState {
    /// Whether a stream to the server is open or being opened.
    is_open: bool,
    kind: ServerKind,
    /// Whether the server has sent data for the next merged response.
    has_sent: bool,
    /// The number of responses that a connected cluster's relay has sent since the last merged
    /// response. It is used to limit the relay's rate.
    received: u32,
    /// For a connected cluster, the number of traffic graph edges accepted since the last merged
    /// response.
    edges: usize,
    /// The number of consecutive merged responses without data from this server.
    missed: u32,
    /// The clusters whose traffic the server reports.
    clusters: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ServerKind {
    #[default]
    Agent,
    Relay,
    /// The relay of a connected cluster. It is not trusted, so its responses are sanitized.
    Peer,
}

impl ServerKind {
    fn patience(self, is_first: bool) -> Duration {
        let patience = if is_first { FIRST_PATIENCE } else { PATIENCE };
        match self {
            Self::Agent => patience,
            Self::Relay | Self::Peer => patience * RELAY_FACTOR,
        }
    }
}

enum Event {
    Opened(ServerName, Result<Streaming<WatchResponse>, Status>),
    Received(
        ServerName,
        Streaming<WatchResponse>,
        Result<Option<WatchResponse>, Status>,
    ),
}

impl ServerState {
    const fn is_awaited(&self) -> bool {
        self.is_open && !self.has_sent && self.missed == 0
    }
}

impl MergedTraffic {
    fn new(servers: FlowServers, request: WatchRequest, metadata: MetadataMap) -> Self {
        let started_at = Instant::now();
        let mut merged = Self {
            servers,
            request,
            metadata,
            known: BTreeMap::new(),
            peers: 0,
            events: FuturesUnordered::new(),
            totals: TrafficTotals::default(),
            peer_interval_millis: 0,
            begun_at: None,
            last_sent_at: None,
            started_at,
            retry_at: started_at + DISCOVERY_INTERVAL,
        };
        merged.open_missing();
        merged.request.history_millis = 0;
        merged.begun_at = merged.known.is_empty().then_some(started_at);
        merged
    }

    /// Collects the servers' traffic reports until the next merged response is due, and returns it.
    ///
    /// # Errors
    /// If the request is invalid.
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            let due_at = self.due_at();
            if Instant::now() >= due_at {
                return Ok(self.finish());
            }
            tokio::select! {
                biased;
                Some(event) = self.events.next() => self.handle(event)?,
                () = sleep_until(due_at.min(self.retry_at)) => {}
            }
            if Instant::now() >= self.retry_at {
                self.retry_at = Instant::now() + DISCOVERY_INTERVAL;
                self.open_missing();
            }
        }
    }

    /// Returns when the next merged response is due if no further server event arrives.
    fn due_at(&self) -> Instant {
        let earliest = self
            .last_sent_at
            .map_or(self.started_at, |sent_at| sent_at + MIN_INTERVAL);
        let Some(begun_at) = self.begun_at else {
            return self.last_sent_at.unwrap_or(self.started_at) + MAX_SILENCE;
        };

        let awaited = self.known.values().filter(|state| state.is_awaited());
        let patience = awaited
            .map(|state| state.kind.patience(self.last_sent_at.is_none()))
            .max();
        earliest.max(begun_at + patience.unwrap_or_default())
    }

    /// Builds the merged response for the current interval, and resets the state for the next one.
    fn finish(&mut self) -> WatchResponse {
        let mut totals = std::mem::take(&mut self.totals);
        let is_first = self.last_sent_at.is_none();
        for (name, state) in &mut self.known {
            state.missed = if state.has_sent {
                0
            } else {
                state.missed.saturating_add(1)
            };
            let is_silent = state.missed >= MAX_MISSED || (is_first && !state.has_sent);
            if !state.is_open || is_silent {
                totals.add_missing(name);
            } else {
                totals.add_reporting(&state.clusters);
            }
            state.has_sent = false;
            state.received = 0;
            state.edges = 0;
        }

        self.begun_at = None;
        self.last_sent_at = Some(Instant::now());
        let mut response = totals.finish(MAX_EDGES);
        let peer_interval_millis = std::mem::take(&mut self.peer_interval_millis);
        if response.interval_millis == 0 {
            response.interval_millis = peer_interval_millis;
        }
        response
    }

    /// Refreshes the list of servers, and opens a traffic stream to every server that has none.
    fn open_missing(&mut self) {
        let servers = (self.servers)();
        // Count the relays of connected clusters. They are the only untrusted servers, so only they
        // have a function that validates their responses.
        self.peers = servers
            .iter()
            .filter(|server| server.check.is_some())
            .count();

        // Forget the servers that discovery no longer returns, once their traffic streams have
        // closed.
        self.known.retain(|name, state| {
            state.is_open || servers.iter().any(|server| *server.name == **name)
        });

        for FlowServer {
            name,
            is_relay,
            channel,
            check,
        } in servers
        {
            let name: ServerName = name.into();
            let state = self.known.entry(Arc::clone(&name)).or_default();
            if state.is_open {
                continue;
            }

            state.is_open = true;
            state.kind = match (is_relay, check) {
                (_, Some(_)) => ServerKind::Peer,
                (true, None) => ServerKind::Relay,
                (false, None) => ServerKind::Agent,
            };

            let mut request = Request::new(self.request.clone());
            *request.metadata_mut() = self.metadata.clone();
            self.events.push(Box::pin(async {
                Event::Opened(name, open(channel, request).await)
            }));
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), Status> {
        let (name, stream) = match event {
            Event::Opened(name, Ok(stream)) => (name, stream),
            Event::Received(name, stream, Ok(Some(response))) => {
                self.received(&name, response);
                (name, stream)
            }
            Event::Received(name, _, Ok(None)) => {
                self.failed(&name);
                return Ok(());
            }
            Event::Opened(name, Err(status)) | Event::Received(name, _, Err(status)) => {
                let is_trusted = self
                    .known
                    .get(&name)
                    .is_some_and(|state| state.kind != ServerKind::Peer);
                if status.code() == Code::InvalidArgument && is_trusted {
                    // All servers get the same request, so if a trusted server rejects it as
                    // invalid, fail the whole merged stream.
                    return Err(Status::invalid_argument(status.message()));
                }
                self.failed(&name);
                return Ok(());
            }
        };
        self.events.push(Box::pin(receive(name, stream)));
        Ok(())
    }

    fn received(&mut self, name: &ServerName, mut response: WatchResponse) {
        let state = self.known.entry(Arc::clone(name)).or_default();
        if state.kind == ServerKind::Peer {
            state.received += 1;
            if state.received > MAX_PEER_RESPONSES {
                return;
            }
            peer_response::restrict(
                name,
                &mut response,
                (MAX_PEER_EDGES / self.peers.max(1)).saturating_sub(state.edges),
            );
            state.edges += response.edges.len();
            let interval_millis = std::mem::take(&mut response.interval_millis);
            self.peer_interval_millis = self.peer_interval_millis.max(interval_millis);
        }

        state.has_sent = true;
        state.clusters.clone_from(&response.reporting_clusters);
        self.begun_at.get_or_insert_with(Instant::now);
        self.totals.add(response);
    }

    fn failed(&mut self, name: &ServerName) {
        self.known.entry(Arc::clone(name)).or_default().is_open = false;
        if self.known.values().all(|state| !state.is_open) {
            // All servers have failed, so schedule the merged response without waiting for data.
            self.begun_at.get_or_insert_with(Instant::now);
        }
    }
}

async fn open(
    channel: Result<Channel, String>,
    request: Request<WatchRequest>,
) -> Result<Streaming<WatchResponse>, Status> {
    let mut client = TrafficClient::new(channel.map_err(Status::unavailable)?);
    let opened = timeout(OPEN_TIMEOUT, client.watch(request)).await;
    let opened = opened
        .map_err(|_| Status::deadline_exceeded(format!("no response within {OPEN_TIMEOUT:?}")))?;
    opened.map(tonic::Response::into_inner)
}

async fn receive(name: ServerName, mut stream: Streaming<WatchResponse>) -> Event {
    let received = stream.message().await;
    Event::Received(name, stream, received)
}

#[cfg(test)]
mod tests {
    use super::*;
    use landbridge_api::traffic::{Edge, Workload};

    #[test]
    fn a_peer_cannot_change_our_rates_or_push_out_our_edges() {
        let server = |name: &str, check| FlowServer {
            name: name.to_owned(),
            is_relay: false,
            channel: Err(String::new()),
            check,
        };
        let servers = vec![
            server("paris/n1", None),
            server("lyon", Some(Arc::new(|_| Ok(())))),
        ];
        let mut merged = MergedTraffic::new(
            Arc::new(move || servers.clone()),
            WatchRequest::default(),
            MetadataMap::new(),
        );
        let response =
            |cluster: &str, interval_millis, ports: std::ops::Range<u32>, connections| {
                let source = Some(Workload {
                    cluster: cluster.to_owned(),
                    ..Workload::default()
                });
                let edges = ports.map(|port| Edge {
                    source: source.clone(),
                    port,
                    connections,
                    ..Edge::default()
                });
                WatchResponse {
                    interval_millis,
                    edges: edges.collect(),
                    ..WatchResponse::default()
                }
            };
        for first in [0, 2000, 4000] {
            merged.received(
                &"lyon".into(),
                response("lyon", 60_000, first..first + 2000, 1000),
            );
        }
        merged.received(&"paris/n1".into(), response("paris", 2000, 0..1000, 1));
        let total = merged.finish();
        let own = total
            .edges
            .iter()
            .filter(|edge| edge.connections == 1)
            .count();
        assert_eq!(
            (total.interval_millis, own, total.omitted_edges),
            (2000, 1000, 3500)
        );

        merged.received(&"lyon".into(), response("lyon", 2000, 0..1, 1));
        let total = merged.finish();
        assert_eq!((total.interval_millis, total.edges.len()), (2000, 1));
    }
}
