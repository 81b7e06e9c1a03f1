//! Both clusters announce the same addresses to FRR. The client is in a third network behind that router.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use landbridge_demo::{Mesh, Router};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Deployment, Flags, Host, Impairment, LabName, Programs, wait_until};
use serde_json::{Value, json};

use super::clients::{
    BACKEND_PORT, NewConnections, OpenConnection, assert_few_are_broken, start_backend,
};
use super::from_guide;
use crate::scene::Scene;

const ADDRESSES: [&str; 2] = ["203.0.113.7", "2001:db8:1::7"];
const IN_A: [&str; 3] = ["a1", "a2", "a3"];
const IN_B: [&str; 2] = ["b1", "b2"];
const ALL_NODES: [&str; 5] = ["a1", "a2", "a3", "b1", "b2"];
/// A host of the lab that no pod uses.
const CLIENT: &str = "a3p4";
const OPEN_CONNECTIONS: usize = 100;

struct Anycast {
    router: Router,
}

fn targets() -> [SocketAddr; 2] {
    ADDRESSES.map(|address| SocketAddr::new(address.parse().unwrap(), 80))
}

/// The annotations that let connections survive a move to another cluster.
fn anycast_annotations() -> Value {
    json!({
        "service.cilium.io/global": "true",
        "service.cilium.io/forwarding-mode": "dsr",
        "service.cilium.io/lb-algorithm": "maglev",
    })
}

/// Returns the service `shop/site`, whose backends have the label `app`.
fn service(app: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "site", "namespace": "shop", "annotations": anycast_annotations()},
        "spec": {
            "ipFamilyPolicy": "RequireDualStack",
            "selector": {"app": app},
            "ports": [{"port": 80, "targetPort": BACKEND_PORT}],
        },
    })
}

fn load_balancer(app: &str) -> Value {
    let mut service = service(app);
    service["metadata"]["labels"] = json!({"pool": "anycast"});
    service["metadata"]["annotations"]["lbipam.cilium.io/ips"] = ADDRESSES.join(",").into();
    service["spec"]["type"] = "LoadBalancer".into();
    service
}

fn apply(cluster: &Deployment, object: &Value) {
    let name = object["kind"].as_str().unwrap();
    cluster.apply(name, &object.to_string()).unwrap();
}

impl Scene<Anycast> {
    /// Starts and connects the clusters. Returns `None` if the test has to be skipped.
    fn start_with_router(stem: &str) -> Option<Self> {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Routers,
        ]) {
            return None;
        }

        let apiservers = &[
            "--bgp-local-asn=64512",
            "--bgp-peer=gateway=65000",
            "--bgp-hold-time=180",
            "--bgp-bfd=true",
        ];
        let agents = [&["--dsr-clusters=b"], &["--dsr-clusters=a"]];
        let flags = agents.map(|agents| Flags { agents, apiservers });
        let name = LabName::unique(stem).unwrap();
        let mesh =
            Mesh::start_build(name, None, Programs::beside_this().unwrap(), flags, |_| {}).unwrap();

        let config = from_guide("! frr.conf")
            .replace(" neighbor nodes password change-me\n", "")
            .replace("172.30.1.0/24", "172.30.0.0/16");
        let router = Router::start_frr(&mesh.lab.host("wan").unwrap(), &config).unwrap();
        let scene = Self {
            fixture: Anycast { router },
            mesh,
        };

        scene.plug_in_client();
        for node in ["a1", "a2", "b1", "b2"] {
            start_backend(scene.pod(&format!("web-{node}")).host(), node);
        }
        scene.apply_in_both(&json!({
            "apiVersion": "cilium.io/v2",
            "kind": "CiliumLoadBalancerIPPool",
            "metadata": {"name": "anycast"},
            "spec": {
                "blocks": [{"cidr": "203.0.113.0/28"}, {"cidr": "2001:db8:1::/124"}],
                "serviceSelector": {"matchLabels": {"pool": "anycast"}},
            },
        }));
        scene.assert_exit("connect a b", 0, "");
        Some(scene)
    }

    fn plug_in_client(&self) {
        let client = self.client();
        let namespace = client.namespace_path().display();
        let router_side = format!(
            "ip link add outside type veth peer name eth0 netns {namespace}
             ip address add 192.0.2.1/24 dev outside
             ip address add 2001:db8::1/64 dev outside nodad
             ip link set outside up"
        );
        let client_side = "ip address add 192.0.2.2/24 dev eth0
             ip address add 2001:db8::2/64 dev eth0 nodad
             ip link set eth0 up
             ip route add default via 192.0.2.1
             ip route add default via 2001:db8::1";

        self.shell("wan", &router_side);
        self.shell(CLIENT, client_side);
    }

    fn client(&self) -> Host {
        self.host(CLIENT)
    }

    fn apply_in_both(&self, object: &Value) {
        apply(&self.mesh.a, object);
        apply(&self.mesh.b, object);
    }

    /// Waits until the router sends the traffic for both addresses to `nodes`.
    #[track_caller]
    fn expect_entry_nodes(&self, nodes: &[&str]) {
        let start = Instant::now();
        for (family, address) in ADDRESSES.into_iter().enumerate() {
            let address_of = |node: &&str| self.host(node).addresses().unwrap()[family];
            let expected: BTreeSet<IpAddr> = nodes.iter().map(address_of).collect();
            self.fixture
                .router
                .wait_for_next_hops(address, &expected)
                .unwrap();
        }
        println!("the routes led to {nodes:?} after {:?}", start.elapsed());
    }

    /// Waits until all nodes are in the routes, and use the backends of both clusters.
    #[track_caller]
    fn expect_steady_state(&self) {
        for node in ALL_NODES {
            let cluster = &node[..1];
            self.expect(&format!("bgp routes {cluster}/{node}"), " normal");
        }
        self.expect_entry_nodes(&ALL_NODES);
        self.expect_exit("status", 0, "");
    }

    fn open_connections(&self) -> Vec<OpenConnection> {
        OpenConnection::open_many(&self.client(), targets(), OPEN_CONNECTIONS)
    }

    /// Drains and undrains cluster a. The router moves most connections at each step.
    fn check_cluster_drain(&self) {
        let mut open = Vec::new();
        let clients = NewConnections::start(&self.client(), targets());

        for (command, nodes) in [("drain a", &IN_B[..]), ("undrain a", &ALL_NODES)] {
            open.extend(self.open_connections());
            self.assert_exit(command, 0, "");
            self.expect_entry_nodes(nodes);

            clients.expect_more(100);
            assert_few_are_broken(open.iter());
        }
    }

    /// Returns how many of 100 flows the kernel of the router sends to cluster a.
    fn percent_entering_at_a(&self) -> u64 {
        let routes = self.shell("wan", &format!("ip -json route show {}", ADDRESSES[0]));
        let routes: Value = serde_json::from_str(&routes).unwrap();

        let hops = routes[0]["nexthops"].as_array().into_iter().flatten();
        let weight = |hop: &Value| hop["weight"].as_u64().unwrap();
        let of_all: u64 = hops.clone().map(weight).sum();
        let of_a: u64 = hops.filter(|hop| hop["dev"] == "a").map(weight).sum();
        100 * of_a / of_all.max(1)
    }
}

