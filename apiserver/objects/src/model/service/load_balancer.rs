//! The load balancer addresses that a service requests and that it has been assigned.

pub(super) mod validation;

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_kvstore_schema::ObjectName;

use crate::model::addresses::comma_separated;
use crate::model::load_balancer_pool::{BGP_CLASSES, L2_CLASSES};

/// The load balancer settings in a Service's spec, and the assigned addresses in its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancer {
    /// Whether the service still has the type `LoadBalancer`. This is `false` for a service that
    /// has changed its type but has a leftover load balancer status.
    pub is_needed: bool,
    /// The load balancer implementation that the service selects in `spec.loadBalancerClass`.
    pub class: Option<String>,
    /// The load balancer IPs that the service requests, at most one per IP family.
    pub requested: BTreeSet<IpAddr>,
    /// With which services the service shares its addresses. `None` if it does not share them.
    pub sharing: Option<Sharing>,
    /// When the service got its addresses, in the format of RFC 3339, if its status says so.
    pub assigned_at: Option<String>,
    /// The load balancer IPs that Landbridge has assigned to the service in this cluster.
    pub assigned: BTreeSet<IpAddr>,
    /// Whether another load balancer implementation has assigned an address to the service.
    pub is_foreign: bool,
    /// The addresses in the status, if that other implementation is Cilium.
    pub assigned_by_cilium: BTreeSet<IpAddr>,
    /// The status condition in which Landbridge has reported whether the service got a load
    /// balancer IP.
    pub condition: Option<AddressCondition>,
}

/// The annotations with which a service offers to share its load balancer addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    /// Only services with the same key share an address. It is not empty.
    pub key: String,
    /// The other namespaces whose services are accepted. `*` stands for all namespaces.
    pub namespaces: BTreeSet<String>,
}

impl Sharing {
    /// Whether the service accepts services from `namespace`, which is not its own.
    pub fn accepts(&self, namespace: &ObjectName) -> bool {
        self.namespaces.contains("*") || self.namespaces.contains(namespace.as_str())
    }
}

impl LoadBalancer {
    /// Whether the service's class lets nodes announce its addresses with ARP and NDP.
    pub fn allows_l2(&self) -> bool {
        let class = self.class.as_deref();
        class.is_none_or(|class| L2_CLASSES.contains(&class))
    }

    /// Whether the service's class lets nodes announce its addresses with BGP.
    pub fn allows_bgp(&self) -> bool {
        let class = self.class.as_deref();
        class.is_none_or(|class| BGP_CLASSES.contains(&class))
    }
}

/// A Service status condition that says whether a load balancer IP was assigned. Its type is
/// [`AddressCondition::TYPE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressCondition {
    pub is_assigned: bool,
    pub message: String,
}

impl AddressCondition {
    pub const TYPE: &str = "landbridge.io/LoadBalancerAddress";

    /// Returns the status condition for a service that was assigned `addresses`. Its message lists
    /// the addresses. If the service later has different addresses, another load balancer has
    /// replaced them.
    pub fn assigned(addresses: &BTreeSet<IpAddr>) -> Self {
        Self {
            is_assigned: true,
            message: format!("assigned {}", comma_separated(addresses)),
        }
    }
}
