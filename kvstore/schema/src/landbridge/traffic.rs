//! Store records that shift traffic between clusters by draining backends or weighting services.
//!
//! ```text
//! landbridge/shared/drains              Drains         what this cluster takes out of service
//! landbridge/local/peer-drains/<peer>   Drains         copy of the peer's record
//! landbridge/shared/clients/<peer>      ClientView     what the drains of a peer mean for the clients of this cluster
//! landbridge/local/client-traffic       ClientTraffic  for the clients of this cluster only
//! ```
//!
//! A cluster controls only its own backends and its own clients. The progress of a traffic shift is
//! computed from its record and the current time, so the shift continues while no apiserver runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, is_default, key};
use crate::{Area, ClusterName, KeyPrefix, LandbridgeKey, NamespacedName, Node, ObjectName};

/// The maximum number of steps in a gradual traffic shift. Each step costs every node one write per
/// service frontend.
const MAX_STEPS: i64 = 20;
const MILLIS_PER_SECOND: i64 = 1000;
/// The annotation in the record of a node that is cordoned or shutting down.
const LEAVING_ANNOTATION: &str = "landbridge.io/leaving";

/// A gradual traffic shift: a fraction of traffic that changes in steps from a start to an end time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ramp {
    /// When the gradual traffic shift starts, in milliseconds since the Unix epoch.
    pub start: i64,
    /// When the share of traffic reaches its final value, in milliseconds since the Unix epoch.
    pub end: i64,
    /// The share of traffic that the affected backends get before the shift starts, in thousandths
    /// and at most [`Ramp::ALL`].
    pub from: u32,
    /// The share of traffic that the affected backends get once the shift has ended, in thousandths
    /// and at most [`Ramp::ALL`].
    pub to: u32,
}

impl Ramp {
    /// The value that represents 100% of traffic. Traffic fractions are measured in thousandths.
    pub const ALL: u32 = 1000;

    /// Creates a schedule under which the backends' share of traffic stays fixed at `share`
    /// thousandths.
    pub const fn constant(share: u32) -> Self {
        Self {
            start: 0,
            end: 0,
            from: share,
            to: share,
        }
    }

    /// Returns a schedule that moves the fraction of traffic from its current value to `to` over
    /// `duration` milliseconds.
    ///
    /// If the existing schedule already reaches `to` by then, it is kept, so that repeating a
    /// command changes nothing.
    #[must_use]
    pub fn towards(self, to: u32, now: i64, duration: i64) -> Self {
        let end = now.saturating_add(duration);
        if self.to == to && self.end <= end {
            self
        } else if duration <= 0 {
            // Use a schedule without start and end times, so that the traffic moves immediately
            // even on a node whose clock is off.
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

        // Round up to a whole millisecond, so that a caller that wakes at the returned time already
        // sees the new share of traffic.
        let steps = i128::from(self.steps());
        let next_step = i128::from(self.step(now) + 1);
        let offset_millis = (next_step * self.duration() + steps - 1) / steps;
        let change_time = i128::from(self.start) + offset_millis;
        Some(i64::try_from(change_time).unwrap_or(self.end).min(self.end))
    }

    /// If the gradual traffic shift has ended, returns a schedule that is fixed at the final value.
    /// Unlike the original schedule, it yields that value even on a node whose clock is behind.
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

/// The drains of a cluster. A drain reduces or stops new connections to the whole cluster, a node
/// or a service. If several drains apply to a backend, the lowest traffic fraction wins.
///
/// A service with no other healthy backends keeps using drained backends, unless the drain is forced
/// for that service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Drains {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Ramp>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<ObjectName, Ramp>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<NamespacedName, Ramp>,
    /// The services for which a cluster or service drain is forced: their drained backends are not
    /// used even if the service has no other backends.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub forced: BTreeSet<NamespacedName>,
    /// For each drained node, the services that must stop using the node's backends even if they
    /// have no other backends.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forced_on_nodes: BTreeMap<ObjectName, BTreeSet<NamespacedName>>,
    /// The version of the drain record. It increases with each change, so that nodes can confirm
    /// which change they have applied. Older Landbridge releases leave it at 0.
    #[serde(skip_serializing_if = "is_default")]
    pub generation: i64,
    /// The author, reason and progress of each drain, keyed by the drained cluster, node or service.
    #[serde(skip_serializing_if = "is_default")]
    pub notes: BTreeMap<DrainedPart, DrainNote>,
    /// Drains that have been requested but do not move any traffic yet. Each begins only after a
    /// check that it leaves no cluster's clients without backends for a service.
    #[serde(skip_serializing_if = "is_default")]
    pub proposals: BTreeMap<DrainedPart, Proposal>,
}

/// The target of a drain, written as `cluster`, `node/NAME` or `service/NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum DrainedPart {
    Cluster,
    Node(ObjectName),
    Service(NamespacedName),
}

