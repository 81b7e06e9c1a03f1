//! Controllers: they watch the cluster's objects, and write results to the Kubernetes API.
//!
//! Only the replica that publishes runs them.

mod gateways;
mod imports;
mod load_balancer_ips;
mod node_cidrs;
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
