//! Rules for HTTP, gRPC, TLS and Kafka, as pods see them.

mod balancing;
mod crashes;
mod gateway;
mod interop;
mod mtls;
mod peers;
mod tenants;
mod trouble;

use std::io::{Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use landbridge_demo::Mesh;
use landbridge_demo::layer7::{Client, mirror, policy, policy_with};
use landbridge_demo::names::{API, Servers, resolve};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, wait_until};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::server::TcpIncoming;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::scene::Scene;
use crate::two_clusters::start_with;

/// Each pod `app: web` has a [`mirror`] there.
const PORT: u16 = 9000;

type L7Scene = Scene<L7Fixture>;

#[derive(Default)]
struct L7Fixture {
    servers: Servers,
}

impl L7Scene {
    /// Starts the clusters of the demo, and connects them with these flags.
    fn start(stem: &str, flags: Flags<'_>, connect: &str) -> Option<Self> {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return None;
        }
        let mut scene = Self {
            fixture: L7Fixture::default(),
            mesh: start_with(stem, flags),
        };
        assert_eq!(
            scene.clusterctl(&format!("connect a b{connect}")).code,
            Some(0),
            "{}",
            scene.mesh.log_tails()
        );
        for pod in ["web-a1", "web-a2", "web-b1", "web-b2"] {
            scene.serve(pod, PORT);
        }
        Some(scene)
    }

    fn listen(&self, pod: &str, port: u16) -> TcpListener {
        self.host(pod)
            .inside(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))
            .unwrap()
            .unwrap()
    }

    fn serve(&mut self, pod: &str, port: u16) {
        let listener = self.listen(pod, port);
        self.fixture.servers.accept(listener, mirror).unwrap();
    }

    fn at(&self, pod: &str) -> SocketAddr {
        (self.pod(pod).address(), PORT).into()
    }

    fn connect(&self, from: &str, to: SocketAddr) -> Client {
        Client::connect(&self.host(from), to).unwrap()
    }

    /// The status of a request on a new connection, or 0.
    fn status(&self, from: &str, to: SocketAddr, request: &str) -> u16 {
        Client::connect(&self.host(from), to)
            .and_then(|mut client| client.ask(request))
            .map_or(0, |response| response.status())
    }

    #[track_caller]
    fn wait_for(&self, from: &str, to: SocketAddr, request: &str, status: u16) {
        wait_until(
            &format!("status {status} for {request} from {from} to {to}"),
            || match self.status(from, to, request) {
                found if found == status => Ok(()),
                found => Err(format!("{found}\n{}", self.mesh.log_tails())),
            },
        );
    }

    /// Gives the servers of both clusters these entries of `rules.http`, for two ports.
    fn allow(&self, rules: &Value) {
        for cluster in [&self.mesh.a, &self.mesh.b] {
            cluster
                .apply("ingress.yaml", &policy("web", "ingress", &http(rules)))
                .unwrap();
        }
    }
}

fn http(rules: &Value) -> Value {
    json!([{"ports": [{"port": PORT.to_string(), "endPort": PORT + 1}], "rules": {"http": rules}}])
}

/// Checks mTLS between connected clusters that another test has started, and returns them without the rule.
pub(crate) fn mtls_works(mesh: Mesh) -> Mesh {
    let mut scene = L7Scene {
        fixture: L7Fixture::default(),
        mesh,
    };
    mtls::only_the_proxies_see_the_bytes(&mut scene);
    scene.mesh
}

#[test]
fn pods_send_only_the_requests_that_rules_allow() {
    let Some(mut scene) = L7Scene::start("layer7", Flags::default(), "") else {
        return;
    };
    let mut from_before = scene.connect("client-a2", scene.at("web-b2"));
    assert_eq!(from_before.ask("GET /admin").unwrap().status(), 200);
    balancing::one_connection_reaches_all_backends(&mut scene);
    gateway::requests_reach_both_clusters(&scene);
    mtls::only_the_proxies_see_the_bytes(&mut scene);
    both_sides_decide(&scene);
    assert!(
        from_before.ask("GET /admin").is_err(),
        "a connection that bypasses the proxy should be reset"
    );
    grpc_has_streams_and_a_status(&scene);
    users_see_the_requests(&scene);
    open_connections_follow_new_rules(&scene);
    tls_is_allowed_by_its_name(&mut scene);
}

