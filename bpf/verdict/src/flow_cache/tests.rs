use std::vec;
use std::vec::Vec;

use landbridge_bpf_maps::{Hook, Reason};
use proptest::prelude::*;

use super::*;
use crate::packet::{IcmpKind, Scope, parse};
use crate::service_nat::hairpin_address;

const INTERFACE: u32 = 7;
const HOOK: u8 = Hook::FromPod as u8;

/// Frames that are almost cacheable: most of the bytes that matter are right.
fn frames() -> impl Strategy<Value = Vec<u8>> {
    let mostly = |right: u8| prop_oneof![9 => Just(right), 1 => any::<u8>()];
    let kind = prop_oneof![4 => Just(TYPE_IPV4), 4 => Just(TYPE_IPV6), 1 => any::<[u8; 2]>()];
    let protocol =
        prop_oneof![4 => Just(protocol::TCP), 4 => Just(protocol::UDP), 1 => any::<u8>()];
    let flags = prop_oneof![4 => Just(tcp::ACK), 1 => any::<u8>()];
    let ttl = prop_oneof![4 => 2u8.., 1 => 0u8..2];
    let noise = proptest::collection::vec(any::<u8>(), 0..120);
    let fields = (
        kind,
        mostly(0x45),
        mostly(0),
        mostly(0x40),
        protocol,
        flags,
        ttl,
        mostly(0x50),
    );
    // Whether source and destination are IPv4-mapped addresses.
    let mapped = prop_oneof![4 => Just([false; 2]), 1 => any::<[bool; 2]>()];
    (fields, mapped, noise).prop_map(|(fields, mapped, noise)| {
        let (kind, version, offset, pieces, protocol, flags, ttl, data) = fields;
        let mut frame = vec![0; 12];
        frame.extend(kind);
        frame.extend(noise);
        let is_ipv4 = kind == TYPE_IPV4;
        let transport = ETHERNET_LEN + if is_ipv4 { IPV4_LEN } else { IPV6_LEN };
        let ipv4 = [
            (0, version),
            (6, pieces),
            (7, offset),
            (8, ttl),
            (9, protocol),
        ];
        let ipv6 = [(0, version & 0xf | 0x60), (6, protocol), (7, ttl)];
        let header = if is_ipv4 { &ipv4[..] } else { &ipv6[..] };
        let header = header
            .iter()
            .map(|(place, byte)| (ETHERNET_LEN + place, *byte));
        for (place, byte) in header.chain([(transport + 12, data), (transport + 13, flags)]) {
            if let Some(at) = frame.get_mut(place) {
                *at = byte;
            }
        }
        let addresses = [ETHERNET_LEN + 8, ETHERNET_LEN + 24];
        for (begin, _) in addresses
            .into_iter()
            .zip(mapped)
            .filter(|(_, is_mapped)| *is_mapped && !is_ipv4)
        {
            if let Some(prefix) = frame.get_mut(begin..begin + 12) {
                prefix.copy_from_slice(&Address::from_ipv4([0; 4]).0[..12]);
            }
        }
        frame
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    /// The fast path accepts the same packets as the parser does, and reads the same key.
    #[test]
    fn the_fast_path_reads_the_same_key_as_the_parser(frame in frames()) {
        let mut key = FlowKey { interface: INTERFACE, hook: HOOK, ..FlowKey::default() };
        let mut flow = Flow::default();
        let headers = read_flow_key(&frame[..], &mut key);
        let scope = parse(&frame[..], &mut flow);
        let plain_tcp = flow.policy_protocol != protocol::TCP
            || flow.tcp_flags & (tcp::FIN | tcp::SYN | tcp::RST | tcp::ACK) == tcp::ACK;
        let has_options = matches!(flow.version, 4) && flow.transport != 34 || flow.version == 6 && flow.transport != 54;
        let is_cacheable = scope == Ok(Scope::Network)
            && matches!(flow.policy_protocol, protocol::TCP | protocol::UDP)
            && flow.fragment == Fragment::WHOLE
            && plain_tcp
            && !has_options
            && flow.ttl > 1;
        if key.version == 6 && (key.source.is_ipv4() || key.destination.is_ipv4()) {
            // The slow path always drops these, so the cache never has this key.
            prop_assert_eq!(scope, Err(Reason::INVALID_PACKET));
            return Ok(());
        }
        prop_assert_eq!(headers.is_some(), is_cacheable);
        if let Some(headers) = headers {
            prop_assert_eq!(key, flow_key(&flow, INTERFACE, HOOK));
            prop_assert_eq!(headers.version, flow.version);
            let transport = if key.protocol == protocol::UDP {
                8
            } else {
                u16::from(frame[usize::from(flow.transport) + 12] >> 4) * 4
            };
            prop_assert_eq!(headers.len, flow.transport + transport);
        }
    }
}

#[test]
fn an_entry_is_valid_until_it_expires_or_the_maps_change() {
    let key = FlowKey {
        interface: 7,
        version: 4,
        ..FlowKey::default()
    };
    let known = CachedFlow {
        key,
        expires_at: 100,
        generation: 4,
        ..CachedFlow::default()
    };
    for (generation, now, expected) in [
        (4, 99, true),
        (4, 100, false),
        (5, 99, false),
        (6, 99, false),
    ] {
        assert_eq!(
            is_valid(&known, &key, generation, now),
            expected,
            "{generation} {now}"
        );
    }
}

#[test]
fn an_entry_is_valid_for_its_own_flow_only() {
    let key = |change: fn(&mut FlowKey)| {
        let mut key = FlowKey {
            interface: 7,
            version: 4,
            ..FlowKey::default()
        };
        change(&mut key);
        key
    };
    let known = CachedFlow {
        key: key(|_| ()),
        expires_at: 1,
        ..CachedFlow::default()
    };
    assert!(is_valid(&known, &known.key, 0, 0));
    let changes: [fn(&mut FlowKey); 8] = [
        |key| key.source.0[0] = 1,
        |key| key.destination.0[15] = 1,
        |key| key.source_port[1] = 1,
        |key| key.destination_port[0] = 1,
        |key| key.interface = 8,
        |key| key.protocol = 1,
        |key| key.hook = 1,
        |key| key.version = 6,
    ];
    for change in changes {
        assert!(!is_valid(&known, &key(change), 0, 0), "{:?}", key(change));
    }
}

#[test]
fn hooks_that_see_the_same_packet_use_different_slots() {
    let place = |hook| {
        slot_index(&FlowKey {
            hook,
            ..FlowKey::default()
        })
    };
    let places: std::collections::BTreeSet<u32> = (1..=4).map(place).collect();
    assert_eq!(places.len(), 4);
}

/// Many connections between few addresses, as on real nodes, collide no more than random ones.
#[test]
fn flows_are_spread_over_all_slots() {
    let mut taken = std::collections::BTreeSet::new();
    let flows = (0..KNOWN_FLOWS_LEN).map(|number| {
        let [a, b, c, _] = number.to_le_bytes();
        FlowKey {
            source: Address::from_ipv4([10, 1, 1, c + (a & 7)]),
            destination: Address::from_ipv4([10, 2, 1, b & 3]),
            source_port: [0x9c | b >> 6, a],
            destination_port: [b >> 2 & 0xf, 80],
            ..FlowKey::default()
        }
    });
    taken.extend(flows.map(|key| slot_index(&key)));
    assert!(taken.iter().all(|place| *place < KNOWN_FLOWS_LEN));
    // Random flows would take 1 - 1/e of the slots.
    assert!(
        taken.len() > KNOWN_FLOWS_LEN as usize * 6 / 10,
        "{}",
        taken.len()
    );
}

#[test]
fn flows_are_cached_if_more_packets_are_expected() {
    let segment = Flow {
        protocol: protocol::TCP,
        policy_protocol: protocol::TCP,
        tcp_flags: tcp::ACK,
        ..Flow::default()
    };
    let begin = Flow {
        tcp_flags: tcp::SYN,
        ..segment
    };
    let grant = Flow {
        tcp_flags: tcp::SYN | tcp::ACK,
        ..segment
    };
    let question = Flow {
        protocol: protocol::UDP,
        policy_protocol: protocol::UDP,
        tcp_flags: 0,
        ..segment
    };
    let refusal = Flow {
        tcp_flags: tcp::RST | tcp::ACK,
        ..segment
    };
    let icmp = Flow {
        protocol: protocol::ICMP,
        policy_protocol: protocol::ICMP,
        ..Flow::default()
    };
    let error = Flow {
        icmp_kind: IcmpKind::ERROR,
        policy_protocol: protocol::ICMP,
        tcp_flags: 0,
        ..segment
    };
    let piece = Flow {
        fragment: Fragment::FIRST,
        ..segment
    };
    let to_itself = Flow {
        destination: hairpin_address(&Address([0; 16])),
        ..segment
    };
    let (settled, even) = (ConntrackStatus::default(), 2);
    for (name, flow, status, generation, expected) in [
        (
            "a segment of a running connection",
            segment,
            settled,
            even,
            true,
        ),
        (
            "a reply of a running connection",
            segment,
            ConntrackStatus::REPLY,
            even,
            true,
        ),
        (
            "a SYN",
            begin,
            ConntrackStatus::NEW.union(ConntrackStatus::UPDATED),
            even,
            false,
        ),
        (
            "a SYN-ACK",
            grant,
            ConntrackStatus::REPLY.union(ConntrackStatus::UPDATED),
            even,
            true,
        ),
        (
            "the first datagram",
            question,
            ConntrackStatus::NEW.union(ConntrackStatus::UPDATED),
            even,
            false,
        ),
        (
            "its reply",
            question,
            ConntrackStatus::REPLY.union(ConntrackStatus::UPDATED),
            even,
            false,
        ),
        (
            "the first segment after a pause",
            segment,
            ConntrackStatus::UPDATED,
            even,
            true,
        ),
        (
            "during a change of the maps",
            segment,
            settled,
            even + 1,
            false,
        ),
        ("a RST", refusal, settled, even, false),
        ("an ICMP echo", icmp, settled, even, false),
        ("an ICMP error", error, settled, even, false),
        ("a fragment", piece, settled, even, false),
        ("to the hairpin address", to_itself, settled, even, false),
    ] {
        assert_eq!(is_cacheable(&flow, status, generation), expected, "{name}");
    }
}
