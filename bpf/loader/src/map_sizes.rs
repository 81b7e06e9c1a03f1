//! Sizes of the BPF maps, and the memory that they take.

use aya::maps::MapType;
use landbridge_bpf_maps::{
    BACKENDS_LEN, CONNECTIONS_PER_GROUP, ENCRYPTED_LEN, LruMap, MAGLEV_LEN, NODES_LEN,
};
use landbridge_bpf_verdict::connection_table::ADJACENT_GROUPS;

use crate::map_specs::{self, MapSpec};

/// Maximum number of entries of each map.
///
/// If the pinned maps have other sizes, new maps replace them once they are filled, see
/// [`Datapath::take_over`](crate::Datapath::take_over).
///
/// The maps `cidrs`, `endpoints`, `policy`, `services` and `sources` allocate memory as they fill.
/// All other maps are preallocated. With [`Datapath::open_growing`](crate::Datapath::open_growing),
/// `ipcache`, `nodes`, `policy`, `services`, `backends`, `tables`, `affinity` and `sockets` start smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSizes {
    /// The maximum number of pod and node addresses in the mesh. Each entry takes 64 bytes.
    pub ipcache: u32,
    /// The maximum number of cluster CIDRs and policy CIDRs. A policy CIDR counts once for each
    /// distinct rule set that uses it.
    pub cidrs: u32,
    /// The maximum number of pods on this node.
    pub endpoints: u32,
    /// The maximum number of policy rules.
    pub policy: u32,
    /// The maximum number of nodes in the mesh. A node counts once for each of its pod CIDRs. The
    /// value sizes all maps with entries for nodes, which reserve 72 bytes for each.
    pub nodes: u32,
    /// The maximum number of service ports.
    pub services: u32,
    /// The length of the array that holds the backends of all services. Unused gaps between the
    /// backend lists count towards this length. Each entry takes 24 bytes.
    pub backends: u32,
    /// The capacity for Maglev lookup tables, in 64-byte chunks of 32 table entries each.
    ///
    /// Services with weights or session affinity need a lookup table. The table for a service with
    /// 3 backends takes 16 chunks.
    pub tables: u32,
    /// The maximum number of client CIDRs of services (`loadBalancerSourceRanges`).
    pub sources: u32,
    /// The maximum number of clients with session affinity. A full map evicts the client that was
    /// inactive for the longest time. Each entry takes about 110 bytes.
    pub affinity: u32,
    /// The maximum number of connections of this node's pods and of external clients of services.
    /// Each entry takes 72 bytes.
    ///
    /// Connections are hashed into buckets of sixteen. A full bucket evicts the connection that
    /// expires first, which favors evicting closed and unanswered connections.
    pub connections: u32,
    /// The maximum number of fragmented datagrams in transit. A full map evicts the oldest
    /// datagram. Each entry takes about 110 bytes.
    pub fragments: u32,
    /// The maximum number of masquerading entries, of about 140 bytes each. A connection needs two
    /// entries.
    ///
    /// An eighth of the map stays free. Closed connections are evicted for new connections, but
    /// established connections never are.
    pub masquerade: u32,
    /// The maximum number of NAT entries for service connections that are translated per packet
    /// rather than at the socket, such as connections from external clients. Entry size and
    /// eviction are the same as for `masquerade`.
    pub service_flows: u32,
    /// The capacity of the overflow map for sockets that are connected to services. A socket is
    /// stored there if its slot in the `CONNECTED` array is taken. Each entry takes about 110
    /// bytes.
    ///
    /// A full map evicts the least recently used socket. `getpeername` on that socket then returns
    /// the backend address instead of the service address.
    pub sockets: u32,
    /// The capacity of the map that remembers which service backends unconnected UDP sockets send
    /// to. A backend needs two entries of about 120 bytes each. A full map evicts the least
    /// recently used entry.
    pub udp_peers: u32,
    /// Size of the event ring buffer in bytes: a power of two, at least 4096. A node with larger
    /// pages uses at least one page. An event has 72 bytes.
    pub events: u32,
}

impl Default for MapSizes {
    fn default() -> Self {
        Self {
            ipcache: 1 << 21,
            cidrs: 1 << 18,
            endpoints: 1 << 12,
            policy: 1 << 18,
            // 255 clusters of 1,000 dual-stack nodes use half of this.
            nodes: 1 << 20,
            services: 1 << 16,
            backends: BACKENDS_LEN,
            tables: MAGLEV_LEN,
            sources: 1 << 14,
            affinity: 1 << 16,
            connections: 1 << 18,
            fragments: 1 << 13,
            masquerade: 1 << 17,
            service_flows: 1 << 16,
            sockets: 1 << 17,
            udp_peers: 1 << 16,
            events: 1 << 22,
        }
    }
}

