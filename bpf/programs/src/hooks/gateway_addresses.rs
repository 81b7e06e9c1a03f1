//! ARP and NDP for the load balancer addresses of Gateways, at the uplink.
//!
//! The kernel answers ARP and NDP requests for these addresses by itself. While the proxy is down,
//! the requests must not reach the kernel, so that another node finds the address unused and takes
//! it over.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_NO_PREALLOC},
    btf_maps::HashMap,
    macros::btf_map,
    programs::TcContext,
};
use landbridge_bpf_maps::{Address, GATEWAY_ADDRESSES_LEN};
use landbridge_bpf_verdict::{Flow, ndp::solicited_address};

use crate::packet::frame::Frame;
use crate::state::proxy::is_proxy_alive;

#[btf_map]
static GATEWAY_ADDRESSES: HashMap<
    Address,
    u8,
    { GATEWAY_ADDRESSES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// Returns 1 if an ARP or NDP packet asks for the address of a Gateway, and the proxy does not run.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn asks_for_dead_gateway(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    if is_proxy_alive(flow) {
        return 0;
    }
    solicited_address(&Frame(&TcContext::new(skb)))
        .is_some_and(|address| GATEWAY_ADDRESSES.get_ptr(&address).is_some())
        .into()
}
