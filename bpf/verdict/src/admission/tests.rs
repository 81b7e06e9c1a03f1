//! Compares admission with a simple model that keeps a list of connections.

use std::vec::Vec;

use landbridge_bpf_maps::{Address, PeerKind, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict};
use proptest::prelude::*;

use super::*;
use crate::packet::{Fragment, IcmpKind, Translated, protocol};
use crate::tables::{Tables, v4};

const POD: Address = v4([10, 1, 1, 10]);
const PEERS: [(Address, u32); 3] = [
    (v4([10, 2, 1, 10]), 0x0002_0100),
    (v4([10, 3, 1, 10]), 0x0003_0100),
    (v4([10, 1, 1, 1]), identity::HOST),
];
const SHIFT: u32 = 16;
const SECOND: u64 = 1_000_000_000;
const INGRESS: PolicySet = PolicySet(1);
const EGRESS: PolicySet = PolicySet(2);

fn packet(
    source: (Address, u16),
    destination: (Address, u16),
    protocol: u8,
    tcp_flags: u8,
) -> Flow {
    Flow {
        source: source.0,
        destination: destination.0,
        origin: source.0,
        source_port: source.1.to_be_bytes(),
        destination_port: destination.1.to_be_bytes(),
        policy_port: destination.1.to_be_bytes(),
        protocol,
        policy_protocol: protocol,
        tcp_flags,
        ttl: 64,
        version: 4,
        fragment: Fragment::WHOLE,
        transport: 34,
        identification: [0; 4],
        icmp_kind: IcmpKind::OTHER,
        translated: Translated::NOT,
        time: 0,
    }
}

/// Returns only whether the packet passes.
fn admit(
    tables: &Tables,
    endpoint: &Endpoint,
    direction: Direction,
    flow: &mut Flow,
    peer: u32,
    now: u64,
    shift: u32,
) -> Result<(), Reason> {
    super::admit(tables, endpoint, direction, flow, peer, now, shift).map(|_| ())
}

fn allow(tables: &mut Tables, set: PolicySet, peer: u32) -> PolicyKey {
    let key = PolicyKey {
        set,
        peer,
        kind: PeerKind::Identity as u8,
        ..PolicyKey::default()
    };
    tables.rules.insert(
        key,
        PolicyEntry {
            verdict: PolicyVerdict::Allow as u8,
            ..PolicyEntry::default()
        },
    );
    key
}

fn endpoint(ingress: PolicySet, egress: PolicySet) -> Endpoint {
    Endpoint {
        ingress,
        egress,
        ..Endpoint::default()
    }
}

const ENFORCED: fn() -> Endpoint = || endpoint(INGRESS, EGRESS);
const CLIENT: (Address, u16) = (PEERS[0].0, 40_000);
const SERVER: (Address, u16) = (POD, 80);

/// Sends a packet from the first peer to the pod, or back.
fn step(
    tables: &Tables,
    endpoint: &Endpoint,
    from_peer: bool,
    flags: u8,
    now: u64,
) -> Result<(), Reason> {
    let (flow, direction) = if from_peer {
        (
            packet(CLIENT, SERVER, protocol::TCP, flags),
            Direction::Ingress,
        )
    } else {
        (
            packet(SERVER, CLIENT, protocol::TCP, flags),
            Direction::Egress,
        )
    };
    admit(
        tables,
        endpoint,
        direction,
        &mut { flow },
        PEERS[0].1,
        now,
        SHIFT,
    )
}

#[test]
fn replies_pass_and_removing_a_rule_ends_the_connection() {
    let mut tables = Tables::default();
    let rule = allow(&mut tables, INGRESS, PEERS[0].1);
    let pod = ENFORCED();
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, 0),
        Err(Reason::POLICY_DENIED),
        "no connection"
    );
    assert_eq!(step(&tables, &pod, true, tcp::SYN, 0), Ok(()));
    assert_eq!(step(&tables, &pod, false, tcp::SYN | tcp::ACK, 1), Ok(()));
    assert_eq!(step(&tables, &pod, true, tcp::ACK, 2), Ok(()));
    tables.rules.remove(&rule);
    assert_eq!(
        step(&tables, &pod, true, tcp::ACK, 3),
        Err(Reason::POLICY_DENIED)
    );
}

