//! The map of unfinished TCP handshakes with services, which records how each attempted backend has
//! answered. See [`handshake`](landbridge_bpf_verdict::handshake) for the rules.

use aya_ebpf::{
    btf_maps::{LruHashMap, PerCpuArray},
    helpers::bpf_ktime_get_coarse_ns,
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Address, BackendKey, ConnectResult, HANDSHAKES_LEN, Handshake, HandshakeKey, MAX_TRIES,
    ServiceKey, TriedBackend,
};
use landbridge_bpf_verdict::handshake::{Event, State, millis};

use crate::atomic::{compare_exchange, memory_barrier};
use crate::state::backends::Counts;

#[btf_map]
static HANDSHAKES: LruHashMap<HandshakeKey, Handshake, { HANDSHAKES_LEN as usize }> =
    LruHashMap::new();
/// Per-CPU scratch memory in which a new handshake is prepared, because the BPF stack has no room
/// for it.
#[btf_map]
static NEW_HANDSHAKE: PerCpuArray<Handshake, 1> = PerCpuArray::new();

/// Returns the current time of the coarse monotonic clock, in the unit of [`Handshake::sent_at`].
#[inline(always)]
pub fn now() -> u32 {
    // SAFETY: the helper only reads a clock.
    millis(unsafe { bpf_ktime_get_coarse_ns() })
}

#[inline(always)]
pub fn handshake(client: &Address, sequence: u32) -> Option<&'static mut Handshake> {
    // SAFETY: the kernel keeps the map entry while the program runs. Other CPUs write only to the
    // `state` field, atomically, and to the backend of a new connection attempt before `state`
    // makes that attempt visible.
    HANDSHAKES
        .get_ptr_mut(HandshakeKey {
            client: *client,
            sequence,
        })
        .map(|entry| unsafe { &mut *entry })
}

/// Returns per-CPU scratch memory for a new handshake. The memory still holds the values of the
/// previous handshake.
#[inline(always)]
pub fn new_handshake() -> Option<&'static mut Handshake> {
    // SAFETY: the entry belongs to this CPU, and packet programs do not interrupt each other.
    NEW_HANDSHAKE
        .get_ptr_mut(0)
        .map(|entry| unsafe { &mut *entry })
}

/// Starts to track a TCP handshake. Returns false if the map write fails, in which case the
/// connection cannot be retried on another backend.
#[inline(always)]
pub fn insert_handshake(client: &Address, sequence: u32, handshake: &Handshake) -> bool {
    HANDSHAKES
        .insert(
            HandshakeKey {
                client: *client,
                sequence,
            },
            handshake,
            0,
        )
        .is_ok()
}

#[inline(always)]
pub fn remove_handshake(client: &Address, sequence: u32) {
    let _ = HANDSHAKES.remove(HandshakeKey {
        client: *client,
        sequence,
    });
}

#[inline(always)]
pub const fn is_of_external_client(handshake: &Handshake) -> bool {
    handshake.frontend.scope == ServiceKey::EXTERNAL
}

#[inline(always)]
pub fn state_of(handshake: &Handshake) -> State {
    // SAFETY: the pointer is derived from a reference, so it is valid and aligned.
    State(unsafe { (&raw const handshake.state).read_volatile() })
}

/// Returns the backend of a handshake's attempt with this zero-based number.
#[inline(always)]
pub fn tried(handshake: &mut Handshake, number: u32) -> Option<&mut TriedBackend> {
    // The caller has learned from the state that the attempt exists. Without this barrier, it could
    // still see the backend as it was before another CPU started the attempt.
    memory_barrier();

    // `black_box` keeps the bounds check, which the compiler would remove but the verifier needs.
    handshake
        .tried
        .get_mut(core::hint::black_box(number as usize))
}

/// Advances a TCP handshake's state machine by one event, updates the connection statistics of the
/// backends that were tried, and returns the new state.
#[inline(always)]
pub fn apply(handshake: &mut Handshake, event: Event) -> State {
    State(apply_global(handshake, event.pack()))
}

/// Atomically advances a TCP handshake's state machine, updates the connection statistics of its
/// backends, and returns the new state. The [`Event`] and the state are encoded as integers.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn apply_global(handshake: *mut Handshake, event: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        return 0;
    };

    // Retry the compare-and-swap only once. A handshake has so few events that at most one other
    // event can interfere.
    for _ in 0..2 {
        let old_state = state_of(handshake).0;
        let new_state = next_state_global(old_state, event);
        // SAFETY: the handshake state is an aligned 64-bit field of a map value.
        if unsafe { compare_exchange(&raw mut handshake.state, old_state, new_state) } {
            for attempt in 0..MAX_TRIES.into() {
                count_changes_global(handshake, old_state, new_state, attempt);
            }
            return new_state;
        }
    }
    state_of(handshake).0
}

/// Returns the state of a TCP handshake after `event`. This is [`State::after`] with the states and
/// the event encoded as integers.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn next_state_global(state: u64, event: u32) -> u64 {
    State(state).after(Event::unpack(event)).0
}

/// Updates a backend's connection statistics if a state transition of the TCP handshake has changed
/// the outcome of the attempt to reach it, for example to accepted or refused. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_changes_global(
    handshake: *mut Handshake,
    old_state: u64,
    new_state: u64,
    attempt: u32,
) -> u64 {
    use ConnectResult::{Accepted, Failed, Late, Refused, Unanswered};

    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        return 0;
    };
    if !State(new_state).differs(State(old_state), attempt) {
        return 0;
    }

    let client = handshake.client;
    let service = handshake.service;
    let is_external = is_of_external_client(handshake);
    let Some(backend) = tried(handshake, attempt) else {
        return 0;
    };
    let mut key = BackendKey::new(client, service, backend.address, backend.port);
    let Some(counts) = Counts::of_client(&mut key, is_external) else {
        return 0;
    };

    let change = |result| State(new_state).change(State(old_state), result, attempt);
    for result in [Accepted, Refused, Failed] {
        counts.add(result, change(result));
    }

    // If a backend replies after its attempt was counted as unanswered, increment the `Late`
    // counter. The agent subtracts it from the `Unanswered` count.
    match change(Unanswered) {
        -1 => counts.add(Late, 1),
        change => counts.add(Unanswered, change),
    }
    0
}
