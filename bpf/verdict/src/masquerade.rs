//! Masquerading: packets of pods leave the node with one of its addresses and ports, and replies are mapped
//! back.
//!
//! ```text
//!  pod:port ─► far     entry of the pod  ─► node:other port ─► far
//!  pod:port ◄─ far ◄── entry of the node ◄─ node:other port ◄─ far
//! ```
//!
//! Clients outside of the mesh are masqueraded in the same way if they call a service whose backend is on
//! another node: then "pod" means the client, and "far" the backend.
//!
//! Invariants:
//! - The entry of the node decides who owns a port. An entry of a pod whose port has another owner by now is
//!   ignored.
//! - A port is reused only after its connection has ended. If ports run short, a new connection may also take
//!   the port of one that is [replaceable](REPLACEABLE): half-open or closed. So a flood of half-open
//!   connections takes no port for long.
//! - The entries of a connection stay until another one needs the room, see [`owners`](crate::owners).
//! - Replies to a client that connected to the pod's own address keep that address.

use landbridge_bpf_maps::{
    Address, ConnectionKey, Direction, MasqueradeEntry, MasqueradeKey, Reason,
};

use crate::conntrack::{Connections, REPLACEABLE, is_syn, is_syn_ack};
use crate::packet::{Flow, has_ports, protocol};
use crate::stack::reloaded;

/// The map of masqueraded connections.
pub trait MasqueradeMappings {
    fn mapping(&self, key: &MasqueradeKey) -> Option<MasqueradeEntry>;
    /// Inserts a masquerade mapping. Returns false if the key exists or the map is full.
    fn claim_mapping(&self, key: &MasqueradeKey, entry: &MasqueradeEntry) -> bool;
    /// Inserts or replaces a masquerade mapping. Returns false if the map is full.
    fn replace_mapping(&self, key: &MasqueradeKey, entry: &MasqueradeEntry) -> bool;

    fn remove_mapping(&self, key: &MasqueradeKey);

    /// Tries to reserve a masquerade port for a packet's connection. See [`take_port`].
    #[inline(always)]
    fn take_port(&self, flow: &Flow, source: &MasqueradeEntry, now: u64, replaces: bool) -> bool
    where
        Self: Connections,
    {
        take_port(self, flow, source, now, replaces)
    }

    /// Stores the masquerade mapping for outgoing packets. Returns false if the map is full.
    #[inline(always)]
    fn store_mapping(&self, flow: &Flow, source: &MasqueradeEntry) -> bool {
        store_mapping(self, flow, source)
    }
}

/// The port range and the starting point of the search for a free masquerade port.
#[derive(Clone, Copy, Debug)]
pub struct PortSearch {
    /// The first and the last port of the masquerade port range.
    pub ports: [u16; 2],
    /// A random number that selects the first port to try.
    pub choice: u32,
}

/// How many masquerade ports are tried before a new connection is refused. The second half of the
/// attempts may also take the port of a half-open or closed connection. The remote host lets a new
/// connection replace a closed connection (RFC 6191).
const TRIES: u32 = 32;
/// The step between attempts in the search for a free masquerade port. It is 2^32 divided by the
/// golden ratio, which spreads the attempts evenly over the port range.
const STRIDE: u32 = 0x9e37_79b9;

/// Returns the remote port for a masquerade key. It is 0 for an ICMP echo, which has a single
/// identifier instead of two ports.
#[inline(always)]
const fn remote_port(protocol: u8, port: [u8; 2]) -> [u8; 2] {
    if has_ports(protocol) { port } else { [0; 2] }
}

/// Returns the key under which a pod's outgoing packet is looked up in the masquerade map. The key
/// for replies has the node's address and port in place of the pod's.
#[inline(always)]
const fn key_of(flow: &Flow) -> MasqueradeKey {
    MasqueradeKey {
        local: flow.origin,
        remote: flow.destination,
        local_port: flow.source_port,
        remote_port: remote_port(flow.protocol, flow.destination_port),
        protocol: flow.protocol,
        reserved: [0; 3],
    }
}

/// Returns the masquerade entry that maps replies back to the sender of this packet.
#[inline(always)]
const fn port_holder(flow: &Flow, endpoint_tag: u16) -> MasqueradeEntry {
    MasqueradeEntry {
        address: flow.origin,
        port: flow.source_port,
        endpoint_tag,
    }
}

