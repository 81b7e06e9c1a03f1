//! mTLS between pods, as they and the network see it.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::PathBuf;

use landbridge_demo::layer7::{Client, policy_with};
use landbridge_lab::requirement::{Requirement, met, spiffe};
use landbridge_lab::{Flags, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{L7Scene, PORT, balancing, gateway, http};
use crate::scene::CommandOutput;

/// "Authentication required" among the drop reasons.
const AUTHENTICATION_REQUIRED: u64 = 189;
/// A port of [`greeter`].
const GREETER: u16 = 9200;

/// Speaks first, and answers only after the client has closed its side.
#[expect(
    clippy::needless_pass_by_value,
    reason = "servers get their connection"
)]
fn greeter(stream: TcpStream) -> io::Result<()> {
    let (mut stream, mut all) = (&stream, Vec::new());
    stream.write_all(
        format!("hello {}\r\n\r\n", stream.peer_addr()?.ip().to_canonical()).as_bytes(),
    )?;
    stream.read_to_end(&mut all)?;
    stream.write_all(&all)
}

/// Returns a policy that requires mTLS with the pods of the namespace in all clusters.
pub(super) fn required(app: &str, direction: &str, to_ports: &Value) -> String {
    let peers = if direction == "ingress" {
        "fromEndpoints"
    } else {
        "toEndpoints"
    };
    let everywhere = json!([{"matchExpressions": [{"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"}]}]);
    let rules =
        json!([{peers: everywhere, "authentication": {"mode": "required"}, "toPorts": to_ports}]);
    let mut policy: Value = serde_json::from_str(&policy_with(app, direction, &rules)).unwrap();
    policy["metadata"]["name"] = "mtls".into();
    policy["spec"]["enableDefaultDeny"] = json!({direction: false});
    policy.to_string()
}

fn port(number: u16) -> Value {
    json!([{"ports": [{"port": number.to_string()}]}])
}

fn id(cluster: &str) -> String {
    format!("spiffe://{cluster}.landbridge.local/ns/shop/sa/default")
}

impl L7Scene {
    /// Waits until the nodes of both ends use mTLS, or until none does.
    #[track_caller]
    pub(super) fn wait_for_mtls(&self, from: &str, (to, port): (&str, u16), is_used: bool) {
        let name = |pod: &str| format!("{}/shop/{pod}", &pod[pod.len() - 2..][..1]);
        wait_until(&format!("mTLS from {from} to {to} to be {is_used}"), || {
            let CommandOutput { code, text: answer } =
                self.clusterctl(&format!("why {} {}:{port}", name(from), name(to)));
            let steps = answer.matches("the proxy presents").count();
            if code == Some(0) && steps == 2 * usize::from(is_used) {
                Ok(())
            } else {
                Err(answer)
            }
        });
    }

    /// Returns whether the uplink of a node shows a text while `send` sends it.
    fn is_readable(&self, node: &str, send: impl FnOnce(&str)) -> bool {
        let (file, text) = (
            self.mesh.lab.data().join("uplink.pcap"),
            "a-word-for-the-server",
        );
        let capture = self.host(node).capture("eth0", &file).unwrap();
        send(text);
        capture.stop().unwrap();
        fs::read(file)
            .unwrap()
            .windows(text.len())
            .any(|bytes| bytes == text.as_bytes())
    }

    fn greet(&self, from: &str, to: SocketAddr, text: &str) {
        let mut client = self.connect(from, to);
        let own = client.0.get_ref().local_addr().unwrap().ip();
        assert_eq!(
            client.read().unwrap().head,
            format!("hello {own}\r\n\r\n"),
            "{}",
            self.mesh.log_tails()
        );
        let (sent, mut answer) = (text.repeat(5000), String::new());
        client.0.get_mut().write_all(sent.as_bytes()).unwrap();
        client.0.get_ref().shutdown(Shutdown::Write).unwrap();
        client.0.read_to_string(&mut answer).unwrap();
        assert!(answer == sent, "{} of {} bytes", answer.len(), sent.len());
    }

