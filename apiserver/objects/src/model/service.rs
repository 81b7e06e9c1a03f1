//! The validated form of a Kubernetes `Service`.

mod cluster_ips;
mod dns;
mod external;
mod load_balancer;
mod load_balancing;
pub mod types;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use landbridge_kvstore_schema::{
    Affinity, ExportedService, ExternalAccess, LoadBalancing, NamespacedName, Protocol,
    ServiceProperties, TrafficPolicy,
};

use super::service_policy::FailoverSettings;
pub use load_balancer::{AddressCondition, LoadBalancer, Sharing};
pub use load_balancing::balance_algorithm;
pub(super) use load_balancing::is_http;

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent fields of the object"
)]
pub struct Service {
    pub name: NamespacedName,
    pub labels: BTreeMap<String, String>,
    pub cluster_ips: ClusterIps,
    /// The ports of the service. Their names are unique, and a single port may have an empty name.
    pub ports: Vec<ServicePort>,
    /// The labels that select the backend pods. Without a selector, the backends only come from
    /// explicitly created `EndpointSlice` objects.
    pub selector: BTreeMap<String, String>,
    /// Whether pods that are not ready are endpoints, too.
    pub publish_not_ready: bool,
    /// Whether the service includes backends of other clusters.
    pub global: bool,
    /// Whether other clusters may use this service's backends. Only global services are shared.
    pub shared: bool,
    pub affinity: Affinity,
    /// The settings for balancing traffic across the service's backends. Failover is configured
    /// separately, in `failover`.
    pub balance: LoadBalancing,
    /// Whether an annotation has chosen the algorithm in `balance`. Otherwise the cluster's default applies.
    pub has_algorithm: bool,
    /// The failover settings from annotations. A `GlobalServicePolicy` may supply the unset values.
    pub failover: FailoverSettings,
    /// The traffic policy for connections to the cluster IP (`internalTrafficPolicy`).
    pub traffic: TrafficPolicy,
    pub distribution: TrafficDistribution,
    /// How clients outside the cluster reach the service, including its external IPs and
    /// `externalTrafficPolicy`.
    pub external: ExternalAccess,
    /// The external addresses that no load balancer has confirmed: anyone who may create a service can claim them
    /// (`externalIPs`).
    pub external_ips: BTreeSet<IpAddr>,
    /// The IPs and hostnames of the service's load balancers, for external clients.
    pub load_balancers: Vec<String>,
    /// The load balancer state. `None` unless the service needs a load balancer or used to have one.
    pub load_balancer: Option<Box<LoadBalancer>>,
    /// Whether the service's backends in other clusters are written to Kubernetes as endpoint slices.
    pub syncs_slices: bool,
    /// The properties that are published if the service is exported. The IP families come from
    /// `spec.ipFamilies`.
    pub properties: Box<ServiceProperties>,
    /// The definition of the service that this cluster exports to other clusters, if any. It is
    /// only set on services that implement a `ServiceImport`.
    pub export: Option<Box<ExportedService>>,
}

impl Service {
    /// Returns the labels that the service selectors of Cilium's objects match. Two of them are the
    /// service's name and namespace, which replace any labels with the same keys.
    pub fn labels_with_name(&self) -> BTreeMap<String, String> {
        let NamespacedName { namespace, name } = &self.name;

        let mut labels = self.labels.clone();
        labels.insert("io.kubernetes.service.name".to_owned(), name.to_string());
        labels.insert(
            "io.kubernetes.service.namespace".to_owned(),
            namespace.to_string(),
        );
        labels
    }

    /// Sets the load balancer addresses that this cluster has assigned to the service.
    pub(super) fn set_load_balancer_ips(&mut self, addresses: &BTreeSet<IpAddr>) {
        if let Some(load_balancer) = &mut self.load_balancer {
            load_balancer.assigned.clone_from(addresses);
            self.external.addresses.extend(addresses);
            self.load_balancers
                .extend(addresses.iter().map(IpAddr::to_string));
        }
    }
}

