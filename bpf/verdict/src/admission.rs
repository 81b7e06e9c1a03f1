//! Applies connection tracking and policy to a packet at an endpoint.
//!
//! ```text
//!  reply of a tracked connection?        ─ yes ─► allowed
//!     │ no
//!  policy set of this direction allows?  ─ no ──► dropped
//!     │ yes
//!  connection is tracked, so that replies pass ─► allowed
//! ```
//!
//! Invariants:
//! - Every packet of the side that opened a connection is checked against the rules in force. A rule that is
//!   removed therefore ends running connections, too.
//! - Connections are tracked even where no policy is enforced, so that their replies still pass when the
//!   first policy comes into force.
//! - A TCP SYN and an ICMP request never count as replies.
//! - A SYN-ACK without a tracked connection is dropped. Another TCP packet without one is checked like a
//!   first packet, so that connections survive the loss of their entry; a RST creates no entry.
//! - Later fragments are checked with the ports of the first one.
//! - Connections belong to a pod, not to its address: a new pod with a reused address inherits none.
//! - A connection to a service is marked at the client, so that replies get the service's address. For a
//!   client outside of the mesh it is marked at the backend as well ([`Translated`]).
//! - In audit mode, packets that policy denies pass and are tracked like all others.
//! - A pod is no router: it may send ICMP errors only about packets that it received itself.

use landbridge_bpf_maps::{ConnectionEntry, Direction, Endpoint, Reason, identity};

use crate::conntrack::{
    Connections, ConntrackStatus, closed_flags, is_syn, is_syn_ack, reply_flags,
};
use crate::fragment::Fragments;
use crate::identity::{Ipcache, is_allocated};
use crate::packet::{Flow, Translated, protocol, tcp};
use crate::policy::{Decision, PolicyQuery, Rules, lacks_authentication};
use crate::stack::reloaded;

/// Checks whether `endpoint` may send (egress) or receive (ingress) a packet, and tracks its connection.
///
/// `peer` is the identity of the other side, `now` the monotonic clock in nanoseconds, and `shift` the number
/// of identity bits below the cluster ID.
///
/// # Errors
/// [`Reason::POLICY_DENIED`], [`Reason::POLICY_DENIED_BY_DENYLIST`], [`Reason::CONNECTION_NOT_TRACKED`],
/// [`Reason::AUTHENTICATION_REQUIRED`], [`Reason::INVALID_CONNECTION`], [`Reason::FRAGMENT_NOT_FOUND`], or [`Reason::INVALID_PACKET`] for an ICMP
/// error of a pod about a packet that it did not receive. With [`Reason::CONNECTION_CONFLICT`], a packet that the pod sends
/// [needs an alias](crate::service_nat::needs_alias).
#[inline(always)]
pub fn admit<T: Rules + Ipcache + Connections + Fragments>(
    tables: &T,
    endpoint: &Endpoint,
    direction: Direction,
    flow: &mut Flow,
    peer: u32,
    now: u64,
    shift: u32,
) -> Result<ConntrackStatus, Reason> {
    tables.fill_in_ports(flow)?;
    let status = check(tables, endpoint, direction, flow, peer, now, shift)?;
    tables.remember_ports(flow);
    Ok(status)
}