#[test]
fn the_status_tells_what_a_packet_is_to_its_connection() {
    let mut tables = Tables::default();
    allow(&mut tables, INGRESS, PEERS[0].1);
    let pod = ENFORCED();
    let status = |from_peer: bool, flags: u8, now: u64| {
        let (flow, direction) = if from_peer {
            (
                packet(CLIENT, SERVER, protocol::TCP, flags),
                Direction::Ingress,
            )
        } else {
            (
                packet(SERVER, CLIENT, protocol::TCP, flags),
                Direction::Egress,
            )
        };
        super::admit(
            &tables,
            &pod,
            direction,
            &mut { flow },
            PEERS[0].1,
            now,
            SHIFT,
        )
    };
    let (new, updated_reply) = (
        ConntrackStatus::NEW.union(ConntrackStatus::UPDATED),
        ConntrackStatus::REPLY.union(ConntrackStatus::UPDATED),
    );
    assert_eq!(status(true, tcp::SYN, 0), Ok(new));
    assert_eq!(
        status(false, tcp::SYN | tcp::ACK, 1),
        Ok(updated_reply.union(ConntrackStatus::FIRST_REPLY)),
        "the first reply"
    );
    assert_eq!(
        status(true, tcp::ACK, 2),
        Ok(ConntrackStatus::UPDATED),
        "established"
    );
    assert_eq!(status(true, tcp::ACK, 3), Ok(ConntrackStatus::default()));
    assert_eq!(status(false, tcp::ACK, 3), Ok(ConntrackStatus::REPLY));
    assert_eq!(
        status(false, tcp::ACK, 2 * SECOND),
        Ok(updated_reply),
        "refreshed after a second"
    );
    assert_eq!(
        status(true, tcp::FIN | tcp::ACK, 2 * SECOND),
        Ok(ConntrackStatus::UPDATED),
        "half closed"
    );
}

#[test]
fn a_migration_opens_a_pod_only_for_connections_from_the_world() {
    let pod = Endpoint {
        flags: Endpoint::AUDIT_WORLD,
        ..ENFORCED()
    };
    let passes = |(from, to), direction, peer| {
        let mut syn = packet(from, to, protocol::TCP, tcp::SYN);
        super::admit(
            &Tables::default(),
            &pod,
            direction,
            &mut syn,
            peer,
            0,
            SHIFT,
        )
        .is_ok()
    };
    assert!(passes(
        (CLIENT, SERVER),
        Direction::Ingress,
        identity::WORLD
    ));
    assert!(!passes((CLIENT, SERVER), Direction::Ingress, PEERS[0].1));
    assert!(!passes(
        (SERVER, CLIENT),
        Direction::Egress,
        identity::WORLD
    ));
}

