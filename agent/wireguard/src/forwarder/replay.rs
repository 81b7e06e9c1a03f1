//! Accepts each data counter of a link only once, with the sliding window of RFC 6479.

use super::wire::low_bits;

const BLOCK_BITS: u64 = u64::BITS as u64;
const BLOCKS: u8 = 32;
/// How far a datagram may fall behind the newest one. One block is always partly in use.
const WINDOW: u64 = (BLOCKS as u64 - 1) * BLOCK_BITS;

#[derive(Default)]
pub(super) struct ReplayWindow {
    /// One more than the highest counter that was accepted.
    next: u64,
    seen: [u64; BLOCKS as usize],
}

impl ReplayWindow {
    pub(super) const fn next(&self) -> u64 {
        self.next
    }

    /// Returns the counter with these low bits that is closest to the newest one.
    pub(super) fn expand(&self, low: u32) -> u64 {
        let distance = low.wrapping_sub(low_bits(self.next)).cast_signed();
        self.next.saturating_add_signed(distance.into())
    }

    /// Records an authenticated counter. Returns `false` if it was seen before or is too old to tell.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        if counter.saturating_add(WINDOW) < self.next {
            return false;
        }

        if counter >= self.next {
            let first_new_block = self.next.div_ceil(BLOCK_BITS);
            let new_blocks = first_new_block..=counter / BLOCK_BITS;
            for block in new_blocks.take(self.seen.len()) {
                self.seen[position(block)] = 0;
            }
            self.next = counter.saturating_add(1);
        }

        let block = &mut self.seen[position(counter / BLOCK_BITS)];
        let bit = 1 << (counter % BLOCK_BITS);
        let is_new = *block & bit == 0;
        *block |= bit;
        is_new
    }
}

const fn position(block: u64) -> usize {
    low_bits(block) as usize % BLOCKS as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_window_agrees_with_a_set_of_all_counters(
            start in prop_oneof![Just(0), Just(u64::from(u32::MAX) - 3_000)],
            steps in prop::collection::vec(prop_oneof![-70_i64..70, -3_000_i64..3_000], 1..300),
        ) {
            let mut window = ReplayWindow::default();
            let mut seen = BTreeSet::from([start]);
            prop_assert!(window.accept(start));

            for step in steps {
                let newest = *seen.last().unwrap();
                let counter = newest.saturating_add_signed(step);
                prop_assert_eq!(window.expand(low_bits(counter)), counter);

                let is_recent = counter + WINDOW > newest;
                prop_assert_eq!(window.accept(counter), is_recent && seen.insert(counter));
            }
        }
    }
}
