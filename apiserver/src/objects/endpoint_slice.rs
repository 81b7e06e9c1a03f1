//! Endpoint slices, and endpoints of the older API.

pub mod types;
mod validation;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{NamespacedName, ObjectName, Protocol, TopologyHints};

use super::Objects;

/// Endpoints of a service with the same ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointSlice {
    pub name: NamespacedName,
    /// In the namespace of the slice.
    pub service: ObjectName,
    /// Whether only headless services use it.
    pub is_headless: bool,
    /// By the name of the service port.
    pub ports: BTreeMap<String, (Protocol, NonZeroU16)>,
    pub endpoints: Box<[Endpoint]>,
}

impl EndpointSlice {
    /// Endpoints in the same zone share its name.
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
    /// Slices stay as they are while the controller manager is down, but nodes give the addresses of deleted pods to new ones.
    pub(crate) fn without_stale_endpoints(&self, objects: &Objects) -> Cow<'_, Self> {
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

/// Endpoints of a service in the older API, which does not need slices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// Name of the service, too.
    pub name: NamespacedName,
    pub subsets: Vec<EndpointSubset>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointSubset {
    /// By the name of the service port.
    pub ports: BTreeMap<String, (Protocol, NonZeroU16)>,
    pub endpoints: Vec<Endpoint>,
}

/// One endpoint. A cluster has as many as pods, so that it takes little memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// All of them belong to the same endpoint.
    pub addresses: Box<[IpAddr]>,
    /// Accepts new connections.
    pub ready: bool,
    /// Responds, although it may be terminating.
    pub serving: bool,
    pub terminating: bool,
    pub node: Option<ObjectName>,
    /// The pod, in the namespace of the slice, if Kubernetes' own controller has made this endpoint from one.
    pub pod: Option<ObjectName>,
    /// Host name in a headless service.
    pub hostname: Option<Box<str>>,
    pub zone: Option<Arc<str>>,
    pub hints: Option<Box<TopologyHints>>,
}
