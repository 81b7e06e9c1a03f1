//! Parses the Ethernet, IP and transport headers of a packet.
//!
//! ```text
//!  Ethernet ─┬─► ipv4 ─┬─► ports, TCP flags, ICMP type ─► Flow
//!            ├─► ipv6 ─┘     └─► of an ICMP error: the packet that it quotes
//!            └─► ARP, neighbour discovery: link-local, not routed
//! ```

mod flow;
mod icmp;
mod ipv4;
mod ipv6;
#[cfg(test)]
pub(crate) mod tests;

use landbridge_bpf_maps::Reason;

pub use flow::{Flow, Fragment, IcmpKind, Translated};
pub use ipv4::decrement_ttl;

pub const ETHERNET_LEN: usize = 14;
/// Offset of an IPv4 packet's time to live in the frame.
pub const TTL_OFFSET: usize = ETHERNET_LEN + 8;
/// Offset of the IPv4 header checksum in the frame.
pub const CHECKSUM_OFFSET: usize = ETHERNET_LEN + 10;
/// Offset of an IPv6 packet's hop limit in the frame.
pub const HOP_LIMIT_OFFSET: usize = ETHERNET_LEN + 7;
pub const IPV6_LEN: usize = 40;

pub mod protocol {
    pub const ICMP: u8 = 1;
    pub const TCP: u8 = 6;
    pub const UDP: u8 = 17;
    pub const ICMP6: u8 = 58;
    pub const SCTP: u8 = 132;
}

/// Flags of a TCP header (RFC 9293, section 3.1).
pub mod tcp {
    pub const FIN: u8 = 1;
    pub const SYN: u8 = 2;
    pub const RST: u8 = 4;
    pub const ACK: u8 = 16;
    pub const URG: u8 = 32;
}

/// The bit in [`Flow::tcp_flags`] that marks an SCTP INIT packet, which opens an association. The
/// TCP logic never reads this bit.
pub const SCTP_INIT: u8 = 0x80;

/// EtherType of IPv4, in network byte order.
pub const TYPE_IPV4: [u8; 2] = [0x08, 0x00];
/// EtherType of IPv6.
pub const TYPE_IPV6: [u8; 2] = [0x86, 0xdd];
const TYPE_ARP: [u8; 2] = [0x08, 0x06];

/// Read access to the bytes of an Ethernet frame.
pub trait Packet {
    /// Reads `N` 32-bit words starting at `offset`, without changing their byte order. Returns `None`
    /// if the frame is too short.
    ///
    /// Reading words avoids one BPF instruction per byte.
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]>;

    /// Reads 32-bit words from the start of the frame, within the headers that every packet has.
    /// The BPF programs can read this part directly, without a helper call.
    #[inline(always)]
    fn first_words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        self.words(offset)
    }

    /// Returns 0 in a way that the BPF verifier cannot predict. The verifier rechecks code for each
    /// known value that a variable can have, so combining constants with this zero lets it check
    /// that code only once.
    #[inline(always)]
    fn zero(&self) -> u32 {
        0
    }
}

/// Whether a frame is routed or stays on the local link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The frame contains an IP packet that can be routed.
    Network,
    /// The frame stays on the local link, as ARP and neighbour discovery messages do.
    Link,
}

/// Parses a frame into `flow`, which is complete only for [`Scope::Network`].
///
/// `flow` is an output parameter, because BPF programs have only 512 bytes of stack.
///
/// # Errors
/// Returns the drop reason if the frame is malformed or uses an unsupported protocol.
#[inline(always)]
pub fn parse<P: Packet + ?Sized>(packet: &P, flow: &mut Flow) -> Result<Scope, Reason> {
    // Read the last four bytes of the Ethernet header, which include the EtherType, and as many
    // bytes as a minimal IPv4 header has. Every valid frame is at least that long.
    let [link, header @ ..]: [u32; 1 + ipv4::WORDS] = packet
        .first_words(ETHERNET_LEN - 4)
        .ok_or(Reason::INVALID_PACKET)?;
    match second(link) {
        TYPE_IPV4 => ipv4::read(&header, packet.zero(), flow)?,
        TYPE_IPV6 => ipv6::read(packet, flow)?,
        TYPE_ARP => return Ok(Scope::Link),
        _ => return Err(Reason::UNSUPPORTED_PROTOCOL),
    }

    // Reset the ports and TCP flags with a zero whose value the BPF verifier does not know. With a
    // literal 0, the verifier would check all subsequent code once more for that specific value.
    let zero = half(packet.zero());
    flow.origin = flow.source;
    flow.source_port = zero;
    flow.destination_port = zero;
    flow.policy_port = zero;
    let [zero, _] = zero;
    flow.tcp_flags = zero;
    flow.policy_protocol = flow.protocol;
    flow.icmp_kind = IcmpKind::OTHER;

    // Only the first fragment has a transport header, so parsing ends here for later fragments.
    if flow.fragment == Fragment::LATER {
        return if is_supported(flow) {
            Ok(Scope::Network)
        } else {
            Err(Reason::UNKNOWN_TRANSPORT)
        };
    }
    read_transport(packet, flow)
}

