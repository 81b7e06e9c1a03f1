//! The store record that describes a node, and its JSON encoding in Cilium's format.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::cilium::go_json::{self, Zero};
use crate::cilium::key::RecordName;
use crate::cluster::Origin;
use crate::excerpt::Excerpt;
use crate::name::ObjectName;
use crate::prefix::{
    Family, IpPrefix, Ipv4Prefix, Ipv6Prefix, Prefix, parse_address, print_address, split,
};
use crate::rejection::{RecordError, Rejection};

/// A node: its addresses, and the CIDRs of its pods (Cilium `pkg/node/types/node.go`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node name, which is unique within the cluster.
    pub name: ObjectName,
    /// The node IPs. Tunnels use the internal IP.
    pub addresses: Vec<NodeAddress>,
    /// The node's IPv4 pod CIDRs. Cilium's JSON format stores the first in `IPv4AllocCIDR`, and the
    /// others in a separate list of secondary CIDRs.
    pub ipv4_pod_cidrs: Vec<Ipv4Prefix>,
    pub ipv6_pod_cidrs: Vec<Ipv6Prefix>,
    /// The IPv4 address at which the node answers health probes.
    pub ipv4_health: Option<Ipv4Addr>,
    pub ipv6_health: Option<Ipv6Addr>,
    /// The IPv4 address of the node's ingress proxy.
    pub ipv4_ingress: Option<Ipv4Addr>,
    pub ipv6_ingress: Option<Ipv6Addr>,
    /// Number of the IPsec key that the node encrypts with, 0 for none.
    pub encryption_key: u8,
    /// Labels of the Kubernetes node.
    pub labels: BTreeMap<String, String>,
    /// Annotations of the Kubernetes node.
    pub annotations: BTreeMap<String, String>,
    /// WireGuard public key in base64; empty for none.
    pub wireguard_public_key: String,
    /// The node's boot ID, on which IPsec keys depend. It changes with each boot, and is empty if
    /// unknown.
    pub boot_id: String,
}

impl Node {
    /// Creates a node record with the given name, and all other fields empty.
    pub const fn new(name: ObjectName) -> Self {
        Self {
            name,
            addresses: Vec::new(),
            ipv4_pod_cidrs: Vec::new(),
            ipv6_pod_cidrs: Vec::new(),
            ipv4_health: None,
            ipv6_health: None,
            ipv4_ingress: None,
            ipv6_ingress: None,
            encryption_key: 0,
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            wireguard_public_key: String::new(),
            boot_id: String::new(),
        }
    }

    /// CIDRs of the node's pods, IPv4 first.
    pub fn pod_cidrs(&self) -> impl Iterator<Item = IpPrefix> {
        let v4 = self.ipv4_pod_cidrs.iter().copied().map(IpPrefix::V4);
        v4.chain(self.ipv6_pod_cidrs.iter().copied().map(IpPrefix::V6))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    pub address_type: AddressType,
    pub ip: IpAddr,
}

/// The type of a node's address (Cilium `pkg/node/addressing`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressType {
    /// The node IP that carries traffic between nodes.
    InternalIp,
    /// The node IP that is reachable from outside the cluster.
    ExternalIp,
    /// The IP that the node's pods use as their router.
    CiliumInternalIp,
    /// A node address type that Landbridge does not use, such as `Hostname`.
    Other(String),
}

impl AddressType {
    fn as_str(&self) -> &str {
        match self {
            Self::InternalIp => "InternalIP",
            Self::ExternalIp => "ExternalIP",
            Self::CiliumInternalIp => "CiliumInternalIP",
            Self::Other(other) => other,
        }
    }

    fn from_text(text: String) -> Self {
        [Self::InternalIp, Self::ExternalIp, Self::CiliumInternalIp]
            .into_iter()
            .find(|known| known.as_str() == text)
            .unwrap_or(Self::Other(text))
    }
}

impl Node {
    /// The maximum size of an encoded record in bytes. The labels and annotations of a Kubernetes
    /// object take at most 256 KiB together.
    pub const MAX_BYTES: usize = 512 << 10;

    /// The `Source` field of a node record that was built from Kubernetes objects. Readers overwrite
    /// the field with their own value.
    const SOURCE: &str = "custom-resource";

    pub fn record_name(&self) -> RecordName {
        RecordName::Node(self.name.clone())
    }

