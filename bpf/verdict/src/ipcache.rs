//! Layout of the `IPCACHE` map: finds the identity and node of an address without a helper call, mostly with
//! one memory access.
//!
//! ```text
//!  address ─ index_of ─► line of 4 slots (2 for IPv6) ─► identity and node
//!                          └─ not found, and `overflow` is not 0 ─► IPCACHE_REST, a hash map of the kernel
//! ```
//!
//! A *line* is a hash bucket with the size of a CPU cache line. Each of its slots holds one address.
//!
//! One process writes while programs read, without locks. Both access words of 8 bytes. A lookup reads
//! several words, and anything may be written between two of them, so each slot is protected by a
//! sequence counter. See [`memory_order`](crate::memory_order) for the barriers.
//!
//! Invariants:
//! - A lookup returns what was true at some moment between its start and its end. That includes "not found".
//! - An address stays in its slot until it is removed.
//! - A process that dies in the middle of a change leaves no half-written entry that a lookup would accept.

use core::hint::black_box;

use landbridge_bpf_maps::{Address, IpcacheEntry, IpcacheLine, NodeNumber};

use crate::hash::MULTIPLIERS;
use crate::memory_order::Barrier;

/// The number of 8-byte words in an ipcache bucket, which is one CPU cache line.
const LINE: usize = 8;
/// The number of 8-byte words that an IPv4 address occupies in an ipcache bucket. The first word
/// holds the last four address bytes, a sequence counter and the overflow count. The second word
/// holds the identity and the node. IPv6 uses two more words for the rest of the address.
const IPV4_SLOT: usize = 2;
const IPV6_SLOT: usize = 4;
const ENTRY: usize = 1;
const FIRST_BYTES: usize = 2;

const ADDRESS_SUFFIX: u64 = 0xffff_ffff;
const ONE_SEQUENCE: u64 = 1 << 32;
/// The lowest bit of a slot's sequence counter, which is set while the slot holds an address.
const OCCUPIED: u64 = ONE_SEQUENCE;
const SEQUENCE: u64 = 0xffff << 32;
const ONE_OVERFLOW: u64 = 1 << 48;
const OVERFLOW: u64 = 0xffff << 48;

/// The result of looking up an address in one ipcache bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Found(IpcacheEntry),
    NotFound,
    /// The address is not in the bucket, but may be in the `IPCACHE_REST` overflow map.
    Overflow,
}

/// Returns the index of the ipcache bucket for an address. `len` is the number of buckets and must
/// be even. IPv4 uses the first half of the map, and IPv6 the second half.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "it is below `len`")]
pub fn index_of(address: &Address, len: u32) -> u32 {
    // Addresses mostly differ in the last bytes of each 64-bit half, so multiply to spread these
    // differences to the higher bits.
    let [a, b, c, d] = address.words();
    let mixed = joined(b.to_be(), a.to_be()).wrapping_mul(MULTIPLIERS[0])
        ^ joined(d.to_be(), c.to_be()).wrapping_mul(MULTIPLIERS[1]);
    let hash = (mixed ^ mixed >> 32).wrapping_mul(MULTIPLIERS[0]) >> 32;
    let half = u64::from(len / 2);
    (((hash * half) >> 32) + (half & if_ipv6(address))) as u32
}

/// Gives a lookup access to one ipcache bucket.
pub trait Line: Barrier {
    /// Reads one of the bucket's eight words.
    fn word(&self, index: usize) -> u64;
}

/// Looks up an address in its ipcache bucket, while user space may be writing the bucket.
#[inline(always)]
pub fn find(address: &Address, line: &impl Line) -> Lookup {
    let entry = if address.is_ipv4() {
        read_slot(line, ipv4_candidate(line, address), address, false)
    } else {
        // The state word has only the end of an IPv6 address, so it cannot select one of the slots.
        read_slot(line, 0, address, true).or_else(|| read_slot(line, IPV6_SLOT, address, true))
    };

    // If the address is not in this bucket, the count in the bucket's first word tells whether the
    // overflow map has to be searched too.
    match entry {
        Some(entry) => Lookup::Found(entry),
        None if line.word(0) & OVERFLOW == 0 => Lookup::NotFound,
        None => Lookup::Overflow,
    }
}

/// Returns the word offset of the slot that holds an IPv4 address. If the address is not in the
/// bucket, or is being moved within it, the result is the offset of an arbitrary slot.
///
/// The slots are compared without a branch, because the branch would be unpredictable, and a
/// misprediction costs more than the comparison.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "it is a mask")]
fn ipv4_candidate(line: &impl Line, address: &Address) -> usize {
    // The first slot needs no comparison, because its offset is 0.
    let mut candidate = 0;
    let mut slot = IPV4_SLOT;
    while slot < LINE {
        let differing_bits = state_difference(line.word(slot), address);
        candidate |= slot & all_if_zero(differing_bits) as usize;
        slot += IPV4_SLOT;
    }

    // The verifier of Linux 6.1 needs the mask, which the compiler would move or remove.
    black_box(candidate) & (LINE - IPV4_SLOT)
}

