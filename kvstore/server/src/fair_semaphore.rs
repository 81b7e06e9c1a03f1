//! A semaphore that keeps a single holder from taking all permits.
//!
//! Connections and log segments both need file descriptors, so a client that took the last
//! descriptor would stop the store. Connections are therefore limited, and no single user (or IP
//! address, before the handshake) can use up the limit. A holder's share is still large, because
//! all agents of a remote cluster count as one user, and so do all clients without a certificate.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A single client must leave `1 / RESERVED_SHARE` of the semaphore's permits to other clients.
const RESERVED_SHARE: usize = 8;

/// A semaphore that tracks how many permits each holder has. Clones share the same permits.
#[derive(Clone, Debug)]
pub(crate) struct FairSemaphore<Holder: Ord> {
    permits: usize,
    acquired: Arc<Mutex<BTreeMap<Holder, usize>>>,
}

/// A permit that returns to its semaphore when it is dropped.
#[derive(Debug)]
pub(crate) struct FairPermit<Holder: Ord> {
    semaphore: FairSemaphore<Holder>,
    holder: Holder,
}

impl<Holder: Ord + Clone> FairSemaphore<Holder> {
    pub(crate) fn new(permits: usize) -> Self {
        Self {
            permits,
            acquired: Arc::default(),
        }
    }

    /// Acquires a semaphore permit for `holder`, such as a user or an IP address. Returns `None` if
    /// all permits are taken, or if `holder` already has its maximum share.
    pub(crate) fn try_acquire(&self, holder: Holder) -> Option<FairPermit<Holder>> {
        let mut acquired = self.acquired();
        let total: usize = acquired.values().sum();
        let held_permits = acquired.get(&holder).copied().unwrap_or(0);
        let per_holder_limit = (self.permits - self.permits.div_ceil(RESERVED_SHARE)).max(1);
        if total >= self.permits || held_permits >= per_holder_limit {
            return None;
        }

        acquired.insert(holder.clone(), held_permits + 1);
        Some(FairPermit {
            semaphore: self.clone(),
            holder,
        })
    }
}

impl<Holder: Ord> FairSemaphore<Holder> {
    fn acquired(&self) -> MutexGuard<'_, BTreeMap<Holder, usize>> {
        self.acquired.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<Holder: Ord> Drop for FairPermit<Holder> {
    fn drop(&mut self) {
        let mut acquired = self.semaphore.acquired();
        if let Some(held_permits) = acquired.get_mut(&self.holder) {
            *held_permits -= 1;
            if *held_permits == 0 {
                acquired.remove(&self.holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_holder_leaves_permits_to_others_and_returns_its_own() {
        let semaphore = FairSemaphore::new(16);
        let mut permits: Vec<FairPermit<&str>> =
            std::iter::from_fn(|| semaphore.try_acquire("one")).collect();
        assert_eq!(permits.len(), 14);
        permits.extend(std::iter::from_fn(|| semaphore.try_acquire("other")));
        assert_eq!(permits.len(), 16);
        assert!(semaphore.try_acquire("third").is_none());
        permits.remove(0);
        assert!(semaphore.try_acquire("one").is_some());
        drop(permits);
        assert!(semaphore.acquired().is_empty());
    }
}
