//! The prober in a simulated network with seeded loss, seeded delay and simulated time.

mod sampled;
mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::ProbeSampling;

use super::fixture::{ip, node_ref, probe_target, probe_targets};
use crate::{HealthOptions, NodeRef, Prober};

const MINUTE: Duration = Duration::from_mins(1);

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A seeded random number generator (`SplitMix64`).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

/// A prober with its clock and the replies in transit.
struct Network {
    start: Instant,
    now: Instant,
    prober: Prober,
    /// Replies by arrival time.
    replies: BTreeMap<(Instant, u64), (NodeRef, u16)>,
    sent: u64,
    /// Whether b1 is a target.
    has_b1: bool,
    /// When b1 became unreachable or reachable again, since the start.
    changes: Vec<(Duration, bool)>,
}

impl Network {
    fn new(targets: &[(&str, &str)]) -> Self {
        let start = Instant::now();
        let mut network = Self {
            start,
            now: start,
            prober: Prober::new(HealthOptions::default(), node_ref("a", "a1")),
            replies: BTreeMap::new(),
            sent: 0,
            has_b1: false,
            changes: vec![],
        };
        network.set_targets(targets);
        network
    }

    fn set_targets(&mut self, targets: &[(&str, &str)]) {
        self.has_b1 = targets.iter().any(|(node, _)| *node == "b1");
        let targets = targets
            .iter()
            .map(|(node, address)| probe_target(&node_ref("b", node), ip(address)));
        self.prober.set_nodes(self.now, targets.collect());
    }

    fn elapsed(&self) -> Duration {
        self.now - self.start
    }

    fn is_reachable(&self, node: &str) -> bool {
        self.prober
            .reachability()
            .is_reachable(&node_ref("b", node))
    }

    /// Runs the simulation. `path` returns the delay of a reply by target and time of the probe; `None` if it
    /// is lost.
    fn run(
        &mut self,
        duration: Duration,
        mut path: impl FnMut(&str, Duration) -> Option<Duration>,
    ) {
        let end = self.now + duration;
        loop {
            let reply = self.replies.keys().next().map(|(at, _)| *at);
            let deadline = self.prober.next_deadline();
            let Some(next) = reply
                .into_iter()
                .chain(deadline)
                .min()
                .filter(|next| *next <= end)
            else {
                break;
            };
            self.now = self.now.max(next);
            // Timers run before replies that arrive at the same time, which is the worse order.
            for probe in self.prober.due(self.now) {
                self.sent += 1;
                if let Some(delay) = path(probe.target.node.as_str(), self.now - self.start) {
                    self.replies.insert(
                        (self.now + delay, self.sent),
                        (probe.target, probe.sequence),
                    );
                }
            }
            self.prober.due_notices(self.now);
            while let Some(entry) = self
                .replies
                .first_entry()
                .filter(|entry| entry.key().0 <= self.now)
            {
                let (node, sequence) = entry.remove();
                self.prober.on_reply(self.now, &node, sequence);
            }
            // Unknown nodes count as reachable.
            let reachable = !self.has_b1 || self.is_reachable("b1");
            if reachable != self.changes.last().is_none_or(|(_, reachable)| *reachable) {
                self.changes.push((self.elapsed(), reachable));
            }
        }
        self.now = end;
    }
}

const B1: (&str, &str) = ("b1", "10.2.1.2");
const B2: (&str, &str) = ("b2", "10.2.2.2");

#[test]
fn a_dead_node_is_unreachable_after_one_to_one_and_a_half_seconds() {
    for seed in 0..60 {
        let mut random = Random(seed);
        let death = millis(3_000 + random.below(2_000));
        let mut network = Network::new(&[B1, B2]);
        network.run(millis(10_000), |node, at| {
            (node == "b2" || at < death).then(|| millis(1 + random.below(40)))
        });
        let [(out, false)] = network.changes[..] else {
            panic!("seed {seed}: {:?}", network.changes)
        };
        assert!(
            out >= death + millis(1_000) && out <= death + millis(1_500),
            "seed {seed}: dead at {death:?}, unreachable at {out:?}"
        );
        assert!(network.is_reachable("b2"));
    }
}

