//! Pods. A cluster has many, so that a pod takes little memory.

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
    /// Differs from that of an earlier pod with the same name. Empty if not known.
    pub uid: Box<str>,
    pub labels: PodLabels,
    /// `None` until the pod is scheduled.
    pub node: Option<ObjectName>,
    pub service_account: Arc<str>,
    /// Whether it uses the host network. Then it has no address of its own.
    pub host_network: bool,
    /// Empty until the pod has a network interface.
    pub addresses: Box<[IpAddr]>,
    pub readiness: Readiness,
    /// Container ports with a name.
    pub named_ports: Arc<[NamedPort]>,
    pub host_ports: Box<[HostPort]>,
    pub rate_limits: RateLimits,
    /// Subdomain and host name, if it has both. The subdomain is the name of a headless service.
    pub hostname: Option<Box<(String, String)>>,
}

/// Conditions that decide whether a pod gets traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// The condition `Ready`.
    pub ready: bool,
    /// Its deletion has started.
    pub terminating: bool,
    /// It has ended and will not run again. Its address is free.
    pub ended: bool,
}

impl Pod {
    /// Whether it has an address of its own, and has not ended. Only such pods are published.
    pub const fn has_own_network(&self) -> bool {
        !self.host_network && !self.readiness.ended
    }

    /// Uses the memory of another pod for equal parts. Most pods are replicas of others.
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

/// Labels in one text, `key=value;` for each, sorted by key. This takes a fraction of a map's memory.
///
/// Valid keys have no `=`, and no part has a `;`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PodLabels(Arc<str>);

impl PodLabels {
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .split_terminator(';')
            .filter_map(|label| label.split_once('='))
    }

    /// Returns the length of the text.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter()
            .find(|(found, _)| *found == key)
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
