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
//!   the service, and is refused if there is none. Otherwise it would send to the next pod with that address.
//! - The reply entry decides: if another service owns the replies of the backend by now, the connection
//!   counts as new.
//! - If two connections of a client would look the same to a backend, the later one gets another source port, its
//!   *alias*, as with Linux's NAT. That holds for a pod's [direct](needs_alias) connection, too. The ports of SCTP cannot
//!   change, so it gets another backend.
//! - The entries of a connection stay until another one needs the room, see [`owners`](crate::owners).
//! - An ICMP error belongs to the connection of the packet that it quotes, and starts none.
//! - A pod that is its own backend sees the [`hairpin_address`] as the client, because network stacks drop
//!   packets from their own address.

use core::hint::black_box;

use landbridge_bpf_maps::{
    Address, Algorithm, Backend, ConnectionEntry, ConnectionKey, Direction, Reason, ServiceEntry,
    ServiceFlow, ServiceFlowKey, ServiceKey, TriedBackend,
};

use crate::conntrack::{
    Connections, ConntrackStatus, ONE_WAY_TCP, closed_flags, is_syn, is_syn_ack,
};
use crate::hash::Hash;
use crate::packet::{Flow, SCTP_INIT, protocol, tcp};
use crate::rendezvous::best_position;
use crate::selection::{Request, Selected, Services, client_key, select, tuple_hash};
use crate::stack::reloaded;

/// Access to the NAT entries of service connections whose packets the datapath translates.
pub trait ServiceFlows {
    fn service_flow(&self, key: &ServiceFlowKey) -> Option<ServiceFlow>;
    /// Inserts or replaces a service NAT entry. Returns false if the map is full.
    fn insert_service_flow(&self, key: &ServiceFlowKey, entry: &ServiceFlow) -> bool;

    fn remove_service_flow(&self, key: &ServiceFlowKey);

    /// Returns the [tag](landbridge_bpf_maps::Endpoint::tag) that identifies the local pod with this
    /// address.
    fn endpoint_tag(&self, address: &Address) -> Option<u16>;

    /// Whether a connection can use a backend without having the same addresses and ports as another
    /// open connection of the client.
    #[inline(always)]
    fn is_backend_free(&self, flow_key: &ServiceFlowKey, entry: &ServiceFlow, now: u64) -> bool
    where
        Self: Connections,
    {
        is_backend_free(self, flow_key, entry, now)
    }

    /// Whether a pod's direct connection to a server has a NAT entry. See [`has_alias`].
    #[inline(always)]
    fn has_alias(&self, connection: &ConnectionKey) -> bool {
        has_alias(self, connection)
    }

    /// Returns the source port to try when a connection collides with another. See [`alias`].
    #[inline(always)]
    fn alias(&self, flow_key: &ServiceFlowKey, attempt: u32) -> [u8; 2] {
        alias(flow_key, attempt)
    }

    /// Whether the NAT entry for a backend's replies is missing, or belongs to this connection.
    #[inline(always)]
    fn is_reply_entry_free(&self, flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> bool {
        is_reply_entry_free(self, flow_key, entry)
    }

    /// Whether the backend's replies are still translated to this connection's service address.
    /// Restores the NAT entry for replies if it is missing.
    #[inline(always)]
    fn has_reply_entry(&self, flow_key: &ServiceFlowKey, known: &ServiceFlow) -> bool {
        has_reply_entry(self, flow_key, known)
    }
}

/// The set of backends from which the backend of one connection is selected.
pub trait Candidates {
    /// Selects a backend. Different values of `attempt` select different backends where possible.
    fn candidate(&self, attempt: u32) -> Option<Candidate>;
    /// Whether the backend in a NAT entry still belongs to the service.
    fn has(&self, entry: &ServiceFlow) -> bool;
}

/// A backend that has been selected for a connection, with the NAT entry that leads to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub entry: ServiceFlow,
    /// Whether the load balancing algorithm chose the backend, rather than session affinity. See
    /// [`Selected::is_new`].
    pub is_new: bool,
}

