//! Merges the flows of several servers into one stream that is sorted by time.
//!
//! ```text
//! server ─► stream ─┐
//! server ─► stream ─┼─► TimeOrder: next flow of each ─► newest ones, if the client wants a number ─► client
//! server ─► stream ─┘
//! ```
//!
//! - At most one response per server is buffered, plus up to [`MAX_NEWEST`] flows if the client
//!   requests the last N flows. A client that stops reading applies backpressure to the servers.
//! - In follow mode, the merge waits for a quiet server until [`FOLLOW_PATIENCE`] after that
//!   server's last flow arrived, so the waits for several servers overlap. Failed servers are
//!   retried.
//! - Connected clusters cannot hide the flows of other servers, see [`peer_limits`].

mod peer_limits;
mod time_order;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, FuturesUnordered, Stream, StreamExt};
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use self::peer_limits::{Newest, PEER_TIMEOUT, PeerLimits};
use self::time_order::{Expected, Next, Server, TimeOrder};
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::hubble::observer::observer_client::ObserverClient;
use landbridge_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use landbridge_api::hubble::relay::{NodeState, NodeStatusEvent};

/// Maximum size of a flow response. Most of a response consists of the labels of the source and
/// destination pods.
const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// The timeout for opening a flow stream, which includes the server's search for its first flow.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the merge waits for a server's next flow, which may be older than the flows of other
/// servers, when the client is not in follow mode.
const PATIENCE: Duration = Duration::from_secs(10);
/// When streaming live flows, how long to wait for a server's next flow before sending the flows of
/// other servers, which may be newer.
const FOLLOW_PATIENCE: Duration = Duration::from_millis(500);
/// In follow mode, the minimum time to wait for the next flow of a server that is still replaying
/// past flows. HTTP/2 flow control may have paused that server.
const HISTORY_PATIENCE: Duration = Duration::from_millis(50);
/// How long the merge waits for a server's first response in follow mode.
const FIRST_PATIENCE: Duration = Duration::from_secs(2);
/// How often new servers are discovered and failed servers are retried.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of most recent flows that are selected across all servers. A client that requests
/// more gets the requested number from each server.
pub const MAX_NEWEST: u64 = 2000;

/// A server from which flows are read: a node's agent, or the relay of a cluster.
#[derive(Clone)]
pub struct FlowServer {
    /// The server name: `<cluster>/<node>` for an agent, or the cluster name for a relay.
    pub name: String,
    /// Whether the server is a relay for several nodes, whose states it reports itself.
    pub is_relay: bool,
    /// The gRPC channel to the server, or the reason why there is no channel.
    pub channel: Result<Channel, String>,
    /// Validates the responses of an untrusted server, and is `None` for a trusted server. An error
    /// from an untrusted server never ends the merged stream.
    pub check: Option<ResponseCheck>,
}

/// A function that sanitizes a response from an untrusted server, or returns why the response is
/// rejected.
pub type ResponseCheck = Arc<dyn Fn(&mut GetFlowsResponse) -> Result<(), String> + Send + Sync>;

/// A function that returns the current list of flow servers. In follow mode, the function is called
/// periodically to discover new servers.
pub type FlowServers = Arc<dyn Fn() -> Vec<FlowServer> + Send + Sync>;

/// Merges the flow responses of all servers into one stream. The number of flows in the request
/// applies to all servers together.
///
/// `metadata` is sent to all servers.
pub fn merged_flows(
    servers: FlowServers,
    request: GetFlowsRequest,
    metadata: MetadataMap,
) -> impl Stream<Item = Result<GetFlowsResponse, Status>> + Send {
    let merged = MergedFlows::new(servers, request, metadata);
    stream::unfold(merged, |mut merged| async {
        Some((merged.next().await?, merged))
    })
}

struct MergedFlows {
    servers: FlowServers,
    request: GetFlowsRequest,
    metadata: MetadataMap,
    started_at: SystemTime,
    known: BTreeMap<Server, ServerState>,
    /// The pending operations that open or read the servers' streams. A stream is not read again
    /// until its previous flow has left the sorting queue, `order`.
    events: FuturesUnordered<BoxFuture<'static, Event>>,
    order: TimeOrder<Head>,
    /// If the client requested the last N flows, the newest flows received so far. They are held
    /// back until the servers have sent all their past flows.
    newest: Option<Newest<GetFlowsResponse>>,
    peer_limits: PeerLimits,
    ready: VecDeque<Result<GetFlowsResponse, Status>>,
    /// The number of flows that may still be sent to the client.
    remaining: u64,
    retry_at: Instant,
    changes: StateChanges,
}

