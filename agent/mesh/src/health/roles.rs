//! Decides which targets a node watches. All nodes of a cluster apply the same rules, so they need no agreement.
//!
//! - In its own cluster, a node watches the next nodes by name. So each node has several watchers.
//! - The nodes of a cluster share the other clusters: each takes the next *slots* of a list that has all clusters in turn.

use crate::NodeRef;

/// Up to this number of targets, all are watched. That is fewer than 100 probes a second.
const WATCH_ALL: usize = 28;
/// Number of next nodes in the own cluster. Unreachable ones among them are watched, too.
const SUCCESSORS: usize = 4;
/// Slots of a node. It takes more if a cluster would have no watcher otherwise.
const SLOTS: usize = 12;
/// Number of nodes that send notices about one node of another cluster.
const REPORTERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Probed in turn with all others, and after a notice. A change that this finds is new to others, so they get one.
    Swept,
    /// Probed at every interval. Enough other nodes send notices about it.
    Watched,
    /// Watched, and other nodes get a notice when it changes.
    Reported,
}

/// Returns the role of each target. `targets` are ordered by name, and say whether they are reachable.
pub(super) fn assign(this_node: &NodeRef, targets: &[(&NodeRef, bool)]) -> Vec<Role> {
    let mut roles = vec![
        if targets.len() <= WATCH_ALL {
            Role::Watched
        } else {
            Role::Swept
        };
        targets.len()
    ];
    let is_reachable = |index: &&usize| targets[**index].1;
    let all: Vec<usize> = (0..targets.len()).collect();
    let clusters = all.chunk_by(|one, other| targets[*one].0.cluster == targets[*other].0.cluster);
    let (own, others): (Vec<_>, Vec<_>) =
        clusters.partition(|nodes| targets[nodes[0]].0.cluster == this_node.cluster);
    let own = own.first().copied().unwrap_or_default();

    let (before, after) = own.split_at(own.partition_point(|index| targets[*index].0 < this_node));
    let ring = after.iter().chain(before);
    for index in ring
        .clone()
        .take(SUCCESSORS)
        .chain(ring.filter(is_reachable).take(SUCCESSORS))
    {
        roles[*index] = Role::Reported;
    }

    if others.is_empty() {
        return roles;
    }
    let rank = before.iter().filter(is_reachable).count();
    let slots = SLOTS.max(
        others
            .len()
            .div_ceil(1 + own.iter().filter(is_reachable).count()),
    );
    for slot in rank * slots..(rank + 1) * slots {
        let (nodes, turn) = (others[slot % others.len()], slot / others.len());
        let (before, after) = nodes.split_at(turn % nodes.len());
        // A dead node cannot show that its cluster fails.
        let index = *after
            .iter()
            .chain(before)
            .find(is_reachable)
            .unwrap_or(&after[0]);
        let role = if turn < nodes.len() * REPORTERS {
            Role::Reported
        } else {
            Role::Watched
        };
        roles[index] = roles[index].max(role);
    }
    roles
}
