//! A double-ended iterator over a key range of the B+ tree.

use std::ops::Bound;

use super::node::{Child, Inner, Node};
use super::{Bounds, Item, Tree};

/// An iterator over the tree items in a key range, in key order.
///
/// It keeps a cursor at each end of the range, and counts the remaining items to detect when the
/// cursors have met.
pub(crate) struct Iter<'a, T: Item> {
    front: Path<'a, T>,
    back: Path<'a, T>,
    remaining: usize,
    live_only: bool,
}

impl<'a, T: Item> Iter<'a, T> {
    /// Returns the unvisited items of the current leaf, or of the next leaf if the current leaf is
    /// exhausted. The result includes items that stand for deleted keys.
    pub(crate) fn next_leaf_items(&mut self) -> Option<&'a [T]> {
        while self.remaining > 0 {
            let items = std::mem::take(&mut self.front.items);
            if !items.is_empty() {
                let run = &items[..items.len().min(self.remaining)];
                self.remaining -= run.len();
                return Some(run);
            }
            if !self.front.move_to_leaf(Direction::Forward, false) {
                break;
            }
        }
        None
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Forward,
    Backward,
}

/// A cursor in the tree: the inner nodes from the root to a leaf, each with the index of the child
/// that was followed, and the unvisited items of that leaf.
struct Path<'a, T: Item> {
    parents: Vec<(&'a Inner<T>, usize)>,
    items: &'a [T],
}

impl<'a, T: Item> Iter<'a, T> {
    pub(super) fn new(tree: &'a Tree<T>, bounds: Bounds<'_, T::Key>, live_only: bool) -> Self {
        let count = tree.count_range(bounds);
        let remaining = if live_only { count.live } else { count.items };

        let mut front = Path::empty();
        let mut back = Path::empty();
        if remaining > 0
            && let Some(root) = tree.root.as_deref()
        {
            let (start, end) = bounds;
            front.seek_start(root, start);
            back.seek_end(root, end);
        }

        Self {
            front,
            back,
            remaining,
            live_only,
        }
    }
}

impl<'a, T: Item> Path<'a, T> {
    fn empty() -> Self {
        Self {
            parents: Vec::new(),
            items: &[],
        }
    }

    /// Moves a new cursor to the lower bound of a key range.
    fn seek_start(&mut self, root: &'a Node<T>, start: Bound<&T::Key>) {
        self.descend(root, |inner| match start {
            Bound::Included(key) | Bound::Excluded(key) => inner.index_of(key),
            Bound::Unbounded => 0,
        });

        let start_index = self.items.partition_point(|item| match start {
            Bound::Included(key) => item.key() < key,
            Bound::Excluded(key) => item.key() <= key,
            Bound::Unbounded => false,
        });
        self.items = &self.items[start_index..];
    }

    /// Moves a new cursor to the upper bound of a key range.
    fn seek_end(&mut self, root: &'a Node<T>, end: Bound<&T::Key>) {
        self.descend(root, |inner| match end {
            Bound::Included(key) | Bound::Excluded(key) => inner.index_of(key),
            Bound::Unbounded => inner.children.len() - 1,
        });

        let end_index = self.items.partition_point(|item| match end {
            Bound::Included(key) => item.key() <= key,
            Bound::Excluded(key) => item.key() < key,
            Bound::Unbounded => true,
        });
        self.items = &self.items[..end_index];
    }

    /// Descends to a leaf. `choose` selects the child of each inner node.
    fn descend(&mut self, mut node: &'a Node<T>, choose: impl Fn(&Inner<T>) -> usize) {
        loop {
            match node {
                Node::Leaf(items) => return self.items = items,
                Node::Inner(inner) => {
                    let index = choose(inner);
                    self.parents.push((inner, index));
                    node = &inner.children[index].node;
                }
            }
        }
    }

    /// Moves to the adjacent leaf in `direction`, skipping leaves without live items if `live_only`
    /// is set. Returns `false` at the end of the tree.
    fn move_to_leaf(&mut self, direction: Direction, live_only: bool) -> bool {
        let has_items = |child: &Child<T>| !live_only || child.count.live > 0;

        // Climb the tree until a node has a sibling in `direction`, which must contain live items
        // if `live_only` is set. Then descend to that sibling's nearest leaf.
        while let Some((inner, index)) = self.parents.pop() {
            let has_items_at = |index: &usize| inner.children.get(*index).is_some_and(has_items);
            let sibling = match direction {
                Direction::Forward => (index + 1..inner.children.len()).find(has_items_at),
                Direction::Backward => (0..index).rfind(has_items_at),
            };
            let Some(sibling) = sibling else { continue };

            self.parents.push((inner, sibling));
            self.descend(&inner.children[sibling].node, |inner| {
                let mut children = inner.children.iter();
                let nearest_child = match direction {
                    Direction::Forward => children.position(has_items),
                    Direction::Backward => children.rposition(has_items),
                };
                nearest_child.unwrap_or(0)
            });
            return true;
        }
        false
    }
}

impl<'a, T: Item> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        if self.remaining == 0 {
            return None;
        }
        loop {
            while let Some((item, rest)) = self.front.items.split_first() {
                self.front.items = rest;
                if !self.live_only || item.is_live() {
                    self.remaining -= 1;
                    return Some(item);
                }
            }
            if !self.front.move_to_leaf(Direction::Forward, self.live_only) {
                return None;
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<'a, T: Item> DoubleEndedIterator for Iter<'a, T> {
    fn next_back(&mut self) -> Option<&'a T> {
        if self.remaining == 0 {
            return None;
        }
        loop {
            while let Some((item, rest)) = self.back.items.split_last() {
                self.back.items = rest;
                if !self.live_only || item.is_live() {
                    self.remaining -= 1;
                    return Some(item);
                }
            }
            if !self.back.move_to_leaf(Direction::Backward, self.live_only) {
                return None;
            }
        }
    }
}

impl<T: Item> ExactSizeIterator for Iter<'_, T> {}
