//! A proxy whose network is a table of servers in memory, for tests and fuzz targets.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

pub(crate) mod gateway;

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use landbridge_agent_mesh::{BalancedBackend, BalancedFrontend, BalancedServices, TrustDomain};
use landbridge_bpf_maps::{ConnectResult, PolicyEntry, PolicyVerdict};
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::Settings;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::connection::{Connection, Context};
use crate::dialer::Network;
use crate::lifecycle::{Mode, serve};
use crate::quota::{ClientKind, Quotas, Reservation, Share};
use crate::sockets::Origin;
use crate::sync::lock;
use crate::transport::Transport;
use crate::transport::memory::pipe;

pub(crate) const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1));
pub(crate) const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1)), 80);
/// Identities of the client, in cluster 1, and of all servers, in cluster 2.
pub(crate) const ADMIN: u32 = 0x1_0100;
pub(crate) const USER: u32 = 0x1_0101;
pub(crate) const SERVER_IDENTITY: u32 = 0x2_0100;
/// With a paused clock, this passes as soon as every task waits.
pub(crate) const LONG_TIME: Duration = Duration::from_hours(24);

pub(crate) type Server = Arc<dyn Fn(Transport) + Send + Sync>;

/// What happens to a connection to an address.
#[derive(Clone)]
pub(crate) enum Listener {
    Refuses,
    Silent,
    /// It accepts the connection, and never reads from it.
    Hangs,
    Accepts(Server),
}

pub(crate) struct Node {
    pub(crate) context: Arc<Context>,
    listeners: Listeners,
    quotas: Mutex<Quotas>,
}

#[derive(Clone, Default)]
struct Listeners(Arc<Mutex<HashMap<SocketAddr, Listener>>>);

/// The client's end of a connection through the proxy.
pub(crate) struct Client {
    pub(crate) transport: Transport,
    pub(crate) connection: Arc<Connection>,
}

/// What a pod's policy allows one peer on port 80.
pub(crate) struct Rule {
    pub(crate) peer: u32,
    /// The L7 rules, such as `{"http": [{"path": "/"}]}`. Without them, the port is open.
    pub(crate) layer7: Option<Value>,
    pub(crate) needs_mtls: bool,
}

/// A server for both HTTP versions. Its paths are listed in [`Web::respond`].
#[derive(Clone, Default)]
pub(crate) struct Web {
    pub(crate) open_requests: Arc<AtomicUsize>,
    /// With a limit, it speaks HTTP/2.
    pub(crate) http2_max_streams: Option<u32>,
}

struct OpenRequest(Arc<AtomicUsize>);

pub(crate) const fn backend(number: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 2, 0, number)), 80)
}

/// Returns a frontend with backends that each have a node of the same number.
pub(crate) fn frontend(numbers: &[u8]) -> BalancedFrontend {
    let backends = numbers.iter().map(|number| BalancedBackend {
        cluster: 2,
        address: backend(*number),
        weight: 1,
        identity: SERVER_IDENTITY,
        node: (*number).into(),
    });

    BalancedFrontend {
        service: 7,
        tries: 3,
        backends: backends.collect(),
        ..BalancedFrontend::default()
    }
}

/// Returns a server that sends back what it receives.
pub(crate) fn echo() -> Listener {
    Listener::Accepts(Arc::new(|transport| {
        tokio::spawn(async {
            let (mut reader, mut writer) = tokio::io::split(transport);
            tokio::io::copy(&mut reader, &mut writer).await?;
            writer.shutdown().await
        });
    }))
}

impl Rule {
    pub(crate) fn paths(peer: u32, pattern: &str) -> Self {
        Self::layer7(peer, json!({"http": [{"path": pattern}]}))
    }

    pub(crate) fn layer7(peer: u32, rules: Value) -> Self {
        Self {
            layer7: Some(rules),
            ..Self::open(peer)
        }
    }

    pub(crate) const fn open(peer: u32) -> Self {
        Self {
            peer,
            layer7: None,
            needs_mtls: false,
        }
    }

    pub(crate) fn with_mtls(self) -> Self {
        Self {
            needs_mtls: true,
            ..self
        }
    }
}

impl Network for Listeners {
    fn connect(&self, ends: Intercepted, _: Origin) -> BoxFuture<'_, io::Result<Transport>> {
        let listener = lock(&self.0).get(&ends.server).cloned();

