//! Balancing per request, as pods see it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Instant;

use landbridge_demo::Outage;
use landbridge_demo::layer7::{Client, Message, policy, policy_with};
use landbridge_lab::{Flags, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tonic::transport::server::TcpIncoming;
use tonic_health::ServingStatus;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::L7Scene;
use crate::scene::CommandOutput;

const PODS: [&str; 4] = ["web-a1", "web-a2", "web-b1", "web-b2"];
/// Ports of the service, and of its backends.
pub(super) const HTTP: u16 = 9100;
const GRPC: u16 = 9101;
const ECHO: u16 = 9102;
const ECHO_BY_PROTOCOL: u16 = 9103;

/// The service in cluster a, with IPv4 and IPv6.
pub(super) fn service(port: u16) -> [SocketAddr; 2] {
    ["10.96.200.2", "fd10:96::c802"].map(|address| SocketAddr::new(address.parse().unwrap(), port))
}

/// Returns the body of each request, and names both ends in headers. A header such as `Trouble-10.1.1.2: 500`, `hang` or `close`
/// lets the backend with this address fail.
fn backend(stream: TcpStream) -> io::Result<()> {
    let [own, client] =
        [stream.local_addr()?, stream.peer_addr()?].map(|end| end.ip().to_canonical());
    let mut connection = Client(BufReader::new(stream));
    loop {
        let request = connection.read()?;
        let status = match request.header(&format!("trouble-{own}")) {
            Some("close") => return Ok(()),
            Some("hang") => return connection.read().map(drop),
            _ if request.header("upgrade").is_some() => "101",
            status => status.unwrap_or("200"),
        };
        let (body, option) = (
            &request.body,
            request.header("option").unwrap_or("keep-alive"),
        );
        let head = format!(
            "HTTP/1.1 {status} OK\r\nServer: {own}\r\nClient: {client}\r\nConnection: {option}"
        );
        let rest = if status == "101" {
            "Upgrade: websocket".to_owned()
        } else {
            format!("Content-Length: {}", body.len())
        };
        connection
            .0
            .get_mut()
            .write_all(format!("{head}\r\n{rest}\r\n\r\n{body}").as_bytes())?;
        if status == "101" {
            return echo(connection.0.into_inner());
        } else if option == "close" {
            return Ok(());
        }
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "servers get their connection"
)]
fn echo(stream: TcpStream) -> io::Result<()> {
    io::copy(&mut &stream, &mut &stream).map(drop)
}

impl L7Scene {
    fn serve_at(&mut self, pods: &[&str], port: u16, serve: fn(TcpStream) -> io::Result<()>) {
        for pod in pods {
            let listener = self.listen(pod, port);
            self.fixture.servers.accept(listener, serve).unwrap();
        }
    }

    pub(super) fn start_balanced(&mut self) {
        self.serve_at(&PODS, HTTP, backend);
        self.balance(json!({}));
    }

    /// Declares the global service in both clusters, with further annotations.
    fn balance(&self, mut annotations: Value) {
        annotations["service.cilium.io/global"] = "true".into();
        annotations
            .as_object_mut()
            .unwrap()
            .entry("service.cilium.io/lb-l7")
            .or_insert("enabled".into());
        let ports = json!([{"name": "http", "port": HTTP}, {"name": "grpc", "port": GRPC, "appProtocol": "grpc"},
            {"name": "echo", "port": ECHO}, {"name": "echo2", "port": ECHO_BY_PROTOCOL, "appProtocol": "echo"}]);
        let mut manifest = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "balanced", "namespace": "shop", "annotations": annotations},
            "spec": {"ipFamilyPolicy": "PreferDualStack", "selector": {"app": "web"}, "ports": ports}});
        self.mesh
            .b
            .apply("balanced.yaml", &manifest.to_string())
            .unwrap();
        manifest["spec"]["clusterIPs"] = json!(service(0).map(|at| at.ip()));
        self.mesh
            .a
            .apply("balanced.yaml", &manifest.to_string())
            .unwrap();
    }

    /// The pod that has sent a response, or else its status.
    fn sender(&self, response: &Message) -> String {
        let address: Option<IpAddr> = response
            .header("server")
            .map(|address| address.parse().unwrap());
        let pod = PODS.into_iter().find(|pod| {
            address.is_some_and(|address| self.pod(pod).addresses().contains(&address))
        });
        pod.filter(|_| response.status() == 200)
            .map_or_else(|| response.status().to_string(), str::to_owned)
    }

    /// Sends a request `count` times. Returns who has answered how often, such as `503: 1, web-a1: 2`.
    fn spread(&self, client: &mut Client, request: &str, count: usize) -> String {
        let mut counts = BTreeMap::<_, usize>::new();
        for _ in 0..count {
            *counts
                .entry(
                    client
                        .ask(request)
                        .map_or_else(|error| error.to_string(), |found| self.sender(&found)),
                )
                .or_default() += 1;
        }
        counts
            .iter()
            .map(|(sender, count)| format!("{sender}: {count}"))
            .collect::<Vec<_>>()
            .join(", ")
    }

    #[track_caller]
    fn wait_for_spread(
        &self,
        client: &mut Client,
        (request, count): (&str, usize),
        expected: &str,
    ) {
        wait_until(expected, || {
            Some(self.spread(client, request, count))
                .filter(|found| found != expected)
                .map_or(Ok(()), Err)
        });
    }

    /// Connects until the requests of one connection reach all backends in turn.
    #[track_caller]
    pub(super) fn connect_balanced(&self, from: &str, to: SocketAddr) -> Client {
        wait_until("a connection to reach all backends", || {
            let mut client =
                Client::connect(&self.host(from), to).map_err(|error| error.to_string())?;
            match self.spread(&mut client, "GET /", 8) {
                found if found == "web-a1: 2, web-a2: 2, web-b1: 2, web-b2: 2" => Ok(client),
                found => Err(format!("{found}\n{}", self.mesh.log_tails())),
            }
        })
    }

    fn trouble(&self, pods: &[&str], what: &str) -> String {
        pods.iter()
            .map(|pod| format!("|Trouble-{}: {what}", self.pod(pod).address()))
            .collect::<Vec<_>>()
            .concat()
    }
}

