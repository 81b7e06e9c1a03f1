//! Compares the table with an ordinary map, and runs it under several threads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::thread;
use std::vec::Vec;

use landbridge_bpf_maps::Connection;
use proptest::prelude::*;

use super::*;
use crate::conntrack::{Lifetimes, is_alive, new_entry};
use crate::packet::protocol;
use crate::tables::v4;

const SECOND: u64 = 1_000_000_000;
const SECRETS: [u64; SECRET_WORDS] = [
    0x1b87_3593_cc9e_2d51,
    0x85eb_ca6b_c2b2_ae35,
    0x27d4_eb2f_1656_67b1,
];

fn hash(address: &Address, port: u32) -> u64 {
    side_hash(address, port, |word| SECRETS[word])
}

/// The maps `CONNECTION_STATES` and `CONNECTIONS`.
struct Table {
    groups: u32,
    states: Vec<AtomicU64>,
    slots: Vec<[AtomicU64; 8]>,
}

struct Slots<'a>(&'a Table, usize);

impl Table {
    fn new(groups: u32) -> Self {
        let len = groups as usize * CONNECTIONS_PER_GROUP;
        Self {
            groups,
            states: std::iter::repeat_with(AtomicU64::default)
                .take(len)
                .collect(),
            slots: std::iter::repeat_with(Default::default).take(len).collect(),
        }
    }

    fn of(&self, key: &ConnectionKey) -> (Slots<'_>, u32) {
        // Fewer groups than `locate` allows, so that they fill up quickly.
        let Location { group, fingerprint } = locate(key, self.groups.max(ADJACENT_GROUPS), hash);
        let group = group % self.groups;
        (
            Slots(self, group as usize * CONNECTIONS_PER_GROUP),
            fingerprint,
        )
    }

    fn insert(&self, key: &ConnectionKey, entry: &ConnectionEntry, now: u64) -> bool {
        let (group, fingerprint) = self.of(key);
        insert(
            &group,
            find_fingerprint(&group, fingerprint),
            key,
            fingerprint,
            entry,
            now,
        )
        .is_some()
    }

    fn update(&self, key: &ConnectionKey, flags: u32, now: u64) -> Option<UpdatedEntry> {
        let (group, fingerprint) = self.of(key);
        update(
            &group,
            find(&group, key, fingerprint)?,
            fingerprint,
            Lifetimes::of(key.protocol),
            flags,
            now,
        )
    }

    fn get(&self, key: &ConnectionKey, now: u64) -> Option<ConnectionEntry> {
        let (group, fingerprint) = self.of(key);
        read_slot(&group, find(&group, key, fingerprint)?, fingerprint)
            .filter(|entry| is_alive(entry, now))
    }
}

impl Barrier for Slots<'_> {
    fn barrier(&self) {
        fence(Ordering::AcqRel);
    }
}

impl Group for Slots<'_> {
    fn state(&self, slot: usize) -> u64 {
        self.0.states[self.1 + slot].load(Ordering::Acquire)
    }
    fn set_state(&self, slot: usize, state: u64) {
        self.0.states[self.1 + slot].store(state, Ordering::Release);
    }
    fn compare_exchange(&self, slot: usize, old: u64, new: u64) -> bool {
        let place = &self.0.states[self.1 + slot];
        place
            .compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }
    fn has_key(&self, slot: usize, key: &ConnectionKey) -> bool {
        let words = &self.0.slots[self.1 + slot];
        let mut words = words.iter().zip(key.words());
        words.all(|(word, of_key)| word.load(Ordering::Acquire) == of_key)
    }
    fn write_key(&self, slot: usize, key: &ConnectionKey, peer: u32) {
        let connection = Connection {
            key: *key,
            peer,
            ..Connection::default()
        };
        for (word, value) in self.0.slots[self.1 + slot].iter().zip(connection.words()) {
            word.store(value, Ordering::Release);
        }
    }
}

