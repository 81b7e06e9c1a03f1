//! Validates the ARP and neighbour discovery (RFC 4861) messages of pods, and answers solicitations
//! for their gateway.
//!
//! The node is the pod's only neighbour. The node's kernel may receive what a pod says about itself, but
//! neither router messages nor claims about other addresses. The program answers solicitations for the
//! gateway, because that address is on another interface and the kernel would not answer.

use landbridge_bpf_maps::{Address, Reason};

use crate::icmp_error::{HEADER6, header6, sum6, with_checksum};
use crate::packet::{ETHERNET_LEN, IPV6_LEN, Packet, TYPE_IPV6, protocol};

/// Offset of an ICMPv6 message without extension headers.
const MESSAGE: usize = ETHERNET_LEN + IPV6_LEN;
/// Offset of the sender's IPv4 address in an ARP packet.
const ARP_SENDER: usize = 14;
/// Offsets of the operation and of the target's IPv4 address in an ARP packet.
const ARP_OPERATION: usize = 6;
const ARP_TARGET: usize = 24;
const ARP_REQUEST: u8 = 1;
/// Multicast listener reports come after a hop-by-hop header of this length, with the router alert option.
const HOP_BY_HOP_LEN: usize = 8;
const HOP_BY_HOP: u8 = 0;

const LISTENERS: core::ops::RangeInclusive<u8> = 130..=132;
const ROUTER_SOLICITATION: u8 = 133;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const LISTENER_REPORT_2: u8 = 143;

/// The length of a neighbour advertisement in 32-bit words, including the IPv6 header and the
/// link-layer address option.
pub const ADVERTISEMENT_WORDS: usize = HEADER6 + 8;
/// The hop limit that neighbour discovery requires. It proves that no router forwarded the message.
const HOP_LIMIT: u8 = 255;

/// How to handle an ARP or neighbour discovery message from a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NdpAction {
    /// Pass the message to the node's kernel.
    Pass,
    /// Drop the message without counting a drop, because pods send such messages automatically and
    /// nothing replies.
    Ignore,
    /// Send a neighbour advertisement with the gateway's MAC address to this IP address.
    Advertise(Address),
}

