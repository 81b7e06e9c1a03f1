//! The fast path: forwards packets of cached flows. See [`flow_cache`](landbridge_bpf_verdict::flow_cache)
//! for the rules.
//!
//! Most programs at interfaces contain only the fast path, and tail-call their slow path for all
//! other packets. The fast path makes as few function calls as possible, since on many machines a
//! return costs as much as ten other instructions.

use aya_ebpf::{
    btf_maps::Array,
    helpers::{bpf_get_smp_processor_id, bpf_jiffies64, bpf_redirect},
    macros::btf_map,
    programs::TcContext,
};
#[cfg(feature = "trial")]
use landbridge_bpf_maps::InjectedFault;
use landbridge_bpf_maps::{
    Address, CachedFlow, Direction, Endpoint, FlowKey, ForwardTo, GENERATION_LEN, Hook,
    KNOWN_FLOWS_LEN, Reason, Step,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow,
    flow_cache::{
        Headers, LIFETIME, flow_key, is_cacheable, is_valid, merge_tunnel_flows, read_flow_key,
        slot_index,
    },
    packet::{ETHERNET_LEN, protocol},
};

use crate::atomic::memory_barrier;
use crate::config::{is_direct, overlay_interface, overlay_port, to_underlay};
use crate::packet::frame::{
    Linear, OrDrop, Outcome, PASS, arrival_interface, belongs_to_vlan, finish, interface,
    mac_addresses_of, redirect_to_pod, write_hop_direct,
};
use crate::packet::tail_calls::tail_call;
use crate::packet::tunnel::TUNNEL_KEY_SET;
use crate::packet::tunnel::{TunnelKey, read_key, write_key};
use crate::state::metrics::count;

#[btf_map]
static KNOWN_FLOWS: Array<CachedFlow, { KNOWN_FLOWS_LEN as usize }> = Array::new();
#[btf_map]
static GENERATION: Array<u64, { GENERATION_LEN as usize }> = Array::new();

/// Returns the flow cache entry that a flow maps to on this CPU. Each CPU uses its own part of a
/// single array, because a per-CPU map costs another memory access.
#[inline(always)]
fn cache_slot(key: &FlowKey) -> Option<*mut CachedFlow> {
    // SAFETY: the helper only returns the number of the CPU.
    let cpu = unsafe { bpf_get_smp_processor_id() };
    KNOWN_FLOWS.get_ptr_mut(cpu * KNOWN_FLOWS_LEN + slot_index(key))
}

/// Returns the generation, a counter that the agent increments when it changes the maps. The slow
/// path calls this before it reads any other map, so that a concurrent change is noticed.
#[inline(always)]
pub fn generation() -> u32 {
    let generation = unordered_generation();

    // Without this barrier, a verdict from the old maps could be cached for the new generation.
    memory_barrier();
    generation
}

/// Returns the generation for the fast path, which reads no other shared map.
#[inline(always)]
fn unordered_generation() -> u32 {
    // If the map change counter cannot be read, return an odd value, which disables the flow cache.
    GENERATION.get(0).map_or(1, |generation| *generation as u32)
}

/// Runs the fast path of a hook: forwards a packet of a cached flow, or tail-calls the slow path
/// program `step`. Returns the tc action.
#[inline(always)]
pub fn fast_path(ctx: &TcContext, hook: Hook, step: Step, direction: Direction) -> i32 {
    if is_uplink(hook as u8) && belongs_to_vlan(ctx) {
        return PASS;
    }

    // Drop VLAN-tagged pod packets. The tag would stay on the packet, and let a pod send to any
    // VLAN of the uplink without masquerading.
    // SAFETY: the kernel passes a valid context.
    if hook as u8 == Hook::FromPod as u8 && unsafe { (*ctx.skb.skb).vlan_present } != 0 {
        return finish(ctx, Err(Reason::UNSUPPORTED_PROTOCOL).or_drop(direction));
    }

    let outcome = match forward_cached(ctx, hook) {
        Some(outcome) => outcome,
        None => tail_call(ctx, step, direction),
    };
    finish(ctx, outcome)
}