/// One of many connections between few hosts.
fn key(number: u32) -> ConnectionKey {
    let [a, b, c, d] = number.to_be_bytes();
    ConnectionKey {
        source: v4([10, 1, 1, a]),
        destination: v4([10, 2, 1, b]),
        source_port: [c, d],
        destination_port: [0, 80],
        protocol: protocol::TCP,
        direction: 1,
        endpoint_tag: 7,
    }
}

#[test]
fn a_full_group_evicts_closed_connections_first_and_then_unanswered_ones() {
    let table = Table::new(1);
    let closed = ConnectionEntry::CLOSED_BY_SOURCE | ConnectionEntry::CLOSED_BY_DESTINATION;
    let flags = |number: u32| match number {
        0..4 => ConnectionEntry::REPLIED,
        4..8 => 0,
        _ => ConnectionEntry::REPLIED | closed,
    };
    let add = |number: u32, now: u64| {
        assert!(
            table.insert(
                &key(number),
                &new_entry(protocol::TCP, 1, flags(number), now),
                now
            ),
            "{number}"
        );
    };
    (0..16).for_each(|number| add(number, 0));
    let known = |now: u64| -> Vec<u32> {
        (0..40)
            .filter(|number| table.get(&key(*number), now).is_some())
            .collect()
    };
    assert_eq!(known(0), (0..16).collect::<Vec<_>>());
    // These continue, so the others are evicted.
    for number in 16..28 {
        let entry = new_entry(protocol::TCP, 1, ConnectionEntry::REPLIED, SECOND);
        assert!(table.insert(&key(number), &entry, SECOND));
        let expected = if number < 24 { 0..8 } else { 0..4 };
        assert!(
            expected
                .clone()
                .all(|old| table.get(&key(old), SECOND).is_some()),
            "{number}: {expected:?}"
        );
    }
    assert_eq!(known(SECOND), (0..4).chain(16..28).collect::<Vec<_>>());
}

#[test]
fn a_half_full_table_evicts_almost_nothing() {
    let table = Table::new(1 << 10);
    let half = (1 << 10) * 16 / 2;
    for number in 0..half {
        assert!(table.insert(&key(number), &new_entry(protocol::TCP, 1, 0, 0), 0));
    }
    let evicted = (0..half)
        .filter(|number| table.get(&key(*number), 0).is_none())
        .count();
    assert!(evicted * 200 < half as usize, "{evicted} of {half}");
}

#[test]
fn the_entries_of_both_pods_of_a_connection_are_in_one_group() {
    let (one, other) = (
        key(1),
        ConnectionKey {
            direction: 2,
            endpoint_tag: 8,
            ..key(1)
        },
    );
    let place = |key: &ConnectionKey| locate(key, 1 << 14, hash);
    assert_eq!(place(&one).group, place(&other).group);
    assert_ne!(place(&one).fingerprint, place(&other).fingerprint);
    let table = Table::new(1 << 14);
    assert!(table.insert(&one, &new_entry(protocol::TCP, 1, 0, 0), 0));
    assert_eq!(table.get(&other, 0), None, "each pod has its own entry");
    assert!(table.insert(&other, &new_entry(protocol::TCP, 2, 0, 0), 0));
    assert!(table.get(&one, 0).is_some());
}

/// Keys that lead to one group by design never share a fingerprint.
#[test]
fn similar_connections_have_different_fingerprints() {
    let one = key(0x0102_8064);
    let turned = |key: ConnectionKey| ConnectionKey {
        source: key.destination,
        destination: key.source,
        source_port: key.destination_port,
        destination_port: key.source_port,
        ..key
    };
    let flipped = |key: ConnectionKey| {
        let flip = |[high, low]: [u8; 2]| [high, low ^ 0x12];
        let (source_port, destination_port) = (flip(key.source_port), flip(key.destination_port));
        ConnectionKey {
            source_port,
            destination_port,
            ..key
        }
    };
    let other_side = |key: ConnectionKey| ConnectionKey {
        direction: 2,
        ..key
    };
    let other_pod = |key: ConnectionKey| ConnectionKey {
        endpoint_tag: 8,
        ..key
    };
    let mut alike = std::vec![one];
    for change in [
        &turned as &dyn Fn(ConnectionKey) -> ConnectionKey,
        &flipped,
        &other_side,
        &other_pod,
    ] {
        let changed: Vec<ConnectionKey> = alike.iter().map(|key| change(*key)).collect();
        alike.extend(changed);
    }
    let places = alike.iter().map(|key| locate(key, 1 << 14, hash));
    let (groups, marks): (BTreeSet<u32>, BTreeSet<u32>) =
        places.map(|place| (place.group, place.fingerprint)).unzip();
    assert_eq!((groups.len(), marks.len()), (1, 16));
}

