//! Programs that block unencrypted traffic with nodes that use encryption. The programs are
//! attached only while such nodes exist.
//!
//! ```text
//! lb_vxlan ─► route ─┬─► lb_wg ═► uplink ═══► uplink ═► lb_wg ─► from_wireguard ─► lb_vxlan ─► require_decrypted
//!                    └─► refuse_plain                             marks
//! ```
//!
//! If the node IPs belong to Tailscale, decrypted packets pass its interface before `lb_vxlan`.
//!
//! Routes direct tunnel packets into WireGuard. Other software may delete these routes, so nothing
//! relies on them.

use core::mem::MaybeUninit;

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS},
    helpers::{bpf_redirect, bpf_skb_load_bytes_relative},
    macros::classifier,
    programs::TcContext,
};
use landbridge_bpf_maps::{Address, Direction, NodeNumber, Reason, WIREGUARD_MARK, identity};
use landbridge_bpf_verdict::encryption::{may_be_tunnel_packet, reveals_tunnel};

use crate::config::{overlay_interface, overlay_port, tailscale_interface};
use crate::packet::frame::{DROP, OrDrop, PASS, finish, interface, mark};
use crate::packet::tunnel::{TunnelKey, read_tunnel_key};
use crate::state::metrics::count;
use crate::state::tables::{encrypted, endpoint, ipcache_entry};

/// The packet mark for traffic that WireGuard has decrypted. The mark survives when the kernel
/// removes the tunnel header.
const DECRYPTED: u32 = 0x4c42_0005;

/// The mark on the packets that Tailscale itself sends, and the bits that it uses for its marks
/// (`LinuxBypassMark` and `LinuxFwmarkMask` in Tailscale 1.102).
const TAILSCALE_MARK: u32 = 0x0008_0000;
const TAILSCALE_MARK_MASK: u32 = 0x00ff_0000;

/// Handles packets from WireGuard, which has already verified their source. These packets have no
/// Ethernet header.
#[classifier]
pub fn from_wireguard(ctx: TcContext) -> i32 {
    let mut destination = Address::default();
    let is_for_tunnel = address_global(ctx.skb.skb, DESTINATION, &mut destination) != 0
        && ipcache_entry(&destination).identity == identity::HOST
        && may_be_tunnel_packet(&|offset| load(ctx.skb.skb, offset), overlay_port());
    if !is_for_tunnel {
        // Drop everything except tunnel packets for this node, so that another cluster cannot use
        // WireGuard to send packets into this node's network.
        count(Reason::UNKNOWN_TARGET, Direction::Ingress, ctx.len());
        return DROP;
    }

    ctx.set_mark(DECRYPTED);

    // Tailscale's firewall expects packets from its addresses on its own interface, and drops them
    // on any other. So deliver the decrypted packet there, like an unencrypted tunnel packet.
    let mut source = Address::default();
    if let Some(tailscale) = tailscale_interface()
        && address_global(ctx.skb.skb, SOURCE, &mut source) != 0
        && source.is_in_shared_address_space()
    {
        // SAFETY: the helper takes only integer arguments.
        return unsafe { bpf_redirect(tailscale, BPF_F_INGRESS.into()) } as i32;
    }
    PASS
}

/// Drops tunnel packets that arrived unencrypted although the sending node must use WireGuard. Runs
/// before `from_overlay`.
#[classifier]
pub fn require_decrypted(ctx: TcContext) -> i32 {
    if mark(&ctx) == DECRYPTED {
        ctx.set_mark(0);
        return PASS;
    }

    let mut tunnel = TunnelKey::default();

    // Compare only the upper 16 bits of the packet mark, which all of the datapath's marks share.
    // The datapath reinjects copies of already checked IP fragments with a mark other than
    // `DECRYPTED`, and these must not be dropped as plaintext.
    let is_plain = mark(&ctx) >> 16 != DECRYPTED >> 16
        && read_tunnel_key(&ctx, &mut tunnel).is_ok()
        && encrypted(&tunnel.source).is_some();
    if is_plain {
        finish(&ctx, Err(Reason::UNENCRYPTED).or_drop(Direction::Ingress))
    } else {
        PASS
    }
}