#[test]
fn a_node_is_reachable_again_after_two_seconds_of_replies() {
    for seed in 0..60 {
        let mut random = Random(seed);
        let back = millis(10_000 + random.below(1_000));
        let mut network = Network::new(&[B1]);
        network.run(millis(20_000), |_, at| {
            (at < millis(3_000) || at >= back).then(|| millis(1 + random.below(20)))
        });
        let [(_, false), (again, true)] = network.changes[..] else {
            panic!("seed {seed}: {:?}", network.changes)
        };
        assert!(
            again >= back + millis(2_000) && again <= back + millis(2_700),
            "seed {seed}: {back:?} {again:?}"
        );
    }
}

/// Connections to a lost node are closed.
#[test]
fn a_link_that_breaks_for_two_and_a_half_seconds_loses_no_node() {
    for begin in (3_000..4_000).step_by(50).map(millis) {
        let mut network = Network::new(&[B1]);
        for _ in 0..100 {
            network.run(millis(100), |_, at| {
                (at < begin || at >= begin + millis(2_500)).then(|| millis(10))
            });
            assert!(
                network.prober.reachability().lost.is_empty(),
                "{begin:?}: {:?}",
                network.elapsed()
            );
        }
        assert!(
            matches!(network.changes[..], [(_, false), (_, true)]),
            "{:?}",
            network.changes
        );
    }
}

#[test]
fn an_unstable_node_stays_unreachable() {
    let mut network = Network::new(&[B1]);
    network.run(millis(1_000), |_, _| Some(millis(5)));
    // Replies for a second, then none for a second.
    network.run(millis(3_000), |_, _| None);
    network.run(MINUTE * 5, |_, at| {
        (at.as_millis() / 1_000 % 2 == 0).then(|| millis(5))
    });
    assert_eq!(network.changes.len(), 1, "{:?}", network.changes);
}

#[test]
fn packet_loss_does_not_make_nodes_unreachable() {
    for (percent, seed) in [(5, 1), (10, 2), (20, 3), (25, 4)] {
        let mut random = Random(seed);
        let mut network = Network::new(&[B1]);
        network.run(MINUTE * 10, |_, _| {
            (random.below(100) >= percent).then(|| millis(1 + random.below(20)))
        });
        assert_eq!(network.changes, [], "{percent} % lost, seed {seed}");
    }
}

#[test]
fn nodes_recover_despite_packet_loss() {
    for seed in 0..20 {
        let mut random = Random(seed);
        let mut network = Network::new(&[B1]);
        network.run(millis(1_000), |_, _| Some(millis(5)));
        network.run(millis(5_000), |_, _| None);
        network.run(millis(10_000), |_, _| {
            (random.below(100) >= 10).then(|| millis(5))
        });
        assert!(network.is_reachable("b1"), "seed {seed}");
    }
}

#[test]
fn varying_delay_does_not_make_nodes_unreachable() {
    for seed in 0..20 {
        let mut random = Random(seed);
        let mut network = Network::new(&[B1]);
        network.run(MINUTE * 10, |_, _| Some(millis(random.below(900))));
        assert_eq!(network.changes, [], "seed {seed}");
    }
}

#[test]
fn suspending_the_agent_does_not_make_nodes_unreachable() {
    let mut network = Network::new(&[B1, B2]);
    let path = |node: &str, _| (node == "b1").then(|| millis(5));
    network.run(millis(3_000), path);
    assert!(!network.is_reachable("b2"));
    for stop in [1, 2, 10, 100] {
        network.now += Duration::from_secs(stop);
        network.run(millis(3_000), path);
        assert_eq!(network.changes, [], "after {stop} s");
    }
}

#[test]
fn a_resumed_agent_waits_for_replies_to_its_next_probe() {
    let mut network = Network::new(&[B1]);
    network.run(millis(3_000), |_, _| Some(millis(5)));
    // Three probes are lost, then the agent is suspended. Afterwards the network works again.
    let sent_before = network.sent;
    while network.sent < sent_before + 3 {
        network.run(millis(10), |_, _| None);
    }
    network.now += Duration::from_secs(5);
    network.run(millis(3_000), |_, _| Some(millis(40)));
    assert_eq!(network.changes, []);
}

