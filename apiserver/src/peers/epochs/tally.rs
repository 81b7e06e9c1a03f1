//! Combines the epochs (markers in a cluster's record stream) that the nodes have applied into one
//! small record. This module does no I/O.
//!
//! An epoch is not confirmed while a node is only slightly behind. A node that makes no progress is
//! listed by name instead, so that it cannot block its whole cluster from pods with reused IPs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{Confirmations, NodeEpochs, ObjectName};

/// A lagging node counts as stalled if its next progress report is overdue by this time.
const PATIENCE: Duration = Duration::from_secs(3);

/// Tracks how far the local nodes have applied the epochs (markers in the record stream) of one
/// cluster.
pub(super) struct Tally {
    confirmations: Confirmations,
    /// The nodes that have applied fewer of the cluster's changes than the most advanced node.
    lagging: BTreeMap<ObjectName, Lag>,
}

#[derive(Clone, Copy)]
struct Lag {
    epoch: u64,
    /// When the node was first seen lagging behind. The time is reset when the node makes progress.
    since: Instant,
}

impl Tally {
    /// Starts tracking the sync progress of nodes from the confirmation record that is in the store.
    pub(super) const fn new(confirmations: Confirmations) -> Self {
        Self {
            confirmations,
            lagging: BTreeMap::new(),
        }
    }

    /// Recomputes the epoch (a marker in the cluster's record stream) that the local nodes confirm,
    /// from the latest epoch that each node has `applied`. Returns the record if it has changed.
    ///
    /// The confirmed epoch is the oldest epoch among the nodes that are making progress. Nodes
    /// that are further behind are listed as stalled.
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

            // Do not wait for a node that is behind the progress already confirmed. Withdrawing a
            // confirmation would cut the established connections of other nodes.
            let has_confirmed_epoch = epoch >= self.confirmations.epoch;
            let is_making_progress = now < lag.since + patience;
            if has_confirmed_epoch && is_making_progress {
                confirmed_epoch = confirmed_epoch.min(epoch);
            }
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
}
