//! Several uplinks, port conflicts, and access from outside.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use landbridge_kvstore_schema::{
    LandbridgeRecord, LocalBackend, LocalBackendPort, LocalPort, LocalService, NamespacedName,
    Protocol,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, wait_until};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto, socket};

use crate::mesh::report;
use crate::outside::{DROP_INVALID, OUTSIDE, sh, source_seen};
use crate::sockets::{PORT, serve};
use crate::world::{World, v4};

/// An address behind the second interface of the node.
const SECOND_OUTSIDE: &str = "192.0.2.254";
/// The node's address there.
const SECOND: &str = "192.0.2.1";

/// Connects the node with a second interface to the host outside.
fn add_interface(node: &Host, outside: &Host) {
    let there = outside.namespace_path().display();
    sh(
        node,
        &format!(
            "ip link add eth1 type veth peer name second netns {there}; ip link set eth1 up; \
             ip address add {SECOND}/24 dev eth1"
        ),
    );
    sh(
        outside,
        &format!("ip address add {SECOND_OUTSIDE}/24 dev second; ip link set second up"),
    );
}

#[test]
fn all_uplinks_masquerade_pods_and_offer_services() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
        Requirement::Firewall,
    ]) {
        return;
    }
    let world = World::start("two-uplinks");
    let (node, wan) = (world.host("a1"), world.host("wan"));
    let agent = world.start_agent("a1");
    let pod = world.add_pod(&agent, "a1p1");
    serve(&world.host("a1p1"), pod, "near");
    publish_service(&world, pod);

    add_interface(&node, &wan);
    agent.until_set_up_again(1);
    // As kube-proxy does. The stack never sees these packets.
    sh(&node, "iptables-nft -P FORWARD DROP");
    let first = node.addresses().unwrap()[0];
    for (own, outside) in [
        (first, v4(OUTSIDE).into()),
        (v4(SECOND).into(), v4(SECOND_OUTSIDE).into()),
    ] {
        let pod = world.host("a1p1");
        wait_until("a connection", || {
            source_seen(&pod, &wan, outside) == Some(own)
        });
        wait_until("a response", || answers(&wan, own));
    }
    // The world behind the second uplink, nodes behind the first one.
    sh(
        &node,
        &format!("ip route replace default via {SECOND_OUTSIDE}"),
    );
    sh(&wan, "ip address add 198.51.100.1/32 dev lo");
    assert_eq!(
        source_seen(&world.host("a1p1"), &wan, v4("198.51.100.1").into()),
        Some(v4(SECOND).into())
    );

    // A reset of the driver creates the interface again, and a new lease changes its address.
    let leased = IpAddr::from(v4("192.0.2.2"));
    let until_used = |own: IpAddr, changes: usize| {
        agent.until_set_up_again(changes);
        let pod = world.host("a1p1");
        wait_until("a connection", || {
            source_seen(&pod, &wan, v4(SECOND_OUTSIDE).into()) == Some(own)
        });
        wait_until("a response", || answers(&wan, own));
    };
    sh(
        &node,
        &format!("ip route replace default via {OUTSIDE}; ip link delete eth1"),
    );
    add_interface(&node, &wan);
    until_used(v4(SECOND).into(), 2);
    sh(
        &node,
        &format!("ip address delete {SECOND}/24 dev eth1; ip address add {leased}/24 dev eth1"),
    );
    until_used(leased, 3);

    // Some clouds give a public interface a single address and the default route.
    let public = IpAddr::from(v4("192.0.2.3"));
    sh(
        &node,
        &format!(
            "ip address flush dev eth1; ip address add {public}/32 dev eth1; \
             ip route replace default via {SECOND_OUTSIDE} dev eth1 onlink"
        ),
    );
    until_used(public, 4);

    // A VPN without the node IP does not become an uplink by itself, so the node reports it for as long as it exists.
    let is_vpn_reported = || {
        let problems = report(&world, "a1")?.problems;
        Some(
            problems
                .iter()
                .any(|problem| problem.text.contains("interface vpn0 is not an uplink")),
        )
    };
    sh(
        &node,
        "ip tuntap add vpn0 mode tun; ip link set vpn0 up; ip address add 100.64.0.1/10 dev vpn0",
    );
    wait_until("the problem", || is_vpn_reported() == Some(true));
    sh(&node, "ip link delete vpn0");
    wait_until("the end of the problem", || {
        is_vpn_reported() == Some(false)
    });
}

