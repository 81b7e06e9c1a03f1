//! Keeps the partial copies of peers from filling the local store.
//!
//! A tenant's policy can select every pod in the mesh, and a full store would refuse the records of
//! all tenants. So a copy grows only while the store has room. A copy that is growing counts with the
//! size that it may reach, because all peers get a new plan at the same time.
//!
//! The budget never removes a copied record, and does not hold up changes within a copy.

use std::fmt;
use std::sync::Arc;

use landbridge_kvstore_schema::{Growth, Usage};
use tokio::sync::watch;

/// The bytes that the pods of one node may take in the store: Kubernetes' default of 110 pods, each
/// with two addresses of 400 bytes.
const BYTES_PER_NODE: usize = 110 * 2 * 400;
/// One peer reserves at most this fraction of the store, however many nodes it claims to have.
const MAX_RESERVATION_DIVISOR: usize = 4;

/// Decides whether a copy may grow. Clones share their reservations.
#[derive(Clone)]
pub struct CopyBudget {
    read_store_size: Arc<dyn Fn() -> Usage + Send + Sync>,
    /// The bytes that are set aside for growing copies. Receivers are notified when this falls.
    reserved_bytes: watch::Sender<usize>,
}

/// Why a copy may not grow now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    /// Other copies are growing, and may need the remaining room.
    Reserved,
    /// The store has no room for this kind of growth.
    NoRoom(Growth),
}

/// Room in the store that is set aside until this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    bytes: usize,
    reserved_bytes: watch::Sender<usize>,
}

impl CopyBudget {
    /// `read_store_size` returns the current size of the local store and its limit, in bytes.
    pub fn new(read_store_size: impl Fn() -> Usage + Send + Sync + 'static) -> Self {
        Self {
            read_store_size: Arc::new(read_store_size),
            reserved_bytes: watch::Sender::new(0),
        }
    }

    /// Returns a budget that allows all growth.
    pub fn unlimited() -> Self {
        Self::new(|| Usage {
            used: 0,
            capacity: usize::MAX,
        })
    }

    /// Sets aside room for the copy of a peer with `node_count` nodes.
    pub(super) fn reserve(
        &self,
        growth: Growth,
        node_count: usize,
    ) -> Result<Reservation, Shortage> {
        let store = (self.read_store_size)();
        let bytes = (node_count * BYTES_PER_NODE).min(store.capacity / MAX_RESERVATION_DIVISOR);

        // The check and the update need the channel's lock. Nobody waits for a new reservation, so
        // the receivers are not notified.
        let mut decision = Ok(());
        self.reserved_bytes.send_if_modified(|reserved_bytes| {
            decision = check_room(growth, store, *reserved_bytes);
            if decision.is_ok() {
                *reserved_bytes += bytes;
            }
            false
        });

        decision.map(|()| Reservation {
            bytes,
            reserved_bytes: self.reserved_bytes.clone(),
        })
    }

    /// Returns a channel that changes whenever a reservation ends.
    pub(super) fn releases(&self) -> watch::Receiver<usize> {
        self.reserved_bytes.subscribe()
    }
}

impl fmt::Debug for CopyBudget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CopyBudget").finish_non_exhaustive()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved_bytes
            .send_modify(|reserved_bytes| *reserved_bytes -= self.bytes);
    }
}

const fn check_room(growth: Growth, store: Usage, reserved_bytes: usize) -> Result<(), Shortage> {
    let limit = growth.limit(store.capacity);

    if store.used >= limit {
        Err(Shortage::NoRoom(growth))
    } else if store.used + reserved_bytes >= limit {
        Err(Shortage::Reserved)
    } else {
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the budget of a store with room for the pods of 100 nodes.
    pub(in crate::watcher) fn budget(used_percent: usize) -> CopyBudget {
        CopyBudget::new(move || Usage {
            used: used_percent * BYTES_PER_NODE,
            capacity: 100 * BYTES_PER_NODE,
        })
    }

    #[test]
    fn broad_needs_leave_room_for_named_namespaces() {
        // Each row has the used percentage of the store, the kind of growth, and the refusal.
        let rows = [
            (49, Growth::Broad, None),
            (50, Growth::Broad, Some(Shortage::NoRoom(Growth::Broad))),
            (74, Growth::Named, None),
            (75, Growth::Named, Some(Shortage::NoRoom(Growth::Named))),
        ];
        for (used_percent, growth, expected) in rows {
            let result = budget(used_percent).reserve(growth, 1);
            assert_eq!(result.err(), expected, "{growth:?} at {used_percent} %");
        }
    }

    #[test]
    fn a_copy_waits_while_others_may_need_the_room() {
        let budget = budget(30);
        let releases = budget.releases();

        let first = budget.reserve(Growth::Broad, 10).unwrap();
        let _second = budget.reserve(Growth::Broad, 10).unwrap();
        let third = budget.reserve(Growth::Broad, 10);
        assert_eq!(third.err(), Some(Shortage::Reserved));
        assert!(!releases.has_changed().unwrap());

        drop(first);
        assert!(releases.has_changed().unwrap());
        assert!(budget.reserve(Growth::Broad, 10).is_ok());
    }
}
