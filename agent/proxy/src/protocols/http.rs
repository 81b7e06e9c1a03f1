//! HTTP/1 and HTTP/2, including gRPC and protocol upgrades.
//!
//! ```text
//! client ─► hyper ─┬─► direct ─────────────► authorize ─► the connection's own server
//!                  └─► routed ─► balanced ─► authorize ─► a backend for each attempt
//! ```
//!
//! - A direct request is sent at most once. Only routes and balanced services have retries.
//! - Bodies are streamed. Only Gateways change the HTTP version, and only Gateways and routes add
//!   headers.
//! - A request ends when its client leaves, or when the policies no longer allow it.

mod balanced;
mod client_stream;
mod direct;
mod exchange;
mod filters;
mod forwarded;
mod logged;
mod refusal;
mod routed;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::{http1, http2};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::client_stream::{ClientSignals, ClientStream};
use self::direct::Upstream;
use self::exchange::{Reply, RequestKind};
use self::forwarded::OriginalClient;
use super::{FIRST_REQUEST_TIMEOUT, Side, tunnel};
use crate::balancer::{Attempt, OpenRequest, Service};
use crate::body::{BoxError, RequestBody, metered};
use crate::connection::{Connection, Grant};
use crate::http_client::{
    Http2Limits, Http2Status, MAX_HEAD_BYTES, MAX_HEADERS, SEND_BUFFER_BYTES, ServerStream,
};
use crate::quota::{MeteredExecutor, guarded};
use crate::routes::GatewayPort;
use crate::sync::{lock, when_woken};
use crate::transport::{PeerState, SharedTransport, Stream as _, Transport, quiet_for};

/// The limits of a client's HTTP/2 connection. Envoy allows equally many streams.
const HTTP2_LIMITS: Http2Limits = Http2Limits {
    stream_window_bytes: 256 << 10,
    max_streams: 1024,
};
/// How long an HTTP/1 connection may stay open after L7 load balancing is turned off for its
/// service, or its Gateway is drained. If a response is sent during this time, the connection is closed after it.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new connection to a drained Gateway stays usable. Clients keep arriving until routers
/// and resolvers have noticed the drain, or if no other cluster is left.
const MIN_DRAINED_LIFETIME: Duration = Duration::from_secs(5);
/// How often the proxy checks whether the client of an open HTTP/1 request is still there.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of periodic checks without any traffic after which a client that has sent a FIN
/// counts as gone. The FIN alone is not enough, because some clients half-close the connection and
/// still wait for the response.
const QUIET_CHECKS: u32 = 3;
/// The first bytes of the common request methods, and of the HTTP/2 preface.
const REQUEST_BEGINNINGS: [&[u8]; 9] = [
    b"GET ", b"POST", b"PUT ", b"DELE", b"HEAD", b"PATC", b"OPTI", b"TRAC", b"PRI ",
];

/// Where the requests of a connection go.
pub(crate) enum Destination {
    /// Requests go to the client's original destination, over this already established connection.
    Server(Transport),
    /// Requests are balanced across the backends of a service. `tag` distinguishes the client pod
    /// from earlier pods with the same IP.
    Service {
        service: Service,
        tag: u32,
    },
    Gateway(GatewayPort),
}

/// The state shared by all HTTP requests of one client connection. Each open request holds a
/// reference to it.
struct Session {
    connection: Arc<Connection>,
    forwarding: Forwarding,
    client: SharedTransport,
    signals: Arc<ClientSignals>,
    request_started: Notify,
    /// Whether a request has arrived since the last check for idleness.
    has_new_requests: AtomicBool,
    /// The tunnel to run after the last HTTP response, if the server has accepted a protocol
    /// upgrade.
    tunnel: Mutex<Option<PendingTunnel>>,
    /// The HTTP/2 server connections that have carried this client's requests, keyed by pointer
    /// address. They are checked for liveness when the client sends a PING frame.
    http2_servers: Mutex<HashMap<usize, Weak<Http2Status>>>,
}

