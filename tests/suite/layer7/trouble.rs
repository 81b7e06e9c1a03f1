//! Other ways to a pod, restarts, and clients that misbehave.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use landbridge_demo::layer7::{Client, policy, policy_with, start_successor};
use landbridge_lab::{Flags, WAIT_TIMEOUT, wait_until};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use serde_json::json;

use super::{L7Scene, PORT, http};

/// "Proxy of the node does not run" among the drop reasons.
const NO_PROXY: u64 = 252;
/// "Rate limit of the proxy exceeded" among the drop reasons.
const RATE_LIMITED: u64 = 198;
const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: mirror, namespace: shop},
    spec: {type: NodePort, clusterIP: 10.96.200.1, selector: {app: web}, ports: [{port: 80, targetPort: 9000, nodePort: 30900}]}}";

fn a_syn_flood_is_limited_for_its_sender_only(scene: &L7Scene, server: SocketAddr) {
    let flood = || {
        for _ in 0..10_000 {
            let _ = std::net::TcpStream::connect_timeout(&server, Duration::from_nanos(1));
        }
    };

    wait_until("SYNs of the flood to be dropped", || {
        scene.host("client-a1").inside(flood).unwrap();
        assert_eq!(scene.status("client-a2", server, "GET /public"), 200);
        scene.mesh.dropped_packets("a", RATE_LIMITED).unwrap() > 0
    });
    scene.wait_for("client-a1", server, "GET /public", 200);
}

mod full {
    use super::*;

    #[test]
    fn every_way_to_a_pod_passes_its_rules() {
        let modes: [(&str, &[&str]); 3] = [
            ("l7ways", &[]),
            ("l7packets", &["--host-sockets-only", "--masquerade=false"]),
            ("l7direct", &["--routing", "direct"]),
        ];
        for (stem, agents) in modes {
            let Some(scene) = L7Scene::start(
                stem,
                Flags {
                    agents,
                    apiservers: &[],
                },
                "",
            ) else {
                return;
            };
            scene.mesh.a.apply("mirror.yaml", SERVICE).unwrap();
            let rules = json!([{"toPorts": http(&json!([{"path": "/public"}]))}]);
            scene
                .mesh
                .a
                .apply("ingress.yaml", &policy_with("web", "ingress", &rules))
                .unwrap();
            scene
                .mesh
                .a
                .apply(
                    "egress.yaml",
                    &policy("client", "egress", &http(&json!([{}]))),
                )
                .unwrap();
            for node in 1..=3 {
                let (pods, node) = (format!("10.1.{node}.0/24"), format!("172.30.1.{node}"));
                scene
                    .host("wan")
                    .run("ip", ["route", "add", &pods, "via", &node])
                    .unwrap();
            }
            let [service, near, far] = ["10.96.200.1:80", "172.30.1.1:30900", "172.30.1.3:30900"]
                .map(|at| at.parse::<SocketAddr>().unwrap());
            let mut ways = vec![
                ("client-a1", service),
                ("wan", near),
                ("wan", far),
                ("a3", scene.at("web-a1")),
                ("client-b1", scene.at("web-a1")),
            ];
            ways.extend(
                agents
                    .contains(&"--masquerade=false")
                    .then(|| ("wan", scene.at("web-a1"))),
            );
            for server in ["web-a1", "web-a2"] {
                scene.wait_for("client-a1", scene.at(server), "GET /admin", 403);
            }
            let large = format!(
                "POST /public HTTP/1.1\r\nHost: web\r\nContent-Length: 100000\r\n\r\n{}",
                "x".repeat(100_000)
            );
            for (from, to) in ways {
                scene.wait_for(from, to, "GET /public", 200);
                for _ in 0..10 {
                    let mut client = scene.connect(from, to);
                    assert!(
                        client
                            .send(large.as_bytes())
                            .is_ok_and(|response| response.body == large),
                        "{stem}: {from} to {to}"
                    );
                    assert_eq!(
                        client.ask("GET /admin").unwrap().status(),
                        403,
                        "{stem}: {from} to {to}"
                    );
                }
            }
        }
    }

