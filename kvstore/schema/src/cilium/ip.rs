//! The record of an IP address or CIDR: its security identity and its node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::cilium::go_json::{self, Zero};
use crate::cilium::identity::NumericIdentity;
use crate::cilium::key::RecordName;
use crate::cilium::service::{Protocol, port_number};
use crate::cluster::Origin;
use crate::excerpt::Excerpt;
use crate::landbridge::WantedLabels;
use crate::prefix::{IpOrPrefix, IpPrefix, Prefix, parse_address, print_address};
use crate::rejection::{RecordError, Rejection};

/// Identity and node of an IP address or CIDR (Cilium `pkg/identity/identity.go`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpIdentityPair {
    pub ip: IpOrPrefix,
    /// The node that receives tunneled packets for the address. `None` if there is none.
    pub host_ip: Option<IpAddr>,
    pub identity: NumericIdentity,
    /// Number of the IPsec key that packets to the address are encrypted with, 0 for none.
    pub encryption_key: u8,
    /// The free-text metadata field of Cilium's IP record. Landbridge does not use it.
    pub metadata: String,
    /// Namespace of the pod; empty if the address is not a pod's.
    pub namespace: String,
    /// Name of the pod; empty if the address is not a pod's.
    pub pod_name: String,
    /// Service account of the pod; empty if there is none or the writer does not set it.
    pub service_account: String,
    /// Named ports of the pod. Encoded in the order of their names.
    pub named_ports: Vec<NamedPort>,
    /// The values of the pod labels that peers have requested with [`WantedLabels`]. `None` means
    /// that the pod does not have the label. Nothing is known about keys that are not in the map.
    ///
    /// Cilium ignores this field. Entries beyond the limits of [`WantedLabels`] are omitted.
    pub pod_labels: BTreeMap<String, Option<String>>,
    /// Whether the address is in a pod CIDR of the node at `host_ip`. Other nodes can then reach
    /// the pod without this record, and read it only [if they need it](crate::RecordSelection).
    ///
    /// Cilium neither sets nor reads this field.
    pub is_in_pod_cidr: bool,
}

/// A container port that network policies can refer to by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: String,
    pub port: NonZeroU16,
    pub protocol: Protocol,
}

impl IpIdentityPair {
    /// The maximum size of an encoded record in bytes. Larger values are rejected.
    pub const MAX_BYTES: usize = 64 << 10;

    pub const fn record_name(&self) -> RecordName {
        RecordName::Ip(self.ip)
    }

    /// Encodes the IP record as JSON. The cluster is not included, because readers derive it from
    /// the security identity.
    pub fn encode(&self) -> Vec<u8> {
        let mask = match self.ip.covered() {
            _ if !self.ip.is_prefix() => None,
            IpPrefix::V4(prefix) => Some(prefix.base64_mask()),
            IpPrefix::V6(prefix) => Some(prefix.base64_mask()),
        };
        let mut named_ports: Vec<_> = self.named_ports.iter().map(WireNamedPort::from).collect();
        named_ports.sort_by(|a, b| a.name.0.cmp(&b.name.0));

        go_json::encode(&Wire {
            ip: Zero(print_address(self.ip.covered().network())),
            mask,
            host_ip: Zero(self.host_ip.map_or_default(print_address)),
            id: Zero(self.identity.0),
            key: Zero(self.encryption_key),
            metadata: Zero(self.metadata.clone()),
            k8s_namespace: Zero(self.namespace.clone()),
            k8s_pod_name: Zero(self.pod_name.clone()),
            k8s_service_account: Zero(self.service_account.clone()),
            named_ports: Zero(named_ports),
            pod_labels: Zero(limit_pod_labels(self.pod_labels.clone())),
            is_in_pod_cidr: Zero(self.is_in_pod_cidr),
        })
    }

