use core::cell::{Cell, RefCell};
use std::boxed::Box;
use std::collections::{BTreeMap, BTreeSet};
use std::vec::Vec;

use landbridge_bpf_maps::{AffinityEntry, AffinityKey, Endpoint};
use proptest::prelude::*;

use super::*;
use crate::admission::admit;
use crate::conntrack::ConntrackStatus;
use crate::packet::{Fragment, IcmpKind, Translated, tcp};
use crate::tables::{Tables, v4};

const CLIENT: Address = v4([10, 1, 1, 10]);
const ONE: Address = v4([10, 1, 2, 1]);
const TWO: Address = v4([10, 1, 2, 2]);
const PORT: [u8; 2] = [31, 144];
const SERVICE: ServiceKey = key(1);
const SECOND: u64 = 1_000_000_000;
const POD: Endpoint = Endpoint {
    interface: 7,
    identity: 0x0001_0100,
    ingress: landbridge_bpf_maps::PolicySet::NOT_ENFORCED,
    egress: landbridge_bpf_maps::PolicySet::NOT_ENFORCED,
    mac: [0; 6],
    host_mac: [0; 6],
    id: 1,
    port_prefixes: 0,
    ingress_unused_forms: landbridge_bpf_maps::KeyForms(0),
    egress_unused_forms: landbridge_bpf_maps::KeyForms(0),
    flags: 0,
};

const fn key(last: u8) -> ServiceKey {
    ServiceKey {
        address: v4([10, 96, 0, last]),
        port: [0, 80],
        protocol: protocol::TCP,
        scope: 0,
    }
}

fn flow(
    source: (Address, [u8; 2]),
    destination: (Address, [u8; 2]),
    protocol: u8,
    tcp_flags: u8,
) -> Flow {
    Flow {
        source: source.0,
        destination: destination.0,
        origin: source.0,
        source_port: source.1,
        destination_port: destination.1,
        policy_port: destination.1,
        protocol,
        policy_protocol: protocol,
        tcp_flags,
        ttl: 64,
        version: if source.0.is_ipv4() { 4 } else { 6 },
        fragment: Fragment::WHOLE,
        transport: 34,
        identification: [0; 4],
        icmp_kind: IcmpKind::OTHER,
        translated: Translated::NOT,
        time: 0,
    }
}

/// A service that selects its backends itself.
struct Service {
    key: ServiceKey,
    entry: ServiceEntry,
    backends: Vec<Backend>,
    /// The random number.
    number: u32,
    affinity: RefCell<BTreeMap<AffinityKey, &'static AffinityEntry>>,
    /// The connection that needs a backend.
    flow_key: Cell<ServiceFlowKey>,
}

impl Service {
    fn new(key: ServiceKey, backends: &[Address]) -> Self {
        let backends: Vec<Backend> = backends
            .iter()
            .map(|address| Backend::new(*address, PORT, 1))
            .collect();
        let count = u32::try_from(backends.len()).unwrap();
        let algorithm = Algorithm::RoundRobin as u8;
        let entry = ServiceEntry {
            backend_count: count,
            service: 7,
            algorithm,
            ..ServiceEntry::default()
        };
        let (affinity, flow_key) = (RefCell::default(), Cell::default());
        Self {
            key,
            entry,
            backends,
            number: 0,
            affinity,
            flow_key,
        }
    }
}

impl Services for Service {
    fn backend(&self, index: u32) -> Option<&Backend> {
        self.backends.get(index as usize)
    }

    fn slot(&self, _: u32, _: u32) -> Option<u16> {
        None
    }

    fn affinity(&self, key: &AffinityKey) -> Option<&AffinityEntry> {
        self.affinity.borrow().get(key).copied()
    }

    fn store_affinity(&self, key: &AffinityKey, entry: &AffinityEntry) {
        self.affinity
            .borrow_mut()
            .insert(*key, Box::leak(Box::new(*entry)));
    }
}

impl Candidates for Service {
    fn candidate(&self, attempt: u32) -> Option<Candidate> {
        let request = Request {
            position: None,
            number: self.number,
            turn: self.entry.round_robin,
            now: 0,
        };
        let selected = select_candidate(
            self,
            &self.entry,
            &self.key,
            &self.flow_key.get(),
            &request,
            attempt,
        )?;
        let entry = entry_of(&self.entry, selected.index, self.backend(selected.index)?);
        Some(Candidate {
            entry,
            is_new: selected.is_new,
        })
    }