    /// Encodes the node as JSON, with the cluster name and ID of `origin`.
    ///
    /// CIDRs are encoded as objects, because readers before Cilium 1.20 need this form (cilium#46924).
    pub fn encode(&self, origin: &Origin) -> Vec<u8> {
        let addresses = self
            .addresses
            .iter()
            .map(WireAddress::from)
            .collect::<Vec<_>>();

        go_json::encode(&Wire {
            name: Zero(self.name.to_string()),
            cluster: Zero(origin.keyspace.cluster.to_string()),
            ip_addresses: (!addresses.is_empty()).then_some(addresses),
            ipv4_alloc_cidr: self.ipv4_pod_cidrs.first().map(WirePrefix::from),
            ipv4_secondary_alloc_cidrs: secondary_cidrs(&self.ipv4_pod_cidrs),
            ipv6_alloc_cidr: self.ipv6_pod_cidrs.first().map(WirePrefix::from),
            ipv6_secondary_alloc_cidrs: secondary_cidrs(&self.ipv6_pod_cidrs),
            ipv4_health_ip: Zero(address_text(self.ipv4_health)),
            ipv6_health_ip: Zero(address_text(self.ipv6_health)),
            ipv4_ingress_ip: Zero(address_text(self.ipv4_ingress)),
            ipv6_ingress_ip: Zero(address_text(self.ipv6_ingress)),
            cluster_id: Zero(origin.cluster_id.get().into()),
            source: Zero(Self::SOURCE.to_owned()),
            encryption_key: Zero(self.encryption_key),
            labels: Some(self.labels.clone()).filter(|map| !map.is_empty()),
            annotations: Some(self.annotations.clone()).filter(|map| !map.is_empty()),
            wireguard_pub_key: Zero(self.wireguard_public_key.clone()),
            boot_id: Zero(self.boot_id.clone()),
        })
    }

    /// Decodes and validates the node that the cluster `origin` published under `name`.
    ///
    /// Host bits of CIDRs are cleared, as in Cilium. Unlike Cilium, this rejects a mask whose length
    /// differs from its address, and an address in a field for the other IP family.
    ///
    /// # Errors
    /// [`RecordError`] if the value is too large or invalid, or does not match its key or cluster.
    pub fn decode(origin: &Origin, name: &ObjectName, value: &[u8]) -> Result<Self, RecordError> {
        let wire = go_json::decode(value, Self::MAX_BYTES);
        let node = wire.and_then(|wire: Wire| wire.validated(origin, name));
        node.map_err(|rejection| {
            RecordError::new(origin, &RecordName::Node(name.clone()), rejection)
        })
    }
}

/// The JSON form of a node record, with the fields in the order of Cilium's Go struct. Empty lists
/// and maps are `null`, like nil slices and maps in Go.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Wire {
    name: Zero<String>,
    cluster: Zero<String>,
    #[serde(rename = "IPAddresses")]
    ip_addresses: Option<Vec<WireAddress>>,
    #[serde(rename = "IPv4AllocCIDR")]
    ipv4_alloc_cidr: Option<WirePrefix>,
    #[serde(rename = "IPv4SecondaryAllocCIDRs")]
    ipv4_secondary_alloc_cidrs: Option<Vec<Option<WirePrefix>>>,
    #[serde(rename = "IPv6AllocCIDR")]
    ipv6_alloc_cidr: Option<WirePrefix>,
    #[serde(rename = "IPv6SecondaryAllocCIDRs")]
    ipv6_secondary_alloc_cidrs: Option<Vec<Option<WirePrefix>>>,
    #[serde(rename = "IPv4HealthIP")]
    ipv4_health_ip: Zero<String>,
    #[serde(rename = "IPv6HealthIP")]
    ipv6_health_ip: Zero<String>,
    #[serde(rename = "IPv4IngressIP")]
    ipv4_ingress_ip: Zero<String>,
    #[serde(rename = "IPv6IngressIP")]
    ipv6_ingress_ip: Zero<String>,
    #[serde(rename = "ClusterID")]
    cluster_id: Zero<u32>,
    source: Zero<String>,
    encryption_key: Zero<u8>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    wireguard_pub_key: Zero<String>,
    #[serde(rename = "BootID")]
    boot_id: Zero<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct WireAddress {
    #[serde(rename = "Type")]
    address_type: Zero<String>,
    #[serde(rename = "IP")]
    ip: Zero<String>,
}

/// The JSON form of a CIDR: an object up to Cilium 1.21, and a string from 1.22 on. Both forms are
/// decoded.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum WirePrefix {
    Object {
        #[serde(rename = "IP")]
        ip: String,
        #[serde(rename = "Mask")]
        mask: String,
    },
    Text(String),
}

impl From<&NodeAddress> for WireAddress {
    fn from(address: &NodeAddress) -> Self {
        Self {
            address_type: Zero(address.address_type.as_str().to_owned()),
            ip: Zero(print_address(address.ip)),
        }
    }
}

impl<A: Family> From<&Prefix<A>> for WirePrefix {
    fn from(prefix: &Prefix<A>) -> Self {
        Self::Object {
            ip: prefix.network().to_string(),
            mask: prefix.base64_mask(),
        }
    }
}

