//! Hash table of connections, in the maps `CONNECTION_STATES` and `CONNECTIONS`: lookups need no helper call
//! and no lock.
//!
//! ```text
//!  key ─ locate ─► group, fingerprint
//!                    │     CONNECTION_STATES                                        CONNECTIONS
//!                    └───► [ fingerprint flags expiry ] x 16 ─ same fingerprint ─► key, peer
//! ```
//!
//! A *group* is a hash bucket of 16 slots, each of which holds one connection. A *fingerprint* is a
//! short hash of the connection key. All entries of a connection on one node, for both pods and
//! both directions, are in the same group, so most lookups cause one cache miss. A kernel hash map
//! causes three cache misses and takes locks.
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
//! - A lookup never returns the peer or the flags of another connection that had or gets the same slot. See
//!   [`memory_order`](crate::memory_order) for the barriers that ensure this.
//!
//! One race remains on all processors: the programs write a connection's proxy flags without locking its slot.
//! If another CPU evicts the connection between the lookup and that write, the next connection gets the flags.

use landbridge_bpf_maps::{Address, CONNECTIONS_PER_GROUP, ConnectionEntry, ConnectionKey};

use crate::conntrack::{Lifetimes, UpdatedEntry, coarse_time, is_established, update_entry};
use crate::hash::MULTIPLIERS;
use crate::memory_order::Barrier;

/// The length, in 64-bit words, of the secret key for the connection table's hash function.
pub const SECRET_WORDS: usize = 3;

/// Identifies the hash bucket of a connection, and the connection within that bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub group: u32,
    /// A 28-bit hash that distinguishes the connection from the other connections in its group
    /// (hash bucket).
    pub fingerprint: u32,
}

/// Computes the hash bucket and the fingerprint of a connection. `groups` is the number of buckets,
/// at least [`ADJACENT_GROUPS`]. `hash` is [`side_hash`] with the secret key.
///
/// The hashes of the source and the destination are added, so that both directions share a bucket.
/// Some port bits are left out of the hash and added to the bucket index instead. Clients use
/// consecutive ports, so their connections end up in adjacent memory that the CPU has cached.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "words are taken apart")]
pub fn locate(key: &ConnectionKey, groups: u32, hash: impl Fn(&Address, u32) -> u64) -> Location {
    // Starting at the lowest bit, the connection key's last word holds the source port (16 bits),
    // the destination port (16), the protocol (8), the direction (8) and a tag that identifies the
    // local pod (16).
    let [.., last_word] = key.words();
    let source_hash = hash(&key.source, last_word as u32 & HASHED_PORT_BITS);
    let destination_hash = hash(
        &key.destination,
        (last_word >> DESTINATION_PORT_OFFSET) as u32 & HASHED_PORT_BITS,
    );
    let hash_sum = source_hash
        .wrapping_add(destination_hash)
        .wrapping_add((last_word >> PROTOCOL_OFFSET) & 0xff);
    let mixed_hash = (hash_sum ^ (hash_sum >> 32)).wrapping_mul(MULTIPLIERS[0]);

    // Scale the hash to a bucket index without a division. Then add the port bits that were left
    // out of the hash, so that consecutive ports use nearby buckets. The XOR of both ports gives
    // both directions of a connection the same bucket.
    let first_group = (((mixed_hash >> 32) * u64::from(groups)) >> 32) as u32;
    let source_port_bits = (last_word >> PORT_SHIFT) as u32 & (ADJACENT_GROUPS - 1);
    let group = first_group
        + (source_port_bits
            ^ ((last_word >> (DESTINATION_PORT_OFFSET + PORT_SHIFT)) as u32
                & (ADJACENT_GROUPS - 1)));

    // Connections with the same hash must still get different fingerprints. So mix in the 25 bits
    // that the hash ignores: the direction, the local pod, the unhashed port bits, and which side
    // is the source. Multiplying by an odd number keeps distinct values distinct.
    let direction = (last_word >> DIRECTION_OFFSET) as u32 & 3;
    let pod_tag = (last_word >> POD_TAG_OFFSET) as u32;
    let unhashed_bits = direction
        | (pod_tag << 2)
        | (source_port_bits << 18)
        | (u32::from(source_hash > destination_hash) << 24);
    Location {
        group: if group < groups {
            group
        } else {
            group - groups
        },
        fingerprint: (mixed_hash as u32 ^ unhashed_bits.wrapping_mul(MULTIPLIERS[0] as u32))
            & FINGERPRINT,
    }
}

