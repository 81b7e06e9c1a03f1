//! The pool from which this cluster assigns addresses to services of type `LoadBalancer`.

use std::fmt;
use std::net::IpAddr;

use landbridge_kvstore_schema::AddressRange;

use crate::model::LoadBalancer;

/// The values of `spec.loadBalancerClass` for an address from the pool that is announced only with
/// ARP and NDP. The second value is Cilium's.
pub const L2_CLASSES: [&str; 2] = ["landbridge.io/l2-announcer", "io.cilium/l2-announcer"];
/// The values of `spec.loadBalancerClass` for an address from the pool that is announced only with
/// BGP. The second value is Cilium's.
pub const BGP_CLASSES: [&str; 2] = ["landbridge.io/bgp", "io.cilium/bgp-control-plane"];

/// Addresses for services of type `LoadBalancer`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancerPool {
    /// The address ranges. The list is empty if the cluster assigns no load balancer addresses.
    pub ranges: Vec<AddressRange>,
    /// Whether the pool also assigns addresses to services that set no `loadBalancerClass`.
    pub is_default: bool,
}

impl LoadBalancerPool {
    /// Whether a service gets its addresses from this pool rather than from another load balancer.
    pub fn serves(&self, service: &LoadBalancer) -> bool {
        let is_ours = match service.class.as_deref() {
            None => self.is_default,
            Some(class) => L2_CLASSES.contains(&class) || BGP_CLASSES.contains(&class),
        };
        !self.ranges.is_empty() && service.is_needed && is_ours && !service.is_foreign
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Returns all IPv4 or all IPv6 addresses of the load balancer pool, in allocation order.
    pub(crate) fn addresses(&self, is_ipv4: bool) -> impl Iterator<Item = IpAddr> {
        self.ranges
            .iter()
            .filter(move |range| range.is_ipv4() == is_ipv4)
            .flat_map(AddressRange::addresses)
    }
}

impl fmt::Display for LoadBalancerPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::model::addresses::comma_separated(&self.ranges))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_range_may_be_large() {
        let pool = LoadBalancerPool {
            ranges: vec!["2001:db8::/64".parse().unwrap()],
            is_default: true,
        };
        assert_eq!(
            pool.addresses(false).nth(1),
            Some("2001:db8::2".parse().unwrap())
        );
        assert_eq!(pool.addresses(true).next(), None);
        assert!(pool.contains("2001:db8::ffff:1".parse().unwrap()));
        assert!(!pool.contains("2001:db8:0:1::1".parse().unwrap()));
    }
}
