//! Programs that inject packet loss, delay and refused connections into the traffic with other
//! nodes during a failure drill.
//!
//! They are attached only while the node has faults, and run before the other programs of their interface.
//!
//! ```text
//! pod ─► from_pod ─► fault_out ─► to_overlay or to_uplink
//!                     │     ▲
//!                     ▼     │ later
//!                    lb_delay ─► agent, which holds the packet ─► lb_delay ─► fault_release ─► tunnel or uplink
//! ```

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, TC_ACT_OK},
    btf_maps::HashMap,
    helpers::{bpf_get_prandom_u32, bpf_ktime_get_boot_ns, bpf_redirect},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use landbridge_bpf_maps::{
    Direction, Endpoint, FAULT_TARGETS_LEN, FAULTS_LEN, Fault, FaultTarget, HeldPacket, NodeNumber,
    Reason, identity,
};
use landbridge_bpf_verdict::{
    Flow, Ipcache as _, Scope,
    fault::{Effect, Faults, effect},
    icmp_error::IcmpError,
};

use crate::config::{is_direct, overlay_interface, to_underlay};
use crate::hooks::tcp::count_refusal;
use crate::packet::answers::is_tried_again;
use crate::packet::frame::{
    DROP, Dropped, OrDrop, Outcome, PASS, apply_hop, arrival_interface, finish, interface,
    mac_addresses_of, mark, read_packet, redirect_to_endpoint,
};
use crate::packet::icmp_error::{ErrorSource, reply_with_error_from};
use crate::packet::tunnel::TUNNEL_KEY_SET;
use crate::packet::tunnel::{node_underlay, set_tunnel_key, tunnel_identity};
use crate::state::tables::{Maps, endpoint, ipcache_entry};

const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;
/// The packet mark for packets that the agent returns after an injected delay. It keeps the egress
/// hook from delaying or checking them a second time.
pub const RELEASED: u32 = 0x4c42_0003;

#[btf_map]
static FAULTS: HashMap<u32, Fault, { FAULTS_LEN as usize }> = HashMap::new();
#[btf_map]
static FAULT_TARGETS: HashMap<
    FaultTarget,
    u32,
    { FAULT_TARGETS_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

struct KernelFaults;

impl Faults for KernelFaults {
    #[inline(always)]
    fn of_target(&self, target: &FaultTarget) -> u32 {
        // SAFETY: the map value is a single integer, which is copied immediately.
        unsafe { FAULT_TARGETS.get(target) }.map_or(0, |faults| *faults)
    }

    #[inline(always)]
    fn fault(&self, number: u32) -> Option<Fault> {
        // SAFETY: map entries are replaced as a whole, never changed in place, and the value is
        // copied immediately.
        unsafe { FAULTS.get(&number) }.copied()
    }
}

/// Applies injected faults to packets from other nodes.
#[classifier]
pub fn fault_in(ctx: TcContext) -> i32 {
    let outcome = receive(&ctx);
    finish(&ctx, outcome)
}

/// Applies injected faults to packets to other nodes.
#[classifier]
pub fn fault_out(ctx: TcContext) -> i32 {
    let outcome = send(&ctx);
    finish(&ctx, outcome)
}

/// Forwards packets that the agent returns after holding them for an injected delay.
#[classifier]
pub fn fault_release(ctx: TcContext) -> i32 {
    let outcome = release(&ctx);
    finish(&ctx, outcome)
}

/// Returns whether the injected faults drop, refuse or delay a packet, or leave it alone.
#[inline(always)]
fn effect_on(flow: &Flow, direction: Direction) -> Effect {
    let packed_effect = effect_global(flow, u32::from(matches!(direction, Direction::Ingress)));
    match packed_effect >> KIND_SHIFT {
        0 => Effect::None,
        LOST => Effect::Lost,
        REFUSED => Effect::Refused,
        _ => Effect::Delayed {
            millis: (packed_effect >> 32) as u32 & MAX_MILLIS,
            through: packed_effect as u32,
        },
    }
}

// The effect of a fault on a packet is packed into 64 bits. From the highest bits: the kind of
// effect (2 bits), the delay in milliseconds (30), and the interface index (32).
const KIND_SHIFT: u32 = 62;
const MAX_MILLIS: u32 = (1 << (KIND_SHIFT - 32)) - 1;
const LOST: u64 = 1;
const REFUSED: u64 = 2;
const DELAYED: u64 = 3;

/// Returns whether injected faults drop, refuse or delay a packet, encoded as one integer. This
/// function is separate from [`effect_on`] so that the keys for its map lookups do not take up the
/// caller's limited BPF stack.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn effect_global(flow: *const Flow, ingress: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let direction = if ingress != 0 { IN } else { OUT };
    let node = Maps
        .node(ipcache_entry(flow.peer_address(direction)).node)
        .unwrap_or_default();
    // SAFETY: the helper only reads the clock.
    let now = unsafe { bpf_ktime_get_boot_ns() };
    // SAFETY: the helper takes no arguments.
    let random = unsafe { bpf_get_prandom_u32() };

    match effect(&KernelFaults, flow, &node, direction, now, random) {
        Effect::None => 0,
        Effect::Lost => LOST << KIND_SHIFT,
        Effect::Refused => REFUSED << KIND_SHIFT,
        Effect::Delayed { millis, through } => {
            DELAYED << KIND_SHIFT | u64::from(millis & MAX_MILLIS) << 32 | u64::from(through)
        }
    }
}

