//! Masquerading: traffic from pods to the outside has the node's address.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use landbridge_bpf_loader::maps::{
    Direction, MASQUERADE_PORTS, NodeConfig, PeerKind, PolicyVerdict, Reason, Uplink, identity,
};
use landbridge_lab::Host;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{
    Mesh, Node, Pod, Routing, connect, echo_server, exchange, expect_refusal, ip, send_large, udp,
    wait_until,
};

/// Starts a mesh whose nodes masquerade their pods.
pub(super) fn start(stem: &str, pods: u8, routing: Routing) -> Mesh {
    Mesh::start_with(stem, pods, routing, |host, options| {
        let [v4, v6] = host.node_addresses().unwrap().underlay();
        options.uplink_interfaces = vec!["eth0".to_owned()];
        options.config.flags |= NodeConfig::MASQUERADE;
        options.config.uplinks[0] = Uplink {
            masquerade: v4.into(),
            masquerade6: v6.into(),
            interface: 0,
        };
    })
}

/// The router's addresses in the network of cluster a.
const WORLD: [&str; 2] = ["172.30.1.254", "fd30:1::fe"];

pub(super) fn world() -> [IpAddr; 2] {
    WORLD.map(|address| address.parse().unwrap())
}

pub(super) fn both(pod: &Pod) -> [IpAddr; 2] {
    [pod.address.into(), pod.address6.into()]
}

/// Starts a TCP server that sends each client the address that it sees. Returns the server's address.
pub(super) fn whoami_server(host: &Host, address: IpAddr) -> SocketAddr {
    let listener = host
        .inside(|| TcpListener::bind((address, 0)))
        .unwrap()
        .unwrap();
    let bound = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let peer = stream.peer_addr().unwrap().to_string();
            let _ = stream.write_all(peer.as_bytes());
        }
    });
    bound
}

/// The client address that a [`whoami_server`] sees.
pub(super) fn seen_address(mut stream: TcpStream) -> SocketAddr {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text.parse().unwrap()
}

#[test]
fn masqueraded_pods_get_their_own_replies() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = start("world", 2, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    let (one, other) = (&mesh.a.pods[0], &mesh.a.pods[1]);
    for (family, (world, node)) in world().into_iter().zip(nodes).enumerate() {
        let to = whoami_server(&wan, world);
        for pod in [one, other] {
            let peer = seen_address(
                connect(&pod.host, to).unwrap_or_else(|error| panic!("{error} {}", mesh.a.drops())),
            );
            assert_eq!(peer.ip(), node);
            assert!(MASQUERADE_PORTS.contains(&peer.port()), "{peer}");
        }
        let to = echo_server(&wan, world);
        for pod in [one, other] {
            exchange(&mut connect(&pod.host, to).unwrap(), 300_000);
        }

        // Both pods use the same port. The large datagrams are fragmented, and the receivers verify their
        // checksums.
        let server = udp(&wan, world);
        let sockets = [one, other].map(|pod| {
            let socket = pod
                .host
                .inside(|| UdpSocket::bind((both(pod)[family], 7_777)))
                .unwrap()
                .unwrap();
            socket
                .set_read_timeout(Some(Duration::from_secs(5)))
                .unwrap();
            socket
        });
        for len in [5, 4_000] {
            let mut names = Vec::new();
            for socket in &sockets {
                socket
                    .send_to(&vec![7; len], server.local_addr().unwrap())
                    .unwrap();
                let mut received = vec![0; len + 1];
                let (count, from) = server.recv_from(&mut received).unwrap();
                assert_eq!((count, from.ip()), (len, node), "{}", mesh.a.drops());
                names.push(from);
            }
            assert_ne!(names[0], names[1]);
            for (place, (socket, name)) in sockets.iter().zip(&names).enumerate() {
                let answer = vec![u8::try_from(place).unwrap(); len];
                server.send_to(&answer, name).unwrap();
                let mut received = vec![9; len + 1];
                let (count, from) = socket.recv_from(&mut received).unwrap();
                assert_eq!(
                    (&received[..count], from),
                    (&answer[..], server.local_addr().unwrap())
                );
            }
        }

        let pong = one
            .host
            .run(
                "ping",
                ["-c", "2", "-i", "0.01", "-W", "5", &world.to_string()],
            )
            .unwrap();
        assert!(
            pong.status.success(),
            "{} {}",
            String::from_utf8_lossy(&pong.stdout),
            mesh.a.drops()
        );
        // A closed port.
        let unanswered = one
            .host
            .inside(|| UdpSocket::bind((both(one)[family], 0)))
            .unwrap()
            .unwrap();
        unanswered.connect((world, 9)).unwrap();
        expect_refusal(&unanswered);
    }
    assert_eq!(mesh.a.drops(), "");
    // ICMP errors of a pod about closed ports reach the outside, too.
    for (family, world) in world().into_iter().enumerate() {
        let server = udp(&wan, world);
        let pod = one
            .host
            .inside(|| UdpSocket::bind((both(one)[family], 0)))
            .unwrap()
            .unwrap();
        pod.send_to(b"hello", server.local_addr().unwrap()).unwrap();
        let (_, name) = server.recv_from(&mut [0; 8]).unwrap();
        drop(pod);
        server.connect(name).unwrap();
        expect_refusal(&server);
    }
}

