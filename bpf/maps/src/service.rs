//! Services: frontends, backends and load balancing.

use crate::{Address, CidrKey};

/// A frontend: an address and port where clients reach a service. Key of the `SERVICES` map, a
/// `BPF_MAP_TYPE_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceKey {
    pub address: Address,
    /// Network byte order.
    pub port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// [`ServiceKey::INTERNAL`], [`ServiceKey::EXTERNAL`] or [`ServiceKey::NODE_ADDRESS`].
    pub scope: u8,
}

impl ServiceKey {
    /// The scope of frontends for clients inside the mesh: pods and nodes.
    pub const INTERNAL: u8 = 0;
    /// The scope of frontends for external clients, which cannot reach cluster IPs.
    pub const EXTERNAL: u8 = 1;
    /// The scope of keys that mark a node IP instead of a frontend. See
    /// [`ServiceKey::node_address`].
    pub const NODE_ADDRESS: u8 = 2;
    /// The address in the key of a `NodePort`, which stands for every IPv4 address of every node.
    pub const NODE_PORT: Address = Address::from_ipv4([0; 4]);
    /// Like [`ServiceKey::NODE_PORT`], for IPv6.
    pub const NODE_PORT6: Address = Address([0; 16]);

    /// The key that marks `address` as an address of a node in this cluster. Its entry has no backends.
    ///
    /// For such a node, the programs look up a `NodePort` in this node's own map. A node of another cluster
    /// may use the same port for another service, so that packets for it go to that node unchanged.
    #[inline]
    #[must_use]
    pub const fn node_address(address: Address) -> Self {
        Self {
            address,
            port: [0; 2],
            protocol: 0,
            scope: Self::NODE_ADDRESS,
        }
    }

    /// Whether it is the key of a `NodePort`.
    #[inline]
    #[must_use]
    pub fn is_node_port(&self) -> bool {
        self.scope != Self::NODE_ADDRESS
            && (self.address == Self::NODE_PORT || self.address == Self::NODE_PORT6)
    }

    /// The key of the `NodePort` with this port.
    #[inline]
    #[must_use]
    pub const fn as_node_port(self) -> Self {
        let address = if self.address.is_ipv4() {
            Self::NODE_PORT
        } else {
            Self::NODE_PORT6
        };
        Self { address, ..self }
    }
}

/// How the backend of a new connection is selected.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Algorithm {
    #[default]
    Random = 0,
    /// Each node goes through the backends in turn.
    RoundRobin = 1,
    /// Consistent hashing of the client's address and port: nodes with the same backends select the same one.
    ///
    /// Socket programs select at random, because a socket has no port before it connects.
    Maglev = 2,
    /// Hashing that is cheaper than [`Algorithm::Maglev`], but not consistent: most connections get another backend when the backends change.
    TupleHash = 3,
}

impl Algorithm {
    /// Returns the algorithm with this number; [`Algorithm::Random`] for an unknown number.
    #[must_use]
    pub const fn from_number(number: u8) -> Self {
        match number {
            1 => Self::RoundRobin,
            2 => Self::Maglev,
            3 => Self::TupleHash,
            _ => Self::Random,
        }
    }
}

/// Load balancing settings of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct ServiceSettings {
    /// Service ID, the same for all frontends of a service.
    pub service: u32,
    pub algorithm: Algorithm,
    /// Session affinity: how long after its last connection a client keeps its backend; 0 switches it off.
    pub affinity_seconds: u32,
    /// Only clients in the `SOURCES` map may use the frontend. Sockets of the node itself are exempt.
    pub is_restricted: bool,
    /// Whether a `NodePort` applies to this node only. Connections to other nodes are not
    /// translated, because only their local backends may answer (`externalTrafficPolicy: Local`).
    pub is_for_this_node: bool,
    /// How many backends a TCP connection tries, at most [`MAX_TRIES`](crate::MAX_TRIES). It is 1 for UDP. With 0,
    /// results are not counted, and ejections do not apply.
    pub tries: u8,
    /// How many times the initial SYN retransmission timeout of one second is halved for pods, at
    /// most [`ServiceSettings::MAX_TIMEOUT_SHIFT`].
    pub timeout_shift: u8,
    /// Whether the connection [limits](crate::BackendKey::limit) of the backends apply to this
    /// service. This flag keeps one service from limiting the backends of another service.
    pub has_limit: bool,
    /// Connections of pods go to the node's proxy while it runs. It selects a backend for each request.
    pub is_per_request: bool,
}

impl ServiceSettings {
    /// The largest number of times that the SYN timeout can be halved, which gives an eighth of a
    /// second.
    pub const MAX_TIMEOUT_SHIFT: u8 = 3;
}

/// A client of a service that accepts only certain source ranges.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// [`ServiceSettings::service`].
    pub service: u32,
    /// The bits after the prefix are 0.
    pub address: Address,
}

impl Source {
    /// Number of bits before the address.
    pub const SERVICE_BITS: u32 = 32;
    /// Prefix length of a single client.
    pub const BITS: u32 = Self::SERVICE_BITS + 128;
}

