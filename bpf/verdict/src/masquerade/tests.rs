use std::collections::BTreeMap;
use std::vec::Vec;

use landbridge_bpf_maps::Endpoint;
use proptest::prelude::*;

use super::*;
use crate::admission::admit;
use crate::packet::{Fragment, IcmpKind, Translated, protocol, tcp};
use crate::tables::{Tables, v4};

const NODE: Address = v4([172, 30, 1, 1]);
const SERVER: Address = v4([8, 8, 8, 8]);
const SECOND: u64 = 1_000_000_000;
const PORTS: [u16; 2] = [20_000, 20_999];

const fn pod(number: u8) -> Address {
    v4([10, 1, 1, number])
}

fn packet(source: (Address, u16), destination: (Address, u16), protocol: u8, flags: u8) -> Flow {
    Flow {
        source: source.0,
        destination: destination.0,
        origin: source.0,
        source_port: source.1.to_be_bytes(),
        destination_port: destination.1.to_be_bytes(),
        policy_port: if has_ports(protocol) {
            destination.1.to_be_bytes()
        } else {
            [0, 8]
        },
        icmp_kind: if has_ports(protocol) {
            IcmpKind::OTHER
        } else {
            IcmpKind::REQUEST
        },
        protocol,
        policy_protocol: protocol,
        tcp_flags: flags,
        ttl: 64,
        version: 4,
        fragment: Fragment::WHOLE,
        transport: 34,
        identification: [0; 4],
        translated: Translated::NOT,
        time: 0,
    }
}

/// Sends a packet from a pod to the outside.
fn send(
    tables: &Tables,
    flow: &Flow,
    choice: u32,
    now: u64,
) -> Result<Option<MasqueradeEntry>, Reason> {
    let endpoint = Endpoint {
        interface: u32::from(flow.source.0[15]),
        ..Endpoint::default()
    };
    admit(
        tables,
        &endpoint,
        Direction::Egress,
        &mut { *flow },
        2,
        now,
        16,
    )
    .unwrap();
    outgoing(tables, flow, endpoint.tag(), choice, now)
}

fn outgoing(
    tables: &Tables,
    flow: &Flow,
    endpoint: u16,
    choice: u32,
    now: u64,
) -> Result<Option<MasqueradeEntry>, Reason> {
    match existing_mapping(tables, flow, endpoint, &NODE) {
        Some(entry) => Ok(Some(entry)),
        None if keeps_source(tables, flow, endpoint, now) => Ok(None),
        None => {
            let mut entry = MasqueradeEntry {
                address: NODE,
                port: [0; 2],
                endpoint_tag: endpoint,
            };
            create_mapping(
                tables,
                flow,
                &mut entry,
                PortSearch {
                    ports: PORTS,
                    choice,
                },
                now,
            )?;
            Ok(Some(entry))
        }
    }
}

fn reply(tables: &Tables, entry: &MasqueradeEntry, flow: &Flow) -> Option<MasqueradeEntry> {
    let port = u16::from_be_bytes(entry.port);
    let far = u16::from_be_bytes(flow.destination_port);
    let mut reply = packet((flow.destination, far), (NODE, port), flow.protocol, 0);
    if !has_ports(flow.protocol) {
        (reply.source_port, reply.policy_port, reply.icmp_kind) =
            (entry.port, [0, 0], IcmpKind::OTHER);
    }
    reverse_mapping(tables, &reply, 0)
}

#[test]
fn replies_are_mapped_back_to_the_pod() {
    let tables = Tables::default();
    for protocol in [protocol::TCP, protocol::UDP, protocol::ICMP] {
        let port = if protocol == protocol::ICMP { 7 } else { 53 };
        let one = packet((pod(10), 7), (SERVER, port), protocol, tcp::SYN);
        let other = packet((pod(11), 7), (SERVER, port), protocol, tcp::SYN);
        let [first, second] =
            [&one, &other].map(|flow| send(&tables, flow, 0, 0).unwrap().unwrap());
        assert_ne!(first.port, second.port, "{protocol}");
        assert_eq!(
            send(&tables, &one, 99, 1).unwrap(),
            Some(first),
            "the port stays the same"
        );
        let owner = reply(&tables, &second, &other).unwrap();
        assert_eq!((owner.address, owner.port), (pod(11), other.source_port));
        // Another host sends to the same port.
        let stranger = packet((v4([9, 9, 9, 9]), port), (NODE, 61_000), protocol, 0);
        assert_eq!(reverse_mapping(&tables, &stranger, 0), None);
    }
    let echo = packet((SERVER, 61_000), (NODE, 61_000), protocol::ICMP, 0);
    assert_eq!(
        reverse_mapping(&tables, &echo, 0),
        None,
        "the node answers itself"
    );
}