/// Upper limit for the size of a map. The kernel may refuse smaller sizes for lack of memory.
const MAX_SIZE: u32 = 1 << 27;
/// Upper limit for the number of nodes. A forwarder has a loopback address for each node number.
const MAX_NODES: u32 = 1 << 22;
#[expect(clippy::cast_possible_truncation, reason = "a group has 16 slots")]
pub(crate) const SLOTS_PER_CONNECTION_GROUP: u32 = CONNECTIONS_PER_GROUP as u32;
/// The smallest size of the event ring buffer, which is the smallest page size of any supported
/// kernel.
const MIN_RING_BYTES: u32 = 4096;

/// Why the size of a map is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSize {
    #[error("no map {name:?} with a configurable size, there are: {}", MapSizes::default().fields().map(|(name, _)| name).join(", "))]
    Name { name: String },
    #[error("map {name} can have 1 to {max_size} entries, not {size}")]
    Range {
        name: &'static str,
        size: u32,
        max_size: u32,
    },
    #[error(
        "size of events must be a power of two from {MIN_RING_BYTES} to {MAX_SIZE} bytes, not {size}"
    )]
    RingBuffer { size: u32 },
}

/// Estimated kernel memory of all maps, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapMemory {
    /// The number of bytes that the maps take when they are empty.
    pub empty: u64,
    /// The number of bytes that the maps take when they are full.
    pub full: u64,
}

