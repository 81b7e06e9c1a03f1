//! Weighted rendezvous hashing, which selects the backend of a connection for [`Algorithm::Maglev`].
//!
//! Each backend gets a score from a hash of the connection and the backend, and the lowest score wins. The score is
//! `-ln(hash) / weight` (Schindelhauer and Schomaker, "Weighted Distributed Hash Tables", SPAA 2005).
//!
//! - A score does not depend on the other backends. So when backends leave or lose weight, no connection of another backend moves.
//!   A [lookup table](crate::maglev) cannot promise that unless it is large, and has the same length for all services.
//! - The result depends only on the current backends, so all nodes agree, whenever they have started.
//! - A new connection costs one hash for each backend.
//!
//! If a group of backends has a fixed share of the connections, a backend gains weight when another backend of its group
//! leaves, and would take connections from other groups. That happens with cluster weights, and while preferred backends spill
//! over to fallback backends. [`Algorithm::MaglevByGroup`] therefore selects a [group](Backend::group) first. Both algorithms
//! rank the backends of one group in the same order, so a service can switch between them when a single group remains.
//!
//! The share of a [tier](landbridge_bpf_maps::BackendRole::in_tier) must not depend on the tiers after it, so tiers do not compete
//! by score. They divide the range of connection hashes in their order of preference:
//!
//! ```text
//! 65,534                                                                        0
//! │ clusters with weights, by score │ first tier │ second tier │ …              │
//! ```

use core::hint::black_box;

use landbridge_bpf_maps::{Algorithm, Backend, SLOTS_PER_GROUP, ServiceEntry};

use crate::hash::Hash;
use crate::selection::Services;
use crate::stack::reloaded;

/// Three nested loops score the backends of a service, which are divided into blocks and rows. A
/// single long loop would be too costly for the BPF verifier, which follows every iteration.
const BLOCKS: u64 = MAX_BACKENDS as u64 / BLOCK_LEN;
const BLOCK_LEN: u64 = ROWS_PER_BLOCK * ROW_LEN;
const ROWS_PER_BLOCK: u64 = 32;
const ROW_LEN: u64 = 64;
/// The largest number of backends for which a service uses rendezvous hashing.
pub const MAX_BACKENDS: u32 = 1 << 16;

/// The number of low bits in a backend's rank that hold its index within the service. The higher
/// bits hold its rendezvous hashing score.
const POSITION_BITS: u32 = MAX_BACKENDS.ilog2();
/// The initial value in the search for the backend with the lowest rank. It means that no eligible
/// backend has been found.
const UNRANKED: u64 = u64::MAX;

/// The number of [`weight_slots`] for each group.
const SLOTS_PER_WEIGHT: u32 = 2;
/// The largest number of groups of a service. It is enough for each cluster of the largest mesh,
/// and for a second tier in the local cluster.
const MAX_GROUPS: u32 = 512;

/// The lowest score of a cluster. Lower scores belong to tiers.
const MIN_CLUSTER_SCORE: u64 = Backend::GROUP_IDS as u64;

/// The number 1 in fixed-point format with 32 fractional bits.
const ONE: u64 = 1 << 32;
/// The natural logarithm of 2 with 32 fractional bits.
const LN_2: u64 = 0xb172_17f8;

/// Returns the number of [`weight_slots`] that follow the lookup table of a service.
///
/// A service entry does not record its number of groups, so there is room for one group per
/// backend.
#[must_use]
pub fn weight_slot_count(algorithm: Algorithm, backends: u32) -> u32 {
    if algorithm == Algorithm::MaglevByGroup {
        backends.min(MAX_GROUPS) * SLOTS_PER_WEIGHT
    } else {
        0
    }
}

/// Returns the slots that follow the lookup table for [`Algorithm::MaglevByGroup`]. This function
/// runs in user space.
///
/// Each group has two slots: a value from 1 to 65,535, and its ID. The value of a cluster is its
/// relative weight. The value of a tier is the end of its range of hashes, which is the share of
/// this tier and all later tiers together. Unused slots are 0.
pub fn weight_slots(backends: &[Backend]) -> impl Iterator<Item = u16> {
    let mut totals = [0_u64; Backend::GROUP_IDS];
    for backend in backends {
        if let Some(total) = totals.get_mut(usize::from(backend.group())) {
            *total += u64::from(backend.weight);
        }
    }
    let largest_total = totals.iter().copied().max().unwrap_or_default();
    let service_total: u64 = totals.iter().sum();

    // Groups are numbered in their order of preference, with all clusters before the tiers.
    let mut remaining_total = service_total;
    let slots_of = move |(total, group): (u64, u16)| {
        let value = if group < Backend::CLUSTER_IDS {
            normalized(total, largest_total)
        } else {
            normalized(remaining_total, service_total)
        };
        remaining_total -= total;
        [value, group]
    };

    let backend_count = u32::try_from(backends.len()).unwrap_or(u32::MAX);
    let slot_count = weight_slot_count(Algorithm::MaglevByGroup, backend_count);
    totals
        .into_iter()
        .zip(0_u16..)
        .filter(|(total, _)| *total > 0)
        .flat_map(slots_of)
        .chain(core::iter::repeat(0))
        .take(slot_count as usize)
}

