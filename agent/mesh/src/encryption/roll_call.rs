//! Finds the agents in a large mesh that would miss a key rotation, without asking every node.
//!
//! The rotating node requests an *epoch* after its next key is published, and each cluster confirms
//! that epoch for its nodes (`docs/decisions/0013-fences.md`). A node that has applied the epoch has
//! the key and a running agent. The other nodes are *absent*, and the rotation asks them directly,
//! as it asks all nodes in a small mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use imbl::OrdMap;
use landbridge_kvstore_schema::{ClusterName, Confirmations};

use super::EncryptionPlan;
use crate::{NodeRef, Reachability};

/// The number of absent nodes that are asked at the same time. Each needs a handshake.
const MAX_ASKED_NODES: usize = 32;
/// The number of absent nodes of one cluster that a rotation waits for. Each dead one stays in the
/// prober's sweep, which a peer must not be able to fill.
const MAX_AWAITED_NODES: usize = 128;
/// For how long a completed roll call counts. Agents may stop after they have confirmed the epoch.
const LIFETIME: Duration = Duration::from_secs(10);
/// The time after which a cluster is reported as holding up the rotation. The largest clusters need
/// 100 s to pass on a request for an epoch, and as long to confirm an epoch.
const PATIENCE: Duration = Duration::from_mins(5);
/// After this long, only the nodes with a session count in a cluster that has not confirmed the
/// epoch. Its confirmations may never come, and the key would then never be replaced.
const TIMEOUT: Duration = Duration::from_mins(15);

/// How far the nodes of the mesh have applied the records of this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EpochProgress {
    /// The number of this cluster's latest epoch.
    pub epoch: u64,
    /// The confirmations of each cluster. A cluster whose version has no epochs is missing.
    pub confirmations: OrdMap<ClusterName, Confirmations>,
}

/// What a node knows about the mesh during a roll call.
#[derive(Clone, Copy)]
pub struct RollCallInputs<'a> {
    pub this_node: &'a NodeRef,
    /// A plan that has this node's next key as published.
    pub plan: &'a EncryptionPlan,
    /// `None` while the node cannot follow its store. It must be at least as recent as `plan`.
    pub progress: Option<&'a EpochProgress>,
    pub reachability: &'a Reachability,
}

#[derive(Clone, Debug)]
pub(super) struct RollCall {
    started_at: Instant,
    /// The epoch that all nodes have to confirm, or `None` until it is chosen.
    epoch: Option<u64>,
    /// The clusters that have not confirmed the epoch, or that have too many absent nodes.
    late_clusters: BTreeSet<ClusterName>,
    /// When the last cluster has confirmed the epoch.
    confirmed_at: Option<Instant>,
    /// The absent nodes that were asked, by cluster.
    asked_nodes: BTreeMap<ClusterName, BTreeSet<NodeRef>>,
    /// The asked nodes that have answered. These nodes have a session, so another question is cheap.
    answering_nodes: BTreeSet<NodeRef>,
    is_repeated: bool,
}