#[test]
fn audit_mode_reports_denied_packets_and_lets_them_and_their_replies_pass() {
    let mut tables = Tables::default();
    let audited = Endpoint {
        flags: Endpoint::AUDIT,
        ..ENFORCED()
    };
    let status = |tables: &Tables, flow: Flow, direction: Direction, now: u64| {
        super::admit(
            tables,
            &audited,
            direction,
            &mut { flow },
            PEERS[0].1,
            now,
            SHIFT,
        )
    };
    let call = |flags: u8| packet(CLIENT, SERVER, protocol::TCP, flags);
    let reply = |flags: u8| packet(SERVER, CLIENT, protocol::TCP, flags);
    let (new, old) = (
        ConntrackStatus::NEW.union(ConntrackStatus::UPDATED),
        ConntrackStatus::REPLY.union(ConntrackStatus::UPDATED),
    );
    let first = status(&tables, call(tcp::SYN), Direction::Ingress, 0);
    assert_eq!(first, Ok(new.union(ConntrackStatus::AUDITED)));
    assert_eq!(
        status(&tables, reply(tcp::SYN | tcp::ACK), Direction::Egress, 1),
        Ok(old.union(ConntrackStatus::FIRST_REPLY))
    );
    let established = status(&tables, call(tcp::ACK), Direction::Ingress, 2);
    assert_eq!(
        established,
        Ok(ConntrackStatus::UPDATED.union(ConntrackStatus::AUDITED))
    );
    assert_eq!(
        status(&tables, call(tcp::ACK), Direction::Ingress, 2),
        Ok(ConntrackStatus::AUDITED)
    );
    // An allowed packet is not reported; one that a rule denies is.
    let rule = allow(&mut tables, INGRESS, PEERS[0].1);
    assert_eq!(
        status(&tables, call(tcp::SYN), Direction::Ingress, 3),
        Ok(new)
    );
    tables.rules.insert(
        rule,
        PolicyEntry {
            verdict: PolicyVerdict::Deny as u8,
            ..PolicyEntry::default()
        },
    );
    assert_eq!(
        status(&tables, call(tcp::SYN), Direction::Ingress, 4),
        Ok(new.union(ConntrackStatus::AUDITED))
    );
    // Invalid packets are dropped in audit mode, too.
    let granted = status(
        &Tables::default(),
        call(tcp::SYN | tcp::ACK),
        Direction::Ingress,
        5,
    );
    assert_eq!(granted, Err(Reason::INVALID_CONNECTION));
}

#[test]
fn the_first_policy_does_not_cut_running_connections() {
    let tables = Tables::default();
    let open = Endpoint::default();
    assert_eq!(step(&tables, &open, false, tcp::SYN, 0), Ok(()));
    assert_eq!(step(&tables, &open, true, tcp::SYN | tcp::ACK, 1), Ok(()));
    assert_eq!(
        step(
            &tables,
            &endpoint(INGRESS, PolicySet::NOT_ENFORCED),
            true,
            tcp::ACK,
            2
        ),
        Ok(())
    );
}

#[test]
fn a_server_may_not_open_connections_to_its_client() {
    let mut tables = Tables::default();
    allow(&mut tables, EGRESS, PEERS[0].1);
    let pod = ENFORCED();
    assert_eq!(step(&tables, &pod, false, tcp::SYN, 0), Ok(()));
    assert_eq!(
        step(&tables, &pod, true, tcp::SYN, 1),
        Err(Reason::POLICY_DENIED),
        "not even from the same port"
    );
    assert_eq!(step(&tables, &pod, true, tcp::SYN | tcp::ACK, 2), Ok(()));
}

#[test]
fn connections_expire_after_their_lifetime() {
    let mut tables = Tables::default();
    allow(&mut tables, INGRESS, PEERS[0].1);
    let pod = ENFORCED();
    let mut now = 0;
    let mut after = |seconds: u64| {
        now += seconds * SECOND;
        now
    };
    let denied = Err(Reason::POLICY_DENIED);
    assert_eq!(step(&tables, &pod, true, tcp::SYN, after(0)), Ok(()));
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, after(61)),
        denied,
        "unanswered"
    );
    assert_eq!(step(&tables, &pod, true, tcp::SYN, after(0)), Ok(()));
    assert_eq!(
        step(&tables, &pod, false, tcp::SYN | tcp::ACK, after(1)),
        Ok(())
    );
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, after(61)),
        denied,
        "half-open"
    );
    assert_eq!(step(&tables, &pod, true, tcp::SYN, after(0)), Ok(()));
    assert_eq!(
        step(&tables, &pod, false, tcp::SYN | tcp::ACK, after(1)),
        Ok(())
    );
    assert_eq!(step(&tables, &pod, true, tcp::ACK, after(1)), Ok(()));
    assert_eq!(
        step(&tables, &pod, false, tcp::SYN | tcp::ACK, after(0)),
        Ok(()),
        "repeated"
    );
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, after(7_000)),
        Ok(()),
        "idle"
    );
    assert_eq!(
        step(&tables, &pod, false, tcp::FIN | tcp::ACK, after(7_000)),
        Ok(())
    );
    assert_eq!(
        step(&tables, &pod, true, tcp::ACK, after(100)),
        Ok(()),
        "half closed"
    );
    assert_eq!(step(&tables, &pod, false, tcp::ACK, after(100)), Ok(()));
    assert_eq!(
        step(&tables, &pod, true, tcp::FIN | tcp::ACK, after(0)),
        Ok(())
    );
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, after(5)),
        Ok(()),
        "the last ACK"
    );
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, after(11)),
        denied,
        "closed"
    );
    assert_eq!(step(&tables, &pod, true, tcp::SYN, after(0)), Ok(()));
    assert_eq!(step(&tables, &pod, false, tcp::RST, after(0)), Ok(()));
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, after(11)),
        denied,
        "reset"
    );
}

