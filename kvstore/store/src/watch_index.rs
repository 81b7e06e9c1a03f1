//! An index that finds the watchers whose key ranges contain a changed key.
//!
//! ```text
//!        ┌─► single keys: an ordered map ───────────┐
//! key ───┤                                          ├─► watchers
//!        └─► ranges: a treap, sorted by start, end ─┘
//! ```
//!
//! Invariants:
//! - Watchers of the same range share a node. So the tree has one node for each distinct range.
//! - A node's `max_end` is the maximum end in its subtree. A search skips subtrees that end too early.
//! - A node's priority is not below its children's. Priorities depend on a secret seed, so that no order of
//!   ranges can make the tree deep.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::KeyRange;

/// Identifies a watcher that is registered in a [`WatchIndex`]. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatcherId(u64);

/// An index of watchers by the key range that they watch, with a caller-defined value per watcher.
///
/// With n ranges, adding or removing a watcher takes O(log n). Finding the m watchers of a key
/// takes O((m + 1) log n).
#[derive(Debug)]
pub struct WatchIndex<T> {
    watched: BTreeMap<WatcherId, KeyRange>,
    single: BTreeMap<Bytes, Members<T>>,
    ranges: Link<T>,
    seed: u64,
    next: u64,
}

/// All watchers that watch the same key range, by watcher ID.
type Members<T> = BTreeMap<WatcherId, T>;
type Link<T> = Option<Box<Node<T>>>;

#[derive(Debug)]
struct Node<T> {
    span: Span,
    members: Members<T>,
    priority: u64,
    max_end: End,
    left: Link<T>,
    right: Link<T>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    start: Bytes,
    end: End,
}

/// The exclusive end of a range. The variant order makes `Unbounded` sort after every other end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => **end > *key,
            Self::Unbounded => true,
        }
    }
}

impl<T> WatchIndex<T> {
    /// Creates an empty watcher index. `seed` must be random and secret, so that clients cannot
    /// unbalance the tree of ranges.
    pub fn new(seed: u64) -> Self {
        Self {
            watched: BTreeMap::new(),
            single: BTreeMap::new(),
            ranges: None,
            seed,
            next: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.watched.len()
    }

    pub fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    /// Adds a watcher of `range`.
    pub fn register(&mut self, range: KeyRange, value: T) -> WatcherId {
        let id = WatcherId(self.next);
        self.next += 1;

        match &range {
            KeyRange::Single(key) => {
                self.single
                    .entry(key.clone())
                    .or_default()
                    .insert(id, value);
            }
            KeyRange::Between(..) | KeyRange::From(_) => {
                let span = Span::of(&range);
                if let Some(node) = find(&mut self.ranges, &span) {
                    node.members.insert(id, value);
                } else {
                    let priority = mix(self.seed.wrapping_add(id.0));
                    insert(&mut self.ranges, Node::new(span, priority, id, value));
                }
            }
        }

        self.watched.insert(id, range);
        id
    }

    /// Removes a watcher and returns its value. `None` if it is not registered.
    pub fn remove(&mut self, id: WatcherId) -> Option<T> {
        match self.watched.remove(&id)? {
            KeyRange::Single(key) => {
                let members = self.single.get_mut(&key)?;
                let value = members.remove(&id);
                if members.is_empty() {
                    self.single.remove(&key);
                }
                value
            }
            range => remove(&mut self.ranges, &Span::of(&range), id),
        }
    }

    /// Calls `visit` once for each watcher whose range contains `key`.
    pub fn matching<'a>(&'a self, key: &[u8], mut visit: impl FnMut(&'a T)) {
        if let Some(members) = self.single.get(key) {
            members.values().for_each(&mut visit);
        }
        stab(self.ranges.as_deref(), key, &mut visit);
    }
}

impl Span {
    /// Returns the start and the exclusive end of `range`, which must not be a single key.
    fn of(range: &KeyRange) -> Self {
        match range {
            KeyRange::Between(start, end) => Self {
                start: start.clone(),
                end: End::Before(end.clone()),
            },
            KeyRange::From(start) | KeyRange::Single(start) => Self {
                start: start.clone(),
                end: End::Unbounded,
            },
        }
    }
}

impl<T> Node<T> {
    fn new(span: Span, priority: u64, id: WatcherId, value: T) -> Box<Self> {
        let max_end = span.end.clone();
        let members = BTreeMap::from([(id, value)]);
        Box::new(Self {
            span,
            members,
            priority,
            max_end,
            left: None,
            right: None,
        })
    }