impl RollCall {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            started_at: now,
            epoch: None,
            late_clusters: BTreeSet::new(),
            confirmed_at: None,
            asked_nodes: BTreeMap::new(),
            answering_nodes: BTreeSet::new(),
            is_repeated: false,
        }
    }

    pub(super) const fn epoch(&self) -> Option<u64> {
        self.epoch
    }

    /// Evaluates the confirmations, and returns the absent nodes that have to be asked now.
    pub(super) fn update(&mut self, now: Instant, inputs: &RollCallInputs<'_>) -> Vec<NodeRef> {
        self.late_clusters.clear();
        let Some(progress) = inputs.progress else {
            self.late_clusters.insert(inputs.this_node.cluster.clone());
            return Vec::new();
        };
        let epoch = *self.epoch.get_or_insert(progress.epoch.saturating_add(1));

        let mut absent_nodes = Vec::new();
        for (cluster, confirmations) in &progress.confirmations {
            if !inputs.depends_on(cluster) {
                continue;
            }

            if confirmations.epoch >= epoch {
                absent_nodes.extend(inputs.absent_nodes(cluster, confirmations, epoch));
            } else if now < self.started_at + TIMEOUT {
                self.late_clusters.insert(cluster.clone());
            }
        }

        if self.late_clusters.is_empty() {
            self.confirmed_at.get_or_insert(now);
        }

        self.take_turns(absent_nodes)
    }

    /// Returns the absent nodes to ask now. The remaining nodes are asked when earlier nodes
    /// answer, catch up or turn out to be dead.
    fn take_turns(&mut self, mut absent_nodes: Vec<NodeRef>) -> Vec<NodeRef> {
        let mut silent_count = 0;

        absent_nodes.retain(|node| {
            let asked_nodes = self.asked_nodes.entry(node.cluster.clone()).or_default();
            if self.answering_nodes.contains(node) {
                return true;
            }
            if asked_nodes.len() >= MAX_AWAITED_NODES && !asked_nodes.contains(node) {
                return false;
            }
            if silent_count == MAX_ASKED_NODES {
                self.late_clusters.insert(node.cluster.clone());
                return false;
            }

            silent_count += 1;
            asked_nodes.insert(node.clone());
            true
        });
        absent_nodes
    }

    pub(super) fn note_answer(&mut self, node: &NodeRef) {
        let asked_nodes = self.asked_nodes.get(&node.cluster);
        if asked_nodes.is_some_and(|nodes| nodes.contains(node)) {
            self.answering_nodes.insert(node.clone());
        }
    }

    /// Whether the last update has accounted for all nodes.
    pub(super) fn is_complete(&self) -> bool {
        self.confirmed_at.is_some() && self.late_clusters.is_empty()
    }

    /// Starts over with a new epoch if the confirmations are old. That happens only once, because a
    /// very large mesh has a slow node in most rounds.
    pub(super) fn repeat_if_outdated(&mut self, now: Instant) {
        let is_outdated = self.confirmed_at.is_some_and(|time| now >= time + LIFETIME);
        if is_outdated && !self.is_repeated {
            self.is_repeated = true;
            self.epoch = None;
            self.confirmed_at = None;
        }
    }

    /// Returns the clusters that have held up the roll call for longer than is normal.
    pub(super) fn overdue_clusters(&self, now: Instant) -> impl Iterator<Item = &ClusterName> {
        let is_overdue = now >= self.started_at + PATIENCE;
        is_overdue
            .then_some(&self.late_clusters)
            .into_iter()
            .flatten()
    }
}

impl RollCallInputs<'_> {
    /// Whether a cluster has live nodes that need the key, but are not all asked directly.
    fn depends_on(&self, cluster: &ClusterName) -> bool {
        let plan = self.plan;
        let mut nodes = plan.nodes.of_cluster(cluster).iter();
        let first_node = nodes.find(|node| node.router.is_some());

        first_node.is_some_and(|first| plan.is_required(&first.node.name))
            && plan.sampling.applies_to(cluster, &self.this_node.cluster)
            && !self.reachability.down_clusters.contains(cluster)
    }

    /// Returns the nodes of a cluster that have not reached `epoch`, and that may be alive.
    fn absent_nodes(
        &self,
        cluster: &ClusterName,
        confirmations: &Confirmations,
        epoch: u64,
    ) -> Vec<NodeRef> {
        let mut nodes = Vec::new();
        for (node, applied_epoch) in &confirmations.stalled {
            let name = NodeRef {
                cluster: cluster.clone(),
                node: node.clone(),
            };
            let planned_node = self.plan.nodes.get(&name);
            let can_be_asked = planned_node.is_some_and(|node| node.router.is_some());

            if *applied_epoch < epoch && can_be_asked && self.reachability.is_reachable(&name) {
                nodes.push(name);
            }
        }
        nodes
    }
}
