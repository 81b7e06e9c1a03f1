//! Says which part of a peer's optional records the local store has.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{ANY_CLUSTER, RecordSelection, Topic};
use crate::{ClusterName, LandbridgeRecord, Translation};

const KEY_SUFFIX: &str = "/copied";

/// The pods and services that the local store has at least copied from a peer. Nodes and identities
/// are always copied completely. Without this record, so are pods and services.
///
/// The record is stored among the copies. So a watch delivers a larger version after the records
/// that it adds, and a smaller version before the deletions that it causes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PartialCopy {
    /// The namespaces whose pods and services are copied.
    pub namespaces: BTreeSet<String>,
    /// Further addresses whose pod is copied, as this cluster sees them.
    pub addresses: BTreeSet<IpAddr>,
    /// The growth for which the local store has no room, if the copy lacks wanted records for that
    /// reason. Nodes do not wait for these records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<Growth>,
}

/// Why a [`PartialCopy`] has to grow. Broad needs are refused earlier, so that they cannot use up the
/// room for new services and for the policies of other tenants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Growth {
    /// A service, an export or a policy names a namespace.
    Named,
    /// A policy selects pods in any namespace, or needs a whole cluster.
    Broad,
}

impl Growth {
    /// Returns the size in bytes at which this kind of growth stops, in a store that refuses writes at
    /// `store_limit`. The last copy that was allowed to grow can go beyond that size.
    pub const fn limit(self, store_limit: usize) -> usize {
        match self {
            Self::Named => store_limit / 4 * 3,
            Self::Broad => store_limit / 2,
        }
    }
}

impl LandbridgeRecord for PartialCopy {}

impl PartialCopy {
    pub const KEY_PREFIX: &str = "cilium/cache/partial-copies/v1/";

    pub fn key(peer: &ClusterName) -> String {
        format!("{}{peer}{KEY_SUFFIX}", Self::KEY_PREFIX)
    }

    /// Returns the name of the peer, if `key` was built by [`Self::key`].
    pub fn peer_of(key: &str) -> Option<&str> {
        key.strip_prefix(Self::KEY_PREFIX)?.strip_suffix(KEY_SUFFIX)
    }

    /// Returns the smallest copy of `peer` that has all records in `selection`, or `None` if that
    /// takes a complete copy.
    pub fn for_selection(selection: &RecordSelection, peer: &ClusterName) -> Option<Self> {
        let mut copy = Self::default();

        for topic in selection.topics_of(peer.as_str()) {
            match topic.to_copy() {
                None => {}
                Some(Topic::Namespace(name)) => {
                    copy.namespaces.insert(name.into_owned());
                }
                Some(Topic::PodAt(address)) => {
                    copy.addresses.insert(address);
                }
                Some(_) => return None,
            }
        }
        Some(copy)
    }

    /// Whether the copy has what a reader of `topic` needs. See [`Topic::to_copy`].
    pub fn has(&self, topic: &Topic<'_>) -> bool {
        match topic.to_copy() {
            None => true,
            Some(Topic::Namespace(name)) => self.namespaces.contains(&*name),
            Some(Topic::PodAt(address)) => self.addresses.contains(&address),
            Some(_) => false,
        }
    }

    /// Whether the records of `topic` will not be added, because the local store has no room.
    pub const fn refuses(&self, topic: &Topic<'_>) -> bool {
        match topic {
            Topic::All | Topic::PodsWith(_) => self.refused.is_some(),
            Topic::Namespace(_) | Topic::IdentitiesIn(_) | Topic::ServicesIn(_) => {
                matches!(self.refused, Some(Growth::Named))
            }
            Topic::PodAt(_) | Topic::AllIdentities | Topic::Identity(_) => false,
        }
    }

    /// Returns the selection that reads these records from the peer's own store, where its pods have
    /// their real addresses.
    pub fn selection_in_peer(&self, translation: &Translation) -> RecordSelection {
        let mut selection = RecordSelection::default();
        for name in &self.namespaces {
            selection.insert(ANY_CLUSTER, Topic::Namespace(name.into()));
        }
        for address in &self.addresses {
            selection.insert(ANY_CLUSTER, Topic::PodAt(translation.to_real(*address)));
        }
        selection
    }
}

impl Topic<'_> {
    /// Returns what the local store has to copy from a peer for a reader of this topic. That is
    /// [`Topic::All`], a [`Topic::Namespace`], a [`Topic::PodAt`] or nothing.
    ///
    /// A reader lists identities to find the pods that its selectors match, so these pods are copied
    /// before it asks for them. That saves a round trip to the peer for each new identity. For a
    /// selector that lists no namespaces, the apiserver finds them among the peer's identities.
    pub fn to_copy(&self) -> Option<Topic<'_>> {
        match self {
            Self::All => Some(Topic::All),
            Self::Namespace(name) | Self::IdentitiesIn(name) | Self::ServicesIn(name) => {
                Some(Topic::Namespace(name.as_ref().into()))
            }
            Self::PodAt(address) => Some(Topic::PodAt(*address)),
            Self::AllIdentities | Self::Identity(_) | Self::PodsWith(_) => None,
        }
    }
}
