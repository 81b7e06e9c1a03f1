//! Services called by a client outside of the mesh: the router between the clusters, which is no node.

mod node_ports;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use landbridge_bpf_loader::Datapath;
use landbridge_bpf_loader::maps::{
    Algorithm, Backend, Direction, PeerKind, PolicyVerdict, Reason, ServiceKey, ServiceSettings,
    identity,
};
use landbridge_lab::Host;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{
    Mesh, Node, Routing, captured, connect, echo_server, exchange, expect_refusal, ip, tunnelled,
    udp, wait_until,
};
use super::masquerade::{both, seen_address, start, whoami_server, with_foreign_address, world};

const TCP: u8 = 6;
const UDP: u8 = 17;
const PORT: u16 = 30_080;

/// The key of a `NodePort` for external clients.
fn node_port(family: usize, protocol: u8) -> ServiceKey {
    ServiceKey {
        address: [ServiceKey::NODE_PORT, ServiceKey::NODE_PORT6][family],
        port: PORT.to_be_bytes(),
        protocol,
        scope: ServiceKey::EXTERNAL,
    }
}

impl Node {
    fn set_service(&mut self, key: ServiceKey, backends: &[SocketAddr]) {
        let backend = |at: &SocketAddr| Backend::new(at.ip().into(), at.port().to_be_bytes(), 1);
        let backends: Vec<Backend> = backends.iter().map(backend).collect();
        self.datapath
            .services()
            .set(key, ServiceSettings::default(), &backends)
            .unwrap();
    }
}

fn connected(client: &Host, to: SocketAddr, mesh: &Mesh) -> TcpStream {
    let stream = connect(client, to);
    stream.unwrap_or_else(|error| panic!("{to}: {error}: {} / {}", mesh.a.drops(), mesh.b.drops()))
}

/// A backend: its host, its address, and the address that it sees as the external client.
type Server = (Host, IpAddr, IpAddr);

/// Backends of one IP version: a pod of the called node, a pod of another node, and both nodes.
fn servers(mesh: &Mesh, family: usize, routing: Routing) -> [Server; 4] {
    let (near, far) = (&mesh.a.pods[0], &mesh.b.pods[0]);
    let [a, b] = [&mesh.a, &mesh.b].map(|node| node.host.node_addresses().unwrap());
    let (world, router) = (world()[family], a.router()[family]);
    let underlay = a.underlay()[family];
    // The tunnel's underlay address is the only address of a node outside of the tunnel.
    let by_underlay = family == 0 || routing == Routing::Direct;
    [
        (near.host.clone(), both(near)[family], world),
        (mesh.a.host.clone(), underlay, world),
        (far.host.clone(), both(far)[family], router),
        (
            mesh.b.host.clone(),
            b.underlay()[family],
            if by_underlay { underlay } else { router },
        ),
    ]
}

fn check_external_clients(stem: &str, routing: Routing) {
    let mut mesh = start(stem, 1, routing);
    let wan = mesh.lab.host("wan").unwrap();
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    for (family, node) in nodes.into_iter().enumerate() {
        let service = SocketAddr::from((node, PORT));
        for (server, address, client_seen) in servers(&mesh, family, routing) {
            mesh.a
                .set_service(node_port(family, TCP), &[whoami_server(&server, address)]);
            let peer = seen_address(connected(&wan, service, &mesh));
            assert_eq!(peer.ip(), client_seen, "{address}");

            mesh.a
                .set_service(node_port(family, TCP), &[echo_server(&server, address)]);
            let mut stream = connected(&wan, service, &mesh);
            exchange(&mut stream, 300_000);
            // The connection keeps its backend.
            mesh.a.set_service(node_port(family, TCP), &[]);
            exchange(&mut stream, 1000);

            exchange_datagrams(
                &mut mesh,
                &wan,
                service,
                family,
                (server, address, client_seen),
            );
        }
        let client = udp(&wan, world()[family]);
        direct_packets_reach_the_node(&mut mesh.a, &client, service, family);
    }
    // IPv6 packets are not fragmented on the way: the client has learned the path MTU from two of its fragments.
    let learnt = mesh
        .a
        .packets(Reason::FRAGMENTATION_NEEDED, Direction::Ingress);
    assert_eq!(learnt, 2 * u64::from(routing == Routing::Overlay));
    let refused =
        "Fragmentation needed Ingress 2 First logical datagram fragment not found Ingress 1 ";
    let all = if learnt == 0 { "" } else { refused };
    assert_eq!(mesh.a.drops() + &mesh.b.drops(), all);
}

