//! Keeps a namespace from exhausting a pool that all namespaces share, such as the node ports.
//!
//! - The last eighth of a pool is its reserve. A namespace gets an item from the reserve only if it
//!   then holds at most 1/64 of the pool, or a single item.
//! - The rule applies only to new allocations, so a namespace never loses an item because of it.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::ObjectName;

/// Smaller pools have no reserve, because they are usually sized for a known set of services.
const MIN_CAPACITY: u128 = 16;

/// The error for an allocation that would use the items that are reserved for other namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the last {reserve} of {capacity} {items} are reserved for namespaces that need at most {small_share}"
)]
pub struct Reserved {
    items: &'static str,
    capacity: u128,
    reserve: u128,
    small_share: u128,
}

/// The size of a pool, and the number of items that all namespaces hold together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolUsage {
    /// The plural name of the pool's items, for use in messages.
    pub(crate) items: &'static str,
    pub(crate) capacity: u128,
    pub(crate) used: usize,
}

impl PoolUsage {
    /// Checks whether a namespace that has `held` items may get another item. A full pool passes
    /// this check, because its allocator reports the exhaustion.
    pub(crate) fn check_reserve(self, held: usize) -> Result<(), Reserved> {
        let reserve = self.capacity / 8;
        let small_share = (self.capacity / 64).max(1);
        let free = self.capacity.saturating_sub(self.used as u128);

        let needs_reserve = self.capacity >= MIN_CAPACITY && (1..=reserve).contains(&free);
        if needs_reserve && held as u128 >= small_share {
            return Err(Reserved {
                items: self.items,
                capacity: self.capacity,
                reserve,
                small_share,
            });
        }
        Ok(())
    }
}

/// Counts the items of a pool that each namespace holds.
#[derive(Debug)]
pub(crate) struct SharedPool {
    usage: PoolUsage,
    held: BTreeMap<ObjectName, usize>,
}

impl SharedPool {
    /// Creates a pool. `holders` yields the namespace of each item that is already allocated.
    pub(crate) fn new<'a>(
        items: &'static str,
        capacity: u128,
        holders: impl IntoIterator<Item = &'a ObjectName>,
    ) -> Self {
        let mut pool = Self {
            usage: PoolUsage {
                items,
                capacity,
                used: 0,
            },
            held: BTreeMap::new(),
        };
        for namespace in holders {
            pool.add(namespace);
        }
        pool
    }

    /// Counts one more item for `namespace`.
    pub(crate) fn add(&mut self, namespace: &ObjectName) {
        self.usage.used += 1;
        *self.held.entry(namespace.clone()).or_default() += 1;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.usage.used as u128 >= self.usage.capacity
    }

    /// Checks whether `namespace` may get another item. See [`PoolUsage::check_reserve`].
    pub(crate) fn check_reserve(&self, namespace: &ObjectName) -> Result<(), Reserved> {
        let held = self.held.get(namespace).copied().unwrap_or_default();
        self.usage.check_reserve(held)
    }
}
