//! Services: frontends, backends and load balancing.

use crate::{Address, CidrKey};

/// A frontend: an address and port where clients reach a service. Key of the `SERVICES` map, a
/// `BPF_MAP_TYPE_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceKey {
    pub address: Address,
    /// The service port, in network byte order.
    pub port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// Which clients the frontend serves: [`ServiceKey::INTERNAL`] or [`ServiceKey::EXTERNAL`]. The
    /// value [`ServiceKey::NODE_ADDRESS`] marks a node IP instead of a frontend.
    pub scope: u8,
}

impl ServiceKey {
    /// The scope of frontends for clients inside the mesh: pods and nodes.
    pub const INTERNAL: u8 = 0;
    /// The scope of frontends for external clients, which cannot reach cluster IPs.
    pub const EXTERNAL: u8 = 1;
    /// The `scope` value of `SERVICES` entries that describe no service, and only record that an
    /// address is a node IP. See [`ServiceKey::node_address`].
    pub const NODE_ADDRESS: u8 = 2;
    /// The scope of entries that no client connects to. They list the backends on other nodes that
    /// may have an open connection of an external client which this node does not know.
    pub const SECOND_CHOICE: u8 = 3;
    /// Like [`Self::SECOND_CHOICE`], but only with the backends in other clusters.
    pub const THIRD_CHOICE: u8 = 4;
    /// The address in the key of a `NodePort`, which stands for every IPv4 address of every node.
    pub const NODE_PORT: Address = Address::from_ipv4([0; 4]);
    /// The address in the key of a `NodePort`, which stands for every IPv6 address of every node.
    pub const NODE_PORT6: Address = Address([0; 16]);

    /// Returns the `SERVICES` key that marks `address` as a node IP of this cluster. The key's entry
    /// has no backends.
    ///
    /// Connections to a `NodePort` on such an address are translated locally. Packets to a node of
    /// another cluster are sent unchanged, because that cluster may use the port for another service.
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

    /// Returns whether this key identifies a `NodePort` frontend.
    #[inline]
    #[must_use]
    pub fn is_node_port(&self) -> bool {
        self.scope != Self::NODE_ADDRESS
            && (self.address == Self::NODE_PORT || self.address == Self::NODE_PORT6)
    }

    /// Returns the key of the `NodePort` frontend that has the same port, protocol and IP family.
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
    /// The variant of [`Algorithm::Maglev`] for services whose connections are divided by cluster
    /// weights or between preferred and fallback backends. It selects a [group](Backend::group)
    /// first, and then a backend of that group.
    MaglevByGroup = 4,
}

impl Algorithm {
    /// Returns the algorithm with this number; [`Algorithm::Random`] for an unknown number.
    #[must_use]
    pub const fn from_number(number: u8) -> Self {
        match number {
            1 => Self::RoundRobin,
            2 => Self::Maglev,
            3 => Self::TupleHash,
            4 => Self::MaglevByGroup,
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
    /// The maximum number of backends that a TCP connection attempts, up to
    /// [`MAX_TRIES`](crate::MAX_TRIES). It is 1 for UDP. A value of 0 disables connection statistics
    /// and the ejection of failing backends.
    pub tries: u8,
    /// How many times the initial SYN retransmission timeout of one second is halved for pods, at
    /// most [`ServiceSettings::MAX_TIMEOUT_SHIFT`].
    pub timeout_shift: u8,
    /// Whether this service enforces per-backend connection [limits](crate::BackendKey::limit).
    /// Services can share a backend, and a service without this flag ignores the limit that another
    /// service has set.
    pub has_limit: bool,
    /// Whether the service uses L7 load balancing. While the node's proxy is running, connections
    /// from pods then go to the proxy, which selects a backend for each request.
    pub is_per_request: bool,
}

impl ServiceSettings {
    /// How many times a service may halve the initial SYN retransmission timeout of one second. The
    /// shortest timeout is thus an eighth of a second.
    pub const MAX_TIMEOUT_SHIFT: u8 = 3;
}

/// A service ID and a client address, used to check the client against the service's
/// `loadBalancerSourceRanges`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// The ID of the service that restricts its clients.
    pub service: u32,
    /// The network address of the client CIDR, with all bits after the prefix set to 0.
    pub address: Address,
}

impl Source {
    /// The number of key bits that the service ID occupies in front of the address.
    pub const SERVICE_BITS: u32 = 32;
    /// The trie prefix length that matches a service ID and one complete client address.
    pub const BITS: u32 = Self::SERVICE_BITS + 128;
}

/// A range of clients that may use a restricted service. Key of the `SOURCES` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// The values of the map have no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceKey {
    /// The trie prefix length: the CIDR's prefix length plus the bits of the service ID.
    pub prefix_len: u32,
    pub source: Source,
}

