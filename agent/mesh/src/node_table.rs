//! Defines a table with an entry for each node of the mesh, which is small and cheap to share.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::Arc;

use landbridge_kvstore_schema::ClusterName;

use crate::names::NodeRef;

/// A value that belongs to one node.
pub trait Named {
    fn name(&self) -> &NodeRef;
}

impl<T: Named> Named for Arc<T> {
    fn name(&self) -> &NodeRef {
        T::name(self)
    }
}

/// At most one entry for each node, sorted by cluster and node name.
///
/// The entries of a cluster are one vector, which clones of the table share until one of them
/// changes that cluster. So cloning a table, editing the clone and [comparing](Self::changes_to) the
/// two take time in proportion to the number of clusters and the size of the edited clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeTable<T> {
    /// No vector is empty.
    clusters: BTreeMap<ClusterName, Arc<Vec<T>>>,
    len: usize,
}

/// The different entries that two tables have for a node. At least one of the entries exists.
#[derive(Debug, PartialEq, Eq)]
pub struct EntryChange<'a, T> {
    pub name: &'a NodeRef,
    pub old: Option<&'a T>,
    pub new: Option<&'a T>,
}

impl<T> Default for NodeTable<T> {
    fn default() -> Self {
        Self {
            clusters: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<T: Named> NodeTable<T> {
    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, name: &NodeRef) -> Option<&T> {
        let entries = self.of_cluster(&name.cluster);
        entries.get(search(entries, name).ok()?)
    }

    /// Returns all entries in name order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.clusters().flat_map(|(_, entries)| entries)
    }

    /// Returns the clusters that have entries, each with its entries in name order.
    pub fn clusters(&self) -> impl Iterator<Item = (&ClusterName, &[T])> {
        let clusters = self.clusters.iter();
        clusters.map(|(cluster, entries)| (cluster, entries.as_slice()))
    }

    /// Returns the entries of a cluster in name order. The result is empty for an unknown cluster.
    pub fn of_cluster(&self, cluster: &ClusterName) -> &[T] {
        self.clusters.get(cluster).map_or(&[], |entries| entries)
    }

    /// Returns how many entries of the node's cluster sort before the node.
    pub fn position(&self, name: &NodeRef) -> usize {
        search(self.of_cluster(&name.cluster), name).unwrap_or_else(|position| position)
    }
}

impl<T: Named + Clone> NodeTable<T> {
    /// Adds an entry, or replaces the entry for the same node.
    pub fn insert(&mut self, entry: T) {
        let cluster = entry.name().cluster.clone();
        let entries = Arc::make_mut(self.clusters.entry(cluster).or_default());

        match search(entries, entry.name()) {
            Ok(position) => entries[position] = entry,
            Err(position) => {
                // A vector would double its capacity, and leave up to half of it unused.
                if entries.len() == entries.capacity() {
                    entries.reserve_exact(entries.len() / 16 + 1);
                }
                entries.insert(position, entry);
                self.len += 1;
            }
        }
    }

    /// Removes the entry for a node, and returns the entry if there was one.
    pub fn remove(&mut self, name: &NodeRef) -> Option<T> {
        let entries = self.clusters.get_mut(&name.cluster)?;
        let position = search(entries, name).ok()?;
        let entry = Arc::make_mut(entries).remove(position);

        if entries.is_empty() {
            self.clusters.remove(&name.cluster);
        }
        self.len -= 1;
        Some(entry)
    }
}

impl<T: Named + Eq> NodeTable<T> {
    /// Returns the entries that are added, changed or removed in `new`.
    pub fn changes_to<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = EntryChange<'a, T>> {
        let added_clusters = new
            .clusters
            .keys()
            .filter(|cluster| !self.clusters.contains_key(*cluster));

        self.clusters
            .keys()
            .chain(added_clusters)
            .map(|cluster| (self.of_cluster(cluster), new.of_cluster(cluster)))
            .filter(|(old_entries, new_entries)| !std::ptr::eq(*old_entries, *new_entries))
            .flat_map(|(old_entries, new_entries)| pair_by_name(old_entries, new_entries))
            .filter(|change| change.old != change.new)
    }
}

impl<T: Named> Index<&NodeRef> for NodeTable<T> {
    type Output = T;

    fn index(&self, name: &NodeRef) -> &T {
        self.get(name).expect("bug: the node is not in the table")
    }
}

impl<T: Named + Clone> FromIterator<T> for NodeTable<T> {
    fn from_iter<I: IntoIterator<Item = T>>(entries: I) -> Self {
        let mut table = Self::default();
        for entry in entries {
            table.insert(entry);
        }
        table
    }
}

/// Searches the entries of one cluster, like [`slice::binary_search`].
fn search<T: Named>(entries: &[T], name: &NodeRef) -> Result<usize, usize> {
    entries.binary_search_by(|entry| entry.name().node.cmp(&name.node))
}

/// Pairs the old and the new entries of one cluster, including the unchanged entries.
fn pair_by_name<'a, T: Named>(
    old_entries: &'a [T],
    new_entries: &'a [T],
) -> impl Iterator<Item = EntryChange<'a, T>> {
    let mut old_entries = old_entries.iter().peekable();
    let mut new_entries = new_entries.iter().peekable();

    std::iter::from_fn(move || {
        let order = match (old_entries.peek(), new_entries.peek()) {
            (Some(old), Some(new)) => old.name().node.cmp(&new.name().node),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let old = old_entries.next_if(|_| order.is_le());
        let new = new_entries.next_if(|_| order.is_ge());

        let name = old.or(new)?.name();
        Some(EntryChange { name, old, new })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Eq)]
    struct Entry {
        name: NodeRef,
        value: u8,
    }

    impl Named for Entry {
        fn name(&self) -> &NodeRef {
            &self.name
        }
    }

    /// Any node with its new value, or with `None` to remove the node.
    fn any_edit() -> impl Strategy<Value = (NodeRef, Option<u8>)> {
        let name = ("[a-c]", "n[1-4]").prop_map(|(cluster, node)| NodeRef {
            cluster: cluster.parse().unwrap(),
            node: node.parse().unwrap(),
        });
        (name, prop::option::of(0..2_u8))
    }

    proptest! {
        #[test]
        fn a_table_and_its_clones_behave_like_sorted_maps(
            batches in vec(vec(any_edit(), 0..8), 1..8),
        ) {
            let mut table = NodeTable::default();
            let mut map = BTreeMap::new();

            for edits in batches {
                let old_table = table.clone();
                let old_map = map.clone();
                for (name, value) in edits {
                    if let Some(value) = value {
                        let entry = Entry { name: name.clone(), value };
                        table.insert(entry.clone());
                        map.insert(name, entry);
                    } else {
                        prop_assert_eq!(table.remove(&name), map.remove(&name));
                    }
                }

                prop_assert!(table.values().eq(map.values()));
                prop_assert_eq!(table.len(), map.len());
                prop_assert_eq!(&table, &map.values().cloned().collect());

                let names: BTreeSet<_> = old_map.keys().chain(map.keys()).collect();
                let expected: Vec<_> = names
                    .into_iter()
                    .map(|name| EntryChange { name, old: old_map.get(name), new: map.get(name) })
                    .filter(|change| change.old != change.new)
                    .collect();
                let mut changes: Vec<_> = old_table.changes_to(&table).collect();
                changes.sort_by_key(|change| change.name);
                prop_assert_eq!(changes, expected);
            }
        }
    }
}
