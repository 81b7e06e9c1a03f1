//! Gateways from manifests, as their clients see them. `cargo xtask soak gateway` tests the details of the API.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use landbridge_demo::Outage;
use landbridge_demo::layer7::{Client, policy_with, start_successor};
use landbridge_lab::{Flags, wait_until};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use serde_json::{Value, json};

use super::{L7Scene, PORT, http};

/// A client outside of the mesh.
const OUTSIDE: &str = "wan";

/// The Gateway, with IPv4 and IPv6.
pub(super) fn gateway(port: u16) -> [SocketAddr; 2] {
    ["172.30.1.239", "fd30:1::ef"].map(|address| SocketAddr::new(address.parse().unwrap(), port))
}

fn object(kind: &str, name: &str, spec: &Value) -> String {
    let version = if kind == "Service" {
        "v1"
    } else {
        "gateway.networking.k8s.io/v1"
    };
    let metadata = json!({"name": name, "namespace": "shop", "annotations": {"service.cilium.io/global": "true"}});
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}).to_string()
}

fn route(kind: &str, listener: &str, mut rule: Value) -> String {
    rule["backendRefs"] = json!([{"name": "mirror", "port": PORT}]);
    object(
        kind,
        listener,
        &json!({"parentRefs": [{"name": "door", "sectionName": listener}], "rules": [rule]}),
    )
}

impl L7Scene {
    /// Declares a Gateway in cluster a, with a route from port 80 to the global service `mirror`, and waits for it.
    pub(super) fn open_gateway(&self, more_listeners: &[Value]) {
        let ports = ["TCP", "UDP"].map(
            |protocol| json!({"name": protocol.to_lowercase(), "port": PORT, "protocol": protocol}),
        );
        for cluster in [&self.mesh.a, &self.mesh.b] {
            cluster
                .apply(
                    "mirror.yaml",
                    &object(
                        "Service",
                        "mirror",
                        &json!({"selector": {"app": "web"}, "ports": ports}),
                    ),
                )
                .unwrap();
        }
        let listeners = [
            &[json!({"name": "http", "port": 80, "protocol": "HTTP"})],
            more_listeners,
        ]
        .concat();
        let spec = json!({"gatewayClassName": "landbridge", "addresses": gateway(0).map(|at| json!({"value": at.ip()})), "listeners": listeners});
        let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}});
        let route = route(
            "HTTPRoute",
            "http",
            json!({"matches": [{"path": {"value": "/shop"}}], "filters": [rewrite]}),
        );
        self.mesh
            .a
            .apply(
                "gateway.yaml",
                &[object("Gateway", "door", &spec), route].join("\n---\n"),
            )
            .unwrap();
        for to in gateway(80) {
            self.wait_for(OUTSIDE, to, "GET /shop", 200);
        }
    }

    /// Waits until the Gateway of node a1 has sent a request to a cluster.
    #[track_caller]
    fn wait_for_backends(&self, cluster: &str) {
        let count = |metrics: String| {
            metrics.contains(&format!("destination_cluster=\"{cluster}\",destination_namespace=\"shop\",destination_workload=\"web\""))
        };
        wait_until(
            &format!("requests of the Gateway to cluster {cluster}"),
            || {
                self.status("client-a1", gateway(80)[0], "GET /shop") == 200
                    && count(self.metrics("a1"))
            },
        );
    }
}