/// A UDP client that used a `NodePort` before now talks to the node directly, from the same port.
fn direct_packets_reach_the_node(
    node: &mut Node,
    client: &UdpSocket,
    service: SocketAddr,
    family: usize,
) {
    let server = udp(&node.host, service.ip());
    let itself = server.local_addr().unwrap();
    node.set_service(node_port(family, UDP), &[itself]);
    for called in [service, itself] {
        client.send_to(b"hello", called).unwrap();
        let (len, from) = server.recv_from(&mut [0; 8]).unwrap();
        server.send_to(b"hello", from).unwrap();
        assert_eq!(
            client.recv_from(&mut [0; 8]).unwrap(),
            (len, called),
            "{}",
            node.drops()
        );
    }
}

/// Exchanges whole and fragmented datagrams, and expects an ICMP error after the server has closed.
fn exchange_datagrams(
    mesh: &mut Mesh,
    wan: &Host,
    service: SocketAddr,
    family: usize,
    (server, address, client_seen): Server,
) {
    let server = udp(&server, address);
    mesh.a
        .set_service(node_port(family, UDP), &[server.local_addr().unwrap()]);
    let client = udp(wan, world()[family]);
    for len in [5, 4_000] {
        let sent: Vec<u8> = (0..len)
            .map(|place| u8::try_from(place % 251).unwrap())
            .collect();
        let mut received = vec![0; len + 1];
        let drops = || {
            format!(
                "{address}, {len} bytes: {} / {}",
                mesh.a.drops(),
                mesh.b.drops()
            )
        };
        let refused = || {
            mesh.a
                .packets(Reason::FRAGMENTATION_NEEDED, Direction::Ingress)
        };
        let before = refused();
        client.send_to(&sent, service).unwrap();
        server
            .set_read_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        let mut arrived = server.recv_from(&mut received);
        if refused() > before {
            client.send_to(&sent, service).unwrap();
            arrived = server.recv_from(&mut received);
        }
        let (count, from) = arrived.unwrap_or_else(|error| panic!("{error}: {}", drops()));
        assert_eq!(
            (&received[..count], from.ip()),
            (&sent[..], client_seen),
            "{}",
            drops()
        );
        server.send_to(&sent, from).unwrap();
        let (count, answerer) = client
            .recv_from(&mut received)
            .unwrap_or_else(|error| panic!("{error}: {}", drops()));
        assert_eq!(
            (&received[..count], answerer),
            (&sent[..], service),
            "{}",
            drops()
        );
    }
    drop(server);
    client.connect(service).unwrap();
    expect_refusal(&client);
}

#[test]
fn external_clients_reach_a_node_port() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        check_external_clients("clients", Routing::Overlay);
    }
}

#[test]
fn external_clients_reach_a_node_port_with_direct_routing() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        check_external_clients("callersdirect", Routing::Direct);
    }
}

