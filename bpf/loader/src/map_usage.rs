//! Measures the usage of the maps that evict old entries.
//!
//! Once such a map is full of live entries, it either evicts live entries or refuses new
//! connections.

use std::fmt;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{MapData, PerCpuArray};
use landbridge_bpf_maps::{
    ConnectionEntry, ConnectionKey, Direction, LruMap, NodeConfig, identity,
};
use landbridge_bpf_verdict::{conntrack::is_alive, identity::is_allocated};
use rustix::time::{ClockId, Timespec, clock_getres, clock_gettime};

use crate::connections::Connections;
use crate::datapath_maps::take;
use crate::error::{DatapathError, MapError};
use crate::map_sizes::MapSizes;
use crate::map_specs::{UNWRITTEN, owner_slots};
use crate::sockets::SocketMap;

/// Counts the live entries of maps, and the entries that were lost because a map was full.
pub struct MapUsage {
    connections: Connections,
    pub(crate) sockets: SocketMap,
    unwritten: PerCpuArray<MapData, u64>,
    sizes: MapSizes,
    is_masquerading: bool,
}

/// The number of live entries in a BPF map, and the capacity of the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InUse {
    pub map: LruMap,
    pub entries: u32,
    /// The maximum number of live entries that the map can hold.
    pub size: u32,
    /// Whether the map evicts live entries when it is full. Otherwise it rejects new entries.
    pub evicts: bool,
}

/// The number of live connections that occupy each connection tracking or NAT map.
#[derive(Default)]
struct ConnectionCounts {
    tracked: u32,
    to_services: u32,
    masqueraded: u32,
}

impl MapUsage {
    /// Opens the maps whose usage is measured. This must run before
    /// [`DatapathMaps`](crate::DatapathMaps) takes its maps out of the object.
    pub(crate) fn take(
        object: &mut Ebpf,
        config: &NodeConfig,
        sizes: &MapSizes,
    ) -> Result<Self, DatapathError> {
        let unwritten = take(object, UNWRITTEN)?;
        Ok(Self {
            connections: Connections::of(object, sizes)?,
            sockets: SocketMap::take(object)?,
            unwritten: PerCpuArray::try_from(unwritten).map_err(MapError::reading(UNWRITTEN))?,
            sizes: *sizes,
            is_masquerading: config.flags & NodeConfig::MASQUERADE != 0,
        })
    }

    /// Counts the live entries in the maps that track connections. All other entries are closed or
    /// have expired, and are evicted first.
    ///
    /// This reads the whole connection table, so the cost grows with the number of connections. The
    /// usage of `MASQUERADE` and `SERVICE_FLOWS` is derived from that table, because their entries
    /// live as long as the connections. The usage of other maps cannot be derived in this way.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn in_use(&self) -> Result<[InUse; 4], MapError> {
        let counts = self.count_live_connections();

        // A connection takes two entries in a NAT map, one for each direction.
        Ok([
            self.usage(LruMap::Connections, counts.tracked),
            self.usage(LruMap::ServiceFlows, 2 * counts.to_services),
            self.usage(LruMap::Masquerade, 2 * counts.masqueraded),
            self.usage(LruMap::Sockets, self.sockets.count()?),
        ])
    }

    /// Scans the connection table, and counts the connections that are neither closed nor expired.
    fn count_live_connections(&self) -> ConnectionCounts {
        let now = now();
        let mut counts = ConnectionCounts::default();
        let mut local_backend_connections = 0u32;

        self.connections.each(|key, entry| {
            let is_closed = entry.flags & ConnectionEntry::CLOSED == ConnectionEntry::CLOSED;
            if is_closed || !is_alive(&entry, now) {
                return;
            }
            counts.tracked += 1;

            let is_to_service = entry.flags & ConnectionEntry::TRANSLATED != 0;
            if key.direction == Direction::Egress as u8 {
                counts.to_services += u32::from(is_to_service);
                counts.masqueraded += u32::from(self.may_be_masqueraded(&key, entry.peer));
            } else if is_to_service {
                local_backend_connections += 1;
            }
        });

        // The scan counted all connections from external clients to pods as masqueraded, but those
        // to pods on this node are not. Each of those also has an ingress entry in the connection
        // table, so subtract the number of such entries.
        counts.masqueraded = counts.masqueraded.saturating_sub(local_backend_connections);
        counts
    }

    /// Returns whether this node might apply SNAT to a connection whose destination has
    /// `peer_identity`. That is the case for pod traffic that leaves the mesh, and for an external
    /// client's connection to any service backend other than the node itself.
    const fn may_be_masqueraded(&self, key: &ConnectionKey, peer_identity: u32) -> bool {
        let is_external_client = key.endpoint_tag == 0;
        if is_external_client {
            peer_identity != identity::HOST
        } else {
            self.is_masquerading && is_world(peer_identity)
        }
    }

    /// Combines the number of live entries in a map with the map's usable capacity.
    fn usage(&self, map: LruMap, entries: u32) -> InUse {
        let (_, size) = self.sizes.of(map);
        let evicts = matches!(map, LruMap::Connections | LruMap::Sockets);
        InUse {
            map,
            entries,
            size: if evicts { size } else { 2 * owner_slots(size) },
            evicts,
        }
    }

    /// Returns how many entries each map has lost for lack of space since it was created. This
    /// counts both refused new entries and evicted established connections.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn unwritten(&self) -> Result<[(LruMap, u64); LruMap::ALL.len()], MapError> {
        let mut counts = LruMap::ALL.map(|map| (map, 0));
        for (map, count) in &mut counts {
            let by_cpu = self
                .unwritten
                .get(&(*map as u32), 0)
                .map_err(MapError::reading(UNWRITTEN))?;
            *count = by_cpu.iter().sum();
        }
        Ok(counts)
    }
}

/// Whether traffic from pods to this identity is masqueraded.
const fn is_world(identity: u32) -> bool {
    !matches!(identity, identity::HOST | identity::REMOTE_NODE) && !is_allocated(identity)
}

/// The kernel's monotonic clock in nanoseconds, as the programs read it.
pub(crate) fn now() -> u64 {
    u64::try_from(monotonic().as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the kernel's `HZ`, derived from the resolution of the coarse clock, which advances once
/// per tick. Returns 0 if the result is not between 100 and 1000.
pub(crate) fn ticks_per_second() -> u32 {
    let tick = clock_getres(ClockId::MonotonicCoarse).tv_nsec;
    let ticks = (1_000_000_000 + tick / 2)
        .checked_div(tick)
        .and_then(|ticks| u32::try_from(ticks).ok());
    ticks
        .filter(|ticks| (100..=1000).contains(ticks))
        .unwrap_or_default()
}

/// Returns the current time of the kernel's monotonic clock.
pub(crate) fn monotonic() -> Duration {
    let Timespec { tv_sec, tv_nsec } = clock_gettime(ClockId::Monotonic);
    let part = |value: i64| u64::try_from(value).unwrap_or_default();
    Duration::from_secs(part(tv_sec)) + Duration::from_nanos(part(tv_nsec))
}

impl fmt::Debug for MapUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapUsage").finish_non_exhaustive()
    }
}
