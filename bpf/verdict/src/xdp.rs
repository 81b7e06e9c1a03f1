//! Rewrites and encapsulates packets for XDP, which has no checksum helpers or tunnel interfaces.
//!
//! XDP handles only [plain](plain_len) packets, whose header fields are at fixed offsets. All other
//! packets are passed on to the tc programs.

#![expect(clippy::cast_possible_truncation, reason = "headers have a few bytes")]

use landbridge_bpf_maps::Address;

use crate::icmp_error::{sum, with_checksum};
use crate::packet::{
    ETHERNET_LEN, Flow, Fragment, IPV6_LEN, Packet, TYPE_IPV4, TYPE_IPV6, first, protocol, second,
};

const IPV4_LEN: usize = 20;
const UDP_LEN: usize = 8;
/// The first byte of an IPv4 header without options: version 4, and a length of five words.
const IPV4_VERSION_AND_LEN: u8 = 0x45;
/// The first byte of an IPv6 header with the default traffic class.
const IPV6_VERSION: u8 = 0x60;
/// The length in bytes of a VXLAN header (RFC 7348), and of a Geneve header without options (RFC
/// 8926).
const TUNNEL_LEN: usize = 8;
/// The TTL or hop limit in the outer IP header of a tunnel packet.
pub const TUNNEL_TTL: u8 = 64;
/// The lowest UDP source port of tunnel packets (RFC 7348, section 5).
const FIRST_SOURCE_PORT: u16 = 49_152;
/// The bits of the flow hash that select the UDP source port of a tunnel packet.
const SOURCE_PORT_MASK: u16 = 0x3fff;
/// The first four bytes of a Geneve header that has no options and carries an Ethernet frame.
const GENEVE_START: [u8; 4] = [0, 0, 0x65, 0x58];
/// The first four bytes of a VXLAN header, with the flag that marks the VNI as valid.
const VXLAN_START: [u8; 4] = [8, 0, 0, 0];

/// Write access to the bytes of an Ethernet frame.
pub trait PacketMut: Packet {
    /// Writes `N` 32-bit words starting at `offset`. Returns `None` if the frame is too short.
    fn set_words<const N: usize>(&mut self, offset: usize, words: [u32; N]) -> Option<()>;
}

/// Returns the length of the IP packet, if it is a whole TCP or UDP packet without IP options that a router may forward.
///
/// Datagrams without a checksum are excluded, because the checksum of an IPv6 tunnel packet is
/// derived from the inner checksum.
#[inline(always)]
pub fn plain_len<P: Packet>(packet: &P, flow: &Flow) -> Option<u16> {
    let is_tcp = flow.policy_protocol == protocol::TCP;
    if flow.fragment != Fragment::WHOLE
        || flow.ttl <= 1
        || !is_tcp && flow.policy_protocol != protocol::UDP
    {
        return None;
    }

    let [start, next] = packet.words(ETHERNET_LEN)?;
    let (header, len) = match flow.version {
        4 => (IPV4_LEN, usize::from(u16::from_be_bytes(second(start)))),
        _ => (
            IPV6_LEN,
            usize::from(u16::from_be_bytes(first(next))) + IPV6_LEN,
        ),
    };

    let [word] = packet.words(ETHERNET_LEN + header + checksum_word(is_tcp))?;
    let is_plain = usize::from(flow.transport) == ETHERNET_LEN + header
        && len >= header + checksum_word(is_tcp) + 4
        && (is_tcp || second(word) != [0; 2]);
    u16::try_from(len).ok().filter(|_| is_plain)
}

/// Returns the offset, within a TCP or UDP header, of the four bytes that end with the checksum.
#[inline(always)]
const fn checksum_word(is_tcp: bool) -> usize {
    if is_tcp { 14 } else { 4 }
}

