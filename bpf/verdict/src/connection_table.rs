//! Hash table of connections, in the maps `CONNECTION_STATES` and `CONNECTIONS`: lookups need no helper call
//! and no lock.
//!
//! ```text
//!  key ─ locate ─► group, fingerprint
//!                    │     CONNECTION_STATES                                        CONNECTIONS
//!                    └───► [ fingerprint flags expiry ] x 16 ─ same fingerprint ─► key, peer
//! ```
//!
//! The entries of both pods of a connection on one node are in the same group, and so are both directions. So
//! most lookups wait for memory once. A hash map of the kernel waits three times and takes locks.
//!
//! Invariants:
//! - A connection stays in its slot until it expires or is evicted. Its mutable state is one word, changed by
//!   compare-and-swap: if two CPUs update it at once, neither update is lost.
//! - A full group evicts the entry that would expire first: closed and unanswered connections before running
//!   ones. The loss of an established connection is counted.
//! - A fingerprint occurs once in a group. Of two connections with the same one (a chance of 1 in 2^28), the
//!   later evicts the earlier.
//! - If two CPUs create the same connection at once, it may take two slots. Lookups find the first; the other
//!   expires.
//!
//! On processors that reorder reads (ARM), a lookup may miss a connection that was created an instant before.

use landbridge_bpf_maps::{Address, CONNECTIONS_PER_GROUP, ConnectionEntry, ConnectionKey};

use crate::conntrack::{Lifetimes, UpdatedEntry, coarse_time, is_established, update_entry};
use crate::hash::MULTIPLIERS;

/// How many words the secret of the hash has.
pub const SECRET_WORDS: usize = 3;

/// Where a connection is in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub group: u32,
    /// A 28-bit hash that distinguishes the connection from the other connections in its group
    /// (hash bucket).
    pub fingerprint: u32,
}

/// Returns the location of a connection in a table of `groups` groups, at least [`ADJACENT_GROUPS`]. `hash`
/// is [`side_hash`] with the secret.
///
/// The hashes of both sides are added, so that both directions lead to one group. Some bits of the ports are
/// left out of the hash and added to the group's index: clients use one port after the other, so their
/// connections are next to each other in memory, which the processor has in its cache.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "words are taken apart")]
pub fn locate(key: &ConnectionKey, groups: u32, hash: impl Fn(&Address, u32) -> u64) -> Location {
    let [.., last] = key.words();
    let source = hash(&key.source, last as u32 & HASHED);
    let destination = hash(&key.destination, (last >> 16) as u32 & HASHED);
    let both = source
        .wrapping_add(destination)
        .wrapping_add(last >> 32 & 0xff);
    let mixed = (both ^ both >> 32).wrapping_mul(MULTIPLIERS[0]);
    let first = (((mixed >> 32) * u64::from(groups)) >> 32) as u32;
    let port = (last >> PORT) as u32 & (ADJACENT_GROUPS - 1);
    let group = first + (port ^ (last >> (16 + PORT)) as u32 & (ADJACENT_GROUPS - 1));
    // Whatever is left out of the hash must be in the fingerprint: direction, endpoint, the order of the
    // sides and the port bits. These are 25 bits; multiplying by an odd number keeps them distinct.
    let direction = (last >> 40) as u32 & 3;
    let endpoint = (last >> 48) as u32;
    let rest = direction | endpoint << 2 | port << 18 | u32::from(source > destination) << 24;
    Location {
        group: if group < groups {
            group
        } else {
            group - groups
        },
        fingerprint: (mixed as u32 ^ rest.wrapping_mul(MULTIPLIERS[0] as u32)) & FINGERPRINT,
    }
}