/// On one node, between nodes and between clusters, with both IP families.
fn both_sides_decide(scene: &L7Scene) {
    let grpc = "/grpc.health.v1.Health/Watch";
    scene.allow(
        &json!([{"method": "GET|POST", "path": "/public/.*"}, {"path": "/only-ingress"}, {"path": grpc}]),
    );
    let egress =
        http(&json!([{"path": "/public/.*"}, {"path": "/only-egress"}, {"path": "/grpc.*"}]));
    scene
        .mesh
        .a
        .apply("egress.yaml", &policy("client", "egress", &egress))
        .unwrap();
    for server in ["web-a1", "web-a2", "web-b1", "web-b2"] {
        for request in ["GET /only-ingress", "GET /only-egress"] {
            scene.wait_for("client-a1", scene.at(server), request, 403);
        }
        for (own, address) in scene
            .pod("client-a1")
            .addresses()
            .iter()
            .zip(scene.pod(server).addresses())
        {
            let mut client = scene.connect("client-a1", (*address, PORT).into());
            assert_eq!(
                client.ask("PUT /public/a").unwrap().body,
                "Access denied\r\n"
            );
            let response = client
                .ask("GET /x/..//public/%61?token=1234|X-Token: 5678")
                .unwrap();
            assert_eq!(
                response.body,
                "GET /public/a?token=1234 HTTP/1.1\r\nHost: web\r\nX-Token: 5678\r\n\r\n"
            );
            assert_eq!(
                response.head,
                format!(
                    "HTTP/1.1 200 OK\r\nClient: {own}\r\nContent-Length: {}\r\n\r\n",
                    response.body.len()
                )
            );
            let large = format!(
                "POST /public/ HTTP/1.1\r\nHost: web\r\nContent-Length: 300000\r\n\r\n{}",
                "x".repeat(300_000)
            );
            assert!(client.send(large.as_bytes()).unwrap().body == large);
        }
    }
    assert_eq!(
        scene.status("b1", scene.at("web-b1"), "GET /admin"),
        200,
        "the node is always allowed"
    );
    scene.wait_for("client-a2", scene.at("web-b2"), "GET /only-ingress", 403);
}

fn grpc_has_streams_and_a_status(scene: &L7Scene) {
    let listener = scene.listen("web-b1", PORT + 1);
    listener.set_nonblocking(true).unwrap();
    let call = async {
        let (reporter, service) = tonic_health::server::health_reporter();
        let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap());
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, incoming));
        let endpoint = tonic::transport::Endpoint::try_from(format!(
            "http://{}:{}",
            scene.pod("web-b1").address(),
            PORT + 1
        ));
        let mut client = HealthClient::new(endpoint.unwrap().connect().await.unwrap());
        let denied = client
            .check(HealthCheckRequest::default())
            .await
            .unwrap_err();
        assert_eq!(
            (denied.code(), denied.message()),
            (Code::PermissionDenied, "Access denied")
        );
        let mut stream = client
            .watch(HealthCheckRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(stream.message().await.unwrap().unwrap().status, 1);
        reporter
            .set_service_status("", tonic_health::ServingStatus::NotServing)
            .await;
        assert_eq!(stream.message().await.unwrap().unwrap().status, 2);
        reporter.clone().clear_service_status("").await;
        assert_eq!(
            stream.message().await.unwrap(),
            None,
            "the trailers should have the status OK"
        );
    };
    let run = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(call);
    };
    scene.host("client-a1").inside(run).unwrap();
}

fn users_see_the_requests(scene: &L7Scene) {
    let rule = "(HTTP/1.1 GET http://web/public/a), allowed by CiliumNetworkPolicy shop/web-ingress: GET|POST /public/.*";
    let flows = scene.expect(
        "observe b --protocol http --http-method get --http-path ^/public",
        rule,
    );
    assert!(
        flows.contains("a/shop/client-a1:") && !flows.contains("PUT"),
        "{flows}"
    );
    let flows = scene.expect("observe b --protocol http -o json", "HUBBLE_REDACTED");
    assert!(
        !flows.contains("token=1234") && !flows.contains("\"5678\""),
        "{flows}"
    );
    assert!(
        !scene
            .expect("observe b --http-status 4+", "HTTP/1.1 403")
            .contains("HTTP/1.1 200")
    );
    scene.expect(
        "observe b --http-path Health/Watch",
        "HTTP/2 200 grpc-status 0",
    );
    let labels = "reporter=\"server\",source_cluster=\"a\",source_namespace=\"shop\",source_workload=\"client\",\
        destination_cluster=\"b\",destination_namespace=\"shop\",destination_workload=\"web\"";
    let count = format!(
        "hubble_http_requests_total{{method=\"PUT\",{labels},protocol=\"HTTP/1.1\",status=\"403\",grpc_status=\"\"}} 2\n"
    );
    wait_until(&count, || {
        Some(scene.metrics("b1")).filter(|metrics| metrics.contains(&count))
    });
    wait_until("the requests in top", || {
        scene.status("client-a1", scene.at("web-b1"), "GET /public/");
        scene
            .clusterctl("top --requests")
            .text
            .contains("b/shop/web 9000 HTTP")
    });
    let why = |request: &str| {
        scene.clusterctl(&format!("why a/shop/client-a1 b/shop/web-b1:9000{request}"))
    };
    for (request, code, text) in [
        ("", 0, "the proxy allows only"),
        (
            " --http GET+/public/a",
            0,
            "is allowed by CiliumNetworkPolicy shop/web-ingress",
        ),
        (
            " --http GET+/only-egress",
            3,
            "no rule allows GET /only-egress",
        ),
    ] {
        let output = why(request);
        assert!(
            output.code == Some(code) && output.text.contains(text),
            "{request}: {}",
            output.text
        );
    }
    let file = scene.mesh.lab.data().join("stricter.yaml");
    std::fs::write(
        &file,
        policy("web", "ingress", &http(&json!([{"method": "GET"}]))),
    )
    .unwrap();
    let preview = scene.expect(
        &format!("policy preview b -f {}", file.display()),
        "9000/TCP POST /public/",
    );
    assert!(
        preview.contains("GET /only-egress") && !preview.contains("GET /public/"),
        "{preview}"
    );
}

