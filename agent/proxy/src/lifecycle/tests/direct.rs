//! Connections with L7 policies, to the server that the client has called.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use landbridge_proxy_contract::control::Settings;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::fixture::{
    ADMIN, CLIENT, Listener, Node, Rule, SERVER_IDENTITY, USER, Web, backend, echo, frontend,
};

const HTTP2_PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const WEBSOCKET: &str = "|Connection: Upgrade|Upgrade: websocket";

/// Returns a node whose server allows `/admin` only to [`ADMIN`].
fn node(listener: Listener) -> Node {
    let node = Node::new();
    node.listen(backend(1), listener);
    allow(
        &node,
        &[Rule::paths(ADMIN, "/.*"), Rule::paths(USER, "/public.*")],
    );
    node
}

fn allow(node: &Node, rules: &[Rule]) {
    node.set_rules(backend(1).ip(), SERVER_IDENTITY, rules, &[]);
}

#[tokio::test(start_paused = true)]
async fn the_next_request_has_the_rights_of_the_new_identity() {
    let node = node(Web::default().listener());
    let mut client = node.connect_ingress(ADMIN);
    assert_eq!(client.status("GET /admin").await, 200);

    client.relabel_peer(USER);
    assert_eq!(client.status("GET /admin").await, 403);

    // The old identity is released later.
    allow(&node, &[Rule::paths(USER, "/public.*")]);
    assert_eq!(client.status("GET /public").await, 200);
}