/// Scales a weight so that `largest` becomes [`u16::MAX`]. Only the weight 0 becomes 0.
fn normalized(weight: u64, largest: u64) -> u16 {
    let scaled = (weight * u64::from(u16::MAX)).div_ceil(largest.max(1));
    u16::try_from(scaled).unwrap_or(u16::MAX)
}

/// The hash of a connection, and the scope that says what to rank for it: the groups, all
/// backends, or the backends with one group ID.
///
/// Both values share one number, because only four BPF registers survive a call.
#[derive(Clone, Copy, Debug)]
pub struct Query(pub u64);

impl Query {
    const GROUPS: u64 = 1 << 16;
    const ALL_BACKENDS: u64 = 1 << 17;

    #[inline(always)]
    const fn new(connection: u32, scope: u64) -> Self {
        Self((scope << 32) | connection as u64)
    }

    #[inline(always)]
    const fn connection(self) -> u64 {
        self.0 & 0xffff_ffff
    }

    #[inline(always)]
    const fn scope(self) -> u64 {
        self.0 >> 32
    }
}

/// Selects a backend by rendezvous hashing, and returns its index within the service. `connection`
/// is the hash of the connection.
///
/// Returns `None` if no backend has a weight, or if there are more than [`MAX_BACKENDS`].
#[inline(always)]
pub fn best_position<S: Services>(
    maps: &S,
    service: &ServiceEntry,
    connection: u32,
) -> Option<u32> {
    if service.backend_count > MAX_BACKENDS {
        return None;
    }

    let scope = if service.algorithm == Algorithm::MaglevByGroup as u8 {
        // All groups fit into the first block.
        let query = Query::new(connection, Query::GROUPS);
        maps.rank_block(service, query, 0, UNRANKED) % u64::from(MAX_BACKENDS)
    } else {
        Query::ALL_BACKENDS
    };
    let query = Query::new(connection, scope);

    let mut best = UNRANKED;
    for block in 0..BLOCKS {
        let first = block * BLOCK_LEN;
        if is_past_end(service, first) {
            break;
        }
        best = maps.rank_block(service, query, first, best);
    }

    if best == UNRANKED {
        return None;
    }
    u32::try_from(best % u64::from(MAX_BACKENDS)).ok()
}

/// Calls [`rank_row`] for up to 32 rows, starting at position `first`, and returns the lowest rank.
#[inline(always)]
pub fn rank_block<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    query: Query,
    first: u64,
    mut best: u64,
) -> u64 {
    for row in 0..ROWS_PER_BLOCK {
        let position = first.wrapping_add(row * ROW_LEN);
        if is_past_end(service, position) {
            break;
        }
        best = maps.rank_row(service, query, position, best);
    }
    best
}

/// Calls [`rank_one`] for up to 64 positions, starting at `first`, and returns the lowest rank.
#[inline(always)]
pub fn rank_row<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    query: Query,
    first: u64,
    mut best: u64,
) -> u64 {
    for offset in 0..ROW_LEN {
        let position = first.wrapping_add(offset);
        if is_past_end(service, position) {
            break;
        }
        best = maps.rank_one(service, query, position, best);
    }
    best
}

/// Whether a loop has passed the last backend of a service. The loops count in 64 bits, because
/// each comparison of a 32-bit counter takes three more BPF instructions.
#[inline(always)]
fn is_past_end(service: &ServiceEntry, position: u64) -> bool {
    // Reload the backend count in each iteration. Otherwise the compiler makes that count the
    // loop's only bound, but the BPF verifier needs a constant bound.
    position >= u64::from(reloaded(service).backend_count)
}

/// Scores the backend or group at index `position` of a service. Returns its rank if that is
/// lower than `best`, and `best` otherwise.
///
/// A rank packs the score and the backend's index, or the group's ID, into one number.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "a position is below `MAX_BACKENDS`"
)]
pub fn rank_one<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    query: Query,
    position: u64,
    best: u64,
) -> u64 {
    let rank = if query.scope() == Query::GROUPS {
        group_rank(maps, service, query, position as u32)
    } else {
        backend_rank(maps, service, query, position as u32)
    };
    best.min(rank.unwrap_or(UNRANKED))
}

/// Returns a backend's rank, or `None` if the backend has no weight or is outside the query's scope.
#[inline(always)]
fn backend_rank<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    query: Query,
    position: u32,
) -> Option<u64> {
    let backend = maps.backend(service.first_backend.wrapping_add(position))?;

    // `black_box` makes the compiler extract the scope again. Keeping the scope during the map
    // lookup would take stack space.
    let scope = black_box(query).scope();
    if scope != Query::ALL_BACKENDS && scope != u64::from(backend.group()) {
        return None;
    }

    let hash = Hash::new()
        .word(query.connection())
        .address(&backend.address)
        .ports(backend.port, [0; 2]);
    let fraction = fraction_of(hash);

    // If the service has no Maglev table, all its backends have the same weight. The hash alone
    // then ranks them in the same order as `-ln(hash) / weight`, so skip the logarithm.
    let score = if service.maglev_len == 0 {
        ONE - fraction
    } else {
        weighted_score(fraction, backend.weight)?
    };
    Some((score << POSITION_BITS) | u64::from(position))
}