/// The endpoints that clients prefer (`trafficDistribution`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrafficDistribution {
    #[default]
    Any,
    SameZone,
    /// Prefer endpoints on the client's node, then endpoints in the client's zone.
    SameNode,
}

/// Cluster IPs of a service, at most one of each family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterIps {
    pub ipv4: RequestedAddress<Ipv4Addr>,
    pub ipv6: RequestedAddress<Ipv6Addr>,
    /// Whether the service requests no specific IP family. Such a service defaults to IPv4, so an
    /// IPv6-only cluster swaps the values of `ipv4` and `ipv6`.
    pub has_default_family: bool,
}

impl ClusterIps {
    /// The cluster IPs of an `ExternalName` service, which has neither addresses nor endpoints.
    pub const EXTERNAL_NAME: Self = Self {
        ipv4: RequestedAddress::None,
        ipv6: RequestedAddress::None,
        has_default_family: false,
    };

    /// Whether the service uses the address family of `address`.
    pub fn has_family_of(&self, address: &IpAddr) -> bool {
        if address.is_ipv4() {
            self.ipv4 != RequestedAddress::None
        } else {
            self.ipv6 != RequestedAddress::None
        }
    }

    /// Adapts the requested cluster IPs to an IPv6-only cluster, where a service that names no IP
    /// family defaults to IPv6 instead of IPv4.
    #[must_use]
    pub fn in_ipv6_cluster(self) -> Self {
        if !self.has_default_family {
            return self;
        }
        Self {
            ipv4: self.ipv6.for_other_family(),
            ipv6: self.ipv4.for_other_family(),
            ..self
        }
    }

    pub fn is_headless(&self) -> bool {
        self.ipv4 == RequestedAddress::Headless || self.ipv6 == RequestedAddress::Headless
    }

    /// Returns the cluster IPs whose addresses are already known.
    pub fn given(&self) -> impl Iterator<Item = IpAddr> {
        self.ipv4
            .given()
            .map(IpAddr::V4)
            .into_iter()
            .chain(self.ipv6.given().map(IpAddr::V6))
    }
}

/// The cluster IP that a service requests for one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedAddress<A> {
    /// The service does not use this IP family.
    None,
    /// The service accepts any cluster IP of this IP family, and does without one if the cluster
    /// has no service CIDR for the family.
    AnyIfPossible,
    /// The service needs a cluster IP of this family, and accepts any address.
    Any,
    Given(A),
    /// The service is headless: it has endpoints, but no cluster IP.
    Headless,
}

impl<A: Copy> RequestedAddress<A> {
    pub fn given(&self) -> Option<A> {
        match self {
            Self::Given(address) => Some(*address),
            Self::None | Self::AnyIfPossible | Self::Any | Self::Headless => None,
        }
    }

    /// Converts a request for an IPv4 cluster IP to IPv6, or vice versa. A specific address cannot
    /// be converted, so it becomes a request for any address.
    const fn for_other_family<B>(self) -> RequestedAddress<B> {
        match self {
            Self::None => RequestedAddress::None,
            Self::AnyIfPossible => RequestedAddress::AnyIfPossible,
            Self::Any | Self::Given(_) => RequestedAddress::Any,
            Self::Headless => RequestedAddress::Headless,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// The port name, which may be empty.
    pub name: String,
    pub protocol: Protocol,
    /// The port number that clients connect to on the cluster IP.
    pub port: NonZeroU16,
    /// The port on the backend pods that connections are forwarded to.
    pub target: TargetPort,
    pub node_port: RequestedNodePort,
}

/// The node port of a service port, as the service requests it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedNodePort {
    None,
    /// The service port accepts any free node port.
    Any,
    Given(NonZeroU16),
}

impl RequestedNodePort {
    pub fn given(self) -> Option<NonZeroU16> {
        match self {
            Self::Given(number) => Some(number),
            Self::None | Self::Any => None,
        }
    }
}

/// The `targetPort` of a service port, which is the port that the backend pods listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetPort {
    Number(NonZeroU16),
    /// Name of a container port. Its number can differ between pods.
    Name(String),
}