pub(super) fn requests_reach_both_clusters(scene: &L7Scene) {
    scene.open_gateway(&[]);

    // The addresses of a new Gateway move until all nodes serve it, which resets external connections. So an exchange is repeated
    // after a connection error, but not after a wrong response.
    for to in gateway(80) {
        wait_until("an exchange with the Gateway", || -> io::Result<()> {
            let mut client = Client::connect(&scene.host(OUTSIDE), to)?;
            let own = client.0.get_ref().local_addr()?.ip();
            let sent = format!(
                "GET /a?b HTTP/1.1\r\nHost: web\r\nx-forwarded-for: {own}\r\nx-forwarded-proto: http\r\n\r\n"
            );

            assert_eq!(client.ask("GET /shop/x/../a?b")?.body, sent);
            for request in ["GET /shop/../admin", "GET /shopping"] {
                assert_eq!(client.ask(request)?.status(), 404, "{request}");
            }
            Ok(())
        });
    }
    scene.wait_for_backends("b");
    let answer = scene.expect(
        "why a/shop/client-a1 shop/landbridge-gateway-door:80 --http GET+/shop",
        "can connect",
    );
    let hops = [
        "shop/door.gateway.a1",
        "HTTPRoute shop/http of Gateway shop/door leads to service shop/mirror:9000",
        "b/shop/web-b1",
    ];
    assert!(hops.iter().all(|hop| answer.contains(hop)), "{answer}");

    let mut open_connections = Vec::new();
    for from in [OUTSIDE, "client-a1"] {
        for to in gateway(80) {
            let client = wait_until("an open connection", || -> io::Result<Client> {
                let mut client = Client::connect(&scene.host(from), to)?;
                assert_eq!(client.ask("GET /shop")?.status(), 200);
                Ok(client)
            });
            open_connections.push((from, to, client));
        }
    }
    scene.mesh.a.delete("gateway.yaml").unwrap();
    for (from, to, mut client) in open_connections {
        let ending = client.read().unwrap_err().kind();
        assert_eq!(ending, ErrorKind::ConnectionReset, "from {from} to {to}");
    }
    wait_until("the Gateway to leave its node", || {
        let names = scene.expect("bpf ipcache list a/a1", "client-a1");
        if names.contains("door.gateway") {
            Err(names)
        } else {
            Ok(())
        }
    });
}

/// Opens the Gateways `door` and `hatch`. Each is the backend of the other: for `/loop`, TCP port 7000 and UDP port 7001.
fn open_loop(scene: &L7Scene) {
    let routes = [
        ("HTTP", 80, "TCP"),
        ("TCP", 7000, "TCP"),
        ("UDP", 7001, "UDP"),
    ];
    let listeners = routes.map(
        |(kind, port, _)| json!({"name": kind.to_lowercase(), "port": port, "protocol": kind}),
    );
    let ports = routes.map(
        |(kind, port, protocol)| json!({"name": kind.to_lowercase(), "port": port, "protocol": protocol}),
    );
    scene.open_gateway(&listeners[1..]);
    let (door, hatch) = (gateway(0)[0].ip().to_string(), "172.30.1.238");
    let spec = json!({"gatewayClassName": "landbridge", "addresses": [{"value": hatch}], "listeners": listeners});
    let mut objects = vec![object("Gateway", "hatch", &spec)];
    for (name, parent, path, next) in [
        ("self", "door", "/self", &*door),
        ("there", "door", "/loop", hatch),
        ("back", "hatch", "/loop", &door),
    ] {
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": name, "namespace": "shop", "labels": {"kubernetes.io/service-name": name}},
            "ports": ports, "endpoints": [{"addresses": [next]}]});
        objects.extend([
            object("Service", name, &json!({"ports": ports})),
            slice.to_string(),
        ]);
        for (kind, port, _) in routes
            .into_iter()
            .filter(|(kind, ..)| path == "/loop" || *kind == "HTTP")
        {
            let mut rule = json!({"backendRefs": [{"name": name, "port": port}]});
            if kind == "HTTP" {
                rule["matches"] = json!([{"path": {"value": path}}]);
            }
            let parents = json!([{"name": parent, "sectionName": kind.to_lowercase()}]);
            objects.push(object(
                &format!("{kind}Route"),
                name,
                &json!({"parentRefs": parents, "rules": [rule]}),
            ));
        }
    }
    scene
        .mesh
        .a
        .apply("loop.yaml", &objects.join("\n---\n"))
        .unwrap();
}