/// Hashes one side of a connection with the secret.
///
/// Without the secret, a collision takes 2^32 attempts: this is a sum of products of secret halves (NH of
/// UMAC, RFC 4418). So an attacker cannot choose ports that evict the connections of others.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "words are taken apart")]
pub fn side_hash(address: &Address, port: u32, secret: impl Fn(usize) -> u64) -> u64 {
    let [a, b, c, d] = address.words();
    let product = |one: u32, other: u32, secret: u64| {
        u64::from(one.wrapping_add(secret as u32))
            * u64::from(other.wrapping_add((secret >> 32) as u32))
    };
    let sum = product(a, b, secret(0))
        .wrapping_add(product(c, d, secret(1)))
        .wrapping_add(u64::from(port).wrapping_mul(secret(2)));
    (sum ^ sum >> 32).wrapping_mul(MULTIPLIERS[0])
}

/// Over how many consecutive groups the ports of one client are spread.
pub const ADJACENT_GROUPS: u32 = 64;
/// Position of the port bits that select one of them. The lowest bit is skipped, because kernels give clients
/// every second port. The BPF machine is little-endian, ports are big-endian.
const PORT: u32 = 9;
/// The port bits that are part of the hash.
const HASHED: u32 = 0xffff & !((ADJACENT_GROUPS - 1) << PORT);

/// The mask of the fingerprint (a short hash of the connection key) in a packed connection state.
pub const FINGERPRINT: u32 = (1 << FLAGS) - 1;
/// Position of the flags in a state.
const FLAGS: u32 = 28;
/// State of a slot that a CPU is writing. It is larger than all others, so that no other CPU reuses the slot.
const LOCKED: u64 = (i32::MAX as u64) << 32;

/// The slots of one group, numbered from 0 to [`CONNECTIONS_PER_GROUP`] - 1.
pub trait Group {
    fn state(&self, slot: usize) -> u64;
    fn set_state(&self, slot: usize, state: u64);
    /// Writes a state if the slot still has the state `old`; returns whether it did.
    fn compare_exchange(&self, slot: usize, old: u64, new: u64) -> bool;
    fn has_key(&self, slot: usize, key: &ConnectionKey) -> bool;
    fn write_key(&self, slot: usize, key: &ConnectionKey, peer: u32);

    /// The next slot. The kernel side hides the addition from the compiler, which would unroll each loop 16
    /// times.
    #[inline(always)]
    fn next_slot(&self, slot: usize) -> usize {
        slot + 1
    }

    /// The smaller of two numbers below 2^63. The kernel side has no branch here, because the verifier would
    /// follow both ways.
    #[inline(always)]
    fn smaller(&self, one: u64, other: u64) -> u64 {
        one.min(other)
    }

    /// See [`slot_to_reuse`].
    #[inline(always)]
    fn slot_to_reuse(&self, now: u64) -> usize {
        slot_to_reuse(self, now)
    }
}

#[inline(always)]
#[must_use]
pub const fn pack_state(fingerprint: u32, entry: &ConnectionEntry) -> u64 {
    (fingerprint | entry.flags << FLAGS) as u64 | (entry.expires_at as u64) << 32
}

/// Unpacks a connection state. The packed state does not include the peer identity, so that field
/// is 0 in the result.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "it is taken apart")]
pub const fn unpack_state(state: u64) -> ConnectionEntry {
    ConnectionEntry {
        expires_at: (state >> 32) as u32,
        peer: 0,
        flags: state as u32 >> FLAGS,
    }
}

/// Whether a slot holds a connection, and no CPU is writing it.
#[inline(always)]
#[must_use]
pub const fn is_occupied(state: u64) -> bool {
    state != 0 && state < LOCKED
}

/// Finds the slot with a fingerprint, whatever its key.
#[inline(always)]
pub fn find_fingerprint<G: Group>(group: &G, fingerprint: u32) -> Option<usize> {
    let mut slot = 0;
    while slot < CONNECTIONS_PER_GROUP {
        if has_fingerprint(group.state(slot), fingerprint) {
            return Some(slot);
        }
        slot += 1;
    }
    None
}

