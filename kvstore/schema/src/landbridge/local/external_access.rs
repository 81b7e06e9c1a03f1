//! Access to a service from outside of the mesh.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::str::FromStr;

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::landbridge::is_default;
use crate::{IpPrefix, RoutableService, Selector};

/// The non-empty range of valid node ports in a cluster. It has the same meaning and default as
/// `--service-node-port-range` in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodePortRange {
    first: u16,
    last: u16,
}

impl NodePortRange {
    pub const fn ports(self) -> RangeInclusive<u16> {
        self.first..=self.last
    }

    pub fn contains(self, port: u16) -> bool {
        self.ports().contains(&port)
    }
}

impl Default for NodePortRange {
    fn default() -> Self {
        Self {
            first: 30_000,
            last: 32_767,
        }
    }
}

/// Parses `FIRST-LAST`, or `FIRST,LAST` as in Cilium's Helm chart.
impl FromStr for NodePortRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse_bounds = |(first, last): (&str, &str)| {
            Some(Self {
                first: first.parse().ok()?,
                last: last.parse().ok()?,
            })
        };
        let range = text
            .split_once(['-', ','])
            .and_then(parse_bounds)
            .filter(|range| (1..=range.last).contains(&range.first));
        range.ok_or("invalid port range, use FIRST-LAST such as 30000-32767")
    }
}

impl fmt::Display for NodePortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

/// External addresses of a service, and rules for clients outside of the mesh.
///
/// Clients inside the mesh can use the same addresses. They may reach any backend, because the
/// traffic policy and source ranges do not apply to them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExternalAccess {
    /// `externalIPs` and load balancer addresses. Something outside of Landbridge has to route them to the
    /// nodes, except for those in `announced`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpAddr>,
    /// The service's external addresses that a load balancer assigned. Users of a namespace cannot
    /// choose these addresses.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub assigned: BTreeSet<IpAddr>,
    /// The service's external addresses that come from the cluster's address pool. Nodes announce
    /// them with ARP and NDP.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub announced: BTreeSet<IpAddr>,
    /// The service's other addresses from the cluster's pools, which routers have to send to the nodes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub routed: BTreeSet<IpAddr>,
    /// The service's `externalIPs` that nodes announce with ARP and NDP. Tenants choose them, so they
    /// give the service no claim on the address.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub announced_external_ips: BTreeSet<IpAddr>,
    /// Which nodes announce addresses with ARP and NDP, and on which interfaces. An empty set allows
    /// all nodes and all of their uplinks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub announcers: BTreeSet<L2Announcer>,
    /// The service's addresses that nodes may announce with BGP. It is `None` in a cluster without
    /// BGP, and for a service without such addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routable: Option<Box<RoutableService>>,
    /// The service's names and public addresses for [DNS](crate::DnsNames), if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<Box<crate::ServiceDns>>,
    /// Whether external clients also reach the service at its cluster IPs. As in Cilium,
    /// `internalTrafficPolicy` selects their backends.
    #[serde(default, skip_serializing_if = "is_default")]
    pub serves_cluster_ips: bool,
    /// Which backends serve external clients that connect to the service's external addresses or
    /// node ports (`externalTrafficPolicy`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub traffic: TrafficPolicy,
    /// The client CIDRs that may connect to the service's external addresses
    /// (`loadBalancerSourceRanges`). An empty set allows all clients. Node ports are not restricted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub source_ranges: BTreeSet<IpPrefix>,
    /// Port on every node that reports to load balancers whether the node has backends
    /// (`healthCheckNodePort`). In the [`NodePortRange`], and only with [`TrafficPolicy::Local`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check_port: Option<NonZeroU16>,
}

impl ExternalAccess {
    /// Returns all addresses that nodes announce with ARP and NDP.
    pub fn l2_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.announced.union(&self.announced_external_ips).copied()
    }

    /// Returns the addresses that the cluster's own pools have given to the service.
    pub fn pool_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.announced.union(&self.routed).copied()
    }
}

/// The nodes and interfaces that one `CiliumL2AnnouncementPolicy` selects. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct L2Announcer {
    /// Selects nodes by their labels.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nodes: Selector,
    /// An uplink is used if any of these patterns matches its name. An empty set allows all uplinks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub interfaces: BTreeSet<InterfacePattern>,
}

/// A regular expression for the names of network interfaces. As in Cilium, it may match any part of a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct InterfacePattern(String);

impl InterfacePattern {
    /// The limit for the size of a compiled pattern.
    const MAX_BYTES: usize = 64 << 10;

    /// # Errors
    /// If `text` is not in the syntax of RE2, or needs more than 64 KiB when compiled.
    pub fn new(text: &str) -> Result<Self, regex::Error> {
        let pattern = Self(text.to_owned());
        pattern.compile()?;
        Ok(pattern)
    }

    /// Whether the pattern matches `name`. It is compiled for each call. An invalid pattern from a
    /// record matches nothing.
    pub fn matches(&self, name: &str) -> bool {
        self.compile()
            .is_ok_and(|regex| regex.is_match(name.as_bytes()))
    }

    fn compile(&self) -> Result<Regex, regex::Error> {
        RegexBuilder::new(&self.0)
            .unicode(false)
            .size_limit(Self::MAX_BYTES)
            .build()
    }
}

/// Whether a node may send a service's connections to backends on any node, or only to its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TrafficPolicy {
    /// Connections may go to backends on any node, subject to the service's affinity.
    #[default]
    Cluster,
    /// Only backends on the node itself. A node without local backends refuses the connection.
    Local,
}