/// A Gateway with a UDP route. Each backend replies with its name and with the source address that it has seen.
struct UdpGateway {
    scene: L7Scene,
    /// The backend with this name does not reply.
    hanging_backend: Arc<OnceLock<String>>,
}

impl UdpGateway {
    fn start(lab: &str) -> Option<Self> {
        let scene = L7Scene::start(lab, Flags::default(), "")?;
        let udp_route = route("UDPRoute", "udp", json!({}));
        scene.mesh.a.apply("routes.yaml", &udp_route).unwrap();
        scene.open_gateway(&[json!({"name": "udp", "port": 53, "protocol": "UDP"})]);
        scene.wait_for_backends("b");

        let hanging_backend = Arc::<OnceLock<String>>::default();
        for pod in ["web-a1", "web-a2", "web-b1", "web-b2"] {
            let bind = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)).unwrap();
            let server = scene.host(pod).inside(bind).unwrap();
            let hanging_backend = Arc::clone(&hanging_backend);

            thread::spawn(move || {
                while let Ok((_, source)) = server.recv_from(&mut [0; 8]) {
                    if hanging_backend.get().is_none_or(|name| name != pod) {
                        let _ = server.send_to(format!("{pod} {source}").as_bytes(), source);
                    }
                }
            });
        }
        Some(Self {
            scene,
            hanging_backend,
        })
    }

    fn open_session(&self, address: SocketAddr) -> UdpSocket {
        let bind = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
        let client = self.scene.host(OUTSIDE).inside(bind).unwrap();

        client.connect(address).unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(2)))
            .unwrap();
        client
    }
}

/// Sends datagrams, one at a time, until there is a reply.
fn next_reply(client: &UdpSocket) -> String {
    wait_until("a reply to a datagram", || {
        let mut reply = [0; 128];
        client.send(b"ping")?;
        let len = client.recv(&mut reply)?;
        io::Result::Ok(String::from_utf8_lossy(&reply[..len]).into_owned())
    })
}

mod full {
    use super::*;

    #[test]
    fn policies_see_the_identity_of_a_gateway() {
        let Some(scene) = L7Scene::start("gwpolicy", Flags::default(), "") else {
            return;
        };
        scene.open_gateway(&[]);
        let [to, _] = gateway(80);
        let statuses = |from: &str, request: &str, expected: u16| {
            wait_until(
                &format!("only {expected} for {request} from {from}"),
                || {
                    let found: BTreeSet<_> =
                        (0..8).map(|_| scene.status(from, to, request)).collect();
                    if found == [expected].into() {
                        Ok(())
                    } else {
                        Err(format!("{found:?}"))
                    }
                },
            );
        };
        let rule =
            json!([{"fromEntities": ["ingress"], "toPorts": http(&json!([{"path": "/public"}]))}]);
        for cluster in [&scene.mesh.a, &scene.mesh.b] {
            cluster
                .apply("ingress.yaml", &policy_with("web", "ingress", &rule))
                .unwrap();
        }
        statuses(OUTSIDE, "GET /shop/admin", 403);
        statuses(OUTSIDE, "GET /shop/public", 200);
        assert_eq!(
            scene.status("client-a1", scene.at("web-b1"), "GET /public"),
            0,
            "other pods are no Gateways"
        );
        let answer = scene.expect(
            "why a/shop/client-a1 shop/landbridge-gateway-door:80 --http GET+/shop/admin",
            "cannot connect",
        );
        assert!(answer.contains("no rule allows GET /admin"), "{answer}");

        // Its own rules, for both directions.
        let of_gateway = |direction, rules: &Value| {
            policy_with("door", direction, rules)
                .replace("\"app\"", "\"gateway.networking.k8s.io/gateway-name\"")
        };
        let egress = json!([{"toEntities": ["all"], "toPorts": http(&json!([{"method": "GET"}]))}]);
        scene
            .mesh
            .a
            .apply("egress.yaml", &of_gateway("egress", &egress))
            .unwrap();
        statuses(OUTSIDE, "POST /shop/public", 403);
        statuses(OUTSIDE, "GET /shop/public", 200);
        let of_shop = json!([{"ports": [{"port": "80"}], "rules": {"http": [{"method": "GET", "path": "/shop/.*"}]}}]);
        scene
            .mesh
            .a
            .apply(
                "door.yaml",
                &of_gateway(
                    "ingress",
                    &json!([{"fromEntities": ["world"], "toPorts": of_shop}]),
                ),
            )
            .unwrap();
        statuses(OUTSIDE, "GET /other", 403);
        statuses(OUTSIDE, "GET /shop/public", 200);
        assert_eq!(scene.status("client-a1", to, "GET /shop/public"), 0);
    }