/// Presents the destination of a direct (non-service) connection as its only possible backend, so
/// that the connection can use the same NAT code as service connections.
#[derive(Clone, Copy, Debug)]
pub struct Direct<'a>(pub &'a ServiceFlowKey);

impl Candidates for Direct<'_> {
    #[inline(always)]
    fn candidate(&self, _: u32) -> Option<Candidate> {
        let entry = ServiceFlow {
            address: self.0.server,
            port: self.0.server_port,
            ..ServiceFlow::default()
        };
        Some(Candidate {
            entry,
            is_new: false,
        })
    }

    #[inline(always)]
    fn has(&self, entry: &ServiceFlow) -> bool {
        entry.position == ServiceFlow::REDIRECTED
            || entry.address == self.0.server && entry.port == self.0.server_port
    }
}

/// Restricts backend selection to the one backend on which a connection is being
/// [retried](crate::handshake).
#[derive(Clone, Copy, Debug)]
pub struct Redirected<'a>(pub &'a TriedBackend);

impl Candidates for Redirected<'_> {
    #[inline(always)]
    fn candidate(&self, _: u32) -> Option<Candidate> {
        let TriedBackend { address, port, .. } = *self.0;
        let position = ServiceFlow::REDIRECTED;
        let entry = ServiceFlow {
            address,
            port,
            client_port: ServiceFlow::SAME_PORT,
            position,
        };
        Some(Candidate {
            entry,
            is_new: false,
        })
    }

    #[inline(always)]
    fn has(&self, entry: &ServiceFlow) -> bool {
        entry.address == self.0.address && entry.port == self.0.port
    }
}

/// The number of source ports or backends to try when a new connection collides with other
/// connections of the same client.
const ATTEMPTS: u32 = 4;
/// The first port and the size of the range for replacement source ports (aliases). The range is
/// below the ephemeral ports of Linux and Windows.
const ALIASES: (u16, u64) = (10_000, 20_000);
/// The maximum number of backends that are binary-searched to check that a connection's backend
/// still belongs to its service. It is a power of two. A backend beyond this limit is found only if
/// it is still at the index stored in the connection's NAT entry.
const MOST_BACKENDS: u32 = 1 << 16;

/// The number of iterations of each of the two nested loops that search a service's backends
/// linearly. The search is split because the verifier follows every iteration of a loop.
const ROW: u32 = 32;

/// The source address that a pod sees when it reaches itself through a service. Cilium uses the
/// same address.
const HAIRPIN: Address = Address::from_ipv4([169, 254, 42, 1]);
/// The IPv6 hairpin address, in the prefix for local translation (RFC 8215). Unlike a link-local
/// address, it is routed to the pod's gateway.
const HAIRPIN6: Address = Address([0, 0x64, 0xff, 0x9b, 0, 1, 0, 0, 0, 0, 0, 0, 169, 254, 42, 1]);

#[inline(always)]
#[must_use]
pub const fn hairpin_address(client: &Address) -> Address {
    if client.is_ipv4() { HAIRPIN } else { HAIRPIN6 }
}

/// Whether a packet is sent to the hairpin address, which a pod sees as the client when it is its own
/// backend. The packet is a genuine reply only if a NAT entry exists for its [`reply_key`].
#[inline(always)]
#[must_use]
pub fn is_hairpin_reply(flow: &Flow) -> bool {
    flow.destination == HAIRPIN || flow.destination == HAIRPIN6
}

/// Returns the NAT map key for packets from a client to a service. `endpoint_tag` identifies the
/// client pod, or is 0 for an external client.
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

