//! Allocates ranges of array entries for the backends and lookup tables of services.
//!
//! ```text
//! 0                                                                len
//! │ backends of a │ free │ backends of b │ released │ backends of c │
//! ```
//!
//! Invariants:
//! - Ranges in use do not overlap.
//! - A released range is reused only after [`QUARANTINE`] further releases, unless the array is full
//!   otherwise. A program that started before the release may still be reading it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of most recently released ranges that are not reused, because a BPF program may still
/// be reading them.
const QUARANTINE: usize = 64;

/// Best-fit allocator for the entries of an array.
#[derive(Debug)]
pub(crate) struct RangeAllocator {
    /// Maps the first index of each free range to its length. Adjacent ranges are merged.
    free: BTreeMap<u32, u32>,
    /// Free ranges as (length, first entry), to find the smallest one that is large enough.
    by_len: BTreeSet<(u32, u32)>,
    /// Released ranges that are not reused yet because a BPF program may still be reading them, as
    /// (first entry, length), oldest first.
    quarantine: VecDeque<(u32, u32)>,
}

impl RangeAllocator {
    /// Creates an allocator for an array of `len` entries, all of which are free.
    pub(crate) fn new(len: u32) -> Self {
        let mut ranges = Self {
            free: BTreeMap::new(),
            by_len: BTreeSet::new(),
            quarantine: VecDeque::new(),
        };
        if len > 0 {
            ranges.insert(0, len);
        }
        ranges
    }

    /// Returns the number of free array entries, including released entries that are not reused
    /// yet.
    pub(crate) fn free_len(&self) -> u32 {
        self.free.values().sum::<u32>() + self.quarantine.iter().map(|(_, len)| len).sum::<u32>()
    }

    /// Marks `len` array entries as allocated, starting at index `first`. Returns false if any of
    /// them is not free.
    #[must_use]
    pub(crate) fn reserve(&mut self, first: u32, len: u32) -> bool {
        if len == 0 {
            return true;
        }

        let Some((&start, &free_len)) = self.free.range(..=first).next_back() else {
            return false;
        };
        let free_end = start + free_len;
        let Some(end) = first.checked_add(len) else {
            return false;
        };
        if end > free_end {
            return false;
        }

        self.remove(start, free_len);
        if first > start {
            self.insert(start, first - start);
        }
        if free_end > end {
            self.insert(end, free_end - end);
        }
        true
    }

    /// Allocates `len` consecutive array entries and returns the first index. Returns `None` if no
    /// free range is long enough.
    pub(crate) fn allocate(&mut self, len: u32) -> Option<u32> {
        if len == 0 {
            return Some(0);
        }

        loop {
            if let Some(&(free_len, first)) = self.by_len.range((len, 0)..).next() {
                self.remove(first, free_len);
                if free_len > len {
                    self.insert(first + len, free_len - len);
                }
                return Some(first);
            }

            // No free range is long enough, so reuse the oldest released range early and try again.
            let (first, len) = self.quarantine.pop_front()?;
            self.free(first, len);
        }
    }

    /// Returns a range to the allocator.
    pub(crate) fn release(&mut self, first: u32, len: u32) {
        if len == 0 {
            return;
        }

        self.quarantine.push_back((first, len));
        if self.quarantine.len() > QUARANTINE {
            let (first, len) = self
                .quarantine
                .pop_front()
                .expect("the queue has more than QUARANTINE ranges");
            self.free(first, len);
        }
    }

    /// Makes a range free and merges it with adjacent free ranges.
    fn free(&mut self, mut first: u32, mut len: u32) {
        if let Some((&start, &preceding_len)) = self.free.range(..first).next_back()
            && start + preceding_len == first
        {
            self.remove(start, preceding_len);
            first = start;
            len += preceding_len;
        }

        if let Some(&following_len) = self.free.get(&(first + len)) {
            self.remove(first + len, following_len);
            len += following_len;
        }

        self.insert(first, len);
    }