#[test]
fn external_clients_reach_only_external_addresses() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start("scopes", 1, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    for (family, address) in ["10.96.0.7", "fd96::7"].into_iter().enumerate() {
        ip(
            &wan,
            &format!("route add {address} via {}\n", nodes[family]),
        );
        let service: SocketAddr = (address.parse::<IpAddr>().unwrap(), 80).into();
        let key = |scope| ServiceKey {
            address: service.ip().into(),
            port: service.port().to_be_bytes(),
            protocol: TCP,
            scope,
        };
        let (near, far) = (mesh.a.pods[0].clone(), mesh.b.pods[0].clone());
        let servers = [&near, &far].map(|pod| echo_server(&pod.host, both(pod)[family]));
        mesh.a.set_service(key(ServiceKey::INTERNAL), &servers);
        assert!(
            connect(&wan, service).is_err(),
            "a cluster IP is not reachable from outside"
        );
        for server in servers {
            mesh.a.set_service(key(ServiceKey::EXTERNAL), &[server]);
            exchange(&mut connected(&wan, service, &mesh), 1000);
        }
        let refused = |mesh: &Mesh| {
            mesh.a
                .packets(Reason::NO_SERVICE_BACKEND, Direction::Ingress)
        };
        let before = refused(&mesh);
        mesh.a.set_service(key(ServiceKey::EXTERNAL), &[]);
        assert!(connect(&wan, service).is_err());
        assert!(refused(&mesh) > before, "{}", mesh.a.drops());
    }
}

#[test]
fn rules_about_the_world_apply_to_backends_on_every_node() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start("worldrules", 1, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let underlay = mesh.a.host.data_folder().unwrap().join("underlay.pcap");
    let capture = mesh.a.host.capture("eth0", &underlay).unwrap();
    let service = SocketAddr::from((mesh.a.host.node_addresses().unwrap().underlay()[0], PORT));
    let pods = [mesh.a.pods[0].clone(), mesh.b.pods[0].clone()];
    for (place, pod) in pods.iter().enumerate() {
        let server = echo_server(&pod.host, pod.address);
        mesh.a.set_service(node_port(0, TCP), &[server]);
        let allow = |mesh: &mut Mesh, peer| {
            let rule = (
                PeerKind::Identity,
                peer,
                TCP,
                server.port(),
                PolicyVerdict::Allow,
            );
            let node = if place == 0 { &mut mesh.a } else { &mut mesh.b };
            node.enforce(0, Direction::Ingress, &[rule]);
            node.packets(Reason::POLICY_DENIED, Direction::Ingress)
        };
        let before = allow(&mut mesh, identity::REMOTE_NODE);
        assert!(connect(&wan, service).is_err());
        assert!(allow(&mut mesh, identity::WORLD) > before);
        exchange(&mut connected(&wan, service, &mesh), 1000);
    }
    capture.stop().unwrap();
    let router = mesh.a.host.node_addresses().unwrap().router()[0];
    let far = IpAddr::V4(pods[1].address);
    let seen: Vec<_> = tunnelled(&captured(&underlay)).into_keys().collect();
    assert_eq!(
        seen,
        [
            (identity::WORLD, router, far),
            (pods[1].identity, far, router)
        ]
    );
}

/// An external host sends replies with the address of a backend on another node.
fn spoofed_replies_are_dropped(mesh: &mut Mesh, wan: &Host, node: IpAddr, family: usize) {
    let far = mesh.b.pods[0].clone();
    let server = udp(&far.host, both(&far)[family]);
    let backend = server.local_addr().unwrap();
    mesh.a.set_service(node_port(family, UDP), &[backend]);
    udp(wan, world()[family])
        .send_to(b"hello", (node, PORT))
        .unwrap();
    let (_, client) = server.recv_from(&mut [0; 8]).unwrap();
    ip(wan, &format!("route add {} via {node}\n", client.ip()));
    with_foreign_address(wan, backend.ip(), || {
        let before = mesh.a.packets(Reason::INVALID_SOURCE, Direction::Ingress);
        let spoofer = wan.inside(|| UdpSocket::bind(backend)).unwrap().unwrap();
        spoofer.send_to(b"hello", client).unwrap();
        wait_until("the spoofed reply is dropped", || {
            mesh.a.packets(Reason::INVALID_SOURCE, Direction::Ingress) == before + 1
        });
    });
}