#[derive(Default)]
struct ServerState {
    /// Whether a stream to the server is open or being opened.
    is_open: bool,
    is_relay: bool,
    /// Whether the server's failure has been reported to the client.
    has_failed: bool,
    /// The time of the server's last flow, clamped so that it is never in the future.
    last: Option<SystemTime>,
    check: Option<ResponseCheck>,
}

/// A flow that is waiting for its turn in the time-ordered output, together with the server stream
/// that it was read from.
struct Head {
    flow: GetFlowsResponse,
    stream: Streaming<GetFlowsResponse>,
    /// The time by which the flow is sorted.
    sort_time: SystemTime,
    arrived_at: Instant,
}

/// Whether streams are opened at the start of the client's request, or later for new and failed
/// servers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Initial,
    Retry,
}

enum Event {
    Opened(Expected, Result<Streaming<GetFlowsResponse>, Status>),
    Received(
        Expected,
        Streaming<GetFlowsResponse>,
        Result<Option<GetFlowsResponse>, Status>,
    ),
}

/// Server state changes that have not been sent to the client yet.
#[derive(Default)]
struct StateChanges {
    /// The number of servers that have not answered the request yet. State changes are sent to the
    /// client when it reaches zero.
    opening: usize,
    connected: Vec<String>,
    /// The names of failed servers, grouped by state and reason.
    failed: BTreeMap<(NodeState, String), Vec<String>>,
}

impl MergedFlows {
    fn new(servers: FlowServers, request: GetFlowsRequest, metadata: MetadataMap) -> Self {
        let GetFlowsRequest { number, first, .. } = request;
        let started_at = SystemTime::now();
        let mut merged = Self {
            peer_limits: PeerLimits::new(&request, started_at),
            servers,
            request,
            metadata,
            started_at,
            known: BTreeMap::new(),
            events: FuturesUnordered::new(),
            order: TimeOrder::new(),
            newest: (!first && (1..=MAX_NEWEST).contains(&number)).then(|| Newest::new(number)),
            ready: VecDeque::new(),
            remaining: if first && number > 0 {
                number
            } else {
                u64::MAX
            },
            retry_at: Instant::now() + DISCOVERY_INTERVAL,
            changes: StateChanges::default(),
        };
        merged.open_missing(Attempt::Initial);
        merged
    }