/// Returns the address and port to which a pod's connection is already masqueraded, if any.
/// `endpoint_tag` identifies the pod, and `node` is the node IP.
#[inline(always)]
pub fn existing_mapping<T: MasqueradeMappings>(
    tables: &T,
    flow: &Flow,
    endpoint_tag: u16,
    node: &Address,
) -> Option<MasqueradeEntry> {
    // Reuse one key variable to look up both directions of the connection in the masquerade map,
    // because the BPF stack is small.
    let mut key = key_of(flow);
    let entry = tables.mapping(&key)?;
    key.local = entry.address;
    key.local_port = entry.port;
    let is_ours =
        entry.address == *node && tables.mapping(&key)? == port_holder(flow, endpoint_tag);
    is_ours.then_some(entry)
}

/// Whether the connection of a pod's packet was masqueraded.
#[inline(always)]
pub fn has_mapping<T: MasqueradeMappings>(tables: &T, flow: &Flow) -> bool {
    tables.mapping(&key_of(flow)).is_some()
}

/// Whether a packet without an [existing mapping](existing_mapping) is exempt from masquerading.
/// ICMP errors are exempt, and so are replies to a client that connected directly to the pod IP.
/// `now` is the monotonic clock in nanoseconds.
#[inline(always)]
pub fn keeps_source<T: Connections>(tables: &T, flow: &Flow, endpoint_tag: u16, now: u64) -> bool {
    flow.is_error()
        || tables.has_connection(
            &flow.replied_connection(Direction::Egress, endpoint_tag),
            now,
        )
}

/// Masquerades a new connection: finds a free port, and stores the mappings for both directions.
///
/// The caller fills `source` with the node IP and the tag that identifies the pod. This function
/// fills in the selected port.
///
/// # Errors
/// [`Reason::NO_MASQUERADE_PORT`]; [`Reason::CONNECTION_NOT_TRACKED`] if the map is full; or
/// [`Reason::MASQUERADE_UNSUPPORTED`] for SCTP, and for an ICMP message that is no request.
#[inline(always)]
pub fn create_mapping<T: MasqueradeMappings + Connections>(
    tables: &T,
    flow: &Flow,
    source: &mut MasqueradeEntry,
    search: PortSearch,
    now: u64,
) -> Result<(), Reason> {
    if !matches!(flow.protocol, protocol::TCP | protocol::UDP) && !flow.is_request() {
        // Reject the packet, because mapping replies back needs a rewritable port or ICMP identifier.
        return Err(Reason::MASQUERADE_UNSUPPORTED);
    }

    let [first_port, last_port] = search.ports.map(u64::from);
    let mut number = search.choice;
    let mut attempt = 0;
    while attempt < TRIES {
        // Scale the random 32-bit number to the port range. Multiplying and shifting avoids a
        // division.
        let port_offset = (u64::from(number) * (last_port + 1 - first_port)) >> 32;
        let [.., a, b] = (first_port + port_offset).to_be_bytes();
        source.port = [a, b];

        // The second half of the attempts may also take a port from a half-open or closed connection.
        if tables.take_port(flow, source, now, attempt >= TRIES / 2) {
            return tables
                .store_mapping(flow, source)
                .then_some(())
                .ok_or(Reason::CONNECTION_NOT_TRACKED);
        }

        number = number.wrapping_add(STRIDE);
        attempt += 1;
    }
    Err(Reason::NO_MASQUERADE_PORT)
}

