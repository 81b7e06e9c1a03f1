//! Epochs are numbered markers in a cluster's stream of record changes. They tell a node which
//! other nodes know that a pod address has been withdrawn.
//!
//! ```text
//!  cluster b                                             each cluster, also b itself
//!  NodeEpochs::wanted ─► Epoch ── with b's records ────► agents ─► NodeEpochs::applied
//!  agents ◄─ copy ◄───────────────────────────────────── Confirmations ◄─┘
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, folder, key};
use crate::{Area, ClusterName, KeyPrefix, LandbridgeKey, ObjectName};

const CONFIRMATIONS: &str = "confirmations";
const EPOCH_COPIES: &str = "cilium/cache/withdrawals/v1/";

/// A marker in a cluster's stream of records. A reader that has received an epoch has also received
/// all earlier changes.
///
/// The exception is a reader that had to relist all records, which sees the deletions shortly after
/// the epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Epoch {
    /// The epoch number, which always increases. It is at least the Unix time in milliseconds, so
    /// that it keeps increasing after the store is rebuilt.
    pub number: u64,
    /// The first epoch after the last removal of a node. A new node may have the pod CIDR of that node.
    pub after_node_removal: u64,
}

impl LandbridgeRecord for Epoch {}

impl Epoch {
    /// The key of the epoch. It is stored among Cilium's records so that one watch delivers records
    /// and epochs in order, and it sorts after all of those records. Cilium does not read this key.
    pub const KEY: &str = "cilium/state/withdrawals/v1/epoch";

    /// Returns the store key of the local copy of a peer cluster's epoch, the latest marker in its
    /// change stream.
    pub fn copy_key(peer: &ClusterName) -> String {
        format!("{EPOCH_COPIES}{peer}/epoch")
    }

    /// Returns the peer of a [`Self::copy_key`].
    pub fn peer_of(key: &str) -> Option<ClusterName> {
        let name = key.strip_prefix(EPOCH_COPIES)?.strip_suffix("/epoch")?;
        ClusterName::new(name).ok()
    }
}

/// The epochs that a node's datapath has applied. The record has no lease, because the datapath
/// keeps working without the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEpochs {
    /// For each cluster, the last epoch (a marker in its change stream) up to which all changes are
    /// in the node's BPF maps.
    pub applied: BTreeMap<ClusterName, u64>,
    /// The epoch that the node's own cluster has to reach, so that the node's last released address can be confirmed.
    pub wanted: u64,
}

impl LandbridgeRecord for NodeEpochs {}

impl NodeEpochs {
    /// Returns the shortest time between two writes of a node's record, so that all nodes together write at most 50 times a second.
    pub fn write_interval(nodes: usize) -> Duration {
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        Duration::from_millis(20) * nodes.max(10)
    }

    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Epochs, &[node.as_str()])
    }
}

/// Reports how far the nodes of a reading cluster have applied one cluster's changes, in epochs
/// (markers in the change stream).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Confirmations {
    /// The epoch (a marker in the change stream) that all nodes have applied, except the nodes in
    /// `stalled`.
    pub epoch: u64,
    /// The nodes that have stopped applying epochs, such as nodes without a running agent, and the
    /// last epoch that each node applied.
    pub stalled: BTreeMap<ObjectName, u64>,
}

impl LandbridgeRecord for Confirmations {}

impl Confirmations {
    /// The maximum number of stalled nodes in a record. The record then fits into the store even if
    /// all node names have the maximum length.
    pub const MAX_STALLED: usize = 3_000;

    /// Key of the record that this cluster publishes about the epochs of `peer`.
    pub fn key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Shared, &[CONFIRMATIONS, peer.as_str()])
    }

    /// Key of the record for this cluster's agents: what the nodes of `reader` have applied. The reader may be this cluster.
    pub fn copy_key(reader: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[CONFIRMATIONS, reader.as_str()])
    }

    /// Prefix of each [`Self::copy_key`].
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, CONFIRMATIONS)
    }

    /// Returns the last epoch that a node has applied.
    pub fn epoch_of(&self, node: &ObjectName) -> u64 {
        self.stalled.get(node).copied().unwrap_or(self.epoch)
    }

    /// Returns the last epoch that all nodes have applied.
    pub fn oldest(&self) -> u64 {
        self.stalled.values().copied().fold(self.epoch, u64::min)
    }

    /// Limits the record to [`Self::MAX_STALLED`] stalled nodes. If there are more, the result
    /// confirms only the oldest epoch for all nodes.
    #[must_use]
    pub fn limited(self) -> Self {
        if self.stalled.len() <= Self::MAX_STALLED {
            return self;
        }
        Self {
            epoch: self.oldest(),
            stalled: BTreeMap::new(),
        }
    }
}

/// An empty record that exists while this cluster cannot read a peer, so that the copy of its records may be outdated.
#[derive(Clone, Copy, Debug)]
pub struct StalePeer;

impl StalePeer {
    const FOLDER: &str = "stale-peers";

    pub fn key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[Self::FOLDER, peer.as_str()])
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, Self::FOLDER)
    }
}
