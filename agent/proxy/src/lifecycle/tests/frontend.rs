//! Gateways behind a load balancer or a CDN, their timeouts and their access log.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::fixture::gateway::{GatewaySetup, MAX_REQUESTS, connect, prefix};
use crate::fixture::{Listener, Node, Web, backend, echo};

const PROXY: &str = "192.0.2.1";
const STRANGER: &str = "198.51.100.1";
const PROXY_HEADER: &str = "PROXY TCP4 203.0.113.7 192.0.2.9 50000 80\r\n";

fn web_gateway(frontend: Value) -> Node {
    let backends = [Web::default().listener()];
    let setup = GatewaySetup {
        frontend,
        ..GatewaySetup::http(&backends)
    };
    setup.start()
}

fn tcp_gateway(frontend: Value) -> Node {
    let backends = [echo()];
    let setup = GatewaySetup {
        protocol: "tcp",
        frontend,
        ..GatewaySetup::http(&backends)
    };
    setup.start()
}

/// Returns the values of three headers that the backend has received, and has put into its response.
fn forwarded_headers(response: &str) -> [&str; 3] {
    ["x-real-ip: ", "x-forwarded-proto: ", "x-forwarded-for: "].map(|prefix| {
        let mut lines = response.lines();
        lines
            .find_map(|line| line.strip_prefix(prefix))
            .unwrap_or("-")
    })
}

