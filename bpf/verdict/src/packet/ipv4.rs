//! Parses and updates IPv4 headers (RFC 791).

use landbridge_bpf_maps::{Address, Reason};

use super::{ETHERNET_LEN, Flow, Fragment, Packet, first, protocol, second};

/// Number of 32-bit words in an IPv4 header without options.
pub(super) const WORDS: usize = 5;

/// The 13 bits of the fragment offset in the second word of the header, in network byte order.
const FRAGMENT_OFFSET_MASK: u32 = u32::from_ne_bytes([0, 0, 0x1f, 0xff]);
/// The value of those bits for a fragment that starts 8 bytes into the payload.
const FRAGMENT_OFFSET_8_BYTES: u32 = u32::from_ne_bytes([0, 0, 0, 1]);

/// Parses an IPv4 header into `flow`. `zero` is a 0 whose value the BPF verifier does not know, see
/// [`Packet::zero`]. Mixing it into constants keeps the verifier from checking later code once per
/// constant.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "a header has 60 bytes at most"
)]
pub(super) fn read(header: &[u32; WORDS], zero: u32, flow: &mut Flow) -> Result<(), Reason> {
    let len = header_len(header).ok_or(Reason::INVALID_PACKET)?;
    (flow.source, flow.destination) = addresses(header, zero);
    [flow.ttl, flow.protocol] = first(header[2]);
    let [zero_byte, _, _, _] = zero.to_ne_bytes();
    flow.version = 4 | zero_byte;
    flow.fragment = Fragment(fragment(header).0 | zero_byte);
    flow.transport = (ETHERNET_LEN + len) as u16;
    let [a, b] = first(header[1]);
    flow.identification = [a, b, zero_byte, zero_byte];

    if flow.fragment == Fragment::LATER
        && flow.protocol == protocol::TCP
        && header[1] & FRAGMENT_OFFSET_MASK == FRAGMENT_OFFSET_8_BYTES
    {
        // Reject a TCP fragment at an offset of 8 bytes. Either the first fragment ends before the TCP
        // flags, or this fragment would overwrite them (RFC 1858, RFC 3128).
        return Err(Reason::INVALID_PACKET);
    }
    Ok(())
}

/// Decrements the time to live and updates the header checksum (RFC 1624). `word` is the third
/// 32-bit word of the IPv4 header, which contains both fields.
#[inline(always)]
#[must_use]
pub const fn decrement_ttl(word: u32) -> u32 {
    let [ttl, protocol, a, b] = word.to_ne_bytes();
    // The TTL is the high byte of a 16-bit header word, so the checksum increases by 0x0100.
    let (sum, carry) = u16::from_ne_bytes([a, b]).overflowing_add(u16::from_ne_bytes([1, 0]));
    let [a, b] = sum
        .wrapping_add((carry || sum == u16::MAX) as u16)
        .to_ne_bytes();
    u32::from_ne_bytes([ttl.wrapping_sub(1), protocol, a, b])
}

/// Parses the IPv4 header quoted in an ICMP error. Returns the offset of the quoted transport header.
#[inline(always)]
pub(super) fn read_quoted<P: Packet + ?Sized>(
    packet: &P,
    offset: usize,
    flow: &mut Flow,
) -> Result<usize, Reason> {
    let truncated = Reason::INVALID_PACKET;
    let header: [u32; WORDS] = packet.words(offset).ok_or(truncated)?;
    let len = header_len(&header).ok_or(truncated)?;
    let (source, destination) = addresses(&header, packet.zero());
    if source != flow.destination {
        // Reject an ICMP error that is not addressed to the sender of the quoted packet.
        return Err(Reason::INVALID_PACKET);
    }

    flow.origin = destination;
    // If the ICMP error quotes a fragment other than the first, the ports are missing. Use protocol
    // 0 in that case, which matches no connection.
    [_, flow.protocol] = if fragment(&header) == Fragment::LATER {
        [0; 2]
    } else {
        first(header[2])
    };
    Ok(offset + len)
}

#[inline(always)]
fn header_len(header: &[u32; WORDS]) -> Option<usize> {
    let [version_and_len, _] = first(header[0]);
    let len = usize::from(version_and_len & 0xf) * 4;
    (version_and_len >> 4 == 4 && len >= WORDS * 4).then_some(len)
}

#[inline(always)]
fn fragment(header: &[u32; WORDS]) -> Fragment {
    let [flags, offset] = second(header[1]);
    if flags & 0x1f != 0 || offset != 0 {
        Fragment::LATER
    } else if flags & 0x20 != 0 {
        Fragment::FIRST
    } else {
        Fragment::WHOLE
    }
}

#[inline(always)]
fn addresses(header: &[u32; WORDS], zero: u32) -> (Address, Address) {
    let [_, _, _, source, destination] = *header;
    (mapped(source, zero), mapped(destination, zero))
}

#[inline(always)]
fn mapped(address: u32, zero: u32) -> Address {
    let [a, b, c] = Address::IPV4_PREFIX.map(|word| word | zero);
    Address::from_words([a, b, c, address])
}
