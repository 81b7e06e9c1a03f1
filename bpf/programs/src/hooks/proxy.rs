//! The way through the node's proxy. It has a network namespace of its own, behind an interface like that of a pod.
//!
//! ```text
//!  pod ─► from_pod ┈► to_proxy ─► proxy ─► from_proxy ─► from_pod, with a mark ─► server
//!  pod ◄─ from_proxy ◄─────────── proxy ◄─ to_proxy ◄┈ pod_reply ◄┈ any hook ◄─── server
//! ```
//!
//! The proxy sends with the address of the pod, from the pod's interface. So it gets no further than the pod's rules for layers
//! 3 and 4, and the server's policy sees the pod. It can send a pod only replies to its own connections.

use aya_ebpf::{bindings::BPF_F_INGRESS, helpers::bpf_redirect, macros::classifier, programs::TcContext};
use landbridge_bpf_maps::{Direction, Proxy, Reason, Step};
use landbridge_bpf_verdict::{
    Connections, ConntrackStatus, Flow, Fragments, Scope, conntrack::to_nanoseconds, packet::protocol,
};

use crate::packet::frame::{
    DELIVERED, DROP, Dropped, OrDrop, Outcome, deliver, finish, read_packet, redirect_to_pod, set_host_packet,
};
use crate::packet::policy::check_endpoint;
use crate::packet::tail_calls::{TailCallArgs, tail_call};
use crate::state::metrics::count;
use crate::state::proxy::{is_proxy_alive, proxy_interface, take_from_budget};
use crate::state::tables::{Maps, endpoint, identity_of};

const OUT: Direction = Direction::Egress;
const IN: Direction = Direction::Ingress;

/// Mark of a request that has been through the proxy. A pod cannot set it: its interface clears marks.
pub const FROM_PROXY: u32 = 0x4c42_0005;

/// Hands a packet to the proxy. For a request, [`TailCallArgs::peer`] is its mark.
#[classifier]
pub fn to_proxy(ctx: TcContext) -> i32 {
    let outcome = enter(&ctx);
    finish(&ctx, outcome)
}

/// Packets from the proxy.
#[classifier]
pub fn from_proxy(ctx: TcContext) -> i32 {
    let outcome = leave(&ctx);
    finish(&ctx, outcome)
}

#[inline(always)]
fn set_destination(ctx: &TcContext, mac: [u8; 6]) -> Result<(), Reason> {
    set_host_packet(ctx)?;
    ctx.store(0, &mac, 0).map_err(|_| Reason::WRITE_FAILED)
}

#[inline(always)]
fn enter(ctx: &TcContext) -> Outcome {
    let TailCallArgs { peer: mark, status } = TailCallArgs::read(ctx);
    if status.contains(ConntrackStatus::PROXIED) {
        set_destination(ctx, Proxy::MAC).or_drop(IN)?;
        // Not directly to the other end, which a program at an egress hook cannot do.
        ctx.set_mark(DELIVERED);
        // SAFETY: the helper takes two numbers.
        return Ok(unsafe { bpf_redirect(proxy_interface(), 0) } as i32);
    }
    let mut flow = Flow::default();
    read_packet(ctx, &mut flow).or_drop(OUT)?;
    if !is_proxy_alive(&flow) {
        return Err(Dropped { reason: Reason::NO_PROXY, direction: OUT });
    }
    if flow.protocol == protocol::UDP
        && endpoint(&flow.source).is_some_and(|sender| !take_from_budget(sender, &flow))
    {
        return Err(Dropped { reason: Reason::RATE_LIMITED, direction: OUT });
    }
    set_destination(ctx, Proxy::MAC).or_drop(OUT)?;
    ctx.set_mark(mark);
    Ok(redirect_to_pod(proxy_interface()))
}

#[inline(always)]
fn leave(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        return Ok(DROP);
    }
    // Only replies are known by now. A later fragment of a request overtakes its first one here.
    let has_ports = Maps.fill_in_ports(&mut flow).is_ok();
    let now = to_nanoseconds(flow.time);
    if let Some(client) = endpoint(&flow.destination)
        && has_ports
        && Maps.has_connection(&flow.replied_connection(IN, client.tag()), now)
    {
        let peer = identity_of(&flow.source);
        let status = check_endpoint(ctx, client, IN, &mut flow, peer).or_drop(IN)?;
        if status.contains(ConntrackStatus::TRANSLATED) {
            TailCallArgs { peer, status: ConntrackStatus(status.0 & !ConntrackStatus::PROXIED.0) }.write(ctx);
            return tail_call(ctx, Step::PodReply, IN);
        }
        count(Reason::FORWARDED, IN, ctx.len());
        return deliver(ctx, &flow, client).or_drop(IN);
    }
    let Some(client) = endpoint(&flow.source) else {
        return Err(Dropped { reason: Reason::INVALID_SOURCE, direction: OUT });
    };
    set_destination(ctx, client.host_mac).or_drop(OUT)?;
    ctx.set_mark(FROM_PROXY);
    // SAFETY: the helper takes two numbers.
    Ok(unsafe { bpf_redirect(client.interface, BPF_F_INGRESS.into()) } as i32)
}
