//! TCP handshakes with service backends: connection retries, their results, and backends to avoid.
//!
//! ```text
//!  SYN ─► ALLOWANCES ─► HANDSHAKES ◄─ SYN-ACK, RST         the agent reads CONNECT_STATS
//!             ▲             └─► CONNECT_STATS ─► agent     and writes ALLOWANCES
//!             └──────────────────────────────────┘
//! ```

use crate::{Address, ServiceKey};

/// The maximum number of backends that a connection attempts, including retries.
pub const MAX_TRIES: u8 = 3;
/// The capacity of the `HANDSHAKES` map, which tracks TCP handshakes with service backends. Most
/// handshakes stay in the map for only one round trip.
pub const HANDSHAKES_LEN: u32 = 1 << 13;
/// The capacity of the maps for per-backend connection statistics (`CONNECT_STATS`) and connection
/// limits (`ALLOWANCES`).
pub const BACKEND_KEYS_LEN: u32 = 1 << 14;
/// The capacity of the `EXTERNAL_STATS` map, which holds connection statistics for external clients.
pub const EXTERNAL_STATS_LEN: u32 = 1 << 12;
/// The capacity of the `OBSERVED` map, which records through which service a client reached a backend.
pub const OBSERVED_LEN: u32 = 1 << 13;
/// The size of the `CALLS` array, which tracks TCP sockets that connected to a service. It is a
/// power of two.
pub const CALLS_LEN: u32 = 1 << 14;

/// Identifies a TCP handshake. Key of the `HANDSHAKES` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// The key uses the SYN's sequence number instead of ports, because every reply acknowledges that
/// number, whichever backend sends it and however the ports are translated.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HandshakeKey {
    pub client: Address,
    /// Sequence number of the client's SYN.
    pub sequence: u32,
}

/// A backend to which a connection's SYN has been sent.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TriedBackend {
    pub address: Address,
    /// The backend port, in network byte order.
    pub port: [u8; 2],
    /// The ID of the backend's cluster. The cluster and node of a backend are only filled in when
    /// the connection is retried on another backend.
    pub cluster: u16,
    /// The [number](crate::NodeNumber) of the node on which the backend runs.
    pub node: u32,
}

/// A connection to a service that is not established yet. Value of the `HANDSHAKES` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Handshake {
    /// The packed state of the handshake, which is updated with compare-and-exchange. See
    /// `landbridge_bpf_verdict::handshake::State`.
    pub state: u64,
    pub tried: [TriedBackend; MAX_TRIES as usize],
    pub frontend: ServiceKey,
    /// The client address under which the connection's outcome is counted ([`BackendKey::client`]).
    pub client: Address,
    /// The destination in the client's packets: the service, or the backend that its socket is connected to.
    pub called: Address,
    /// The destination port in the client's packets, in network byte order.
    pub called_port: [u8; 2],
    /// The client's source port, in network byte order.
    pub client_port: [u8; 2],
    /// The ID of the service that the client is connecting to.
    pub service: u32,
    /// When the first SYN was sent to the backend of the current attempt, in units of 2^20 ns.
    pub sent_at: u32,
}

/// A backend of a service, as one client sees it. Key of the `CONNECT_STATS`, `EXTERNAL_STATS`, `ALLOWANCES` and
/// `OBSERVED` maps.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendKey {
    /// The client's IP address, or a placeholder for the node's own sockets ([`BackendKey::NODE`]) or
    /// for all external clients ([`BackendKey::OUTSIDE`]).
    pub client: Address,
    /// The ID of the service through which the client reaches the backend.
    pub service: u32,
    /// The backend's IP address, or `::` for connection statistics that concern no single backend.
    pub address: Address,
    /// The backend port, in network byte order.
    pub port: [u8; 2],
    /// 1 for a UDP port, 0 for a TCP port.
    pub is_udp: u8,
    /// Reserved, always 0.
    pub reserved: u8,
}

