//! Masquerading: rewrites the source of outgoing packets and maps replies back.
//!
//! It applies to traffic from pods to the world, and to external clients of a service whose backend is on
//! another node. Each connection has two entries: one for packets that leave the node, one for replies.

use core::ops::RangeInclusive;

use crate::Address;

/// Default range of source ports and ICMP echo identifiers for masqueraded connections.
///
/// [`NodeConfig::masquerade_ports`](crate::NodeConfig::masquerade_ports) can set another range. It must not
/// overlap with the ephemeral ports of the node's own sockets (`net.ipv4.ip_local_port_range`, by default
/// 32,768 to 60,999) or with the `NodePort` range (30,000 to 32,767).
pub const MASQUERADE_PORTS: RangeInclusive<u16> = 10_000..=29_999;

/// A masqueraded connection in one direction. Key of the `MASQUERADE` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// For an external client of a service, the client is the local side and the backend the remote side.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MasqueradeKey {
    /// The address that is rewritten: the pod's in outgoing packets, the node's in replies.
    pub local: Address,
    pub remote: Address,
    /// The local port in network byte order, or the identifier of an ICMP echo.
    pub local_port: [u8; 2],
    /// The remote port in network byte order, or 0 for an ICMP echo.
    pub remote_port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// Reserved, always 0.
    pub reserved: [u8; 3],
}

/// The address and port to which masquerading rewrites a packet. Value of the `MASQUERADE` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MasqueradeEntry {
    /// The translated address: the node IP for outgoing packets, and the pod IP for replies.
    pub address: Address,
    /// The translated port in network byte order, or the translated identifier of an ICMP echo.
    pub port: [u8; 2],
    /// The [tag](crate::Endpoint::tag) that identifies the pod, or 0 for an external client. It is
    /// needed to look up the connection tracking entry, because a masquerading entry is valid only
    /// as long as its connection is tracked.
    pub endpoint_tag: u16,
}
