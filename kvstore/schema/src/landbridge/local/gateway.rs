//! Gateways, and the keys that they use.
//!
//! Each node serves each Gateway. Like a pod, the Gateway has an address, an interface, an identity and policies there.
//! The proxy owns its sockets.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::landbridge::{folder, is_default, key};
use crate::{Area, KeyPrefix, LandbridgeKey, LandbridgeRecord, NamespacedName, ObjectName};

const NODES_FOLDER: &str = "node-gateways";
const LEASES_FOLDER: &str = "gateway-leases";
/// Between the name of a Gateway and that of a node, in the name of its pod.
const POD_INFIX: &str = ".gateway.";

/// Names a record below [`RoutingKey::prefix`]. Each kind refers only to those before it, and its keys sort after theirs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoutingKey {
    /// [`Certificates`], such as `secret/shop/tls`.
    Certificates(String),
    Gateway(NamespacedName),
    /// A [`Route`](super::Route), such as `HTTPRoute/shop/cart`.
    Route(String),
}

/// The working listeners of a Gateway, with those of its `ListenerSets`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Gateway {
    /// The Service with its addresses, in the same namespace.
    pub service: String,
    /// No two have the same port, transport and host name.
    pub listeners: Vec<Listener>,
    /// The [`Certificates`] that it shows to backends.
    #[serde(skip_serializing_if = "is_default")]
    pub client_certificate: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Listener {
    /// Unique in its Gateway.
    pub name: String,
    pub port: u16,
    pub protocol: ListenerProtocol,
    /// Lower case, maybe with `*.` at the start. Empty for all.
    pub hostname: String,
    /// Names of [`Certificates`] with a key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub certificates: Vec<String>,
    /// Names of [`Certificates`]. If there are any, clients need a certificate of one of these CAs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_cas: Vec<String>,
    /// Clients are asked for a certificate of `client_cas`, but need none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accepts_any_client: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ListenerProtocol {
    Http,
    Https,
    /// It decrypts, and forwards the bytes.
    Tls,
    /// It forwards by the server name, and decrypts nothing.
    TlsPassthrough,
    Tcp,
    Udp,
}

/// A chain with its private key, or CAs without one. Both are PEM.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificates {
    pub chain: String,
    #[serde(skip_serializing_if = "is_default")]
    pub key: String,
}

/// What a node has set up for Gateways. Its agent writes this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeGateways {
    /// One of each IP family, from the pod CIDRs of the node.
    pub addresses: BTreeMap<NamespacedName, Vec<IpAddr>>,
    /// Whether its proxy runs.
    pub is_ready: bool,
}

/// Says that the agent of a node runs and serves Gateways. The agent writes this key with a lease, and without a value.
///
/// Without the key, nothing withdraws the [`NodeGateways`] of the node if its proxy dies. So another node stands by to take
/// over its load balancer addresses.
#[derive(Clone, Copy, Debug)]
pub struct GatewayLease;

impl LandbridgeRecord for Gateway {}
impl LandbridgeRecord for Certificates {}
impl LandbridgeRecord for NodeGateways {}

impl RoutingKey {
    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, "routing")
    }

    /// Returns `None` for other keys.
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
    /// Returns the name of the pod that stands for a Gateway on a node. `None` if it would be too long.
    pub fn pod(gateway: &NamespacedName, node: &ObjectName) -> Option<NamespacedName> {
        let name = ObjectName::new(&format!("{}{POD_INFIX}{node}", gateway.name)).ok()?;
        Some(NamespacedName {
            namespace: gateway.namespace.clone(),
            name,
        })
    }

    /// Whether a name has the form of [`Gateway::pod`].
    pub fn is_pod(name: &NamespacedName) -> bool {
        name.name.as_str().contains(POD_INFIX)
    }
}

impl ListenerProtocol {
    /// Whether its clients begin with a `ClientHello`.
    pub const fn has_tls(self) -> bool {
        matches!(self, Self::Https | Self::Tls | Self::TlsPassthrough)
    }
}

/// Leaves out the key.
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

    /// Returns the node whose lease `key` is, or `None` for another key.
    pub fn node_of(key: &str) -> Option<ObjectName> {
        ObjectName::new(key.strip_prefix(Self::prefix().as_str())?).ok()
    }
}
