//! Neighbour discovery of pods: answers solicitations for their gateway.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use landbridge_bpf_maps::{Address, Direction, Reason};
use landbridge_bpf_verdict::ndp::{self, ADVERTISEMENT_WORDS, NdpAction, advertisement};

use crate::config::router6;
use crate::packet::frame::{
    DROP, Frame, OrDrop, Outcome, PASS, interface, redirect_to_pod, set_host_packet,
};
use crate::packet::icmp_error::{BPF_F_RECOMPUTE_CSUM, replace_packet};
use crate::state::tables::endpoint;

/// Checks a neighbour discovery or ARP packet of a pod, and answers solicitations for the gateway.
#[inline(always)]
pub fn handle_ndp(ctx: &TcContext) -> Outcome {
    match handle_ndp_global(ctx.skb.skb) {
        PASSED => Ok(PASS),
        IGNORED => Ok(DROP),
        ANSWERED => set_host_packet(ctx)
            .map(|()| redirect_to_pod(interface(ctx)))
            .or_drop(Direction::Egress),
        reason => Err(Reason(reason as u8)).or_drop(Direction::Egress),
    }
}

/// The results of handling a neighbour discovery packet. They start at 256, because the same return
/// value can also hold a one-byte drop reason.
const PASSED: u64 = 256;
const ANSWERED: u64 = 257;
const IGNORED: u64 = 258;

/// Validates a pod's ARP or neighbour discovery packet, and turns a solicitation for the gateway
/// into an advertisement. Returns [`PASSED`], [`ANSWERED`], [`IGNORED`] or a drop reason.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn handle_ndp_global(skb: *mut __sk_buff) -> u64 {
    const DESTINATION_MAC_OFFSET: usize = 0;
    const SOURCE_MAC_OFFSET: usize = 6;

    let ctx = TcContext::new(skb);
    let pod_interface = interface(&ctx);
    let gateway = router6();
    let is_pod_address = |address: &Address| {
        endpoint(address).is_some_and(|endpoint| endpoint.interface == pod_interface)
    };
    let solicitor = match ndp::check(&Frame(&ctx), &gateway, is_pod_address) {
        Ok(NdpAction::Advertise(solicitor)) => solicitor,
        Ok(NdpAction::Pass) => return PASSED,
        Ok(NdpAction::Ignore) => return IGNORED,
        Err(reason) => return u64::from(reason.0),
    };

    let Ok(destination_mac) = ctx.load::<[u8; 6]>(DESTINATION_MAC_OFFSET) else {
        return u64::from(Reason::INVALID_PACKET.0);
    };

    // Find the gateway's MAC address by looking up the pod's endpoint by source IP. The lookup
    // fails for a link-local source, which a pod may use to confirm a known gateway. Such a
    // solicitation is unicast, so its destination MAC address is the gateway's.
    let is_multicast = destination_mac[0] & 1 != 0;
    let gateway_mac = match endpoint(&solicitor) {
        Some(endpoint) => endpoint.host_mac,
        None if is_multicast => return PASSED,
        None => destination_mac,
    };

    if !replace_packet::<ADVERTISEMENT_WORDS>(
        &ctx,
        &advertisement(&gateway, &solicitor, gateway_mac),
    ) {
        return u64::from(Reason::WRITE_FAILED.0);
    }

    // Set the source MAC address of the advertisement.
    let [a, b, c, d, e, f] = gateway_mac;
    match ctx.store(SOURCE_MAC_OFFSET, &[a, b, c, d, e, f], BPF_F_RECOMPUTE_CSUM) {
        Ok(()) => ANSWERED,
        Err(_) => u64::from(Reason::WRITE_FAILED.0),
    }
}
