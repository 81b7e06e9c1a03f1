//! Weighted rendezvous hashing, which selects the backend of a connection for [`Algorithm::Maglev`].
//!
//! Each backend gets a score from a hash of the connection and the backend, and the lowest score wins. The score is
//! `-ln(hash) / weight` (Schindelhauer and Schomaker, "Weighted Distributed Hash Tables", SPAA 2005).
//!
//! - A score does not depend on the other backends. So when backends leave or lose weight, no connection of another backend moves.
//!   A [lookup table](crate::maglev) cannot promise that unless it is large, and has the same length for all services.
//! - The result depends only on the current backends, so all nodes agree, whenever they have started.
//! - A new connection costs one hash for each backend. Services with more than [`MAX_BACKENDS`] use the largest lookup table.

use landbridge_bpf_maps::{Algorithm, ServiceEntry};

use crate::hash::Hash;
use crate::selection::Services;
use crate::stack::reloaded;

/// The number of iterations in each of the two nested loops that score a service's backends. A
/// single long loop would be too costly for the BPF verifier, which follows every iteration.
const ROW_LEN: u32 = 64;
/// The largest number of backends for which a service uses rendezvous hashing.
pub const MAX_BACKENDS: u32 = ROW_LEN * ROW_LEN;

/// The number of low bits in a backend's rank that hold its index within the service. The higher
/// bits hold its rendezvous hashing score.
const POSITION_BITS: u32 = MAX_BACKENDS.ilog2();
/// The initial value in the search for the backend with the lowest rank. It means that no eligible
/// backend has been found.
const UNRANKED: u64 = u64::MAX;

/// The number 1 in fixed-point format with 32 fractional bits.
const ONE: u64 = 1 << 32;
/// The natural logarithm of 2 with 32 fractional bits.
const LN_2: u64 = 0xb172_17f8;

/// Whether a service needs a Maglev table, because it has too many backends for rendezvous hashing.
#[must_use]
pub const fn needs_table(algorithm: Algorithm, backends: usize) -> bool {
    matches!(algorithm, Algorithm::Maglev) && backends > MAX_BACKENDS as usize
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

    let mut best = UNRANKED;
    for row in 0..ROW_LEN {
        // Reload the backend count in each iteration. Otherwise the compiler makes that count the
        // loop's only bound, but the BPF verifier needs a constant bound.
        let first = row * ROW_LEN;
        if first >= reloaded(service).backend_count {
            break;
        }
        best = maps.rank_row(service, connection, first, best);
    }

    if best == UNRANKED {
        return None;
    }
    u32::try_from(best % u64::from(MAX_BACKENDS)).ok()
}

/// Scores up to 64 backends of a service, starting at index `first`, and returns the lowest rank
/// found so far. A rank packs a backend's score and index into one number. `best` is the lowest
/// rank from earlier calls.
#[inline(always)]
pub fn rank_row<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    connection: u32,
    first: u32,
    mut best: u64,
) -> u64 {
    for offset in 0..ROW_LEN {
        let position = first.wrapping_add(offset);
        if position >= reloaded(service).backend_count {
            break;
        }
        best = maps.rank_backend(service, connection, position, best);
    }
    best
}

/// Scores the backend at index `position` of a service for a connection. Returns its rank (score and
/// index) if that is lower than `best`, and `best` otherwise.
#[inline(always)]
pub fn rank_backend<S: Services + ?Sized>(
    maps: &S,
    service: &ServiceEntry,
    connection: u32,
    position: u32,
    best: u64,
) -> u64 {
    let Some(backend) = maps.backend(service.first_backend.wrapping_add(position)) else {
        return best;
    };
    let hash = Hash::new()
        .word(connection.into())
        .address(&backend.address)
        .ports(backend.port, [0; 2])
        .end();
    let fraction = (hash >> 32) | 1;

    // If the service has no Maglev table, all its backends have the same weight. The hash alone
    // then ranks them in the same order as `-ln(hash) / weight`, so skip the logarithm.
    let score = if service.maglev_len == 0 {
        Some(ONE - fraction)
    } else {
        (negative_logarithm(fraction) << 14).checked_div(backend.weight.into())
    };
    score.map_or(best, |score| {
        best.min(score << POSITION_BITS | u64::from(position))
    })
}

/// Returns `-ln(fraction)` within 0.3 %. Both numbers have 32 fractional bits, and `fraction` is between 0 and 1.
#[inline(always)]
fn negative_logarithm(fraction: u64) -> u64 {
    // Scale the input by powers of two into the range from 0.5 to 1, where the series for the
    // logarithm converges quickly. Avoid branches, because the verifier would explore both paths of
    // each.
    let mut mantissa = fraction;
    let mut doublings = 0;
    for bits in [16, 8, 4, 2, 1] {
        let is_small = core::hint::black_box(mantissa.wrapping_sub(ONE >> bits)) >> 63;
        mantissa <<= is_small * bits;
        doublings += is_small * bits;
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
