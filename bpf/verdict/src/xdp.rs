//! Headers for packets that XDP forwards. There, the kernel has neither helpers for checksums nor tunnel interfaces.
//!
//! XDP takes only [plain](plain_len) packets: their fields have fixed offsets. All others go on to tc.

#![expect(clippy::cast_possible_truncation, reason = "headers have a few bytes")]

use landbridge_bpf_maps::Address;

use crate::icmp_error::{sum, with_checksum};
use crate::packet::{
    ETHERNET_LEN, Flow, Fragment, IPV6_LEN, Packet, TYPE_IPV4, TYPE_IPV6, first, protocol, second,
};

const IPV4_LEN: usize = 20;
const UDP_LEN: usize = 8;
/// The length in bytes of a VXLAN header (RFC 7348), and of a Geneve header without options (RFC
/// 8926).
const TUNNEL_LEN: usize = 8;
/// Time to live of the outer packet.
pub const TUNNEL_TTL: u8 = 64;
/// The first source port of a tunnel packet, and a mask for the rest (RFC 7348, section 5).
const SOURCE_PORTS: (u16, u16) = (49_152, 0x3fff);

/// A frame that can be changed.
pub trait PacketMut: Packet {
    /// Writes `N` words of 4 bytes from `offset` on. `None` if the frame ends before.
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

/// Where the word that ends with the checksum is in the transport header.
#[inline(always)]
const fn checksum_word(is_tcp: bool) -> usize {
    if is_tcp { 14 } else { 4 }
}

/// Gives a plain packet the addresses and ports of `flow`, and decrements its time to live.
#[inline(always)]
pub fn translate<P: PacketMut>(packet: &mut P, flow: &Flow) -> Option<()> {
    let [a, b] = flow.source_port;
    let [c, d] = flow.destination_port;
    let ports = u32::from_ne_bytes([a, b, c, d]);
    let from = flow.source.words();
    let to = flow.destination.words();
    let (transport, change) = if flow.version == 4 {
        let of_addresses = replace(packet, ETHERNET_LEN + 12, [from[3], to[3]])?;
        add_to_checksum(packet, ETHERNET_LEN + 8, of_addresses)?;
        (ETHERNET_LEN + IPV4_LEN, of_addresses)
    } else {
        let of_source = replace(packet, ETHERNET_LEN + 8, from)?;
        (
            ETHERNET_LEN + IPV6_LEN,
            of_source + replace(packet, ETHERNET_LEN + 24, to)?,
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

/// Decrements the time to live of a plain packet.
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

/// Writes words, and returns what that adds to a checksum (RFC 1624).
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

/// Negates a ones' complement sum of up to 256 words: any multiple of 65,535 stands for 0.
#[inline(always)]
const fn negated(sum: u64) -> u64 {
    ((u32::MAX as u64) << 8).wrapping_sub(sum)
}

/// Updates the checksum in the second half of a word.
#[inline(always)]
fn add_to_checksum<P: PacketMut>(packet: &mut P, offset: usize, change: u64) -> Option<()> {
    let [word] = packet.words(offset)?;
    let before = u64::from(!u16::from_ne_bytes(second(word)));
    packet.set_words(offset, [checked(first(word), before + change)])
}

/// Returns two bytes and the checksum for a sum. It is never 0, which would mean "none" for UDP (RFC 768).
#[inline(always)]
fn checked(before: [u8; 2], sum: u64) -> u32 {
    let [a, b, c, d] = with_checksum(before, sum);
    // `if_zero` is 0xff only for a checksum of 0. This avoids a branch that the verifier would have
    // to follow.
    let [.., if_zero] = u32::from(c | d).wrapping_sub(1).to_le_bytes();
    u32::from_ne_bytes([a, b, c | if_zero, d | if_zero])
}

/// A tunnel for one packet.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tunnel {
    pub source: Address,
    pub destination: Address,
    /// The first 12 bytes of the inner frame.
    pub inner_macs: [u32; 3],
    pub vni: u32,
    /// Selects the source port, so that networks spread the connections over their paths.
    pub hash: u16,
    /// The identification field of the outer IPv4 header, needed because routers may fragment the
    /// packet.
    pub identification: u16,
    pub port: u16,
    /// Length of the inner IP packet, from [`plain_len`].
    pub inner_len: u16,
}

impl Tunnel {
    /// How many bytes the frame grows at its start.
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

    /// Writes all outer headers except for the MAC addresses. The plain frame begins after [`Tunnel::overhead`] bytes.
    #[inline(always)]
    pub fn write<P: PacketMut>(&self, packet: &mut P, is_geneve: bool) -> Option<()> {
        let source = self.source.words();
        let destination = self.destination.words();
        let udp_len = self
            .inner_len
            .wrapping_add(const { (UDP_LEN + TUNNEL_LEN + ETHERNET_LEN) as u16 });
        let [len_high, len_low] = udp_len.to_be_bytes();
        let [a, b] = (SOURCE_PORTS.0 | self.hash & SOURCE_PORTS.1).to_be_bytes();
        let [c, d] = self.port.to_be_bytes();

        // These words are the UDP header, the Geneve or VXLAN header, and the inner MAC addresses.
        let mut tunnel_headers = [
            u32::from_ne_bytes([a, b, c, d]),
            u32::from_ne_bytes([len_high, len_low, 0, 0]),
            u32::from_ne_bytes(if is_geneve {
                [0, 0, 0x65, 0x58]
            } else {
                [8, 0, 0, 0]
            }),
            (self.vni << 8).to_be(),
            self.inner_macs[0],
            self.inner_macs[1],
            self.inner_macs[2],
        ];

        if self.destination.is_ipv4() {
            let inner = Inner::read(packet, ETHERNET_LEN + IPV4_LEN + UDP_LEN + TUNNEL_LEN)?;
            let [a, b] = udp_len.wrapping_add(IPV4_LEN as u16).to_be_bytes();
            let [c, d] = self.identification.to_ne_bytes();
            let mut ip = [
                u32::from_ne_bytes([0x45, inner.ecn, a, b]),
                u32::from_ne_bytes([c, d, 0, 0]),
                u32::from_ne_bytes([TUNNEL_TTL, protocol::UDP, 0, 0]),
                source[3],
                destination[3],
            ];
            ip[2] = checked(first(ip[2]), sum(&ip));
            set_type(packet, TYPE_IPV4)?;
            packet.set_words(ETHERNET_LEN, ip)?;
            return packet.set_words(ETHERNET_LEN + IPV4_LEN, tunnel_headers);
        }

        let inner = Inner::read(packet, ETHERNET_LEN + IPV6_LEN + UDP_LEN + TUNNEL_LEN)?;
        let pseudo_header_sum = sum(&source)
            + sum(&destination)
            + u64::from(u32::from_ne_bytes([len_high, len_low, 0, protocol::UDP]));
        tunnel_headers[1] = checked(
            first(tunnel_headers[1]),
            pseudo_header_sum + sum(&tunnel_headers) + inner.sum,
        );
        let start = [
            u32::from_ne_bytes([0x60, inner.ecn << 4, 0, 0]),
            u32::from_ne_bytes([len_high, len_low, protocol::UDP, TUNNEL_TTL]),
        ];

        set_type(packet, TYPE_IPV6)?;
        packet.set_words(ETHERNET_LEN, start)?;
        packet.set_words(ETHERNET_LEN + 8, source)?;
        packet.set_words(ETHERNET_LEN + 24, destination)?;
        packet.set_words(ETHERNET_LEN + IPV6_LEN, tunnel_headers)
    }
}

/// Writes the EtherType, and overwrites the two bytes before it.
#[inline(always)]
fn set_type<P: PacketMut>(packet: &mut P, [a, b]: [u8; 2]) -> Option<()> {
    packet.set_words(ETHERNET_LEN - 4, [u32::from_ne_bytes([0, 0, a, b])])
}

/// The values from the inner packet that are needed to build the outer tunnel headers.
struct Inner {
    /// The ECN bits for the outer header (RFC 3168, section 9.1.1).
    ecn: u8,
    /// The ones' complement sum from the EtherType to the end.
    sum: u64,
}

impl Inner {
    /// The payload need not be read: with a correct checksum, it adds up to the negated pseudo-header. Linux calls this local
    /// checksum offload. `frame` is where the inner frame begins.
    #[inline(always)]
    fn read<P: Packet>(packet: &P, frame: usize) -> Option<Self> {
        const CONGESTED: u8 = 3;
        let [link, start, next, third, source, destination] =
            packet.words(frame + ETHERNET_LEN - 4)?;
        let [_, class] = first(start);
        let ether_type = second(link);

        let (ecn, header, pseudo_header_sum) = if ether_type == TYPE_IPV4 {
            // The ones' complement sum of an IPv4 header with a correct checksum is 0.
            let [high, low] = u16::from_be_bytes(second(start))
                .wrapping_sub(IPV4_LEN as u16)
                .to_be_bytes();
            (
                class & 3,
                0,
                sum(&[
                    source,
                    destination,
                    u32::from_ne_bytes([high, low, 0, first(third)[1]]),
                ]),
            )
        } else {
            // The addresses are in both the IPv6 header and the pseudo-header, so they cancel out.
            let [high, low, next_header, _] = next.to_ne_bytes();
            (
                class >> 4 & 3,
                sum(&[start, next]),
                u32::from_ne_bytes([high, low, 0, next_header]).into(),
            )
        };

        let sum = u64::from(u16::from_ne_bytes(ether_type)) + header + negated(pseudo_header_sum);
        Some(Self {
            ecn: ecn - u8::from(ecn == CONGESTED),
            sum,
        })
    }
}
