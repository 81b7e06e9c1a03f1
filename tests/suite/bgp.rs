//! The nodes of cluster a announce a service to a real router. A node of cluster b, which is not
//! connected, is the external client.

mod advertisements;
mod anycast;
mod clients;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};

use landbridge_demo::{Mesh, Router};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, Host, LabName, Programs, wait_until};
use rustix::process::Signal;
use serde_json::json;

use self::clients::{BACKEND_PORT, NewConnections, OpenConnection, start_backend};
use crate::scene::Scene;

const NODES: [&str; 3] = ["a1", "a2", "a3"];
/// The addresses of the service. Its class keeps the nodes from answering ARP and NDP for them.
const SERVICE: [&str; 2] = ["172.30.1.210:80", "[fd30:1::d2]:80"];
const PASSWORD: &str = "change-me";
const WHY: &str = "why 203.0.113.9 a/shop/site:80";

const GUIDE: &str = include_str!("../../docs/bgp.md");

type BgpScene = Scene<Router>;

fn targets() -> [SocketAddr; 2] {
    SERVICE.map(|text| text.parse().unwrap())
}

/// Returns the guide's code block that starts with `first_line`, with the lab's addresses.
fn from_guide(first_line: &str) -> String {
    let start = GUIDE.find(first_line).unwrap();
    let (block, _) = GUIDE[start..].split_once("```").unwrap();

    block
        .replace("192.0.2.1\n", "172.30.1.254\n")
        .replace("192.0.2.1;", "172.30.1.254;")
        .replace("192.0.2.0/24", "172.30.1.0/24")
        .replace("2001:db8::1\n", "fd30:1::fe\n")
        .replace("2001:db8::/64", "fd30:1::/64")
}