/// Finds the slot of a connection, expired or not.
#[inline(always)]
pub fn find<G: Group>(group: &G, key: &ConnectionKey, fingerprint: u32) -> Option<usize> {
    find_fingerprint(group, fingerprint).filter(|slot| group.has_key(*slot, key))
}

#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the fingerprint is in the lower half"
)]
const fn has_fingerprint(state: u64, fingerprint: u32) -> bool {
    (state as u32 ^ fingerprint) & FINGERPRINT == 0
}

/// Reads the slot where a connection was found; `None` if another connection has taken it since.
#[inline(always)]
pub fn read_slot<G: Group>(group: &G, slot: usize, fingerprint: u32) -> Option<ConnectionEntry> {
    let state = group.state(slot);
    if has_fingerprint(state, fingerprint) {
        Some(unpack_state(state))
    } else {
        None
    }
}

/// Applies a packet to the connection that was found in a slot, see [`update_entry`].
#[inline(always)]
pub fn update<G: Group>(
    group: &G,
    slot: usize,
    fingerprint: u32,
    lifetimes: Lifetimes,
    flags: u32,
    now: u64,
) -> Option<UpdatedEntry> {
    let apply_to = |state| {
        if has_fingerprint(state, fingerprint) {
            update_entry(&unpack_state(state), lifetimes, flags, now)
        } else {
            None
        }
    };
    let state = group.state(slot);
    let updated = apply_to(state)?;
    if updated.is_changed
        && !group.compare_exchange(slot, state, pack_state(fingerprint, &updated.entry))
    {
        // Another CPU updated the connection at the same time. One more attempt is enough: that is rare.
        let state = group.state(slot);
        if let Some(updated) = apply_to(state) {
            group.compare_exchange(slot, state, pack_state(fingerprint, &updated.entry));
        }
    }
    Some(updated)
}

/// Stores a connection in the slot with its fingerprint, or in the [slot to reuse](slot_to_reuse).
///
/// Returns the state that the slot had; `None` if another CPU was faster, or all slots are being written.
#[inline(always)]
pub fn insert<G: Group>(
    group: &G,
    find_fingerprint: Option<usize>,
    key: &ConnectionKey,
    fingerprint: u32,
    entry: &ConnectionEntry,
    now: u64,
) -> Option<u64> {
    let slot = find_fingerprint.unwrap_or_else(|| group.slot_to_reuse(now));
    let state = group.state(slot);
    if state >= LOCKED || !group.compare_exchange(slot, state, LOCKED) {
        return None;
    }
    group.write_key(slot, key, entry.peer);
    group.set_state(slot, pack_state(fingerprint, entry));
    Some(state)
}

/// Whether a connection with this fingerprint has evicted an [established](is_established) one. `before` is the result of
/// [`insert`].
#[inline(always)]
#[must_use]
pub const fn has_evicted(before: u64, fingerprint: u32, now: u64) -> bool {
    is_established(&unpack_state(before), now) && !has_fingerprint(before, fingerprint)
}

/// Returns the first slot that is free or expired at `now`, otherwise the one that expires first.
#[inline(always)]
pub fn slot_to_reuse<G: Group + ?Sized>(group: &G, now: u64) -> usize {
    let now = u64::from(coarse_time(now)) << 32;
    let mut slot = 0;
    let mut earliest = LOCKED;
    while slot < CONNECTIONS_PER_GROUP {
        let state = group.state(slot);
        if state < now {
            return slot;
        }
        // The slot's number replaces the lowest bits of the fingerprint, so that the minimum also tells the
        // slot.
        earliest = group.smaller(earliest, state & !NUMBER | slot as u64);
        slot = group.next_slot(slot);
    }
    (earliest & NUMBER) as usize
}

const NUMBER: u64 = CONNECTIONS_PER_GROUP as u64 - 1;

#[cfg(test)]
mod tests;