/// Rewrites a packet's addresses and ports to match `flow`, updates its checksums and decrements its
/// TTL. The packet must have passed [`plain_len`].
#[inline(always)]
pub fn translate<P: PacketMut>(packet: &mut P, flow: &Flow) -> Option<()> {
    let [a, b] = flow.source_port;
    let [c, d] = flow.destination_port;
    let ports = u32::from_ne_bytes([a, b, c, d]);
    let source = flow.source.words();
    let destination = flow.destination.words();

    let (transport, change) = if flow.version == 4 {
        let address_change = replace(packet, ETHERNET_LEN + 12, [source[3], destination[3]])?;
        add_to_checksum(packet, ETHERNET_LEN + 8, address_change)?;
        (ETHERNET_LEN + IPV4_LEN, address_change)
    } else {
        let source_change = replace(packet, ETHERNET_LEN + 8, source)?;
        (
            ETHERNET_LEN + IPV6_LEN,
            source_change + replace(packet, ETHERNET_LEN + 24, destination)?,
        )
    };

    let change = change + replace(packet, transport, [ports])?;
    add_to_checksum(
        packet,
        transport + checksum_word(flow.protocol == protocol::TCP),
        change,
    )?;
    decrement_ttl(packet, flow.version)
}

/// Decrements the IPv4 TTL or the IPv6 hop limit of a packet.
#[inline(always)]
pub fn decrement_ttl<P: PacketMut>(packet: &mut P, version: u8) -> Option<()> {
    if version == 4 {
        let [word] = packet.words(ETHERNET_LEN + 8)?;
        return packet.set_words(ETHERNET_LEN + 8, [crate::packet::decrement_ttl(word)]);
    }
    let [word] = packet.words(ETHERNET_LEN + 4)?;
    let [a, b, next_header, hop_limit] = word.to_ne_bytes();
    packet.set_words(
        ETHERNET_LEN + 4,
        [u32::from_ne_bytes([
            a,
            b,
            next_header,
            hop_limit.wrapping_sub(1),
        ])],
    )
}

/// Overwrites words of a packet, and returns the difference to add to its checksum (RFC 1624).
#[inline(always)]
fn replace<P: PacketMut, const N: usize>(
    packet: &mut P,
    offset: usize,
    new: [u32; N],
) -> Option<u64> {
    let old: [u32; N] = packet.words(offset)?;
    packet.set_words(offset, new)?;
    Some(sum(&new) + negated(sum(&old)))
}

/// Negates a ones' complement sum of up to 256 words, by subtracting it from a large multiple of
/// 65,535, which equals 0 in checksum arithmetic.
#[inline(always)]
const fn negated(sum: u64) -> u64 {
    ((u32::MAX as u64) << 8).wrapping_sub(sum)
}

/// Adds `change` to the checksum that is stored in the last two of the four bytes at `offset`.
#[inline(always)]
fn add_to_checksum<P: PacketMut>(packet: &mut P, offset: usize, change: u64) -> Option<()> {
    let [word] = packet.words(offset)?;
    let old_sum = u64::from(!u16::from_ne_bytes(second(word)));
    packet.set_words(offset, [checked(first(word), old_sum + change)])
}

/// Folds `sum` into a 16-bit Internet checksum, and returns a 32-bit word with `leading_bytes`
/// followed by that checksum. The checksum is never 0, because 0 means "no checksum" in UDP (RFC
/// 768).
#[inline(always)]
fn checked(leading_bytes: [u8; 2], sum: u64) -> u32 {
    let [a, b, c, d] = with_checksum(leading_bytes, sum);
    // Replace a checksum of 0 with 0xffff. Use a mask instead of a branch, which the verifier would
    // have to follow.
    let [.., if_zero] = u32::from(c | d).wrapping_sub(1).to_le_bytes();
    u32::from_ne_bytes([a, b, c | if_zero, d | if_zero])
}