impl SourceKey {
    /// Returns the key that allows all clients in `range` to use the service with this ID.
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
    /// The length of the service's backend list, without standby backends. With 0, connections are
    /// refused.
    ///
    /// With session affinity, each backend keeps its index in the list. A removed backend leaves a
    /// gap without an address, which the lookup table skips. Without session affinity, the backends
    /// are sorted by address and port.
    pub backend_count: u32,
    /// The service ID, which is the same for all frontends of a service.
    pub service: u32,
    /// The session affinity timeout in seconds, or 0 if session affinity is off.
    pub affinity_seconds: u32,
    /// The index in the `MAGLEV` array at which the service's lookup table starts.
    pub maglev_group: u32,
    /// The length of the service's Maglev lookup table, or 0 if the service needs no table.
    pub maglev_len: u32,
    /// The connection counter for round-robin load balancing, which the BPF programs increment.
    pub round_robin: u32,
    /// The load balancing algorithm, as the number of an [`Algorithm`].
    pub algorithm: u8,
    /// 1 if only the client CIDRs in the `SOURCES` map may use the frontend.
    pub is_restricted: u8,
    /// 1 if the `NodePort` applies only to this node (`externalTrafficPolicy: Local`).
    pub is_for_this_node: u8,
    /// Number of [standby](BackendRole::STANDBY) backends, which follow the others in the `BACKENDS` array.
    pub standby_count: u8,
    /// The maximum number of backends that a connection attempts. See [`ServiceSettings::tries`].
    pub tries: u8,
    /// How many times the initial SYN retransmission timeout of one second is halved for pods.
    pub timeout_shift: u8,
    /// 1 if the backends' connection limits apply to this service.
    pub has_limit: u8,
    /// 1 if the service uses L7 load balancing through the node's proxy.
    pub is_per_request: u8,
}

impl ServiceEntry {
    /// Returns how many entries of the `BACKENDS` array the service uses, including standby backends.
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

/// A backend of a service. Value of the `BACKENDS` map, a `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    pub address: Address,
    /// The backend port, in network byte order.
    pub port: [u8; 2],
    /// ID of the backend's cluster. Only [`Algorithm::MaglevByGroup`] uses it to select a backend.
    pub cluster: u16,
    /// The backend's load balancing weight, relative to the other backends. With a weight of 0, the
    /// backend serves only the clients that are already bound to it by session affinity.
    pub weight: u16,
    pub role: BackendRole,
    /// 1 if the backend replies directly to external clients (direct server return).
    pub has_dsr: u8,
}

/// Whether a backend gets new connections, and in which tier. The lowest bit is set for a standby
/// backend, and the other bits hold the tier.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendRole(u8);

impl BackendRole {
    /// The backend gets new connections according to its weight, and belongs to no tier.
    pub const ACTIVE: Self = Self(0);
    /// The backend gets only connection retries, and the connections that are diverted from
    /// backends that outlier detection has ejected.
    pub const STANDBY: Self = Self(1);
    pub const MAX_TIER: u8 = u8::MAX >> 1;

