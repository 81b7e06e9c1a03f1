//! A persistent B+ tree that counts its items: the index of keys, the leases and their keys, and the history.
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
//! - The counts of a child are those of its leaves. So counting a range, and skipping a range without live
//!   items, takes O(log n).
//! - The keys below a child are not below the separator before it, and are below the separator after it.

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

/// Maximum number of items in a leaf, and of children in an inner node. Small enough to copy a node for a
/// change after a clone.
const NODE_LEN: usize = 64;

/// An item of a tree.
pub(crate) trait Item: Clone {
    type Key: Ord + ?Sized;
    /// A key between two children.
    type Separator: Borrow<Self::Key> + Clone;

    /// Never changes while the item is in a tree.
    fn key(&self) -> &Self::Key;

    /// Whether the item counts as live. A deleted key is an item that is not live.
    fn is_live(&self) -> bool {
        true
    }

    /// A short key that is above that of `before` and not above that of `from`.
    fn separator(before: &Self, from: &Self) -> Self::Separator;
}

pub(crate) type Bounds<'a, K> = (Bound<&'a K>, Bound<&'a K>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// All items.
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

    /// Saturates at 0, because the bounds of a range may be inverted.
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

/// An ordered set of items.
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
                        .map(|at| &items[at]);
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

    /// The number of items in a range.
    pub(crate) fn count_range(&self, (start, end): Bounds<'_, T::Key>) -> Count {
        let before = match start {
            Bound::Included(key) => self.rank(key, false),
            Bound::Excluded(key) => self.rank(key, true),
            Bound::Unbounded => Count::default(),
        };
        let up_to = match end {
            Bound::Included(key) => self.rank(key, true),
            Bound::Excluded(key) => self.rank(key, false),
            Bound::Unbounded => self.count,
        };
        up_to - before
    }

    /// The number of items below `key`, or up to and including it with `inclusive`.
    fn rank(&self, key: &T::Key, inclusive: bool) -> Count {
        let mut before = Count::default();
        let Some(mut node) = self.root.as_deref() else {
            return before;
        };
        loop {
            match node {
                Node::Inner(inner) => {
                    let at = inner.index_of(key);
                    before = before + inner.count_before(at);
                    node = &inner.children[at].node;
                }
                Node::Leaf(items) => {
                    let at = items.partition_point(|item| {
                        item.key() < key || (inclusive && item.key() == key)
                    });
                    return before + items[..at].iter().map(Count::of).sum();
                }
            }
        }
    }

    /// All items in order.
    pub(crate) fn iter(&self) -> Iter<'_, T> {
        self.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// The items of a range in order.
    pub(crate) fn range(&self, bounds: Bounds<'_, T::Key>) -> Iter<'_, T> {
        Iter::new(self, bounds, false)
    }

    /// The live items of a range in order. Subtrees without any are skipped.
    pub(crate) fn live(&self, bounds: Bounds<'_, T::Key>) -> Iter<'_, T> {
        Iter::new(self, bounds, true)
    }
}
