//! Changes a single item.

use std::sync::Arc;

use super::node::{Child, Inner, Node};
use super::{Count, Item, Tree};

/// What to do with the item at a key.
pub(crate) enum Change<T> {
    /// Keep the item, including any changes that were made to it in place.
    Keep,
    /// Insert the given item, replacing any existing item.
    Put(T),
    Remove,
}

impl<T: Item> Tree<T> {
    /// Changes the item at `key` in one descent. `change` gets the current item. An item that it puts must
    /// have the same key.
    pub(crate) fn alter<R>(
        &mut self,
        key: &T::Key,
        change: impl FnOnce(Option<&mut T>) -> (Change<T>, R),
    ) -> R {
        let root = self
            .root
            .get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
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

    /// Inserts an item, and returns the one that it replaces.
    pub(crate) fn insert(&mut self, item: T) -> Option<T> {
        // `alter` borrows the key while the item moves into the tree. Items are cheap to clone.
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

    /// Removes a root without items, and roots with a single child.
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

/// State of a change while it returns from the leaf to the root.
struct Edit {
    /// What the edited item contributed to the tree's item counts before the change.
    before: Count,
    /// What the edited item contributes to the tree's item counts after the change.
    after: Count,
    /// Index of the item or child that was inserted into the previous node, if any.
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

        // Look the item up again, because it may have been added, changed or removed.
        let (Ok(index) | Err(index)) = place;
        let new_item = items.get(index).filter(|item| item.key() == key);
        self.after = new_item.map_or_else(Count::default, Count::of);
        result
    }
}