    fn has(&self, entry: &ServiceFlow) -> bool {
        has_backend(self, &self.entry, entry)
    }
}

/// An address and a port.
type End = (Address, [u8; 2]);

/// Sends a packet of the client. Returns its source port and its destination afterwards.
fn translate(
    tables: &Tables,
    to: &impl Candidates,
    mut packet: Flow,
    now: u64,
) -> Result<([u8; 2], Address), Reason> {
    let candidate = backend_for(tables, to, &packet, &request_key(&packet, POD.tag()), now)?;
    let served = candidate.expect("not an ICMP error").entry;
    (packet.destination, packet.source_port) =
        (served.address, served.client_port_or(packet.source_port));
    (packet.destination_port, packet.policy_port) = (served.port, served.port);
    packet.translated = Translated::FOR_POD;
    admit(tables, &POD, Direction::Egress, &mut packet, 2, now, 16)?;
    Ok((packet.source_port, served.address))
}

/// Sends a packet from the client to the service. Returns the port that the backend sees, and its address.
fn call(
    tables: &Tables,
    service: &Service,
    port: [u8; 2],
    flags: u8,
    seconds: u64,
) -> Result<([u8; 2], Address), Reason> {
    let packet = flow(
        (CLIENT, port),
        (service.key.address, service.key.port),
        service.key.protocol,
        flags,
    );
    service.flow_key.set(request_key(&packet, POD.tag()));
    translate(tables, service, packet, seconds * SECOND)
}

/// Like [`call`], but returns only the backend's address.
fn send(
    tables: &Tables,
    service: &Service,
    port: [u8; 2],
    flags: u8,
    seconds: u64,
) -> Result<Address, Reason> {
    call(tables, service, port, flags, seconds).map(|(_, backend)| backend)
}

/// Like [`call`], to the address of a backend.
fn call_directly(
    tables: &Tables,
    to: Address,
    port: [u8; 2],
    protocol: u8,
    flags: u8,
    seconds: u64,
) -> Result<([u8; 2], Address), Reason> {
    let (mut packet, now) = (
        flow((CLIENT, port), (to, PORT), protocol, flags),
        seconds * SECOND,
    );
    match admit(tables, &POD, Direction::Egress, &mut packet, 2, now, 16) {
        Err(Reason::CONNECTION_CONFLICT) => translate(
            tables,
            &Direct(&request_key(&packet, POD.tag())),
            packet,
            now,
        ),
        status => status.map(|_| (port, to)),
    }
}

/// Sends a reply of a backend to a port. Returns the source address and the destination port that the client sees.
fn answer(tables: &Tables, (from, port): End, protocol: u8, flags: u8, seconds: u64) -> End {
    let mut packet = flow((from, PORT), (CLIENT, port), protocol, flags);
    let status = admit(
        tables,
        &POD,
        Direction::Ingress,
        &mut packet,
        2,
        seconds * SECOND,
        16,
    );
    if !status
        .unwrap()
        .contains(ConntrackStatus::REPLY.union(ConntrackStatus::TRANSLATED))
    {
        return (from, port);
    }
    let found = tables.service_flow(&reply_key(&packet, packet.destination, POD.tag()));
    found.map_or((from, port), |found| {
        (found.address, found.client_port_or(port))
    })
}

/// Like [`answer`], but returns only the address.
fn reply(
    tables: &Tables,
    from: Address,
    port: [u8; 2],
    protocol: u8,
    flags: u8,
    seconds: u64,
) -> Address {
    answer(tables, (from, port), protocol, flags, seconds).0
}

