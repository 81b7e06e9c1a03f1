//! The etcd versions that this store reports to clients.

/// The etcd version that this store is compatible with and reports to clients.
///
/// Clients use the version to detect features. From 3.5.13 on, they rely on responses to watch
/// progress requests.
pub const ETCD_VERSION: &str = "3.5.21";
/// The cluster version that this store reports: the API version that all members support.
pub(crate) const CLUSTER_VERSION: &str = "3.5.0";