/// A range of clients that may use a restricted service. Key of the `SOURCES` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// The values of the map have no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceKey {
    /// Prefix length of `source`, including [`Source::SERVICE_BITS`].
    pub prefix_len: u32,
    pub source: Source,
}

impl SourceKey {
    /// Lets all clients in `range` use the service with this ID.
    #[must_use]
    pub const fn new(service: u32, range: CidrKey) -> Self {
        let source = Source {
            service,
            address: range.address,
        };
        Self {
            prefix_len: Source::SERVICE_BITS + range.prefix_len,
            source,
        }
    }
}

/// Backends and settings of a frontend. Value of the `SERVICES` map.
///
/// It points to consecutive entries of the `BACKENDS` array and, for a lookup table, of the `MAGLEV` array.
/// An update replaces the whole entry, so that a connection sees either the old backends or the new ones.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEntry {
    /// Index of the first backend in the `BACKENDS` array.
    pub first_backend: u32,
    /// Number of backend entries; 0 refuses connections.
    ///
    /// With session affinity, a backend keeps its position. An entry that becomes free has no address, and
    /// the lookup table skips it. Without session affinity, the backends are sorted by address and port.
    pub backend_count: u32,
    /// [`ServiceSettings::service`].
    pub service: u32,
    /// [`ServiceSettings::affinity_seconds`].
    pub affinity_seconds: u32,
    /// Index of the lookup table's first [`SlotGroup`] in the `MAGLEV` array.
    pub maglev_group: u32,
    /// Number of slots in the lookup table; 0 if there is none, because all backends have the same weight.
    pub maglev_len: u32,
    /// Counts connections, for [`Algorithm::RoundRobin`] only. The programs write it.
    pub round_robin: u32,
    /// An [`Algorithm`].
    pub algorithm: u8,
    /// 1 for [`ServiceSettings::is_restricted`].
    pub is_restricted: u8,
    /// 1 for [`ServiceSettings::is_for_this_node`].
    pub is_for_this_node: u8,
    /// Number of [standby](Backend::is_standby) backends, which follow the others in the `BACKENDS` array.
    pub standby_count: u8,
    /// [`ServiceSettings::tries`].
    pub tries: u8,
    /// [`ServiceSettings::timeout_shift`].
    pub timeout_shift: u8,
    /// 1 for [`ServiceSettings::has_limit`].
    pub has_limit: u8,
    /// 1 for [`ServiceSettings::is_per_request`].
    pub is_per_request: u8,
}

impl ServiceEntry {
    /// Number of entries in the `BACKENDS` array.
    #[inline]
    #[must_use]
    pub const fn all_backends(&self) -> u32 {
        self.backend_count.wrapping_add(self.standby_count as u32)
    }

    #[must_use]
    pub const fn settings(&self) -> ServiceSettings {
        ServiceSettings {
            service: self.service,
            algorithm: Algorithm::from_number(self.algorithm),
            affinity_seconds: self.affinity_seconds,
            is_restricted: self.is_restricted != 0,
            is_for_this_node: self.is_for_this_node != 0,
            tries: self.tries,
            timeout_shift: self.timeout_shift,
            has_limit: self.has_limit != 0,
            is_per_request: self.is_per_request != 0,
        }
    }
}

/// Default number of entries of the `BACKENDS` map.
pub const BACKENDS_LEN: u32 = 1 << 18;

/// Value of the `BACKENDS` map, a `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    pub address: Address,
    /// Network byte order.
    pub port: [u8; 2],
    /// ID of the backend's cluster, for information only.
    pub cluster: u16,
    /// Share of new connections, relative to the weights of the other backends. With 0, a backend has only clients that
    /// keep it by session affinity.
    pub weight: u16,
    /// 1 if the backend gets only connection retries and the connections of ejected backends.
    pub is_standby: u8,
    /// 1 if the backend replies directly to external clients (direct server return).
    pub has_dsr: u8,
}

impl Backend {
    /// Largest number of standby backends of a frontend.
    pub const MAX_STANDBY: usize = 8;

    /// Creates a standby backend, which receives only connection retries and the connections of
    /// ejected backends.
    #[must_use]
    pub const fn standby(address: Address, port: [u8; 2], cluster: u16) -> Self {
        Self {
            address,
            port,
            cluster,
            weight: 0,
            is_standby: 1,
            has_dsr: 0,
        }
    }

    /// A backend with weight 1.
    #[must_use]
    pub const fn new(address: Address, port: [u8; 2], cluster: u16) -> Self {
        Self {
            address,
            port,
            cluster,
            weight: 1,
            is_standby: 0,
            has_dsr: 0,
        }
    }
}

/// Number of slots in a [`SlotGroup`].
pub const SLOTS_PER_GROUP: u32 = 32;
/// Default number of entries of the `MAGLEV` map.
pub const MAGLEV_LEN: u32 = 1 << 16;

