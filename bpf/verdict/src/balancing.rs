//! Tracks the connections of pods to services with L7 load balancing.
//!
//! - Only these connections are tracked under a service address. Policies apply to the proxy's
//!   upstream connections instead.
//! - Whether a connection goes through the proxy is decided once, even if the service changes
//!   later.

use landbridge_bpf_maps::{ConnectionEntry, Direction, identity};

use crate::conntrack::{Connections, closed_flags, is_syn, to_nanoseconds};
use crate::packet::Flow;

/// Whether a pod's packet belongs to a tracked connection that was redirected to the proxy. `tag`
/// identifies the pod by the low 16 bits of its interface index.
#[inline(always)]
pub fn is_with_proxy(tables: &impl Connections, flow: &Flow, tag: u16) -> bool {
    let flags = tables.connection_flags(
        &flow.connection(Direction::Egress, tag),
        to_nanoseconds(flow.time),
    );
    flags.is_some_and(|flags| {
        flags & (ConnectionEntry::PROXIED | ConnectionEntry::TRANSLATED) == ConnectionEntry::PROXIED
    })
}

/// Tracks a packet to the proxy, so that replies are allowed. Returns false if the connection table
/// has no room, or if the connection has ended.
#[inline(always)]
pub fn track(tables: &impl Connections, flow: &Flow, tag: u16) -> bool {
    let key = flow.connection(Direction::Egress, tag);
    let now = to_nanoseconds(flow.time);
    let flags = closed_flags(flow, ConnectionEntry::CLOSED_BY_SOURCE);
    if is_syn(flow) {
        tables.create_connection(&key, identity::UNKNOWN, flags, now)
    } else {
        tables.update_connection(&key, flags, now).is_some()
    }
}
