//! Maglev hashing with weights (Eisenbud and others, NSDI 2016, section 3.4): tables that assign connections
//! to backends.
//!
//! Each backend has its own permutation of the slots. Backends take turns, and each takes the next free slot
//! of its permutation. A backend with half of the largest weight gets every second turn.
//!
//! - A table depends only on addresses, ports and weights of the backends, so that all nodes of all clusters
//!   compute the same one.
//! - When a backend leaves, its slots are reassigned, and few others change unless the table gets shorter. So tables serve for
//!   weights, and consistent hashing uses [scores](crate::rendezvous).

use landbridge_bpf_maps::Backend;

use crate::hash::Hash;

/// The possible lengths of a Maglev table. They are prime, so that every step size visits the whole
/// table.
const LENGTHS: [u32; 9] = [251, 509, 1021, 2039, 4093, 8191, 16_381, 32_749, 65_521];
/// The minimum average number of Maglev table slots per backend. It keeps each backend's share of
/// traffic accurate to within a percent.
const SLOTS_PER_BACKEND: u64 = 100;
/// A Maglev table is sized so that the backend with the smallest weight gets at least this many
/// slots, if the largest table size allows it.
const SLOTS_OF_SMALLEST: u64 = 10;
/// Marks a Maglev table slot that has not been assigned to a backend yet.
const FREE: u16 = u16::MAX;

/// Returns the Maglev table length for backends with these weights. Returns `None` if there are no
/// backends, or too many for the largest table.
pub fn table_len(weights: impl Iterator<Item = u16> + Clone) -> Option<u32> {
    let weights = weights.map(|weight| u64::from(weight.max(1)));
    let (count, sum) = weights
        .clone()
        .fold((0, 0), |(count, sum), weight| (count + 1, sum + weight));
    let smallest = weights.min()?;
    let [.., largest_table] = LENGTHS;
    if count > u64::from(largest_table) {
        return None;
    }

    let min_len = (SLOTS_PER_BACKEND * count).max(SLOTS_OF_SMALLEST * sum.div_ceil(smallest));
    Some(
        LENGTHS
            .into_iter()
            .find(|len| u64::from(*len) >= min_len)
            .unwrap_or(largest_table),
    )
}

/// The order in which one backend claims the slots of a Maglev table.
#[derive(Clone, Copy, Debug)]
pub struct Permutation {
    /// The backend's address and port. Sorting by them makes the table independent of the input order.
    name: ([u8; 16], [u8; 2]),
    /// Index of the backend within its service.
    place: u16,
    /// The index of the Maglev table slot that the backend tries to claim next.
    next: u32,
    step: u32,
    weight: u32,
    /// An accumulator that gives the backend table slots in proportion to its weight. Each round of
    /// filling the table adds the backend's weight, and taking a slot subtracts the largest weight
    /// of all backends.
    credit: u32,
}

impl Permutation {
    /// Computes the order in which `backend` claims the slots of a Maglev table of length `len`.
    /// `place` is the backend's index within its service.
    pub fn new(backend: &Backend, place: u16, len: u32) -> Self {
        let hash = Hash::new()
            .address(&backend.address)
            .ports(backend.port, [0; 2])
            .end();
        let start = hash >> 32;
        let step = hash & u64::from(u32::MAX);
        Self {
            name: (backend.address.0, backend.port),
            place,
            next: scaled(start, len),
            step: 1 + scaled(step, len.saturating_sub(1)),
            weight: u32::from(backend.weight.max(1)),
            credit: 0,
        }
    }
}

/// Scales a 32-bit number to the range `0..bound`.
fn scaled(number: u64, bound: u32) -> u32 {
    u32::try_from((number * u64::from(bound)) >> 32).unwrap_or_default()
}

