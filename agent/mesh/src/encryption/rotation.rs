//! Decides when this node may switch to its next private key. A WireGuard device can use only one
//! private key at a time.
//!
//! ```text
//! publish the next key ─► ask each agent whether its device has it ─► all say yes ─► switch
//! ```
//!
//! In a large mesh, only the agents of nodes with a session are asked. That includes a node of each
//! cluster, so all stores have the key before the switch. A [roll call](super::roll_call) covers the
//! other nodes.
//!
//! The other agents must be running at the moment of the switch, because they have to move this
//! node's allowed IP to the new key. Their confirmations therefore expire after a short time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::ClusterName;

use super::roll_call::{RollCall, RollCallInputs};
use crate::NodeRef;

const ANSWER_LIFETIME: Duration = Duration::from_secs(2);
/// The initial period of a key rotation, while the new key propagates through the stores. During
/// this period, other agents are asked more often whether they have the key.
const FAST_TIME: Duration = Duration::from_secs(10);
const FAST_INTERVAL: Duration = Duration::from_millis(200);
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The state of this node's rotation to its next key.
#[derive(Clone, Debug)]
pub struct Rotation {
    started: Instant,
    next_question: Instant,
    answers: BTreeMap<NodeRef, Instant>,
    missing: BTreeSet<NodeRef>,
    /// The time since which there have been missing answers without interruption.
    waiting_since: Instant,
    /// `None` if all nodes are asked directly.
    roll_call: Option<RollCall>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// Ask these nodes whether they have installed this node's next WireGuard key. The set may be
    /// empty.
    Ask(BTreeSet<NodeRef>),
    Switch,
}

impl Rotation {
    pub const fn new(now: Instant) -> Self {
        Self {
            started: now,
            next_question: now,
            answers: BTreeMap::new(),
            missing: BTreeSet::new(),
            waiting_since: now,
            roll_call: None,
        }
    }

    /// Advances the roll call that a large mesh needs. Call it before each [`step`](Self::step).
    /// Returns the nodes that must confirm the key in addition to the nodes with a session.
    pub fn call_roll(&mut self, now: Instant, inputs: &RollCallInputs<'_>) -> Vec<NodeRef> {
        if !inputs.plan.sampling.peers {
            self.roll_call = None;
            return Vec::new();
        }

        let roll_call = self.roll_call.get_or_insert_with(|| RollCall::new(now));
        roll_call.update(now, inputs)
    }

    /// Returns the epoch that this node's cluster has to begin for the roll call.
    pub fn wanted_epoch(&self) -> Option<u64> {
        self.roll_call.as_ref()?.epoch()
    }

    pub fn on_answer(&mut self, now: Instant, node: NodeRef) {
        if let Some(roll_call) = &mut self.roll_call {
            roll_call.note_answer(&node);
        }
        self.answers.insert(node, now);
    }

    /// Returns the next step of the key rotation. The nodes in `reachable` must confirm the new key
    /// before the switch, or they would lose traffic. Other nodes learn the key from their store.
    pub fn step<'a>(
        &mut self,
        now: Instant,
        reachable: impl Iterator<Item = &'a NodeRef>,
    ) -> RotationStep {
        let reachable: Vec<_> = reachable.collect();
        let has_all_answers = reachable.iter().all(|node| self.answers.contains_key(node));

        if has_all_answers
            && let Some(roll_call) = &mut self.roll_call
            && roll_call.is_complete()
        {
            roll_call.repeat_if_outdated(now);
        }
        let knows_all_nodes = self.roll_call.as_ref().is_none_or(RollCall::is_complete);

        if has_all_answers && knows_all_nodes {
            // Each node must have recently confirmed that it has this node's next key. Discard old
            // confirmations only once every node has answered. Otherwise, a single silent node
            // would cause all other nodes to be asked again and again.
            self.answers
                .retain(|_, answered_at| now - *answered_at < ANSWER_LIFETIME);
            self.next_question = now;
        }

        if self.missing.is_empty() {
            self.waiting_since = now;
        }
        self.missing = reachable
            .into_iter()
            .filter(|node| !self.answers.contains_key(node))
            .cloned()
            .collect();
        if self.missing.is_empty() && knows_all_nodes {
            return RotationStep::Switch;
        }

        if now < self.next_question {
            return RotationStep::Ask(BTreeSet::new());
        }
        self.next_question = now
            + if now - self.started < FAST_TIME {
                FAST_INTERVAL
            } else {
                SLOW_INTERVAL
            };
        RotationStep::Ask(self.missing.clone())
    }

    pub const fn next_question(&self) -> Instant {
        self.next_question
    }

    /// Returns the nodes that hold up the key rotation because they have not confirmed installing
    /// this node's next key. No nodes are reported during the first two seconds of a wait.
    pub fn waits_for(&self, now: Instant) -> impl Iterator<Item = &NodeRef> {
        let is_overdue = now - self.waiting_since >= ANSWER_LIFETIME;
        is_overdue.then_some(&self.missing).into_iter().flatten()
    }

    /// Returns the clusters that have held up the roll call for several minutes.
    pub fn waits_for_clusters(&self, now: Instant) -> impl Iterator<Item = &ClusterName> {
        let roll_call = self.roll_call.iter();
        roll_call.flat_map(move |roll_call| roll_call.overdue_clusters(now))
    }
}
