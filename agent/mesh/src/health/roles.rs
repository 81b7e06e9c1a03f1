//! Decides which targets a node watches, which means probes at every interval. All nodes of a
//! cluster apply the same rules, so they do not need to coordinate.
//!
//! - In its own cluster, a node watches the next nodes by name. So each node has several watchers.
//! - The nodes of a cluster share the other clusters: each takes the next *slots* of a list that has all clusters in turn.

use crate::NodeRef;

/// Up to this number of targets, every target is probed at every interval, which takes fewer than
/// 100 probes per second.
const WATCH_ALL: usize = 28;
/// Within its own cluster, a node continuously probes this many reachable nodes that follow it in
/// name order. The same number of immediate successors are probed even if they are unreachable.
const SUCCESSORS: usize = 4;
/// The number of slots that a node takes, each of which assigns it a node of another cluster to
/// probe continuously. A node takes more slots if a cluster would otherwise be left out.
const SLOTS: usize = 12;
/// The number of local nodes that notify the others when a given node of another cluster fails or
/// recovers.
const REPORTERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// The target is probed only in the round-robin sweep and when another node asks for it. Other
    /// nodes are notified of a change that these probes find, because they do not know of it yet.
    Swept,
    /// The target is probed at every interval, and sending notices is left to other nodes.
    Watched,
    /// The target is probed at every interval, and other nodes are notified when it changes.
    Reported,
}

/// Returns each target's role, which determines how often this node probes it and whether this node
/// reports its failure. `targets` is sorted by name, and pairs each node with whether it is
/// reachable.
pub(super) fn assign(this_node: &NodeRef, targets: &[(&NodeRef, bool)]) -> Vec<Role> {
    let default_role = if targets.len() <= WATCH_ALL {
        Role::Watched
    } else {
        Role::Swept
    };
    let mut roles = vec![default_role; targets.len()];

    // Group the indexes of the targets by cluster.
    let is_reachable = |index: &&usize| targets[**index].1;
    let indexes: Vec<usize> = (0..targets.len()).collect();
    let clusters =
        indexes.chunk_by(|left, right| targets[*left].0.cluster == targets[*right].0.cluster);
    let (local_nodes, peer_clusters): (Vec<_>, Vec<_>) =
        clusters.partition(|nodes| targets[nodes[0]].0.cluster == this_node.cluster);
    let local_nodes = local_nodes.first().copied().unwrap_or_default();

    // In the local cluster, watch this node's successors on a ring that is ordered by name.
    let (earlier_nodes, later_nodes) =
        local_nodes.split_at(local_nodes.partition_point(|index| targets[*index].0 < this_node));
    let ring = later_nodes.iter().chain(earlier_nodes);
    for index in ring
        .clone()
        .take(SUCCESSORS)
        .chain(ring.filter(is_reachable).take(SUCCESSORS))
    {
        roles[*index] = Role::Reported;
    }

    if peer_clusters.is_empty() {
        return roles;
    }

    // This node's index among the reachable local nodes determines which nodes of other clusters it
    // probes continuously.
    let rank = earlier_nodes.iter().filter(is_reachable).count();
    let slots = SLOTS.max(
        peer_clusters
            .len()
            .div_ceil(1 + local_nodes.iter().filter(is_reachable).count()),
    );
    for slot in rank * slots..(rank + 1) * slots {
        let nodes = peer_clusters[slot % peer_clusters.len()];
        let turn = slot / peer_clusters.len();
        let (earlier_nodes, later_nodes) = nodes.split_at(turn % nodes.len());

        // Prefer a reachable node, because a dead node cannot reveal that its cluster is failing.
        let index = *later_nodes
            .iter()
            .chain(earlier_nodes)
            .find(is_reachable)
            .unwrap_or(&later_nodes[0]);
        let role = if turn < nodes.len() * REPORTERS {
            Role::Reported
        } else {
            Role::Watched
        };
        roles[index] = roles[index].max(role);
    }
    roles
}
