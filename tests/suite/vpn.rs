//! A node whose addresses are on an interface without Ethernet headers, as with Tailscale or WireGuard.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, LabName, Process, Programs, WAIT_TIMEOUT, wait_until};

use crate::kernels::guest;

/// Allows the port 9100 in both directions, and nothing else.
const HOST_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: nodes}
spec:
  nodeSelector: {}
  ingress: [{fromEntities: [all], toPorts: [{ports: [{port: '9100'}]}]}]
  egress: [{toEntities: [all], toPorts: [{ports: [{port: '9100'}]}]}]
";
const ALLOWED_PORT: u16 = 9100;
const DENIED_PORT: u16 = 9101;

#[test]
fn a_node_whose_address_is_on_a_vpn_is_served_and_protected() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let name = LabName::unique("vpn").unwrap();
    let mesh = Mesh::start_connected_with(name, Programs::beside_this().unwrap(), "on").unwrap();
    let node = mesh.lab.host("a1").unwrap();
    let router = mesh.lab.host("wan").unwrap();

    let _vpn = start_vpn(&node, &router);
    move_addresses_to_vpn(&mesh, &node, &router);
    until_masqueraded(&mesh, &node, &router);
    wait_until("a healthy mesh", || clusterctl(&mesh, "status"));

    guest::pods_reach_pods(&mesh);
    guest::a_global_service_has_backends_in_both_clusters(&mesh);
    guest::a_node_port_reaches_both_clusters(&mesh);
    guest::pods_are_masqueraded(&mesh);
    a_host_policy_applies(&mesh, &node, &router);
    guest::the_service_fails_over(&mesh);
}

fn shell(host: &Host, script: &str) {
    let output = host.run("sh", ["-ec", script]).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);

    assert!(output.status.success(), "{script}: {errors}");
}

fn clusterctl(mesh: &Mesh, command: &str) -> Result<(), String> {
    let output = mesh.clusterctl(&[command]).unwrap().output().unwrap();

    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Gives both hosts the TUN interface `vpn0`, and returns the processes that carry its packets.
///
/// They use the interface `cable`, which becomes an uplink too, so that host policies see the outer packets.
fn start_vpn(node: &Host, router: &Host) -> [Process; 2] {
    let there = router.namespace_path().display();
    shell(
        node,
        &format!("ip link add name cable type veth peer name cable netns {there}"),
    );

    let start = |host: &Host, own: &str, peer: &str| {
        shell(
            host,
            &format!(
                "ip address add {own}/30 dev cable
                 ip link set cable mtu 9000 up
                 ip tuntap add vpn0 mode tun
                 ip link set vpn0 up"
            ),
        );

        let mut command = host.command("socat").unwrap();
        command.arg("TUN,tun-name=vpn0,iff-no-pi");
        command.arg(format!("UDP4-DATAGRAM:{peer}:51820,bind={own}:51820"));
        host.spawn("vpn", command).unwrap()
    };

    [
        start(node, "192.0.2.1", "192.0.2.2"),
        start(router, "192.0.2.2", "192.0.2.1"),
    ]
}

/// Makes the VPN the only way to the node, also for the other nodes of its cluster.
fn move_addresses_to_vpn(mesh: &Mesh, node: &Host, router: &Host) {
    let neighbours = ["a2", "a3"].map(|name| mesh.lab.host(name).unwrap());
    let gateways = mesh.lab.cluster("a").unwrap().router();
    let [ipv4, ipv6] = node.addresses().unwrap();

    for (address, gateway) in [ipv4, ipv6].into_iter().zip(gateways) {
        shell(
            router,
            &format!("ip route add {address} dev vpn0 src {gateway}"),
        );
        for neighbour in &neighbours {
            shell(neighbour, &format!("ip route add {address} via {gateway}"));
        }
    }

    shell(
        node,
        &format!(
            "ip address add {ipv4} dev vpn0
             ip address add {ipv6} dev vpn0 nodad
             ip -6 route replace default dev vpn0
             ip route replace default dev vpn0
             ip address flush dev eth0
             ip link set eth0 down"
        ),
    );
}

/// Waits until the agent has made the VPN an uplink: a fragmented datagram of a pod then gets the node's address, and returns.
fn until_masqueraded(mesh: &Mesh, node: &Host, router: &Host) {
    const LEN: usize = 4000;

    let pod = mesh.a.pod("client-a1").unwrap();
    let gateways = mesh.lab.cluster("a").unwrap().router();
    let bind = |host: &Host, address: IpAddr| {
        let socket = host
            .inside(|| UdpSocket::bind((address, 0)))
            .unwrap()
            .unwrap();
        socket
            .set_read_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        socket
    };

    for (&own, gateway) in pod.addresses().iter().zip(gateways) {
        let source = wait_until("an echo through the VPN", || -> io::Result<IpAddr> {
            let client = bind(pod.host(), own);
            let server = bind(router, gateway);
            let mut datagram = [7; LEN];

            client.send_to(&datagram, server.local_addr()?)?;
            let (_, source) = server.recv_from(&mut datagram)?;
            server.send_to(&datagram, source)?;
            assert_eq!(client.recv(&mut datagram)?, LEN);

            Ok(source.ip())
        });

        assert!(node.addresses().unwrap().contains(&source), "{source}");
    }
}

fn a_host_policy_applies(mesh: &Mesh, node: &Host, router: &Host) {
    mesh.a.apply("firewall.yaml", HOST_POLICY).unwrap();

    let inbound = node
        .addresses()
        .unwrap()
        .map(|address| (router, node, address));
    let gateways = mesh.lab.cluster("a").unwrap().router();
    let outbound = gateways.map(|address| (node, router, address));

    for (client, server, address) in inbound.into_iter().chain(outbound) {
        let connect = |port: u16, timeout: Duration| {
            let target = SocketAddr::new(address, port);
            client
                .inside(|| TcpStream::connect_timeout(&target, timeout))
                .unwrap()
        };

        // Nothing listens there, so the connection is refused until the policy drops its packets.
        wait_until(&format!("a dropped connection to {address}"), || {
            connect(DENIED_PORT, Duration::from_millis(900))
                .is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
        });

        let listener = server
            .inside(|| TcpListener::bind((address, ALLOWED_PORT)))
            .unwrap()
            .unwrap();
        guest::exchange(connect(ALLOWED_PORT, WAIT_TIMEOUT).unwrap(), &listener);
    }
}
