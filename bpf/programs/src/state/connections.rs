//! The connection tracking table, and the map that remembers the ports of fragmented datagrams.

use core::arch::asm;

use aya_ebpf::{
    Global,
    bindings::BPF_F_MMAPABLE,
    btf_maps::{Array, LruHashMap},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Address, CONNECTIONS_PER_GROUP, Connection, ConnectionEntry, ConnectionGroup, ConnectionKey,
    Direction, Endpoint, FragmentKey, FragmentPorts, LruMap, Progress, Reason,
};
use landbridge_bpf_verdict::{
    Connections, ConntrackStatus, Flow, Fragment, Fragments,
    connection_table::{self, FINGERPRINT, Group, Location, locate, side_hash},
    conntrack::{
        Lifetimes, coarse_time, is_alive, new_entry, reply_flags, to_nanoseconds, visible_flags,
    },
    fragment,
    memory_order::Barrier,
    service_nat,
};

use crate::atomic::{compare_exchange, memory_barrier};
use crate::state::metrics::{count_no_room, is_written};
use crate::state::tables::{Maps, to_result};

// The size of the connection table is a placeholder, which the loader overrides.
#[btf_map]
static CONNECTIONS: Array<Connection, { 1 << 18 }, { BPF_F_MMAPABLE as usize }> = Array::new();
#[btf_map]
static CONNECTION_STATES: Array<ConnectionGroup, { (1 << 14) + 1 }, { BPF_F_MMAPABLE as usize }> =
    Array::new();
#[btf_map]
static FRAGMENTS: LruHashMap<FragmentKey, FragmentPorts, { 1 << 13 }> = LruHashMap::new();

/// The number of hash buckets (groups) in `CONNECTION_STATES`. One more element after the buckets
/// holds the hash secret.
#[unsafe(no_mangle)]
static CONNECTION_GROUPS: Global<u32> = Global::new(1 << 14);

/// One hash bucket (group) of the connection table. Each of its slots holds the state of one
/// connection.
struct Slots {
    states: *mut u64,
    /// The index in `CONNECTIONS` of the first entry of this hash bucket.
    first: u64,
}

impl Slots {
    #[inline(always)]
    fn of(group: u32) -> Option<Self> {
        let states = CONNECTION_STATES.get_ptr_mut(group)?.cast();
        Some(Self {
            states,
            first: u64::from(group) * CONNECTIONS_PER_GROUP as u64,
        })
    }

    #[inline(always)]
    fn pointer(&self, slot: usize) -> *mut u64 {
        // SAFETY: `slot` is less than the number of entries in a hash bucket.
        unsafe { self.states.add(slot) }
    }

    /// Returns [`Connection::flags`] of the connection that a lookup has found in `slot`, or `None`
    /// if another connection has replaced it since.
    #[inline(always)]
    fn flags(&self, slot: usize, fingerprint: u32) -> Option<u32> {
        let connection = CONNECTIONS.get_ptr((self.first + slot as u64) as u32)?;
        // SAFETY: the kernel keeps the entry while the program runs.
        let read = || unsafe { (&raw const (*connection).flags).read_volatile() };
        connection_table::read_fields(self, slot, fingerprint, read)
    }

    /// Returns [`Connection::peer`] of the connection that a lookup has found in `slot`, or `None`
    /// if another connection has replaced it since.
    #[inline(always)]
    fn peer(&self, slot: usize, fingerprint: u32) -> Option<u32> {
        let connection = CONNECTIONS.get_ptr((self.first + slot as u64) as u32)?;
        // SAFETY: the kernel keeps the entry while the program runs.
        let read = || unsafe { (&raw const (*connection).peer).read_volatile() };
        connection_table::read_fields(self, slot, fingerprint, read)
    }
}

/// Masks an index within a hash bucket so that the verifier knows its bounds. This uses assembly
/// because the compiler would remove an ordinary mask as redundant.
#[inline(always)]
fn bounded_slot(mut slot: usize) -> usize {
    const LAST: usize = CONNECTIONS_PER_GROUP - 1;
    // SAFETY: the assembly only does arithmetic on a register.
    unsafe {
        asm!("{slot} &= {LAST}", slot = inout(reg) slot, LAST = const LAST, options(nomem, nostack));
    }
    slot
}