#[test]
fn a_connection_keeps_its_backend_and_replies_come_from_the_service() {
    let tables = Tables::default();
    let service = Service::new(SERVICE, &[ONE, TWO]);
    assert_eq!(send(&tables, &service, [1, 1], tcp::SYN, 1), Ok(ONE));
    assert_eq!(
        reply(&tables, ONE, [1, 1], 6, tcp::SYN | tcp::ACK, 1),
        SERVICE.address
    );
    let other = Service::new(SERVICE, &[TWO]);
    for now in [2, 1_000, 8_999] {
        assert_eq!(send(&tables, &other, [1, 1], tcp::ACK, now), Ok(ONE));
        assert_eq!(
            reply(&tables, ONE, [1, 1], 6, tcp::ACK, now),
            SERVICE.address
        );
    }
    assert_eq!(
        send(&tables, &other, [1, 2], tcp::SYN, 9_000),
        Ok(TWO),
        "another connection"
    );
    // The old connection has expired, so this is a new one.
    assert_eq!(send(&tables, &other, [1, 1], tcp::ACK, 20_000), Ok(TWO));
    let none = Service::new(SERVICE, &[]);
    assert_eq!(
        send(&tables, &none, [1, 3], tcp::SYN, 1),
        Err(Reason::NO_SERVICE_BACKEND)
    );
    let of_other_family = Service::new(SERVICE, &[Address([9; 16])]);
    assert_eq!(
        send(&tables, &of_other_family, [1, 3], tcp::SYN, 1),
        Err(Reason::NO_SERVICE_BACKEND)
    );
    tables.full.set(true);
    assert_eq!(
        send(&tables, &service, [1, 4], tcp::SYN, 1),
        Err(Reason::CONNECTION_NOT_TRACKED)
    );
}

#[test]
fn a_new_connection_on_a_used_port_gets_a_backend_that_exists() {
    let tables = Tables::default();
    let service = Service::new(SERVICE, &[ONE]);
    let moved = Service::new(SERVICE, &[TWO]);
    // A repeated SYN keeps the backend while the service has it.
    for now in [1, 2] {
        assert_eq!(send(&tables, &service, [1, 1], tcp::SYN, now), Ok(ONE));
    }
    assert_eq!(
        send(&tables, &moved, [1, 1], tcp::SYN, 3),
        Ok(TWO),
        "no reply yet"
    );
    assert_eq!(
        reply(&tables, TWO, [1, 1], 6, tcp::SYN | tcp::ACK, 3),
        SERVICE.address
    );
    assert_eq!(
        send(&tables, &moved, [1, 1], tcp::FIN | tcp::ACK, 4),
        Ok(TWO)
    );
    assert_eq!(
        reply(&tables, TWO, [1, 1], 6, tcp::ACK, 3_000),
        SERVICE.address,
        "half closed"
    );
    assert_eq!(
        reply(&tables, TWO, [1, 1], 6, tcp::FIN | tcp::ACK, 3_001),
        SERVICE.address
    );
    assert_eq!(
        send(&tables, &service, [1, 1], tcp::ACK, 3_002),
        Ok(TWO),
        "the last ACK"
    );
    assert_eq!(send(&tables, &service, [1, 1], tcp::SYN, 3_003), Ok(ONE));
}

#[test]
fn connections_that_would_look_the_same_get_different_ports() {
    const OWN: [u8; 2] = [1, 1];
    // 0 stands for the address of the backend.
    for (protocol, first, later) in [(protocol::TCP, tcp::SYN, tcp::ACK), (protocol::UDP, 0, 0)] {
        for order in [[1, 2, 0], [1, 0, 2], [0, 1, 2]] {
            let tables = Tables::default();
            let send = |to, flags, now| match to {
                0 => call_directly(&tables, ONE, OWN, protocol, flags, now),
                _ => call(
                    &tables,
                    &Service::new(
                        ServiceKey {
                            protocol,
                            ..key(to)
                        },
                        &[ONE],
                    ),
                    OWN,
                    flags,
                    now,
                ),
            };
            let [a, b, c] = order.map(|to| send(to, first, 1).unwrap().0);
            assert!(a == OWN && a != b && b != c && a != c, "{order:?}");
            let check = |connections: &[(u8, [u8; 2])], now| {
                for (to, port) in connections.iter().copied() {
                    let called = if to == 0 { ONE } else { key(to).address };
                    assert_eq!(
                        answer(&tables, (ONE, port), protocol, later, now),
                        (called, OWN),
                        "{order:?}"
                    );
                    assert_eq!(send(to, later, now), Ok((port, ONE)), "{order:?}");
                }
            };
            let connections = [(order[0], a), (order[1], b), (order[2], c)];
            check(&connections, 2);
            // An alias outlives the connection that was in the way.
            send(
                order[0],
                if protocol == protocol::TCP {
                    tcp::RST
                } else {
                    0
                },
                2,
            )
            .unwrap();
            for now in [50, 100] {
                check(&connections[1..], now);
            }
        }
    }
}

