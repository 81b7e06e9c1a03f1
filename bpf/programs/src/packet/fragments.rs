//! Holds fragments that arrive before the first fragment of their datagram, which has the ports.
//!
//! ```text
//!  later fragment ─► HELD_FRAGMENTS ─────────────────────┐
//!  first fragment ─┬─► slow path                         ▼
//!                  └─► copy, with a mark ─► hook ┈► held_fragment ┈► slow path
//! ```
//!
//! A BPF program cannot create a packet, so it releases a held fragment by cloning the first
//! fragment, marking the clone, and sending it to the same hook. The hook recognizes the mark and
//! calls `held_fragment`, which sends another clone for the next fragment, if any, and overwrites the
//! packet with a held fragment. The result passes the same checks as every other packet.

use core::hint::black_box;

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS, BPF_F_RECOMPUTE_CSUM},
    btf_maps::Array,
    helpers::{bpf_clone_redirect, bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_store_bytes},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use landbridge_bpf_maps::{
    Address, Direction, HELD_FRAGMENTS_PER_HOOK as SLOTS, HOLDING_HOOKS, HeldFragment, HeldSlots,
    Hook, MAX_HELD_LEN, Reason, Step,
};
use landbridge_bpf_verdict::{
    Flow, Fragment,
    fragment::{held_state, is_held_for, is_recent, must_wait},
};

use crate::atomic::compare_exchange;
use crate::packet::frame::{DROP, OrDrop, Outcome, finish, interface, mark, read_packet};
use crate::packet::tail_calls::tail_call;
use crate::packet::tunnel::{TunnelKey, read_tunnel_key};
use crate::state::tables::Maps;

#[btf_map]
static HELD_SLOTS: Array<HeldSlots, { HOLDING_HOOKS as usize }> = Array::new();
#[btf_map]
static HELD_FRAGMENTS: Array<HeldFragment, { (HOLDING_HOOKS * SLOTS) as usize }> = Array::new();

/// The packet mark that identifies a copy of a first IP fragment, made to be overwritten with a
/// fragment that arrived early. The number of the [`Hook`] is added to this value.
const COPY: u32 = 0x4c42_0010;
/// The packet mark for an IP fragment that came from a tunnel, was stored, and is now reinjected.
/// The mark says that the tunnel metadata is in the packet's control block (`skb->cb`).
const HAS_TUNNEL_KEY: u32 = 0x4c42_0004;

// The states of a fragment buffer that has no fragment ready: unused, or locked by a CPU.
const FREE: u64 = 0;
const BUSY: u64 = 1;

/// Whether a packet is a copy of a first IP fragment, which [`held_fragment`] must overwrite with a
/// fragment that arrived early.
#[inline(always)]
pub fn is_copy(ctx: &TcContext, hook: Hook) -> bool {
    mark(ctx) == COPY + hook as u32
}

/// Stores the packet if it is an IP fragment that has arrived before the first fragment of its
/// datagram, and returns whether it did. If so, the caller discards the packet without counting a
/// drop. A first fragment triggers the reinjection of stored fragments. The caller must have
/// validated the source address.
#[inline(always)]
pub fn is_held(ctx: &TcContext, flow: &Flow, hook: Hook, tunnel: Option<&TunnelKey>) -> bool {
    let tunnel = tunnel.map_or(core::ptr::null(), core::ptr::from_ref);
    flow.fragment != Fragment::WHOLE && is_held_global(ctx.skb.skb, flow, hook as u32, tunnel) != 0
}

/// Reads the tunnel key of an incoming packet. A reinjected fragment has lost its tunnel metadata,
/// so its key is read from the packet's control block.
///
/// # Errors
/// Returns the errors of [`read_tunnel_key`].
#[inline(always)]
pub fn read_arrival_key(ctx: &TcContext, tunnel: &mut TunnelKey) -> Result<(), Reason> {
    if mark(ctx) != HAS_TUNNEL_KEY {
        return read_tunnel_key(ctx, tunnel);
    }

    ctx.set_mark(0);
    // SAFETY: the kernel passes a valid context.
    let word = |index: usize| unsafe { (&raw const (*ctx.skb.skb).cb[index]).read_volatile() };
    *tunnel = TunnelKey {
        source: Address::from_words([word(0), word(1), word(2), word(3)]),
        identity: word(4),
    };
    Ok(())
}

