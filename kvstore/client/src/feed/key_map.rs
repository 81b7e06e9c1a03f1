//! A sorted map that needs little memory for keys with long common prefixes.
//!
//! ```text
//! "" ─────────────────► prefix "ip/paris/10.1.0."  suffixes "1" "10" "11" …
//! "ip/paris/10.1.0.4" ► prefix "ip/paris/10.1."    suffixes "0.4" "0.40" … "1.7"
//! ```
//!
//! Each key is stored in the last block whose start key is less than or equal to that key. The
//! first block starts at `""` and is the only block that may be empty.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// Number of keys in a block after a split. A block is split when it outgrows twice this number.
const BLOCK_LEN: usize = 24;

#[derive(Debug)]
pub(super) struct KeyMap<V> {
    blocks: BTreeMap<String, Block<V>>,
    len: usize,
    key_bytes: usize,
}

/// A sorted run of adjacent keys, with their common prefix stored only once.
#[derive(Debug)]
struct Block<V> {
    /// The prefix that all keys in the block share.
    prefix: String,
    /// The suffixes of all keys, concatenated without separators.
    suffixes: String,
    /// For each key in the block, in order: the length of its suffix in bytes, and its value.
    entries: Vec<(usize, V)>,
}

/// Where a key is stored, or would be inserted, within a block of sorted keys.
struct Place {
    index: usize,
    /// The byte offset of the key's suffix in `Block::suffixes`.
    offset: usize,
    is_present: bool,
}

impl<V: Clone> KeyMap<V> {
    pub(super) fn new() -> Self {
        Self {
            blocks: BTreeMap::from([(String::new(), Block::new(&[]))]),
            len: 0,
            key_bytes: 0,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the total length in bytes of all keys in the map.
    pub(super) const fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Inserts or replaces the value of `key`, and returns the previous value.
    pub(super) fn insert(&mut self, key: &str, value: V) -> Option<V> {
        let (_, block) = self.block_of(key);
        match block.find(key) {
            Some(Place {
                index,
                is_present: true,
                ..
            }) => {
                return Some(std::mem::replace(&mut block.entries[index].1, value));
            }
            // The key shares the block's prefix and there is room, so insert its suffix in place.
            Some(Place { index, offset, .. }) if block.entries.len() < 2 * BLOCK_LEN => {
                let suffix = &key[block.prefix.len()..];
                block.suffixes.insert_str(offset, suffix);
                block.entries.insert(index, (suffix.len(), value));
            }
            // The block is full, or the key does not start with the block's shared prefix. Rebuild
            // the block with a new prefix, and split it if it has grown too large.
            _ => {
                let mut entries: Vec<_> = block.iter().collect();
                let index = entries.partition_point(|(other, _)| other.as_str() < key);
                entries.insert(index, (key.to_owned(), value));

                let split_index = if entries.len() > 2 * BLOCK_LEN {
                    BLOCK_LEN
                } else {
                    entries.len()
                };
                let (kept_entries, moved_entries) = entries.split_at(split_index);
                *block = Block::new(kept_entries);
                if let Some((start, _)) = moved_entries.first() {
                    self.blocks.insert(start.clone(), Block::new(moved_entries));
                }
            }
        }

        self.len += 1;
        self.key_bytes += key.len();
        None
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<V> {
        let (start, block) = self.block_of(key);
        let Place { index, offset, .. } = block.find(key).filter(|place| place.is_present)?;
        let (len, value) = block.entries.remove(index);
        block.suffixes.drain(offset..offset + len);
        if block.entries.is_empty() && !start.is_empty() {
            let start = start.clone();
            self.blocks.remove(&start);
        }

        self.len -= 1;
        self.key_bytes -= key.len();
        Some(value)
    }

    /// Returns keys and values in the order of the keys.
    pub(super) fn iter(&self) -> impl Iterator<Item = (String, V)> {
        self.blocks.values().flat_map(Block::iter)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.blocks
            .values_mut()
            .flat_map(|block| &mut block.entries)
            .map(|(_, value)| value)
    }

    /// Returns the start key and the contents of the block in which `key` belongs.
    fn block_of(&mut self, key: &str) -> (&String, &mut Block<V>) {
        let mut preceding_blocks = self.blocks.range_mut::<str, _>((Unbounded, Included(key)));
        preceding_blocks
            .next_back()
            .expect("the first block starts at the empty key")
    }
}

impl<V: Clone> Block<V> {
    /// Builds a block from key-value pairs that are sorted by key.
    fn new(sorted: &[(String, V)]) -> Self {
        let ends = sorted.first().zip(sorted.last());
        let prefix = ends.map_or("", |((first, _), (last, _))| common_prefix(first, last));
        Self {
            prefix: prefix.to_owned(),
            suffixes: sorted.iter().map(|(key, _)| &key[prefix.len()..]).collect(),
            entries: sorted
                .iter()
                .map(|(key, value)| (key.len() - prefix.len(), value.clone()))
                .collect(),
        }
    }

    /// Returns where `key` is or would be inserted, or `None` if it lacks the block's prefix.
    fn find(&self, key: &str) -> Option<Place> {
        let key_suffix = key.strip_prefix(self.prefix.as_str())?;
        let mut offset = 0;
        for (index, (len, _)) in self.entries.iter().enumerate() {
            let suffix = &self.suffixes[offset..offset + len];
            if suffix >= key_suffix {
                return Some(Place {
                    index,
                    offset,
                    is_present: suffix == key_suffix,
                });
            }
            offset += len;
        }
        Some(Place {
            index: self.entries.len(),
            offset,
            is_present: false,
        })
    }

    fn iter(&self) -> impl Iterator<Item = (String, V)> {
        let mut rest = self.suffixes.as_str();
        self.entries.iter().map(move |(len, value)| {
            let suffix;
            (suffix, rest) = rest.split_at(*len);
            ([self.prefix.as_str(), suffix].concat(), value.clone())
        })
    }
}

fn common_prefix<'a>(left: &'a str, right: &str) -> &'a str {
    let common = left.chars().zip(right.chars()).take_while(|(a, b)| a == b);
    &left[..common
        .map(|(character, _)| character.len_utf8())
        .sum::<usize>()]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// The last two letters have the same first byte.
        #[test]
        fn it_behaves_like_a_b_tree(
            changes in prop::collection::vec(("[abäö]{0,5}", prop::option::weighted(0.7, any::<u8>())), 0..800),
        ) {
            let mut map = KeyMap::new();
            let mut model = BTreeMap::new();
            for (key, value) in changes {
                if let Some(value) = value {
                    prop_assert_eq!(map.insert(&key, value), model.insert(key.clone(), value));
                } else {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                }
                prop_assert_eq!(map.len(), model.len());
            }
            prop_assert!(map.iter().eq(model.clone()));
            for (key, value) in model {
                prop_assert_eq!(map.remove(&key), Some(value));
            }
            prop_assert_eq!(map.blocks.len(), 1);
        }
    }

    #[test]
    fn a_common_prefix_is_stored_once_in_a_block() {
        let mut map = KeyMap::new();
        for number in 0..1_000 {
            map.insert(
                &format!(
                    "cilium/cache/ip/v1/paris/10.1.{}.{}",
                    number / 250,
                    number % 250
                ),
                (),
            );
        }
        let bytes: usize = map
            .blocks
            .values()
            .map(|block| block.prefix.len() + block.suffixes.len())
            .sum();
        assert!(bytes < 6 * map.len(), "{bytes} bytes");
    }
}
