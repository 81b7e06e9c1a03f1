//! Keeps BFD sessions with routers up while the agent is away, by turning each packet of a router
//! into the node's next packet.
//!
//! The program is attached to the uplinks only while the node has BFD sessions. It runs after all
//! other programs, so prefilters, drills and the host firewall apply as they do for the agent.

use aya_ebpf::{
    bindings::{BPF_F_MARK_MANGLED_0, BPF_F_NO_PREALLOC},
    btf_maps::HashMap,
    helpers::{bpf_ktime_get_ns, bpf_redirect},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use landbridge_bpf_maps::{BFD_SESSIONS_LEN, BfdKey, BfdStandIn, Direction, Reason};
use landbridge_bpf_verdict::{Flow, bfd, packet::ETHERNET_LEN};

use crate::packet::frame::{OrDrop, Outcome, PASS, finish, interface, read_packet};

const UDP_CHECKSUM_OFFSET: usize = 6;
const UDP_HEADER_LEN: usize = 8;

#[btf_map]
static BFD_SESSIONS: HashMap<
    BfdKey,
    BfdStandIn,
    { BFD_SESSIONS_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// Answers a router's BFD packet if the agent has not sent its own packet in time.
#[classifier]
pub fn bfd_stand_in(ctx: TcContext) -> i32 {
    let outcome = stand_in(&ctx);
    finish(&ctx, outcome)
}

#[inline(always)]
fn stand_in(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).is_err() || !bfd::is_control_packet(&flow) {
        return Ok(PASS);
    }

    let key = BfdKey {
        router: flow.source,
        local: flow.destination,
    };
    // SAFETY: the kernel keeps the value allocated while this program runs. If the agent replaces
    // the entry meanwhile, the time of this answer is lost, which a running agent does not need.
    let Some(session) = BFD_SESSIONS
        .get_ptr_mut(&key)
        .map(|value| unsafe { &mut *value })
    else {
        return Ok(PASS);
    };
    let Ok(request) = ctx.load::<[u32; 6]>(usize::from(flow.transport) + UDP_HEADER_LEN) else {
        return Ok(PASS);
    };

    // SAFETY: the helper takes no arguments.
    let now_ns = unsafe { bpf_ktime_get_ns() };
    let Some(answer) = bfd::answer(session, &request, now_ns) else {
        return Ok(PASS);
    };
    session.answered_at_ns = now_ns;

    swap_addresses(ctx, &flow)
        .and_then(|()| replace_datagram(ctx, &flow, session.source_port, &request, &answer))
        .ok_or(Reason::WRITE_FAILED)
        .or_drop(Direction::Ingress)?;

    // SAFETY: the helper takes only integer arguments.
    Ok(unsafe { bpf_redirect(interface(ctx), 0) } as i32)
}

/// Swaps the MAC addresses and the IP addresses, which changes no checksum. The TTL is already 255.
#[inline(always)]
fn swap_addresses(ctx: &TcContext, flow: &Flow) -> Option<()> {
    let [node_mac, router_mac] = ctx.load::<[[u8; 6]; 2]>(0).ok()?;
    ctx.store(0, &[router_mac, node_mac], 0).ok()?;

    if flow.version == 4 {
        let [.., source] = flow.source.words();
        let [.., destination] = flow.destination.words();
        ctx.store(ETHERNET_LEN + 12, &[destination, source], 0).ok()
    } else {
        ctx.store(ETHERNET_LEN + 8, &flow.destination.0, 0).ok()?;
        ctx.store(ETHERNET_LEN + 24, &flow.source.0, 0).ok()
    }
}

/// Writes the node's source port and control packet, and updates the UDP checksum.
#[inline(always)]
fn replace_datagram(
    ctx: &TcContext,
    flow: &Flow,
    source_port: [u8; 2],
    request: &[u32; 6],
    answer: &[u32; 6],
) -> Option<()> {
    let udp = usize::from(flow.transport);
    let update_checksum = |old: u32, new: u32| {
        // The flag leaves an absent checksum alone, and the number is the size of the values.
        let flags = u64::from(BPF_F_MARK_MANGLED_0) | 4;
        ctx.l4_csum_replace(udp + UDP_CHECKSUM_OFFSET, old.into(), new.into(), flags)
            .ok()
    };

    let port_word = |port: [u8; 2]| u32::from(u16::from_ne_bytes(port));
    update_checksum(port_word(flow.source_port), port_word(source_port))?;
    ctx.store(udp, &source_port, 0).ok()?;

    for (old, new) in request.iter().zip(answer) {
        update_checksum(*old, *new)?;
    }
    ctx.store(udp + UDP_HEADER_LEN, answer, 0).ok()
}
