//! The flow cache lets later packets of an allowed flow skip policy checks and connection tracking.
//!
//! ```text
//!  packet ─► TCP or UDP, whole, no SYN, FIN or RST? ─ yes ─► valid entry? ─ yes ─► forwarded (fast path)
//!              │ no                                            │ no
//!              └──────────► slow path: policy, services … ◄────┘
//!                             └─► more packets like it expected? ─► entry added
//! ```
//!
//! Invariants:
//! - The cache changes only the speed. An entry is a result of the slow path, and is valid only while the
//!   maps behind it stay the same ([`GENERATION_LEN`](landbridge_bpf_maps::GENERATION_LEN)).
//! - One exception, for up to a second: replies that have to get a service's address as their source may
//!   still come from the backend's own address. That happens to an external client whose UDP port talked to the
//!   node directly just before, and to a client whose backend opened a connection from the port that it serves.
//! - Entries expire after a second at most, so that the slow path refreshes the connection's entry in time.
//! - A UDP packet that changes its connection's entry is not cached, so that a single request and its reply do
//!   not pay for the cache. With TCP, more packets follow.
//! - A SYN is not cached, because the next packet of the client has to establish the connection
//!   ([`conntrack`](crate::conntrack)).

use landbridge_bpf_maps::{Address, CachedFlow, FlowKey, KNOWN_FLOWS_LEN};

use crate::conntrack::ConntrackStatus;
use crate::hash::MULTIPLIERS;
use crate::packet::{
    ETHERNET_LEN, Flow, Fragment, IPV6_LEN, Packet, TYPE_IPV4, TYPE_IPV6, protocol, tcp,
};
use crate::service_nat::is_hairpin_reply;

/// The lifetime of a flow cache entry in kernel ticks (jiffies). This is 0.1 to 1 second, because
/// kernels have 100 to 1,000 ticks per second.
pub const LIFETIME: u64 = 100;

/// Length of an IPv4 header without options.
const IPV4_LEN: usize = 20;
/// The first byte of an IPv4 header without options: version 4, and a length of five words.
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
/// The "more fragments" flag and the upper bits of the fragment offset in an IPv4 header.
const IPV4_FRAGMENT_BITS: u8 = 0x3f;
const IPV4_SOURCE_OFFSET: usize = 12;
const IPV6_SOURCE_OFFSET: usize = 8;
const IPV6_DESTINATION_OFFSET: usize = 24;
const UDP_LEN: u16 = 8;

/// The header information that the fast path needs in addition to the flow key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    /// The IP version, 4 or 6.
    pub version: u8,
    /// Length of all headers in bytes, Ethernet included.
    pub len: u16,
}

/// Parses a packet's headers into its flow cache key, except for the interface and hook fields.
///
/// Returns `None` if the packet must take the slow path, because it is fragmented, has IP options,
/// opens or closes a TCP connection, has an expiring TTL, or is neither TCP nor UDP.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the headers before the transport have 54 bytes at most"
)]
pub fn read_flow_key<P: Packet + ?Sized>(packet: &P, key: &mut FlowKey) -> Option<Headers> {
    // Read 16 bytes at once: the end of the Ethernet header, which tells IPv4 from IPv6, and the
    // first three 32-bit words of the IP header.
    let [ethernet_tail, first_word, second_word, third_word]: [u32; 4] =
        packet.words(ETHERNET_LEN - 4)?;
    let [_, _, ether_type @ ..] = ethernet_tail.to_ne_bytes();

    let (version, ttl) = match ether_type {
        TYPE_IPV4 => {
            let [source, destination]: [u32; 2] =
                packet.words(ETHERNET_LEN + IPV4_SOURCE_OFFSET)?;
            let [version_and_len, ..] = first_word.to_ne_bytes();
            let [_, _, flags, fragment_offset] = second_word.to_ne_bytes();
            if version_and_len != IPV4_WITHOUT_OPTIONS
                || flags & IPV4_FRAGMENT_BITS != 0
                || fragment_offset != 0
            {
                return None;
            }

            // The key stores IPv4 addresses in their IPv4-mapped IPv6 form.
            let [a, b, c] = Address::IPV4_PREFIX;
            key.source = Address::from_words([a, b, c, source]);
            key.destination = Address::from_words([a, b, c, destination]);
            let [ttl, protocol, ..] = third_word.to_ne_bytes();
            key.protocol = protocol;
            (4, ttl)
        }
        TYPE_IPV6 => {
            let source: [u32; 4] = packet.words(ETHERNET_LEN + IPV6_SOURCE_OFFSET)?;
            let destination: [u32; 4] = packet.words(ETHERNET_LEN + IPV6_DESTINATION_OFFSET)?;
            let [version, ..] = first_word.to_ne_bytes();
            if version >> 4 != 6 {
                return None;
            }

            key.source = Address::from_words(source);
            key.destination = Address::from_words(destination);
            let [_, _, next_header, hop_limit] = second_word.to_ne_bytes();
            key.protocol = next_header;
            (6, hop_limit)
        }
        _ => return None,
    };
    key.version = version;

    let transport_offset = ETHERNET_LEN + if version == 4 { IPV4_LEN } else { IPV6_LEN };
    let transport_len = read_transport(packet, transport_offset, key)?;
    if ttl > 1 {
        Some(Headers {
            version,
            len: transport_offset as u16 + transport_len,
        })
    } else {
        None
    }
}

