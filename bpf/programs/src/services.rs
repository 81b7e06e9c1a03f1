//! The maps of services, and the selection of a backend for a connection.

pub mod ejections;
pub mod nat;
pub mod sockets;
pub mod tries;

use aya_ebpf::{
    bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC},
    btf_maps::{Array, HashMap, LpmTrie, LruHashMap, lpm_trie::Key},
    helpers::bpf_ktime_get_ns,
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Address, AffinityEntry, AffinityKey, Algorithm, BACKENDS_LEN, Backend, LruMap, MAGLEV_LEN,
    POD_NAMESPACES_LEN, ROUTE_CONSUMERS_LEN, RouteConsumer, ServiceEntry, ServiceFlow,
    ServiceFlowKey, ServiceKey, SlotGroup, Source, identity,
};
use landbridge_bpf_verdict::{
    rendezvous::{Query, rank_block, rank_one, rank_row},
    selection::{Request, Services, client_key, select, slot_of, tuple_hash},
    service_nat::{has_backend_anywhere, is_in_row, search_step},
};

use crate::config::is_in_node_port_range;
use crate::state::metrics::is_written;
use crate::state::tables::ipcache_entry;

// The loader sets the sizes of the service maps, and writes the array maps through shared memory.
#[btf_map]
static SERVICES: HashMap<ServiceKey, ServiceEntry, { 1 << 16 }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
static BACKENDS: Array<Backend, { BACKENDS_LEN as usize }, { BPF_F_MMAPABLE as usize }> =
    Array::new();
#[btf_map]
static MAGLEV: Array<SlotGroup, { MAGLEV_LEN as usize }, { BPF_F_MMAPABLE as usize }> =
    Array::new();
#[btf_map]
static AFFINITY: LruHashMap<AffinityKey, AffinityEntry, { 1 << 16 }> = LruHashMap::new();
#[btf_map]
static POD_NAMESPACES: HashMap<
    Address,
    u64,
    { POD_NAMESPACES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();
#[btf_map]
static SOURCES: LpmTrie<Source, u8, { 1 << 14 }> = LpmTrie::new();
#[btf_map]
static ROUTE_CONSUMERS: HashMap<
    RouteConsumer,
    u8,
    { ROUTE_CONSUMERS_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// Implements [`Services`] with the kernel's maps.
pub struct Maps;

impl Services for Maps {
    #[inline(always)]
    fn backend(&self, index: u32) -> Option<&Backend> {
        BACKENDS.get(index)
    }

    #[inline(always)]
    fn slot(&self, group: u32, slot: u32) -> Option<u16> {
        // `black_box` keeps the bounds check, which the compiler would remove but the verifier
        // needs.
        slot_of(MAGLEV.get(group)?, core::hint::black_box(slot))
    }

    #[inline(always)]
    fn affinity(&self, key: &AffinityKey) -> Option<&AffinityEntry> {
        // SAFETY: a session affinity entry that is replaced while it is being read may mix old and
        // new values. That is harmless, because such an entry matches no backend's address.
        unsafe { AFFINITY.get(key) }
    }

    #[inline(always)]
    fn store_affinity(&self, key: &AffinityKey, entry: &AffinityEntry) {
        is_written(LruMap::Affinity, AFFINITY.insert(key, entry, 0));
    }

    #[inline(always)]
    fn identify_pod(&self, service: &ServiceEntry, client: &mut AffinityKey) {
        if service.affinity_seconds > 0
            && let Some(cookie) = POD_NAMESPACES.get_ptr(client.client)
        {
            // SAFETY: the kernel keeps the entry while the program runs.
            client.client = AffinityKey::of_namespace(unsafe { *cookie });
        }
    }

    #[inline(always)]
    fn search_step(
        &self,
        service: &ServiceEntry,
        target_backend: &ServiceFlow,
        index: u32,
        step: u32,
    ) -> u32 {
        search_step_global(service, target_backend, index, step) as u32
    }

    #[inline(always)]
    fn connection_hash(
        &self,
        service: &ServiceEntry,
        key: &ServiceKey,
        flow_key: &ServiceFlowKey,
    ) -> u32 {
        connection_hash_global(service, key, flow_key) as u32
    }

    #[inline(always)]
    fn rank_block(&self, service: &ServiceEntry, query: Query, first: u64, best: u64) -> u64 {
        rank_block_global(service, query.0, first, best)
    }

    #[inline(always)]
    fn rank_row(&self, service: &ServiceEntry, query: Query, first: u64, best: u64) -> u64 {
        rank_row_global(service, query.0, first, best)
    }

    #[inline(always)]
    fn rank_one(&self, service: &ServiceEntry, query: Query, position: u64, best: u64) -> u64 {
        rank_one_global(service, query.0, position, best)
    }

    #[inline(always)]
    fn is_in_row(&self, service: &ServiceEntry, target_backend: &ServiceFlow, first: u32) -> bool {
        is_in_row_global(service, target_backend, first) != 0
    }
}

/// Hashes a connection for rendezvous hashing. This is a separate function, because the BPF stack
/// has no room for its temporary values in addition to the nested loops.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn connection_hash_global(
    service: *const ServiceEntry,
    key: *const ServiceKey,
    flow_key: *const ServiceFlowKey,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(key), Some(flow_key)) =
        (unsafe { (service.as_ref(), key.as_ref(), flow_key.as_ref()) })
    else {
        return 0;
    };
    tuple_hash(key, service, &flow_key.client, flow_key.client_port).into()
}

