//! Health checks of nodes: decides when to probe, and which nodes are reachable.
//!
//! ```text
//!              4 lost probes and 1.35 s without a reply
//! reachable ────────────────────────────────────────────► unreachable ◄──────────┐
//!     ▲                                                        │ reply           │
//!     │   2 s of replies                                       ▼                 │
//!     └────────────────────────────────────────────────── recovering ────────────┘
//!                                                             750 ms without a reply
//! ```
//!
//! A *target* is another node that this node probes.
//!
//! - A new target counts as reachable, so that it is used immediately. If it never replies, it
//!   becomes unreachable after the usual timeout. When the agent has just started, wait for
//!   [`Prober::is_settled`], because a dead node counts as reachable until then.
//! - The first reply from a target's address makes the target reachable at once, even after a
//!   timeout, because a node is usually published before its agent runs. If the target has missed
//!   probes, it may be flapping, so it is probed at every interval for another 2 s.
//! - A target times out only after enough probes were sent and the last probe had time for a reply.
//!   Suspending the agent therefore does not make other nodes unreachable.
//! - After two lost probes, a target is probed three times as often, so that occasional packet loss
//!   does not make it unreachable.
//! - Late replies are accepted, because a path with varying delay still works.
//! - Every fourth probe tests the path MTU ([`path_mtu`]). The other probes measure packet loss
//!   ([`path_quality`]).
//! - New connections avoid a node as soon as it is unreachable. Established connections usually
//!   survive a short interruption, so they are closed only after 5 s without a reply, when the node
//!   counts as *lost*.
//!
//! Nodes share the work (`docs/decisions/0006-shared-probes.md`):
//!
//! - A node *watches* some targets, which means that it probes them at every interval ([`roles`]).
//!   It probes all other targets in a slow round-robin *sweep*.
//! - If a target stops or starts replying, the node sends a [`Notice`] to the other nodes.
//! - A notice makes its receiver probe the target immediately. Only a node's own probes change
//!   which nodes it considers reachable.
//!
//! In a large mesh, most nodes are not targets (`docs/decisions/0016-probes-and-sessions-by-use.md`):
//!
//! - The targets are the watched nodes, one node of each cluster, and the nodes that this node has
//!   an [`Interest`] in. Other nodes count as reachable, and notices about them are ignored.
//! - When a target fails, a sample of its cluster is probed too. If all targets in a cluster are
//!   unreachable, its other nodes count as unreachable as well.
//! - Notices are passed from node to node ([`relay`]), and only a limited number of targets are new at the
//!   same time ([`admission`]).
//! - A few local nodes check each reported node for the apiserver ([`witnessing`]).

mod admission;
mod directory;
mod history;
mod notices;
mod path_mtu;
mod path_quality;
mod relay;
mod roles;
mod target;
mod targets;
mod witnessing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, PathFault, ProbeSampling};

use self::admission::{Admission, Admitted, MAX_NEW_TARGETS};
use self::directory::Directory;
pub use self::directory::{ProbeTarget, ProbeTargets};
use self::notices::NoticeQueue;
pub use self::notices::{Delivery, Notice};
pub use self::path_mtu::PathMtus;
pub use self::path_quality::PathQuality;
use self::relay::{MAX_HOPS, Relay};
use self::roles::{Contacts, Role, Roles, SAMPLE_LEN, View};
use self::target::{Change, SentProbe, Target};
use self::targets::Targets;
use self::witnessing::Witnessing;
use crate::{Named, NodeRef};

/// The time between two probes of the sweep, which probes in turn all targets that are not probed
/// continuously. It results in 30 probes per second.
const SWEEP_INTERVAL: Duration = Duration::from_micros(33_334);
/// The time between two probes of the sweep in a large mesh. It can be longer, because the sweep
/// has only the nodes in use, and each of them is swept by all of its users.
const SAMPLED_SWEEP_INTERVAL: Duration = Duration::from_millis(125);
/// How long a healthy target is remembered after the reason to probe it is gone.
const FORGET_TIME: Duration = Duration::from_secs(15);
/// How often another node is tried while any cluster is down. Some of its nodes may be alive even
/// though all probed ones are dead.
const SCOUT_INTERVAL: Duration = Duration::from_secs(2);
/// For how long after a notice about a cluster a failed probe confirms that notice.
const CONFIRMATION_TIME: Duration = Duration::from_secs(5);
/// If two nodes of a cluster fail or recover within this time, all nodes of that cluster are
/// probed.
const ESCALATION_WINDOW: Duration = Duration::from_secs(2);
/// The number of additional nodes to probe in a cluster when one of its nodes fails or returns.
const SAMPLES: usize = 4;
/// The number of nodes of one cluster that this node probes only as their witness.
const MAX_WITNESSED_NODES: usize = 32;
/// The number of nodes in a sampled peer that get a notice. One would not be enough, because a node
/// also replies to probes while its agent is down.
const RECEIVERS_PER_PEER: usize = 3;