    fn proxy_file(&self, node: &str, name: &str) -> Value {
        let path = self
            .host(node)
            .data_folder()
            .unwrap()
            .join("proxy")
            .join(name);
        fs::read(path).map_or(Value::Null, |text| serde_json::from_slice(&text).unwrap())
    }

    /// Returns the certificate and the key of a pod.
    fn svid(&self, pod: &str) -> Value {
        let node = &pod[pod.len() - 2..];
        wait_until(&format!("the certificate of {pod}"), || {
            let rules = self.proxy_file(node, "rules.json");
            let identity = &rules["rules"]["pods"][self.pod(pod).address().to_string()]["identity"];
            self.proxy_file(node, "certificates.json")
                .get(identity.to_string())
                .cloned()
        })
    }
}

pub(super) fn only_the_proxies_see_the_bytes(scene: &mut L7Scene) {
    let listener = scene.listen("web-b1", GREETER);
    scene.fixture.servers.accept(listener, greeter).unwrap();
    let at = |pod: &str, family: usize| (scene.pod(pod).addresses()[family], GREETER).into();
    let is_readable =
        || scene.is_readable("b1", |text| scene.greet("client-b2", at("web-b1", 0), text));
    assert!(is_readable());
    scene
        .mesh
        .b
        .apply("mtls.yaml", &required("web", "ingress", &port(GREETER)))
        .unwrap();
    for (from, to) in [
        ("client-a1", "web-b1"),
        ("client-b1", "web-b1"),
        ("client-b2", "web-b1"),
    ] {
        scene.wait_for_mtls(from, (to, GREETER), true);
        (0..2).for_each(|family| scene.greet(from, at(to, family), "text"));
    }
    assert!(!is_readable());
    for cluster in ["a", "b"] {
        let flow = format!("mtls FORWARDED (mTLS from {} to {})", id("a"), id("b"));
        scene.expect(
            &format!("observe {cluster} --type l7 --port {GREETER}"),
            &flow,
        );
    }
    scene.mesh.b.delete("mtls.yaml").unwrap();
    for from in ["client-a1", "client-b2"] {
        scene.wait_for_mtls(from, ("web-b1", GREETER), false);
    }
    assert!(is_readable());
}

fn expect_drop(scene: &L7Scene, from: &str, (cluster, to): (&str, &str)) {
    let (before, server) = (
        scene
            .mesh
            .dropped_packets(cluster, AUTHENTICATION_REQUIRED)
            .unwrap(),
        scene.at(to),
    );
    wait_until("a plain connection to be dropped", || {
        let connect = || TcpStream::connect_timeout(&server, std::time::Duration::from_millis(200));
        assert!(scene.host(from).inside(connect).unwrap().is_err());
        scene
            .mesh
            .dropped_packets(cluster, AUTHENTICATION_REQUIRED)
            .unwrap()
            > before
    });
    scene.expect(
        &format!("observe {cluster} --verdict DROPPED --port {PORT}"),
        "Authentication required DROPPED",
    );
}

mod full {
    use super::*;

