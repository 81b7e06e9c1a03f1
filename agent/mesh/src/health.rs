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
//! - A new target counts as reachable, so that it is used at once. If it never replies, it becomes
//!   unreachable after the same time as any other. When the agent has just started, wait for
//!   [`Prober::is_settled`]: before that, a dead node counts as reachable.
//! - Silence counts only while probes are sent, and the last probe has time for a reply, too. So no node
//!   becomes unreachable because the agent itself was suspended.
//! - After two lost probes, a target is probed three times as often. So single lost packets do not make it
//!   unreachable.
//! - A late reply counts, too: a path with varying delay still works.
//! - Each fourth probe has the size of a full packet ([`path_mtu`]).
//! - New connections avoid a node as soon as it is unreachable. Existing ones get more time, because most of them
//!   survive a short interruption: after 5 s without a reply the node is *lost*, and they are closed.
//!
//! In a large mesh, nodes share the work (`docs/decisions/0006-shared-probes.md`):
//!
//! - A node *watches* some targets at every interval ([`roles`]), and *sweeps* all others in turn.
//! - If a target stops or starts to reply, the node sends a [`Notice`] to the others.
//! - A notice makes its receiver probe at once. Only a node's own probes change what it considers reachable.

mod notices;
mod path_mtu;
mod roles;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::ClusterName;

pub use self::notices::Notice;
use self::notices::NoticeQueue;
use self::roles::Role;
use self::target::{Change, Target};
use crate::NodeRef;

/// Time between two probes of the sweep: 30 a second.
const SWEEP_INTERVAL: Duration = Duration::from_micros(33_334);
/// If two nodes of a cluster change within this time, all of its nodes are probed.
const ESCALATION_WINDOW: Duration = Duration::from_secs(2);
/// Number of other nodes of a cluster that are probed when one has changed.
const SAMPLES: usize = 4;

/// Timing of health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthOptions {
    /// Time between two probes of a target. Default: 300 ms.
    pub interval: Duration,
    /// Number of intervals without a reply, plus half an interval, until a target is unreachable. Default: 4.
    pub lost: u32,
    /// How long an unreachable target has to reply until it is reachable again. Default: 2 s.
    pub hold_down: Duration,
    /// Time without a reply until an unreachable target is lost. Default: 5 s.
    pub loss_timeout: Duration,
    /// Size of the largest packet that each path should forward, in bytes. Default: 1450.
    pub packet_len: u16,
}

impl Default for HealthOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_millis(300),
            lost: 4,
            hold_down: Duration::from_secs(2),
            loss_timeout: Duration::from_secs(5),
            packet_len: 1450,
        }
    }
}

impl HealthOptions {
    /// Time without a reply until a target is unreachable.
    fn timeout(&self) -> Duration {
        self.interval * self.lost + self.reply_timeout()
    }

    /// Time between two probes of a target that may have failed.
    fn fast_interval(&self) -> Duration {
        self.interval / 3
    }

    /// Time for the reply to a single probe.
    fn reply_timeout(&self) -> Duration {
        self.interval / 2
    }

    /// Maximum time between two replies while a target recovers. It allows one lost probe.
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
}

impl Reachability {
    pub fn is_reachable(&self, node: &NodeRef) -> bool {
        !self.unreachable.contains(node)
    }
}

/// A probe to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    pub target: NodeRef,
    pub address: IpAddr,
    /// Identifies the probe. The reply has the same number.
    pub sequence: u16,
    /// Size of the IP packet in bytes; `None` for the smallest.
    pub len: Option<u16>,
}

/// Health of the path to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodePath {
    pub reachable: bool,
    /// Round-trip time of the last reply; `None` before the first one.
    pub round_trip: Option<Duration>,
    /// Size of the largest packet that the path forwards, if that is less than [`HealthOptions::packet_len`].
    pub mtu: Option<u16>,
}

/// Decides when to send probes and notices, and evaluates the replies.
#[derive(Clone, Debug)]
pub struct Prober {
    options: HealthOptions,
    this_node: NodeRef,
    targets: BTreeMap<NodeRef, Target>,
    /// No probe and no timeout is due before this time; `None` without targets.
    deadline: Option<Instant>,
    /// Whether a target has become reachable or unreachable since the roles were assigned.
    are_roles_stale: bool,
    /// The last target of the sweep, and when the next one is due. `None` if all targets are watched.
    sweep: Option<(NodeRef, Instant)>,
    /// The node of each cluster that changed last, and when.
    last_changes: BTreeMap<ClusterName, (NodeRef, Instant)>,
    notices: NoticeQueue,
}

