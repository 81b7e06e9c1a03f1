//! The types of `CiliumBGPAdvertisement` other than load balancer addresses and pod CIDRs.

use serde_json::Value;

use super::*;

/// The cluster IPs of the service `shop/internal`.
const CLUSTER_IPS: [&str; 2] = ["10.96.7.7:80", "[fd10:96::707]:80"];

impl BgpScene {
    /// Starts BIRD and the guide's sessions, with `entries` as the only advertisement.
    fn start_advertising(stem: &str, flags: &[&str], entries: &Value) -> Option<Self> {
        let config = from_guide("# bird.conf").replace("bfd on;", "");
        let scene = Self::start(stem, flags, |wan| Router::start_bird(wan, &config))?;

        let objects = from_guide("apiVersion: cilium.io/v2\nkind: CiliumBGPClusterConfig");
        let (sessions, _) = objects.rsplit_once("---").unwrap();
        let sessions = sessions.replace("bfd: \"true\"", "bfd: \"false\"");
        scene.mesh.a.apply("sessions.yaml", &sessions).unwrap();

        scene.advertise(entries);
        Some(scene)
    }

    fn advertise(&self, entries: &Value) {
        let advertisement = json!({
            "apiVersion": "cilium.io/v2",
            "kind": "CiliumBGPAdvertisement",
            "metadata": {"name": "all", "labels": {"advertise": "bgp"}},
            "spec": {"advertisements": entries},
        });
        let manifest = advertisement.to_string();
        self.mesh.a.apply("advertisement.yaml", &manifest).unwrap();
    }

    /// Applies the service `shop/internal`, with the further fields in `spec`.
    fn apply_internal_service(&self, mut spec: Value) {
        let addresses = CLUSTER_IPS.map(|text| text.parse::<SocketAddr>().unwrap().ip());
        spec["clusterIPs"] = json!(addresses);
        spec["ipFamilyPolicy"] = json!("RequireDualStack");
        spec["selector"] = json!({"app": "web"});
        spec["ports"] = json!([{"port": 80, "targetPort": BACKEND_PORT}]);

        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "internal", "namespace": "shop"},
            "spec": spec,
        });
        let manifest = service.to_string();
        self.mesh.a.apply("internal.yaml", &manifest).unwrap();
    }

    /// Waits until the router's route for `prefix` leads to `nodes`.
    #[track_caller]
    fn expect_route(&self, prefix: &str, nodes: &[&str]) {
        let family = usize::from(prefix.contains(':'));
        let address_of = |node: &&str| self.host(node).addresses().unwrap()[family];

        let expected = nodes.iter().map(address_of).collect();
        self.fixture.wait_for_next_hops(prefix, &expected).unwrap();
    }

    /// Connects from the router.
    fn connect(&self, target: &str) -> std::io::Result<TcpStream> {
        let timeout = std::time::Duration::from_secs(2);
        let connect = || TcpStream::connect_timeout(&target.parse().unwrap(), timeout);
        self.host("wan").inside(connect).unwrap()
    }
}

mod full {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn external_clients_reach_announced_cluster_ips() {
        let entries = json!([{"advertisementType": "Service", "selector": {}, "service": {"addresses": ["ClusterIP"]}}]);
        let flags = ["--external-cluster-ips=true"];
        let Some(scene) = BgpScene::start_advertising("clusterip", &flags, &entries) else {
            return;
        };
        let targets = CLUSTER_IPS.map(|text| text.parse().unwrap());

        for (policy, nodes) in [("Cluster", &NODES[..]), ("Local", &["a1", "a2"])] {
            scene.apply_internal_service(json!({"internalTrafficPolicy": policy}));
            scene.expect_route("10.96.7.7", nodes);
            scene.expect_route("fd10:96::707", nodes);

            NewConnections::start(&scene.host("wan"), targets).expect_more(40);
        }
        let why = "why 203.0.113.9 a/shop/internal:80";
        scene.expect(why, "announces 10.96.7.7 to router 172.30.1.254");

        // A packet for another port must not circle between the node and the router.
        let error = scene.connect("10.96.7.7:81").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

        scene.apply_internal_service(
            json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ["203.0.113.0/24"]}),
        );
        scene.expect_route("10.96.7.7", &NODES);
        wait_until("the source ranges to apply", || {
            scene.connect(CLUSTER_IPS[0]).err()
        });
    }

    #[test]
    fn routes_follow_an_interface_and_can_be_aggregated() {
        let on_interface =
            |name: &str| json!({"advertisementType": "Interface", "interface": {"name": name}});
        let aggregated = json!({
            "advertisementType": "Service",
            "selector": {},
            "service": {"addresses": ["LoadBalancerIP"], "aggregationLengthIPv4": 28},
        });
        let entries = json!([on_interface("lo"), on_interface("extra"), aggregated]);
        let Some(scene) = BgpScene::start_advertising("interface", &[], &entries) else {
            return;
        };

        scene.expect_route("172.30.1.208/28", &NODES);
        scene.expect_route("172.30.1.210", &[]);
        scene.expect_route("fd30:1::d2", &NODES);
        NewConnections::start(&scene.host("b1"), targets()).expect_more(20);
        scene.expect(WHY, "announces 172.30.1.210 to router 172.30.1.254");
        scene.expect(
            "status a",
            "names the interface \"extra\", which the node does not have",
        );

        scene.shell("a1", "ip address add 100.80.0.1/24 dev lo");
        scene.shell("a1", "ip address add fd80::1/64 dev lo");
        scene.expect_route("100.80.0.1", &["a1"]);
        scene.expect_route("fd80::1", &["a1"]);
        let routes = scene.expect("bgp routes a/a1", "100.80.0.1/32 interface lo normal");
        assert!(!routes.contains("127.0.0.1"), "{routes}");

        scene.shell("a2", "ip link add extra up type veth peer name other");
        scene.shell("a2", "ip address add 100.81.0.2/32 dev extra");
        for (state, nodes) in [("up", &["a2"][..]), ("down", &[])] {
            scene.shell("a2", &format!("ip link set other {state}"));
            scene.expect_route("100.81.0.2", nodes);
        }

        scene.shell("a1", "ip address delete 100.80.0.1/24 dev lo");
        scene.expect_route("100.80.0.1", &[]);
    }
}
