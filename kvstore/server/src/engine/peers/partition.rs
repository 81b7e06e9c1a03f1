//! Simulated network partitions between members, for tests and drills.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Traffic from the local member to the remote member.
    To,
    /// Traffic from the remote member to the local member.
    From,
}

/// Blocks data on the connections that this member opens, without closing them.
///
/// Each member calls others over connections that it opened itself. To block a direction completely, cut `To`
/// at the sender and `From` at the receiver.
#[derive(Clone, Debug, Default)]
pub struct Partition(Arc<RwLock<BTreeSet<(u64, Direction)>>>);

impl Partition {
    /// Blocks the traffic to or from `member` until [`Partition::heal`] is called.
    pub fn cut(&self, member: u64, direction: Direction) {
        self.0
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert((member, direction));
    }

    /// Unblocks all connections.
    pub fn heal(&self) {
        self.0
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
    }

    pub(super) fn is_cut(&self, member: u64, direction: Direction) -> bool {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(&(member, direction))
    }
}
