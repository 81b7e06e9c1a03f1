//! A pod's network interface on this node, as the agent stores it.

use std::net::IpAddr;

use landbridge_kvstore_schema::{NamespacedName, ObjectName};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::host::netlink::Mac;
use crate::host::pod_network::PodNetwork;

/// One interface of one container: what the CNI specification calls an attachment.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Attachment {
    /// The container's id in its runtime.
    pub(crate) container_id: String,
    /// Name of the interface inside the container, such as `eth0`.
    pub(crate) interface: String,
}

/// The description of a pod's network interface (an endpoint) that the agent stores on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EndpointRecord {
    /// The endpoint's ID, which is unique on this node and starts at 1.
    pub(crate) id: u16,
    pub(crate) attachment: Attachment,
    /// Namespace of the pod.
    pub(crate) namespace: ObjectName,
    /// Name of the pod.
    pub(crate) pod: ObjectName,
    /// Address of the pod. The IPv6 address of a dual-stack pod follows from it, see [`PodCidr::of_each_family`].
    ///
    /// [`PodCidr::of_each_family`]: crate::host::pod_cidr::PodCidr::of_each_family
    pub(crate) address: IpAddr,
    /// Name of the host side of the veth pair.
    pub(crate) host_interface: String,
    /// All pod IPs if another CNI owns the interface (CNI chaining), and otherwise empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) chained: Vec<IpAddr>,
    /// The pod's egress rate limit in bits per second, or 0 if its egress is not paced.
    #[serde(default)]
    pub(crate) paced_rate: u64,
    /// The details of the pod's veth pair, or `None` until the CNI plugin has created it.
    pub(crate) activation: Option<Activation>,
}

/// A pod interface that another CNI plugin has created, when Landbridge is chained after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainedInterface {
    pub(crate) host_interface: String,
    /// The pod IPs. The list is never empty.
    pub(crate) addresses: Vec<IpAddr>,
}

/// The details of a pod's veth pair that are known once the CNI plugin has created it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Activation {
    /// The MAC address of the pod's end of the veth pair.
    pub(crate) pod_mac: Mac,
    /// The MAC address of the host's end of the veth pair.
    pub(crate) host_mac: Mac,
    /// File on which the pod's network namespace is mounted.
    pub(crate) network_namespace: String,
    /// Whether traffic to the pod is rate-limited. The host's end of the veth pair enforces the
    /// limit.
    #[serde(default)]
    pub(crate) is_rate_limited: bool,
    /// The network name from the CNI configuration.
    #[serde(default)]
    pub(crate) network: String,
}

/// The name prefix for the host's end of each pod's veth pair.
const HOST_INTERFACE_PREFIX: &str = "lb";

impl Attachment {
    /// Returns the name of the host side of the veth pair.
    ///
    /// It has at most 15 bytes, the kernel's limit. It never changes, so that interfaces are found again
    /// after a crash.
    pub(crate) fn host_interface(&self) -> String {
        let number = self
            .hash()
            .into_iter()
            .fold(0, |number, byte| number << 8 | u64::from(byte));
        format!("{HOST_INTERFACE_PREFIX}{number:012x}")
    }

    /// Returns the MAC address of the host side of the veth pair.
    ///
    /// The MAC is set explicitly, because udev replaces a random MAC that the kernel has chosen
    /// (`MACAddressPolicy=persistent`). The pod would then keep sending to the old MAC.
    pub(crate) fn host_mac(&self) -> Mac {
        const LOCAL_UNICAST: u8 = 2;
        let mut mac = self.hash();
        mac[0] = LOCAL_UNICAST;
        mac
    }

    fn hash(&self) -> [u8; 6] {
        let mut hash = Sha256::new();
        // Separate the container ID and the interface name with a NUL, which neither can contain,
        // so that different pairs never hash the same bytes.
        hash.update(self.container_id.as_bytes());
        hash.update([0]);
        hash.update(self.interface.as_bytes());
        *<[u8; 32]>::from(hash.finalize())
            .first_chunk()
            .expect("32 bytes are more than 6")
    }
}

impl EndpointRecord {
    /// Returns the endpoint's addresses, one for each IP family.
    pub(crate) fn addresses(&self, network: PodNetwork) -> Vec<IpAddr> {
        network.cidr().map_or_else(
            || self.chained.clone(),
            |cidr| cidr.of_each_family(self.address).collect(),
        )
    }

    /// Returns the addresses that can be reused independently of each other. Within a pod CIDR, the
    /// first address determines the second, but another CNI allocates them separately.
    pub(crate) fn allocated_addresses(&self) -> &[IpAddr] {
        if self.chained.is_empty() {
            std::slice::from_ref(&self.address)
        } else {
            &self.chained
        }
    }

    /// Returns the name of the pod with its namespace.
    pub(crate) fn pod(&self) -> NamespacedName {
        NamespacedName {
            namespace: self.namespace.clone(),
            name: self.pod.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_interface_names_fit_the_kernel_and_differ() {
        let attachment = |container: &str, interface: &str| Attachment {
            container_id: container.to_owned(),
            interface: interface.to_owned(),
        };
        let name = attachment("a", "eth0").host_interface();
        assert_eq!(
            name, "lb263a9a147be0",
            "a newer agent has to find the interfaces of an older one"
        );
        assert!(name.len() <= 15);
        assert_ne!(name, attachment("ae", "th0").host_interface());
        assert_ne!(name, attachment("a", "eth1").host_interface());
    }
}
