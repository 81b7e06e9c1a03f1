//! Services by socket, as applications see them.
//!
//! Socket programs apply to a cgroup, so the client is another process of this test binary, in the pod's
//! cgroup.

use std::collections::BTreeMap;
use std::env;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use landbridge_bpf_loader::maps::{
    Algorithm, Backend, CONNECTED_LEN, ConnectedSocket, Direction, NodeConfig, Reason, ServiceKey,
    ServiceSettings,
};
use landbridge_lab::Host;
use landbridge_lab::requirement::{Requirement, met};
use rustix::net::{AddressFamily, SocketType, sockopt};

use super::ejections::send_until;
use super::fixture::{Mesh, Routing, address};

const TCP: u8 = 6;
const UDP: u8 = 17;
/// The command for the client: a word and addresses, separated by spaces.
const COMMAND: &str = "LANDBRIDGE_TEST_SOCKET_COMMAND";
const TEST: &str = "datapath::services::sockets_reach_the_backends_of_a_service";
const PREFIX: &str = "answer: ";

fn numbered(service: u32) -> ServiceSettings {
    ServiceSettings {
        service,
        ..ServiceSettings::default()
    }
}

/// Runs a command in the client process, and prints the result.
fn run_command(line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    let to: SocketAddr = words[1].parse().unwrap();
    let any: SocketAddr = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }
        .parse()
        .unwrap();
    let udp = || {
        let socket = UdpSocket::bind(any).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        socket
    };
    let mut buffer = [0; 64];
    let answer = match words[0] {
        "connect" => TcpStream::connect_timeout(&to, Duration::from_secs(5))
            .and_then(|mut stream| {
                let len = stream.read(&mut buffer)?;
                Ok(format!(
                    "{} says {}",
                    stream.peer_addr()?,
                    String::from_utf8_lossy(&buffer[..len])
                ))
            })
            .unwrap_or_else(|error| format!("{:?}", error.kind())),
        // The address that the kernel connects to.
        "remote" => {
            let stream = TcpStream::connect_timeout(&to, Duration::from_secs(5)).unwrap();
            let local = format!(":{:04X}", stream.local_addr().unwrap().port());
            let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
            let mut rows = table
                .lines()
                .map(|line| line.split_whitespace().collect::<Vec<_>>());
            let row = rows.find(|row| row[1].ends_with(&local)).unwrap();
            let (address, port) = row[2].split_once(':').unwrap();
            let address = Ipv4Addr::from(u32::from_str_radix(address, 16).unwrap().to_ne_bytes());
            format!("{address}:{}", u16::from_str_radix(port, 16).unwrap())
        }
        "count" => {
            let mut names: BTreeMap<String, u32> = BTreeMap::new();
            for _ in 0..words[2].parse().unwrap() {
                let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(5)).unwrap();
                let mut name = String::new();
                stream.read_to_string(&mut name).unwrap();
                *names.entry(name).or_default() += 1;
            }
            names
                .iter()
                .map(|(name, count)| format!("{name}={count}"))
                .collect::<Vec<_>>()
                .join(" ")
        }
        "send" => {
            let socket = udp();
            let outcome = socket.send_to(b"who?", to).and_then(|_| {
                let (len, from) = socket.recv_from(&mut buffer)?;
                // The socket keeps its backend.
                for _ in 0..10 {
                    socket.send_to(b"who?", to)?;
                    let mut again = [0; 64];
                    let (len_again, from_again) = socket.recv_from(&mut again)?;
                    assert_eq!((&again[..len_again], from_again), (&buffer[..len], from));
                }
                Ok(format!(
                    "{from} says {}",
                    String::from_utf8_lossy(&buffer[..len])
                ))
            });
            outcome.unwrap_or_else(|error| format!("{:?}", error.kind()))
        }
        "send-connected" => {
            let socket = udp();
            socket.connect(to).unwrap();
            socket.send(b"who?").unwrap();
            let (len, from) = socket.recv_from(&mut buffer).unwrap();
            assert_eq!(socket.peer_addr().unwrap(), from);
            format!("{from} says {}", String::from_utf8_lossy(&buffer[..len]))
        }
        "until" => send_until(&udp(), to, words[2]),
        "until-connected" => {
            let socket = udp();
            socket.connect(to).unwrap();
            send_until(&socket, to, words[2])
        }
        "send-both" => {
            let socket = udp();
            let mut reply_address = |to: &str| {
                socket.send_to(b"who?", to).unwrap();
                socket.recv_from(&mut buffer).unwrap().1.to_string()
            };
            [
                reply_address(words[1]),
                reply_address(words[2]),
                reply_address(words[1]),
            ]
            .join(" ")
        }
        "share-slot" => {
            let first = udp();
            first.connect(to).unwrap();
            let place = |socket: &UdpSocket| {
                ConnectedSocket::index(sockopt::socket_cookie(socket).unwrap())
            };
            let sockets = (0..64 * CONNECTED_LEN).map(|_| {
                UdpSocket::from(
                    rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None).unwrap(),
                )
            });
            let second = { sockets }
                .find(|socket| place(socket) == place(&first))
                .unwrap();
            second.connect(to).unwrap();
            let mut seen = vec![first.peer_addr().unwrap(), second.peer_addr().unwrap()];
            // The slot is free now, but the second socket stays in the other map until it connects again.
            drop(first);
            seen.push(second.peer_addr().unwrap());
            for next in [to, words[2].parse().unwrap()] {
                second.connect(next).unwrap();
                seen.push(second.peer_addr().unwrap());
            }
            seen.iter()
                .map(SocketAddr::to_string)
                .collect::<Vec<_>>()
                .join(" ")
        }
        "bind" => match (TcpListener::bind(to), UdpSocket::bind(to)) {
            (Ok(_), Ok(_)) => "both".to_owned(),
            (tcp, udp) => {
                format!(
                    "{:?} {:?}",
                    tcp.map_err(|e| e.kind()).err(),
                    udp.map_err(|e| e.kind()).err()
                )
            }
        },
        "reconnect" => {
            let socket = udp();
            socket.connect(to).unwrap();
            socket.connect(words[2]).unwrap();
            socket.peer_addr().unwrap().to_string()
        }
        other => panic!("no such line: {other}"),
    };
    println!("{PREFIX}{answer}");
}

