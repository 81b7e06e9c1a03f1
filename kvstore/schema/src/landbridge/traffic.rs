//! Shifts of traffic between clusters: drains, and the weights of services.
//!
//! ```text
//! landbridge/shared/drains              Drains         what this cluster takes out of service
//! landbridge/local/peer-drains/<peer>   Drains         copy of the peer's record
//! landbridge/shared/clients/<peer>      ClientView     what the drains of a peer mean for the clients of this cluster
//! landbridge/local/client-traffic       ClientTraffic  for the clients of this cluster only
//! ```
//!
//! A cluster decides about its own backends and its own clients, never about those of another cluster. All states are a
//! function of a record and the time, so that a shift continues while no apiserver runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, is_default, key};
use crate::{Area, ClusterName, KeyPrefix, LandbridgeKey, NamespacedName, ObjectName};

/// The maximum number of steps in a gradual traffic shift. Each step costs every node one write per
/// service frontend.
const MAX_STEPS: i64 = 20;
const MILLIS_PER_SECOND: i64 = 1000;

/// A share of traffic that changes in steps between two times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ramp {
    /// When the ramp starts, in milliseconds since the Unix epoch.
    pub start: i64,
    /// When the ramp ends, in milliseconds since the Unix epoch.
    pub end: i64,
    /// The fraction of traffic before `start`, in thousandths and at most [`Ramp::ALL`].
    pub from: u32,
    /// The fraction of traffic from `end` on, in thousandths and at most [`Ramp::ALL`].
    pub to: u32,
}

impl Ramp {
    /// The share that stands for all traffic. Shares are measured in thousandths.
    pub const ALL: u32 = 1000;

    /// Creates a traffic schedule that always yields the same fraction of traffic, in thousandths.
    pub const fn constant(share: u32) -> Self {
        Self {
            start: 0,
            end: 0,
            from: share,
            to: share,
        }
    }

    /// Returns a ramp from the current share to the share `to` over `duration` milliseconds.
    ///
    /// If this ramp already leads to `to` and ends no later, it is kept, so that repeating a
    /// command changes nothing.
    #[must_use]
    pub fn towards(self, to: u32, now: i64, duration: i64) -> Self {
        let end = now.saturating_add(duration);
        if self.to == to && self.end <= end {
            self
        } else if duration <= 0 {
            // A constant share takes effect immediately, regardless of a node's clock.
            Self::constant(to)
        } else {
            Self {
                start: now,
                end,
                from: self.at(now),
                to,
            }
        }
    }

    /// Returns the fraction of traffic, in thousandths, at a time given in milliseconds since 1970.
    pub fn at(&self, now: i64) -> u32 {
        let from = self.from.min(Self::ALL);
        let to = self.to.min(Self::ALL);
        if now >= self.end {
            return to;
        }

        let total_steps = self.steps();
        let completed_steps = self.step(now);
        let remaining_steps = total_steps - completed_steps;
        let share =
            (i64::from(from) * remaining_steps + i64::from(to) * completed_steps) / total_steps;
        u32::try_from(share).unwrap_or(to)
    }

    /// Returns the first time after `now` at which the gradual traffic shift takes another step.
    pub fn next_change(&self, now: i64) -> Option<i64> {
        if now >= self.end || self.from == self.to {
            return None;
        }

        // Round up, so that the next step is complete at the returned time.
        let steps = i128::from(self.steps());
        let next_step = i128::from(self.step(now) + 1);
        let offset_millis = (next_step * self.duration() + steps - 1) / steps;
        let change_time = i128::from(self.start) + offset_millis;
        Some(i64::try_from(change_time).unwrap_or(self.end).min(self.end))
    }

    /// Returns the final share as a constant ramp, or `None` if this ramp has not ended. A constant
    /// ramp yields the same share on a node whose clock is behind.
    pub fn ended(&self, now: i64) -> Option<Self> {
        (now >= self.end).then_some(Self::constant(self.to))
    }

    fn duration(&self) -> i128 {
        (i128::from(self.end) - i128::from(self.start)).max(1)
    }

    fn steps(&self) -> i64 {
        let seconds = self.duration() / i128::from(MILLIS_PER_SECOND);
        i64::try_from(seconds)
            .unwrap_or(MAX_STEPS)
            .clamp(1, MAX_STEPS)
    }