/// For a packet sent directly to a backend, returns the NAT map key that its replies would match.
/// An entry under that key may stem from a service connection with the same addresses and ports.
#[inline(always)]
#[must_use]
pub const fn direct_reply_key(flow: &Flow, endpoint_tag: u16) -> ServiceFlowKey {
    ServiceFlowKey {
        direction: ServiceFlowKey::FROM_BACKEND,
        ..request_key(flow, endpoint_tag)
    }
}

/// Returns the NAT key for a backend's reply packet. For replies to the hairpin address, `client` is
/// the backend's address.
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

/// Returns the service map key for a connection's destination. `scope` selects the frontend for
/// internal or external clients; see [`ServiceKey::scope`].
#[inline(always)]
#[must_use]
pub const fn service_key(flow_key: &ServiceFlowKey, scope: u8) -> ServiceKey {
    ServiceKey {
        address: flow_key.server,
        port: flow_key.server_port,
        protocol: flow_key.protocol,
        scope,
    }
}

/// Selects a connection's backend by consistent hashing, and returns its index within the service.
/// Returns `None` if the service uses another algorithm.
#[inline(always)]
pub fn consistent_position<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    key: &ServiceKey,
    flow_key: &ServiceFlowKey,
    attempt: u32,
) -> Option<u32> {
    if service.algorithm != Algorithm::Maglev as u8
        && service.algorithm != Algorithm::MaglevByGroup as u8
    {
        return None;
    }

    let connection = maps.connection_hash(service, key, flow_key);
    best_position(maps, service, connection.wrapping_add(attempt))
}

/// Selects a backend of `service` for a new connection. `key` holds the service's address, port and
/// protocol.
#[inline(always)]
pub fn select_candidate<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    key: &ServiceKey,
    flow_key: &ServiceFlowKey,
    request: &Request,
    attempt: u32,
) -> Option<Selected> {
    const _: () = assert!(Algorithm::TupleHash as u8 == Algorithm::Maglev as u8 + 1);
    let number = if service.algorithm >= Algorithm::Maglev as u8 {
        tuple_hash(key, service, &flow_key.client, flow_key.client_port)
    } else {
        request.number
    };
    let request = Request {
        // Advance the 32-bit number that selects the backend by a quarter of its range per attempt,
        // so that a retry after a collision lands in another part of the backend list.
        number: number.wrapping_add(attempt << 30),
        turn: request.turn.wrapping_add(attempt),
        ..*request
    };

    let mut client = client_key(flow_key.client, key, service);
    maps.identify_pod(service, &mut client);

    select(maps, service, &client, &request)
}

/// Builds the NAT entry for a connection to `backend`, which is at `index` in the `BACKENDS` array.
#[inline(always)]
#[must_use]
pub const fn entry_of(service: &ServiceEntry, index: u32, backend: &Backend) -> ServiceFlow {
    ServiceFlow {
        address: backend.address,
        port: backend.port,
        client_port: ServiceFlow::SAME_PORT,
        position: index.wrapping_sub(service.first_backend)
            | (backend.has_dsr as u32 * ServiceFlow::DSR)
            | (backend.role.is_standby() as u32 * ServiceFlow::STANDBY),
    }
}

/// Whether the backend in a NAT entry still belongs to a service. Checks the backend's recorded index
/// first, and then falls back to a binary search.
///
/// A standby backend takes traffic only while regular backends are ejected. It is accepted only if
/// it was already a standby when the flow selected it, and is still at the recorded index. A flow
/// whose regular backend becomes a standby therefore has to select another backend.
#[inline(always)]
pub fn has_backend<S: Services>(maps: &S, service: &ServiceEntry, entry: &ServiceFlow) -> bool {
    if entry.is_standby() {
        let position = entry.position % ServiceFlow::STANDBY;
        return position < service.all_backends()
            && maps
                .backend(service.first_backend.wrapping_add(position))
                .is_some_and(|backend| {
                    backend.address == entry.address && backend.port == entry.port
                });
    }

    is_at(
        maps,
        service,
        entry,
        service
            .first_backend
            .wrapping_add(entry.position & !ServiceFlow::DSR),
    ) || is_at(maps, service, entry, index_in_order(maps, service, entry))
}