    #[test]
    fn a_loop_between_gateways_ends_and_spares_the_proxy() {
        let Some(scene) = L7Scene::start("gwloop", Flags::default(), "") else {
            return;
        };
        open_loop(&scene);
        let [to, _] = gateway(80);
        scene.wait_for("client-a1", to, "GET /self", 502);
        scene.wait_for("client-a1", to, "GET /loop", 508);

        let proxy = scene.host("a1").find_process("landbridge-proxy").unwrap();
        let sessions = || {
            fs::read_to_string(format!("/proc/{proxy}/net/udp"))
                .unwrap()
                .lines()
                .count()
        };
        let client = scene
            .host("client-a1")
            .inside(|| UdpSocket::bind("0.0.0.0:0"))
            .unwrap()
            .unwrap();
        client.send_to(b"round", gateway(7001)[0]).unwrap();
        let rounds = wait_until("the datagram to stop", || {
            let before = sessions();
            assert_eq!(scene.status("client-a1", to, "GET /loop"), 508);
            (before > 10 && sessions() == before).then_some(before)
        });
        assert!(rounds < 100, "{rounds}");

        let limit = |files| {
            let (pid, maximum) = (
                Pid::from_raw(proxy.cast_signed()),
                getrlimit(Resource::Nofile).maximum,
            );
            prlimit(
                pid,
                Resource::Nofile,
                Rlimit {
                    current: Some(files),
                    maximum,
                },
            )
            .unwrap();
        };
        let mut other = scene.connect("client-a1", to);
        assert_eq!(other.ask("GET /shop").unwrap().status(), 200);
        limit(600);
        assert_eq!(
            scene
                .connect("client-a1", gateway(7000)[0])
                .read()
                .unwrap_err()
                .kind(),
            ErrorKind::ConnectionReset
        );

        // Without any descriptor, a new connection waits.
        limit(0);
        let mut waiting = scene.connect("client-a1", to);
        waiting
            .0
            .get_ref()
            .set_read_timeout(Some(Duration::from_secs(1)))
            .unwrap();
        assert_eq!(
            waiting.ask("GET /shop").unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        limit(600);
        scene.wait_for("client-a1", to, "GET /shop", 200);
        assert_eq!(other.ask("GET /shop").unwrap().status(), 200);
    }

    #[test]
    fn tls_tcp_and_udp_follow_their_routes() {
        let Some(scene) = L7Scene::start("gwtls", Flags::default(), "") else {
            return;
        };
        let apply_secret = |key: Option<&str>, last_year| {
            let mut params = rcgen::CertificateParams::new(["shop.example".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(last_year, 12, 31);
            let own_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let certificate = params.self_signed(&own_key).unwrap().pem();
            let data = json!({"tls.crt": certificate, "tls.key": key.map_or(own_key.serialize_pem(), str::to_owned)});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": "tls", "namespace": "shop"}, "stringData": data});
            scene
                .mesh
                .a
                .apply("secret.yaml", &secret.to_string())
                .unwrap();
            let file = scene.mesh.lab.data().join("ca.crt");
            fs::write(&file, certificate).unwrap();
            file
        };
        let routes = [
            ("HTTPRoute", "https"),
            ("TCPRoute", "tcp"),
            ("UDPRoute", "udp"),
        ]
        .map(|(kind, name)| route(kind, name, json!({})));
        scene
            .mesh
            .a
            .apply("routes.yaml", &routes.join("\n---\n"))
            .unwrap();
        apply_secret(Some("not-a-key-1234"), 2999);
        scene.open_gateway(&[
            json!({"name": "https", "port": 443, "protocol": "HTTPS", "hostname": "shop.example", "tls": {"certificateRefs": [{"name": "tls"}]}}),
            json!({"name": "tcp", "port": 53, "protocol": "TCP"}),
            json!({"name": "udp", "port": 53, "protocol": "UDP"}),
        ]);
        let status = scene.expect(
            "status a",
            "Gateway shop/door, listener https: Secret shop/tls has no unencrypted private key",
        );
        assert!(!status.contains("1234"), "{status}");
        apply_secret(None, 1999);
        scene.expect(
            "status a",
            "the Gateway certificate in Secret shop/tls has expired",
        );
        // The second one replaces the first.
        for version in ["--http1.1", "--http2"] {
            let (ca, resolve) = (
                apply_secret(None, 2999),
                format!("shop.example:443:{}", gateway(0)[0].ip()),
            );
            wait_until("a response with TLS", || {
                let mut curl = scene.host(OUTSIDE).command("curl").unwrap();
                curl.args([
                    "-sS",
                    "-m",
                    "5",
                    version,
                    "--noproxy",
                    "*",
                    "--resolve",
                    &resolve,
                    "https://shop.example/a",
                    "--cacert",
                ])
                .arg(&ca);
                let output = curl.output().unwrap();
                if String::from_utf8_lossy(&output.stdout).contains("x-forwarded-proto: https") {
                    Ok(())
                } else {
                    Err(format!("{output:?}"))
                }
            });
        }
        let servers = ["web-a1", "web-a2", "web-b1", "web-b2"].map(|pod| {
            let server = scene
                .host(pod)
                .inside(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT)))
                .unwrap()
                .unwrap();
            server.set_nonblocking(true).unwrap();
            server
        });
        for to in gateway(53) {
            assert_eq!(
                scene.connect(OUTSIDE, to).ask("GET /x").unwrap().body,
                "GET /x HTTP/1.1\r\nHost: web\r\n\r\n"
            );
            let client = scene
                .host(OUTSIDE)
                .inside(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))
                .unwrap()
                .unwrap();
            client
                .connect(to)
                .and_then(|()| client.set_read_timeout(Some(Duration::from_millis(100))))
                .unwrap();
            wait_until("a datagram to come back", || {
                let mut buffer = [0; 8];
                for (server, (len, from)) in servers
                    .iter()
                    .filter_map(|server| Some((server, server.recv_from(&mut [0; 8]).ok()?)))
                {
                    server.send_to(&b"pong"[..len], from).unwrap();
                }
                client
                    .send(b"ping")
                    .and_then(|_| client.recv(&mut buffer))
                    .is_ok_and(|len| buffer[..len] == *b"pong")
            });
        }
    }

