//! Remembers the nodes' applied epochs across a loss of the store. This module does no I/O.
//!
//! A node whose agent is down keeps its BPF maps, but cannot write its report into a rebuilt store.
//! Without a checkpoint, the node would look like a node without Landbridge, which needs no fence.
//! The reports themselves change too often to be backed up.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{Area, ClusterName, LandbridgeKey, LandbridgeRecord, ObjectName};
use serde::{Deserialize, Serialize};

/// The maximum number of node groups in a checkpoint, which has to fit into a `ConfigMap`.
const MAX_GROUPS: usize = 16;

/// The epoch of each cluster that one node has applied.
pub(super) type AppliedEpochs = BTreeMap<ClusterName, u64>;

/// A lower bound for the epochs that each node has applied.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    groups: Vec<NodeGroup>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NodeGroup {
    applied: AppliedEpochs,
    nodes: Vec<ObjectName>,
}

impl LandbridgeRecord for Checkpoint {}

impl Checkpoint {
    /// Returns the store key of the checkpoint, which is in the area that is backed up.
    pub(super) fn key() -> String {
        LandbridgeKey::new(Area::Config, &["epochs", "checkpoint"])
            .expect("the segments are valid")
            .to_string()
    }

    /// Groups the nodes by their epochs. If there are too many groups, the most advanced groups are
    /// merged, because the nodes that keep up differ only by seconds.
    pub(super) fn new(nodes: &BTreeMap<&ObjectName, &AppliedEpochs>) -> Self {
        let mut nodes_by_epochs: BTreeMap<&AppliedEpochs, Vec<ObjectName>> = BTreeMap::new();
        for (&node, &applied) in nodes {
            nodes_by_epochs
                .entry(applied)
                .or_default()
                .push(node.clone());
        }

        let mut groups = Vec::<NodeGroup>::new();
        for (applied, nodes) in nodes_by_epochs {
            let group = NodeGroup {
                applied: applied.clone(),
                nodes,
            };
            match groups.get_mut(MAX_GROUPS - 1) {
                Some(last_group) => last_group.merge(group),
                None => groups.push(group),
            }
        }

        Self { groups }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = (&ObjectName, &AppliedEpochs)> {
        self.groups
            .iter()
            .flat_map(|group| group.nodes.iter().map(|node| (node, &group.applied)))
    }
}

impl NodeGroup {
    /// Adds the nodes of another group, and keeps the older epoch of each cluster.
    fn merge(&mut self, other: Self) {
        self.nodes.extend(other.nodes);

        for (cluster, epoch) in other.applied {
            let oldest_epoch = self.applied.entry(cluster).or_insert(epoch);
            *oldest_epoch = epoch.min(*oldest_epoch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_small_and_never_ahead_of_a_node() {
        let reports: BTreeMap<ObjectName, AppliedEpochs> = (0..100)
            .map(|number| {
                let applied = [("a", number), ("b", 100 - number)]
                    .map(|(cluster, epoch)| (cluster.parse().unwrap(), epoch));
                (format!("n{number}").parse().unwrap(), applied.into())
            })
            .collect();

        let checkpoint = Checkpoint::new(&reports.iter().collect());

        assert_eq!(checkpoint.groups.len(), MAX_GROUPS);
        assert_eq!(checkpoint.nodes().count(), reports.len());
        for (node, saved) in checkpoint.nodes() {
            for (cluster, epoch) in &reports[node] {
                assert!(saved[cluster] <= *epoch, "{node} in {cluster}");
            }
        }
    }
}