/// Fills a Maglev table of [`table_len`] slots with backend indices, in proportion to the weights.
///
/// In each round, every backend earns its weight as credit. A backend whose credit reaches the
/// largest weight spends that amount to claim the next free slot of its permutation. The
/// permutations are sorted and advanced, so they cannot be reused.
pub fn fill(table: &mut [u16], permutations: &mut [Permutation]) {
    table.fill(FREE);
    permutations.sort_unstable_by_key(|permutation| permutation.name);
    let Some(max_weight) = permutations
        .iter()
        .map(|permutation| permutation.weight)
        .max()
    else {
        return;
    };
    let Ok(len) = u32::try_from(table.len()) else {
        return;
    };

    // Start each backend with half of the credit that it needs to claim a table slot. Its number of
    // slots would otherwise be rounded down, which favours the backend with the largest weight.
    for permutation in &mut *permutations {
        permutation.credit = max_weight / 2;
    }

    let mut free_slots = len;
    while free_slots > 0 {
        for permutation in &mut *permutations {
            permutation.credit += permutation.weight;
            if permutation.credit < max_weight || free_slots == 0 {
                continue;
            }
            permutation.credit -= max_weight;

            // Claim the next free table slot. The table length is prime, so the search visits every slot.
            while let Some(slot) = table.get_mut(permutation.next as usize) {
                permutation.next = (permutation.next + permutation.step) % len;
                if *slot == FREE {
                    *slot = permutation.place;
                    free_slots -= 1;
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::vec;
    use std::vec::Vec;

    use landbridge_bpf_maps::Address;
    use proptest::prelude::*;

    use super::*;
    use crate::tables::v4;

    fn table(backends: &[Backend]) -> Vec<Backend> {
        let len = table_len(backends.iter().map(|backend| backend.weight)).unwrap();
        let mut permutations: Vec<Permutation> = backends
            .iter()
            .zip(0..)
            .map(|(backend, place)| Permutation::new(backend, place, len))
            .collect();
        let mut table = vec![0; len as usize];
        fill(&mut table, &mut permutations);
        table
            .into_iter()
            .map(|place| backends[usize::from(place)])
            .collect()
    }

    fn backend(number: u16) -> Backend {
        let [a, b] = number.to_be_bytes();
        Backend::new(v4([10, 1, a, b]), [31, 144], 1)
    }

    fn backends(weight: impl Strategy<Value = u16>) -> impl Strategy<Value = Vec<Backend>> {
        let one = (any::<u16>(), weight).prop_map(|(number, weight)| Backend {
            weight,
            ..backend(number)
        });
        proptest::collection::btree_map(any::<u16>(), one, 1..40).prop_map(|found| {
            let mut backends: Vec<Backend> = found.into_values().collect();
            backends.sort_unstable_by_key(|backend| (backend.address, backend.port));
            backends.dedup_by_key(|backend| (backend.address, backend.port));
            backends
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        /// Each backend has its share, within one percent and two slots.
        #[test]
        fn shares_follow_weights(backends in backends(1u16..100)) {
            let table = table(&backends);
            let sum: f64 = backends.iter().map(|backend| f64::from(backend.weight)).sum();
            for backend in &backends {
                let slots = table.iter().filter(|slot| *slot == backend).count();
                let fair = f64::from(backend.weight) / sum * f64::from(u32::try_from(table.len()).unwrap());
                let slots = f64::from(u32::try_from(slots).unwrap());
                prop_assert!((slots - fair).abs() <= 2.0 + fair / 100.0, "{backend:?} has {slots} instead of {fair}");
            }
        }

        #[test]
        fn the_order_of_backends_does_not_matter(
            (backends, shuffled) in backends(1u16..9).prop_flat_map(|all| (Just(all.clone()), Just(all).prop_shuffle())),
        ) {
            prop_assert_eq!(table(&backends), table(&shuffled));
        }

        /// The slots of the removed backend are reassigned, and fewer than a quarter of the others change.
        /// See below for the average.
        #[test]
        fn little_changes_when_a_backend_leaves(
            (mut backends, left) in backends(Just(1)).prop_flat_map(|all| {
                let count = all.len();
                (Just(all), 0..count)
            }),
        ) {
            prop_assume!(backends.len() > 1);
            let found = moved(&mut backends, left);
            prop_assume!(found.is_some());
            let (moved, len) = found.unwrap();
            prop_assert!(moved * 4 < len, "{moved} of {len}");
        }
    }

    /// Counts the slots that change although their backend stays, when the backend at `left` is removed, and
    /// all slots. `None` if the table's length changes, because then both tables have nothing in common.
    fn moved(backends: &mut Vec<Backend>, left: usize) -> Option<(usize, usize)> {
        let before = table(backends);
        let gone = backends.remove(left);
        let after = table(backends);
        let stayed = before.iter().zip(&after).filter(|(old, _)| **old != gone);
        let moved = stayed.filter(|(old, new)| old != new).count();
        (before.len() == after.len()).then_some((moved, before.len()))
    }

    #[test]
    fn on_average_fewer_than_one_slot_in_fifty_changes_when_a_backend_leaves() {
        let (mut moved_in_all, mut slots) = (0, 0);
        for count in 2..40u16 {
            for left in (0..count).step_by(3) {
                let mut backends: Vec<Backend> = (0..count)
                    .map(|number| backend(count * 1000 + number * 7))
                    .collect();
                if let Some((moved, len)) = moved(&mut backends, usize::from(left)) {
                    (moved_in_all, slots) = (moved_in_all + moved, slots + len);
                }
            }
        }
        assert!(moved_in_all * 50 < slots, "{moved_in_all} of {slots}");
    }

    #[test]
    fn tables_are_long_enough() {
        let of = |count, weight: u16| table_len(std::iter::repeat_n(weight, count));
        assert_eq!(
            [of(0, 1), of(1, 1), of(2, 7), of(3, 1), of(6, 1)],
            [None, Some(251), Some(251), Some(509), Some(1021)]
        );
        assert_eq!(
            [of(655, 1), of(65_521, 1), of(65_522, 1)],
            [Some(65_521), Some(65_521), None]
        );
        assert_eq!(
            table_len([1, 99].into_iter()),
            Some(1021),
            "the small backend has slots"
        );
    }

    #[test]
    fn the_table_of_known_backends_stays_as_it_is() {
        // All nodes must agree on the table: a change of the hash is a change of the protocol.
        let table = table(&[backend(1), backend(2), backend(3)]);
        let places: BTreeSet<Address> = table.iter().map(|backend| backend.address).collect();
        assert_eq!(places.len(), 3);
        let first: Vec<u8> = table[..16]
            .iter()
            .map(|backend| backend.address.0[15])
            .collect();
        assert_eq!(first, [2, 2, 3, 3, 3, 1, 1, 1, 1, 1, 3, 3, 3, 2, 1, 1]);
    }
}
