//! The probers of all nodes of a mesh, which share their work. Each node has more targets than it watches.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::super::fixture::{node_ref, probe_targets};
use super::{Random, millis};
use crate::{Delivery, HealthOptions, NodeRef, Notice, Prober};

/// The agent calls its prober at most this often. A packet arrives in the next tick.
pub(super) const TICK: Duration = Duration::from_millis(10);
pub(super) const DETECTION: Duration = Duration::from_secs(2);
/// With the hold-down.
pub(super) const RECOVERY: Duration = Duration::from_millis(3_500);

enum Packet {
    Reply(u16),
    Notice { notice: Notice, hops: u8 },
}

pub(super) struct Mesh {
    pub(super) now: Instant,
    /// Ordered by name.
    pub(super) nodes: Vec<NodeRef>,
    pub(super) probers: Vec<Prober>,
    /// With sender and receiver.
    in_transit: Vec<(usize, usize, Packet)>,
    /// Probes of each node.
    pub(super) sent: Vec<usize>,
    /// The nodes to which each node has sent notices.
    pub(super) notified: Vec<BTreeSet<usize>>,
    /// The nodes that reply to probes, but ignore notices.
    pub(super) without_agent: BTreeSet<NodeRef>,
    options: HealthOptions,
    random: Random,
    loss_percent: u64,
}

/// Whether packets of the first node reach the second one.
pub(super) type Links<'a> = &'a dyn Fn(&NodeRef, &NodeRef) -> bool;

impl Mesh {
    /// Starts clusters `c0`, `c1`, … with these numbers of nodes, and waits until all know each other.
    fn start(sizes: &[usize], seed: u64) -> Self {
        Self::start_with(HealthOptions::default(), sizes, seed)
    }

    pub(super) fn start_with(options: HealthOptions, sizes: &[usize], seed: u64) -> Self {
        let of_cluster = |(cluster, size): (usize, &usize)| {
            (0..*size).map(move |node| node_ref(&format!("c{cluster}"), &format!("n{node}")))
        };
        let mut nodes: Vec<NodeRef> = sizes.iter().enumerate().flat_map(of_cluster).collect();
        nodes.sort();
        let (now, mut random) = (Instant::now(), Random(seed));
        let all_targets = probe_targets(nodes.iter().cloned());
        let prober = |node: &NodeRef| {
            let mut prober = Prober::new(options, node.clone());
            let mut targets = all_targets.clone();
            targets.remove(node);
            prober.set_nodes(now + millis(random.below(300)), targets);
            prober
        };
        let probers = nodes.iter().map(prober).collect();
        let sent = vec![0; nodes.len()];
        let mut mesh = Self {
            now,
            nodes,
            probers,
            in_transit: Vec::new(),
            notified: vec![BTreeSet::new(); sent.len()],
            sent,
            without_agent: BTreeSet::new(),
            options,
            random,
            loss_percent: 0,
        };
        mesh.run(millis(700 + seed * 70), &|_, _| true);
        mesh
    }

    /// Replaces the prober of the node with this index by one that has not sent a probe yet.
    pub(super) fn restart_agent(&mut self, index: usize) {
        let node = &self.nodes[index];
        let mut targets = probe_targets(self.nodes.iter().cloned());
        targets.remove(node);

        self.probers[index] = Prober::new(self.options, node.clone());
        self.probers[index].set_nodes(self.now, targets);
        self.in_transit.retain(|(_, to, _)| *to != index);
    }

    pub(super) fn run(&mut self, duration: Duration, links: Links<'_>) {
        self.sent.fill(0);
        let (end, nodes) = (self.now + duration, &self.nodes);
        while self.now < end {
            self.now += TICK;
            for (from, to, packet) in std::mem::take(&mut self.in_transit) {
                if !links(&nodes[from], &nodes[to]) || self.random.below(100) < self.loss_percent {
                    continue;
                }
                match packet {
                    Packet::Reply(sequence) => {
                        self.probers[to].on_reply(self.now, &nodes[from], sequence);
                    }
                    Packet::Notice { .. } if self.without_agent.contains(&nodes[to]) => {}
                    Packet::Notice { notice, hops } => {
                        self.probers[to].on_notice(self.now, &nodes[from], &notice, hops);
                    }
                }
            }
            let number = |node: &NodeRef| nodes.binary_search(node).unwrap();
            for (from, prober) in self.probers.iter_mut().enumerate() {
                for probe in prober.due(self.now) {
                    self.sent[from] += 1;
                    if links(&nodes[from], &probe.target) {
                        self.in_transit.push((
                            number(&probe.target),
                            from,
                            Packet::Reply(probe.sequence),
                        ));
                    }
                }
                for (Delivery { receiver, hops }, notice) in prober.due_notices(self.now) {
                    let notice = Notice::parse(&notice.to_string()).unwrap();
                    let to = number(&receiver);
                    self.notified[from].insert(to);
                    self.in_transit
                        .push((from, to, Packet::Notice { notice, hops }));
                }
            }
        }
    }

    /// Runs the mesh. Then each node has to know exactly which nodes it reaches.
    #[track_caller]
    fn agrees_after(&mut self, duration: Duration, links: Links<'_>) {
        self.run(duration, links);
        for (node, prober) in self.nodes.iter().zip(&self.probers) {
            let is_cut_off =
                |other: &&NodeRef| *other != node && !(links(node, other) && links(other, node));
            let expected: BTreeSet<NodeRef> =
                self.nodes.iter().filter(is_cut_off).cloned().collect();
            let found = prober.reachability().unreachable;
            let wrong: Vec<_> = found
                .symmetric_difference(&expected)
                .map(ToString::to_string)
                .collect();
            assert!(wrong.is_empty(), "{node} is wrong about {wrong:?}");
        }
    }