        Box::pin(async move {
            let (near_end, far_end) = pipe();
            match listener.unwrap_or(Listener::Refuses) {
                Listener::Refuses => return Err(io::ErrorKind::ConnectionRefused.into()),
                Listener::Silent => return std::future::pending().await,
                Listener::Hangs => drop(tokio::spawn(async move {
                    let _open = far_end;
                    std::future::pending::<()>().await;
                })),
                Listener::Accepts(server) => server(far_end),
            }
            Ok(near_end)
        })
    }
}

impl Node {
    pub(crate) fn new() -> Self {
        let listeners = Listeners::default();
        let node = Self {
            context: Arc::new(Context::new(Box::new(listeners.clone()))),
            listeners,
            quotas: Mutex::default(),
        };

        node.set_settings(Settings::default());
        node
    }

    pub(crate) fn listen(&self, address: SocketAddr, listener: Listener) {
        lock(&self.listeners.0).insert(address, listener);
    }

    /// Gives one pod these rules, for both directions.
    pub(crate) fn set_rules(
        &self,
        pod: IpAddr,
        identity: u32,
        rules: &[Rule],
        domains: &[TrustDomain],
    ) {
        let mut lists = Vec::new();
        let mut entries = Vec::new();
        for rule in rules {
            let mut verdict = u8::from(rule.needs_mtls) * PolicyEntry::AUTHENTICATION;
            let mut positions = Vec::new();
            if let Some(layer7) = &rule.layer7 {
                verdict |= PolicyEntry::PROXY;
                positions.push(lists.len());
                lists.push(json!({"record": "shop/web", "rules": layer7}));
            } else {
                verdict |= PolicyVerdict::Allow as u8;
            }
            entries.push(json!([[rule.peer, [0, 80], 6, 0, 16], verdict, positions]));
        }

        let rule_set = json!({
            "lists": lists, "entries": entries, "ports": [[6, {"start": 80, "end": 80}]],
            "selectors": {}, "blocks": {}, "portPrefixes": 0, "unusedForms": 0,
        });
        let pod_rules =
            json!({"tag": 1, "identity": identity, "ingress": 7, "egress": 7, "isAudited": false});
        let domains: HashMap<u32, _> = (1..).zip(domains).collect();
        let all = json!({
            "pods": {pod.to_string(): pod_rules}, "ruleSets": {"7": rule_set},
            "identityBits": 16, "trustDomains": domains,
        });

        self.set_settings(Settings {
            rules: serde_json::from_value(all).unwrap(),
            ..Settings::default()
        });
    }

    pub(crate) fn set_settings(&self, settings: Settings) {
        let settings = Settings {
            are_in_maps: true,
            ..settings
        };
        self.context
            .set_rules(&Arc::new(self.context.rules().followed_by(settings)));
    }

    /// Balances [`SERVICE`] over a frontend's backends. `lost_nodes` have stopped answering probes.
    pub(crate) fn set_service(&self, frontend: BalancedFrontend, lost_nodes: &[u32]) {
        let services = BalancedServices {
            frontends: [(SERVICE, frontend)].into(),
            unreachable: lost_nodes.iter().copied().collect(),
            lost: lost_nodes.iter().copied().collect(),
            ..BalancedServices::default()
        };
        self.context.directory.update(None, Some(services));
    }

    /// Serves a connection as a worker does.
    pub(crate) fn accept(
        &self,
        ends: Intercepted,
        mode: Mode,
        transport: Transport,
    ) -> Arc<Connection> {
        let share = lock(&self.quotas)
            .share(&ends, ClientKind::Single, None, usize::MAX)
            .unwrap();
        let connection = Arc::new(Connection::new(
            Arc::clone(&self.context),
            ends,
            Vec::new(),
            share,
        ));

        tokio::spawn(serve(Arc::clone(&connection), mode, transport));
        connection
    }

    pub(crate) fn connect(&self, ends: Intercepted, mode: Mode) -> Client {
        let (transport, proxy_end) = pipe();
        Client {
            transport,
            connection: self.accept(ends, mode, proxy_end),
        }
    }

    /// Connects a client with this identity to the first backend, which is on this node.
    pub(crate) fn connect_ingress(&self, identity: u32) -> Client {
        self.connect(ingress(identity), Mode::Direct { server: None })
    }

