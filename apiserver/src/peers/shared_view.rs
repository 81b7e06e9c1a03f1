//! The records below `landbridge/shared/` that a peer publishes for this cluster. One watch keeps them up to date.

use std::time::Duration;

use bytes::Bytes;
use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_schema::{
    Area, ClusterName, Drains, StoreEndpoints, WantedLabels, certificate_request_key, signed_certificate_key,
};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::pace::Pace;

/// A peer has up to three keys for each of its own peers, and a mesh has at most 511 clusters.
const MAX_KEYS: usize = 4_000;
/// Pause before a new attempt to read a peer with more keys.
const RELIST_INTERVAL: Duration = Duration::from_mins(1);

/// The records of a peer. `None` while they may be outdated, because its store cannot be read.
pub(super) type SharedView = watch::Receiver<Option<SharedRecords>>;

/// Values as the peer has written them. `None` if it has no such record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SharedRecords {
    pub drains: Option<Bytes>,
    pub wanted_labels: Option<Bytes>,
    pub store_endpoints: Option<Bytes>,
    /// For the store of this cluster.
    pub certificate_request: Option<Bytes>,
    /// For the store of the peer.
    pub signed_certificate: Option<Bytes>,
}

/// Watches the records of one peer.
pub(super) struct SharedWatcher {
    pub peer: ClusterName,
    /// This cluster.
    pub cluster: ClusterName,
    pub peer_store: KvClient,
    pub view: watch::Sender<Option<SharedRecords>>,
    pub pace: Pace,
}

impl SharedWatcher {
    /// Runs until the future is dropped.
    pub(super) async fn run(self) {
        loop {
            self.follow().await;
            sleep(RELIST_INTERVAL).await;
        }
    }

    /// Updates the view until the feed ends.
    async fn follow(&self) {
        let prefix = Area::Shared.prefix();
        let mut feed =
            self.peer_store.feed_with_limit(prefix.as_str(), MAX_KEYS, self.pace.progress_interval());
        let (mut records, mut is_listed) = (SharedRecords::default(), false);
        while let Some(event) = feed.next().await {
            let is_current = !matches!(event, FeedEvent::Interrupted { .. } | FeedEvent::TooManyKeys { .. });
            match event {
                FeedEvent::Upsert(record) => records.set(&self.cluster, &record.key, Some(record.value)),
                FeedEvent::Delete { key, .. } => records.set(&self.cluster, &key, None),
                FeedEvent::Synced { .. } => is_listed = true,
                FeedEvent::TooManyKeys { limit } => {
                    warn!(cluster = %self.peer, %prefix, limit, "a peer has too many keys, its drains and certificate requests are not read");
                }
                // The probe reports the reason of an interruption.
                FeedEvent::Progress { .. } | FeedEvent::Interrupted { .. } => {}
            }
            let current = (is_listed && is_current).then(|| records.clone());
            self.view.send_if_modified(|view| std::mem::replace(view, current) != *view);
        }
    }
}

impl SharedRecords {
    /// Sets or deletes a record. It ignores those for other clusters than this `cluster`.
    fn set(&mut self, cluster: &ClusterName, key: &str, value: Option<Bytes>) {
        let fields = [
            (Drains::key(), &mut self.drains),
            (WantedLabels::key(), &mut self.wanted_labels),
            (StoreEndpoints::key(), &mut self.store_endpoints),
            (certificate_request_key(cluster), &mut self.certificate_request),
            (signed_certificate_key(cluster), &mut self.signed_certificate),
        ];
        if let Some((_, field)) = fields.into_iter().find(|(own, _)| own.to_string() == key) {
            *field = value;
        }
    }
}