#[test]
fn a_closed_connection_is_not_in_the_way_and_leaves_no_entry() {
    let tables = Tables::default();
    for last in 1..10 {
        let service = Service::new(key(last), &[ONE]);
        assert_eq!(
            call(&tables, &service, [1, 1], tcp::SYN, 1),
            Ok(([1, 1], ONE))
        );
        assert_eq!(
            reply(&tables, ONE, [1, 1], 6, tcp::RST, 1),
            key(last).address
        );
        assert_eq!(tables.service_flows.borrow().len(), 2);
    }
}

#[test]
fn sctp_associations_that_would_look_the_same_get_different_backends() {
    let tables = Tables::default();
    let of = |last| {
        Service::new(
            ServiceKey {
                protocol: protocol::SCTP,
                ..key(last)
            },
            &[ONE, TWO],
        )
    };
    assert_eq!(
        call(&tables, &of(1), [1, 1], SCTP_INIT, 1),
        Ok(([1, 1], ONE))
    );
    assert_eq!(
        call(&tables, &of(2), [1, 1], SCTP_INIT, 1),
        Ok(([1, 1], TWO))
    );
}

#[test]
fn a_connection_that_is_forgotten_takes_only_its_own_entries() {
    let tables = Tables::default();
    let of = |backend| {
        Service::new(
            ServiceKey {
                protocol: protocol::UDP,
                ..SERVICE
            },
            &[backend],
        )
    };
    let connection = |backend| {
        flow((CLIENT, [1, 1]), (backend, PORT), protocol::UDP, 0)
            .connection(Direction::Egress, POD.tag())
    };
    for backend in [ONE, TWO] {
        assert_eq!(send(&tables, &of(backend), [1, 1], 0, 1), Ok(backend));
    }
    for (backend, left) in [(ONE, 2), (TWO, 0)] {
        assert!(forget_service_flow(&tables, &connection(backend)));
        assert_eq!(tables.service_flows.borrow().len(), left);
    }
}

#[test]
fn udp_clients_leave_a_removed_backend() {
    let tables = Tables::default();
    let key = ServiceKey {
        protocol: protocol::UDP,
        ..SERVICE
    };
    let backends: Vec<Address> = (1..=40).map(|last| v4([10, 1, 2, last])).collect();
    let mut all = Service::new(key, &backends);
    all.entry.round_robin = 20;
    let mine = backends[20];
    assert_eq!(send(&tables, &all, [1, 1], 0, 1), Ok(mine));
    // The index of the backend changes when others are added and removed.
    for there in [&backends[..21], &backends[20..], &backends[10..30], &[mine]] {
        assert_eq!(
            send(&tables, &Service::new(key, there), [1, 1], 0, 2),
            Ok(mine),
            "{there:?}"
        );
    }
    assert_eq!(
        send(&tables, &Service::new(key, &backends[21..]), [1, 1], 0, 3),
        Ok(backends[21])
    );
    assert_eq!(reply(&tables, backends[21], [1, 1], 17, 0, 3), key.address);
    assert_eq!(
        send(&tables, &all, [1, 1], 0, 4),
        Ok(backends[21]),
        "it does not move back"
    );
    assert_eq!(
        send(&tables, &Service::new(key, &[]), [1, 1], 0, 5),
        Err(Reason::NO_SERVICE_BACKEND)
    );
}

#[test]
fn a_backend_is_found_without_its_position() {
    let in_order: Vec<Address> = (1..=100).map(|last| v4([10, 1, 2, 2 * last])).collect();
    let reversed: Vec<Address> = in_order.iter().rev().copied().collect();
    for (backends, affinity_seconds) in [(&in_order, 0), (&reversed, 60)] {
        let mut service = Service::new(SERVICE, backends);
        service.entry.affinity_seconds = affinity_seconds;
        for last in 0..=255 {
            let wanted = ServiceFlow {
                address: v4([10, 1, 2, last]),
                port: PORT,
                ..ServiceFlow::default()
            };
            assert_eq!(
                has_backend_anywhere(&service, &service.entry, &wanted),
                backends.contains(&wanted.address)
            );
        }
    }
}

