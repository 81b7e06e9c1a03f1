//! Floods a notice through a large cluster, so that no node has to contact all others.
//!
//! The nodes of a cluster form a ring in name order. Each node passes a notice on once, to its
//! *neighbours* at the distances 1, 2, 4, 8 and so on. In a cluster of 5,000 nodes, a node has 13
//! neighbours, and a notice needs at most 12 hops. Each node can get a notice from 13 others, so
//! the notice also gets past a whole zone of dead nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::ClusterName;

use super::directory::Directory;
use super::notices::Notice;
use crate::NodeRef;

/// The hop limit with which a notice starts. It ends a flood even if packets are delayed for so
/// long that nodes no longer recognize them as duplicates.
pub(super) const MAX_HOPS: u8 = 20;

/// Remembers the notices that this node has passed on. When a cluster fails, thousands of nodes
/// report it, and each node passes on only one of these notices per interval.
#[derive(Clone, Debug)]
pub(super) struct Relay {
    /// The time for which a notice is not passed on again.
    interval: Duration,
    /// If notices about two nodes of a cluster arrive within this time, they become one notice
    /// about the cluster.
    escalation_window: Duration,
    last_notices: BTreeMap<ClusterName, Relayed>,
}

#[derive(Clone, Debug)]
struct Relayed {
    notice: Notice,
    sent_at: Instant,
}

impl Relay {
    pub(super) const fn new(interval: Duration, escalation_window: Duration) -> Self {
        Self {
            interval,
            escalation_window,
            last_notices: BTreeMap::new(),
        }
    }

    /// Returns the notice to pass on in place of `notice`, or `None` if that has just been done.
    pub(super) fn accept(&mut self, now: Instant, notice: &Notice) -> Option<Notice> {
        self.last_notices
            .retain(|_, last| now < last.sent_at + self.escalation_window);

        let cluster = notice.cluster();
        let last = self.last_notices.get(cluster);
        let notice = match last {
            Some(last) if last.notice != *notice => Notice::Cluster(cluster.clone()),
            _ => notice.clone(),
        };
        if last.is_some_and(|last| last.notice == notice && now < last.sent_at + self.interval) {
            return None;
        }

        let relayed = Relayed {
            notice: notice.clone(),
            sent_at: now,
        };
        self.last_notices.insert(cluster.clone(), relayed);
        Some(notice)
    }
}

/// Returns the nodes of its own cluster to which `this_node` passes notices on.
pub(super) fn neighbours<'a>(
    this_node: &NodeRef,
    directory: &'a Directory,
) -> impl Iterator<Item = &'a NodeRef> {
    let others = directory.nodes_of(&this_node.cluster);
    let position = directory.position(this_node);

    std::iter::successors(Some(1_usize), |distance| distance.checked_mul(2))
        .take_while(move |distance| *distance <= others.len())
        .map(move |distance| &others[(position + distance - 1) % others.len()].node)
}
