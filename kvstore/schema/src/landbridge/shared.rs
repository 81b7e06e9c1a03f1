//! The store records under `landbridge/shared/`, which both peer clusters and local agents read.
//!
//! Add a new record for peer clusters here, unless Cilium's schema already has an equivalent.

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

/// The keys of the pod labels that this cluster requests from peer clusters, because local policies
/// select remote pods by these labels and security identities do not include them.
///
/// Peer clusters publish the values in
/// [`IpIdentityPair::pod_labels`](crate::IpIdentityPair::pod_labels). This record exists only while
/// a policy needs such labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WantedLabels {
    pub keys: BTreeSet<String>,
}

impl LandbridgeRecord for WantedLabels {}

const PEER_WANTED_LABELS: &str = "peer-wanted-labels";
/// The labels that Kubernetes controllers set to tell the pods of one workload apart (Kubernetes,
/// "Well-Known Labels"). They take priority if too many labels are requested.
const CONTROLLER_LABELS: [&str; 5] = [
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-completion-index",
    "controller-revision-hash",
    "pod-template-hash",
];

impl WantedLabels {
    /// The maximum number of label keys that one cluster may request. Each key enlarges all IP
    /// records of the cluster's peers.
    pub const MAX_KEYS: usize = 8;
    /// The maximum number of pod labels that a cluster adds to its IP records at the request of
    /// peer clusters, counted across all peers.
    pub const MAX_PUBLISHED_KEYS: usize = 12;
    /// The maximum length of a label key or value in bytes.
    pub const MAX_TEXT_BYTES: usize = 100;

    /// Builds a list of at most `max` pod label keys to share between clusters, skipping duplicate
    /// and overlong keys. Labels that Kubernetes controllers set take priority, so that a tenant or
    /// peer cannot crowd them out by requesting many others.
    pub fn limited(keys: impl IntoIterator<Item = String>, max: usize) -> Self {
        let mut seen_keys = BTreeSet::new();
        let (controller_keys, other_keys): (Vec<_>, Vec<_>) = keys
            .into_iter()
            .filter(|key| key.len() <= Self::MAX_TEXT_BYTES && seen_keys.insert(key.clone()))
            .partition(|key| CONTROLLER_LABELS.contains(&key.as_str()));
        Self {
            keys: controller_keys
                .into_iter()
                .chain(other_keys)
                .take(max)
                .collect(),
        }
    }

    /// Returns the store key under which this cluster lists the pod labels that it requests from
    /// peer clusters.
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["wanted-labels"])
    }

    /// Returns the store key of the local copy of the list of pod labels that a peer cluster
    /// requests.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_WANTED_LABELS, peer.as_str()])
    }

    /// Returns the key prefix of the local copies of the pod label requests of all peer clusters.
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, PEER_WANTED_LABELS)
    }
}

/// The current URLs and CA certificates of this cluster's store. They are published for peer
/// clusters because both can change after the clusters were connected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreEndpoints {
    /// The URLs of the store, in the form `https://<host>:<port>`.
    pub urls: Vec<String>,
    /// The trusted CA certificates in PEM format, starting with the CA in use. Older versions leave
    /// this field empty.
    #[serde(default)]
    pub ca_certificates: String,
    /// The server from which peers read this cluster's flow logs. `None` if there is no such
    /// server, or if an older version wrote the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow_relay: Option<FlowRelay>,
}

/// The relay server from which peer clusters read this cluster's flow logs. The relay uses the same
/// certificate as the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowRelay {
    /// The URLs of the flow log relay, in the form `https://<host>:<port>`.
    pub urls: Vec<String>,
    /// The peer clusters that may read flow logs from the relay. All other clusters are rejected.
    pub readers: Vec<ClusterName>,
}

impl LandbridgeRecord for StoreEndpoints {}

impl StoreEndpoints {
    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["store-endpoints"])
    }
}

/// Returns the store key of the certificate signing request (PKCS #10, PEM) with which this cluster
/// asks `peer` for a new client certificate.
pub fn certificate_request_key(peer: &ClusterName) -> LandbridgeKey {
    key(Area::Shared, &["certificate-requests", peer.as_str()])
}

/// Returns the store key under which this cluster reports, by serial number, which of `peer`'s CAs
/// it uses. Using a CA means trusting the CA and holding a certificate signed by it.
pub fn used_ca_key(peer: &ClusterName) -> LandbridgeKey {
    key(Area::Shared, &["used-cas", peer.as_str()])
}

/// Returns the store key of the latest client certificate (X.509, PEM) that this cluster signed for
/// the peer cluster `reader`.
pub fn signed_certificate_key(reader: &ClusterName) -> LandbridgeKey {
    key(Area::Shared, &["certificates", reader.as_str()])
}