#[test]
fn a_syn_on_used_ports_starts_a_new_connection() {
    let mut tables = Tables::default();
    allow(&mut tables, INGRESS, PEERS[0].1);
    let pod = ENFORCED();
    assert_eq!(step(&tables, &pod, true, tcp::SYN, 0), Ok(()));
    assert_eq!(step(&tables, &pod, false, tcp::RST, 1), Ok(()));
    assert_eq!(step(&tables, &pod, true, tcp::SYN, 2), Ok(()));
    assert_eq!(step(&tables, &pod, false, tcp::SYN | tcp::ACK, 3), Ok(()));
    assert_eq!(
        step(&tables, &pod, false, tcp::ACK, 20 * SECOND),
        Ok(()),
        "the new connection is not closed"
    );
}

#[test]
fn a_reply_without_a_connection_creates_no_entry() {
    let tables = Tables::default();
    let open = Endpoint::default();
    assert_eq!(
        step(&tables, &open, false, tcp::SYN | tcp::ACK, 0),
        Err(Reason::INVALID_CONNECTION)
    );
    assert_eq!(step(&tables, &open, false, tcp::RST, 0), Ok(()));
    assert!(
        tables.connections.borrow().is_empty(),
        "a RST creates no entry"
    );
    // A connection that is older than the map continues, from both sides.
    assert_eq!(step(&tables, &open, false, tcp::ACK, 0), Ok(()));
    assert_eq!(step(&tables, &open, true, tcp::ACK, 1), Ok(()));
    assert_eq!(tables.connections.borrow().len(), 1);
}

#[test]
fn later_fragments_share_the_verdict_of_the_first() {
    let mut tables = Tables::default();
    let pod = ENFORCED();
    let key = PolicyKey {
        set: INGRESS,
        peer: PEERS[0].1,
        port: 80u16.to_be_bytes(),
        port_prefix_len: PolicyKey::ONE_PORT,
        protocol: protocol::UDP,
        kind: PeerKind::Identity as u8,
        ..PolicyKey::default()
    };
    tables.rules.insert(
        key,
        PolicyEntry {
            verdict: PolicyVerdict::Allow as u8,
            ..PolicyEntry::default()
        },
    );
    let send = |port: u16, number: u8, fragment: Fragment| {
        let mut flow = packet(CLIENT, (POD, port), protocol::UDP, 0);
        flow.identification = [number, 0, 0, 0];
        flow.fragment = fragment;
        if fragment == Fragment::LATER {
            (flow.source_port, flow.destination_port, flow.policy_port) = ([0; 2], [0; 2], [0; 2]);
        }
        admit(
            &tables,
            &pod,
            Direction::Ingress,
            &mut flow,
            PEERS[0].1,
            0,
            SHIFT,
        )
        .map(|()| flow.destination_port)
    };
    let (not_found, denied) = (Err(Reason::FRAGMENT_NOT_FOUND), Err(Reason::POLICY_DENIED));
    assert_eq!(
        send(80, 1, Fragment::LATER),
        not_found,
        "before the first fragment"
    );
    assert_eq!(send(80, 1, Fragment::FIRST), Ok([0, 80]));
    assert_eq!(send(80, 1, Fragment::LATER), Ok([0, 80]));
    assert_eq!(send(80, 2, Fragment::LATER), not_found, "another datagram");
    assert_eq!(send(81, 3, Fragment::FIRST), denied);
    assert_eq!(
        send(81, 3, Fragment::LATER),
        not_found,
        "ports of a denied fragment are not stored"
    );
}

