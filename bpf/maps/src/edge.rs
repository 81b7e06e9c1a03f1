//! BPF map types for external traffic: blocked source CIDRs (the prefilter), direct server return,
//! and bandwidth limits (pacing).

use crate::{Address, CidrKey};

/// The capacity of the `PREFILTER` map, which holds the source CIDRs that the uplinks drop.
pub const PREFILTER_LEN: u32 = 1 << 20;
/// The capacity of the `DSR_SENDERS` hash map. Its keys are the underlay addresses of the nodes that
/// may forward client packets for direct server return. Its values are unused.
pub const DSR_SENDERS_LEN: u32 = 1 << 14;
/// The size of the `TUNNEL_SOURCES` array. It holds the IPv4 and IPv6 source addresses that other
/// nodes expect in this node's tunnel packets, or `::` for a family without such an address.
pub const TUNNEL_SOURCES_LEN: u32 = 2;
/// The capacity of the `PACING` map, which holds the egress bandwidth limits of pods.
pub const PACING_LEN: u32 = 1 << 12;

/// A source address prefixed with its IP version, so that an IPv6 CIDR such as `::/8` does not match
/// IPv4-mapped addresses.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionedAddress {
    /// The IP version, either 4 or 6.
    pub version: u32,
    pub address: Address,
}

/// A source CIDR that the uplinks drop. Key of the `PREFILTER` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// The values of the map have no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PrefilterKey {
    /// The trie prefix length: the CIDR's prefix length plus the bits of the IP version field.
    pub prefix_len: u32,
    pub source: VersionedAddress,
}

impl PrefilterKey {
    /// The width in bits of the IP version field, which precedes the address in the trie key.
    pub const VERSION_BITS: u32 = 32;

    #[must_use]
    pub const fn new(cidr: CidrKey) -> Self {
        let version = if cidr.address.is_ipv4() { 4 } else { 6 };
        let source = VersionedAddress {
            version,
            address: cidr.address,
        };
        Self {
            prefix_len: Self::VERSION_BITS + cidr.prefix_len,
            source,
        }
    }
}

/// The egress bandwidth limit of a pod. Value of the `PACING` map, a `BPF_MAP_TYPE_HASH` keyed by
/// the pod's interface index.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pacing {
    pub bits_per_second: u64,
    /// The earliest time at which the pod's bandwidth limit lets its next packet leave, in
    /// nanoseconds of the monotonic clock. The BPF programs update this field.
    pub next_departure: u64,
}

/// Size of the `EXTERNAL_RANGES` map, a `BPF_MAP_TYPE_LPM_TRIE` with [`CidrKey`](crate::CidrKey) as key.
///
/// The map holds the load balancer pool and the external addresses of services. A router may send
/// all packets for these ranges to this node, so the node must not route a packet back if no
/// service accepts it.
pub const EXTERNAL_RANGES_LEN: u32 = 1 << 16;