#[test]
fn an_sctp_association_stays_with_a_removed_backend_until_the_next_init() {
    let tables = Tables::default();
    let of = |backend| {
        Service::new(
            ServiceKey {
                protocol: protocol::SCTP,
                ..SERVICE
            },
            &[backend],
        )
    };
    assert_eq!(send(&tables, &of(ONE), [1, 1], SCTP_INIT, 1), Ok(ONE));
    assert_eq!(send(&tables, &of(TWO), [1, 1], 0, 2), Ok(ONE));
    assert_eq!(send(&tables, &of(TWO), [1, 1], SCTP_INIT, 3), Ok(TWO));
}

#[test]
fn a_missing_reply_entry_is_restored() {
    let tables = Tables::default();
    let service = Service::new(SERVICE, &[ONE, TWO]);
    send(&tables, &service, [1, 1], tcp::SYN, 1).unwrap();
    tables
        .service_flows
        .borrow_mut()
        .retain(|key, _| key.direction == ServiceFlowKey::TO_SERVICE);
    let later = Service {
        entry: ServiceEntry {
            round_robin: 1,
            ..service.entry
        },
        ..service
    };
    assert_eq!(send(&tables, &later, [1, 1], tcp::ACK, 2), Ok(ONE));
    assert_eq!(reply(&tables, ONE, [1, 1], 6, tcp::ACK, 2), SERVICE.address);
}

#[test]
fn icmp_errors_go_to_the_backend_of_the_quoted_connection() {
    let tables = Tables::default();
    let service = Service::new(SERVICE, &[ONE]);
    let error = Flow {
        policy_protocol: protocol::ICMP,
        policy_port: [0, 3],
        icmp_kind: IcmpKind::ERROR,
        ..flow(
            (CLIENT, [1, 1]),
            (SERVICE.address, SERVICE.port),
            protocol::TCP,
            0,
        )
    };
    let backend_of = |endpoint| {
        let candidate = backend_for(
            &tables,
            &service,
            &error,
            &request_key(&error, endpoint),
            SECOND,
        );
        candidate.unwrap().map(|candidate| candidate.entry.address)
    };
    assert_eq!(backend_of(POD.tag()), None);
    send(&tables, &service, [1, 1], tcp::SYN, 1).unwrap();
    assert_eq!(backend_of(POD.tag()), Some(ONE));
    assert_eq!(backend_of(8), None, "another pod's");
}

#[test]
fn a_pod_that_is_its_own_backend_needs_no_rule_and_sees_the_hairpin_address() {
    let tables = Tables::default();
    let closed = Endpoint {
        ingress: landbridge_bpf_maps::PolicySet(1),
        egress: landbridge_bpf_maps::PolicySet(2),
        ..POD
    };
    let mut packet = flow((CLIENT, [1, 1]), (CLIENT, PORT), protocol::TCP, tcp::SYN);
    let mut pass = |direction| {
        admit(
            &tables,
            &closed,
            direction,
            &mut packet,
            POD.identity,
            1,
            16,
        )
    };
    assert_eq!(
        pass(Direction::Egress),
        Err(Reason::POLICY_DENIED),
        "directly"
    );
    packet.translated = Translated::FOR_POD;
    for direction in [Direction::Egress, Direction::Ingress] {
        admit(
            &tables,
            &closed,
            direction,
            &mut packet,
            POD.identity,
            1,
            16,
        )
        .unwrap();
    }
    for (client, hairpin) in [
        (CLIENT, "169.254.42.1"),
        (Address([9; 16]), "64:ff9b:1::a9fe:2a01"),
    ] {
        let hairpin: core::net::IpAddr = hairpin.parse().unwrap();
        assert_eq!(hairpin_address(&client), hairpin.into());
        assert!(is_hairpin_reply(&flow(
            (client, PORT),
            (hairpin.into(), [1, 1]),
            protocol::TCP,
            tcp::ACK
        )));
    }
    assert!(!is_hairpin_reply(&packet));
}

