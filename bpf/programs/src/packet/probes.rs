//! Replies to the health probes of other nodes, so that a node stays healthy if its kernel or its firewall ignores pings.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use landbridge_bpf_maps::Reason;
use landbridge_bpf_verdict::{Flow, packet::ETHERNET_LEN};

use crate::config::is_health_address;

/// A made-up source MAC address for replies to health probes. Swapping a probe's MAC addresses
/// would not work: both are the VXLAN interface's own address, and the interface drops frames from
/// that address as a loop.
const REPLY_SOURCE: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Whether a packet from another node is a health probe for this node.
#[inline(always)]
pub fn is_probe(flow: &Flow) -> bool {
    flow.may_be_probe() && is_health_address(&flow.destination)
}

/// Rewrites a health probe (an ICMP echo request) into an echo reply.
///
/// # Errors
/// [`Reason::WRITE_FAILED`]: the packet may be half written and must be dropped.
#[inline(always)]
pub fn reply_to_probe(ctx: &TcContext, flow: &Flow) -> Result<(), Reason> {
    if reply_to_probe_global(ctx.skb.skb, flow) == 0 {
        Ok(())
    } else {
        Err(Reason::WRITE_FAILED)
    }
}

/// Swaps the IP addresses of a health probe and changes its ICMP type to echo reply. Returns 0 on
/// success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn reply_to_probe_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 1;
    };

    let ctx = TcContext::new(skb);
    let transport = usize::from(flow.transport);

    // Swapping the addresses does not affect the checksum, so only the new ICMP type changes it.
    let write = || {
        ctx.store(6, &REPLY_SOURCE, 0)?;
        let (request, reply) = if flow.version == 4 {
            let [.., source] = flow.source.words();
            let [.., destination] = flow.destination.words();
            ctx.store(ETHERNET_LEN + 12, &[destination, source], 0)?;
            (8, 0)
        } else {
            ctx.store(ETHERNET_LEN + 8, &flow.destination.0, 0)?;
            ctx.store(ETHERNET_LEN + 24, &flow.source.0, 0)?;
            (128, 129)
        };

        let word = |kind: u8| u64::from(u16::from_ne_bytes([kind, 0]));
        ctx.l4_csum_replace(transport + 2, word(request), word(reply), 2)?;
        ctx.store::<u8>(transport, &reply, 0)
    };
    u64::from(write().is_err())
}
