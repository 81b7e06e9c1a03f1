//! Deletes the records of a cluster that is no longer a peer.
//!
//! ```text
//! write purge marker ─► delete cluster config, sync canaries, records ─► delete purge marker
//! ```
//!
//! Agents forget a cluster as soon as its config is deleted, so they never act on half of its
//! records. The purge marker is a key that tells the next publisher to finish an interrupted purge.

use std::collections::BTreeSet;

use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{
    Area, AuthenticationRules, CLUSTER_CONFIG_PREFIX, ClusterName, Confirmations, DnsNames, Drains,
    Epoch, KeyPrefix, Keyspace, Kind, LandbridgeKey, PartialCopy, StalePeer, TrustBundle,
    WantedLabels, certificate_request_key, cluster_config_key, lost_cache_key,
    signed_certificate_key, synced_prefix,
};
use tracing::info;

use super::last_response::last_response_key;

/// A path segment of the marker key that exists while a former peer's records are being deleted. It
/// is spelled `draining` for compatibility with existing stores.
const MARK: &str = "draining";

/// Returns the clusters whose records are copied in the local store, or whose record deletion was
/// interrupted.
pub(crate) async fn mirrored_clusters(
    local_store: &KvClient,
) -> Result<BTreeSet<ClusterName>, ClientError> {
    let marks = format!("{}{MARK}/", Area::Config.prefix());
    let mut clusters = BTreeSet::new();
    for prefix in [CLUSTER_CONFIG_PREFIX, "cilium/synced/", marks.as_str()] {
        let records = local_store.list(prefix).await?.key_values;
        let names = records
            .iter()
            .filter_map(|record| record.key.strip_prefix(prefix)?.split('/').next());
        clusters.extend(names.filter_map(|name| ClusterName::new(name).ok()));
    }
    Ok(clusters)
}

/// Deletes all records of the former peer cluster `peer` from the local store. A marker key exists
/// during the deletion, so that the next apiserver replica that publishes records can finish an
/// interrupted deletion.
pub(crate) async fn purge(local_store: &KvClient, peer: &ClusterName) -> Result<(), ClientError> {
    let marker_key = LandbridgeKey::new(Area::Config, &[MARK, peer.as_str()])
        .expect("a cluster name is a valid segment of a key");
    local_store
        .put(&marker_key.to_string(), Vec::new(), None)
        .await?;

    // Delete the cluster config first, so that agents never act on half of the peer's records.
    local_store.delete(&cluster_config_key(peer)).await?;
    local_store
        .delete_prefix(synced_prefix(peer).as_str())
        .await?;

    let keyspace = Keyspace::cache(peer.clone());
    let mut records = 0;
    for kind in Kind::ALL {
        let prefix: KeyPrefix = keyspace.watch_prefix(kind);
        records += local_store.delete_prefix(prefix.as_str()).await?;
    }

    local_store.delete(&Epoch::copy_key(peer)).await?;
    local_store.delete(&lost_cache_key(peer)).await?;
    local_store.delete(&PartialCopy::key(peer)).await?;
    local_store.delete(&last_response_key(peer)).await?;
    for key in [
        Confirmations::key(peer),
        Confirmations::copy_key(peer),
        StalePeer::key(peer),
        Drains::copy_key(peer),
        DnsNames::copy_key(peer),
        WantedLabels::copy_key(peer),
        TrustBundle::copy_key(peer),
        AuthenticationRules::copy_key(peer),
        certificate_request_key(peer),
        signed_certificate_key(peer),
    ] {
        local_store.delete(&key.to_string()).await?;
    }

    local_store.delete(&marker_key.to_string()).await?;
    info!(cluster = %peer, records, "deleted the records of a former peer");
    Ok(())
}