/// Whether a backend belongs to a service, when the backend's index is unknown.
///
/// With session affinity, backends are not sorted, so the first 1,024 are searched linearly.
#[inline(always)]
pub fn has_backend_anywhere<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    target: &ServiceFlow,
) -> bool {
    if service.affinity_seconds == 0 {
        return is_at(maps, service, target, index_in_order(maps, service, target));
    }

    let mut first = 0;
    while first < ROW * ROW && first < service.backend_count {
        if maps.is_in_row(service, target, first) {
            return true;
        }
        first += ROW;
    }
    false
}

/// Whether `target` is among the 32 backends of a service that start at index `first`.
#[inline(always)]
pub fn is_in_row<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    target: &ServiceFlow,
    first: u32,
) -> bool {
    let mut offset = 0;
    while offset < ROW {
        if is_at(
            maps,
            service,
            reloaded(target),
            service
                .first_backend
                .wrapping_add(first)
                .wrapping_add(offset),
        ) {
            return true;
        }
        offset += 1;
    }
    false
}

#[inline(always)]
fn is_at<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    entry: &ServiceFlow,
    index: u32,
) -> bool {
    index.wrapping_sub(service.first_backend) < service.backend_count
        && maps
            .backend(index)
            .is_some_and(|backend| backend.address == entry.address && backend.port == entry.port)
}

/// Returns the index of the last backend that does not sort after `target`, by address and port.
#[inline(always)]
fn index_in_order<S: Services>(maps: &S, service: &ServiceEntry, target: &ServiceFlow) -> u32 {
    let mut index = service.first_backend;
    let mut step = MOST_BACKENDS;
    while step > 1 {
        step >>= 1;
        index = maps.search_step(service, target, index, step);
    }
    index
}

/// Runs one step of a binary search: advances `index` by `step`, unless the backend there sorts
/// after `target`.
#[inline(always)]
pub fn search_step<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    target: &ServiceFlow,
    index: u32,
    step: u32,
) -> u32 {
    let next = index.wrapping_add(step);
    if next.wrapping_sub(service.first_backend) >= service.backend_count {
        return index;
    }
    let Some(backend) = maps.backend(next) else {
        return index;
    };

    let [high, low] = target.address.halves();
    let [backend_high, backend_low] = backend.address.halves();
    let port = u16::from_be_bytes(target.port);
    let backend_port = u16::from_be_bytes(backend.port);
    let is_not_greater = backend_high < high
        || backend_high == high
            && (backend_low < low || backend_low == low && backend_port <= port);
    if is_not_greater { next } else { index }
}

/// Writes the backend of an existing connection to `known_backend`. Returns false if the connection needs a
/// new backend.
#[inline(always)]
pub fn existing_backend<T: ServiceFlows + Connections, O: Candidates>(
    tables: &T,
    candidates: &O,
    flow: &Flow,
    flow_key: &ServiceFlowKey,
    now: u64,
    known_backend: &mut ServiceFlow,
) -> bool {
    let Some(entry) = tables.service_flow(flow_key) else {
        return false;
    };
    *known_backend = entry;
    let Some(flags) =
        tables.connection_flags(&connection_key(flow_key, reloaded(known_backend)), now)
    else {
        return false;
    };

    let is_new_syn = is_syn(flow);
    // Treat an SCTP INIT like a SYN. SCTP clients often use a fixed port, so a new association finds
    // the NAT entry of the previous association.
    let is_init = flow.policy_protocol == protocol::SCTP && flow.tcp_flags == SCTP_INIT;
    let may_change_backend = is_new_syn || is_init || flow.policy_protocol == protocol::UDP;

    // Select a new backend if a SYN reuses the ports of a closed connection. Also do so if the
    // backend has left the service, but only for UDP or for a packet that opens a connection.
    if is_new_syn && flags & ConnectionEntry::CLOSED != 0
        || may_change_backend && !candidates.has(known_backend)
    {
        return false;
    }

    tables.has_reply_entry(flow_key, known_backend)
}