/// Runs a command in a client process of the pod. Returns what it printed.
pub(super) fn run_client(pod: &Host, line: &str) -> String {
    let mut command = pod.command(env::current_exe().unwrap()).unwrap();
    let output = command
        .args(["--exact", TEST, "--nocapture"])
        .env(COMMAND, line)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let answer = text
        .lines()
        .find_map(|line| line.split_once(PREFIX).map(|(_, answer)| answer.to_owned()));
    answer.unwrap_or_else(|| panic!("{line}: {text}{}", String::from_utf8_lossy(&output.stderr)))
}

/// Starts a server that sends its name to each client, by TCP and UDP. Returns its port.
pub(super) fn named_server(host: &Host, at: impl Into<IpAddr>, name: &'static str) -> u16 {
    let at = at.into();
    let (tcp, udp) = host
        .inside(|| {
            let tcp = TcpListener::bind((at, 0))?;
            let udp = UdpSocket::bind((at, tcp.local_addr()?.port()))?;
            std::io::Result::Ok((tcp, udp))
        })
        .unwrap()
        .unwrap();
    let port = tcp.local_addr().unwrap().port();
    thread::spawn(move || {
        for stream in tcp.incoming() {
            let _ = stream.unwrap().write_all(name.as_bytes());
        }
    });
    thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(name.as_bytes(), from);
        }
    });
    port
}

