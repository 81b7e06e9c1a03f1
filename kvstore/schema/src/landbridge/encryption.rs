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

/// The UDP port of WireGuard on each node. Cilium uses the same port.
pub const WIREGUARD_PORT: u16 = 51_871;

const NODE_KEYS: &str = "node-keys";
// These node record annotations carry the node's next WireGuard key and its WireGuard endpoints.
const NEXT_KEY: &str = "landbridge.io/next-wireguard-key";
const ENDPOINTS: &str = "landbridge.io/wireguard-endpoints";
const MAX_ENDPOINTS: usize = 4;

/// Whether the traffic with the nodes of a cluster is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum EncryptionMode {
    #[default]
    Off,
    /// The transition between `Off` and `On`. Nodes have WireGuard sessions and accept encrypted
    /// packets, but still send unencrypted packets.
    Prepared,
    /// Nodes send and accept only encrypted packets. An unknown mode is decoded as `On`.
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

    /// Parses a name that [`EncryptionMode::name`] returns.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Off, Self::Prepared, Self::On]
            .into_iter()
            .find(|mode| mode.name() == name)
    }
}

/// The encryption settings for traffic to a cluster's nodes. The settings are part of the cluster
/// config, so agents know them before they learn of any node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterEncryption {
    pub mode: EncryptionMode,
    /// The cluster's pod CIDRs. No unencrypted packet leaves a node for these CIDRs, even if the
    /// destination belongs to no known node.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpPrefix>,
}

impl ClusterEncryption {
    /// Creates a cluster's encryption settings, or returns `None` for [`EncryptionMode::Off`].
    pub fn new(mode: EncryptionMode, pod_cidrs: &[IpPrefix]) -> Option<Self> {
        (mode != EncryptionMode::Off).then(|| Self {
            mode,
            pod_cidrs: pod_cidrs.to_vec(),
        })
    }
}

/// The WireGuard public key of a node (Curve25519). It is displayed in base64, as `wg` does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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

/// The current and next WireGuard public keys of a node. Only the node's agent writes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeKeys {
    pub current: PublicKey,
    /// The WireGuard public key that the node is about to rotate to.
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

/// The WireGuard public keys that an administrator has told nodes to replace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RetiredKeys {
    pub keys: BTreeSet<PublicKey>,
    /// The revoked WireGuard keys. A node that has such a key must replace it at once, without
    /// waiting for other nodes to learn the replacement key.
    pub forced: BTreeSet<PublicKey>,
}

impl LandbridgeRecord for RetiredKeys {}

impl RetiredKeys {
    pub fn key() -> LandbridgeKey {
        key(Area::Local, &["retired-keys"])
    }
}

impl Node {
    /// Returns the node's WireGuard keys, or `None` if the node has no valid current key.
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
        if let Some(next_key) = next {
            self.annotations
                .insert(NEXT_KEY.to_owned(), next_key.into());
        }
    }

    /// Returns the endpoints at which other clusters may reach WireGuard on this node, in order of
    /// preference. There are none if the node is reachable only at its node IP.
    pub fn wireguard_endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let texts = self
            .annotations
            .get(ENDPOINTS)
            .into_iter()
            .flat_map(|list| list.split(','));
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
        if !texts.is_empty() {
            self.annotations
                .insert(ENDPOINTS.to_owned(), texts.join(","));
        }
    }
}