/// Tries to reserve the masquerade port in `source` for a packet's connection. Returns false if a
/// live connection owns the port, or if the map is full.
///
/// If `replaces` is true, a new connection may take the port of a [half-open or
/// closed](REPLACEABLE) connection. An existing TCP connection that has lost its own port is not
/// allowed to do so.
#[inline(always)]
pub fn take_port<T: MasqueradeMappings + Connections + ?Sized>(
    tables: &T,
    flow: &Flow,
    source: &MasqueradeEntry,
    now: u64,
    replaces: bool,
) -> bool {
    let reply_key = MasqueradeKey {
        local: source.address,
        local_port: source.port,
        ..key_of(flow)
    };
    let reply_key = reloaded(&reply_key);
    let Some(holder) = tables.mapping(reply_key) else {
        return tables.claim_mapping(reply_key, &port_holder(flow, source.endpoint_tag));
    };

    if holder != port_holder(flow, source.endpoint_tag)
        && let Some(flags) = tables.connection_flags(&connection_of(&holder, reply_key), now)
    {
        let is_new = is_syn(flow) || flow.policy_protocol != protocol::TCP;
        if !(replaces && is_new && flags & REPLACEABLE != 0) {
            return false;
        }
    }
    tables.replace_mapping(reply_key, &port_holder(reloaded(flow), source.endpoint_tag))
}

/// Returns the connection tracking key of the connection that owns a masquerade port. `reply_key`
/// and `holder` are the key and the value of the map entry that translates replies to that port.
#[inline(always)]
const fn connection_of(holder: &MasqueradeEntry, reply_key: &MasqueradeKey) -> ConnectionKey {
    ConnectionKey {
        source: holder.address,
        destination: reply_key.remote,
        source_port: holder.port,
        destination_port: if has_ports(reply_key.protocol) {
            reply_key.remote_port
        } else {
            holder.port
        },
        protocol: reply_key.protocol,
        direction: Direction::Egress as u8,
        endpoint_tag: holder.endpoint_tag,
    }
}

/// Stores the masquerade mapping for a pod's outgoing packets. Returns false if the map is full.
#[inline(always)]
pub fn store_mapping<T: MasqueradeMappings + ?Sized>(
    tables: &T,
    flow: &Flow,
    source: &MasqueradeEntry,
) -> bool {
    tables.replace_mapping(&key_of(flow), source)
}

/// Deletes the masquerade mappings for both directions of a connection. A mapping is kept if it now
/// belongs to another connection.
#[inline(always)]
pub fn forget_mapping<T: MasqueradeMappings>(tables: &T, connection: &ConnectionKey) {
    let mut key = MasqueradeKey {
        local: connection.source,
        remote: connection.destination,
        local_port: connection.source_port,
        remote_port: remote_port(connection.protocol, connection.destination_port),
        protocol: connection.protocol,
        reserved: [0; 3],
    };

    // Delete the masquerade mapping for outgoing packets, unless it belongs to another pod that has
    // reused this pod's IP.
    let Some(entry) = tables
        .mapping(&key)
        .filter(|entry| entry.endpoint_tag == connection.endpoint_tag)
    else {
        return;
    };
    tables.remove_mapping(&key);

    // Delete the mapping that translates replies back to the pod, unless another connection now
    // owns the masquerade port.
    key.local = entry.address;
    key.local_port = entry.port;
    let ConnectionKey {
        source: address,
        source_port: port,
        endpoint_tag,
        ..
    } = *reloaded(connection);
    if tables.mapping(&key)
        == Some(MasqueradeEntry {
            address,
            port,
            endpoint_tag,
        })
    {
        tables.remove_mapping(&key);
    }
}

/// Returns the pod's original address and port for a reply on a masqueraded connection, or `None`
/// if the packet is for the node itself. `now` is the monotonic clock in nanoseconds.
#[inline(always)]
pub fn reverse_mapping<T: MasqueradeMappings + Connections>(
    tables: &T,
    flow: &Flow,
    now: u64,
) -> Option<MasqueradeEntry> {
    if flow.is_request() {
        return None;
    }

    let reply_key = MasqueradeKey {
        local: flow.destination,
        remote: flow.origin,
        local_port: flow.destination_port,
        remote_port: remote_port(flow.protocol, flow.source_port),
        protocol: flow.protocol,
        reserved: [0; 3],
    };
    let reply_key = reloaded(&reply_key);
    let holder = tables.mapping(reply_key)?;
    if is_syn_ack(flow) && !tables.has_connection(&connection_of(&holder, reply_key), now) {
        // The pod's connection on this masquerade port has ended, so delete its stale mapping. The
        // SYN-ACK is for the node's network stack, where kube-proxy may have masqueraded another
        // connection to the same port.
        tables.remove_mapping(reply_key);
        return None;
    }
    Some(holder)
}

#[cfg(test)]
mod tests;