/// The place in the connection table where [`locate_connection`] has found a connection, or where
/// the connection would be stored.
struct Found {
    group: u32,
    fingerprint: u32,
    /// The index of the bucket entry whose fingerprint (a short hash of the key) matches, if any.
    slot: Option<usize>,
    /// Whether the table entry matches the full connection key, and not only its short hash.
    is_it: bool,
}

impl Found {
    const NOWHERE: u64 = u64::MAX;

    /// Packs a lookup result into one integer. From the lowest bits: the fingerprint (28 bits), the
    /// index within the bucket (5), whether the key matches (1), and the bucket number.
    #[inline(always)]
    const fn number(self) -> u64 {
        let slot = match self.slot {
            Some(slot) => slot,
            None => CONNECTIONS_PER_GROUP,
        };
        self.fingerprint as u64
            | (slot as u64) << 28
            | (self.is_it as u64) << 33
            | (self.group as u64) << 34
    }

    /// Decodes a location in the connection table from the integer that [`Found::number`] returns.
    #[inline(always)]
    fn of(number: u64) -> Option<Self> {
        let slot = (number >> 28) as usize % (2 * CONNECTIONS_PER_GROUP);

        // Mask the slot index even if the lookup found no connection. The verifier may merge the
        // found and not-found branches, and would then consider the index unbounded.
        let bounded = bounded_slot(slot);
        let location = Self {
            group: (number >> 34) as u32,
            fingerprint: number as u32 & FINGERPRINT,
            slot: if slot < CONNECTIONS_PER_GROUP {
                Some(bounded)
            } else {
                None
            },
            is_it: number >> 33 & 1 != 0,
        };

        if number == Self::NOWHERE {
            None
        } else {
            Some(location)
        }
    }

    /// Returns the hash bucket of the connection and its index within the bucket, if the connection
    /// exists.
    #[inline(always)]
    fn slot(&self) -> Option<(Slots, usize)> {
        if self.is_it {
            Some((Slots::of(self.group)?, self.slot?))
        } else {
            None
        }
    }
}

/// Hashes the address and port of one end of a connection with the connection table's secret. See
/// [`side_hash`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn hash_side(address: *const Address, port: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(address) = (unsafe { address.as_ref() }) else {
        return 0;
    };
    let Some(secret) = CONNECTION_STATES.get_ptr(CONNECTION_GROUPS.load()) else {
        return 0;
    };

    let secret: *const u64 = secret.cast();
    // SAFETY: `side_hash` reads only within the map value that holds the hash secret, and that
    // value does not change.
    side_hash(address, port, |word| unsafe { *secret.add(word) })
}

/// Looks up where a connection is, or would be stored, in the connection table. The location is
/// packed into an integer by [`Found::number`].
///
/// Other global functions take the location as an argument instead of calling this function,
/// because nested stack frames count towards the BPF stack limit.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn locate_connection(key: *const ConnectionKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(key) = (unsafe { key.as_ref() }) else {
        return Found::NOWHERE;
    };

    let groups = CONNECTION_GROUPS.load();
    let Location { group, fingerprint } =
        locate(key, groups, |address, port| hash_side(address, port));
    let Some(slots) = Slots::of(group) else {
        return Found::NOWHERE;
    };

    let slot = connection_table::find_fingerprint(&slots, fingerprint);
    let is_it = slot.is_some_and(|slot| connection_table::holds_key(&slots, slot, key));
    Found {
        group,
        fingerprint,
        slot,
        is_it,
    }
    .number()
}

/// The length of a connection key in 64-bit words.
const KEY_WORDS: usize = size_of::<ConnectionKey>() / size_of::<u64>();

/// Returns a pointer to a connection key as 64-bit words. The pointer's origin is hidden from the
/// compiler, which would otherwise keep one pointer per word on the stack.
#[inline(always)]
fn words_of(key: &ConnectionKey) -> *const u64 {
    let mut words: *const u64 = core::ptr::from_ref(key).cast();
    // SAFETY: the assembly only assigns a register to itself.
    unsafe { asm!("{words} = {words}", words = inout(reg) words, options(pure, nomem, nostack)) };
    words
}

