//! Nodes whose addresses are on a bond, on a VLAN, or on a VPN interface without Ethernet headers.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use landbridge_demo::{Mesh, VpnKind, move_node_to_bond, move_node_to_vpn};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, LabName, Programs, WAIT_TIMEOUT, wait_until};

use crate::kernels;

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

    check_nodes_with_vpn(&mesh, VpnKind::Tun, &["a1"]);
}

/// Moves node a1 behind a VPN. Then checks the mesh, and the node port and the host firewall of each of `nodes`.
fn check_nodes_with_vpn(mesh: &Mesh, kind: VpnKind, nodes: &[&str]) {
    let router = mesh.lab.host("wan").unwrap();

    let _vpn = move_node_to_vpn(&mesh.lab, &mesh.a, kind).unwrap();
    until_masqueraded(mesh, &mesh.lab.host("a1").unwrap(), &router);
    wait_until("a healthy mesh", || clusterctl(mesh, &["status"]));

    kernels::guest::pods_reach_pods(mesh);
    kernels::guest::a_global_service_has_backends_in_both_clusters(mesh);
    kernels::guest::pods_are_masqueraded(mesh);
    for node in nodes {
        kernels::guest::a_node_port_reaches_both_clusters(mesh, node);
    }
    for node in nodes {
        let node = mesh.lab.host(node).unwrap();
        let gateways = mesh.lab.cluster("a").unwrap().router();
        a_host_policy_applies(mesh, &node, &node.addresses().unwrap(), &gateways);
    }
    kernels::guest::the_service_fails_over(mesh);
}

/// Runs `clusterctl`, and returns its output as the error if it fails.
pub(crate) fn clusterctl(mesh: &Mesh, arguments: &[&str]) -> Result<(), String> {
    let output = mesh.clusterctl(arguments).unwrap().output().unwrap();

    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }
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

/// Checks the host firewall of a node in cluster a, with connections from and to the lab's router.
pub(crate) fn a_host_policy_applies(
    mesh: &Mesh,
    node: &Host,
    node_addresses: &[IpAddr],
    router_addresses: &[IpAddr],
) {
    mesh.a.apply("firewall.yaml", HOST_POLICY).unwrap();

    let router = &mesh.lab.host("wan").unwrap();
    let inbound = node_addresses
        .iter()
        .map(|address| (router, node, *address));
    let outbound = router_addresses
        .iter()
        .map(|address| (node, router, *address));

    for (client, server, address) in inbound.chain(outbound) {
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
        kernels::guest::exchange(connect(ALLOWED_PORT, WAIT_TIMEOUT).unwrap(), &listener);
    }
}

mod guest {
    use super::*;

    /// This test runs in a virtual machine, because few build machines have the three drivers.
    #[test]
    fn wireguard_bonds_and_vlans_are_served_and_protected() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let name = LabName::unique("uplinks").unwrap();
        let programs = Programs::beside_this().unwrap();
        let mesh = Mesh::start_build(name, None, programs, Default::default(), |lab| {
            move_node_to_bond(lab, "a2", None).unwrap();
            move_node_to_bond(lab, "a3", Some(7)).unwrap();
        })
        .unwrap();
        clusterctl(
            &mesh,
            &["connect", "a", "b", "--encryption", "on", "--timeout", "5m"],
        )
        .unwrap();

        check_nodes_with_vpn(&mesh, VpnKind::WireGuard, &["a1", "a2", "a3"]);
    }
}
