//! Selects the backend for a new connection to a service.
//!
//! ```text
//!  client ─► session affinity with a backend that still exists? ─ yes ─► that backend
//!              │ no
//!  number ─► slot of the table, if there is one ─► index within the service ─► backend
//! ```

use landbridge_bpf_maps::{
    Address, AffinityEntry, AffinityKey, Algorithm, Backend, SLOTS_PER_GROUP, ServiceEntry,
    ServiceFlow, ServiceFlowKey, ServiceKey, SlotGroup,
};

use crate::hash::Hash;
use crate::rendezvous::{Query, rank_block, rank_one, rank_row};
use crate::service_nat::{is_in_row, search_step};

/// Access to the maps for backend selection. Lookups return references, because the BPF stack is too
/// small for copies.
pub trait Services {
    /// Returns the backend at `index` in the `BACKENDS` array.
    fn backend(&self, index: u32) -> Option<&Backend>;
    /// Reads one Maglev table slot. `group` is the index of a block of slots in the `MAGLEV` array.
    fn slot(&self, group: u32, slot: u32) -> Option<u16>;
    /// Returns a client's session affinity entry, which names the backend of its last connection.
    fn affinity(&self, key: &AffinityKey) -> Option<&AffinityEntry>;
    /// Stores a client's backend for session affinity. If that fails, the client's next connection may
    /// go to a different backend.
    fn store_affinity(&self, key: &AffinityKey, entry: &AffinityEntry);

    /// If the client is a local pod, replaces its IP in the session affinity key with its network
    /// namespace. Packet programs then use the same key as socket programs, which know only the
    /// namespace.
    #[inline(always)]
    fn identify_pod(&self, _service: &ServiceEntry, _client: &mut AffinityKey) {}

    /// Runs one step of a binary search for the backend of the connection `target` in a service's
    /// backend list. See [`search_step`].
    #[inline(always)]
    fn search_step(
        &self,
        service: &ServiceEntry,
        target: &ServiceFlow,
        index: u32,
        step: u32,
    ) -> u32 {
        search_step(self, service, target, index, step)
    }

    /// Hashes a connection for rendezvous hashing. See [`tuple_hash`].
    #[inline(always)]
    fn connection_hash(
        &self,
        service: &ServiceEntry,
        key: &ServiceKey,
        flow_key: &ServiceFlowKey,
    ) -> u32 {
        tuple_hash(key, service, &flow_key.client, flow_key.client_port)
    }

    /// Scores up to 2,048 backends or groups for rendezvous hashing. See [`rank_block`].
    #[inline(always)]
    fn rank_block(&self, service: &ServiceEntry, query: Query, first: u64, best: u64) -> u64 {
        rank_block(self, service, query, first, best)
    }

    /// Scores up to 64 backends or groups for rendezvous hashing. See [`rank_row`].
    #[inline(always)]
    fn rank_row(&self, service: &ServiceEntry, query: Query, first: u64, best: u64) -> u64 {
        rank_row(self, service, query, first, best)
    }

    /// Scores one backend or group for rendezvous hashing. See [`rank_one`].
    #[inline(always)]
    fn rank_one(&self, service: &ServiceEntry, query: Query, position: u64, best: u64) -> u64 {
        rank_one(self, service, query, position, best)
    }

    /// Whether the backend of the connection `target` is among the 32 backends of a service that
    /// start at index `first`.
    #[inline(always)]
    fn is_in_row(&self, service: &ServiceEntry, target: &ServiceFlow, first: u32) -> bool {
        is_in_row(self, service, target, first)
    }
}

/// The inputs for the choice of a backend.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The random number or [`tuple_hash`] from which the backend's index is derived.
    pub number: u32,
    /// The service's round-robin counter, which is the number of connections assigned so far.
    pub turn: u32,
    /// The index in the service's backend list that [consistent hashing](crate::rendezvous) has
    /// already selected, if any. If set, it is used instead of deriving an index from `number`.
    pub position: Option<u32>,
    /// The monotonic clock in nanoseconds.
    pub now: u64,
}

/// The backend of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selected {
    /// The index of the selected backend in the `BACKENDS` array.
    pub index: u32,
    /// Whether the backend was newly selected, rather than taken from session affinity. Only new
    /// selections advance the round robin counter.
    pub is_new: bool,
}

const SECOND: u64 = 1_000_000_000;

/// Selects the backend for a new connection to `service`; `None` if there is none. `client` is used only with
/// session affinity.
#[inline(always)]
pub fn select<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    client: &AffinityKey,
    request: &Request,
) -> Option<Selected> {
    if service.affinity_seconds == 0 {
        let index = choose_for(maps, service, request)?;
        return Some(Selected {
            index,
            is_new: true,
        });
    }

    // Reuse the client's previous backend if the affinity has not expired and the backend is still at
    // the same index.
    if let Some(affinity) = maps.affinity(client)
        && request.now.saturating_sub(affinity.last_used) < nanoseconds(service.affinity_seconds)
        && affinity.position < service.backend_count
    {
        let index = service.first_backend.wrapping_add(affinity.position);
        let backend = maps.backend(index)?;
        if backend.address == affinity.address && backend.port == affinity.port {
            let entry = AffinityEntry {
                last_used: request.now,
                ..*affinity
            };
            maps.store_affinity(client, &entry);
            return Some(Selected {
                index,
                is_new: false,
            });
        }
    }

    // Select a new backend, and remember it for the client's next connection.
    let index = choose_for(maps, service, request)?;
    let backend = maps.backend(index)?;
    let entry = AffinityEntry {
        last_used: request.now,
        address: backend.address,
        position: index.wrapping_sub(service.first_backend),
        port: backend.port,
        reserved: [0; 2],
    };
    maps.store_affinity(client, &entry);
    Some(Selected {
        index,
        is_new: true,
    })
}

