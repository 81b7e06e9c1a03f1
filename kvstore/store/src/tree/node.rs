//! The nodes of the store's B+ tree, and the operations that split and merge them.

use std::borrow::Borrow;
use std::sync::Arc;

use super::{Count, Item, NODE_LEN};

/// Two adjacent tree nodes are merged if they hold at most this many items or children in total.
/// The merged node then has room for insertions before it must be split again.
const MERGE_LEN: usize = NODE_LEN / 2;

#[derive(Clone)]
pub(super) enum Node<T: Item> {
    Leaf(Vec<T>),
    Inner(Inner<T>),
}

#[derive(Clone)]
pub(super) struct Inner<T: Item> {
    /// The keys that mark the boundaries between the key ranges of adjacent child nodes. There is
    /// one separator fewer than there are children.
    pub(super) separators: Vec<T::Separator>,
    pub(super) children: Vec<Child<T>>,
}

pub(super) struct Child<T: Item> {
    pub(super) node: Arc<Node<T>>,
    pub(super) count: Count,
}

impl<T: Item> Clone for Child<T> {
    fn clone(&self) -> Self {
        Self {
            node: Arc::clone(&self.node),
            count: self.count,
        }
    }
}

impl<T: Item> Child<T> {
    pub(super) fn new(node: Node<T>) -> Self {
        let count = node.count();
        Self {
            node: Arc::new(node),
            count,
        }
    }
}

impl<T: Item> Node<T> {
    /// Returns the number of items in a leaf, or the number of children of an inner node.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Inner(inner) => inner.children.len(),
        }
    }

    pub(super) fn count(&self) -> Count {
        match self {
            Self::Leaf(items) => items.iter().map(Count::of).sum(),
            Self::Inner(inner) => inner.children.iter().map(|child| child.count).sum(),
        }
    }

    #[cfg(test)]
    fn first(&self) -> Option<&T> {
        match self {
            Self::Leaf(items) => items.first(),
            Self::Inner(inner) => inner.children.first()?.node.first(),
        }
    }

    /// Splits a node that has more than [`NODE_LEN`] items or children. `self` keeps the lower keys.
    /// Returns the separator key and the new upper node, or `None` if no split is needed.
    ///
    /// `inserted_index` is the position of the last insertion. After an insertion at the end, the
    /// lower node stays full, because ascending keys would otherwise leave all nodes half full.
    pub(super) fn split(&mut self, inserted_index: usize) -> Option<(T::Separator, Child<T>)> {
        let len = self.len();
        if len <= NODE_LEN {
            return None;
        }

        let split_index = if inserted_index + 1 == len {
            len - 1
        } else {
            len / 2
        };

        match self {
            Self::Leaf(items) => {
                let separator = T::separator(&items[split_index - 1], &items[split_index]);
                let upper = items.split_off(split_index);
                items.shrink_to_fit();
                Some((separator, Child::new(Self::Leaf(upper))))
            }
            Self::Inner(inner) => {
                let children = inner.children.split_off(split_index);
                let separators = inner.separators.split_off(split_index);
                // The separator between the two halves moves up to the parent node.
                let separator = inner.separators.pop()?;
                let upper = Inner {
                    separators,
                    children,
                };
                Some((separator, Child::new(Self::Inner(upper))))
            }
        }
    }
}

impl<T: Item> Inner<T> {
    /// Returns the index of the child node whose key range contains `key`.
    pub(super) fn index_of(&self, key: &T::Key) -> usize {
        self.separators
            .partition_point(|separator| separator.borrow() <= key)
    }

    /// Returns the number of items in the subtrees of all children before `index`.
    pub(super) fn count_before(&self, index: usize) -> Count {
        self.children[..index].iter().map(|child| child.count).sum()
    }

    /// Inserts the node that was split off the child at `index`, directly after that child.
    pub(super) fn add(&mut self, index: usize, separator: T::Separator, child: Child<T>) {
        self.separators.insert(index, separator);
        self.children.insert(index + 1, child);
    }

    /// Removes the child at `index` if it is empty, or merges it with a neighbor if both are small.
    /// Returns whether the number of children has decreased.
    pub(super) fn merge_small(&mut self, index: usize) -> bool {
        // Treat a missing neighbor as full, so that it is never chosen for a merge.
        let child_len = |index: usize| {
            self.children
                .get(index)
                .map_or(NODE_LEN, |child| child.node.len())
        };
        if child_len(index) == 0 {
            self.children.remove(index);
            if !self.separators.is_empty() {
                self.separators.remove(index.saturating_sub(1));
            }
            return true;
        }

        if child_len(index) + child_len(index + 1) <= MERGE_LEN {
            self.merge_with_next(index);
            true
        } else if index > 0 && child_len(index - 1) + child_len(index) <= MERGE_LEN {
            self.merge_with_next(index - 1);
            true
        } else {
            false
        }
    }

    /// Merges the child node at `index + 1` into the child node at `index`.
    fn merge_with_next(&mut self, index: usize) {
        let upper = self.children.remove(index + 1);
        let separator = self.separators.remove(index);
        let lower = &mut self.children[index];
        lower.count = lower.count + upper.count;

        match (
            Arc::make_mut(&mut lower.node),
            Arc::unwrap_or_clone(upper.node),
        ) {
            (Node::Leaf(items), Node::Leaf(upper_items)) => items.extend(upper_items),
            (Node::Inner(inner), Node::Inner(upper_inner)) => {
                inner.separators.push(separator);
                inner.separators.extend(upper_inner.separators);
                inner.children.extend(upper_inner.children);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

/// Checks the invariants of a subtree and returns its depth.
#[cfg(test)]
pub(super) fn check<T: Item>(node: &Node<T>, is_root: bool) -> usize {
    assert!((1..=NODE_LEN).contains(&node.len()));
    match node {
        Node::Leaf(items) => {
            assert!(items.is_sorted_by(|one, other| one.key() < other.key()));
            0
        }
        Node::Inner(inner) => {
            assert!(!is_root || inner.children.len() > 1);
            assert_eq!(inner.separators.len() + 1, inner.children.len());
            let depths = inner.children.iter().enumerate().map(|(at, child)| {
                assert_eq!(child.count, child.node.count());
                if let Some(before) = at.checked_sub(1) {
                    let separator: &T::Key = inner.separators[before].borrow();
                    assert!(separator <= child.node.first().unwrap().key());
                    let last = super::Tree {
                        root: Some(Arc::clone(&inner.children[before].node)),
                        count: Count::default(),
                    };
                    assert!(last.last().unwrap().key() < separator);
                }
                check(&child.node, false)
            });
            let depths: Vec<usize> = depths.collect();
            assert!(depths.windows(2).all(|pair| pair[0] == pair[1]));
            depths[0] + 1
        }
    }
}
