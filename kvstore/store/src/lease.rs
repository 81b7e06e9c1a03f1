//! Leases and the keys that are attached to them. The leader's [`LeaseClock`](crate::LeaseClock) decides when
//! they expire.

use std::num::NonZeroI64;
use std::ops::Bound;
use std::sync::Arc;

use crate::tree::{Bounds, Change, Item, Tree};
use crate::versions::separator;
use crate::{KeyValue, StoreError};

/// The ID of a lease: any number except 0, which means "no lease" in etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LeaseId(NonZeroI64);

/// The error for a lease ID of 0, which etcd's API reserves for "no lease".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("0 is not a lease ID, it means no lease")]
pub struct InvalidLeaseId;

impl LeaseId {
    /// Creates a lease ID from its number in etcd's API.
    ///
    /// # Errors
    /// [`InvalidLeaseId`] for 0.
    pub fn new(id: i64) -> Result<Self, InvalidLeaseId> {
        NonZeroI64::new(id).map(Self).ok_or(InvalidLeaseId)
    }

    pub fn get(self) -> i64 {
        self.0.get()
    }
}

/// A key that is attached to a lease. It shares the store's current key-value pair, so that the
/// key's bytes are not copied.
#[derive(Clone, Debug)]
pub(crate) struct AttachedKey(KeyValue);

impl Item for AttachedKey {
    type Key = [u8];
    type Separator = Arc<[u8]>;

    fn key(&self) -> &[u8] {
        self.0.key()
    }

    fn separator(before: &Self, from: &Self) -> Arc<[u8]> {
        separator(before.key(), from.key())
    }
}

impl AttachedKey {
    /// Returns a lease's keys in order, prefetching them into the CPU cache one tree leaf at a
    /// time.
    ///
    /// Keys are scattered in memory, so sequential cache misses would dominate the cost. Touching
    /// every key of a leaf first lets the CPU fetch many keys in parallel.
    pub(crate) fn prefetched(attached: &Tree<Self>) -> impl Iterator<Item = &[u8]> {
        let mut items = attached.iter();
        let leaves = std::iter::from_fn(move || items.next_leaf_items());
        leaves.flat_map(|leaf| {
            std::hint::black_box(leaf.iter().fold(0, |sum, item| sum ^ item.0.first_bytes()));
            leaf.iter().map(Item::key)
        })
    }
}

#[derive(Clone, Debug)]
struct Lease {
    id: LeaseId,
    ttl_seconds: i64,
    keys: Tree<AttachedKey>,
}

impl Item for Lease {
    type Key = LeaseId;
    type Separator = LeaseId;

    fn key(&self) -> &LeaseId {
        &self.id
    }

    fn separator(_: &Self, from: &Self) -> LeaseId {
        from.id
    }
}

/// All leases of a store. A key is attached to at most one lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases(Tree<Lease>);

impl Leases {
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_seconds: i64) -> Result<(), StoreError> {
        if self.exists(id) {
            return Err(StoreError::LeaseExists);
        }
        self.0.insert(Lease {
            id,
            ttl_seconds,
            keys: Tree::default(),
        });
        Ok(())
    }

    /// Removes a lease and returns its keys in order.
    pub(crate) fn revoke(&mut self, id: LeaseId) -> Result<Tree<AttachedKey>, StoreError> {
        self.0
            .remove(&id)
            .map(|lease| lease.keys)
            .ok_or(StoreError::LeaseNotFound)
    }

    pub(crate) fn exists(&self, id: LeaseId) -> bool {
        self.0.get(&id).is_some()
    }

    pub(crate) fn ids(&self) -> impl DoubleEndedIterator<Item = LeaseId> {
        self.0.iter().map(|lease| lease.id)
    }

    pub(crate) fn last(&self) -> Option<LeaseId> {
        self.0.last().map(|lease| lease.id)
    }

    pub(crate) fn ttl_seconds(&self, id: LeaseId) -> Option<i64> {
        self.0.get(&id).map(|lease| lease.ttl_seconds)
    }

    pub(crate) fn keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.0
            .get(&id)
            .into_iter()
            .flat_map(|lease| lease.keys.iter())
            .map(Item::key)
    }

    /// Returns the first key attached to the lease that sorts at or after `from`.
    pub(crate) fn key_from(&self, id: LeaseId, from: &[u8]) -> Option<&[u8]> {
        let bounds: Bounds<'_, [u8]> = (Bound::Included(from), Bound::Unbounded);
        self.0.get(&id)?.keys.range(bounds).next().map(Item::key)
    }

    /// Moves a key from its old lease to its new lease after a put replaced version `previous` with
    /// `current`.
    pub(crate) fn put(&mut self, previous: Option<&KeyValue>, current: &KeyValue) {
        let old_lease = previous.and_then(KeyValue::lease);
        let new_lease = current.lease();
        if old_lease != new_lease
            && let Some(id) = old_lease
        {
            self.change(id, |keys| drop(keys.remove(current.key())));
        }
        if let Some(id) = new_lease {
            self.change(id, |keys| drop(keys.insert(AttachedKey(current.clone()))));
        }
    }

    /// Removes deleted keys from a lease. `keys` has to be sorted.
    pub(crate) fn detach<'k>(&mut self, id: LeaseId, keys: impl Iterator<Item = &'k [u8]>) {
        self.change(id, |attached| attached.alter_each(keys, |_| false));
    }

    fn change(&mut self, id: LeaseId, change: impl FnOnce(&mut Tree<AttachedKey>)) {
        self.0.alter(&id, |lease| {
            if let Some(lease) = lease {
                change(&mut lease.keys);
            }
            (Change::Keep, ())
        });
    }
}