    pub(crate) fn connect_balanced(&self) -> Client {
        let ends = Intercepted {
            server: SERVICE,
            is_ingress: false,
            ..ingress(0)
        };
        self.connect(ends, Mode::Balanced { tag: 1 })
    }

    /// Returns each client and backend that has had this result since the last call.
    pub(crate) fn take_results(&self, result: ConnectResult) -> Vec<(IpAddr, IpAddr)> {
        let mut found = Vec::new();
        for counts in self.context.directory.take_results() {
            let (key, results) = counts.parts();
            if results.connects.get(result) > 0 {
                found.push((key.client.into(), key.address.into()));
            }
        }
        found.sort_unstable();
        found
    }
}

/// Returns the ends of a connection from [`CLIENT`] at the first backend's node.
pub(crate) fn ingress(identity: u32) -> Intercepted {
    Intercepted {
        client: SocketAddr::new(CLIENT, 40_000),
        server: backend(1),
        is_tcp: true,
        is_ingress: true,
        peer: identity,
    }
}

/// Returns how many bytes the client of a connection uses, besides the 32 KiB of one connection.
pub(crate) fn used_memory(connection: &Connection) -> usize {
    let unused_share = Quotas::default()
        .share(&ingress(USER), ClientKind::Single, None, usize::MAX)
        .unwrap();
    free_memory(&unused_share) - free_memory(&connection.share)
}

/// Finds the largest possible reservation with a binary search.
fn free_memory(share: &Share) -> usize {
    let mut free_bytes = 0;
    for bit in (0..31).rev() {
        if share.reserve(free_bytes + (1 << bit)).is_ok() {
            free_bytes += 1 << bit;
        }
    }
    free_bytes
}

impl Client {
    /// Does what the gate does for a packet with a new identity.
    pub(crate) fn relabel_peer(&self, identity: u32) {
        self.connection.set_peer(identity);
    }

    /// Uses up the memory quota of this client, and returns the reservations.
    pub(crate) fn exhaust_memory(&self) -> Vec<Reservation> {
        (0..31)
            .rev()
            .filter_map(|bit| self.connection.share.reserve(1 << bit).ok())
            .collect()
    }

    /// Uses up the memory quota of this client, except for `free_bytes`.
    pub(crate) fn leave_memory(&self, free_bytes: usize) -> Reservation {
        let share = &self.connection.share;
        share.reserve(free_memory(share) - free_bytes).unwrap()
    }

    pub(crate) fn used_memory(&self) -> usize {
        used_memory(&self.connection)
    }

    pub(crate) async fn send(&mut self, bytes: &str) {
        self.transport.write_all(bytes.as_bytes()).await.unwrap();
    }

    /// Sends `METHOD TARGET`, with a header after each `|`.
    pub(crate) async fn send_request(&mut self, request: &str) {
        let (line, headers) = request.split_at(request.find('|').unwrap_or(request.len()));
        self.send(&format!("{line} HTTP/1.1|Host: web{headers}||").replace('|', "\r\n"))
            .await;
    }

    /// Returns what arrives next.
    pub(crate) async fn receive(&mut self) -> io::Result<String> {
        let mut buffer = vec![0; 64 << 10];
        let len = timeout(LONG_TIME, self.transport.read(&mut buffer)).await??;
        Ok(String::from_utf8_lossy(&buffer[..len]).into_owned())
    }

    pub(crate) async fn ask(&mut self, request: &str) -> String {
        self.send_request(request).await;
        self.receive().await.unwrap()
    }

    pub(crate) async fn status(&mut self, request: &str) -> u16 {
        self.ask(request).await[9..12].parse().unwrap()
    }

    pub(crate) async fn echoes(&mut self) -> bool {
        let is_sent = self.transport.write_all(b"\x01ping").await.is_ok();
        is_sent && self.receive().await.is_ok_and(|reply| reply == "\x01ping")
    }

    /// Reads to the end of the connection, and returns whether that is a reset.
    pub(crate) async fn is_reset(&mut self) -> bool {
        let mut rest = Vec::new();
        let read = timeout(LONG_TIME, self.transport.read_to_end(&mut rest)).await;
        matches!(read, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset)
    }

