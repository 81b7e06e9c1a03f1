//! Looks up routes in the node's routing table (FIB) to choose the uplink for a packet.
//!
//! Packets of pods to the outside are sent to the uplink directly. In the network stack, firewall rules of other
//! programs would drop them: the stack never sees the replies, which `from_uplink` delivers, so to its connection
//! tracking these connections are invalid. For the same reason, the stack gets the replies of connections that it
//! forwards, see [`is_left_to_stack`].

use core::mem::zeroed;

use aya_ebpf::{
    bindings::{__sk_buff, bpf_fib_lookup as FibLookup, xdp_md},
    helpers::bpf_fib_lookup,
    programs::TcContext,
};
use landbridge_bpf_maps::Address;
use landbridge_bpf_verdict::Flow;

use crate::config::{is_masquerading, is_uplink, uplink_interface};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
/// The kernel has found a route, but does not know the link-layer address of the next hop yet.
const BPF_FIB_LKUP_RET_NO_NEIGH: i64 = 7;
/// The FIB lookup found a route whose MTU is too small for the packet.
const BPF_FIB_LKUP_RET_FRAG_NEEDED: i64 = 8;

/// Returns the interface index of the uplink that masquerades and sends a pod's packet to an
/// external address. Returns 0 if the network stack must forward the packet instead.
#[inline(always)]
pub fn uplink_to_outside(ctx: &TcContext, flow: &Flow) -> u32 {
    if is_left_to_stack(&flow.destination) {
        0
    } else {
        routed_uplink(ctx, flow)
    }
}

/// Whether the network stack, instead of the BPF programs, forwards both directions of the traffic
/// between pods and this external address.
///
/// This is the case if BPF masquerading is off, because the host's firewall rules may have to
/// masquerade the traffic. It is also the case for IPv4 link-local addresses, such as a cloud's
/// metadata service, which firewall rules may keep pods from reaching.
#[inline(always)]
pub fn is_left_to_stack(outside: &Address) -> bool {
    const LINK_LOCAL: [u8; 2] = [169, 254];
    !is_masquerading()
        || outside
            .ipv4()
            .is_some_and(|[a, b, ..]| [a, b] == LINK_LOCAL)
}

/// Returns the index of the external interface (uplink) through which a packet should leave the
/// node. Falls back to the node's first uplink if the routing table selects none.
#[inline(always)]
pub fn uplink_towards(ctx: &TcContext, flow: &Flow) -> u32 {
    let has_several = uplink_interface(1) != 0;
    let routed = if has_several {
        routed_uplink(ctx, flow)
    } else {
        0
    };
    if routed == 0 {
        uplink_interface(0)
    } else {
        routed
    }
}

/// Whether the network stack would forward a packet, instead of delivering it locally or dropping
/// it.
#[inline(always)]
pub fn is_forwarded(ctx: &TcContext, flow: &Flow) -> bool {
    route_global(ctx.skb.skb, flow) != 0
}

/// Returns the index of the uplink interface that the routing table selects for a packet, or 0 if
/// it selects no uplink.
#[inline(always)]
pub fn routed_uplink(ctx: &TcContext, flow: &Flow) -> u32 {
    route_global(ctx.skb.skb, flow) as u32
}

/// Looks up the route of a packet. The lower 32 bits of the result are the outgoing uplink's
/// interface index, or 0. Bit 32 is set if the network stack would forward the packet.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn route_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    // SAFETY: the kernel passes a valid context.
    let mut route = route_query(
        unsafe { (*skb).ifindex },
        &flow.source,
        &flow.destination,
        flow.version == 4,
    );
    // SAFETY: the kernel passes a valid context, and `route` has the size that the helper is given.
    let outcome =
        unsafe { bpf_fib_lookup(skb.cast(), &raw mut route, size_of::<FibLookup>() as i32, 0) };

    let has_route = outcome == 0 || outcome == BPF_FIB_LKUP_RET_NO_NEIGH;
    let forwarded = u64::from(has_route || outcome == BPF_FIB_LKUP_RET_FRAG_NEEDED) << 32;
    forwarded
        | if has_route && is_uplink(route.ifindex) {
            u64::from(route.ifindex)
        } else {
            0
        }
}

/// Finds the next hop for an IP packet of `len` bytes, and writes the destination and source MAC
/// addresses to `macs`. Returns 1 only if the route leads out of the interface on which the packet
/// arrived, as `XDP_TX` requires.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn route_back(
    ctx: *mut xdp_md,
    source: *const Address,
    destination: *const Address,
    len: u32,
    macs: *mut [u32; 3],
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the result exclusively. The kernel passes a valid context.
    let (Some(source), Some(destination), Some(macs), interface) = (unsafe {
        (
            source.as_ref(),
            destination.as_ref(),
            macs.as_mut(),
            (*ctx).ingress_ifindex,
        )
    }) else {
        return 0;
    };

    let mut route = route_query(interface, source, destination, destination.is_ipv4());
    route.__bindgen_anon_1.tot_len = len as u16;
    // SAFETY: the kernel passes a valid context, and `route` has the size that the helper is given.
    let outcome =
        unsafe { bpf_fib_lookup(ctx.cast(), &raw mut route, size_of::<FibLookup>() as i32, 0) };

    // Pack the two 6-byte MAC addresses into three words, in Ethernet header order.
    let [a, b, c, d, e, f] = route.dmac;
    let [g, h, i, j, k, l] = route.smac;
    *macs = [[a, b, c, d], [e, f, g, h], [i, j, k, l]].map(u32::from_ne_bytes);
    u64::from(outcome == 0 && route.ifindex == interface)
}

/// Builds the FIB lookup parameters for a packet that has arrived at an interface.
#[inline(always)]
fn route_query(
    interface: u32,
    source: &Address,
    destination: &Address,
    is_ipv4: bool,
) -> FibLookup {
    // SAFETY: `FibLookup` contains only integers, so all zeros is a valid value.
    let mut route: FibLookup = unsafe { zeroed() };
    route.ifindex = interface;

    let mut source = source.words();
    let mut destination = destination.words();
    route.family = AF_INET6;
    if is_ipv4 {
        route.family = AF_INET;
        source[0] = source[3];
        destination[0] = destination[3];
    }

    // The IPv4 and IPv6 address fields of the FIB lookup are unions, so setting the IPv6 fields
    // covers both. The kernel reads an IPv4 address from the first 32 bits.
    route.__bindgen_anon_3.ipv6_src = source;
    route.__bindgen_anon_4.ipv6_dst = destination;
    route
}