/// Implements hyper's `Service` trait to handle the requests of one client connection.
struct Responder<'a>(&'a Arc<Session>);

enum Forwarding {
    Direct(Upstream),
    Service { service: Service, tag: u32 },
    Gateway(GatewayPort),
}

/// A client's request, apart from its body.
struct ClientRequest {
    parts: Parts,
    kind: RequestKind,
    /// Whether the request has both `Content-Length` and `Transfer-Encoding`.
    has_two_lengths: bool,
    /// The address whose limit of open requests applies. Behind trusted proxies, this is the original
    /// client's address.
    client: IpAddr,
}

struct PendingTunnel {
    client: OnUpgrade,
    server: OnUpgrade,
    /// The policy decision that allowed the HTTP upgrade, kept so that a policy change can revoke
    /// it. It is `None` for connections to a Gateway, where the datapath enforces policies instead
    /// of the proxy.
    grant: Option<Arc<Grant>>,
    /// Held so that the load balancer keeps tracking the backend, and closes the upgraded
    /// connection if the backend's node is lost.
    _attempt: Option<Attempt>,
    /// Held so that the upgraded connection still counts towards a Gateway's limit on open requests
    /// per client.
    open_request: Option<OpenRequest>,
}

/// Whether the first bytes of a connection, however few, could start a request.
pub(crate) fn may_begin_request(first: &[u8]) -> bool {
    let fits = |beginning: &&[u8]| {
        beginning
            .iter()
            .zip(first)
            .all(|(expected, byte)| expected == byte)
    };
    REQUEST_BEGINNINGS.iter().any(fits)
}

/// Serves the HTTP/1 or HTTP/2 requests of a client connection. If a request upgrades the
/// protocol, for example to WebSocket, it then runs the resulting tunnel.
pub(crate) async fn serve(
    connection: Arc<Connection>,
    client: Side,
    destination: Destination,
) -> io::Result<()> {
    let is_http2 = client.unread.starts_with(b"PRI ");

    let forwarding = match destination {
        Destination::Server(server) => Forwarding::Direct(Upstream::new(server, HTTP2_LIMITS)),
        Destination::Service { service, tag } => Forwarding::Service { service, tag },
        Destination::Gateway(port) => Forwarding::Gateway(port),
    };
    let transport = guarded(client.transport);
    let session = Arc::new(Session::new(connection, forwarding, transport));
    let stream = ClientStream::new(
        session.client.clone(),
        client.unread.freeze(),
        is_http2,
        Arc::clone(&session.signals),
        session.connection.share.empty_reservation(),
    );

    if is_http2 {
        return Box::pin(session.serve_http2(stream)).await;
    }
    Box::pin(session.serve_http1(stream)).await?;

    let Some(tunnel) = lock(&session.tunnel).take() else {
        return Ok(());
    };
    let port = match &session.forwarding {
        Forwarding::Gateway(port) => Some(Box::new(port.clone())),
        Forwarding::Direct(_) | Forwarding::Service { .. } => None,
    };
    drop(session);

    let tunnel = Box::pin(tunnel.run());
    match port {
        Some(port) => tokio::select! {
            biased;
            ended = tunnel => ended,
            error = port.stalled(|| true) => Err(error),
        },
        None => tunnel.await,
    }
}

impl Session {
    fn new(connection: Arc<Connection>, forwarding: Forwarding, client: Transport) -> Self {
        Self {
            connection,
            forwarding,
            client: SharedTransport::new(client),
            signals: Arc::new(ClientSignals::new()),
            request_started: Notify::new(),
            has_new_requests: AtomicBool::new(false),
            tunnel: Mutex::default(),
            http2_servers: Mutex::default(),
        }
    }

