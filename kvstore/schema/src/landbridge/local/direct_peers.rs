//! What agents need to read the stores of peers themselves.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, folder, key};
use crate::{Area, ClusterName, IpPrefix, KeyPrefix, LandbridgeKey, Peer};

const FOLDER: &str = "direct-peers";

/// A peer, with the credentials for its store in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectPeer {
    /// Its `node_addresses` are those that belong to it now.
    pub peer: Peer,
    pub ca: String,
    pub certificate: String,
    pub key: String,
}

impl LandbridgeRecord for DirectPeer {}

impl DirectPeer {
    /// Also has [`Addresses::key`].
    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, FOLDER)
    }

    pub fn key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[FOLDER, "clusters", peer.as_str()])
    }

    /// The reverse of [`DirectPeer::key`].
    pub fn name_in(key: &str) -> Option<ClusterName> {
        ClusterName::new(key.strip_prefix("landbridge/local/direct-peers/clusters/")?).ok()
    }
}

/// Addresses of one cluster that no other cluster may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Addresses {
    pub pod_cidrs: Vec<IpPrefix>,
    /// Valid inside of the cluster only, so that two clusters may have the same.
    pub service_cidrs: Vec<IpPrefix>,
    /// Underlay addresses of its nodes.
    pub nodes: BTreeSet<IpAddr>,
}

impl LandbridgeRecord for Addresses {}

impl Addresses {
    /// Key of the addresses of this cluster.
    pub fn key() -> LandbridgeKey {
        key(Area::Local, &[FOLDER, "own-addresses"])
    }

    /// The CIDRs of a peer, without its nodes.
    pub fn of_peer(peer: &Peer) -> Self {
        Self {
            pod_cidrs: peer.pod_cidrs.clone(),
            ..Self::default()
        }
    }

    /// Returns the first CIDR or node address of this cluster that overlaps `range`.
    pub fn find_overlap(&self, range: &IpPrefix) -> Option<IpPrefix> {
        self.overlaps(range).next()
    }

    /// Likewise, but all of them.
    pub fn overlaps(&self, range: &IpPrefix) -> impl Iterator<Item = IpPrefix> {
        let cidrs = self
            .pod_cidrs
            .iter()
            .chain(&self.service_cidrs)
            .filter(|used| used.contains(range.network()) || range.contains(used.network()));
        let nodes = self
            .nodes
            .range(range.network()..)
            .take_while(|node| range.contains(**node));
        cidrs.copied().chain(nodes.copied().map(IpPrefix::host))
    }
}
