//! The connection to the store of the cluster: the records that the agent reads, and its certificate.

pub(crate) mod apiservers;
pub(crate) mod certificate;
pub(crate) mod direct_peers;
pub(crate) mod feeds;
pub(crate) mod journal;
pub(crate) mod node_epochs;
pub(crate) mod node_gateways;