/// Validates an ARP, neighbour discovery or multicast listener message from a pod, and decides how
/// to handle it.
///
/// [`parse`](crate::parse) must have returned [`Scope::Link`](crate::Scope::Link) for the frame.
/// `is_pod_address` says whether an address belongs to the pod.
///
/// # Errors
/// [`Reason::INVALID_SOURCE`] for a message from or about a foreign address, [`Reason::FORBIDDEN_ICMP6`] for
/// one that pods may not send, or [`Reason::INVALID_PACKET`].
#[inline(always)]
pub fn check<P: Packet + ?Sized>(
    packet: &P,
    gateway: &Address,
    is_pod_address: impl Fn(&Address) -> bool,
) -> Result<NdpAction, Reason> {
    let truncated = Reason::INVALID_PACKET;
    let [ether_type] = packet.words(ETHERNET_LEN - 4).ok_or(truncated)?;
    let [_, _, ether_type @ ..] = ether_type.to_ne_bytes();
    if ether_type != TYPE_IPV6 {
        // This is ARP (RFC 826). Reject foreign sender addresses, with which a pod could fill the
        // node's neighbour table. Duplicate address detection uses the sender address 0.
        let [sender] = packet.words(ETHERNET_LEN + ARP_SENDER).ok_or(truncated)?;
        let is_valid_sender =
            sender == 0 || is_pod_address(&Address::from_ipv4(sender.to_ne_bytes()));
        return if is_valid_sender {
            Ok(NdpAction::Pass)
        } else {
            Err(Reason::INVALID_SOURCE)
        };
    }

    // The IPv6 source must be unspecified, link-local, or the pod's address.
    let header: [u32; 6] = packet.words(ETHERNET_LEN).ok_or(truncated)?;
    let [_, next_header, source @ ..] = header;
    let [_, _, next_header, _] = next_header.to_ne_bytes();
    let source = Address::from_words(source);
    let may_use_address = |address: &Address| is_link_local(address) || is_pod_address(address);
    if !source.is_none() && !may_use_address(&source) {
        return Err(Reason::INVALID_SOURCE);
    }

    // Read the ICMPv6 type. Multicast listener messages follow a hop-by-hop header.
    let message_offset = if next_header == HOP_BY_HOP {
        MESSAGE + HOP_BY_HOP_LEN
    } else {
        MESSAGE
    };
    let [message] = packet.words(message_offset).ok_or(truncated)?;
    let [message, _, _, _] = message.to_ne_bytes();

    match (next_header, message) {
        // Ignore router solicitations. The kernel would add the sender to its neighbour table, and a
        // pod can invent any number of link-local addresses.
        (protocol::ICMP6, ROUTER_SOLICITATION) => Ok(NdpAction::Ignore),
        (HOP_BY_HOP | protocol::ICMP6, LISTENER_REPORT_2) => Ok(NdpAction::Pass),
        (HOP_BY_HOP | protocol::ICMP6, kind) if LISTENERS.contains(&kind) => Ok(NdpAction::Pass),
        (protocol::ICMP6, SOLICITATION | ADVERTISEMENT) => {
            let target = Address::from_words(packet.words(MESSAGE + 8).ok_or(truncated)?);
            match message {
                // A solicitation without a source is duplicate address detection, which the kernel
                // handles.
                SOLICITATION if source.is_none() => Ok(NdpAction::Pass),
                SOLICITATION if target == *gateway => Ok(NdpAction::Advertise(source)),
                SOLICITATION => Ok(NdpAction::Pass),
                // A pod may advertise only its own addresses.
                _ if may_use_address(&target) => Ok(NdpAction::Pass),
                _ => Err(Reason::INVALID_SOURCE),
            }
        }
        _ => Err(Reason::FORBIDDEN_ICMP6),
    }
}

/// Returns the address that an ARP request or a neighbour solicitation asks for, and `None` for all
/// other frames. [`parse`](crate::parse) must have returned [`Scope::Link`](crate::Scope::Link) for
/// the frame.
///
/// A gratuitous ARP request counts as a request, because Linux answers it from a proxy neighbour
/// entry (see `findings/proxy-neighbour-entry-answers-gratuitous-arp.sh`).
#[inline(always)]
pub fn solicited_address<P: Packet + ?Sized>(packet: &P) -> Option<Address> {
    let [ether_type] = packet.words(ETHERNET_LEN - 4)?;
    let [_, _, ether_type @ ..] = ether_type.to_ne_bytes();
    if ether_type == TYPE_IPV6 {
        let [next_header] = packet.words(ETHERNET_LEN + 4)?;
        let [_, _, next_header, _] = next_header.to_ne_bytes();
        let [message, _, target @ ..]: [u32; 6] = packet.words(MESSAGE)?;
        let [message, ..] = message.to_ne_bytes();
        let is_solicitation = next_header == protocol::ICMP6 && message == SOLICITATION;
        return is_solicitation.then(|| Address::from_words(target));
    }

    let [operation] = packet.words(ETHERNET_LEN + ARP_OPERATION)?;
    let [_, operation, ..] = operation.to_ne_bytes();
    let [target] = packet.words(ETHERNET_LEN + ARP_TARGET)?;
    (operation == ARP_REQUEST).then(|| Address::from_ipv4(target.to_ne_bytes()))
}

#[inline(always)]
const fn is_link_local(address: &Address) -> bool {
    let Address([a, b, ..]) = address;
    *a == 0xfe && *b & 0xc0 == 0x80
}

