//! Full maps that the programs write.

use std::net::Ipv4Addr;

use landbridge_bpf_loader::maps::{
    Backend, Direction, Endpoint, IpcacheEntry, LruMap, NodeConfig, NodeEntry, NodeNumber, Reason,
    ServiceKey, ServiceSettings,
};
use landbridge_bpf_loader::{Build, InUse, MapSizes, Trial, TrialAction, TrialPacket};
use landbridge_lab::by_size;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{SIZES, identity_of, one_node};
use super::packets::{self, ACK, Ip, MORE, RST, SYN, TCP, UDP};
use super::services::{named_server, run_client};
use super::trial;

const PODS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 1, 10), Ipv4Addr::new(10, 1, 1, 11)];
const NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 1, 1);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// A pod of another node, and that node's underlay address.
const FAR: Ipv4Addr = Ipv4Addr::new(10, 2, 1, 10);
const UNDERLAY: Ipv4Addr = Ipv4Addr::new(172, 30, 2, 1);
const SERVICES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 96, 0, 1), Ipv4Addr::new(10, 96, 0, 2)];
const PORT: u16 = 80;

/// A node that masquerades its pods.
fn config() -> NodeConfig {
    NodeConfig {
        uplinks: trial::uplinks(NODE),
        flags: NodeConfig::MASQUERADE,
        ..trial::config()
    }
}

/// Writes the maps: two pods, and a service with session affinity and an external backend.
fn fill(trial: &mut Trial) {
    for (pod, number) in PODS.into_iter().zip(300..) {
        let identity = identity_of(1, number);
        let endpoint = Endpoint {
            interface: trial::INTERFACE,
            identity,
            ..Endpoint::default()
        };
        trial
            .maps
            .endpoints()
            .upsert(&pod.into(), &endpoint)
            .unwrap();
    }
    serve(trial, SERVICES[0], TCP, (WORLD, PORT));
}

fn serve(trial: &mut Trial, service: Ipv4Addr, protocol: u8, (backend, port): (Ipv4Addr, u16)) {
    let scope = ServiceKey::INTERNAL;
    let key = ServiceKey {
        address: service.into(),
        port: PORT.to_be_bytes(),
        protocol,
        scope,
    };
    let settings = ServiceSettings {
        affinity_seconds: 60,
        ..ServiceSettings::default()
    };
    trial
        .maps
        .services()
        .set(
            key,
            settings,
            &[Backend::new(backend.into(), port.to_be_bytes(), 1)],
        )
        .unwrap();
}

/// Sends a SYN from a pod to the outside, or to a service with an external backend. Returns whether it leaves
/// the node.
fn leaves(trial: &Trial, pod: Ipv4Addr, destination: Ipv4Addr, port: u16) -> bool {
    send(trial, (pod, port), (destination, PORT), SYN).is_some()
}

/// An address and a port.
type End = (Ipv4Addr, u16);

/// Passes a TCP segment through the node, from a pod or from outside. Returns its source and destination afterwards;
/// `None` if it is dropped.
fn send(trial: &Trial, source: End, destination: End, flags: u8) -> Option<(End, End)> {
    let run = |program, frame: &[u8]| {
        let packet = TrialPacket {
            arrival_interface: trial::INTERFACE,
            ..TrialPacket::new(frame)
        };
        let sent = trial.run(program, &packet).unwrap();
        (sent.action != TrialAction::Drop).then_some(sent.frame)
    };
    let frame = Ip::new(source.0, destination.0, TCP).frame(&packets::tcp(
        source.1,
        destination.1,
        flags,
        b"",
    ));
    let frame = if PODS.contains(&source.0) {
        run("to_uplink", &run("from_pod", &frame)?)?
    } else {
        run("from_uplink", &frame)?
    };
    let end = |address: usize, port: usize| {
        let address: [u8; 4] = frame[address..address + 4].try_into().unwrap();
        (
            address.into(),
            u16::from_be_bytes([frame[port], frame[port + 1]]),
        )
    };
    Some((end(26, 34), end(30, 36)))
}