impl Wire {
    /// Checks that the JSON form of a node matches its store key and cluster, and parses its
    /// addresses. The primary and secondary pod CIDRs of each family are joined into one list.
    fn validated(self, origin: &Origin, name: &ObjectName) -> Result<Node, Rejection> {
        Rejection::check_cluster("Cluster", &self.cluster.0, &origin.keyspace.cluster)?;
        Rejection::check_key("Name", &self.name.0, name.as_str())?;
        Rejection::check_cluster_id("ClusterID", self.cluster_id.0, origin.cluster_id)?;

        Ok(Node {
            name: name.clone(),
            addresses: self
                .ip_addresses
                .into_iter()
                .flatten()
                .map(node_address)
                .collect::<Result<_, _>>()?,
            ipv4_pod_cidrs: [
                prefixes("IPv4AllocCIDR", [self.ipv4_alloc_cidr])?,
                prefixes(
                    "IPv4SecondaryAllocCIDRs",
                    self.ipv4_secondary_alloc_cidrs.into_iter().flatten(),
                )?,
            ]
            .concat(),
            ipv6_pod_cidrs: [
                prefixes("IPv6AllocCIDR", [self.ipv6_alloc_cidr])?,
                prefixes(
                    "IPv6SecondaryAllocCIDRs",
                    self.ipv6_secondary_alloc_cidrs.into_iter().flatten(),
                )?,
            ]
            .concat(),
            ipv4_health: ipv4("IPv4HealthIP", &self.ipv4_health_ip.0)?,
            ipv6_health: ipv6("IPv6HealthIP", &self.ipv6_health_ip.0)?,
            ipv4_ingress: ipv4("IPv4IngressIP", &self.ipv4_ingress_ip.0)?,
            ipv6_ingress: ipv6("IPv6IngressIP", &self.ipv6_ingress_ip.0)?,
            encryption_key: self.encryption_key.0,
            labels: self.labels.unwrap_or_default(),
            annotations: self.annotations.unwrap_or_default(),
            wireguard_public_key: self.wireguard_pub_key.0,
            boot_id: self.boot_id.0,
        })
    }
}

/// Encodes a node's secondary pod CIDRs, which are all but the first. Returns `None` if the node
/// has no secondary CIDRs.
fn secondary_cidrs<A: Family>(cidrs: &[Prefix<A>]) -> Option<Vec<Option<WirePrefix>>> {
    if cidrs.len() < 2 {
        return None;
    }
    Some(cidrs[1..].iter().map(WirePrefix::from).map(Some).collect())
}

impl WirePrefix {
    /// Parses the CIDR and clears its host bits. Returns `None` if it is not a CIDR of family `A`.
    fn parse<A: Family>(&self) -> Option<Prefix<A>> {
        match self {
            Self::Object { ip, mask } => Prefix::from_base64_mask(ip.parse::<A>().ok()?, mask).ok(),
            Self::Text(text) => {
                let (address, len) = split(text)?;
                Prefix::containing(address.parse::<A>().ok()?, len).ok()
            }
        }
    }

    /// Describes the CIDR for an error message.
    fn excerpt(&self) -> Excerpt {
        match self {
            Self::Object { ip, mask } => Excerpt::new(&format!("{ip} with mask {mask}")),
            Self::Text(text) => Excerpt::new(text),
        }
    }
}

fn prefixes<A: Family>(
    field: &'static str,
    wire: impl IntoIterator<Item = Option<WirePrefix>>,
) -> Result<Vec<Prefix<A>>, Rejection> {
    // Skip `null` entries in the list of secondary CIDRs, as Cilium does.
    wire.into_iter()
        .flatten()
        .map(|prefix| {
            prefix.parse::<A>().ok_or_else(|| Rejection::InvalidPrefix {
                field,
                value: prefix.excerpt(),
            })
        })
        .collect()
}

fn node_address(wire: WireAddress) -> Result<NodeAddress, Rejection> {
    let ip = parse_address(&wire.ip.0).ok_or_else(|| invalid_address("IPAddresses", &wire.ip.0))?;
    Ok(NodeAddress {
        address_type: AddressType::from_text(wire.address_type.0),
        ip,
    })
}

fn ipv4(field: &'static str, text: &str) -> Result<Option<Ipv4Addr>, Rejection> {
    match parse_address(text) {
        _ if text.is_empty() => Ok(None),
        Some(IpAddr::V4(address)) => Ok(Some(address)),
        _ => Err(invalid_address(field, text)),
    }
}

fn ipv6(field: &'static str, text: &str) -> Result<Option<Ipv6Addr>, Rejection> {
    match parse_address(text) {
        _ if text.is_empty() => Ok(None),
        Some(IpAddr::V6(address)) => Ok(Some(address)),
        _ => Err(invalid_address(field, text)),
    }
}

fn invalid_address(field: &'static str, text: &str) -> Rejection {
    Rejection::InvalidAddress {
        field,
        value: Excerpt::new(text),
    }
}

/// Formats an optional address. `None` becomes the empty string.
fn address_text(address: Option<impl Into<IpAddr>>) -> String {
    address.map_or_default(|address| print_address(address.into()))
}