impl Barrier for Slots {
    #[inline(always)]
    fn barrier(&self) {
        memory_barrier();
    }
}

impl Group for Slots {
    #[inline(always)]
    fn state(&self, slot: usize) -> u64 {
        // SAFETY: the index is within the hash bucket. Other CPUs may write the connection state,
        // but only as a whole word.
        unsafe { self.pointer(slot).read_volatile() }
    }

    #[inline(always)]
    fn set_state(&self, slot: usize, state: u64) {
        // SAFETY: the index is within the hash bucket, and all CPUs write the connection state as a
        // whole word.
        unsafe { self.pointer(slot).write_volatile(state) }
    }

    #[inline(always)]
    fn compare_exchange(&self, slot: usize, old: u64, new: u64) -> bool {
        // SAFETY: the index is within the hash bucket, so the pointer refers to a map value.
        unsafe { compare_exchange(self.pointer(slot), old, new) }
    }

    #[inline(always)]
    fn has_key(&self, slot: usize, key: &ConnectionKey) -> bool {
        let Some(connection) = CONNECTIONS.get_ptr((self.first + slot as u64) as u32) else {
            return false;
        };

        let stored_words: *const u64 = connection.cast();
        let key_words = words_of(key);
        let mut word = 0;
        while word < KEY_WORDS {
            // SAFETY: a connection entry starts with its key, so the read is in bounds. Another CPU
            // changes an entry's fingerprint before rewriting its key, so lookups skip that entry.
            if unsafe {
                stored_words.add(word).read_volatile() != key_words.add(word).read_volatile()
            } {
                return false;
            }
            word += 1;
        }
        true
    }

    #[inline(always)]
    fn write_key(&self, slot: usize, key: &ConnectionKey, peer: u32) {
        let Some(connection) = CONNECTIONS.get_ptr_mut((self.first + slot as u64) as u32) else {
            return;
        };

        let stored_words: *mut u64 = connection.cast();
        let key_words = words_of(key);
        let mut word = 0;
        while word < KEY_WORDS {
            // SAFETY: a connection entry starts with its key, and only the CPU that locked the
            // entry writes to it.
            unsafe { stored_words.add(word).write_volatile(*key_words.add(word)) };
            word += 1;
        }

        // SAFETY: `connection` points to a map value, and this CPU has locked that entry.
        unsafe {
            (&raw mut (*connection).peer).write_volatile(peer);
            (&raw mut (*connection).flags).write_volatile(0);
            (&raw mut (*connection).progress.service).write_volatile(0);
        }
    }

    #[inline(always)]
    fn next_slot(&self, slot: usize) -> usize {
        opaque_increment(slot)
    }

    #[inline(always)]
    fn smaller(&self, one: u64, mut other: u64) -> u64 {
        // Compute the minimum without a branch. If `one - other` is negative, its sign bit fills a
        // mask that replaces `other` with `one`. Otherwise the mask is zero, and `other` is kept.
        // SAFETY: the assembly only does arithmetic on registers.
        unsafe {
            asm!(
                "{difference} = {one}",
                "{difference} -= {other}",
                "{difference} s>>= 63",
                "{one} ^= {other}",
                "{one} &= {difference}",
                "{other} ^= {one}",
                difference = out(reg) _,
                one = inout(reg) one => _,
                other = inout(reg) other,
                options(pure, nomem, nostack),
            );
        }
        other
    }

    #[inline(always)]
    fn slot_to_reuse(&self, now: u64) -> usize {
        bounded_slot(
            slot_to_reuse_global((self.first / CONNECTIONS_PER_GROUP as u64) as u32, now) as usize,
        )
    }
}

/// Increments a loop counter in assembly, so that the compiler does not unroll the loop.
#[inline(always)]
fn opaque_increment(mut number: usize) -> usize {
    // SAFETY: the assembly only does arithmetic on a register.
    unsafe { asm!("{number} += 1", number = inout(reg) number, options(nomem, nostack)) };
    number
}

