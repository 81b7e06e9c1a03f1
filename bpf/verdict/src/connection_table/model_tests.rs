//! Checks concurrent lookups, insertions and updates, on a processor that reorders memory accesses.

use std::format;
use std::string::String;
use std::sync::Arc;

use super::*;
use crate::conntrack::new_entry;
use crate::memory_order::model::{self, Word};
use crate::packet::protocol::TCP;

const NOW: u64 = 1_000_000_000;

/// A hash bucket in which all connections compete for the first slot. A key is reduced to its
/// source port, because each further word multiplies the number of executions.
struct OneSlot {
    state: Word,
    source_port: Word,
    peer: Word,
}

impl Barrier for OneSlot {
    #[track_caller]
    fn barrier(&self) {
        model::barrier();
    }
}

impl Group for OneSlot {
    fn state(&self, slot: usize) -> u64 {
        if slot == 0 { self.state.load() } else { 0 }
    }

    fn set_state(&self, _: usize, state: u64) {
        self.state.store(state);
    }

    fn compare_exchange(&self, _: usize, old: u64, new: u64) -> bool {
        self.state.compare_exchange(old, new)
    }

    fn has_key(&self, _: usize, key: &ConnectionKey) -> bool {
        self.source_port.load() == source_port(key)
    }

    fn write_key(&self, _: usize, key: &ConnectionKey, peer: u32) {
        self.source_port.store(source_port(key));
        self.peer.store(peer.into());
    }

    fn slot_to_reuse(&self, _: u64) -> usize {
        0
    }
}

/// Connection number `n` has the source port, the fingerprint and the peer `n`.
impl OneSlot {
    fn with_connection(number: u16) -> Arc<Self> {
        let entry = new_entry(TCP, number.into(), 0, NOW);
        Arc::new(Self {
            state: Word::new(pack_state(number.into(), &entry)),
            source_port: Word::new(number.into()),
            peer: Word::new(number.into()),
        })
    }

    fn insert(&self, number: u16) -> bool {
        let entry = new_entry(TCP, number.into(), 0, NOW);
        insert(self, None, &key(number), number.into(), &entry, NOW).is_some()
    }

    fn peer_of(&self, number: u16) -> Option<u64> {
        let slot = find(self, &key(number), number.into())?;
        read_fields(self, slot, number.into(), || self.peer.load())
    }
}

fn key(source_port: u16) -> ConnectionKey {
    ConnectionKey {
        source_port: source_port.to_be_bytes(),
        ..ConnectionKey::default()
    }
}

fn source_port(key: &ConnectionKey) -> u64 {
    u16::from_be_bytes(key.source_port).into()
}

/// Evicts connection 1 for connection 2, while another CPU reads the peer of connection `wanted`.
fn reuse_the_slot(wanted: u16) -> Result<(), String> {
    let group = OneSlot::with_connection(1);
    let reader = loom::thread::spawn({
        let group = Arc::clone(&group);
        move || group.peer_of(wanted)
    });
    assert!(group.insert(2));

    match reader.join().unwrap() {
        Some(peer) if peer != u64::from(wanted) => {
            Err(format!("connection {wanted} has the peer {peer}"))
        }
        _ => Ok(()),
    }
}

#[test]
fn a_connection_never_gets_the_peer_of_the_previous_or_the_next_connection() {
    model::check(3, &[|| reuse_the_slot(1), || reuse_the_slot(2)]);
}

#[test]
fn two_insertions_into_one_slot_leave_one_complete_connection() {
    model::check_with_all_barriers(|| {
        let group = OneSlot::with_connection(1);
        let other_writer = loom::thread::spawn({
            let group = Arc::clone(&group);
            move || group.insert(2)
        });
        group.insert(3);
        other_writer.join().unwrap();

        match [group.peer_of(2), group.peer_of(3)] {
            [Some(2), None] | [None, Some(3)] => Ok(()),
            peers => Err(format!("the connections have the peers {peers:?}")),
        }
    });
}

#[test]
fn an_update_of_an_evicted_connection_does_not_change_its_successor() {
    model::check_with_all_barriers(|| {
        let group = OneSlot::with_connection(1);
        let updater = loom::thread::spawn({
            let group = Arc::clone(&group);
            let lifetimes = Lifetimes::of(TCP);
            move || update(&*group, 0, 1, lifetimes, ConnectionEntry::REPLIED, NOW)
        });
        let is_inserted = group.insert(2);
        updater.join().unwrap();

        let new_state = pack_state(2, &new_entry(TCP, 2, 0, NOW));
        if is_inserted && group.state(0) != new_state {
            return Err(format!("the state is {:#x}", group.state(0)));
        }
        Ok(())
    });
}