#[test]
fn the_stack_may_use_the_port_of_an_ended_connection() {
    let tables = Tables::default();
    let entry = send(
        &tables,
        &packet((pod(10), 7), (SERVER, 80), protocol::TCP, tcp::SYN),
        0,
        0,
    )
    .unwrap()
    .unwrap();
    let owner = |flags, now| {
        reverse_mapping(
            &tables,
            &packet(
                (SERVER, 80),
                (NODE, u16::from_be_bytes(entry.port)),
                protocol::TCP,
                flags,
            ),
            now,
        )
    };
    assert!(owner(tcp::SYN | tcp::ACK, SECOND).is_some());
    assert_eq!(
        [tcp::SYN | tcp::ACK, tcp::ACK].map(|flags| owner(flags, 3600 * SECOND)),
        [None; 2]
    );
}

#[test]
fn replies_to_incoming_connections_keep_the_pods_address() {
    let tables = Tables::default();
    let endpoint = Endpoint {
        interface: 10,
        ..Endpoint::default()
    };
    let mut request = packet((SERVER, 5_000), (pod(10), 80), protocol::TCP, tcp::SYN);
    admit(
        &tables,
        &endpoint,
        Direction::Ingress,
        &mut request,
        2,
        0,
        16,
    )
    .unwrap();
    let reply = packet(
        (pod(10), 80),
        (SERVER, 5_000),
        protocol::TCP,
        tcp::SYN | tcp::ACK,
    );
    assert_eq!(send(&tables, &reply, 0, 1), Ok(None));
}

#[test]
fn a_port_can_be_reused_after_its_connection_has_ended() {
    let tables = Tables::default();
    let flow = |number: u16, flags| packet((pod(10), number), (SERVER, 80), protocol::TCP, flags);
    let begin = |number, now| send(&tables, &flow(number, tcp::SYN), 0, now);
    let establish = |number: u16, now| {
        let endpoint = Endpoint {
            interface: 10,
            ..Endpoint::default()
        };
        let mut reply = packet(
            (SERVER, 80),
            (pod(10), number),
            protocol::TCP,
            tcp::SYN | tcp::ACK,
        );
        admit(
            &tables,
            &endpoint,
            Direction::Ingress,
            &mut reply,
            2,
            now,
            16,
        )
        .unwrap();
        send(&tables, &flow(number, tcp::ACK), 0, now).unwrap();
    };
    let most = u16::try_from(TRIES).unwrap();
    let taken: Vec<_> = (0..most)
        .map(|number| {
            let port = begin(number, 0).unwrap().unwrap().port;
            establish(number, 0);
            port
        })
        .collect();
    assert_eq!(begin(100, 1), Err(Reason::NO_MASQUERADE_PORT));
    for closed in [20, 3] {
        send(&tables, &flow(closed, tcp::RST), 0, 2).unwrap();
    }
    // Only the second half of the tries accepts the port of a closed connection.
    assert_eq!(begin(101, 3).unwrap().unwrap().port, taken[20]);
    assert_eq!(
        begin(102, SECOND),
        Err(Reason::NO_MASQUERADE_PORT),
        "a reply may still come"
    );
    assert_eq!(
        begin(102, 3 * SECOND).unwrap().unwrap().port,
        taken[20],
        "half-open"
    );
    establish(102, 3 * SECOND);
    assert_eq!(
        begin(103, 4 * SECOND),
        Err(Reason::NO_MASQUERADE_PORT),
        "closed, but in the first half"
    );
    assert_eq!(begin(103, 11 * SECOND).unwrap().unwrap().port, taken[3]);
    // The former owner gets another port.
    let again = begin(3, 12 * SECOND);
    assert!(again.is_err() || again.unwrap().unwrap().port != taken[3]);
}

/// A client sends 100 packets a second, each from another port.
#[test]
fn single_packets_do_not_use_up_all_ports() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let tables = Tables::default();
        for number in 0..5_000u32 {
            let [a, b, ..] = number.to_le_bytes();
            let flow = packet(
                (v4([9, 9, 9, b]), u16::from(a)),
                (SERVER, 80),
                protocol,
                tcp::SYN,
            );
            let choice = number
                .wrapping_mul(0x85eb_ca6b)
                .rotate_left(13)
                .wrapping_mul(0xc2b2_ae35);
            let now = u64::from(number) * SECOND / 100;
            assert!(
                send(&tables, &flow, choice, now).unwrap().is_some(),
                "{number} {protocol}"
            );
        }
    }
}