#[tokio::test(start_paused = true)]
async fn only_the_entries_of_trusted_proxies_name_the_client() {
    // Each row has the trusted hops, the sender, its `X-Forwarded-For`, and the client and its scheme.
    let cases = [
        (0, PROXY, "1.1.1.1", "6.6.6.6", "http"),
        (1, PROXY, "6.6.6.6, 1.1.1.1", "1.1.1.1", "https"),
        (
            2,
            PROXY,
            "6.6.6.6,1.1.1.1|x-forwarded-for: 2.2.2.2",
            "1.1.1.1",
            "https",
        ),
        (1, PROXY, "[2001:db8::1]:443", "2001:db8::1", "https"),
        (2, PROXY, "6.6.6.6", PROXY, "https"),
        (1, PROXY, "6.6.6.6, unknown", PROXY, "https"),
        (1, STRANGER, "6.6.6.6", STRANGER, "http"),
        (
            1,
            PROXY,
            "1.1.1.1|connection: x-forwarded-for, x-forwarded-proto",
            "1.1.1.1",
            "https",
        ),
    ];

    for (hops, sender, list, client, scheme) in cases {
        let node = web_gateway(json!({"trustedHops": hops, "trustedProxies": ["192.0.2.0/24"]}));
        let request =
            format!("GET /|x-real-ip: 6.6.6.6|x-forwarded-proto: https|x-forwarded-for: {list}");

        let response = connect(&node, sender).ask(&request).await;

        let [real_ip, proto, senders] = forwarded_headers(&response);
        assert_eq!([real_ip, proto], [client, scheme], "{hops} {list}");
        assert!(senders.ends_with(&format!(",{sender}")), "{senders}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_keeps_the_scheme_that_the_client_has_used() {
    let mut rule = prefix("/");
    rule["filters"] = json!({"redirect": {"hostname": "www.example"}});
    let setup = GatewaySetup {
        rules: json!([rule]),
        frontend: json!({"trustedHops": 1}),
        ..GatewaySetup::http(&[])
    };
    let node = setup.start();

    let response = connect(&node, PROXY)
        .ask("GET /a|x-forwarded-proto: https")
        .await;

    assert!(
        response.contains(": https://www.example/a\r\n"),
        "{response}"
    );
}

/// Users of Cilium got a redirect loop here (<https://github.com/cilium/cilium/issues/34539>).
#[tokio::test(start_paused = true)]
async fn a_route_can_redirect_only_the_clients_that_have_not_used_tls() {
    let mut redirect = prefix("/");
    redirect["matches"][0]["headers"] = json!([{"name": "x-forwarded-proto", "value": "http"}]);
    redirect["filters"] = json!({"redirect": {"scheme": "https"}});

    let backends = [Web::default().listener()];
    let setup = GatewaySetup {
        rules: json!([redirect, prefix("/")]),
        frontend: json!({"trustedHops": 1}),
        ..GatewaySetup::http(&backends)
    };
    let node = setup.start();

    for (scheme, status) in [("http", 302), ("https", 200)] {
        let request = format!("GET /|x-forwarded-proto: {scheme}");
        assert_eq!(connect(&node, PROXY).status(&request).await, status);
    }
}

#[tokio::test(start_paused = true)]
async fn clients_behind_one_proxy_have_their_own_request_limits() {
    let node = web_gateway(json!({"trustedHops": 1}));
    let mut waiting = Vec::new();
    for _ in 0..MAX_REQUESTS {
        let mut client = connect(&node, PROXY);
        client
            .send_request("GET /poll|x-forwarded-for: 1.1.1.1")
            .await;
        waiting.push(client);
    }
    sleep(Duration::from_secs(1)).await;

    assert_eq!(
        connect(&node, PROXY)
            .status("GET /|x-forwarded-for: 1.1.1.1")
            .await,
        503
    );
    assert_eq!(
        connect(&node, PROXY)
            .status("GET /|x-forwarded-for: 2.2.2.2")
            .await,
        200
    );
}

#[tokio::test(start_paused = true)]
async fn the_proxy_protocol_is_required_from_trusted_proxies_and_ignored_from_others() {
    let settings = json!({"hasProxyProtocol": true, "trustedProxies": ["192.0.2.0/24"]});
    let node = web_gateway(settings.clone());

    let mut client = connect(&node, PROXY);
    client.send(PROXY_HEADER).await;
    let response = client.ask("GET /").await;
    assert_eq!(
        forwarded_headers(&response),
        ["203.0.113.7", "http", "203.0.113.7"]
    );

    let mut client = connect(&node, PROXY);
    client.send_request("GET /").await;
    assert!(client.is_reset().await);

    let response = connect(&node, STRANGER).ask("GET /").await;
    assert_eq!(forwarded_headers(&response), [STRANGER, "http", STRANGER]);

    // The header does not reach the backend of a TCP route.
    let node = tcp_gateway(settings);
    let mut client = connect(&node, PROXY);
    client.send(&format!("{PROXY_HEADER}hello")).await;
    assert_eq!(client.receive().await.unwrap(), "hello");
}

#[tokio::test(start_paused = true)]
async fn the_idle_timeout_also_applies_before_a_complete_request() {
    let http2_preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    for timeout in [4, 600] {
        for first_bytes in ["", "GET / HT", http2_preface] {
            let node = web_gateway(json!({"idleTimeoutSeconds": timeout}));
            let mut client = connect(&node, PROXY);
            let start = Instant::now();
            client.send(first_bytes).await;

            client.is_reset().await;
            let seconds = start.elapsed().as_secs();
            assert!(
                (timeout..=timeout * 5 / 2).contains(&seconds),
                "{first_bytes:?}: {seconds} s"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_closed_and_a_stalled_one_is_reset() {
    let settings = json!({"idleTimeoutSeconds": 600, "streamTimeoutSeconds": 20});
    let upgrade = "GET /|Connection: Upgrade|Upgrade: websocket";

    for (request, timeout, is_reset) in [
        ("GET /", 600, false),
        ("GET /poll", 20, true),
        ("GET /stream", 20, true),
        (upgrade, 20, true),
    ] {
        let node = web_gateway(settings.clone());
        let mut client = connect(&node, PROXY);
        let start = Instant::now();
        client.send_request(request).await;

        assert_eq!(client.is_reset().await, is_reset, "{request}");
        let seconds = start.elapsed().as_secs();
        assert!(
            (timeout..=timeout * 3 / 2).contains(&seconds),
            "{request}: {seconds} s"
        );
    }

    let node = tcp_gateway(settings);
    let mut client = connect(&node, PROXY);
    for _ in 0..5 {
        sleep(Duration::from_secs(19)).await;
        assert!(client.echoes().await);
    }
    assert!(client.is_reset().await);
}

#[tokio::test(start_paused = true)]
async fn the_access_log_has_each_request_however_it_ends() {
    let node = web_gateway(json!({"hasAccessLog": true, "trustedHops": 1}));
    let log = &node.context.access_log;

    connect(&node, PROXY)
        .ask("GET /download?token=secret|x-forwarded-for: 1.1.1.1")
        .await;
    sleep(Duration::from_secs(5)).await;

    let entry = log.take_entry().unwrap();
    let request = entry.request.as_ref().unwrap();
    assert_eq!((request.path.as_str(), request.status), ("/download", 200));
    assert!(request.bytes > 0);
    assert_eq!(entry.client.to_string(), "1.1.1.1");
    assert_eq!(entry.route.as_deref(), Some("HTTPRoute/shop/web"));
    assert_eq!(entry.backend, Some(backend(1)));
    assert!(!format!("{entry:?}").contains("secret"));

    let mut leaving = connect(&node, PROXY);
    leaving.send_request("GET /poll").await;
    sleep(Duration::from_secs(1)).await;
    drop(leaving);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(log.take_entry().unwrap().request.unwrap().status, 499);

    let silent = web_gateway(json!({}));
    connect(&silent, PROXY).ask("GET /").await;
    sleep(Duration::from_secs(1)).await;
    assert!(silent.context.access_log.take_entry().is_none());
}

#[tokio::test(start_paused = true)]
async fn the_access_log_names_the_backend_that_has_failed() {
    let backends = [Listener::Refuses];
    let setup = GatewaySetup {
        frontend: json!({"hasAccessLog": true}),
        ..GatewaySetup::http(&backends)
    };
    let node = setup.start();

    connect(&node, STRANGER).ask("GET /").await;
    sleep(Duration::from_secs(5)).await;

    let entry = node.context.access_log.take_entry().unwrap();
    assert!(entry.request.unwrap().status >= 500);
    assert_eq!(entry.backend, Some(backend(1)));
}
