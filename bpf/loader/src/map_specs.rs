//! All BPF maps: name, type, key, value and number of entries.
//!
//! # To add a BPF map
//!
//! 1. **Types**: add key and value to `bpf/maps/src/`, and their sizes to `map_element!` in its `lib.rs`.
//! 2. **Declaration**: add a `#[btf_map] static` to the program in `bpf/programs/src/` that uses the map.
//! 3. **Specification**: add the name and a line in [`all`] to this file. The loader checks pinned maps
//!    against it.
//! 4. **Size**: if users may choose it, add a field to `MapSizes` in `map_sizes.rs`. `--map-size` then knows
//!    it.
//! 5. **Access**: add a field, its initialisation and a method to `DatapathMaps` in `datapath_maps.rs`. The
//!    method returns a `TypedMap`, which reads and writes entries.
//! 6. **Test**: write an entry and read it back in `tests/suite/datapath/maps.rs`.
//!
//! To change a map, increase [`SCHEMA`](landbridge_bpf_maps::SCHEMA) as its comment says.

use std::fmt;
use std::path::Path;

use aya::maps::{MapInfo, MapType};
#[cfg(feature = "trial")]
use landbridge_bpf_maps::LruMap;
use landbridge_bpf_maps::{
    ALIASES_LEN, Address, AffinityEntry, AffinityKey, AliasKey, AliasedNode, Allowance,
    BACKEND_KEYS_LEN, BFD_SESSIONS_LEN, Backend, BackendKey, BfdKey, BfdStandIn, BlockEntry,
    BlockKey, CALLS_LEN, CONNECTED_LEN, CachedFlow, Call, CidrKey, ConnectStats, ConnectedSocket,
    Connection, ConnectionGroup, DSR_SENDERS_LEN, EXEMPTIONS_LEN, EXTERNAL_RANGES_LEN,
    EXTERNAL_STATS_LEN, Endpoint, EventBudget, EventControl, Exemption, FAULT_TARGETS_LEN,
    FAULTS_LEN, FENCES_LEN, Fault, FaultTarget, FragmentKey, FragmentPorts, GATEWAY_ADDRESSES_LEN,
    GENERATION_LEN, HANDSHAKES_LEN, HELD_FRAGMENTS_PER_HOOK, HOLDING_HOOKS, Handshake,
    HandshakeKey, HeldFragment, HeldSlots, IpcacheEntry, IpcacheLine, KNOWN_FLOWS_LEN, METRICS_LEN,
    MasqueradeEntry, MasqueradeKey, NAMED_ADDRESSES_LEN, NODE_ADDRESSES_LEN, NameEntry, NameKey,
    NodeAddress, NodeEntry, OBSERVED_LEN, ObservedBackend, Owner, PACING_LEN, POD_NAMESPACES_LEN,
    PREFILTER_LEN, PROXY_BUDGETS_LEN, Pacing, PolicyEntry, PolicyKey, PrefilterKey, Proxy,
    ProxyBudget, ROUTE_CONSUMERS_LEN, RouteConsumer, SOCKET_BYPASS_LEN, ServiceEntry, ServiceFlow,
    ServiceFlowKey, ServiceKey, SlotGroup, SocketTranslation, SourceKey, Step, TUNNEL_SOURCES_LEN,
    TrafficCount, UNWRITTEN_LEN, UdpPeerKey,
};

use crate::error::{DatapathError, MapError};
use crate::map_sizes::MapSizes;

