//! Keeps a copy of the WireGuard device's peers, so that an update does not have to read them all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use landbridge_kvstore_schema::PublicKey;
use serde::{Deserialize, Serialize};

/// A session ends after this time (WireGuard paper, section 6.1: Reject-After-Time).
pub(super) const SESSION_LIFETIME: Duration = Duration::from_mins(3);

/// The state of a peer, as read from the WireGuard device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DevicePeer {
    pub key: PublicKey,
    /// The only address in the WireGuard peer's list of allowed IPs.
    pub address: Option<IpAddr>,
    pub endpoint: Option<SocketAddr>,
    pub handshake_age: Option<Duration>,
    #[serde(default = "keepalive_of_older_versions")]
    pub has_keepalive: bool,
    /// A counter that grows whenever the device tries to send something to the peer. Its unit
    /// depends on the device.
    #[serde(default)]
    pub sent: u64,
}

impl DevicePeer {
    /// Whether the last handshake is recent enough for traffic.
    pub fn has_session(&self) -> bool {
        self.handshake_age.is_some_and(|age| age < SESSION_LIFETIME)
    }

    fn has_settings_of(&self, other: &Self) -> bool {
        self.address == other.address
            && self.endpoint == other.endpoint
            && self.has_keepalive == other.has_keepalive
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerChange {
    /// Adds or updates a WireGuard peer. `address` becomes its allowed IP, and is removed from any
    /// other peer. If `endpoint` is `None`, the peer keeps its current endpoint.
    Set {
        key: PublicKey,
        address: Option<IpAddr>,
        endpoint: Option<SocketAddr>,
        /// Whether keepalives maintain a session. Otherwise, only traffic starts one.
        #[serde(default = "keepalive_of_older_versions")]
        keepalive: bool,
    },
    /// Starts a handshake with a peer that has keepalives, unless it already has a session or a
    /// handshake is in progress.
    Handshake(PublicKey),
    Remove(PublicKey),
}

/// Agents and WireGuard processes of version 0.1 send keepalives to all peers, and do not say so.
const fn keepalive_of_older_versions() -> bool {
    true
}

/// The peers that a WireGuard device has reported.
#[derive(Clone, Debug)]
pub enum PeerListing {
    All(Vec<DevicePeer>),
    /// The peers that have keepalives or recent traffic. All others are unchanged, and have no
    /// session.
    Active(Vec<DevicePeer>),
}

/// What a [`PeerListing`] has revealed.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The peers that have a session, or whose settings differ from those in the copy.
    pub(super) noteworthy: BTreeSet<PublicKey>,
    /// The peers to which the device has tried to send since the previous listing.
    pub(super) addressed: BTreeSet<PublicKey>,
}

/// The peers of the device according to the last listing, with all changes since.
#[derive(Clone, Debug, Default)]
pub(super) struct DeviceCopy {
    peers: BTreeMap<PublicKey, DevicePeer>,
    /// The peers that had a handshake in the last listing.
    with_handshake: Vec<PublicKey>,
}

impl DeviceCopy {
    pub(super) fn get(&self, key: PublicKey) -> Option<&DevicePeer> {
        self.peers.get(&key)
    }

    pub(super) fn endpoint(&self, key: PublicKey) -> Option<SocketAddr> {
        self.get(key)?.endpoint
    }

    pub(super) fn update(&mut self, listing: &PeerListing) -> Findings {
        for key in self.with_handshake.drain(..) {
            if let Some(peer) = self.peers.get_mut(&key) {
                peer.handshake_age = None;
            }
        }

        let mut findings = Findings::default();
        let (PeerListing::All(peers) | PeerListing::Active(peers)) = listing;
        for peer in peers {
            let previous = self.peers.insert(peer.key, *peer);
            if peer.handshake_age.is_some() {
                self.with_handshake.push(peer.key);
            }

            let is_unchanged = previous.is_some_and(|previous| previous.has_settings_of(peer));
            if !is_unchanged || peer.has_session() {
                findings.noteworthy.insert(peer.key);
            }
            if previous.is_some_and(|previous| peer.sent > previous.sent) {
                findings.addressed.insert(peer.key);
            }
        }

        if let PeerListing::All(peers) = listing
            && peers.len() < self.peers.len()
        {
            let listed_keys: BTreeSet<PublicKey> = peers.iter().map(|peer| peer.key).collect();
            let vanished = self
                .peers
                .extract_if(.., |key, _| !listed_keys.contains(key));
            findings.noteworthy.extend(vanished.map(|(key, _)| key));
        }
        findings
    }

    pub(super) fn apply(&mut self, change: PeerChange) {
        match change {
            PeerChange::Set {
                key,
                address,
                endpoint,
                keepalive,
            } => {
                let peer = self.peers.entry(key).or_insert(DevicePeer {
                    key,
                    address,
                    endpoint,
                    handshake_age: None,
                    has_keepalive: keepalive,
                    sent: 0,
                });
                peer.address = address;
                peer.endpoint = endpoint.or(peer.endpoint);
                peer.has_keepalive = keepalive;
            }
            PeerChange::Remove(key) => {
                self.peers.remove(&key);
            }
            PeerChange::Handshake(_) => {}
        }
    }
}
