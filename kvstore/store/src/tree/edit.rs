//! Inserts, updates or removes a single item of the B+ tree.

use std::sync::Arc;

use super::node::{Child, Inner, Node};
use super::{Count, Item, Tree};

/// Tells [`Tree::alter`] whether to keep, replace or remove the item at a key.
pub(crate) enum Change<T> {
    /// Keep the item in the tree, including any changes that the callback made to it in place.
    Keep,
    /// Insert the given item into the tree, replacing any item with the same key.
    Put(T),
    Remove,
}

impl<T: Item> Tree<T> {
    /// Inserts, updates or removes the item at `key` in a single descent of the tree.
    ///
    /// `change` receives the current item, if any, and returns what to do with the item, together
    /// with a result for the caller. A new item must have the key `key`.
    pub(crate) fn alter<R>(
        &mut self,
        key: &T::Key,
        change: impl FnOnce(Option<&mut T>) -> (Change<T>, R),
    ) -> R {
        let root = self
            .root
            .get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));

        // Record how the change affects the tree's item counts and where an item is inserted, in
        // order to update the totals and split the root afterwards.
        let mut edit = Edit {
            before: Count::default(),
            after: Count::default(),
            inserted_index: 0,
        };
        let result = edit.alter(Arc::make_mut(root), key, change);
        self.count = self.count + edit.after - edit.before;

        // If the root has overflowed, split it and grow the tree by one level.
        if let Some((separator, upper)) = Arc::make_mut(root).split(edit.inserted_index) {
            let lower = Child {
                node: Arc::clone(root),
                count: self.count - upper.count,
            };
            let inner = Inner {
                separators: vec![separator],
                children: vec![lower, upper],
            };
            *root = Arc::new(Node::Inner(inner));
        }

        self.shrink_root();
        result
    }

    /// Inserts an item into the tree, and returns the previous item with the same key, if any.
    pub(crate) fn insert(&mut self, item: T) -> Option<T> {
        // Clone the item, which is cheap, because `alter` borrows the key while the item moves into
        // the tree.
        let copy = item.clone();
        self.alter(copy.key(), move |current| match current {
            Some(current) => (Change::Keep, Some(std::mem::replace(current, item))),
            None => (Change::Put(item), None),
        })
    }

    pub(crate) fn remove(&mut self, key: &T::Key) -> Option<T> {
        self.get(key)?;
        self.alter(key, |current| (Change::Remove, current.cloned()))
    }

    /// Reduces the tree's height: drops an empty root, and replaces a root by its only child.
    pub(super) fn shrink_root(&mut self) {
        while let Some(root) = &mut self.root {
            match &**root {
                Node::Leaf(items) if items.is_empty() => self.root = None,
                Node::Inner(inner) if inner.children.is_empty() => self.root = None,
                Node::Inner(inner) if inner.children.len() == 1 => {
                    let only_child = Arc::clone(&inner.children[0].node);
                    *root = only_child;
                }
                _ => return,
            }
        }
    }
}

/// The effect of editing one item, which is passed from the leaf up to the root so that each node
/// can update its item counts and split if necessary.
struct Edit {
    /// The number of items and of live (not deleted) items at the edited key before the change.
    /// Each is 0 or 1.
    before: Count,
    /// The number of items and of live items at the edited key after the change.
    after: Count,
    /// The index of the latest insertion into a node, which decides where that node is split.
    inserted_index: usize,
}

impl Edit {
    fn alter<T: Item, R>(
        &mut self,
        node: &mut Node<T>,
        key: &T::Key,
        change: impl FnOnce(Option<&mut T>) -> (Change<T>, R),
    ) -> R {
        let inner = match node {
            Node::Leaf(items) => return self.alter_leaf(items, key, change),
            Node::Inner(inner) => inner,
        };

        let index = inner.index_of(key);
        let child = &mut inner.children[index];
        let node = Arc::make_mut(&mut child.node);
        let result = self.alter(node, key, change);
        child.count = child.count + self.after - self.before;

        if self.after.items < self.before.items {
            inner.merge_small(index);
        } else if let Some((separator, upper)) = node.split(self.inserted_index) {
            child.count = child.count - upper.count;
            inner.add(index, separator, upper);
            self.inserted_index = index + 1;
        }
        result
    }

    fn alter_leaf<T: Item, R>(
        &mut self,
        items: &mut Vec<T>,
        key: &T::Key,
        change: impl FnOnce(Option<&mut T>) -> (Change<T>, R),
    ) -> R {
        let place = items.binary_search_by(|item| item.key().cmp(key));
        let current = place.ok().and_then(|index| items.get_mut(index));
        self.before = current
            .as_ref()
            .map_or_else(Count::default, |item| Count::of(&**item));

        let (change, result) = change(current);
        match (change, place) {
            (Change::Put(item), Ok(index)) => items[index] = item,
            (Change::Put(item), Err(index)) => {
                items.insert(index, item);
                self.inserted_index = index;
            }
            (Change::Remove, Ok(index)) => drop(items.remove(index)),
            (Change::Keep, _) | (Change::Remove, Err(_)) => {}
        }

        // Count what the leaf holds at `key` after the edit, so that the tree's item counts can be
        // updated.
        let (Ok(index) | Err(index)) = place;
        let new_item = items.get(index).filter(|item| item.key() == key);
        self.after = new_item.map_or_else(Count::default, Count::of);
        result
    }
}