/// A TCP connection through the node.
struct Established {
    client: End,
    called: End,
    /// Source and destination of its packets at the server.
    at_server: (End, End),
}

impl Established {
    fn open(trial: &Trial, client: End, called: End) -> Option<Self> {
        let at_server @ (source, server) = send(trial, client, called, SYN)?;
        assert_eq!(
            send(trial, server, source, SYN | ACK),
            Some((called, client))
        );
        assert_eq!(send(trial, client, called, ACK), Some(at_server));
        Some(Self {
            client,
            called,
            at_server,
        })
    }

    /// The server sends first, because a packet of the client could create the entries again.
    fn works(&self, trial: &Trial) -> bool {
        let Self {
            client,
            called,
            at_server: (source, server),
        } = *self;
        send(trial, server, source, ACK) == Some((called, client))
            && send(trial, client, called, ACK) == Some(self.at_server)
    }
}

const SERVER_PORTS: u16 = 32;

/// A node with each kind of translation. Returns it with the client and the called address of each.
fn translating_node(sizes: &MapSizes) -> (Trial, [(Ipv4Addr, End); 3]) {
    const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
    let mut trial = Trial::load(Build::Released, config(), sizes).unwrap();
    fill(&mut trial);
    // To a single address and port, a flood would use up the node's ports before its maps.
    let backends: Vec<_> = (0..SERVER_PORTS)
        .map(|more| Backend::new(WORLD.into(), (PORT + more).to_be_bytes(), 1))
        .collect();
    for (address, scope) in [
        (NODE, ServiceKey::EXTERNAL),
        (SERVICES[0], ServiceKey::INTERNAL),
    ] {
        let key = ServiceKey {
            address: address.into(),
            port: PORT.to_be_bytes(),
            protocol: TCP,
            scope,
        };
        trial
            .maps
            .services()
            .set(key, ServiceSettings::default(), &backends)
            .unwrap();
    }
    (
        trial,
        [
            (PODS[0], (WORLD, PORT)),
            (PODS[1], (SERVICES[0], PORT)),
            (CLIENT, (NODE, PORT)),
        ],
    )
}

#[test]
fn idle_connections_outlive_any_number_of_short_ones() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let small = MapSizes {
        connections: 1 << 13,
        masquerade: 1 << 12,
        service_flows: 1 << 12,
        ..SIZES
    };
    let (sizes, idle, short) = by_size(
        (small, 100, 12_000),
        (MapSizes::default(), 1_000, 2_000_000),
    );
    let (mut trial, kinds) = translating_node(&sizes);
    let open = |(client, called), port| Established::open(&trial, (client, port), called).unwrap();
    let idle: Vec<_> = kinds
        .into_iter()
        .flat_map(|kind| (0..idle).map(move |port| open(kind, port)))
        .collect();
    for (number, (client, called)) in (0..short).zip(kinds.into_iter().cycle()) {
        let client = (client, u16::try_from(1_024 + number % 64_000).unwrap());
        let called = if called.0 == WORLD {
            (WORLD, PORT + client.1 / 4 % SERVER_PORTS)
        } else {
            called
        };
        // A quarter stays half-open, as in a flood.
        if number % 4 == 0 {
            send(&trial, client, called, SYN).unwrap();
        } else {
            Established::open(&trial, client, called).unwrap();
            send(&trial, client, called, RST).unwrap();
        }
    }
    assert_eq!(
        idle.iter()
            .filter(|connection| !connection.works(&trial))
            .count(),
        0
    );
    assert_eq!(without_room(&trial), []);
    let [_, flows, masquerade, _] = trial.usage.in_use().unwrap();
    assert!(trial.maps.service_flows().entries().unwrap().len() <= flows.size as usize);
    assert!(trial.maps.masquerade().entries().unwrap().len() <= masquerade.size as usize);
}