    fn insert(&mut self, first: u32, len: u32) {
        self.free.insert(first, len);
        self.by_len.insert((len, first));
    }

    fn remove(&mut self, first: u32, len: u32) {
        self.free.remove(&first);
        self.by_len.remove(&(len, first));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Allocate(u32),
        Release(usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            (0u32..40).prop_map(Step::Allocate),
            any::<prop::sample::Index>().prop_map(|i| Step::Release(i.index(1000)))
        ];
        proptest::collection::vec(step, 0..300)
    }

    const LEN: u32 = 512;

    /// Whether the ranges neither overlap nor exceed the array.
    fn disjoint(ranges: &[(u32, u32)]) -> bool {
        let mut marked = [false; LEN as usize];
        ranges
            .iter()
            .flat_map(|(first, len)| *first..first + len)
            .all(|entry| {
                marked
                    .get_mut(entry as usize)
                    .is_some_and(|marked| !std::mem::replace(marked, true))
            })
    }

    /// Length of the longest free range.
    fn longest_gap(ranges: &[(u32, u32)]) -> u32 {
        let taken = |entry| {
            ranges
                .iter()
                .any(|(first, len)| (*first..first + len).contains(&entry))
        };
        let gaps = (0..LEN).scan(0, |gap, entry| {
            *gap = if taken(entry) { 0 } else { *gap + 1 };
            Some(*gap)
        });
        gaps.max().unwrap()
    }

    proptest! {
        /// Ranges in use never overlap, free ranges are found, and released ones merge to the whole array
        /// again.
        #[test]
        fn ranges_are_disjoint_and_no_entry_is_lost(steps in steps()) {
            let mut ranges = RangeAllocator::new(LEN);
            let mut used: Vec<(u32, u32)> = Vec::new();
            for step in steps {
                match step {
                    Step::Allocate(len) => {
                        let range = ranges.allocate(len);
                        prop_assert!(range.is_some() || longest_gap(&used) < len, "{len} entries were refused");
                        used.extend(range.map(|first| (first, len)));
                    }
                    Step::Release(index) if !used.is_empty() => {
                        let (first, len) = used.swap_remove(index % used.len());
                        ranges.release(first, len);
                    }
                    Step::Release(_) => {}
                }
                prop_assert!(disjoint(&used), "{used:?}");
            }
            // A new process reserves the ranges that it finds in the maps.
            let mut rebuilt = RangeAllocator::new(LEN);
            for (first, len) in &used {
                prop_assert!(rebuilt.reserve(*first, *len));
            }
            for (first, len) in used.drain(..) {
                ranges.release(first, len);
                rebuilt.release(first, len);
            }
            prop_assert_eq!(ranges.allocate(LEN), Some(0));
            prop_assert_eq!(rebuilt.allocate(LEN), Some(0));
        }
    }

    #[test]
    fn released_ranges_are_not_reused_at_once() {
        let mut ranges = RangeAllocator::new(1024);
        let old = ranges.allocate(4).unwrap();
        ranges.release(old, 4);
        for _ in 0..QUARANTINE {
            let next = ranges.allocate(4).unwrap();
            assert_ne!(next, old);
            ranges.release(next, 4);
        }
        assert_eq!(
            ranges.allocate(4),
            Some(old),
            "reused after {QUARANTINE} releases"
        );
    }

    #[test]
    fn ranges_that_overlap_or_exceed_the_array_cannot_be_reserved() {
        let mut ranges = RangeAllocator::new(100);
        assert!(ranges.reserve(10, 10) && ranges.reserve(20, 5) && ranges.reserve(50, 0));
        for (first, len) in [(5, 6), (12, 2), (19, 1), (95, 6), (100, 1), (99, u32::MAX)] {
            assert!(!ranges.reserve(first, len), "{first} {len}");
        }
        assert!(ranges.reserve(95, 5) && ranges.reserve(0, 10));
    }
}