impl BgpScene {
    /// Starts the clusters, the service and a router. Returns `None` if the test has to be skipped.
    fn start(
        stem: &str,
        apiserver_flags: &[&str],
        start_router: impl FnOnce(&Host) -> anyhow::Result<Router>,
    ) -> Option<Self> {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Routers,
        ]) {
            return None;
        }

        let flags = [apiserver_flags, &[]].map(|apiservers| Flags {
            agents: &[],
            apiservers,
        });
        let name = LabName::unique(stem).unwrap();
        let mesh =
            Mesh::start_build(name, None, Programs::beside_this().unwrap(), flags, |_| {}).unwrap();

        for node in ["a1", "a2"] {
            let pod = mesh.a.pod(&format!("web-{node}")).unwrap();
            start_backend(pod.host(), node);
        }
        let scene = Self {
            fixture: start_router(&mesh.lab.host("wan").unwrap()).unwrap(),
            mesh,
        };
        scene.apply_password(PASSWORD);
        scene.apply_service("Cluster");
        Some(scene)
    }

    fn apply_password(&self, password: &str) {
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "bgp-password", "namespace": "kube-system"},
            "stringData": {"password": password},
        });
        self.mesh
            .a
            .apply("password.yaml", &secret.to_string())
            .unwrap();
    }

    fn apply_service(&self, traffic_policy: &str) {
        let addresses = targets().map(|target| target.ip().to_string());
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "site",
                "namespace": "shop",
                "annotations": {
                    "lbipam.cilium.io/ips": addresses.join(","),
                    "service.cilium.io/forwarding-mode": "dsr",
                    "service.cilium.io/lb-algorithm": "maglev",
                },
            },
            "spec": {
                "type": "LoadBalancer",
                "loadBalancerClass": "landbridge.io/bgp",
                "externalTrafficPolicy": traffic_policy,
                "ipFamilyPolicy": "PreferDualStack",
                "selector": {"app": "web"},
                "ports": [{"port": 80, "targetPort": BACKEND_PORT}],
            },
        });
        self.mesh
            .a
            .apply("site.yaml", &service.to_string())
            .unwrap();
    }

    /// Waits until the router sends the traffic for both of the service's addresses to `nodes`.
    #[track_caller]
    fn expect_routes_to(&self, nodes: &[&str]) {
        for (family, target) in targets().into_iter().enumerate() {
            let address_of = |node: &&str| self.host(node).addresses().unwrap()[family];
            let expected: BTreeSet<IpAddr> = nodes.iter().map(address_of).collect();
            self.fixture
                .wait_for_next_hops(&target.ip().to_string(), &expected)
                .unwrap();
        }
    }

    /// Waits until all nodes report sessions that work as configured.
    #[track_caller]
    fn expect_sessions(&self) {
        wait_until("all sessions", || {
            let status = self
                .mesh
                .status("a")
                .map_err(|error| format!("{error:#}"))?;
            let nodes = status["nodes"].as_array().unwrap();

            let are_all_up = nodes.iter().all(|node| {
                let sessions = node["bgpSessions"].as_array().unwrap();
                let is_up = |session: &serde_json::Value| {
                    session["isEstablished"] == true && session["isBfdUp"] != false
                };
                !sessions.is_empty() && sessions.iter().all(is_up)
            });
            if are_all_up {
                return Ok(());
            }
            Err(format!(
                "{}\n{}",
                status["problems"],
                self.mesh.a.agent_logs()
            ))
        });
    }

    /// Waits until a node's agent has established all of its sessions. That needs no store.
    #[track_caller]
    fn expect_sessions_of(&self, node: &str) {
        wait_until(&format!("the metrics of {node}"), || {
            let connect = || TcpStream::connect("127.0.0.1:9962");
            self.host(node).inside(connect).unwrap().ok()
        });

        wait_until(&format!("the sessions of {node}"), || {
            let metrics = self.metrics(node);
            let gauges: Vec<_> = metrics
                .lines()
                .filter(|line| {
                    line.starts_with("landbridge_agent_bgp_session_up")
                        || line.starts_with("landbridge_agent_bfd_session_up")
                })
                .collect();

            if !gauges.is_empty() && gauges.iter().all(|line| line.ends_with(" 1")) {
                return Ok(());
            }
            Err(gauges.join("\n"))
        });
    }

    /// Stops a node's agent, and removes Landbridge from the node.
    fn clean_up(&self, node: &str) {
        let host = self.host(node);
        self.signal(node, "landbridge-agent", Signal::TERM);

        wait_until(&format!("the cleanup of {node}"), || {
            let agent = Programs::beside_this().unwrap().agent();
            let mut command = host.command(agent).unwrap();
            command.arg("cleanup");
            command
                .arg("--state-dir")
                .arg(host.data_folder().unwrap().join("agent"));
            command
                .arg("--socket")
                .arg(host.data_folder().unwrap().join("agent.sock"));
            command.arg("--bpf-dir").arg(host.bpf_folder().unwrap());

            let output = command.output().unwrap();
            let log = String::from_utf8_lossy(&output.stderr).into_owned();
            output.status.success().then_some(()).ok_or(log)
        });
    }

    /// Stops an agent, and starts it again after the clients have opened `downtime` connections.
    fn restart_agent(
        &mut self,
        index: usize,
        signal: Signal,
        clients: &NewConnections,
        downtime: usize,
    ) {
        println!("restarting the agent of {} with {signal:?}", NODES[index]);
        self.signal(NODES[index], "landbridge-agent", signal);
        clients.expect_more(downtime);

        self.mesh.a.restart_agent(index).unwrap();
        self.expect_sessions_of(NODES[index]);
    }

    /// Waits until all nodes have warmed up, and the router uses all of them.
    #[track_caller]
    fn expect_steady_routes(&self) {
        for node in NODES {
            self.expect(&format!("bgp routes a/{node}"), "service shop/site normal");
        }
        self.expect_routes_to(&NODES);
    }
}