    #[test]
    fn every_way_to_a_pod_has_mtls_or_is_dropped() {
        for (stem, agents, connect) in [
            ("mtlsways", &[][..], " --encryption off"),
            ("mtlsdirect", &["--routing", "direct"], ""),
        ] {
            let Some(mut scene) = L7Scene::start(
                stem,
                Flags {
                    agents,
                    apiservers: &[],
                },
                connect,
            ) else {
                return;
            };
            for node in 1..=3 {
                let (pods, node) = (format!("10.1.{node}.0/24"), format!("172.30.1.{node}"));
                scene
                    .host("wan")
                    .run("ip", ["route", "add", &pods, "via", &node])
                    .unwrap();
            }
            scene.start_balanced();
            scene.open_gateway(&[]);
            let mut balanced =
                scene.connect_balanced("client-a1", balancing::service(balancing::HTTP)[0]);
            let mut from_before = scene.connect("client-a1", scene.at("web-b1"));
            assert_eq!(from_before.ask("GET /").unwrap().status(), 200);
            let is_readable = |client: &mut Client, request: &str| {
                scene.is_readable("a1", |text| {
                    for _ in 0..8 {
                        assert_eq!(
                            client
                                .ask(&format!("{request}|Word: {text}"))
                                .unwrap()
                                .status(),
                            200,
                            "{stem} {request}"
                        );
                    }
                })
            };
            assert!(is_readable(&mut balanced, "GET /"));

            // The client's cluster requires it, and the servers of b have no policy.
            scene
                .mesh
                .a
                .apply("mtls.yaml", &required("client", "egress", &json!([])))
                .unwrap();
            for server in ["web-a1", "web-a2", "web-b1", "web-b2"] {
                scene.wait_for_mtls("client-a1", (server, PORT), true);
            }
            assert!(
                from_before.ask("GET /").is_err(),
                "a plain connection should be reset"
            );
            wait_until("the pools to have mTLS", || {
                !is_readable(&mut balanced, "GET /")
            });
            assert!(!is_readable(
                &mut scene.connect("client-a1", scene.at("web-b1")),
                "GET /"
            ));

            // The servers require it of all, with rules for requests.
            let rules = json!([{"fromEntities": ["all"], "authentication": {"mode": "required"}, "toPorts": http(&json!([{"method": "GET"}]))}]);
            for cluster in [&scene.mesh.a, &scene.mesh.b] {
                cluster
                    .apply("mtls.yaml", &policy_with("web", "ingress", &rules))
                    .unwrap();
            }
            for server in ["web-a1", "web-a2", "web-b1", "web-b2"] {
                scene.wait_for("client-a1", scene.at(server), "PUT /", 403);
                scene.wait_for_mtls("client-a1", (server, PORT), true);
            }
            let mut through_gateway = scene.connect("client-a1", gateway::gateway(80)[0]);
            wait_until("the Gateway to use mTLS", || {
                (0..8).all(|_| through_gateway.ask("GET /shop").unwrap().status() == 200)
            });
            assert!(!is_readable(&mut through_gateway, "GET /shop"));
            assert_eq!(
                scene
                    .clusterctl("why a/shop/client-a1 b/shop/web-b1:8080")
                    .code,
                Some(3),
                "ports stay closed"
            );
            assert_eq!(
                scene.status("a1", scene.at("web-a1"), "PUT /"),
                200,
                "the node is always allowed"
            );
            expect_drop(&scene, "a3", ("a", "web-a1"));

            // With few ports for each hop, many connections must still keep their own entries.
            let mut many: Vec<_> = (0..300)
                .map(|_| scene.connect("client-a1", scene.at("web-b1")))
                .collect();
            for _ in 0..2 {
                assert!(
                    many.iter_mut()
                        .all(|client| client.ask("GET /").unwrap().status() == 200)
                );
                many.truncate(150);
            }
        }
    }

