//! ICMP errors that the node sends about packets that it drops (RFC 792, RFC 4443).
//!
//! Each error is built as an IP packet without an Ethernet header, and returned as 32-bit words in
//! network byte order.

use landbridge_bpf_maps::{Address, NodeEntry};

use crate::packet::protocol;

/// The kind of an ICMP error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IcmpError {
    /// The packet is larger than this MTU and may not be fragmented.
    PacketTooBig(u16),
    TimeExceeded,
    /// Nothing uses the address and port. A TCP client gets "connection refused".
    PortUnreachable,
}

/// The header fields of an ICMP or ICMPv6 error, except for the checksum. Passing plain values lets
/// the verifier check the code that builds the message once for all kinds of errors.
#[derive(Clone, Copy, Debug)]
pub struct IcmpHeader {
    pub kind: u8,
    pub code: u8,
    /// The last 4 bytes of the ICMP header, in network byte order.
    pub rest: u32,
}

impl IcmpError {
    /// Returns the ICMP header of this error for IP version 4 or 6.
    #[inline(always)]
    #[must_use]
    pub const fn header(self, version: u8) -> IcmpHeader {
        let is_v4 = version == 4;
        let (kind, code, rest) = match self {
            // ICMP and ICMPv6 both carry the MTU in the last two bytes of the header.
            Self::PacketTooBig(mtu) => (
                if is_v4 { 3 } else { 2 },
                if is_v4 { 4 } else { 0 },
                mtu as u32,
            ),
            Self::TimeExceeded => (if is_v4 { 11 } else { 3 }, 0, 0),
            Self::PortUnreachable => (if is_v4 { 3 } else { 1 }, if is_v4 { 3 } else { 4 }, 0),
        };
        IcmpHeader {
            kind,
            code,
            rest: rest.to_be(),
        }
    }
}

/// Number of 32-bit words that an ICMP error quotes from an IPv4 packet: the header without
/// options, and 8 more bytes.
pub const QUOTED4: usize = 7;
/// Number of 32-bit words that an ICMP error quotes from an IPv6 packet: the header and 16 more
/// bytes. This includes the ports of a fragment, which the sender needs to find its socket.
pub const QUOTED6: usize = 14;
pub const ERROR4: usize = 7 + QUOTED4;
pub const ERROR6: usize = 12 + QUOTED6;

/// Number of 32-bit words in an IPv6 header.
pub(crate) const HEADER6: usize = 10;
/// The TTL or hop limit of the ICMP errors that the datapath generates.
const HOPS: u8 = 64;

/// Builds an ICMP error, including its IP header, from `router` to the sender of the `quoted` packet.
#[inline(always)]
#[must_use]
pub fn error4(router: [u8; 4], header: IcmpHeader, quoted: &[u32; QUOTED4]) -> [u32; ERROR4] {
    let IcmpHeader { kind, code, rest } = header;
    const LEN: u8 = len_of(ERROR4);
    let [_, _, _, sender, ..] = *quoted;

    let mut words = [0; ERROR4];
    words[0] = u32::from_ne_bytes([0x45, 0, 0, LEN]);
    words[2] = u32::from_ne_bytes([HOPS, protocol::ICMP, 0, 0]);
    words[3] = u32::from_ne_bytes(router);
    words[4] = sender;
    words[2] = u32::from_ne_bytes(with_checksum([HOPS, protocol::ICMP], sum(&words[..5])));

    words[6] = rest;
    words[7..].copy_from_slice(quoted);
    words[5] = u32::from_ne_bytes([kind, code, 0, 0]);
    words[5] = u32::from_ne_bytes(with_checksum([kind, code], sum(&words[5..])));
    words
}