/// Returns the rank of a group in the [`weight_slots`]. Returns `None` if `position` holds no group,
/// or a tier that ends before the hash of the connection.
#[inline(always)]
fn group_rank<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    query: Query,
    position: u32,
) -> Option<u64> {
    if position >= MAX_GROUPS {
        return None;
    }

    let weight_slot = service
        .maglev_group
        .wrapping_mul(SLOTS_PER_GROUP)
        .wrapping_add(service.maglev_len)
        .wrapping_add(position * SLOTS_PER_WEIGHT);
    let weight = maps.slot(weight_slot / SLOTS_PER_GROUP, weight_slot % SLOTS_PER_GROUP)?;
    if weight == 0 {
        return None;
    }

    let id_slot = weight_slot.wrapping_add(1);
    let group = u64::from(maps.slot(id_slot / SLOTS_PER_GROUP, id_slot % SLOTS_PER_GROUP)?);

    let score = if group < u64::from(Backend::CLUSTER_IDS) {
        let hash = Hash::new().word(group).word(query.connection());
        weighted_score(fraction_of(hash), weight)? + MIN_CLUSTER_SCORE
    } else {
        tier_score(query, group, weight)?
    };
    Some((score << POSITION_BITS) | group)
}

/// Returns the score of a tier, or `None` if the hash of the connection is not below `range_end`.
///
/// Later tiers have lower scores, so the last tier that is not excluded gets the connection.
#[inline(always)]
fn tier_score(query: Query, group: u64, range_end: u16) -> Option<u64> {
    let hash = Hash::new().word(Query::GROUPS).word(query.connection());
    let place = (fraction_of(hash) * u64::from(u16::MAX)) >> 32;

    (place < u64::from(range_end)).then(|| (MIN_CLUSTER_SCORE - 1).wrapping_sub(group))
}

/// Returns `-ln(fraction) / weight`, scaled to fill the score bits of a rank. Returns `None` for the
/// weight 0.
#[inline(always)]
fn weighted_score(fraction: u64, weight: u16) -> Option<u64> {
    const LOGARITHM_BITS: u32 = 37;
    const SPARE_BITS: u32 = u64::BITS - POSITION_BITS - LOGARITHM_BITS;

    (negative_logarithm(fraction) << SPARE_BITS).checked_div(weight.into())
}

/// Converts a hash to a number between 0 and 1, exclusive, with 32 fractional bits.
#[inline(always)]
fn fraction_of(hash: Hash) -> u64 {
    (hash.end() >> 32) | 1
}

/// Returns `-ln(fraction)` within 0.3 %. Both numbers have 32 fractional bits, and `fraction` is between 0 and 1.
#[inline(always)]
fn negative_logarithm(fraction: u64) -> u64 {
    // Scale the input by powers of two into the range from 0.5 to 1, where the series for the
    // logarithm converges quickly. Avoid branches, because the verifier would explore both paths of
    // each.
    let mut mantissa = fraction;
    let mut doublings = 0_u64;
    for bits in [16, 8, 4, 2, 1] {
        let is_small = black_box(mantissa.wrapping_sub(ONE >> bits)) >> 63;
        mantissa <<= is_small * bits;
        // Without `black_box`, the compiler keeps all five terms until the end, and runs out of
        // registers.
        doublings = black_box(doublings + is_small * bits);
    }

    // Approximate the logarithm of the mantissa m with the first two terms of the series -ln(m) = 2
    // (z + z³ / 3 + …), where z = (1 - m) / (1 + m).
    let ratio = (ONE.wrapping_sub(mantissa) << 32) / (ONE | mantissa);
    let cube = (((ratio * ratio) >> 32) * ratio) >> 32;
    doublings * LN_2 + 2 * (ratio + cube / 3)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A score must fall with the hash. Otherwise connections would move when the weights of a service stop being equal.
        #[test]
        #[expect(clippy::cast_precision_loss, reason = "the numbers have fewer than 40 bits")]
        fn the_logarithm_is_accurate_and_monotonic(number in 1..ONE - 1, shift in 0_u32..32) {
            let fraction = (number >> shift).max(1);
            let expected = -(fraction as f64 / ONE as f64).ln();
            let found = negative_logarithm(fraction) as f64 / ONE as f64;

            prop_assert!((found - expected).abs() <= expected * 0.003 + 1e-9, "{found} instead of {expected}");
            prop_assert!(negative_logarithm(fraction + 1) <= negative_logarithm(fraction));
        }
    }
}
