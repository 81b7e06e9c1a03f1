//! Decides which other nodes this node *watches*, which means that it probes them at every
//! interval. All nodes of a cluster apply the same rules, so they do not need to coordinate.
//!
//! - In its own cluster, a node watches the nodes that follow it in name order, so every node has
//!   several watchers.
//! - The local nodes divide the remote clusters among themselves. The remote clusters are repeated
//!   in a round-robin list, and each local node takes a consecutive run of list entries (*slots*).

use crate::NodeRef;

/// If there are at most this many other nodes, all of them are probed at every interval, which
/// takes fewer than 100 probes per second.
const WATCH_ALL: usize = 28;
/// Within its own cluster, a node continuously probes this many of the nodes that follow it in name
/// order. If some are unreachable, it adds further nodes until it probes this many reachable nodes.
const SUCCESSORS: usize = 4;
/// How many nodes of other clusters each node picks to probe continuously. The same node may be
/// picked twice. A node picks more if a remote cluster would otherwise be left out.
const SLOTS: usize = 12;
/// The number of local nodes that notify the others when a given node of another cluster fails or
/// recovers.
const REPORTERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// The node is probed only when its turn comes in a round-robin over the nodes, or when another
    /// node asks for a probe. A failure or recovery is reported to other nodes, which do not know
    /// of it yet.
    Swept,
    /// The node is probed at every interval, but reporting its failure is left to other nodes.
    Watched,
    /// The node is probed at every interval, and its failure or recovery is reported to other nodes.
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

    // Group the nodes to probe by cluster. Each node is represented by its index in `targets`.
    let is_reachable = |index: &&usize| targets[**index].1;
    let indexes: Vec<usize> = (0..targets.len()).collect();
    let clusters =
        indexes.chunk_by(|left, right| targets[*left].0.cluster == targets[*right].0.cluster);
    let (local_nodes, peer_clusters): (Vec<_>, Vec<_>) =
        clusters.partition(|nodes| targets[nodes[0]].0.cluster == this_node.cluster);
    let local_nodes = local_nodes.first().copied().unwrap_or_default();

    // In the local cluster, continuously probe the nodes that follow this node in name order.
    let (earlier_nodes, later_nodes) =
        local_nodes.split_at(local_nodes.partition_point(|index| targets[*index].0 < this_node));
    let ring = later_nodes.iter().chain(earlier_nodes);
    // Probe the next `SUCCESSORS` nodes in name order. For each that is unreachable, also probe a
    // reachable node further down the list.
    let successors = ring.clone().take(SUCCESSORS);
    let reachable_successors = ring.filter(is_reachable).take(SUCCESSORS);
    for index in successors.chain(reachable_successors) {
        roles[*index] = Role::Reported;
    }

    if peer_clusters.is_empty() {
        return roles;
    }

    // The reachable local nodes share the probing of other clusters. The probing assignments, one
    // remote node each, are numbered, and every local node takes an equally long range of these
    // numbers (slots).
    let rank = earlier_nodes.iter().filter(is_reachable).count();
    let local_node_count = 1 + local_nodes.iter().filter(is_reachable).count();
    let slots_per_node = SLOTS.max(peer_clusters.len().div_ceil(local_node_count));
    for slot in rank * slots_per_node..(rank + 1) * slots_per_node {
        let (index, role) = remote_assignment(slot, &peer_clusters, targets);
        // If a remote node is picked twice, this node reports its failures if either pick says so.
        roles[index] = roles[index].max(role);
    }
    roles
}

/// Picks the remote node for the probing assignment numbered `slot`, and returns its index in
/// `targets` and its role. Consecutive numbers cycle through the remote clusters, and each cycle
/// moves on to the next node of every cluster.
fn remote_assignment(
    slot: usize,
    peer_clusters: &[&[usize]],
    targets: &[(&NodeRef, bool)],
) -> (usize, Role) {
    let nodes = peer_clusters[slot % peer_clusters.len()];
    let cycle = slot / peer_clusters.len();
    let (earlier_nodes, later_nodes) = nodes.split_at(cycle % nodes.len());

    // Prefer to probe a reachable node. Probes of a node that is already down would not show when
    // the rest of its cluster fails.
    let is_reachable = |index: &&usize| targets[**index].1;
    let index = *later_nodes
        .iter()
        .chain(earlier_nodes)
        .find(is_reachable)
        .unwrap_or(&later_nodes[0]);
    let role = if cycle < nodes.len() * REPORTERS {
        Role::Reported
    } else {
        Role::Watched
    };
    (index, role)
}
