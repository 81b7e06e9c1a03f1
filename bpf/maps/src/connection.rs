//! Connection tracking: connections that a policy allowed, so that their replies pass.
//!
//! The connection table is a hash table in two arrays. Its lookups need no helper call and mostly read one
//! cache line; `landbridge_bpf_verdict::connection_table` has the algorithm.

use crate::Address;

/// Identifies a connection of one endpoint, seen from the side that opened it.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey {
    /// The side that opened the connection.
    pub source: Address,
    pub destination: Address,
    /// Network byte order. An ICMP echo has its identifier in both ports.
    pub source_port: [u8; 2],
    pub destination_port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// [`Direction`](crate::Direction) of the first packet, seen from the endpoint.
    ///
    /// A connection between two pods of one node has an entry for each pod: both policies have to allow it.
    pub direction: u8,
    /// [`Endpoint::tag`](crate::Endpoint::tag), so that a new pod does not inherit the connections of an
    /// earlier one with the same address.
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
    /// Security identity of the other side.
    pub peer: u32,
    /// [`ConnectionEntry::REPLIED`] and the other flags, four bits.
    pub flags: u32,
}

impl ConnectionEntry {
    /// The destination has replied.
    pub const REPLIED: u32 = 1;
    /// The source has sent a TCP FIN or RST.
    pub const CLOSED_BY_SOURCE: u32 = 1 << 1;
    /// The destination has sent a TCP FIN or RST.
    pub const CLOSED_BY_DESTINATION: u32 = 1 << 2;
    pub const CLOSED: u32 = Self::CLOSED_BY_SOURCE | Self::CLOSED_BY_DESTINATION;
    /// The client connected to a service address, and replies get this address back here, see
    /// [`ServiceFlow`](crate::ServiceFlow).
    pub const TRANSLATED: u32 = 1 << 3;
    /// The connection goes through the proxy. This flag is stored in [`Connection::flags`], not in
    /// the four flag bits of the connection state.
    pub const PROXIED: u32 = 1 << 5;
}

/// Number of slots in a group of the connection table. The hash of a connection selects its group.
pub const CONNECTIONS_PER_GROUP: usize = 16;

/// States of the connections in a group. Value of the `CONNECTION_STATES` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The last entry of the map is not a group but the secret key of the hash. An attacker who knew it could
/// fill a group and evict the connections of others.
#[repr(C, align(64))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionGroup(pub [ConnectionState; CONNECTIONS_PER_GROUP]);

/// The part of a connection that changes. It is read and written as one word.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionState {
    /// 28 bits of the connection's hash, which mostly differ within a group, and [`ConnectionEntry::flags`]
    /// above them.
    pub hash_and_flags: u32,
    /// [`ConnectionEntry::expires_at`]; 0 in a slot that was never used, the largest number while a slot is
    /// being filled.
    pub expires_at: u32,
}

/// The part of a connection that lookups do not change. Value of the `CONNECTIONS` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The map has the slots of all groups in a row. A value is one cache line of the CPU.
#[repr(C, align(64))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub key: ConnectionKey,
    /// [`ConnectionEntry::peer`].
    pub peer: u32,
    /// [`ConnectionEntry::PROXIED`] if the first packet has set it. The bits from
    /// [`Connection::CONFIRMED_PEER_SHIFT`] upwards have the identity of the peer as the proxy knows it.
    pub flags: u32,
    pub progress: Progress,
}

/// How far the TCP connection of an external client has come, as the client's packets show it. See
/// `landbridge_bpf_verdict::progress`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// [`ServiceSettings::service`](crate::ServiceSettings::service). 0 if the connection is not observed, or has its result.
    pub service: u32,
    /// When the client acknowledged the SYN-ACK, in units of 2^20 ns; 0 before that.
    pub established_at: u32,
    /// The sequence number of the client's first byte of data.
    pub first_sequence: u32,
    /// The sequence number of the backend's first byte of data.
    pub first_acknowledgement: u32,
}

impl Connection {
    /// See [`Connection::flags`].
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
