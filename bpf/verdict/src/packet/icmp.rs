//! Parses ICMP (RFC 792) and `ICMPv6` (RFC 4443) messages.

use landbridge_bpf_maps::Reason;

use super::{Flow, IcmpKind, Packet, Scope, first, has_ports, ipv4, ipv6, protocol};

/// Returns the IP protocol number of ICMP for IP version 4 or 6.
#[inline(always)]
pub(crate) const fn icmp_protocol(version: u8) -> u8 {
    if version == 4 {
        protocol::ICMP
    } else {
        protocol::ICMP6
    }
}

/// Whether an ICMP message carries an identifier, as echo and timestamp requests and their replies
/// do.
#[inline(always)]
const fn has_identifier(protocol: u8, kind: u8) -> bool {
    match protocol {
        protocol::ICMP => matches!(kind, 0 | 8 | 13 | 14),
        _ => matches!(kind, 128 | 129),
    }
}

/// Whether an ICMP message is an echo request or a timestamp request.
#[inline(always)]
pub(super) const fn is_request(protocol: u8, kind: u8) -> bool {
    match protocol {
        protocol::ICMP => matches!(kind, 8 | 13),
        protocol::ICMP6 => kind == 128,
        _ => false,
    }
}

/// Whether an ICMP message is an error: destination unreachable, packet too big, time exceeded or
/// parameter problem.
#[inline(always)]
pub(super) const fn is_error(protocol: u8, kind: u8) -> bool {
    match protocol {
        protocol::ICMP => matches!(kind, 3 | 11 | 12),
        protocol::ICMP6 => matches!(kind, 1..=4),
        _ => false,
    }
}

/// Whether an ICMP message is for the local link only: multicast listener discovery, router or
/// neighbour discovery, or a redirect (RFC 2710, 3810, 4861).
#[inline(always)]
const fn is_link_message(protocol: u8, kind: u8) -> bool {
    protocol == protocol::ICMP6 && matches!(kind, 130..=137 | 143)
}

/// Parses the ICMP message at `offset` into `flow`. An echo identifier is stored as both ports.
#[inline(always)]
pub(super) fn read<P: Packet + ?Sized>(
    packet: &P,
    offset: usize,
    flow: &mut Flow,
) -> Result<Scope, Reason> {
    let [kind, rest] = packet.words(offset).ok_or(Reason::INVALID_PACKET)?;
    let [kind, _] = first(kind);
    if is_link_message(flow.protocol, kind) {
        return Ok(Scope::Link);
    }

    flow.policy_port[1] = kind;
    flow.icmp_kind = IcmpKind::of(flow.protocol, kind);
    if has_identifier(flow.protocol, kind) {
        flow.source_port = first(rest);
        flow.destination_port = first(rest);
    } else if flow.is_error() {
        match Reason(read_quoted(packet, offset + 8, flow)) {
            Reason::FORWARDED => {}
            reason => return Err(reason),
        }
    }
    Ok(Scope::Network)
}

/// Parses the packet that an ICMP error quotes at `offset`, and updates `flow` to refer to the quoted
/// packet's connection. Returns the drop reason, or [`Reason::FORWARDED`] on success.
///
/// The function is not inlined, so that it gets its own stack frame.
#[inline(never)]
fn read_quoted<P: Packet + ?Sized>(packet: &P, offset: usize, flow: &mut Flow) -> u8 {
    match try_read_quoted(packet, offset, flow) {
        Ok(()) => Reason::FORWARDED.0,
        Err(reason) => reason.0,
    }
}

#[inline(always)]
fn try_read_quoted<P: Packet + ?Sized>(
    packet: &P,
    offset: usize,
    flow: &mut Flow,
) -> Result<(), Reason> {
    let transport = if flow.version == 4 {
        ipv4::read_quoted(packet, offset, flow)?
    } else {
        ipv6::read_quoted(packet, offset, flow)?
    };

    // RFC 792 and RFC 4443 guarantee that an ICMP error quotes 8 bytes of the transport header.
    let [begin, rest] = packet.words(transport).ok_or(Reason::INVALID_PACKET)?;
    if has_ports(flow.protocol) {
        flow.destination_port = first(begin);
        flow.source_port = super::second(begin);
    } else if flow.protocol == icmp_protocol(flow.version)
        && has_identifier(flow.protocol, first(begin)[0])
    {
        flow.source_port = first(rest);
        flow.destination_port = first(rest);
    }
    Ok(())
}