    /// Recalculates the highest range end in this node's subtree after a child has changed.
    fn update(&mut self) {
        let child_ends = self
            .left
            .iter()
            .chain(&self.right)
            .map(|node| &node.max_end);
        self.max_end = child_ends
            .max()
            .map_or(&self.span.end, |child_end| child_end.max(&self.span.end))
            .clone();
    }
}

fn find<'a, T>(mut link: &'a mut Link<T>, span: &Span) -> Option<&'a mut Node<T>> {
    while let Some(node) = link {
        match span.cmp(&node.span) {
            Ordering::Less => link = &mut node.left,
            Ordering::Greater => link = &mut node.right,
            Ordering::Equal => return Some(node),
        }
    }
    None
}

/// Inserts a node into the tree of watched ranges, which must not contain the node's range yet.
fn insert<T>(link: &mut Link<T>, mut new: Box<Node<T>>) {
    match link {
        Some(node) if node.priority >= new.priority => {
            let side = if new.span < node.span {
                &mut node.left
            } else {
                &mut node.right
            };
            insert(side, new);
            node.update();
        }
        _ => {
            (new.left, new.right) = split(link.take(), &new.span);
            new.update();
            *link = Some(new);
        }
    }
}

/// Splits a tree of watched ranges into the nodes that sort before `span` and the nodes after it.
fn split<T>(link: Link<T>, span: &Span) -> (Link<T>, Link<T>) {
    let Some(mut node) = link else {
        return (None, None);
    };
    if node.span < *span {
        let (before, after) = split(node.right.take(), span);
        node.right = before;
        node.update();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), span);
        node.left = after;
        node.update();
        (before, Some(node))
    }
}

/// Merges two trees of watched ranges. Every range in `before` must sort before every range in
/// `after`.
fn merge<T>(before: Link<T>, after: Link<T>) -> Link<T> {
    match (before, after) {
        (Some(mut before), Some(after)) if before.priority >= after.priority => {
            before.right = merge(before.right.take(), Some(after));
            before.update();
            Some(before)
        }
        (before @ Some(_), Some(mut after)) => {
            after.left = merge(before, after.left.take());
            after.update();
            Some(after)
        }
        (before, after) => before.or(after),
    }
}

fn remove<T>(link: &mut Link<T>, span: &Span, id: WatcherId) -> Option<T> {
    let node = link.as_mut()?;
    let value = match span.cmp(&node.span) {
        Ordering::Less => remove(&mut node.left, span, id),
        Ordering::Greater => remove(&mut node.right, span, id),
        Ordering::Equal => {
            let value = node.members.remove(&id);
            if node.members.is_empty() {
                let joined = merge(node.left.take(), node.right.take());
                *link = joined;
            }
            return value;
        }
    };
    node.update();
    value
}

/// Calls `visit` for each watcher in the subtree whose range contains `key` (a stabbing query).
fn stab<'a, T>(link: Option<&'a Node<T>>, key: &[u8], visit: &mut impl FnMut(&'a T)) {
    let Some(node) = link else { return };
    if !node.max_end.is_after(key) {
        return;
    }

    stab(node.left.as_deref(), key, visit);
    if *node.span.start <= *key {
        if node.span.end.is_after(key) {
            node.members.values().for_each(&mut *visit);
        }
        stab(node.right.as_deref(), key, visit);
    }
}