#[test]
fn a_router_keeps_the_routes_while_an_agent_restarts() {
    // A busy machine can delay the router for longer than BFD or a short hold time would allow.
    let flags = [
        "--bgp-local-asn=64512",
        "--bgp-peer=gateway=65000,gateway6=65000",
        "--bgp-hold-time=90",
        "--bgp-pod-cidrs=true",
        "--bgp-community=65000:100",
        "--bgp-password-secret=bgp-password",
    ];
    let config = from_guide("# bird.conf").replace("bfd on;", "");
    let Some(mut scene) = BgpScene::start("bgp", &flags, |wan| Router::start_bird(wan, &config))
    else {
        return;
    };

    scene.expect_steady_routes();
    let second_node = [scene.host("a2").address().unwrap()];
    scene
        .fixture
        .wait_for_next_hops("10.1.2.0/24", &second_node.into())
        .unwrap();
    scene.expect("status a", "a a1,a2,a3 172.30.1.254 65000 established - 2");
    scene.expect(
        "bgp routes a/a1",
        "172.30.1.254 172.30.1.210/32 service shop/site normal 65000:100",
    );

    scene.expect_exit(WHY, 5, "a1 announces 172.30.1.210 to router 172.30.1.254");

    let earlier_changes = scene.fixture.route_changes();
    let clients = NewConnections::start(&scene.host("b1"), targets());
    scene.restart_agent(2, Signal::KILL, &clients, 20);
    clients.expect_more(20);
    assert_eq!(scene.fixture.route_changes(), earlier_changes);
    drop(clients);

    // Node a3 has no backend.
    scene.apply_service("Local");
    scene.expect_routes_to(&["a1", "a2"]);

    // The restart time is longer than this waits.
    scene.clean_up("a2");
    scene.expect_routes_to(&["a1"]);

    scene.apply_password("wrong");
    let status = scene.expect("status a", "that both sides have the same password");
    assert!(!status.contains("wrong") && !scene.mesh.a.log_tails().contains(PASSWORD));
    scene.expect_exit(WHY, 3, "no BGP session is established");
}

mod full {
    use std::time::Instant;

    use landbridge_lab::Impairment;

    use super::clients::assert_few_are_broken;
    use super::*;

    /// At 50 connections per second, this outlasts BFD's detection time and the shortest hold time.
    const DOWNTIME: usize = 200;
    const OPEN_CONNECTIONS: usize = 100;

    impl BgpScene {
        /// Restarts each agent with each signal, and then once more without a store.
        fn check_restarts(&mut self) {
            self.expect_steady_routes();
            self.expect_sessions();
            let earlier_changes = self.fixture.route_changes();
            let open = OpenConnection::open_many(&self.host("b1"), targets(), OPEN_CONNECTIONS);
            let clients = NewConnections::start(&self.host("b1"), targets());

            for signal in [Signal::TERM, Signal::KILL] {
                for index in 0..NODES.len() {
                    self.restart_agent(index, signal, &clients, DOWNTIME);
                }
            }

            println!("stopping the store");
            for node in NODES {
                self.mesh.a.kill_replica(node).unwrap();
            }
            self.restart_agent(1, Signal::KILL, &clients, DOWNTIME);
            self.mesh.a.restart_apiserver().unwrap();
            self.expect_sessions();

            clients.expect_more(DOWNTIME);
            assert_eq!(self.fixture.route_changes(), earlier_changes);
            assert!(open.iter().all(OpenConnection::works));
        }

        /// The router moves connections at each step. Some belong to the drained backend, and some
        /// were opened while it was drained.
        fn check_drain(&self) {
            let mut open = Vec::new();
            let clients = NewConnections::start(&self.host("b1"), targets());

            for (command, nodes) in [("drain", &["a1", "a3"][..]), ("undrain", &NODES)] {
                open.extend(OpenConnection::open_many(
                    &self.host("b1"),
                    targets(),
                    OPEN_CONNECTIONS,
                ));

                self.assert_exit(&format!("{command} a/a2"), 0, "");
                let start = Instant::now();
                self.expect_routes_to(nodes);
                println!("{command}: the routes changed after {:?}", start.elapsed());

                clients.expect_more(100);
                assert_few_are_broken(open.iter());
            }
        }

        /// Cordons a node, stops its agent and then cuts it off, as in a planned reboot. FRR keeps
        /// the routes for the restart time despite BFD, so it must have stopped using them.
        fn check_reboot(&mut self) {
            let nodes = include_str!("../../deploy/demo/a/nodes.yaml");
            let cidrs = "  podCIDRs: [\"10.1.2.0/24\"";
            let cordoned = nodes.replace(cidrs, &format!("  unschedulable: true\n{cidrs}"));
            self.mesh.a.apply("nodes.yaml", &cordoned).unwrap();
            self.expect_routes_to(&["a1", "a3"]);

            let cable = self.mesh.lab.link("a2").unwrap();
            let clients = NewConnections::start(&self.host("b1"), targets());
            self.signal("a2", "landbridge-agent", Signal::TERM);
            clients.expect_more(50);
            drop(clients);
            cable.set_both(Impairment::CUT).unwrap();
            self.expect_routes_to(&["a1", "a3"]);

            cable.clear().unwrap();
            self.mesh.a.restart_agent(1).unwrap();
            self.mesh.a.apply("nodes.yaml", nodes).unwrap();
            self.expect_routes_to(&NODES);
        }

