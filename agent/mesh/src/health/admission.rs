//! Limits how many nodes get their first probe at the same time.
//!
//! A first probe has the full packet size, and often needs a WireGuard handshake. Thousands of them
//! would delay each other until live nodes time out.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::NodeRef;

/// The maximum number of nodes that have neither answered their first probes nor timed out.
pub(super) const MAX_NEW_TARGETS: usize = 200;
/// The minimum time between two first probes. A handshake takes about a fifth of it.
const MIN_GAP: Duration = Duration::from_micros(1500);

/// The nodes that wait for their first probe. They count as reachable in the meantime.
#[derive(Clone, Debug, Default)]
pub(super) struct Admission {
    /// The nodes that this node will keep probing. They go first.
    wanted: BTreeSet<NodeRef>,
    /// The nodes that are probed only because of a notice.
    reported: BTreeSet<NodeRef>,
    /// The earliest time for the next first probe.
    next_start: Option<Instant>,
}

/// A node whose first probe may be scheduled.
pub(super) struct Admitted {
    pub(super) node: NodeRef,
    pub(super) is_wanted: bool,
}

impl Admission {
    pub(super) fn is_empty(&self) -> bool {
        self.wanted.is_empty() && self.reported.is_empty()
    }

    pub(super) fn set_wanted(&mut self, nodes: BTreeSet<NodeRef>) {
        self.wanted = nodes;
    }

    pub(super) fn add_reported(&mut self, node: NodeRef) {
        self.reported.insert(node);
    }

    pub(super) fn is_reported(&self, node: &NodeRef) -> bool {
        self.reported.contains(node)
    }

    pub(super) fn retain_reported(&mut self, is_kept: impl Fn(&NodeRef) -> bool) {
        self.reported.retain(is_kept);
    }

    /// Removes the next node from the queue.
    pub(super) fn pop(&mut self) -> Option<Admitted> {
        let is_wanted = !self.wanted.is_empty();
        let node = self
            .wanted
            .pop_first()
            .or_else(|| self.reported.pop_first())?;
        Some(Admitted { node, is_wanted })
    }

    /// Reserves and returns the earliest time at which another first probe may be sent.
    pub(super) fn reserve_start(&mut self, now: Instant) -> Instant {
        let start = self.next_start.map_or(now, |next| next.max(now));
        self.next_start = Some(start + MIN_GAP);
        start
    }
}