/// Releases an IP fragment that arrived before the first fragment, by writing it over a copy of the
/// first fragment. Drops the copy if no fragment is waiting.
#[classifier]
pub fn held_fragment(ctx: TcContext) -> i32 {
    let outcome = release(&ctx);
    finish(&ctx, outcome)
}

/// Stores an IP fragment that has arrived before the first fragment of its datagram. Returns 1 if
/// the fragment was stored, and 0 if the caller must process the packet now.
///
/// Each hook has a ring of buffers (slots) for such fragments. `tunnel` is null unless the packet
/// came from a tunnel.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_held_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    hook: u32,
    tunnel: *const TunnelKey,
) -> u64 {
    let ctx = TcContext::new(skb);

    // Each BPF hook has its own ring of fragment buffers. Hooks are numbered from 1, rings from 0.
    let queue = hook.wrapping_sub(1);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(slots)) = (unsafe { flow.as_ref() }, HELD_SLOTS.get_ptr_mut(queue))
    else {
        return 0;
    };

    // Once the first fragment has supplied the datagram's ports, no fragment has to wait. If
    // fragments were stored recently, the first fragment also sends a copy of itself to trigger
    // their release.
    if !must_wait(&Maps, flow) {
        // SAFETY: `slots` points to a map value, and the timestamp is a single word.
        if flow.fragment == Fragment::FIRST && is_recent(unsafe { (*slots).last_time }, flow.time) {
            send_copy(&ctx, hook);
        }
        return 0;
    }

    // Take the next buffer of the ring, even if that overwrites an older fragment.
    //
    // SAFETY: `slots` points to a map value. If two CPUs get the same buffer, only one of them can
    // mark it as busy.
    let (slot, state) = unsafe {
        let slot = (*slots).next % SLOTS;
        (*slots).next = slot + 1;
        (*slots).last_time = flow.time;
        (slot, &raw mut (*slots).states[slot as usize])
    };
    let (Some(held), Some(len)) = (
        HELD_FRAGMENTS.get_ptr_mut(queue * SLOTS + slot),
        frame_len(ctx.len()),
    ) else {
        return 0;
    };

    // SAFETY: marking the buffer as busy gives this CPU exclusive access, and `frame_len` has
    // checked that the frame fits.
    unsafe {
        let previous_state = state.read_volatile();
        if previous_state == BUSY || !compare_exchange(state, previous_state, BUSY) {
            return 0;
        }

        if bpf_skb_load_bytes(skb.cast(), 0, (&raw mut (*held).frame).cast(), len) != 0 {
            compare_exchange(state, BUSY, FREE);
            return 0;
        }
        (*held).len = len;
        if let Some(tunnel) = tunnel.as_ref() {
            let [a, b, c, d] = tunnel.source.words();
            (*held).tunnel = [a, b, c, d, tunnel.identity];
        }

        // Unlock the fragment buffer by setting its state to a value that identifies the stored
        // fragment's datagram.
        compare_exchange(state, BUSY, held_state(flow));
    }

    // If another CPU processed the datagram's first fragment while this fragment was being stored,
    // it may have missed this one. Trigger the reinjection here instead.
    if !must_wait(&Maps, flow) {
        send_copy(&ctx, hook);
    }
    1
}

/// Returns `len` if a frame of that length is not empty and fits into a fragment buffer.
#[inline(always)]
fn frame_len(len: u32) -> Option<u32> {
    // Subtract 1 and add it back to prove that the length is positive. The verifier of Linux 6.1
    // infers a lower bound from an addition, but not from a comparison with 0.
    let last = black_box(u64::from(len).wrapping_sub(1));
    (last < MAX_HELD_LEN as u64).then(|| (last + 1) as u32)
}

/// Sends a marked copy of the packet to the same BPF hook, where it is overwritten with a stored IP
/// fragment in order to reinject that fragment. The copy is processed after the original.
#[inline(always)]
fn send_copy(ctx: &TcContext, hook: u32) {
    let original_mark = mark(ctx);
    ctx.set_mark(COPY + hook);
    // SAFETY: `bpf_clone_redirect` takes only the packet context and two integers. If it fails, the
    // stored fragments are not delivered, which amounts to ordinary packet loss.
    unsafe { bpf_clone_redirect(ctx.skb.skb, interface(ctx), BPF_F_INGRESS.into()) };
    ctx.set_mark(original_mark);
}

