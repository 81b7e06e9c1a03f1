//! Finds dropped packets of a connection among the recent flows.

use std::time::{Duration, SystemTime};

use landbridge_agent_mesh::FirstPacket;
use landbridge_api::trace::RecentDrops;
use landbridge_bpf_maps::{Address, EventKind, Reason};
use tokio::sync::watch;
use tokio::task::yield_now;

use super::ring::{CHUNK_LEN, Entry, FlowRing};
use crate::flows::flow::{Flow, FlowDetails, FlowEndpoint, Verdict};

/// How far back in time the recent flows are searched for dropped packets.
const PERIOD: Duration = Duration::from_mins(5);

/// Counts the packets dropped within `PERIOD` that have the addresses, protocol and destination port
/// of `packet`, and reports the time and reason of the latest drop. Returns `None` if there were none.
pub(crate) async fn recent_drops(
    ring: &watch::Receiver<FlowRing>,
    packet: &FirstPacket,
    now: SystemTime,
) -> Option<RecentDrops> {
    let since = now.checked_sub(PERIOD)?;
    let mut packets = 0;
    let mut latest_drop = None;

    // Scan the flow buffer backwards in chunks, so that its writer is never blocked for long.
    let mut end = ring.borrow().end();
    'search: loop {
        let chunk = ring
            .borrow()
            .read(end.saturating_sub(CHUNK_LEN as u64)..end);
        end -= chunk.entries.len() as u64;
        if chunk.entries.is_empty() {
            break;
        }

        for entry in chunk.entries.iter().rev() {
            let Entry::Flow(flow) = entry else { continue };
            if flow.time < since {
                break 'search;
            }
            // Skip requests that the proxy denied. They have no drop reason, and do not mean that
            // the connection was blocked.
            if let Some(reason) = flow.drop_reason
                && is_drop_of(flow, packet)
            {
                packets += 1;
                latest_drop.get_or_insert((flow.time, reason));
            }
        }
        yield_now().await;
    }

    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (drop_time, reason) = latest_drop?;
    let reason = Reason::name(reason).to_owned();
    let last_millis_ago = millis(now.duration_since(drop_time).unwrap_or_default());
    Some(RecentDrops {
        packets,
        last_millis_ago,
        period_millis: millis(PERIOD),
        reason,
    })
}

fn is_drop_of(flow: &Flow, packet: &FirstPacket) -> bool {
    let has_address = |endpoint: &Option<FlowEndpoint>, address: Address| {
        endpoint
            .as_ref()
            .is_some_and(|endpoint| Address::from(endpoint.address) == address)
    };
    let is_same_port = match &flow.details {
        FlowDetails::Packet(details) if details.icmp_type.is_some() => {
            details.icmp_type == Some(packet.port)
        }
        _ => flow
            .destination
            .as_ref()
            .is_some_and(|destination| destination.port == packet.port),
    };
    // A policy drop also produces a verdict event, which must not be counted a second time.
    let is_verdict = matches!(&flow.details, FlowDetails::Packet(details) if details.kind == EventKind::PolicyVerdict);

    flow.verdict == Verdict::Dropped
        && !is_verdict
        && flow.protocol == packet.protocol
        && is_same_port
        && has_address(&flow.source, packet.source)
        && has_address(&flow.destination, packet.destination)
}
