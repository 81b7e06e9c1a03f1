//! Defines notices, which ask other nodes to probe a failed or recovered node at once, and the
//! queue that limits their send rate.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, ObjectName};

use crate::NodeRef;

/// The maximum number of notices (node failure or recovery messages) to send at once. A larger
/// batch would overflow the socket buffer.
const BATCH_LEN: usize = 128;
/// The pause between two batches of node failure or recovery messages.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How many times each node failure or recovery message is sent, in case packets are lost.
const COPIES: u8 = 2;

/// A message that asks other nodes to probe a node or a cluster at once. Its text format is
/// `CLUSTER/NODE` or `CLUSTER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The node has stopped or resumed answering health probes.
    Node(NodeRef),
    /// Several nodes of the cluster have stopped or resumed answering health probes.
    Cluster(ClusterName),
}

impl Notice {
    /// Parses the node or cluster to probe from `CLUSTER/NODE` or `CLUSTER`. Returns `None` if a
    /// name is invalid.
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

/// One receiver of a notice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub receiver: NodeRef,
    /// How many more times the notice may be passed on within the receiver's cluster.
    pub hops: u8,
}

/// The node failure and recovery messages that are waiting to be sent. Each message is queued at
/// most once, so the number of probed nodes bounds the length of the queue.
#[derive(Clone, Debug, Default)]
pub(super) struct NoticeQueue {
    broadcasts: VecDeque<Broadcast>,
    next_batch: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Broadcast {
    notice: Notice,
    receivers: Vec<Delivery>,
    /// The index of the next node in `receivers` to notify. It is reset to 0 for each
    /// retransmission.
    sent: usize,
    copies_left: u8,
}

impl NoticeQueue {
    pub(super) fn push(&mut self, now: Instant, notice: Notice, receivers: Vec<Delivery>) {
        self.broadcasts
            .retain(|queued| queued.notice != notice || queued.receivers != receivers);
        // Queue the new message ahead of the retransmissions of older messages.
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

    /// Returns the next batch of at most [`BATCH_LEN`] messages with their receivers, or an empty
    /// list if the pause after the previous batch is not over yet.
    pub(super) fn due(&mut self, now: Instant) -> Vec<(Delivery, Notice)> {
        let mut batch = Vec::new();
        if self.next_batch.is_none_or(|due| now < due) {
            return batch;
        }

        for _ in 0..self.broadcasts.len() {
            let Some(mut broadcast) = self.broadcasts.pop_front() else {
                break;
            };
            let previous_len = batch.len();
            let receivers = broadcast.receivers[broadcast.sent..]
                .iter()
                .take(BATCH_LEN - previous_len);
            batch.extend(receivers.map(|receiver| (receiver.clone(), broadcast.notice.clone())));
            broadcast.sent += batch.len() - previous_len;

            if broadcast.sent < broadcast.receivers.len() {
                // The batch is full, so leave the remaining receivers for the next batch.
                self.broadcasts.push_front(broadcast);
                break;
            }
            if broadcast.copies_left > 1 {
                // Send the message to all receivers again later, in case packets were lost.
                self.broadcasts.push_back(Broadcast {
                    sent: 0,
                    copies_left: broadcast.copies_left - 1,
                    ..broadcast
                });
            }
        }

        self.next_batch = (!self.broadcasts.is_empty()).then_some(now + BATCH_INTERVAL);
        batch
    }
}