#[test]
fn connections_are_distributed_like_those_of_sockets() {
    let backends: Vec<Address> = (1..=4).map(|last| v4([10, 1, 2, last])).collect();
    let with = |algorithm, affinity_seconds| {
        let mut service = Service::new(SERVICE, &backends);
        (service.entry.algorithm, service.entry.affinity_seconds) =
            (algorithm as u8, affinity_seconds);
        service
    };
    // The same client and port on another node: the same backend.
    let served: Vec<Address> = (0..64)
        .map(|port| {
            let [here, there] = [5, 99].map(|number| {
                let service = Service {
                    number,
                    ..with(Algorithm::Maglev, 0)
                };
                send(&Tables::default(), &service, [9, port], tcp::SYN, 1).unwrap()
            });
            assert_eq!(here, there);
            here
        })
        .collect();
    assert!(
        backends.iter().all(|backend| served.contains(backend)),
        "{served:?}"
    );
    let by_chance = Service {
        number: 3 << 30,
        ..with(Algorithm::Random, 0)
    };
    assert_eq!(
        send(&Tables::default(), &by_chance, [9, 9], tcp::SYN, 1),
        Ok(backends[3])
    );
    let mut kept = with(Algorithm::RoundRobin, 60);
    let tables = Tables::default();
    for (port, turn) in (0..4).zip(1..) {
        assert_eq!(
            send(&tables, &kept, [9, port], tcp::SYN, 1),
            Ok(backends[0]),
            "one client"
        );
        kept.entry.round_robin = turn;
    }
}

proptest! {
    /// For any sequence of packets: a connection keeps its backend, replies come from the address that the
    /// client used, and no two connections of one port look the same to a backend.
    #[test]
    fn replies_come_from_the_service(
        sent in proptest::collection::vec((0u8..3, 0u8..3, any::<bool>(), 0u64..30, 0u8..4, any::<u32>()), 1..60),
    ) {
        let tables = Tables::default();
        let mut now = 1;
        let mut open: BTreeMap<(u8, u8), ([u8; 2], Address)> = BTreeMap::new();
        for (port, to, closes, waits, backends, turn) in sent {
            now += waits;
            let backends: Vec<Address> = (0..=backends).map(|last| v4([10, 1, 2, last])).collect();
            let mut service = Service::new(key(to), &backends);
            service.entry.round_robin = turn;
            let (flags, closes) = match (open.contains_key(&(port, to)), closes) {
                (false, _) => (tcp::SYN, false),
                (true, false) => (tcp::ACK, false),
                (true, true) => (tcp::RST, true),
            };
            let at_backend @ (seen_port, backend) = call(&tables, &service, [9, port], flags, now).unwrap();
            match open.get(&(port, to)) {
                Some(before) => prop_assert_eq!(*before, at_backend, "the backend or the port changed"),
                None => prop_assert!(backends.contains(&backend), "the backend does not exist"),
            }
            if closes {
                open.remove(&(port, to));
            } else {
                // The second reply establishes the connection.
                for _ in 0..2 {
                    let seen = answer(&tables, (backend, seen_port), 6, tcp::ACK, now);
                    prop_assert_eq!(seen, (key(to).address, [9, port]));
                }
                open.insert((port, to), at_backend);
            }
            prop_assert_eq!(open.values().collect::<BTreeSet<_>>().len(), open.len(), "{:?}", open);
        }
    }
}

#[test]
fn replies_to_external_clients_are_marked_at_the_backend() {
    let tables = Tables::default();
    let client = (v4([192, 0, 2, 9]), [1, 1]);
    let reply_status = |translated, flags| {
        let mut packet = flow(client, (CLIENT, PORT), protocol::TCP, tcp::SYN);
        packet.translated = translated;
        admit(
            &tables,
            &POD,
            Direction::Ingress,
            &mut packet,
            2,
            SECOND,
            16,
        )
        .unwrap();
        let mut reply = flow((CLIENT, PORT), client, protocol::TCP, flags);
        admit(&tables, &POD, Direction::Egress, &mut reply, 2, SECOND, 16).unwrap()
    };
    // From one port: directly to the backend, then through a service, then directly again.
    for (translated, is_service) in [
        (Translated::NOT, false),
        (Translated::FOR_EXTERNAL, true),
        (Translated::FOR_POD, false),
    ] {
        for flags in [tcp::SYN | tcp::ACK, tcp::ACK] {
            let status = reply_status(translated, flags);
            assert!(status.contains(ConntrackStatus::REPLY));
            assert_eq!(
                status.contains(ConntrackStatus::TRANSLATED),
                is_service,
                "{translated:?}"
            );
        }
    }
}