/// Forwards a packet according to its flow cache entry. Returns `None` if the packet needs the slow
/// path.
#[inline(always)]
fn forward_cached(ctx: &TcContext, hook: Hook) -> Option<Outcome> {
    let mut key = FlowKey {
        interface: arrival_of(ctx, hook),
        hook: hook as u8,
        ..FlowKey::default()
    };
    let headers = read_flow_key(&Linear::of(ctx), &mut key)?;
    if is_uplink(hook as u8) {
        // Ignore the varying UDP source port of tunnel packets, so that the tunnel traffic between
        // two nodes shares one cache entry.
        merge_tunnel_flows(&mut key, overlay_port() as u16);
    }

    // SAFETY: the cache entry belongs to this CPU, and packet programs do not interrupt each other.
    let cached = unsafe { &*cache_slot(&key)? };

    // A cache entry is valid only until it expires or the agent changes the maps.
    let generation = unordered_generation();
    #[cfg(feature = "trial")]
    let generation = if crate::trial::has_fault(InjectedFault::StaleFlowCache) {
        cached.generation
    } else {
        generation
    };
    // SAFETY: the helper only reads the clock.
    if !is_valid(cached, &key, generation, unsafe { bpf_jiffies64() }) {
        return None;
    }

    // Use the cache entry for a tunnel packet only if the sending node and security identity match
    // those that were verified when the flow was cached.
    if hook as u8 == Hook::FromOverlay as u8 {
        let TunnelKey { identity, source } = read_key(ctx.skb.skb)?;
        if identity != cached.identity || source != cached.tunnel_remote {
            return None;
        }
    }

    // Leave oversized packets to the slow path, which can send an ICMP error.
    if hook as u8 == Hook::FromPod as u8
        && cached.forward_to == TUNNEL
        && exceeds_mtu(ctx, cached, &headers)
    {
        return None;
    }

    Some(forward(ctx, hook, cached, &headers))
}

/// Returns the index of the interface that identifies a packet's sender. At the uplink's egress
/// hook, this is the interface on which the packet arrived; elsewhere, the hook's own interface.
#[inline(always)]
fn arrival_of(ctx: &TcContext, hook: Hook) -> u32 {
    if hook as u8 == Hook::ToUplink as u8 {
        arrival_interface(ctx)
    } else {
        interface(ctx)
    }
}

/// Whether a hook is at the uplink.
#[inline(always)]
const fn is_uplink(hook: u8) -> bool {
    hook == Hook::FromUplink as u8 || hook == Hook::ToUplink as u8
}

/// Whether a packet is too big for the tunnel of its flow.
#[inline(always)]
fn exceeds_mtu(ctx: &TcContext, cached: &CachedFlow, headers: &Headers) -> bool {
    let mtu = u32::from(cached.mtu);
    if mtu == 0 || ctx.len() <= mtu + ETHERNET_LEN as u32 {
        return false;
    }

    // SAFETY: the kernel passes a valid context.
    let segment = unsafe { (*ctx.skb.skb).gso_size };
    segment == 0 || u32::from(headers.len) + segment > mtu + ETHERNET_LEN as u32
}

/// Sends a packet to the local pod, tunnel, uplink or network stack that its flow cache entry
/// names.
#[inline(always)]
fn forward(ctx: &TcContext, hook: Hook, cached: &CachedFlow, headers: &Headers) -> Outcome {
    let len = ctx.len();
    // Packets at the uplink's egress hook always pass unchanged. Checking for that hook explicitly
    // lets the compiler omit the packet rewriting below from its program. This matters because the
    // kernel copies every cloned packet before running a program that may write to it.
    if cached.forward_to == PASS_THROUGH || hook as u8 == Hook::ToUplink as u8 {
        return Ok(PASS);
    }

    if hook as u8 == Hook::FromPod as u8 {
        count(Reason::FORWARDED, Direction::Egress, len);
    }
    if cached.forward_to == POD {
        if !write_hop_direct(ctx, headers.version.into(), &cached.mac_addresses) {
            return Err(Reason::WRITE_FAILED).or_drop(Direction::Ingress);
        }
        count(Reason::FORWARDED, Direction::Ingress, len);
        return Ok(redirect_to_pod(cached.interface));
    }

    // The remaining actions redirect to a tunnel or an uplink, and apply only to packets that local
    // pods send. Let packets at other hooks pass unchanged.
    if hook as u8 != Hook::FromPod as u8 {
        return Ok(PASS);
    }
    match cached.forward_to {
        TUNNEL => {
            if !write_key(ctx.skb.skb, &cached.tunnel_remote, cached.identity, 0) {
                return Err(Reason::WRITE_FAILED).or_drop(Direction::Egress);
            }
            ctx.set_mark(TUNNEL_KEY_SET);
            // SAFETY: the helper takes only integer arguments.
            Ok(unsafe { bpf_redirect(overlay_interface(), 0) } as i32)
        }
        UPLINK => {
            if !is_direct() && !write_hop_direct(ctx, headers.version.into(), &[0; 3]) {
                return Err(Reason::WRITE_FAILED).or_drop(Direction::Egress);
            }
            Ok(to_underlay(cached.interface))
        }
        _ => Ok(PASS),
    }
}

const POD: u16 = ForwardTo::Pod as u16;
const TUNNEL: u16 = ForwardTo::Tunnel as u16;
const UPLINK: u16 = ForwardTo::Uplink as u16;
const PASS_THROUGH: u16 = ForwardTo::PassThrough as u16;