/// Returns the index of the entry in a hash bucket that a new connection may overwrite: a free or
/// expired entry, or else the entry that expires first.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn slot_to_reuse_global(group: u32, now: u64) -> u64 {
    Slots::of(group).map_or(0, |slots| {
        connection_table::slot_to_reuse(&slots, now) as u64
    })
}

impl Connections for Maps {
    #[inline(always)]
    fn create_connection(&self, key: &ConnectionKey, peer: u32, flags: u32, now: u64) -> bool {
        let create =
            || create_connection_global(key, locate_connection(key), peer, flags, now) != 0;

        // Try the insertion twice, because it fails if another CPU writes the same table entry at
        // the same time.
        let is_kept = create() || create();
        is_written(LruMap::Connections, if is_kept { Ok(()) } else { Err(0) })
    }

    #[inline(always)]
    fn needs_alias(&self, key: &ConnectionKey, now: u64) -> bool {
        service_nat::needs_alias(self, key, now)
    }

    #[inline(always)]
    fn connection_flags(&self, key: &ConnectionKey, now: u64) -> Option<u32> {
        match connection_flags_global(locate_connection(key), now) {
            UNKNOWN => None,
            flags => Some(flags as u32),
        }
    }

    #[inline(always)]
    fn update_connection_as(
        &self,
        key: &ConnectionKey,
        protocol: u8,
        flags: u32,
        now: u64,
    ) -> Option<ConntrackStatus> {
        match update_connection_global(locate_connection(key), protocol.into(), flags, now) {
            UNKNOWN => None,
            status => Some(ConntrackStatus(status as u8)),
        }
    }
}

impl Fragments for Maps {
    #[inline(always)]
    fn fragment_ports(&self, key: &FragmentKey) -> Option<FragmentPorts> {
        // SAFETY: map entries are only replaced as a whole, and the value is copied immediately.
        unsafe { FRAGMENTS.get(key) }.copied()
    }

    #[inline(always)]
    fn insert_fragment_ports(&self, key: &FragmentKey, ports: &FragmentPorts) {
        // If the insert fails, count the failure in the metrics and continue. The datagram's later
        // fragments are then dropped, because their ports are unknown.
        is_written(LruMap::Fragments, FRAGMENTS.insert(key, ports, 0));
    }

    #[inline(always)]
    fn fill_in_ports(&self, flow: &mut Flow) -> Result<(), Reason> {
        if flow.fragment == Fragment::LATER {
            to_result(fill_in_ports_global(flow))
        } else {
            Ok(())
        }
    }

    #[inline(always)]
    fn remember_ports(&self, flow: &Flow) {
        if flow.fragment == Fragment::FIRST {
            remember_ports_global(flow);
        }
    }
}

// The verifier checks each of the following global functions separately; see `state::tables`.

/// Copies the ports of a datagram's first fragment into the flow of a later fragment. Returns 0 on
/// success, or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn fill_in_ports_global(flow: *mut Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let outcome = unsafe { flow.as_mut() }.map(|flow| fragment::fill_in_ports(&Maps, flow));
    match outcome {
        Some(Err(reason)) => u64::from(reason.0),
        Some(Ok(())) | None => 0,
    }
}

/// Stores the ports of a first IP fragment for the later fragments of its datagram.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn remember_ports_global(flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    if let Some(flow) = unsafe { flow.as_ref() } {
        fragment::remember_ports(&Maps, flow);
    }
    0
}

/// Returns the flags of the connection that [`locate_connection`] has found at `location`, or
/// [`UNKNOWN`] if the connection is missing or has expired.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn connection_flags_global(location: u64, now: u64) -> u64 {
    let Some(location) = Found::of(location) else {
        return UNKNOWN;
    };
    let Some((slots, slot)) = location.slot() else {
        return UNKNOWN;
    };

    let Some(connection_flags) = slots.flags(slot, location.fingerprint) else {
        return UNKNOWN;
    };

    match connection_table::read_slot(&slots, slot, location.fingerprint) {
        Some(entry) if is_alive(&entry, now) => {
            u64::from(visible_flags(&entry, now) | connection_flags & ConnectionEntry::PROXIED)
        }
        _ => UNKNOWN,
    }
}