    /// Returns the identity and the namespace in an encoded record that has [`Self::is_in_pod_cidr`]
    /// set.
    ///
    /// This avoids the cost of decoding by relying on the layout that [`Self::encode`] produces.
    /// A record with another layout yields `None`, and is therefore delivered to all readers.
    pub(crate) fn owner_if_in_pod_cidr(value: &[u8]) -> Option<(NumericIdentity, &str)> {
        const LAST_FIELD: &[u8] = br#","LandbridgeInPodCIDR":true}"#;
        /// Only the fields `IP`, `Mask` and `HostIP` precede the identity, and they have no commas.
        const IDENTITY_INDEX: usize = 3;

        let mut fields = value.strip_suffix(LAST_FIELD)?.split(|byte| *byte == b',');
        let digits = fields.nth(IDENTITY_INDEX)?.strip_prefix(br#""ID":"#)?;
        let identity = str::from_utf8(digits).ok()?.parse().ok()?;

        // The free text before the namespace cannot imitate this field, because its quotes are escaped.
        let quoted = fields.find_map(|field| field.strip_prefix(br#""K8sNamespace":""#))?;
        let namespace = str::from_utf8(quoted.strip_suffix(b"\"")?).ok()?;

        Some((NumericIdentity(identity), namespace))
    }

    /// Decodes and validates the IP-to-identity record that the cluster `origin` published for `ip`.
    ///
    /// Stricter than Cilium: reserved identities are refused, and so are CIDRs with host bits or with a mask
    /// of the other address family.
    ///
    /// # Errors
    /// [`RecordError`] if the value is too large or invalid, or does not match its key or cluster.
    pub fn decode(origin: &Origin, ip: IpOrPrefix, value: &[u8]) -> Result<Self, RecordError> {
        let wire = go_json::decode(value, Self::MAX_BYTES);
        let pair = wire.and_then(|wire: Wire| wire.validated(origin, ip));
        pair.map_err(|rejection| RecordError::new(origin, &RecordName::Ip(ip), rejection))
    }
}

/// The JSON form of an IP record, with the fields in the order of Cilium's Go struct. `Mask` is
/// `null` for a single address, and is never omitted.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Wire {
    #[serde(rename = "IP")]
    ip: Zero<String>,
    #[serde(rename = "Mask")]
    mask: Option<String>,
    #[serde(rename = "HostIP")]
    host_ip: Zero<String>,
    #[serde(rename = "ID")]
    id: Zero<u32>,
    #[serde(rename = "Key")]
    key: Zero<u8>,
    #[serde(rename = "Metadata")]
    metadata: Zero<String>,
    #[serde(rename = "K8sNamespace", skip_serializing_if = "Zero::is_zero")]
    k8s_namespace: Zero<String>,
    #[serde(rename = "K8sPodName", skip_serializing_if = "Zero::is_zero")]
    k8s_pod_name: Zero<String>,
    #[serde(rename = "K8sServiceAccount", skip_serializing_if = "Zero::is_zero")]
    k8s_service_account: Zero<String>,
    #[serde(rename = "NamedPorts", skip_serializing_if = "Zero::is_zero")]
    named_ports: Zero<Vec<WireNamedPort>>,
    #[serde(rename = "LandbridgeLabels", skip_serializing_if = "Zero::is_zero")]
    pod_labels: Zero<BTreeMap<String, Option<String>>>,
    /// This has to remain the last field. See [`IpIdentityPair::owner_if_in_pod_cidr`].
    #[serde(rename = "LandbridgeInPodCIDR", skip_serializing_if = "Zero::is_zero")]
    is_in_pod_cidr: Zero<bool>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct WireNamedPort {
    name: Zero<String>,
    port: Zero<u16>,
    protocol: Zero<String>,
}

impl From<&NamedPort> for WireNamedPort {
    fn from(port: &NamedPort) -> Self {
        Self {
            name: Zero(port.name.clone()),
            port: Zero(port.port.get()),
            protocol: Zero(port.protocol.as_str().to_owned()),
        }
    }
}

impl Wire {
    fn validated(self, origin: &Origin, expected: IpOrPrefix) -> Result<IpIdentityPair, Rejection> {
        let ip = parse_ip_and_mask(&self.ip.0, self.mask.as_deref())?;
        Rejection::check_key("IP", &ip.to_string(), &expected.to_string())?;

        let identity = NumericIdentity(self.id.0);
        identity.check_owner("ID", origin.cluster_id)?;

        Ok(IpIdentityPair {
            ip,
            host_ip: host_ip(&self.host_ip.0)?,
            identity,
            encryption_key: self.key.0,
            metadata: self.metadata.0,
            namespace: self.k8s_namespace.0,
            pod_name: self.k8s_pod_name.0,
            service_account: self.k8s_service_account.0,
            named_ports: self
                .named_ports
                .0
                .into_iter()
                .map(named_port)
                .collect::<Result<_, _>>()?,
            pod_labels: limit_pod_labels(self.pod_labels.0),
            is_in_pod_cidr: self.is_in_pod_cidr.0,
        })
    }
}

fn limit_pod_labels(labels: BTreeMap<String, Option<String>>) -> BTreeMap<String, Option<String>> {
    let is_short = |text: &String| text.len() <= WantedLabels::MAX_TEXT_BYTES;
    let short_labels = labels
        .into_iter()
        .filter(|(key, value)| is_short(key) && value.iter().all(is_short));
    short_labels
        .take(WantedLabels::MAX_PUBLISHED_KEYS)
        .collect()
}

fn parse_ip_and_mask(ip: &str, mask: Option<&str>) -> Result<IpOrPrefix, Rejection> {
    let address = parse_address(ip).ok_or_else(|| invalid_address("IP", ip))?;
    let Some(mask) = mask else {
        return Ok(IpOrPrefix::address(address));
    };

    let prefix = match address {
        IpAddr::V4(address) => Prefix::from_base64_mask(address, mask).map(IpPrefix::V4),
        IpAddr::V6(address) => Prefix::from_base64_mask(address, mask).map(IpPrefix::V6),
    };
    match prefix {
        Ok(prefix) if prefix.network() == address => Ok(IpOrPrefix::prefix(prefix)),
        _ => Err(Rejection::InvalidPrefix {
            field: "Mask",
            value: Excerpt::new(&format!("{ip} with mask {mask}")),
        }),
    }
}

fn host_ip(text: &str) -> Result<Option<IpAddr>, Rejection> {
    if text.is_empty() {
        return Ok(None);
    }
    parse_address(text)
        .map(Some)
        .ok_or_else(|| invalid_address("HostIP", text))
}

fn named_port(wire: WireNamedPort) -> Result<NamedPort, Rejection> {
    let port = port_number("NamedPorts", &wire.name.0, wire.port.0)?;
    let protocol = Protocol::from_wire("NamedPorts", &wire.protocol.0)?;
    Ok(NamedPort {
        name: wire.name.0,
        port,
        protocol,
    })
}

fn invalid_address(field: &'static str, text: &str) -> Rejection {
    Rejection::InvalidAddress {
        field,
        value: Excerpt::new(text),
    }
}
