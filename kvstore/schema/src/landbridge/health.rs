//! `landbridge/health/`: state reports of nodes, written by their agents.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, is_default, key};
use crate::{Area, ClusterName, IpPrefix, LandbridgeKey, NamespacedName, ObjectName};

/// State of a node, measured by its agent.
///
/// The agent writes it when its state changes, and measured values such as round trips less often. It has a
/// lease, so that the report expires when the agent stops.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Version of the agent.
    pub version: String,
    /// Revision of the cluster's own store that the node's BPF maps reflect.
    pub applied_revision: i64,
    /// Clusters whose records are completely in the node's BPF maps.
    pub synced: Vec<ClusterName>,
    /// Results of the node's health probes, by cluster and node. Probes take the same path as pod traffic.
    pub paths: BTreeMap<ClusterName, BTreeMap<ObjectName, PathReport>>,
    /// The paths that [`NodeReport::limit_paths`] has left out, by cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub omitted_paths: BTreeMap<ClusterName, PathCounts>,
    /// The networks of the node's uplinks. Not more than a few.
    #[serde(skip_serializing_if = "is_default")]
    pub subnets: Vec<IpPrefix>,
    /// Number of pods on the node.
    pub endpoints: u32,
    pub drops: Vec<DropCount>,
    pub maps: Vec<MapUsage>,
    /// Entries that did not fit into a full BPF map since the agent started, by map name. Maps without any
    /// are left out.
    pub unwritten: BTreeMap<String, u64>,
    /// Records and objects that the agent cannot use, one sentence each. Not more than a few.
    pub problems: Vec<String>,
    /// Global services whose preferred clusters do not get all new connections from this node. Not more than a few.
    #[serde(skip_serializing_if = "is_default")]
    pub failovers: BTreeMap<NamespacedName, FailoverReport>,
    /// IDs of the faults that the node injects for drills.
    #[serde(skip_serializing_if = "is_default")]
    pub faults: Vec<String>,
    /// In audit mode, traffic that policies would deny is reported but not dropped.
    pub policy_audit_mode: bool,
    /// Number of policy verdicts in audit mode that would have denied traffic, since the agent started: one
    /// for each new connection, and about one a second while it continues.
    pub audited: u64,
    /// Request to renew the agent's client certificate for the store (PKCS #10, PEM). Empty if it is not due.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub certificate_request: String,
    /// Validity of the agent's client certificate for the store. `None` without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Validity>,
    /// Serial number of the CA that the agent uses: it trusts the CA, which has signed the certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub used_ca: String,
}

/// Where the connections of a service go instead of its preferred clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FailoverReport {
    /// Share of each cluster in new connections, in thousandths.
    pub shares: BTreeMap<ClusterName, u32>,
    /// Describes the state of the preferred clusters, such as "1 of 4 backends in a is healthy, below 70 %".
    pub reason: String,
}

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Validity {
    pub from: i64,
    pub until: i64,
}

impl Validity {
    pub fn contains(self, now: i64) -> bool {
        (self.from..=self.until).contains(&now)
    }

    /// Whether two thirds of the validity are over, or it has not begun: then a clock was wrong.
    pub fn is_due_for_renewal(self, now: i64) -> bool {
        !(self.from..self.from + (self.until - self.from) / 3 * 2).contains(&now)
    }

    /// Whether the certificate should have been renewed: a renewal has one percent of the validity to complete.
    pub fn is_overdue(self, now: i64) -> bool {
        (self.until - now) * 100 < (self.until - self.from) * 32
    }
}

/// Result of the health probes to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathReport {
    /// Backends on unreachable nodes get no new connections.
    pub reachable: bool,
    /// Round trip of the last answered probe in microseconds, 0 if none was answered yet.
    pub round_trip_micros: u32,
    /// Size of the largest packet that reaches the node, in bytes; 0 if all of them do.
    #[serde(skip_serializing_if = "is_default")]
    pub mtu: u32,
}

impl PathReport {
    /// Whether the node is reachable and has replied. A new one counts as reachable before that.
    pub const fn is_replying(&self) -> bool {
        self.reachable && self.round_trip_micros > 0
    }
}

/// Numbers of nodes, by [`PathReport::is_replying`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathCounts {
    pub replying: u32,
    pub silent: u32,
    /// The longest round trip to a node of the cluster, in microseconds.
    pub longest_round_trip_micros: u32,
}

/// Packets that were dropped for one reason in one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DropCount {
    /// Cilium's number of the drop reason.
    pub reason: u8,
    /// Name of the drop reason.
    pub name: String,
    /// `ingress` or `egress`, seen from the endpoint.
    pub direction: String,
    /// Packets since the datapath was set up.
    pub packets: u64,
    /// Bytes of these packets.
    pub bytes: u64,
}

/// Use of a BPF map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MapUsage {
    /// The map's name in the agent's `--map-size`.
    pub name: String,
    /// Entries in use.
    pub entries: u32,
    /// Maximum number of entries.
    pub size: u32,
    /// When full, the map evicts entries in use. Other maps refuse new entries.
    #[serde(rename = "forgets")]
    pub evicts: bool,
}

impl MapUsage {
    /// Whether more than 90 % of the entries are in use.
    pub fn is_nearly_full(&self) -> bool {
        u64::from(self.entries) * 10 > u64::from(self.size) * 9
    }
}

impl LandbridgeRecord for NodeReport {}

impl NodeReport {
    /// Limits the size of the report in a mesh of more than 64 nodes.
    ///
    /// Each cluster keeps some paths that reply and some that do not, at least one of each. Paths with a known
    /// problem come first. All others are counted in `omitted_paths`.
    pub fn limit_paths(&mut self) {
        const MAX_PATHS: usize = 64;
        if self.paths.values().map(BTreeMap::len).sum::<usize>() <= MAX_PATHS {
            return;
        }
        let quota = (MAX_PATHS / 2 / self.paths.len()).max(1);
        for (cluster, paths) in &mut self.paths {
            let mut all: Vec<_> = std::mem::take(paths).into_iter().collect();
            let longest_round_trip_micros =
                all.iter().map(|(_, path)| path.round_trip_micros).max().unwrap_or(0);
            all.sort_by_key(|(_, path)| path.reachable && path.mtu == 0);
            let (replying, silent): (Vec<_>, Vec<_>) =
                all.into_iter().partition(|(_, path)| path.is_replying());
            let omitted = |paths: &[_]| u32::try_from(paths.len().saturating_sub(quota)).unwrap_or(u32::MAX);
            let counts = PathCounts {
                replying: omitted(&replying),
                silent: omitted(&silent),
                longest_round_trip_micros,
            };
            if counts.replying > 0 || counts.silent > 0 {
                self.omitted_paths.insert(cluster.clone(), counts);
            }
            paths.extend(replying.into_iter().take(quota).chain(silent.into_iter().take(quota)));
        }
    }

    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Health, &[node.as_str(), "report"])
    }

    /// The node whose report `key` holds, or `None` if it is another key.
    pub fn node_of(key: &LandbridgeKey) -> Option<ObjectName> {
        let mut segments = key.segments();
        let node = ObjectName::new(segments.next()?).ok()?;
        (*key == Self::key(&node)).then_some(node)
    }
}

/// Key of the client certificate that the agent of `node` requested last ([`NodeReport::certificate_request`]).
///
/// The apiserver writes it (X.509, PEM). It expires after an hour.
pub fn agent_certificate_key(node: &ObjectName) -> LandbridgeKey {
    key(Area::Health, &[node.as_str(), "certificate"])
}