/// Chooses a backend and a source port that do not collide with the client's other connections, and
/// writes them to `entry`. Returns whether the load balancing algorithm chose the backend, rather
/// than session affinity.
///
/// # Errors
/// [`Reason::NO_SERVICE_BACKEND`]; [`Reason::CONNECTION_CONFLICT`] if other connections of the client block each port that was tried.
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
        // SCTP ports cannot be rewritten, so SCTP tries another backend where other protocols try
        // another port. Multiplying by 0 or 1 avoids a branch that the verifier would have to
        // follow.
        let is_sctp = black_box(u32::from(reloaded(flow_key).protocol == protocol::SCTP));
        let candidate = candidates
            .candidate(attempt * is_sctp)
            .ok_or(Reason::NO_SERVICE_BACKEND)?;
        *entry = candidate.entry;
        if entry.address.is_ipv4() != flow_key.server.is_ipv4() {
            return Err(Reason::NO_SERVICE_BACKEND);
        }

        entry.client_port = tables.alias(flow_key, attempt);
        attempt += 1;

        // Accept a collision on the last SCTP attempt, because an association with the same ports
        // restarts the old association anyway (RFC 9260, section 5.2.2).
        let is_last = attempt == ATTEMPTS && flow_key.protocol == protocol::SCTP;
        if is_last || tables.is_backend_free(flow_key, entry, now) {
            return Ok(candidate.is_new);
        }
    }
    Err(Reason::CONNECTION_CONFLICT)
}

/// Chooses a collision-free source port for a connection to the backend in `entry`. This equals
/// [`assign_backend`] with a single candidate, but needs a quarter of the instructions.
///
/// # Errors
/// Returns the same errors as [`assign_backend`].
#[inline(always)]
pub fn assign_client_port<T: ServiceFlows + Connections>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    now: u64,
    entry: &mut ServiceFlow,
) -> Result<(), Reason> {
    if entry.address.is_ipv4() != flow_key.server.is_ipv4() {
        return Err(Reason::NO_SERVICE_BACKEND);
    }

    for attempt in 0..ATTEMPTS {
        entry.client_port = tables.alias(flow_key, attempt);
        if tables.is_backend_free(flow_key, entry, now) {
            return Ok(());
        }
    }

    // Accept a collision for SCTP, because an association with the same ports restarts the old
    // association anyway (RFC 9260, section 5.2.2).
    if flow_key.protocol == protocol::SCTP {
        Ok(())
    } else {
        Err(Reason::CONNECTION_CONFLICT)
    }
}

/// Returns the source port to try in an attempt to avoid a collision between connections. The first
/// attempt, and every SCTP attempt, keeps the client's port ([`ServiceFlow::SAME_PORT`]).
#[inline(always)]
#[must_use]
#[expect(
    clippy::cast_possible_truncation,
    reason = "it is below the number of aliases"
)]
pub const fn alias(flow_key: &ServiceFlowKey, attempt: u32) -> [u8; 2] {
    if attempt == 0 || flow_key.protocol == protocol::SCTP {
        return ServiceFlow::SAME_PORT;
    }

    let hash = Hash::new()
        .address(&flow_key.server)
        .ports(flow_key.client_port, flow_key.server_port);
    // Map the 32-bit hash to a port in the range of replacement source ports. Multiplying and
    // shifting avoids a division.
    let (first, count) = ALIASES;
    (first + (((hash.word(attempt as u64).end() >> 32) * count) >> 32) as u16).to_be_bytes()
}