#[test]
fn warnings_about_other_interfaces_and_port_conflicts_have_a_remedy() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
        Requirement::Firewall,
    ]) {
        return;
    }
    let world = World::start("uplinks");
    let node = world.host("a1");
    add_interface(&node, &world.host("wan"));
    sh(
        &node,
        "echo 1024 65000 > /proc/sys/net/ipv4/ip_local_port_range",
    );

    let mut agent = world.start_agent_with("a1", &["--uplink", "eth0"]);
    let log = agent.process.log();
    let warning = |text: &str, remedy: &str| {
        let line = log
            .lines()
            .find(|line| line.contains(text))
            .unwrap_or_else(|| panic!("no {text:?} in {log}"));
        let (_, remedy) = line.split_once(&format!("{remedy}=\"")).unwrap();
        (
            line.to_owned(),
            remedy.split_once('"').unwrap().0.to_owned(),
        )
    };
    let (uplink, masquerade) = warning("only at the uplinks", "to_masquerade");
    assert!(
        uplink.contains(r#"interface="eth1" destinations="192.0.2.0/24""#),
        "{uplink}"
    );
    let (ports, reserve) = warning("the kernel may assign ports", "remedy");
    assert!(
        ports.contains(r#"ports="10000-29999,30000-32767""#),
        "{ports}"
    );

    world.add_pod(&agent, "a1p1");
    let pod = world.host("a1p1");
    assert!(
        !pod.reaches(v4(SECOND_OUTSIDE).into()).unwrap(),
        "the destination has no route to the pod's address"
    );
    sh(&node, &masquerade);
    assert!(pod.reaches(v4(SECOND_OUTSIDE).into()).unwrap());
    sh(&node, &reserve);
    agent.process.restart().unwrap();
    agent.until_ready();
    let log = agent.process.log();
    let count = |text| log.matches(text).count();
    assert_eq!(
        (count("only at the uplinks"), count("may assign ports")),
        (2, 1),
        "{log}"
    );
}

#[test]
fn without_masquerading_services_are_still_reachable_from_outside() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("unmasked");
    let agent = world.start_agent_with("a1", &["--masquerade", "false"]);
    let pod = world.add_pod(&agent, "a1p1");
    serve(&world.host("a1p1"), pod, "near");
    publish_service(&world, pod);
    let node = world.host("a1").addresses().unwrap()[0];
    wait_until("a response", || answers(&world.host("wan"), node));
}

#[test]
fn without_masquerading_pods_pass_a_firewall_that_tracks_connections() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
        Requirement::Firewall,
    ]) {
        return;
    }
    let world = World::start("tracked");
    let [one, _two] =
        ["a1", "a2"].map(|node| world.start_agent_with(node, &["--masquerade", "false"]));
    let own = IpAddr::from(world.add_pod(&one, "a1p1"));
    let [pod, node, other, wan] = ["a1p1", "a1", "a2", "wan"].map(|name| world.host(name));
    sh(&node, DROP_INVALID);
    sh(
        &wan,
        &format!("ip route add {own} via {}", world.address("a1")),
    );
    wait_until("a connection to the outside", || {
        source_seen(&pod, &wan, v4(OUTSIDE).into()) == Some(own)
    });
    wait_until("a connection to a node", || {
        source_seen(&pod, &other, world.address("a2")) == Some(own)
    });
    assert_eq!(source_seen(&wan, &pod, own), Some(v4(OUTSIDE).into()));
}

/// More half-open connections than there are ports for masquerading.
const FLOOD: u32 = 25_000;

/// Sends [`FLOOD`] packets, each from another address that does not respond.
fn flood(host: &Host, to: SocketAddr, packet_from: impl Fn(Ipv4Addr) -> Vec<u8>) {
    sh(host, "ip route add blackhole 198.18.0.0/15");
    let raw = host
        .inside(|| socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW)))
        .unwrap()
        .unwrap();
    for number in 0..FLOOD {
        let source = Ipv4Addr::from_bits(v4("198.18.0.0").to_bits() + number);
        sendto(&raw, &packet_from(source), SendFlags::empty(), &to).unwrap();
    }
}

#[test]
fn a_flood_of_half_open_connections_closes_no_node_port() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("flood");
    let (_one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let pod = world.add_pod(&two, "a2p1");
    serve(&world.host("a2p1"), pod, "near");
    publish_service(&world, pod);
    let (node, wan) = (v4(&world.address("a1").to_string()), world.host("wan"));
    let to = SocketAddr::from((node, 30_080));
    wait_until("a response", || answers(&wan, node.into()));
    let mut idle = wan.inside(|| TcpStream::connect(to)).unwrap().unwrap();
    idle.set_read_timeout(Some(crate::world::DEADLINE)).unwrap();
    let mut exchange = || {
        idle.write_all(b"?")
            .and_then(|()| idle.read_exact(&mut [0; 4]))
    };
    exchange().unwrap();

    flood(&wan, to, |source| syn(source, node, to.port()));
    // Half-open connections expire after 30 s, and give way long before.
    wait_until("a response after the flood", || answers(&wan, node.into()));
    exchange().unwrap();
}

