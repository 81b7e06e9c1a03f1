//! The nodes of all clusters, and the node and identity of each address.

pub(crate) mod address_quotas;
pub(crate) mod ipcache;
pub(crate) mod node_quota;
pub(crate) mod numbers;
pub(crate) mod topology;