#[test]
fn a_connection_that_cannot_be_tracked_is_refused() {
    let mut tables = Tables::default();
    allow(&mut tables, INGRESS, PEERS[0].1);
    tables.full.set(true);
    assert_eq!(
        step(&tables, &ENFORCED(), true, tcp::SYN, 0),
        Err(Reason::CONNECTION_NOT_TRACKED)
    );
}

#[test]
fn icmp_errors_reach_the_sender_and_create_no_entry() {
    let mut tables = Tables::default();
    allow(&mut tables, EGRESS, PEERS[0].1);
    let pod = ENFORCED();
    let router = v4([10, 9, 9, 9]);
    // A router reports that the peer is unreachable at a port that the pod sent to.
    let mut error = packet(CLIENT, SERVER, protocol::TCP, 0);
    (error.source, error.policy_protocol, error.policy_port) = (router, 1, [0, 3]);
    error.icmp_kind = IcmpKind::ERROR;
    let status = |tables: &Tables| {
        admit(
            tables,
            &pod,
            Direction::Ingress,
            &mut { error },
            identity::WORLD,
            1,
            SHIFT,
        )
    };
    assert_eq!(status(&tables), Err(Reason::POLICY_DENIED), "no connection");
    assert_eq!(step(&tables, &pod, false, tcp::SYN, 0), Ok(()));
    assert_eq!(status(&tables), Ok(()));
    // The error is about a reply of the pod.
    let mut tables = Tables::default();
    allow(&mut tables, INGRESS, PEERS[0].1);
    assert_eq!(step(&tables, &pod, true, tcp::SYN, 0), Ok(()));
    let before = tables.connections.borrow().clone();
    assert_eq!(status(&tables), Ok(()));
    assert_eq!(*tables.connections.borrow(), before);
}

#[test]
fn a_pod_with_a_reused_address_inherits_no_connections() {
    let mut tables = Tables::default();
    let (ingress, egress) = (
        allow(&mut tables, INGRESS, PEERS[0].1),
        allow(&mut tables, EGRESS, PEERS[0].1),
    );
    let before = Endpoint {
        interface: 7,
        ..ENFORCED()
    };
    assert_eq!(step(&tables, &before, true, tcp::SYN, 0), Ok(()));
    assert_eq!(step(&tables, &before, false, tcp::ACK, 1), Ok(()));
    tables.rules.remove(&ingress);
    tables.rules.remove(&egress);
    let after = Endpoint {
        interface: 8,
        ..ENFORCED()
    };
    assert_eq!(
        step(&tables, &after, false, tcp::ACK, 2),
        Err(Reason::POLICY_DENIED)
    );
    assert_eq!(
        step(&tables, &before, false, tcp::ACK, 2),
        Ok(()),
        "the old pod"
    );
}

