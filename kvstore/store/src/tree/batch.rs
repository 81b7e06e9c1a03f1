//! Updates or removes a batch of items in a single tree traversal, instead of looking up each key
//! from the root.

use std::borrow::Borrow;
use std::iter::Peekable;
use std::sync::Arc;

use super::node::{Inner, Node};
use super::{Count, Item, Tree};

impl<T: Item> Tree<T> {
    /// Calls `change` on the item at each of `keys`, which must be sorted. Keys that are not in the
    /// tree are skipped. An item is removed from the tree if `change` returns `false`.
    pub(crate) fn alter_each<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k T::Key>,
        mut change: impl FnMut(&mut T) -> bool,
    ) where
        T::Key: 'k,
    {
        let Some(root) = &mut self.root else { return };
        let mut keys = keys.into_iter().peekable();
        self.count = alter_node(Arc::make_mut(root), &mut keys, None, &mut change);
        self.shrink_root();
    }
}

/// Calls `change` on a subtree's items for all `keys` less than `end`. Returns the new number of
/// items in the subtree.
fn alter_node<'k, T: Item>(
    node: &mut Node<T>,
    keys: &mut Peekable<impl Iterator<Item = &'k T::Key>>,
    end: Option<&T::Key>,
    change: &mut impl FnMut(&mut T) -> bool,
) -> Count
where
    T::Key: 'k,
{
    match node {
        Node::Leaf(items) => {
            alter_leaf(items, keys, end, change);
            items.iter().map(Count::of).sum()
        }
        Node::Inner(inner) => {
            alter_children(inner, keys, end, change);
            inner.children.iter().map(|child| child.count).sum()
        }
    }
}

/// Passes each of the sorted `keys` less than `end` down to the child of `inner` that covers the
/// key, then merges children that have become small.
fn alter_children<'k, T: Item>(
    inner: &mut Inner<T>,
    keys: &mut Peekable<impl Iterator<Item = &'k T::Key>>,
    end: Option<&T::Key>,
    change: &mut impl FnMut(&mut T) -> bool,
) where
    T::Key: 'k,
{
    let mut last_index = usize::MAX;
    while let Some(key) = keys.peek().copied() {
        if end.is_some_and(|end| key >= end) {
            break;
        }
        let index = inner.index_of(key);
        let end = inner.separators.get(index).map(Borrow::borrow).or(end);
        let child = &mut inner.children[index];
        child.count = alter_node(Arc::make_mut(&mut child.node), keys, end, change);
        debug_assert_ne!(index, last_index, "each child is visited once");
        last_index = index;
    }

    // Merge underfull child nodes only after all items have been changed, because a merge shifts
    // the indexes of the following children.
    let mut index = 0;
    while index < inner.children.len() {
        if !inner.merge_small(index) {
            index += 1;
        }
    }
}

fn alter_leaf<'k, T: Item>(
    items: &mut Vec<T>,
    keys: &mut Peekable<impl Iterator<Item = &'k T::Key>>,
    end: Option<&T::Key>,
    change: &mut impl FnMut(&mut T) -> bool,
) where
    T::Key: 'k,
{
    let mut next_key = || keys.next_if(|key| end.is_none_or(|end| *key < end));
    let mut key = next_key();

    // The requested keys and the leaf's items are both sorted, so match them in a single merge scan.
    items.retain_mut(|item| {
        while key.is_some_and(|key| key < item.key()) {
            key = next_key();
        }
        if key != Some(item.key()) {
            return true;
        }
        key = next_key();
        change(item)
    });

    // Any remaining requested keys in this leaf's range are not in the tree. Skip them, so that the
    // next leaf starts with its own keys.
    while key.is_some() {
        key = next_key();
    }
}
