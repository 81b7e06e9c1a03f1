//! Frees the unused space in large B-trees.

use std::collections::BTreeMap;

/// Rebuilds `map` with full B-tree nodes, in linear time. A map that was filled in key order needs
/// only half of its memory afterwards, because each split leaves a node half empty.
pub fn pack<K: Ord, V>(map: &mut BTreeMap<K, V>) {
    *map = std::mem::take(map).into_iter().collect();
}
