//! The inputs from which each section of the status is computed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use landbridge_api::admin::ReplicaStatus;
use landbridge_checks::Problem;
use landbridge_dns::Zone;
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, EncryptionMode, LocalService, NamespacedName, Node, NodeReport,
    ObjectName, Peer, TrafficRecords, Usage, Validity,
};

use crate::store::backends::Backends;

/// All inputs of a status response.
#[derive(Clone, Debug)]
pub(super) struct StatusSnapshot {
    pub(super) cluster: ClusterName,
    pub(super) id: ClusterId,
    /// The current revision of the local store, or the error message if the store did not respond.
    pub(super) revision: Result<i64, String>,
    /// The size of the embedded store and its limit, in bytes.
    pub(super) store_size: Usage,
    pub(super) is_publisher: bool,
    /// The encryption mode for traffic within the cluster.
    pub(super) encryption: EncryptionMode,
    pub(super) replicas: Vec<ReplicaStatus>,
    /// The URLs at which peers reach the store.
    pub(super) store_urls: Vec<String>,
    pub(super) nodes: BTreeMap<ObjectName, Node>,
    /// The nodes whose container runtime has no working CNI plugin, according to Kubernetes.
    pub(super) nodes_without_plugin: Vec<ObjectName>,
    pub(super) reports: BTreeMap<ObjectName, NodeReport>,
    pub(super) peers: BTreeMap<ClusterName, PeerSnapshot>,
    pub(super) services: BTreeMap<NamespacedName, LocalService>,
    pub(super) backends: Backends,
    pub(super) traffic: TrafficRecords,
    pub(super) zone: Option<Arc<Zone>>,
    /// The name and validity period of each certificate that this apiserver manages.
    pub(super) certificates: Vec<(String, Validity)>,
    /// The problems that other parts of the apiserver have found.
    pub(super) other_problems: Vec<Problem>,
    /// The current time in seconds since the Unix epoch.
    pub(super) now_seconds: i64,
    pub(super) now: Instant,
}

#[derive(Clone, Debug)]
pub(super) struct PeerSnapshot {
    pub(super) record: Peer,
    pub(super) state: PeerState,
    pub(super) reads_flows: bool,
    /// Validity of the client certificate for the peer's store, if there is such a certificate.
    pub(super) certificate: Option<Validity>,
}