/// Applies connection tracking and policy to a packet whose ports are known. See [`admit`] for the
/// parameters and errors.
///
/// Replies and ICMP errors of a tracked connection pass immediately. Any other packet must be
/// allowed by the endpoint's policy, and then updates or creates its tracked connection.
#[inline(always)]
fn check<T: Rules + Ipcache + Connections>(
    tables: &T,
    endpoint: &Endpoint,
    direction: Direction,
    flow: &Flow,
    peer: u32,
    now: u64,
    shift: u32,
) -> Result<ConntrackStatus, Reason> {
    // A pod is not a router, so it may send ICMP errors only about packets addressed to itself.
    let is_from_pod = matches!(direction, Direction::Egress) || is_allocated(peer);
    if is_from_pod && flow.is_error() && flow.origin != flow.source {
        return Err(Reason::INVALID_PACKET);
    }

    // Replies on a tracked connection pass without a policy check.
    if !is_syn(flow) && !flow.is_request() {
        let reply_key = reloaded(flow).replied_connection(direction, endpoint.tag());
        if flow.is_error() {
            if let Some(flags) = tables.connection_flags(&reply_key, now) {
                return Ok(ConntrackStatus::REPLY.union(ConntrackStatus::from_flags(flags)));
            }
        } else if let Some(status) = tables.update_connection(&reply_key, reply_flags(flow), now) {
            return Ok(ConntrackStatus::REPLY.union(status));
        }
    }

    if flow.is_error()
        && let Some(flags) =
            tables.connection_flags(&reloaded(flow).connection(direction, endpoint.tag()), now)
    {
        // The ICMP error is about a reply on a tracked connection, so it needs no policy check.
        return Ok(ConntrackStatus::from_flags(
            flags & ConnectionEntry::PROXIED,
        ));
    }

    // Check the packet against the endpoint's policy for this direction.
    let (set, unused_forms) = match direction {
        Direction::Ingress => (endpoint.ingress, endpoint.ingress_unused_forms),
        Direction::Egress => (endpoint.egress, endpoint.egress_unused_forms),
    };
    // The node may always reach its own pods, because kubelet probes come from there.
    let from_host = matches!(direction, Direction::Ingress) && peer == identity::HOST;
    let mut audited = ConntrackStatus::default();
    if !from_host {
        let mut query = PolicyQuery {
            set,
            peer,
            shift,
            protocol: flow.policy_protocol,
            port: flow.policy_port,
            port_prefixes: endpoint.port_prefixes,
            unused_forms,
        };
        let verdicts = tables.matching_for(&mut query, flow, direction);
        match Decision::of(verdicts) {
            Decision::Allow if !lacks_authentication(verdicts, flow, direction, peer) => {}
            // A pod may always reach itself, so it may do so through a service, too.
            _ if flow.is_hairpin() => {}
            // In audit mode, a denied packet passes and is only flagged.
            _ if endpoint.flags & audit_flags(direction, peer) != 0 => {
                audited = ConntrackStatus::AUDITED;
            }
            Decision::Allow => return Err(Reason::AUTHENTICATION_REQUIRED),
            Decision::Deny => return Err(Reason::POLICY_DENIED_BY_DENYLIST),
            Decision::NoMatch => return Err(Reason::POLICY_DENIED),
        }
    }

    // An ICMP error never creates a tracked connection.
    if flow.is_error() {
        return Ok(ConntrackStatus::default());
    }

    // Record the allowed packet in the connection tracking map. The map key is rebuilt rather than
    // kept from earlier, so that it can share BPF stack space with the policy lookup.
    let connection = reloaded(flow).connection(direction, endpoint.tag());
    let flags =
        closed_flags(flow, ConnectionEntry::CLOSED_BY_SOURCE) | translated_flag(flow, direction);

    // Update the packet's connection tracking entry, unless the packet is a SYN. A SYN starts a new
    // connection even if it reuses the ports of an old one.
    if !is_syn(flow) {
        if let Some(status) = tables.update_connection(&connection, flags, now) {
            let kept_flags = ConntrackStatus::UPDATED
                .union(ConntrackStatus::PROXIED)
                .union(ConntrackStatus::ENDED);
            return Ok(ConntrackStatus(status.0 & kept_flags.0).union(audited));
        }
        if is_syn_ack(flow) {
            return Err(Reason::INVALID_CONNECTION);
        }
    }

    // A new connection must not overwrite the tracking entry of a connection to a service, which
    // may have the same addresses and ports after translation to a backend.
    if may_need_alias(reloaded(flow), direction) && tables.needs_alias(&connection, now) {
        return Err(Reason::CONNECTION_CONFLICT);
    }
    // A RST of an unknown connection passes without being tracked.
    if !is_syn(flow) && flow.tcp_flags & tcp::RST != 0 {
        return Ok(ConntrackStatus::default());
    }

    if tables.create_connection(&connection, peer, flags, now) {
        Ok(ConntrackStatus::NEW
            .union(ConntrackStatus::UPDATED)
            .union(audited))
    } else {
        Err(Reason::CONNECTION_NOT_TRACKED)
    }
}

/// Returns a mask of the endpoint flags that enable audit mode for traffic from or to the identity
/// `peer`. In audit mode, packets pass even if policy denies them.
#[inline(always)]
fn audit_flags(direction: Direction, peer: u32) -> u32 {
    let is_from_world = matches!(direction, Direction::Ingress) && peer == identity::WORLD;
    Endpoint::AUDIT | (Endpoint::AUDIT_WORLD * u32::from(is_from_world))
}

/// Whether to check that a packet's addresses and ports are not already used by a connection that
/// was translated from a service address to a backend.
///
/// If they are, a packet from a pod gets a different source port. A packet to a pod cannot get a
/// different port, so a colliding SYN is dropped, while a datagram is not checked and replaces the
/// tracked connection.
#[inline(always)]
fn may_need_alias(flow: &Flow, direction: Direction) -> bool {
    let is_from_pod = matches!(direction, Direction::Egress)
        && matches!(flow.protocol, protocol::TCP | protocol::UDP);
    flow.translated == Translated::NOT && (is_from_pod || is_syn(flow))
}

/// Returns [`ConnectionEntry::TRANSLATED`] if this endpoint must rewrite the source of replies to
/// the service address, otherwise 0.
#[inline(always)]
const fn translated_flag(flow: &Flow, direction: Direction) -> u32 {
    ConnectionEntry::TRANSLATED * flow.translated.applies_to(direction)
}

#[cfg(test)]
mod tests;