    /// Serves an HTTP/1 client connection. A draining proxy closes the connection only after the
    /// next response, because closing it while idle could race with a new request.
    async fn serve_http1(self: &Arc<Self>, stream: ClientStream) -> io::Result<()> {
        let served = http1::Builder::new()
            // Disable vectored writes, because copying a small message is cheaper than `writev`.
            .writev(false)
            // Keep serving after the client's FIN. `client_left` detects whether the client is
            // really gone.
            .half_close(true)
            .preserve_header_case(true)
            .auto_date_header(false)
            .max_headers(MAX_HEADERS)
            .max_buf_size(MAX_HEAD_BYTES as usize)
            .serve_connection(TokioIo::new(stream), Responder(self))
            .with_upgrades();

        let should_reconnect = async {
            tokio::select! {
                () = self.service_removed() => {}
                () = self.gateway_drained() => {}
            }
            sleep(LAST_REQUEST_TIMEOUT).await;
        };
        let shut_down = http1::UpgradeableConnection::graceful_shutdown;

        tokio::select! {
            biased;
            ended = self.drive(served, should_reconnect, shut_down) => ended,
            error = self.stalled() => Err(error),
            () = self.client_left() => Err(io::Error::other("the client disconnected before the response")),
        }
    }

    /// Serves an HTTP/2 client connection, and shuts it down gracefully when the proxy drains or
    /// the service loses L7 load balancing.
    async fn serve_http2(self: &Arc<Self>, stream: ClientStream) -> io::Result<()> {
        // Wait for the server's SETTINGS first, so that the client does not see a working
        // connection to an unresponsive server.
        if let Forwarding::Direct(upstream) = &self.forwarding {
            tokio::select! {
                biased;
                started = Box::pin(upstream.wait_for_http2(&self.connection)) => started?,
                () = self.client_closed() => {
                    return Err(io::Error::other("the client disconnected before the server's SETTINGS"));
                }
            }
        }

        let served = http2::Builder::new(MeteredExecutor)
            .max_concurrent_streams(HTTP2_LIMITS.max_streams)
            .initial_stream_window_size(HTTP2_LIMITS.stream_window_bytes)
            .initial_connection_window_size(HTTP2_LIMITS.connection_window_bytes())
            .max_header_list_size(MAX_HEAD_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), Responder(self));

        let should_reconnect = async {
            tokio::select! {
                () = self.connection.draining.cancelled() => {}
                () = self.service_removed() => {}
                () = self.gateway_drained() => {}
            }
        };
        let shut_down = http2::Connection::graceful_shutdown;

