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
//! In a large mesh, nodes share the work (`docs/decisions/0006-shared-probes.md`):
//!
//! - A node *watches* some targets, which means that it probes them at every interval ([`roles`]).
//!   It probes all other targets in a slow round-robin *sweep*.
//! - If a target stops or starts replying, the node sends a [`Notice`] to the other nodes.
//! - A notice makes its receiver probe the target immediately. Only a node's own probes change
//!   which nodes it considers reachable.

mod history;
mod notices;
mod path_mtu;
mod path_quality;
mod roles;
mod target;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, PathFault};

pub use self::notices::Notice;
use self::notices::NoticeQueue;
pub use self::path_mtu::PathMtus;
pub use self::path_quality::PathQuality;
use self::roles::Role;
use self::target::{Change, SentProbe, Target};
use self::targets::Targets;
use crate::NodeRef;

/// The time between two probes of the sweep, which probes in turn all nodes that are not probed
/// continuously. It results in 30 probes per second.
const SWEEP_INTERVAL: Duration = Duration::from_micros(33_334);
/// If two nodes of a cluster fail or recover within this time, all nodes of that cluster are
/// probed.
const ESCALATION_WINDOW: Duration = Duration::from_secs(2);
/// The number of additional nodes to probe in a cluster when one of its nodes fails or returns.
const SAMPLES: usize = 4;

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
        }
    }
}

impl HealthOptions {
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
}

impl Reachability {
    pub fn is_reachable(&self, node: &NodeRef) -> bool {
        !self.unreachable.contains(node)
    }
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
    targets: Targets,
    /// The time since which the choice of continuously probed nodes has been outdated, because a
    /// node became reachable or unreachable.
    roles_stale_since: Option<Instant>,
    /// The node that the round-robin sweep probed last, and when the next sweep probe is due. It is
    /// `None` if all nodes are probed at every interval.
    sweep: Option<(NodeRef, Instant)>,
    /// For each cluster, the node that most recently failed or recovered, and the time of that
    /// change.
    last_changes: BTreeMap<ClusterName, (NodeRef, Instant)>,
    notices: NoticeQueue,
}

impl Prober {
    /// Creates a prober that has no nodes to probe yet.
    pub fn new(options: HealthOptions, this_node: NodeRef) -> Self {
        Self {
            options,
            this_node,
            targets: Targets::new(options),
            roles_stale_since: None,
            sweep: None,
            last_changes: BTreeMap::new(),
            notices: NoticeQueue::default(),
        }
    }

    /// Adds or updates the nodes to probe, and removes the nodes whose address is `None`. A known
    /// node keeps its health state, even if its address changes.
    pub fn change_targets(&mut self, now: Instant, changes: BTreeMap<NodeRef, Option<IpAddr>>) {
        self.last_changes
            .retain(|_, (node, _)| changes.get(node).is_none_or(Option::is_some));

        // Spreads the probes over an interval, so that a thousand targets are not probed at once.
        let times = spread(now, self.options.interval, changes.len());
        for ((node, address), first_probe) in changes.into_iter().zip(times) {
            let Some(address) = address else {
                self.targets.remove(&node);
                continue;
            };
            if self
                .targets
                .update(&node, |target| target.set_address(address, now))
                .is_none()
            {
                self.targets
                    .insert(node, Target::new(address, first_probe, &self.options));
            }
        }

        self.assign_roles(now);
    }

    /// Sets the size in bytes of the largest packet that the path to a node should forward. `None`
    /// selects the default, [`HealthOptions::packet_len`].
    pub fn set_packet_len(&mut self, node: &NodeRef, len: Option<u16>) {
        let len = len.unwrap_or(u16::MAX).min(self.options.packet_len);
        self.targets
            .update(node, |target| target.set_packet_len(len));
    }

    /// Returns the health probes to send now, and marks nodes that have timed out as unreachable.
    pub fn due(&mut self, now: Instant) -> Vec<Probe> {
        let options = self.options;
        let mut probes = Vec::new();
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
        probes
    }