impl DrainedPart {
    /// Whether a drain of this cluster, node or service covers the backends of `service` on `node`.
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
    /// The first version of the drain record ([`Drains::generation`]) in which this drain is
    /// complete, or 0 while it is in progress. A node that has applied this version treats the
    /// backends as fully drained, even if its clock is behind.
    pub complete_in: i64,
    /// The schedule for closing connections to the drained backends, expressed as the fraction of
    /// connections that may stay open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub close: Option<Ramp>,
}

/// A proposed drain, which waits until every peer cluster has reported the impact on its clients in
/// a [`ClientView`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Proposal {
    /// When the proposed drain expires, in milliseconds since the Unix epoch. Expiry cleans up after
    /// an apiserver that stopped while its proposal was pending.
    pub expires: i64,
    /// Whether the user only wants to preview the drain's impact. Such a drain never begins, so
    /// checks of other drains can treat its backends as available.
    pub is_dry_run: bool,
}

/// A report on how a peer cluster's drains affect the clients in this cluster. Each list in the
/// report is limited to a few items.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientView {
    /// The version of the peer cluster's drains ([`Drains::generation`]) that was checked for
    /// services that would lose their last backends.
    pub generation: i64,
    /// For each proposed drain, the services that would lose their last healthy backends.
    pub last_backends: BTreeMap<DrainedPart, BTreeSet<NamespacedName>>,
    /// Whether `last_backends` may lack services, because some nodes have not said which backends
    /// fail for their clients.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The local nodes that lag furthest in applying the peer cluster's drains. Each has the
    /// version of the drains that it has applied, or `None` if its agent does not report. If fewer
    /// than [`ClientView::MAX_NODES`] nodes are listed, all others have applied version
    /// `generation`.
    pub behind: BTreeMap<ObjectName, Option<i64>>,
    /// For each drain, the services that still use drained backends because they have no others.
    pub last_resort: BTreeMap<DrainedPart, BTreeSet<NamespacedName>>,
}

impl LandbridgeRecord for ClientView {}

impl ClientView {
    pub const MAX_NODES: usize = 10;

    /// Returns the store key of this cluster's report on how the drains of `peer` affect its clients.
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

    /// Returns the fraction of new connections, in thousandths, that the drains still allow to a
    /// service's backends on a node.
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

    /// Returns every drain target (the cluster, a node or a service) with its traffic schedule.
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

    /// Applies `change` to the drain record, and then makes sure that exactly the active drains have
    /// a [`DrainNote`]. If anything has changed, the record's version (`generation`) is increased.
    ///
    /// `now` is in milliseconds since the Unix epoch. The new version is at least `now`, so that
    /// versions keep increasing even if the record was deleted in the meantime.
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
            // Older releases did not record who started a drain, when or why, so fill in defaults.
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

    /// Replaces finished traffic shifts with constants that do not depend on the clock. Removes
    /// drains whose target is back at full traffic, and proposed drains that have expired.
    pub fn settle(&mut self, now: i64) {
        // Fixes a drain's schedule at its final value once it has ended. Returns false if the
        // backends get their full share of traffic again, so that the drain can be removed.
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
    /// Drains that this cluster applies to peer clusters, or to their nodes or services. They are
    /// needed when a peer cluster cannot publish its own [`Drains`].
    #[serde(skip_serializing_if = "is_default")]
    pub peers: BTreeMap<ClusterName, Drains>,
    /// For each service, the fraction of traffic that is sent to each cluster. These weights
    /// override the annotation `landbridge.io/weights`.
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

    /// Replaces finished traffic shifts with their final values, and removes empty drain records.
    /// See [`Drains::settle`].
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
    /// The drains that the local cluster and its peer clusters have published, keyed by cluster.
    pub drains: BTreeMap<ClusterName, Drains>,
    pub clients: ClientTraffic,
}

impl TrafficRecords {
    /// Returns the fraction of this cluster's new connections that the drains still allow to a
    /// service's backends. The result is in thousandths, and at most [`Ramp::ALL`].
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

    /// Whether a forced drain forbids new connections to a service's backends in `cluster` and on
    /// `node`, even if the service has no other backends.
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

    /// Returns the drains that affect the backends in `cluster`: those that it has announced
    /// itself, and those that the local cluster applies to it for local clients only.
    pub fn drains_of(&self, cluster: &ClusterName) -> impl Iterator<Item = &Drains> {
        self.drains
            .get(cluster)
            .into_iter()
            .chain(self.clients.peers.get(cluster))
    }
}

impl Node {
    /// Whether the node is cordoned or shutting down, so that external clients should use other nodes.
    pub fn is_leaving(&self) -> bool {
        self.annotations.contains_key(LEAVING_ANNOTATION)
    }

    pub fn mark_as_leaving(&mut self) {
        self.annotations
            .insert(LEAVING_ANNOTATION.to_owned(), "true".to_owned());
    }
}

/// Whether `key` holds a drain or weight record in `landbridge/local/`. The apiserver has to
/// recognize these keys, because it deletes unknown records under that prefix.
pub fn is_local_traffic_key(key: &str) -> bool {
    key == ClientTraffic::key().to_string() || Drains::copies().contains(key.as_bytes())
}