/// Ranks up to 2,048 backends or groups for rendezvous hashing. Takes the lowest rank so far as
/// `best`, and returns the new lowest rank. See [`Services::rank_block`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rank_block_global(
    service: *const ServiceEntry,
    query: u64,
    first: u64,
    best: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(service) = (unsafe { service.as_ref() }) else {
        return best;
    };
    rank_block(&Maps, service, Query(query), first, best)
}

/// Ranks up to 64 backends or groups for rendezvous hashing. Takes the lowest rank so far as
/// `best`, and returns the new lowest rank. See [`Services::rank_row`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rank_row_global(
    service: *const ServiceEntry,
    query: u64,
    first: u64,
    best: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(service) = (unsafe { service.as_ref() }) else {
        return best;
    };
    rank_row(&Maps, service, Query(query), first, best)
}

/// Ranks one backend or group for rendezvous hashing. Takes the lowest rank so far as
/// `best`, and returns the new lowest rank. See [`Services::rank_one`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rank_one_global(
    service: *const ServiceEntry,
    query: u64,
    position: u64,
    best: u64,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(service) = (unsafe { service.as_ref() }) else {
        return best;
    };
    rank_one(&Maps, service, Query(query), position, best)
}

/// Returns 1 if `target_backend` is among the 32 backends of a service that start at position
/// `first`. See [`Services::is_in_row`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_in_row_global(
    service: *const ServiceEntry,
    target_backend: *const ServiceFlow,
    first: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(target_backend)) = (unsafe { service.as_ref() }, unsafe {
        target_backend.as_ref()
    }) else {
        return 0;
    };
    u64::from(is_in_row(&Maps, service, target_backend, first))
}

/// Whether the backend that a socket uses still belongs to the service. `port` holds the two bytes
/// of the backend port in memory order.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_backend_of(
    service: *const ServiceEntry,
    address: *const Address,
    port: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(address)) = (unsafe { (service.as_ref(), address.as_ref()) }) else {
        return 0;
    };
    let target_backend = ServiceFlow {
        address: *address,
        port: (port as u16).to_ne_bytes(),
        ..ServiceFlow::default()
    };
    u64::from(has_backend_anywhere(&Maps, service, &target_backend))
}

/// Runs one step of the binary search for a backend among a service's backends, and returns the new
/// index. See [`Services::search_step`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn search_step_global(
    service: *const ServiceEntry,
    target_backend: *const ServiceFlow,
    index: u32,
    step: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(service), Some(target_backend)) = (unsafe { service.as_ref() }, unsafe {
        target_backend.as_ref()
    }) else {
        return u64::from(index);
    };
    u64::from(search_step(&Maps, service, target_backend, index, step))
}

#[inline(always)]
pub fn service(key: &ServiceKey) -> Option<*mut ServiceEntry> {
    let entry = SERVICES.get_ptr_mut(key);
    #[cfg(feature = "trial")]
    if crate::trial::has_fault(landbridge_bpf_maps::InjectedFault::StaleBackend) {
        return entry.and_then(|entry| crate::trial::stale(key, entry));
    }
    entry
}

/// Looks up the service for an address and port. If the address is a node IP and the port is a
/// `NodePort`, `key` is changed to the key of that `NodePort`.
///
/// The wildcard address under which `NodePorts` are stored never matches directly, because a client
/// that connects to that address means its own host.
#[inline(always)]
pub fn find_service(key: &mut ServiceKey) -> Option<*mut ServiceEntry> {
    match service(key) {
        None if is_in_node_port_range(key.port) && resolve_node_port(key) != 0 => service(key),
        Some(_) if key.is_node_port() => None,
        entry => entry,
    }
}

/// Whether there is a service with an address and port, see [`find_service`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_service(key: *mut ServiceKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(key) = (unsafe { key.as_mut() }) else {
        return 0;
    };
    if SERVICES.get_ptr(*key).is_some() {
        return 1;
    }
    u64::from(is_in_node_port_range(key.port) && resolve_node_port(key) != 0)
}

