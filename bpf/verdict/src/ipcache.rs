//! Layout of the `IPCACHE` map: finds the identity and node of an address without a helper call, mostly with
//! one memory access.
//!
//! ```text
//!  address ─ index_of ─► line of 4 slots (2 for IPv6) ─► identity and node
//!                          └─ not found, and `overflow` is not 0 ─► IPCACHE_REST, a hash map of the kernel
//! ```
//!
//! One process writes while programs read, without locks. Both access words of 8 bytes, in program order. A
//! lookup reads several words, and anything may be written between two of them.
//!
//! Invariants:
//! - A lookup returns what was true at some moment between its start and its end. That includes "not found".
//! - An address stays in its slot until it is removed.
//! - A process that dies in the middle of a change leaves no half-written entry that a lookup would accept.
//!
//! Processors that reorder reads (ARM) keep the first invariant only approximately.

use core::hint::black_box;

use landbridge_bpf_maps::{Address, IpcacheEntry, IpcacheLine, NodeNumber};

use crate::hash::MULTIPLIERS;

/// The number of 8-byte words in an ipcache bucket, which is one CPU cache line.
const LINE: usize = 8;
/// Words of a slot. The first word has the last bytes of the address, the sequence counter and `overflow`;
/// the second one is the entry. For IPv6 the first bytes of the address follow.
const IPV4_SLOT: usize = 2;
const IPV6_SLOT: usize = 4;
const ENTRY: usize = 1;
const FIRST_BYTES: usize = 2;

const ADDRESS_SUFFIX: u64 = 0xffff_ffff;
const ONE_SEQUENCE: u64 = 1 << 32;
const SEQUENCE: u64 = 0xffff << 32;
const ONE_OVERFLOW: u64 = 1 << 48;
const OVERFLOW: u64 = 0xffff << 48;

/// The result of looking up an address in one ipcache bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Found(IpcacheEntry),
    NotFound,
    /// The entry may be in `IPCACHE_REST`.
    Overflow,
}

/// Returns the index of an address's line in a map of `len` lines, an even number. IPv4 uses the first half
/// of the map, IPv6 the second.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "it is below `len`")]
pub fn index_of(address: &Address, len: u32) -> u32 {
    // Addresses differ in the last bytes of their halves. A product spreads these differences to higher bits.
    let [a, b, c, d] = address.words();
    let mixed = joined(b.to_be(), a.to_be()).wrapping_mul(MULTIPLIERS[0])
        ^ joined(d.to_be(), c.to_be()).wrapping_mul(MULTIPLIERS[1]);
    let hash = (mixed ^ mixed >> 32).wrapping_mul(MULTIPLIERS[0]) >> 32;
    let half = u64::from(len / 2);
    (((hash * half) >> 32) + (half & if_ipv6(address))) as u32
}

/// Looks up an address in its line; `read` reads one word of the line.
///
/// All slots are compared without a branch, because the branch would be unpredictable, and a
/// misprediction costs more than the comparison.
#[inline(always)]
pub fn find(address: &Address, read: impl Fn(usize) -> u64) -> Lookup {
    let expected_state = taken_by(address);
    let [a, b] = first_bytes(address);
    let is_ipv6 = if_ipv6(address);

    let mut entry = 0;
    let mut found_mask = 0;
    let mut slot = 0;
    while slot < LINE {
        let state = read(slot);
        let slot_entry = read(slot + ENTRY);
        let mut differing_bits = (state ^ expected_state) & (ADDRESS_SUFFIX | ONE_SEQUENCE);
        // An IPv6 slot spans two IPv4 slots. The second half holds the first bytes of the address,
        // and must never match by itself.
        differing_bits |= is_ipv6
            & if slot.is_multiple_of(IPV6_SLOT) {
                folded((read(slot + FIRST_BYTES) ^ a) | (read(slot + FIRST_BYTES + 1) ^ b))
            } else {
                1
            };
        // The slot may have been reused between the two reads; then the address is not there any more.
        differing_bits |= (read(slot) ^ state) & SEQUENCE;

        // Each mask has all bits set or none, so only the first matching slot contributes its
        // entry.
        let match_mask = all_if_zero(differing_bits) & !found_mask;
        entry |= slot_entry & match_mask;
        found_mask |= match_mask;
        slot += IPV4_SLOT;
    }

    if found_mask != 0 {
        Lookup::Found(entry_of(entry))
    } else if read(0) & OVERFLOW == 0 {
        Lookup::NotFound
    } else {
        Lookup::Overflow
    }
}