/// For service meshes with sidecars.
#[test]
fn sockets_of_pods_keep_the_address_of_a_service_if_only_packets_are_translated() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    for (flag, of_pod_is_kept) in [(0, false), (NodeConfig::HOST_SOCKETS_ONLY, true)] {
        let mut mesh = Mesh::start_with("hostsockets", 2, Routing::Overlay, |_, options| {
            options.config.flags |= flag;
        });
        let (service, server) = (SocketAddr::from(([10, 96, 0, 5], 80)), &mesh.a.pods[1]);
        let port = named_server(&server.host, server.address, "near");
        let backend = SocketAddr::from((server.address, port));
        let to = Backend::new(address(server.address), port.to_be_bytes(), 1);
        let key = ServiceKey {
            address: service.ip().into(),
            port: 80u16.to_be_bytes(),
            protocol: TCP,
            scope: 0,
        };
        mesh.a
            .datapath
            .services()
            .set(key, numbered(7), &[to])
            .unwrap();
        for (client, is_kept) in [
            (&mesh.a.pods[0].host, of_pod_is_kept),
            (&mesh.a.host, false),
        ] {
            assert_eq!(
                run_client(client, &format!("connect {service}")),
                format!("{service} says near")
            );
            let expected = if is_kept { service } else { backend };
            assert_eq!(
                run_client(client, &format!("remote {service}")),
                expected.to_string()
            );
        }
    }
}

#[test]
fn sockets_reach_the_backends_of_a_service() {
    if let Ok(line) = env::var(COMMAND) {
        return run_command(&line);
    }
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("service", 2);
    let client = mesh.a.pods[0].host.clone();
    let backend = |pod: &super::fixture::Pod, name, cluster| {
        let port = named_server(&pod.host, pod.address, name).to_be_bytes();
        Backend::new(address(pod.address), port, cluster)
    };
    let near = backend(&mesh.a.pods[1], "near", 1);
    let far = backend(&mesh.b.pods[0], "far", 2);
    let key = |protocol| ServiceKey {
        address: address(Ipv4Addr::new(10, 96, 0, 5)),
        port: 80u16.to_be_bytes(),
        protocol,
        scope: 0,
    };
    let mut services = mesh.a.datapath.services();
    services.set(key(TCP), numbered(7), &[near, far]).unwrap();
    services.set(key(UDP), numbered(8), &[far]).unwrap();

    // Both backends are used, and the application sees only the service.
    let mut answers: BTreeMap<String, u32> = BTreeMap::new();
    for _ in 0..24 {
        *answers
            .entry(run_client(&client, "connect 10.96.0.5:80"))
            .or_default() += 1;
    }
    let names: Vec<&str> = answers.keys().map(String::as_str).collect();
    assert_eq!(
        names,
        ["10.96.0.5:80 says far", "10.96.0.5:80 says near"],
        "{}",
        mesh.a.drops()
    );
    // The same from an IPv6 socket.
    let answer = run_client(&client, "connect [::ffff:10.96.0.5]:80");
    assert!(
        answer.starts_with("[::ffff:10.96.0.5]:80 says "),
        "{answer}"
    );

    for line in ["send", "send-connected"] {
        assert_eq!(
            run_client(&client, &format!("{line} 10.96.0.5:80")),
            "10.96.0.5:80 says far"
        );
        assert_eq!(
            run_client(&client, &format!("{line} [::ffff:10.96.0.5]:80")),
            "[::ffff:10.96.0.5]:80 says far"
        );
    }
    // A service with an IPv6 address.
    let of_ipv6 = |protocol| ServiceKey {
        address: IpAddr::V6("fd10:96::5".parse().unwrap()).into(),
        ..key(protocol)
    };
    let at = mesh.b.pods[0].address6;
    let port = named_server(&mesh.b.pods[0].host, at, "six").to_be_bytes();
    let six = Backend::new(IpAddr::V6(at).into(), port, 2);
    for (protocol, lines) in [(TCP, &["connect"][..]), (UDP, &["send", "send-connected"])] {
        mesh.a
            .datapath
            .services()
            .set(of_ipv6(protocol), numbered(9), &[six])
            .unwrap();
        for line in lines {
            assert_eq!(
                run_client(&client, &format!("{line} [fd10:96::5]:80")),
                "[fd10:96::5]:80 says six",
                "{line}"
            );
        }
        mesh.a
            .datapath
            .services()
            .remove(&of_ipv6(protocol))
            .unwrap();
    }
    // A direct connection shows the backend's own address.
    let direct = SocketAddr::from((mesh.b.pods[0].address, u16::from_be_bytes(far.port)));
    assert_eq!(
        run_client(&client, &format!("connect {direct}")),
        format!("{direct} says far")
    );

    // Also on a socket that was connected to the service before.
    assert_eq!(
        run_client(&client, &format!("reconnect 10.96.0.5:80 {direct}")),
        direct.to_string()
    );

    // Two sockets with the same slot: the second one is stored in the hash map.
    let seen = run_client(&client, &format!("share-slot 10.96.0.5:80 {direct}"));
    assert_eq!(seen, format!("{0} {0} {0} {0} {direct}", "10.96.0.5:80"));

    let both = run_client(&client, &format!("send-both 10.96.0.5:80 {direct}"));
    assert_eq!(both, format!("10.96.0.5:80 {direct} 10.96.0.5:80"));

    // Fewer backends, then none.
    mesh.a
        .datapath
        .services()
        .set(key(TCP), numbered(7), &[near])
        .unwrap();
    for _ in 0..6 {
        assert_eq!(
            run_client(&client, "connect 10.96.0.5:80"),
            "10.96.0.5:80 says near"
        );
    }
    mesh.a
        .datapath
        .services()
        .set(key(TCP), numbered(7), &[])
        .unwrap();
    mesh.a
        .datapath
        .services()
        .set(key(UDP), numbered(8), &[])
        .unwrap();
    assert_eq!(
        run_client(&client, "connect 10.96.0.5:80"),
        "ConnectionRefused"
    );
    assert_eq!(
        run_client(&client, "connect [::ffff:10.96.0.5]:80"),
        "ConnectionRefused"
    );
    assert_eq!(
        run_client(&client, "send 10.96.0.5:80"),
        "ConnectionRefused"
    );
    assert_eq!(
        mesh.a
            .packets(Reason::NO_SERVICE_BACKEND, Direction::Egress),
        3
    );
}