fn open_connections_follow_new_rules(scene: &L7Scene) {
    let [mut client, mut socket] = [(); 2].map(|()| scene.connect("client-b2", scene.at("web-b1")));
    assert_eq!(
        socket
            .ask("GET /public/chat|Connection: Upgrade|Upgrade: websocket")
            .unwrap()
            .status(),
        101
    );
    assert_eq!(
        socket.send(b"no HTTP\r\n\r\n").unwrap().head,
        "no HTTP\r\n\r\n"
    );
    let mut becomes = |request: &str, status| {
        wait_until(request, || client.ask(request).unwrap().status() == status);
    };
    becomes("GET /admin", 403);
    scene.allow(&json!([{"path": "/admin"}]));
    becomes("GET /admin", 200);
    becomes("GET /public/", 403);
    assert_eq!(
        socket.read().unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
    let plain = json!([{"ports": [{"port": PORT.to_string()}]}]);
    scene
        .mesh
        .b
        .apply("ingress.yaml", &policy("web", "ingress", &plain))
        .unwrap();
    becomes("GET /public/", 200);
}

fn tls_is_allowed_by_its_name(scene: &mut L7Scene) {
    let (dns, client) = (scene.pod("web-a2").address(), scene.host("client-a1"));
    scene
        .fixture
        .servers
        .serve_names(&scene.host("web-a2"), dns)
        .unwrap();
    scene.fixture.servers.serve_outside(&scene.mesh).unwrap();
    let rules = json!([
        {"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": [{"matchPattern": "*.example.com"}]}}]},
        {"toFQDNs": [{"matchName": "api.example.com"}], "toPorts": [{"ports": [{"port": "443"}], "serverNames": ["api.example.com"]}]},
    ]);
    scene
        .mesh
        .a
        .apply("egress.yaml", &policy_with("client", "egress", &rules))
        .unwrap();
    scene
        .mesh
        .a
        .apply(
            "ingress.yaml",
            &policy_with("web", "ingress", &json!([{"fromEntities": ["all"]}])),
        )
        .unwrap();
    wait_until("the name to be known", || {
        client
            .inside(|| resolve(dns, "api.example.com", false))
            .unwrap()
            .is_ok()
    });
    for (name, is_allowed) in [("api.example.com", true), ("ads.example.com", false)] {
        let config = landbridge_tls::client_builder()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let (mut hello, mut reply) = (Vec::new(), Vec::new());
        rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap())
            .unwrap()
            .write_tls(&mut hello)
            .unwrap();
        let Client(mut stream) = scene.connect("client-a1", (API[0], 443).into());
        hello
            .chunks(7)
            .for_each(|segment| stream.get_mut().write_all(segment).unwrap());
        stream
            .take(hello.len() as u64)
            .read_to_end(&mut reply)
            .unwrap();
        assert_eq!(
            reply,
            if is_allowed {
                hello
            } else {
                vec![21, 3, 3, 0, 2, 2, 49]
            },
            "{name}"
        );
    }
    assert_eq!(scene.status("client-a1", (API[0], 443).into(), "GET /"), 0);
    scene.expect(
        "observe a --type l7 --verdict DROPPED",
        "api.example.com:443 (world) l7 DROPPED (TLS for ads.example.com)",
    );
}

mod guest {
    use super::*;

    /// For virtual machines.
    #[test]
    fn a_request_passes_both_proxies() {
        let Some(mut scene) = L7Scene::start("l7guest", Flags::default(), "") else {
            return;
        };
        balancing::one_connection_reaches_all_backends(&mut scene);
        gateway::requests_reach_both_clusters(&scene);
        mtls::only_the_proxies_see_the_bytes(&mut scene);
        both_sides_decide(&scene);
    }
}