#[test]
fn consecutive_ports_of_a_client_lead_to_adjacent_groups() {
    let group = |port: u16| {
        let key = ConnectionKey {
            source_port: port.to_be_bytes(),
            ..key(1)
        };
        locate(&key, 1 << 14, hash).group
    };
    // Within blocks of 64 groups; the other port changes their order.
    let near = (32_768..40_960)
        .step_by(2)
        .filter(|port| group(port + 2).abs_diff(group(*port)) < 64)
        .count();
    assert!(near >= 4_096 - 66, "{near}");
}

/// Both sides update a connection at once, while others are created in the same groups.
#[test]
fn concurrent_updates_are_never_lost() {
    const ROUNDS: u32 = 20_000;
    let table = Table::new(2);
    let flags = [
        ConnectionEntry::CLOSED_BY_SOURCE,
        ConnectionEntry::CLOSED_BY_DESTINATION,
    ];
    for round in 0..ROUNDS {
        let now = u64::from(round) * 10_000 * SECOND;
        let connection = key(round);
        assert!(table.insert(
            &connection,
            &new_entry(protocol::TCP, 1, ConnectionEntry::REPLIED, now),
            now
        ));
        if round % 100 != 0 {
            continue;
        }
        thread::scope(|scope| {
            for flag in flags {
                let (table, connection) = (&table, &connection);
                scope.spawn(move || {
                    assert!(
                        table
                            .update(connection, flag | ConnectionEntry::REPLIED, now)
                            .is_some()
                    );
                });
            }
            scope.spawn(|| {
                for other in 1..4 {
                    // Another thread may be writing the slot.
                    let other = key(other << 24 | round);
                    while !table.insert(&other, &new_entry(protocol::TCP, 1, 0, now), now) {}
                }
            });
        });
        let entry = table
            .get(&connection, now)
            .expect("it was inserted just now");
        assert_eq!(
            entry.flags,
            ConnectionEntry::REPLIED | flags[0] | flags[1],
            "{round}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    /// As long as there is room, the table behaves like a map.
    #[test]
    fn the_table_agrees_with_a_map(
        events in proptest::collection::vec((0u32..12, 0u32..3, 0u32..16, 0u64..20, any::<bool>()), 0..80),
    ) {
        let table = Table::new(1);
        let mut model: BTreeMap<ConnectionKey, ConnectionEntry> = BTreeMap::new();
        let mut now = 0;
        for (number, host, flags, seconds, begins) in events {
            now += seconds * SECOND;
            let key = ConnectionKey { source: Address::from_ipv4([10, 1, 1, 1]), ..key(number | host << 16) };
            if begins {
                let entry = new_entry(key.protocol, 0, flags, now);
                // Expired entries are evicted first, so no other one has to be.
                model.retain(|_, entry| is_alive(entry, now));
                if model.len() < CONNECTIONS_PER_GROUP || model.contains_key(&key) {
                    prop_assert!(table.insert(&key, &entry, now));
                    model.insert(key, entry);
                }
            } else {
                let expected = model.get(&key).and_then(|entry| update_entry(entry, Lifetimes::of(key.protocol), flags, now));
                prop_assert_eq!(table.update(&key, flags, now), expected);
                if let Some(UpdatedEntry { entry, is_changed: true, .. }) = expected {
                    model.insert(key, entry);
                }
            }
            for (key, entry) in &model {
                prop_assert_eq!(table.get(key, now), Some(*entry).filter(|entry| is_alive(entry, now)));
            }
        }
    }
}
