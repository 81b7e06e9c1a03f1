//! Connections from one port of a client that end at the same port of one server, by all the ways that lead there.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::thread;
use std::time::Duration;

use landbridge_bpf_loader::maps::{Backend, ServiceKey, ServiceSettings};
use landbridge_lab::Host;
use landbridge_lab::requirement::{Requirement, met};
use rustix::net::{AddressFamily, SocketType, sockopt};

use super::fixture::{Mesh, Pod, Routing, disable_offloads, echo_server, ip, udp};
use super::masquerade;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Connects a socket from `port`, which other sockets may have, too.
fn connect_from(
    client: &Host,
    kind: SocketType,
    port: u16,
    to: SocketAddr,
) -> rustix::io::Result<OwnedFd> {
    let (family, any) = match to {
        SocketAddr::V4(_) => (AddressFamily::INET, IpAddr::from(Ipv4Addr::UNSPECIFIED)),
        SocketAddr::V6(_) => (AddressFamily::INET6, Ipv6Addr::UNSPECIFIED.into()),
    };
    let socket = client
        .inside(|| rustix::net::socket(family, kind, None))
        .unwrap()?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    for timeout in [sockopt::Timeout::Send, sockopt::Timeout::Recv] {
        sockopt::set_socket_timeout(&socket, timeout, Some(TIMEOUT))?;
    }
    rustix::net::bind(&socket, &SocketAddr::new(any, port))?;
    rustix::net::connect(&socket, &to)?;
    Ok(socket)
}

/// Starts a server that returns what it gets, by TCP and UDP.
fn server(host: &Host, address: IpAddr) -> SocketAddr {
    let at = echo_server(host, address);
    let socket = host.inside(|| UdpSocket::bind(at)).unwrap().unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((len, from)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..len], from).unwrap();
        }
    });
    at
}

/// Opens a connection to each of `ways` from one port, and checks that all get their own answers.
fn check(client: &Host, port: u16, ways: [SocketAddr; 2], mesh: &Mesh) {
    let fail = |error: &dyn std::fmt::Display| -> ! {
        panic!(
            "{ways:?} from {}: {error}: {} / {}",
            client.name(),
            mesh.a.drops(),
            mesh.b.drops()
        )
    };
    let open = |kind| {
        ways.map(|to| connect_from(client, kind, port, to).unwrap_or_else(|error| fail(&error)))
    };
    let (mut streams, sockets) = (
        open(SocketType::STREAM).map(TcpStream::from),
        open(SocketType::DGRAM).map(UdpSocket::from),
    );
    // The larger datagrams have fragments. A client outside would first have to learn how large those of IPv6 may be.
    let large = if client.name() == "wan" && ways[0].is_ipv6() {
        1000
    } else {
        3000
    };
    for len in [1, large, 1] {
        for ((stream, socket), number) in streams.iter_mut().zip(&sockets).zip(0..) {
            stream.write_all(&vec![number; len]).unwrap();
            socket.send(&vec![number; len]).unwrap();
        }
        for ((stream, socket), number) in streams.iter_mut().zip(&sockets).zip(0..) {
            let (mut bytes, mut datagram) = (vec![9; len], vec![9; len]);
            stream
                .read_exact(&mut bytes)
                .unwrap_or_else(|error| fail(&error));
            socket
                .recv(&mut datagram)
                .unwrap_or_else(|error| fail(&format!("UDP, {len} bytes: {error}")));
            assert_eq!((bytes, datagram), (vec![number; len], vec![number; len]));
        }
    }
}

#[test]
fn each_pair_of_ways_to_a_server_works_at_once_in_both_orders() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = masquerade::start("meeting", 2, Routing::Overlay);
    let (pod, wan) = (mesh.a.pods[0].clone(), mesh.lab.host("wan").unwrap());
    // Below the ports that the kernel chooses: the client may be a server, too. Above aliases and node ports in use.
    let mut ports = 32_000..;
    for family in 0..2 {
        let of = |pod: &Pod| (pod.host.clone(), masquerade::both(pod)[family]);
        let node = mesh.a.host.node_addresses().unwrap().underlay()[family];
        let outside = masquerade::world()[family];
        // Hairpin, this node, another node, masquerading, and a server of the node itself.
        let servers = [
            of(&pod),
            of(&mesh.a.pods[1]),
            of(&mesh.b.pods[0]),
            (wan.clone(), outside),
            (mesh.a.host.clone(), node),
        ];
        for (host, address) in servers {
            let server = server(&host, address);
            let vip: IpAddr = ["10.96.0.7", "fd96::7"][family].parse().unwrap();
            let [one, two] = [80, 81].map(|port| SocketAddr::new(vip, port));
            let node_ports = [30_001, 30_002].map(|port| SocketAddr::new(node, port));
            let internal = [one, two].map(|at| (at, ServiceKey::INTERNAL));
            for (at, scope) in internal
                .into_iter()
                .chain(node_ports.map(|at| (at, ServiceKey::EXTERNAL)))
            {
                for protocol in [6, 17] {
                    let key = ServiceKey {
                        address: at.ip().into(),
                        port: at.port().to_be_bytes(),
                        protocol,
                        scope,
                    };
                    let backend = Backend::new(address.into(), server.port().to_be_bytes(), 1);
                    mesh.a
                        .datapath
                        .services()
                        .set(key, ServiceSettings::default(), &[backend])
                        .unwrap();
                }
            }
            // A socket that was translated sends the same packets as a direct one.
            let mut pairs = vec![
                (&pod.host, [one, two]),
                (&pod.host, [one, server]),
                (&pod.host, [server, one]),
            ];
            pairs.extend((address != outside).then_some((&wan, node_ports)));
            for (client, ways) in pairs {
                check(client, ports.next().unwrap(), ways, &mesh);
            }
        }
    }
}