/// Drops outgoing packets that would carry pod or tunnel traffic unencrypted to a node that
/// requires encryption. Runs before `to_uplink`.
#[classifier]
pub fn refuse_plain(ctx: TcContext) -> i32 {
    let mut destination = Address::default();
    if address_global(ctx.skb.skb, DESTINATION, &mut destination) == 0 {
        return PASS;
    }

    let is_plain = encrypted(&destination).is_some_and(|node| {
        node == NodeNumber::NONE
            || reveals_tunnel(&|offset| load(ctx.skb.skb, offset), overlay_port())
    });
    if is_plain {
        finish(&ctx, Err(Reason::UNENCRYPTED).or_drop(Direction::Egress))
    } else {
        PASS
    }
}

/// Drops underlay packets that should have arrived through the encrypted tunnel: those from the
/// pods of a node that uses WireGuard, and those from such a node to pods. Runs before
/// `from_uplink`.
#[classifier]
pub fn require_tunnel(ctx: TcContext) -> i32 {
    let mut source = Address::default();
    let mut destination = Address::default();
    if address_global(ctx.skb.skb, SOURCE, &mut source) == 0
        || address_global(ctx.skb.skb, DESTINATION, &mut destination) == 0
    {
        return PASS;
    }

    let is_for_pod =
        || endpoint(&destination).is_some() || ipcache_entry(&destination).node != NodeNumber::NONE;
    let is_plain = encrypted(&source).is_some_and(|node| node == NodeNumber::NONE || is_for_pod());
    if is_plain {
        finish(&ctx, Err(Reason::UNENCRYPTED).or_drop(Direction::Ingress))
    } else {
        PASS
    }
}

/// Drops the packets that carry the tunnel if they are routed back into the tunnel or into WireGuard.
/// Such a loop is possible because a WireGuard peer can roam to any address and port.
#[classifier]
pub fn stop_loop(ctx: TcContext) -> i32 {
    if mark(&ctx) != WIREGUARD_MARK && !is_tailscale_loop(&ctx) {
        return PASS;
    }

    count(
        Reason::ENCAPSULATION_PROHIBITED,
        Direction::Egress,
        ctx.len(),
    );
    DROP
}

/// Whether Tailscale sends this packet through the tunnel to another node.
///
/// Tailscale probes every address of a peer, including those on the tunnel interface, and prefers
/// private addresses. If such a probe succeeded, it would send the tunnel through itself.
#[inline(always)]
fn is_tailscale_loop(ctx: &TcContext) -> bool {
    let mut destination = Address::default();

    tailscale_interface().is_some()
        && mark(ctx) & TAILSCALE_MARK_MASK == TAILSCALE_MARK
        && interface(ctx) == overlay_interface()
        && address_global(ctx.skb.skb, DESTINATION, &mut destination) != 0
        && ipcache_entry(&destination).identity == identity::REMOTE_NODE
}

const SOURCE: u32 = 0;
pub const DESTINATION: u32 = 1;

/// Writes the [`SOURCE`] or [`DESTINATION`] address of a packet to `result`. Returns 0 if the
/// packet is neither IPv4 nor IPv6.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn address_global(skb: *mut __sk_buff, which: u32, result: *mut Address) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them. The kernel passes a valid context.
    let (Some(result), ether_type) = (unsafe { (result.as_mut(), (*skb).protocol) }) else {
        return 0;
    };

    let address = match u16::from_be(ether_type as u16) {
        0x0800 => load(skb, 12 + which * 4).map(|word: u32| Address::from_ipv4(word.to_ne_bytes())),
        0x86dd => load(skb, 8 + which * 16).map(Address::from_words),
        _ => None,
    };
    address.map(|address| *result = address).is_some().into()
}

/// Reads an integer or an array of integers from a packet, at a byte offset from the start of the
/// IP header.
#[inline(always)]
fn load<T>(skb: *mut __sk_buff, offset: u32) -> Option<T> {
    const FROM_NETWORK_HEADER: u32 = 1;

    let mut value = MaybeUninit::<T>::uninit();
    let len = size_of::<T>() as u32;
    // SAFETY: the helper writes all bytes of the value, and all are valid for integers.
    unsafe {
        let failed = bpf_skb_load_bytes_relative(
            skb.cast(),
            offset,
            value.as_mut_ptr().cast(),
            len,
            FROM_NETWORK_HEADER,
        );
        (failed == 0).then(|| value.assume_init())
    }
}