#[inline(always)]
fn receive(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();

    // Faults apply only to valid IP packets. Leave all other packets to the next program.
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(PASS);
    };

    match effect_on(&flow, IN) {
        Effect::Lost => Err(Dropped {
            reason: Reason::INJECTED_BY_DRILL,
            direction: IN,
        }),
        _ => Ok(PASS),
    }
}

/// Drops, refuses or delays an outgoing packet if an injected fault applies to it. A packet that
/// has already been delayed passes.
#[inline(always)]
fn send(ctx: &TcContext) -> Outcome {
    if mark(ctx) == RELEASED {
        if interface(ctx) == overlay_interface() {
            // The packet's tunnel metadata was set when its injected delay ended. Mark the packet
            // so that the next program, `to_overlay`, keeps that metadata. That program clears the
            // mark.
            ctx.set_mark(TUNNEL_KEY_SET);
            return Ok(PASS);
        }
        ctx.set_mark(0);

        // Transmit the packet without running the uplink's remaining BPF programs. The agent has
        // resent the packet after an injected delay, so `to_uplink` could no longer tell that it
        // came from a pod's interface.
        return Ok(TC_ACT_OK as i32);
    }

    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(PASS);
    };

    match effect_on(&flow, OUT) {
        Effect::None => Ok(PASS),
        Effect::Lost => Err(Dropped {
            reason: Reason::INJECTED_BY_DRILL,
            direction: OUT,
        }),
        Effect::Refused => refuse(ctx, &flow),
        Effect::Delayed { millis, through } => hold(ctx, &flow, millis, through),
    }
}