pub(super) fn one_connection_reaches_all_backends(scene: &mut L7Scene) {
    scene.start_balanced();
    let [mut client, mut client6] = service(HTTP).map(|to| scene.connect_balanced("client-a1", to));
    for (client, own) in [&mut client, &mut client6]
        .into_iter()
        .zip(scene.pod("client-a1").addresses())
    {
        let response = client.ask("GET /|Option: close").unwrap();
        assert_eq!(
            (response.header("client"), response.header("connection")),
            (Some(&*own.to_string()), None)
        );
    }
    let request = format!("GET /{}", scene.trouble(&["web-b1"], "close"));
    assert!(
        scene
            .spread(&mut client, &request, 4)
            .split(", ")
            .all(|part| part.starts_with("web-")),
        "another backend should get the request"
    );
    scene.balance(json!({"landbridge.io/weights": "a=3, b=1"}));
    scene.wait_for_spread(
        &mut client,
        ("GET /", 8),
        "web-a1: 3, web-a2: 3, web-b1: 1, web-b2: 1",
    );
}

/// The backends of cluster b say that they do not serve. One of them then shuts down with a GOAWAY.
fn grpc_calls_share_one_connection(scene: &L7Scene) {
    let listeners = PODS.map(|pod| (pod, scene.listen(pod, GRPC)));
    let calls = async {
        let mut stops = Vec::new();
        for (pod, listener) in listeners {
            listener.set_nonblocking(true).unwrap();
            let ((reporter, service), (stop, stopped)) = (
                tonic_health::server::health_reporter(),
                tokio::sync::oneshot::channel::<()>(),
            );
            reporter
                .set_service_status(
                    "",
                    if pod.contains("-a") {
                        ServingStatus::Serving
                    } else {
                        ServingStatus::NotServing
                    },
                )
                .await;
            let incoming = TcpIncoming::from(tokio::net::TcpListener::from_std(listener).unwrap());
            let server = tonic::transport::Server::builder();
            tokio::spawn(
                server
                    .serve_with_incoming_shutdown(service, incoming, async { drop(stopped.await) }),
            );
            stops.push(stop);
        }
        let endpoint =
            tonic::transport::Endpoint::try_from(format!("http://{}", service(GRPC)[0])).unwrap();
        let mut client = HealthClient::new(endpoint.connect().await.unwrap());
        let mut stream = client
            .watch(HealthCheckRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert!(stream.message().await.unwrap().is_some());
        drop(stream);
        let mut serving = 0;
        for number in 0..200 {
            serving += i32::from(
                client
                    .check(HealthCheckRequest::default())
                    .await
                    .unwrap()
                    .into_inner()
                    .status
                    == 1,
            );
            if number == 99 {
                assert_eq!(serving, 50);
                stops.pop();
            }
        }
        assert!(serving > 100, "{serving}");
    };
    let run = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(calls);
    };
    scene.host("client-a1").inside(run).unwrap();
}

