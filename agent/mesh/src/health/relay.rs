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
use crate::{Named, NodeRef};

/// The hop limit with which a notice starts. It ends a flood even if packets are delayed for so
/// long that nodes no longer recognize them as duplicates.
pub(super) const MAX_HOPS: u8 = 20;

/// The number of nodes of a cluster about which notices are passed on within the escalation window.
/// Notices about further nodes become one notice about the cluster.
const MAX_NODES: usize = 4;

/// Remembers the notices that this node has passed on. When a cluster fails, thousands of nodes
/// report it, and each node passes on only a few of these notices.
#[derive(Clone, Debug)]
pub(super) struct Relay {
    /// The time for which a notice is not passed on again.
    interval: Duration,
    escalation_window: Duration,
    /// The notices about each cluster that were passed on within the escalation window.
    recent: BTreeMap<ClusterName, Vec<Relayed>>,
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
            recent: BTreeMap::new(),
        }
    }

    /// Returns the notice to pass on in place of `notice`, or `None` if that has just been done.
    pub(super) fn accept(&mut self, now: Instant, notice: &Notice) -> Option<Notice> {
        self.recent.retain(|_, notices| {
            notices.retain(|relayed| now < relayed.sent_at + self.escalation_window);
            !notices.is_empty()
        });

        let cluster = notice.cluster();
        let recent = self.recent.entry(cluster.clone()).or_default();
        let is_known = recent.iter().any(|relayed| relayed.notice == *notice);
        let notice = if is_known || recent.len() < MAX_NODES {
            notice.clone()
        } else {
            Notice::Cluster(cluster.clone())
        };

        match recent.iter_mut().find(|relayed| relayed.notice == notice) {
            Some(relayed) if now < relayed.sent_at + self.interval => return None,
            Some(relayed) => relayed.sent_at = now,
            None => recent.push(Relayed {
                notice: notice.clone(),
                sent_at: now,
            }),
        }
        Some(notice)
    }
}

/// Returns the nodes of its own cluster to which `this_node` passes notices on.
pub(super) fn neighbours<'a>(
    this_node: &NodeRef,
    directory: &'a Directory,
) -> impl Iterator<Item = &'a NodeRef> {
    let others = directory.of_cluster(&this_node.cluster);
    let position = directory.position(this_node);

    std::iter::successors(Some(1_usize), |distance| distance.checked_mul(2))
        .take_while(move |distance| *distance <= others.len())
        .map(move |distance| others[(position + distance - 1) % others.len()].name())
}
