//! The maps of addresses, endpoints, policies, connections and counters.

pub mod connections;
pub mod masquerade;
pub mod metrics;
pub mod owners;
pub mod service_flows;
pub mod tables;
