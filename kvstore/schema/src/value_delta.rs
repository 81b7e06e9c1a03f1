//! Describes a new version of a large value by its difference from the previous version.
//!
//! A service is one record, so one changed backend would otherwise send all its backends to every
//! node. Deltas are an extension of etcd's watch API, which a client has to ask for. See
//! `docs/decisions/0019-value-deltas.md`.

use prost::Message as _;

/// The edits that turn the previous version of a value into the new one.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ValueDelta {
    /// The edits in the order of their positions. They do not overlap.
    #[prost(message, repeated, tag = "1")]
    pub edits: Vec<ValueEdit>,
}

/// Replaces the bytes `start..end` of the previous value.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ValueEdit {
    #[prost(uint64, tag = "1")]
    pub start: u64,
    #[prost(uint64, tag = "2")]
    pub end: u64,
    #[prost(bytes, tag = "3")]
    pub replacement: Vec<u8>,
}

impl ValueDelta {
    /// The type of a watch event that is a put, and has an encoded delta in place of its value.
    /// etcd's own types are 0 and 1.
    pub const EVENT_TYPE: i32 = 1000;

    /// The smallest previous value to which a delta may refer, in bytes. A client that asks for
    /// deltas has to keep all values of at least this size, so this is part of the protocol.
    pub const MIN_BASE_BYTES: usize = 4096;

    /// Applies an encoded delta to `base`, the previous value. Returns `None` if the delta is
    /// malformed, or if its edits overlap or lie outside of `base`.
    pub fn apply(encoded: &[u8], base: &[u8]) -> Option<Vec<u8>> {
        let delta = Self::decode(encoded).ok()?;

        let mut parts: Vec<&[u8]> = Vec::new();
        let mut position = 0;
        for edit in &delta.edits {
            let start = usize::try_from(edit.start).ok()?;
            let end = usize::try_from(edit.end).ok()?;
            if end < start {
                return None;
            }

            parts.push(base.get(position..start)?);
            parts.push(&edit.replacement);
            position = end;
        }

        parts.push(base.get(position..)?);
        Some(parts.concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(edits: &[(u64, u64, &str)]) -> Option<String> {
        let edits = edits.iter().map(|&(start, end, replacement)| ValueEdit {
            start,
            end,
            replacement: replacement.into(),
        });
        let delta = ValueDelta {
            edits: edits.collect(),
        };

        let value = ValueDelta::apply(&delta.encode_to_vec(), b"0123456789")?;
        Some(String::from_utf8(value).unwrap())
    }

    #[test]
    fn edits_insert_replace_and_remove() {
        let edits = [(0, 0, "a"), (2, 4, "b"), (9, 10, "")];

        assert_eq!(applied(&edits).as_deref(), Some("a01b45678"));
        assert_eq!(applied(&[]).as_deref(), Some("0123456789"));
    }

    #[test]
    fn edits_that_do_not_fit_the_previous_value_are_refused() {
        let cases: [&[(u64, u64, &str)]; 4] = [
            &[(4, 2, "")],
            &[(9, 11, "")],
            &[(u64::MAX, u64::MAX, "")],
            &[(2, 5, ""), (4, 6, "")],
        ];

        for edits in cases {
            assert_eq!(applied(edits), None, "{edits:?}");
        }
        assert_eq!(ValueDelta::apply(b"\xff", b""), None);
    }
}