impl Prober {
    /// A prober without targets.
    pub fn new(options: HealthOptions, this_node: NodeRef) -> Self {
        Self {
            options,
            this_node,
            targets: BTreeMap::new(),
            deadline: None,
            are_roles_stale: false,
            sweep: None,
            last_changes: BTreeMap::new(),
            notices: NoticeQueue::default(),
        }
    }

    /// Sets the targets. Existing targets keep their state, even if their address changes.
    pub fn set_targets(&mut self, now: Instant, targets: BTreeMap<NodeRef, IpAddr>) {
        self.targets.retain(|node, _| targets.contains_key(node));
        self.last_changes.retain(|_, (node, _)| targets.contains_key(node));
        // Spreads the probes over an interval, so that a thousand targets are not probed at once.
        let times = spread(now, self.options.interval, targets.len());
        for ((node, address), first_probe) in targets.into_iter().zip(times) {
            let new = || Target::new(address, first_probe, &self.options);
            self.targets.entry(node).or_insert_with(new).set_address(address, now);
        }
        self.assign_roles(now);
        self.deadline = (!self.targets.is_empty()).then_some(now);
    }

    /// Returns the probes to send now. Also marks targets as unreachable whose timeout is over.
    pub fn due(&mut self, now: Instant) -> Vec<Probe> {
        let options = self.options;
        let mut probes = Vec::new();
        if self.deadline.is_none_or(|deadline| now < deadline) {
            return probes;
        }
        self.advance_sweep(now);
        for (node, target) in &mut self.targets {
            if target.deadline(&options).is_none_or(|deadline| now < deadline) {
                continue;
            }
            let was_reachable = target.is_reachable();
            target.check_timeout(now, &options);
            self.are_roles_stale |= was_reachable != target.is_reachable();
            if let Some((sequence, len)) = target.send_if_due(now, &options) {
                probes.push(Probe { target: node.clone(), address: target.address(), sequence, len });
            }
        }
        for Probe { target: node, .. } in &probes {
            if self.targets.get_mut(node).is_some_and(|target| target.take_failure(now, &options)) {
                self.on_change(now, node, Change::Failed);
            }
        }
        if self.are_roles_stale {
            self.assign_roles(now);
        }
        let deadlines = self.targets.values().filter_map(|target| target.deadline(&options));
        self.deadline = deadlines.chain(self.sweep.as_ref().map(|(_, at)| *at)).min();
        probes
    }

    /// Returns the notices to send now, each with its receiver. Call it after [`due`](Self::due).
    pub fn due_notices(&mut self, now: Instant) -> Vec<(NodeRef, Notice)> {
        self.notices.due(now)
    }

    /// Handles a reply. Ignores replies to unknown probes, and duplicates.
    pub fn on_reply(&mut self, now: Instant, node: &NodeRef, sequence: u16) {
        let Some(target) = self.targets.get_mut(node) else { return };
        let was_reachable = target.is_reachable();
        let change = target.on_reply(now, sequence, &self.options);
        if !was_reachable {
            self.are_roles_stale |= target.is_reachable();
            self.deadline = Some(now);
        }
        if let Some(change) = change {
            self.on_change(now, node, change);
        }
    }

    /// Handles a notice of a target. Nodes of other clusters may only send notices about their own cluster.
    pub fn on_notice(&mut self, now: Instant, sender: &NodeRef, notice: &Notice) {
        let is_allowed = [&self.this_node.cluster, notice.cluster()].contains(&&sender.cluster);
        if let Some(sender) = self.targets.get(sender).filter(|_| is_allowed) {
            // To a node that was cut off itself, all others seem to have changed.
            let only_unreachable = !sender.is_reachable() && matches!(notice, Notice::Cluster(_));
            self.check(now, notice, only_unreachable);
        }
    }

