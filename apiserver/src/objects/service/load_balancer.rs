//! What a service asks of a load balancer, and what it got.

pub(super) mod validation;

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::objects::addresses::comma_separated;

/// The load balancer of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancer {
    /// Whether the service has the type `LoadBalancer`. If not, its status is left over from that time.
    pub is_needed: bool,
    /// `spec.loadBalancerClass`
    pub class: Option<String>,
    /// Requested addresses, at most one of each family.
    pub requested: BTreeSet<IpAddr>,
    /// Addresses that this cluster has assigned.
    pub assigned: BTreeSet<IpAddr>,
    /// Whether the service has an address of another load balancer.
    pub is_foreign: bool,
    /// What this cluster has written into the status of the service.
    pub condition: Option<AddressCondition>,
}

/// The condition of type [`AddressCondition::TYPE`] in the status of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressCondition {
    pub is_assigned: bool,
    pub message: String,
}

impl AddressCondition {
    pub const TYPE: &str = "landbridge.io/LoadBalancerAddress";

    /// The condition of a service with addresses. It names them: if another load balancer replaces them, they do not match
    /// any more.
    pub fn assigned(addresses: &BTreeSet<IpAddr>) -> Self {
        Self {
            is_assigned: true,
            message: format!("assigned {}", comma_separated(addresses)),
        }
    }
}
