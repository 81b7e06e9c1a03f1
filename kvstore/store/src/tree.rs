//! A persistent (copy-on-write) B+ tree that counts its items. It stores the key index, the leases
//! with their keys, and the history. An item is "live" unless it stands for a deleted key.
//!
//! ```text
//! Tree ─► Inner: separators, and children with the number of (items, live items) below them
//!           ├─► Inner …
//!           └─► Leaf: items in the order of their keys
//! ```
//!
//! Invariants:
//! - Clones share nodes. A change copies the nodes on its path, so a clone never changes.
//! - All leaves have the same depth. Only the root can be empty, and a node has at most [`NODE_LEN`] items or
//!   children.
//! - An inner node stores the number of items below each child. Counting a range, and skipping a
//!   range without live items, therefore take O(log n).
//! - Each key in a child's subtree is greater than or equal to the separator on the child's left,
//!   and less than the separator on its right.

mod batch;
mod edit;
mod iter;
mod node;
#[cfg(test)]
mod tests;

use std::borrow::Borrow;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

pub(crate) use edit::Change;
pub(crate) use iter::Iter;
use node::Node;

/// Maximum number of items in a leaf, and of children in an inner node. Nodes are small, so that
/// copy-on-write is cheap.
const NODE_LEN: usize = 64;

/// A value that can be stored in a [`Tree`], which orders the values by their keys.
pub(crate) trait Item: Clone {
    type Key: Ord + ?Sized;
    /// The type of the keys that separate adjacent children of an inner tree node.
    type Separator: Borrow<Self::Key> + Clone;

    /// Returns the item's key, which must not change while the item is in a tree.
    fn key(&self) -> &Self::Key;

    /// Whether the item is live. A deleted key stays in the tree for its history, but is not live.
    fn is_live(&self) -> bool {
        true
    }

    /// Returns a short key that separates two adjacent tree nodes. The key is greater than the key
    /// of the left item, `before`, and at most the key of the right item, `from`.
    fn separator(before: &Self, from: &Self) -> Self::Separator;
}

pub(crate) type Bounds<'a, K> = (Bound<&'a K>, Bound<&'a K>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// The number of tree items, including items that stand for deleted keys.
    pub(crate) items: usize,
    pub(crate) live: usize,
}

impl Count {
    fn of(item: &impl Item) -> Self {
        Self {
            items: 1,
            live: usize::from(item.is_live()),
        }
    }
}

impl std::ops::Add for Count {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            items: self.items + other.items,
            live: self.live + other.live,
        }
    }
}

impl std::ops::Sub for Count {
    type Output = Self;

    /// Subtracts item counts, saturating at 0 so that a key range whose start is after its end
    /// counts as empty.
    fn sub(self, other: Self) -> Self {
        Self {
            items: self.items.saturating_sub(other.items),
            live: self.live.saturating_sub(other.live),
        }
    }
}

impl std::iter::Sum for Count {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, count| sum + count)
    }
}

/// A copy-on-write B+ tree that keeps its items sorted by key.
pub(crate) struct Tree<T: Item> {
    root: Option<Arc<Node<T>>>,
    count: Count,
}

impl<T: Item> Clone for Tree<T> {
    fn clone(&self) -> Self {
        Self {
            root: self.root.clone(),
            count: self.count,
        }
    }
}

impl<T: Item> Default for Tree<T> {
    fn default() -> Self {
        Self {
            root: None,
            count: Count::default(),
        }
    }
}

impl<T: Item + fmt::Debug> fmt::Debug for Tree<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

impl<T: Item> Tree<T> {
    pub(crate) fn count(&self) -> Count {
        self.count
    }

    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Inner(inner) => node = &inner.children[inner.index_of(key)].node,
                Node::Leaf(items) => {
                    return items
                        .binary_search_by(|item| item.key().cmp(key))
                        .ok()
                        .map(|index| &items[index]);
                }
            }
        }
    }

    /// The item with the highest key.
    pub(crate) fn last(&self) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Inner(inner) => node = &inner.children.last()?.node,
                Node::Leaf(items) => return items.last(),
            }
        }
    }

    /// Counts the tree's items whose keys are within `bounds`.
    pub(crate) fn count_range(&self, bounds: Bounds<'_, T::Key>) -> Count {
        let (start, end) = bounds;
        let start_rank = match start {
            Bound::Included(key) => self.rank(key, false),
            Bound::Excluded(key) => self.rank(key, true),
            Bound::Unbounded => Count::default(),
        };
        let end_rank = match end {
            Bound::Included(key) => self.rank(key, true),
            Bound::Excluded(key) => self.rank(key, false),
            Bound::Unbounded => self.count,
        };
        end_rank - start_rank
    }

    /// Counts the items whose keys sort before `key`, and the item at `key` if `inclusive` is set.
    fn rank(&self, key: &T::Key, inclusive: bool) -> Count {
        let mut preceding_count = Count::default();
        let Some(mut node) = self.root.as_deref() else {
            return preceding_count;
        };

        loop {
            match node {
                Node::Inner(inner) => {
                    let index = inner.index_of(key);
                    preceding_count = preceding_count + inner.count_before(index);
                    node = &inner.children[index].node;
                }
                Node::Leaf(items) => {
                    let index = items.partition_point(|item| {
                        item.key() < key || (inclusive && item.key() == key)
                    });
                    return preceding_count + items[..index].iter().map(Count::of).sum();
                }
            }
        }
    }

    /// Iterates over all items of the tree in key order.
    pub(crate) fn iter(&self) -> Iter<'_, T> {
        self.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Iterates in key order over the items within `bounds`, including deleted keys.
    pub(crate) fn range(&self, bounds: Bounds<'_, T::Key>) -> Iter<'_, T> {
        Iter::new(self, bounds, false)
    }

    /// Iterates in key order over the items within `bounds`, leaving out deleted keys. Subtrees
    /// that hold only deleted keys are not visited.
    pub(crate) fn live(&self, bounds: Bounds<'_, T::Key>) -> Iter<'_, T> {
        Iter::new(self, bounds, true)
    }
}