    /// Returns the number of steps of the gradual traffic shift that are complete at `now`.
    fn step(&self, now: i64) -> i64 {
        let elapsed = (i128::from(now) - i128::from(self.start)).clamp(0, self.duration());
        i64::try_from(elapsed * i128::from(self.steps()) / self.duration()).unwrap_or(MAX_STEPS)
    }
}

/// The parts of a cluster that get fewer new connections, or none. If several apply to a backend, the smallest share
/// counts.
///
/// A service without other healthy backends still uses the drained ones, unless the drain was forced for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Drains {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Ramp>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<ObjectName, Ramp>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<NamespacedName, Ramp>,
    /// The services for which the drains in `cluster` and `services` remove even the last backends.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub forced: BTreeSet<NamespacedName>,
    /// For each drained node, the services for which the drain removes even the last backends.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forced_on_nodes: BTreeMap<ObjectName, BTreeSet<NamespacedName>>,
    /// A number that increases with each change, so that nodes can confirm the change. Older
    /// versions leave it at 0.
    #[serde(skip_serializing_if = "is_default")]
    pub generation: i64,
    /// A note for each part of the cluster that is drained or being drained.
    #[serde(skip_serializing_if = "is_default")]
    pub notes: BTreeMap<DrainedPart, DrainNote>,
    /// Proposed drains, which begin unless a cluster would lose its last backends. A proposal does
    /// not move any traffic.
    #[serde(skip_serializing_if = "is_default")]
    pub proposals: BTreeMap<DrainedPart, Proposal>,
}

/// A cluster, or a part of it. Its text is `cluster`, `node/NAME` or `service/NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum DrainedPart {
    Cluster,
    Node(ObjectName),
    Service(NamespacedName),
}

impl DrainedPart {
    /// Whether this part of the cluster includes the backends of `service` on `node`.
    pub fn contains(&self, service: &NamespacedName, node: Option<&ObjectName>) -> bool {
        match self {
            Self::Cluster => true,
            Self::Node(drained) => Some(drained) == node,
            Self::Service(drained) => drained == service,
        }
    }
}

impl fmt::Display for DrainedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Node(node) => write!(f, "node/{node}"),
            Self::Service(service) => write!(f, "service/{service}"),
        }
    }
}

impl From<DrainedPart> for String {
    fn from(part: DrainedPart) -> Self {
        part.to_string()
    }
}

impl TryFrom<String> for DrainedPart {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let part = match text.split_once('/') {
            Some(("node", node)) => ObjectName::new(node).ok().map(Self::Node),
            Some(("service", service)) => service.parse().ok().map(Self::Service),
            _ => (text == "cluster").then_some(Self::Cluster),
        };
        part.ok_or("expected cluster, node/NAME or service/NAMESPACE/NAME")
    }
}

/// Records who drained a cluster, node or service, why, and what happens to its open connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainNote {
    /// The author of the drain, as reported by the admin API client.
    pub author: String,
    pub reason: String,
    /// When the drain began, in milliseconds since the Unix epoch.
    pub since: i64,
    /// The first [`Drains::generation`] in which the drained part gets no new connections,
    /// regardless of a node's clock. This is 0 until the drain's ramp has ended.
    pub complete_in: i64,
    /// The share of the drained part's open connections that may stay open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub close: Option<Ramp>,
}

/// A drain that waits for the [`ClientView`] of all peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Proposal {
    /// When the proposal is deleted in case its apiserver has stopped, in milliseconds since the
    /// Unix epoch.
    pub expires: i64,
    /// Whether this is a dry run. Such a drain never begins, so other drains can ignore it.
    pub is_dry_run: bool,
}

/// What the drains of a peer mean for the clients of this cluster. All lists have a few elements at most.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientView {
    /// The [`Drains::generation`] that `last_backends` is about.
    pub generation: i64,
    /// For each proposed drain, the services that would lose their last healthy backends.
    pub last_backends: BTreeMap<DrainedPart, BTreeSet<NamespacedName>>,
    /// The nodes that are furthest behind, with the generation that their BPF maps reflect, or
    /// `None` if a node's agent does not report. Unlisted nodes are at least as up to date. If
    /// fewer than [`ClientView::MAX_NODES`] nodes are listed, all unlisted nodes are at `generation`.
    pub behind: BTreeMap<ObjectName, Option<i64>>,
    /// Services that still use drained parts, because they have no other backends.
    pub last_resort: BTreeMap<DrainedPart, BTreeSet<NamespacedName>>,
}