/// Timing of health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthOptions {
    /// The time between two health probes of the same node. Default: 300 ms.
    pub interval: Duration,
    /// A node becomes unreachable after this many probe intervals, plus half an interval, without a
    /// reply. Default: 4.
    pub lost: u32,
    /// How long an unreachable node must keep answering probes before it counts as reachable again.
    /// Default: 2 s.
    pub hold_down: Duration,
    /// The time without a reply after which an unreachable node counts as lost, and connections to
    /// it are closed. Default: 5 s.
    pub loss_timeout: Duration,
    /// Size of the largest packet that each path should forward, in bytes. Default: 1450.
    pub packet_len: u16,
    /// The round-trip time above which a path is slow. The default of 400 ms exceeds the round trip
    /// between any two places that are connected by cable.
    pub max_round_trip: Duration,
    /// The number of other nodes above which only some of them are probed. Default:
    /// [`ProbeSampling::THRESHOLD`].
    pub sampling_threshold: usize,
}

impl Default for HealthOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_millis(300),
            lost: 4,
            hold_down: Duration::from_secs(2),
            loss_timeout: Duration::from_secs(5),
            packet_len: 1450,
            max_round_trip: Duration::from_millis(400),
            sampling_threshold: ProbeSampling::THRESHOLD,
        }
    }
}

impl HealthOptions {
    /// Returns the size in bytes of the largest packet that the path to a node should forward.
    fn packet_len_to(&self, node: &ProbeTarget) -> u16 {
        node.packet_len.unwrap_or(u16::MAX).min(self.packet_len)
    }

    /// Returns how long a node may leave probes unanswered before it counts as unreachable.
    fn timeout(&self) -> Duration {
        self.interval * self.lost + self.reply_timeout()
    }

    /// Returns the shortened probe interval for a node that may have failed.
    fn fast_interval(&self) -> Duration {
        self.interval / 3
    }

    /// Returns how long to wait for the reply to a single probe.
    fn reply_timeout(&self) -> Duration {
        self.interval / 2
    }

    /// Returns the longest gap between probe replies that does not interrupt the recovery of an
    /// unreachable node. It allows for one lost probe.
    fn recovery_timeout(&self) -> Duration {
        self.interval * 2 + self.interval / 2
    }
}

/// The unreachable nodes. All others count as reachable, including unknown nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    pub unreachable: BTreeSet<NodeRef>,
    /// Unreachable nodes without a reply for [`HealthOptions::loss_timeout`]. Connections to them are closed.
    pub lost: BTreeSet<NodeRef>,
    /// The clusters in which no probed node is reachable. All of their nodes count as unreachable.
    /// A cluster is listed only if some of its nodes may not be probed.
    pub down_clusters: BTreeSet<ClusterName>,
}

impl Reachability {
    pub fn is_reachable(&self, node: &NodeRef) -> bool {
        !self.unreachable.contains(node) && !self.down_clusters.contains(&node.cluster)
    }
}

/// The nodes whose health matters to this node. It has an effect only in a large mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interest {
    /// The nodes that this node depends on now, such as those whose backends it calls. They are
    /// swept.
    pub used: BTreeSet<NodeRef>,
    /// The nodes that the next connection may need. They are probed only after a notice about them
    /// or their cluster.
    pub candidates: BTreeSet<NodeRef>,
}

/// The targets whose probes this node has delayed itself. See [`Prober::excuse_silence`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excused {
    /// The targets that have never replied.
    NewTargets,
    AllTargets,
}

/// A health probe that the agent has to send to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    pub target: NodeRef,
    pub address: IpAddr,
    /// The probe's sequence number, which the reply echoes.
    pub sequence: u16,
    /// The size of the probe's IP packet in bytes, or `None` for the minimum size.
    pub len: Option<u16>,
}

/// Health of the path to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodePath {
    pub reachable: bool,
    /// The round-trip time of the last answered probe, or `None` if no probe was answered yet.
    pub round_trip: Option<Duration>,
    /// Size of the largest packet that the path forwards, if that is less than [`HealthOptions::packet_len`].
    pub mtu: Option<u16>,
    /// Whether the path MTU is known, because a full-size probe was answered or a lower limit was
    /// found.
    pub has_known_mtu: bool,
    /// The minimum round-trip time of the most recent probes.
    pub delay: Option<Duration>,
    /// The percentage of recent probes that got no reply.
    pub loss_percent: u8,
    /// Whether the probes to this node show high packet loss or latency. The probe results for
    /// other nodes are not taken into account.
    pub fault: Option<PathFault>,
    /// Whether the node is probed at every interval. If not, `loss_percent` and `fault` may be stale.
    pub is_watched: bool,
}

