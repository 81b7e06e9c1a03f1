//! The pools from which this cluster assigns addresses to services of type `LoadBalancer`.
//!
//! ```text
//! LoadBalancerPool (chart values) ─┬─► AddressPools
//! CiliumLoadBalancerIPPool ────────┘
//! ```

mod ip_pool;
mod l2_policy;
mod pools;

use std::net::IpAddr;

use landbridge_kvstore_schema::AddressRange;
use serde_json::Value;

pub use self::ip_pool::IpPool;
pub use self::l2_policy::{Announcers, L2Policy};
pub use self::pools::AddressPools;
pub(crate) use self::pools::Pool;
use super::Kind;
use super::fields::{FieldError, Warnings};

/// The values of `spec.loadBalancerClass` for an address from the pool that is announced only with
/// ARP and NDP. The second value is Cilium's.
pub const L2_CLASSES: [&str; 2] = ["landbridge.io/l2-announcer", "io.cilium/l2-announcer"];
/// The values of `spec.loadBalancerClass` for an address from the pool that is announced only with
/// BGP. The second value is Cilium's.
pub const BGP_CLASSES: [&str; 2] = ["landbridge.io/bgp", "io.cilium/bgp-control-plane"];

/// The apiserver's settings for services of type `LoadBalancer`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancerPool {
    /// The address ranges for all services. The list is empty if only pool objects provide addresses.
    pub ranges: Vec<AddressRange>,
    /// Whether services that set no `loadBalancerClass` get addresses too, from any pool.
    pub is_default: bool,
}

impl LoadBalancerPool {
    fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }
}

/// Returns the error that a pool or an L2 policy would cause. Objects of other kinds cause none.
pub fn error_of(kind: &str, object: &Value) -> Option<FieldError> {
    let mut warnings = Warnings::new();
    match Kind::named(kind)? {
        Kind::IpPool => IpPool::from_kubernetes(object, &mut warnings).err(),
        Kind::L2Policy => L2Policy::from_kubernetes(object, &mut warnings).err(),
        _ => None,
    }
}
