//! Infers the health of a backend from the packets of its external clients, for outlier detection.
//! See [`progress`] for TCP, and [`datagrams`](crate::packet::datagrams) for UDP.
//!
//! Without direct server return, the backend's SYN-ACK passes this node, so accepted connections
//! are counted by [handshake tracking](crate::packet::answers) instead.

use landbridge_bpf_maps::{BackendKey, ConnectResult};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Fragment,
    conntrack::is_syn,
    packet::protocol,
    progress::{self, Finding, SequenceNumbers},
};

use crate::packet::answers::ReadSyn;
use crate::packet::datagrams::{self, Client};
use crate::state::backends::{Counts, observed};
use crate::state::connections::{index_of_external, progress_at};
use crate::state::handshakes::{handshake, now};

/// Updates a backend's outlier detection counters from a tracked packet of an external client. The
/// destination of `flow` must be the backend.
///
/// To keep the cost low, a TCP segment is inspected only if it has updated the connection's
/// conntrack entry.
#[inline(always)]
pub fn observe_external(ctx: &impl ReadSyn, flow: &Flow, status: ConntrackStatus, has_dsr: bool) {
    if flow.policy_protocol == protocol::UDP {
        datagrams::observe_request(flow, Client::External, status);
        datagrams::leave_if_ejected(flow, 0, status);
    } else if flow.policy_protocol == protocol::TCP
        && status.contains(ConntrackStatus::UPDATED)
        && flow.fragment == Fragment::WHOLE
    {
        let numbers = ctx.sequence_numbers(flow);
        let index = index_of_external(flow) as u32;
        observe_segment_global(flow, index, numbers.0, has_dsr.into());
    }
}

/// Infers from an external client's TCP segment whether the backend has accepted, responded or
/// stalled, and counts that result.
///
/// `index` is the connection's [index](index_of_external) in the connection table, and `numbers`
/// holds the segment's [`SequenceNumbers`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn observe_segment_global(
    flow: *const Flow,
    index: u32,
    numbers: u64,
    has_dsr: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(state)) = (unsafe { flow.as_ref() }, progress_at(index)) else {
        return 0;
    };
    let numbers = SequenceNumbers(numbers);

    if is_syn(flow) {
        let service = service_of_syn_global(flow, numbers.sequence(), has_dsr) as u32;
        *state = progress::begin(service, numbers);
        if has_dsr != 0 && service != BackendKey::UNKNOWN_SERVICE {
            count_finding_global(flow, service, SENT_SYN);
        }
        return 0;
    }

    let service = state.service;
    if service == BackendKey::UNKNOWN_SERVICE {
        return 0;
    }

    match progress::advance(state, flow.tcp_flags, numbers, now()) {
        Finding::Nothing => 0,
        // Without direct server return, the connection was already counted as accepted when the
        // backend's SYN-ACK passed this node.
        Finding::Answered if has_dsr == 0 => 0,
        finding => count_finding_global(flow, service, finding as u32),
    }
}

/// The outlier detection event for a SYN that was forwarded to a backend with direct server return.
/// Its value differs from all other events, which [`Finding`] defines.
const SENT_SYN: u32 = u32::MAX;

/// Returns the ID of the service that a SYN was addressed to, or 0 if this node did not select the
/// backend for the SYN.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn service_of_syn_global(flow: *const Flow, sequence: u32, has_dsr: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    if has_dsr == 0 {
        return handshake(&flow.source, sequence).map_or(0, |handshake| handshake.service.into());
    }

    let key = BackendKey::new(
        BackendKey::OUTSIDE,
        BackendKey::UNKNOWN_SERVICE,
        flow.destination,
        flow.destination_port,
    );
    observed(&key).map_or(0, |backend| backend.service.into())
}

/// Updates a backend's outlier detection counters for an external client's connection. `finding`
/// says that a SYN was forwarded ([`SENT_SYN`]), or that the backend accepted, responded or stalled
/// ([`Finding`]). Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_finding_global(flow: *const Flow, service: u32, finding: u32) -> u64 {
    use ConnectResult::{Accepted, Failed, Late, Responded, Stalled, Unanswered};

    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let mut key = BackendKey::new(
        flow.source,
        service,
        flow.destination,
        flow.destination_port,
    );
    let Some(counts) = Counts::of_external(&mut key) else {
        return 0;
    };

    if finding == SENT_SYN {
        // With direct server return, this node sees neither the backend's SYN-ACK nor its RST. So
        // count the connection as failed until the client's packets show that it was accepted.
        counts.add(Unanswered, 1);
        counts.add(Failed, 1);
    } else if finding == Finding::Answered as u32 {
        // The connection was provisionally counted as unanswered and failed when its SYN was
        // forwarded. The backend has now accepted it, so count a late reply and undo the failure.
        counts.add(Late, 1);
        counts.add(Failed, -1);
        counts.add(Accepted, 1);
    } else if finding == Finding::Responded as u32 {
        counts.add(Responded, 1);
    } else {
        counts.add(Stalled, 1);
    }
    0
}
