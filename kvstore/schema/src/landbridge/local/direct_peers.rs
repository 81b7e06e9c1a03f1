//! The settings and credentials with which agents read the stores of peer clusters directly.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, folder, key};
use crate::{Area, ClusterName, IpPrefix, KeyPrefix, LandbridgeKey, Peer};

const FOLDER: &str = "direct-peers";

/// The settings of a peer cluster, and the TLS credentials (PEM) with which agents read its store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectPeer {
    /// The peer's settings, with `node_addresses` updated to the peer's current node IPs.
    pub peer: Peer,
    pub ca: String,
    pub certificate: String,
    pub key: String,
}

impl LandbridgeRecord for DirectPeer {}

impl DirectPeer {
    /// Returns the key prefix of all records that agents need in order to read peer stores directly,
    /// including [`Addresses::key`].
    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, FOLDER)
    }

    pub fn key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[FOLDER, "clusters", peer.as_str()])
    }

    /// Returns the cluster name in a key that [`DirectPeer::key`] built.
    pub fn name_in(key: &str) -> Option<ClusterName> {
        ClusterName::new(key.strip_prefix("landbridge/local/direct-peers/clusters/")?).ok()
    }
}

/// Addresses of one cluster that no other cluster may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Addresses {
    pub pod_cidrs: Vec<IpPrefix>,
    /// The service CIDRs. They are valid only inside the cluster, so two clusters may share them.
    pub service_cidrs: Vec<IpPrefix>,
    /// The underlay addresses of the cluster's nodes.
    pub nodes: BTreeSet<IpAddr>,
}

impl LandbridgeRecord for Addresses {}

impl Addresses {
    /// Returns the store key of the record with the local cluster's CIDRs and node IPs.
    pub fn key() -> LandbridgeKey {
        key(Area::Local, &[FOLDER, "own-addresses"])
    }

    /// Returns the address set of a peer cluster with only its pod CIDRs, and no node IPs.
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

    /// Returns all CIDRs and node IPs of this cluster that overlap `range`.
    pub fn overlaps(&self, range: &IpPrefix) -> impl Iterator<Item = IpPrefix> {
        let cidrs = self
            .pod_cidrs
            .iter()
            .chain(&self.service_cidrs)
            .filter(|cidr| cidr.contains(range.network()) || range.contains(cidr.network()));
        let nodes = self
            .nodes
            .range(range.network()..)
            .take_while(|node| range.contains(**node));
        cidrs.copied().chain(nodes.copied().map(IpPrefix::host))
    }
}
