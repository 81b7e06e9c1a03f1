//! The range of keys with a prefix, in etcd's form.

/// The keys from `start`, inclusive, to `end`, exclusive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyRange {
    pub(crate) start: Vec<u8>,
    /// The exclusive upper bound. A single zero byte means that the range is unbounded.
    pub(crate) end: Vec<u8>,
}

impl KeyRange {
    /// All keys with `prefix`. An empty prefix matches every key.
    pub(crate) fn of_prefix(prefix: &str) -> Self {
        let mut end = prefix.as_bytes().to_vec();
        match end.last_mut() {
            // Incrementing the last byte cannot overflow, because UTF-8 never contains 0xff.
            Some(last) => *last += 1,
            // etcd rejects an empty start key, so start at the lowest key, a single zero byte.
            None => {
                return Self {
                    start: vec![0],
                    end: vec![0],
                };
            }
        }
        Self {
            start: prefix.as_bytes().to_vec(),
            end,
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_slice() && (self.end == [0] || key < self.end.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_ends_before_the_next_prefix_and_empty_prefix_has_no_end() {
        let range = KeyRange::of_prefix("nodes/a");
        assert_eq!(
            (range.start.as_slice(), range.end.as_slice()),
            (&b"nodes/a"[..], &b"nodes/b"[..])
        );
        assert!(
            range.contains(b"nodes/a")
                && range.contains(b"nodes/a\xff\xff")
                && !range.contains(b"nodes/b")
        );
        assert!(!range.contains(b"nodes/"));
        assert!(KeyRange::of_prefix("").contains(b"\xff"));
    }
}