/// Hashes the address and port of one side of a connection with a secret key.
///
/// The function is UMAC's NH hash (RFC 4418). Without the secret, finding a collision takes 2^32
/// attempts, so an attacker cannot choose ports that evict the connections of others.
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

// The bit offsets of the fields in the last 64-bit word of a connection key.
const DESTINATION_PORT_OFFSET: u32 = 16;
const PROTOCOL_OFFSET: u32 = 32;
const DIRECTION_OFFSET: u32 = 40;
const POD_TAG_OFFSET: u32 = 48;

/// The number of adjacent hash buckets that hold a client's connections from consecutive source
/// ports, for CPU cache locality.
pub const ADJACENT_GROUPS: u32 = 64;
/// The position, within a big-endian port, of the bits that choose among adjacent hash buckets.
/// Shifting by 8 reaches the port's low byte. Shifting by 9 also skips its lowest bit, which rarely
/// varies because kernels give clients every second port.
const PORT_SHIFT: u32 = 9;
/// The mask of the port bits that are included in the hash of a connection.
const HASHED_PORT_BITS: u32 = 0xffff & !((ADJACENT_GROUPS - 1) << PORT_SHIFT);

/// The mask of the fingerprint (a short hash of the connection key) in a packed connection state.
pub const FINGERPRINT: u32 = (1 << FLAGS_SHIFT) - 1;
/// The bit offset of the connection flags in a packed connection state.
const FLAGS_SHIFT: u32 = 28;
/// Marks a connection table entry that a CPU is writing. The value is larger than any packed
/// connection state, so no other CPU selects the entry for eviction.
const LOCKED: u64 = (i32::MAX as u64) << 32;

/// One hash bucket of the connection table. It has [`CONNECTIONS_PER_GROUP`] slots, numbered from
/// 0, each of which holds one connection.
pub trait Group: Barrier {
    fn state(&self, slot: usize) -> u64;
    fn set_state(&self, slot: usize, state: u64);
    /// Atomically replaces a connection's packed state if it still equals `old`. Returns whether the
    /// state was replaced. A successful exchange is also a barrier.
    fn compare_exchange(&self, slot: usize, old: u64, new: u64) -> bool;
    fn has_key(&self, slot: usize, key: &ConnectionKey) -> bool;
    fn write_key(&self, slot: usize, key: &ConnectionKey, peer: u32);

    /// Returns `slot + 1`. The BPF implementation hides the addition from the compiler, which would
    /// otherwise unroll each loop over the bucket 16 times.
    #[inline(always)]
    fn next_slot(&self, slot: usize) -> usize {
        slot + 1
    }

    /// Returns the smaller of two numbers below 2^63. The BPF implementation avoids a branch, because
    /// the verifier would have to explore both paths.
    #[inline(always)]
    fn smaller(&self, one: u64, other: u64) -> u64 {
        one.min(other)
    }

    /// Selects the entry of this bucket that a new connection overwrites. See [`slot_to_reuse`].
    #[inline(always)]
    fn slot_to_reuse(&self, now: u64) -> usize {
        slot_to_reuse(self, now)
    }
}

#[inline(always)]
#[must_use]
pub const fn pack_state(fingerprint: u32, entry: &ConnectionEntry) -> u64 {
    (fingerprint | entry.flags << FLAGS_SHIFT) as u64 | (entry.expires_at as u64) << 32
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
        flags: state as u32 >> FLAGS_SHIFT,
    }
}

/// Whether a connection table entry is in use and is not being written by any CPU.
#[inline(always)]
#[must_use]
pub const fn is_occupied(state: u64) -> bool {
    state != 0 && state < LOCKED
}

/// Returns the index of the bucket entry with the given fingerprint (short key hash), without
/// comparing the full connection key.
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

/// Returns the index of a connection within its hash bucket, even if the connection has expired.
#[inline(always)]
pub fn find<G: Group>(group: &G, key: &ConnectionKey, fingerprint: u32) -> Option<usize> {
    find_fingerprint(group, fingerprint).filter(|slot| holds_key(group, *slot, key))
}