/// The values needed to encapsulate one packet in VXLAN or Geneve.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tunnel {
    pub source: Address,
    pub destination: Address,
    /// The destination and source MAC addresses of the inner frame.
    pub inner_macs: [u32; 3],
    pub vni: u32,
    /// The flow hash that selects the outer source port, so that networks spread connections over
    /// their paths.
    pub hash: u16,
    /// The identification field of the outer IPv4 header, needed because routers may fragment the
    /// packet.
    pub identification: u16,
    pub port: u16,
    /// Length of the inner IP packet, from [`plain_len`].
    pub inner_len: u16,
}

impl Tunnel {
    /// Returns the number of bytes that encapsulation adds in front of the frame.
    #[inline(always)]
    #[must_use]
    pub const fn overhead(&self) -> usize {
        ETHERNET_LEN
            + if self.destination.is_ipv4() {
                IPV4_LEN
            } else {
                IPV6_LEN
            }
            + UDP_LEN
            + TUNNEL_LEN
    }

    /// Encapsulates a frame by writing the outer IP, UDP and VXLAN or Geneve headers.
    ///
    /// The caller must have added [`Tunnel::overhead`] bytes in front of the frame, and must write the
    /// outer MAC addresses afterwards. Returns `None` if the frame is too short.
    #[inline(always)]
    pub fn write<P: PacketMut>(&self, packet: &mut P, is_geneve: bool) -> Option<()> {
        let source = self.source.words();
        let destination = self.destination.words();
        let udp_len = self
            .inner_len
            .wrapping_add(const { (UDP_LEN + TUNNEL_LEN + ETHERNET_LEN) as u16 });
        let [len_high, len_low] = udp_len.to_be_bytes();
        let [source_high, source_low] =
            (FIRST_SOURCE_PORT | self.hash & SOURCE_PORT_MASK).to_be_bytes();
        let [port_high, port_low] = self.port.to_be_bytes();

        // These words are the UDP header, the Geneve or VXLAN header, and the inner MAC addresses.
        let mut tunnel_headers = [
            u32::from_ne_bytes([source_high, source_low, port_high, port_low]),
            u32::from_ne_bytes([len_high, len_low, 0, 0]),
            u32::from_ne_bytes(if is_geneve { GENEVE_START } else { VXLAN_START }),
            (self.vni << 8).to_be(),
            self.inner_macs[0],
            self.inner_macs[1],
            self.inner_macs[2],
        ];

        // Over IPv4, only the IP header needs a checksum. The optional UDP checksum stays 0.
        if self.destination.is_ipv4() {
            let inner = Inner::read(packet, ETHERNET_LEN + IPV4_LEN + UDP_LEN + TUNNEL_LEN)?;
            let [total_len_high, total_len_low] =
                udp_len.wrapping_add(IPV4_LEN as u16).to_be_bytes();
            let [id_first, id_second] = self.identification.to_ne_bytes();
            let mut ipv4_header = [
                u32::from_ne_bytes([
                    IPV4_VERSION_AND_LEN,
                    inner.ecn,
                    total_len_high,
                    total_len_low,
                ]),
                u32::from_ne_bytes([id_first, id_second, 0, 0]),
                u32::from_ne_bytes([TUNNEL_TTL, protocol::UDP, 0, 0]),
                source[3],
                destination[3],
            ];
            // Fill in the IPv4 header checksum, which follows the TTL and the protocol.
            ipv4_header[2] = checked(first(ipv4_header[2]), sum(&ipv4_header));
            set_type(packet, TYPE_IPV4)?;
            packet.set_words(ETHERNET_LEN, ipv4_header)?;
            return packet.set_words(ETHERNET_LEN + IPV4_LEN, tunnel_headers);
        }

        // IPv6 requires a UDP checksum over the pseudo-header, the tunnel headers and the inner frame.
        let inner = Inner::read(packet, ETHERNET_LEN + IPV6_LEN + UDP_LEN + TUNNEL_LEN)?;
        let pseudo_header_sum = sum(&source)
            + sum(&destination)
            + u64::from(u32::from_ne_bytes([len_high, len_low, 0, protocol::UDP]));
        tunnel_headers[1] = checked(
            first(tunnel_headers[1]),
            pseudo_header_sum + sum(&tunnel_headers) + inner.sum,
        );
        let ipv6_header_start = [
            u32::from_ne_bytes([IPV6_VERSION, inner.ecn << 4, 0, 0]),
            u32::from_ne_bytes([len_high, len_low, protocol::UDP, TUNNEL_TTL]),
        ];

        set_type(packet, TYPE_IPV6)?;
        packet.set_words(ETHERNET_LEN, ipv6_header_start)?;
        packet.set_words(ETHERNET_LEN + 8, source)?;
        packet.set_words(ETHERNET_LEN + 24, destination)?;
        packet.set_words(ETHERNET_LEN + IPV6_LEN, tunnel_headers)
    }
}

