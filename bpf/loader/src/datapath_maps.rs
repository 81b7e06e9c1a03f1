//! Opens the maps of the programs and gives typed access to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::fd::AsFd as _;

use aya::Ebpf;
use aya::maps::{Array, IterableMap as _, Map, MapData, PerCpuArray};
use landbridge_bpf_maps::{
    ALIASES_LEN, Address, AliasKey, AliasedNode, BlockEntry, BlockKey, CidrKey, ConnectionEntry,
    ConnectionKey, DSR_SENDERS_LEN, Direction, EXEMPTIONS_LEN, EXTERNAL_RANGES_LEN, Endpoint,
    Exemption, FAULT_TARGETS_LEN, FAULTS_LEN, FENCES_LEN, Fault, FaultTarget, FragmentKey,
    FragmentPorts, IpcacheEntry, METRICS_LEN, MasqueradeEntry, MasqueradeKey, NODE_ADDRESSES_LEN,
    NodeAddress, NodeEntry, PACING_LEN, POD_NAMESPACES_LEN, Pacing, PolicyEntry, PolicyKey,
    ROUTE_CONSUMERS_LEN, Reason, RouteConsumer, SOCKET_BYPASS_LEN, ServiceFlow, ServiceFlowKey,
    SourceKey, TrafficCount, metrics_index,
};

use crate::batch;
use crate::cached_map::CachedMap;
use crate::connections::Connections;
use crate::error::{DatapathError, MapError};
use crate::generation::Generation;
use crate::ipcache::Ipcache;
use crate::map_sizes::MapSizes;
use crate::map_specs::{
    ALIASED_NODES, ALIASES, BACKENDS, CIDRS, DSR_SENDERS, ENCRYPTED, ENDPOINTS, EXEMPTIONS,
    EXTERNAL_RANGES, FAULT_TARGETS, FAULTS, FENCES, FRAGMENTS, GENERATION, IP_BLOCKS, IPCACHE,
    IPCACHE_REST, MAGLEV, MASQUERADE, METRICS, NODE_ADDRESSES, NODES, PACING, POD_NAMESPACES,
    POLICY, ROUTE_CONSUMERS, ROUTERS, SERVICE_FLOWS, SERVICES, SOCKET_BYPASS, SOURCES, STALE_NODES,
    TUNNEL_SOURCES,
};
use crate::mmap_array::MmapArray;
use crate::nodes::Nodes;
use crate::services::{ServiceMaps, Services, UsedEntries};
use crate::typed_map::{Entries as _, KernelMap, TypedMap};

/// The BPF maps that the agent reads and writes. Each map has an accessor method.
pub struct DatapathMaps {
    pub(crate) ipcache: Ipcache,
    pub(crate) cidrs: KernelMap<CidrKey, IpcacheEntry>,
    pub(crate) ip_blocks: KernelMap<BlockKey, BlockEntry>,
    pub(crate) routers: KernelMap<Address, Address>,
    pub(crate) endpoints: KernelMap<Address, Endpoint>,
    pub(crate) policy: KernelMap<PolicyKey, PolicyEntry>,
    exemptions: KernelMap<Exemption, u8>,
    pub(crate) node_addresses: KernelMap<Address, NodeAddress>,
    encrypted: KernelMap<CidrKey, u32>,
    aliases: KernelMap<AliasKey, Address>,
    aliased_nodes: KernelMap<Address, AliasedNode>,
    sources: KernelMap<SourceKey, u8>,
    pub(crate) connections: Connections,
    fragments: KernelMap<FragmentKey, FragmentPorts>,
    service_flows: KernelMap<ServiceFlowKey, ServiceFlow>,
    masquerade: KernelMap<MasqueradeKey, MasqueradeEntry>,
    faults: KernelMap<u32, Fault>,
    fault_targets: KernelMap<FaultTarget, u32>,
    dsr_senders: CachedMap<Address, u8>,
    external_ranges: CachedMap<CidrKey, u8>,
    fences: CachedMap<u32, u64>,
    stale_nodes: CachedMap<Address, u64>,
    socket_bypass: CachedMap<u64, u8>,
    pod_namespaces: CachedMap<Address, u64>,
    route_consumers: CachedMap<RouteConsumer, u8>,
    tunnel_sources: Array<MapData, Address>,
    pub(crate) pacing: KernelMap<u32, Pacing>,
    pub(crate) nodes: Array<MapData, NodeEntry>,
    generation: Generation,
    pub(crate) services: ServiceMaps,
    metrics: PerCpuArray<MapData, TrafficCount>,
}

