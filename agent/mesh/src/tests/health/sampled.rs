//! Meshes that are so large that each node probes only some of the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use super::super::fixture::{cluster, node_ref, probe_targets};
use super::millis;
use super::shared::{DETECTION, Mesh, RECOVERY, TICK, without};
use crate::{Excused, HealthOptions, Interest, NodeRef, Notice, Probe, Prober};

/// Starts a mesh in which clusters of more than 20 nodes are sampled.
fn start_mesh(sizes: &[usize], seed: u64) -> Mesh {
    let options = HealthOptions {
        sampling_threshold: 20,
        ..HealthOptions::default()
    };
    Mesh::start_with(options, sizes, seed)
}

/// Gives all nodes the same interest, and waits until they have probed the nodes in use. The sweep
/// is stopped then, so that only notices can reveal a failure.
fn with_interest(mut mesh: Mesh, interest: &Interest) -> Mesh {
    for prober in &mut mesh.probers {
        prober.set_interest(mesh.now, interest.clone());
    }
    mesh.run(millis(700), &|_, _| true);
    mesh.without_sweeps()
}

fn used(nodes: &[&NodeRef]) -> Interest {
    Interest {
        used: nodes.iter().copied().cloned().collect(),
        candidates: BTreeSet::new(),
    }
}

/// Returns the nodes that consider `node` reachable, other than those for which `is_cut_off` holds.
fn believers(mesh: &Mesh, node: &NodeRef, is_cut_off: impl Fn(&NodeRef) -> bool) -> Vec<String> {
    let views = mesh.nodes.iter().zip(&mesh.probers);
    views
        .filter(|(viewer, prober)| !is_cut_off(viewer) && prober.reachability().is_reachable(node))
        .map(|(viewer, _)| viewer.to_string())
        .collect()
}

#[test]
fn all_users_of_a_node_notice_its_failure_and_its_return_and_nobody_notifies_everyone() {
    let dead = node_ref("c1", "n17");
    let is_dead = |node: &NodeRef| *node == dead;
    let mut mesh = with_interest(start_mesh(&[100, 60, 3], 1), &used(&[&dead]));

    mesh.run(DETECTION, &without(is_dead));
    assert_eq!(believers(&mesh, &dead, is_dead), [""; 0]);

    let others = mesh.nodes.iter().zip(&mesh.notified);
    for (node, receivers) in others.filter(|(node, _)| !is_dead(node)) {
        assert!(receivers.len() < 15, "{node} has notified {receivers:?}");
    }

    mesh.run(millis(5_000), &without(is_dead));
    mesh.run(RECOVERY, &|_, _| true);
    assert_eq!(believers(&mesh, &dead, is_dead).len(), mesh.nodes.len() - 1);
}

#[test]
fn a_node_that_few_use_is_probed_by_few_when_it_fails() {
    let dead = node_ref("c1", "n17");
    let is_dead = |node: &NodeRef| *node == dead;
    let mut mesh = with_interest(start_mesh(&[25, 25, 25, 25], 2), &Interest::default());

    // The next connection of one node may need the dead node.
    let user = mesh
        .probers
        .iter()
        .position(|prober| !prober.paths().contains_key(&dead));
    let user = user.unwrap();
    let interest = Interest {
        used: BTreeSet::new(),
        candidates: [dead.clone()].into(),
    };
    mesh.probers[user].set_interest(mesh.now, interest);

    mesh.run(millis(3_000), &without(is_dead));
    assert!(!mesh.probers[user].reachability().is_reachable(&dead));
    assert!(believers(&mesh, &dead, is_dead).len() > 50);
}

