//! Defines an index from keys or addresses to nodes, which does not copy those values.

use std::hash::{BuildHasher, Hash, RandomState};
use std::marker::PhantomData;
use std::sync::Arc;

use hashbrown::HashTable;

use crate::records::MeshNode;

/// Finds nodes by a value of type `K` that the nodes contain. Several nodes may have the same value.
///
/// The index stores only the hashes of the values. The hash function is seeded at random, because
/// other clusters choose the values. The results do not depend on the seed.
#[derive(Clone, Debug)]
pub(crate) struct NodeLookup<K> {
    entries: HashTable<Entry>,
    hasher: RandomState,
    value_type: PhantomData<K>,
}

#[derive(Clone, Debug)]
struct Entry {
    hash: u64,
    node: Arc<MeshNode>,
}

impl<K> Default for NodeLookup<K> {
    fn default() -> Self {
        Self {
            entries: HashTable::new(),
            hasher: RandomState::new(),
            value_type: PhantomData,
        }
    }
}

impl<K: Hash + Copy> NodeLookup<K> {
    /// Lists `node` under `value`, instead of any other version of the same node.
    pub(crate) fn insert(&mut self, value: K, node: &Arc<MeshNode>) {
        let hash = self.hasher.hash_one(value);
        let is_same = |entry: &Entry| entry.hash == hash && entry.node.name == node.name;

        let entry = self.entries.entry(hash, is_same, |entry| entry.hash);
        entry.insert(Entry {
            hash,
            node: Arc::clone(node),
        });
    }

    pub(crate) fn remove(&mut self, value: K, node: &MeshNode) {
        let hash = self.hasher.hash_one(value);
        let is_same = |entry: &Entry| entry.hash == hash && entry.node.name == node.name;

        if let Ok(entry) = self.entries.find_entry(hash, is_same) {
            entry.remove();
        }
    }

    /// Returns the nodes that are listed under `value`, in name order. `has_value` has to confirm
    /// each node, because another value may have the same hash.
    pub(crate) fn get(&self, value: K, has_value: impl Fn(&MeshNode) -> bool) -> Vec<&MeshNode> {
        let hash = self.hasher.hash_one(value);

        let mut nodes: Vec<&MeshNode> = self
            .entries
            .iter_hash(hash)
            .filter(|entry| entry.hash == hash && has_value(&entry.node))
            .map(|entry| entry.node.as_ref())
            .collect();
        nodes.sort_unstable_by_key(|node| &node.name);
        nodes
    }
}