#[test]
fn an_echo_request_is_never_a_reply() {
    let mut tables = Tables::default();
    allow(&mut tables, EGRESS, PEERS[0].1);
    let pod = ENFORCED();
    let echo = |from_pod: bool, kind: u8| {
        let (source, destination) = if from_pod {
            (POD, CLIENT.0)
        } else {
            (CLIENT.0, POD)
        };
        let mut flow = packet((source, 7), (destination, 7), protocol::ICMP, 0);
        flow.policy_port = [0, kind];
        flow.icmp_kind = IcmpKind::of(protocol::ICMP, kind);
        let direction = if from_pod {
            Direction::Egress
        } else {
            Direction::Ingress
        };
        admit(
            &tables,
            &pod,
            direction,
            &mut { flow },
            PEERS[0].1,
            0,
            SHIFT,
        )
    };
    assert_eq!(echo(true, 8), Ok(()));
    assert_eq!(
        echo(false, 8),
        Err(Reason::POLICY_DENIED),
        "the same identifier in the other direction"
    );
    assert_eq!(
        echo(false, 13),
        Err(Reason::POLICY_DENIED),
        "a timestamp request"
    );
    assert_eq!(echo(false, 0), Ok(()), "the reply");
}

#[test]
fn a_pod_may_only_send_icmp_errors_about_packets_it_received() {
    let tables = Tables::default();
    // The peer has a connection to another pod of this node.
    let other = (v4([10, 1, 1, 11]), 80);
    let begin = packet(CLIENT, other, protocol::TCP, tcp::SYN);
    let open = Endpoint::default();
    assert_eq!(
        admit(
            &tables,
            &open,
            Direction::Ingress,
            &mut { begin },
            PEERS[0].1,
            0,
            SHIFT
        ),
        Ok(())
    );
    // The pod claims that the other pod is unreachable.
    let mut error = packet(other, CLIENT, protocol::TCP, 0);
    (error.source, error.policy_protocol, error.policy_port) = (POD, protocol::ICMP, [0, 3]);
    error.icmp_kind = IcmpKind::ERROR;
    let status = |endpoint: &Endpoint, direction, peer| {
        admit(&tables, endpoint, direction, &mut { error }, peer, 1, SHIFT)
    };
    let refused = Err(Reason::INVALID_PACKET);
    assert_eq!(status(&ENFORCED(), Direction::Egress, PEERS[0].1), refused);
    assert_eq!(
        status(&open, Direction::Egress, PEERS[0].1),
        refused,
        "without policy, too"
    );
    // The receiver's node checks it as well. Routers may send such errors.
    let begin = packet(CLIENT, other, protocol::TCP, tcp::SYN);
    assert_eq!(
        admit(
            &tables,
            &open,
            Direction::Egress,
            &mut { begin },
            PEERS[1].1,
            0,
            SHIFT
        ),
        Ok(())
    );
    assert_eq!(status(&ENFORCED(), Direction::Ingress, PEERS[1].1), refused);
    assert_eq!(
        status(&ENFORCED(), Direction::Ingress, identity::REMOTE_NODE),
        Ok(())
    );
    assert_eq!(
        status(&ENFORCED(), Direction::Ingress, identity::WORLD),
        Ok(())
    );
}

/// A packet between the pod and a peer.
#[derive(Clone, Copy, Debug)]
struct Event {
    peer: usize,
    from_pod: bool,
    pod_port: u16,
    peer_port: u16,
    udp: bool,
    flags: u8,
    seconds: u64,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let flags = prop_oneof![Just(tcp::SYN), Just(tcp::SYN | tcp::ACK), Just(tcp::ACK)];
    // An entry is not refreshed within a second.
    let seconds = prop_oneof![5 => Just(0), 4 => Just(2), 1 => Just(61), 1 => Just(8_001)];
    let event = (
        0usize..3,
        any::<bool>(),
        80u16..82,
        80u16..82,
        any::<bool>(),
        flags,
        seconds,
    )
        .prop_map(
            |(peer, from_pod, pod_port, peer_port, udp, flags, seconds)| Event {
                peer,
                from_pod,
                pod_port,
                peer_port,
                udp,
                flags: if udp { 0 } else { flags },
                seconds,
            },
        );
    proptest::collection::vec(event, 0..60)
}