#[test]
fn each_peer_has_witnesses_of_a_failure_although_some_of_its_agents_are_down() {
    let dead = node_ref("c1", "n17");
    let is_dead = |node: &NodeRef| *node == dead;

    for seed in 0..5 {
        let mut mesh = with_interest(start_mesh(&[25; 8], seed), &Interest::default());
        let has_no_agent = |node: &&NodeRef| node.node.as_str() == format!("n{seed}");
        mesh.without_agent = mesh.nodes.iter().filter(has_no_agent).cloned().collect();

        mesh.run(millis(3_500), &without(is_dead));
        let mut witnesses: BTreeMap<_, usize> = BTreeMap::new();
        for (node, prober) in mesh.nodes.iter().zip(&mesh.probers) {
            let is_witness = prober.reachability().unreachable.contains(&dead);
            *witnesses.entry(&node.cluster).or_default() += usize::from(is_witness);
        }
        assert!(witnesses.values().all(|count| *count >= 3), "{witnesses:?}");
    }
}

#[test]
fn witnesses_confirm_a_node_for_as_long_as_a_few_nodes_cannot_reach_it() {
    let mut mesh = start_mesh(&[12, 12], 3);
    let target = node_ref("c1", "n7");
    let confirmation_count = |mesh: &Mesh| {
        let probers = mesh.probers.iter();
        let confirming = probers.filter(|prober| prober.confirmed_nodes().contains(&target));
        confirming.count()
    };

    // The paths of two nodes are broken, so at least three witnesses remain. No notice announces
    // the failure to a new agent, which has never had a reply.
    let cut_off_nodes = mesh.nodes[..2].to_vec();
    let links = |from: &NodeRef, to: &NodeRef| !cut_off_nodes.contains(from) || *to != target;
    for number in 0..cut_off_nodes.len() {
        mesh.restart_agent(number);
        mesh.probers[number].set_interest(mesh.now, used(&[&target]));
    }

    for seconds in [3, 50, 50] {
        mesh.run(Duration::from_secs(seconds), &links);
        assert!(!mesh.probers[0].reachability().is_reachable(&target));
        assert!((3..=5).contains(&confirmation_count(&mesh)));
    }

    mesh.run(DETECTION, &without(|node| *node == target));
    assert_eq!(confirmation_count(&mesh), 0, "the node has really failed");

    mesh.run(Duration::from_secs(75), &|_, _| true);
    assert_eq!(confirmation_count(&mesh), 0, "nobody doubts the node");
}

#[test]
fn a_peer_cannot_fill_the_sweep_with_notices_about_its_dead_nodes() {
    let mut node = BusyNode::new(5_000);
    let sender = BusyNode::node(0);
    let is_alive = |other: &NodeRef| other.cluster != sender.cluster || *other == sender;
    node.prober.set_interest(node.now, used(&[&sender]));
    node.run(millis(1_000), is_alive);

    for number in (5..5_000).step_by(5) {
        let notice = Notice::Node(BusyNode::node(number));
        node.prober.on_notice(node.now, &sender, &notice, 1);
        node.run(TICK, is_alive);
    }
    assert!(node.called_dead.len() < 60, "{}", node.called_dead.len());
}

#[test]
fn a_cut_off_cluster_counts_as_unreachable_including_the_nodes_that_nobody_probes() {
    let in_use = node_ref("c1", "n3");
    let is_dead = |node: &NodeRef| node.cluster == cluster("c1");
    let mut mesh = with_interest(start_mesh(&[25, 60], 3), &used(&[&in_use]));

    mesh.run(DETECTION, &without(is_dead));
    assert_eq!(believers(&mesh, &in_use, is_dead), [""; 0]);

    mesh.run(millis(5_000), &without(is_dead));
    for node in mesh.nodes.iter().filter(|node| is_dead(node)) {
        assert_eq!(believers(&mesh, node, is_dead), [""; 0], "{node}");
    }
    assert!(mesh.probers[0].paths().len() < 55, "not all were probed");

    mesh.run(RECOVERY, &|_, _| true);
    for (node, prober) in mesh.nodes.iter().zip(&mesh.probers) {
        let reachability = prober.reachability();
        assert!(reachability.down_clusters.is_empty(), "{node}");
        assert!(reachability.is_reachable(&in_use), "{node}");
    }
}