#[test]
fn a_map_full_of_established_connections_refuses_new_ones_and_counts_them() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let roomy = MapSizes {
        connections: 1 << 16,
        masquerade: 1 << 15,
        service_flows: 1 << 15,
        ..SIZES
    };
    for (map, sizes) in [
        (
            LruMap::Masquerade,
            MapSizes {
                masquerade: 1 << 11,
                ..roomy
            },
        ),
        (
            LruMap::ServiceFlows,
            MapSizes {
                service_flows: 1 << 11,
                ..roomy
            },
        ),
    ] {
        let (trial, [.., (client, called)]) = translating_node(&sizes);
        let open = |port| Established::open(&trial, (client, port), called);
        let opened: Vec<_> = (0..1_500).filter_map(open).collect();
        let refused = 1_500 - opened.len() as u64;
        assert_eq!(
            opened
                .iter()
                .filter(|connection| !connection.works(&trial))
                .count(),
            0,
            "{map:?}"
        );
        assert_eq!(without_room(&trial), [(map, refused)]);
    }
}

#[test]
fn an_evicted_established_connection_is_counted() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let sizes = MapSizes {
        connections: 1 << 10,
        masquerade: 1 << 13,
        ..SIZES
    };
    let (mut trial, [(client, called), ..]) = translating_node(&sizes);
    for port in 0..1_500 {
        Established::open(&trial, (client, port), called).unwrap();
    }
    let kept = trial.maps.connections().entries().unwrap().len() as u64;
    assert_eq!(without_room(&trial), [(LruMap::Connections, 1_500 - kept)]);
}

/// Returns which maps had no room for an entry, and how often.
fn without_room(trial: &Trial) -> Vec<(LruMap, u64)> {
    let mut counts = trial.usage.unwritten().unwrap().to_vec();
    counts.retain(|(_, count)| *count > 0);
    counts
}

#[test]
fn failed_insertions_are_counted_by_map() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, host) = one_node("no-room");
    let folder = host.bpf_folder().unwrap();
    let scarce = |map| {
        let mut trial = Trial::load_with_small_hash(config(), &SIZES, map, 1).unwrap();
        fill(&mut trial);
        trial
    };
    let refused = |trial: &Trial| {
        trial
            .maps
            .count(Reason::CONNECTION_NOT_TRACKED, Direction::Egress)
            .unwrap()
            .packets
    };
    // Replies would be lost, so the connection is refused. A translation needs two entries.
    for (map, destination) in [
        (LruMap::Masquerade, WORLD),
        (LruMap::ServiceFlows, SERVICES[0]),
    ] {
        let trial = scarce(map);
        assert!(!leaves(&trial, PODS[0], destination, 0), "{map:?}");
        assert_eq!((without_room(&trial), refused(&trial)), (vec![(map, 1)], 1));
    }
    let mut trial = trial::without_room_for_connections(config());
    fill(&mut trial);
    assert!(!leaves(&trial, PODS[0], WORLD, 0));
    assert_eq!(
        (without_room(&trial), refused(&trial)),
        (vec![(LruMap::Connections, 1)], 1)
    );
    // Without an entry in these maps, the connection works nevertheless.
    let trial = scarce(LruMap::Affinity);
    assert!(
        PODS.into_iter()
            .all(|pod| leaves(&trial, pod, SERVICES[0], 9))
    );
    assert_eq!(without_room(&trial), [(LruMap::Affinity, 1)]);
    let trial = scarce(LruMap::Fragments);
    for destination in [WORLD, NODE] {
        let first = Ip {
            fragment: MORE,
            ..Ip::new(PODS[0], destination, UDP)
        };
        let first = first.frame(&packets::udp(9, PORT, b"12345678"));
        assert_eq!(
            trial
                .run("from_pod", &TrialPacket::new(&first))
                .unwrap()
                .action,
            TrialAction::Pass
        );
    }
    // Once for held fragments, and once after the translations.
    assert_eq!(without_room(&trial), [(LruMap::Fragments, 2)]);
    let mut trial = scarce(LruMap::UdpPeers);
    trial
        .attach_sockets(&folder.join("sockets"), host.cgroup())
        .unwrap();
    let servers = SERVICES.map(|service| {
        let port = named_server(&host, Ipv4Addr::LOCALHOST, "server");
        serve(&mut trial, service, UDP, (Ipv4Addr::LOCALHOST, port));
        port
    });
    let [first, second] = SERVICES;
    let seen = run_client(&host, &format!("send-both {first}:80 {second}:80"));
    assert_eq!(
        seen,
        format!("{first}:80 127.0.0.1:{} {first}:80", servers[1])
    );
    // The second backend, and the session of each message.
    assert_eq!(without_room(&trial), [(LruMap::UdpPeers, 4)]);
}

