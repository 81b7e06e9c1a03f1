//! Services with L7 load balancing: retries, hanging backends, lost nodes and HTTP/2.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use landbridge_agent_mesh::BalancedServices;
use landbridge_bpf_maps::ConnectResult;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::fixture::{
    ADMIN, CLIENT, Client, LONG_TIME, Listener, Node, Rule, SERVER_IDENTITY, SERVICE, USER, Web,
    backend, echo, frontend,
};
use crate::transport::memory::pipe;

/// Returns a node with a service that has one backend for each listener.
fn node(listeners: &[Listener]) -> Node {
    let node = Node::new();
    let mut numbers = Vec::new();
    for (number, listener) in (1..).zip(listeners) {
        node.listen(backend(number), listener.clone());
        numbers.push(number);
    }

    node.set_service(frontend(&numbers), &[]);
    node
}

#[tokio::test(start_paused = true)]
async fn every_protocol_leaves_a_backend_that_refuses_or_does_not_answer() {
    for (broken, result) in [
        (Listener::Refuses, ConnectResult::Refused),
        (Listener::Silent, ConnectResult::Unanswered),
    ] {
        let http1_node = node(&[broken.clone(), Web::default().listener()]);
        let http2_node = node(&[broken.clone(), Web::http2(100).listener()]);
        let tcp_node = node(&[broken, echo()]);
        let http2 = http2_node.connect_balanced().http2(None).await;

        // More requests than the retry budget would allow.
        for _ in 0..500 {
            assert_eq!(http1_node.connect_balanced().status("POST /").await, 200);
            assert_eq!(http2.get("/").await.status(), 200);
            assert!(tcp_node.connect_balanced().echoes().await);
        }

        for node in [http1_node, http2_node, tcp_node] {
            assert_eq!(node.take_results(result), [(CLIENT, backend(1).ip())]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_client_sees_a_failure_only_if_all_backends_fail() {
    let node = node(&[Listener::Refuses, Listener::Silent]);

    assert_eq!(node.connect_balanced().status("GET /").await, 503);
    assert_eq!(node.take_results(ConnectResult::Failed).len(), 1);

    let mut client = node.connect_balanced();
    client.send("\x01").await;
    assert!(client.is_reset().await);
    assert_eq!(node.take_results(ConnectResult::Failed).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_gives_up_reports_the_hanging_backend() {
    for request in ["GET / HTTP/1.1\r\nHost: web\r\n\r\n", "\x01hello"] {
        let node = node(&[Listener::Hangs]);
        let mut client = node.connect_balanced();
        client.send(request).await;

        sleep(Duration::from_secs(2)).await;
        client.transport.shutdown().await.unwrap();
        sleep(Duration::from_secs(3)).await;

        assert_eq!(
            node.take_results(ConnectResult::Stalled),
            [(CLIENT, backend(1).ip())]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn patient_requests_at_a_hanging_backend_leave_the_limit_to_the_others() {
    let node = node(&[Listener::Hangs, Web::default().listener()]);
    let mut service = frontend(&[1, 2]);
    service.settings.max_requests = 20;
    node.set_service(service, &[]);

    let mut waiting: Vec<Client> = Vec::new();
    for _ in 0..400 {
        let mut client = node.connect_balanced();
        client.send_request("GET /").await;

        match timeout(Duration::from_millis(50), client.receive()).await {
            Ok(response) => assert!(response.unwrap().starts_with("HTTP/1.1 200")),
            Err(_) => waiting.push(client),
        }
    }

    assert!(
        (20..100).contains(&waiting.len()),
        "{} requests hang",
        waiting.len()
    );
    assert_eq!(
        node.take_results(ConnectResult::Stalled),
        [(CLIENT, backend(1).ip())]
    );
}

#[tokio::test(start_paused = true)]
async fn long_polls_count_towards_the_limit_and_are_no_failures() {
    let web = Web::default().listener();
    let node = node(&[web.clone(), web]);
    let mut service = frontend(&[1, 2]);
    service.settings.max_requests = 20;
    node.set_service(service, &[]);

    let mut waiting = Vec::new();
    for _ in 0..20 {
        let mut client = node.connect_balanced();
        client.send_request("GET /poll").await;
        waiting.push(client);
    }
    sleep(Duration::from_mins(10)).await;

    assert_eq!(node.connect_balanced().status("GET /").await, 503);
    assert_eq!(node.take_results(ConnectResult::Stalled), []);
}

#[tokio::test(start_paused = true)]
async fn only_the_server_error_that_reaches_the_client_is_a_failure() {
    let web = Web::default().listener();
    let node = node(&[web.clone(), web.clone(), web]);
    let mut service = frontend(&[1, 2, 3]);
    service.settings.retry_codes = [500].into();
    node.set_service(service, &[]);

    assert_eq!(node.connect_balanced().status("GET /error").await, 500);
    assert_eq!(node.take_results(ConnectResult::Failed).len(), 1);
}

/// Returns an open TCP tunnel and an open WebSocket to the first backend, each on its own node.
async fn open_tunnels() -> Vec<(Node, Client)> {
    let websocket =
        "GET / HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

    let mut tunnels = Vec::new();
    for (listener, first_bytes) in [
        (echo(), "\x01hello"),
        (Web::default().listener(), websocket),
    ] {
        let node = node(&[listener]);
        let mut client = node.connect_balanced();
        client.send(first_bytes).await;
        client.receive().await.unwrap();
        tunnels.push((node, client));
    }
    tunnels
}

#[tokio::test(start_paused = true)]
async fn connections_to_a_lost_node_are_reset_if_the_service_has_other_backends() {
    for (node, mut client) in open_tunnels().await {
        // The only backend stays in use, as it does without the proxy.
        node.set_service(frontend(&[1]), &[1]);
        sleep(Duration::from_mins(10)).await;
        node.context.directory.clean_up(tokio::time::Instant::now());
        assert!(client.echoes().await);

        node.set_service(frontend(&[2]), &[1]);
        assert!(client.is_reset().await);
    }
}

#[tokio::test(start_paused = true)]
async fn connections_outlive_the_readiness_of_their_backend_but_not_its_pod() {
    let cases = [
        ("another backend", vec![(SERVICE, frontend(&[2]))]),
        ("no backend", vec![(SERVICE, frontend(&[]))]),
        ("no service", vec![]),
    ];

    for (name, frontends) in cases {
        for (node, mut client) in open_tunnels().await {
            let mut services = BalancedServices {
                frontends: frontends.iter().cloned().collect(),
                ..BalancedServices::default()
            };
            node.context.directory.update(None, Some(services.clone()));
            assert!(client.echoes().await, "{name}");

            services.deleted_backends.push_back(backend(1).ip());
            node.context.directory.update(None, Some(services));
            assert!(client.is_reset().await, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connections_end_when_the_address_of_their_backend_belongs_to_another_pod() {
    let cases = [
        ("the new pod is no backend", frontend(&[2])),
        ("the new pod is a backend too", frontend(&[1, 2])),
    ];

    for (name, service) in cases {
        let services_with = |pod: &str| BalancedServices {
            frontends: [(SERVICE, service.clone())].into(),
            backend_pods: [(backend(1).ip(), pod.parse().unwrap())].into(),
            ..BalancedServices::default()
        };

        for (node, mut client) in open_tunnels().await {
            let directory = &node.context.directory;
            for _ in 0..2 {
                directory.update(None, Some(services_with("shop/web")));
                assert!(client.echoes().await, "{name}");
            }

            directory.update(None, Some(services_with("other/spy")));
            assert!(client.is_reset().await, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_gets_all_that_a_deleted_backend_has_finished_sending() {
    // This is more than the client's pipe holds, and less than both pipes hold.
    const DOWNLOAD_BYTES: usize = 120 << 10;
    let server = Listener::Accepts(Arc::new(|mut transport| {
        tokio::spawn(async move {
            transport.write_all(&vec![1; DOWNLOAD_BYTES]).await.unwrap();
            transport.shutdown().await.unwrap();
            std::future::pending::<()>().await;
        });
    }));
    let node = node(&[server]);
    let mut client = node.connect_balanced();
    client.send("\x01get").await;
    sleep(Duration::from_secs(1)).await;

    delete_first_backend(&node);
    sleep(Duration::from_secs(1)).await;

    let mut download = Vec::new();
    client.transport.read_to_end(&mut download).await.unwrap();
    assert_eq!(download.len(), DOWNLOAD_BYTES);
}

fn delete_first_backend(node: &Node) {
    let services = BalancedServices {
        frontends: [(SERVICE, frontend(&[2]))].into(),
        deleted_backends: [backend(1).ip()].into(),
        ..BalancedServices::default()
    };
    node.context.directory.update(None, Some(services));
}

#[tokio::test(start_paused = true)]
async fn open_traffic_follows_the_identity_of_its_backend() {
    let relabelled = SERVER_IDENTITY + 1;
    let stream = "GET /stream HTTP/1.1\r\nHost: web\r\n\r\n";

    for (listener, first_bytes) in [(echo(), "\x01hello"), (Web::default().listener(), stream)] {
        let node = node(&[listener]);
        let rules = [
            Rule::open(SERVER_IDENTITY),
            Rule::paths(relabelled, "/other"),
        ];
        node.set_rules(CLIENT, ADMIN, &rules, &[]);
        let mut client = node.connect_balanced();
        client.send(first_bytes).await;
        client.receive().await.unwrap();

        let mut service = frontend(&[1]);
        service.backends[0].identity = relabelled;
        node.set_service(service, &[]);
        assert!(client.is_reset().await);
    }
}

/// Returns a node with one HTTP/2 server, and a client that reaches it directly or by its service.
fn http2_scene(listener: Listener, is_balanced: bool) -> (Node, Client) {
    let node = node(&[listener]);
    node.set_rules(
        backend(1).ip(),
        SERVER_IDENTITY,
        &[Rule::paths(USER, "/.*")],
        &[],
    );

    let client = if is_balanced {
        node.connect_balanced()
    } else {
        node.connect_ingress(USER)
    };
    (node, client)
}

#[tokio::test(start_paused = true)]
async fn http2_streams_do_not_block_each_other() {
    // The server's stream limit, and the streams that are open beside a further request.
    let cases = [
        (1000, "/download", 20),
        (1000, "/stream", 300),
        (10, "/stream", 25),
    ];

    for is_balanced in [false, true] {
        for (server_limit, path, count) in cases {
            let (_node, mut client) = http2_scene(Web::http2(server_limit).listener(), is_balanced);
            let http2 = client.http2(None).await;

            let opening = (0..count).map(|_| http2.get(path));
            let _unread = futures_util::future::join_all(opening).await;
            sleep(Duration::from_secs(1)).await;

            let mut body = http2.get("/stream").await.into_body();
            let frame = timeout(Duration::from_mins(2), body.frame()).await;
            assert!(frame.is_ok(), "{is_balanced} {server_limit} {path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn uploads_that_the_server_does_not_read_block_no_other_upload() {
    for is_balanced in [false, true] {
        let (_node, mut client) = http2_scene(Web::http2(1000).listener(), is_balanced);
        let http2 = client.http2(None).await;

        let upload = Bytes::from(vec![0; 2 << 20]);
        for _ in 0..12 {
            let http2 = http2.clone();
            let upload = upload.clone();
            tokio::spawn(async move { http2.post("/poll", upload).await });
        }
        sleep(Duration::from_secs(1)).await;

        assert_eq!(http2.post("/read", "small".into()).await.status(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_pings_finds_a_frozen_server() {
    for is_balanced in [false, true] {
        for keep_alive in [Some(Duration::from_secs(10)), None] {
            let is_frozen = Arc::new(AtomicBool::new(false));
            let (node, mut client) = http2_scene(freezable(Arc::clone(&is_frozen)), is_balanced);
            let client = client.http2(keep_alive).await;
            let mut body = client.get("/stream").await.into_body();

            // A server that is only quiet keeps its stream.
            for _ in 0..3 {
                assert!(body.frame().await.unwrap().is_ok());
            }

            // The pool gives up a connection without new requests, while its streams go on.
            node.context.directory.clean_up(tokio::time::Instant::now());

            is_frozen.store(true, Relaxed);
            let next = timeout(LONG_TIME, body.frame()).await;
            let has_failed = matches!(next, Ok(Some(Err(_))));
            assert_eq!(has_failed, keep_alive.is_some(), "{is_balanced}: {next:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_on_a_new_connection_to_a_frozen_server_fails() {
    for is_balanced in [false, true] {
        let frozen_server = freezable(Arc::new(AtomicBool::new(true)));
        let (_node, mut client) = http2_scene(frozen_server, is_balanced);

        let client = client.http2(None).await;
        let response = client.try_post("/", Bytes::new()).await;

        // Without another backend to try, the connection is reset.
        let status = response.ok().map(|response| response.status().as_u16());
        assert_eq!(status, is_balanced.then_some(503));
    }
}

/// Returns an HTTP/2 server that moves no bytes while the flag is set, like a stopped process.
fn freezable(is_frozen: Arc<AtomicBool>) -> Listener {
    Listener::Accepts(Arc::new(move |mut transport| {
        let (mut relay_end, server_end) = pipe();
        Web::http2(100).serve(server_end);

        let is_frozen = Arc::clone(&is_frozen);
        tokio::spawn(async move {
            let mut copy = Box::pin(tokio::io::copy_bidirectional(
                &mut transport,
                &mut relay_end,
            ));
            let unless_frozen = |context: &mut Context<'_>| {
                if is_frozen.load(Relaxed) {
                    return std::task::Poll::Pending;
                }
                copy.as_mut().poll(context)
            };
            std::future::poll_fn(unless_frozen).await
        });
    }))
}