pub(crate) const IPCACHE: &str = "IPCACHE";
pub(crate) const IPCACHE_REST: &str = "IPCACHE_REST";
pub(crate) const CIDRS: &str = "CIDRS";
pub(crate) const IP_BLOCKS: &str = "IP_BLOCKS";
pub(crate) const ROUTERS: &str = "ROUTERS";
pub(crate) const EXEMPTIONS: &str = "EXEMPTIONS";
pub(crate) const NODE_ADDRESSES: &str = "NODE_ADDRESSES";
pub(crate) const ENCRYPTED: &str = "ENCRYPTED";
pub(crate) const ALIASES: &str = "ALIASES";
pub(crate) const ALIASED_NODES: &str = "ALIASED_NODES";
pub(crate) const ENDPOINTS: &str = "ENDPOINTS";
pub(crate) const POLICY: &str = "POLICY";
pub(crate) const NODES: &str = "NODES";
pub(crate) const SERVICES: &str = "SERVICES";
pub(crate) const BACKENDS: &str = "BACKENDS";
pub(crate) const MAGLEV: &str = "MAGLEV";
pub(crate) const METRICS: &str = "METRICS";
pub(crate) const UNWRITTEN: &str = "UNWRITTEN";
pub(crate) const EVENTS: &str = "EVENTS";
pub(crate) const EVENT_CONTROL: &str = "EVENT_CONTROL";
pub(crate) const EVENT_BUDGET: &str = "EVENT_BUDGET";
pub(crate) const STEPS: &str = "STEPS";
pub(crate) const SOURCES: &str = "SOURCES";
pub(crate) const AFFINITY: &str = "AFFINITY";
pub(crate) const CONNECTIONS: &str = "CONNECTIONS";
pub(crate) const CONNECTION_STATES: &str = "CONNECTION_STATES";
const KNOWN_FLOWS: &str = "KNOWN_FLOWS";
pub(crate) const GENERATION: &str = "GENERATION";
pub(crate) const FRAGMENTS: &str = "FRAGMENTS";
const HELD_SLOTS: &str = "HELD_SLOTS";
const HELD_FRAGMENTS: &str = "HELD_FRAGMENTS";
pub(crate) const MASQUERADE: &str = "MASQUERADE";
pub(crate) const SERVICE_FLOWS: &str = "SERVICE_FLOWS";
const MASQUERADE_OWNERS: &str = "MASQUERADE_OWNERS";
const FLOW_OWNERS: &str = "FLOW_OWNERS";
const UDP_PEERS: &str = "UDP_PEERS";
pub(crate) const SOCKET_SERVICE: &str = "SOCKET_SERVICE";
pub(crate) const FAULTS: &str = "FAULTS";
pub(crate) const FAULT_TARGETS: &str = "FAULT_TARGETS";
pub(crate) const CONNECTED: &str = "CONNECTED";
const HANDSHAKES: &str = "HANDSHAKES";
const NEW_HANDSHAKE: &str = "NEW_HANDSHAKE";
const CALLS: &str = "CALLS";
pub(crate) const CONNECT_STATS: &str = "CONNECT_STATS";
pub(crate) const EXTERNAL_STATS: &str = "EXTERNAL_STATS";
const OBSERVED: &str = "OBSERVED";
pub(crate) const ALLOWANCES: &str = "ALLOWANCES";
pub(crate) const PROXY: &str = "PROXY";
const PROXY_BUDGETS: &str = "PROXY_BUDGETS";
const HELD_BUDGETS: &str = "HELD_BUDGETS";
pub(crate) const NAMED_ADDRESSES: &str = "NAMED_ADDRESSES";
pub(crate) const PREFILTER: &str = "PREFILTER";
pub(crate) const BFD_SESSIONS: &str = "BFD_SESSIONS";
pub(crate) const GATEWAY_ADDRESSES: &str = "GATEWAY_ADDRESSES";
pub(crate) const EXTERNAL_RANGES: &str = "EXTERNAL_RANGES";
pub(crate) const FENCES: &str = "FENCES";
pub(crate) const STALE_NODES: &str = "STALE_NODES";
pub(crate) const SOCKET_BYPASS: &str = "SOCKET_BYPASS";
pub(crate) const POD_NAMESPACES: &str = "POD_NAMESPACES";
pub(crate) const ROUTE_CONSUMERS: &str = "ROUTE_CONSUMERS";
pub(crate) const DSR_SENDERS: &str = "DSR_SENDERS";
pub(crate) const TUNNEL_SOURCES: &str = "TUNNEL_SOURCES";
pub(crate) const PACING: &str = "PACING";

/// Type, sizes and capacity of a map.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MapSpec {
    pub kind: MapType,
    /// The size of a key, in bytes.
    pub key_size: u32,
    /// The size of a value, in bytes.
    pub value_size: u32,
    pub max_entries: u32,
}

impl MapSpec {
    fn new<K, V>(kind: MapType, max_entries: u32) -> Self {
        let size = |bytes: usize| u32::try_from(bytes).expect("map elements are small");
        Self {
            kind,
            key_size: size(size_of::<K>()),
            value_size: size(size_of::<V>()),
            max_entries,
        }
    }

    fn from_info(info: &MapInfo) -> Result<Self, aya::maps::MapError> {
        Ok(Self {
            kind: info.map_type()?,
            key_size: info.key_size(),
            value_size: info.value_size(),
            max_entries: info.max_entries(),
        })
    }
}

