//! Makes room for new NAT entries, so that `MASQUERADE` and `SERVICE_FLOWS` never evict an entry that
//! is in use.
//!
//! These maps evict the least recently used entry, which belongs to an idle connection rather than
//! a closed connection. The maps must therefore never fill up. Each translation takes a slot in an
//! array of owners, which is smaller than the map, and deletes the translation that previously had
//! the slot.
//!
//! ```text
//!  new translation ─► the oldest slot ─ has its connection ended? ─ yes ─► delete its entries, take the slot
//!                                          │ no
//!                     random slots ────────┴─► the one whose connection expires first, or none
//! ```
//!
//! Invariants:
//! - An established TCP or SCTP connection keeps its translation. If all probed slots have one, the new connection is
//!   refused, as Linux does with a full `nf_conntrack`.
//! - An established UDP flow always keeps its translation for 30 s after its last packet, and for
//!   60 s unless slots are scarce.
//! - A translation whose connection was never created, because a policy denied it, is treated as
//!   expired.

use landbridge_bpf_maps::Owner;

use crate::conntrack::{LIFETIME_OPENING, LIFETIME_TCP_CLOSED, coarse_seconds, coarse_time};
use crate::hash::MULTIPLIERS;

/// After this many NAT entries have been examined for eviction, the entry of a connection that is
/// not established may also be evicted.
const PROBES_FOR_ENDED: u32 = 8;
/// The maximum number of NAT entries to examine for eviction before a new connection is refused.
/// About 1 % of new connections are refused if 87 % of the entries belong to established
/// connections.
const PROBES: u32 = 32;
/// A NAT entry with at most this much lifetime left counts as unused and may be evicted right away.
/// For TCP, this is the case one second after the connection closes, which leaves time for its last
/// packets.
const ENDED: u32 = LIFETIME_TCP_CLOSED - coarse_seconds(1);
/// The grace period of a new NAT entry. The entry is created just before its tracked connection, so
/// the connection may briefly be missing.
const GRACE: u32 = 2;

/// Selects the NAT entry to evict for a new connection, and returns its slot in the array that
/// tracks the entries. `slots` is the array length. Returns `None` if all examined slots are still
/// in use.
///
/// `turn` counts the earlier translations, and so points to the oldest slot, which is examined
/// first. `random` selects the other slots. `remaining` returns a slot's [`remaining_lifetime`].
#[inline(always)]
pub fn slot_to_reuse(
    slots: u32,
    turn: u32,
    random: u32,
    remaining: impl Fn(u32) -> u32,
) -> Option<u32> {
    let mut slot = turn.checked_rem(slots)?;
    let mut number = u64::from(random);
    let mut probes = 0;
    // Each eviction candidate is encoded as `remaining lifetime << 31 | slot`, so that the smallest
    // value identifies the NAT entry that expires first.
    let mut earliest = u64::MAX;
    while probes < PROBES {
        earliest = smaller(earliest, u64::from(remaining(slot)) << 31 | u64::from(slot));
        probes += 1;

        let max_evictable_lifetime = if probes < PROBES_FOR_ENDED {
            ENDED
        } else {
            LIFETIME_OPENING
        };
        if earliest >> 31 <= u64::from(max_evictable_lifetime) {
            return u32::try_from(earliest & ((1 << 31) - 1)).ok();
        }

        number = number.wrapping_mul(MULTIPLIERS[0]).wrapping_add(1);
        slot = (((number >> 32) * u64::from(slots)) >> 32) as u32;
    }
    None
}

/// Returns the smaller of two numbers. `other` must be below 2^63. The code avoids a branch, because
/// the verifier would explore both paths in each iteration of the caller's loop.
#[inline(always)]
const fn smaller(one: u64, other: u64) -> u64 {
    let one = one & (u64::MAX >> 1);
    let mask = core::hint::black_box((one.wrapping_sub(other).cast_signed() >> 63).cast_unsigned());
    other ^ (one ^ other) & mask
}

/// Returns how long a NAT entry stays in use without further packets, in [`coarse_time`] ticks.
///
/// `connection_lifetime` returns the remaining lifetime of the entry's tracked connection, or 0 if
/// there is no such connection.
#[inline(always)]
pub fn remaining_lifetime(
    owner: &Owner,
    now: u64,
    connection_lifetime: impl FnOnce() -> u32,
) -> u32 {
    if owner.created_at == 0 {
        return 0;
    }
    match connection_lifetime() {
        0 if coarse_time(now) < owner.created_at.wrapping_add(GRACE) => LIFETIME_OPENING,
        remaining => remaining,
    }
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;
    use crate::conntrack::to_nanoseconds;

    const ESTABLISHED: u32 = coarse_seconds(7_000);

    fn chosen(lifetimes: &[u32], turn: u32, random: u32) -> Option<u32> {
        let slots = u32::try_from(lifetimes.len()).unwrap();
        slot_to_reuse(slots, turn, random, |slot| lifetimes[slot as usize])
    }

    #[test]
    fn the_oldest_slot_costs_one_probe_if_its_connection_has_ended() {
        for lifetime in [0, ENDED] {
            let probes = Cell::new(0);
            let remaining = |_| {
                probes.set(probes.get() + 1);
                lifetime
            };
            assert_eq!(
                (slot_to_reuse(100, 207, 5, remaining), probes.get()),
                (Some(7), 1)
            );
        }
    }

    #[test]
    fn ended_connections_go_before_opening_ones_and_established_ones_never() {
        assert_eq!(chosen(&[LIFETIME_OPENING, 0], 0, 1), Some(1));
        assert_eq!(
            chosen(&[LIFETIME_OPENING, LIFETIME_TCP_CLOSED], 0, 1),
            Some(1)
        );
        assert_eq!(chosen(&[ESTABLISHED, LIFETIME_OPENING], 0, 1), Some(1));
        assert_eq!(chosen(&[ESTABLISHED, LIFETIME_OPENING + 1], 0, 1), None);
        assert_eq!(chosen(&[], 0, 1), None);
    }

    #[test]
    fn a_long_row_of_established_connections_refuses_nobody() {
        let lifetimes: Vec<_> = (0..4_000)
            .map(|slot| if slot < 2_000 { ESTABLISHED } else { 0 })
            .collect();
        for turn in 0..2_000 {
            assert!(
                chosen(&lifetimes, turn, turn).is_some_and(|slot| slot >= 2_000),
                "{turn}"
            );
        }
    }

    #[test]
    fn a_new_owner_counts_as_opening_before_it_has_a_connection() {
        let owner = Owner {
            created_at: 100,
            ..Owner::default()
        };
        let at = |owner, time| remaining_lifetime(owner, to_nanoseconds(time), || 0);
        assert_eq!(
            [99, 100, 101, 102].map(|time| at(&owner, time) > ENDED),
            [true, true, true, false]
        );
        assert_eq!(at(&Owner::default(), 1), 0);
    }

    proptest! {
        #[test]
        fn no_established_connection_is_chosen(
            lifetimes in proptest::collection::vec(0..2 * LIFETIME_OPENING, 1..50),
            turn: u32,
            random: u32,
        ) {
            if let Some(slot) = chosen(&lifetimes, turn, random) {
                prop_assert!(lifetimes[slot as usize] <= LIFETIME_OPENING);
            }
        }
    }
}
