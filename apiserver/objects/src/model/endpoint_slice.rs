//! `EndpointSlice` objects, and the older `Endpoints` objects.

pub mod types;
mod validation;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{NamespacedName, ObjectName, Protocol, TopologyHints};

use super::Objects;

/// A validated `EndpointSlice`: a group of service backends that share the same ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointSlice {
    pub name: NamespacedName,
    /// The name of the service, which is in the same namespace as the slice.
    pub service: ObjectName,
    /// Whether the slice belongs to a headless service.
    pub is_headless: bool,
    /// The endpoint ports, keyed by service port name.
    pub ports: BTreeMap<String, (Protocol, NonZeroU16)>,
    pub endpoints: Box<[Endpoint]>,
}

impl EndpointSlice {
    /// Makes endpoints in the same zone share one allocation for the zone name.
    pub(super) fn share_zones(&mut self) {
        let mut zones = BTreeSet::new();
        for zone in self
            .endpoints
            .iter_mut()
            .filter_map(|endpoint| endpoint.zone.as_mut())
        {
            match zones.get(zone) {
                Some(known) => *zone = Arc::clone(known),
                None => drop(zones.insert(Arc::clone(zone))),
            }
        }
    }

    /// Returns the slice without the endpoints whose pod no longer has their address.
    ///
    /// Slices are not updated while the controller manager is down, but nodes keep reusing the
    /// addresses of deleted pods for new pods.
    pub fn without_stale_endpoints(&self, objects: &Objects) -> Cow<'_, Self> {
        let is_current = |endpoint: &Endpoint| {
            let Some(name) = &endpoint.pod else {
                return true;
            };
            let name = NamespacedName {
                namespace: self.name.namespace.clone(),
                name: name.clone(),
            };
            let Some(pod) = objects.pods.get(&name) else {
                return !objects.is_complete;
            };

            let has_address = |address| pod.addresses.contains(address);
            pod.host_network
                || (pod.has_own_network() && endpoint.addresses.iter().all(has_address))
        };

        if self.endpoints.iter().all(is_current) {
            return Cow::Borrowed(self);
        }
        let mut slice = self.clone();
        slice.endpoints = slice.endpoints.into_iter().filter(is_current).collect();
        Cow::Owned(slice)
    }

    pub fn service_name(&self) -> NamespacedName {
        NamespacedName {
            namespace: self.name.namespace.clone(),
            name: self.service.clone(),
        }
    }
}

/// The endpoints of a service in the `v1 Endpoints` API, which predates endpoint slices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// The name of the `Endpoints` object, which is also the name of its Service.
    pub name: NamespacedName,
    pub subsets: Vec<EndpointSubset>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointSubset {
    /// The endpoint ports, keyed by service port name.
    pub ports: BTreeMap<String, (Protocol, NonZeroU16)>,
    pub endpoints: Vec<Endpoint>,
}

/// One backend of a service. The type is kept small because a cluster has about as many endpoints
/// as pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The IP addresses of the backend.
    pub addresses: Box<[IpAddr]>,
    /// Whether the endpoint accepts new connections.
    pub ready: bool,
    /// Whether the endpoint responds, even if it is terminating.
    pub serving: bool,
    pub terminating: bool,
    pub node: Option<ObjectName>,
    /// The name of the backing pod, in the slice's namespace. It is only set for slices that are
    /// managed by the Kubernetes endpoint slice controller.
    pub pod: Option<ObjectName>,
    /// The DNS hostname of the endpoint within a headless service.
    pub hostname: Option<Box<str>>,
    pub zone: Option<Arc<str>>,
    pub hints: Option<Box<TopologyHints>>,
}