/// Whether a direct connection would collide with a translated service connection, or already has a
/// replacement source port (alias) for that reason.
#[inline(always)]
pub fn needs_alias<T: ServiceFlows + Connections + ?Sized>(
    tables: &T,
    connection: &ConnectionKey,
    now: u64,
) -> bool {
    if tables
        .connection_flags(connection, now)
        .is_some_and(|flags| is_open(flags) && is_translated(flags))
    {
        return true;
    }
    connection.direction == Direction::Egress as u8 && tables.has_alias(connection)
}

/// Whether a pod's direct connection to a server has a NAT entry, because its source port was
/// replaced or a connection retry redirected it.
#[inline(always)]
pub fn has_alias<T: ServiceFlows + ?Sized>(tables: &T, connection: &ConnectionKey) -> bool {
    let key = flow_key_of(connection, ServiceFlowKey::TO_SERVICE);
    tables
        .service_flow(&key)
        .is_some_and(|entry| Direct(reloaded(&key)).has(&entry))
}

#[inline(always)]
const fn is_open(flags: u32) -> bool {
    flags & ConnectionEntry::CLOSED != ConnectionEntry::CLOSED
}

#[inline(always)]
const fn is_translated(flags: u32) -> bool {
    flags & ConnectionEntry::TRANSLATED != 0
}

/// Returns the backend for a packet to a service: the existing one, or a new one. `None` for an ICMP error
/// about an unknown connection.
///
/// # Errors
/// Returns the errors of [`assign_backend`], or [`Reason::CONNECTION_NOT_TRACKED`] if the map is
/// full.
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
        return Ok(Some(Candidate {
            entry,
            is_new: false,
        }));
    }
    if flow.is_error() {
        return Ok(None);
    }

    let is_new = assign_backend(tables, candidates, flow_key, now, &mut entry)?;
    forget_service_flow(tables, &connection_key(flow_key, &entry));
    let is_stored = store_service_flow(tables, flow_key, &entry);
    if is_stored {
        Ok(Some(Candidate { entry, is_new }))
    } else {
        Err(Reason::CONNECTION_NOT_TRACKED)
    }
}

/// Updates or creates the tracked connection for an external client's packet, after the destination
/// has been translated. `backend` is the identity of the backend.
///
/// No endpoint on this node tracks the packet unless the backend is local. With direct server return
/// (`has_dsr`), this node sees no replies, so the client's packets alone establish and close the
/// connection.
///
/// # Errors
/// [`Reason::INVALID_CONNECTION`] for a SYN-ACK without a connection; [`Reason::CONNECTION_NOT_TRACKED`] if the map is full.
#[inline(always)]
pub fn track_request<T: Connections>(
    tables: &T,
    flow: &Flow,
    backend: u32,
    has_dsr: bool,
    now: u64,
) -> Result<ConntrackStatus, Reason> {
    if flow.is_error() {
        return Ok(ConntrackStatus::default());
    }

    let connection = flow.connection(Direction::Egress, 0);
    // Multiply by 0 or 1 instead of branching, because the verifier would follow both branches.
    // `black_box` keeps the compiler from reintroducing the branch.
    let dsr = black_box(u32::from(has_dsr));
    // With direct server return, the client's FIN closes both directions.
    let fin_flags =
        ConnectionEntry::CLOSED_BY_SOURCE | (dsr * ConnectionEntry::CLOSED_BY_DESTINATION);
    let flags = black_box(closed_flags(flow, fin_flags)) | ConnectionEntry::TRANSLATED;

    // Any packet other than a SYN first tries to update an existing connection.
    if !is_syn(flow) {
        let timeout_protocol = if dsr != 0 && flow.protocol == protocol::TCP {
            ONE_WAY_TCP
        } else {
            flow.protocol
        };
        // With direct server return, replies bypass this node. Assume that the backend has replied
        // once the client sends a further packet.
        let flags = flags | (dsr * ConnectionEntry::REPLIED);
        if let Some(status) = tables.update_connection_as(&connection, timeout_protocol, flags, now)
        {
            let kept_flags = ConntrackStatus::UPDATED.union(ConntrackStatus::ENDED);
            return Ok(ConntrackStatus(status.0 & kept_flags.0));
        }

        // The connection is unknown. Neither a SYN-ACK nor a RST may create it.
        if is_syn_ack(flow) {
            return Err(Reason::INVALID_CONNECTION);
        }
        if flow.tcp_flags & tcp::RST != 0 {
            return Ok(ConntrackStatus::default());
        }
    }

    if tables.create_connection(&connection, backend, flags, now) {
        Ok(ConntrackStatus::NEW.union(ConntrackStatus::UPDATED))
    } else {
        Err(Reason::CONNECTION_NOT_TRACKED)
    }
}

