//! The store records that describe the pods of the local cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, folder, namespaced_key};
use crate::{Area, KeyPrefix, LandbridgeKey, NamedPort, NamespacedName, ObjectName, Protocol};

const FOLDER: &str = "pods";

/// The store record of a pod in the local cluster, including its node and security identity.
///
/// The record is published before the pod has an IP address, because the agent waits for the record
/// when it creates the pod's interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalPod {
    /// The node that the pod is scheduled to.
    pub node: ObjectName,
    /// The pod's numeric security identity. The identity's labels are in the
    /// [`Identity`](crate::Identity) record.
    pub identity: u32,
    /// The pod's UID, which distinguishes the pod from an earlier pod with the same name.
    #[serde(default)]
    pub uid: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<HostPort>,
    #[serde(default, skip_serializing_if = "RateLimits::is_none")]
    pub rate_limits: RateLimits,
    /// Ports that policies can refer to by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub named_ports: Vec<NamedPort>,
    /// The pod labels that policies select on but that are not part of the security identity. See
    /// [`Policy::pod_labels`](crate::Policy::pod_labels).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// The bandwidth limits of a pod in bits per second. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimits {
    /// The bandwidth limit for traffic to the pod, in bits per second.
    pub ingress: u64,
    /// The bandwidth limit for traffic from the pod, in bits per second.
    pub egress: u64,
}

impl RateLimits {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// A port on the node that is forwarded to a container port (`hostPort` in Kubernetes).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostPort {
    /// The node IP on which the port is exposed, or `None` for all node IPs.
    pub address: Option<IpAddr>,
    pub host_port: NonZeroU16,
    pub container_port: NonZeroU16,
    pub protocol: Protocol,
}

impl LandbridgeRecord for LocalPod {}

impl LocalPod {
    pub fn key(pod: &NamespacedName) -> LandbridgeKey {
        namespaced_key(Area::Local, FOLDER, pod)
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, FOLDER)
    }
}
