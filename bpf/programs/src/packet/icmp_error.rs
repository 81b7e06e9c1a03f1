//! ICMP errors in place of packets that cannot be forwarded.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_skb_change_tail, programs::TcContext};
use landbridge_bpf_maps::{Address, Direction, NodeNumber, Reason};
use landbridge_bpf_verdict::{
    Flow, Fragment,
    icmp_error::{ERROR4, ERROR6, IcmpError, IcmpHeader, QUOTED4, QUOTED6, error4, error6},
    packet::{ETHERNET_LEN, TYPE_IPV4, protocol},
};

use crate::config::{router, router6};
use crate::packet::events;
use crate::packet::frame::set_host_packet;
use crate::packet::tunnel::{node_underlay, tunnel_mtu};
use crate::state::metrics::count;

/// Updates the kernel's checksum over the whole packet after a write.
pub const BPF_F_RECOMPUTE_CSUM: u64 = 1;
/// Position of the "do not fragment" bit of IPv4.
const DONT_FRAGMENT_OFFSET: usize = ETHERNET_LEN + 6;
const DONT_FRAGMENT: u8 = 0x40;
/// The segment size of SCTP packets with segmentation offload. It says nothing about the size of their segments.
const GSO_BY_FRAGS: u32 = 0xffff;
const UDP_LEN: u32 = 8;

/// Whether a packet is larger than `mtu` and may not be fragmented. For a GSO packet, the size of its
/// segments counts.
#[inline(always)]
pub fn is_too_big(ctx: &TcContext, flow: &Flow, mtu: u32) -> bool {
    ctx.len() > mtu + ETHERNET_LEN as u32 && is_too_big_global(ctx.skb.skb, flow, mtu) != 0
}

/// Returns the error for a packet that is too big for the tunnel to a node.
///
/// # Errors
/// [`Reason::NO_TUNNEL_ENDPOINT`] if the node is unknown.
#[inline(always)]
pub fn tunnel_mtu_error(
    ctx: &TcContext,
    flow: &Flow,
    node: NodeNumber,
) -> Result<Option<IcmpError>, Reason> {
    node_underlay(node)?;
    let mtu = tunnel_mtu(node, flow);
    Ok((mtu != 0 && is_too_big(ctx, flow, mtu)).then_some(IcmpError::PacketTooBig(mtu as u16)))
}

/// See [`is_too_big`]: the slower checks, for large packets only.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_too_big_global(skb: *mut __sk_buff, flow: *const Flow, mtu: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let ctx = TcContext::new(skb);
    // SAFETY: the kernel passes a valid context.
    let segment = unsafe { (*skb).gso_size };
    if segment == GSO_BY_FRAGS {
        return 0;
    }
    if segment != 0 {
        let transport = if flow.protocol == protocol::TCP {
            let Ok(offset) = ctx.load::<u8>(usize::from(flow.transport) + 12) else {
                return 0;
            };
            u32::from(offset >> 4) * 4
        } else {
            UDP_LEN
        };
        if u32::from(flow.transport) + transport + segment <= mtu + ETHERNET_LEN as u32 {
            return 0;
        }
    }
    if flow.version != 4 {
        return 1;
    }
    match ctx.load::<u8>(DONT_FRAGMENT_OFFSET) {
        Ok(flags) => u64::from(flags & DONT_FRAGMENT != 0),
        Err(_) => 0,
    }
}

/// Whether a packet may be answered by an ICMP error. Errors are never answered, and a fragmented datagram
/// only once (RFC 1122, section 3.2.2; RFC 4443, section 2.4).
#[inline(always)]
fn may_send_error(flow: &Flow) -> bool {
    !flow.is_error() && flow.fragment != Fragment::LATER
}

/// Drops a packet and turns it into an ICMP error from the pods' gateway. Returns false if no error may be
/// sent.
#[inline(always)]
pub fn reply_with_error(
    ctx: &TcContext,
    flow: &Flow,
    error: IcmpError,
    reason: Reason,
    direction: Direction,
) -> bool {
    reply_with_error_from(ctx, flow, ErrorSource::Gateway, error, reason, direction)
}