/// Inserts a connection into the connection table, at the `location` that [`locate_connection`] has
/// returned for `key`. `peer` is the identity of the other side, and `now` is in nanoseconds.
/// Returns 0 if the connection could not be stored.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn create_connection_global(
    key: *const ConnectionKey,
    location: u64,
    peer: u32,
    flags: u32,
    now: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(key) = (unsafe { key.as_ref() }) else {
        return 0;
    };
    let Some(Found {
        group,
        fingerprint,
        slot,
        ..
    }) = Found::of(location)
    else {
        return 0;
    };
    let Some(slots) = Slots::of(group) else {
        return 0;
    };

    let entry = new_entry(key.protocol, peer, flags, now);
    let Some(previous_state) =
        connection_table::insert(&slots, slot, key, fingerprint, &entry, now)
    else {
        return 0;
    };

    // Evicting a live connection counts as a table overflow in the metrics.
    if connection_table::has_evicted(previous_state, fingerprint, now) {
        count_no_room(LruMap::Connections);
    }
    1
}

/// Returns the time until an idle connection expires, in the unit of [`coarse_time`], or 0 if the
/// connection is not tracked.
#[inline(always)]
pub fn remaining_lifetime(key: &ConnectionKey, now: u64) -> u32 {
    (expiry_global(locate_connection(key)) as u32).saturating_sub(coarse_time(now))
}

/// Returns the expiry time of the connection at `location` in the unit of [`coarse_time`], or 0 if
/// the connection does not exist.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn expiry_global(location: u64) -> u64 {
    let Some(location) = Found::of(location) else {
        return 0;
    };
    let Some((slots, slot)) = location.slot() else {
        return 0;
    };
    connection_table::read_slot(&slots, slot, location.fingerprint)
        .map_or(0, |entry| entry.expires_at.into())
}

/// Updates the flags and lifetime of the connection at `location` for a packet. Returns the
/// [`ConntrackStatus`], or [`UNKNOWN`] if the connection does not exist.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn update_connection_global(
    location: u64,
    protocol: u32,
    flags: u32,
    now: u64,
) -> u64 {
    let lifetimes = Lifetimes::of(protocol as u8);
    let Some(location) = Found::of(location) else {
        return UNKNOWN;
    };
    let Some((slots, slot)) = location.slot() else {
        return UNKNOWN;
    };

    let Some(updated) =
        connection_table::update(&slots, slot, location.fingerprint, lifetimes, flags, now)
    else {
        return UNKNOWN;
    };
    let Some(connection_flags) = slots.flags(slot, location.fingerprint) else {
        return UNKNOWN;
    };
    u64::from(u32::from(updated.status().0) | connection_flags & ConnectionEntry::PROXIED)
}

/// Updates connection tracking for an external client's packet to a backend with the security
/// identity `backend`. Returns a drop reason, or the [`ConntrackStatus`] shifted left by 8 bits.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn track_request_global(flow: *const Flow, backend: u32, has_dsr: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return Reason::INVALID_PACKET.0.into();
    };

    match service_nat::track_request(
        &Maps,
        flow,
        backend,
        has_dsr != 0,
        to_nanoseconds(flow.time),
    ) {
        Ok(status) => u64::from(status.0) << 8,
        Err(reason) => reason.0.into(),
    }
}

/// Tracks a reply to an external client, and returns its connection tracking status. An external
/// client has no endpoint whose policy check would track the reply.
#[inline(always)]
pub fn track_reply(flow: &Flow) -> ConntrackStatus {
    if flow.is_error() {
        return ConntrackStatus::default();
    }
    let connection = flow.replied_connection(Direction::Ingress, 0);
    Maps.update_connection(&connection, reply_flags(flow), to_nanoseconds(flow.time))
        .unwrap_or_default()
}

/// Whether a packet of a pod is a reply.
#[inline(always)]
pub fn is_reply(flow: &Flow, sender: &Endpoint) -> bool {
    let replied = flow.replied_connection(Direction::Egress, sender.tag());
    Maps.has_connection(&replied, to_nanoseconds(flow.time))
}

