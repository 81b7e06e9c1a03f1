//! The load balancing settings of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::failover::Failover;
use crate::ClusterName;
use crate::landbridge::is_default;

/// How new connections are distributed over the preferred backends of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancing {
    /// The algorithm that selects a connection's backend (`service.cilium.io/lb-algorithm`).
    #[serde(default)]
    pub algorithm: BalanceAlgorithm,
    /// How long a client keeps its backend after its last connection, in seconds, at most a day
    /// (`sessionAffinity: ClientIP` and its timeout). 0 turns session affinity off.
    #[serde(default)]
    pub session_affinity_seconds: u32,
    /// Each cluster's relative weight for new connections to a global service, regardless of how
    /// many backends the cluster has (`landbridge.io/weights`).
    ///
    /// Unlisted clusters receive no connections while a listed cluster has healthy backends. If the
    /// map is empty, all backends are weighted equally.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<ClusterName, u32>,
    /// The failover settings. Failover between clusters applies only to global services.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: Failover,
    /// How external traffic is forwarded (`service.cilium.io/forwarding-mode`). `None` selects the
    /// node's default mode.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forwarding_mode: Option<ForwardingMode>,
    /// The L7 load balancing settings (`service.cilium.io/lb-l7`). With `None`, all requests on a
    /// connection go to the same backend.
    #[serde(default, skip_serializing_if = "is_default")]
    pub per_request: Option<Box<RequestBalancing>>,
}

impl LoadBalancing {
    /// The maximum load balancing weight that a cluster can be given.
    pub const MAX_WEIGHT: u32 = 1000;
}

/// L7 load balancing settings, which control how a node's proxy distributes pods' HTTP requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestBalancing {
    /// The algorithm that selects a request's backend (`service.cilium.io/lb-l7-algorithm`).
    pub algorithm: RequestAlgorithm,
    /// The ports whose `appProtocol` is not HTTP. Connections to these ports bypass the proxy.
    pub opaque_ports: BTreeSet<u16>,
    /// The timeout until the response headers arrive, across all attempts, or 0 for no timeout
    /// (`landbridge.io/request-timeout`).
    pub timeout_millis: u32,
    /// The response header timeout for a single attempt that can still be retried, or 0 for no
    /// timeout (`landbridge.io/try-timeout`).
    pub try_timeout_millis: u32,
    /// The HTTP status codes that cause an idempotent request to be retried
    /// (`landbridge.io/retry-codes`).
    pub retry_codes: BTreeSet<u16>,
    /// The maximum number of in-flight requests from one pod (`landbridge.io/max-requests`).
    pub max_requests: u32,
}

/// The default request limit is the same as in Envoy's circuit breaker (`max_requests`).
impl Default for RequestBalancing {
    fn default() -> Self {
        Self {
            algorithm: RequestAlgorithm::default(),
            opaque_ports: BTreeSet::new(),
            timeout_millis: 0,
            try_timeout_millis: 0,
            retry_codes: BTreeSet::new(),
            max_requests: 1024,
        }
    }
}

/// How the backend of a request is selected. All algorithms respect the cluster weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestAlgorithm {
    #[default]
    RoundRobin,
    Random,
    /// Compares two backends in one cluster, and selects the backend with fewer open requests.
    LeastRequest,
}

/// How the backend of a new connection is selected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BalanceAlgorithm {
    #[default]
    Random,
    RoundRobin,
    /// Consistent hashing of the client's address and port: every node selects the same backend.
    Maglev,
}

/// How a node forwards external traffic to a backend on another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ForwardingMode {
    /// Source NAT: the backend sees the forwarding node as the client, so replies return through
    /// that node.
    #[default]
    Snat,
    /// Direct server return: the backend sees the client address, and the backend's node replies
    /// directly to the client.
    Dsr,
    /// Uses direct server return for TCP, and source NAT for other protocols.
    Hybrid,
}

impl ForwardingMode {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Snat => "snat",
            Self::Dsr => "dsr",
            Self::Hybrid => "hybrid",
        }
    }
}

impl FromStr for ForwardingMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mode = [Self::Snat, Self::Dsr, Self::Hybrid]
            .into_iter()
            .find(|mode| mode.name().eq_ignore_ascii_case(text));
        mode.ok_or_else(|| format!("invalid forwarding mode {text:?}, use snat, dsr or hybrid"))
    }
}