/// Decides when to send health probes and when to ask other nodes to probe, and evaluates the probe
/// replies.
#[derive(Clone, Debug)]
pub struct Prober {
    options: HealthOptions,
    this_node: NodeRef,
    directory: Directory,
    interest: Interest,
    contacts: Contacts,
    targets: Targets,
    admission: Admission,
    /// When to look for targets that can be forgotten, or `None` if all targets are wanted.
    next_cleanup: Option<Instant>,
    /// The time since which the choice of targets and their roles has been outdated, for example
    /// because a node became reachable or unreachable.
    roles_stale_since: Option<Instant>,
    /// The node that the round-robin sweep probed last, and when the next sweep probe is due. It is
    /// `None` if all nodes are probed at every interval.
    sweep: Option<(NodeRef, Instant)>,
    /// For each cluster, the node that most recently failed or recovered, and the time of that
    /// change.
    last_changes: BTreeMap<ClusterName, (NodeRef, Instant)>,
    /// The sampled clusters about which a notice has arrived, and that no probe has confirmed yet.
    /// Each has the time of the notice.
    suspected_clusters: BTreeMap<ClusterName, Instant>,
    /// The clusters that reply again, but still count as down until their candidates are checked.
    returning_clusters: BTreeSet<ClusterName>,
    /// When the next node of a down cluster is tried, and how many have been tried so far.
    next_scout: Option<Instant>,
    scout_count: usize,
    notices: NoticeQueue,
    relay: Relay,
    witnessing: Witnessing,
}

impl Prober {
    /// Creates a prober that has no nodes to probe yet.
    pub fn new(options: HealthOptions, this_node: NodeRef) -> Self {
        Self {
            options,
            this_node,
            directory: Directory::default(),
            interest: Interest::default(),
            contacts: Contacts::new(),
            targets: Targets::new(options),
            admission: Admission::default(),
            next_cleanup: None,
            roles_stale_since: None,
            sweep: None,
            last_changes: BTreeMap::new(),
            suspected_clusters: BTreeMap::new(),
            returning_clusters: BTreeSet::new(),
            next_scout: None,
            scout_count: 0,
            notices: NoticeQueue::default(),
            relay: Relay::new(options.interval, ESCALATION_WINDOW),
            witnessing: Witnessing::default(),
        }
    }

    /// Replaces the other nodes of the mesh. A known node keeps its health state, even if its address
    /// changes.
    pub fn set_nodes(&mut self, now: Instant, nodes: ProbeTargets) {
        let previous_nodes = self.directory.replace(nodes);
        self.last_changes
            .retain(|_, (node, _)| self.directory.get(node).is_some());

        for change in previous_nodes.changes_to(&self.directory) {
            let Some(entry) = change.new else {
                self.targets.remove(change.name);
                continue;
            };

            self.targets.update(change.name, |target| {
                target.set_address(entry.health, now);
                target.set_packet_len(self.options.packet_len_to(entry));
            });
        }

        self.assign_roles(now);
    }

    /// Returns the addresses of another node, even if that node is not probed.
    pub fn addresses_of(&self, node: &NodeRef) -> Option<&ProbeTarget> {
        self.directory.get(node)
    }

    /// Returns the node that has `address` as its health or router address.
    pub fn node_at(&self, address: IpAddr) -> Option<&NodeRef> {
        self.directory.node_at(address)
    }

    pub fn set_interest(&mut self, now: Instant, interest: Interest) {
        if interest.used != self.interest.used && self.sampling().peers {
            self.roles_stale_since.get_or_insert(now);
        }
        self.interest = interest;
    }

    /// Probes the nodes that were unreachable when the previous agent stopped. Nothing else would
    /// make them targets before their backends are used again.
    pub fn recheck(&mut self, now: Instant, nodes: BTreeSet<NodeRef>) {
        for node in nodes {
            self.add_target(now, now, node, None);
        }
    }

    /// Restarts the timeouts of some targets, because this node's own work delays their probes.
    /// Call it before each call of [`due`](Self::due) for as long as the delay lasts.
    pub fn excuse_silence(&mut self, now: Instant, excused: Excused) {
        self.targets.update_each(
            |_, target| excused == Excused::AllTargets || target.is_new(),
            |_, target| target.excuse_silence(now),
        );
    }

    /// Returns the health probes to send now, and marks nodes that have timed out as unreachable.
    pub fn due(&mut self, now: Instant) -> Vec<Probe> {
        let options = self.options;
        let mut probes = Vec::new();
        self.forget_unwanted_targets(now);
        self.scout_down_clusters(now);
        self.admit(now, Vec::new());
        self.advance_sweep(now);
        for node in self.targets.due(now) {
            let sent = self.update_target(now, &node, |target| {
                target.check_timeout(now, &options);
                Some((target.address(), target.send_if_due(now, &options)?))
            });
            if let Some((address, SentProbe { sequence, len })) = sent {
                probes.push(Probe {
                    target: node,
                    address,
                    sequence,
                    len,
                });
            }
        }

        // Report the nodes whose unanswered probes have just exceeded the failure threshold.
        for Probe { target: node, .. } in &probes {
            let has_failed = self
                .targets
                .update(node, |target| target.take_failure(now, &options));
            if has_failed == Some(true) {
                self.on_change(now, node, Change::Failed);
            }
        }

        // If a node became reachable or unreachable, choose again which nodes to probe
        // continuously.
        if self.roles_stale_since.is_some() {
            self.assign_roles(now);
        }

        self.remind_witnesses(now);
        probes
    }

