//! A semaphore whose permits one holder cannot take all.
//!
//! A connection takes a file descriptor, and so does a segment of the log: a client that took the last one
//! would stop the store. So connections are limited, and neither a user nor, before the handshake, an IP
//! address can use up the limit. The share of one holder is large nevertheless: all agents of a remote
//! cluster are one user, and so are all clients without a certificate.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// One of so many permits is reserved for other holders.
const RESERVED_SHARE: usize = 8;

/// Permits, and how many of them each holder has. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct FairSemaphore<Holder: Ord> {
    permits: usize,
    acquired: Arc<Mutex<BTreeMap<Holder, usize>>>,
}

/// A permit, given back when this is dropped.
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

    /// Returns a permit, or `None` if all are taken or `holder` has its share.
    pub(crate) fn try_acquire(&self, holder: Holder) -> Option<FairPermit<Holder>> {
        let mut acquired = self.acquired();
        let total: usize = acquired.values().sum();
        let own = acquired.get(&holder).copied().unwrap_or(0);
        let share = (self.permits - self.permits.div_ceil(RESERVED_SHARE)).max(1);
        if total >= self.permits || own >= share {
            return None;
        }
        acquired.insert(holder.clone(), own + 1);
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
        if let Some(own) = acquired.get_mut(&self.holder) {
            *own -= 1;
            if *own == 0 {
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
