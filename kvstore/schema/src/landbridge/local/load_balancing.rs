//! Load balancing of a service.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::failover::Failover;
use crate::ClusterName;
use crate::landbridge::is_default;

/// How new connections are distributed over the preferred backends of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancing {
    /// `service.cilium.io/lb-algorithm`.
    #[serde(default)]
    pub algorithm: BalanceAlgorithm,
    /// How long a client keeps its backend after its last connection, in seconds, at most a day
    /// (`sessionAffinity: ClientIP` and its timeout). 0 turns session affinity off.
    #[serde(default)]
    pub session_affinity_seconds: u32,
    /// Share of each cluster, regardless of how many backends it has (`landbridge.io/weights`). For global
    /// services only.
    ///
    /// Clusters that are not listed get no connections while a listed one has healthy backends. If the map is
    /// empty, all backends have the same share.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<ClusterName, u32>,
    /// For global services only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: Failover,
    /// `service.cilium.io/forwarding-mode`. `None` for that of the node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forwarding_mode: Option<ForwardingMode>,
}

impl LoadBalancing {
    /// Largest weight of a cluster.
    pub const MAX_WEIGHT: u32 = 1000;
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

/// How a node forwards a client outside of the mesh to a backend on another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ForwardingMode {
    /// The backend sees the node as its client, and replies through it.
    #[default]
    Snat,
    /// Direct server return: the backend sees the client, and its own node sends the replies there.
    Dsr,
    /// Direct server return for TCP only.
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
        let found = [Self::Snat, Self::Dsr, Self::Hybrid]
            .into_iter()
            .find(|mode| mode.name().eq_ignore_ascii_case(text));
        found.ok_or_else(|| format!("invalid forwarding mode {text:?}, use snat, dsr or hybrid"))
    }
}
