//! Programs for benchmarks and tests. They are compiled only into the test build of the BPF object.

use aya_ebpf::{
    helpers::{bpf_get_prandom_u32, bpf_redirect},
    macros::classifier,
    programs::TcContext,
};
use landbridge_bpf_maps::{Address, TRIAL_ADDRESSES, identity};

use crate::config::overlay_interface;
use crate::packet::frame::{DROP, PASS};
use crate::packet::tunnel::write_key;
use crate::state::tables::ipcache_entry;
use crate::trial::read_tunnel_key;

/// Passes every packet unchanged, as a baseline for benchmarks.
#[classifier]
pub fn no_op(_: TcContext) -> i32 {
    PASS
}

/// Sends every packet back out of its interface, as a baseline for XDP benchmarks.
#[aya_ebpf::macros::xdp(frags)]
pub fn xdp_bounce(_: aya_ebpf::programs::XdpContext) -> u32 {
    aya_ebpf::bindings::xdp_action::XDP_TX
}

/// Sends every packet into a fixed tunnel, to benchmark the cost of encapsulation alone.
#[classifier]
pub fn encapsulate(ctx: TcContext) -> i32 {
    if !write_key(
        ctx.skb.skb,
        &Address::from_ipv4([172, 30, 2, 1]),
        identity::FIRST_ALLOCATED,
        0,
    ) {
        return DROP;
    }
    // SAFETY: the helper takes only integer arguments.
    unsafe { bpf_redirect(overlay_interface(), 0) as i32 }
}

/// One of the first [`TRIAL_ADDRESSES`] addresses of 10.0.0.0/8, at random.
#[inline(always)]
fn random_address() -> Address {
    // SAFETY: the helper takes no arguments.
    let number = unsafe { bpf_get_prandom_u32() } % TRIAL_ADDRESSES;
    Address::from_ipv4((10 << 24 | number).to_be_bytes())
}

/// Looks up the security identity of the tunnel's remote address, and stores it in the packet mark
/// for tests to read.
#[classifier]
pub fn lookup_tunnel_source(ctx: TcContext) -> i32 {
    if let Some((_, address)) = read_tunnel_key(&ctx) {
        ctx.set_mark(ipcache_entry(&address).identity);
    }
    PASS
}

/// Benchmarks an ipcache lookup of a random address. The result is stored in the packet mark, so
/// that the compiler keeps the lookup.
#[classifier]
pub fn lookup_random(ctx: TcContext) -> i32 {
    ctx.set_mark(ipcache_entry(&random_address()).identity);
    PASS
}

/// Generates a random address without looking it up, as the baseline for the [`lookup_random`]
/// benchmark.
#[classifier]
pub fn no_lookup(ctx: TcContext) -> i32 {
    ctx.set_mark(random_address().words()[3]);
    PASS
}
