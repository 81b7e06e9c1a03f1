//! The controllers that watch the cluster's objects and write their results to the Kubernetes API.
//!
//! They are only active on the replica that holds the publisher lock.

mod gateways;
mod imports;
mod load_balancer_ips;
mod node_cidrs;
mod object_status;
mod policy_status;
mod refused_policies;
mod startup;

pub use gateways::GatewayController;
pub use imports::ImportController;
pub use load_balancer_ips::LoadBalancerAssigner;
pub use node_cidrs::assign_node_cidrs;
pub use policy_status::report_service_policies;
pub use refused_policies::report_refused_policies;
pub(crate) use startup::start;