    #[test]
    fn udp_sessions_survive_an_upgrade_of_the_proxy() {
        let Some(udp) = UdpGateway::start("gwudpup") else {
            return;
        };
        let sessions = gateway(53).map(|address| udp.open_session(address));
        let paths_before = sessions.each_ref().map(next_reply);

        let _successors = ["a1", "a2"].map(|node| {
            let successor = start_successor(&udp.scene.host(node), None, &[]).unwrap();
            wait_until("the handover", || successor.log().contains("proxy started"));
            successor
        });

        // This lasts until the old proxies have long begun to drain.
        for _ in 0..30 {
            assert_eq!(sessions.each_ref().map(next_reply), paths_before);
            for address in gateway(53) {
                next_reply(&udp.open_session(address));
            }
            thread::sleep(Duration::from_millis(100));
        }

        // The route keeps its backends, but the sessions lose their port.
        udp.scene
            .open_gateway(&[json!({"name": "udp", "port": 54, "protocol": "UDP"})]);
        for session in sessions {
            wait_until("the session to end with its listener", || {
                session
                    .send(b"ping")
                    .and_then(|_| session.recv(&mut [0; 128]))
                    .is_err()
            });
        }
    }

    #[test]
    fn the_only_udp_client_leaves_a_hanging_backend() {
        let Some(udp) = UdpGateway::start("gwudphang") else {
            return;
        };
        let session = udp.open_session(gateway(53)[0]);
        let next_backend = || next_reply(&session).split(' ').next().unwrap().to_owned();

        // Regular replies show outlier detection that the protocol is not one-way.
        for _ in 0..10 {
            next_backend();
            thread::sleep(Duration::from_millis(500));
        }

        let hanging_backend = next_backend();
        udp.hanging_backend.set(hanging_backend.clone()).unwrap();
        assert_ne!(next_backend(), hanging_backend);

        let address = udp
            .scene
            .mesh
            .a
            .pod(&hanging_backend)
            .or_else(|_| udp.scene.mesh.b.pod(&hanging_backend));
        udp.scene.expect(
            "status a",
            &format!("backend {}:{PORT} (UDP)", address.unwrap().address()),
        );
    }

