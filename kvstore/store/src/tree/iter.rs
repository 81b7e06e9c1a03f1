//! Iteration over a range, from both ends.

use std::ops::Bound;

use super::node::{Inner, Node};
use super::{Bounds, Item, Tree};

/// The items of a range in order.
///
/// Each end is a path from the root to the next item. The number of remaining items says when the ends have
/// met.
pub(crate) struct Iter<'a, T: Item> {
    front: Path<'a, T>,
    back: Path<'a, T>,
    remaining: usize,
    live_only: bool,
}

impl<'a, T: Item> Iter<'a, T> {
    /// The remaining items of the current leaf, or of the next one. Includes items that are not live.
    pub(crate) fn next_leaf_items(&mut self) -> Option<&'a [T]> {
        while self.remaining > 0 {
            let items = std::mem::take(&mut self.front.items);
            if !items.is_empty() {
                let run = &items[..items.len().min(self.remaining)];
                self.remaining -= run.len();
                return Some(run);
            }
            if !self.front.move_to_leaf(true, false) {
                break;
            }
        }
        None
    }
}

/// The inner nodes on the path, each with the index of the child, and the remaining items of the leaf.
struct Path<'a, T: Item> {
    parents: Vec<(&'a Inner<T>, usize)>,
    items: &'a [T],
}

impl<'a, T: Item> Iter<'a, T> {
    pub(super) fn new(tree: &'a Tree<T>, bounds: Bounds<'_, T::Key>, live_only: bool) -> Self {
        let count = tree.count_range(bounds);
        let remaining = if live_only { count.live } else { count.items };
        let none = || Path {
            parents: Vec::new(),
            items: &[],
        };
        let Some(root) = tree.root.as_deref().filter(|_| remaining > 0) else {
            return Self {
                front: none(),
                back: none(),
                remaining: 0,
                live_only,
            };
        };
        let mut front = none();
        front.descend(root, |inner| match bounds.0 {
            Bound::Included(key) | Bound::Excluded(key) => inner.index_of(key),
            Bound::Unbounded => 0,
        });
        let skipped = front.items.partition_point(|item| match bounds.0 {
            Bound::Included(key) => item.key() < key,
            Bound::Excluded(key) => item.key() <= key,
            Bound::Unbounded => false,
        });
        front.items = &front.items[skipped..];
        let mut back = none();
        back.descend(root, |inner| match bounds.1 {
            Bound::Included(key) | Bound::Excluded(key) => inner.index_of(key),
            Bound::Unbounded => inner.children.len() - 1,
        });
        let kept = back.items.partition_point(|item| match bounds.1 {
            Bound::Included(key) => item.key() <= key,
            Bound::Excluded(key) => item.key() < key,
            Bound::Unbounded => true,
        });
        back.items = &back.items[..kept];
        Self {
            front,
            back,
            remaining,
            live_only,
        }
    }
}

impl<'a, T: Item> Path<'a, T> {
    /// Descends to a leaf. `choose` selects the child of each inner node.
    fn descend(&mut self, mut node: &'a Node<T>, choose: impl Fn(&Inner<T>) -> usize) {
        loop {
            match node {
                Node::Leaf(items) => return self.items = items,
                Node::Inner(inner) => {
                    let at = choose(inner);
                    self.parents.push((inner, at));
                    node = &inner.children[at].node;
                }
            }
        }
    }

    /// Moves to the next or previous leaf with items. Returns whether there is one.
    fn move_to_leaf(&mut self, forward: bool, live_only: bool) -> bool {
        while let Some((inner, at)) = self.parents.pop() {
            let has = |index: usize| {
                inner
                    .children
                    .get(index)
                    .is_some_and(|child| !live_only || child.count.live > 0)
            };
            let next = if forward {
                (at + 1..inner.children.len()).find(|at| has(*at))
            } else {
                (0..at).rfind(|at| has(*at))
            };
            let Some(next) = next else { continue };
            self.parents.push((inner, next));
            let has = |child: &super::node::Child<T>| !live_only || child.count.live > 0;
            self.descend(&inner.children[next].node, |inner| {
                let mut children = inner.children.iter();
                let found = if forward {
                    children.position(has)
                } else {
                    children.rposition(has)
                };
                found.unwrap_or(0)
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
            if !self.front.move_to_leaf(true, self.live_only) {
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
            if !self.back.move_to_leaf(false, self.live_only) {
                return None;
            }
        }
    }
}

impl<T: Item> ExactSizeIterator for Iter<'_, T> {}