/// Turns consecutive numbers into pseudorandom ones (`SplitMix64`, Steele et al. 2014).
fn mix(number: u64) -> u64 {
    let z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn height<T>(link: Option<&Node<T>>) -> usize {
        link.map_or(0, |node| {
            1 + height(node.left.as_deref()).max(height(node.right.as_deref()))
        })
    }

    fn nodes<T>(link: Option<&Node<T>>) -> usize {
        link.map_or(0, |node| {
            1 + nodes(node.left.as_deref()) + nodes(node.right.as_deref())
        })
    }

    /// Ranges in ascending order, which would turn an unbalanced tree into a list.
    #[test]
    fn ascending_ranges_keep_the_tree_shallow() {
        let mut index = WatchIndex::new(7);
        let ids: Vec<_> = (0..10_000)
            .map(|number| {
                index.register(KeyRange::prefix(format!("{number:05}/").as_bytes()), number)
            })
            .collect();
        assert!(
            height(index.ranges.as_deref()) < 64,
            "{}",
            height(index.ranges.as_deref())
        );
        let mut found = Vec::new();
        index.matching(b"04711/a", |number| found.push(*number));
        assert_eq!(found, [4711]);
        for (number, id) in (0..).zip(ids) {
            assert_eq!(index.remove(id), Some(number));
        }
        assert!(index.is_empty() && index.ranges.is_none());
    }

    #[test]
    fn watchers_of_one_range_share_a_node() {
        let mut index = WatchIndex::new(7);
        let ids: Vec<_> = (0..1000)
            .map(|number| index.register(KeyRange::prefix(b"a"), number))
            .collect();
        assert_eq!((nodes(index.ranges.as_deref()), index.len()), (1, 1000));
        let mut count = 0;
        index.matching(b"ab", |_| count += 1);
        assert_eq!(count, 1000);
        assert_eq!(index.remove(ids[3]), Some(3));
        assert_eq!(index.remove(ids[3]), None);
    }

    #[derive(Clone, Debug)]
    enum Action {
        Register(Vec<u8>, Vec<u8>),
        Remove(prop::sample::Index),
    }

    fn any_key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0u8, 1, 0x61, 0x62, 0xff]), 0..4)
    }

    proptest! {
        /// After any sequence of registrations and removals, the search finds exactly the watchers whose
        /// range contains the key.
        #[test]
        fn search_finds_exactly_the_matching_watchers(
            actions in prop::collection::vec(
                prop_oneof![
                    3 => (any_key(), any_key()).prop_map(|(start, end)| Action::Register(start, end)),
                    1 => any::<prop::sample::Index>().prop_map(Action::Remove),
                ],
                0..60,
            ),
            keys in prop::collection::vec(any_key(), 1..20),
            seed in any::<u64>(),
        ) {
            let mut index = WatchIndex::new(seed);
            let mut all: Vec<(WatcherId, KeyRange)> = Vec::new();
            for action in actions {
                match action {
                    Action::Register(start, end) => {
                        let range = KeyRange::new(start.into(), end.into());
                        let id = index.register(range.clone(), index.next);
                        all.push((id, range));
                    }
                    Action::Remove(which) if !all.is_empty() => {
                        let (id, _) = all.swap_remove(which.index(all.len()));
                        prop_assert_eq!(index.remove(id), Some(id.0));
                    }
                    Action::Remove(_) => {}
                }
            }
            prop_assert_eq!(index.len(), all.len());
            for key in keys {
                let mut found = Vec::new();
                index.matching(&key, |id| found.push(*id));
                found.sort_unstable();
                let mut expected: Vec<u64> =
                    all.iter().filter(|(_, range)| range.contains(&key)).map(|(id, _)| id.0).collect();
                expected.sort_unstable();
                prop_assert_eq!(found, expected);
            }
        }
    }
}
