//! The maps of addresses, endpoints, policies, connections and counters.

pub mod aliases;
pub mod backends;
pub mod connections;
pub mod edge;
pub mod fences;
pub mod handshakes;
pub mod masquerade;
pub mod metrics;
pub mod owners;
pub mod proxy;
pub mod service_flows;
pub mod tables;