#[test]
fn a_dead_zone_takes_no_live_node_with_it() {
    let is_dead = |node: &NodeRef| node.cluster == cluster("c1") && node.node.as_str() < "n3";
    let dead = node_ref("c1", "n22");
    let mut mesh = with_interest(start_mesh(&[25, 60], 4), &used(&[&dead]));

    mesh.run(DETECTION, &without(is_dead));
    assert_eq!(believers(&mesh, &dead, is_dead), [""; 0]);

    mesh.run(millis(4_000), &without(is_dead));
    let live_count = mesh.nodes.iter().filter(|node| !is_dead(node)).count();
    for node in mesh.nodes.iter().filter(|node| !is_dead(node)) {
        assert_eq!(believers(&mesh, node, is_dead).len(), live_count, "{node}");
    }
}

#[test]
fn a_flood_of_notices_from_a_peer_is_passed_on_at_a_limited_rate() {
    let mut mesh = start_mesh(&[40, 30], 5);
    let sender = node_ref("c1", "n0");
    let relay = &mut mesh.probers[0];

    let mut sent_count = 0;
    for tick in 0..300 {
        let now = mesh.now + TICK * tick;
        let notice = Notice::Node(node_ref("c1", &format!("n{}", tick % 30)));
        relay.on_notice(now, &sender, &notice, u8::MAX);
        sent_count += relay.due_notices(now).len();
    }

    // Two copies go to 6 neighbours, of at most five notices in each of the ten intervals.
    assert!((12..=10 * 5 * 12).contains(&sent_count), "{sent_count}");
}

/// A prober whose probes all pass through one slow queue, like the handshakes on a busy node.
struct BusyNode {
    now: Instant,
    prober: Prober,
    queue: VecDeque<Probe>,
    /// The nodes that have had their handshake. Their probes are answered at once.
    connected: BTreeSet<NodeRef>,
    called_dead: BTreeSet<NodeRef>,
}

impl BusyNode {
    /// The handshakes that half a core completes in one tick.
    const HANDSHAKES_PER_TICK: usize = 5;

    fn new(node_count: usize) -> Self {
        let now = Instant::now();
        let mut prober = Prober::new(HealthOptions::default(), node_ref("a", "a1"));
        prober.set_nodes(now, probe_targets((0..node_count).map(Self::node)));

        Self {
            now,
            prober,
            queue: VecDeque::new(),
            connected: BTreeSet::new(),
            called_dead: BTreeSet::new(),
        }
    }

    fn node(number: usize) -> NodeRef {
        node_ref(&format!("c{}", number % 5), &format!("n{number}"))
    }

    fn run(&mut self, duration: Duration, is_alive: impl Fn(&NodeRef) -> bool) {
        let end = self.now + duration;
        while self.now < end {
            self.now += TICK;

            for probe in self.prober.due(self.now) {
                if self.connected.contains(&probe.target) {
                    self.prober
                        .on_reply(self.now, &probe.target, probe.sequence);
                } else if is_alive(&probe.target) {
                    self.queue.push_back(probe);
                }
            }
            for _ in 0..Self::HANDSHAKES_PER_TICK {
                if let Some(probe) = self.queue.pop_front() {
                    self.prober
                        .on_reply(self.now, &probe.target, probe.sequence);
                    self.connected.insert(probe.target);
                }
            }
            self.called_dead
                .extend(self.prober.reachability().unreachable);
        }
    }
}

#[test]
fn thousands_of_nodes_that_come_into_use_at_once_are_all_probed_and_none_is_called_dead() {
    let mut node = BusyNode::new(5_000);
    let interest = Interest {
        used: (0..2_000).map(BusyNode::node).collect(),
        candidates: BTreeSet::new(),
    };
    node.prober.set_interest(node.now, interest.clone());

    node.run(millis(12_000), |_| true);
    assert_eq!(node.called_dead, BTreeSet::new());
    assert!(node.prober.is_settled() && interest.used.is_subset(&node.connected));

    node.prober.set_interest(node.now, Interest::default());
    node.run(millis(35_000), |_| true);
    assert!(node.prober.paths().len() < 20, "unused nodes are forgotten");
}

