//! Per-packet translation of service addresses (DNAT): for connections that no socket program translated, and
//! for clients outside of the mesh.
//!
//! ```text
//!  client ── to service ─────► DNAT ─────────► to backend       entry (client, service) ─► backend
//!         ◄─ from service ─── reverse DNAT ◄── from backend     entry (client, backend) ─► service
//! ```
//!
//! Invariants:
//! - A connection keeps its backend while it lives, whatever changes in the service. A new SYN on its ports
//!   gets a backend that the service has now.
//! - UDP has no end of a connection. So a UDP client moves to another backend when its own is removed from
//!   the service, unless the service has no backends left.
//! - The reply entry decides: if another service owns the replies of the backend by now, the connection
//!   counts as new.
//! - Two TCP connections that would look the same to a backend get different backends. UDP replies get the
//!   address that the client last sent to.
//! - An ICMP error belongs to the connection of the packet that it quotes, and starts none.
//! - A pod that is its own backend sees the [`hairpin_address`] as the client, because network stacks drop
//!   packets from their own address.

use landbridge_bpf_maps::{
    Address, Algorithm, Backend, ConnectionEntry, ConnectionKey, Direction, Reason, ServiceEntry,
    ServiceFlow, ServiceFlowKey, ServiceKey,
};

use crate::conntrack::{Connections, is_syn};
use crate::packet::{Flow, SCTP_INIT, protocol};
use crate::selection::{Request, Selected, Services, client_key, select, tuple_hash};
use crate::stack::reloaded;

/// The map of connections that are translated by packet.
pub trait ServiceFlows {
    fn service_flow(&self, key: &ServiceFlowKey) -> Option<ServiceFlow>;
    /// Inserts or replaces an entry; false if the map is full.
    fn insert_service_flow(&self, key: &ServiceFlowKey, entry: &ServiceFlow) -> bool;

    /// Whether the backend could not confuse this connection with another one of the client.
    #[inline(always)]
    fn is_backend_free(&self, flow_key: &ServiceFlowKey, entry: &ServiceFlow, now: u64) -> bool
    where
        Self: Connections,
    {
        is_backend_free(self, flow_key, entry, now)
    }

    /// Whether the backend's replies belong to this service. Restores a missing reply entry.
    #[inline(always)]
    fn has_reply_entry(&self, flow_key: &ServiceFlowKey, known: &ServiceFlow) -> bool {
        has_reply_entry(self, flow_key, known)
    }

    /// Stores both entries of a connection; false if the map is full.
    #[inline(always)]
    fn store_service_flow(&self, flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> bool {
        store_service_flow(self, flow_key, entry)
    }
}

/// The backends that a service offers to one connection.
pub trait Candidates {
    /// Selects a backend; other values of `attempt` select others, if there are any.
    fn candidate(&self, attempt: u32) -> Option<Candidate>;
    /// Whether the service still has a backend.
    fn has(&self, entry: &ServiceFlow) -> bool;
    fn is_empty(&self) -> bool;
}

/// A backend for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub entry: ServiceFlow,
    /// See [`Selected::is_new`].
    pub is_new: bool,
}

/// How many backends are tried if other connections of the client are in the way.
const ATTEMPTS: u32 = 3;
/// A backend with a larger index is only found if its index has not changed. A power of two.
const MOST_BACKENDS: u32 = 1 << 16;

/// The address that a pod sees as the client if it is its own backend: the same as in Cilium.
const HAIRPIN: Address = Address::from_ipv4([169, 254, 42, 1]);
/// The same for IPv6, in the prefix for local translation (RFC 8215). Unlike a link-local address it is
/// routed to the pod's gateway.
const HAIRPIN6: Address = Address([0, 0x64, 0xff, 0x9b, 0, 1, 0, 0, 0, 0, 0, 0, 169, 254, 42, 1]);

#[inline(always)]
#[must_use]
pub const fn hairpin_address(client: &Address) -> Address {
    if client.is_ipv4() { HAIRPIN } else { HAIRPIN6 }
}

/// Whether a packet is sent to the hairpin address. It is a reply of the pod to itself if its [`reply_key`]
/// has an entry.
#[inline(always)]
#[must_use]
pub fn is_hairpin_reply(flow: &Flow) -> bool {
    flow.destination == HAIRPIN || flow.destination == HAIRPIN6
}

/// The key for packets from a client to a service. `endpoint` is the tag of the client, 0 for an external
/// one.
#[inline(always)]
#[must_use]
pub const fn request_key(flow: &Flow, endpoint_tag: u16) -> ServiceFlowKey {
    ServiceFlowKey {
        client: flow.origin,
        server: flow.destination,
        client_port: flow.source_port,
        server_port: flow.destination_port,
        protocol: flow.protocol,
        direction: ServiceFlowKey::TO_SERVICE,
        endpoint_tag,
    }
}

/// The key of the reply entry that would apply if the client called the packet's destination as a backend.
#[inline(always)]
#[must_use]
pub const fn direct_reply_key(flow: &Flow, endpoint_tag: u16) -> ServiceFlowKey {
    ServiceFlowKey { direction: ServiceFlowKey::FROM_BACKEND, ..request_key(flow, endpoint_tag) }
}

