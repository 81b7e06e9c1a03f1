//! Summarizes in one small record how far the local nodes have applied a cluster's changes.
//! Progress is measured in epochs, which are numbered markers between the changes. This module does
//! no I/O.
//!
//! A node may reach a pod that reuses an IP only once the summary shows that the node knows about
//! the reuse. The summary gives one epoch for all nodes, and so waits for nodes that are slightly
//! behind. A node that makes no progress is listed separately, so that it cannot hold up the
//! others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{Confirmations, NodeEpochs, ObjectName};

/// A lagging node counts as stalled if its next progress report is overdue by this time.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long agents may need to reconnect to a rebuilt store. This is twice their longest backoff.
const RECONNECT_TIME: Duration = Duration::from_secs(10);

/// Tracks how far the local nodes have applied the changes of one cluster.
pub(super) struct Tally {
    confirmations: Confirmations,
    /// The nodes that have applied fewer of the cluster's changes than the most advanced node.
    lagging: BTreeMap<ObjectName, Lag>,
    first_update_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Lag {
    epoch: u64,
    /// When the node was first seen lagging behind. The time is reset when the node makes progress.
    since: Instant,
}

impl Tally {
    /// Resumes tracking the nodes' progress from `confirmations`, the last summary in the store.
    pub(super) const fn new(confirmations: Confirmations) -> Self {
        Self {
            confirmations,
            lagging: BTreeMap::new(),
            first_update_at: None,
        }
    }

    /// Recomputes the summary of how far the local nodes have applied a cluster's changes, and
    /// returns it if it has changed. `applied` holds each node's position as an epoch number.
    ///
    /// The summary confirms the oldest epoch among the nodes that are making progress. Nodes that
    /// are further behind are listed as stalled.
    pub(super) fn update(
        &mut self,
        applied: &BTreeMap<&ObjectName, u64>,
        now: Instant,
    ) -> Option<&Confirmations> {
        let newest_epoch = *applied.values().max()?;
        let patience = PATIENCE + NodeEpochs::write_interval(applied.len());
        let earlier_lags = std::mem::take(&mut self.lagging);

        let mut confirmed_epoch = newest_epoch;
        for (&node, &epoch) in applied {
            if epoch == newest_epoch {
                continue;
            }
            let lag = match earlier_lags.get(node) {
                Some(lag) if lag.epoch == epoch => *lag,
                _ => Lag { epoch, since: now },
            };
            self.lagging.insert(node.clone(), lag);

            // The progress reported for the whole cluster is that of its slowest node. Leave out
            // nodes that have stalled or are behind the previous report, because reporting less
            // progress than before would cut the established connections of other nodes.
            let has_confirmed_epoch = epoch >= self.confirmations.epoch;
            let is_making_progress = now < lag.since + patience;
            if has_confirmed_epoch && is_making_progress {
                confirmed_epoch = confirmed_epoch.min(epoch);
            }
        }

        // A rebuilt store has lost the previous summary, and has only the backed-up epochs of agents
        // that are still reconnecting. Reporting those epochs would also cut established connections.
        let is_first_summary = self.confirmations.epoch == 0;
        let reports_due_at = *self.first_update_at.get_or_insert(now) + RECONNECT_TIME + patience;
        if is_first_summary && !self.lagging.is_empty() && now < reports_due_at {
            return None;
        }

        let stalled = self
            .lagging
            .iter()
            .filter(|(_, lag)| lag.epoch < confirmed_epoch)
            .map(|(node, lag)| (node.clone(), lag.epoch))
            .collect();
        let confirmations = Confirmations {
            epoch: confirmed_epoch,
            stalled,
        }
        .limited();
        if confirmations == self.confirmations {
            return None;
        }

        self.confirmations = confirmations;
        Some(&self.confirmations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_node_holds_back_only_itself() {
        let nodes: [ObjectName; 2] = ["a1", "a2"].map(|name| name.parse().unwrap());
        let start = Instant::now();
        let mut tally = Tally::new(Confirmations::default());

        for (seconds, applied, confirmed, what) in [
            (0, [5, 5], [5, 5], "all nodes agree"),
            (60, [6, 5], [5, 5], "a node is late"),
            (62, [7, 6], [6, 6], "it follows"),
            (64, [8, 6], [6, 6], "its progress has given it more time"),
            (66, [8, 6], [8, 6], "it has stalled"),
            (67, [9, 7], [9, 7], "it catches up"),
            (68, [9, 9], [9, 9], "it is current again"),
        ] {
            let applied = nodes.iter().zip(applied).collect();
            let now = start + Duration::from_secs(seconds);
            tally.update(&applied, now);

            let found = nodes
                .each_ref()
                .map(|node| tally.confirmations.epoch_of(node));
            assert_eq!(found, confirmed, "{what}");

            let mut successor = Tally::new(tally.confirmations.clone());
            assert_eq!(
                successor.update(&applied, now),
                None,
                "a new publisher changes nothing when {what}"
            );
        }
    }

    #[test]
    fn a_rebuilt_store_waits_for_the_agents_to_reconnect() {
        let nodes: [ObjectName; 3] = ["a1", "a2", "a3"].map(|name| name.parse().unwrap());
        let start = Instant::now();
        let mut tally = Tally::new(Confirmations::default());

        // Epoch 5 comes from the backup. The agent of a2 reconnects late, and a3 has no agent.
        for (seconds, applied, confirmed) in [
            (0, [9, 5, 5], None),
            (6, [9, 5, 5], None),
            (7, [9, 9, 5], None),
            (20, [9, 9, 5], Some([9, 9, 5])),
        ] {
            let applied = nodes.iter().zip(applied).collect();
            let summary = tally.update(&applied, start + Duration::from_secs(seconds));

            let found = summary.map(|summary| nodes.each_ref().map(|node| summary.epoch_of(node)));
            assert_eq!(found, confirmed, "after {seconds} s");
        }
    }
}