        tokio::select! {
            biased;
            ended = self.drive(served, should_reconnect, shut_down) => ended,
            error = self.stalled() => Err(error),
            never = self.relay_pings() => never,
        }
    }

    /// Runs hyper's connection future `served` to completion. Starts a graceful shutdown with
    /// `shut_down` when the server closes, `should_reconnect` completes, or the connection is idle.
    async fn drive<F: Future<Output = hyper::Result<()>>>(
        self: &Arc<Self>,
        served: F,
        should_reconnect: impl Future<Output = ()>,
        shut_down: fn(Pin<&mut F>),
    ) -> io::Result<()> {
        let mut served = pin!(served);

        // Wait for a reason to close the client connection. The result is true only if the reason
        // is the idle timeout.
        let should_close = when_woken(async {
            tokio::select! {
                biased;
                () = self.server_closed() => false,
                () = should_reconnect => false,
                () = self.idle() => true,
            }
        });
        let is_idle = tokio::select! {
            biased;
            ended = &mut served => return ended.map_err(io::Error::other),
            is_idle = should_close => is_idle,
        };
        shut_down(served.as_mut());

        if !is_idle {
            return served.await.map_err(io::Error::other);
        }

        // Limit the shutdown time of an idle connection, so that incomplete request headers
        // cannot keep it open.
        let Forwarding::Gateway(port) = &self.forwarding else {
            let ended = timeout(FIRST_REQUEST_TIMEOUT, served).await?;
            return ended.map_err(io::Error::other);
        };

        // A Gateway's timeout may be short, so let a request finish that has crossed the shutdown.
        let grace_period = port.idle_timeout().min(FIRST_REQUEST_TIMEOUT);
        loop {
            match timeout(grace_period, &mut served).await {
                Ok(ended) => return ended.map_err(io::Error::other),
                Err(_) if self.has_open_requests() => {}
                Err(elapsed) => return Err(elapsed.into()),
            }
        }
    }

    /// Handles one HTTP request. The returned future is boxed, because hyper and Tokio move it
    /// several times for each HTTP/2 stream.
    fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response<Reply>, BoxError>> {
        self.has_new_requests.store(true, Relaxed);
        let kind = RequestKind::of(&request);
        if kind.is_http1() {
            self.request_started.notify_one();
        }

        // `ClientStream` counts the buffers of HTTP/1, which belong to the connection.
        let request = request.map(|body| {
            if kind.is_http1() {
                Either::Left(body)
            } else {
                metered(
                    body,
                    &self.connection.share,
                    HTTP2_LIMITS.stream_window_bytes,
                )
            }
        });
        let request = RequestBody::wrap(
            request,
            kind.expects_continue,
            &self.signals.is_between_requests,
        );
        let (parts, body) = request.into_parts();
        let client = match &self.forwarding {
            Forwarding::Gateway(port) => OriginalClient::of(&parts.headers, port).address,
            Forwarding::Direct(_) | Forwarding::Service { .. } => self.connection.client.ip(),
        };
        let request = ClientRequest {
            client,
            parts,
            kind,
            has_two_lengths: self.signals.has_two_lengths.swap(false, Relaxed),
        };

        match &self.forwarding {
            Forwarding::Direct(_) => Box::pin(self.forward_directly(request, body)),
            Forwarding::Gateway(port) if port.record.frontend.has_access_log => {
                let entry = self.open_log_entry(port, &request);
                Box::pin(self.route_and_log(request, body, entry))
            }
            Forwarding::Service { .. } | Forwarding::Gateway(_) => {
                Box::pin(self.route(request, body))
            }
        }
    }

    fn has_open_requests(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }

    /// Whether an HTTP/1 client should use a new connection for its next request.
    fn wants_reconnect(&self) -> bool {
        let is_leaving = match &self.forwarding {
            Forwarding::Service { service, .. } => service.caller.is_removed(),
            Forwarding::Gateway(port) => {
                let routes = self.connection.context.directory.routes();
                routes.is_drained(&port.gateway.name)
            }
            Forwarding::Direct(_) => false,
        };
        is_leaving || self.connection.draining.is_cancelled()
    }

    async fn gateway_drained(&self) {
        let Forwarding::Gateway(port) = &self.forwarding else {
            return std::future::pending().await;
        };

        sleep(MIN_DRAINED_LIFETIME).await;
        let directory = &self.connection.context.directory;
        directory.gateway_drained(&port.gateway).await;
    }

    async fn service_removed(&self) {
        match &self.forwarding {
            Forwarding::Service { service, .. } => service.caller.service_removed().await,
            Forwarding::Direct(_) | Forwarding::Gateway(_) => std::future::pending().await,
        }
    }

    async fn server_closed(&self) {
        match &self.forwarding {
            Forwarding::Direct(upstream) => upstream.closed().await,
            Forwarding::Service { .. } | Forwarding::Gateway(_) => std::future::pending().await,
        }
    }

    /// Completes when the proxy should close an unused connection.
    ///
    /// A connection between pods times out only until its first request reaches a server. After
    /// that, the client and the server decide when to close it, as they do without the proxy.
    async fn idle(self: &Arc<Self>) {
        if let Forwarding::Gateway(port) = &self.forwarding {
            let is_active =
                || self.has_new_requests.swap(false, Relaxed) || self.has_open_requests();
            return quiet_for(port.idle_timeout(), is_active).await;
        }

        loop {
            sleep(FIRST_REQUEST_TIMEOUT).await;
            let had_requests = self.has_new_requests.swap(false, Relaxed);

            let is_in_use_for_good = match &self.forwarding {
                Forwarding::Direct(upstream) => upstream.has_started(),
                Forwarding::Service { .. } | Forwarding::Gateway(_) => had_requests,
            };
            if is_in_use_for_good {
                return std::future::pending().await;
            }
            if !had_requests && !self.has_open_requests() {
                return;
            }
        }
    }

    async fn stalled(self: &Arc<Self>) -> io::Error {
        match &self.forwarding {
            Forwarding::Gateway(port) => port.stalled(|| self.has_open_requests()).await,
            Forwarding::Direct(_) | Forwarding::Service { .. } => std::future::pending().await,
        }
    }

    /// Completes when the client of an open HTTP/1 request has left.
    ///
    /// hyper would notice that only while it has no unread input, so the proxy asks the socket.
    async fn client_left(self: &Arc<Self>) {
        let mut quiet_checks = 0;

        loop {
            if !self.has_open_requests() {
                self.request_started.notified().await;
            }
            sleep(CLIENT_CHECK_INTERVAL).await;

            let is_active = self.client.take_activity() || !self.has_open_requests();
            match self.client.peer_state() {
                PeerState::Reset => return,
                PeerState::Closed if !is_active => quiet_checks += 1,
                PeerState::Closed | PeerState::Open => quiet_checks = 0,
            }
            if quiet_checks >= QUIET_CHECKS {
                return;
            }
        }
    }

    /// Completes when the client has closed or reset its connection, even if the socket still holds
    /// data that the proxy has not read.
    async fn client_closed(&self) {
        loop {
            sleep(CLIENT_CHECK_INTERVAL).await;
            if self.client.peer_state() != PeerState::Open {
                return;
            }
        }
    }

    /// Whenever the client sends a PING frame, triggers a liveness check of the HTTP/2 servers that
    /// have received its requests. Never returns.
    async fn relay_pings(&self) -> io::Result<()> {
        loop {
            self.signals.ping.notified().await;

            for server in lock(&self.http2_servers).values().filter_map(Weak::upgrade) {
                server.note_client_ping();
            }
        }
    }

    fn note_http2_server(&self, server: &Arc<Http2Status>) {
        let key = Arc::as_ptr(server).addr();
        let mut servers = lock(&self.http2_servers);

        if !servers.contains_key(&key) {
            servers.retain(|_, known| known.strong_count() > 0);
            servers.insert(key, Arc::downgrade(server));
        }
    }
}

impl hyper::service::Service<Request<Incoming>> for Responder<'_> {
    type Response = Response<Reply>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Reply>, BoxError>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        Arc::clone(self.0).respond(request)
    }
}

impl PendingTunnel {
    /// Takes the client and server connections back from hyper after an upgrade, and copies bytes
    /// between them.
    async fn run(self) -> io::Result<()> {
        let not_ours = |_| io::Error::other("bug: an upgraded connection has an unexpected type");

        let client = self.client.await.map_err(io::Error::other)?;
        let client = client
            .downcast::<TokioIo<ClientStream>>()
            .map_err(not_ours)?;
        let client = client.io.into_inner().into_side(&client.read_buf);

        let server = self.server.await.map_err(io::Error::other)?;
        let server = server
            .downcast::<TokioIo<ServerStream>>()
            .map_err(not_ours)?;
        let server = Side {
            transport: server.io.into_inner().into_inner(),
            unread: server.read_buf.into(),
        };

        match &self.grant {
            Some(grant) => tunnel::run_while_granted(grant, client, server).await,
            None => tunnel::run(client, server).await,
        }
    }
}