impl LandbridgeRecord for ClientView {}

impl ClientView {
    pub const MAX_NODES: usize = 10;

    /// Key of the record about the drains of `peer`.
    pub fn key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Shared, &["clients", peer.as_str()])
    }

    pub fn prefix() -> KeyPrefix {
        super::folder(Area::Shared, "clients")
    }
}

impl LandbridgeRecord for Drains {}

const PEER_DRAINS: &str = "peer-drains";

impl Drains {
    /// Returns the store key under which this cluster publishes its drains.
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["drains"])
    }

    /// Returns the store key of the local copy of a peer cluster's drain record.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_DRAINS, peer.as_str()])
    }

    /// Returns the key prefix of the local copies of all peer clusters' drain records.
    pub fn copies() -> KeyPrefix {
        super::folder(Area::Local, PEER_DRAINS)
    }

    /// Returns the share of new connections for the backends of a service on a node.
    pub fn share(&self, service: &NamespacedName, node: Option<&ObjectName>, now: i64) -> u32 {
        let node = node.and_then(|node| self.nodes.get(node));
        let applicable_ramps = self
            .cluster
            .iter()
            .chain(node)
            .chain(self.services.get(service));
        applicable_ramps
            .map(|ramp| ramp.at(now))
            .min()
            .unwrap_or(Ramp::ALL)
    }

    /// Whether the backends of a service on a node get no new connections, even if the service has
    /// no other backends.
    pub fn removes(&self, service: &NamespacedName, node: Option<&ObjectName>, now: i64) -> bool {
        let is_forced_off_node = |node| {
            self.forced_on_nodes
                .get(node)
                .is_some_and(|services| services.contains(service))
                && self.nodes.get(node).is_some_and(|ramp| ramp.at(now) == 0)
        };
        (self.forced.contains(service) && self.share(service, None, now) == 0)
            || node.is_some_and(is_forced_off_node)
    }

    pub fn is_empty(&self) -> bool {
        *self
            == Self {
                generation: self.generation,
                ..Self::default()
            }
    }

    /// Returns every part of the cluster that has a ramp, together with that ramp.
    pub fn parts(&self) -> impl Iterator<Item = (DrainedPart, &Ramp)> {
        let nodes = self
            .nodes
            .iter()
            .map(|(node, ramp)| (DrainedPart::Node(node.clone()), ramp));
        let services = self
            .services
            .iter()
            .map(|(service, ramp)| (DrainedPart::Service(service.clone()), ramp));
        self.cluster
            .iter()
            .map(|ramp| (DrainedPart::Cluster, ramp))
            .chain(nodes)
            .chain(services)
    }

    /// Applies `change` and updates the notes to match the ramps. If the record has changed, it
    /// gets a new generation.
    ///
    /// `now` is in milliseconds since the Unix epoch. The new generation is at least `now`, so that
    /// generations keep increasing even if the record was deleted in the meantime.
    pub fn change<T>(&mut self, now: i64, change: impl FnOnce(&mut Self) -> T) -> T {
        let old_drains = self.clone();
        let result = change(self);

        let completion_by_part: BTreeMap<_, _> = self
            .parts()
            .filter(|(_, ramp)| ramp.to == 0)
            .map(|(part, ramp)| (part, *ramp == Ramp::constant(0)))
            .collect();
        let generation = self.generation.saturating_add(1).max(now);

        self.notes
            .retain(|part, _| completion_by_part.contains_key(part));
        for (part, is_complete) in completion_by_part {
            // A drain that an older version started has no note.
            let note = self.notes.entry(part).or_insert_with(|| DrainNote {
                since: now,
                ..DrainNote::default()
            });
            if is_complete && note.complete_in == 0 {
                note.complete_in = generation;
            }
        }

        if *self != old_drains {
            self.generation = generation;
        }
        result
    }

    pub fn ramps(&self) -> impl Iterator<Item = &Ramp> {
        self.cluster
            .iter()
            .chain(self.nodes.values())
            .chain(self.services.values())
    }

    /// Replaces ended ramps with constants that do not depend on the clock. Removes the ramps that
    /// have returned to the full share, and expired proposals.
    pub fn settle(&mut self, now: i64) {
        // Replaces a finished traffic shift with its final value, and returns whether its entry is
        // still needed.
        let settle = |ramp: &mut Ramp| {
            *ramp = ramp.ended(now).unwrap_or(*ramp);
            *ramp != Ramp::constant(Ramp::ALL)
        };

        self.change(now, |drains| {
            drains.cluster.take_if(|ramp| !settle(ramp));
            drains.nodes.retain(|_, ramp| settle(ramp));
            drains.services.retain(|_, ramp| settle(ramp));
            drains
                .proposals
                .retain(|_, proposal| now < proposal.expires);
        });
    }
}