/// Writes the EtherType. Writes are 32 bits wide, so this also zeroes the last two bytes of the
/// source MAC address.
#[inline(always)]
fn set_type<P: PacketMut>(packet: &mut P, [a, b]: [u8; 2]) -> Option<()> {
    packet.set_words(ETHERNET_LEN - 4, [u32::from_ne_bytes([0, 0, a, b])])
}

/// The values from the inner packet that are needed to build the outer tunnel headers.
struct Inner {
    /// The ECN bits for the outer header (RFC 3168, section 9.1.1).
    ecn: u8,
    /// The ones' complement sum of the inner frame, from its EtherType to its end.
    sum: u64,
}

impl Inner {
    /// Reads the ECN bits of the inner frame at offset `frame`, and computes the frame's contribution
    /// to the outer UDP checksum.
    ///
    /// The payload is not read, because a TCP or UDP segment with a correct checksum adds up to its
    /// negated pseudo-header. Linux calls this local checksum offload.
    #[inline(always)]
    fn read<P: Packet>(packet: &P, frame: usize) -> Option<Self> {
        const CONGESTED: u8 = 3;
        const ECN_MASK: u8 = 0b11;

        // Read the last 32-bit word of the Ethernet header and the first five words of the IP
        // header. `source` and `destination` are only meaningful for IPv4. The helpers `first` and
        // `second` extract the 16-bit halves of a word.
        let [
            ethernet_end,
            first_word,
            second_word,
            third_word,
            source,
            destination,
        ] = packet.words(frame + ETHERNET_LEN - 4)?;
        let [_, traffic_class] = first(first_word);
        let ether_type = second(ethernet_end);

        let (ecn, ip_header_sum, pseudo_header_sum) = if ether_type == TYPE_IPV4 {
            // A valid inner IPv4 header sums to 0, so it adds nothing to the tunnel's UDP checksum.
            // Sum only the inner pseudo-header: the addresses, the transport length and the
            // protocol.
            let [len_high, len_low] = u16::from_be_bytes(second(first_word))
                .wrapping_sub(IPV4_LEN as u16)
                .to_be_bytes();
            (
                traffic_class & ECN_MASK,
                0,
                sum(&[
                    source,
                    destination,
                    u32::from_ne_bytes([len_high, len_low, 0, first(third_word)[1]]),
                ]),
            )
        } else {
            // Leave the IPv6 addresses out of the checksum: they would be added with the IP header
            // and subtracted again with the pseudo-header.
            let [len_high, len_low, next_header, _] = second_word.to_ne_bytes();
            (
                (traffic_class >> 4) & ECN_MASK,
                sum(&[first_word, second_word]),
                u32::from_ne_bytes([len_high, len_low, 0, next_header]).into(),
            )
        };

        let sum =
            u64::from(u16::from_ne_bytes(ether_type)) + ip_header_sum + negated(pseudo_header_sum);
        Some(Self {
            // Copy the ECN bits to the outer header, except that "congestion experienced" (3)
            // becomes "ECN-capable" (2), as RFC 3168 requires.
            ecn: ecn - u8::from(ecn == CONGESTED),
            sum,
        })
    }
}