/// The key for replies of a backend. For replies to the hairpin address, `client` is the backend's address.
#[inline(always)]
#[must_use]
pub const fn reply_key(flow: &Flow, client: Address, endpoint_tag: u16) -> ServiceFlowKey {
    ServiceFlowKey {
        client,
        server: flow.origin,
        client_port: flow.destination_port,
        server_port: flow.source_port,
        protocol: flow.protocol,
        direction: ServiceFlowKey::FROM_BACKEND,
        endpoint_tag,
    }
}

/// The key of the service that a connection goes to. For `scope` see [`ServiceKey::scope`].
#[inline(always)]
#[must_use]
pub const fn service_key(flow_key: &ServiceFlowKey, scope: u8) -> ServiceKey {
    ServiceKey { address: flow_key.server, port: flow_key.server_port, protocol: flow_key.protocol, scope }
}

/// Selects a backend of `service` for a connection. `key` is the service's key.
#[inline(always)]
pub fn select_candidate<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    key: &ServiceKey,
    flow_key: &ServiceFlowKey,
    request: &Request,
    attempt: u32,
) -> Option<Selected> {
    let is_maglev = service.algorithm == Algorithm::Maglev as u8;
    let number = if is_maglev {
        tuple_hash(key, service, &flow_key.client, flow_key.client_port)
    } else {
        request.number
    };
    let request = Request {
        // Each attempt skips a quarter of all backends.
        number: number.wrapping_add(attempt << 30),
        turn: request.turn.wrapping_add(attempt),
        now: request.now,
    };
    select(maps, service, &client_key(flow_key.client, key, service), &request)
}

/// The entry for a connection to the backend with this index.
#[inline(always)]
#[must_use]
pub const fn entry_of(service: &ServiceEntry, index: u32, backend: &Backend) -> ServiceFlow {
    ServiceFlow {
        address: backend.address,
        port: backend.port,
        reserved: [0; 2],
        position: index.wrapping_sub(service.first_backend),
    }
}

/// Whether a service has a backend: first at its old index, then by binary search.
#[inline(always)]
pub fn has_backend<S: Services>(maps: &S, service: &ServiceEntry, entry: &ServiceFlow) -> bool {
    is_at(maps, service, entry, service.first_backend.wrapping_add(entry.position))
        || is_at(maps, service, entry, index_in_order(maps, service, entry))
}

#[inline(always)]
fn is_at<S: Services>(maps: &S, service: &ServiceEntry, entry: &ServiceFlow, index: u32) -> bool {
    index.wrapping_sub(service.first_backend) < service.backend_count
        && maps
            .backend(index)
            .is_some_and(|backend| backend.address == entry.address && backend.port == entry.port)
}

/// Returns the index of the last backend that is not greater than this one, by address and port.
#[inline(always)]
fn index_in_order<S: Services>(maps: &S, service: &ServiceEntry, wanted: &ServiceFlow) -> u32 {
    let mut index = service.first_backend;
    let mut step = MOST_BACKENDS;
    while step > 1 {
        step >>= 1;
        index = maps.search_step(service, wanted, index, step);
    }
    index
}

/// One step of a binary search: moves `step` forward unless the backend there is greater than the wanted one.
#[inline(always)]
pub fn search_step<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    wanted: &ServiceFlow,
    index: u32,
    step: u32,
) -> u32 {
    let next = index.wrapping_add(step);
    if next.wrapping_sub(service.first_backend) >= service.backend_count {
        return index;
    }
    let Some(backend) = maps.backend(next) else { return index };
    let ([high, low], [found_high, found_low]) = (wanted.address.halves(), backend.address.halves());
    let (port, found_port) = (u16::from_be_bytes(wanted.port), u16::from_be_bytes(backend.port));
    let is_not_greater = found_high < high
        || found_high == high && (found_low < low || found_low == low && found_port <= port);
    if is_not_greater { next } else { index }
}

/// Writes the backend of an existing connection to `known`; false if the connection has to be assigned one.
#[inline(always)]
pub fn existing_backend<T: ServiceFlows + Connections, O: Candidates>(
    tables: &T,
    candidates: &O,
    flow: &Flow,
    flow_key: &ServiceFlowKey,
    now: u64,
    known: &mut ServiceFlow,
) -> bool {
    let Some(entry) = tables.service_flow(flow_key) else { return false };
    *known = entry;
    let Some(flags) = tables.connection_flags(&connection_key(flow_key, reloaded(known)), now) else {
        return false;
    };
    let is_new_syn = is_syn(flow);
    // Clients of SCTP often have a fixed port, so a new association has the entry of the old one.
    let is_init = flow.policy_protocol == protocol::SCTP && flow.tcp_flags == SCTP_INIT;
    let may_change_backend =
        is_new_syn || is_init || flow.policy_protocol == protocol::UDP && !candidates.is_empty();
    if is_new_syn && flags & ConnectionEntry::CLOSED != 0 || may_change_backend && !candidates.has(known) {
        return false;
    }
    tables.has_reply_entry(flow_key, known)
}

