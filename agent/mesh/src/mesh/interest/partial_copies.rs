//! Follows which records the local store has copied from each peer, if it does not copy them all.
//!
//! The apiserver sees this node's selection, and fetches what the store lacks. So a record has
//! arrived only when the store has both copied and delivered it.

use landbridge_kvstore_schema::{
    ClusterName, LandbridgeRecord as _, NAMESPACE_LABEL, NumericIdentity, PartialCopy,
    RecordSelection, Topic,
};

use crate::{ApplyError, Mesh};

impl Mesh {
    /// Returns the peers from which this node's policies or services need records that cannot be
    /// fetched, because their stores are unreachable.
    pub fn peers_with_missing_records(&self) -> Vec<&ClusterName> {
        if !self.selects_records() {
            return Vec::new();
        }

        let stale_peers = self.records.stale_peers.iter();
        stale_peers
            .filter(|peer| !self.is_copied_from(peer, &self.interest.required))
            .collect()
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

    /// Returns the peers of which the store has not copied all records in `selection`.
    pub(super) fn peers_lacking(
        &self,
        selection: &RecordSelection,
    ) -> impl Iterator<Item = &ClusterName> {
        // A node that reads all records takes what the store has.
        let copies = &self.interest.partial_copies;
        let is_selective = !copies.is_empty() && self.should_select_records();

        let peers = copies.keys();
        peers.filter(move |peer| is_selective && !self.is_copied_from(peer, selection))
    }

    fn is_copied_from(&self, peer: &ClusterName, selection: &RecordSelection) -> bool {
        let Some(copy) = self.interest.partial_copies.get(peer) else {
            return true;
        };

        let mut topics = selection.topics_of(peer.as_str());
        topics.all(|topic| match topic {
            // A single pod may have been copied with its namespace.
            Topic::PodAt(address) => copy.has(topic) || self.ip_owner(peer, *address).is_some(),
            Topic::PodsWith(identity) => self
                .namespace_of_identity(peer, NumericIdentity(*identity))
                .is_none_or(|namespace| copy.namespaces.contains(namespace)),
            _ => copy.has(topic),
        })
    }

    fn namespace_of_identity(&self, peer: &ClusterName, identity: NumericIdentity) -> Option<&str> {
        let labels = self.records_of(peer)?.identities().get(&identity)?;
        Some(labels.get(NAMESPACE_LABEL)?.value())
    }
}