#[test]
fn external_clients_cannot_use_addresses_of_pods() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start("callerspoof", 1, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    let (near, far) = (both(&mesh.a.pods[0]), both(&mesh.b.pods[0]));
    for (family, node) in nodes.into_iter().enumerate() {
        spoofed_replies_are_dropped(&mut mesh, &wan, node, family);
        mesh.a
            .set_service(node_port(family, UDP), &[(near[family], 9).into()]);
        for source in [near[family], far[family]] {
            with_foreign_address(&wan, source, || {
                let before = mesh.a.packets(Reason::INVALID_SOURCE, Direction::Ingress);
                udp(&wan, source).send_to(b"hello", (node, PORT)).unwrap();
                wait_until(&format!("{source} is refused"), || {
                    mesh.a.packets(Reason::INVALID_SOURCE, Direction::Ingress) == before + 1
                });
            });
        }
    }
}

#[test]
fn external_clients_learn_the_path_mtu_and_keep_their_backend() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start("callermtu", 1, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    // The MTU of the underlay, which is too large for the tunnel.
    let far = mesh.b.pods[0].clone();
    ip(
        &mesh.b.host,
        &format!("link set {} mtu 1500\n", far.interface),
    );
    ip(&far.host, "link set eth0 mtu 1500\n");
    let nodes = mesh.a.host.node_addresses().unwrap().underlay();
    let mut streams = Vec::new();
    for (family, node) in nodes.into_iter().enumerate() {
        let server = echo_server(&far.host, both(&far)[family]);
        mesh.a.set_service(node_port(family, TCP), &[server]);
        let mut stream = connected(&wan, (node, PORT).into(), &mesh);
        exchange(&mut stream, 300_000);
        let route = wan
            .run("ip", ["route", "get", &node.to_string()])
            .unwrap()
            .stdout;
        let route = String::from_utf8(route).unwrap();
        assert!(route.contains("mtu 1450"), "{route} {}", mesh.a.drops());
        streams.push(stream);
    }
    // Also with a new owner of the programs, and without backends in the service.
    let Mesh {
        lab: _lab,
        a,
        b: _b,
    } = mesh;
    let (host, options) = (a.host.clone(), a.options.clone());
    drop(a);
    for _ in 0..2 {
        let mut datapath = host.inside(|| Datapath::open(&options)).unwrap().unwrap();
        for family in 0..2 {
            datapath
                .services()
                .set(node_port(family, TCP), ServiceSettings::default(), &[])
                .unwrap();
        }
        for stream in &mut streams {
            exchange(stream, 1000);
        }
    }
}

#[test]
fn session_affinity_applies_to_external_clients() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start("callerkept", 1, Routing::Overlay);
    let wan = mesh.lab.host("wan").unwrap();
    let service = SocketAddr::from((mesh.a.host.node_addresses().unwrap().underlay()[0], PORT));
    let backends = [&mesh.a.pods[0], &mesh.b.pods[0]].map(|pod| {
        let at = whoami_server(&pod.host, pod.address.into());
        Backend::new(at.ip().into(), at.port().to_be_bytes(), 1)
    });
    for (affinity_seconds, reached) in [(0, 2), (60, 1)] {
        let settings = ServiceSettings {
            service: 5,
            algorithm: Algorithm::RoundRobin,
            affinity_seconds,
            ..ServiceSettings::default()
        };
        mesh.a
            .datapath
            .services()
            .set(node_port(0, TCP), settings, &backends)
            .unwrap();
        // Each backend sees another client address.
        let names: BTreeSet<IpAddr> = (0..4)
            .map(|_| seen_address(connected(&wan, service, &mesh)).ip())
            .collect();
        assert_eq!(names.len(), reached, "{names:?}");
    }
}
