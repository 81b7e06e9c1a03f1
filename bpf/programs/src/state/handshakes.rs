//! The map of open TCP handshakes with services, and the answers of backends. See
//! [`handshake`](landbridge_bpf_verdict::handshake) for the rules.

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

use crate::state::backends::Counts;
use crate::state::connections::compare_exchange;

#[btf_map]
static HANDSHAKES: LruHashMap<HandshakeKey, Handshake, { HANDSHAKES_LEN as usize }> =
    LruHashMap::new();
/// Where a new handshake is prepared, because the stack has no room for it.
#[btf_map]
static NEW_HANDSHAKE: PerCpuArray<Handshake, 1> = PerCpuArray::new();

/// The time in the unit of [`Handshake::sent_at`].
#[inline(always)]
pub fn now() -> u32 {
    // SAFETY: the helper only reads a clock.
    millis(unsafe { bpf_ktime_get_coarse_ns() })
}

#[inline(always)]
pub fn handshake(client: &Address, sequence: u32) -> Option<&'static mut Handshake> {
    // SAFETY: the kernel keeps the entry while the program runs. Other CPUs change only the state,
    // atomically, and an attempt that the state does not include yet.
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

/// Stores a handshake. If that fails, the connection gets a single attempt.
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
    // SAFETY: a reference is valid.
    State(unsafe { (&raw const handshake.state).read_volatile() })
}

#[inline(always)]
pub fn tried(handshake: &mut Handshake, number: u32) -> Option<&mut TriedBackend> {
    // The black box keeps the bounds check, which the compiler would remove and the verifier needs.
    handshake
        .tried
        .get_mut(core::hint::black_box(number as usize))
}

/// Applies an event to a handshake, and counts what changes. Returns the new state.
#[inline(always)]
pub fn apply(handshake: &mut Handshake, event: Event) -> State {
    State(apply_global(handshake, event.pack()))
}

/// See [`apply`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn apply_global(handshake: *mut Handshake, event: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        return 0;
    };
    // A handshake has few events, so that at most one other gets in between.
    for _ in 0..2 {
        let before = state_of(handshake).0;
        let after = next_state_global(before, event);
        // SAFETY: the word is valid and aligned.
        if unsafe { compare_exchange(&raw mut handshake.state, before, after) } {
            for number in 0..MAX_TRIES.into() {
                count_changes_global(handshake, before, after, number);
            }
            return after;
        }
    }
    state_of(handshake).0
}

/// See [`State::after`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn next_state_global(state: u64, event: u32) -> u64 {
    State(state).after(Event::unpack(event)).0
}

/// Counts the results of one attempt that differ between two states.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_changes_global(
    handshake: *mut Handshake,
    before: u64,
    after: u64,
    number: u32,
) -> u64 {
    use ConnectResult::{Accepted, Failed, Late, Refused, Unanswered};
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(handshake) = (unsafe { handshake.as_mut() }) else {
        return 0;
    };
    if !State(after).differs(State(before), number) {
        return 0;
    }
    let client = handshake.client;
    let service = handshake.service;
    let is_external = is_of_external_client(handshake);
    let Some(backend) = tried(handshake, number) else {
        return 0;
    };
    let mut key = BackendKey::new(client, service, backend.address, backend.port);
    let Some(counts) = Counts::of_client(&mut key, is_external) else {
        return 0;
    };

    let change = |result| State(after).change(State(before), result, number);
    for result in [Accepted, Refused, Failed] {
        counts.add(result, change(result));
    }
    match change(Unanswered) {
        -1 => counts.add(Late, 1),
        change => counts.add(Unanswered, change),
    }
    0
}