mod full {
    use super::*;

    #[test]
    fn failing_backends_cost_no_request() {
        let Some(mut scene) = L7Scene::start("l7retry", Flags::default(), " --encryption off")
        else {
            return;
        };
        // The last one refuses connections.
        scene.serve_at(&PODS[..3], HTTP, backend);
        scene.balance(json!({"landbridge.io/eject-after": "0"}));
        let mut client = wait_until("balanced requests", || {
            let mut client = Client::connect(&scene.host("client-a1"), service(HTTP)[0]).ok()?;
            Some(scene.spread(&mut client, "GET /", 8))
                .filter(|found| found.matches("web-").count() == 3)
                .map(|_| client)
        });
        for (method, len) in [("POST", 100_000), ("PUT", 20_000)] {
            let (body, trouble) = (
                "x".repeat(len),
                scene
                    .trouble(&PODS[..usize::from(method == "PUT")], "close")
                    .replace('|', "\r\n"),
            );
            let request = format!(
                "{method} / HTTP/1.1\r\nHost: web{trouble}\r\nContent-Length: {len}\r\n\r\n{body}"
            );
            assert!(
                (0..8).all(|_| client.send(request.as_bytes()).unwrap().body == body),
                "{method}"
            );
        }
        scene.serve_at(&PODS[3..], HTTP, backend);
        let with =
            |method: &str, what: &str| format!("{method} /{}", scene.trouble(&["web-b1"], what));
        let one_gets = |status: u16| format!("{status}: 1, web-a1: 1, web-a2: 1, web-b2: 1");
        assert_eq!(
            scene.spread(&mut client, &with("POST", "close"), 4),
            one_gets(502),
            "it may have been processed"
        );
        assert_eq!(
            scene.spread(&mut client, &with("GET", "503"), 4),
            one_gets(503)
        );

        scene.balance(json!({"landbridge.io/eject-after": "0", "landbridge.io/retry-codes": "503",
            "landbridge.io/try-timeout": "1s", "landbridge.io/request-timeout": "4s", "landbridge.io/max-requests": "2"}));
        wait_until("the retries", || {
            !scene
                .spread(&mut client, &with("GET", "503"), 4)
                .contains("503")
        });
        assert_eq!(
            scene.spread(&mut client, &with("POST", "503"), 4),
            one_gets(503)
        );
        assert!(
            scene
                .spread(&mut client, &with("GET", "hang"), 4)
                .starts_with("web-")
        );
        assert_eq!(
            scene.spread(&mut client, &with("POST", "hang"), 4),
            one_gets(504)
        );

        let hanging = format!(
            "POST / HTTP/1.1|Host: web{}||",
            scene.trouble(&PODS, "hang")
        )
        .replace('|', "\r\n");
        let mut waiting = [(); 3].map(|()| scene.connect("client-a1", service(HTTP)[0]));
        for client in &mut waiting {
            client.0.get_mut().write_all(hanging.as_bytes()).unwrap();
        }
        assert_eq!(
            scene.status("client-a2", service(HTTP)[0], "GET /"),
            200,
            "each pod has its own limit"
        );
        let mut statuses = waiting.map(|mut client| client.read().unwrap().status());
        statuses.sort_unstable();
        assert_eq!(statuses, [503, 504, 504]);

        // With all backends failing, the budget ends the retries: 100 in ten seconds, and one for
        // five requests.
        let errors = || -> u64 {
            let series = "landbridge_agent_service_connects_total{called_service=\"shop/balanced\",result=\"server_error\"} ";
            scene
                .metrics("a2")
                .lines()
                .find_map(|line| line.strip_prefix(series)?.parse().ok())
                .unwrap_or_default()
        };
        let (mut other, failing) = (
            scene.connect("client-a2", service(HTTP)[0]),
            format!("GET /{}", scene.trouble(&PODS, "503")),
        );
        let begin = Instant::now();
        assert_eq!(scene.spread(&mut other, &failing, 300), "503: 300");
        let budget_periods = begin.elapsed().as_secs() / 10 + 2;

        wait_until("the count", || errors() > 400);
        assert!(
            errors() <= 300 + 300 / 5 + 100 * budget_periods,
            "{} tries",
            errors()
        );

        scene.balance(
            json!({"landbridge.io/ejection-time": "10m", "landbridge.io/request-timeout": "200ms"}),
        );
        wait_until("the ejection", || {
            !scene
                .spread(&mut client, &with("POST", "500"), 40)
                .contains("500")
        });
        scene.expect("status a", "answers requests with errors and is ejected");
        scene.expect(
            "why a/shop/client-a1 shop/balanced:9100",
            "selects one of them for each request",
        );
        assert!(
            scene.spread(&mut other, "GET /", 8).contains("web-b1"),
            "it is ejected for one pod"
        );
        let hanging = format!("POST /{}", scene.trouble(&["web-b2"], "hang"));
        wait_until("the second ejection", || {
            !scene.spread(&mut client, &hanging, 20).contains("504")
        });
    }

