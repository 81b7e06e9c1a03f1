//! IPv6 headers and extension headers (RFC 8200).

use landbridge_bpf_maps::{Address, Reason};

use super::{ETHERNET_LEN, Flow, Fragment, IPV6_LEN, Packet, first, second};

const WORDS: usize = IPV6_LEN / 4;
/// The limit on the number of IPv6 extension headers. Real packets have fewer.
const MAX_EXTENSIONS: u32 = 6;

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION: u8 = 60;

/// The offset bits in the 16-bit "offset and flags" field of an IPv6 fragment header.
const FRAGMENT_OFFSET_MASK: u16 = 0xfff8;
/// The "more fragments" flag of an IPv6 fragment header.
const MORE_FRAGMENTS: u16 = 1;

/// Parses the IPv6 header and its extension headers.
///
/// IPv4-mapped addresses are refused, because the maps use them for IPv4.
#[inline(always)]
pub(super) fn read<P: Packet + ?Sized>(packet: &P, flow: &mut Flow) -> Result<(), Reason> {
    const TRANSPORT: u32 = 54;
    const { assert!(TRANSPORT as usize == ETHERNET_LEN + IPV6_LEN) };

    let header: [u32; WORDS] = packet.words(ETHERNET_LEN).ok_or(Reason::INVALID_PACKET)?;
    (flow.source, flow.destination) = addresses(&header)?;
    [flow.protocol, flow.ttl] = second(header[1]);

    let zero = packet.zero();
    let [zero_byte, _, _, _] = zero.to_ne_bytes();
    flow.version = 6 | zero_byte;
    flow.fragment = Fragment(Fragment::WHOLE.0 | zero_byte);
    flow.identification = zero.to_ne_bytes();
    let [_, _, a, b] = (TRANSPORT | zero).to_be_bytes();
    flow.transport = u16::from_be_bytes([a, b]);

    if !is_extension(flow.protocol) {
        return Ok(());
    }
    match Reason(extensions(packet, flow)) {
        Reason::FORWARDED => Ok(()),
        reason => Err(reason),
    }
}

/// Parses the IPv6 header quoted in an ICMP error. Returns the offset of the quoted transport header.
/// If the quoted packet has extension headers, only its addresses are used.
#[inline(always)]
pub(super) fn read_quoted<P: Packet + ?Sized>(
    packet: &P,
    offset: usize,
    flow: &mut Flow,
) -> Result<usize, Reason> {
    let header: [u32; WORDS] = packet.words(offset).ok_or(Reason::INVALID_PACKET)?;
    let (source, destination) = addresses(&header)?;
    if source != flow.destination {
        // Reject an ICMP error that is not addressed to the sender of the quoted packet.
        return Err(Reason::INVALID_PACKET);
    }
    flow.origin = destination;
    [flow.protocol, _] = second(header[1]);
    Ok(offset + IPV6_LEN)
}

#[inline(always)]
const fn is_extension(next: u8) -> bool {
    matches!(next, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION)
}

/// Advances `flow.transport` and `flow.protocol` past the IPv6 extension headers, and records any
/// fragment header in `flow`. Returns the drop reason, or [`Reason::FORWARDED`] on success.
///
/// The function is not inlined, because hardly any packet has extension headers.
#[inline(never)]
fn extensions<P: Packet + ?Sized>(packet: &P, flow: &mut Flow) -> u8 {
    let mut headers_left = MAX_EXTENSIONS;
    // In fragments other than the first, only payload follows the fragment header.
    while headers_left > 0 && is_extension(flow.protocol) && flow.fragment != Fragment::LATER {
        headers_left -= 1;
        let Some([first_word, second_word]) = packet.words(usize::from(flow.transport)) else {
            return Reason::INVALID_PACKET.0;
        };
        let [next_header, len] = first(first_word);
        let [routing_type, segments_left] = second(first_word);

        // The header length is in units of 8 bytes, not counting the first 8 bytes.
        let mut units = u16::from(len);
        if flow.protocol == FRAGMENT {
            // A fragment header has a fixed length. Its third and fourth bytes are the offset and flags.
            units = 0;
            let offset_and_flags = u16::from_be_bytes([routing_type, segments_left]);
            if offset_and_flags & FRAGMENT_OFFSET_MASK != 0 {
                flow.fragment = Fragment::LATER;
            } else if offset_and_flags & MORE_FRAGMENTS != 0 {
                flow.fragment = Fragment::FIRST;
            }
            flow.identification = second_word.to_ne_bytes();
        } else if flow.protocol == ROUTING && segments_left != 0 {
            // Reject source-routed packets, whose final destination is another host.
            return Reason::INVALID_EXTENSION_HEADER.0;
        }

        // The offset cannot overflow, because the number of extension headers is limited.
        flow.transport = flow.transport.wrapping_add(8 + 8 * units);
        flow.protocol = next_header;
    }

    // Reject the packet if the loop stopped only because there were too many extension headers.
    let is_done = flow.fragment == Fragment::LATER || !is_extension(flow.protocol);
    if is_done {
        Reason::FORWARDED.0
    } else {
        Reason::INVALID_EXTENSION_HEADER.0
    }
}

#[inline(always)]
fn addresses(header: &[u32; WORDS]) -> Result<(Address, Address), Reason> {
    let [begin, _, s0, s1, s2, s3, d0, d1, d2, d3] = *header;
    let source = Address::from_words([s0, s1, s2, s3]);
    let destination = Address::from_words([d0, d1, d2, d3]);
    let is_valid = first(begin)[0] >> 4 == 6 && !source.is_ipv4() && !destination.is_ipv4();
    if is_valid {
        Ok((source, destination))
    } else {
        Err(Reason::INVALID_PACKET)
    }
}
