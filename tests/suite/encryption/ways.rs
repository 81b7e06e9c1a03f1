//! Every way between two clusters, after each trouble that users of other networks with WireGuard have reported.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use landbridge_demo::names::query;
use landbridge_lab::{Host, wait_until};

use super::scene::{EncryptionScene, Settings};
use crate::payloads::SECRET;

const PATIENCE: Duration = Duration::from_millis(500);
const NAMES: &str = "{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: names, namespace: shop},
    spec: {endpointSelector: {matchLabels: {app: a1}},
    egress: [{toEntities: [all], toPorts: [{ports: [{port: '53', protocol: ANY}], rules: {dns: [{matchPattern: '*.example.com'}]}}]}]}}";

fn service(cluster: u8) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: shop, annotations: {{service.cilium.io/global: 'true'}}}},
        spec: {{type: NodePort, clusterIP: 10.96.{cluster}.1, selector: {{app: b2}}, ports: [{{port: 80, nodePort: 30080}}]}}}}"
    )
}

/// Sends several packets of the full size from `client` through `target` to port 80 of `server`, and back.
fn echo(client: &Host, target: SocketAddr, server: &Host) -> io::Result<()> {
    let listener = server.inside(|| TcpListener::bind("0.0.0.0:80")).unwrap()?;
    let near = client
        .inside(|| TcpStream::connect_timeout(&target, PATIENCE))
        .unwrap()?;
    listener.set_nonblocking(true)?;
    let (far, _) = wait_until("the connection to arrive", || listener.accept().ok());
    let sent = SECRET.repeat(1000);
    for (mut from, mut to) in [(&near, &far), (&far, &near)] {
        to.set_read_timeout(Some(4 * PATIENCE))?;
        from.write_all(&sent)?;
        to.read_exact(&mut vec![0; sent.len()])?;
    }
    Ok(())
}

fn datagram(client: &Host, target: SocketAddr, server: &Host, payload: &[u8]) -> io::Result<()> {
    let receiver = server.inside(|| UdpSocket::bind(target)).unwrap()?;
    receiver.set_read_timeout(Some(PATIENCE))?;
    client
        .inside(|| UdpSocket::bind("0.0.0.0:0"))
        .unwrap()?
        .send_to(payload, target)?;
    receiver.recv(&mut [0]).map(drop)
}

impl EncryptionScene {
    fn assert_all_ways_work(&self, after: &str) {
        let (near, far, pod) = (
            self.pod_on("a2").host(),
            self.pod_on("b2").host(),
            self.pod_on("b2").address(),
        );
        let at = |address: &str| address.parse().unwrap();
        let name = query("a-secret-name.example.com", true).unwrap();
        let ways: [(&str, &dyn Fn() -> io::Result<()>); 6] = [
            ("a global service", &|| echo(near, at("10.96.1.1:80"), far)),
            ("a node port", &|| {
                echo(&self.host("wan"), at("172.30.1.2:30080"), far)
            }),
            ("node to pod", &|| {
                echo(&self.host("a2"), (pod, 80).into(), far)
            }),
            ("pod to node", &|| {
                echo(near, at("172.30.2.2:80"), &self.host("b2"))
            }),
            ("fragments", &|| {
                datagram(near, (pod, 7000).into(), far, &SECRET.repeat(1000))
            }),
            ("the DNS proxy", &|| {
                datagram(self.pod_on("a1").host(), (pod, 53).into(), far, &name)
            }),
        ];
        for (way, works) in ways {
            wait_until(&format!("{way} to work after {after}"), works);
        }
    }
}

mod full {
    use super::*;

    #[test]
    fn every_way_is_encrypted_whatever_happens_to_a_node() {
        let Some(mut scene) = EncryptionScene::start("ways", &Settings::default()) else {
            return;
        };
        scene.mesh.a.apply("web.yaml", &service(1)).unwrap();
        scene.mesh.b.apply("web.yaml", &service(2)).unwrap();
        scene.mesh.a.apply("names.yaml", NAMES).unwrap();
        wait_until("the proxy", || {
            scene.host("a1").find_process("landbridge-proxy")
        });
        let wire = scene.capture("wan", "b");
        scene.encrypt("");
        scene.assert_all_ways_work("connecting");
        // Until the agent has noticed it, there may be fragments.
        for node in ["a2", "b2"] {
            scene.shell(node, "ip link set lb_wg mtu 1000");
            let link = || {
                scene
                    .host(node)
                    .run("ip", ["link", "show", "lb_wg", "up"])
                    .unwrap()
                    .stdout
            };
            wait_until("the MTU to return", || {
                String::from_utf8_lossy(&link()).contains(" mtu 14")
            });
        }
        scene.assert_all_ways_work("the device got another MTU");
        assert!(!wire.has(*SECRET));
        let wire = scene.capture("wan", "b");
        for (trouble, script) in [
            (
                "strict reverse path filters",
                "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 >$f; done",
            ),
            ("the device lost its address", "ip address flush dev lb_wg"),
            ("the device was set down", "ip link set lb_wg down"),
            (
                "a network manager removed the rules",
                "ip rule flush; ip rule add pref 32766 lookup main",
            ),
            (
                "the uplink lost its link",
                "route=$(ip route show default); ip link set eth0 down; ip link set eth0 up; ip route replace $route",
            ),
        ] {
            for node in ["a2", "b2"] {
                scene.shell(node, script);
            }
            scene.assert_all_ways_work(trouble);
        }
        let keys = scene
            .host("a2")
            .data_folder()
            .unwrap()
            .join("agent/wireguard-keys.json");
        for (trouble, script) in [
            ("a new disk", "rm"),
            ("a damaged key", "truncate --size=20"),
        ] {
            scene.shell("a2", &format!("{script} {}", keys.display()));
            scene.mesh.a.restart_agent(1).unwrap();
            scene.assert_all_ways_work(trouble);
        }
        assert!(!wire.assert_has_no_secret());
    }
}
