//! Looks up how this cluster's view of a peer differs from the peer itself.
//!
//! The copies of a peer's records already have the local values. The real values matter only for
//! what comes from the peer directly, such as packets and certificates.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{ClusterName, Translation};

use super::Mesh;

impl Mesh {
    fn translation(&self, cluster: &ClusterName) -> Option<&Translation> {
        let config = self.records.peers.get(cluster)?.config.as_ref()?;
        Some(&config.capabilities.translation)
    }

    /// Returns the real ID of a peer, or `None` unless this cluster has renumbered it.
    pub(super) fn real_id(&self, cluster: &ClusterName) -> Option<u16> {
        self.translation(cluster)?.real_id
    }

    /// Returns the real IDs of all renumbered peers, by their local ID.
    pub(super) fn real_ids(&self) -> BTreeMap<u32, u32> {
        let ids = self.clusters().filter_map(|(cluster, records)| {
            let local_id = records.id()?.get();
            let real_id = self.real_id(cluster)?;
            Some((local_id.into(), real_id.into()))
        });
        ids.collect()
    }
}