/// Builds an ICMPv6 error, including its IP header, from `router` to the sender of the `quoted`
/// packet.
#[inline(always)]
#[must_use]
pub fn error6(router: &Address, header: IcmpHeader, quoted: &[u32; QUOTED6]) -> [u32; ERROR6] {
    let IcmpHeader { kind, code, rest } = header;
    let [_, _, a, b, c, d, ..] = *quoted;
    let mut words = [0; ERROR6];
    header6(&mut words, HOPS, router, [a, b, c, d]);
    words[11] = rest;
    words[12..].copy_from_slice(quoted);
    words[10] = u32::from_ne_bytes([kind, code, 0, 0]);
    words[10] = u32::from_ne_bytes(with_checksum([kind, code], sum6(&words)));
    words
}

#[inline(always)]
pub(crate) fn header6<const N: usize>(
    words: &mut [u32; N],
    hops: u8,
    source: &Address,
    destination: [u32; 4],
) {
    words[0] = u32::from_ne_bytes([0x60, 0, 0, 0]);
    words[1] = u32::from_ne_bytes([0, const { len_of(N - HEADER6) }, protocol::ICMP6, hops]);
    words[2..6].copy_from_slice(&source.words());
    words[6..10].copy_from_slice(&destination);
}

/// Converts a length in 32-bit words to a length in bytes.
const fn len_of(words: usize) -> u8 {
    let len = words * 4;
    assert!(len <= u8::MAX as usize);
    #[expect(clippy::cast_possible_truncation, reason = "it is asserted above")]
    {
        len as u8
    }
}

/// Adds up 32-bit words for an Internet checksum (RFC 1071), without folding the sum to 16 bits.
#[inline(always)]
pub(crate) fn sum(words: &[u32]) -> u64 {
    words.iter().map(|word| u64::from(*word)).sum()
}

/// Returns the unfolded checksum sum of an ICMPv6 message, including its pseudo-header.
#[inline(always)]
pub(crate) fn sum6<const N: usize>(words: &[u32; N]) -> u64 {
    let pseudo = u32::from(const { len_of(N - HEADER6) }).to_be();
    sum(&words[2..]) + u64::from(pseudo) + u64::from(u32::from(protocol::ICMP6).to_be())
}

/// Builds a four-byte header word from two leading bytes, such as the ICMP type and code, and the
/// 16-bit Internet checksum that `sum` folds into.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "it is folded")]
pub(crate) fn with_checksum([a, b]: [u8; 2], sum: u64) -> [u8; 4] {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    let [c, d] = (!(sum as u16)).to_ne_bytes();
    [a, b, c, d]
}