/// The source address of an ICMP error. The values are masks, so that the verifier follows one path for both.
#[repr(u32)]
#[derive(Clone, Copy)]
pub enum ErrorSource {
    Gateway = 0,
    /// The ICMP error is sent from the destination address of the dropped packet.
    Called = u32::MAX,
}

/// Like [`reply_with_error`], with a choice of the source address.
#[inline(always)]
pub fn reply_with_error_from(
    ctx: &TcContext,
    flow: &Flow,
    source: ErrorSource,
    error: IcmpError,
    reason: Reason,
    direction: Direction,
) -> bool {
    count(reason, direction, ctx.len());
    events::report_drop(ctx, reason, direction);
    let IcmpHeader { kind, code, rest } = error.header(flow.version);
    let kind_and_code = u32::from(kind) | u32::from(code) << 8;
    may_send_error(flow)
        && write_error_global(ctx.skb.skb, kind_and_code, rest, source as u32) == 0
        && set_host_packet(ctx).is_ok()
}

/// Turns a packet into an ICMP error with this header. `source` is an [`ErrorSource`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn write_error_global(
    skb: *mut __sk_buff,
    kind_and_code: u32,
    rest: u32,
    source: u32,
) -> u64 {
    const FAILED: u64 = 1;
    let choose = |gateway: u32, called: u32| gateway & !source | called & source;
    let ctx = TcContext::new(skb);
    let header = IcmpHeader {
        kind: kind_and_code as u8,
        code: (kind_and_code >> 8) as u8,
        rest,
    };
    let Ok(kind) = ctx.load::<[u8; 2]>(ETHERNET_LEN - 2) else {
        return FAILED;
    };
    let written = if kind == TYPE_IPV4 {
        let (Some(router), Ok(quoted)) =
            (router().ipv4(), ctx.load::<[u32; QUOTED4]>(ETHERNET_LEN))
        else {
            return FAILED;
        };
        // Packets with IP options get no error.
        let [version_and_len, ..] = quoted[0].to_ne_bytes();
        if version_and_len != 0x45 {
            return FAILED;
        }
        let [_, _, _, _, destination, ..] = quoted;
        let source = choose(u32::from_ne_bytes(router), destination).to_ne_bytes();
        replace_packet::<ERROR4>(&ctx, &error4(source, header, &quoted))
    } else {
        // Shorter datagrams are padded with zeros.
        let shortest = (ETHERNET_LEN + 4 * QUOTED6) as u32;
        // SAFETY: the context is valid.
        if ctx.len() < shortest && unsafe { bpf_skb_change_tail(skb, shortest, 0) } != 0 {
            return FAILED;
        }
        let Ok(quoted) = ctx.load::<[u32; QUOTED6]>(ETHERNET_LEN) else {
            return FAILED;
        };
        let [_, _, _, _, _, _, a, b, c, d, ..] = quoted;
        let [e, f, g, h] = router6().words();
        let source = Address::from_words([choose(e, a), choose(f, b), choose(g, c), choose(h, d)]);
        replace_packet::<ERROR6>(&ctx, &error6(&source, header, &quoted))
    };
    if written { 0 } else { FAILED }
}

/// Replaces everything behind the Ethernet header, and swaps the link-layer addresses.
#[inline(always)]
pub fn replace_packet<const N: usize>(ctx: &TcContext, words: &[u32; N]) -> bool {
    let len = (ETHERNET_LEN + 4 * N) as u32;
    // Read the MAC addresses first, because a helper that writes to the packet may move it in
    // memory.
    let Ok([a, b, c, d, e, f, g, h, i, j, k, l]) = ctx.load::<[u8; 12]>(0) else {
        return false;
    };
    // SAFETY: the context is valid.
    let has_len = unsafe { bpf_skb_change_tail(ctx.skb.skb, len, 0) } == 0;
    has_len
        && ctx.store(ETHERNET_LEN, words, BPF_F_RECOMPUTE_CSUM).is_ok()
        && ctx
            .store(
                0,
                &[g, h, i, j, k, l, a, b, c, d, e, f],
                BPF_F_RECOMPUTE_CSUM,
            )
            .is_ok()
}
