//! Decides when this node may switch to its next private key. A WireGuard device can use only one
//! private key at a time.
//!
//! ```text
//! publish the next key ─► ask each agent whether its device has it ─► all say yes ─► switch
//! ```
//!
//! In a large mesh, only the agents of nodes with a session are asked. That includes a node of each
//! cluster, so all stores have the key before the switch.
//!
//! The other agents must be running at the moment of the switch, because they have to move this
//! node's allowed IP to the new key. Their confirmations therefore expire after a short time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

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
        }
    }

    pub fn on_answer(&mut self, now: Instant, node: NodeRef) {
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
        if reachable.iter().all(|node| self.answers.contains_key(node)) {
            // Each node must have recently confirmed that it has this node's next key. Discard old
            // confirmations only once every node has answered. Otherwise, a single silent node
            // would cause all other nodes to be asked again and again.
            self.answers
                .retain(|_, answered_at| now - *answered_at < ANSWER_LIFETIME);
            self.next_question = now;
        }

        self.missing = reachable
            .into_iter()
            .filter(|node| !self.answers.contains_key(node))
            .cloned()
            .collect();
        if self.missing.is_empty() {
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
    /// this node's next key. No nodes are reported during the first two seconds.
    pub fn waits_for(&self, now: Instant) -> impl Iterator<Item = &NodeRef> {
        let is_overdue = now - self.started >= ANSWER_LIFETIME;
        is_overdue.then_some(&self.missing).into_iter().flatten()
    }
}