        /// Cuts a node's cable at the switch, so that the router's own link stays up. The hold time
        /// is longer than the test waits, so only BFD can remove the routes.
        fn check_cut_node(&self) {
            let open = OpenConnection::open_many(&self.host("b1"), targets(), OPEN_CONNECTIONS);
            let cable = self.mesh.lab.link("a2").unwrap();

            cable.set_both(Impairment::CUT).unwrap();
            let start = Instant::now();
            self.expect_routes_to(&["a1", "a3"]);
            println!("cut: the routes were gone after {:?}", start.elapsed());

            assert_few_are_broken(open.iter().filter(|connection| connection.node != "a2"));
            NewConnections::start(&self.host("b1"), targets()).expect_more(100);

            cable.clear().unwrap();
            self.expect_routes_to(&NODES);
            self.expect("status a", "BFD found the path to the router dead");
        }
    }

    #[test]
    fn frr_follows_restarts_drains_and_a_cut_with_the_charts_settings() {
        // One session carries both families.
        let flags = [
            "--bgp-local-asn=64512",
            "--bgp-peer=172.30.1.254=65000",
            "--bgp-hold-time=180",
            "--bgp-bfd=true",
            "--bgp-password-secret=bgp-password",
        ];
        let config = from_guide("! frr.conf");
        let Some(mut scene) = BgpScene::start("frr", &flags, |wan| Router::start_frr(wan, &config))
        else {
            return;
        };

        scene.check_restarts();
        scene.check_drain();
        scene.check_cut_node();
        scene.check_reboot();
    }

    #[test]
    fn bird_follows_restarts_drains_and_a_cut_with_ciliums_objects() {
        let config = from_guide("# bird.conf");
        let Some(mut scene) = BgpScene::start("bird", &[], |wan| Router::start_bird(wan, &config))
        else {
            return;
        };
        let objects = from_guide("apiVersion: cilium.io/v2\nkind: CiliumBGPClusterConfig");
        let long_timers = "  timers: {holdTimeSeconds: 180}\n  gracefulRestart: {enabled: true, restartTimeSeconds: 600}\n";
        let objects = objects.replace("  families:", &format!("{long_timers}  families:"));
        scene.mesh.a.apply("bgp.yaml", &objects).unwrap();

        scene.check_restarts();
        scene.check_drain();
        scene.check_cut_node();

        // An invalid object withdraws no route.
        let earlier_changes = scene.fixture.route_changes();
        let invalid_objects = objects.replace("65000:100", "70000:100");
        scene.mesh.a.apply("bgp.yaml", &invalid_objects).unwrap();
        scene.expect("status a", "invalid community \"70000:100\"");
        NewConnections::start(&scene.host("b1"), targets()).expect_more(DOWNTIME);
        assert_eq!(scene.fixture.route_changes(), earlier_changes);

        // BIRD 2.0.12 ends the BGP session when BFD is turned off. The next session works without it.
        let without_bfd = objects.replace("bfd: \"true\"", "bfd: \"false\"");
        scene.mesh.a.apply("bgp.yaml", &without_bfd).unwrap();
        scene.expect("status a", "a1,a2,a3 172.30.1.254 65000 established - ");
        scene.expect_routes_to(&NODES);

        let for_others = without_bfd.replace("namespace: shop", "namespace: other");
        scene.mesh.a.apply("bgp.yaml", &for_others).unwrap();
        scene.expect_exit(WHY, 3, "let a CiliumBGPAdvertisement select the service");
        scene.mesh.a.apply("bgp.yaml", &without_bfd).unwrap();
        scene.expect_routes_to(&NODES);

        // The restart time is longer than this waits, so the nodes have to end the sessions.
        scene.mesh.a.delete("bgp.yaml").unwrap();
        scene.expect_routes_to(&[]);
    }