/// Reads a packet's ports into `key`, and returns the length of its TCP or UDP header. Returns
/// `None` if the packet must take the slow path.
#[inline(always)]
fn read_transport<P: Packet + ?Sized>(
    packet: &P,
    transport_offset: usize,
    key: &mut FlowKey,
) -> Option<u16> {
    let (ports, len) = match key.protocol {
        protocol::TCP => {
            let [ports, _, _, flags]: [u32; 4] = packet.words(transport_offset)?;
            let [offset, flags, ..] = flags.to_ne_bytes();
            if !is_mid_connection(flags) {
                return None;
            }
            (ports, u16::from(offset >> 4) * 4)
        }
        protocol::UDP => {
            let [ports, _]: [u32; 2] = packet.words(transport_offset)?;
            (ports, UDP_LEN)
        }
        _ => return None,
    };

    let [a, b, c, d] = ports.to_ne_bytes();
    key.source_port = [a, b];
    key.destination_port = [c, d];
    Some(len)
}

/// Whether a TCP segment with these flags neither opens nor closes a connection.
#[inline(always)]
const fn is_mid_connection(flags: u8) -> bool {
    flags & (tcp::FIN | tcp::SYN | tcp::RST | tcp::ACK) == tcp::ACK
}

/// Whether a flow cache entry matches `key` and is still valid. `now` is in kernel ticks, and
/// `generation` is the counter that the agent increments whenever it changes the maps.
#[inline(always)]
#[must_use]
pub fn is_valid(entry: &CachedFlow, key: &FlowKey, generation: u32, now: u64) -> bool {
    entry.generation == generation && now < entry.expires_at && entry.key == *key
}

/// Clears the source port in the flow key of a tunnel packet, so that all inner connections share
/// one cache entry. Returns whether the packet goes to the tunnel's UDP port `port`.
#[inline(always)]
pub fn merge_tunnel_flows(key: &mut FlowKey, port: u16) -> bool {
    let is_tunnel =
        key.protocol == protocol::UDP && u16::from_be_bytes(key.destination_port) == port;
    if is_tunnel {
        key.source_port = [0; 2];
    }
    is_tunnel
}

/// Returns the index of a flow in its CPU's flow cache, below [`KNOWN_FLOWS_LEN`].
///
/// Both directions of a connection get adjacent indices, and so do connections with consecutive
/// client ports. This makes it likely that the CPU has already cached the memory.
#[inline(always)]
#[must_use]
pub const fn slot_index(key: &FlowKey) -> u32 {
    let [.., source] = key.source.words();
    let [.., destination] = key.destination.words();
    let ports = u16::from_be_bytes(key.source_port) ^ u16::from_be_bytes(key.destination_port);
    let both = (source ^ destination) as u64 | (source.wrapping_add(destination) as u64) << 32;
    let mixed = both ^ ((ports & !ADJACENT_PORTS) as u64).wrapping_mul(MULTIPLIERS[1]);
    // This is a multiplicative hash, so keep the upper 32 bits, which depend on all input bits.
    let hash = (mixed.wrapping_mul(MULTIPLIERS[0]) >> 32) as u32;
    // The same packet may be looked up in the flow cache at two BPF hooks. Offset the index by
    // hook, so that their entries do not evict each other.
    let hook = (key.hook as u32) << (ADJACENT_PORTS.count_ones() + 1);
    let connection = hash.wrapping_add((ports & ADJACENT_PORTS) as u32 + hook);
    (connection & !1 | (source > destination) as u32) % KNOWN_FLOWS_LEN
}

/// The port bits that are added to the flow cache index instead of being hashed, so that
/// consecutive client ports get adjacent entries. The lowest bit is left out, because kernels
/// assign ephemeral ports in steps of two.
const ADJACENT_PORTS: u16 = 0x7e;

/// Whether the flow of an allowed packet should be added to the flow cache. That only pays off if
/// more packets of the flow are expected.
#[inline(always)]
#[must_use]
pub fn is_cacheable(flow: &Flow, status: ConntrackStatus, generation: u32) -> bool {
    let is_expected = match flow.policy_protocol {
        // Do not cache a flow on a FIN or RST. A RST passes even without a tracked connection, so
        // it does not show that the flow is allowed.
        protocol::TCP => flow.tcp_flags & (tcp::FIN | tcp::RST | tcp::ACK) == tcp::ACK,
        protocol::UDP => !status.contains(ConntrackStatus::UPDATED),
        _ => false,
    };
    // Do not cache proxied flows, because the entry would let the pod's packets bypass the proxy.
    let is_expected = is_expected && !status.contains(ConntrackStatus::PROXIED);
    // Do not cache the replies of a pod that has reached itself through a service (hairpin),
    // because the slow path must rewrite each of them.
    is_expected
        && flow.fragment == Fragment::WHOLE
        && !is_hairpin_reply(flow)
        && generation & 1 == 0
}

#[inline(always)]
#[must_use]
pub fn flow_key(flow: &Flow, interface: u32, hook: u8) -> FlowKey {
    FlowKey {
        source: flow.source,
        destination: flow.destination,
        source_port: flow.source_port,
        destination_port: flow.destination_port,
        interface,
        protocol: flow.protocol,
        hook,
        version: flow.version,
        reserved: 0,
    }
}

#[cfg(test)]
mod tests;