#[test]
fn a_new_node_is_not_blamed_while_this_node_is_still_setting_up_the_path() {
    let mut node = BusyNode::new(1_000);
    for _ in 0..300 {
        node.prober.excuse_silence(node.now, Excused::NewTargets);
        node.run(TICK, |_| false);
    }
    assert_eq!(node.called_dead, BTreeSet::new());

    node.run(millis(1_700), |_| false);
    assert!(!node.called_dead.is_empty(), "the excuse has ended");
}

#[test]
fn a_restarted_agent_checks_the_nodes_that_were_unreachable_before_it_has_settled() {
    let mut node = BusyNode::new(1_000);
    let dead = BusyNode::node(777);
    node.prober.recheck(node.now, [dead.clone()].into());

    while !node.prober.is_settled() {
        node.run(TICK, |other| *other != dead);
    }
    assert_eq!(node.called_dead, [dead].into());
}

#[test]
fn a_survivor_in_a_cluster_that_counts_as_down_is_found_and_keeps_the_cluster_up() {
    let mut node = BusyNode::new(300);
    let is_elsewhere = |other: &NodeRef| other.cluster != cluster("c0");
    node.run(millis(10_000), is_elsewhere);
    assert_eq!(
        node.prober.reachability().down_clusters,
        [cluster("c0")].into()
    );

    let probed = node.prober.paths();
    let mut nodes = (0..300).step_by(5).map(BusyNode::node);
    let survivor = nodes.find(|other| !probed.contains_key(other)).unwrap();
    let is_alive = |other: &NodeRef| is_elsewhere(other) || *other == survivor;

    node.run(millis(125_000), is_alive);
    for _ in 0..60 {
        node.run(millis(1_000), is_alive);
        assert!(node.prober.reachability().is_reachable(&survivor));
    }
}

#[test]
fn the_first_node_that_returns_does_not_bring_back_the_dead_candidates_of_its_cluster() {
    let mut node = BusyNode::new(300);
    let is_elsewhere = |other: &NodeRef| other.cluster != cluster("c0");
    node.run(millis(10_000), is_elsewhere);

    let probed = node.prober.paths();
    let survivor = probed.keys().find(|other| !is_elsewhere(other)).unwrap();
    let mut candidates: BTreeSet<_> = (0..300).step_by(5).map(BusyNode::node).collect();
    candidates.remove(survivor);
    let interest = Interest {
        used: BTreeSet::new(),
        candidates: candidates.clone(),
    };
    node.prober.set_interest(node.now, interest);

    for _ in 0..2_000 {
        node.run(TICK, |other| is_elsewhere(other) || other == survivor);

        let reachability = node.prober.reachability();
        assert!(!candidates.iter().any(|it| reachability.is_reachable(it)));
    }
    assert!(node.prober.reachability().is_reachable(survivor));
}

#[test]
fn a_notice_about_a_cluster_leads_to_probes_of_all_candidates_only_if_it_is_true() {
    let candidates: BTreeSet<_> = (0..1_000).step_by(5).map(BusyNode::node).collect();
    let zone: BTreeSet<_> = candidates.iter().take(70).cloned().collect();

    for dead_nodes in [BTreeSet::new(), zone] {
        let mut node = BusyNode::new(1_000);
        let interest = Interest {
            used: BTreeSet::new(),
            candidates: candidates.clone(),
        };
        node.prober.set_interest(node.now, interest);

        let notice = Notice::Cluster(cluster("c0"));
        node.prober
            .on_notice(node.now, &BusyNode::node(5), &notice, 0);
        node.run(millis(4_000), |other| !dead_nodes.contains(other));

        assert_eq!(node.called_dead, dead_nodes);
        assert_eq!(node.connected.len() < 40, dead_nodes.is_empty());
    }
}
