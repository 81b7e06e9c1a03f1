//! Converts port ranges to port prefixes, which the `POLICY` map needs.

use std::iter;
use std::ops::RangeInclusive;

use landbridge_bpf_maps::PolicyKey;

/// Returns the fewest port prefixes that cover exactly a port range, each as its first port and
/// its prefix length.
pub(super) fn prefixes(ports: RangeInclusive<u16>) -> impl Iterator<Item = (u16, u8)> {
    let mut next = u32::from(*ports.start());
    let end = u32::from(*ports.end()) + 1;
    iter::from_fn(move || {
        let first = u16::try_from(next).ok()?;
        let left = end.checked_sub(next).filter(|left| *left > 0)?;
        // Take the largest aligned, power-of-two block of ports that starts at the first uncovered
        // port and stays within the range.
        let wildcard_bits = next.trailing_zeros().min(left.ilog2()).min(u16::BITS);
        next += 1 << wildcard_bits;
        let bits = u8::try_from(u16::BITS - wildcard_bits).ok()?;
        Some((first, bits.min(PolicyKey::ONE_PORT)))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ranges_become_the_smallest_set_of_prefixes() {
        let of = |ports| prefixes(ports).collect::<Vec<_>>();
        assert_eq!(of(80..=80), [(80, 16)]);
        assert_eq!(of(80..=83), [(80, 14)]);
        assert_eq!(
            of(1024..=65535),
            [
                (1024, 6),
                (2048, 5),
                (4096, 4),
                (8192, 3),
                (16384, 2),
                (32768, 1)
            ]
        );
        assert_eq!(of(1..=4), [(1, 16), (2, 15), (4, 16)]);
        assert_eq!(of(0..=u16::MAX), [(0, 0)]);
    }

    proptest! {
        /// Every port of the range is in exactly one prefix, and no other port in any.
        #[test]
        fn prefixes_hold_the_range_and_nothing_else(first: u16, length: u16, other: u16) {
            let ports = first..=first.saturating_add(length);
            let holding = |port: u16| prefixes(ports.clone()).filter(|(start, bits)| {
                let start = u32::from(*start);
                (start..start + (1 << (16 - bits))).contains(&port.into())
            }).count();
            for port in [*ports.start(), *ports.end(), other] {
                prop_assert_eq!(holding(port), usize::from(ports.contains(&port)));
            }
        }
    }
}