/// All bits set for an IPv6 address, none for an IPv4 address.
#[inline(always)]
fn if_ipv6(address: &Address) -> u64 {
    let [a, b, c] = Address::IPV4_PREFIX;
    let [first, second] = first_bytes(address);
    !all_if_zero(folded((first ^ joined(a, b)) | (second ^ joined(c, 0))))
}

/// All bits set if the number is 0, otherwise none. The highest bit must not be set.
#[inline(always)]
fn all_if_zero(number: u64) -> u64 {
    // Only 0 becomes negative when decremented, and the shift spreads the sign bit. `black_box`
    // keeps the compiler from turning this into a branch.
    let one_less = black_box(number.wrapping_sub(1));
    (one_less.cast_signed() >> 63).cast_unsigned()
}

/// Returns a 32-bit number that is 0 only if `word` is 0.
#[inline(always)]
const fn folded(word: u64) -> u64 {
    (word | word >> 32) & u32::MAX as u64
}

/// Gives the single writer of the ipcache access to one bucket and to the `IPCACHE_REST` overflow
/// map.
pub trait Storage {
    type Error;
    fn line(&self) -> IpcacheLine;
    /// Writes one of the 8 words, after everything that was written before.
    fn write(&mut self, word: usize, value: u64);
    /// Whether `IPCACHE_REST` has the address.
    ///
    /// # Errors
    /// Fails if the hash map cannot be read.
    fn is_in_rest(&self, address: &Address) -> Result<bool, Self::Error>;
    /// Inserts or replaces an entry of `IPCACHE_REST`.
    ///
    /// # Errors
    /// Fails if the hash map cannot be written.
    fn put_into_rest(&mut self, address: &Address, entry: IpcacheEntry) -> Result<(), Self::Error>;
    /// Removes an entry of `IPCACHE_REST`; returns whether there was one.
    ///
    /// # Errors
    /// Fails if the entry cannot be deleted from the hash map.
    fn remove_from_rest(&mut self, address: &Address) -> Result<bool, Self::Error>;
}

/// Replaces the entry of an address; returns false if the address has none.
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

/// Adds an address that has no entry.
///
/// # Errors
/// Fails if an operation on the `IPCACHE_REST` hash map fails.
pub fn add<S: Storage>(
    storage: &mut S,
    address: &Address,
    entry: IpcacheEntry,
) -> Result<(), S::Error> {
    let words = storage.line().words();
    if let Some(slot) = slots(address).find(|slot| words[*slot] & ONE_SEQUENCE == 0) {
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

    // `overflow` is incremented first, and decremented last, so that lookups never miss the entry.
    if words[0] & OVERFLOW != OVERFLOW {
        storage.write(0, words[0] + ONE_OVERFLOW);
    }
    storage
        .put_into_rest(address, entry)
        .inspect_err(|_| storage.write(0, words[0]))
}

/// Removes an address; returns whether it had an entry.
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

/// Lists the entries of the line with this index in a map of `len` lines.
pub fn entries(
    line: &IpcacheLine,
    index: u32,
    len: u32,
) -> impl Iterator<Item = (Address, IpcacheEntry)> + use<> {
    let words = line.words();
    let is_ipv4 = index < len / 2;
    let occupied_slots = (0..LINE)
        .step_by(if is_ipv4 { IPV4_SLOT } else { IPV6_SLOT })
        .filter(move |slot| words[*slot] & ONE_SEQUENCE != 0);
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

/// Indices of the first words of the slots that an address may use.
fn slots(address: &Address) -> impl Iterator<Item = usize> {
    (0..LINE).step_by(if address.is_ipv4() {
        IPV4_SLOT
    } else {
        IPV6_SLOT
    })
}

fn is_at(words: &[u64; LINE], slot: usize, address: &Address) -> bool {
    (words[slot] ^ taken_by(address)) & (ADDRESS_SUFFIX | ONE_SEQUENCE) == 0
        && (address.is_ipv4() || words[slot + FIRST_BYTES..][..2] == first_bytes(address))
}

/// Increments the sequence counter in a slot's first word: odd means occupied.
const fn changed(state: u64) -> u64 {
    state & !SEQUENCE | ((state & SEQUENCE) + ONE_SEQUENCE) & SEQUENCE
}

/// The first word of an occupied slot with this address, except for the bits that do not depend on it.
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

/// Two 32-bit words as one of 64 bits, the first one at the lower address: the BPF machine is little-endian.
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
mod tests;