    /// Returns the notices (requests that another node probe at once) to send now, each with its
    /// receiver. Call this method after [`due`](Self::due).
    pub fn due_notices(&mut self, now: Instant) -> Vec<(Delivery, Notice)> {
        self.notices.due(now)
    }

    /// Handles a node's reply to a health probe. Duplicates and replies to unknown probes are
    /// ignored.
    pub fn on_reply(&mut self, now: Instant, node: &NodeRef, sequence: u16) {
        let options = self.options;
        if let Some(change) =
            self.update_target(now, node, |target| target.on_reply(now, sequence, &options))
        {
            self.on_change(now, node, change);
        }
    }

    /// Handles a notice, in which another node asks this node to probe a node or cluster at once,
    /// and to pass the notice on if it has [`hops`](Delivery::hops) left. A node in another
    /// cluster may only send notices about its own cluster.
    pub fn on_notice(&mut self, now: Instant, sender: &NodeRef, notice: &Notice, hops: u8) {
        let is_from_peer = sender.cluster != self.this_node.cluster;
        let is_allowed = !is_from_peer || sender.cluster == *notice.cluster();
        let is_about_known_node = match notice {
            Notice::Node(node) => *node == self.this_node || self.directory.get(node).is_some(),
            Notice::Cluster(_) => true,
        };
        if !is_allowed || !is_about_known_node || self.directory.get(sender).is_none() {
            return;
        }

        // If the notice comes from an unreachable node, that node may have mistaken its own network
        // outage for the failure or recovery of a whole cluster. In that case, probe only the nodes
        // that are currently marked as unreachable.
        let is_sender_reachable = self.targets.get(sender).is_none_or(Target::is_reachable);
        let only_unreachable = !is_sender_reachable && matches!(notice, Notice::Cluster(_));
        self.probe_reported_nodes(now, notice, only_unreachable);
        if only_unreachable {
            return;
        }

        if let Notice::Node(node) = notice {
            self.check_as_witness(now, node);
            if self.targets.contains_key(node) {
                self.witnessing.note_notice(now, node.clone());
            }
        }
        if hops > 0 {
            self.pass_on(now, notice, hops);
        }
    }