#[test]
fn suspending_the_agent_does_not_count_as_recovery() {
    let mut network = Network::new(&[B1]);
    network.run(millis(1_000), |_, _| Some(millis(5)));
    network.run(millis(3_000), |_, _| None);
    network.run(millis(1_000), |_, _| Some(millis(5)));
    assert!(!network.is_reachable("b1"));
    // The agent handles the last reply after it was suspended for five seconds. These seconds are not seconds
    // of replies.
    let probe = loop {
        network.now += millis(10);
        if let Some(probe) = network.prober.due(network.now).pop() {
            break probe;
        }
    };
    network.now += millis(5_000);
    network
        .prober
        .on_reply(network.now, &probe.target, probe.sequence);
    assert!(!network.is_reachable("b1"));
    network.run(millis(2_700), |_, _| Some(millis(5)));
    assert!(network.is_reachable("b1"));
}

#[test]
fn a_new_node_that_never_replies_becomes_unreachable() {
    let mut network = Network::new(&[B1, B2]);
    assert!(!network.prober.is_settled());
    network.run(millis(1_300), |node, _| (node == "b2").then(|| millis(5)));
    assert!(network.is_reachable("b1") && !network.prober.is_settled());
    network.run(millis(350), |node, _| (node == "b2").then(|| millis(5)));
    assert!(
        !network.is_reachable("b1") && network.is_reachable("b2") && network.prober.is_settled()
    );
}

/// A Node object usually exists for a while before the node's agent answers probes.
#[test]
fn a_replacement_node_is_reachable_from_its_first_reply() {
    for (case, node, address, is_used_at_once) in [
        ("new name and pod CIDR", "b1-new", "10.2.9.2", true),
        ("new name", "b1-new", "10.2.1.2", true),
        ("new pod CIDR", "b1", "10.2.9.2", true),
        ("the failed node returns", "b1", "10.2.1.2", false),
    ] {
        let mut network = Network::new(&[B1]);
        network.run(millis(1_000), |_, _| Some(millis(5)));
        network.run(millis(10_000), |_, _| None);

        network.set_targets(&[(node, address)]);
        network.run(millis(10_000), |_, _| None);
        assert!(!network.is_reachable(node), "{case}");

        network.run(millis(310), |_, _| Some(millis(5)));
        assert_eq!(network.is_reachable(node), is_used_at_once, "{case}");
    }
}

/// The watchers of a flapping node still count it as unreachable, so they announce no failure.
#[test]
fn a_swept_node_is_probed_for_the_hold_down_time_after_a_late_first_reply() {
    // These nodes sort before b1, which leaves b1 to the sweep.
    let names: Vec<_> = (0..40).map(|number| format!("a{number}")).collect();
    let mut targets = vec![B1];
    targets.extend(names.iter().map(|name| (name.as_str(), "10.2.9.2")));
    let without_b1 = |node: &str, _: Duration| (node != "b1").then(|| millis(5));

    for (case, silence, uptime, is_failure_noticed) in [
        ("timed out", 3_000, 1_000, true),
        ("missed some probes", 700, 1_000, true),
        ("outlasted the hold-down", 3_000, 3_000, false),
        ("answered the first probe", 0, 1_000, false),
    ] {
        let mut network = Network::new(&targets);
        network.prober.postpone_sweep();
        network.run(millis(silence), without_b1);
        network.run(millis(uptime), |_, _| Some(millis(5)));
        assert!(network.is_reachable("b1"), "{case}");

        network.run(millis(2_000), without_b1);
        assert_eq!(!network.is_reachable("b1"), is_failure_noticed, "{case}");
    }
}

#[test]
fn targets_can_be_added_moved_and_removed() {
    let always = |_: &str, _: Duration| Some(millis(5));
    let mut network = Network::new(&[B1]);
    network.run(millis(3_000), |_, _| None);
    assert!(!network.is_reachable("b1"));
    // Unknown nodes count as reachable.
    network.set_targets(&[B2]);
    assert!(network.is_reachable("b1"));
    network.run(millis(3_000), always);
    assert_eq!(network.prober.paths().len(), 1);
    let path = network.prober.paths()[&node_ref("b", "b2")];
    assert_eq!((path.reachable, path.round_trip), (true, Some(millis(5))));
    // Replies from the old address do not count for the new one.
    network.set_targets(&[("b2", "10.2.9.2")]);
    network.run(millis(1_300), |_, _| None);
    assert!(network.is_reachable("b2"));
    network.run(millis(200), |_, _| None);
    assert!(!network.is_reachable("b2"));
    network.set_targets(&[]);
    assert_eq!(network.prober.next_deadline(), None);
    assert!(network.prober.is_settled());
}