#[tokio::test(start_paused = true)]
async fn open_requests_and_tunnels_end_exactly_if_they_lose_their_rule() {
    for loses_label in [true, false] {
        for (suffix, first_status) in [
            (format!("/chat{WEBSOCKET}"), 101),
            ("/stream".to_owned(), 200),
        ] {
            let node = node(Web::default().listener());
            let mut revoked = node.connect_ingress(ADMIN);
            let mut allowed = node.connect_ingress(ADMIN);
            assert_eq!(
                revoked.status(&format!("GET /admin{suffix}")).await,
                first_status
            );
            assert_eq!(
                allowed.status(&format!("GET /public{suffix}")).await,
                first_status
            );

            if loses_label {
                revoked.relabel_peer(USER);
                allowed.relabel_peer(USER);
            } else {
                allow(&node, &[Rule::paths(ADMIN, "/public.*")]);
            }

            assert!(revoked.is_reset().await, "{suffix}");
            allowed.send("more").await;
            assert!(!allowed.receive().await.unwrap().is_empty(), "{suffix}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_stream_ends_and_the_other_streams_of_its_connection_go_on() {
    let web = Web::http2(100);
    let node = node(web.listener());
    let mut client = node.connect_ingress(ADMIN);
    let http2 = client.http2(None).await;
    let mut revoked = http2.get("/admin/stream").await.into_body();
    let mut allowed = http2.get("/public/stream").await.into_body();

    client.relabel_peer(USER);

    assert!(revoked.frame().await.unwrap().is_err());
    assert!(allowed.frame().await.unwrap().is_ok());
    assert_eq!(web.open_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_its_response_is_revoked() {
    let node = node(Web::default().listener());
    let mut client = node.connect_ingress(ADMIN);
    client.send_request("GET /admin/poll").await;
    sleep(Duration::from_secs(1)).await;

    client.relabel_peer(USER);
    assert!(client.receive().await.unwrap().starts_with("HTTP/1.1 403"));
}

#[tokio::test(start_paused = true)]
async fn a_first_rule_ends_a_tunnel_that_it_cannot_look_into() {
    let node = node(echo());
    allow(&node, &[Rule::open(USER)]);
    let mut client = node.connect_ingress(USER);
    assert!(client.echoes().await);

    allow(&node, &[Rule::paths(USER, "/.*")]);
    assert!(client.is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn a_request_ends_when_its_client_leaves() {
    for path in ["/poll", "/stream"] {
        for sends_fin in [true, false] {
            // hyper would not notice the end of a connection behind unread input.
            for trailing_bytes in ["", "GET"] {
                let web = Web::default();
                let node = node(web.listener());
                let mut client = node.connect_ingress(ADMIN);
                client
                    .send(&format!(
                        "GET {path} HTTP/1.1\r\nHost: web\r\n\r\n{trailing_bytes}"
                    ))
                    .await;
                sleep(Duration::from_secs(5)).await;
                assert_eq!(web.open_requests(), 1);

                if sends_fin {
                    client.transport.shutdown().await.unwrap();
                }
                drop(client);
                sleep(Duration::from_secs(3)).await;
                assert_eq!(
                    web.open_requests(),
                    0,
                    "{path} {sends_fin} {trailing_bytes}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_client_may_read_its_response_slowly() {
    let node = node(Web::default().listener());
    let mut client = node.connect_ingress(ADMIN);
    client.send_request("GET /download").await;
    client.transport.shutdown().await.unwrap();

    let mut chunk = vec![0; 200_000];
    for _ in 0..5 {
        sleep(Duration::from_mins(1)).await;
        client.transport.read_exact(&mut chunk).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_regular_end_looks_like_the_end_of_a_file() {
    // Each server sends one line, as a tunnel's data or as a response without a length.
    for (rule, request) in [
        (Rule::open(ADMIN), "\x01get"),
        (Rule::paths(ADMIN, "/.*"), "GET / HTTP/1.0\r\n\r\n"),
    ] {
        let node = Node::new();
        allow(&node, &[rule]);

        for is_regular in [true, false] {
            let server = Arc::new(move |mut transport: crate::transport::Transport| {
                tokio::spawn(async move {
                    transport.read_u8().await.unwrap();
                    transport
                        .write_all(b"HTTP/1.0 200 OK\r\n\r\nhalf")
                        .await
                        .unwrap();
                    sleep(Duration::from_secs(1)).await;
                    if is_regular {
                        transport.shutdown().await.unwrap();
                    }
                });
            });
            node.listen(backend(1), Listener::Accepts(server));

            let mut client = node.connect_ingress(ADMIN);
            client.send(request).await;
            assert_eq!(client.is_reset().await, !is_regular, "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_proxy_is_as_silent_as_a_server_that_hangs() {
    for first_bytes in [HTTP2_PREFACE, "GET / HTTP/1.1\r\nHost: web\r\n\r\n"] {
        let node = node(Listener::Hangs);
        let mut client = node.connect_ingress(ADMIN);
        client.send(first_bytes).await;

        let received = timeout(Duration::from_secs(15), client.receive()).await;
        assert!(received.is_err(), "{first_bytes:?} got {received:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_http2_connection_without_a_request_is_closed() {
    let node = node(Web::http2(100).listener());
    let mut client = node.connect_ingress(ADMIN);
    client.send(HTTP2_PREFACE).await;

    let mut received = Vec::new();
    let end = client.transport.read_to_end(&mut received);
    assert!(timeout(Duration::from_mins(5), end).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_the_settings_of_the_server_ends_with_the_client() {
    let node = node(Listener::Hangs);
    let mut client = node.connect_ingress(ADMIN);
    client.send(HTTP2_PREFACE).await;
    client.transport.shutdown().await.unwrap();

    let is_reset = timeout(Duration::from_secs(2), client.is_reset()).await;
    assert_eq!(is_reset, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_refuses_a_late_dial_resets_the_client() {
    let node = node(Listener::Refuses);
    assert!(node.connect_ingress(ADMIN).is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn a_draining_proxy_keeps_tunnels_and_closes_after_the_next_response() {
    let node = node(Web::default().listener());
    let mut socket = node.connect_ingress(ADMIN);
    let mut client = node.connect_ingress(ADMIN);
    assert_eq!(socket.status(&format!("GET /{WEBSOCKET}")).await, 101);
    assert_eq!(client.status("GET /").await, 200);

    node.context.draining.cancel();
    sleep(Duration::from_hours(3)).await;

    assert!(socket.echoes().await);
    assert!(
        client
            .ask("GET /")
            .await
            .to_lowercase()
            .contains("connection: close")
    );
    assert_eq!(client.receive().await.unwrap(), "");
}

#[tokio::test(start_paused = true)]
async fn a_rule_without_conditions_passes_other_upgrades() {
    let node = node(Web::default().listener());
    let request = "POST /|Connection: Upgrade|Upgrade: SPDY/3.1";
    assert_eq!(node.connect_ingress(ADMIN).status(request).await, 200);

    let any_request = Rule {
        layer7: Some(json!({"http": [{}]})),
        ..Rule::open(ADMIN)
    };
    allow(&node, &[any_request]);
    let mut client = node.connect_ingress(ADMIN);
    assert_eq!(client.status(request).await, 101);
    assert!(client.echoes().await);
}

#[tokio::test(start_paused = true)]
async fn the_server_decides_whether_an_upload_continues() {
    let node = node(Web::default().listener());
    let mut client = node.connect_ingress(ADMIN);

    // This server responds without reading the body, so it never asks for it.
    let expectation = "|Expect: 100-continue|Content-Length: 4";
    assert_eq!(client.status(&format!("PUT /{expectation}")).await, 200);

    let mut client = node.connect_ingress(ADMIN);
    assert_eq!(client.status(&format!("PUT /read{expectation}")).await, 100);
    client.send("body").await;
    assert!(client.receive().await.unwrap().starts_with("HTTP/1.1 200"));
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_with_its_pod_even_if_the_pod_has_no_rules() {
    let both_pods = |interface| Some([(CLIENT, interface), (backend(1).ip(), interface)].into());
    let cases = [
        ("unchanged", both_pods(1), true),
        ("deleted", Some([].into()), false),
        ("address reused", both_pods(2), false),
        ("older agent", None, true),
    ];

    for (name, later_pods, survives) in cases {
        let node = node(echo());
        allow(&node, &[Rule::open(USER)]);
        node.set_service(frontend(&[1]), &[]);
        node.set_settings(Settings {
            pod_interfaces: both_pods(1),
            ..node.context.rules().settings.clone()
        });

        let mut to_local_server = node.connect_ingress(USER);
        let mut of_local_client = node.connect_balanced();
        assert!(to_local_server.echoes().await && of_local_client.echoes().await);

        // The policy is deleted before the pod, as it may be when a namespace is deleted.
        for pod_interfaces in [both_pods(1), later_pods] {
            node.set_settings(Settings {
                pod_interfaces,
                ..Settings::default()
            });
        }
        assert_eq!(to_local_server.echoes().await, survives, "{name}");
        assert_eq!(of_local_client.echoes().await, survives, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_egress_rule_ends_a_connection_that_would_bypass_it() {
    let node = node(Web::default().listener());
    let mut client = node.connect_ingress(ADMIN);
    assert_eq!(client.status("GET /").await, 200);

    // The client gets the server's rule set, which allows no requests to the server's identity.
    let mut settings = node.context.rules().settings.clone();
    let pods = &mut Arc::make_mut(&mut settings.rules).pods;
    pods.insert(CLIENT, pods[&backend(1).ip()]);
    node.context
        .set_rules(&Arc::new(node.context.rules().followed_by(settings)));

    assert!(client.is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn the_last_reply_of_a_server_that_rejects_an_upload_arrives() {
    let node = node(Listener::Accepts(Arc::new(|mut transport| {
        tokio::spawn(async move {
            sleep(Duration::from_secs(1)).await;
            transport.write_all(b"too large").await
        });
    })));
    allow(&node, &[Rule::open(USER)]);
    let mut client = node.connect_ingress(USER);

    let upload = vec![1; 1 << 20];
    client.transport.write_all(&upload).await.unwrap_err();
    assert_eq!(client.receive().await.unwrap(), "too large");
}

#[tokio::test(start_paused = true)]
async fn only_a_pod_may_keep_an_unused_connection_and_only_while_the_server_does() {
    let closing = Listener::Accepts(Arc::new(drop));

    for (peer, server, stays_open) in [
        (USER, Web::default().listener(), true),
        (USER, closing, false),
        (
            landbridge_bpf_maps::identity::WORLD,
            Web::default().listener(),
            false,
        ),
    ] {
        let node = node(server);
        allow(&node, &[Rule::paths(peer, "/")]);
        let mut client = node.connect_ingress(peer);

        assert_eq!(client.is_reset().await, !stays_open, "{peer}");
        if stays_open {
            assert_eq!(client.status("GET /").await, 200);
        }
    }
}