    /// Returns a load balancer service whose IPv4 address follows from its number.
    fn numbered_service(number: u16) -> String {
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": format!("site-{number}"),
                "namespace": format!("tenant-{}", number / 100),
                "labels": {"pool": "many"},
                "annotations": {"lbipam.cilium.io/ips": numbered_address(number)},
            },
            "spec": {
                "type": "LoadBalancer",
                "allocateLoadBalancerNodePorts": false,
                "ports": [{"port": 80}],
            },
        });
        service.to_string()
    }

    fn numbered_address(number: u16) -> String {
        let [high, low] = number.to_be_bytes();
        format!("100.90.{high}.{low}")
    }

    #[test]
    fn one_change_among_5000_services_costs_each_node_one_update() {
        const SERVICES: u16 = 5000;

        let flags = [
            "--bgp-local-asn=64512",
            "--bgp-peer=gateway=65000,gateway6=65000",
            "--bgp-hold-time=180",
            "--bgp-password-secret=bgp-password",
        ];
        let config = from_guide("# bird.conf").replace("bfd on;", "debug { packets };");
        let Some(scene) = BgpScene::start("many", &flags, |wan| Router::start_bird(wan, &config))
        else {
            return;
        };

        let pool = json!({
            "apiVersion": "cilium.io/v2",
            "kind": "CiliumLoadBalancerIPPool",
            "metadata": {"name": "many"},
            "spec": {
                "blocks": [{"cidr": "100.90.0.0/16"}],
                "serviceSelector": {"matchLabels": {"pool": "many"}},
            },
        });
        let services = (1..=SERVICES).map(numbered_service);
        let manifests: Vec<_> = services.chain([pool.to_string()]).collect();
        scene
            .mesh
            .a
            .apply("many.yaml", &manifests.join("\n---\n"))
            .unwrap();

        scene.expect_routes_to(&NODES);
        wait_until("all routes of all nodes", || {
            let routes = scene.shell("wan", "ip route show root 100.90.0.0/16");
            let next_hops = routes.matches("via").count();
            let is_complete = next_hops == NODES.len() * usize::from(SERVICES);
            is_complete
                .then_some(())
                .ok_or(format!("there are {next_hops} next hops"))
        });

        let count_updates = || scene.fixture.log().matches("Got UPDATE").count();
        let earlier_updates = count_updates();
        let node_ips = NODES.map(|node| scene.host(node).address().unwrap());

        // An UPDATE that comes too late for its own change counts for the next one.
        for (changes, number) in [(2, SERVICES + 1), (4, SERVICES + 2)] {
            let address = numbered_address(number);

            scene
                .mesh
                .a
                .apply("one.yaml", &numbered_service(number))
                .unwrap();
            scene
                .fixture
                .wait_for_next_hops(&address, &node_ips.into())
                .unwrap();
            scene.mesh.a.delete("one.yaml").unwrap();
            scene
                .fixture
                .wait_for_next_hops(&address, &BTreeSet::new())
                .unwrap();

            assert_eq!(count_updates() - earlier_updates, changes * NODES.len());
        }
    }

    #[test]
    fn ibgp_without_bfd_moves_the_routes_of_a_drained_or_dead_node() {
        let flags = [
            "--bgp-local-asn=65000",
            "--bgp-peer=gateway=65000,gateway6=65000",
            "--bgp-hold-time=3",
            "--bgp-password-secret=bgp-password",
        ];
        let config = from_guide("! frr.conf")
            .replace("remote-as 64512", "remote-as 65000")
            .replace(" neighbor nodes bfd\n", "");
        let Some(mut scene) =
            BgpScene::start("ibgp", &flags, |wan| Router::start_frr(wan, &config))
        else {
            return;
        };

        scene.check_restarts();
        scene.check_drain();

        scene
            .mesh
            .lab
            .link("a2")
            .unwrap()
            .set_both(Impairment::CUT)
            .unwrap();
        let start = Instant::now();
        scene.expect_routes_to(&["a1", "a3"]);
        println!("cut: the routes were gone after {:?}", start.elapsed());
    }
}