#[test]
fn a_flood_of_udp_packets_closes_no_node_port() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("flood-udp");
    let (_one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let (pod, backend) = (world.add_pod(&two, "a2p1"), world.host("a2p1"));
    // It responds with the address that it sees, which shows the port of a flow on the node.
    let server = backend
        .inside(|| UdpSocket::bind((pod, PORT)))
        .unwrap()
        .unwrap();
    thread::spawn(move || {
        while let Ok((_, from)) = server.recv_from(&mut [0; 1]) {
            let _ = server.send_to(from.to_string().as_bytes(), from);
        }
    });
    publish_service_with(&world, pod, Protocol::Udp);
    let (node, wan) = (v4(&world.address("a1").to_string()), world.host("wan"));
    let to = SocketAddr::from((node, 30_080));
    let client = || {
        wan.inside(|| UdpSocket::bind("0.0.0.0:0"))
            .unwrap()
            .unwrap()
    };
    let source = |client: &UdpSocket| {
        let mut response = [0; 32];
        client
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let len = client
            .send_to(b"?", to)
            .and_then(|_| client.recv(&mut response))
            .ok()?;
        Some(response[..len].to_vec())
    };
    let idle = client();
    wait_until("a response", || source(&idle));
    // The second request establishes the flow.
    let before = wait_until("a second response", || source(&idle));

    flood(&wan, to, |source| datagram(source, node, to.port()));
    wait_until("a response to a new client", || source(&client()));
    assert_eq!(
        wait_until("a response to the idle client", || source(&idle)),
        before
    );
}

/// An IPv4 packet with an empty UDP datagram, which needs no checksum.
fn datagram(source: Ipv4Addr, destination: Ipv4Addr, port: u16) -> Vec<u8> {
    const UDP: u8 = 17;
    let header = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, UDP, 0, 0];
    let datagram = [999, port, 8, 0].map(u16::to_be_bytes);
    [
        &header[..],
        &source.octets(),
        &destination.octets(),
        datagram.as_flattened(),
    ]
    .concat()
}

/// An IPv4 packet with a TCP SYN. The kernel fills in the length and the checksum of the IP header.
fn syn(source: Ipv4Addr, destination: Ipv4Addr, port: u16) -> Vec<u8> {
    const TCP: u8 = 6;
    let addresses = [source.octets(), destination.octets()].concat();
    let mut segment = [999, port, 0, 1, 0, 0, 0x5002, 1000, 0, 0];
    let words = addresses
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u16::from_be_bytes)
        .chain([TCP.into(), 20])
        .chain(segment);
    segment[8] = !words.fold(0u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    [
        &[0x45, 0, 0, 0, 0, 0, 0, 0, 64, TCP, 0, 0],
        &addresses[..],
        segment.map(u16::to_be_bytes).as_flattened(),
    ]
    .concat()
}

fn publish_service(world: &World, pod: Ipv4Addr) {
    publish_service_with(world, pod, Protocol::Tcp);
}

/// Publishes a service with a node port and this pod as backend.
fn publish_service_with(world: &World, pod: Ipv4Addr, protocol: Protocol) {
    let name = String::new();
    let backend = LocalBackend {
        node: None,
        ports: [(
            name.clone(),
            LocalBackendPort {
                protocol,
                port: PORT.try_into().unwrap(),
            },
        )]
        .into(),
        ready: true,
        serving: true,
        terminating: false,
        hints: None,
    };
    let port = 80.try_into().unwrap();
    let service = LocalService {
        ports: vec![LocalPort {
            name,
            protocol,
            port,
            node_port: Some(30_080.try_into().unwrap()),
        }],
        backends: [(pod.into(), backend)].into(),
        ..LocalService::default()
    };
    let key = LocalService::key(&NamespacedName::new("shop", "names").unwrap());
    world.put(&key.to_string(), service.encode());
}

/// Whether the service answers at the node port of an address.
fn answers(client: &Host, node: IpAddr) -> bool {
    let line = format!("exec 3<>/dev/tcp/{node}/30080 && echo -n '?' >&3 && head -c 4 <&3");
    client
        .run("timeout", ["5", "bash", "-c", &line])
        .unwrap()
        .stdout
        == b"near"
}