    /// Returns the next merged response, or `None` at the end of the stream.
    ///
    /// Until a response is ready, this reads from the servers and releases their flows in time order.
    /// In follow mode, it also reconnects to failed servers periodically.
    async fn next(&mut self) -> Option<Result<GetFlowsResponse, Status>> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Some(response);
            }
            if self.remaining == 0 {
                return None;
            }

            if Instant::now() >= self.retry_at {
                self.retry_at = Instant::now() + DISCOVERY_INTERVAL;
                if self.request.follow {
                    self.open_missing(Attempt::Retry);
                }
            }

            let wait_until = match self.order.next(Instant::now()) {
                Next::Item(server, head) => {
                    self.advance(server, head);
                    continue;
                }
                Next::Wait(until) => until.min(self.retry_at),
                // The servers have no more flows for now, so send the buffered flows to a client
                // that requested the last N flows.
                Next::Idle if self.newest.is_some() => {
                    self.send_newest();
                    continue;
                }
                Next::Idle if !self.request.follow && self.events.is_empty() => return None,
                Next::Idle => self.retry_at,
            };

            tokio::select! {
                biased;
                Some(event) = self.events.next() => self.handle(event, Instant::now()),
                () = sleep_until(wait_until) => {}
            }
        }
    }

    /// Opens a flow stream to every server that has none. The initial attempt sends the client's
    /// request unchanged. A retry resumes after the last flow that the server has sent.
    fn open_missing(&mut self, attempt: Attempt) {
        // Forget the servers that are no longer listed, once their streams have closed.
        let servers = (self.servers)();
        self.known.retain(|name, state| {
            state.is_open || servers.iter().any(|server| *server.name == **name)
        });

        for server in servers {
            let name: Server = server.name.into();
            let state = self.known.entry(Arc::clone(&name)).or_default();
            if state.is_open {
                continue;
            }
            state.is_open = true;
            state.is_relay = server.is_relay;
            state.check = server.check;

            let last_flow_time = state.last;
            let mut request = Request::new(match attempt {
                Attempt::Initial => self.request.clone(),
                Attempt::Retry => self.resume_request(last_flow_time),
            });
            *request.metadata_mut() = self.metadata.clone();

            // Hold back the flows of other servers for a while, because this server may have older flows.
            let patience = match attempt {
                Attempt::Initial if self.request.follow => FIRST_PATIENCE,
                Attempt::Initial => PATIENCE,
                // This is a retry and the server may still be down, so do not delay the flows of
                // other servers for it.
                Attempt::Retry => Duration::ZERO,
            };
            let expected = self.order.expect(name, Instant::now() + patience);

            let channel = server.channel;
            self.changes.opening += 1;
            self.events.push(Box::pin(async {
                Event::Opened(expected, open(channel, request).await)
            }));
        }
    }

    /// Builds the request for a server's flows after `last_flow_time`. If the server has not sent a
    /// flow yet, the request starts at the client's `since`, or else at the start of the merge.
    fn resume_request(&self, last_flow_time: Option<SystemTime>) -> GetFlowsRequest {
        let resume_time = last_flow_time.and_then(|time| time.checked_add(Duration::from_nanos(1)));

        let mut request = self.request.clone();
        request.number = 0;
        request.since = resume_time
            .map(Into::into)
            .or(request.since)
            .or(Some(self.started_at.into()));
        request
    }

    /// Passes the oldest buffered flow on to the client, and reads the next response from its server.
    fn advance(&mut self, server: Server, head: Head) {
        let Head {
            flow,
            mut stream,
            sort_time,
            arrived_at,
        } = head;
        self.accept(flow, sort_time, self.is_peer(&server));

        let until = match (self.request.follow, sort_time > self.started_at) {
            (false, _) => Instant::now() + PATIENCE,
            (true, false) => (arrived_at + FOLLOW_PATIENCE).max(Instant::now() + HISTORY_PATIENCE),
            (true, true) => arrived_at + FOLLOW_PATIENCE,
        };

        let expected = self.order.expect(server, until);
        match stream.message().now_or_never() {
            // The server's next response was already buffered, so its real arrival time is unknown.
            // Reuse the arrival time of the server's previous flow.
            Some(received) => self.handle(Event::Received(expected, stream, received), arrived_at),
            None => self.read(expected, stream),
        }

        // Handle a pending event from any server, so that one server that always has a flow ready
        // cannot starve the other servers.
        if let Some(Some(event)) = self.events.next().now_or_never() {
            self.handle(event, Instant::now());
        }
    }

    fn read(&mut self, expected: Expected, mut stream: Streaming<GetFlowsResponse>) {
        let has_timeout = !self.request.follow && self.is_peer(&expected.server);
        self.events.push(Box::pin(async move {
            let received = if has_timeout {
                timeout(PEER_TIMEOUT, stream.message())
                    .await
                    .unwrap_or_else(|_| Err(unfinished()))
            } else {
                stream.message().await
            };
            Event::Received(expected, stream, received)
        }));
    }

    fn is_peer(&self, server: &Server) -> bool {
        self.known
            .get(server)
            .is_some_and(|state| state.check.is_some())
    }

    fn handle(&mut self, event: Event, arrived_at: Instant) {
        match event {
            Event::Opened(expected, opened) => {
                self.changes.opening -= 1;
                match opened {
                    Ok(stream) => {
                        self.connected(&expected.server);
                        self.read(expected, stream);
                    }
                    Err(status) => self.failed(expected, &status),
                }
            }
            Event::Received(expected, stream, Ok(Some(response))) => {
                self.received(expected, stream, response, arrived_at);
            }
            Event::Received(expected, _, Ok(None)) if self.request.follow => {
                self.failed(expected, &Status::unavailable("it has stopped"));
            }
            Event::Received(expected, _, Ok(None)) => self.order.ended(expected),
            Event::Received(expected, _, Err(status)) => self.failed(expected, &status),
        }

        if self.changes.opening == 0 {
            self.ready.extend(self.changes.take().map(Ok));
        }
    }

    /// Handles a response from a server: a flow is buffered for sorting, and any other response is
    /// forwarded immediately.
    ///
    /// A peer (the untrusted relay of a connected cluster) is treated as failed if its response is
    /// invalid or arrives after the deadline.
    fn received(
        &mut self,
        expected: Expected,
        stream: Streaming<GetFlowsResponse>,
        mut response: GetFlowsResponse,
        arrived_at: Instant,
    ) {
        let state = self.known.entry(Arc::clone(&expected.server)).or_default();
        if let Some(check) = &state.check
            && let Err(reason) = check(&mut response)
        {
            return self.failed(expected, &Status::data_loss(reason));
        }

        let is_peer = state.check.is_some();
        let now = SystemTime::now();
        if is_peer && self.peer_limits.is_overdue(now) {
            return self.failed(expected, &unfinished());
        }

        if let Some(ResponseTypes::Flow(_)) = response.response_types {
            let time = time(&response);
            state.last = Some(time.min(now));

            // A connected cluster could backdate its flows so that they sort ahead of local flows
            // and crowd them out. Limit how early its flows may sort.
            let sort_time = if is_peer {
                self.peer_limits.place(time, now)
            } else {
                time
            };
            self.order.arrived(
                expected,
                sort_time,
                Head {
                    flow: response,
                    stream,
                    sort_time,
                    arrived_at,
                },
            );
        } else {
            // Responses other than flows describe the server, and are forwarded without sorting.
            self.read(expected, stream);
            self.ready.push_back(Ok(response));
        }
    }

    /// Sends a flow to the client. If the client requested the last N flows and those are not known
    /// yet, buffers the flow instead.
    fn accept(&mut self, flow: GetFlowsResponse, sort_time: SystemTime, is_from_peer: bool) {
        if self.request.follow && sort_time > self.started_at {
            self.send_newest();
        }
        if let Some(newest) = &mut self.newest {
            return newest.push(flow, is_from_peer);
        }
        self.remaining -= 1;
        self.ready.push_back(Ok(flow));
    }

    fn send_newest(&mut self) {
        self.ready.extend(
            self.newest
                .take()
                .into_iter()
                .flat_map(Newest::into_flows)
                .map(Ok),
        );
    }

    fn connected(&mut self, server: &Server) {
        let state = self.known.entry(Arc::clone(server)).or_default();
        state.has_failed = false;
        if !state.is_relay {
            self.changes.connected.push(server.to_string());
        }
    }

    /// Marks a server's stream as closed, and queues a status event for the client unless the failure
    /// has already been reported.
    fn failed(&mut self, expected: Expected, status: &Status) {
        let server = Arc::clone(&expected.server);
        self.order.ended(expected);
        let state = self.known.entry(Arc::clone(&server)).or_default();
        state.is_open = false;

        if status.code() == Code::InvalidArgument && state.check.is_none() {
            // All servers get the same request, so an invalid request ends the whole stream.
            self.ready
                .push_back(Err(Status::invalid_argument(status.message())));
            self.remaining = 0;
            self.changes = StateChanges {
                opening: self.changes.opening,
                ..StateChanges::default()
            };
        } else if !std::mem::replace(&mut state.has_failed, true) {
            let is_unavailable =
                matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
            let state = if is_unavailable {
                NodeState::NodeUnavailable
            } else {
                NodeState::NodeError
            };
            self.changes
                .failed
                .entry((state, reason(status)))
                .or_default()
                .push(server.to_string());
        }
    }
}

