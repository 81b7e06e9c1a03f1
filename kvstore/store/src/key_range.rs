//! Key ranges, as the `key` and `range_end` fields of etcd requests describe them.

use std::ops::Bound;

use bytes::Bytes;

/// A range end that means "no end" in etcd's API.
const NO_END: &[u8] = &[0];

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A range of keys, as etcd's `key` and `range_end` describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// A range that contains exactly one key.
    Single(Bytes),
    /// The keys from a start key (inclusive) to an end key (exclusive). The range is empty unless
    /// the end sorts after the start.
    Between(Bytes, Bytes),
    /// An open-ended range: the given key and all keys that sort after it.
    From(Bytes),
}

impl KeyRange {
    /// Builds a range from the `key` and `range_end` of an etcd request. An empty `range_end`
    /// selects a single key, and a single zero byte selects all keys from `key` onwards.
    pub fn new(key: Bytes, range_end: Bytes) -> Self {
        match &range_end[..] {
            [] => Self::Single(key),
            NO_END => Self::From(key),
            _ => Self::Between(key, range_end),
        }
    }

    /// Returns the range of all keys that start with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        let start = Bytes::copy_from_slice(prefix);
        // To find the first key after all keys with the prefix, increment the last byte that is not
        // 0xff and drop the bytes after it.
        match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                Self::Between(start, end.into())
            }
            None => Self::From(start),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Single(only) => only == key,
            Self::Between(start, end) => **start <= *key && *key < **end,
            Self::From(start) => **start <= *key,
        }
    }

    /// Whether the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Between(start, end) if start >= end)
    }

    /// Returns the keys that are in both ranges, or `None` if there are none.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let common = match (self, other) {
            (Self::Single(key), range) | (range, Self::Single(key)) => {
                return range.contains(key).then(|| Self::Single(key.clone()));
            }
            (Self::From(start), Self::From(other_start)) => {
                Self::From(start.max(other_start).clone())
            }
            (Self::From(start), Self::Between(other_start, end))
            | (Self::Between(other_start, end), Self::From(start)) => {
                Self::Between(start.max(other_start).clone(), end.clone())
            }
            (Self::Between(start, end), Self::Between(other_start, other_end)) => {
                Self::Between(start.max(other_start).clone(), end.min(other_end).clone())
            }
        };
        (!common.is_empty()).then_some(common)
    }

    /// Returns the range as bounds for a lookup in an ordered map, or `None` if the range is empty.
    pub(crate) fn bounds(&self) -> Option<Bounds<'_>> {
        match self {
            Self::Single(key) => Some((Bound::Included(key), Bound::Included(key))),
            Self::Between(start, end) if start < end => {
                Some((Bound::Included(start), Bound::Excluded(end)))
            }
            Self::Between(..) => None,
            Self::From(start) => Some((Bound::Included(start), Bound::Unbounded)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_intersection_has_the_keys_that_both_ranges_have() {
        let keys = ["a", "b", "c"];
        let mut ranges = Vec::new();
        for key in keys {
            for end in ["", "\0", "b", "c"] {
                ranges.push(KeyRange::new(key.into(), end.into()));
            }
        }

        for one in &ranges {
            for other in &ranges {
                let common = one.intersection(other);
                for key in keys.map(str::as_bytes) {
                    let is_in_both = one.contains(key) && other.contains(key);
                    let is_common = common.as_ref().is_some_and(|range| range.contains(key));
                    assert_eq!(is_common, is_in_both, "{one:?} {other:?}");
                }
            }
        }
    }

    #[test]
    fn end_of_one_zero_byte_means_no_end() {
        let range = |key: &'static [u8], end: &'static [u8]| KeyRange::new(key.into(), end.into());
        assert!(range(b"a", b"\0").contains(b"\xff\xff"));
        assert!(!range(b"a", b"").contains(b"a\0"));
        assert!(range(b"b", b"a").is_empty());
        assert!(!range(b"a", b"b").contains(b"b"));
        assert_eq!(
            KeyRange::prefix(b"\xff\xff"),
            KeyRange::From((&b"\xff\xff"[..]).into())
        );
        assert_eq!(KeyRange::prefix(b"a\xff"), range(b"a\xff", b"b"));
    }

    proptest! {
        #[test]
        fn a_prefix_holds_exactly_the_keys_that_begin_with_it(
            prefix in prop::collection::vec(0xfcu8..=0xff, 0..3),
            key in prop::collection::vec(0xfcu8..=0xff, 0..4),
        ) {
            prop_assert_eq!(KeyRange::prefix(&prefix).contains(&key), key.starts_with(&prefix));
        }
    }
}
