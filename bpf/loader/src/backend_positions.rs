//! Assigns each backend a position (an index in its service's part of the `BACKENDS` array), and
//! builds the Maglev lookup table.

use std::collections::BTreeMap;

use landbridge_bpf_maps::{Address, Backend};
use landbridge_bpf_verdict::maglev::{self, Permutation};
use landbridge_bpf_verdict::selection::MAX_POSITIONS_PER_BACKEND;

/// The maximum number of backend indexes that a Maglev lookup table can refer to, which is the size
/// of the largest table.
const MAX_POSITIONS: usize = 65_521;

/// Lays out a service's `backends` for the `BACKENDS` array. Each backend keeps the index that it
/// has in the previous layout, `old_positions`, unless that layout is too sparse or too long.
///
/// New backends fill the gaps left by removed backends first, and the rest are appended. A gap that
/// remains is an entry without an address.
pub(crate) fn keep_positions(old_positions: &[Backend], backends: &[Backend]) -> Vec<Backend> {
    let mut unplaced_backends: BTreeMap<(Address, [u8; 2]), Backend> = backends
        .iter()
        .map(|backend| ((backend.address, backend.port), *backend))
        .collect();

    let is_compact = old_positions.len() <= MAX_POSITIONS_PER_BACKEND * backends.len()
        && old_positions.len() <= MAX_POSITIONS;
    let old_positions = if is_compact { old_positions } else { &[] };
    let mut positions: Vec<Backend> = old_positions
        .iter()
        .map(|backend| {
            unplaced_backends
                .remove(&(backend.address, backend.port))
                .unwrap_or_default()
        })
        .collect();

    let mut unplaced_backends = unplaced_backends.into_values();
    for position in positions
        .iter_mut()
        .filter(|position| position.address.is_none())
    {
        *position = unplaced_backends.next().unwrap_or_default();
    }
    positions.extend(unplaced_backends);

    while positions.pop_if(|last| last.address.is_none()).is_some() {}
    positions
}

/// Builds the Maglev lookup table, whose entries are indexes into the backend list `positions`.
/// Gaps in the list and backends with a weight of 0 are left out. Returns an empty table if the BPF
/// programs can select a backend without a table.
pub(crate) fn lookup_table(positions: &[Backend]) -> Vec<u16> {
    if positions.len() < 2 || positions.len() > MAX_POSITIONS {
        return Vec::new();
    }

    let backends = || {
        positions
            .iter()
            .zip(0u16..)
            .filter(|(backend, _)| backend.weight > 0)
    };
    let weights = || backends().map(|(backend, _)| backend.weight);
    let has_equal_weights =
        weights().min() == weights().max() && weights().count() == positions.len();
    if has_equal_weights {
        return Vec::new();
    }

    let Some(len) = maglev::table_len(weights()) else {
        return Vec::new();
    };
    let mut permutations: Vec<Permutation> = backends()
        .map(|(backend, position)| Permutation::new(backend, position, len))
        .collect();
    let mut table = vec![0; len as usize];
    maglev::fill(&mut table, &mut permutations);
    table
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    /// Backends by the last byte of their address; 0 is a free position.
    fn positions(numbers: &[u8]) -> Vec<Backend> {
        let backend = |number: &u8| match number {
            0 => Backend::default(),
            number => Backend::new(Ipv4Addr::new(10, 1, 1, *number).into(), [0, 80], 1),
        };
        numbers.iter().map(backend).collect()
    }

    #[test]
    fn backends_keep_their_positions() {
        for (before, backends, after) in [
            (&[][..], &[2, 1][..], &[1, 2][..]),
            (&[1, 2, 3], &[1, 3], &[1, 0, 3]),
            (&[1, 0, 3], &[1, 3, 4], &[1, 4, 3]),
            (&[1, 2, 3], &[1], &[1]),
            (&[1, 2], &[3, 4, 5], &[3, 4, 5]),
            (&[0, 0, 3], &[3, 9], &[9, 0, 3]),
            (&[1, 2, 3, 4, 5], &[5], &[5]),
            (&[1, 2], &[], &[]),
        ] {
            let found = keep_positions(&positions(before), &positions(backends));
            assert_eq!(found, positions(after), "{before:?} {backends:?}");
        }
    }

    #[test]
    fn lookup_tables_have_all_backends_and_no_free_position() {
        assert_eq!(lookup_table(&positions(&[1, 2, 3])), [0; 0]);
        for numbers in [&[1, 0, 3][..], &[0, 2]] {
            let table = lookup_table(&positions(numbers));
            for (position, number) in (0u16..).zip(numbers) {
                assert_eq!(table.contains(&position), *number != 0, "{numbers:?}");
            }
        }
    }

    proptest! {
        /// After every change, the positions have exactly the wanted backends, and remaining backends have
        /// not moved.
        #[test]
        fn every_backend_has_a_position(
            changes in proptest::collection::vec(proptest::collection::btree_set(1u8..30, 0..12), 1..12),
        ) {
            let mut before = Vec::new();
            for backends in changes {
                let wanted = positions(&backends.into_iter().collect::<Vec<_>>());
                let after = keep_positions(&before, &wanted);
                let mut found: Vec<Backend> =
                    after.iter().filter(|backend| !backend.address.is_none()).copied().collect();
                found.sort_unstable();
                prop_assert_eq!(&found, &wanted);
                prop_assert!(after.len() <= 12 * MAX_POSITIONS_PER_BACKEND);
                if before.len() <= MAX_POSITIONS_PER_BACKEND * wanted.len() {
                    let remaining = before.iter().enumerate().filter(|(_, backend)| wanted.contains(backend));
                    for (position, backend) in remaining {
                        prop_assert_eq!(after.get(position), Some(backend));
                    }
                }
                before = after;
            }
        }
    }
}
