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
    /// `AFFINITY`.
    Affinity = 0,
    /// `CONNECTIONS`.
    Connections = 1,
    /// `FRAGMENTS`.
    Fragments = 2,
    /// `MASQUERADE`.
    Masquerade = 3,
    /// `SERVICE_FLOWS`.
    ServiceFlows = 4,
    /// `SOCKET_SERVICE`.
    Sockets = 5,
    /// `UDP_PEERS`.
    UdpPeers = 6,
}

impl LruMap {
    /// All of these maps, ordered by number.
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
