//! Turns packets that cannot be forwarded into ICMP errors for their senders.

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

/// A flag for `bpf_skb_store_bytes` that also updates the kernel's checksum of the whole packet.
pub const BPF_F_RECOMPUTE_CSUM: u64 = 1;
/// The offset in the frame of the byte that holds the IPv4 "don't fragment" flag.
const DONT_FRAGMENT_OFFSET: usize = ETHERNET_LEN + 6;
const DONT_FRAGMENT: u8 = 0x40;
/// The placeholder that the kernel stores in `gso_size` for SCTP packets with segmentation offload.
/// The real segment size is unknown.
const GSO_BY_FRAGS: u32 = 0xffff;
const UDP_LEN: u32 = 8;

/// Whether a packet is larger than `mtu` and cannot be fragmented on its way through the tunnel to
/// `node`. For a GSO packet, the size of its segments counts.
#[inline(always)]
pub fn is_too_big(ctx: &TcContext, flow: &Flow, mtu: u32, node: NodeNumber) -> bool {
    ctx.len() > mtu + ETHERNET_LEN as u32 && is_too_big_global(ctx.skb.skb, flow, mtu, node.0) != 0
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
    Ok((mtu != 0 && is_too_big(ctx, flow, mtu, node))
        .then_some(IcmpError::PacketTooBig(mtu as u16)))
}

/// Returns 1 if a packet that is longer than `mtu` can be neither segmented nor fragmented to fit.
/// [`is_too_big`] has already compared the total length.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_too_big_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    mtu: u32,
    node: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let ctx = TcContext::new(skb);
    // SAFETY: the kernel passes a valid context.
    let segment_size = unsafe { (*skb).gso_size };
    if segment_size == GSO_BY_FRAGS {
        return 0;
    }

    // A packet with segmentation offload fits if each segment fits together with its headers.
    if segment_size != 0 {
        let transport_header_len = if flow.protocol == protocol::TCP {
            // The upper four bits of byte 12 are the TCP header length in 32-bit words.
            let Ok(offset) = ctx.load::<u8>(usize::from(flow.transport) + 12) else {
                return 0;
            };
            u32::from(offset >> 4) * 4
        } else {
            UDP_LEN
        };
        if u32::from(flow.transport) + transport_header_len + segment_size
            <= mtu + ETHERNET_LEN as u32
        {
            return 0;
        }
    }

    // Routers never fragment IPv6, and fragment IPv4 only if the sender allows it. It is the tunnel
    // packet that gets fragmented, which the kernel does not do for a tunnel over IPv6.
    let is_ipv4_tunnel = node_underlay(NodeNumber(node)).is_ok_and(Address::is_ipv4);
    if flow.version != 4 || !is_ipv4_tunnel {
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

/// Selects the source address of an ICMP error. The values are bit masks, so that the address is
/// chosen without a branch for the verifier to follow.
#[repr(u32)]
#[derive(Clone, Copy)]
pub enum ErrorSource {
    Gateway = 0,
    /// The ICMP error is sent from the destination address of the dropped packet.
    Called = u32::MAX,
}

/// Counts a packet as dropped, and turns it into an ICMP error from the address that `source`
/// selects. Returns false if no error can be sent.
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

/// Overwrites a packet with an ICMP error that quotes it. Returns 0 on success.
///
/// `kind_and_code` holds the ICMP type in its first byte and the code in its second. `rest` is the
/// second word of the ICMP header, and `source` is an [`ErrorSource`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn write_error_global(
    skb: *mut __sk_buff,
    kind_and_code: u32,
    rest: u32,
    source: u32,
) -> u64 {
    const FAILED: u64 = 1;

    // Pick the source address of the ICMP error without a branch for the verifier to follow.
    // `source` is a bit mask: all zeros select the pods' gateway address, and all ones select the
    // dropped packet's destination.
    let choose = |gateway: u32, destination: u32| (gateway & !source) | (destination & source);
    let ctx = TcContext::new(skb);
    let header = IcmpHeader {
        kind: kind_and_code as u8,
        code: (kind_and_code >> 8) as u8,
        rest,
    };

    let Ok(ether_type) = ctx.load::<[u8; 2]>(ETHERNET_LEN - 2) else {
        return FAILED;
    };
    let written = if ether_type == TYPE_IPV4 {
        let (Some(router), Ok(quoted)) =
            (router().ipv4(), ctx.load::<[u32; QUOTED4]>(ETHERNET_LEN))
        else {
            return FAILED;
        };

        // Send no ICMP error for a packet with IP options. 0x45 means IPv4 with a 20-byte header.
        let [version_and_len, ..] = quoted[0].to_ne_bytes();
        if version_and_len != 0x45 {
            return FAILED;
        }

        let [_, _, _, _, destination, ..] = quoted;
        let source = choose(u32::from_ne_bytes(router), destination).to_ne_bytes();
        replace_packet::<ERROR4>(&ctx, &error4(source, header, &quoted))
    } else {
        // The ICMP error quotes a fixed number of bytes, so pad a shorter IPv6 packet with zeros.
        let min_frame_len = (ETHERNET_LEN + 4 * QUOTED6) as u32;
        // SAFETY: the context is valid.
        if ctx.len() < min_frame_len && unsafe { bpf_skb_change_tail(skb, min_frame_len, 0) } != 0 {
            return FAILED;
        }
        let Ok(quoted) = ctx.load::<[u32; QUOTED6]>(ETHERNET_LEN) else {
            return FAILED;
        };

        // Words 6 to 9 of the IPv6 header are the destination address.
        let [_, _, _, _, _, _, dst0, dst1, dst2, dst3, ..] = quoted;
        let [router0, router1, router2, router3] = router6().words();
        let source = Address::from_words([
            choose(router0, dst0),
            choose(router1, dst1),
            choose(router2, dst2),
            choose(router3, dst3),
        ]);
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
