//! A call that no backend can take is refused, wherever it comes from.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use landbridge_bpf_loader::maps::{
    Backend, CidrKey, Direction, IpcacheEntry, NodeNumber, Reason, ServiceKey, ServiceSettings,
    identity,
};
use landbridge_lab::Host;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{Routing, connect, echo_server, expect_refusal, ip, wait_until};
use super::masquerade;

fn datagram_socket(client: &Host, to: SocketAddr) -> UdpSocket {
    let socket = client
        .inside(|| UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }))
        .unwrap()
        .unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    socket.connect(to).unwrap();
    socket
}

#[test]
fn services_without_backends_and_unused_ports_refuse_every_client() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = masquerade::start("refusals", 1, Routing::Overlay);
    let (pod, node, wan) = (
        mesh.a.pods[0].host.clone(),
        mesh.a.host.clone(),
        mesh.lab.host("wan").unwrap(),
    );
    let addresses: [IpAddr; 2] =
        ["192.0.2.7", "2001:db8::7"].map(|address| address.parse().unwrap());
    for (vip, of_node) in addresses
        .into_iter()
        .zip(node.node_addresses().unwrap().underlay())
    {
        ip(&wan, &format!("route add {vip} via {of_node}"));
        let unused = IpcacheEntry {
            identity: identity::UNKNOWN,
            node: NodeNumber::NONE,
        };
        mesh.a
            .datapath
            .cidrs()
            .upsert(
                &CidrKey {
                    prefix_len: 128,
                    address: vip.into(),
                },
                &unused,
            )
            .unwrap();
        let [empty, unused, node_port] =
            [(vip, 80), (vip, 81), (of_node, 30_080)].map(SocketAddr::from);
        let key = |at: SocketAddr, protocol, scope| ServiceKey {
            address: at.ip().into(),
            port: at.port().to_be_bytes(),
            protocol,
            scope,
        };
        for (at, protocol) in [(empty, 6), (empty, 17), (node_port, 6), (node_port, 17)] {
            for scope in [ServiceKey::INTERNAL, ServiceKey::EXTERNAL] {
                mesh.a
                    .datapath
                    .services()
                    .set(key(at, protocol, scope), ServiceSettings::default(), &[])
                    .unwrap();
            }
        }
        let everything = [empty, unused, node_port];
        // The sockets of the node never send to a service.
        let calls = [
            (&pod, &everything[..]),
            (&wan, &everything),
            (&node, &[unused]),
        ];
        std::thread::scope(|scope| {
            for (client, to) in calls
                .into_iter()
                .flat_map(|(client, all)| all.iter().map(move |to| (client, *to)))
            {
                scope.spawn(move || {
                    let error = connect(client, to).unwrap_err();
                    assert_eq!(
                        error.kind(),
                        ErrorKind::ConnectionRefused,
                        "{} to {to}",
                        client.name()
                    );
                    let socket = datagram_socket(client, to);
                    socket.send(b"who?").unwrap();
                    expect_refusal(&socket);
                });
            }
        });

        // With `externalTrafficPolicy: Local` and backends on other nodes, the client has to try again.
        let elsewhere = Backend::new(vip.into(), [0, 1], 1);
        let inside = key(node_port, 17, ServiceKey::INTERNAL);
        mesh.a
            .datapath
            .services()
            .set(inside, ServiceSettings::default(), &[elsewhere])
            .unwrap();
        let drops = || {
            mesh.a
                .packets(Reason::NO_SERVICE_BACKEND, Direction::Ingress)
        };
        let (before, silent, refused) = (
            drops(),
            datagram_socket(&wan, node_port),
            datagram_socket(&wan, empty),
        );
        silent.send(b"who?").unwrap();
        wait_until("the datagram is dropped", || {
            (drops() > before).then_some(())
        });
        refused.send(b"who?").unwrap();
        expect_refusal(&refused);
        assert!(silent.take_error().unwrap().is_none());
    }
}

#[test]
fn other_ports_of_a_routed_address_are_refused_unless_the_node_has_that_address() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = masquerade::start("routed", 1, Routing::Overlay);
    let node = mesh.a.host.clone();
    let router = mesh.lab.host("wan").unwrap();
    let node_ips = node.node_addresses().unwrap().underlay();

    for (range, prefix_len, called, is_on_node) in [
        ("192.0.2.7", 128, "192.0.2.7", false),
        ("192.0.2.0", 120, "192.0.2.8", false),
        ("192.0.2.9", 128, "192.0.2.9", true),
        ("2001:db8::7", 128, "2001:db8::7", false),
        ("2001:db8::", 120, "2001:db8::8", false),
    ] {
        let called: IpAddr = called.parse().unwrap();
        let range = CidrKey {
            prefix_len,
            address: range.parse::<IpAddr>().unwrap().into(),
        };
        mesh.a
            .datapath
            .set_external_ranges(&[range].into())
            .unwrap();
        let node_ip = node_ips[usize::from(called.is_ipv6())];
        ip(&router, &format!("route add {called} via {node_ip}"));

        if is_on_node {
            // The guest agents of clouds add such routes for their load balancers.
            ip(&node, &format!("route add local {called} dev lo"));
            connect(&router, echo_server(&node, called)).unwrap();
        } else {
            let socket = datagram_socket(&router, (called, 81).into());
            socket.send(b"who?").unwrap();
            expect_refusal(&socket);
        }
    }
}