/// Connects many times. Returns how often each backend answered.
fn shares(pod: &Host, to: &str, connections: u32) -> BTreeMap<String, u32> {
    let answer = run_client(pod, &format!("count {to} {connections}"));
    let share = |text: &str| {
        let (name, count) = text.split_once('=').unwrap();
        (name.to_owned(), count.parse().unwrap())
    };
    answer.split(' ').map(share).collect()
}

#[test]
fn connections_are_distributed_by_the_service_settings() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("spread", 2);
    let client = mesh.a.pods[0].host.clone();
    let node = mesh.a.host.clone();
    let backend = |pod: &super::fixture::Pod, name, weight| Backend {
        weight,
        ..Backend::new(
            address(pod.address),
            named_server(&pod.host, pod.address, name).to_be_bytes(),
            1,
        )
    };
    let near = backend(&mesh.a.pods[1], "near", 3);
    let far = backend(&mesh.b.pods[0], "far", 1);
    let key = ServiceKey {
        address: address(Ipv4Addr::new(10, 96, 0, 6)),
        port: 80u16.to_be_bytes(),
        protocol: TCP,
        scope: 0,
    };
    let to = "10.96.0.6:80";
    let with = |algorithm| ServiceSettings {
        algorithm,
        ..numbered(9)
    };
    let alike = [Backend { weight: 1, ..near }, far];

    // Round robin is exact, for all clients together, and continues after a change of the backends.
    mesh.a
        .datapath
        .services()
        .set(key, with(Algorithm::RoundRobin), &alike)
        .unwrap();
    let half = BTreeMap::from([("far".to_owned(), 10), ("near".to_owned(), 10)]);
    assert_eq!(shares(&client, to, 20), half);
    assert_eq!(shares(&node, to, 20), half, "also from the node itself");
    assert_eq!(shares(&client, to, 1).len(), 1);
    let first = shares(&client, to, 1);
    mesh.a
        .datapath
        .services()
        .set(key, with(Algorithm::RoundRobin), &alike)
        .unwrap();
    assert_ne!(shares(&client, to, 1), first);

    // Three of four connections: 300 of 400, plus or minus six standard deviations.
    for algorithm in [Algorithm::Random, Algorithm::Maglev] {
        mesh.a
            .datapath
            .services()
            .set(key, with(algorithm), &[near, far])
            .unwrap();
        let near = shares(&client, to, 400)["near"];
        assert!((248..=352).contains(&near), "{algorithm:?}: {near} of 400");
    }

    // With session affinity, each pod keeps its backend while the service has it.
    let sticky = ServiceSettings {
        affinity_seconds: 3600,
        ..with(Algorithm::RoundRobin)
    };
    mesh.a.datapath.services().set(key, sticky, &alike).unwrap();
    let first = shares(&client, to, 10);
    let second = shares(&mesh.a.pods[1].host, to, 10);
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_ne!(first, second, "the second had the next turn");
    let kept = if first.contains_key("near") {
        near
    } else {
        far
    };
    mesh.a
        .datapath
        .services()
        .set(key, sticky, &[kept])
        .unwrap();
    assert_eq!(
        (
            shares(&client, to, 1).len(),
            shares(&mesh.a.pods[1].host, to, 1).keys().next()
        ),
        (1, first.keys().next())
    );
    mesh.a.datapath.services().set(key, sticky, &alike).unwrap();
    assert_eq!(
        shares(&mesh.a.pods[1].host, to, 10),
        first,
        "it moved to the other backend, and stays there"
    );
}

