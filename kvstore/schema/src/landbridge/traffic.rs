//! Shifts of traffic between clusters: drains, and the weights of services.
//!
//! ```text
//! landbridge/shared/drains              Drains         what this cluster takes out of service
//! landbridge/local/peer-drains/<peer>   Drains         copy of the peer's record
//! landbridge/local/client-traffic       ClientTraffic  for the clients of this cluster only
//! ```
//!
//! A cluster decides about its own backends and its own clients, never about those of another cluster. All states are a
//! function of a record and the time, so that a shift continues while no apiserver runs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, is_default, key};
use crate::{Area, ClusterName, KeyPrefix, LandbridgeKey, NamespacedName, ObjectName};

/// Each step costs every node one write for each frontend of a service.
const MAX_STEPS: i64 = 20;
const SECOND: i64 = 1000;

/// A share of traffic that changes in steps between two times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ramp {
    /// In milliseconds since 1970.
    pub start: i64,
    /// In milliseconds since 1970.
    pub end: i64,
    /// Share before `start`, at most [`Ramp::ALL`].
    pub from: u32,
    /// Share from `end` on, at most [`Ramp::ALL`].
    pub to: u32,
}

impl Ramp {
    /// The whole share.
    pub const ALL: u32 = 1000;

    /// A share that does not change.
    pub const fn constant(share: u32) -> Self {
        Self { start: 0, end: 0, from: share, to: share }
    }

    /// Returns the ramp from the present share to another one. It takes `duration` milliseconds.
    ///
    /// A ramp to the same share continues if it ends earlier, so that a repeated command changes nothing.
    #[must_use]
    pub fn towards(self, to: u32, now: i64, duration: i64) -> Self {
        let end = now.saturating_add(duration);
        if self.to == to && self.end <= end {
            self
        } else if duration <= 0 {
            // Regardless of the clock.
            Self::constant(to)
        } else {
            Self { start: now, end, from: self.at(now), to }
        }
    }

    /// Returns the share at a time in milliseconds since 1970.
    pub fn at(&self, now: i64) -> u32 {
        let (from, to) = (self.from.min(Self::ALL), self.to.min(Self::ALL));
        if now >= self.end {
            return to;
        }
        let left = i64::from(from) * (self.steps() - self.step(now));
        let share = (left + i64::from(to) * self.step(now)) / self.steps();
        u32::try_from(share).unwrap_or(to)
    }

    /// Returns when the share changes next after `now`.
    pub fn next_change(&self, now: i64) -> Option<i64> {
        if now >= self.end || self.from == self.to {
            return None;
        }
        let steps = i128::from(self.steps());
        let next = i128::from(self.step(now) + 1) * self.duration();
        let next = i128::from(self.start) + (next + steps - 1) / steps;
        Some(i64::try_from(next).unwrap_or(self.end).min(self.end))
    }

    /// Returns the state after the ramp has ended; `None` if it has not. It is the same for a clock that is late.
    pub fn ended(&self, now: i64) -> Option<Self> {
        (now >= self.end).then_some(Self::constant(self.to))
    }

    fn duration(&self) -> i128 {
        (i128::from(self.end) - i128::from(self.start)).max(1)
    }

    fn steps(&self) -> i64 {
        let seconds = self.duration() / i128::from(SECOND);
        i64::try_from(seconds).unwrap_or(MAX_STEPS).clamp(1, MAX_STEPS)
    }

    /// The number of steps that are complete.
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
    /// Services that lose even their last backends to `cluster` or `services`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub forced: BTreeSet<NamespacedName>,
    /// Services that lose even their last backends to `nodes`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forced_on_nodes: BTreeMap<ObjectName, BTreeSet<NamespacedName>>,
}

impl LandbridgeRecord for Drains {}

const PEER_DRAINS: &str = "peer-drains";

impl Drains {
    /// Key of the record that this cluster publishes.
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["drains"])
    }

    /// Key of the copy of a peer's record.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_DRAINS, peer.as_str()])
    }

    /// Prefix of the copies of peers' records.
    pub fn copies() -> KeyPrefix {
        super::folder(Area::Local, PEER_DRAINS)
    }

    /// Returns the share of new connections for the backends of a service on a node.
    pub fn share(&self, service: &NamespacedName, node: Option<&ObjectName>, now: i64) -> u32 {
        let node = node.and_then(|node| self.nodes.get(node));
        let applicable = self.cluster.iter().chain(node).chain(self.services.get(service));
        applicable.map(|ramp| ramp.at(now)).min().unwrap_or(Ramp::ALL)
    }

    /// Whether the backends of a service on a node get no new connections, even if it has no others.
    pub fn removes(&self, service: &NamespacedName, node: Option<&ObjectName>, now: i64) -> bool {
        let on_node = |node| {
            self.forced_on_nodes.get(node).is_some_and(|services| services.contains(service))
                && self.nodes.get(node).is_some_and(|ramp| ramp.at(now) == 0)
        };
        (self.forced.contains(service) && self.share(service, None, now) == 0) || node.is_some_and(on_node)
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn ramps(&self) -> impl Iterator<Item = &Ramp> {
        self.cluster.iter().chain(self.nodes.values()).chain(self.services.values())
    }

    /// Makes ended ramps independent of the clock, and removes those that have returned to the whole share.
    pub fn settle(&mut self, now: i64) {
        let settle = |ramp: &mut Ramp| {
            *ramp = ramp.ended(now).unwrap_or(*ramp);
            *ramp != Ramp::constant(Ramp::ALL)
        };
        self.cluster.take_if(|ramp| !settle(ramp));
        self.nodes.retain(|_, ramp| settle(ramp));
        self.services.retain(|_, ramp| settle(ramp));
    }
}

/// Decisions for the clients of this cluster.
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

    /// See [`Drains::settle`].
    pub fn settle(&mut self, now: i64) {
        self.peers.values_mut().for_each(|drains| drains.settle(now));
        self.peers.retain(|_, drains| !drains.is_empty());
        for ramp in self.weights.values_mut().flat_map(BTreeMap::values_mut) {
            *ramp = ramp.ended(now).unwrap_or(*ramp);
        }
    }
}

/// All records of this module in the store of one cluster. Times are in milliseconds since 1970.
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
        self.drains_of(cluster).map(|drains| drains.share(service, node, now)).min().unwrap_or(Ramp::ALL)
    }

    /// Whether a forced drain has removed the backends of a service.
    pub fn removes(
        &self,
        service: &NamespacedName,
        cluster: &ClusterName,
        node: Option<&ObjectName>,
        now: i64,
    ) -> bool {
        self.drains_of(cluster).any(|drains| drains.removes(service, node, now))
    }

    /// What a cluster takes out of service, and what this one has decided about it.
    pub fn drains_of(&self, cluster: &ClusterName) -> impl Iterator<Item = &Drains> {
        self.drains.get(cluster).into_iter().chain(self.clients.peers.get(cluster))
    }
}

/// Whether a key has a record of this module in `landbridge/local/`, where the publisher deletes unknown records.
pub fn is_local_traffic_key(key: &str) -> bool {
    key == ClientTraffic::key().to_string() || Drains::copies().contains(key.as_bytes())
}
