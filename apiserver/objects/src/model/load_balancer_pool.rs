//! The pools from which this cluster assigns addresses to services of type `LoadBalancer`.
//!
//! ```text
//! LoadBalancerPool (chart values) ─┬─► AddressPools
//! CiliumLoadBalancerIPPool ────────┘
//! ```

mod ip_pool;
mod l2_policy;
mod migration;
mod pools;

use std::net::IpAddr;

use landbridge_kvstore_schema::AddressRange;

pub use self::ip_pool::IpPool;
pub use self::l2_policy::{Announcers, L2Policy};
pub use self::migration::migration_problems;
pub use self::pools::AddressPools;
pub(crate) use self::pools::Pool;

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
