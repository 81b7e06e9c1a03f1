//! Checks lookups against a concurrent writer, on a processor that reorders memory accesses.

use core::convert::Infallible;
use std::format;
use std::string::String;
use std::sync::Arc;

use super::tests::line_of;
use super::*;
use crate::memory_order::model::{self, Word};

/// One bucket of the `IPCACHE` map.
struct SharedLine([Word; LINE]);

impl Barrier for SharedLine {
    #[track_caller]
    fn barrier(&self) {
        model::barrier();
    }
}

impl Line for SharedLine {
    fn word(&self, index: usize) -> u64 {
        self.0[index].load()
    }
}

/// The agent's access to the bucket. The scenarios never fill the bucket.
struct Writer {
    shared: Arc<SharedLine>,
    /// The words that the writer has written. It is the only writer, so it need not read them back.
    words: [u64; LINE],
}

impl Writer {
    fn new() -> Self {
        Self {
            shared: Arc::new(SharedLine([0; LINE].map(Word::new))),
            words: [0; LINE],
        }
    }
}

impl Storage for Writer {
    type Error = Infallible;

    fn line(&self) -> IpcacheLine {
        line_of(&self.words)
    }

    fn write(&mut self, word: usize, value: u64) {
        self.words[word] = value;
        self.shared.0[word].store_with_release(value);
    }

    fn is_in_rest(&self, _: &Address) -> Result<bool, Infallible> {
        unreachable!("the bucket has room")
    }

    fn put_into_rest(&mut self, _: &Address, _: IpcacheEntry) -> Result<(), Infallible> {
        unreachable!("the bucket has room")
    }

    fn remove_from_rest(&mut self, _: &Address) -> Result<bool, Infallible> {
        unreachable!("the bucket has room")
    }
}

const fn entry(identity: u32) -> IpcacheEntry {
    IpcacheEntry {
        identity,
        node: NodeNumber(identity),
    }
}

/// Replaces the address `old` with `new` in the same slot, while another CPU looks up `wanted`. The
/// lookup may miss its address, but must not return the identity of the other address.
fn reuse_a_slot(old: Address, new: Address, wanted: Address) -> Result<(), String> {
    let mut writer = Writer::new();
    let line = Arc::clone(&writer.shared);
    let Ok(()) = add(&mut writer, &old, entry(1));

    let reader = loom::thread::spawn(move || find(&wanted, &*line));
    let Ok(_) = remove(&mut writer, &old);
    let Ok(()) = add(&mut writer, &new, entry(2));

    let own_entry = if wanted == old { entry(1) } else { entry(2) };
    match reader.join().unwrap() {
        Lookup::NotFound => Ok(()),
        Lookup::Found(found) if found == own_entry => Ok(()),
        lookup => Err(format!("{wanted:?} has {lookup:?}")),
    }
}

#[test]
fn an_ipv4_address_never_gets_the_identity_of_another_address() {
    const OLD: Address = Address::from_ipv4([10, 0, 0, 1]);
    const NEW: Address = Address::from_ipv4([10, 0, 0, 2]);

    let find_old = || reuse_a_slot(OLD, NEW, OLD);
    let find_new = || reuse_a_slot(OLD, NEW, NEW);
    model::check(2, &[find_old, find_new]);
}

/// The addresses end in the same bytes, so only the words after the state word tell them apart.
#[test]
fn an_ipv6_address_never_gets_the_identity_of_another_address() {
    const OLD: Address = Address::from_words([0xfd, 1, 0, 7]);
    const NEW: Address = Address::from_words([0xfd, 2, 0, 7]);

    let find_old = || reuse_a_slot(OLD, NEW, OLD);
    let find_new = || reuse_a_slot(OLD, NEW, NEW);
    model::check(2, &[find_old, find_new]);
}

#[test]
fn an_address_is_found_while_it_and_its_neighbours_change() {
    model::check_with_all_barriers(|| {
        let neighbour = Address::from_ipv4([10, 0, 0, 1]);
        let address = Address::from_ipv4([10, 0, 0, 2]);

        let mut writer = Writer::new();
        let line = Arc::clone(&writer.shared);
        let Ok(()) = add(&mut writer, &neighbour, entry(1));
        let Ok(()) = add(&mut writer, &address, entry(2));

        let reader = loom::thread::spawn(move || find(&address, &*line));
        let Ok(_) = remove(&mut writer, &neighbour);
        let Ok(_) = replace(&mut writer, &address, entry(3));

        match reader.join().unwrap() {
            Lookup::Found(found) if found == entry(2) || found == entry(3) => Ok(()),
            lookup => Err(format!("{lookup:?}")),
        }
    });
}
