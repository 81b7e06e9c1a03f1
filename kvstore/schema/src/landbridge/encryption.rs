//! WireGuard between nodes: the mode of each cluster, and the public keys and endpoints of nodes.
//!
//! ```text
//! agent ─► landbridge/local/node-keys/<node> ─► publisher ─► record of the node ─► agents of all clusters
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, folder, is_default, key};
use crate::{Area, IpPrefix, KeyPrefix, LandbridgeKey, Node, ObjectName};

/// UDP port of WireGuard on each node. It is that of Cilium.
pub const WIREGUARD_PORT: u16 = 51_871;

const NODE_KEYS: &str = "node-keys";
// Annotations in the record of a node.
const NEXT_KEY: &str = "landbridge.io/next-wireguard-key";
const ENDPOINTS: &str = "landbridge.io/wireguard-endpoints";
const MAX_ENDPOINTS: usize = 4;

/// Whether the traffic with the nodes of a cluster is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum EncryptionMode {
    #[default]
    Off,
    /// The step between both others: nodes have sessions and accept encrypted packets, but send plain ones.
    Prepared,
    /// Nodes send and accept only encrypted packets. An unknown mode counts as this one.
    #[serde(other)]
    On,
}

impl EncryptionMode {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Prepared => "prepared",
            Self::On => "on",
        }
    }

    /// The reverse of [`EncryptionMode::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Off, Self::Prepared, Self::On]
            .into_iter()
            .find(|mode| mode.name() == name)
    }
}

/// How agents reach the nodes of a cluster. It is part of the cluster's config, so that they know it before any node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterEncryption {
    pub mode: EncryptionMode,
    /// No plain packet leaves a node for these, even if no known node has its destination.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpPrefix>,
}

impl ClusterEncryption {
    /// `None` for [`EncryptionMode::Off`].
    pub fn new(mode: EncryptionMode, pod_cidrs: &[IpPrefix]) -> Option<Self> {
        (mode != EncryptionMode::Off).then(|| Self {
            mode,
            pod_cidrs: pod_cidrs.to_vec(),
        })
    }
}

/// The public key of a node (Curve25519). Its text is base64, as with `wg`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PublicKey(pub [u8; 32]);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a WireGuard key has 32 bytes in base64")]
pub struct InvalidPublicKey;

impl FromStr for PublicKey {
    type Err = InvalidPublicKey;

    fn from_str(text: &str) -> Result<Self, InvalidPublicKey> {
        STANDARD
            .decode(text)
            .ok()
            .and_then(|bytes| bytes.try_into().ok())
            .map(Self)
            .ok_or(InvalidPublicKey)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = InvalidPublicKey;

    fn try_from(text: String) -> Result<Self, InvalidPublicKey> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        STANDARD.encode(key.0)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&String::from(*self))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The public keys of a node. Only its agent writes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeKeys {
    pub current: PublicKey,
    /// The key that it will change to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub next: Option<PublicKey>,
}

impl LandbridgeRecord for NodeKeys {}

impl NodeKeys {
    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Local, &[NODE_KEYS, node.as_str()])
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, NODE_KEYS)
    }

    pub fn all(self) -> impl Iterator<Item = PublicKey> {
        [self.current].into_iter().chain(self.next)
    }
}

/// The keys that an administrator wants replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RetiredKeys {
    pub keys: BTreeSet<PublicKey>,
    /// Those whose nodes do not wait for others to learn the next one.
    pub forced: BTreeSet<PublicKey>,
}

impl LandbridgeRecord for RetiredKeys {}

impl RetiredKeys {
    pub fn key() -> LandbridgeKey {
        key(Area::Local, &["retired-keys"])
    }
}

impl Node {
    /// `None` without a valid key.
    pub fn wireguard_keys(&self) -> Option<NodeKeys> {
        let next = self
            .annotations
            .get(NEXT_KEY)
            .and_then(|key| key.parse().ok());
        Some(NodeKeys {
            current: self.wireguard_public_key.parse().ok()?,
            next,
        })
    }

    pub fn set_wireguard_keys(&mut self, NodeKeys { current, next }: NodeKeys) {
        self.wireguard_public_key = current.into();
        self.annotations
            .extend(next.map(|key| (NEXT_KEY.to_owned(), key.into())));
    }

    /// Where other clusters may reach WireGuard on this node, the best one first. Empty if only at its own address.
    pub fn wireguard_endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let texts = self
            .annotations
            .get(ENDPOINTS)
            .into_iter()
            .flat_map(|all| all.split(','));
        texts
            .take(MAX_ENDPOINTS)
            .filter_map(|text| text.parse().ok())
    }

    pub fn set_wireguard_endpoints(&mut self, endpoints: &[SocketAddr]) {
        let texts: Vec<_> = endpoints
            .iter()
            .take(MAX_ENDPOINTS)
            .map(ToString::to_string)
            .collect();
        self.annotations
            .extend((!texts.is_empty()).then(|| (ENDPOINTS.to_owned(), texts.join(","))));
    }
}