/// Sends a datagram and its answer. Returns where the answer comes from.
fn source_of_answer(caller: &UdpSocket, to: SocketAddr, called: &UdpSocket) -> SocketAddr {
    caller.send_to(b"?", to).unwrap();
    let (_, sender) = called.recv_from(&mut [0]).unwrap();
    called.send_to(b"!", sender).unwrap();
    caller.recv_from(&mut [0]).unwrap().1
}

#[test]
fn a_backend_that_has_greeted_its_client_answers_from_the_called_address() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = masquerade::start("greeting", 2, Routing::Overlay);
    let client_pod = mesh.a.pods[0].clone();
    let backend_pods = [mesh.a.pods[1].clone(), mesh.b.pods[0].clone()];
    let wan = mesh.lab.host("wan").unwrap();

    for family in 0..2 {
        let node_ip = mesh.a.host.node_addresses().unwrap().underlay()[family];
        let cluster_ip: IpAddr = ["10.96.0.7", "fd96::7"][family].parse().unwrap();
        let clients = [
            (
                &wan,
                masquerade::world()[family],
                node_ip,
                ServiceKey::EXTERNAL,
            ),
            (
                &client_pod.host,
                masquerade::both(&client_pod)[family],
                cluster_ip,
                ServiceKey::INTERNAL,
            ),
        ];

        for (host, client_ip, frontend_ip, scope) in clients {
            for pod in &backend_pods {
                let client = udp(host, client_ip);
                let server = udp(&pod.host, masquerade::both(pod)[family]);
                for socket in [&client, &server] {
                    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
                }

                let frontend = SocketAddr::new(frontend_ip, 9000);
                let key = ServiceKey {
                    address: frontend_ip.into(),
                    port: frontend.port().to_be_bytes(),
                    protocol: 17,
                    scope,
                };
                let at = server.local_addr().unwrap();
                let backend = Backend::new(at.ip().into(), at.port().to_be_bytes(), 1);
                mesh.a
                    .datapath
                    .services()
                    .set(key, ServiceSettings::default(), &[backend])
                    .unwrap();

                server.send_to(b"?", client.local_addr().unwrap()).unwrap();
                let (_, greeter) = client.recv_from(&mut [0]).unwrap();
                for called in [greeter, frontend, greeter, frontend] {
                    assert_eq!(
                        source_of_answer(&client, called, &server),
                        called,
                        "from {client_ip} to the backend {at}"
                    );
                }
            }
        }
    }
}

/// The kernel verifies the UDP checksum of a tunnel over IPv6 in software, and keeps the sum for the inner packet.
#[test]
fn translated_fragments_are_valid_if_the_kernel_has_a_sum_of_the_packet() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = masquerade::start("summed", 2, Routing::Overlay);
    let [ipv6_of_a, ipv6_of_b] =
        [&mesh.a, &mesh.b].map(|node| node.host.node_addresses().unwrap().underlay()[1]);
    mesh.a.set_underlay(ipv6_of_b, 2);
    mesh.b.set_underlay(ipv6_of_a, 1);

    for node in [&mesh.a, &mesh.b] {
        disable_offloads(&node.host, "eth0");
        for pod in &node.pods {
            disable_offloads(&pod.host, "eth0");
            // A tunnel over IPv6 has a longer outer header than a tunnel over IPv4.
            ip(&pod.host, "link set eth0 mtu 1400");
        }
    }

    for (family, cluster_ip) in ["10.96.0.7", "fd96::7"].into_iter().enumerate() {
        let pod = &mesh.b.pods[0];
        let server = server(&pod.host, masquerade::both(pod)[family]);
        let backend = Backend::new(server.ip().into(), server.port().to_be_bytes(), 2);
        let frontend = SocketAddr::new(cluster_ip.parse().unwrap(), 80);
        for protocol in [6, 17] {
            let key = ServiceKey {
                address: frontend.ip().into(),
                port: frontend.port().to_be_bytes(),
                protocol,
                scope: ServiceKey::INTERNAL,
            };
            mesh.a
                .datapath
                .services()
                .set(key, ServiceSettings::default(), &[backend])
                .unwrap();
        }

        check(&mesh.a.pods[0].host, 32_000, [frontend, server], &mesh);
    }
}
