//! TCP handshakes with service backends: connection retries, their results, and backends to avoid.
//!
//! ```text
//!  SYN ─► ALLOWANCES ─► HANDSHAKES ◄─ SYN-ACK, RST         the agent reads CONNECT_STATS
//!             ▲             └─► CONNECT_STATS ─► agent     and writes ALLOWANCES
//!             └──────────────────────────────────┘
//! ```

use crate::{Address, ServiceKey};

/// Largest number of backends that one connection tries.
pub const MAX_TRIES: u8 = 3;
/// Number of entries of the `HANDSHAKES` map. Most entries stay for one round trip.
pub const HANDSHAKES_LEN: u32 = 1 << 13;
/// Number of entries of the `CONNECT_STATS` and `ALLOWANCES` maps.
pub const BACKEND_KEYS_LEN: u32 = 1 << 14;
/// Number of entries of the `EXTERNAL_STATS` map.
pub const EXTERNAL_STATS_LEN: u32 = 1 << 12;
/// Number of entries of the `OBSERVED` map.
pub const OBSERVED_LEN: u32 = 1 << 13;
/// Number of entries of the `CALLS` map, a power of two.
pub const CALLS_LEN: u32 = 1 << 14;

/// Identifies a handshake. Key of the `HANDSHAKES` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// Each answer repeats the sequence number, whichever backend sends it, and however ports are translated.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandshakeKey {
    pub client: Address,
    /// Sequence number of the client's SYN.
    pub sequence: u32,
}

/// A backend that has got the SYN of a connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TriedBackend {
    pub address: Address,
    /// Network byte order.
    pub port: [u8; 2],
    /// The cluster bits of the backend's identity. Like `node`, this field is filled in when the
    /// connection leaves the backend.
    pub cluster: u16,
    /// A [`NodeNumber`](crate::NodeNumber).
    pub node: u32,
}

/// A connection to a service that is not established yet. Value of the `HANDSHAKES` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Handshake {
    /// See `landbridge_bpf_verdict::handshake::State`. It changes by compare-and-exchange.
    pub state: u64,
    pub tried: [TriedBackend; MAX_TRIES as usize],
    pub frontend: ServiceKey,
    /// [`BackendKey::client`].
    pub client: Address,
    /// The destination in the client's packets: the service, or the backend that its socket is connected to.
    pub called: Address,
    /// Network byte order.
    pub called_port: [u8; 2],
    /// Network byte order.
    pub client_port: [u8; 2],
    /// [`ServiceSettings::service`](crate::ServiceSettings::service).
    pub service: u32,
    /// When the present backend got the first SYN, in units of 2^20 ns.
    pub sent_at: u32,
}

/// A backend of a service, as one client sees it. Key of the `CONNECT_STATS`, `EXTERNAL_STATS`, `ALLOWANCES` and
/// `OBSERVED` maps.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendKey {
    /// The address of a pod or of an external client, [`BackendKey::NODE`] or [`BackendKey::OUTSIDE`].
    pub client: Address,
    /// [`ServiceSettings::service`](crate::ServiceSettings::service).
    pub service: u32,
    /// `::` for counts that belong to no backend.
    pub address: Address,
    /// Network byte order.
    pub port: [u8; 2],
    /// 1 for a UDP port, 0 for a TCP port.
    pub is_udp: u8,
    /// Reserved, always 0.
    pub reserved: u8,
}

