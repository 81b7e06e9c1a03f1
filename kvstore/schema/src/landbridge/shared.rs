//! `landbridge/shared/`: records for peers and for this cluster's own agents.
//!
//! A new record that peers read goes here, unless Cilium's schema has one for it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, folder, key};
use crate::{Area, ClusterName, IpPrefix, KeyPrefix, LandbridgeKey};

/// Facts about a cluster that Cilium's [`ClusterConfig`](crate::ClusterConfig) has no field for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SharedFacts {
    /// Version of the apiserver that publishes the cluster.
    pub version: String,
    /// All pods of the cluster have addresses from these CIDRs.
    #[serde(rename = "podRanges")]
    pub pod_cidrs: Vec<IpPrefix>,
}

impl LandbridgeRecord for SharedFacts {}

impl SharedFacts {
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["facts"])
    }
}

/// Labels that identities leave out, but policies of this cluster use to select pods of other clusters.
///
/// Peers answer in [`IpIdentityPair::pod_labels`](crate::IpIdentityPair::pod_labels). Without such policies there is no record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WantedLabels {
    pub keys: BTreeSet<String>,
}

impl LandbridgeRecord for WantedLabels {}

const PEER_WANTED_LABELS: &str = "peer-wanted-labels";
/// Labels that tell the pods of one workload apart (Kubernetes, "Well-Known Labels").
const CONTROLLER_LABELS: [&str; 5] = [
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-completion-index",
    "controller-revision-hash",
    "pod-template-hash",
];

impl WantedLabels {
    /// Keys that one cluster may ask for. Each makes all address records of its peers larger.
    pub const MAX_KEYS: usize = 8;
    /// Keys that a cluster publishes for all its peers together.
    pub const MAX_PUBLISHED_KEYS: usize = 12;
    /// Longest key, and longest value.
    pub const MAX_TEXT_BYTES: usize = 100;

    /// Takes the first `max` keys that are short enough. Those of Kubernetes' controllers come first, so that no tenant or peer
    /// can displace them.
    pub fn limited(keys: impl IntoIterator<Item = String>, max: usize) -> Self {
        let mut seen = BTreeSet::new();
        let (usual, others): (Vec<_>, Vec<_>) = keys
            .into_iter()
            .filter(|key| key.len() <= Self::MAX_TEXT_BYTES && seen.insert(key.clone()))
            .partition(|key| CONTROLLER_LABELS.contains(&key.as_str()));
        Self {
            keys: usual.into_iter().chain(others).take(max).collect(),
        }
    }

    /// Key of the record that this cluster publishes.
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["wanted-labels"])
    }

    /// Key of the copy of a peer's record.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_WANTED_LABELS, peer.as_str()])
    }

    /// Prefix of the copies of peers' records.
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, PEER_WANTED_LABELS)
    }
}

/// Where peers reach the store of this cluster, and how they verify it. Both may have changed since they were connected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreEndpoints {
    /// `https://<host>:<port>`
    pub urls: Vec<String>,
    /// Certificates of the trusted CAs in PEM format, first that of the CA in use. Empty in older versions.
    #[serde(default)]
    pub ca_certificates: String,
    /// Missing without a flow relay, and in older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_relay: Option<FlowRelay>,
}

/// Where peers read the flows of this cluster. The relay has the same certificate as the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowRelay {
    /// `https://<host>:<port>`
    pub urls: Vec<String>,
    /// Peers that may use it. The relay refuses others.
    pub readers: Vec<ClusterName>,
}

impl LandbridgeRecord for StoreEndpoints {}

impl StoreEndpoints {
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["store-endpoints"])
    }
}

/// Key of this cluster's request for a new client certificate of the store of `peer` (PKCS #10, PEM).
pub fn certificate_request_key(peer: &ClusterName) -> LandbridgeKey {
    key(Area::Shared, &["certificate-requests", peer.as_str()])
}

/// Key of the serial number of the CA of `peer` that this cluster uses: it trusts the CA, which has signed this cluster's
/// certificate.
pub fn used_ca_key(peer: &ClusterName) -> LandbridgeKey {
    key(Area::Shared, &["used-cas", peer.as_str()])
}

/// Key of the client certificate that this cluster signed last for `reader` (X.509, PEM).
pub fn signed_certificate_key(reader: &ClusterName) -> LandbridgeKey {
    key(Area::Shared, &["certificates", reader.as_str()])
}
