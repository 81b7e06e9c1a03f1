//! Key rotations in a large mesh, where most nodes are not asked directly.

use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, Confirmations};

use super::{Node, name};
use crate::{
    EncryptionPlan, EpochProgress, NodeRef, Reachability, RollCallInputs, Rotation, RotationStep,
};

/// The epoch of cluster a when the next key is published.
const EPOCH: u64 = 7;

/// A node of cluster a that rotates its key, and has a session only with b1.
struct RotatingNode {
    now: Instant,
    rotation: Rotation,
    plan: EncryptionPlan,
    progress: EpochProgress,
    reachability: Reachability,
    asked_nodes: Vec<NodeRef>,
}

impl RotatingNode {
    fn new() -> Self {
        let mut node = Node::new();
        node.plan.sampling.peers = true;
        for number in 1..=200 {
            let other = format!("b{number}");
            node.publish(&other, &[number]);

            let mut planned = node.plan.nodes[&name(&other)].clone();
            planned.router = Some([10, 2, number, 1].into());
            node.plan.nodes.insert(planned);
        }

        let now = Instant::now();
        let mut rotating = Self {
            now,
            rotation: Rotation::new(now),
            plan: node.plan,
            progress: EpochProgress::default(),
            reachability: Reachability::default(),
            asked_nodes: Vec::new(),
        };
        rotating.confirm(EPOCH, &[]);
        rotating
    }

    fn confirm(&mut self, epoch: u64, stalled_nodes: &[NodeRef]) {
        let stalled = stalled_nodes.iter().map(|it| (it.node.clone(), EPOCH));
        let confirmations = Confirmations {
            epoch,
            stalled: stalled.collect(),
        };

        self.progress.epoch = epoch;
        self.progress.confirmations.insert(peer(), confirmations);
    }

    /// Lets time pass while b1 answers all questions. Returns whether the node switches its key.
    fn switches_after(&mut self, seconds: u64) -> bool {
        self.now += Duration::from_secs(seconds);
        let inputs = RollCallInputs {
            this_node: &name("a1"),
            plan: &self.plan,
            progress: Some(&self.progress),
            reachability: &self.reachability,
        };

        self.asked_nodes = self.rotation.call_roll(self.now, &inputs);
        self.asked_nodes.push(name("b1"));
        self.rotation.on_answer(self.now, name("b1"));
        self.rotation.step(self.now, self.asked_nodes.iter()) == RotationStep::Switch
    }
}

fn peer() -> ClusterName {
    name("b1").cluster
}

#[test]
fn a_key_waits_for_a_node_without_a_session_whose_agent_is_down() {
    let mut node = RotatingNode::new();
    assert!(!node.switches_after(0));
    assert_eq!(node.rotation.wanted_epoch(), Some(EPOCH + 1));

    node.confirm(EPOCH + 1, &[name("b50")]);
    assert!(!node.switches_after(5));
    assert_eq!(node.rotation.waits_for(node.now).count(), 0, "just asked");
    assert!(!node.switches_after(60));
    assert!(node.rotation.waits_for(node.now).eq([&name("b50")]));

    // Other agents may have stopped during the wait.
    node.confirm(EPOCH + 1, &[]);
    assert!(!node.switches_after(1));
    assert!(!node.switches_after(1));
    assert_eq!(node.rotation.wanted_epoch(), Some(EPOCH + 2));

    // The roll call is repeated only once, however long it takes.
    node.confirm(EPOCH + 2, &[name("b60")]);
    assert!(!node.switches_after(1));
    node.confirm(EPOCH + 2, &[]);
    assert!(node.switches_after(60));
}

#[test]
fn absent_nodes_that_answer_make_room_for_the_others() {
    let mut node = RotatingNode::new();
    node.switches_after(0);
    let stalled_nodes: Vec<_> = (2..=100).map(|it| name(&format!("b{it}"))).collect();
    node.confirm(EPOCH + 1, &stalled_nodes);

    for _ in 0..4 {
        assert!(!node.switches_after(0));
        for asked_node in node.asked_nodes.clone() {
            node.rotation.on_answer(node.now, asked_node);
        }
    }
    assert!(node.switches_after(0));
}

#[test]
fn a_peer_cannot_have_all_its_nodes_probed() {
    let mut node = RotatingNode::new();
    node.switches_after(0);
    let stalled_nodes: Vec<_> = (2..=200).map(|it| name(&format!("b{it}"))).collect();
    node.confirm(EPOCH + 1, &stalled_nodes);

    for _ in 0..4 {
        assert!(!node.switches_after(1));
        let silent_nodes = node.asked_nodes.iter().filter(|it| **it != name("b1"));
        node.reachability.unreachable.extend(silent_nodes.cloned());
    }
    assert!(node.switches_after(1));
    assert_eq!(node.reachability.unreachable.len(), 128);
}

#[test]
fn a_key_changes_at_last_although_a_cluster_confirms_nothing() {
    let mut node = RotatingNode::new();
    assert!(!node.switches_after(0));
    assert!(node.switches_after(15 * 60));
}

#[test]
fn absent_nodes_are_asked_in_turns_until_they_turn_out_to_be_dead() {
    let mut node = RotatingNode::new();
    node.switches_after(0);
    let stalled_nodes: Vec<_> = (2..=100).map(|it| name(&format!("b{it}"))).collect();
    node.confirm(EPOCH + 1, &stalled_nodes);

    while node.reachability.unreachable.len() < stalled_nodes.len() {
        assert!(!node.switches_after(2));
        assert!((2..=33).contains(&node.asked_nodes.len()));

        let silent_nodes = node.asked_nodes.iter().filter(|it| **it != name("b1"));
        node.reachability.unreachable.extend(silent_nodes.cloned());
    }
    assert!(node.switches_after(1));
}

#[test]
fn a_key_waits_for_a_cluster_that_confirms_nothing_unless_it_is_down() {
    let mut node = RotatingNode::new();
    assert!(!node.switches_after(0));
    assert!(!node.switches_after(600));
    assert!(node.rotation.waits_for_clusters(node.now).eq([&peer()]));

    node.reachability.down_clusters.insert(peer());
    assert!(node.switches_after(1));
}

#[test]
fn a_key_does_not_wait_for_a_version_without_epochs() {
    let mut node = RotatingNode::new();
    node.progress.confirmations.clear();
    assert!(node.switches_after(0));
}