/// Builds the neighbour advertisement which tells `solicitor` that `gateway` has the address `mac`.
///
/// The result is the packet without its Ethernet header, as words in network byte order.
#[inline(always)]
#[must_use]
pub fn advertisement(
    gateway: &Address,
    solicitor: &Address,
    mac: [u8; 6],
) -> [u32; ADVERTISEMENT_WORDS] {
    const KIND: [u8; 2] = [ADVERTISEMENT, 0];
    /// The Router, Solicited and Override flags of a neighbour advertisement.
    const FLAGS: u8 = 0xe0;
    /// The type of the "target link-layer address" option, and its length in units of 8 bytes.
    const OPTION: [u8; 2] = [2, 1];

    let [first, second, rest @ ..] = mac;
    let [kind, code] = KIND;
    let mut words = [0; ADVERTISEMENT_WORDS];
    header6(&mut words, HOP_LIMIT, gateway, solicitor.words());
    words[11] = u32::from_ne_bytes([FLAGS, 0, 0, 0]);
    words[12..16].copy_from_slice(&gateway.words());
    words[16] = u32::from_ne_bytes([OPTION[0], OPTION[1], first, second]);
    words[17] = u32::from_ne_bytes(rest);
    words[10] = u32::from_ne_bytes([kind, code, 0, 0]);
    words[10] = u32::from_ne_bytes(with_checksum(KIND, sum6(&words)));
    words
}

#[cfg(test)]
mod tests {
    use std::vec;
    use std::vec::Vec;

    use super::*;
    use crate::icmp_error::tests::{bytes, check6};
    use crate::packet::{Flow, Scope, parse};

    const fn at(prefix: u16, host: u8) -> Address {
        let [a, b] = prefix.to_be_bytes();
        Address([a, b, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, host])
    }

    const OWN: Address = at(0xfd10, 10);
    const OTHER: Address = at(0xfd10, 11);
    const GATEWAY: Address = at(0xfd10, 1);
    const LINK: Address = at(0xfe80, 10);
    const UNSPECIFIED: Address = Address([0; 16]);

    fn frame(source: Address, next: u8, message: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend(TYPE_IPV6);
        frame.extend([0x60, 0, 0, 0, 0, 0, next, 255]);
        frame.extend(source.0);
        frame.extend(at(0xff02, 1).0);
        frame.extend(message);
        frame
    }

    fn message(kind: u8, target: Address) -> Vec<u8> {
        let mut message = vec![kind, 0, 0, 0, 0, 0, 0, 0];
        message.extend(target.0);
        message
    }

    fn checked(frame: &[u8]) -> Result<NdpAction, Reason> {
        assert_eq!(parse(frame, &mut Flow::default()), Ok(Scope::Link));
        check(frame, &GATEWAY, |address| *address == OWN)
    }

    #[test]
    fn only_questions_have_a_solicited_address() {
        let arp = |operation: u8, sender: u8, target: u8| {
            let mut frame = vec![0; 12];
            frame.extend([8, 6, 0, 1, 8, 0, 6, 4, 0, operation]);
            for host in [sender, target] {
                frame.extend([0, 0, 0, 0, 0, 0, 192, 0, 2, host]);
            }
            frame
        };
        let ndp = |kind| frame(LINK, protocol::ICMP6, &message(kind, OTHER));
        let asked = Address::from_ipv4([192, 0, 2, 7]);

        for (name, frame, expected) in [
            ("ARP request", arp(1, 1, 7), Some(asked)),
            ("ARP reply", arp(2, 1, 7), None),
            ("gratuitous ARP request", arp(1, 7, 7), Some(asked)),
            ("gratuitous ARP reply", arp(2, 7, 7), None),
            ("truncated ARP", arp(1, 1, 7)[..40].to_vec(), None),
            ("solicitation", ndp(SOLICITATION), Some(OTHER)),
            ("advertisement", ndp(ADVERTISEMENT), None),
        ] {
            assert_eq!(solicited_address(&frame[..]), expected, "{name}");
        }
    }

