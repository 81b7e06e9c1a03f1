//! The memory quotas of clients and namespaces, measured by what a sender gets accepted.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use hyper::{Request, Response};
use landbridge_bpf_maps::ConnectResult;
use landbridge_kvstore_schema::ObjectName;
use landbridge_proxy_contract::Intercepted;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::connection::Connection;
use crate::fixture::gateway;
use crate::fixture::{
    LONG_TIME, Listener, Node, Rule, SERVER_IDENTITY, SERVICE, USER, Web, backend, frontend,
    ingress,
};
use crate::lifecycle::{Mode, serve};
use crate::quota::{ClientKind, Quotas, Reservation, Share, charged_to};
use crate::transport::memory::pipe;
use crate::transport::{PeerState, Transport};

/// With a paused clock, this time passes only when no task can make progress.
const STANDSTILL: Duration = Duration::from_millis(10);
/// The stream window of clients and servers. It is small, so that unread data stays in the proxy.
const RECEIVER_WINDOW_BYTES: u32 = 1 << 10;
/// The part of its quota that a namespace has left after [`Scene::crowd_namespace`].
const NAMESPACE_REST_BYTES: usize = 32 << 20;
static CHUNK: [u8; 16 << 10] = [0; 16 << 10];

#[derive(Clone, Copy, Debug)]
enum Path {
    Direct,
    Balanced,
}

#[derive(Clone, Copy, Debug)]
enum Transfer {
    Upload,
    Download,
}

/// A node with an HTTP/2 server that responds at once and never reads a request body.
struct Scene {
    node: Node,
    path: Path,
    quotas: Quotas,
    occupied: Vec<Reservation>,
    server_ends: mpsc::UnboundedReceiver<StreamEnd>,
    open_ends: Vec<StreamEnd>,
}

struct StreamEnd {
    sender: SendStream<Bytes>,
    _unread: RecvStream,
}

async fn serve_without_reading(
    transport: Transport,
    ends: mpsc::UnboundedSender<StreamEnd>,
) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new()
        .max_concurrent_streams(1024)
        .initial_window_size(RECEIVER_WINDOW_BYTES)
        .initial_connection_window_size(1 << 30)
        .handshake::<_, Bytes>(transport)
        .await?;

    while let Some(accepted) = connection.accept().await {
        let (request, mut responder) = accepted?;
        let _ = ends.send(StreamEnd {
            sender: responder.send_response(Response::new(()), false)?,
            _unread: request.into_body(),
        });
    }
    Ok(())
}

/// Sends until flow control stops the stream. Returns the number of bytes, or `None` after a reset.
async fn send_until_blocked(sender: &mut SendStream<Bytes>) -> Option<usize> {
    let mut sent_bytes = 0;

    loop {
        sender.reserve_capacity(CHUNK.len());
        while sender.capacity() == 0 {
            let capacity = poll_fn(|context| sender.poll_capacity(context));
            let Ok(capacity) = timeout(STANDSTILL, capacity).await else {
                return Some(sent_bytes);
            };
            capacity?.ok()?;
        }

        let len = sender.capacity().min(CHUNK.len());
        sender
            .send_data(Bytes::from_static(&CHUNK[..len]), false)
            .ok()?;
        sent_bytes += len;
        assert!(sent_bytes < 4 << 20, "the stream has no backpressure");
    }
}

impl Scene {
    fn new(path: Path) -> Self {
        let (ends, server_ends) = mpsc::unbounded_channel();
        let server = Listener::Accepts(Arc::new(move |transport| {
            tokio::spawn(serve_without_reading(transport, ends.clone()));
        }));

        let node = Node::new();
        node.listen(backend(1), server);
        node.set_service(frontend(&[1]), &[]);
        node.set_rules(
            backend(1).ip(),
            SERVER_IDENTITY,
            &[Rule::paths(USER, "/.*")],
            &[],
        );

        Self {
            node,
            path,
            quotas: Quotas::default(),
            occupied: Vec::new(),
            server_ends,
            open_ends: Vec::new(),
        }
    }

