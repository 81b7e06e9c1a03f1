//! The store records that describe the services of the local cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::external_access::{ExternalAccess, TrafficPolicy};
use super::load_balancing::{BalanceAlgorithm, ForwardingMode, LoadBalancing};
use crate::landbridge::{LandbridgeRecord, folder, is_default, namespaced_key};
use crate::{
    Area, ClusterName, Failover, KeyPrefix, LandbridgeKey, NamespacedName, ObjectName, Protocol,
};

const FOLDER: &str = "services";

/// Frontends, settings and local backends of a service.
///
/// Agents take the backends in other clusters from the [`ClusterService`](crate::ClusterService) records of
/// these clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalService {
    /// The cluster IPs of the service. The list is empty for a headless service.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    #[serde(default)]
    pub ports: Vec<LocalPort>,
    /// Whether the service also uses backends in other clusters (`service.cilium.io/global`).
    #[serde(default)]
    pub global: bool,
    /// Whether other clusters may use the local backends (`service.cilium.io/shared`). This applies
    /// only to global services.
    #[serde(default)]
    pub shared: bool,
    /// The clusters whose backends the service prefers (`service.cilium.io/affinity`).
    #[serde(default)]
    pub affinity: Affinity,
    #[serde(default, skip_serializing_if = "is_default")]
    pub balance: LoadBalancing,
    /// Determines which backends serve connections to a cluster IP (`internalTrafficPolicy`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub traffic: TrafficPolicy,
    #[serde(default, skip_serializing_if = "is_default")]
    pub external: ExternalAccess,
    /// The service's backends in the local cluster, keyed by IP address.
    #[serde(default)]
    pub backends: BTreeMap<IpAddr, LocalBackend>,
    /// Additional backends whose IP address is already a key in `backends`. This happens when
    /// host-network pods on the same node listen on different ports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub more_backends: BTreeMap<IpAddr, Vec<LocalBackend>>,
}

/// A port that a service exposes to its clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalPort {
    /// The port name, by which backend ports are looked up. A service's only port may have an empty
    /// name.
    #[serde(default)]
    pub name: String,
    pub protocol: Protocol,
    /// The port number on the service's cluster IPs and external IPs.
    pub port: NonZeroU16,
    /// The node port, if the service has one. It is exposed on every node and lies within the
    /// cluster's [node port range](super::NodePortRange).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_port: Option<NonZeroU16>,
}

/// Which clusters' backends a global service prefers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Affinity {
    /// The global service does not prefer the backends of any cluster.
    #[default]
    None,
    /// Prefers the backends in this cluster, as long as at least one is healthy.
    Local,
    /// Prefers the backends in other clusters, as long as at least one is healthy.
    Remote,
}

/// A service backend that runs in the local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalBackend {
    /// The node that the backend runs on, if known.
    #[serde(default)]
    pub node: Option<ObjectName>,
    /// The ports of the backend, keyed by the name of the corresponding service port.
    pub ports: BTreeMap<String, LocalBackendPort>,
    /// Whether the backend accepts new connections.
    pub ready: bool,
    /// Whether the backend answers requests, which a terminating backend may still do.
    pub serving: bool,
    #[serde(default)]
    pub terminating: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hints: Option<Box<TopologyHints>>,
}

/// The clients that should prefer a backend (`hints` of an endpoint slice).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopologyHints {
    /// The nodes whose clients should prefer the backend.
    pub nodes: Vec<ObjectName>,
    /// The zones whose clients should prefer the backend.
    pub zones: Vec<String>,
}

/// The protocol and port number on which a service backend listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalBackendPort {
    pub protocol: Protocol,
    pub port: NonZeroU16,
}

impl LandbridgeRecord for LocalService {}

impl LocalService {
    /// Returns the cluster IPs at which external clients reach the service.
    pub fn external_cluster_ips(&self) -> impl Iterator<Item = &IpAddr> {
        let served = self.external.serves_cluster_ips.then_some(&self.addresses);
        served.into_iter().flatten()
    }

    /// Returns how a node with the mode `default` forwards external traffic. A connection limit needs
    /// SNAT, because the first node counts connections by their replies.
    pub fn forwarding_mode(&self, default: ForwardingMode) -> ForwardingMode {
        let has_limit = self.balance.failover.passive_health.max_connections > 0;
        if has_limit {
            ForwardingMode::Snat
        } else {
            self.balance.forwarding_mode.unwrap_or(default)
        }
    }

    /// Whether the order or the affinity prefers other backends in each cluster.
    pub fn has_relative_preference(&self) -> bool {
        let order = &self.balance.failover.order;
        if order.is_empty() {
            self.affinity != Affinity::None
        } else {
            order.iter().any(|name| name.as_str() == Failover::LOCAL)
        }
    }

    /// Whether TCP connections survive when a router moves them to another node, because each node
    /// selects the same backend and keeps no state for it. `default` is the nodes' forwarding mode.
    pub fn can_move_connections(&self, default: ForwardingMode) -> bool {
        self.balance.algorithm == BalanceAlgorithm::Maglev
            && self.forwarding_mode(default) != ForwardingMode::Snat
            && self.external.traffic == TrafficPolicy::Cluster
    }

    /// Whether the service with this `name` uses backends of other clusters, because it is global or
    /// the import of a `ServiceExport`.
    pub fn uses_peers(&self, name: &NamespacedName) -> bool {
        self.global || name.exported_name().is_some()
    }

    pub fn key(service: &NamespacedName) -> LandbridgeKey {
        namespaced_key(Area::Local, FOLDER, service)
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, FOLDER)
    }

    /// Ranks the backends in `cluster` for clients in `client_cluster`, with 0 as the most
    /// preferred rank. The failover order takes precedence over the affinity.
    pub fn preference(&self, client_cluster: &ClusterName, cluster: &ClusterName) -> usize {
        if self.global {
            self.rank(client_cluster, cluster)
        } else {
            0
        }
    }

    /// Like [`LocalService::preference`], but also for a service that is not global. DNS can send
    /// clients to the other clusters of such a service.
    pub fn rank(&self, client_cluster: &ClusterName, cluster: &ClusterName) -> usize {
        let is_local = client_cluster == cluster;
        let order = &self.balance.failover.order;
        if !order.is_empty() {
            return order
                .iter()
                .position(|name| name == cluster || (is_local && name.as_str() == Failover::LOCAL))
                .unwrap_or(order.len());
        }

        match self.affinity {
            Affinity::None => 0,
            Affinity::Local => usize::from(!is_local),
            Affinity::Remote => usize::from(is_local),
        }
    }

    /// Returns all backends in this cluster, with their addresses.
    pub fn all_backends(&self) -> impl Iterator<Item = (&IpAddr, &LocalBackend)> {
        let more_backends = self
            .more_backends
            .iter()
            .flat_map(|(address, backends)| backends.iter().map(move |backend| (address, backend)));
        self.backends.iter().chain(more_backends)
    }
}

/// Counts backends by their IP addresses. A dual-stack backend counts once.
pub fn count_backends<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> usize {
    let mut ipv4_count: usize = 0;
    let mut ipv6_count: usize = 0;
    for address in addresses {
        if address.is_ipv4() {
            ipv4_count += 1;
        } else {
            ipv6_count += 1;
        }
    }
    ipv4_count.max(ipv6_count)
}