    #[test]
    fn no_request_fails_while_agent_and_proxy_are_replaced() {
        let Some(mut scene) = L7Scene::start("l7drain", Flags::default(), " --encryption off")
        else {
            return;
        };
        scene.allow(&json!([{"path": "/public"}]));
        let (client, server, node) = (
            scene.host("client-a1"),
            scene.at("web-b1"),
            scene.host("b1"),
        );
        scene.wait_for("client-a1", server, "GET /admin", 403);
        let signal = |program: &str, signal| {
            let pid = node.find_process(program).unwrap();
            kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
            pid
        };
        let (is_done, answered) = (AtomicBool::new(false), AtomicUsize::new(0));
        let ask = |keeps_alive: bool| {
            while !is_done.load(Relaxed) {
                let mut connection = Client::connect(&client, server).unwrap();
                while !is_done.load(Relaxed) {
                    let response = connection.ask("POST /public").unwrap();
                    assert_eq!(response.status(), 200);
                    answered.fetch_add(1, Relaxed);
                    if !keeps_alive || response.header("connection") == Some("close") {
                        break;
                    }
                }
            }
        };
        let _successors = thread::scope(|scope| {
            let clients = [true, false].map(|keeps_alive| scope.spawn(move || ask(keeps_alive)));
            let steps = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                let goes_on = || {
                    let before = answered.load(Relaxed);
                    wait_until("more answers", || answered.load(Relaxed) > before + 100);
                };
                let first = node.find_process("landbridge-proxy").unwrap();
                signal("landbridge-agent", Signal::KILL);
                goes_on();
                let mut second = start_successor(&node, None, &["--drain-timeout", "3s"]).unwrap();
                wait_until("the first proxy to end", || {
                    !node.processes().contains(&first)
                });
                scene.mesh.b.restart_agent(0).unwrap();
                // Only an agent that has read its store again starts a proxy.
                scene.allow(&json!([{"path": "/public"}, {"path": "/new"}]));
                scene.wait_for("client-a1", server, "GET /new", 200);
                goes_on();
                let mut socket = Client::connect(&client, server).unwrap();
                socket
                    .ask("GET /public|Connection: Upgrade|Upgrade: websocket")
                    .unwrap();
                let third = start_successor(&node, None, &[]).unwrap();
                wait_until("the drain", || {
                    second.log().contains("another proxy has taken over")
                });
                socket.send(b"still open\r\n\r\n").unwrap();
                assert!(second.wait(WAIT_TIMEOUT).unwrap().success() && socket.read().is_err());
                // As systemd restarts it.
                signal("landbridge-proxy", Signal::TERM);
                wait_until("the agent to start one", || {
                    node.find_process("landbridge-proxy")
                        .is_some_and(|pid| pid != third.id())
                });
                goes_on();
                third
            }));
            is_done.store(true, Relaxed);
            for client in clients {
                client.join().unwrap();
            }
            steps.unwrap()
        });

        let mixed = json!([{"ports": [{"port": "8080"}]}, http(&json!([{"path": "/other"}]))[0]]);
        scene
            .mesh
            .b
            .apply("ingress.yaml", &policy("web", "ingress", &mixed))
            .unwrap();
        scene.wait_for("client-a1", server, "GET /other", 200);
        signal("landbridge-agent", Signal::STOP);
        signal("landbridge-proxy", Signal::KILL);
        wait_until("connections to be dropped", || {
            Client::connect(&client, server).is_err()
        });
        assert_eq!(
            scene.status("client-a1", (server.ip(), 8080).into(), "GET /"),
            200
        );
        signal("landbridge-agent", Signal::CONT);
        scene.wait_for("client-a1", server, "GET /admin", 403);
        wait_until("the drops to be counted", || {
            scene.mesh.dropped_packets("b", NO_PROXY).unwrap() > 0
        });
    }

    /// Unlike the threads of this test, a program passes the hooks for sockets, so that its socket
    /// is connected to the first try.
    #[test]
    fn a_late_answer_to_the_first_try_does_not_disturb_the_winner() {
        const CLIENT: &str = r"
        for fd in {10..25}; do eval exec $fd'<>/dev/tcp/10.96.200.1/80'; done
        echo connected
        read
        for fd in {10..25}; do printf 'GET /public HTTP/1.1\r\nHost: web\r\n\r\n' >&$fd; head -n 1 <&$fd; done";

        let Some(scene) = L7Scene::start("l7late", Flags::default(), " --encryption off") else {
            return;
        };
        let rules = policy("client", "egress", &http(&json!([{"path": "/public"}])));
        scene.mesh.a.apply("mirror.yaml", SERVICE).unwrap();
        scene.mesh.a.apply("egress.yaml", &rules).unwrap();
        scene.wait_for(
            "client-a1",
            "10.96.200.1:80".parse().unwrap(),
            "GET /admin",
            403,
        );

        let slow_backend = scene.host("web-a2");
        let drop_syns = |action| {
            let rule = [action, "INPUT", "-p", "tcp", "--syn", "-j", "DROP"];
            slow_backend.run("iptables", rule).unwrap();
        };
        let has_connections = || {
            let sockets = slow_backend.run("ss", ["-Htn", "state", "established"]);
            !sockets.unwrap().stdout.is_empty()
        };
        wait_until("earlier connections to end", || !has_connections());

        drop_syns("--append");
        let mut bash = scene.host("client-a1").command("bash").unwrap();
        bash.args(["-c", CLIENT])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut client = bash.spawn().unwrap();
        let mut lines = BufReader::new(client.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "connected");

        drop_syns("--delete");
        wait_until("a first try to be answered", has_connections);
        wait_until("the proxy to give it up", || !has_connections());

        drop(client.stdin.take());
        let responses: Vec<String> = lines.map(Result::unwrap).collect();
        client.wait().unwrap();
        assert_eq!(responses, ["HTTP/1.1 200 OK"; 16]);
    }

    #[test]
    fn a_connection_through_the_proxy_counts_once() {
        let Some(scene) = L7Scene::start("l7count", Flags::default(), "") else {
            return;
        };
        let rules = policy("client", "egress", &http(&json!([{"method": "GET"}])));
        scene.mesh.a.apply("egress.yaml", &rules).unwrap();
        scene.mesh.a.apply("mirror.yaml", SERVICE).unwrap();
        let service = "10.96.200.1:80".parse().unwrap();
        scene.wait_for("client-a1", service, "PUT /", 403);

        let mut clients = [(); 5].map(|()| scene.connect("client-a1", service));
        for client in &mut clients {
            assert_eq!(client.ask("GET /").unwrap().status(), 200);
        }

        wait_until("the agent to count five connections", || {
            let metrics = scene.metrics("a1");
            let sample = metrics
                .lines()
                .find(|line| line.contains("open_connections{") && line.contains("shop/mirror"));

            match sample {
                Some(line) if line.ends_with(" 5") => Ok(()),
                _ => Err(format!("{sample:?}")),
            }
        });
    }

    /// On one node, these connections have passed only the rules of the server.
    #[test]
    fn the_first_rule_of_a_client_ends_its_open_connections() {
        let Some(scene) = L7Scene::start("l7first", Flags::default(), "") else {
            return;
        };
        scene.allow(&json!([{"path": "/public|/other"}]));
        let server = scene.at("web-a1");
        scene.wait_for("client-a1", server, "GET /admin", 403);
        let [mut client, mut socket] = [(); 2].map(|()| scene.connect("client-a1", server));
        assert_eq!(client.ask("GET /public").unwrap().status(), 200);
        assert_eq!(
            socket
                .ask("GET /public|Connection: Upgrade|Upgrade: websocket")
                .unwrap()
                .status(),
            101
        );
        let rules = http(&json!([{"path": "/other"}]));
        scene
            .mesh
            .a
            .apply("egress.yaml", &policy("client", "egress", &rules))
            .unwrap();
        scene.wait_for("client-a1", server, "GET /public", 403);
        // They end without another packet of the client.
        assert_eq!(
            socket.read().unwrap_err().kind(),
            std::io::ErrorKind::ConnectionReset
        );
        assert_eq!(
            client.read().unwrap_err().kind(),
            std::io::ErrorKind::ConnectionReset
        );
    }

    #[test]
    fn idle_connections_follow_the_identity_of_their_remote_peer() {
        // Shorter than the time until the first regular keep-alive probe, which would also reveal
        // the identity.
        const PATIENCE: Duration = Duration::from_secs(20);

        let Some(scene) = L7Scene::start("l7idle", Flags::default(), "") else {
            return;
        };

        // The pods of cluster a may use `/chat` only with peers whose namespace is not banned.
        let anywhere = json!({"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"});
        let not_banned =
            json!({"key": "io.cilium.k8s.namespace.labels.banned", "operator": "DoesNotExist"});
        for (app, direction, peers) in [
            ("web", "ingress", "fromEndpoints"),
            ("client", "egress", "toEndpoints"),
        ] {
            let rules = json!([
                {peers: [{"matchExpressions": [anywhere]}], "toPorts": http(&json!([{"path": "/public"}]))},
                {peers: [{"matchExpressions": [anywhere, not_banned]}], "toPorts": http(&json!([{"path": "/chat"}]))},
            ]);
            scene
                .mesh
                .a
                .apply(direction, &policy_with(app, direction, &rules))
                .unwrap();
        }

        let sockets = [("client-b1", "web-a1"), ("client-a1", "web-b1")].map(|(client, server)| {
            scene.wait_for(client, scene.at(server), "GET /admin", 403);
            let mut socket = scene.connect(client, scene.at(server));
            let response = socket.ask("GET /chat|Connection: Upgrade|Upgrade: websocket");
            assert_eq!(response.unwrap().status(), 101);
            socket
        });

        // Of two manifests for one object, the first by name counts.
        let banned =
            "{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {banned: now}}}";
        scene.mesh.b.apply("0-namespace.yaml", banned).unwrap();

        for mut socket in sockets {
            socket.0.get_ref().set_read_timeout(Some(PATIENCE)).unwrap();
            assert_eq!(
                socket.read().unwrap_err().kind(),
                std::io::ErrorKind::ConnectionReset
            );
        }
    }

    #[test]
    fn audit_mode_and_open_ports_only_report() {
        let Some(scene) = L7Scene::start(
            "l7audit",
            Flags {
                agents: &["--policy-audit-mode"],
                apiservers: &[],
            },
            "",
        ) else {
            return;
        };
        let open = json!([{"ports": [{"port": PORT.to_string()}]}, http(&json!([{"path": "/public"}]))[0]]);
        scene.allow(&json!([{"path": "/public"}]));
        scene
            .mesh
            .a
            .apply("ingress.yaml", &policy("web", "ingress", &open))
            .unwrap();
        for (server, cluster, verdict) in [("web-b1", "b", "AUDIT"), ("web-a1", "a", "FORWARDED")] {
            wait_until("a flow", || {
                let mut client = scene.connect("client-a1", scene.at(server));
                assert!(
                    client
                        .ask("GET //admin/..%2F")
                        .unwrap()
                        .body
                        .starts_with("GET //admin/..%2F ")
                );
                assert_eq!(
                    client
                        .ask("GET /|Connection: Upgrade|Upgrade: other")
                        .unwrap()
                        .status(),
                    101
                );
                client.send(b"a tunnel\r\n\r\n").unwrap();
                assert_eq!(
                    scene
                        .connect("client-a1", scene.at(server))
                        .send(b"\x01no HTTP\r\n\r\n")
                        .unwrap()
                        .status(),
                    200
                );
                scene
                    .clusterctl(&format!("observe {cluster} --protocol http"))
                    .text
                    .contains(&format!("http-request {verdict}"))
            });
        }
        wait_until("the violations to be counted", || {
            let status = scene.clusterctl("status b").text;
            status
                .lines()
                .any(|line| {
                    line.contains("b1: policies are in audit mode")
                        && !line.contains(" 0 violations")
                })
                .then_some(())
                .ok_or(status)
        });
    }

    /// The numbers are those of issues in Cilium's repository.
    #[test]
    fn bad_clients_hurt_no_others() {
        let Some(scene) = L7Scene::start("l7bad", Flags::default(), "") else {
            return;
        };
        scene.allow(&json!([{"path": "/public"}]));
        let server = scene.at("web-a1");
        scene.wait_for("client-a1", server, "GET /admin", 403);
        let huge = format!(
            "GET /public HTTP/1.1|Host: web|Large: {}||",
            "x".repeat(100_000)
        );
        for (request, status) in [
            (
                "POST /public HTTP/1.1|Host: web|Content-Length: 5|Transfer-Encoding: chunked||0||",
                400,
            ),
            (
                "POST /public HTTP/1.1|Host: web|Transfer-Encoding: chunked|Content-Length: 5||0||",
                400,
            ),
            (
                "POST /public HTTP/1.1|Host: web|Content-Length: 1|Content-Length: 2||ab",
                400,
            ),
            ("GET /public HTTP/1.1|Host: web|Host: other||", 400),
            ("GET /public/..%2Fadmin HTTP/1.1|Host: web||", 400),
            (&huge, 431),
            // 24276: unknown methods, and HTTP/1.0.
            ("PURGE /public HTTP/1.1|Host: web||", 200),
            ("GET /public HTTP/1.0||", 200),
            // 11672: other upgrades are ignored.
            (
                "GET /public HTTP/1.1|Host: web|Connection: Upgrade|Upgrade: TLS/1.2||",
                200,
            ),
            // 25032: an error of the server reaches the client at once.
            ("POST /public HTTP/1.1|Host: web|Status: 500||", 500),
        ] {
            let mut client = scene.connect("client-a1", server);
            let _ = client
                .0
                .get_mut()
                .write_all(request.replace('|', "\r\n").as_bytes());
            let _ = client.0.get_ref().shutdown(Shutdown::Write);
            assert_eq!(
                client.read().unwrap().status(),
                status,
                "{}",
                &request[..request.len().min(100)]
            );
        }
        let mut pipeline = scene.connect("client-a1", server);
        let first = pipeline
            .send(b"GET /admin HTTP/1.1\r\nHost: web\r\n\r\nGET /public HTTP/1.1\r\nHost: web\r\n\r\n")
            .unwrap();
        assert_eq!(
            [first, pipeline.read().unwrap()].map(|response| response.status()),
            [403, 200]
        );
        let closed_port = Client::connect(&scene.host("client-a1"), (server.ip(), PORT + 1).into());
        assert_eq!(
            closed_port.err().map(|error| error.kind()),
            Some(std::io::ErrorKind::ConnectionRefused)
        );
        drop(pipeline);

        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )
        .unwrap();
        let slow = || {
            // Beyond the limit, the proxy's reset can arrive before `connect` returns.
            let mut stream = std::net::TcpStream::connect(server)?;
            let _ = stream.write_all(b"GET /public HTTP/1.1\r\nHost");
            std::io::Result::Ok(stream)
        };
        let mut slow: Vec<_> = scene
            .host("client-a1")
            .inside(|| (0..4200).map(|_| slow()).collect())
            .unwrap();
        let ended = slow.pop().unwrap().and_then(|mut last| {
            last.set_read_timeout(Some(WAIT_TIMEOUT))?;
            last.read(&mut [0])
        });
        let ended = ended.map_err(|error| error.kind());
        assert!(
            matches!(ended, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)),
            "{ended:?}"
        );
        assert_eq!(scene.status("client-a2", server, "GET /public"), 200);
        for reason in [
            "has too many connections through the proxy",
            "The path is invalid or ambiguous",
        ] {
            scene.expect("observe a --type l7 --verdict DROPPED --last 1000", reason);
        }
        drop(slow);
        scene.wait_for("client-a1", server, "GET /public", 200);

        a_syn_flood_is_limited_for_its_sender_only(&scene, server);
    }
}