    #[test]
    fn a_gateway_outlives_agent_proxy_and_a_cluster() {
        let Some(mut scene) = L7Scene::start("gwfaults", Flags::default(), "") else {
            return;
        };
        scene.open_gateway(&[]);
        scene.wait_for_backends("b");
        let (node, [to, _]) = (scene.host("a1"), gateway(80));
        let (is_done, answered) = (AtomicBool::new(false), AtomicUsize::new(0));
        let ask = |from| {
            while !is_done.load(Relaxed) {
                let mut connection = Client::connect(&from, to).unwrap();
                while !is_done.load(Relaxed) {
                    let response = connection.ask("GET /shop").unwrap();
                    assert_eq!(response.status(), 200, "{response:?}");
                    answered.fetch_add(1, Relaxed);
                    if response.header("connection") == Some("close") {
                        break;
                    }
                }
            }
        };
        let successor = thread::scope(|scope| {
            let clients = [OUTSIDE, "client-a1"]
                .map(|name| scene.host(name))
                .map(|from| scope.spawn(move || ask(from)));
            let steps = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                let goes_on = || {
                    let before = answered.load(Relaxed);
                    wait_until("more answers", || answered.load(Relaxed) > before + 200);
                };
                for index in [0, 1] {
                    scene.mesh.a.restart_agent(index).unwrap();
                    goes_on();
                }
                scene.mesh.a.restart_apiserver().unwrap();
                goes_on();
                let (first, successor) = (
                    node.find_process("landbridge-proxy").unwrap(),
                    start_successor(&node, None, &[]).unwrap(),
                );
                wait_until("the first proxy to end", || {
                    !node.processes().contains(&first)
                });
                goes_on();
                Outage::DeadCluster.begin(&scene.mesh).unwrap();
                goes_on();
                successor
            }));
            is_done.store(true, Relaxed);
            for client in clients {
                client.join().unwrap();
            }
            steps.unwrap()
        });

        // Both end, so that the next agent creates a new namespace.
        for pid in [
            node.find_process("landbridge-agent").unwrap(),
            successor.id(),
        ] {
            kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL).unwrap();
        }
        scene.mesh.a.restart_agent(0).unwrap();
        wait_until("the Gateway of the node", || {
            let response = Client::connect(&scene.host("client-a1"), to)
                .and_then(|mut client| client.ask("GET /shop"));
            response.is_ok_and(|response| {
                response.status() == 200
                    && response
                        .header("client")
                        .is_some_and(|own| own.starts_with("10.1.1."))
            })
        });
    }
}