/// Whether the bucket entry that [`find_fingerprint`] has returned has the full connection key.
#[inline(always)]
pub fn holds_key<G: Group>(group: &G, slot: usize, key: &ConnectionKey) -> bool {
    // Without this barrier, the key and the peer could still be those of the previous connection.
    group.barrier();
    group.has_key(slot, key)
}

/// Calls `read` to read fields of the connection at the bucket index that a lookup returned, such
/// as its peer. Returns `None` if another connection has replaced it since the lookup.
#[inline(always)]
pub fn read_fields<G: Group, T>(
    group: &G,
    slot: usize,
    fingerprint: u32,
    read: impl FnOnce() -> T,
) -> Option<T> {
    let fields = read();

    // A writer changes the fingerprint before it writes any field.
    group.barrier();
    has_fingerprint(group.state(slot), fingerprint).then_some(fields)
}

/// Returns the fingerprint (short key hash) in a packed connection state.
#[inline(always)]
#[must_use]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the fingerprint is in the lower half"
)]
pub const fn fingerprint_of(state: u64) -> u32 {
    state as u32 & FINGERPRINT
}

#[inline(always)]
const fn has_fingerprint(state: u64, fingerprint: u32) -> bool {
    fingerprint_of(state) == fingerprint & FINGERPRINT
}

/// Reads a connection from the bucket index that a lookup returned. Returns `None` if another
/// connection has replaced it since the lookup.
#[inline(always)]
pub fn read_slot<G: Group>(group: &G, slot: usize, fingerprint: u32) -> Option<ConnectionEntry> {
    let state = group.state(slot);
    if has_fingerprint(state, fingerprint) {
        Some(unpack_state(state))
    } else {
        None
    }
}

/// Updates the flags and the expiry time of the connection at index `slot` of a hash bucket.
/// Returns `None` if the packet needs a new entry; see [`update_entry`].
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
        // Another CPU updated the connection at the same time. This is rare, so retry only once.
        let state = group.state(slot);
        if let Some(retried) = apply_to(state) {
            group.compare_exchange(slot, state, pack_state(fingerprint, &retried.entry));
            return Some(retried);
        }
    }
    Some(updated)
}

/// Stores a connection in a hash bucket. It overwrites `existing_slot`, the entry with the same
/// fingerprint, or else the entry that [`slot_to_reuse`] selects.
///
/// Returns the overwritten state, or `None` if other CPUs are writing the same entry or all entries.
#[inline(always)]
pub fn insert<G: Group>(
    group: &G,
    existing_slot: Option<usize>,
    key: &ConnectionKey,
    fingerprint: u32,
    entry: &ConnectionEntry,
    now: u64,
) -> Option<u64> {
    let slot = existing_slot.unwrap_or_else(|| group.slot_to_reuse(now));
    let state = group.state(slot);
    if state >= LOCKED || !group.compare_exchange(slot, state, LOCKED) {
        return None;
    }

    group.write_key(slot, key, entry.peer);

    // The new state publishes the entry, so other CPUs must see the key and the peer first.
    group.barrier();
    group.set_state(slot, pack_state(fingerprint, entry));
    Some(state)
}

/// Whether inserting a connection evicted a different, [established](is_established) connection.
/// `previous_state` is the result of [`insert`].
#[inline(always)]
#[must_use]
pub const fn has_evicted(previous_state: u64, fingerprint: u32, now: u64) -> bool {
    is_established(&unpack_state(previous_state), now)
        && !has_fingerprint(previous_state, fingerprint)
}

/// Returns the index of the bucket entry that a new connection overwrites: the first free or
/// expired entry, or else the entry that expires first.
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
        // Each entry's state is an integer that sorts by expiry time. Put the entry's index into
        // the lowest bits, so that the smallest integer also identifies the entry that expires
        // first.
        earliest = group.smaller(earliest, state & !SLOT_MASK | slot as u64);
        slot = group.next_slot(slot);
    }
    (earliest & SLOT_MASK) as usize
}

const SLOT_MASK: u64 = CONNECTIONS_PER_GROUP as u64 - 1;

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