/// The traffic that the datapath has forwarded or dropped for one reason, in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrafficCounter {
    pub reason: Reason,
    pub direction: Direction,
    pub count: TrafficCount,
}

impl DatapathMaps {
    /// Moves the BPF maps out of a loaded object file into typed handles. Returns `None` if the
    /// `SERVICES` map is corrupt, for example because two services claim the same backend range.
    pub(crate) fn take(object: &mut Ebpf, sizes: &MapSizes) -> Result<Option<Self>, DatapathError> {
        let services = KernelMap::new(SERVICES, sizes.services, take(object, SERVICES)?)?;
        let backends = MmapArray::new(BACKENDS, sizes.backends, &take(object, BACKENDS)?)?;
        let maglev_tables = MmapArray::new(MAGLEV, sizes.tables, &take(object, MAGLEV)?)?;
        let Some(services) = ServiceMaps::new(services, backends, maglev_tables)? else {
            return Ok(None);
        };

        Ok(Some(Self {
            ipcache: Ipcache::new(
                MmapArray::new(IPCACHE, sizes.ipcache_lines(), &take(object, IPCACHE)?)?,
                KernelMap::new(IPCACHE, sizes.ipcache, take(object, IPCACHE_REST)?)?,
            )?,
            cidrs: KernelMap::new(CIDRS, sizes.all_cidrs(), take(object, CIDRS)?)?,
            ip_blocks: KernelMap::new(IP_BLOCKS, sizes.cidrs, take(object, IP_BLOCKS)?)?,
            routers: KernelMap::new(ROUTERS, sizes.nodes, take(object, ROUTERS)?)?,
            endpoints: KernelMap::new(ENDPOINTS, sizes.endpoints, take(object, ENDPOINTS)?)?,
            policy: KernelMap::new(POLICY, sizes.policy, take(object, POLICY)?)?,
            exemptions: KernelMap::new(EXEMPTIONS, EXEMPTIONS_LEN, take(object, EXEMPTIONS)?)?,
            node_addresses: KernelMap::new(
                NODE_ADDRESSES,
                NODE_ADDRESSES_LEN,
                take(object, NODE_ADDRESSES)?,
            )?,
            encrypted: KernelMap::new(ENCRYPTED, sizes.encrypted(), take(object, ENCRYPTED)?)?,
            aliases: KernelMap::new(ALIASES, ALIASES_LEN, take(object, ALIASES)?)?,
            aliased_nodes: KernelMap::new(
                ALIASED_NODES,
                sizes.nodes,
                take(object, ALIASED_NODES)?,
            )?,
            sources: KernelMap::new(SOURCES, sizes.sources, take(object, SOURCES)?)?,
            connections: Connections::of(object, sizes)?,
            fragments: KernelMap::new(FRAGMENTS, sizes.fragments, take(object, FRAGMENTS)?)?,
            service_flows: KernelMap::new(
                SERVICE_FLOWS,
                sizes.service_flows,
                take(object, SERVICE_FLOWS)?,
            )?,
            masquerade: KernelMap::new(MASQUERADE, sizes.masquerade, take(object, MASQUERADE)?)?,
            faults: KernelMap::new(FAULTS, FAULTS_LEN, take(object, FAULTS)?)?,
            fault_targets: KernelMap::new(
                FAULT_TARGETS,
                FAULT_TARGETS_LEN,
                take(object, FAULT_TARGETS)?,
            )?,
            dsr_senders: CachedMap::take(object, DSR_SENDERS, DSR_SENDERS_LEN)?,
            external_ranges: CachedMap::take(object, EXTERNAL_RANGES, EXTERNAL_RANGES_LEN)?,
            fences: CachedMap::take(object, FENCES, FENCES_LEN)?,
            stale_nodes: CachedMap::take(object, STALE_NODES, sizes.nodes)?,
            socket_bypass: CachedMap::take(object, SOCKET_BYPASS, SOCKET_BYPASS_LEN)?,
            pod_namespaces: CachedMap::take(object, POD_NAMESPACES, POD_NAMESPACES_LEN)?,
            route_consumers: CachedMap::take(object, ROUTE_CONSUMERS, ROUTE_CONSUMERS_LEN)?,
            tunnel_sources: Array::try_from(take(object, TUNNEL_SOURCES)?)
                .map_err(MapError::reading(TUNNEL_SOURCES))?,
            pacing: KernelMap::new(PACING, PACING_LEN, take(object, PACING)?)?,
            nodes: Array::try_from(take(object, NODES)?).map_err(MapError::reading(NODES))?,
            generation: Generation::new(
                Array::try_from(take(object, GENERATION)?)
                    .map_err(MapError::reading(GENERATION))?,
            )?,
            services,
            metrics: PerCpuArray::try_from(take(object, METRICS)?)
                .map_err(MapError::reading(METRICS))?,
        }))
    }