#[test]
fn every_connect_gets_a_backend_while_all_of_them_change() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("changing", 2);
    let client = mesh.a.pods[0].host.clone();
    let [near, far] = [&mesh.a.pods[1], &mesh.b.pods[0]].map(|pod| (pod.host.clone(), pod.address));
    let backend = |(host, at): &(Host, Ipv4Addr), name| {
        Backend::new(address(*at), named_server(host, *at, name).to_be_bytes(), 1)
    };
    // Sets of different sizes, the larger one with a Maglev table.
    let sets = [
        vec![backend(&near, "first")],
        vec![
            backend(&near, "second"),
            backend(&far, "third"),
            backend(&far, "fourth"),
        ],
    ];
    let key = ServiceKey {
        address: address(Ipv4Addr::new(10, 96, 0, 7)),
        port: 80u16.to_be_bytes(),
        protocol: TCP,
        scope: 0,
    };
    let settings = ServiceSettings {
        algorithm: Algorithm::Maglev,
        ..numbered(9)
    };
    mesh.a
        .datapath
        .services()
        .set(key, settings, &sets[0])
        .unwrap();
    let changes = AtomicUsize::new(0);
    thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut all = BTreeMap::new();
            // The client panics if a connection is refused or lost.
            while all.len() < 4 || changes.load(Relaxed) < 1000 {
                for (name, count) in shares(&client, "10.96.0.7:80", 100) {
                    *all.entry(name).or_insert(0) += count;
                }
            }
            all
        });
        while !asking.is_finished() {
            let set = &sets[changes.fetch_add(1, Relaxed) % 2];
            mesh.a.datapath.services().set(key, settings, set).unwrap();
        }
        println!(
            "{} changes: {:?}",
            changes.load(Relaxed),
            asking.join().unwrap()
        );
    });
}