impl BackendKey {
    /// Stands for all sockets in the network namespace of the node.
    pub const NODE: Address = Address([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    /// Stands for all clients that call the node from elsewhere.
    pub const OUTSIDE: Address = Address([0; 16]);
    /// The service ID in keys that belong to no particular service. No service has this ID.
    pub const UNKNOWN_SERVICE: u32 = 0;

    /// Returns the key of a TCP backend.
    #[inline]
    #[must_use]
    pub const fn new(client: Address, service: u32, address: Address, port: [u8; 2]) -> Self {
        Self {
            client,
            service,
            address,
            port,
            is_udp: 0,
            reserved: 0,
        }
    }

    /// Returns the same key for the UDP port or the TCP port of the backend.
    #[inline]
    #[must_use]
    pub const fn with_udp(mut self, is_udp: bool) -> Self {
        self.is_udp = is_udp as u8;
        self
    }

    /// The key for counts that belong to no backend.
    #[inline]
    #[must_use]
    pub const fn without_backend(client: Address, service: u32) -> Self {
        Self::new(client, service, Address([0; 16]), [0; 2])
    }

    /// The key for the limit of open connections, which all clients of a backend share.
    #[inline]
    #[must_use]
    pub const fn limit(address: Address, port: [u8; 2]) -> Self {
        Self::new(Self::OUTSIDE, Self::UNKNOWN_SERVICE, address, port)
    }
}

/// The outcome of a connection or of one connection attempt. It is an index into [`ConnectStats`].
///
/// For UDP, the programs count samples: a datagram to the backend as `Unanswered`, a reply as `Responded`, and an ICMP error as
/// `Refused`. The agent decides which datagrams have stayed without a reply.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectResult {
    /// The backend has accepted the connection, and the client has got its answer.
    Accepted = 0,
    /// The backend has sent a RST, or an ICMP error has arrived.
    Refused = 1,
    /// The client has repeated its SYN. With direct server return, every SYN counts until the client's next packet shows an answer.
    Unanswered = 2,
    /// The client has sent data, has waited for half a second, and has closed without any response.
    Stalled = 3,
    /// The client has received data. It is counted once for a connection, at the latest when the connection ends.
    Responded = 4,
    /// The connection used up all its attempts, or the service had no backend. A late reply from a
    /// backend decrements this count.
    Failed = 5,
    /// An attempt that was counted as unanswered has received an answer after all.
    Late = 6,
}

/// Counts since the agent has last read them. Value of the `CONNECT_STATS` and `EXTERNAL_STATS` maps, both a
/// `BPF_MAP_TYPE_HASH`. External clients have their own map, so that they cannot displace the counts of pods.
///
/// The count of [`ConnectResult::Failed`] is negative if late answers cancel failures that the
/// agent has already read.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectStats(pub [i64; 7]);

impl ConnectStats {
    #[must_use]
    pub const fn get(&self, result: ConnectResult) -> i64 {
        self.0[result as usize]
    }

    #[must_use]
    pub const fn with(mut self, result: ConnectResult, count: i64) -> Self {
        self.0[result as usize] = count;
        self
    }

    /// Adds `count` to the count of `result`.
    pub const fn record(&mut self, result: ConnectResult, count: i64) {
        self.0[result as usize] += count;
    }
}

impl core::ops::AddAssign for ConnectStats {
    fn add_assign(&mut self, other: Self) {
        for (sum, count) in self.0.iter_mut().zip(other.0) {
            *sum += count;
        }
    }
}

/// How many new connections a backend may get. Value of the `ALLOWANCES` map; without an entry, there is no limit.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// The number of connections still allowed, which the BPF programs decrement.
    pub connections: i64,
    /// When the entry expires, in nanoseconds of the monotonic clock. Expiry keeps an entry from
    /// outliving its agent for long.
    pub expires_at: u64,
}

impl Allowance {
    /// The value of [`Allowance::connections`] for an ejected UDP backend, which also loses the flows that it has. A backend on trial
    /// keeps its flows when its allowance is used up.
    pub const EJECTED: i64 = i64::MIN;
}

/// The service through which a client has last reached a backend, for traffic without a [`Handshake`]: UDP, and TCP with direct
/// server return. Value of the `OBSERVED` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// The keys have [`BackendKey::UNKNOWN_SERVICE`], and [`BackendKey::OUTSIDE`] for all external clients.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedBackend {
    /// [`ServiceSettings::service`](crate::ServiceSettings::service).
    pub service: u32,
    /// When a datagram to the backend was last counted, in the unit of [`ConnectionEntry::expires_at`](crate::ConnectionEntry).
    pub request_at: u32,
    /// When a reply was last counted, in the same unit.
    pub reply_at: u32,
}

/// A TCP socket that has called a service. Value of the `CALLS` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The index is the low bits of the socket cookie. A newer socket replaces an older socket with the
/// same index, whose final result is then not counted.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Call {
    pub socket_cookie: u64,
    /// [`ServiceSettings::service`](crate::ServiceSettings::service).
    pub service: u32,
    /// When the socket called the service, in units of 2^20 ns.
    pub started_at: u32,
}