    fn ends(&self, pod: u8) -> Intercepted {
        let client = SocketAddr::from(([10, 1, 0, pod], 40_000));
        match self.path {
            Path::Direct => Intercepted {
                client,
                ..ingress(USER)
            },
            Path::Balanced => Intercepted {
                client,
                server: SERVICE,
                is_ingress: false,
                ..ingress(0)
            },
        }
    }

    fn admit(&mut self, namespace: &str, ends: &Intercepted) -> Option<Share> {
        let namespace = ObjectName::new(namespace).unwrap();
        self.quotas
            .share(ends, ClientKind::Single, Some(&namespace), usize::MAX)
    }

    /// Uses up quota of a pod in the namespace `greedy`, without allocating that memory.
    fn occupy(&mut self, pod: u8, bytes: usize) {
        let ends = Intercepted {
            server: backend(pod),
            ..self.ends(pod)
        };
        let share = self.admit("greedy", &ends).unwrap();
        self.occupied.push(share.reserve(bytes).unwrap());
    }

    fn crowd_namespace(&mut self) {
        for pod in 100..104 {
            self.occupy(pod, ((2 << 30) - NAMESPACE_REST_BYTES) / 4);
        }
    }

    /// Allocates memory on behalf of other pods in the namespace `greedy`, until `free_bytes` of its
    /// quota are left. The pages are never touched, so they need no physical memory.
    async fn fill_heap_of_namespace(&mut self, free_bytes: usize) -> Vec<Vec<u8>> {
        let mut buffers = Vec::new();

        for pod in 100..104 {
            let ends = Intercepted {
                server: backend(pod),
                ..self.ends(pod)
            };
            let account = Arc::clone(&self.admit("greedy", &ends).unwrap().account);
            let allocate = async { Vec::with_capacity(((2 << 30) - free_bytes) / 4) };
            buffers.push(charged_to(account, allocate).await);
        }
        buffers
    }

    fn connect(&mut self, namespace: &str, pod: u8) -> Option<Transport> {
        let ends = self.ends(pod);
        let share = self.admit(namespace, &ends)?;
        let connection = Connection::new(Arc::clone(&self.node.context), ends, Vec::new(), share);
        let mode = match self.path {
            Path::Direct => Mode::Direct { server: None },
            Path::Balanced => Mode::Balanced { tag: 1 },
        };

        let (client_end, proxy_end) = pipe();
        tokio::spawn(serve(Arc::new(connection), mode, proxy_end));
        Some(client_end)
    }

    async fn connect_http2(&mut self, namespace: &str, pod: u8) -> SendRequest<Bytes> {
        let (client, connection) = h2::client::Builder::new()
            .initial_window_size(RECEIVER_WINDOW_BYTES)
            .initial_connection_window_size(1 << 30)
            .handshake::<_, Bytes>(self.connect(namespace, pod).unwrap())
            .await
            .unwrap();

        tokio::spawn(connection);
        client
    }

    /// Opens a stream that stays open in both directions, and returns the sending end of
    /// `transfer`. Returns `None` if the proxy refuses the request.
    async fn open(
        &mut self,
        client: &SendRequest<Bytes>,
        transfer: Transfer,
    ) -> Option<&mut SendStream<Bytes>> {
        let request = Request::post("http://web/").body(()).unwrap();
        let mut client = client.clone().ready().await.ok()?;
        let (response, sender) = client.send_request(request, false).ok()?;
        let response = timeout(LONG_TIME, response).await.unwrap().ok()?;
        if !response.status().is_success() {
            return None;
        }

        let client_end = StreamEnd {
            sender,
            _unread: response.into_body(),
        };
        let server_end = self.server_ends.recv().await.unwrap();
        self.open_ends.extend(match transfer {
            Transfer::Upload => [server_end, client_end],
            Transfer::Download => [client_end, server_end],
        });
        self.open_ends.last_mut().map(|end| &mut end.sender)
    }

