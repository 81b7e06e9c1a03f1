//! Addresses, ports and CIDRs that a standalone cluster allocated itself. The values are plain text.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;

use crate::landbridge::{folder, key, namespaced_key};
use crate::{Area, Family, KeyPrefix, LandbridgeKey, NamespacedName, ObjectName};

const LOAD_BALANCER_IPS: &str = "load-balancer-ips";
const NODE_PORTS: &str = "node-ports";
const POD_CIDRS: &str = "pod-ranges";

/// Key of the cluster IP of family `A` that was allocated to `service`.
pub fn service_address_key<A: Family>(service: &NamespacedName) -> LandbridgeKey {
    namespaced_key(Area::Config, service_addresses::<A>(), service)
}

pub fn service_address_prefix<A: Family>() -> KeyPrefix {
    folder(Area::Config, service_addresses::<A>())
}

const fn service_addresses<A: Family>() -> &'static str {
    if A::MAX_LEN == <Ipv4Addr as Family>::MAX_LEN {
        "service-addresses"
    } else {
        "service-addresses6"
    }
}

/// Key of the load balancer addresses that were allocated to `service`, separated by commas.
pub fn load_balancer_ips_key(service: &NamespacedName) -> LandbridgeKey {
    namespaced_key(Area::Config, LOAD_BALANCER_IPS, service)
}

pub fn load_balancer_ips_prefix() -> KeyPrefix {
    folder(Area::Config, LOAD_BALANCER_IPS)
}

/// Key of the node port that was allocated to `port` of `service`.
pub fn node_port_key(service: &NamespacedName, port: NonZeroU16) -> LandbridgeKey {
    let segments = [
        NODE_PORTS,
        service.namespace.as_str(),
        service.name.as_str(),
        &port.to_string(),
    ];
    key(Area::Config, &segments)
}

pub fn node_port_prefix() -> KeyPrefix {
    folder(Area::Config, NODE_PORTS)
}

/// Key of the pod CIDR that was allocated to `node`.
pub fn pod_cidr_key(node: &ObjectName) -> LandbridgeKey {
    key(Area::Config, &[POD_CIDRS, node.as_str()])
}

pub fn pod_cidr_prefix() -> KeyPrefix {
    folder(Area::Config, POD_CIDRS)
}

/// The records that keep an allocator from reusing a value too soon, even after a restart.
#[derive(Clone, Copy, Debug)]
pub enum ReuseRecord {
    /// A JSON record of the addresses and ports that a cluster without Kubernetes has released and
    /// should not reuse too soon.
    Allocations,
    /// The load balancer addresses that a Kubernetes cluster has released, as JSON.
    LoadBalancerIps,
    /// The position in the cluster's range of security identities at which the search for a free
    /// number resumes.
    IdentityCursor,
}

impl ReuseRecord {
    pub fn key(self) -> LandbridgeKey {
        let name = match self {
            Self::Allocations => "allocations",
            Self::LoadBalancerIps => LOAD_BALANCER_IPS,
            Self::IdentityCursor => "identity-cursor",
        };
        key(Area::Config, &["reuse", name])
    }
}