    /// Returns the role of an active backend in a tier. A tier is a set of backends that receives a
    /// fixed fraction of the connections while preferred backends spill over to fallback backends.
    ///
    /// Tiers are numbered from 1, in their order of preference. All tiers from
    /// [`BackendRole::MAX_TIER`] on are treated as one.
    #[must_use]
    pub const fn in_tier(tier: u8) -> Self {
        let tier = if tier < Self::MAX_TIER {
            tier
        } else {
            Self::MAX_TIER
        };
        Self(tier << 1)
    }

    #[inline]
    #[must_use]
    pub const fn is_standby(self) -> bool {
        self.0 & Self::STANDBY.0 != 0
    }

    /// Returns the number of the backend's tier, or 0 if the backend belongs to no tier.
    #[inline]
    #[must_use]
    pub const fn tier(self) -> u8 {
        self.0 >> 1
    }
}

impl Backend {
    /// Largest number of standby backends of a frontend.
    pub const MAX_STANDBY: usize = 8;
    /// The number of different values that [`Backend::group`] can have.
    pub const GROUP_IDS: usize = Self::CLUSTER_IDS as usize + BackendRole::MAX_TIER as usize + 1;
    /// The number of cluster IDs in the largest mesh. Higher group IDs belong to tiers.
    pub const CLUSTER_IDS: u16 = 512;

    /// Returns the ID of the group that [`Algorithm::MaglevByGroup`] selects before it selects this
    /// backend. The group is the backend's [tier](BackendRole::in_tier) if it has one, and otherwise
    /// its cluster.
    #[inline]
    #[must_use]
    pub const fn group(&self) -> u16 {
        match self.role.tier() {
            0 => self.cluster,
            tier => Self::CLUSTER_IDS + tier as u16,
        }
    }

    /// Creates a standby backend, which receives only connection retries and the connections of
    /// ejected backends.
    #[must_use]
    pub const fn standby(address: Address, port: [u8; 2], cluster: u16) -> Self {
        Self {
            address,
            port,
            cluster,
            weight: 0,
            role: BackendRole::STANDBY,
            has_dsr: 0,
        }
    }

    /// Creates an active backend with a load balancing weight of 1.
    #[must_use]
    pub const fn new(address: Address, port: [u8; 2], cluster: u16) -> Self {
        Self {
            address,
            port,
            cluster,
            weight: 1,
            role: BackendRole::ACTIVE,
            has_dsr: 0,
        }
    }
}

/// The number of Maglev lookup table entries that one element of the `MAGLEV` array holds.
pub const SLOTS_PER_GROUP: u32 = 32;
/// The default limit to which the `MAGLEV` map can grow. It is enough for 10,000 lookup tables with
/// 20 backends each.
pub const MAGLEV_LEN: u32 = 1 << 20;

/// A chunk of 32 entries of a Maglev lookup table. Value of the `MAGLEV` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// Each entry is an index into the service's backend list. The entries are stored in chunks because
/// the kernel rounds the size of an array element up to 8 bytes.
///
/// With [`Algorithm::MaglevByGroup`], the share and ID of each group follow the lookup table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotGroup(pub [u16; SLOTS_PER_GROUP as usize]);

/// A client of a service with session affinity. Key of the `AFFINITY` map, a `BPF_MAP_TYPE_LRU_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AffinityKey {
    /// The client's IP address. This node and its pods use an address derived from their network
    /// namespace instead ([`AffinityKey::of_namespace`]).
    pub client: Address,
    /// The ID of the service that the client connects to.
    pub service: u32,
    /// The service port in network byte order. It is part of the key because each service port may
    /// map to a different backend port.
    pub port: [u8; 2],
    /// IP protocol number.
    pub protocol: u8,
    /// 1 if the client connects to the service's IPv6 address. Session affinity binds a dual-stack
    /// client to a separate backend for each IP family.
    pub is_ipv6: u8,
}

