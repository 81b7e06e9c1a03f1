//! The validated form of a Kubernetes `Pod`. The types are kept small because pods are numerous.

pub mod types;
mod validation;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{HostPort, NamedPort, NamespacedName, ObjectName, RateLimits};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub name: NamespacedName,
    /// Distinguishes this pod from an earlier pod with the same name. It is empty if unknown.
    pub uid: Box<str>,
    pub labels: PodLabels,
    /// The node that runs the pod, or `None` until the pod is scheduled.
    pub node: Option<ObjectName>,
    pub service_account: Arc<str>,
    /// Whether the pod uses the host network, in which case it has no IP of its own.
    pub host_network: bool,
    /// The pod IPs. The list is empty until the pod has a network interface.
    pub addresses: Box<[IpAddr]>,
    pub readiness: Readiness,
    /// The pod's named container ports, to which services and policies can refer by name.
    pub named_ports: Arc<[NamedPort]>,
    pub host_ports: Box<[HostPort]>,
    pub rate_limits: RateLimits,
    /// The pod's subdomain and hostname, if both are set.
    pub hostname: Option<Box<PodHostname>>,
}

/// The DNS name of a pod within a headless service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodHostname {
    pub name: String,
    /// The name of the headless service under which the pod has its DNS name.
    pub subdomain: String,
}

/// Conditions that decide whether a pod gets traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Whether the pod's `Ready` condition is true.
    pub ready: bool,
    /// Whether the pod is being deleted.
    pub terminating: bool,
    /// Whether the pod has succeeded or failed. It will not run again, and its IP is free.
    pub ended: bool,
}

impl Pod {
    /// Whether the pod is on the pod network and has not ended. Only such pods are published.
    pub const fn has_own_network(&self) -> bool {
        !self.host_network && !self.readiness.ended
    }

    /// Makes this pod share the memory of labels and other fields that are equal in the `other` pod.
    /// This pays off because most pods are replicas.
    pub(super) fn share(&mut self, other: &Self) {
        fn share<T: Clone + PartialEq>(ours: &mut T, theirs: &T) {
            if ours == theirs {
                ours.clone_from(theirs);
            }
        }
        share(&mut self.name.namespace, &other.name.namespace);
        share(&mut self.labels, &other.labels);
        share(&mut self.node, &other.node);
        share(&mut self.service_account, &other.service_account);
        share(&mut self.named_ports, &other.named_ports);
    }
}

/// Labels encoded as one string of `key=value;` entries, sorted by key. The string takes a fraction
/// of the memory of a map.
///
/// The encoding is unambiguous: valid keys contain no `=`, and neither keys nor values contain `;`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PodLabels(Arc<str>);

impl PodLabels {
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .split_terminator(';')
            .filter_map(|label| label.split_once('='))
    }

    /// Returns the length of the encoded labels in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter()
            .find(|(label_key, _)| *label_key == key)
            .map(|(_, value)| value)
    }
}

impl From<BTreeMap<String, String>> for PodLabels {
    fn from(labels: BTreeMap<String, String>) -> Self {
        let mut text = String::new();
        for (key, value) in &labels {
            text.extend([key.as_str(), "=", value.as_str(), ";"]);
        }
        Self(text.into())
    }
}

impl fmt::Debug for PodLabels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
