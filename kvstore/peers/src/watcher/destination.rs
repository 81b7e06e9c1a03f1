//! Writes the local copy of a peer cluster's records, after they have passed validation.

use std::time::SystemTime;

use landbridge_kvstore_client::{ClientError, Creation, KvClient, Write};
use landbridge_kvstore_schema::{
    ClusterName, Keyspace, Kind, LandbridgeRecord as _, PartialCopy, cluster_config_key,
    lost_cache_key, rfc3339,
};
use tracing::info;

use super::{Extent, StoredCopy};
use crate::admission::{COPIED_KINDS, KINDS};
use crate::mirror::Mirror;

/// Holds a copy of a peer cluster's validated records, with keys below `cilium/cache/`. After a
/// failed write, the caller resynchronizes the copy with [`Destination::replace_all`].
pub trait Destination: Send + Sync {
    /// Applies incremental writes to the copy of a peer cluster's records, in the given order.
    fn change(&self, writes: Vec<Write>) -> impl Future<Output = Result<(), ClientError>> + Send;

    /// Replaces the whole copy of a peer cluster's records, including its cluster config.
    fn replace_all(
        &self,
        peer: &ClusterName,
        config: &[u8],
        mirror: &Mirror,
    ) -> impl Future<Output = Result<(), ClientError>> + Send;

    /// Returns which of a peer cluster's pods and services the copy has, or `None` if there is no
    /// copy. A destination that keeps nothing across restarts never has one.
    fn stored_copy(
        &self,
        _peer: &ClusterName,
    ) -> impl Future<Output = Result<Option<StoredCopy>, ClientError>> + Send {
        async { Ok(None) }
    }
}

/// Copies a peer cluster's records to the local store.
impl Destination for KvClient {
    async fn change(&self, writes: Vec<Write>) -> Result<(), ClientError> {
        self.apply(writes).await.map(drop)
    }

    /// Makes the local store match the peer's cluster config and the records in `mirror`, writing
    /// only what differs, and then marks the copy as complete.
    async fn replace_all(
        &self,
        peer: &ClusterName,
        config: &[u8],
        mirror: &Mirror,
    ) -> Result<(), ClientError> {
        // Write the cluster config first, because readers need it to decode the peer's records.
        let config_key = cluster_config_key(peer);
        let stored_config = self.get(&config_key).await?;
        if stored_config.is_none_or(|stored_config| *stored_config.value != *config) {
            self.put(&config_key, config.to_vec(), None).await?;
        }

        let keyspace = Keyspace::cache(peer.clone());
        let mut stored_records = Vec::new();
        for kind in COPIED_KINDS {
            stored_records.extend(
                self.list(keyspace.watch_prefix(kind).as_str())
                    .await?
                    .key_values,
            );
        }
        stored_records.extend(self.get(&PartialCopy::key(peer)).await?);
        let stored_records = stored_records
            .iter()
            .map(|record| (record.key.as_str(), &record.value[..]));

        let writes = mirror.diff(stored_records);
        let write_count = writes.len();
        if write_count > 0 {
            self.apply(writes).await?;
        }

        // The local copy of the peer cluster's records is now complete. Delete the key that marks
        // these records as missing, and create one key per record kind that tells agents that the
        // kind is fully synced.
        self.delete(&lost_cache_key(peer)).await?;
        for kind in KINDS {
            let now = rfc3339(SystemTime::now());
            let created = self.create(&keyspace.canary(kind), now, None).await?;
            if let Creation::Created { .. } = created {
                info!(cluster = %peer, %kind, "all records of a kind are copied");
            }
        }

        info!(cluster = %peer, writes = write_count, "full sync of a peer is complete");
        Ok(())
    }

    async fn stored_copy(&self, peer: &ClusterName) -> Result<Option<StoredCopy>, ClientError> {
        // A full sync writes the canary after the `PartialCopy`, so read them in the opposite order.
        let canary = Keyspace::cache(peer.clone()).canary(Kind::Ips);
        let is_synced = self.get(&canary).await?.is_some();

        let Some(record) = self.get(&PartialCopy::key(peer)).await? else {
            return Ok(is_synced.then_some(StoredCopy {
                extent: Extent::Complete,
                refused: None,
            }));
        };

        let copy = PartialCopy::decode(&record.key, &record.value).unwrap_or_default();
        Ok(Some(StoredCopy {
            extent: Extent::Namespaces(copy.namespaces),
            refused: copy.refused,
        }))
    }
}
