//! Follows which records the local store has copied from each peer, if it does not copy them all.
//!
//! The apiserver sees this node's selection, and fetches what the store lacks. So a record has
//! arrived only when the store has both copied and delivered it.

use std::collections::btree_map;

use landbridge_kvstore_schema::{
    ClusterName, LandbridgeRecord as _, NAMESPACE_LABEL, NumericIdentity, ObjectName, PartialCopy,
    RecordSelection, Topic,
};

use super::held_changes::records_in_scope;
use crate::policy::PolicyScope;
use crate::{ApplyError, Mesh};

/// Why the store does not copy needed records of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::mesh) enum CopyObstacle {
    UnreachablePeer,
    NoRoom,
}

/// A selected topic that the store has not copied.
pub(super) struct MissingCopy<'a> {
    pub(super) peer: &'a ClusterName,
    /// Whether the store has no room for the topic.
    pub(super) is_refused: bool,
}

impl CopyObstacle {
    /// Returns what an operator of the `local` cluster can do to get the records of `peer`.
    pub(in crate::mesh) fn advice(self, local: &ClusterName, peer: &ClusterName) -> String {
        match self {
            Self::UnreachablePeer => format!(
                "the store of cluster {peer} is unreachable, and only some of its records were copied before: clusterctl peers {local}"
            ),
            Self::NoRoom => format!(
                "the store of cluster {local} has no room for further records of cluster {peer}: clusterctl status {local}"
            ),
        }
    }
}

impl Mesh {
    /// Returns the peers from which this node's policies or services need records that cannot be
    /// fetched, because their stores are unreachable.
    pub fn peers_with_missing_records(&self) -> Vec<&ClusterName> {
        let required = &self.interest.required;
        let stale_peers = self.records.stale_peers.iter();
        stale_peers
            .filter(|peer| self.obstacle_to_records(peer, required).is_some())
            .collect()
    }

    /// Returns why the store will not copy some records of `selection` from `peer` for now, or `None`
    /// if it has them all or is fetching them.
    pub(in crate::mesh) fn obstacle_to_records(
        &self,
        peer: &ClusterName,
        selection: &RecordSelection,
    ) -> Option<CopyObstacle> {
        let copy = self.interest.partial_copies.get(peer)?;
        if !self.selects_records() {
            return None;
        }

        let mut missing_topics = self.uncopied_topics(peer, copy, selection);
        if self.records.stale_peers.contains(peer) {
            missing_topics.next().map(|_| CopyObstacle::UnreachablePeer)
        } else {
            let is_refused = missing_topics.any(|topic| copy.refuses(topic));
            is_refused.then_some(CopyObstacle::NoRoom)
        }
    }

    /// Returns why the store will not copy the records of `peer` that the policies of the pods in
    /// `namespace` need.
    pub(in crate::mesh) fn obstacle_to_policies(
        &self,
        peer: &ClusterName,
        namespace: &ObjectName,
    ) -> Option<CopyObstacle> {
        let scope = PolicyScope::of_pods_in(namespace);
        self.obstacle_to_records(peer, &records_in_scope(&self.interest.by_scope, &scope))
    }

    /// Whether this node reads all records, although the store copies only what nodes select.
    pub fn expects_complete_copies_in_vain(&self) -> bool {
        !self.interest.partial_copies.is_empty() && !self.should_select_records()
    }

    /// Applies a change of a peer's [`PartialCopy`]. If it cannot be read, nothing counts as copied.
    pub(in crate::mesh) fn apply_partial_copy(
        &mut self,
        peer: ClusterName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let (copy, result) = match value.map(|value| PartialCopy::decode(key, value)) {
            None => (None, Ok(())),
            Some(Ok(copy)) => (Some(copy), Ok(())),
            Some(Err(error)) => (Some(PartialCopy::default()), Err(error.into())),
        };

        self.change_read_records(|interest| {
            interest.partial_copies.remove(&peer);
            interest
                .partial_copies
                .extend(copy.map(|copy| (peer, copy)));
        });
        self.release_ready_changes();
        result
    }

    /// Stops or resumes waiting for the records of a peer, after it has become stale or current.
    pub(in crate::mesh) fn note_staleness(&mut self, peer: &ClusterName) {
        if self.interest.partial_copies.contains_key(peer) {
            self.update_awaiting();
            self.release_ready_changes();
        }
    }

    /// Returns an entry for each topic of `selection` that the store has not copied from a peer.
    pub(super) fn missing_copies<'a>(
        &'a self,
        selection: &'a RecordSelection,
    ) -> impl Iterator<Item = MissingCopy<'a>> {
        // A node that reads all records takes what the store has.
        let copies = &self.interest.partial_copies;
        let is_selective = !copies.is_empty() && self.should_select_records();

        let copies = if is_selective {
            copies.iter()
        } else {
            btree_map::Iter::default()
        };

        copies.flat_map(move |(peer, copy)| {
            let topics = self.uncopied_topics(peer, copy, selection);
            topics.map(move |topic| MissingCopy {
                peer,
                is_refused: copy.refuses(topic),
            })
        })
    }

    fn uncopied_topics<'a>(
        &'a self,
        peer: &'a ClusterName,
        copy: &'a PartialCopy,
        selection: &'a RecordSelection,
    ) -> impl Iterator<Item = &'a Topic<'static>> {
        let is_copied = move |topic: &Topic<'_>| match topic {
            // A single pod may have been copied with its namespace.
            Topic::PodAt(address) => copy.has(topic) || self.ip_owner(peer, *address).is_some(),
            Topic::PodsWith(identity) => self
                .namespace_of_identity(peer, NumericIdentity(*identity))
                .is_none_or(|namespace| copy.namespaces.contains(namespace)),
            _ => copy.has(topic),
        };

        let topics = selection.topics_of(peer.as_str());
        topics.filter(move |topic| !is_copied(topic))
    }

    fn namespace_of_identity(&self, peer: &ClusterName, identity: NumericIdentity) -> Option<&str> {
        let labels = self.records_of(peer)?.identities().get(&identity)?;
        Some(labels.get(NAMESPACE_LABEL)?.value())
    }
}