/// Rewrites the destination and ports in `flow` for `backend`, without changing the packet itself.
#[inline(always)]
pub fn set_backend(flow: &mut Flow, backend: &ServiceFlow) {
    flow.destination = backend.address;
    flow.destination_port = backend.port;
    flow.source_port = backend.client_port_or(flow.source_port);
    if !flow.is_error() {
        flow.policy_port = backend.port;
    }
}

/// Whether a new service connection can use the backend and source port in `entry`.
///
/// After translation, the connection must not have the same addresses and ports as another open
/// connection between the client and the backend, whichever side opened that connection.
#[inline(always)]
pub fn is_backend_free<T: ServiceFlows + Connections + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    entry: &ServiceFlow,
    now: u64,
) -> bool {
    let mut connection = connection_key(flow_key, entry);
    if let Some(flags) = tables
        .connection_flags(&connection, now)
        .filter(|flags| is_open(*flags))
    {
        // An open connection already uses these addresses and ports. That is a collision if it goes
        // to the backend directly, or if the NAT entry for its replies belongs to another
        // connection.
        return is_translated(flags) && tables.is_reply_entry_free(flow_key, entry);
    }

    // Decide where to look for a connection that the backend has opened to the client. If the
    // client is a local pod, such a connection is tracked as ingress at that pod.
    let mut backend_to_client_direction = Direction::Ingress;
    if reloaded(flow_key).endpoint_tag == 0 {
        // Check for a direct connection from this external client to the backend with the same
        // ports. Only the backend's endpoint would track it, so this works only if the backend is a
        // local pod.
        let Some(backend_tag) = tables.endpoint_tag(&connection.destination) else {
            return true;
        };
        connection.direction = Direction::Ingress as u8;
        connection.endpoint_tag = backend_tag;
        if let Some(flags) = tables.connection_flags(&connection, now)
            && is_open(flags)
        {
            return is_translated(flags);
        }
        backend_to_client_direction = Direction::Egress;
    }

    // The backend may have opened a connection to the client with the same ports, if both send from
    // their listening ports. That is a collision too, because the packets of the new connection
    // would be mistaken for replies.
    connection.source = reloaded(entry).address;
    connection.destination = reloaded(flow_key).client;
    core::mem::swap(
        &mut connection.source_port,
        &mut connection.destination_port,
    );
    connection.direction = backend_to_client_direction as u8;
    !tables
        .connection_flags(&connection, now)
        .is_some_and(is_open)
}

/// Whether the NAT entry for a backend's replies is missing, or belongs to this connection.
#[inline(always)]
pub fn is_reply_entry_free<T: ServiceFlows + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    entry: &ServiceFlow,
) -> bool {
    let stored_entry = tables.service_flow(&reply_key_of(flow_key, entry));
    stored_entry
        .is_none_or(|stored_entry| stored_entry == reply_entry(reloaded(flow_key), reloaded(entry)))
}

/// Whether the backend's replies are still translated to this connection's service address. Restores
/// the NAT entry for replies if it is missing.
#[inline(always)]
pub fn has_reply_entry<T: ServiceFlows + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    known: &ServiceFlow,
) -> bool {
    let reply_key = reply_key_of(flow_key, known);
    match tables.service_flow(&reply_key) {
        Some(stored_entry) => stored_entry == reply_entry(flow_key, known),
        None => tables.insert_service_flow(&reply_key, &reply_entry(flow_key, known)),
    }
}