    /// Runs `write` as a single map update, so that the flow cache is invalidated once instead of
    /// after every write.
    ///
    /// The BPF programs bypass the flow cache until `write` returns.
    ///
    /// # Errors
    /// [`MapError::Kernel`]. `write` is not called then.
    pub fn change<T>(&mut self, write: impl FnOnce(&mut Self) -> T) -> Result<T, MapError> {
        self.generation.begin()?;
        let result = write(self);
        self.generation.end();
        Ok(result)
    }

    /// Returns the counter that invalidates the flow cache (`GENERATION`). It is twice the number
    /// of map updates, and is odd during an update.
    pub fn generation(&self) -> u64 {
        self.generation.number()
    }

    /// Number of entries in use in the `BACKENDS` and `MAGLEV` maps.
    pub fn used_by_services(&self) -> UsedEntries {
        self.services.used()
    }

    /// Returns the map from an IP address to its security identity and node.
    pub fn ipcache(&mut self) -> TypedMap<'_, Address, IpcacheEntry> {
        self.ipcache.borrow(&mut self.generation)
    }

    /// Returns the map from a CIDR to its security identity and node, for addresses that are not in
    /// the ipcache.
    pub fn cidrs(&mut self) -> TypedMap<'_, CidrKey, IpcacheEntry> {
        self.cidrs.borrow(&mut self.generation)
    }

    /// Returns the map from each node's router IP, which its pods use as their gateway, to its node
    /// IP. CIDR policy rules treat a router IP as if it were the node IP.
    pub fn routers(&mut self) -> TypedMap<'_, Address, Address> {
        self.routers.borrow(&mut self.generation)
    }

    /// Returns the map of the CIDRs that network policy rules match on, keyed by rule set and CIDR.
    pub fn ip_blocks(&mut self) -> TypedMap<'_, BlockKey, BlockEntry> {
        self.ip_blocks.borrow(&mut self.generation)
    }

    /// Returns the map of this node's pods, keyed by pod IP.
    pub fn endpoints(&mut self) -> TypedMap<'_, Address, Endpoint> {
        self.endpoints.borrow(&mut self.generation)
    }

    /// Returns the map of network policy rules.
    pub fn policy(&mut self) -> TypedMap<'_, PolicyKey, PolicyEntry> {
        self.policy.borrow(&mut self.generation)
    }

    /// The ports that are exempt from the host firewall. The map's values are unused.
    pub fn exemptions(&mut self) -> TypedMap<'_, Exemption, u8> {
        self.exemptions.borrow(&mut self.generation)
    }

    /// Returns the map of the addresses of other nodes that have a host firewall policy.
    pub fn node_addresses(&mut self) -> TypedMap<'_, Address, NodeAddress> {
        self.node_addresses.borrow(&mut self.generation)
    }

    /// The nodes and pod CIDRs whose traffic must be encrypted. See [`ENCRYPTED_LEN`](landbridge_bpf_maps::ENCRYPTED_LEN).
    pub fn encrypted(&mut self) -> TypedMap<'_, CidrKey, u32> {
        self.encrypted.borrow(&mut self.generation)
    }

    /// The real CIDRs of peers and their aliases. See [`ALIASES_LEN`].
    pub fn aliases(&mut self) -> TypedMap<'_, AliasKey, Address> {
        self.aliases.borrow(&mut self.generation)
    }

    /// The nodes of the peers that have aliases. See [`ALIASED_NODES_LEN`](landbridge_bpf_maps::ALIASED_NODES_LEN).
    pub fn aliased_nodes(&mut self) -> TypedMap<'_, Address, AliasedNode> {
        self.aliased_nodes.borrow(&mut self.generation)
    }

    /// The allowed client CIDRs of services that restrict their clients. The values are unused.
    pub fn sources(&mut self) -> TypedMap<'_, SourceKey, u8> {
        self.sources.borrow(&mut self.generation)
    }

    /// Returns the connection tracking table. The BPF programs write to it concurrently.
    pub fn connections(&mut self) -> TypedMap<'_, ConnectionKey, ConnectionEntry> {
        self.connections.borrow(&mut self.generation)
    }

    /// Returns the map that remembers the L4 ports of fragmented datagrams, which only the first
    /// fragment carries. The BPF programs write to it concurrently.
    pub fn fragments(&mut self) -> TypedMap<'_, FragmentKey, FragmentPorts> {
        self.fragments.borrow(&mut self.generation)
    }

    /// Returns the map with the backend of each service connection that is translated per packet
    /// instead of at its socket. The BPF programs write to it concurrently.
    pub fn service_flows(&mut self) -> TypedMap<'_, ServiceFlowKey, ServiceFlow> {
        self.service_flows.borrow(&mut self.generation)
    }

    /// Deletes the NAT entries that translate requests to a backend with one of these addresses.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn forget_backend(&self, addresses: &[Address]) -> Result<(), MapError> {
        self.service_flows.remove_matching(|key, entry| {
            key.direction == ServiceFlowKey::TO_SERVICE && addresses.contains(&entry.address)
        })
    }

    /// The masqueraded connections. The BPF programs write to this map concurrently.
    pub fn masquerade(&mut self) -> TypedMap<'_, MasqueradeKey, MasqueradeEntry> {
        self.masquerade.borrow(&mut self.generation)
    }

    /// Returns the map of the network faults that failure drills inject, keyed by fault number.
    pub fn faults(&mut self) -> TypedMap<'_, u32, Fault> {
        self.faults.borrow(&mut self.generation)
    }

    /// Returns the map that selects the traffic that failure drills disturb. Each value has one bit
    /// for each entry of the `FAULTS` map that applies to the traffic.
    pub fn fault_targets(&mut self) -> TypedMap<'_, FaultTarget, u32> {
        self.fault_targets.borrow(&mut self.generation)
    }

    /// Sets the underlay addresses of the nodes that may forward client packets to this node for
    /// direct server return.
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_dsr_senders(&mut self, keys: &BTreeSet<Address>) -> Result<(), MapError> {
        self.dsr_senders.replace_keys(keys, &mut self.generation)
    }

    /// Sets the IPv4 and IPv6 source addresses for packets that XDP encapsulates. If an address is
    /// `::`, XDP leaves the encapsulation for that family to tc.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to write the map.
    pub fn set_tunnel_sources(&mut self, sources: [Address; 2]) -> Result<(), MapError> {
        for (index, source) in (0..).zip(sources) {
            self.tunnel_sources
                .set(index, &source, 0)
                .map_err(MapError::reading(TUNNEL_SOURCES))?;
        }
        Ok(())
    }

    /// Sets the load balancer and external service addresses whose traffic routers may send to this
    /// node. See [`EXTERNAL_RANGES_LEN`].
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_external_ranges(&mut self, keys: &BTreeSet<CidrKey>) -> Result<(), MapError> {
        self.external_ranges
            .replace_keys(keys, &mut self.generation)
    }

    /// Sets the pods that reuse the IP of an earlier pod, keyed by interface index. Each value is
    /// the version (epoch) of this cluster's records that another node must have applied before it
    /// may exchange packets with the pod. See [`FENCES_LEN`].
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_fences(&mut self, entries: BTreeMap<u32, u64>) -> Result<(), MapError> {
        self.fences.replace(entries, &mut self.generation)
    }

    /// Sets the nodes that may not know yet that a pod IP was reused. Each value is the last
    /// version of this cluster's records that the node is known to have applied. See
    /// [`STALE_NODES_LEN`](landbridge_bpf_maps::STALE_NODES_LEN).
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_stale_nodes(&mut self, entries: BTreeMap<Address, u64>) -> Result<(), MapError> {
        self.stale_nodes.replace(entries, &mut self.generation)
    }

    /// Sets the pods that bypass socket-level service translation. See [`SOCKET_BYPASS_LEN`].
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_socket_bypass(&mut self, keys: &BTreeSet<u64>) -> Result<(), MapError> {
        self.socket_bypass.replace_keys(keys, &mut self.generation)
    }

    /// Sets the network namespace cookie of each pod IP. See [`POD_NAMESPACES_LEN`].
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_pod_namespaces(&mut self, cookies: BTreeMap<Address, u64>) -> Result<(), MapError> {
        self.pod_namespaces.replace(cookies, &mut self.generation)
    }

    /// Sets the pods whose namespace defines a Gateway API route for a service in another namespace.
    /// See [`RouteConsumer`].
    ///
    /// # Errors
    /// [`MapError`] if the map is full or the kernel refuses a write. The next call repairs the map.
    pub fn set_route_consumers(&mut self, keys: &BTreeSet<RouteConsumer>) -> Result<(), MapError> {
        self.route_consumers
            .replace_keys(keys, &mut self.generation)
    }

    /// The egress bandwidth limits of pods, by interface index.
    pub fn pacing(&mut self) -> TypedMap<'_, u32, Pacing> {
        self.pacing.borrow(&mut self.generation)
    }

    /// Returns the map of the other nodes in the mesh.
    pub fn nodes(&mut self) -> Nodes<'_> {
        Nodes {
            map: &mut self.nodes,
            generation: &mut self.generation,
        }
    }

    /// Returns the maps of services and their backends.
    pub fn services(&mut self) -> Services<'_> {
        Services {
            maps: &mut self.services,
        }
    }

    /// Returns how many packets and bytes the datapath has forwarded or dropped for `reason` in
    /// `direction` since the maps were created, summed over all CPUs.
    ///
    /// # Errors
    /// [`DatapathError::Map`] if the kernel refuses to read the map.
    pub fn count(
        &self,
        reason: Reason,
        direction: Direction,
    ) -> Result<TrafficCount, DatapathError> {
        let index = metrics_index(reason, direction);
        debug_assert!(index < METRICS_LEN);

        let by_cpu = self
            .metrics
            .get(&index, 0)
            .map_err(MapError::reading(METRICS))?;
        Ok(total(&by_cpu))
    }

    /// Returns all non-zero packet and byte counters since the maps were created, summed over all
    /// CPUs.
    ///
    /// # Errors
    /// [`DatapathError::Map`] if the kernel refuses to read the map.
    pub fn counts(&self) -> Result<Vec<TrafficCounter>, DatapathError> {
        let mut sums = vec![TrafficCount::default(); METRICS_LEN as usize];
        batch::read_per_cpu(self.metrics.map().fd().as_fd(), |index, by_cpu| {
            sums[index as usize] = total(by_cpu);
        })
        .map_err(|source| MapError::reading(METRICS)(source.into()))?;

        let mut counts = Vec::new();
        for reason in (0..=u8::MAX).map(Reason) {
            for direction in [Direction::Ingress, Direction::Egress] {
                let sum = sums[metrics_index(reason, direction) as usize];
                if sum != TrafficCount::default() {
                    counts.push(TrafficCounter {
                        reason,
                        direction,
                        count: sum,
                    });
                }
            }
        }
        Ok(counts)
    }
}

impl fmt::Debug for DatapathMaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatapathMaps").finish_non_exhaustive()
    }
}

fn total(by_cpu: &[TrafficCount]) -> TrafficCount {
    TrafficCount {
        packets: by_cpu.iter().map(|count| count.packets).sum(),
        bytes: by_cpu.iter().map(|count| count.bytes).sum(),
    }
}

/// Takes ownership of the BPF map `name` from a loaded object file.
pub(crate) fn take(object: &mut Ebpf, name: &'static str) -> Result<Map, DatapathError> {
    object.take_map(name).ok_or(DatapathError::Missing(name))
}