/// Returns 1 if `key` names a service's `NodePort` at a node IP. In either case, `key` is changed
/// to the wildcard key under which `NodePorts` are stored.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn resolve_node_port(key: *mut ServiceKey) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(key) = (unsafe { key.as_mut() }) else {
        return 0;
    };

    let node = ServiceKey::node_address(key.address);
    *key = key.as_node_port();
    // Look up the port first, because most ports belong to no service and the address lookup is
    // slower.
    let Some(service) = SERVICES.get_ptr(*key) else {
        return 0;
    };

    // SAFETY: the kernel keeps the entry while the program runs.
    let is_for_this_node = |entry: *const ServiceEntry| unsafe { (*entry).is_for_this_node != 0 };

    // Clients inside the cluster may reach a `NodePort` at the IP of any node of the cluster. The
    // service map has an entry for each node IP, so that these IPs can be recognized here. With
    // `externalTrafficPolicy: Local`, only this node's IPs match.
    let is_eligible_node = || {
        let node_entry = SERVICES.get_ptr(node);
        node_entry
            .is_some_and(|node_entry| !is_for_this_node(service) || is_for_this_node(node_entry))
    };
    u64::from(
        key.scope == ServiceKey::INTERNAL && is_eligible_node()
            || ipcache_entry(&node.address).identity == identity::HOST,
    )
}

/// Returns 1 if a client's address is in the `loadBalancerSourceRanges` of the service with this
/// ID.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_allowed_source(service: u32, client: *const Address) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(client) = (unsafe { client.as_ref() }) else {
        return 0;
    };
    u64::from(
        SOURCES
            .get(&Key::new(
                Source::BITS,
                Source {
                    service,
                    address: *client,
                },
            ))
            .is_some(),
    )
}

/// Whether a service port uses L7 load balancing for the client pod identified by `endpoint_tag`.
#[inline(always)]
pub fn is_per_request(service: &ServiceEntry, port: [u8; 2], endpoint_tag: u16) -> bool {
    let consumer = RouteConsumer {
        service: service.service,
        port,
        endpoint_tag,
    };
    service.is_per_request != 0
        || service.is_restricted == 0 && ROUTE_CONSUMERS.get_ptr(consumer).is_some()
}

const NONE: u64 = u64::MAX;

/// Selects a backend of `service` for a new connection. `key` is the service's key,
/// `client_namespace` identifies the client for session affinity, and `number` is a random number
/// or hash that picks among the backends.
///
/// `is_message` is true for a single UDP message: all messages of a socket go to one backend, so round robin
/// does not count them.
#[inline(always)]
pub fn select_backend(
    key: &ServiceKey,
    service: *mut ServiceEntry,
    client_namespace: u64,
    number: u32,
    is_message: bool,
) -> Option<&'static Backend> {
    match select_backend_index(key, service, client_namespace, number, is_message) {
        NONE => None,
        index => BACKENDS.get(index as u32),
    }
}

/// Returns the index in `BACKENDS` of the backend for a socket, or [`NONE`], and advances round
/// robin for a new connection. See [`select_backend`] for the parameters.
///
/// This function is not inlined, so that it has its own stack frame.
#[inline(never)]
fn select_backend_index(
    key: &ServiceKey,
    service: *mut ServiceEntry,
    client_namespace: u64,
    number: u32,
    is_message: bool,
) -> u64 {
    // SAFETY: the kernel keeps the entry while the program runs, and user space replaces entries whole.
    let entry = unsafe { &*service };

    // A UDP message uses its socket's hash instead of the round-robin counter, so that all messages
    // of the socket reach the same backend.
    let turn = if is_message {
        number
    } else {
        entry.round_robin
    };

    // SAFETY: the helper only reads the clock.
    let now = if entry.affinity_seconds > 0 {
        unsafe { bpf_ktime_get_ns() }
    } else {
        0
    };
    let client = client_key(AffinityKey::of_namespace(client_namespace), key, entry);
    let request = Request {
        number,
        turn,
        position: None,
        now,
    };

    match select(&Maps, entry, &client, &request) {
        Some(selected) => {
            if selected.is_new && !is_message && entry.algorithm == Algorithm::RoundRobin as u8 {
                advance_turn(service);
            }
            u64::from(selected.index)
        }
        None => NONE,
    }
}

/// Advances a service's round-robin counter. If two CPUs do so at once, both connections may get
/// the same backend.
#[inline(always)]
pub fn advance_turn(service: *mut ServiceEntry) {
    // SAFETY: the kernel keeps the service entry while the program runs, and only BPF programs
    // write this field.
    unsafe {
        let turn = &raw mut (*service).round_robin;
        turn.write_volatile(turn.read_volatile().wrapping_add(1));
    }
}