impl AffinityKey {
    /// Derives a placeholder client address for all sockets of a network namespace from its cookie.
    ///
    /// The result is a multicast address, so it cannot collide with a real client's address.
    #[must_use]
    pub const fn of_namespace(cookie: u64) -> Address {
        Address((0xff << 120 | cookie as u128).to_be_bytes())
    }
}

/// The backend to which session affinity binds a client. Value of the `AFFINITY` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AffinityEntry {
    /// Time of the client's last connection, in nanoseconds of the kernel's monotonic clock.
    pub last_used: u64,
    /// Address of the backend.
    pub address: Address,
    /// The backend's index in the service's backend list.
    pub position: u32,
    /// Port of the backend in network byte order.
    pub port: [u8; 2],
    /// Reserved, always 0.
    pub reserved: [u8; 2],
}

/// The service address that a socket used, and the backend to which it was translated. Value of the
/// `SOCKET_SERVICE` and `UDP_PEERS` maps.
///
/// `SOCKET_SERVICE` is a `BPF_MAP_TYPE_LRU_HASH` keyed by socket cookie. It is the overflow map for
/// connected sockets whose index in the `CONNECTED` array is used by another socket.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketTranslation {
    pub service: Address,
    /// The backend's IP address. It is translated back to the service address only while the socket
    /// is still connected to this backend.
    pub backend: Address,
    /// The service port, in network byte order.
    pub service_port: [u8; 2],
    /// The backend port, in network byte order.
    pub backend_port: [u8; 2],
}

/// The size of the `CONNECTED` array, which tracks sockets that are connected to services. It is a
/// power of two.
pub const CONNECTED_LEN: u32 = 1 << 16;

/// A socket that is connected to a service. Value of the `CONNECTED` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// The array is indexed by the low bits of the socket cookie. Cookies are sequential, so collisions
/// are rare, and writing to an array is ten times faster than writing to a hash map. On a collision,
/// the new socket is stored in `SOCKET_SERVICE` instead.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectedSocket {
    /// The socket cookie, [`ConnectedSocket::FREE`] or [`ConnectedSocket::WRITING`].
    pub socket_cookie: u64,
    pub translation: SocketTranslation,
    /// An upper bound for the number of sockets that found this array entry occupied, and are stored in
    /// the `SOCKET_SERVICE` hash map instead. While it is 0, lookups can skip that map.
    pub overflow: u32,
}

impl ConnectedSocket {
    /// The cookie of an unused entry. The kernel numbers sockets from 1.
    pub const FREE: u64 = 0;
    /// The cookie of an entry that a CPU is writing.
    pub const WRITING: u64 = u64::MAX;

    /// Returns the index in the `CONNECTED` array for a socket cookie.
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
/// The map also holds a [session key](UdpPeerKey::session) for each service that the socket has sent
/// to, which remembers the backend selected for that service.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UdpPeerKey {
    pub socket_cookie: u64,
    /// Address of the backend.
    pub address: Address,
    /// Port of the backend in network byte order.
    pub port: [u8; 2],
    /// A UDP socket has one map entry per service to remember the selected backend, and this is the
    /// number of that entry, starting at 1. It is 0 in the entries that map a backend back to its
    /// service address.
    pub session: u16,
    /// Reserved, always 0.
    pub reserved: [u8; 4],
}

impl UdpPeerKey {
    /// The number of services for which a socket remembers its backend. For further services, the
    /// socket keeps its backend only while the set of backends stays the same.
    pub const SESSIONS: u16 = 16;

    /// Returns the key that finds the service address when a socket receives a reply from a backend.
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

    /// Returns the map key under which a UDP socket remembers the backend selected for one service.
    /// Each service that the socket uses has its own `session` number, from 1 to
    /// [`UdpPeerKey::SESSIONS`].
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
