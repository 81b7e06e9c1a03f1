//! Connection tracking, which records the connections that a policy allowed so that their replies
//! are allowed too.
//!
//! The connection table is a hash table built from two BPF arrays. A lookup needs no helper call and
//! usually reads one cache line. The algorithm is in `landbridge_bpf_verdict::connection_table`.

use crate::Address;

/// The key of a connection in the connection tracking table. Each endpoint has its own entries, and
/// the source is always the side that opened the connection.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey {
    /// The IP address of the side that opened the connection.
    pub source: Address,
    pub destination: Address,
    /// The source port in network byte order. For an ICMP echo, both ports hold the echo identifier.
    pub source_port: [u8; 2],
    pub destination_port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// [`Direction`](crate::Direction) of the first packet, seen from the endpoint.
    ///
    /// A connection between two pods of one node has an entry for each pod: both policies have to allow it.
    pub direction: u8,
    /// The pod's [tag](crate::Endpoint::tag), which keeps a new pod from inheriting the connections
    /// of an earlier pod with the same IP address.
    pub endpoint_tag: u16,
}

impl ConnectionKey {
    /// Returns the connection key as 64-bit words.
    #[inline]
    #[must_use]
    #[expect(
        unsafe_code,
        reason = "the compiler splits every safe conversion from bytes to words"
    )]
    pub const fn words(self) -> [u64; 5] {
        // SAFETY: both types have the same size, and all bytes are valid for both.
        unsafe { core::mem::transmute(self) }
    }
}

/// The state of a tracked connection, combined from the `CONNECTION_STATES` and `CONNECTIONS` maps.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionEntry {
    /// When the connection expires unless another packet arrives.
    ///
    /// Eighths of a second of the monotonic clock, see `landbridge_bpf_verdict::conntrack::coarse_time`.
    pub expires_at: u32,
    /// The security identity of the endpoint's peer in this connection.
    pub peer: u32,
    /// Four bits of connection state flags, such as [`ConnectionEntry::REPLIED`].
    pub flags: u32,
}

impl ConnectionEntry {
    /// Set once the destination of the connection has sent a reply.
    pub const REPLIED: u32 = 1;
    /// The source has sent a TCP FIN or RST.
    pub const CLOSED_BY_SOURCE: u32 = 1 << 1;
    /// The destination has sent a TCP FIN or RST.
    pub const CLOSED_BY_DESTINATION: u32 = 1 << 2;
    pub const CLOSED: u32 = Self::CLOSED_BY_SOURCE | Self::CLOSED_BY_DESTINATION;
    /// Set if the client connected to a service address, which this node must restore as the source
    /// of replies. See [`ServiceFlow`](crate::ServiceFlow).
    pub const TRANSLATED: u32 = 1 << 3;
    /// Set if the connection is redirected to the node's proxy. Unlike the other flags, it is
    /// stored in [`Connection::flags`], not in the four flag bits of the `CONNECTION_STATES` map.
    pub const PROXIED: u32 = 1 << 5;
}

/// The number of connections that fit into one hash bucket (group) of the connection table.
pub const CONNECTIONS_PER_GROUP: usize = 16;

/// The states of the connections in one hash bucket of the connection table. Value of the
/// `CONNECTION_STATES` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The map's last entry holds the secret hash key instead of a bucket. An attacker who knew the key
/// could fill a bucket and evict other clients' connections.
#[repr(C, align(64))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionGroup(pub [ConnectionState; CONNECTIONS_PER_GROUP]);

/// The mutable state of a tracked connection, which is read and written as a single 64-bit word.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionState {
    /// The low 28 bits are part of the connection's hash, which usually suffices to tell apart the
    /// connections in a bucket. The high 4 bits are [`ConnectionEntry::flags`].
    pub hash_and_flags: u32,
    /// When the connection [expires](ConnectionEntry::expires_at). The value is 0 if this table entry
    /// was never used, and `u32::MAX` while a connection is being written to it.
    pub expires_at: u32,
}

/// The part of a tracked connection that lookups do not modify. Value of the `CONNECTIONS` map, a
/// `BPF_MAP_TYPE_ARRAY`.
///
/// The map stores the connections of each hash bucket consecutively. A value fills one cache line.
#[repr(C, align(64))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub key: ConnectionKey,
    /// The security identity of the endpoint's peer in this connection.
    pub peer: u32,
    /// Contains [`ConnectionEntry::PROXIED`] if the connection's first packet went to the proxy.
    /// The bits from [`Connection::CONFIRMED_PEER_SHIFT`] upwards hold the security identity that
    /// the proxy attributes to the other end of the connection.
    pub flags: u32,
    pub progress: Progress,
}

/// The progress of an external client's TCP connection, inferred from the client's packets in order
/// to judge the backend's health. See `landbridge_bpf_verdict::progress`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The ID of the service that the client connected to. It is 0 if the connection is not used to
    /// judge the backend's health, or if its success or failure has already been counted.
    pub service: u32,
    /// The time at which the client acknowledged the SYN-ACK, in units of 2^20 ns (about a
    /// millisecond). It is 0 until the TCP handshake is complete.
    pub established_at: u32,
    /// The sequence number of the client's first byte of data.
    pub first_sequence: u32,
    /// The sequence number of the backend's first byte of data.
    pub first_acknowledgement: u32,
}

impl Connection {
    /// The bit position in [`Connection::flags`] of the security identity that the proxy attributes
    /// to the other end of the connection.
    pub const CONFIRMED_PEER_SHIFT: u32 = 7;

    /// Returns the bytes of this value as 64-bit words.
    #[inline]
    #[must_use]
    #[expect(
        unsafe_code,
        reason = "the compiler splits every safe conversion from bytes to words"
    )]
    pub const fn words(self) -> [u64; 8] {
        // SAFETY: both types have the same size, and all bytes are valid for both.
        unsafe { core::mem::transmute(self) }
    }
}