#[test]
fn a_sender_is_identified_by_its_current_addresses() {
    let mut network = Network::new(&[("b1", "10.2.1.2"), ("b2", "10.2.2.2")]);
    network.set_targets(&[("b1", "10.2.2.2"), ("b3", "10.2.3.2")]);

    let sender = |address| network.prober.node_at(ip(address));
    assert_eq!(sender("10.2.1.2"), None);
    assert_eq!(sender("10.2.2.2"), Some(&node_ref("b", "b1")));
    assert_eq!(sender("10.2.3.2"), Some(&node_ref("b", "b3")));
}

#[test]
fn duplicate_and_unexpected_replies_are_ignored() {
    let start = Instant::now();
    let mut prober = Prober::new(HealthOptions::default(), node_ref("a", "a1"));
    let b1 = node_ref("b", "b1");
    prober.set_nodes(start, probe_targets([b1.clone()].into_iter()));
    let probes = prober.due(start);
    assert_eq!(probes.len(), 1);
    prober.on_reply(start + millis(10), &b1, probes[0].sequence);
    let mut now = start;
    while now < start + millis(1_400) {
        now += millis(50);
        prober.due(now);
        prober.on_reply(now, &b1, probes[0].sequence);
        prober.on_reply(now, &b1, probes[0].sequence.wrapping_sub(1));
        prober.on_reply(now, &node_ref("b", "b2"), probes[0].sequence);
    }
    assert!(!prober.reachability().is_reachable(&b1));
}

/// Returns the times of all probes to `count` targets, of which one is dead.
fn probe_times(count: usize, duration: Duration) -> Vec<(Duration, String)> {
    let names: Vec<String> = (0..count).map(|index| format!("n{index}")).collect();
    let mut network = Network::new(
        &names
            .iter()
            .map(|node| (node.as_str(), "10.2.1.2"))
            .collect::<Vec<_>>(),
    );
    let mut times = Vec::new();
    network.run(duration, |node, at| {
        times.push((at, node.to_owned()));
        (node != "n7").then(|| millis(5))
    });
    times
}

#[test]
fn probes_are_spread_over_the_interval() {
    let times = probe_times(25, MINUTE);
    assert!(
        times
            .chunk_by(|one, other| one.0 == other.0)
            .all(|at_once| at_once.len() <= 2)
    );
    // A dead node gets no more probes than others, once it is unreachable.
    let expected = 25 * 60_000 / 300;
    assert!(
        (expected..expected + 40).contains(&times.len()),
        "{} probes",
        times.len()
    );
}

#[test]
fn the_largest_unsampled_mesh_gets_fewer_than_a_hundred_probes_a_second_and_each_node_gets_some() {
    let mut times = probe_times(ProbeSampling::THRESHOLD, millis(12_000));
    // At the start, all are probed.
    times.retain(|(at, _)| *at >= millis(2_000));
    assert!(
        times
            .windows(100)
            .all(|hundred| hundred[99].0 > hundred[0].0 + millis(1_000))
    );

    let probed_nodes: BTreeSet<_> = times.iter().map(|(_, node)| node).collect();
    assert_eq!(probed_nodes.len(), ProbeSampling::THRESHOLD);
}

#[test]
fn a_large_cluster_that_becomes_slow_stays_in_use_and_gets_no_flood_of_probes() {
    let names: Vec<String> = (0..100).map(|index| format!("n{index}")).collect();
    let mut network = Network::new(
        &names
            .iter()
            .map(|node| (node.as_str(), "10.2.1.2"))
            .collect::<Vec<_>>(),
    );
    network.run(millis(2_000), |_, _| Some(millis(5)));
    let slow = |_: &str, _| Some(millis(700));
    network.run(millis(2_000), slow);
    assert_eq!(network.prober.reachability().unreachable, BTreeSet::new());
    let before = network.sent;
    network.run(millis(10_000), slow);
    // The sweep repeats its probes until the first reply arrives.
    assert!(
        network.sent - before < 2_500,
        "{} probes",
        network.sent - before
    );
    assert_eq!(network.prober.reachability().unreachable, BTreeSet::new());
}
