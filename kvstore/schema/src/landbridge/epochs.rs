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
/// A relist delivers deletions last, so a reader must not act on an epoch until the relist is
/// complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Epoch {
    /// The sequence number of this marker in the cluster's stream of record changes. It is never
    /// less than the Unix time in milliseconds, so that it keeps increasing after the store is
    /// rebuilt.
    pub number: u64,
    /// The number of the first epoch that the cluster published after it last removed a node. A
    /// reader that has reached this number knows of the removal, which matters because a new node
    /// may reuse the removed node's pod CIDR.
    pub after_node_removal: u64,
}

impl LandbridgeRecord for Epoch {}

impl Epoch {
    /// The store key under which a cluster publishes the epoch that marks its latest changes. The
    /// key shares the prefix of Cilium's records, so that one watch delivers records and epochs in
    /// order, and it sorts after all of those records. Cilium does not read this key.
    pub const KEY: &str = "cilium/state/withdrawals/v1/epoch";

    /// Returns the store key that records how far a peer cluster's changes have been copied into
    /// the local store.
    pub fn copy_key(peer: &ClusterName) -> String {
        format!("{EPOCH_COPIES}{peer}/epoch")
    }

    /// Extracts the peer cluster's name from a store key that [`Self::copy_key`] built.
    pub fn peer_of(key: &str) -> Option<ClusterName> {
        let name = key.strip_prefix(EPOCH_COPIES)?.strip_suffix("/epoch")?;
        ClusterName::new(name).ok()
    }
}

/// Reports how far a node's datapath has applied each cluster's record changes. This report has no
/// lease, because the datapath keeps working without the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEpochs {
    /// How far the node has applied each cluster's record changes to its BPF maps, as an epoch
    /// number.
    pub applied: BTreeMap<ClusterName, u64>,
    /// After releasing a pod IP, the node asks its cluster to mark the stream of record changes
    /// with this epoch number. Any node that reaches the marker knows that the IP was released.
    /// In a large mesh, a node also asks for an epoch after publishing its next WireGuard key.
    pub wanted: u64,
}

impl LandbridgeRecord for NodeEpochs {}

impl NodeEpochs {
    /// Returns the minimum interval between a node's reports of the changes it has applied, so that
    /// all nodes together write to the store at most 50 times a second.
    pub fn write_interval(nodes: usize) -> Duration {
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        Duration::from_millis(20) * nodes.max(10)
    }

    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Epochs, &[node.as_str()])
    }
}

/// A report on how far the nodes of one cluster have applied the record changes that a cluster
/// publishes. Both may be the same cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Confirmations {
    /// The position in the stream of record changes that all nodes have reached, except those in
    /// `stalled`.
    pub epoch: u64,
    /// The nodes that have stopped applying record changes, such as nodes without a running agent,
    /// each with the epoch at which it stopped.
    pub stalled: BTreeMap<ObjectName, u64>,
}

impl LandbridgeRecord for Confirmations {}

impl Confirmations {
    /// The maximum number of lagging nodes that a report lists by name. It keeps the report within
    /// the store's size limit even if all node names have the maximum length.
    pub const MAX_STALLED: usize = 3_000;

    /// Returns the store key under which this cluster tells `peer` how far the local nodes have
    /// applied that peer's changes.
    pub fn key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Shared, &[CONFIRMATIONS, peer.as_str()])
    }

    /// Returns the store key that tells local agents how far the nodes of the cluster `reader` have
    /// applied this cluster's changes. `reader` may be this cluster itself.
    pub fn copy_key(reader: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[CONFIRMATIONS, reader.as_str()])
    }

    /// Returns the key prefix of the records that tell local agents how far each cluster has
    /// applied this cluster's changes.
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, CONFIRMATIONS)
    }

    /// Returns how far `node` has applied the publishing cluster's changes, as an epoch number.
    pub fn epoch_of(&self, node: &ObjectName) -> u64 {
        self.stalled.get(node).copied().unwrap_or(self.epoch)
    }

    /// Returns how far the slowest node has applied the publishing cluster's changes, as an epoch
    /// number.
    pub fn oldest(&self) -> u64 {
        self.stalled.values().copied().fold(self.epoch, u64::min)
    }

    /// Limits the list of lagging nodes to [`Self::MAX_STALLED`]. If there are more, the list is
    /// dropped, and every node is reported as being as far behind as the slowest node.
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

/// An empty record that exists while this cluster cannot read a peer's store. It signals that the
/// local copy of the peer's records may be outdated.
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
