//! Stores the probe state of all nodes, indexed so that handling a probe needs no full scan.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::time::Instant;

use landbridge_kvstore_schema::ClusterName;

use super::target::Target;
use super::{HealthOptions, Reachability};
use crate::NodeRef;

/// The probe state of each node. It can be read like a map, but all changes go through methods that
/// keep the indexes up to date.
#[derive(Clone, Debug)]
pub(super) struct Targets {
    options: HealthOptions,
    by_node: BTreeMap<NodeRef, Target>,
    indexes: Indexes,
}

#[derive(Clone, Debug, Default)]
struct Indexes {
    /// The probed nodes, ordered by the time of their next probe or timeout ([`Target::deadline`]).
    schedule: BTreeSet<(Instant, NodeRef)>,
    reachability: Reachability,
    reachability_changes: u64,
    /// The number of newly added nodes that have neither answered a probe nor timed out.
    new: usize,
    /// A counter that grows whenever a node is added or removed.
    membership_changes: u64,
}

/// The parts of a node's health probe state by which nodes are looked up or counted. The default
/// value stands for a node that is not tracked.
#[derive(Clone, Copy, Default)]
struct Indexed {
    deadline: Option<Instant>,
    is_unreachable: bool,
    is_lost: bool,
    is_new: bool,
}

impl Deref for Targets {
    type Target = BTreeMap<NodeRef, Target>;

    fn deref(&self) -> &Self::Target {
        &self.by_node
    }
}

impl Targets {
    pub(super) fn new(options: HealthOptions) -> Self {
        Self {
            options,
            by_node: BTreeMap::new(),
            indexes: Indexes::default(),
        }
    }

    pub(super) fn insert(&mut self, node: NodeRef, target: Target) {
        let old_entry = self
            .by_node
            .get(&node)
            .map(|known| Indexed::of(known, &self.options));
        self.indexes.replace(
            &node,
            old_entry.unwrap_or_default(),
            Indexed::of(&target, &self.options),
        );
        self.by_node.insert(node, target);
        self.indexes.membership_changes += 1;
    }

    pub(super) fn remove(&mut self, node: &NodeRef) {
        if let Some(target) = self.by_node.remove(node) {
            self.indexes.membership_changes += 1;
            self.indexes.replace(
                node,
                Indexed::of(&target, &self.options),
                Indexed::default(),
            );
        }
    }

    /// Applies a change to the probe state of one node. Returns `None` if the node is unknown.
    pub(super) fn update<T>(
        &mut self,
        node: &NodeRef,
        change: impl FnOnce(&mut Target) -> T,
    ) -> Option<T> {
        let target = self.by_node.get_mut(node)?;
        let old_entry = Indexed::of(target, &self.options);
        let result = change(target);
        self.indexes
            .replace(node, old_entry, Indexed::of(target, &self.options));
        Some(result)
    }

    /// Applies `change` to the probe state of each node that `is_selected` accepts, in name order.
    pub(super) fn update_each(
        &mut self,
        is_selected: impl Fn(&NodeRef, &Target) -> bool,
        mut change: impl FnMut(&NodeRef, &mut Target),
    ) {
        for (node, target) in self
            .by_node
            .iter_mut()
            .filter(|(node, target)| is_selected(node, target))
        {
            let old_entry = Indexed::of(target, &self.options);
            change(node, target);
            self.indexes
                .replace(node, old_entry, Indexed::of(target, &self.options));
        }
    }

    /// Returns the earliest time at which a probe or a timeout is due for any target.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.indexes.schedule.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the nodes for which a probe or a timeout is due at `now`.
    pub(super) fn due(&self, now: Instant) -> BTreeSet<NodeRef> {
        let due = self
            .indexes
            .schedule
            .iter()
            .take_while(|(deadline, _)| *deadline <= now);
        due.map(|(_, node)| node.clone()).collect()
    }

    pub(super) const fn reachability(&self) -> &Reachability {
        &self.indexes.reachability
    }

    pub(super) const fn reachability_changes(&self) -> u64 {
        self.indexes.reachability_changes
    }

    pub(super) const fn membership_changes(&self) -> u64 {
        self.indexes.membership_changes
    }

    pub(super) fn set_down_clusters(&mut self, clusters: BTreeSet<ClusterName>) {
        if self.indexes.reachability.down_clusters != clusters {
            self.indexes.reachability.down_clusters = clusters;
            self.indexes.reachability_changes += 1;
        }
    }

    /// Returns the number of newly added nodes that have neither answered a probe nor timed out.
    pub(super) const fn new_count(&self) -> usize {
        self.indexes.new
    }
}

impl Indexed {
    fn of(target: &Target, options: &HealthOptions) -> Self {
        Self {
            deadline: target.deadline(options),
            is_unreachable: !target.is_reachable(),
            is_lost: !target.is_reachable() && target.is_lost(),
            is_new: target.is_new(),
        }
    }
}

impl Indexes {
    /// Updates the indexes after the health probe state of `node` has changed. They track when each
    /// node is due for a probe, which nodes have stopped replying, and how many nodes await their
    /// first result.
    fn replace(&mut self, node: &NodeRef, old_entry: Indexed, new_entry: Indexed) {
        if old_entry.deadline != new_entry.deadline {
            if let Some(deadline) = old_entry.deadline {
                self.schedule.remove(&(deadline, node.clone()));
            }
            self.schedule
                .extend(new_entry.deadline.map(|deadline| (deadline, node.clone())));
        }

        let Reachability {
            unreachable, lost, ..
        } = &mut self.reachability;
        let sets = [
            (
                unreachable,
                old_entry.is_unreachable,
                new_entry.is_unreachable,
            ),
            (lost, old_entry.is_lost, new_entry.is_lost),
        ];
        for (nodes, was_member, is_member) in sets {
            if was_member == is_member {
                continue;
            }
            self.reachability_changes += 1;
            if is_member {
                nodes.insert(node.clone());
            } else {
                nodes.remove(node);
            }
        }

        self.new = self.new + usize::from(new_entry.is_new) - usize::from(old_entry.is_new);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use landbridge_kvstore_schema::ObjectName;

    use super::*;

    #[test]
    fn the_indexes_follow_a_target_until_it_is_removed() {
        let options = HealthOptions::default();
        let start = Instant::now();
        let node = NodeRef {
            cluster: ClusterName::new("b").unwrap(),
            node: ObjectName::new("b1").unwrap(),
        };
        let mut targets = Targets::new(options);
        targets.insert(
            node.clone(),
            Target::new(Ipv4Addr::LOCALHOST.into(), start, &options),
        );
        assert!(targets.new_count() == 1 && targets.due(start).contains(&node));

        while let Some(now) = targets
            .deadline()
            .filter(|now| *now < start + Duration::from_secs(6))
        {
            targets.update(&node, |target| {
                target.check_timeout(now, &options);
                target.send_if_due(now, &options)
            });
            assert!(targets.due(now).is_empty());
        }
        assert!(targets.new_count() == 0 && targets.reachability().lost.contains(&node));
        assert_eq!(
            targets.reachability_changes(),
            2,
            "first unreachable, then lost"
        );

        targets.remove(&node);
        assert_eq!(
            (targets.reachability(), targets.deadline()),
            (&Reachability::default(), None)
        );
    }
}