    /// Returns when to call [`due`](Self::due) next, or `None` if there are no nodes to probe. The
    /// time may be in the past.
    pub fn next_deadline(&self) -> Option<Instant> {
        let sweep = self.sweep.as_ref().map(|(_, due)| *due);
        [
            self.targets.deadline(),
            sweep,
            self.roles_stale_since,
            self.next_cleanup,
            self.next_scout,
            self.notices.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Whether every node to probe has either replied or timed out.
    ///
    /// With up to 200 nodes to probe, this takes at most 1.65 s after the first nodes are added,
    /// provided that [`due`](Self::due) is called on time.
    pub fn is_settled(&self) -> bool {
        self.targets.new_count() == 0 && self.admission.is_empty()
    }

    /// Returns the clusters in which only some nodes are probed.
    pub fn sampling(&self) -> ProbeSampling {
        ProbeSampling::new(
            self.directory.of_cluster(&self.this_node.cluster).len(),
            self.directory.len(),
            self.options.sampling_threshold,
        )
    }

    /// A counter that grows whenever the set of nodes in [`paths`](Self::paths) changes.
    pub const fn target_changes(&self) -> u64 {
        self.targets.membership_changes()
    }

    pub fn reachability(&self) -> Reachability {
        self.targets.reachability().clone()
    }

    /// A counter that grows with each change of [`reachability`](Self::reachability).
    pub const fn reachability_changes(&self) -> u64 {
        self.targets.reachability_changes()
    }

    /// Returns the health of the network path to each probed node.
    pub fn paths(&self) -> BTreeMap<NodeRef, NodePath> {
        self.targets
            .iter()
            .map(|(node, target)| (node.clone(), target.path()))
            .collect()
    }

    /// Returns the nodes that were reported as failed, but that this node reaches as their witness.
    pub fn confirmed_nodes(&self) -> Vec<NodeRef> {
        let cases = self.witnessing.cases();
        let confirmed = cases.filter(|(node, opened_at)| {
            let target = self.targets.get(node);
            target.is_some_and(|target| target.is_replying_since(*opened_at))
        });
        confirmed.map(|(node, _)| node.clone()).collect()
    }

    /// Postpones the round-robin probing of all nodes, so that tests can show that failures are
    /// detected without it.
    #[cfg(test)]
    pub(crate) fn postpone_sweep(&mut self) {
        self.sweep
            .iter_mut()
            .for_each(|(_, due)| *due += Duration::from_hours(1));
    }

    /// Applies `change` to a node's probe state. If that may change which nodes are reachable, the
    /// choice of targets and roles is marked as outdated.
    fn update_target<T>(
        &mut self,
        now: Instant,
        node: &NodeRef,
        change: impl FnOnce(&mut Target) -> Option<T>,
    ) -> Option<T> {
        let is_cluster_down = self.is_down(&node.cluster);
        let mut has_failed = false;

        let result = self.targets.update(node, |target| {
            let was_reachable = target.is_reachable();
            let result = change(target);

            has_failed = was_reachable && !target.is_reachable();
            let revives_cluster = is_cluster_down && target.is_replying();
            if target.is_reachable() != was_reachable || revives_cluster {
                self.roles_stale_since.get_or_insert(now);
            }
            result
        });

        if has_failed {
            self.confirm_suspicion(now, &node.cluster);
        }
        result?
    }

    fn is_down(&self, cluster: &ClusterName) -> bool {
        self.targets.reachability().down_clusters.contains(cluster)
    }

    fn view(&self) -> View<'_> {
        View {
            this_node: &self.this_node,
            directory: &self.directory,
            reachability: self.targets.reachability(),
            sampling: self.sampling(),
        }
    }

    /// Decides again which nodes to probe, and how often.
    fn assign_roles(&mut self, now: Instant) {
        self.roles_stale_since = None;
        self.update_down_clusters();

        let mut roles = self.wanted_roles();
        self.targets.update_each(
            |_, _| true,
            |node, target| target.set_role(roles.remove(node), now, &self.options),
        );

        // The remaining nodes are not targets yet. Watched nodes and samples do not wait for their
        // turn, because there are few of them, and because the health of others depends on them.
        let samples = self.samples();
        let (urgent, other): (Roles, Roles) = roles
            .into_iter()
            .partition(|(node, role)| *role != Role::Swept || samples.contains(node));
        self.admission.set_wanted(other.into_keys().collect());
        let urgent = urgent.into_iter().map(|(node, role)| (node, Some(role)));
        self.admit(now, urgent.collect());

        if self.targets.reachability().down_clusters.is_empty() {
            self.next_scout = None;
        } else {
            self.next_scout.get_or_insert(now + SCOUT_INTERVAL);
        }
        if self.targets.values().any(|target| !target.is_wanted()) {
            self.next_cleanup.get_or_insert(now + FORGET_TIME);
        }
        if self.targets.values().any(Target::is_swept) {
            self.start_sweep(now);
        } else {
            self.sweep = None;
        }
    }

    /// Returns the nodes that this node has a lasting reason to probe.
    fn wanted_roles(&mut self) -> Roles {
        let mut contacts = std::mem::take(&mut self.contacts);
        let view = self.view();
        let mut roles = view.assign(&mut contacts);

        for node in self.interest.used.iter().chain(&self.samples()) {
            if self.directory.get(node).is_some() {
                roles.entry(node.clone()).or_insert(Role::Swept);
            }
        }

        self.contacts = contacts;
        roles
    }

    /// Returns the nodes that show whether the clusters with unreachable targets are down: a sample
    /// of each, and a node that still replies.
    fn samples(&self) -> BTreeSet<NodeRef> {
        let view = self.view();

        let mut samples = BTreeSet::new();
        for cluster in self.unreachable_counts().into_keys() {
            let survivor = self.replying_target_in(cluster);
            samples.extend(view.sample(cluster).chain(survivor).cloned());
        }
        samples
    }

    fn replying_target_in(&self, cluster: &ClusterName) -> Option<&NodeRef> {
        let later_targets = self.targets.range(NodeRef::first_in(cluster)..);
        later_targets
            .take_while(|(node, _)| node.cluster == *cluster)
            .find_map(|(node, target)| target.is_replying().then_some(node))
    }

    /// Returns the number of unreachable targets in each sampled cluster that has any.
    fn unreachable_counts(&self) -> BTreeMap<&ClusterName, usize> {
        let view = self.view();

        let mut counts = BTreeMap::new();
        for node in &view.reachability.unreachable {
            if view.is_sampled(&node.cluster) {
                *counts.entry(&node.cluster).or_default() += 1;
            }
        }
        counts
    }

    /// Finds the clusters in which no target replies, although their whole sample was probed.
    fn update_down_clusters(&mut self) {
        let view = self.view();
        let is_unreachable = |node| view.reachability.unreachable.contains(node);

        let mut down_clusters = BTreeSet::new();
        for (cluster, unreachable_count) in self.unreachable_counts() {
            // A sample changes when nodes join or leave. That must not end an outage.
            let was_down = view.reachability.down_clusters.contains(cluster);
            let is_still_down = was_down && unreachable_count >= SAMPLE_LEN / 2;
            let seems_down = is_still_down || view.sample(cluster).all(is_unreachable);
            if seems_down && self.replying_target_in(cluster).is_none() {
                down_clusters.insert(cluster.clone());
            }
        }

        self.admission
            .retain_reported(|node| !down_clusters.contains(&node.cluster));
        self.check_returning_clusters(&down_clusters);

        down_clusters.extend(self.returning_clusters.iter().cloned());
        self.targets.set_down_clusters(down_clusters);
    }

    /// Probes the candidates of each cluster that was down and is not among `down_clusters`. Its first
    /// node to reply says nothing about the others, which may take minutes longer to boot.
    fn check_returning_clusters(&mut self, down_clusters: &BTreeSet<ClusterName>) {
        let was_down = &self.targets.reachability().down_clusters;
        let replying_clusters = was_down - down_clusters;

        for cluster in &(&replying_clusters - &self.returning_clusters) {
            for node in &self.candidates_in(cluster) {
                self.probe_once(node);
            }
        }

        self.returning_clusters = replying_clusters
            .into_iter()
            .filter(|cluster| self.has_unchecked_candidates(cluster))
            .collect();
    }

    fn has_unchecked_candidates(&self, cluster: &ClusterName) -> bool {
        self.candidates_in(cluster).iter().any(|node| {
            self.admission.is_reported(node) || self.targets.get(node).is_some_and(Target::is_new)
        })
    }

    /// Makes targets of the `urgent` nodes, and of as many waiting nodes as may be new at once.
    fn admit(&mut self, now: Instant, urgent: Vec<(NodeRef, Option<Role>)>) {
        let mut admitted = urgent;
        while self.targets.new_count() + admitted.len() < MAX_NEW_TARGETS
            && let Some(Admitted { node, is_wanted }) = self.admission.pop()
        {
            admitted.push((node, is_wanted.then_some(Role::Swept)));
        }

        // Spread the first probes over an interval, so that later probes are spread too.
        let times = spread(now, self.options.interval, admitted.len());
        for ((node, role), time) in admitted.into_iter().zip(times) {
            self.add_target(now, time, node, role);
        }
    }

    /// Starts to probe a node at `earliest` or a little later, unless it is unknown or already a
    /// target. Without a role, the target is forgotten after it has replied.
    fn add_target(&mut self, now: Instant, earliest: Instant, node: NodeRef, role: Option<Role>) {
        let Some(entry) = self.directory.get(&node) else {
            return;
        };
        if self.targets.contains_key(&node) {
            if role.is_some() {
                self.roles_stale_since.get_or_insert(now);
            }
            return;
        }

        let first_probe = self.admission.reserve_start(now).max(earliest);
        let mut target = Target::new(entry.health, first_probe, &self.options);
        target.set_packet_len(self.options.packet_len_to(entry));
        target.set_role(role, now, &self.options);

        if target.is_swept() {
            self.start_sweep(now);
        }
        if role.is_none() {
            self.next_cleanup.get_or_insert(now + FORGET_TIME);
        }
        self.targets.insert(node, target);
    }

    /// Probes a reported node if this node is one of its witnesses, even without an interest of its
    /// own. The apiserver would otherwise not learn of a failed node that no local node uses, or
    /// that most local nodes still reach the node.
    fn check_as_witness(&mut self, now: Instant, node: &NodeRef) {
        let view = self.view();
        if !view.is_sampled(&node.cluster) || !view.witnesses_of(node).contains(&self.this_node) {
            return;
        }

        // An unreachable node stays in the sweep, which a peer must not be able to fill.
        let later_targets = self.targets.range(NodeRef::first_in(&node.cluster)..);
        let unwanted_count = later_targets
            .take_while(|(other, _)| other.cluster == node.cluster)
            .filter(|(_, target)| !target.is_wanted())
            .count();
        if unwanted_count < MAX_WITNESSED_NODES {
            self.add_target(now, now, node.clone(), None);
        }

        if self.targets.contains_key(node) {
            self.witnessing.open_case(now, node.clone());
        }
    }

    /// Asks the witnesses of one of the unreachable nodes to check that node, if that is due.
    fn remind_witnesses(&mut self, now: Instant) {
        let sampling = self.sampling();
        let reachability = self.targets.reachability();
        let needs_witnesses = |node: &&NodeRef| {
            sampling.applies_to(&node.cluster, &self.this_node.cluster)
                && !reachability.down_clusters.contains(&node.cluster)
        };

        let unreachable = reachability.unreachable.iter().filter(needs_witnesses);
        let Some(node) = self.witnessing.advance(now, unreachable) else {
            return;
        };

        let witnesses = self.view().witnesses_of(&node);
        let deliveries = witnesses
            .into_iter()
            .filter(|witness| **witness != self.this_node)
            .map(|witness| Delivery {
                receiver: witness.clone(),
                hops: 0,
            })
            .collect();
        self.notices.push(now, Notice::Node(node), deliveries);
    }

    /// Queues a node that is not a target for a check.
    fn probe_once(&mut self, node: &NodeRef) {
        if self.directory.get(node).is_some() && !self.targets.contains_key(node) {
            self.admission.add_reported(node.clone());
        }
    }

    /// Probes one more node of one of the clusters that are down, if that is due.
    fn scout_down_clusters(&mut self, now: Instant) {
        if self.next_scout.is_none_or(|due| now < due) {
            return;
        }
        self.next_scout = Some(now + SCOUT_INTERVAL);
        self.scout_count += 1;

        let down_clusters = &self.targets.reachability().down_clusters;
        let mut clusters = down_clusters.iter().cycle();
        let Some(cluster) = clusters.nth(self.scout_count % down_clusters.len().max(1)) else {
            return;
        };
        let round = self.scout_count / down_clusters.len();

        if let Some(node) = self.view().scout(cluster, round).cloned() {
            self.add_target(now, now, node, None);
        }
    }

    fn forget_unwanted_targets(&mut self, now: Instant) {
        if self.next_cleanup.take_if(|due| *due <= now).is_none() {
            return;
        }

        // In a cluster that is down, a forgotten node still counts as unreachable.
        let is_redundant = |node: &NodeRef, target: &Target| {
            let stays_down =
                self.is_down(&node.cluster) && !self.returning_clusters.contains(&node.cluster);
            !target.is_wanted() && !target.is_reachable() && stays_down
        };
        let forgotten: Vec<NodeRef> = self
            .targets
            .iter()
            .filter(|(node, target)| {
                let is_unused =
                    target.can_be_forgotten(now, FORGET_TIME) && !self.witnessing.has_case(node);
                is_unused || is_redundant(node, target)
            })
            .map(|(node, _)| node.clone())
            .collect();
        for node in &forgotten {
            self.targets.remove(node);
        }

        if self.targets.values().any(|target| !target.is_wanted()) {
            self.next_cleanup = Some(now + FORGET_TIME);
        }
    }

    /// Starts the round-robin sweep unless it is running. It begins after this node's name, so that
    /// nodes do not all probe the same target at once.
    fn start_sweep(&mut self, now: Instant) {
        self.sweep
            .get_or_insert_with(|| (self.this_node.clone(), now + SWEEP_INTERVAL));
    }

    fn advance_sweep(&mut self, now: Instant) {
        let interval = if self.sampling().peers {
            SAMPLED_SWEEP_INTERVAL
        } else {
            SWEEP_INTERVAL
        };
        let Some((last_target, due)) = self.sweep.as_mut().filter(|(_, due)| *due <= now) else {
            return;
        };
        *due = (*due + interval).max(now);

        let mut next_targets = self
            .targets
            .range((Excluded(&*last_target), Unbounded))
            .chain(self.targets.iter());
        let Some((node, _)) = next_targets.find(|(_, target)| target.is_swept()) else {
            return;
        };
        last_target.clone_from(node);
        self.targets
            .update(last_target, |target| target.wake(now, &self.options));
    }

    /// Handles a failure or recovery of `node` that no other node has reported. Probes more nodes
    /// in its cluster to see if they are affected, and notifies the other nodes if this node is
    /// responsible for doing so.
    fn on_change(&mut self, now: Instant, node: &NodeRef, change: Change) {
        let cluster = &node.cluster;
        let last_change = self
            .last_changes
            .insert(cluster.clone(), (node.clone(), now));
        let other_node_just_changed = last_change.is_some_and(|(other, changed_at)| {
            other != *node && now < changed_at + ESCALATION_WINDOW
        });

        let notice = if other_node_just_changed {
            // Two nodes have failed or recovered in quick succession, so probe their whole cluster.
            let notice = Notice::Cluster(cluster.clone());
            let only_unreachable = false;
            self.probe_reported_nodes(now, &notice, only_unreachable);
            notice
        } else {
            // Probe a few more nodes of the same cluster, to find out if they are affected too.
            let samples = self
                .targets
                .iter()
                .filter(|(other, target)| other.cluster == *cluster && target.could_show(change));
            let samples: Vec<_> = samples
                .take(SAMPLES)
                .map(|(sample, _)| sample.clone())
                .collect();
            for sample in &samples {
                self.targets
                    .update(sample, |target| target.suspect(now, &self.options));
            }
            Notice::Node(node.clone())
        };

        let is_reported_by_others = self.targets[node].role() == Role::Watched;
        if !is_reported_by_others {
            self.announce(now, notice);
        }
    }

    /// Sends a notice about a change that this node has detected. A change in the local cluster goes
    /// to the nodes of all clusters, and any other change only to the local nodes.
    fn announce(&mut self, now: Instant, notice: Notice) {
        let view = self.view();
        let is_local_change = *notice.cluster() == self.this_node.cluster;

        let mut deliveries = Vec::new();
        for (cluster, nodes) in self.directory.clusters() {
            if !is_local_change && *cluster != self.this_node.cluster {
                continue;
            }

            if !view.is_sampled(cluster) {
                deliveries.extend(direct_deliveries(nodes));
            } else if let Some(contact) = self.contacts.get(cluster) {
                let other_nodes = view.sample(cluster).filter(|node| *node != contact);
                let receivers = std::iter::once(contact).chain(other_nodes);
                deliveries.extend(receivers.take(RECEIVERS_PER_PEER).map(|receiver| Delivery {
                    receiver: receiver.clone(),
                    hops: MAX_HOPS,
                }));
            }
        }

        if view.sampling.own_cluster {
            self.pass_on(now, &notice, MAX_HOPS);
        }
        if let Notice::Node(node) = &notice {
            self.witnessing.note_notice(now, node.clone());
        }
        self.notices.push(now, notice, deliveries);
    }

    /// Passes a notice on within the local cluster. It must have at least one hop left.
    fn pass_on(&mut self, now: Instant, notice: &Notice, hops: u8) {
        let Some(notice) = self.relay.accept(now, notice) else {
            return;
        };

        // A small cluster uses the neighbours too. If each node passed a notice on to all others, a
        // peer could multiply its packets by the size of the cluster.
        let neighbours = relay::neighbours(&self.this_node, &self.directory);
        let deliveries = neighbours.map(|neighbour| Delivery {
            receiver: neighbour.clone(),
            hops: hops.min(MAX_HOPS) - 1,
        });
        self.notices.push(now, notice, deliveries.collect());
    }

    /// Schedules probes of the node or cluster that is reported to have failed or recovered.
    fn probe_reported_nodes(&mut self, now: Instant, notice: &Notice, only_unreachable: bool) {
        let options = self.options;
        let is_wanted = |target: &Target| !(only_unreachable && target.is_reachable());
        match notice {
            Notice::Node(node) => {
                self.targets.update(node, |target| {
                    if is_wanted(target) {
                        target.on_notice(now, &options);
                    }
                });
            }
            Notice::Cluster(cluster) => {
                let is_selected =
                    |node: &NodeRef, target: &Target| node.cluster == *cluster && is_wanted(target);
                let count = self
                    .targets
                    .iter()
                    .filter(|(node, target)| is_selected(node, target))
                    .count();
                let mut times = spread(now, options.fast_interval(), count);
                self.targets.update_each(is_selected, |_, target| {
                    target.on_notice(times.next().unwrap_or(now), &options);
                });
            }
        }

        if !only_unreachable && !self.is_down(notice.cluster()) {
            self.probe_candidates(now, notice);
            self.admit(now, Vec::new());
        }
    }

    /// Queues the nodes that a notice is about, as far as the next connections may need them. Of a
    /// whole cluster, only a few are probed until a probe confirms the notice.
    fn probe_candidates(&mut self, now: Instant, notice: &Notice) {
        match notice {
            Notice::Node(node) => {
                if self.interest.candidates.contains(node) {
                    self.probe_once(node);
                }
            }
            Notice::Cluster(cluster) => {
                let candidates = self.candidates_in(cluster);
                if candidates.is_empty() {
                    return;
                }

                self.suspected_clusters.insert(cluster.clone(), now);
                let step = candidates.len().div_ceil(SAMPLE_LEN);
                for node in candidates.iter().step_by(step) {
                    self.probe_once(node);
                }
            }
        }
    }

    /// Queues all candidates in a cluster in which a target has just failed, if a notice has said
    /// that more of its nodes are affected.
    fn confirm_suspicion(&mut self, now: Instant, cluster: &ClusterName) {
        let noticed_at = self.suspected_clusters.remove(cluster);
        if noticed_at.is_some_and(|time| now < time + CONFIRMATION_TIME) {
            for node in &self.candidates_in(cluster) {
                self.probe_once(node);
            }
        }
    }

    fn candidates_in(&self, cluster: &ClusterName) -> Vec<NodeRef> {
        let later_nodes = self.interest.candidates.range(NodeRef::first_in(cluster)..);
        let nodes = later_nodes.take_while(|node| node.cluster == *cluster);
        nodes.cloned().collect()
    }
}

/// Returns deliveries to all of `nodes`, which do not pass the notice on.
fn direct_deliveries(nodes: &[ProbeTarget]) -> impl Iterator<Item = Delivery> {
    nodes.iter().map(|entry| Delivery {
        receiver: entry.name().clone(),
        hops: 0,
    })
}

/// Returns `count` evenly spaced instants in the period of `duration` that begins at `start`.
fn spread(start: Instant, duration: Duration, count: usize) -> impl Iterator<Item = Instant> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    (0..count).map(move |index| start + duration / count * index)
}