impl BackendKey {
    /// The placeholder client address for all sockets in the host network namespace.
    pub const NODE: Address = Address([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    /// The placeholder client address for all external clients.
    pub const OUTSIDE: Address = Address([0; 16]);
    /// The service ID in keys that belong to no particular service. No service has this ID.
    pub const UNKNOWN_SERVICE: u32 = 0;

    /// Returns the map key for a client's TCP connections to one backend of a service.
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

    /// Returns this backend key with its protocol set to UDP if `is_udp`, and to TCP otherwise.
    #[inline]
    #[must_use]
    pub const fn with_udp(mut self, is_udp: bool) -> Self {
        self.is_udp = is_udp as u8;
        self
    }

    /// Returns the map key for a service's connection statistics that concern no single backend.
    #[inline]
    #[must_use]
    pub const fn without_backend(client: Address, service: u32) -> Self {
        Self::new(client, service, Address([0; 16]), [0; 2])
    }

    /// Returns the map key for a backend's limit on open connections, which applies to all clients.
    #[inline]
    #[must_use]
    pub const fn limit(address: Address, port: [u8; 2]) -> Self {
        Self::new(Self::OUTSIDE, Self::UNKNOWN_SERVICE, address, port)
    }
}

/// The outcome of a connection or of one connection attempt. It is an index into [`ConnectStats`].
///
/// For UDP, the BPF programs sample packets. A datagram to the backend counts as `Unanswered`, a
/// reply as `Responded`, and an ICMP error as `Refused`. The agent then works out which datagrams
/// never received a reply.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectResult {
    /// The backend accepted the connection, and its SYN-ACK was delivered to the client.
    Accepted = 0,
    /// The backend has sent a RST, or an ICMP error has arrived.
    Refused = 1,
    /// The client retransmitted its SYN because the backend did not reply. With direct server return,
    /// every SYN counts as unanswered until the client's next packet shows that a reply arrived.
    Unanswered = 2,
    /// The backend did not respond: the client sent data, waited at least half a second, and closed
    /// the connection.
    Stalled = 3,
    /// The backend has sent data to the client. This is counted once per connection, at the latest
    /// when the connection ends.
    Responded = 4,
    /// The connection failed on every backend that it was allowed to try, or the service had no
    /// backend. If a backend replies after all, the failure is subtracted from the statistics
    /// again.
    Failed = 5,
    /// The backend replied to a connection attempt that had already been counted as unanswered.
    Late = 6,
}

/// The number of connections with each [`ConnectResult`] since the agent last read the statistics.
/// Value of the `CONNECT_STATS` and `EXTERNAL_STATS` hash maps. External clients have a separate
/// map, so that they cannot crowd out the statistics of pods.
///
/// The count of [`ConnectResult::Failed`] is negative if late replies from backends cancel failures
/// that the agent has already read.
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

    /// Records `count` more connections with the outcome `result`.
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
    /// The number of new connections that the backend may still get. The BPF programs decrement it
    /// for a new connection. For a connection limit, they also increment it when a connection ends.
    pub connections: i64,
    /// When the connection limit expires, in nanoseconds of the monotonic clock. The expiry lifts
    /// the limit soon after the agent stops.
    pub expires_at: u64,
}

impl Allowance {
    /// The value of [`Allowance::connections`] for an ejected UDP backend, which loses its existing
    /// flows too. A backend that has merely used up its allowed new connections keeps its flows.
    pub const EJECTED: i64 = i64::MIN;
}

/// The service through which a client has last reached a backend, for traffic without a [`Handshake`]: UDP, and TCP with direct
/// server return. Value of the `OBSERVED` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// The map's keys use [`BackendKey::UNKNOWN_SERVICE`] as the service ID, and all external clients
/// share the client address [`BackendKey::OUTSIDE`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedBackend {
    /// The ID of the service through which the client last reached the backend.
    pub service: u32,
    /// When a datagram to the backend was last sampled for the statistics, in eighths of a second
    /// like [`ConnectionEntry::expires_at`](crate::ConnectionEntry).
    pub request_at: u32,
    /// When a reply from the backend was last sampled for the statistics, in eighths of a second of
    /// the monotonic clock.
    pub reply_at: u32,
}

/// A TCP socket that has connected to a service. Value of the `CALLS` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The array is indexed by the low bits of the socket cookie. On a collision, the newer socket
/// overwrites the older one, whose outcome is then missing from the connection statistics.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Call {
    pub socket_cookie: u64,
    /// The ID of the service that the socket connected to.
    pub service: u32,
    /// When the socket started connecting to the service, in units of 2^20 ns.
    pub started_at: u32,
}