/// Parses the TCP, UDP, SCTP or ICMP header of a packet into `flow`.
#[inline(always)]
fn read_transport<P: Packet + ?Sized>(packet: &P, flow: &mut Flow) -> Result<Scope, Reason> {
    let truncated = Reason::INVALID_PACKET;
    let offset = usize::from(flow.transport);
    match flow.protocol {
        protocol::TCP => {
            // A first fragment must include the TCP flags, so that no later one can overwrite them (RFC
            // 1858).
            let [ports, _, _, flags]: [u32; 4] = packet.words(offset).ok_or(truncated)?;
            set_ports(flow, ports);
            [_, flow.tcp_flags] = first(flags);
            if has_valid_flags(flow.tcp_flags) {
                Ok(Scope::Network)
            } else {
                Err(Reason::INVALID_CONNECTION)
            }
        }
        protocol::UDP | protocol::SCTP => {
            let [ports, tag] = packet.words(offset).ok_or(truncated)?;
            set_ports(flow, ports);
            // Flag SCTP INIT packets, which alone have the verification tag 0 (RFC 9260, section
            // 8.5.1). To avoid a branch, compute a value that is 0 only for such a packet, so that
            // subtracting 1 sets its top byte.
            let differences = u64::from(tag | u32::from(flow.protocol ^ protocol::SCTP));
            flow.tcp_flags = differences.wrapping_sub(1).to_be_bytes()[0] & SCTP_INIT;
            Ok(Scope::Network)
        }
        protocol::ICMP | protocol::ICMP6 if is_supported(flow) => icmp::read(packet, offset, flow),
        _ => Err(Reason::UNKNOWN_TRANSPORT),
    }
}

/// Whether connections of the protocol can be tracked.
#[inline(always)]
fn is_supported(flow: &Flow) -> bool {
    has_ports(flow.protocol) || flow.protocol == icmp::icmp_protocol(flow.version)
}

#[inline(always)]
fn set_ports(flow: &mut Flow, ports: u32) {
    flow.source_port = first(ports);
    flow.destination_port = second(ports);
    flow.policy_port = flow.destination_port;
}

/// Whether the combination of TCP flags is valid: SYN, SYN-ACK, RST, FIN with ACK, or ACK, some of them with
/// URG.
#[inline(always)]
const fn has_valid_flags(flags: u8) -> bool {
    const VALID_COMBINATIONS: u64 = 1 << tcp::SYN
        | 1 << (tcp::SYN | tcp::URG)
        | 1 << (tcp::SYN | tcp::ACK)
        | 1 << tcp::RST
        | 1 << (tcp::RST | tcp::ACK)
        | 1 << tcp::ACK
        | 1 << (tcp::ACK | tcp::URG)
        | 1 << (tcp::FIN | tcp::ACK)
        | 1 << (tcp::FIN | tcp::ACK | tcp::URG);
    const CHECKED_FLAGS: u8 = tcp::FIN | tcp::SYN | tcp::RST | tcp::ACK | tcp::URG;
    VALID_COMBINATIONS >> (flags & CHECKED_FLAGS) & 1 == 1
}

/// Whether the transport header starts with a source and a destination port.
#[inline(always)]
pub const fn has_ports(protocol: u8) -> bool {
    protocol == protocol::TCP || protocol == protocol::UDP || protocol == protocol::SCTP
}

/// Narrows the 32-bit zero from [`Packet::zero`] to the size of a port. Unlike a literal, the
/// result stays unknown to the BPF verifier, which reduces the number of paths to verify.
#[inline(always)]
const fn half(zero: u32) -> [u8; 2] {
    first(zero)
}

/// The first two bytes of a word, in packet order.
#[inline(always)]
pub(crate) const fn first(word: u32) -> [u8; 2] {
    let [a, b, _, _] = word.to_ne_bytes();
    [a, b]
}

/// Returns the last two bytes of a word, in packet order.
#[inline(always)]
pub(crate) const fn second(word: u32) -> [u8; 2] {
    let [_, _, a, b] = word.to_ne_bytes();
    [a, b]
}