    #[test]
    fn go_spiffe_is_accepted_only_with_the_certificate_of_its_pod() {
        let Some(scene) = met(&[Requirement::Spiffe])
            .then(|| L7Scene::start("mtlsgo", Flags::default(), ""))
            .flatten()
        else {
            return;
        };
        // This node never learns the rule, so its pods can send what they like.
        scene.signal("a1", "landbridge-agent", Signal::STOP);
        scene
            .mesh
            .b
            .apply("mtls.yaml", &required("web", "ingress", &port(PORT)))
            .unwrap();
        scene.wait_for_mtls("client-a2", ("web-b1", PORT), true);
        expect_drop(&scene, "client-a1", ("b", "web-b1"));
        let file = |name: &str, text: &Value| -> PathBuf {
            let path = scene.mesh.lab.data().join(name);
            fs::write(&path, text.as_str().unwrap()).unwrap();
            path
        };
        let ca = file(
            "ca.pem",
            &scene.proxy_file("a2", "rules.json")["rules"]["trustDomains"]["2"]["cas"][0],
        );
        let call = |pod: &str| {
            let (svid, mut command) = (
                scene.svid(pod),
                scene.host("client-a1").command(spiffe().unwrap()).unwrap(),
            );
            command
                .args([scene.at("web-b1").to_string(), id("b")])
                .arg(&ca);
            command.args([
                file("svid.pem", &svid["certificate"]),
                file("key.pem", &svid["key"]),
            ]);
            String::from_utf8(command.output().unwrap().stdout).unwrap()
        };
        assert_eq!(call("client-a2"), format!("{}\nTLS 1.3 200 OK\n", id("a")));
        for (pod, reason) in [
            ("web-a2", "the peer's certificate is not for its identity"),
            ("client-b2", "the handshake has failed"),
        ] {
            let answer = call(pod);
            assert!(
                answer.starts_with("spiffe://") && !answer.contains("200 OK"),
                "{pod}: {answer}"
            );
            scene.expect(
                "observe b --verdict DROPPED --type l7",
                &format!("no mTLS: {reason}"),
            );
        }
        scene.signal("a1", "landbridge-agent", Signal::CONT);
        scene.wait_for("client-a1", scene.at("web-b1"), "GET /", 200);
    }

    #[test]
    fn connections_outlive_agents_apiservers_and_rules_but_not_the_trust() {
        let Some(mut scene) = L7Scene::start("mtlslife", Flags::default(), "") else {
            return;
        };
        let policy = required("web", "ingress", &port(PORT));
        scene.mesh.b.apply("mtls.yaml", &policy).unwrap();
        scene.wait_for_mtls("client-a1", ("web-b1", PORT), true);
        let (server, first) = (scene.at("web-b1"), scene.svid("client-a1"));
        let mut open = scene.connect("client-a1", server);
        let mut both_work = |scene: &L7Scene| {
            assert_eq!(open.ask("GET /").unwrap().status(), 200);
            scene.wait_for("client-a1", server, "GET /", 200);
        };
        both_work(&scene);
        scene.mesh.a.restart_agent(0).unwrap();
        scene.mesh.b.lose_store().unwrap();
        scene.wait_for_mtls("client-a1", ("web-b1", PORT), true);
        both_work(&scene);
        assert!(
            scene.svid("client-a1") == first,
            "the agent should keep its certificates"
        );
        wait_until("the metric", || {
            scene
                .metrics("a1")
                .contains("expiry_timestamp_seconds{certificate=\"workloads\"}")
        });
        scene.mesh.b.delete("mtls.yaml").unwrap();
        scene.wait_for_mtls("client-a1", ("web-b1", PORT), false);
        both_work(&scene);

        scene.mesh.b.apply("mtls.yaml", &policy).unwrap();
        scene.wait_for_mtls("client-a1", ("web-b1", PORT), true);
        let before = scene.svid("client-a1");
        let CommandOutput { code, text } = scene.clusterctl("replace-ca a");
        assert_eq!(code, Some(0), "{text}");
        wait_until("a certificate of the new CA", || {
            scene.svid("client-a1")["key"] != before["key"]
        });
        wait_until("the end of the former CA", || {
            assert_eq!(scene.status("client-a1", server, "GET /"), 200);
            open.ask("GET /").is_err()
        });

        let mut open = scene.connect("client-a1", server);
        assert_eq!(open.ask("GET /").unwrap().status(), 200);
        let CommandOutput { code, text } = scene.clusterctl("disconnect a b --force");
        assert_eq!(code, Some(0), "{text}");
        assert_eq!(
            open.read().unwrap_err().kind(),
            io::ErrorKind::ConnectionReset
        );
        wait_until("b to forget the CA of a", || {
            scene.proxy_file("b1", "rules.json")["rules"]["trustDomains"]["1"].is_null()
        });
    }
}
