//! Gateways and their TLS certificates.
//!
//! Every node serves every Gateway. On each node, a Gateway has an address, an interface, an
//! identity and policies, just like a pod. The proxy owns the Gateway's sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::landbridge::{folder, is_default, key};
use crate::{
    Area, IpPrefix, KeyPrefix, LandbridgeKey, LandbridgeRecord, NamespacedName, ObjectName,
};

const NODES_FOLDER: &str = "node-gateways";
const LEASES_FOLDER: &str = "gateway-leases";
/// The separator in `<gateway>.gateway.<node>`, the pod name that represents a Gateway on a node.
const POD_INFIX: &str = ".gateway.";

/// The store key of a certificate, Gateway or route record, below [`RoutingKey::prefix`]. The keys
/// sort in that order, and each kind of record refers only to kinds that sort before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoutingKey {
    /// The name of a [`Certificates`] record, such as `secret/shop/tls`.
    Certificates(String),
    Gateway(NamespacedName),
    /// The name of a [`Route`](super::Route) record, such as `HTTPRoute/shop/cart`.
    Route(String),
}

/// A Gateway with its usable listeners, including the listeners of attached `ListenerSets`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Gateway {
    /// The name of the Service that has the Gateway's addresses, in the Gateway's namespace.
    pub service: String,
    /// The Gateway's listeners, each with a unique combination of port, transport protocol and host
    /// name.
    pub listeners: Vec<Listener>,
    /// The name of the [`Certificates`] record that the Gateway presents to backends.
    #[serde(skip_serializing_if = "is_default")]
    pub client_certificate: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub frontend: FrontendSettings,
}

/// How a Gateway treats its clients, and the load balancers or CDNs in front of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FrontendSettings {
    /// The number of proxies in front of the Gateway that append to `X-Forwarded-For`.
    pub trusted_hops: u8,
    /// Whether trusted proxies start each TCP connection with a PROXY protocol header.
    pub has_proxy_protocol: bool,
    /// The addresses of the trusted proxies. `None` trusts every address.
    pub trusted_proxies: Option<BTreeSet<IpPrefix>>,
    pub has_access_log: bool,
    /// How long an HTTP connection may have no request. `None` stands for the proxy's default.
    pub idle_timeout_seconds: Option<NonZeroU32>,
    /// How long a connection with an open request or tunnel may carry no data. `None` sets no limit.
    pub stream_timeout_seconds: Option<NonZeroU32>,
}

impl FrontendSettings {
    pub const MAX_TRUSTED_HOPS: u8 = 16;

    /// Whether `peer` may say for which client it connects.
    pub fn trusts(&self, peer: IpAddr) -> bool {
        let proxies = self.trusted_proxies.as_ref();
        proxies.is_none_or(|cidrs| cidrs.iter().any(|cidr| cidr.contains(peer.to_canonical())))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Listener {
    /// The name of the listener, which is unique within its Gateway.
    pub name: String,
    pub port: u16,
    pub protocol: ListenerProtocol,
    /// The host name in lower case, optionally starting with `*.`. An empty name matches all hosts.
    pub hostname: String,
    /// The names of the [`Certificates`] records with the server certificates and private keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub certificates: Vec<String>,
    /// The names of the [`Certificates`] records with client CAs. If the list is not empty, clients
    /// need a certificate from one of these CAs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_cas: Vec<String>,
    /// Whether a client certificate from `client_cas` is requested but not required.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accepts_any_client: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ListenerProtocol {
    Http,
    Https,
    /// The listener terminates TLS and forwards the decrypted stream.
    Tls,
    /// The listener routes by server name (SNI) without terminating TLS.
    TlsPassthrough,
    Tcp,
    Udp,
}

/// A certificate chain with its private key, or CA certificates without a key, in PEM format.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificates {
    pub chain: String,
    #[serde(skip_serializing_if = "is_default")]
    pub key: String,
}

/// The state of the Gateways on one node, written by the node's agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeGateways {
    /// The addresses of each Gateway: one per IP family, allocated from the node's pod CIDRs.
    pub addresses: BTreeMap<NamespacedName, Vec<IpAddr>>,
    /// Whether the node's proxy is running.
    pub is_ready: bool,
}

/// A leased store key without a value, which exists while a node's agent runs and serves Gateways.
///
/// Normally, the agent withdraws the node's [`NodeGateways`] record if the proxy dies. While the
/// agent is down, a dead proxy would keep receiving traffic. So when this key is missing, another
/// node stands by to take over the Gateways' load balancer addresses.
#[derive(Clone, Copy, Debug)]
pub struct GatewayLease;

impl LandbridgeRecord for Gateway {}
impl LandbridgeRecord for Certificates {}
impl LandbridgeRecord for NodeGateways {}

impl RoutingKey {
    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, "routing")
    }

    /// Parses the store key of a certificate, Gateway or route. Returns `None` for any other key.
    pub fn parse(key: &str) -> Option<Self> {
        match key.strip_prefix(Self::prefix().as_str())?.split_once('/')? {
            ("certificates", name) => Some(Self::Certificates(name.to_owned())),
            ("gateways", name) => name.parse().ok().map(Self::Gateway),
            ("routes", name) => Some(Self::Route(name.to_owned())),
            _ => None,
        }
    }
}

impl fmt::Display for RoutingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = Self::prefix();
        match self {
            Self::Certificates(name) => write!(f, "{prefix}certificates/{name}"),
            Self::Gateway(name) => write!(f, "{prefix}gateways/{name}"),
            Self::Route(name) => write!(f, "{prefix}routes/{name}"),
        }
    }
}

impl Gateway {
    /// The name prefix of a Gateway's Service.
    pub const SERVICE_PREFIX: &str = "landbridge-gateway-";

    /// Returns the pod name that represents a Gateway on `node`, where the Gateway is networked
    /// like a pod. Returns `None` if the name would be too long.
    pub fn pod(gateway: &NamespacedName, node: &ObjectName) -> Option<NamespacedName> {
        let name = ObjectName::new(&format!("{}{POD_INFIX}{node}", gateway.name)).ok()?;
        Some(NamespacedName {
            namespace: gateway.namespace.clone(),
            name,
        })
    }

    /// Whether `name` has the form of a pod name that represents a Gateway. See [`Gateway::pod`].
    pub fn is_pod(name: &NamespacedName) -> bool {
        name.name.as_str().contains(POD_INFIX)
    }
}

impl ListenerProtocol {
    /// Whether clients of this protocol start with a TLS `ClientHello`.
    pub const fn has_tls(self) -> bool {
        matches!(self, Self::Https | Self::Tls | Self::TlsPassthrough)
    }
}

/// Omits the private key from debug output.
impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificates")
            .field("chain", &self.chain)
            .finish_non_exhaustive()
    }
}

impl NodeGateways {
    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Local, &[NODES_FOLDER, node.as_str()])
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, NODES_FOLDER)
    }
}

impl GatewayLease {
    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Local, &[LEASES_FOLDER, node.as_str()])
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, LEASES_FOLDER)
    }

    /// Extracts the node name from the store key of a Gateway lease. Returns `None` for other keys.
    pub fn node_of(key: &str) -> Option<ObjectName> {
        ObjectName::new(key.strip_prefix(Self::prefix().as_str())?).ok()
    }
}
