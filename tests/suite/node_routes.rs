//! Native routing with `--direct-node-routes`. The lab's router knows no pod CIDRs.

use std::net::SocketAddr;

use landbridge_demo::{Mesh, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, LabName, Programs, wait_until};

use crate::scene::Scene;

const TO_A2: &str = "10.1.2.0/24";

impl Scene<()> {
    #[track_caller]
    fn expect_route_of_a1(&self, destination: &str, expected: &str) {
        let family = if destination.contains(':') {
            "-6"
        } else {
            "-4"
        };

        wait_until(&format!("the route to {destination}"), || {
            let route = self.shell("a1", &format!("ip {family} route show {destination}"));
            let is_expected = route.contains(expected) && route.is_empty() == expected.is_empty();
            is_expected.then_some(()).ok_or(route)
        });
    }

    #[track_caller]
    fn expect_answers_of(&self, server: &str) {
        let client = self.pod("client-a1").host();

        for &address in self.pod(server).addresses() {
            wait_until(&format!("{server} to answer at {address}"), || {
                let target = SocketAddr::new(address, WEB_PORT);
                let requests = self.mesh.send_requests(client, target, 5).unwrap();
                requests.answered_by(server) == 5
            });
        }
    }
}

#[test]
fn nodes_in_one_network_route_each_others_pods() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let flags = [Flags {
        apiservers: &[],
        agents: &["--routing=direct", "--direct-node-routes"],
    }; 2];
    let name = LabName::unique("routes").unwrap();
    let mesh = Mesh::start_build(name, None, Programs::beside_this().unwrap(), flags, |_| {});
    let mut scene = Scene {
        fixture: (),
        mesh: mesh.unwrap(),
    };

    scene.expect_route_of_a1(TO_A2, "via 172.30.1.2 dev eth0");
    scene.expect_route_of_a1("fd10:1:2::/64", "via fd30:1::2 dev eth0");
    scene.expect_answers_of("web-a2");
    scene.expect_exit("status a", 0, "");

    scene.shell("a1", &format!("ip route delete {TO_A2}"));
    scene.expect_route_of_a1(TO_A2, "via 172.30.1.2");

    // Another CNI has left a route behind.
    scene.shell("a1", &format!("ip route replace {TO_A2} via 172.30.1.3"));
    scene.expect(
        "status a",
        &format!("check `ip route show {TO_A2}` and remove it"),
    );
    scene.shell("a1", &format!("ip route delete {TO_A2}"));
    scene.expect_exit("status a", 0, "");

    // The other cluster is behind the router, and encryption gives it a tunnel.
    scene.assert_exit("connect a b", 0, "");
    scene.expect_route_of_a1("10.2.1.0/24", "dev lb_vxlan");
    scene.expect_answers_of("web-b2");

    scene.mesh.a.restart_agent(0).unwrap();
    scene.expect_exit("status a", 0, "");
    scene.expect_answers_of("web-a2");

    scene.assert_exit("disconnect a b --force", 0, "");
    scene.expect_route_of_a1("10.2.1.0/24", "");
}