#[inline(always)]
fn choose_for<S: Services>(maps: &S, service: &ServiceEntry, request: &Request) -> Option<u32> {
    match request.position {
        Some(position) => Some(service.first_backend.wrapping_add(position)),
        None => choose(maps, service, request.number, request.turn),
    }
}

#[inline(always)]
fn nanoseconds(seconds: u32) -> u64 {
    u64::from(seconds).wrapping_mul(SECOND)
}

/// Selects a backend, and returns its index in the `BACKENDS` array. Round robin uses the counter
/// `turn`. The other algorithms use `number`, which is a hash or a random number.
#[inline(always)]
pub fn choose<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    number: u32,
    turn: u32,
) -> Option<u32> {
    let choice_count = if service.maglev_len > 0 {
        service.maglev_len
    } else {
        service.backend_count
    };
    let takes_turns = service.algorithm == Algorithm::RoundRobin as u8;
    let choice = if takes_turns {
        turn.checked_rem(choice_count)?
    } else {
        scaled(number, choice_count)
    };

    let position = if service.maglev_len > 0 {
        let group = service.maglev_group.wrapping_add(choice / SLOTS_PER_GROUP);
        u32::from(maps.slot(group, choice % SLOTS_PER_GROUP)?)
    } else {
        choice
    };
    (position < service.backend_count).then_some(service.first_backend.wrapping_add(position))
}

/// How many candidate backends are sampled by weight when a TCP handshake has to be retried with
/// another backend. The search then examines `IN_A_ROW` consecutive backends, and finally the
/// standby backends.
const DRAWN: u32 = 8;
const IN_A_ROW: u32 = 16;
/// The total number of candidates that are examined to find another backend for a failed TCP
/// handshake.
#[expect(clippy::cast_possible_truncation, reason = "there are a few")]
pub const SUBSTITUTE_STEPS: u32 = DRAWN + IN_A_ROW + Backend::MAX_STANDBY as u32;

/// Returns the `BACKENDS` index of candidate number `step` in the search for a replacement backend.
/// `seed` must be the same for all steps of a search.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "any bits of a hash will do"
)]
pub fn substitute<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    seed: u32,
    step: u32,
) -> Option<u32> {
    if step < DRAWN {
        let number = Hash::new()
            .word(u64::from(seed) << 32 | u64::from(step))
            .end() as u32;
        return choose(maps, service, number, number);
    }

    let (first, count) = if step < DRAWN + IN_A_ROW {
        (0, service.backend_count)
    } else {
        (service.backend_count, service.standby_count.into())
    };
    let position = ((seed >> 8) + step).checked_rem(count)?;
    Some(
        service
            .first_backend
            .wrapping_add(first)
            .wrapping_add(position),
    )
}

/// Scales a 32-bit number to the range `0..bound`, without a division.
#[inline(always)]
fn scaled(number: u32, bound: u32) -> u32 {
    ((u64::from(number) * u64::from(bound)) >> 32) as u32
}

/// The key for the session affinity of a client.
#[inline(always)]
pub const fn client_key(client: Address, key: &ServiceKey, service: &ServiceEntry) -> AffinityKey {
    AffinityKey {
        client,
        service: service.service,
        port: key.port,
        protocol: key.protocol,
        is_ipv6: !key.address.is_ipv4() as u8,
    }
}

/// Hashes a connection, with the same result on every node. With session affinity, the client's port is not
/// part of it.
#[inline(always)]
pub fn tuple_hash(
    key: &ServiceKey,
    service: &ServiceEntry,
    client: &Address,
    port: [u8; 2],
) -> u32 {
    let port = if service.affinity_seconds == 0 {
        port
    } else {
        [0; 2]
    };
    let hash = Hash::new()
        .address(client)
        .address(&key.address)
        .ports(port, key.port);
    (hash.word(key.protocol as u64).end() >> 32) as u32
}

/// The maximum ratio of `BACKENDS` entries to actual backends for a service with session affinity.
/// Affinity refers to backends by index, so the entries are not compacted when backends are
/// removed, until this ratio is exceeded.
pub const MAX_POSITIONS_PER_BACKEND: usize = 4;

/// Returns how many BPF array entries a Maglev lookup table with `table_len` slots needs. Each
/// entry is a [`SlotGroup`] that holds several slots.
#[must_use]
pub const fn groups_of(table_len: u32) -> u32 {
    table_len.div_ceil(SLOTS_PER_GROUP)
}

#[inline(always)]
pub fn slot_of(group: &SlotGroup, slot: u32) -> Option<u16> {
    group.0.get(slot as usize).copied()
}

#[cfg(test)]
mod tests;