/// Returns the [peer identity](ConnectionEntry::peer) stored for the connection of a pod's outgoing
/// packet, or 0 if the connection is not tracked.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn peer_of_connection(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let located = locate_connection(&flow.connection(Direction::Egress, tag as u16));
    if connection_flags_global(located, to_nanoseconds(flow.time)) == UNKNOWN {
        return 0;
    }

    let peer = Found::of(located).and_then(|location| {
        let (slots, slot) = location.slot()?;
        slots.peer(slot, location.fingerprint)
    });
    peer.map_or(0, u64::from)
}

/// Returns the index in `CONNECTIONS` of the connection that an external client's packet belongs
/// to, or `u32::MAX` if the connection is not tracked.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn index_of_external(flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return u32::MAX.into();
    };

    let located = locate_connection(&flow.connection(Direction::Egress, 0));
    match Found::of(located).and_then(|location| location.slot()) {
        Some((slots, slot)) => slots.first + slot as u64,
        None => u32::MAX.into(),
    }
}

/// Returns the TCP progress record, used for outlier detection, of the connection at this
/// [index](index_of_external) in the connection table.
#[inline(always)]
pub fn progress_at(index: u32) -> Option<&'static mut Progress> {
    // SAFETY: the kernel keeps the entry while the program runs. The packets of one client arrive on one CPU.
    CONNECTIONS
        .get_ptr_mut(index)
        .map(|connection| unsafe { &mut (*connection).progress })
}

/// Marks the packet's connection as going through the proxy ([`ConnectionEntry::PROXIED`]).
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn set_proxied(flow: *const Flow, tag: u32, direction: u32) -> u64 {
    set_flags(flow, tag, direction, ConnectionEntry::PROXIED)
}

/// Marks a pod's outgoing connection as no longer going through the proxy, undoing [`set_proxied`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn clear_proxied(flow: *const Flow, tag: u32) -> u64 {
    set_flags(flow, tag, Direction::Egress as u32, 0)
}

/// Marks a pod's connection as proxied, and stores `peer` as the security identity that the proxy
/// has confirmed for the other end.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn set_confirmed_peer(
    flow: *const Flow,
    tag: u32,
    direction: u32,
    peer: u32,
) -> u64 {
    let flags = peer << Connection::CONFIRMED_PEER_SHIFT | ConnectionEntry::PROXIED;
    set_flags(flow, tag, direction, flags)
}

/// Returns the security identity that the proxy has confirmed for the other end of a pod's
/// connection, or 0 if it has confirmed none.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn confirmed_peer(flow: *const Flow, tag: u32, direction: u32) -> u64 {
    let flags = locate_at_pod(flow, tag, direction).and_then(|location| {
        let (slots, slot) = location.slot()?;
        slots.flags(slot, location.fingerprint)
    });
    flags.map_or(0, |flags| {
        (flags >> Connection::CONFIRMED_PEER_SHIFT).into()
    })
}

#[inline(always)]
fn set_flags(flow: *const Flow, tag: u32, direction: u32, flags: u32) -> u64 {
    let connection = locate_at_pod(flow, tag, direction).and_then(|location| {
        let (slots, slot) = location.slot()?;
        CONNECTIONS.get_ptr_mut((slots.first + slot as u64) as u32)
    });
    if let Some(connection) = connection {
        // SAFETY: the kernel keeps the entry while the program runs.
        unsafe { (&raw mut (*connection).flags).write_volatile(flags) };
    }
    0
}

/// Looks up the connection of a client-to-server packet, as tracked at the pod identified by `tag`.
#[inline(always)]
fn locate_at_pod(flow: *const Flow, tag: u32, direction: u32) -> Option<Found> {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let flow = unsafe { flow.as_ref() }?;
    let key = ConnectionKey {
        direction: direction as u8,
        ..flow.connection(Direction::Egress, tag as u16)
    };
    Found::of(locate_connection(&key))
}

/// The value that connection lookups return if the connection does not exist. It is too large to be
/// mistaken for a connection's flags.
const UNKNOWN: u64 = 1 << 32;
