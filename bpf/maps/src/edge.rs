//! Maps for traffic with the outside: the prefilter, direct server return, and pacing.

use crate::{Address, CidrKey};

/// Size of the `PREFILTER` map.
pub const PREFILTER_LEN: u32 = 1 << 20;
/// Size of the `DSR_SENDERS` map, a `BPF_MAP_TYPE_HASH`. Its keys are the underlay addresses of the nodes that may forward
/// clients for direct server return. Its values have no meaning.
pub const DSR_SENDERS_LEN: u32 = 1 << 14;
/// Size of the `TUNNEL_SOURCES` map, a `BPF_MAP_TYPE_ARRAY`: the IPv4 and the IPv6 address where other nodes expect the
/// tunnels of this one to start, or `::`.
pub const TUNNEL_SOURCES_LEN: u32 = 2;
/// Size of the `PACING` map.
pub const PACING_LEN: u32 = 1 << 12;

/// A source address with its IP version, so that `::/8` contains no IPv4 address.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionedAddress {
    /// 4 or 6.
    pub version: u32,
    pub address: Address,
}

/// A source CIDR that the uplinks drop. Key of the `PREFILTER` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// The values of the map have no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PrefilterKey {
    /// Prefix length of `source`, including [`PrefilterKey::VERSION_BITS`].
    pub prefix_len: u32,
    pub source: VersionedAddress,
}

impl PrefilterKey {
    /// Number of bits before the address.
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

/// The rate of a pod. Value of the `PACING` map, a `BPF_MAP_TYPE_HASH`. The key is the pod's interface index.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pacing {
    pub bits_per_second: u64,
    /// When the next packet may leave, in nanoseconds of the monotonic clock. The programs write it.
    pub next_departure: u64,
}

/// Size of the `EXTERNAL_RANGES` map, a `BPF_MAP_TYPE_LPM_TRIE` with [`CidrKey`](crate::CidrKey) as key.
///
/// The map holds the load balancer pool and the external addresses of services. A router may send
/// all packets for these ranges to this node, so the node must not route a packet back if no
/// service accepts it.
pub const EXTERNAL_RANGES_LEN: u32 = 1 << 16;
