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

/// Simulates a network partition by blocking data on the connections that this Raft member opens,
/// without closing them.
///
/// Connections that other members open are not affected. To block all traffic from member A to
/// member B, cut the direction `To` on A and the direction `From` on B.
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