impl fmt::Display for MapSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            key_size,
            value_size,
            max_entries,
        } = self;
        write!(
            f,
            "{kind:?} map of {max_entries} entries with {key_size}-byte keys and {value_size}-byte values"
        )
    }
}

#[expect(clippy::cast_possible_truncation, reason = "there are a few steps")]
const STEPS_LEN: u32 = Step::ALL.len() as u32;

/// Returns the number of possible CPUs, or 1 if the number cannot be read.
fn cpus() -> u32 {
    aya::util::nr_cpus().map_or(1, u32::from)
}

/// The number of free entries that each CPU reserves at a time in an LRU map (`LOCAL_FREE_TARGET`
/// in `kernel/bpf/bpf_lru_list.c`).
const LOCAL_FREE: u32 = 128;

/// Returns the number of connections that fit into a NAT map with `size` entries.
///
/// Each connection takes two entries. Part of the map stays free, because an LRU map starts to
/// evict before it is full. See [`LOCAL_FREE`].
pub(crate) fn owner_slots(size: u32) -> u32 {
    let free = (size / 8).max(LOCAL_FREE * (cpus() + 1)).min(size / 2);
    (size - free) / 2
}

/// Returns the name, type, key size, value size and capacity of every pinned BPF map.
pub(crate) fn all(sizes: &MapSizes) -> [(&'static str, MapSpec); 63] {
    use MapType::{Array, Hash, LpmTrie, LruHash, PerCpuArray, ProgramArray, RingBuf};
    [
        (
            IPCACHE,
            MapSpec::new::<u32, IpcacheLine>(Array, sizes.ipcache_lines()),
        ),
        (
            IPCACHE_REST,
            MapSpec::new::<Address, IpcacheEntry>(Hash, sizes.ipcache_rest()),
        ),
        (
            CIDRS,
            MapSpec::new::<CidrKey, IpcacheEntry>(LpmTrie, sizes.all_cidrs()),
        ),
        (
            IP_BLOCKS,
            MapSpec::new::<BlockKey, BlockEntry>(LpmTrie, sizes.cidrs),
        ),
        (ROUTERS, MapSpec::new::<Address, Address>(Hash, sizes.nodes)),
        (
            EXEMPTIONS,
            MapSpec::new::<Exemption, u8>(Hash, EXEMPTIONS_LEN),
        ),
        (
            NODE_ADDRESSES,
            MapSpec::new::<Address, NodeAddress>(Hash, NODE_ADDRESSES_LEN),
        ),
        (
            ENCRYPTED,
            MapSpec::new::<CidrKey, u32>(LpmTrie, sizes.encrypted()),
        ),
        (
            ALIASES,
            MapSpec::new::<AliasKey, Address>(LpmTrie, ALIASES_LEN),
        ),
        (
            ALIASED_NODES,
            MapSpec::new::<Address, AliasedNode>(Hash, sizes.nodes),
        ),
        (
            ENDPOINTS,
            MapSpec::new::<Address, Endpoint>(Hash, sizes.endpoints),
        ),
        (
            POLICY,
            MapSpec::new::<PolicyKey, PolicyEntry>(Hash, sizes.policy),
        ),
        (NODES, MapSpec::new::<u32, NodeEntry>(Array, sizes.nodes)),
        (
            SERVICES,
            MapSpec::new::<ServiceKey, ServiceEntry>(Hash, sizes.services),
        ),
        (
            BACKENDS,
            MapSpec::new::<u32, Backend>(Array, sizes.backends),
        ),
        (MAGLEV, MapSpec::new::<u32, SlotGroup>(Array, sizes.tables)),
        (
            SOURCES,
            MapSpec::new::<SourceKey, u8>(LpmTrie, sizes.sources),
        ),
        (
            AFFINITY,
            MapSpec::new::<AffinityKey, AffinityEntry>(LruHash, sizes.affinity),
        ),
        // One extra entry after the connection table's buckets holds the secret hash key.
        (
            CONNECTION_STATES,
            MapSpec::new::<u32, ConnectionGroup>(Array, sizes.connection_groups() + 1),
        ),
        (
            CONNECTIONS,
            MapSpec::new::<u32, Connection>(Array, sizes.connection_slots()),
        ),
        (
            KNOWN_FLOWS,
            MapSpec::new::<u32, CachedFlow>(Array, KNOWN_FLOWS_LEN * cpus()),
        ),
        (GENERATION, MapSpec::new::<u32, u64>(Array, GENERATION_LEN)),
        (
            FRAGMENTS,
            MapSpec::new::<FragmentKey, FragmentPorts>(LruHash, sizes.fragments),
        ),
        (
            HELD_SLOTS,
            MapSpec::new::<u32, HeldSlots>(Array, HOLDING_HOOKS),
        ),
        (
            HELD_FRAGMENTS,
            MapSpec::new::<u32, HeldFragment>(Array, HOLDING_HOOKS * HELD_FRAGMENTS_PER_HOOK),
        ),
        (
            MASQUERADE,
            MapSpec::new::<MasqueradeKey, MasqueradeEntry>(LruHash, sizes.masquerade),
        ),
        (
            SERVICE_FLOWS,
            MapSpec::new::<ServiceFlowKey, ServiceFlow>(LruHash, sizes.service_flows),
        ),
        // These arrays record which connection uses each NAT translation, so that the translations
        // of closed connections can be reclaimed. One extra element in each array counts the
        // translations that were created.
        (
            MASQUERADE_OWNERS,
            MapSpec::new::<u32, Owner>(Array, owner_slots(sizes.masquerade) + 1),
        ),
        (
            FLOW_OWNERS,
            MapSpec::new::<u32, Owner>(Array, owner_slots(sizes.service_flows) + 1),
        ),
        (
            UDP_PEERS,
            MapSpec::new::<UdpPeerKey, SocketTranslation>(LruHash, sizes.udp_peers),
        ),
        (
            SOCKET_SERVICE,
            MapSpec::new::<u64, SocketTranslation>(LruHash, sizes.sockets),
        ),
        (
            CONNECTED,
            MapSpec::new::<u32, ConnectedSocket>(Array, CONNECTED_LEN),
        ),
        (
            HANDSHAKES,
            MapSpec::new::<HandshakeKey, Handshake>(LruHash, HANDSHAKES_LEN + LOCAL_FREE * cpus()),
        ),
        (
            NEW_HANDSHAKE,
            MapSpec::new::<u32, Handshake>(PerCpuArray, 1),
        ),
        (CALLS, MapSpec::new::<u32, Call>(Array, CALLS_LEN)),
        (
            CONNECT_STATS,
            MapSpec::new::<BackendKey, ConnectStats>(Hash, BACKEND_KEYS_LEN),
        ),
        (
            EXTERNAL_STATS,
            MapSpec::new::<BackendKey, ConnectStats>(Hash, EXTERNAL_STATS_LEN),
        ),
        (
            OBSERVED,
            MapSpec::new::<BackendKey, ObservedBackend>(
                LruHash,
                OBSERVED_LEN + LOCAL_FREE * cpus(),
            ),
        ),
        (
            ALLOWANCES,
            MapSpec::new::<BackendKey, Allowance>(Hash, BACKEND_KEYS_LEN),
        ),
        (PROXY, MapSpec::new::<u32, Proxy>(Array, 1)),
        (
            PROXY_BUDGETS,
            MapSpec::new::<u32, ProxyBudget>(Array, PROXY_BUDGETS_LEN),
        ),
        (
            HELD_BUDGETS,
            MapSpec::new::<u32, ProxyBudget>(Array, PROXY_BUDGETS_LEN),
        ),
        (
            NAMED_ADDRESSES,
            MapSpec::new::<NameKey, NameEntry>(Hash, NAMED_ADDRESSES_LEN),
        ),
        (
            PREFILTER,
            MapSpec::new::<PrefilterKey, u8>(LpmTrie, PREFILTER_LEN),
        ),
        (
            BFD_SESSIONS,
            MapSpec::new::<BfdKey, BfdStandIn>(Hash, BFD_SESSIONS_LEN),
        ),
        (
            GATEWAY_ADDRESSES,
            MapSpec::new::<Address, u8>(Hash, GATEWAY_ADDRESSES_LEN),
        ),
        (
            EXTERNAL_RANGES,
            MapSpec::new::<CidrKey, u8>(LpmTrie, EXTERNAL_RANGES_LEN),
        ),
        (FENCES, MapSpec::new::<u32, u64>(Hash, FENCES_LEN)),
        (STALE_NODES, MapSpec::new::<Address, u64>(Hash, sizes.nodes)),
        (
            SOCKET_BYPASS,
            MapSpec::new::<u64, u8>(Hash, SOCKET_BYPASS_LEN),
        ),
        (
            POD_NAMESPACES,
            MapSpec::new::<Address, u64>(Hash, POD_NAMESPACES_LEN),
        ),
        (
            ROUTE_CONSUMERS,
            MapSpec::new::<RouteConsumer, u8>(Hash, ROUTE_CONSUMERS_LEN),
        ),
        (
            DSR_SENDERS,
            MapSpec::new::<Address, u8>(Hash, DSR_SENDERS_LEN),
        ),
        (
            TUNNEL_SOURCES,
            MapSpec::new::<u32, Address>(Array, TUNNEL_SOURCES_LEN),
        ),
        (PACING, MapSpec::new::<u32, Pacing>(Hash, PACING_LEN)),
        (STEPS, MapSpec::new::<u32, u32>(ProgramArray, STEPS_LEN)),
        (
            METRICS,
            MapSpec::new::<u32, TrafficCount>(PerCpuArray, METRICS_LEN),
        ),
        (
            UNWRITTEN,
            MapSpec::new::<u32, u64>(PerCpuArray, UNWRITTEN_LEN),
        ),
        (
            EVENTS,
            MapSpec::new::<(), ()>(RingBuf, sizes.ring_buffer_bytes()),
        ),
        (EVENT_CONTROL, MapSpec::new::<u32, EventControl>(Array, 1)),
        (FAULTS, MapSpec::new::<u32, Fault>(Hash, FAULTS_LEN)),
        (
            FAULT_TARGETS,
            MapSpec::new::<FaultTarget, u32>(Hash, FAULT_TARGETS_LEN),
        ),
        (
            EVENT_BUDGET,
            MapSpec::new::<u32, EventBudget>(PerCpuArray, 1),
        ),
    ]
}

/// The maps that survive an upgrade, because the BPF programs or the proxy write them. The agent
/// refills all other maps.
///
/// Each name is paired with the map layout version ([`SCHEMA`](landbridge_bpf_maps::SCHEMA)) in
/// which the meaning of the map's entries last changed.
pub(crate) const KEPT_ON_UPGRADE: [(&str, u32); 15] = [
    // The map of blocked source CIDRs is kept across upgrades although the agent could refill it,
    // because those sources would be unblocked for the seconds that this takes.
    (PREFILTER, 15),
    // Only this map tells the next agent how to continue the sessions with routers.
    (BFD_SESSIONS, 17),
    (PROXY, 13),
    (NAMED_ADDRESSES, 13),
    (CONNECTION_STATES, 9),
    (CONNECTIONS, 9),
    (MASQUERADE, 3),
    (SERVICE_FLOWS, 5),
    (MASQUERADE_OWNERS, 10),
    (FLOW_OWNERS, 10),
    (UDP_PEERS, 1),
    (SOCKET_SERVICE, 4),
    (CONNECTED, 7),
    (METRICS, 1),
    (UNWRITTEN, 8),
];

#[cfg(feature = "trial")]
pub(crate) const fn name_of_lru_map(map: LruMap) -> &'static str {
    match map {
        LruMap::Affinity => AFFINITY,
        LruMap::Connections => CONNECTIONS,
        LruMap::Fragments => FRAGMENTS,
        LruMap::Masquerade => MASQUERADE,
        LruMap::ServiceFlows => SERVICE_FLOWS,
        LruMap::Sockets => SOCKET_SERVICE,
        LruMap::UdpPeers => UDP_PEERS,
    }
}

/// Reads the specification of the map that is pinned at `path`.
///
/// # Errors
/// [`MapError::Kernel`] if the pin cannot be opened.
pub(crate) fn read(name: &'static str, path: &Path) -> Result<MapSpec, MapError> {
    MapInfo::from_pin(path)
        .and_then(|info| MapSpec::from_info(&info))
        .map_err(MapError::reading(name))
}

/// Checks that the map pinned at `path` has the expected type and sizes. A missing pin is accepted.
///
/// The kernel does not check this, so a program would misinterpret a map with a different layout.
///
/// # Errors
/// [`DatapathError::MapMismatch`] if the specifications differ.
pub(crate) fn check_pinned(
    name: &'static str,
    path: &Path,
    wanted: MapSpec,
) -> Result<(), DatapathError> {
    if !path.exists() {
        return Ok(());
    }
    let found = read(name, path)?;
    if found == wanted {
        return Ok(());
    }
    Err(DatapathError::MapMismatch {
        path: path.to_owned(),
        found,
        wanted,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_kept_on_upgrade_exist() {
        let all = all(&MapSizes::default());
        for (kept, _) in KEPT_ON_UPGRADE {
            assert!(all.iter().any(|(name, _)| *name == kept), "{kept}");
        }
    }
}
