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

/// Checks whether an endpoint may send or receive a packet, and fills in the ports of a later fragment.
/// `peer` is the identity of the other side. See [`admit`].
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
    let number = check_and_report(ctx, endpoint, is_ingress, flow, peer);
    if is_ingress {
        observe_to_pod(ctx.skb.skb, flow, peer, number);
    }
    let number = if is_ingress {
        apply_proxy_rules(endpoint, flow, peer, direction as u32, number)
    } else {
        number
    };
    to_status(after_check(ctx, flow, endpoint.tag(), is_ingress, number))
}

/// Like [`check_endpoint`], for the node itself, which has neither a proxy nor connection retries.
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

/// Returns the result of [`check_endpoint_global`].
#[inline(always)]
fn check_and_report(
    ctx: &TcContext,
    endpoint: &Endpoint,
    is_ingress: bool,
    flow: &mut Flow,
    peer: u32,
) -> u64 {
    let number = check_endpoint_global(endpoint, u32::from(is_ingress), flow, peer);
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
            number | u64::from(peer) << 32,
        );
    }
    number
}

/// See [`check_endpoint`]. Returns the drop reason, or the [`ConntrackStatus`] in the second byte.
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

/// Converts 1 to ingress and 0 to egress. Without a branch, because the compiler would make a copy of the code behind it for
/// each direction, and the verifier would check both.
#[inline(always)]
fn direction_of(ingress: u32) -> Direction {
    const _: () = assert!(Direction::Ingress as u8 == 1 && Direction::Egress as u8 == 2);
    // SAFETY: the number is 1 or 2.
    unsafe { core::mem::transmute(core::hint::black_box(2 - (ingress & 1) as u8)) }
}

/// Converts the result of [`check_endpoint_global`].
#[inline(always)]
pub fn to_status(number: u64) -> Result<ConntrackStatus, Reason> {
    to_result(number & 0xff).map(|()| ConntrackStatus((number >> 8) as u8))
}

/// Reports the result of [`check_endpoint_global`], which is in the lower half of `outcome_and_peer`.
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