    /// Returns the notices (requests that another node probe at once) to send now, each with its
    /// receiver. Call this method after [`due`](Self::due).
    pub fn due_notices(&mut self, now: Instant) -> Vec<(NodeRef, Notice)> {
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

    /// Handles a notice, in which another node asks this node to probe a node or cluster at once. A
    /// node in another cluster may only send notices about its own cluster.
    pub fn on_notice(&mut self, now: Instant, sender: &NodeRef, notice: &Notice) {
        let is_allowed = [&self.this_node.cluster, notice.cluster()].contains(&&sender.cluster);
        if is_allowed && let Some(sender) = self.targets.get(sender) {
            // If the notice comes from an unreachable node, that node may have mistaken its own
            // network outage for the failure or recovery of a whole cluster. In that case, probe
            // only the nodes that are currently marked as unreachable.
            let only_unreachable = !sender.is_reachable() && matches!(notice, Notice::Cluster(_));
            self.probe_reported_nodes(now, notice, only_unreachable);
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
            self.notices.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Whether every probed node has either replied or timed out.
    ///
    /// This takes at most 1.65 s after the first nodes are added, provided that [`due`](Self::due)
    /// is called on time.
    pub const fn is_settled(&self) -> bool {
        !self.targets.has_new()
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

    /// Postpones the round-robin probing of all nodes, so that tests can show that failures are
    /// detected without it.
    #[cfg(test)]
    pub(crate) fn postpone_sweep(&mut self) {
        self.sweep
            .iter_mut()
            .for_each(|(_, due)| *due += Duration::from_hours(1));
    }

    /// Applies `change` to a node's probe state. If the node becomes reachable or unreachable, the
    /// choice of continuously probed nodes is marked as outdated.
    fn update_target<T>(
        &mut self,
        now: Instant,
        node: &NodeRef,
        change: impl FnOnce(&mut Target) -> Option<T>,
    ) -> Option<T> {
        self.targets.update(node, |target| {
            let was_reachable = target.is_reachable();
            let result = change(target);
            if target.is_reachable() != was_reachable {
                self.roles_stale_since.get_or_insert(now);
            }
            result
        })?
    }

    fn assign_roles(&mut self, now: Instant) {
        self.roles_stale_since = None;
        let nodes: Vec<_> = self
            .targets
            .iter()
            .map(|(node, target)| (node, target.is_reachable()))
            .collect();
        let roles = roles::assign(&self.this_node, &nodes);
        let has_swept = roles.contains(&Role::Swept);

        let mut roles = roles.into_iter();
        self.targets.update_each(
            |_, _| true,
            |target| {
                target.set_role(
                    roles.next().expect("each target has a role"),
                    now,
                    &self.options,
                );
            },
        );

        // Start the round-robin sweep after this node's name, so that nodes do not all probe the
        // same target at once.
        let start = || (self.this_node.clone(), now + SWEEP_INTERVAL);
        self.sweep = has_swept.then(|| self.sweep.take().unwrap_or_else(start));
    }

    fn advance_sweep(&mut self, now: Instant) {
        let Some((last_target, due)) = self.sweep.as_mut().filter(|(_, due)| *due <= now) else {
            return;
        };
        *due = (*due + SWEEP_INTERVAL).max(now);

        let mut next_targets = self
            .targets
            .range((Excluded(&*last_target), Unbounded))
            .chain(self.targets.iter());
        let Some((node, _)) = next_targets.find(|(_, target)| target.role() == Role::Swept) else {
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

        // Report that the probed node has failed or recovered, unless other nodes are assigned to
        // report on it. If it is in the local cluster, notify the nodes of all clusters. Otherwise,
        // notify only the local cluster's nodes.
        let is_reported_by_others = self.targets[node].role() == Role::Watched;
        if !is_reported_by_others {
            let local_cluster = &self.this_node.cluster;
            let receivers = self
                .targets
                .keys()
                .filter(|receiver| cluster == local_cluster || receiver.cluster == *local_cluster);
            self.notices.push(now, notice, receivers.cloned().collect());
        }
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
                self.targets.update_each(is_selected, |target| {
                    target.on_notice(times.next().unwrap_or(now), &options);
                });
            }
        }
    }
}

/// Returns `count` evenly spaced instants in the period of `duration` that begins at `start`.
fn spread(start: Instant, duration: Duration, count: usize) -> impl Iterator<Item = Instant> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    (0..count).map(move |index| start + duration / count * index)
}
