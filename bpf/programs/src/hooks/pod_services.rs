//! Translates service addresses in the packets of this node's pods, if no socket program has
//! already done so.
//!
//! ```text
//!  pod ─► from_pod ┈► pod_dnat ┈► pod_to_backend ┬─► like from_pod: to a pod, another node or outside
//!                                                └┈► pod_hairpin ─► the pod itself is the backend
//!  pod ◄─ pod_reply ◄┈ from_pod, pod_to_backend, from_overlay, from_uplink
//! ```
//!
//! Dotted arrows are [tail calls](crate::packet::tail_calls). `to_pod` translates the replies that
//! arrive through the kernel's network stack. A tail-called program does not repeat a policy check
//! that its caller has made.

use aya_ebpf::{macros::classifier, programs::TcContext};
use landbridge_bpf_maps::{Direction, Endpoint, Reason, ServiceFlow, Step, TracePoint, identity};
use landbridge_bpf_verdict::{ConntrackStatus, Flow, Fragments, Scope, icmp_error::IcmpError};

use crate::hooks::pod::drop_with_error;
use crate::packet::events::{trace, trace_arrival};
use crate::packet::frame::{
    DROP, Dropped, OrDrop, Outcome, PASS, deliver, finish, is_ttl_expired, read_packet,
};
use crate::packet::icmp_error::tunnel_mtu_error;
use crate::packet::tail_calls::{Refusal, TailCallArgs, tail_call};
use crate::services::nat::{self, dnat_to, find_backend, reverse_dnat};
use crate::state::connections::is_reply;
use crate::state::metrics::count;
use crate::state::tables::{Maps, endpoint, has_tunnel, ipcache_entry, is_unused};

const OUT: Direction = Direction::Egress;
const IN: Direction = Direction::Ingress;

/// The MTU argument for ICMP errors other than "packet too big".
const NO_MTU: u16 = 0;

/// Selects the backend for a packet of a pod, and sets it as the destination.
#[classifier]
pub fn pod_dnat(ctx: TcContext) -> i32 {
    let outcome = dnat(&ctx);
    finish(&ctx, outcome)
}

/// Restores the service address as the source of a reply, and delivers the reply to the client pod.
#[classifier]
pub fn pod_reply(ctx: TcContext) -> i32 {
    let is_for_proxy = TailCallArgs::read(&ctx)
        .status
        .contains(ConntrackStatus::PROXIED);
    let outcome = if is_for_proxy {
        tail_call(&ctx, Step::ToProxy, IN)
    } else {
        deliver_changed(&ctx, reverse_dnat)
    };
    finish(&ctx, outcome)
}

/// Delivers a service packet whose selected backend is the sending pod itself. The source is
/// rewritten to the hairpin address, so that the reply leaves the pod and can be translated back.
#[classifier]
pub fn pod_hairpin(ctx: TcContext) -> i32 {
    let outcome = deliver_changed(&ctx, |ctx, flow, _| nat::hairpin_snat(ctx, flow));
    finish(&ctx, outcome)
}

/// Rewrites the destination of a pod's packet from a service to a backend, and continues in
/// `pod_to_backend`. A packet that cannot be forwarded is answered with an ICMP error.
#[inline(always)]
fn dnat(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        return Ok(PASS);
    }
    let Some(sender) = endpoint(&flow.source) else {
        return Err(Dropped {
            reason: Reason::INVALID_SOURCE,
            direction: OUT,
        });
    };

    trace_arrival(
        ctx,
        &flow,
        TracePoint::FromEndpoint,
        OUT,
        (sender.identity, identity::UNKNOWN),
    );

    // Check the TTL before the translation, because an ICMP error must quote the packet as the pod
    // sent it.
    if is_ttl_expired(&flow) {
        return refuse(ctx, Reason::TTL_EXCEEDED, NO_MTU);
    }

    // Select the backend. If no backend is available, tell the pod with an ICMP error. Any other
    // failure drops the packet silently.
    let mut receiver = ServiceFlow::default();
    let backend_lookup = match find_backend(ctx, &mut flow, sender, &mut receiver) {
        Err(reason @ (Reason::NO_SERVICE_BACKEND | Reason::CONNECTION_LIMIT)) => Err(reason),
        // Refuse a packet to an address in a service CIDR that matches no service. Replies are
        // exempt, because a real host with such an address may have connected to the pod.
        Ok(false) if is_unused(&flow.destination) && !is_reply(&flow, sender) => {
            Err(Reason::NO_SERVICE_BACKEND)
        }
        lookup_result => Ok(lookup_result.or_drop(OUT)?),
    };
    let needs_translation = match backend_lookup {
        Ok(needs_translation) => needs_translation,
        Err(reason) => return refuse(ctx, reason, NO_MTU),
    };

    // Rewrite the packet's destination, unless it is too big for the tunnel to the backend's node.
    if needs_translation {
        let node = ipcache_entry(&receiver.address).node;
        if has_tunnel(node)
            && let Some(IcmpError::PacketTooBig(mtu)) =
                tunnel_mtu_error(ctx, &flow, node).or_drop(OUT)?
        {
            return refuse(ctx, Reason::FRAGMENTATION_NEEDED, mtu);
        }
        dnat_to(ctx, &mut flow, &mut receiver).or_drop(OUT)?;
    }

    tail_call(ctx, Step::PodToBackend, OUT)
}

/// Continues with the program that sends the pod an ICMP error. `mtu` is 0 unless the packet is too
/// big.
#[inline(always)]
fn refuse(ctx: &TcContext, reason: Reason, mtu: u16) -> Outcome {
    Refusal {
        reason,
        mtu,
        is_for_pod: true,
    }
    .write(ctx);
    tail_call(ctx, Step::ServiceError, OUT)
}

/// Drops a pod's packet to a service, and sends the pod the ICMP error that the previous program
/// requested in the tail call arguments ([`Refusal`]).
#[inline(always)]
pub fn send_error(ctx: &TcContext) -> Outcome {
    let refusal = Refusal::read(ctx);
    let mut flow = Flow::default();
    read_packet(ctx, &mut flow).or_drop(OUT)?;

    let Some(sender) = endpoint(&flow.source) else {
        return Ok(DROP);
    };
    Ok(drop_with_error(
        ctx,
        &flow,
        sender.interface,
        refusal.error(),
        refusal.reason,
    ))
}

/// Rewrites a packet with `change` and delivers it to its destination pod. The previous program has
/// already enforced policy, and passes its result in [`TailCallArgs`].
#[inline(always)]
fn deliver_changed(
    ctx: &TcContext,
    change: impl Fn(&TcContext, &mut Flow, &Endpoint) -> Result<(), Reason>,
) -> Outcome {
    let TailCallArgs { peer, status } = TailCallArgs::read(ctx);
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(IN)? == Scope::Link {
        return Ok(PASS);
    }
    Maps.fill_in_ports(&mut flow).or_drop(IN)?;

    let Some(receiver) = endpoint(&flow.destination) else {
        return Err(Dropped {
            reason: Reason::UNKNOWN_TARGET,
            direction: IN,
        });
    };

    let len = ctx.len();
    change(ctx, &mut flow, receiver).or_drop(IN)?;
    let action = deliver(ctx, &flow, receiver).or_drop(IN)?;
    count(Reason::FORWARDED, IN, len);
    trace(
        ctx,
        &flow,
        TracePoint::ToEndpoint,
        IN,
        (peer, receiver.identity),
        status,
    );
    Ok(action)
}