    /// Starts HTTP/2. With `keep_alive`, the client pings as gRPC can.
    pub(crate) async fn http2(&mut self, keep_alive: Option<Duration>) -> Http2Client {
        let transport = std::mem::replace(&mut self.transport, pipe().0);
        let (sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
            .timer(hyper_util::rt::TokioTimer::new())
            .keep_alive_interval(keep_alive)
            .initial_stream_window_size(64 << 10)
            .initial_connection_window_size(1 << 30)
            .handshake(TokioIo::new(transport))
            .await
            .unwrap();

        tokio::spawn(connection);
        Http2Client(sender)
    }
}

#[derive(Clone)]
pub(crate) struct Http2Client(SendRequest<Full<Bytes>>);

impl Http2Client {
    pub(crate) async fn get(&self, path: &str) -> Response<Incoming> {
        self.post(path, Bytes::new()).await
    }

    pub(crate) async fn post(&self, path: &str, body: Bytes) -> Response<Incoming> {
        self.try_post(path, body).await.unwrap()
    }

    pub(crate) async fn try_post(
        &self,
        path: &str,
        body: Bytes,
    ) -> hyper::Result<Response<Incoming>> {
        let request = Request::post(format!("http://web{path}")).body(Full::new(body));
        let sending = self.0.clone().send_request(request.unwrap());
        timeout(LONG_TIME, sending)
            .await
            .expect("the request hangs")
    }
}

impl Web {
    pub(crate) fn http2(max_streams: u32) -> Self {
        Self {
            http2_max_streams: Some(max_streams),
            ..Self::default()
        }
    }

    pub(crate) fn open_requests(&self) -> usize {
        self.open_requests.load(Relaxed)
    }

    pub(crate) fn listener(&self) -> Listener {
        let web = self.clone();
        Listener::Accepts(Arc::new(move |transport| web.serve(transport)))
    }

    pub(crate) fn serve(&self, transport: Transport) {
        let web = self.clone();
        let service = service_fn(move |request| web.clone().respond(request));
        let transport = TokioIo::new(transport);

        if let Some(max_streams) = self.http2_max_streams {
            let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            builder
                .max_concurrent_streams(max_streams)
                .initial_connection_window_size(1 << 30);
            tokio::spawn(builder.serve_connection(transport, service));
        } else {
            let builder = hyper::server::conn::http1::Builder::new();
            tokio::spawn(builder.serve_connection(transport, service).with_upgrades());
        }
    }

    /// - A path that ends with `/poll` gets no response, and its body is never read.
    /// - A path that ends with `/stream` gets a line a minute, without end.
    /// - `/download` gets data as fast as it is read, without end.
    /// - `/error` gets the status 500.
    /// - `/read` gets its response after its whole body was read.
    /// - After an upgrade, the server sends back what it receives.
    /// - Any other request gets its own target in the header `target`, and its forwarded headers.
    async fn respond(
        self,
        mut request: Request<Incoming>,
    ) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>, Infallible> {
        self.open_requests.fetch_add(1, Relaxed);
        let open_request = OpenRequest(self.open_requests);
        let path = request.uri().path().to_owned();
        let mut response = Response::builder().header("target", request.uri().to_string());
        for name in ["x-real-ip", "x-forwarded-for", "x-forwarded-proto"] {
            if let Some(value) = request.headers().get(name) {
                response = response.header(name, value);
            }
        }

        if path.ends_with("/poll") {
            std::future::pending::<()>().await;
        }

        if path.ends_with("/stream") || path == "/download" {
            let pause = if path == "/download" {
                Duration::ZERO
            } else {
                Duration::from_mins(1)
            };
            let frames = stream::unfold(open_request, move |open_request| async move {
                sleep(pause).await;
                Some((
                    Ok(Frame::data(Bytes::from_static(&[b'\n'; 8000]))),
                    open_request,
                ))
            });
            return Ok(response
                .body(StreamBody::new(frames).boxed_unsync())
                .unwrap());
        }

        if path == "/error" {
            response = response.status(500);
        }

        if path == "/read" {
            request.body_mut().collect().await.unwrap();
        }

        if let Some(protocol) = request.headers().get("upgrade") {
            response = response
                .status(101)
                .header("connection", "upgrade")
                .header("upgrade", protocol);
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async {
                let (mut reader, mut writer) =
                    tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                tokio::io::copy(&mut reader, &mut writer).await
            });
        }
        Ok(response.body(Empty::new().boxed_unsync()).unwrap())
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