mod full {
    use super::*;

    #[test]
    fn the_routes_of_a_global_service_follow_drains_weights_and_health() {
        let Some(scene) = Scene::start_with_router("anycast") else {
            return;
        };

        let mut with_snat = load_balancer("web");
        with_snat["metadata"]["annotations"]["service.cilium.io/forwarding-mode"] = "snat".into();
        apply(&scene.mesh.a, &load_balancer("web"));
        apply(&scene.mesh.b, &with_snat);
        scene.expect(
            "status",
            "shop/site lacks direct server return or Maglev in b",
        );

        apply(&scene.mesh.b, &load_balancer("web"));
        wait_until("no warning", || {
            !scene.clusterctl("status").text.contains("both announce")
        });
        scene.expect_steady_state();
        scene.check_cluster_drain();

        let clients = NewConnections::start(&scene.client(), targets());
        scene.assert_exit("services weight shop/site a=90 b=10", 0, "");
        wait_until("the weights in the router's route", || {
            let percent = scene.percent_entering_at_a();
            (85..=95)
                .contains(&percent)
                .then_some(())
                .ok_or(format!("a gets {percent} %"))
        });
        scene.expect("bgp routes a/a1", "shop/site normal, 30.0 % of the traffic");
        scene.assert_exit("services weight shop/site a=0 b=10", 0, "");
        scene.expect_entry_nodes(&IN_B);
        scene.assert_exit("services weight shop/site --reset", 0, "");
        scene.expect_entry_nodes(&ALL_NODES);
        clients.expect_more(50);
        drop(clients);

        // First one cluster loses its backends, and then both.
        apply(&scene.mesh.b, &load_balancer("none"));
        scene.expect_entry_nodes(&IN_A);
        scene.expect("bgp routes b/b1", "shop/site forwarding");
        apply(&scene.mesh.a, &load_balancer("none"));
        scene.expect_entry_nodes(&[]);
        scene.apply_in_both(&load_balancer("web"));
        scene.expect_steady_state();

        let open = scene.open_connections();
        scene
            .mesh
            .lab
            .link("b")
            .unwrap()
            .set_both(Impairment::CUT)
            .unwrap();
        scene.expect_entry_nodes(&IN_A);
        scene.expect("status a", "M0306");
        assert_few_are_broken(
            open.iter()
                .filter(|connection| connection.node.starts_with('a')),
        );
        NewConnections::start(&scene.client(), targets()).expect_more(100);
    }

    #[test]
    fn a_global_gateway_keeps_its_connections_during_a_drain() {
        let Some(scene) = Scene::start_with_router("anygate") else {
            return;
        };

        scene.apply_in_both(&service("web"));
        scene.apply_in_both(&json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "Gateway",
            "metadata": {"name": "site", "namespace": "shop"},
            "spec": {
                "gatewayClassName": "landbridge",
                "addresses": ADDRESSES.map(|address| json!({"value": address})),
                "infrastructure": {"labels": {"pool": "anycast"}, "annotations": anycast_annotations()},
                "listeners": [{"name": "tcp", "protocol": "TCP", "port": 80}],
            },
        }));
        scene.apply_in_both(&json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "TCPRoute",
            "metadata": {"name": "site", "namespace": "shop"},
            "spec": {
                "parentRefs": [{"name": "site"}],
                "rules": [{"backendRefs": [{"name": "site", "port": 80}]}],
            },
        }));

        scene.expect_steady_state();
        assert!(!scene.clusterctl("status").text.contains("both announce"));
        scene.check_cluster_drain();

        scene.apply_in_both(&service("none"));
        scene.expect("bgp routes a/a1", "shop/landbridge-gateway-site unhealthy");
    }
}
