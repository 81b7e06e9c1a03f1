//! Recognises tunnel packets that enter or leave WireGuard, whose interface has no link layer.
//!
//! The functions read a packet from its IP header on: `load` returns the 8 bytes at an offset.

use crate::packet::protocol::{ICMP, ICMP6, UDP};

const FRAGMENT_HEADER: u8 = 44;
const IPV6_LEN: u32 = 40;
const ICMP_LEN: u32 = 8;

/// Returns the transport protocol of the IP packet at `start`, and the offset of its transport
/// header. The offset is `None` for fragments other than the first.
#[inline(always)]
fn transport(load: &impl Fn(u32) -> Option<[u8; 8]>, start: u32) -> Option<(u8, Option<u32>)> {
    let ip_header = load(start)?;
    if ip_header[0] >> 4 == 4 {
        let is_first = u16::from_be_bytes([ip_header[6], ip_header[7]]).trailing_zeros() >= 13;
        return Some((
            load(start + 8)?[1],
            is_first.then_some(start + u32::from(ip_header[0] & 0xf) * 4),
        ));
    }

    if ip_header[6] != FRAGMENT_HEADER {
        return Some((ip_header[6], Some(start + IPV6_LEN)));
    }
    let fragment = load(start + IPV6_LEN)?;
    let is_first = u16::from_be_bytes([fragment[2], fragment[3]]) >> 3 == 0;
    Some((fragment[0], is_first.then_some(start + IPV6_LEN + 8)))
}

#[inline(always)]
fn goes_to_port(load: &impl Fn(u32) -> Option<[u8; 8]>, udp: u32, port: u32) -> bool {
    load(udp).is_some_and(|header| u32::from(u16::from_be_bytes([header[2], header[3]])) == port)
}

/// Whether a packet may be tunnel traffic: it is UDP to the tunnel port, or a later UDP fragment,
/// whose port is unknown. Other nodes may send nothing else through WireGuard.
#[inline(always)]
pub fn may_be_tunnel_packet(load: &impl Fn(u32) -> Option<[u8; 8]>, port: u32) -> bool {
    matches!(transport(load, 0), Some((UDP, udp)) if udp.is_none_or(|udp| goes_to_port(load, udp, port)))
}

/// Whether a packet would expose tunnelled data, because it is a tunnel packet or an ICMP error that
/// quotes a tunnel packet.
#[inline(always)]
pub fn reveals_tunnel(load: &impl Fn(u32) -> Option<[u8; 8]>, port: u32) -> bool {
    let is_error = |protocol, offset| {
        matches!(
            (protocol, load(offset)),
            (ICMP, Some([3 | 11 | 12, ..])) | (ICMP6, Some([1..=4, ..]))
        )
    };

    let transport_header = match transport(load, 0) {
        Some((protocol, Some(offset))) if is_error(protocol, offset) => {
            transport(load, offset + ICMP_LEN)
        }
        transport_header => transport_header,
    };
    matches!(transport_header, Some((UDP, Some(udp))) if goes_to_port(load, udp, port))
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use super::*;

    fn ipv4(protocol: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
        let [high, low] = fragment.to_be_bytes();
        [
            &[0x45, 0, 0, 0, 0, 0, high, low, 64, protocol][..],
            &[0; 10],
            payload,
        ]
        .concat()
    }

    fn ipv6(protocol: u8, payload: &[u8]) -> Vec<u8> {
        [&[0x60, 0, 0, 0, 0, 0, protocol, 64][..], &[0; 32], payload].concat()
    }

    #[test]
    fn tunnel_packets_are_found_in_fragments_and_errors() {
        let (tunnel, other) = (
            [9, 9, 0x21, 0x18, 0, 0, 0, 0],
            [0x21, 0x18, 9, 9, 0, 0, 0, 0],
        );
        let error =
            |kind: u8, quoted: Vec<u8>| [&[kind, 3, 0, 0, 0, 0, 0, 0][..], &quoted].concat();
        let fragment =
            |offset: u8, udp: [u8; 8]| ipv6(44, &[[UDP, 0, 0, offset, 0, 0, 0, 0], udp].concat());
        for (packet, expected) in [
            (ipv4(UDP, 0x4000, &tunnel), (true, true)),
            (ipv4(UDP, 0x2000, &tunnel), (true, true)),
            (ipv4(UDP, 0x00b0, &other), (true, false)),
            (ipv4(UDP, 0, &other), (false, false)),
            (ipv4(6, 0, &tunnel), (false, false)),
            (ipv4(6, 0x00b0, &tunnel), (false, false)),
            (ipv4(UDP, 0, &[]), (false, false)),
            (
                ipv4(ICMP, 0, &error(3, ipv4(UDP, 0, &tunnel))),
                (false, true),
            ),
            (
                ipv4(ICMP, 0, &error(3, ipv4(UDP, 0, &other))),
                (false, false),
            ),
            (
                ipv4(ICMP, 0, &error(8, ipv4(UDP, 0, &tunnel))),
                (false, false),
            ),
            (ipv6(UDP, &tunnel), (true, true)),
            (fragment(1, tunnel), (true, true)),
            (fragment(1, other), (false, false)),
            (fragment(0xb0, other), (true, false)),
            (ipv6(ICMP6, &error(3, fragment(1, tunnel))), (false, true)),
        ] {
            let load = |at: u32| packet.get(at as usize..)?.first_chunk().copied();
            let found = (
                may_be_tunnel_packet(&load, 8472),
                reveals_tunnel(&load, 8472),
            );
            assert_eq!(found, expected, "{packet:?}");
        }
    }
}