#[test]
fn incoming_and_mesh_connections_are_not_masqueraded() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = start("inward", 1, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let (pod, far) = (&mesh.a.pods[0], &mesh.b.pods[0]);
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    for (((own, node), world), far_address) in
        both(pod).into_iter().zip(nodes).zip(world()).zip(both(far))
    {
        ip(&wan, &format!("route add {own} via {node}\n"));
        let to = echo_server(&pod.host, own);
        let mut stream =
            connect(&wan, to).unwrap_or_else(|error| panic!("{error} {}", mesh.a.drops()));
        exchange(&mut stream, 100_000);
        let (server, client) = (udp(&pod.host, own), udp(&wan, world));
        assert!(send_large(&client, &server, 4_000), "{}", mesh.a.drops());
        let to = whoami_server(&far.host, far_address);
        assert_eq!(seen_address(connect(&pod.host, to).unwrap()).ip(), own);
    }
    assert_eq!(mesh.a.drops() + &mesh.b.drops(), "");
}

#[test]
fn addresses_of_the_mesh_are_refused_from_outside() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = start("uplinkspoof", 2, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let (victim, stolen) = (&mesh.a.pods[0], &mesh.a.pods[1]);
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    let remote = both(&mesh.b.pods[0]);
    for (family, node) in nodes.into_iter().enumerate() {
        let target = udp(&victim.host, both(victim)[family]);
        ip(
            &wan,
            &format!("route add {} via {node}\n", both(victim)[family]),
        );
        for source in [both(stolen)[family], remote[family], node] {
            with_foreign_address(&wan, source, || {
                let before = mesh.a.packets(Reason::INVALID_SOURCE, Direction::Ingress);
                udp(&wan, source)
                    .send_to(b"hello", target.local_addr().unwrap())
                    .unwrap();
                wait_until(&format!("{source} is refused"), || {
                    mesh.a.packets(Reason::INVALID_SOURCE, Direction::Ingress) == before + 1
                });
            });
        }
    }
}

/// Runs `act` while the host has an additional address, which belongs to another host.
pub(super) fn with_foreign_address(host: &Host, address: IpAddr, act: impl FnOnce()) {
    // Duplicate address detection would delay the use of an IPv6 address.
    let (bits, at_once) = if address.is_ipv4() {
        (32, "")
    } else {
        (128, " nodad")
    };
    ip(
        host,
        &format!("addr add {address}/{bits} dev lo{at_once}\n"),
    );
    act();
    ip(host, &format!("addr del {address}/{bits} dev lo\n"));
}

/// Sends a datagram to a pod through node a, with an address of that node as its source. Waits until it is
/// dropped.
fn spoof_through_a(mesh: &Mesh, pod: &Pod, family: usize, ends: (&Node, Reason)) {
    let wan = mesh.lab.host("wan").unwrap();
    let a = mesh.a.host.node_addresses().unwrap();
    let target = both(pod)[family];
    let gateway = a.underlay()[family].to_string();
    ip(&wan, &format!("route add {target} via {gateway}\n"));
    // Find the gateway's MAC address first: it would not answer a request from its own address.
    assert!(
        wan.run("ping", ["-c", "1", "-W", "5", &gateway])
            .unwrap()
            .status
            .success()
    );
    let (node, reason) = ends;
    for source in [a.router()[family], a.underlay()[family]] {
        with_foreign_address(&wan, source, || {
            let before = node.packets(reason, Direction::Ingress);
            udp(&wan, source).send_to(b"hello", (target, 9)).unwrap();
            wait_until(&format!("{source} is refused at {target}"), || {
                node.packets(reason, Direction::Ingress) == before + 1
            });
        });
    }
}

#[test]
fn packets_with_a_spoofed_node_address_are_not_forwarded() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = start("nodespoof", 1, Routing::Overlay);
    for family in 0..2 {
        spoof_through_a(
            &mesh,
            &mesh.b.pods[0],
            family,
            (&mesh.a, Reason::INVALID_SOURCE),
        );
    }
}

#[test]
fn without_uplink_programs_spoofed_node_addresses_are_no_node_either() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("stackspoof", 1);
    // The node itself needs no rule. The pod of the other node accepts nodes.
    let nodes = (
        PeerKind::Identity,
        identity::REMOTE_NODE,
        0,
        0,
        PolicyVerdict::Allow,
    );
    mesh.a.enforce(0, Direction::Ingress, &[]);
    mesh.b.enforce(0, Direction::Ingress, &[nodes]);
    // For IPv4, the stack drops such packets itself.
    for node in [&mesh.a, &mesh.b] {
        spoof_through_a(&mesh, &node.pods[0], 1, (node, Reason::POLICY_DENIED));
    }
}