/// The drains and weights that apply only to the clients in this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientTraffic {
    /// Drained peers, and drained parts of them. Needed if a peer cannot publish its own [`Drains`].
    #[serde(skip_serializing_if = "is_default")]
    pub peers: BTreeMap<ClusterName, Drains>,
    /// Share of each cluster in a service. It replaces the annotation `landbridge.io/weights`.
    #[serde(skip_serializing_if = "is_default")]
    pub weights: BTreeMap<NamespacedName, BTreeMap<ClusterName, Ramp>>,
}

impl LandbridgeRecord for ClientTraffic {}

impl ClientTraffic {
    pub fn key() -> LandbridgeKey {
        key(Area::Local, &["client-traffic"])
    }

    pub fn ramps(&self) -> impl Iterator<Item = &Ramp> {
        let weights = self.weights.values().flat_map(BTreeMap::values);
        self.peers.values().flat_map(Drains::ramps).chain(weights)
    }

    /// Replaces ended ramps with constants, and removes empty drains. See [`Drains::settle`].
    pub fn settle(&mut self, now: i64) {
        for drains in self.peers.values_mut() {
            drains.settle(now);
        }
        self.peers.retain(|_, drains| !drains.is_empty());

        for ramp in self.weights.values_mut().flat_map(BTreeMap::values_mut) {
            *ramp = ramp.ended(now).unwrap_or(*ramp);
        }
    }
}

/// All drain and weight records in one cluster's store. Times are Unix times in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficRecords {
    /// What this cluster and its peers take out of service.
    pub drains: BTreeMap<ClusterName, Drains>,
    pub clients: ClientTraffic,
}

impl TrafficRecords {
    /// Returns the share of new connections from this cluster for the backends of a service, at most [`Ramp::ALL`].
    pub fn share(
        &self,
        service: &NamespacedName,
        cluster: &ClusterName,
        node: Option<&ObjectName>,
        now: i64,
    ) -> u32 {
        self.drains_of(cluster)
            .map(|drains| drains.share(service, node, now))
            .min()
            .unwrap_or(Ramp::ALL)
    }

    /// Whether a forced drain has removed the backends of a service.
    pub fn removes(
        &self,
        service: &NamespacedName,
        cluster: &ClusterName,
        node: Option<&ObjectName>,
        now: i64,
    ) -> bool {
        self.drains_of(cluster)
            .any(|drains| drains.removes(service, node, now))
    }

    /// Whether the backends of a service on a node are drained, being drained, or in a proposed drain.
    pub fn is_leaving(
        &self,
        service: &NamespacedName,
        cluster: &ClusterName,
        node: Option<&ObjectName>,
    ) -> bool {
        let mut proposals = self.drains_of(cluster).flat_map(|drains| &drains.proposals);
        self.share(service, cluster, node, i64::MAX) == 0
            || proposals
                .any(|(part, proposal)| !proposal.is_dry_run && part.contains(service, node))
    }

    /// Returns the drains that `cluster` publishes, and the drains that the local cluster has set
    /// for `cluster`.
    pub fn drains_of(&self, cluster: &ClusterName) -> impl Iterator<Item = &Drains> {
        self.drains
            .get(cluster)
            .into_iter()
            .chain(self.clients.peers.get(cluster))
    }
}

/// Whether `key` holds a drain or weight record in `landbridge/local/`, where the publisher deletes
/// unknown records.
pub fn is_local_traffic_key(key: &str) -> bool {
    key == ClientTraffic::key().to_string() || Drains::copies().contains(key.as_bytes())
}