/// 32 slots of a Maglev lookup table. Value of the `MAGLEV` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// A slot has the position of a backend among the service's backends. Slots are grouped, because the kernel
/// rounds the size of an array element up to 8 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotGroup(pub [u16; SLOTS_PER_GROUP as usize]);

/// A client of a service with session affinity. Key of the `AFFINITY` map, a `BPF_MAP_TYPE_LRU_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AffinityKey {
    /// [`AffinityKey::of_namespace`] for this node and its pods, and the client IP for all other clients.
    pub client: Address,
    /// [`ServiceSettings::service`].
    pub service: u32,
    /// Port of the service in network byte order. Each port of a service may have another port at the
    /// backend.
    pub port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// 1 if the client has called an IPv6 address. A dual-stack pod has one backend for each IP family.
    pub is_ipv6: u8,
}

impl AffinityKey {
    /// An address for all sockets of a network namespace, made from its cookie.
    ///
    /// It is a multicast address, which no client can have.
    #[must_use]
    pub const fn of_namespace(cookie: u64) -> Address {
        Address((0xff << 120 | cookie as u128).to_be_bytes())
    }
}

/// The backend of a client. Value of the `AFFINITY` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AffinityEntry {
    /// Time of the client's last connection, in nanoseconds of the kernel's monotonic clock.
    pub last_used: u64,
    /// Address of the backend.
    pub address: Address,
    /// Position of the backend among the service's backends.
    pub position: u32,
    /// Port of the backend in network byte order.
    pub port: [u8; 2],
    /// Reserved, always 0.
    pub reserved: [u8; 2],
}

/// The service that a socket called, and its backend. Value of the `SOCKET_SERVICE` and `UDP_PEERS` maps.
///
/// `SOCKET_SERVICE` is a `BPF_MAP_TYPE_LRU_HASH` with the socket cookie as key. It has the connected sockets
/// that find their entry of the `CONNECTED` map in use.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketTranslation {
    pub service: Address,
    /// The address is translated back only while the socket is still connected to this backend.
    pub backend: Address,
    /// Network byte order.
    pub service_port: [u8; 2],
    /// Network byte order.
    pub backend_port: [u8; 2],
}

/// Number of entries of the `CONNECTED` map, a power of two.
pub const CONNECTED_LEN: u32 = 1 << 16;

/// A socket that is connected to a service. Value of the `CONNECTED` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The index is the end of the socket cookie. The kernel counts cookies up, so that two sockets rarely share
/// an entry. A write to an array takes a tenth of the time of a write to a hash. If the entry is in use,
/// `SOCKET_SERVICE` has the socket.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectedSocket {
    /// The socket cookie, or 0 if this map entry is free.
    pub socket_cookie: u64,
    pub translation: SocketTranslation,
    /// Number of sockets that found the entry in use. While it is 0, no lookup in `SOCKET_SERVICE` is needed.
    pub overflow: u32,
}

impl ConnectedSocket {
    /// The index of the socket with this cookie.
    #[inline]
    #[must_use]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the index is the end of the cookie"
    )]
    pub const fn index(socket: u64) -> u32 {
        socket as u32 & (CONNECTED_LEN - 1)
    }
}

/// An unconnected UDP socket and a backend. Key of the `UDP_PEERS` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// The map also has the socket's [sessions](UdpPeerKey::session), with the same values.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UdpPeerKey {
    pub socket_cookie: u64,
    /// Address of the backend.
    pub address: Address,
    /// Port of the backend in network byte order.
    pub port: [u8; 2],
    /// 0 in the key of a backend.
    pub session: u16,
    /// Reserved, always 0.
    pub reserved: [u8; 4],
}

impl UdpPeerKey {
    /// The number of services for which a socket remembers its backend. For further services, the
    /// socket keeps its backend only while the set of backends stays the same.
    pub const SESSIONS: u16 = 16;

    /// The key for replies of a backend.
    #[inline]
    #[must_use]
    pub const fn backend(socket_cookie: u64, address: Address, port: [u8; 2]) -> Self {
        Self {
            socket_cookie,
            address,
            port,
            session: 0,
            reserved: [0; 4],
        }
    }

    /// The key for one of the services that a socket has called, numbered from 1 to [`UdpPeerKey::SESSIONS`].
    #[inline]
    #[must_use]
    pub const fn session(socket_cookie: u64, session: u16) -> Self {
        Self {
            socket_cookie,
            address: Address([0; 16]),
            port: [0; 2],
            session,
            reserved: [0; 4],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_port_keys_depend_on_the_family() {
        for (address, expected) in [
            (Address::from_ipv4([172, 30, 1, 1]), ServiceKey::NODE_PORT),
            (Address([0xfd; 16]), ServiceKey::NODE_PORT6),
        ] {
            let key = ServiceKey {
                address,
                port: [117, 128],
                protocol: 6,
                scope: ServiceKey::EXTERNAL,
            };
            assert_eq!(
                key.as_node_port(),
                ServiceKey {
                    address: expected,
                    ..key
                }
            );
        }
    }
}