/// Stores the request and reply NAT entries of a service connection. Returns false if the map is
/// full.
#[inline(always)]
pub fn store_service_flow<T: ServiceFlows + ?Sized>(
    tables: &T,
    flow_key: &ServiceFlowKey,
    entry: &ServiceFlow,
) -> bool {
    // Copy both values, because Linux 6.1 does not accept the arguments of a global function as a
    // map key or value.
    let mut key = *flow_key;
    let mut value = *entry;
    if !tables.insert_service_flow(&key, &value) {
        return false;
    }

    key = reply_key_of(flow_key, entry);
    value = reply_entry(flow_key, entry);
    tables.insert_service_flow(&key, &value)
}

/// Deletes the service NAT entries of a connection between a client and a backend. Returns whether
/// there were any.
#[inline(always)]
pub fn forget_service_flow<T: ServiceFlows>(tables: &T, connection: &ConnectionKey) -> bool {
    let mut key = flow_key_of(connection, ServiceFlowKey::FROM_BACKEND);
    let Some(service) = tables.service_flow(&key) else {
        return false;
    };
    tables.remove_service_flow(&key);

    key.server = service.address;
    key.server_port = service.port;
    key.direction = ServiceFlowKey::TO_SERVICE;
    key.client_port = service.client_port_or(key.client_port);

    // Delete the client-to-service NAT entry only if it still points to this connection's backend
    // and source port. It may have been overwritten in the meantime.
    let belongs_to_connection = |entry: ServiceFlow| {
        let connection = reloaded(connection);
        let original_port = reloaded(&key).client_port;
        entry.address == connection.destination
            && entry.port == connection.destination_port
            && entry.client_port_or(original_port) == connection.source_port
    };
    if tables.service_flow(&key).is_some_and(belongs_to_connection) {
        tables.remove_service_flow(&key);
    }
    true
}

/// Returns the connection tracking key of a service connection after translation to its backend.
#[inline(always)]
#[must_use]
pub const fn connection_key(flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> ConnectionKey {
    ConnectionKey {
        source: flow_key.client,
        destination: entry.address,
        source_port: entry.client_port_or(flow_key.client_port),
        destination_port: entry.port,
        protocol: flow_key.protocol,
        direction: Direction::Egress as u8,
        endpoint_tag: flow_key.endpoint_tag,
    }
}

/// Returns the key of the NAT entry that translates the backend's replies.
#[inline(always)]
const fn reply_key_of(flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> ServiceFlowKey {
    ServiceFlowKey {
        server: entry.address,
        client_port: entry.client_port_or(flow_key.client_port),
        server_port: entry.port,
        direction: ServiceFlowKey::FROM_BACKEND,
        ..*flow_key
    }
}

/// Returns the NAT entry that restores the service address in replies.
#[inline(always)]
const fn reply_entry(flow_key: &ServiceFlowKey, entry: &ServiceFlow) -> ServiceFlow {
    let has_alias = u16::from_ne_bytes(entry.client_port) != 0;
    let client_port = if has_alias {
        flow_key.client_port
    } else {
        ServiceFlow::SAME_PORT
    };
    ServiceFlow {
        address: flow_key.server,
        port: flow_key.server_port,
        client_port,
        position: 0,
    }
}

/// Builds a service NAT key from the addresses and ports of a tracked connection.
#[inline(always)]
const fn flow_key_of(connection: &ConnectionKey, direction: u8) -> ServiceFlowKey {
    ServiceFlowKey {
        client: connection.source,
        server: connection.destination,
        client_port: connection.source_port,
        server_port: connection.destination_port,
        protocol: connection.protocol,
        direction,
        endpoint_tag: connection.endpoint_tag,
    }
}

#[cfg(test)]
mod tests;