/// Returns the MTU of the tunnel to a node for packets of the given IP version, or 0 for no limit.
///
/// `overlay_mtu` is the MTU that this node's interfaces allow for a tunnel over IPv4.
#[inline(always)]
pub fn tunnel_mtu(node: &NodeEntry, overlay_mtu: u32, version: u8) -> u32 {
    /// An IPv6 header is longer than an IPv4 header by this many bytes.
    const LONGER_HEADER: u32 = 20;
    /// The minimum IPv6 MTU. Senders ignore smaller values (RFC 8201, section 4).
    const SMALLEST6: u32 = 1280;

    let interface_mtu = if node.underlay.is_ipv4() {
        overlay_mtu
    } else {
        overlay_mtu.saturating_sub(LONGER_HEADER)
    };
    match node.mtu {
        0 => interface_mtu,
        path_mtu => interface_mtu.min(if version == 4 {
            path_mtu
        } else {
            path_mtu.max(SMALLEST6)
        }),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::vec::Vec;

    use super::*;
    use crate::packet::{Flow, Scope, TYPE_IPV4, TYPE_IPV6, parse};

    pub(crate) fn bytes(words: &[u32]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_ne_bytes()).collect()
    }

    fn words<const N: usize>(bytes: &[u8]) -> [u32; N] {
        core::array::from_fn(|place| {
            u32::from_ne_bytes(bytes[4 * place..4 * place + 4].try_into().unwrap())
        })
    }

    /// Computes the checksum byte by byte (RFC 1071): 0 if the data includes its correct checksum.
    fn check(parts: &[&[u8]]) -> u16 {
        let mut sum = 0u32;
        for part in parts {
            sum += part
                .chunks(2)
                .map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]])))
                .sum::<u32>();
        }
        while sum >> 16 != 0 {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        !u16::try_from(sum).unwrap()
    }

    pub(crate) fn check6(packet: &[u8]) -> u16 {
        let len = u32::try_from(packet.len() - 40).unwrap().to_be_bytes();
        check(&[
            &packet[8..40],
            &len,
            &[0, 0, 0, protocol::ICMP6],
            &packet[40..],
        ])
    }

    fn frame(kind: [u8; 2], packet: &[u8]) -> Vec<u8> {
        [&[0; 12][..], &kind, packet].concat()
    }

    const SENT4: [u8; 28] = [
        0x45, 0, 5, 220, 1, 2, 0x40, 0, 1, 6, 9, 9, 10, 1, 1, 10, 10, 2, 1, 10, 0x9c, 0x40, 1, 187,
        1, 2, 3, 4,
    ];

    #[test]
    fn errors_are_valid_and_go_to_the_sender() {
        let router = [10, 1, 1, 1];
        for (trouble, expected) in [
            (IcmpError::PacketTooBig(1400), [3, 4, 0, 0, 5, 120]),
            (IcmpError::TimeExceeded, [11, 0, 0, 0, 0, 0]),
            (IcmpError::PortUnreachable, [3, 3, 0, 0, 0, 0]),
        ] {
            let error = bytes(&error4(router, trouble.header(4), &words(&SENT4)));
            assert_eq!(
                usize::from(u16::from_be_bytes([error[2], error[3]])),
                error.len()
            );
            assert_eq!((check(&[&error[..20]]), check(&[&error[20..]])), (0, 0));
            assert_eq!(
                (&error[12..16], &error[16..20]),
                (&router[..], &SENT4[12..16])
            );
            assert_eq!(
                [
                    error[20], error[21], error[24], error[25], error[26], error[27]
                ],
                expected
            );
            let mut flow = Flow::default();
            assert_eq!(
                parse(&frame(TYPE_IPV4, &error)[..], &mut flow),
                Ok(Scope::Network)
            );
            assert!(flow.is_error());
            assert_eq!(
                (flow.protocol, flow.source_port, flow.destination_port),
                (6, [1, 187], [0x9c, 0x40])
            );
        }
        let sender = Address([0xfd; 16]);
        let router = Address([0xfc; 16]);
        let mut sent = [0; 4 * QUOTED6];
        sent[0] = 0x60;
        sent[6] = protocol::UDP;
        sent[7] = 1;
        sent[8..24].copy_from_slice(&sender.0);
        sent[24..40].copy_from_slice(&[0xfe; 16]);
        sent[40..44].copy_from_slice(&[1, 2, 3, 4]);
        for (trouble, [kind, code], rest) in [
            (IcmpError::PacketTooBig(1280), [2, 0], [0, 0, 5, 0]),
            (IcmpError::TimeExceeded, [3, 0], [0; 4]),
            (IcmpError::PortUnreachable, [1, 4], [0; 4]),
        ] {
            let error = bytes(&error6(&router, trouble.header(6), &words(&sent)));
            assert_eq!(
                (check6(&error), error[40], error[41], error[7]),
                (0, kind, code, HOPS)
            );
            assert_eq!(
                usize::from(u16::from_be_bytes([error[4], error[5]])),
                error.len() - 40
            );
            assert_eq!(error[44..48], rest);
            let mut flow = Flow::default();
            assert_eq!(
                parse(&frame(TYPE_IPV6, &error)[..], &mut flow),
                Ok(Scope::Network)
            );
            assert!(flow.is_error());
            assert_eq!((flow.source, flow.destination), (router, sender));
            assert_eq!((flow.destination_port, flow.source_port), ([1, 2], [3, 4]));
        }
    }
}
