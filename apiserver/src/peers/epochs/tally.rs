//! Combines the epochs that the nodes have applied into one small record. Pure.
//!
//! The record waits for nodes that are only a little behind. A node that makes no progress is listed by name instead, so that it
//! cannot keep its whole cluster away from the pods with reused addresses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{Confirmations, NodeEpochs, ObjectName};

/// A node counts as stalled if its next write is this late.
const PATIENCE: Duration = Duration::from_secs(3);

/// The confirmations for the epochs of one cluster.
pub(super) struct Tally {
    confirmations: Confirmations,
    /// The nodes that have an older epoch than another node.
    lagging: BTreeMap<ObjectName, Lag>,
}

#[derive(Clone, Copy)]
struct Lag {
    epoch: u64,
    /// Since when the node lags with this epoch.
    since: Instant,
}

impl Tally {
    /// Continues with the record that is in the store.
    pub(super) const fn new(confirmations: Confirmations) -> Self {
        Self {
            confirmations,
            lagging: BTreeMap::new(),
        }
    }

    /// Takes the epoch of each node that has records of the cluster. Returns the confirmations if they have changed.
    pub(super) fn update(
        &mut self,
        applied: &BTreeMap<&ObjectName, u64>,
        now: Instant,
    ) -> Option<&Confirmations> {
        let newest = *applied.values().max()?;
        let patience = PATIENCE + NodeEpochs::write_interval(applied.len());
        let earlier_lags = std::mem::take(&mut self.lagging);

        let mut confirmed = newest;
        for (&node, &epoch) in applied {
            if epoch == newest {
                continue;
            }
            let lag = match earlier_lags.get(node) {
                Some(lag) if lag.epoch == epoch => *lag,
                _ => Lag { epoch, since: now },
            };
            self.lagging.insert(node.clone(), lag);

            // One node never lowers the epoch of the cluster, because that would cut running connections of the others.
            if epoch >= self.confirmations.epoch && now < lag.since + patience {
                confirmed = confirmed.min(epoch);
            }
        }

        let stalled = self
            .lagging
            .iter()
            .filter(|(_, lag)| lag.epoch < confirmed)
            .map(|(node, lag)| (node.clone(), lag.epoch))
            .collect();
        let confirmations = Confirmations {
            epoch: confirmed,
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