    #[test]
    fn a_pod_may_only_speak_for_its_own_addresses() {
        let (spoofed, forbidden) = (Err(Reason::INVALID_SOURCE), Err(Reason::FORBIDDEN_ICMP6));
        for (name, source, kind, target, expected) in [
            (
                "solicitation for the gateway",
                OWN,
                135,
                GATEWAY,
                Ok(NdpAction::Advertise(OWN)),
            ),
            (
                "the same from the link-local address",
                LINK,
                135,
                GATEWAY,
                Ok(NdpAction::Advertise(LINK)),
            ),
            (
                "duplicate address detection",
                UNSPECIFIED,
                135,
                OWN,
                Ok(NdpAction::Pass),
            ),
            (
                "solicitation for another pod",
                OWN,
                135,
                OTHER,
                Ok(NdpAction::Pass),
            ),
            (
                "solicitation from a foreign address",
                OTHER,
                135,
                GATEWAY,
                spoofed,
            ),
            (
                "advertisement of its own address",
                OWN,
                136,
                OWN,
                Ok(NdpAction::Pass),
            ),
            (
                "advertisement of its link-local address",
                OWN,
                136,
                LINK,
                Ok(NdpAction::Pass),
            ),
            (
                "advertisement of a foreign address",
                OWN,
                136,
                OTHER,
                spoofed,
            ),
            ("advertisement of the gateway", LINK, 136, GATEWAY, spoofed),
            (
                "router solicitation",
                LINK,
                133,
                UNSPECIFIED,
                Ok(NdpAction::Ignore),
            ),
            ("router advertisement", LINK, 134, UNSPECIFIED, forbidden),
            ("redirect", LINK, 137, OTHER, forbidden),
        ] {
            assert_eq!(
                checked(&frame(source, 58, &message(kind, target))),
                expected,
                "{name}"
            );
        }
        let arp = |sender: [u8; 4]| {
            let frame = [&[0; 12][..], &[8, 6], &[0; 14], &sender, &[0; 10]].concat();
            assert_eq!(parse(&frame[..], &mut Flow::default()), Ok(Scope::Link));
            check(&frame[..], &GATEWAY, |address| {
                *address == Address::from_ipv4([10, 1, 1, 10])
            })
        };
        let senders = [[0; 4], [10, 1, 1, 10], [10, 1, 1, 11]];
        assert_eq!(
            senders.map(arp),
            [Ok(NdpAction::Pass), Ok(NdpAction::Pass), spoofed]
        );
        assert_eq!(
            checked(&frame(OWN, 58, &[135, 0, 0, 0, 0, 0, 0, 0])),
            Err(Reason::INVALID_PACKET)
        );
    }

    #[test]
    fn only_listener_reports_may_have_a_router_alert() {
        let behind = |kind: u8| {
            let mut bytes = vec![58, 0, 5, 2, 0, 0, 1, 0];
            bytes.extend(message(kind, OWN));
            frame(LINK, HOP_BY_HOP, &bytes)
        };
        for kind in [130, 131, 132, 143] {
            assert_eq!(checked(&behind(kind)), Ok(NdpAction::Pass), "{kind}");
        }
        for kind in 133..=137 {
            assert_eq!(
                checked(&behind(kind)),
                Err(Reason::FORBIDDEN_ICMP6),
                "{kind}"
            );
        }
    }

    #[test]
    fn the_gateway_is_advertised_to_the_solicitor() {
        let (gateway, solicitor) = (Address([0xfd; 16]), Address([0xfe; 16]));
        let sent = bytes(&advertisement(&gateway, &solicitor, [2, 0, 0, 1, 2, 3]));
        assert_eq!(
            (check6(&sent), sent[7], sent[40], sent[44]),
            (0, 255, 136, 0xe0)
        );
        assert_eq!(
            (&sent[8..24], &sent[24..40]),
            (&gateway.0[..], &solicitor.0[..])
        );
        assert_eq!(
            (&sent[48..64], &sent[64..]),
            (&gateway.0[..], &[2, 1, 2, 0, 0, 1, 2, 3][..])
        );
    }
}