    /// Cuts links until their nodes are lost, and restores them.
    #[track_caller]
    fn survives(&mut self, links: Links<'_>) {
        self.agrees_after(DETECTION, links);
        self.agrees_after(millis(5_000), links);
        self.agrees_after(RECOVERY, &|_, _| true);
    }

    /// Stops the sweeps from helping, as in a mesh of thousands of nodes.
    pub(super) fn without_sweeps(mut self) -> Self {
        self.probers.iter_mut().for_each(Prober::postpone_sweep);
        self
    }
}

pub(super) fn without(is_dead: impl Fn(&NodeRef) -> bool) -> impl Fn(&NodeRef, &NodeRef) -> bool {
    move |from, to| !is_dead(from) && !is_dead(to)
}

#[test]
fn all_nodes_notice_a_dead_node_within_two_seconds_and_need_few_probes() {
    let mut mesh = Mesh::start(&[2, 38], 1).without_sweeps();
    let dead = node_ref("c1", "n31");
    let links = without(|node| *node == dead);
    mesh.agrees_after(DETECTION, &links);
    let others = mesh
        .nodes
        .iter()
        .zip(&mesh.sent)
        .filter(|(node, _)| **node != dead);
    assert!(
        others.clone().all(|(_, sent)| *sent <= 150),
        "{:?}",
        others.collect::<Vec<_>>()
    );
    mesh.run(millis(5_000), &links);
    let lost = |prober: &Prober| prober.reachability().lost.contains(&dead);
    assert_eq!(
        mesh.probers.iter().filter(|prober| lost(prober)).count(),
        39
    );
    mesh.agrees_after(RECOVERY, &|_, _| true);
}

#[test]
fn all_nodes_notice_a_dead_cluster_within_two_seconds() {
    let mut mesh = Mesh::start(&[4, 30], 2).without_sweeps();
    mesh.survives(&without(|node| node.cluster.as_str() == "c1"));
}

#[test]
fn all_nodes_notice_a_dead_zone_within_two_seconds() {
    let mut mesh = Mesh::start(&[4, 30], 3).without_sweeps();
    mesh.agrees_after(
        DETECTION,
        &without(|node| node.node.as_str().starts_with("n1")),
    );
}

/// Only one node of each cluster watches the other one, and only one of its nodes.
#[test]
fn a_cut_link_between_two_of_many_clusters_is_noticed_within_two_seconds() {
    let sizes = [&[2, 8][..], &[1; 24]].concat();
    let mut mesh = Mesh::start(&sizes, 4).without_sweeps();
    mesh.survives(&|from, to| (from.cluster.as_str(), to.cluster.as_str()) != ("c0", "c1"));
}

#[test]
fn nodes_that_fail_one_after_the_other_are_all_noticed() {
    let mut mesh = Mesh::start(&[34], 5).without_sweeps();
    let dead: Vec<NodeRef> = mesh.nodes.iter().step_by(3).cloned().collect();
    for count in 1..dead.len() {
        mesh.run(millis(170), &without(|node| dead[..count].contains(node)));
    }
    mesh.agrees_after(DETECTION, &without(|node| dead.contains(node)));
}

#[test]
fn the_sweep_finds_a_broken_path_between_two_nodes() {
    let (one, other) = (node_ref("c0", "n1"), node_ref("c0", "n25"));
    Mesh::start(&[32], 6).agrees_after(millis(2_600), &|from, to| (from, to) != (&one, &other));
}

#[test]
fn a_node_that_was_cut_off_does_not_make_others_probe_everything() {
    let mut mesh = Mesh::start(&[34], 9).without_sweeps();
    let node = node_ref("c0", "n20");
    mesh.run(DETECTION, &without(|other| *other == node));
    mesh.run(millis(600), &|_, _| true);
    // Two intervals of four watched nodes, and the node itself.
    assert!(mesh.sent[0] <= 2 * 5 + 2, "{:?}", mesh.sent);
}

#[test]
fn nodes_that_return_one_after_the_other_are_all_noticed() {
    let mut mesh = Mesh::start(&[3, 30], 10).without_sweeps();
    let dead: Vec<NodeRef> = mesh.nodes[3..].iter().step_by(3).cloned().collect();
    mesh.run(millis(7_000), &without(|node| dead.contains(node)));
    for count in 1..dead.len() {
        mesh.run(millis(130), &without(|node| dead[count..].contains(node)));
    }
    mesh.agrees_after(RECOVERY, &|_, _| true);
}

#[test]
fn packet_loss_causes_no_flood_of_probes() {
    let mut mesh = Mesh::start(&[16, 16], 7);
    mesh.loss_percent = 5;
    mesh.agrees_after(millis(5_000), &|_, _| true);
    assert!(mesh.sent.iter().all(|sent| *sent <= 500), "{:?}", mesh.sent);
}

#[test]
fn false_notices_change_nothing_and_other_clusters_cannot_make_us_probe_ours() {
    let mut mesh = Mesh::start(&[30, 4], 8).without_sweeps();
    let mut probes_with = |sender: NodeRef| {
        let notice = Notice::Cluster(mesh.nodes[0].cluster.clone());
        let mut count = 0;
        for _ in 0..60 {
            mesh.probers[0].on_notice(mesh.now, &sender, &notice, 0);
            mesh.agrees_after(TICK, &|_, _| true);
            count += mesh.sent[0];
        }
        count
    };
    // 0.6 s are two intervals.
    assert!(probes_with(node_ref("c1", "n0")) <= 2 * 8);
    assert!(probes_with(node_ref("c0", "unknown")) <= 2 * 8);
    assert!((33..=2 * 33).contains(&probes_with(node_ref("c0", "n5"))));
}