    async fn stall_stream(
        &mut self,
        client: &SendRequest<Bytes>,
        transfer: Transfer,
    ) -> Option<usize> {
        send_until_blocked(self.open(client, transfer).await?).await
    }

    fn assert_reported(&self, owner: &str) {
        let exhausted = self.quotas.exhausted(Instant::now());
        assert_eq!(exhausted.len(), 1, "{exhausted:?}");

        let text = exhausted[0].to_string();
        let expected = format!("of {owner}, which has exhausted its memory quota");
        assert!(text.contains(&expected), "{text}");
    }

    /// Stalls streams until one is refused, and checks that the proxy has accepted about
    /// `quota_bytes` and still serves another namespace.
    async fn assert_flood_is_limited(
        &mut self,
        greedy: &SendRequest<Bytes>,
        transfer: Transfer,
        quota_bytes: usize,
    ) {
        let case = format!("{:?} {transfer:?}", self.path);
        let mut accepted_bytes = 0;

        while let Some(bytes) = self.stall_stream(greedy, transfer).await {
            accepted_bytes += bytes;
            // The margin is for the last few streams, whose data the proxy has discarded.
            assert!(
                accepted_bytes < quota_bytes + (4 << 20),
                "{case}: {accepted_bytes}"
            );
        }
        assert!(accepted_bytes > quota_bytes / 2, "{case}: {accepted_bytes}");

        let other = self.connect_http2("shop", 2).await;
        for _ in 0..20 {
            assert!(
                self.stall_stream(&other, transfer).await.is_some(),
                "{case}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unread_http2_data_stays_within_the_memory_quota_of_its_namespace() {
    for path in [Path::Direct, Path::Balanced] {
        for transfer in [Transfer::Upload, Transfer::Download] {
            let mut scene = Scene::new(path);
            let greedy = scene.connect_http2("greedy", 1).await;
            scene.crowd_namespace();

            scene
                .assert_flood_is_limited(&greedy, transfer, NAMESPACE_REST_BYTES)
                .await;
            scene.assert_reported("namespace greedy");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unread_http2_data_stays_within_the_memory_quota_of_its_client() {
    let mut scene = Scene::new(Path::Balanced);
    let greedy = scene.connect_http2("greedy", 1).await;
    scene.occupy(1, (768 - 32) << 20);

    scene
        .assert_flood_is_limited(&greedy, Transfer::Upload, 32 << 20)
        .await;
    scene.assert_reported("10.1.0.1 in namespace greedy");
}

/// The HTTP/2 library keeps a queue entry for each message, which is larger than a short message.
#[tokio::test(start_paused = true)]
async fn the_queues_for_unread_short_messages_stay_within_the_memory_quota() {
    const FREE_BYTES: usize = 1 << 20;
    const MESSAGE: &[u8] = &[0; 32];
    // The messages fit into the window of one stream, and into an eighth of the free memory.
    const MESSAGES: usize = 4_000;

    for path in [Path::Direct, Path::Balanced] {
        for transfer in [Transfer::Upload, Transfer::Download] {
            let case = format!("{path:?} {transfer:?}");
            let mut scene = Scene::new(path);
            let greedy = scene.connect_http2("greedy", 1).await;
            let _buffers = scene.fill_heap_of_namespace(FREE_BYTES).await;
            assert!(scene.connect("greedy", 2).is_none(), "{case}");

            let mut sent_bytes = 0;
            while let Some(sender) = scene.open(&greedy, transfer).await {
                for _ in 0..MESSAGES {
                    let _ = sender.send_data(Bytes::from_static(MESSAGE), false);
                }
                sleep(STANDSTILL).await;

                sent_bytes += MESSAGES * MESSAGE.len();
                assert!(sent_bytes < FREE_BYTES / 2, "{case}: nothing was refused");

                // A balanced request gets a new server connection if the last one was closed.
                let reset = poll_fn(|context| sender.poll_reset(context));
                if timeout(STANDSTILL, reset).await.is_ok() {
                    break;
                }
            }
            assert!(sent_bytes > 0, "{case}");
            scene.assert_reported("namespace greedy");
            for counts in scene.node.context.directory.take_results() {
                assert_eq!(counts.parts().1.server_errors, 0, "{case}");
            }

            let other = scene.connect_http2("shop", 2).await;
            assert!(
                scene.stall_stream(&other, transfer).await.is_some(),
                "{case}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_http1_headers_stay_within_the_memory_quota_of_their_namespace() {
    let head = format!("GET / HTTP/1.1\r\nCookie: {}", "a".repeat(60 << 10));
    let mut scene = Scene::new(Path::Direct);
    let silent_clients: Vec<_> = (0..600)
        .map(|_| scene.connect("greedy", 1).unwrap())
        .collect();
    scene.crowd_namespace();
    let mut clients = Vec::new();

    for mut client in silent_clients {
        client.write_all(head.as_bytes()).await.unwrap();
        sleep(STANDSTILL).await;
        if client.peer_state() != PeerState::Open {
            break;
        }

        clients.push(client);
        assert!(clients.len() * head.len() < NAMESPACE_REST_BYTES);
    }
    scene.assert_reported("namespace greedy");
}

#[tokio::test(start_paused = true)]
async fn thousands_of_idle_streams_leave_bulk_transfers_their_full_window() {
    let mut scene = Scene::new(Path::Direct);
    for _ in 0..100 {
        let client = scene.connect_http2("greedy", 1).await;
        for _ in 0..20 {
            assert!(scene.open(&client, Transfer::Upload).await.is_some());
        }
    }

    let client = scene.connect_http2("greedy", 1).await;
    for transfer in [Transfer::Upload, Transfer::Download] {
        let accepted_bytes = scene.stall_stream(&client, transfer).await.unwrap();
        assert!(
            accepted_bytes >= 256 << 10,
            "{transfer:?}: {accepted_bytes}"
        );
    }
    assert_eq!(scene.quotas.exhausted(Instant::now()), []);
}

fn node_with_service(server: Listener) -> Node {
    let node = Node::new();
    node.listen(backend(1), server);
    node.set_service(frontend(&[1]), &[]);
    node
}

#[tokio::test(start_paused = true)]
async fn a_client_hello_counts_as_it_arrives_and_leaves_headroom() {
    let node = gateway::node_with_listener("tlsPassthrough", &[]);
    let mut client = gateway::connect(&node, "192.0.2.1");
    sleep(STANDSTILL).await;
    assert_eq!(client.used_memory(), 0);

    // Send a part of a handshake record of 16 KiB.
    client.send("\x16\x03\x01\x40\x00").await;
    client.send(&"a".repeat(10_000)).await;
    sleep(STANDSTILL).await;
    let used_bytes = client.used_memory();
    assert!((20_000..40_000).contains(&used_bytes), "{used_bytes}");

    let _occupied = client.leave_memory(32 << 20);
    client.send("a").await;
    sleep(STANDSTILL).await;
    assert!(matches!(client.transport.peer_state(), PeerState::Reset));
}

#[tokio::test(start_paused = true)]
async fn new_connections_leave_headroom_for_established_traffic() {
    for path in [Path::Direct, Path::Balanced] {
        let mut scene = Scene::new(path);
        let established = scene.connect_http2("greedy", 1).await;
        scene.crowd_namespace();

        assert!(scene.connect("greedy", 2).is_none(), "{path:?}");
        scene.assert_reported("namespace greedy");

        let ends = scene.ends(2);
        let namespace = ObjectName::new("greedy").unwrap();
        let is_full = scene.quotas.is_server_full(&ends, Some(&namespace));
        assert_eq!(is_full, ends.is_ingress, "{path:?}");

        let accepted_bytes = scene.stall_stream(&established, Transfer::Upload).await;
        assert!(accepted_bytes.is_some(), "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_pooled_connections_count_against_the_memory_quota() {
    let http1_node = node_with_service(Web::default().listener());
    let mut http1_client = http1_node.connect_balanced();
    assert_eq!(http1_client.status("GET /").await, 200);

    let http2_node = node_with_service(Web::http2(100).listener());
    let mut http2_client = http2_node.connect_balanced();
    let sender = http2_client.http2(None).await;
    assert_eq!(sender.post("/read", "data".into()).await.status(), 200);

    sleep(STANDSTILL).await;
    for (case, client, expected_bytes) in [
        ("HTTP/1 pool", http1_client, 16 << 10),
        ("HTTP/2 pool", http2_client, 32 << 10),
    ] {
        assert_eq!(client.used_memory(), expected_bytes, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_memory_quota_has_room_for_a_download_on_every_http1_connection() {
    let node = node_with_service(Web::default().listener());
    let mut client = node.connect_balanced();
    client.send_request("GET /download").await;
    sleep(Duration::from_secs(1)).await;

    let download_bytes = client.used_memory() + (32 << 10);
    let share = Quotas::default()
        .share(&ingress(USER), ClientKind::Single, None, usize::MAX)
        .unwrap();
    assert!(download_bytes > 128 << 10, "{download_bytes}");
    assert!(share.reserve(4096 * download_bytes).is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_memory_shortage_closes_http1_connections_that_uploads_have_enlarged() {
    for (upload_bytes, free_bytes, status, should_close) in [
        (20_000, 700 << 20, "200", false),
        (20_000, 100 << 20, "200", true),
        (20_000, 0, "503", true),
        (100, 100 << 20, "200", false),
        (100, 0, "503", false),
    ] {
        let node = node_with_service(Web::default().listener());
        let mut client = node.connect_balanced();
        client
            .send_request(&format!("POST /read|Content-Length: {upload_bytes}"))
            .await;
        client.send(&"a".repeat(upload_bytes)).await;
        assert!(client.receive().await.unwrap().starts_with("HTTP/1.1 200"));
        sleep(STANDSTILL).await;

        let _occupied = client.leave_memory(free_bytes);
        let response = client.ask("GET /").await.to_ascii_lowercase();

        let case = format!("{upload_bytes} uploaded, {free_bytes} free: {response}");
        assert_eq!(&response[9..12], status, "{case}");
        assert_eq!(
            response.contains("connection: close"),
            should_close,
            "{case}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_exhausted_memory_quota_resets_a_stream_without_blaming_the_backend() {
    let node = node_with_service(Web::http2(100).listener());
    let mut client = node.connect_balanced();
    let transport = std::mem::replace(&mut client.transport, pipe().0);
    let (sender, connection) = h2::client::handshake(transport).await.unwrap();
    tokio::spawn(connection);

    // Leave room for the request, but not for its data.
    let mut reservations = client.exhaust_memory();
    reservations.truncate(4);
    let request = Request::post("http://web/poll").body(()).unwrap();
    let mut sender = sender.ready().await.unwrap();
    let (response, mut upload) = sender.send_request(request, false).unwrap();
    sleep(STANDSTILL).await;
    reservations.extend(client.exhaust_memory());
    upload.send_data("data".into(), false).unwrap();

    let error = timeout(LONG_TIME, response).await.unwrap().unwrap_err();
    assert_eq!(error.reason(), Some(h2::Reason::ENHANCE_YOUR_CALM));
    for counts in node.context.directory.take_results() {
        let (_, results) = counts.parts();
        assert_eq!(results.server_errors, 0);
        for result in [
            ConnectResult::Refused,
            ConnectResult::Unanswered,
            ConnectResult::Stalled,
        ] {
            assert_eq!(results.connects.get(result), 0);
        }
    }
}
