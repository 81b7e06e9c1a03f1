//! Sets of keys, stored as sorted ranges, that describe what a user may read or write.

use bytes::Bytes;

use crate::{KeyRange, LeaseId, Store};

/// A set of keys, as sorted intervals. Ranges that overlap or touch are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet(Vec<Interval>);

/// A non-empty key interval from `start` (inclusive) to `end` (exclusive, unbounded if `None`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    start: Bytes,
    end: Option<Bytes>,
}

impl KeySet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set contains every possible key in `range`. For an empty range, only the start
    /// key is checked.
    pub fn contains_range(&self, range: &KeyRange) -> bool {
        let (KeyRange::Single(start) | KeyRange::Between(start, _) | KeyRange::From(start)) = range;
        let Some(interval) = self.interval_of(start) else {
            return false;
        };
        match (range, &interval.end) {
            (KeyRange::Between(_, range_end), Some(end)) => range_end <= end,
            (KeyRange::From(_), Some(_)) => false,
            (KeyRange::Single(_), _) | (_, None) => true,
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.interval_of(key).is_some()
    }

    /// Whether the set contains all keys of a lease.
    ///
    /// The cost is one lookup per key range that has keys of the lease, regardless of the key count.
    pub fn contains_lease(&self, store: &Store, lease: LeaseId) -> bool {
        let mut from: &[u8] = &[];
        while let Some(key) = store.lease_key_from(lease, from) {
            match self.interval_of(key) {
                None => return false,
                Some(Interval { end: None, .. }) => return true,
                Some(Interval { end: Some(end), .. }) => from = end,
            }
        }
        true
    }

    /// Returns the keys of the set as sorted, non-overlapping ranges.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> + '_ {
        self.0.iter().map(|Interval { start, end }| match end {
            Some(end) => KeyRange::Between(start.clone(), end.clone()),
            None => KeyRange::From(start.clone()),
        })
    }

    /// Returns the interval of the set that contains `key`, if there is one.
    fn interval_of(&self, key: &[u8]) -> Option<&Interval> {
        let candidate_count = self.0.partition_point(|interval| interval.start <= *key);
        self.0[..candidate_count]
            .last()
            .filter(|interval| interval.end.as_ref().is_none_or(|end| *key < **end))
    }
}

impl FromIterator<KeyRange> for KeySet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> Self {
        let mut intervals: Vec<Interval> = ranges
            .into_iter()
            .filter_map(Interval::from_range)
            .collect();
        intervals.sort();

        let mut merged: Vec<Interval> = Vec::with_capacity(intervals.len());
        for next in intervals {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| next.start <= *end) => {
                    last.end = match (last.end.take(), next.end) {
                        (Some(last_end), Some(next_end)) => Some(last_end.max(next_end)),
                        _ => None,
                    };
                }
                _ => merged.push(next),
            }
        }
        Self(merged)
    }
}

impl Interval {
    fn from_range(range: KeyRange) -> Option<Self> {
        if range.is_empty() {
            return None;
        }
        Some(match range {
            KeyRange::Single(start) => {
                // Appending a zero byte gives the next possible key, so the interval holds only `start`.
                let end = [&start[..], &[0]].concat().into();
                Self {
                    start,
                    end: Some(end),
                }
            }
            KeyRange::Between(start, end) => Self {
                start,
                end: Some(end),
            },
            KeyRange::From(start) => Self { start, end: None },
        })
    }
}