// The bit offsets of the values that are packed into one argument of `cache_flow_global`.
const ACTION_SHIFT: u32 = 32;
const HOOK_SHIFT: u32 = 36;
const STATUS_SHIFT: u32 = 40;
const MTU_SHIFT: u32 = 48;

/// Caches the forwarding decision for a packet, so that later packets of its flow can take the fast
/// path. Does nothing if they still need the full processing of the slow path.
///
/// `generation` is the map change counter, read before the forwarding decision. `pod` is the local
/// destination pod. `tunnel` is the remote node's address and the tunnel MTU. `target` is the
/// uplink's interface index, or the sender identity in the tunnel header.
#[inline(always)]
pub fn cache_flow(
    ctx: &TcContext,
    flow: &Flow,
    status: ConntrackStatus,
    generation: u32,
    (hook, action, pod, tunnel, target): (
        Hook,
        ForwardTo,
        Option<&Endpoint>,
        Option<(&Address, u16)>,
        u32,
    ),
) {
    // A non-TCP flow cannot be cached by a packet that created or changed its conntrack entry.
    // Return early in that case, to save a function call for a flow's first packet, which is
    // already the slowest to process.
    if status.contains(ConntrackStatus::UPDATED) && flow.policy_protocol != protocol::TCP {
        return;
    }

    // Pack several fields of the cache entry into one integer, because a BPF function takes at most
    // five arguments.
    let interface = u64::from(arrival_of(ctx, hook));
    let packed = interface
        | (action as u64) << ACTION_SHIFT
        | (hook as u64) << HOOK_SHIFT
        | u64::from(status.0) << STATUS_SHIFT
        | tunnel.map_or(0, |(_, mtu)| u64::from(mtu)) << MTU_SHIFT;
    let pod = pod.map_or(core::ptr::null(), core::ptr::from_ref);
    let tunnel = tunnel.map_or(core::ptr::null(), |(end, _)| core::ptr::from_ref(end));
    cache_flow_global(
        flow,
        packed,
        u64::from(generation) | u64::from(target) << 32,
        pod,
        tunnel,
    );
}

/// Writes the flow cache entry for [`cache_flow`], if the flow may be cached. Always returns 0.
///
/// From the lowest bits, `packed` holds the interface index (32 bits), the action (4), the hook
/// (4), the conntrack status (8) and the MTU (16). `generation_and_target` holds the map change
/// counter in its lower half, and the uplink index or tunnel identity in its upper half.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn cache_flow_global(
    flow: *const Flow,
    packed: u64,
    generation_and_target: u64,
    pod: *const Endpoint,
    tunnel: *const Address,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), pod, tunnel) = (unsafe { (flow.as_ref(), pod.as_ref(), tunnel.as_ref()) })
    else {
        return 0;
    };

    let generation = generation_and_target as u32;
    if !is_cacheable(
        flow,
        ConntrackStatus((packed >> STATUS_SHIFT) as u8),
        generation,
    ) {
        return 0;
    }

    let hook = (packed >> HOOK_SHIFT) as u8 & 0xf;
    let action = (packed >> ACTION_SHIFT) as u16 & 0xf;
    let mut key = flow_key(flow, packed as u32, hook);

    // Do not cache pod traffic that happens to use the tunnel port, because it would share a cache
    // entry with real tunnel packets.
    if is_uplink(hook)
        && merge_tunnel_flows(&mut key, overlay_port() as u16)
        && action != PASS_THROUGH
    {
        return 0;
    }

    // If the flow cannot be cached, its next packet takes the slow path.
    let Some(cached) = cache_slot(&key) else {
        return 0;
    };
    // SAFETY: the cache entry belongs to this CPU, and packet programs do not interrupt each other.
    let cached = unsafe { &mut *cached };
    cached.key = key;
    cached.generation = generation;
    // SAFETY: the helper only reads the clock.
    cached.expires_at = unsafe { bpf_jiffies64() } + LIFETIME;
    cached.forward_to = action;
    cached.mtu = (packed >> MTU_SHIFT) as u16;

    // `target` is the sender's security identity for a tunneled flow, and otherwise the uplink's
    // interface index. Write it to both fields of the cache entry, because the fast path reads only
    // the field that applies.
    let target = (generation_and_target >> 32) as u32;
    cached.identity = target;
    cached.interface = target;

    if let Some(pod) = pod {
        cached.interface = pod.interface;
        cached.mac_addresses = *mac_addresses_of(pod);
        // Traffic to a rate-limited pod must not take the fast path, which bypasses the queueing
        // discipline that enforces the limit. To invalidate the entry without a branch, subtract
        // the pod's rate limit bit from the entry's map change counter: an odd counter is never
        // valid.
        const _: () = assert!(Endpoint::RATE_LIMITED == 2);
        cached.generation = generation.wrapping_sub((pod.flags >> 1) & 1);
    }
    if let Some(tunnel) = tunnel {
        cached.tunnel_remote = *tunnel;
    }
    0
}
