//! A `CiliumL2AnnouncementPolicy` on a node with two uplinks.

use std::collections::BTreeSet;

use landbridge_demo::{Mesh, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, wait_until};
use serde_json::json;

use crate::scene::Scene;

/// Both are from the lab's pool, in the network of the first uplink.
const ADDRESSES: [&str; 2] = ["172.30.1.210", "fd30:1::d2"];

struct TwoUplinks;

impl Scene<TwoUplinks> {
    fn add_second_uplink(&self) {
        let router = self.host("wan");
        let namespace = router.namespace_path().display();
        let script = format!(
            "ip link add eth1 type veth peer name second netns {namespace}
             ip address add 192.0.2.1/24 dev eth1
             ip link set eth1 up"
        );

        self.shell("a1", &script);
        self.shell("wan", "ip link set second up");
    }

    fn label_edge_node(&self) {
        let nodes = include_str!("../../deploy/demo/a/nodes.yaml");
        let first_node = nodes.split("---").nth(1).unwrap();
        let labels = "  name: a1\n  labels:\n";
        let labelled = first_node.replace(labels, &format!("{labels}    role: edge\n"));
        self.mesh.a.apply("nodes.yaml", &labelled).unwrap();
    }

    fn apply_service(&self) {
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "site",
                "namespace": "shop",
                "annotations": {"lbipam.cilium.io/ips": ADDRESSES.join(",")},
            },
            "spec": {
                "type": "LoadBalancer",
                "ipFamilyPolicy": "RequireDualStack",
                "selector": {"app": "web"},
                "ports": [{"port": 80, "targetPort": WEB_PORT}],
            },
        });
        self.mesh
            .a
            .apply("site.yaml", &service.to_string())
            .unwrap();
    }

    /// Lets node a1 announce all addresses on the uplinks that match `interfaces`.
    fn apply_policy(&self, interfaces: &[&str]) {
        let policy = json!({
            "apiVersion": "cilium.io/v2alpha1",
            "kind": "CiliumL2AnnouncementPolicy",
            "metadata": {"name": "lan"},
            "spec": {
                "loadBalancerIPs": true,
                "nodeSelector": {"matchLabels": {"role": "edge"}},
                "interfaces": interfaces,
            },
        });
        self.mesh.a.apply("lan.yaml", &policy.to_string()).unwrap();
    }

    /// Waits until the kernel of node a1 answers for both addresses on exactly these uplinks.
    #[track_caller]
    fn expect_announcements_on(&self, uplinks: &[&str]) {
        let expected: BTreeSet<String> = uplinks
            .iter()
            .flat_map(|uplink| ADDRESSES.map(|address| format!("{address} dev {uplink}")))
            .collect();

        wait_until(&format!("announcements on {uplinks:?}"), || {
            let list = self.shell("a1", "ip -4 neighbor show proxy; ip -6 neighbor show proxy");
            let entries: BTreeSet<_> = list
                .lines()
                .filter_map(|line| Some(line.split_once(" proxy")?.0.to_owned()))
                .collect();
            (entries == expected).then_some(()).ok_or(list)
        });
    }
}

#[test]
fn a_node_announces_an_address_only_on_the_interfaces_of_its_policy() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let scene = Scene {
        fixture: TwoUplinks,
        mesh: Mesh::start(LabName::unique("l2").unwrap(), None).unwrap(),
    };
    scene.add_second_uplink();
    scene.label_edge_node();
    scene.apply_policy(&[]);
    scene.apply_service();
    scene.expect_announcements_on(&["eth0", "eth1"]);

    scene.apply_policy(&["^eth0$"]);
    scene.expect_announcements_on(&["eth0"]);

    // An invalid policy keeps its last valid version.
    scene.apply_policy(&["eth1", "eth("]);
    scene.expect("status a", "invalid regular expression \"eth(\"");
    scene.expect_announcements_on(&["eth0"]);

    scene.apply_policy(&["^enp"]);
    scene.expect(
        "status a",
        "matches none of the node's uplinks (eth0, eth1)",
    );
    scene.expect_announcements_on(&[]);

    scene.apply_policy(&["^enp", "1"]);
    scene.expect_announcements_on(&["eth1"]);
    scene.expect_exit("status a", 0, "");
}
