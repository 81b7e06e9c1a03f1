//! Programs for uplinks whose packets have no Ethernet header, such as WireGuard and Tailscale interfaces.
//!
//! All other programs expect that header. So the first program of each hook adds one, and Ethernet uplinks pay nothing for the
//! difference.
//!
//! ```text
//! ingress:  raw_ip_in ─► from_uplink … ─► network stack, which ignores the header
//! egress:   raw_ip_out ─► … to_uplink ─► raw_ip_send ─► raw_ip_out again ─► driver
//! ```
//!
//! No helper removes the header. But the kernel does so when a packet is redirected to such an interface
//! (`__bpf_redirect_no_mac` in `net/core/filter.c`), which is why outgoing packets arrive at their hook twice.

use aya_ebpf::{
    bindings::TC_ACT_OK,
    helpers::{bpf_redirect, bpf_skb_change_head},
    macros::classifier,
    programs::TcContext,
};
use landbridge_bpf_maps::{Direction, Reason};
use landbridge_bpf_verdict::packet::ETHERNET_LEN;

use crate::hooks::faults::RELEASED;
use crate::packet::frame::{OrDrop, PASS, finish, interface, mark};

const ETHERTYPE_OFFSET: usize = 12;

/// Adds an Ethernet header to packets from the uplink. Runs before all other ingress programs.
#[classifier]
pub fn raw_ip_in(ctx: TcContext) -> i32 {
    finish(&ctx, add_header(&ctx).or_drop(Direction::Ingress))
}

/// Adds a temporary Ethernet header to outgoing packets, before all other egress programs run. A
/// packet that [`raw_ip_send`] has redirected back to this hook goes straight to the driver.
#[classifier]
pub fn raw_ip_out(ctx: TcContext) -> i32 {
    if mark(&ctx) == RELEASED {
        ctx.set_mark(0);
        return TC_ACT_OK as i32;
    }

    finish(&ctx, add_header(&ctx).or_drop(Direction::Egress))
}

/// Strips the temporary Ethernet header after all other egress programs have run. The packet is
/// redirected to the same uplink, which makes the kernel remove the header.
#[classifier]
pub fn raw_ip_send(ctx: TcContext) -> i32 {
    // During setup, this program is attached before `raw_ip_out`, which adds the temporary Ethernet
    // header. Let packets without that header pass. Their first byte holds the IP version, whereas
    // the header starts with an all-zero MAC address.
    let has_header = ctx.load::<u8>(0) == Ok(0);
    if !has_header {
        return PASS;
    }

    ctx.set_mark(RELEASED);
    // SAFETY: the helper takes only integer arguments.
    unsafe { bpf_redirect(interface(&ctx), 0) as i32 }
}

/// Puts an Ethernet header whose addresses are zero in front of the packet, and returns [`PASS`].
#[inline(always)]
fn add_header(ctx: &TcContext) -> Result<i32, Reason> {
    // SAFETY: the kernel passes a valid context. The field is in network byte order.
    let ethertype = unsafe { (*ctx.skb.skb).protocol } as u16;

    // SAFETY: the program holds no pointer into the packet, which the helper may move.
    if unsafe { bpf_skb_change_head(ctx.skb.skb, ETHERNET_LEN as u32, 0) } != 0 {
        return Err(Reason::WRITE_FAILED);
    }
    ctx.store(ETHERTYPE_OFFSET, &ethertype, 0)
        .map_err(|_| Reason::WRITE_FAILED)?;

    Ok(PASS)
}