/// Thousands of connections a second to one destination, each closed before the next begins.
#[test]
fn short_connections_never_run_out_of_ports() {
    let tables = Tables::default();
    for number in 0..3_000u32 {
        let [a, b, ..] = number.to_le_bytes();
        let flow = |flags| {
            packet(
                (pod(10 + b), u16::from(a)),
                (SERVER, 80),
                protocol::TCP,
                flags,
            )
        };
        let now = u64::from(number) * SECOND / 3_000;
        let choice = number
            .wrapping_mul(0x85eb_ca6b)
            .rotate_left(13)
            .wrapping_mul(0xc2b2_ae35);
        let name = send(&tables, &flow(tcp::SYN), choice, now).unwrap();
        assert_eq!(send(&tables, &flow(tcp::RST), choice, now).unwrap(), name);
    }
}

#[test]
fn most_ports_can_be_in_use() {
    let tables = Tables::default();
    let mut taken = std::collections::BTreeSet::new();
    for number in 0..800u32 {
        let [a, b, ..] = number.to_le_bytes();
        let flow = packet((pod(10 + b), u16::from(a)), (SERVER, 53), protocol::UDP, 0);
        let choice = number
            .wrapping_mul(0x85eb_ca6b)
            .rotate_left(13)
            .wrapping_mul(0xc2b2_ae35);
        let port = u16::from_be_bytes(send(&tables, &flow, choice, 0).unwrap().unwrap().port);
        assert!(
            taken.insert(port) && (PORTS[0]..=PORTS[1]).contains(&port),
            "{port}"
        );
    }
}

#[test]
fn icmp_errors_are_mapped_like_the_quoted_connection() {
    let tables = Tables::default();
    let request = packet((pod(10), 5_000), (SERVER, 53), protocol::UDP, 0);
    let entry = send(&tables, &request, 7, 0).unwrap().unwrap();
    // A router reports that the server is unreachable.
    let mut error = packet(
        (SERVER, 53),
        (NODE, u16::from_be_bytes(entry.port)),
        protocol::UDP,
        0,
    );
    (error.source, error.policy_protocol, error.policy_port) =
        (v4([9, 9, 9, 9]), protocol::ICMP, [0, 3]);
    error.icmp_kind = IcmpKind::ERROR;
    assert_eq!(
        reverse_mapping(&tables, &error, 0).map(|entry| entry.address),
        Some(pod(10))
    );
    // The pod reports that its port is closed.
    let mut error = request;
    (error.policy_protocol, error.policy_port) = (protocol::ICMP, [0, 3]);
    error.icmp_kind = IcmpKind::ERROR;
    assert_eq!(outgoing(&tables, &error, 10, 0, 1), Ok(Some(entry)));
    error.source_port = [1, 1];
    assert_eq!(
        outgoing(&tables, &error, 10, 0, 1),
        Ok(None),
        "no connection"
    );
}

proptest! {
    /// For any sequence of packets and evictions: no two running connections share an address and port of the
    /// node, and each reply reaches the right pod.
    #[test]
    fn connections_never_share_a_port(
        packets in proptest::collection::vec((10u8..13, 1u16..4, 80u16..82, any::<u8>(), any::<bool>()), 1..80),
    ) {
        let tables = Tables::default();
        let mut names = BTreeMap::new();
        for (number, port, far, choice, evicts) in packets {
            let flow = packet((pod(number), port), (SERVER, far), protocol::UDP, 0);
            let owner = (flow.source, flow.source_port);
            let victim = tables.masquerades.borrow().keys().next().copied().filter(|_| evicts);
            if let Some(victim) = victim {
                tables.masquerades.borrow_mut().remove(&victim);
                // The former owner gets another port.
                names.clear();
            }
            // Without a free port, the packet is dropped.
            let Ok(Some(entry)) = send(&tables, &flow, u32::from(choice) << 16, 0) else { continue };
            prop_assert_eq!(*names.entry((entry.port, far)).or_insert(owner), owner);
            let found = reply(&tables, &entry, &flow).unwrap();
            prop_assert_eq!((found.address, found.port), owner);
        }
    }
}
