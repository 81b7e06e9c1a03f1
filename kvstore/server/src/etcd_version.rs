//! The etcd versions that this store reports to clients.

/// The etcd version whose behaviour this store has.
///
/// Clients parse it to see which features they may use: from 3.5.13 on, they rely on answers to progress
/// requests.
pub const ETCD_VERSION: &str = "3.5.21";
/// The cluster version that this store reports: the API version that all members support.
pub(crate) const CLUSTER_VERSION: &str = "3.5.0";