impl StateChanges {
    fn take(&mut self) -> impl Iterator<Item = GetFlowsResponse> + use<> {
        let connected = std::mem::take(&mut self.connected);
        let connected =
            (!connected.is_empty()).then(|| ((NodeState::NodeConnected, String::new()), connected));
        let changes = connected
            .into_iter()
            .chain(std::mem::take(&mut self.failed));
        changes.map(|((state, message), node_names)| {
            let event = NodeStatusEvent {
                state_change: state.into(),
                node_names,
                message,
            };
            GetFlowsResponse {
                response_types: Some(ResponseTypes::NodeStatus(event.encode_to_vec())),
                time: Some(SystemTime::now().into()),
                ..GetFlowsResponse::default()
            }
        })
    }
}

async fn open(
    channel: Result<Channel, String>,
    request: Request<GetFlowsRequest>,
) -> Result<Streaming<GetFlowsResponse>, Status> {
    let client = ObserverClient::new(channel.map_err(Status::unavailable)?);
    let mut client = client.max_decoding_message_size(MAX_RESPONSE_BYTES);
    let opened = timeout(OPEN_TIMEOUT, client.get_flows(request)).await;
    let opened = opened
        .map_err(|_| Status::deadline_exceeded(format!("no response within {OPEN_TIMEOUT:?}")))?;
    opened.map(tonic::Response::into_inner)
}

fn unfinished() -> Status {
    Status::deadline_exceeded(format!("it has not sent all flows within {PEER_TIMEOUT:?}"))
}

/// Returns the time of a flow. A flow without a valid time gets the Unix epoch, so it sorts first.
fn time(response: &GetFlowsResponse) -> SystemTime {
    let time = response
        .time
        .and_then(|time| SystemTime::try_from(time).ok());
    time.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Returns the message of an error and its cause, such as "connection refused".
pub fn reason(status: &Status) -> String {
    let first = std::error::Error::source(status);
    let cause = std::iter::successors(first, |error| error.source()).last();
    match cause.map(ToString::to_string) {
        Some(cause) if !status.message().contains(&cause) => {
            format!("{}: {cause}", status.message())
        }
        _ => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests;