/// A connection of the model.
#[derive(Clone, Copy, Debug)]
struct Connection {
    peer: usize,
    by_pod: bool,
    ports: (u16, u16),
    udp: bool,
    replied: bool,
    expires_at: u64,
}

impl Connection {
    fn extend(&mut self, now: u64, is_established: bool) {
        let lifetime = match (self.udp, is_established) {
            (_, false) => 30,
            (true, true) => 60,
            (false, true) => 8_000,
        };
        self.expires_at = self.expires_at.max(now + lifetime);
    }
}

#[derive(Default)]
struct Model {
    connections: Vec<Connection>,
}

impl Model {
    fn find(&mut self, event: Event, by_pod: bool, now: u64) -> Option<&mut Connection> {
        self.connections.iter_mut().find(|connection| {
            connection.peer == event.peer
                && connection.by_pod == by_pod
                && connection.ports == (event.pod_port, event.peer_port)
                && connection.udp == event.udp
                && now <= connection.expires_at
        })
    }

    fn admits(&mut self, event: Event, allowed: bool, now: u64) -> bool {
        let is_syn = event.flags == tcp::SYN;
        if !is_syn && let Some(connection) = self.find(event, !event.from_pod, now) {
            connection.extend(
                now,
                connection.replied && event.flags != tcp::SYN | tcp::ACK,
            );
            connection.replied = true;
            return true;
        }
        if !allowed {
            return false;
        }
        if !is_syn && let Some(connection) = self.find(event, event.from_pod, now) {
            connection.extend(now, connection.replied);
            return true;
        }
        if event.flags == tcp::SYN | tcp::ACK {
            return false;
        }
        let Event {
            peer,
            from_pod: by_pod,
            udp,
            ..
        } = event;
        let ports = (event.pod_port, event.peer_port);
        self.connections.retain(|connection| {
            (
                connection.peer,
                connection.by_pod,
                connection.ports,
                connection.udp,
            ) != (peer, by_pod, ports, udp)
        });
        let mut connection = Connection {
            peer,
            by_pod,
            ports,
            udp,
            replied: false,
            expires_at: 0,
        };
        connection.extend(now, false);
        self.connections.push(connection);
        true
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]
    /// For any sequence of packets, the same ones pass as in the model.
    #[test]
    fn the_same_packets_pass_as_in_the_model(
        events in events(),
        ingress_of in proptest::collection::vec(any::<bool>(), 3), egress_of in proptest::collection::vec(any::<bool>(), 3),
        enforced: (bool, bool),
    ) {
        let mut tables = Tables::default();
        for (set, allowed) in [(INGRESS, &ingress_of), (EGRESS, &egress_of)] {
            for ((_, peer), _) in PEERS.iter().zip(allowed).filter(|(_, allowed)| **allowed) {
                allow(&mut tables, set, *peer);
            }
        }
        let set = |set, enforced| if enforced { set } else { PolicySet::NOT_ENFORCED };
        let pod = endpoint(set(INGRESS, enforced.0), set(EGRESS, enforced.1));
        let mut model = Model::default();
        let mut now = 0;
        for event in events {
            now += event.seconds;
            let (address, peer) = PEERS[event.peer];
            let protocol = if event.udp { protocol::UDP } else { protocol::TCP };
            let (here, there) = ((POD, event.pod_port), (address, event.peer_port));
            let (flow, direction) = if event.from_pod {
                (packet(here, there, protocol, event.flags), Direction::Egress)
            } else {
                (packet(there, here, protocol, event.flags), Direction::Ingress)
            };
            let allowed = if event.from_pod {
                !enforced.1 || egress_of[event.peer]
            } else {
                !enforced.0 || ingress_of[event.peer] || peer == identity::HOST
            };
            let passed = admit(&tables, &pod, direction, &mut { flow }, peer, now * SECOND, SHIFT).is_ok();
            prop_assert_eq!(passed, model.admits(event, allowed, now), "{:?} at {}", event, now);
        }
    }
}