impl MapSizes {
    /// Returns the name of each configurable map size, with a mutable reference to its value.
    pub fn fields(&mut self) -> [(&'static str, &mut u32); 17] {
        [
            ("ipcache", &mut self.ipcache),
            ("cidrs", &mut self.cidrs),
            ("endpoints", &mut self.endpoints),
            ("policy", &mut self.policy),
            ("nodes", &mut self.nodes),
            ("services", &mut self.services),
            ("backends", &mut self.backends),
            ("tables", &mut self.tables),
            ("sources", &mut self.sources),
            ("affinity", &mut self.affinity),
            ("connections", &mut self.connections),
            ("fragments", &mut self.fragments),
            ("masquerade", &mut self.masquerade),
            ("service_flows", &mut self.service_flows),
            ("sockets", &mut self.sockets),
            ("udp_peers", &mut self.udp_peers),
            ("events", &mut self.events),
        ]
    }

    /// Returns a map's name as used in `--map-size`, and its configured size.
    pub const fn of(&self, map: LruMap) -> (&'static str, u32) {
        match map {
            LruMap::Affinity => ("affinity", self.affinity),
            LruMap::Connections => ("connections", self.connections),
            LruMap::Fragments => ("fragments", self.fragments),
            LruMap::Masquerade => ("masquerade", self.masquerade),
            LruMap::ServiceFlows => ("service_flows", self.service_flows),
            LruMap::Sockets => ("sockets", self.sockets),
            LruMap::UdpPeers => ("udp_peers", self.udp_peers),
        }
    }

    /// Sets the size of a map.
    ///
    /// # Errors
    /// [`InvalidSize`] for an unknown name or an invalid size.
    pub fn set(&mut self, name: &str, size: u32) -> Result<(), InvalidSize> {
        let field = self.fields().into_iter().find(|(known, _)| *known == name);
        let (name, field) = field.ok_or_else(|| InvalidSize::Name {
            name: name.to_owned(),
        })?;

        if name == "events"
            && !(size.is_power_of_two() && (MIN_RING_BYTES..=MAX_SIZE).contains(&size))
        {
            return Err(InvalidSize::RingBuffer { size });
        }

        let max_size = if name == "nodes" { MAX_NODES } else { MAX_SIZE };
        if !(1..=max_size).contains(&size) {
            return Err(InvalidSize::Range {
                name,
                size,
                max_size,
            });
        }

        *field = size;
        Ok(())
    }

    /// Returns the number of buckets in the `IPCACHE` map. The number is even, because IPv4 and IPv6
    /// each use half of the buckets.
    pub(crate) const fn ipcache_lines(&self) -> u32 {
        self.ipcache.next_multiple_of(2)
    }

    /// Returns the part of `cidrs` that policies may use.
    pub const fn policy_cidrs(&self) -> u32 {
        self.cidrs - self.cidrs / 4
    }

    /// Returns the size of the `CIDRS` map. A quarter of `cidrs` is meant for the pod CIDRs of the
    /// first [`NODES_LEN`] nodes.
    pub const fn all_cidrs(&self) -> u32 {
        self.cidrs + self.extra_trie_entries()
    }

    /// Returns the size of the `ENCRYPTED` map.
    pub const fn encrypted(&self) -> u32 {
        ENCRYPTED_LEN + self.extra_trie_entries()
    }

    /// Returns the entries that each trie gets for the nodes beyond the first [`NODES_LEN`]. Nodes that
    /// do not fit into the other maps need such entries too, and unused ones take no memory.
    const fn extra_trie_entries(&self) -> u32 {
        4 * self.nodes.saturating_sub(NODES_LEN)
    }

    /// Returns the size of the event ring buffer in bytes. The kernel requires whole pages, and an
    /// arm64 kernel may have pages of 16 or 64 KiB.
    pub(crate) fn ring_buffer_bytes(&self) -> u32 {
        let page_bytes = u32::try_from(rustix::param::page_size()).unwrap_or(MIN_RING_BYTES);
        self.events.max(page_bytes)
    }

    /// Returns the number of hash buckets (groups) in the connection table.
    pub(crate) const fn connection_groups(&self) -> u32 {
        let groups = self.connections.div_ceil(SLOTS_PER_CONNECTION_GROUP);
        if groups < ADJACENT_GROUPS {
            ADJACENT_GROUPS
        } else {
            groups
        }
    }

    /// Returns the number of connections that the connection table can hold.
    pub(crate) const fn connection_slots(&self) -> u32 {
        self.connection_groups() * SLOTS_PER_CONNECTION_GROUP
    }

    /// Returns the capacity of `IPCACHE_REST`, the overflow map for addresses whose ipcache bucket
    /// is full.
    ///
    /// A quarter of the addresses overflow if all are IPv6, and a twentieth if both families are
    /// equally frequent. With few addresses, the fraction can be higher by chance.
    pub(crate) const fn ipcache_rest(&self) -> u32 {
        self.ipcache / 2 + 64
    }

    /// Estimates the memory of all maps on this machine. Some maps have entries for each CPU.
    pub fn memory(&self) -> MapMemory {
        let cpus = aya::util::nr_cpus().map_or(1, |cpus| u64::from(cpus.get()));
        let mut total = MapMemory::default();
        for (_, spec) in map_specs::all(self) {
            let memory = memory_of(&spec, cpus);
            total.empty += memory.empty;
            total.full += memory.full;
        }
        total
    }
}

/// Estimates the memory of a map from the kernel's data structures
/// (`kernel/bpf/{hashtab,lpm_trie,arraymap}.c`).
fn memory_of(spec: &MapSpec, cpus: u64) -> MapMemory {
    // The kernel's overhead in bytes for each hash entry, hash bucket and trie node.
    const HASH_ENTRY: u64 = 48;
    const HASH_BUCKET: u64 = 16;
    const TRIE_NODE: u64 = 40;

    let entries = u64::from(spec.max_entries);
    let aligned = |bytes: u32| u64::from(bytes).next_multiple_of(8);
    let key_bytes = aligned(spec.key_size);
    let value_bytes = aligned(spec.value_size);
    let bucket_bytes = HASH_BUCKET * entries.next_power_of_two();
    let full_hash_bytes = bucket_bytes + entries * (HASH_ENTRY + key_bytes + value_bytes);

    let preallocated = |bytes| MapMemory {
        empty: bytes,
        full: bytes,
    };
    match spec.kind {
        MapType::Hash => MapMemory {
            empty: bucket_bytes,
            full: full_hash_bytes,
        },
        MapType::LruHash => preallocated(full_hash_bytes),
        // Count two trie nodes per entry, because each branch needs an inner node.
        MapType::LpmTrie => MapMemory {
            empty: 0,
            full: 2 * entries * (TRIE_NODE + key_bytes + value_bytes),
        },
        MapType::RingBuf => preallocated(entries),
        MapType::PerCpuArray => preallocated(cpus * entries * value_bytes),
        _ => preallocated(entries * value_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_sizes_are_refused_with_the_valid_ones() {
        let mut sizes = MapSizes::default();
        sizes.set("policy", 1 << 20).unwrap();
        sizes.set("events", 1 << 23).unwrap();
        assert_eq!(
            sizes,
            MapSizes {
                policy: 1 << 20,
                events: 1 << 23,
                ..MapSizes::default()
            }
        );
        for (name, size, expected) in [
            ("routers", 5, "ipcache, cidrs"),
            ("nodes", 1 << 23, "nodes can have 1 to 4194304"),
            ("policy", 0, "policy can have 1 to"),
            ("ipcache", u32::MAX, "ipcache can have 1 to"),
            ("events", 5000, "a power of two from 4096"),
            ("events", 2048, "a power of two from 4096"),
        ] {
            let error = sizes.set(name, size).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn hashes_take_memory_as_they_fill_and_arrays_at_once() {
        let default = MapSizes::default().memory();
        assert!(default.empty < default.full);
        let more = |sizes: MapSizes| {
            let MapMemory { empty, full } = sizes.memory();
            (empty - default.empty, full - default.full)
        };
        let added = 1 << 18;
        // An entry has 48 bytes, 16 for the key and 8 for the value. A bucket has 16 bytes.
        assert_eq!(
            more(MapSizes {
                policy: 2 * added,
                ..MapSizes::default()
            }),
            (added as u64 * 16, added as u64 * 88)
        );
        let (empty, full) = more(MapSizes {
            connections: 2 * added,
            ..MapSizes::default()
        });
        assert_eq!(empty, full);
    }
}
