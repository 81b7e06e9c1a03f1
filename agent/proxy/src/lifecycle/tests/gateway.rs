//! Gateways: their many clients, and what they forward unchanged.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use landbridge_agent_mesh::BalancedServices;
use landbridge_bpf_maps::{BackendKey, ConnectResult};
use landbridge_proxy_contract::events::Details;
use landbridge_proxy_contract::results::Allowance;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use rustls::server::{WantsServerCert, WebPkiClientVerifier};
use rustls::{ConfigBuilder, RootCertStore, ServerConfig};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::fixture::gateway::{GATEWAY, GatewaySetup, MAX_REQUESTS, connect, prefix};
use crate::fixture::{Listener, Node, Web, backend, echo};
use crate::transport::{Transport, encrypted};

#[tokio::test(start_paused = true)]
async fn a_client_at_its_request_limit_locks_out_only_itself() {
    // The greedy client's address, another one that it controls, and the address of another client.
    let ipv4 = ["192.0.2.1", "192.0.2.1", "192.0.2.2"];
    let ipv6 = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"];

    for ([greedy, same_client, other_client], long_request) in [
        (ipv4, "GET /poll"),
        (ipv6, "GET /poll"),
        (ipv4, "GET /stream"),
        (ipv4, "GET /|Connection: Upgrade|Upgrade: websocket"),
    ] {
        let node = GatewaySetup::http(&[Web::default().listener()]).start();
        let mut waiting = Vec::new();
        for _ in 0..MAX_REQUESTS {
            let mut client = connect(&node, greedy);
            client.send_request(long_request).await;
            waiting.push(client);
        }
        sleep(Duration::from_secs(1)).await;

        assert_eq!(connect(&node, same_client).status("GET /").await, 503);
        assert_eq!(connect(&node, other_client).status("GET /").await, 200);

        drop(waiting);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(connect(&node, greedy).status("GET /").await, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn results_and_ejections_belong_to_the_external_client() {
    let web = Web::default().listener();
    let node = GatewaySetup::http(&[web.clone(), web]).start();
    let first_client: IpAddr = "192.0.2.1".parse().unwrap();
    let second_client: IpAddr = "192.0.2.2".parse().unwrap();

    let used_backends = async || {
        for client in [first_client, second_client] {
            for _ in 0..4 {
                assert_eq!(
                    connect(&node, &client.to_string()).status("GET /").await,
                    200
                );
            }
        }
        node.take_results(ConnectResult::Accepted)
    };
    let eject_first_backend_for = |client| {
        let key = BackendKey::new(client, 7, backend(1).ip().into(), 80_u16.to_be_bytes());
        node.context
            .directory
            .set_allowances(&[Allowance::new(&key, 0)]);
    };
    assert_eq!(used_backends().await.len(), 4);

    eject_first_backend_for(first_client.into());
    let expected = [
        (first_client, backend(2).ip()),
        (second_client, backend(1).ip()),
        (second_client, backend(2).ip()),
    ];
    assert_eq!(used_backends().await, expected);

    eject_first_backend_for(BackendKey::OUTSIDE);
    assert_eq!(used_backends().await, [expected[0], expected[2]]);
}

#[tokio::test(start_paused = true)]
async fn a_path_is_changed_only_if_a_backend_could_read_it_as_that_of_another_rule() {
    let mut rewriting = prefix("/");
    let new_prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/tenant"});
    rewriting["filters"] = json!({"rewrite": {"path": new_prefix}});
    let catch_all = json!([prefix("/")]);
    let two_rules = json!([prefix("/"), prefix("/admin")]);
    let rewriting = json!([rewriting]);

    for (rules, target, expected) in [
        (&catch_all, "/bucket//lead", Some("/bucket//lead")),
        (&catch_all, "/a%2F..%2Fb", Some("/a%2F..%2Fb")),
        (&catch_all, "/v1/..;x", Some("/v1/..;x")),
        (&catch_all, "/100%", Some("/100%")),
        (&catch_all, "/?q={\"a\":<1>}", Some("/?q={%22a%22:%3C1%3E}")),
        (
            &two_rules,
            "/proxy/https://x.test/%61",
            Some("/proxy/https://x.test/%61"),
        ),
        (&two_rules, "/admin//users", Some("/admin//users")),
        (&two_rules, "//admin", Some("/admin")),
        (&two_rules, "/%61dmin", Some("/admin")),
        (&two_rules, "/x//../admin", Some("/x/admin")),
        (&two_rules, "/a%2F..%2Fadmin", None),
        (&rewriting, "/../other", Some("/tenant/other")),
        (&rewriting, "/..%2Fother", None),
    ] {
        let backends = [Web::default().listener()];
        let setup = GatewaySetup {
            rules: rules.clone(),
            ..GatewaySetup::http(&backends)
        };
        let node = setup.start();

        let response = connect(&node, "192.0.2.1")
            .ask(&format!("GET {target}"))
            .await;
        let forwarded = response
            .lines()
            .find_map(|line| line.strip_prefix("target: "));
        assert_eq!(forwarded, expected, "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn any_upgrade_passes_unless_it_would_carry_requests_past_the_routes() {
    let node = GatewaySetup::http(&[Web::default().listener()]).start();

    for (protocol, status) in [
        ("SPDY/3.1", 101),
        ("tcp", 101),
        ("h2c", 200),
        ("TLS/1.2, other", 200),
    ] {
        let mut client = connect(&node, "192.0.2.1");
        let request = format!("POST /|Connection: Upgrade|Upgrade: {protocol}");
        assert_eq!(client.status(&request).await, status, "{protocol}");
        assert!(status != 101 || client.echoes().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_without_a_length_tells_an_http_1_0_client_that_the_connection_closes() {
    let node = GatewaySetup::http(&[Web::default().listener()]).start();
    let mut client = connect(&node, "192.0.2.1");

    client
        .send("GET /stream HTTP/1.0\r\nHost: web\r\nConnection: keep-alive\r\n\r\n")
        .await;
    let head = client.receive().await.unwrap().to_lowercase();
    assert!(
        head.contains("connection: close") && !head.contains("keep-alive"),
        "{head}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_http_1_0_request_without_a_host_reaches_the_backend() {
    let backends = [Web::http2(10).listener()];
    let setup = GatewaySetup {
        has_http2_backend: true,
        ..GatewaySetup::http(&backends)
    };
    let node = setup.start();
    let mut client = connect(&node, "192.0.2.1");

    client.send("GET /healthz HTTP/1.0\r\n\r\n").await;
    let response = client.receive().await.unwrap();
    assert!(
        response.contains(&format!("target: http://{GATEWAY}/healthz")),
        "{response}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_tcp_route_retries_and_is_reset_with_its_gateway() {
    let backends = [Listener::Refuses, Listener::Silent, echo()];
    let setup = GatewaySetup {
        protocol: "tcp",
        ..GatewaySetup::http(&backends)
    };
    let node = setup.start();

    let mut clients = [(); 3].map(|()| connect(&node, "192.0.2.1"));
    for client in &mut clients {
        assert!(client.echoes().await);
    }

    node.context
        .directory
        .update(None, Some(BalancedServices::default()));
    for client in &mut clients {
        assert!(client.is_reset().await);
    }
}

#[tokio::test(start_paused = true)]
async fn one_client_cannot_take_all_connections_of_a_tcp_route() {
    let backends = [echo()];
    let setup = GatewaySetup {
        protocol: "tcp",
        ..GatewaySetup::http(&backends)
    };
    let node = setup.start();

    let mut open = Vec::new();
    for _ in 0..MAX_REQUESTS {
        let mut client = connect(&node, "192.0.2.1");
        assert!(client.echoes().await);
        open.push(client);
    }

    assert!(connect(&node, "192.0.2.1").is_reset().await);
    assert!(connect(&node, "192.0.2.2").echoes().await);
}

/// Returns a self-signed certificate in PEM format, and a server that presents it. Like the output of
/// `openssl req -x509`, the certificate is marked as a CA.
fn self_signed(
    common_name: &str,
    alternative_names: &[&str],
    last_year: i32,
) -> (String, Listener) {
    let names: Vec<String> = alternative_names.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let config = landbridge_tls::server_builder()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();

    let acceptor = TlsAcceptor::from(Arc::new(config));
    let server = Arc::new(move |transport| {
        let handshake = acceptor.accept(transport);
        tokio::spawn(async {
            handshake
                .await
                .map(|stream| Web::default().serve(encrypted(stream)))
        });
    });
    (certificate.pem(), Listener::Accepts(server))
}

#[tokio::test(start_paused = true)]
async fn a_self_signed_backend_works_if_it_is_trusted_and_otherwise_shows_the_reason() {
    let (other_certificate, _) = self_signed("web.example", &[], 4000);

    for ((certificate, server), is_trusted, reason) in [
        (self_signed("any", &["web.example"], 4000), true, None),
        (self_signed("web.example", &[], 4000), true, None),
        (
            self_signed("web.example", &["other.example"], 4000),
            true,
            Some("NotValidForName"),
        ),
        (self_signed("web.example", &[], 2000), true, Some("Expired")),
        (
            self_signed("web.example", &[], 4000),
            false,
            Some("invalid peer certificate"),
        ),
    ] {
        let backends = [server];
        let setup = GatewaySetup {
            trusted: Some(if is_trusted {
                certificate
            } else {
                other_certificate.clone()
            }),
            ..GatewaySetup::http(&backends)
        };
        let node = setup.start();

        let response = connect(&node, "192.0.2.1").ask("GET /").await;
        let Some(reason) = reason else {
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            continue;
        };

        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains(reason),
            "{response}"
        );
        let events = node.context.recorder.take().events;
        let has_flow = events
            .iter()
            .any(|event| matches!(&event.details, Details::TlsFailed { reason: shown } if shown.contains(reason)));
        assert!(has_flow, "{events:?}");
    }
}

/// Starts a Gateway whose backend has a trusted certificate, offers HTTP/2, and runs `serve` after each handshake.
fn with_tls_backend<F: Future<Output = ()> + Send + 'static>(
    config: ConfigBuilder<ServerConfig, WantsServerCert>,
    has_http2_backend: bool,
    serve: impl Fn(TlsStream<Transport>) -> F + Copy + Send + Sync + 'static,
) -> Node {
    let own = rcgen::generate_simple_self_signed(["web.example".to_owned()]).unwrap();
    let mut config = config
        .with_single_cert(vec![own.cert.der().clone()], own.signing_key.into())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];

    let acceptor = TlsAcceptor::from(Arc::new(config));
    let backends = [Listener::Accepts(Arc::new(move |transport| {
        let handshake = acceptor.accept(transport).into_fallible();
        tokio::spawn(async move {
            match handshake.await {
                Ok(stream) => serve(stream).await,
                // Like a socket, the pipe has to take the writes that cross the alert.
                Err((_, _open_transport)) => sleep(Duration::from_secs(1)).await,
            }
        });
    }))];

    let setup = GatewaySetup {
        trusted: Some(own.cert.pem()),
        has_http2_backend,
        ..GatewaySetup::http(&backends)
    };
    setup.start()
}

#[tokio::test(start_paused = true)]
async fn a_response_may_end_without_a_close_notify_unless_it_is_incomplete() {
    for (response, sends_fin, is_complete) in [
        ("HTTP/1.0 200 OK\r\n\r\nbody", true, true),
        ("HTTP/1.0 200 OK\r\n\r\nbody", false, false),
        (
            "HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\nbody",
            true,
            false,
        ),
    ] {
        let config = landbridge_tls::server_builder().with_no_client_auth();
        let node = with_tls_backend(config, false, move |mut stream| async move {
            stream.read_u8().await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            if sends_fin {
                stream.get_mut().0.shutdown().await.unwrap();
            }
        });

        let mut client = connect(&node, "192.0.2.1");
        client.send_request("GET /|Connection: close").await;
        assert_eq!(
            client.is_reset().await,
            !is_complete,
            "{response:?}, {sends_fin}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_reaches_an_http2_backend_with_tls() {
    let config = landbridge_tls::server_builder().with_no_client_auth();
    let node = with_tls_backend(config, true, |stream| async {
        let web = match stream.get_ref().1.alpn_protocol() {
            Some(_) => Web::http2(10),
            None => Web::default(),
        };
        web.serve(encrypted(stream));
    });

    let mut client = connect(&node, "192.0.2.1");
    assert_eq!(client.status("GET /").await, 200);
    assert_eq!(
        client
            .status("GET /|Connection: Upgrade|Upgrade: websocket")
            .await,
        101
    );
}

#[tokio::test(start_paused = true)]
async fn a_backend_that_requires_a_client_certificate_shows_the_reason() {
    let ca = rcgen::generate_simple_self_signed([]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(ca.cert.der().clone()).unwrap();
    let provider = Arc::new(landbridge_tls::provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .unwrap();

    for is_http2 in [false, true] {
        let config =
            landbridge_tls::server_builder().with_client_cert_verifier(Arc::clone(&verifier));
        let node = with_tls_backend(config, is_http2, |_| async {});

        let response = connect(&node, "192.0.2.1").ask("POST /").await;
        assert!(
            response.contains("CertificateRequired"),
            "{is_http2}: {response}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_route_retries_its_codes_as_often_as_it_says() {
    // Each row has the rule's retries and timeout, a request, its status, and the seconds until then.
    let cases = [
        (4, 0, "GET /error", 500, 4),
        (4, 0, "POST /error", 500, 4),
        (0, 0, "GET /error", 500, 0),
        (4, 2500, "GET /error", 500, 2),
        (4, 0, "GET /", 200, 0),
        (1, 0, "GET /poll", 504, 21),
        (1, 0, "POST /poll", 504, 10),
    ];

    for (retries, timeout_millis, request, status, seconds) in cases {
        let mut rule = prefix("/");
        rule["timeoutMillis"] = json!(timeout_millis);
        rule["retry"] = json!({"retries": retries, "codes": [500], "backoffMillis": 1000, "attemptTimeoutMillis": 10_000});
        let backends = [Web::default().listener()];
        let setup = GatewaySetup {
            rules: json!([rule]),
            ..GatewaySetup::http(&backends)
        };
        let node = setup.start();

        let start = tokio::time::Instant::now();
        assert_eq!(
            connect(&node, "192.0.2.1").status(request).await,
            status,
            "{request}"
        );
        assert_eq!(start.elapsed().as_secs(), seconds, "{retries} {request}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drained_gateway_answers_and_then_asks_its_clients_to_reconnect() {
    for is_drained in [false, true] {
        let backends = [Web::default().listener()];
        let setup = GatewaySetup {
            is_drained,
            ..GatewaySetup::http(&backends)
        };
        let node = setup.start();

        let response = connect(&node, "192.0.2.1").ask("GET /").await;
        assert!(response.starts_with("HTTP/1.1 200"));
        assert_eq!(
            response.to_lowercase().contains("connection: close"),
            is_drained
        );

        let mut client = connect(&node, "192.0.2.1");
        let http2 = client.http2(None).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(http2.get("/").await.status(), 200);

        sleep(Duration::from_secs(10)).await;
        assert_eq!(http2.try_post("/", "".into()).await.is_err(), is_drained);
    }
}
