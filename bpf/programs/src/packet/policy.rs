//! Checks a packet against the connections and policies of an endpoint, and reports the verdict.

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
#[cfg(feature = "trial")]
use landbridge_bpf_maps::InjectedFault;
use landbridge_bpf_maps::{Direction, Endpoint, PolicySet, Reason};
#[cfg(feature = "trial")]
use landbridge_bpf_verdict::packet::tcp;
use landbridge_bpf_verdict::{ConntrackStatus, Flow, admit, conntrack::to_nanoseconds};

use crate::config::cluster_shift;
use crate::packet::answers::after_check;
use crate::packet::datagrams::observe_to_pod;
use crate::packet::events;
use crate::state::fences::is_fenced;
use crate::state::proxy::apply_proxy_rules;
use crate::state::tables::{Maps, to_result};

/// Checks whether an endpoint may send or receive a packet. For an IP fragment without a transport
/// header, also fills in the ports in `flow`. `peer` is the identity of the other side. See
/// [`admit`].
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn check_endpoint(
    ctx: &TcContext,
    endpoint: &Endpoint,
    direction: Direction,
    flow: &mut Flow,
    peer: u32,
) -> Result<ConntrackStatus, Reason> {
    let is_ingress = matches!(direction, Direction::Ingress);
    let packed_verdict = check_and_report(ctx, endpoint, is_ingress, flow, peer);
    if is_ingress {
        observe_to_pod(ctx.skb.skb, flow, peer, packed_verdict);
    }
    let packed_verdict = if is_ingress {
        apply_proxy_rules(endpoint, flow, peer, direction as u32, packed_verdict)
    } else {
        packed_verdict
    };
    to_status(after_check(
        ctx,
        flow,
        endpoint.tag(),
        is_ingress,
        packed_verdict,
    ))
}

/// Checks whether the host policy lets the node send or receive a packet. Unlike
/// [`check_endpoint`], this involves neither the proxy nor connection retries.
///
/// # Errors
/// The drop reason.
#[inline(always)]
pub fn check_host(
    ctx: &TcContext,
    host: &Endpoint,
    direction: Direction,
    flow: &mut Flow,
    peer: u32,
) -> Result<(), Reason> {
    to_result(
        check_and_report(
            ctx,
            host,
            matches!(direction, Direction::Ingress),
            flow,
            peer,
        ) & 0xff,
    )
}

/// Checks a packet at an endpoint, and emits a verdict event if a policy is enforced in that
/// direction. Returns the packed result of [`check_endpoint_global`].
#[inline(always)]
fn check_and_report(
    ctx: &TcContext,
    endpoint: &Endpoint,
    is_ingress: bool,
    flow: &mut Flow,
    peer: u32,
) -> u64 {
    let packed_verdict = check_endpoint_global(endpoint, u32::from(is_ingress), flow, peer);
    if (if is_ingress {
        endpoint.ingress
    } else {
        endpoint.egress
    }) != PolicySet::NOT_ENFORCED
    {
        report_verdict_global(
            ctx.skb.skb,
            endpoint,
            u32::from(is_ingress),
            flow,
            packed_verdict | u64::from(peer) << 32,
        );
    }
    packed_verdict
}

/// Runs connection tracking and the policy check for a packet at an endpoint. `ingress` is 1 for a
/// packet to the endpoint, and `peer` is the identity of the other side. Returns a drop reason in
/// the first byte, or the [`ConntrackStatus`] in the second byte.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn check_endpoint_global(
    endpoint: *const Endpoint,
    ingress: u32,
    flow: *mut Flow,
    peer: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the flow exclusively.
    let (Some(endpoint), Some(flow)) = (unsafe { endpoint.as_ref() }, unsafe { flow.as_mut() })
    else {
        return u64::from(Reason::POLICY_DENIED.0);
    };

    #[cfg(feature = "trial")]
    if crate::trial::has_fault(InjectedFault::PolicySkippedForReplies)
        && flow.tcp_flags & tcp::ACK != 0
    {
        return 0;
    }

    // If a pod has reused the IP of a deleted pod, drop its traffic with nodes that may still
    // attribute the IP to the deleted pod.
    if is_fenced(endpoint.interface, ingress, flow, peer) != 0 {
        return u64::from(Reason::REUSED_ADDRESS.0);
    }

    let now = to_nanoseconds(flow.time);
    match admit(
        &Maps,
        endpoint,
        direction_of(ingress),
        flow,
        peer,
        now,
        cluster_shift(),
    ) {
        Ok(status) => u64::from(status.0) << 8,
        Err(reason) => u64::from(reason.0),
    }
}

/// Converts 1 to ingress and 0 to egress. The conversion avoids a branch, because the compiler
/// would duplicate the following code for each direction, and the verifier would check both copies.
#[inline(always)]
fn direction_of(ingress: u32) -> Direction {
    const _: () = assert!(Direction::Ingress as u8 == 1 && Direction::Egress as u8 == 2);
    // SAFETY: the value is 1 or 2, and both are valid `Direction` discriminants.
    unsafe { core::mem::transmute(core::hint::black_box(2 - (ingress & 1) as u8)) }
}

/// Unpacks the result of [`check_endpoint_global`] into a connection tracking status or a drop
/// reason.
#[inline(always)]
pub fn to_status(packed_verdict: u64) -> Result<ConntrackStatus, Reason> {
    to_result(packed_verdict & 0xff).map(|()| ConntrackStatus((packed_verdict >> 8) as u8))
}

/// Emits a policy verdict event. `outcome_and_peer` holds the result of [`check_endpoint_global`]
/// in its lower half, and the peer's identity in its upper half.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn report_verdict_global(
    skb: *mut __sk_buff,
    endpoint: *const Endpoint,
    ingress: u32,
    flow: *const Flow,
    outcome_and_peer: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    if let (Some(endpoint), Some(flow)) = (unsafe { endpoint.as_ref() }, unsafe { flow.as_ref() }) {
        let identities = (endpoint.identity, (outcome_and_peer >> 32) as u32);
        events::policy_verdict(
            skb,
            flow,
            direction_of(ingress),
            identities,
            to_status(outcome_and_peer),
        );
    }
    0
}
