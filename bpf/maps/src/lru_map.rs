//! Maps that evict old entries when they are full.

/// A map that the programs write and that evicts entries when it is full.
///
/// All but `CONNECTIONS` are a `BPF_MAP_TYPE_LRU_HASH`. `MASQUERADE` and `SERVICE_FLOWS` never get full, because each
/// new translation deletes an old one, see [`Owner`](crate::Owner).
///
/// The discriminant is an index into the per-CPU array `UNWRITTEN`, which counts each map's failed
/// insertions and evictions of established connections.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LruMap {
    /// The `AFFINITY` map, which stores session affinity.
    Affinity = 0,
    /// The `CONNECTIONS` map, which stores tracked connections.
    Connections = 1,
    /// The `FRAGMENTS` map, which stores the ports of fragmented datagrams.
    Fragments = 2,
    /// The `MASQUERADE` map, which stores source address translations.
    Masquerade = 3,
    /// The `SERVICE_FLOWS` map, which stores the backend of each service connection.
    ServiceFlows = 4,
    /// The `SOCKET_SERVICE` map, which stores the service and backend of connected sockets.
    Sockets = 5,
    /// The `UDP_PEERS` map, which stores the services and backends of unconnected UDP sockets.
    UdpPeers = 6,
}

impl LruMap {
    /// All maps that evict entries, ordered by their index in the `UNWRITTEN` map.
    pub const ALL: [Self; 7] = [
        Self::Affinity,
        Self::Connections,
        Self::Fragments,
        Self::Masquerade,
        Self::ServiceFlows,
        Self::Sockets,
        Self::UdpPeers,
    ];
}

/// The size of the `UNWRITTEN` array, which counts failed insertions and evictions of established
/// connections for each [`LruMap`].
pub const UNWRITTEN_LEN: u32 = 7;
const _: () = assert!(LruMap::ALL.len() == UNWRITTEN_LEN as usize);