    #[test]
    fn a_response_before_the_end_of_an_upload_arrives() {
        let Some(mut scene) = L7Scene::start("l7early", Flags::default(), " --encryption off")
        else {
            return;
        };
        // It closes with unread data, which resets the connection.
        scene.serve_at(&PODS, ECHO, |mut stream| {
            stream.read_exact(&mut vec![0; 200_000])?;
            stream.write_all(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
        });
        one_connection_reaches_all_backends(&mut scene);
        let upload = format!(
            "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 9000000\r\n\r\n{}",
            "x".repeat(9_000_000)
        );
        for _ in 0..40 {
            let mut client = scene.connect("client-a1", service(ECHO)[0]);
            let response = client
                .send(upload.as_bytes())
                .or_else(|_| client.read())
                .unwrap();
            assert_eq!(response.status(), 413, "{}", response.body);
        }
    }

    #[test]
    fn keep_alive_clients_leave_a_drained_and_a_dead_cluster() {
        let Some(mut scene) = L7Scene::start("l7leave", Flags::default(), "") else {
            return;
        };
        scene.start_balanced();
        let clients = [(); 4].map(|()| scene.connect_balanced("client-a1", service(HTTP)[0]));
        grpc_calls_share_one_connection(&scene);
        let (is_done, senders) = (AtomicBool::new(false), Mutex::new(Vec::new()));
        // Whether the next 100 responses include some of cluster b.
        let uses_b = || {
            senders
                .lock()
                .unwrap()
                .retain(|sender: &String| !sender.starts_with("web-"));
            wait_until("100 responses", || senders.lock().unwrap().len() >= 100);
            senders
                .lock()
                .unwrap()
                .iter()
                .any(|sender| sender.starts_with("web-b"))
        };
        thread::scope(|scope| {
            for mut client in clients {
                let (scene, is_done, senders) = (&scene, &is_done, &senders);
                scope.spawn(move || {
                    while !is_done.load(Relaxed) {
                        let sender = scene.sender(&client.ask("GET /").unwrap());
                        senders.lock().unwrap().push(sender);
                    }
                });
            }
            let steps = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                let CommandOutput { code, text } = scene.clusterctl("drain b --wait-idle --force");
                assert_eq!(code, Some(0), "{text}");
                assert!(!uses_b());
                assert_eq!(scene.clusterctl("undrain b").code, Some(0));
                wait_until("cluster b to return", uses_b);
                // Its packets are lost, and no connection ends.
                Outage::DeadCluster.begin(&scene.mesh).unwrap();
                wait_until("cluster b to be left", || !uses_b());
            }));
            is_done.store(true, Relaxed);
            steps.unwrap();
        });
        let failed: Vec<_> = senders
            .into_inner()
            .unwrap()
            .into_iter()
            .filter(|sender| !sender.starts_with("web-"))
            .collect();
        assert_eq!(failed, [""; 0]);
    }

    #[test]
    fn policies_and_other_protocols_work_as_before() {
        for (stem, agents) in [
            ("l7same", &[][..]),
            ("l7samed", &["--host-sockets-only", "--routing", "direct"]),
        ] {
            let Some(mut scene) = L7Scene::start(
                stem,
                Flags {
                    agents,
                    apiservers: &[],
                },
                "",
            ) else {
                return;
            };
            scene.serve_at(&PODS, HTTP, backend);
            for node in scene
                .mesh
                .lab
                .hosts()
                .filter_map(|host| host.node_addresses())
            {
                for (cidr, address) in node.pod_cidrs().into_iter().zip(node.underlay()) {
                    scene
                        .host("wan")
                        .run(
                            "ip",
                            [
                                "route",
                                "replace",
                                &cidr.to_string(),
                                "via",
                                &address.to_string(),
                            ],
                        )
                        .unwrap();
                }
            }
            for port in [ECHO, ECHO_BY_PROTOCOL] {
                scene.serve_at(&PODS, port, echo);
            }
            scene.balance(json!({"landbridge.io/eject-after": "0"}));
            let mut client = scene.connect_balanced("client-a1", service(HTTP)[0]);
            // Unlike the threads of this test, programs pass the hooks for sockets.
            for (from, backends) in [("client-a1", 4), ("a1", 1)] {
                let output = scene
                    .host(from)
                    .run(
                        "curl",
                        ["-sim20", &format!("http://{}/[1-8]", service(HTTP)[0])],
                    )
                    .unwrap();
                let text = String::from_utf8(output.stdout).unwrap();
                let servers: BTreeSet<_> = text
                    .lines()
                    .filter(|line| line.starts_with("Server: "))
                    .collect();
                assert_eq!(servers.len(), backends, "{stem}, {from}: {text}");
            }
            for port in [ECHO, ECHO_BY_PROTOCOL] {
                assert_eq!(
                    scene
                        .connect("client-a1", service(port)[0])
                        .send(b"x\r\n\r\n")
                        .unwrap()
                        .head,
                    "x\r\n\r\n"
                );
            }
            let mut socket = scene.connect("client-a1", service(HTTP)[0]);
            assert_eq!(
                socket
                    .ask("GET /|Connection: Upgrade|Upgrade: websocket|Option: Upgrade")
                    .unwrap()
                    .status(),
                101
            );
            assert_eq!(
                socket.send(b"no HTTP\r\n\r\n").unwrap().head,
                "no HTTP\r\n\r\n"
            );

            // The client may call only the backends of its own cluster, and these allow one path
            // less.
            let allow = |paths: &str| json!([{"ports": [{"port": HTTP.to_string()}], "rules": {"http": [{"path": paths}]}}]);
            let egress = json!([{"toEndpoints": [{"matchLabels": {"io.cilium.k8s.policy.cluster": "a"}}], "toPorts": allow("/|/egress")}]);
            scene
                .mesh
                .a
                .apply("egress.yaml", &policy_with("client", "egress", &egress))
                .unwrap();
            scene
                .mesh
                .a
                .apply(
                    "ingress.yaml",
                    &policy("web", "ingress", &allow("/|/ingress")),
                )
                .unwrap();
            for (request, expected) in [
                ("GET /ingress", "403: 4"),
                ("GET /egress", "403: 4"),
                ("GET /", "403: 2, web-a1: 1, web-a2: 1"),
            ] {
                scene.wait_for_spread(&mut client, (request, 4), expected);
            }
            // A pod is its own backend, too.
            for to in service(HTTP) {
                scene.connect_balanced("web-a1", to);
            }

            let mut client = scene.connect_balanced("web-a2", service(HTTP)[0]);
            scene.balance(json!({"service.cilium.io/lb-l7": "disabled"}));
            wait_until("the last response", || {
                client.ask("GET /").unwrap().header("connection") == Some("close")
            });
            assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
            let is_pinned = |from: &str| {
                let client = Client::connect(&scene.host(from), service(HTTP)[0]);
                client.is_ok_and(|mut client| {
                    scene
                        .spread(&mut client, "GET /", 4)
                        .strip_prefix("web-")
                        .is_some_and(|rest| rest.ends_with(": 4"))
                })
            };
            assert!(is_pinned("web-a2"));

            // Without proxy and agent, connections are balanced.
            scene.balance(json!({"landbridge.io/weights": "a=0, b=1"}));
            wait_until("requests to be balanced again", || !is_pinned("web-a2"));
            for program in ["landbridge-agent", "landbridge-proxy"] {
                let pid = scene.host("a2").find_process(program).unwrap();
                kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL).unwrap();
            }
            wait_until("connections to keep their backend", || is_pinned("web-a2"));
        }
    }
}