/// Simulates a closed port for a failure drill, by answering the packet with an ICMP "port
/// unreachable" error.
///
/// With `--host-sockets-only`, this has no effect on a pod's socket. The socket stays connected to
/// the service IP, so it ignores an error about the backend's address.
#[inline(always)]
fn refuse(ctx: &TcContext, flow: &Flow) -> Outcome {
    const ZERO_MAC_ADDRESSES: [u32; 3] = [0; 3];

    // Hide the simulated refusal from the client if another backend can still be tried. Drop the
    // SYN silently, so that its retransmission goes to that backend.
    if is_tried_again(ctx, flow) {
        return Err(Dropped {
            reason: Reason::INJECTED_BY_DRILL,
            direction: OUT,
        });
    }

    // Simulate a closed port by rewriting the packet into an ICMP error for its sender on this
    // node.
    let error = IcmpError::PortUnreachable;
    if !reply_with_error_from(
        ctx,
        flow,
        ErrorSource::Called,
        error,
        Reason::INJECTED_BY_DRILL,
        OUT,
    ) {
        return Ok(DROP);
    }

    let Some(sender) = endpoint(&flow.source) else {
        count_refusal(ctx.skb.skb, flow);
        // The sender is the node itself. The loopback interface accepts frames with all-zero MAC
        // addresses.
        ctx.store(0, &ZERO_MAC_ADDRESSES, 0)
            .map_err(|_| Reason::WRITE_FAILED)
            .or_drop(IN)?;
        // SAFETY: the helper takes only integer arguments.
        return Ok(unsafe { bpf_redirect(LOOPBACK, BPF_F_INGRESS) as i32 });
    };

    apply_hop(ctx, flow.version, mac_addresses_of(sender)).or_drop(IN)?;

    // An egress hook cannot redirect straight into the pod, so the packet has to pass through the
    // node's end of the veth pair. Packets to rate-limited pods take that path, so pass
    // `RATE_LIMITED` even if this pod has no limit.
    Ok(redirect_to_endpoint(ctx.skb.skb, sender.interface, Endpoint::RATE_LIMITED) as i32)
}

/// Index of the loopback interface, in every network namespace.
const LOOPBACK: u32 = 1;
/// The `bpf_redirect` flag that delivers a packet to an interface's ingress instead of its egress.
const BPF_F_INGRESS: u64 = 1;

/// Simulates network latency by diverting a packet to the agent, which sends it back after `millis`
/// milliseconds.
#[inline(always)]
fn hold(ctx: &TcContext, flow: &Flow, millis: u32, delay_interface: u32) -> Outcome {
    let held = if interface(ctx) != overlay_interface() {
        if !is_direct() {
            return Ok(PASS);
        }
        HeldPacket::new(identity::UNKNOWN, interface(ctx), millis)
    } else {
        // Save the sender's security identity, which goes into the tunnel header after the injected
        // delay. The `to_overlay` program normally determines it, but the packet is diverted to the
        // agent before that program runs.
        let identity = if mark(ctx) == TUNNEL_KEY_SET {
            tunnel_identity(ctx).or_drop(OUT)?
        } else if arrival_interface(ctx) != 0 {
            identity::WORLD
        } else {
            identity::REMOTE_NODE
        };
        HeldPacket::new(identity, ipcache_entry(&flow.destination).node.0, millis)
    };

    ctx.store(0, &held, 0)
        .map_err(|_| Reason::WRITE_FAILED)
        .or_drop(OUT)?;
    ctx.set_mark(0);
    // SAFETY: the helper takes only integer arguments.
    Ok(unsafe { bpf_redirect(delay_interface, 0) as i32 })
}

/// Forwards a packet whose injected delay is over. [`hold`] has recorded the uplink or tunnel to
/// use at the start of the packet's frame.
#[inline(always)]
fn release(ctx: &TcContext) -> Outcome {
    let Ok(held) = ctx.load::<HeldPacket>(0) else {
        return Ok(DROP);
    };
    if !held.is_valid() {
        return Ok(DROP);
    }

    if is_direct() && held.identity() == identity::UNKNOWN {
        ctx.set_mark(RELEASED);
        return Ok(to_underlay(held.way));
    }

    set_tunnel_key(
        ctx,
        &node_underlay(NodeNumber(held.way)).or_drop(OUT)?,
        held.identity(),
    )
    .or_drop(OUT)?;
    ctx.set_mark(RELEASED);
    // SAFETY: the helper takes only integer arguments.
    Ok(unsafe { bpf_redirect(overlay_interface(), 0) as i32 })
}
