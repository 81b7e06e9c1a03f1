//! The connected clusters, and the services that they export through the MCS API.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_client::{KeyValue, KvClient};
use landbridge_kvstore_schema::{
    ClusterName, ExportedService, Keyspace, Kind, LandbridgeRecord, Layout, Peer, RecordName,
    SYNCED_PREFIX,
};
use landbridge_objects::service_import::Exports;

use super::RecordFeed;

pub(crate) struct PeerExports {
    peers: RecordFeed<(ClusterName, Peer)>,
    canaries: RecordFeed<()>,
    exports: RecordFeed<(ClusterName, Arc<ExportedService>)>,
    /// A cache of the peers' service exports, grouped by service. It is cleared when an export changes.
    by_service: Option<Arc<Exports>>,
}

impl PeerExports {
    /// Starts watching the peers and their service exports, and waits for the initial list.
    pub(crate) async fn open(client: &KvClient) -> Self {
        let peer = |key_value: &KeyValue| {
            Some((
                key_value.key.rsplit('/').next()?.parse().ok()?,
                Peer::decode(&key_value.key, &key_value.value).ok()?,
            ))
        };
        let export = |key_value: &KeyValue| {
            let (keyspace, RecordName::ServiceExport(name)) =
                Layout::Cache.parse(&key_value.key)?
            else {
                return None;
            };
            let export = ExportedService::decode(&keyspace, &name, &key_value.value).ok()?;
            Some((keyspace.cluster, Arc::new(export)))
        };

        Self {
            peers: RecordFeed::open(client, &Peer::prefix(), peer).await,
            canaries: RecordFeed::open(client, &SYNCED_PREFIX, |_| Some(())).await,
            exports: RecordFeed::open(
                client,
                &Layout::Cache.prefix_of(Kind::ServiceExports),
                export,
            )
            .await,
            by_service: None,
        }
    }

    /// Waits until a peer, an export, or a key that marks a peer's records as complete changes.
    /// This method is cancel safe.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            () = self.peers.changed() => {}
            () = self.canaries.changed() => {}
            () = self.exports.changed() => self.by_service = None,
        }
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = &(ClusterName, Peer)> {
        self.peers.records().values()
    }

    /// Returns whether the service exports of all peers have been copied. After the local store has
    /// lost its data, this is false until every peer has responded again.
    pub(crate) fn is_complete(&self) -> bool {
        let mut confirmed = self
            .peers()
            .filter(|(_, peer)| peer.unconfirmed_until.is_none());
        confirmed.all(|(name, _)| {
            self.canaries
                .records()
                .contains_key(&Keyspace::cache(name.clone()).canary(Kind::Services))
        })
    }

    /// Returns the service exports of all peers. The same `Arc` is returned as long as no export
    /// changes.
    pub(crate) fn exports(&mut self) -> Arc<Exports> {
        // Apply pending watch events for service exports first. A separate watch may already have
        // reported a peer's exports as fully copied, so none of them may be missing from the
        // result.
        if self.exports.catch_up() {
            self.by_service = None;
        }
        let by_service = self.by_service.get_or_insert_with(|| {
            let mut all: Exports = BTreeMap::new();
            for (cluster, export) in self.exports.records().values() {
                all.entry(export.name.clone())
                    .or_default()
                    .insert(cluster.clone(), Arc::clone(export));
            }
            Arc::new(all)
        });
        Arc::clone(by_service)
    }
}
