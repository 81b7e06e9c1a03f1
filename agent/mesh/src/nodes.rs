//! The nodes of all clusters, and the node and identity of each address.

pub(crate) mod address_room;
pub(crate) mod ipcache;
pub(crate) mod node_room;
pub(crate) mod numbers;
pub(crate) mod topology;