/// Reinjects an IP fragment that arrived early, by writing it over the current packet, which is a
/// copy of the datagram's first fragment. The result goes through the slow path of the hook where
/// it arrived. Drops the copy if no fragment is waiting.
#[inline(always)]
fn release(ctx: &TcContext) -> Outcome {
    const IN: Direction = Direction::Ingress;

    let hook = mark(ctx).wrapping_sub(COPY);
    let mut flow = Flow::default();
    read_packet(ctx, &mut flow).or_drop(IN)?;
    let Some(slots) = HELD_SLOTS.get_ptr_mut(hook.wrapping_sub(1)) else {
        return Ok(DROP);
    };

    // Find a stored IP fragment that belongs to the same datagram as the current packet.
    let datagram_state = held_state(&flow);
    let mut slot = 0;
    // SAFETY: `slots` points to a BPF map value, and the state of each fragment buffer is a single
    // word.
    while slot < SLOTS
        && !is_held_for(
            unsafe { (&raw const (*slots).states[slot as usize]).read_volatile() },
            datagram_state,
        )
    {
        slot += 1;
    }
    if slot == SLOTS || take_global(ctx.skb.skb, hook, slot, datagram_state) == 0 {
        return Ok(DROP);
    }

    const FROM_POD: u32 = Hook::FromPod as u32;
    const FROM_OVERLAY: u32 = Hook::FromOverlay as u32;

    // The packet now holds the stored fragment. Remove the mark that identifies it as a copy, so
    // that the slow path treats it as a new arrival.
    ctx.set_mark(if hook == FROM_OVERLAY {
        HAS_TUNNEL_KEY
    } else {
        0
    });
    match hook {
        FROM_POD => tail_call(ctx, Step::PodSlow, Direction::Egress),
        FROM_OVERLAY => tail_call(ctx, Step::OverlaySlow, IN),
        _ => tail_call(ctx, Step::UplinkInSlow, IN),
    }
}

/// Overwrites a packet with the IP fragment stored in buffer number `slot`, and frees the buffer.
/// The packet is cloned first, so that the clone can be overwritten with the next stored fragment.
/// Returns 0 on failure.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn take_global(
    skb: *mut __sk_buff,
    hook: u32,
    slot: u32,
    datagram_state: u64,
) -> u64 {
    /// A stored tunnel key has four address words and one identity word.
    const TUNNEL_KEY_WORDS: usize = 5;

    // Hook numbers start at 1, and each hook has a ring of `SLOTS` buffers.
    let queue = hook.wrapping_sub(1);
    let slot = slot % SLOTS;
    let (Some(slots), Some(held)) = (
        HELD_SLOTS.get_ptr_mut(queue),
        HELD_FRAGMENTS.get_ptr(queue * SLOTS + slot),
    ) else {
        return 0;
    };

    send_copy(&TcContext::new(skb), hook);
    // SAFETY: marking the buffer as busy gives this CPU exclusive access. The kernel passes a valid
    // context.
    unsafe {
        // Lock the buffer, unless another CPU has taken or replaced the fragment since the search.
        let state = &raw mut (*slots).states[slot as usize];
        let previous_state = state.read_volatile();
        if !is_held_for(previous_state, datagram_state)
            || !compare_exchange(state, previous_state, BUSY)
        {
            return 0;
        }

        let is_resized = bpf_skb_change_tail(skb, (*held).len, 0) == 0;
        let frame = (&raw const (*held).frame).cast();
        let store = |len| bpf_skb_store_bytes(skb, 0, frame, len, BPF_F_RECOMPUTE_CSUM.into()) == 0;
        let is_taken = is_resized && frame_len((*held).len).is_some_and(store);

        // A reinjected IP fragment has lost its tunnel metadata, so pass the saved tunnel source
        // address and sender identity to the next BPF program in `skb->cb`.
        for index in 0..TUNNEL_KEY_WORDS {
            (&raw mut (*skb).cb[index]).write_volatile((*held).tunnel[index]);
        }

        compare_exchange(state, BUSY, FREE);
        is_taken.into()
    }
}
