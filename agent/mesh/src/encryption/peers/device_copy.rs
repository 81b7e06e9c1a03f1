//! Keeps a copy of the WireGuard device's peers, so that an update does not have to read them all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use indexmap::IndexMap;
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

    pub const fn settings(&self) -> PeerSettings {
        PeerSettings {
            address: self.address,
            endpoint: self.endpoint,
            has_keepalive: self.has_keepalive,
            sent: self.sent,
        }
    }
}

/// The fields of a [`DevicePeer`] that have to be kept even for an idle peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerSettings {
    pub address: Option<IpAddr>,
    pub endpoint: Option<SocketAddr>,
    pub has_keepalive: bool,
    pub sent: u64,
}

impl PeerSettings {
    /// Returns the peer with these settings, as it is before its first handshake.
    pub const fn with_key(self, key: PublicKey) -> DevicePeer {
        DevicePeer {
            key,
            address: self.address,
            endpoint: self.endpoint,
            handshake_age: None,
            has_keepalive: self.has_keepalive,
            sent: self.sent,
        }
    }

    /// Whether `peer` differs at most in its counter and its handshake.
    fn describe(&self, peer: &DevicePeer) -> bool {
        self.address == peer.address
            && self.endpoint == peer.endpoint
            && self.has_keepalive == peer.has_keepalive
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
    peers: IndexMap<PublicKey, PeerSettings>,
    /// The age of the last handshake, for the peers that had one in the last listing.
    handshake_ages: BTreeMap<PublicKey, Duration>,
}

impl DeviceCopy {
    pub(super) fn get(&self, key: PublicKey) -> Option<&PeerSettings> {
        self.peers.get(&key)
    }

    pub(super) fn endpoint(&self, key: PublicKey) -> Option<SocketAddr> {
        self.get(key)?.endpoint
    }

    pub(super) fn handshake_age(&self, key: PublicKey) -> Option<Duration> {
        self.handshake_ages.get(&key).copied()
    }

    /// Whether the last handshake with a peer is recent enough for traffic.
    pub(super) fn has_session(&self, key: PublicKey) -> bool {
        self.handshake_age(key)
            .is_some_and(|age| age < SESSION_LIFETIME)
    }

    pub(super) fn update(&mut self, listing: &PeerListing) -> Findings {
        self.handshake_ages.clear();

        let mut findings = Findings::default();
        let (PeerListing::All(peers) | PeerListing::Active(peers)) = listing;
        for peer in peers {
            let previous = self.peers.insert(peer.key, peer.settings());
            if let Some(age) = peer.handshake_age {
                self.handshake_ages.insert(peer.key, age);
            }

            let is_unchanged = previous.is_some_and(|previous| previous.describe(peer));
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
                let peer = self.peers.entry(key).or_default();
                peer.address = address;
                peer.endpoint = endpoint.or(peer.endpoint);
                peer.has_keepalive = keepalive;
            }
            PeerChange::Remove(key) => {
                self.peers.swap_remove(&key);
                self.handshake_ages.remove(&key);
            }
            PeerChange::Handshake(_) => {}
        }
    }
}