#[test]
fn entries_in_use_are_counted() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let sizes = MapSizes {
        connections: 4096,
        masquerade: 8192,
        service_flows: 1024,
        ..SIZES
    };
    let mut trial = Trial::load(Build::Released, config(), &sizes).unwrap();
    fill(&mut trial);
    let in_use = |trial: &Trial| {
        trial.usage.in_use().unwrap().map(
            |InUse {
                 map, entries, size, ..
             }| (map, entries, size),
        )
    };
    let open = |destination, ports: std::ops::Range<u16>| {
        for port in ports {
            assert!(leaves(&trial, PODS[0], destination, port));
        }
    };
    // How much stays free depends on the number of CPUs.
    let usable = |wanted, size: u32| {
        let (.., usable) = in_use(&trial)
            .into_iter()
            .find(|(map, ..)| *map == wanted)
            .unwrap();
        assert!(
            (size / 2..=size / 8 * 7).contains(&usable),
            "{usable} of {size}"
        );
        usable
    };
    open(WORLD, 1..101);
    open(SERVICES[0], 1001..1051);
    assert_eq!(
        in_use(&trial),
        [
            (LruMap::Connections, 150, 4096),
            (
                LruMap::ServiceFlows,
                100,
                usable(LruMap::ServiceFlows, 1024)
            ),
            (LruMap::Masquerade, 300, usable(LruMap::Masquerade, 8192)),
            (LruMap::Sockets, 0, 1024),
        ]
    );
    // More than the map has room for: it evicts entries only when nine tenths are in use.
    open(WORLD, 2000..8000);
    let [(_, connections, size), ..] = in_use(&trial);
    assert!(connections * 10 > size * 9, "{connections} of {size}");
    assert_eq!(without_room(&trial), []);
}

#[test]
fn entries_of_external_clients_are_counted() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = Trial::load(Build::Released, config(), &SIZES).unwrap();
    fill(&mut trial);
    let far = IpcacheEntry {
        identity: identity_of(2, 300),
        node: NodeNumber(1),
    };
    trial.maps.ipcache().upsert(&FAR.into(), &far).unwrap();
    trial
        .maps
        .nodes()
        .set(
            NodeNumber(1),
            NodeEntry {
                underlay: UNDERLAY.into(),
                cluster: 2,
                renumbered_bits: 0,
                mtu: 0,
            },
        )
        .unwrap();
    // A pod of this node sees the client's address, one of another node sees the address of this node.
    for (port, backend, clients) in [(81, PODS[0], 10), (82, FAR, 20)] {
        let key = ServiceKey {
            address: NODE.into(),
            port: u16::to_be_bytes(port),
            protocol: TCP,
            scope: ServiceKey::EXTERNAL,
        };
        let backend = Backend::new(backend.into(), PORT.to_be_bytes(), 1);
        trial
            .maps
            .services()
            .set(key, ServiceSettings::default(), &[backend])
            .unwrap();
        for client in 1..=clients {
            let frame = Ip::new(WORLD, NODE, TCP).frame(&packets::tcp(client, port, SYN, b""));
            let served = trial.run("from_uplink", &TrialPacket::new(&frame)).unwrap();
            assert_eq!(
                served.action,
                TrialAction::Redirect,
                "{:?}",
                trial.maps.counts()
            );
        }
    }
    let [_, flows, masquerade, _] = trial.usage.in_use().unwrap();
    let (flows_held, masquerade_held) = (
        trial.maps.service_flows().entries().unwrap().len(),
        trial.maps.masquerade().entries().unwrap().len(),
    );
    assert_eq!((flows.entries as usize, flows_held), (60, 60));
    assert_eq!((masquerade.entries as usize, masquerade_held), (40, 40));
}