/// Returns the entry in the slot at the word offset `slot`, if the slot holds `address` during the
/// whole read.
///
/// Each slot starts with a state word, which holds the last four bytes of an address and a sequence
/// counter that is odd while the slot is occupied.
#[inline(always)]
fn read_slot(
    line: &impl Line,
    slot: usize,
    address: &Address,
    is_ipv6: bool,
) -> Option<IpcacheEntry> {
    let state = line.word(slot);
    let mut differing_bits = state_difference(state, address);

    // Without this barrier, the other words could still be those of the slot's previous address.
    line.barrier();
    let entry = line.word(slot + ENTRY);
    if is_ipv6 {
        let [prefix_start, prefix_end] = first_bytes(address);
        differing_bits |= line.word(slot + FIRST_BYTES) ^ prefix_start;
        differing_bits |= line.word(slot + FIRST_BYTES + 1) ^ prefix_end;
    }

    // Read the sequence counter again, and reject the entry if a writer has changed it meanwhile.
    line.barrier();
    differing_bits |= (line.word(slot) ^ state) & SEQUENCE;

    (differing_bits == 0).then(|| entry_of(entry))
}

/// Returns 0 if a state word belongs to an occupied slot whose address ends like `address`, and a
/// number below 2^33 otherwise.
#[inline(always)]
const fn state_difference(state: u64, address: &Address) -> u64 {
    (state ^ taken_by(address)) & (ADDRESS_SUFFIX | OCCUPIED)
}

/// Returns a mask with all bits set for an IPv6 address, and 0 for an IPv4 address.
#[inline(always)]
fn if_ipv6(address: &Address) -> u64 {
    let [a, b, c] = Address::IPV4_PREFIX;
    let [first, second] = first_bytes(address);
    !all_if_zero(folded((first ^ joined(a, b)) | (second ^ joined(c, 0))))
}

/// Returns a mask with all bits set if `number` is 0, and 0 otherwise. `number` must be below 2^63.
#[inline(always)]
fn all_if_zero(number: u64) -> u64 {
    // Only 0 becomes negative when decremented, and the shift spreads the sign bit. `black_box`
    // keeps the compiler from turning this into a branch.
    let one_less = black_box(number.wrapping_sub(1));
    (one_less.cast_signed() >> 63).cast_unsigned()
}

/// Combines both halves of `word` into a 32-bit number that is 0 only if `word` is 0. The result is
/// small enough for the branchless zero test in `all_if_zero`.
#[inline(always)]
const fn folded(word: u64) -> u64 {
    (word | word >> 32) & u32::MAX as u64
}

/// Gives the single writer of the ipcache access to one bucket and to the `IPCACHE_REST` overflow
/// map.
pub trait Storage {
    type Error;
    fn line(&self) -> IpcacheLine;
    /// Writes one of the bucket's eight words. The write is ordered after all earlier writes.
    fn write(&mut self, word: usize, value: u64);
    /// Whether the `IPCACHE_REST` overflow map contains the address.
    ///
    /// # Errors
    /// Fails if the hash map cannot be read.
    fn is_in_rest(&self, address: &Address) -> Result<bool, Self::Error>;
    /// Inserts or replaces an address in the `IPCACHE_REST` overflow map.
    ///
    /// # Errors
    /// Fails if the hash map cannot be written.
    fn put_into_rest(&mut self, address: &Address, entry: IpcacheEntry) -> Result<(), Self::Error>;
    /// Removes an address from the `IPCACHE_REST` overflow map, and returns whether the address was
    /// present.
    ///
    /// # Errors
    /// Fails if the entry cannot be deleted from the hash map.
    fn remove_from_rest(&mut self, address: &Address) -> Result<bool, Self::Error>;
}

/// Replaces the ipcache entry of an address. Returns false if the address is not in the ipcache.
///
/// # Errors
/// Fails if an operation on the hash map fails. Nothing has changed in that case.
pub fn replace<S: Storage>(
    storage: &mut S,
    address: &Address,
    entry: IpcacheEntry,
) -> Result<bool, S::Error> {
    let words = storage.line().words();
    if let Some(slot) = slots(address).find(|slot| is_at(&words, *slot, address)) {
        storage.write(slot + ENTRY, word_of(entry));
        return Ok(true);
    }

    let is_in_rest = words[0] & OVERFLOW != 0 && storage.is_in_rest(address)?;
    if is_in_rest {
        storage.put_into_rest(address, entry)?;
    }
    Ok(is_in_rest)
}