    /// When to call [`due`](Self::due) next; `None` without targets. The time may be in the past.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadline.into_iter().chain(self.notices.deadline()).min()
    }

    /// Whether every target has replied or timed out.
    ///
    /// This takes at most 1.65 s from the first targets, if [`due`](Self::due) is called in time.
    pub fn is_settled(&self) -> bool {
        !self.targets.values().any(Target::is_new)
    }

    pub fn reachability(&self) -> Reachability {
        Reachability {
            unreachable: self.unreachable().cloned().collect(),
            lost: self.lost().cloned().collect(),
        }
    }

    /// Whether [`reachability`](Self::reachability) would return `known`. It copies no names.
    pub fn has_reachability(&self, known: &Reachability) -> bool {
        self.unreachable().eq(&known.unreachable) && self.lost().eq(&known.lost)
    }

    /// Health of the paths to all targets.
    pub fn paths(&self) -> BTreeMap<NodeRef, NodePath> {
        self.targets.iter().map(|(node, target)| (node.clone(), target.path())).collect()
    }

    /// Lets tests show that failures are found without the sweep.
    #[cfg(test)]
    pub(crate) fn postpone_sweep(&mut self) {
        self.sweep.iter_mut().for_each(|(_, due)| *due += Duration::from_hours(1));
    }

    fn unreachable(&self) -> impl Iterator<Item = &NodeRef> {
        self.targets.iter().filter(|(_, target)| !target.is_reachable()).map(|(node, _)| node)
    }

    fn lost(&self) -> impl Iterator<Item = &NodeRef> {
        let lost = self.targets.iter().filter(|(_, target)| !target.is_reachable() && target.is_lost());
        lost.map(|(node, _)| node)
    }

    fn assign_roles(&mut self, now: Instant) {
        self.are_roles_stale = false;
        let nodes: Vec<_> = self.targets.iter().map(|(node, target)| (node, target.is_reachable())).collect();
        let roles = roles::assign(&self.this_node, &nodes);
        let has_swept = roles.contains(&Role::Swept);
        for (target, role) in self.targets.values_mut().zip(roles) {
            target.set_role(role, now, &self.options);
        }
        // Each node begins at another place.
        let start = || (self.this_node.clone(), now + SWEEP_INTERVAL);
        self.sweep = has_swept.then(|| self.sweep.take().unwrap_or_else(start));
    }

    fn advance_sweep(&mut self, now: Instant) {
        let Some((last, due)) = self.sweep.as_mut().filter(|(_, due)| *due <= now) else { return };
        *due = (*due + SWEEP_INTERVAL).max(now);
        let in_turn = self.targets.range((Excluded(&*last), Unbounded)).chain(&self.targets);
        let Some((node, _)) = { in_turn }.find(|(_, target)| target.role() == Role::Swept) else { return };
        last.clone_from(node);
        if let Some(target) = self.targets.get_mut(last) {
            target.wake(now, &self.options);
        }
    }

    /// Reacts to a change that no notice has announced: looks at other nodes of the cluster, and notifies others.
    fn on_change(&mut self, now: Instant, node: &NodeRef, change: Change) {
        let cluster = &node.cluster;
        let last = self.last_changes.insert(cluster.clone(), (node.clone(), now));
        let is_second = last.is_some_and(|(other, at)| other != *node && now < at + ESCALATION_WINDOW);
        let notice = if is_second {
            let notice = Notice::Cluster(cluster.clone());
            self.check(now, &notice, false);
            notice
        } else {
            let of_cluster = self.targets.iter_mut().filter(|(other, _)| other.cluster == *cluster);
            let samples = of_cluster.map(|(_, target)| target).filter(|target| target.could_show(change));
            samples.take(SAMPLES).for_each(|target| target.suspect(now, &self.options));
            Notice::Node(node.clone())
        };
        if self.targets[node].role() != Role::Watched {
            let own = &self.this_node.cluster;
            let receivers = self.targets.keys().filter(|receiver| cluster == own || receiver.cluster == *own);
            self.notices.push(now, notice, receivers.cloned().collect());
        }
        self.deadline = Some(now);
    }

    /// Probes the nodes that a notice is about.
    fn check(&mut self, now: Instant, notice: &Notice, only_unreachable: bool) {
        let mut targets: Vec<&mut Target> = match notice {
            Notice::Node(node) => self.targets.get_mut(node).into_iter().collect(),
            Notice::Cluster(cluster) => {
                let of_cluster = self.targets.iter_mut().filter(|(node, _)| node.cluster == *cluster);
                of_cluster.map(|(_, target)| target).collect()
            }
        };
        targets.retain(|target| !(only_unreachable && target.is_reachable()));
        let times = spread(now, self.options.fast_interval(), targets.len());
        for (target, at) in targets.into_iter().zip(times) {
            target.on_notice(at, &self.options);
            self.deadline = Some(now);
        }
    }
}

/// Returns `count` times at equal distances within `duration` from `start`.
fn spread(start: Instant, duration: Duration, count: usize) -> impl Iterator<Item = Instant> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    (0..count).map(move |index| start + duration / count * index)
}
