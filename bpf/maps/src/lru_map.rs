//! Maps that evict old entries when they are full.

/// A map that the programs write and that evicts entries when it is full.
///
/// All but `CONNECTIONS` are a `BPF_MAP_TYPE_LRU_HASH`. `MASQUERADE` and `SERVICE_FLOWS` never get full, because each
/// new translation deletes an old one, see [`Owner`](crate::Owner).
///
/// The number is the index in the `UNWRITTEN` map, a `BPF_MAP_TYPE_PERCPU_ARRAY`. It counts entries that
/// found no room, and established connections that were evicted.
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
    /// `SOCKET_SERVICE`.
    Sockets = 5,
    /// `UDP_PEERS`.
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

/// Number of entries of the `UNWRITTEN` map.
pub const UNWRITTEN_LEN: u32 = 7;
const _: () = assert!(LruMap::ALL.len() == UNWRITTEN_LEN as usize);