/// Adds a new address to its ipcache bucket, or to the overflow map if the bucket is full.
///
/// # Errors
/// Fails if an operation on the `IPCACHE_REST` hash map fails.
pub fn add<S: Storage>(
    storage: &mut S,
    address: &Address,
    entry: IpcacheEntry,
) -> Result<(), S::Error> {
    let words = storage.line().words();
    if let Some(slot) = slots(address).find(|slot| words[*slot] & OCCUPIED == 0) {
        if !address.is_ipv4() {
            let [a, b] = first_bytes(address);
            storage.write(slot + FIRST_BYTES, a);
            storage.write(slot + FIRST_BYTES + 1, b);
        }
        storage.write(slot + ENTRY, word_of(entry));
        storage.write(
            slot,
            changed(words[slot]) & !ADDRESS_SUFFIX | taken_by(address) & ADDRESS_SUFFIX,
        );
        return Ok(());
    }

    // Increment the bucket's overflow count before writing to the overflow map, so that lookups never
    // miss the entry. Removal uses the opposite order.
    if words[0] & OVERFLOW != OVERFLOW {
        storage.write(0, words[0] + ONE_OVERFLOW);
    }
    storage
        .put_into_rest(address, entry)
        .inspect_err(|_| storage.write(0, words[0]))
}

/// Removes an address from the ipcache, and returns whether the address was present.
///
/// # Errors
/// Fails if an operation on the `IPCACHE_REST` hash map fails.
pub fn remove<S: Storage>(storage: &mut S, address: &Address) -> Result<bool, S::Error> {
    let words = storage.line().words();
    if let Some(slot) = slots(address).find(|slot| is_at(&words, *slot, address)) {
        storage.write(slot, changed(words[slot]));
        return Ok(true);
    }

    let was_in_rest = words[0] & OVERFLOW != 0 && storage.remove_from_rest(address)?;
    if was_in_rest && words[0] & OVERFLOW != OVERFLOW {
        storage.write(0, words[0] - ONE_OVERFLOW);
    }
    Ok(was_in_rest)
}

/// Lists the addresses and entries in one ipcache bucket. `index` is the bucket's index among `len`
/// buckets, which determines its IP version.
pub fn entries(
    line: &IpcacheLine,
    index: u32,
    len: u32,
) -> impl Iterator<Item = (Address, IpcacheEntry)> + use<> {
    let words = line.words();
    let is_ipv4 = index < len / 2;
    let occupied_slots = (0..LINE)
        .step_by(if is_ipv4 { IPV4_SLOT } else { IPV6_SLOT })
        .filter(move |slot| words[*slot] & OCCUPIED != 0);
    occupied_slots.map(move |slot| {
        let [a, b, c] = if is_ipv4 {
            Address::IPV4_PREFIX
        } else {
            let [a, b] = halves(words[slot + FIRST_BYTES]);
            let [c, _] = halves(words[slot + FIRST_BYTES + 1]);
            [a, b, c]
        };
        let [last, _] = halves(words[slot]);
        (
            Address::from_words([a, b, c, last]),
            entry_of(words[slot + ENTRY]),
        )
    })
}

/// Returns the word offsets within an ipcache bucket at which an address may be stored.
fn slots(address: &Address) -> impl Iterator<Item = usize> {
    (0..LINE).step_by(if address.is_ipv4() {
        IPV4_SLOT
    } else {
        IPV6_SLOT
    })
}

fn is_at(words: &[u64; LINE], slot: usize, address: &Address) -> bool {
    state_difference(words[slot], address) == 0
        && (address.is_ipv4() || words[slot + FIRST_BYTES..][..2] == first_bytes(address))
}

/// Increments the sequence counter of an ipcache slot, which toggles the slot between free (even)
/// and occupied (odd).
const fn changed(state: u64) -> u64 {
    state & !SEQUENCE | ((state & SEQUENCE) + ONE_SEQUENCE) & SEQUENCE
}

/// Returns the first word of an ipcache slot that holds `address`. It consists of the last four
/// address bytes and a sequence counter of 1, because an odd counter marks a slot as occupied.
#[inline(always)]
const fn taken_by(address: &Address) -> u64 {
    let [.., last] = address.words();
    joined(last, 1)
}

#[inline(always)]
const fn first_bytes(address: &Address) -> [u64; 2] {
    let [a, b, c, _] = address.words();
    [joined(a, b), joined(c, 0)]
}

const fn word_of(entry: IpcacheEntry) -> u64 {
    joined(entry.identity, entry.node.0)
}

#[inline(always)]
const fn entry_of(word: u64) -> IpcacheEntry {
    let [identity, node] = halves(word);
    IpcacheEntry {
        identity,
        node: NodeNumber(node),
    }
}

/// Joins two 32-bit words into a 64-bit word. BPF is little-endian, so `first` comes first in memory.
#[inline(always)]
const fn joined(first: u32, second: u32) -> u64 {
    first as u64 | (second as u64) << 32
}

#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "it is taken apart")]
const fn halves(word: u64) -> [u32; 2] {
    [word as u32, (word >> 32) as u32]
}

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