/// Assigns a backend to a new connection, stores it, and writes it to `entry`. Returns [`Candidate::is_new`].
///
/// # Errors
/// [`Reason::NO_SERVICE_BACKEND`]; [`Reason::CONNECTION_NOT_TRACKED`] if the map is full;
/// [`Reason::CONNECTION_CONFLICT`] if other connections of the client block each backend that was tried.
#[inline(always)]
pub fn assign_backend<T: ServiceFlows + Connections, O: Candidates>(
    tables: &T,
    candidates: &O,
    flow_key: &ServiceFlowKey,
    now: u64,
    entry: &mut ServiceFlow,
) -> Result<bool, Reason> {
    let mut attempt = 0;
    while attempt < ATTEMPTS {
        let candidate = candidates.candidate(attempt).ok_or(Reason::NO_SERVICE_BACKEND)?;
        *entry = candidate.entry;
        if entry.address.is_ipv4() != flow_key.server.is_ipv4() {
            return Err(Reason::NO_SERVICE_BACKEND);
        }
        attempt += 1;
        let is_last = attempt == ATTEMPTS && flow_key.protocol != protocol::TCP;
        if is_last || tables.is_backend_free(flow_key, entry, now) {
            let is_stored = tables.store_service_flow(flow_key, entry);
            return if is_stored { Ok(candidate.is_new) } else { Err(Reason::CONNECTION_NOT_TRACKED) };
        }
    }
    Err(Reason::CONNECTION_CONFLICT)
}

/// Returns the backend for a packet to a service: the existing one, or a new one. `None` for an ICMP error
/// about an unknown connection.
///
/// # Errors
/// Those of [`assign_backend`].
#[inline(always)]
pub fn backend_for<T: ServiceFlows + Connections, O: Candidates>(
    tables: &T,
    candidates: &O,
    flow: &Flow,
    flow_key: &ServiceFlowKey,
    now: u64,
) -> Result<Option<Candidate>, Reason> {
    let mut entry = ServiceFlow::default();
    if existing_backend(tables, candidates, flow, flow_key, now, &mut entry) {
        return Ok(Some(Candidate { entry, is_new: false }));
    }
    if flow.is_error() {
        return Ok(None);
    }
    let is_new = assign_backend(tables, candidates, flow_key, now, &mut entry)?;
    Ok(Some(Candidate { entry, is_new }))
}

/// See [`ServiceFlows::is_backend_free`].
#[inline(always)]
pub fn is_backend_free<T: ServiceFlows + Connections + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    entry: &ServiceFlow,
    now: u64,
) -> bool {
    let flags = tables.connection_flags(&connection_key(flow_key, entry), now);
    let (flow_key, entry) = (reloaded(flow_key), reloaded(entry));
    match flags {
        Some(flags) if flags & ConnectionEntry::CLOSED == ConnectionEntry::CLOSED => true,
        // The client connected to the backend directly.
        Some(flags) if flags & ConnectionEntry::TRANSLATED == 0 => false,
        Some(_) => tables
            .service_flow(&reply_key_of(flow_key, entry))
            .is_none_or(|found| found == reply_entry(flow_key)),
        None => true,
    }
}

/// See [`ServiceFlows::has_reply_entry`].
#[inline(always)]
pub fn has_reply_entry<T: ServiceFlows + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    known: &ServiceFlow,
) -> bool {
    let reply_key = reply_key_of(flow_key, known);
    match tables.service_flow(&reply_key) {
        Some(found) => found == reply_entry(flow_key),
        None => tables.insert_service_flow(&reply_key, &reply_entry(flow_key)),
    }
}

/// See [`ServiceFlows::store_service_flow`].
#[inline(always)]
pub fn store_service_flow<T: ServiceFlows + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    entry: &ServiceFlow,
) -> bool {
    // Copies, because Linux 6.1 does not accept arguments of a global function as key or value.
    let (mut key, mut value) = (*flow_key, *entry);
    if !tables.insert_service_flow(&key, &value) {
        return false;
    }
    (key, value) = (reply_key_of(flow_key, entry), reply_entry(flow_key));
    tables.insert_service_flow(&key, &value)
}

/// The tracked connection between client and backend.
#[inline(always)]
const fn connection_key(flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> ConnectionKey {
    ConnectionKey {
        source: flow_key.client,
        destination: entry.address,
        source_port: flow_key.client_port,
        destination_port: entry.port,
        protocol: flow_key.protocol,
        direction: Direction::Egress as u8,
        endpoint_tag: flow_key.endpoint_tag,
    }
}

/// The key for replies of the backend.
#[inline(always)]
const fn reply_key_of(flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> ServiceFlowKey {
    ServiceFlowKey {
        server: entry.address,
        server_port: entry.port,
        direction: ServiceFlowKey::FROM_BACKEND,
        ..*flow_key
    }
}

/// The entry for replies: the service's address.
#[inline(always)]
const fn reply_entry(flow_key: &ServiceFlowKey) -> ServiceFlow {
    ServiceFlow { address: flow_key.server, port: flow_key.server_port, reserved: [0; 2], position: 0 }
}

#[cfg(test)]
mod tests;
