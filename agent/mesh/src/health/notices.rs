//! Notices between nodes, and the queue that paces them.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, ObjectName};

use crate::NodeRef;

/// Number of notices that are sent at once, and the pause after them. More would overflow the socket's buffer.
const BATCH_LEN: usize = 128;
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Each notice is sent this often, because packets get lost.
const COPIES: u8 = 2;

/// Asks other nodes to probe now. Its text is `CLUSTER/NODE` or `CLUSTER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The node has stopped or started to reply.
    Node(NodeRef),
    /// Several nodes of the cluster have.
    Cluster(ClusterName),
}

impl Notice {
    /// The reverse of `to_string`. `None` for invalid names.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text.split_once('/') {
            Some((cluster, node)) => Self::Node(NodeRef {
                cluster: ClusterName::new(cluster).ok()?,
                node: ObjectName::new(node).ok()?,
            }),
            None => Self::Cluster(ClusterName::new(text).ok()?),
        })
    }

    pub(super) const fn cluster(&self) -> &ClusterName {
        match self {
            Self::Node(NodeRef { cluster, .. }) | Self::Cluster(cluster) => cluster,
        }
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => node.fmt(f),
            Self::Cluster(cluster) => cluster.fmt(f),
        }
    }
}

/// Notices to send. It has each notice once, so the targets limit its length.
#[derive(Clone, Debug, Default)]
pub(super) struct NoticeQueue {
    broadcasts: VecDeque<Broadcast>,
    next_batch: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Broadcast {
    notice: Notice,
    receivers: Vec<NodeRef>,
    /// Number of receivers that have the current copy.
    sent: usize,
    copies_left: u8,
}

impl NoticeQueue {
    pub(super) fn push(&mut self, now: Instant, notice: Notice, receivers: Vec<NodeRef>) {
        self.broadcasts.retain(|queued| queued.notice != notice);
        // Before second copies of other notices.
        let place = self
            .broadcasts
            .partition_point(|queued| queued.copies_left == COPIES);
        self.broadcasts.insert(
            place,
            Broadcast {
                notice,
                receivers,
                sent: 0,
                copies_left: COPIES,
            },
        );
        self.next_batch.get_or_insert(now);
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.next_batch
    }

    pub(super) fn due(&mut self, now: Instant) -> Vec<(NodeRef, Notice)> {
        let mut batch = Vec::new();
        if self.next_batch.is_none_or(|due| now < due) {
            return batch;
        }
        for _ in 0..self.broadcasts.len() {
            let Some(mut first) = self.broadcasts.pop_front() else {
                break;
            };
            let before = batch.len();
            let receivers = first.receivers[first.sent..]
                .iter()
                .take(BATCH_LEN - before);
            batch.extend(receivers.map(|receiver| (receiver.clone(), first.notice.clone())));
            first.sent += batch.len() - before;
            if first.sent < first.receivers.len() {
                self.broadcasts.push_front(first);
                break;
            }
            if first.copies_left > 1 {
                self.broadcasts.push_back(Broadcast {
                    sent: 0,
                    copies_left: first.copies_left - 1,
                    ..first
                });
            }
        }
        self.next_batch = (!self.broadcasts.is_empty()).then_some(now + BATCH_INTERVAL);
        batch
    }
}
