//! The records below `landbridge/shared/` that a peer publishes for this cluster. One watch keeps them up to date.

use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_schema::{
    Area, AuthenticationRules, ClientView, ClusterName, Confirmations, DnsNames, Drains,
    SharedFacts, StoreEndpoints, TrustBundle, WantedLabels, certificate_request_key,
    signed_certificate_key,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::pace::Pace;
use super::state::PeerState;

/// Maximum number of keys read below a peer's `landbridge/shared/` prefix. A peer has up to five
/// keys for each of its own peers, and a mesh has at most 511 clusters.
const MAX_KEYS: usize = 4_000;
/// The maximum size of a record that a peer shares, which exceeds the size limit of a regular
/// store. Longer values are truncated, which makes them invalid.
const MAX_VALUE_BYTES: usize = 2 << 20;
/// Minimum delay before a peer cluster's shared records are listed again after their watch was
/// interrupted.
const SHORTEST_PAUSE: Duration = Duration::from_millis(200);
/// How long a watch on a peer's store must last to count as successful. If it ends sooner, the
/// delay before the next attempt increases.
const STABLE_TIME: Duration = Duration::from_secs(10);
/// Maximum pause before a relist. This pause also applies when the peer has too many keys.
const RELIST_INTERVAL: Duration = Duration::from_mins(1);

/// The last known records that a peer cluster publishes below `landbridge/shared/`, or `None` until
/// their first listing is complete.
pub type SharedView = watch::Receiver<Option<SharedRecords>>;

/// A raw value from the peer's store, or `None` if the record does not exist.
pub type SharedValue = Option<Arc<[u8]>>;

#[derive(Clone, Debug, Default)]
pub struct SharedRecords {
    /// Whether this view of the peer cluster's shared records is up to date. It is `false` from a
    /// watch failure until the records have been listed again.
    pub is_current: bool,
    pub facts: SharedValue,
    pub drains: SharedValue,
    pub dns_names: SharedValue,
    pub wanted_labels: SharedValue,
    pub trust_bundle: SharedValue,
    pub authentication_rules: SharedValue,
    /// The peer's report on how its clients are affected when this cluster drains backends.
    pub clients: SharedValue,
    /// The peer cluster's report of how far its nodes have applied this cluster's record changes.
    pub confirmations: SharedValue,
    pub store_endpoints: SharedValue,
    /// The peer's request for a certificate to access this cluster's store.
    pub certificate_request: SharedValue,
    /// The certificate that the peer has signed for access to its own store.
    pub signed_certificate: SharedValue,
}

/// Returns the records that a peer cluster shares with this cluster, or `None` if they may be
/// outdated.
pub fn current(view: &SharedView) -> Option<SharedRecords> {
    view.borrow().clone().filter(|records| records.is_current)
}

/// Waits until the in-memory copy of the records that a peer shares with this cluster is up to
/// date, or until the task that watches them has stopped.
pub async fn wait_until_current(view: &mut SharedView) {
    let _ = view
        .wait_for(|records| records.as_ref().is_some_and(|records| records.is_current))
        .await;
}

/// Watches the records that one peer cluster publishes below `landbridge/shared/`.
pub struct SharedWatcher {
    pub peer: ClusterName,
    /// The name of the local cluster.
    pub cluster: ClusterName,
    pub peer_store: KvClient,
    pub view: watch::Sender<Option<SharedRecords>>,
    pub state: watch::Sender<PeerState>,
    pub pace: Pace,
}

impl SharedWatcher {
    /// Keeps the view of the peer's shared records up to date until the future is dropped. Lists
    /// them again, after a backoff, whenever the watch ends.
    pub async fn run(self) {
        let prefix = Area::Shared.prefix();
        let mut pause = Duration::ZERO;
        loop {
            let mut feed = self.peer_store.feed_with_limit(
                prefix.as_str(),
                MAX_KEYS,
                self.pace.progress_interval(),
            );
            let mut reader = Reader::new(&self.cluster, &self.view);
            let started = Instant::now();
            let min_pause = loop {
                let Some(event) = feed.next().await else {
                    return;
                };
                if let FeedEvent::TooManyKeys { .. } | FeedEvent::Synced { .. } = event {
                    self.report(matches!(event, FeedEvent::TooManyKeys { .. }));
                }
                if let Some(min_pause) = reader.apply(event) {
                    break min_pause;
                }
            };

            drop(feed);
            pause = next_pause(pause, started.elapsed()).max(min_pause);
            sleep(pause).await;
        }
    }

    fn report(&self, is_too_large: bool) {
        let is_changed = self.state.send_if_modified(|state| {
            std::mem::replace(&mut state.shares_too_much, is_too_large) != is_too_large
        });
        if is_changed && is_too_large {
            warn!(cluster = %self.peer, limit = MAX_KEYS, "a peer shares too many keys; updates to its drains, addresses and certificates are ignored");
        }
    }
}

/// Returns the backoff before the next relist. The backoff doubles as long as watches end early,
/// because a peer may answer every list but cancel every watch.
fn next_pause(last: Duration, watched_for: Duration) -> Duration {
    if watched_for < STABLE_TIME {
        (2 * last).min(RELIST_INTERVAL)
    } else {
        Duration::ZERO
    }
}

/// A key in the peer's store and the field of [`SharedRecords`] that holds its value.
struct WatchedKey {
    key: String,
    field: fn(&mut SharedRecords) -> &mut SharedValue,
}

/// Applies the events of one list-and-watch session to the view of a peer's shared records.
struct Reader<'a> {
    keys: [WatchedKey; 11],
    /// The peer's shared records that the initial listing has returned so far, or `None` once the
    /// listing is complete and published.
    listed: Option<SharedRecords>,
    view: &'a watch::Sender<Option<SharedRecords>>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for the keys that a peer shares with the local cluster, named `cluster`.
    fn new(cluster: &ClusterName, view: &'a watch::Sender<Option<SharedRecords>>) -> Self {
        let keys = [
            WatchedKey {
                key: SharedFacts::key().to_string(),
                field: |records| &mut records.facts,
            },
            WatchedKey {
                key: Drains::key().to_string(),
                field: |records| &mut records.drains,
            },
            WatchedKey {
                key: DnsNames::key().to_string(),
                field: |records| &mut records.dns_names,
            },
            WatchedKey {
                key: WantedLabels::key().to_string(),
                field: |records| &mut records.wanted_labels,
            },
            WatchedKey {
                key: TrustBundle::key().to_string(),
                field: |records| &mut records.trust_bundle,
            },
            WatchedKey {
                key: AuthenticationRules::key().to_string(),
                field: |records| &mut records.authentication_rules,
            },
            WatchedKey {
                key: ClientView::key(cluster).to_string(),
                field: |records| &mut records.clients,
            },
            WatchedKey {
                key: Confirmations::key(cluster).to_string(),
                field: |records| &mut records.confirmations,
            },
            WatchedKey {
                key: StoreEndpoints::key().to_string(),
                field: |records| &mut records.store_endpoints,
            },
            WatchedKey {
                key: certificate_request_key(cluster).to_string(),
                field: |records| &mut records.certificate_request,
            },
            WatchedKey {
                key: signed_certificate_key(cluster).to_string(),
                field: |records| &mut records.signed_certificate,
            },
        ];
        Self {
            keys,
            listed: Some(SharedRecords::default()),
            view,
        }
    }

    /// Applies a watch event to the peer's shared records. If the watch has to be closed, returns
    /// the minimum pause before the records are listed again.
    fn apply(&mut self, event: FeedEvent) -> Option<Duration> {
        match event {
            FeedEvent::Upsert(record) => self.set(&record.key, Some(&record.value)),
            FeedEvent::Delete { key, .. } => self.set(&key, None),
            FeedEvent::Synced { .. } => {
                if let Some(records) = self.listed.take() {
                    self.view.send_replace(Some(SharedRecords {
                        is_current: true,
                        ..records
                    }));
                }
            }
            // List the records again instead of resuming the watch, which would miss writes if the
            // peer's store was restored in the meantime. A missed certificate request would never
            // be answered, because the peer writes it only once.
            FeedEvent::Interrupted { .. } if self.listed.is_none() => {
                return Some(self.end(SHORTEST_PAUSE));
            }
            FeedEvent::TooManyKeys { .. } => return Some(self.end(RELIST_INTERVAL)),
            FeedEvent::Progress { .. }
            | FeedEvent::Selected { .. }
            | FeedEvent::Relisting
            | FeedEvent::Interrupted { .. } => {}
        }
        None
    }

    fn set(&mut self, key: &str, value: Option<&[u8]>) {
        let Some(watched_key) = self.keys.iter().find(|watched| watched.key == key) else {
            return;
        };
        let field = watched_key.field;
        let value: SharedValue =
            value.map(|value| value[..value.len().min(MAX_VALUE_BYTES)].into());
        let set = |records: &mut SharedRecords| *field(records) = value;

        match &mut self.listed {
            Some(records) => set(records),
            None => self
                .view
                .send_modify(|view| set(view.get_or_insert_default())),
        }
    }

    /// Marks the peer's shared records as outdated when their watch ends. Passes through `pause`,
    /// the minimum delay before the records are listed again.
    fn end(&self, pause: Duration) -> Duration {
        self.view.send_modify(|view| {
            for records in view.iter_mut() {
                records.is_current = false;
            }
        });
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_ends_each_watch_is_listed_less_and_less_often() {
        let after_short_watch = |last: &Duration| Some(next_pause(*last, Duration::ZERO));
        let pauses: Vec<_> = std::iter::successors(Some(SHORTEST_PAUSE), after_short_watch)
            .take(12)
            .collect();
        assert!(
            pauses.is_sorted() && pauses[10..] == [RELIST_INTERVAL; 2],
            "{pauses:?}"
        );
        assert_eq!(next_pause(RELIST_INTERVAL, STABLE_TIME), Duration::ZERO);
    }

    /// A cluster is often drained and then switched off. Another replica may have to copy the drain after that.
    #[test]
    fn records_stay_until_the_next_list_is_complete() {
        let (sender, view) = watch::channel(None);
        let [paris, nice] = ["paris", "nice"].map(|name| ClusterName::new(name).unwrap());
        let drains = || {
            view.borrow()
                .as_ref()
                .and_then(|records: &SharedRecords| records.drains.clone())
        };
        let mut reader = Reader::new(&paris, &sender);
        reader.set(
            &certificate_request_key(&nice).to_string(),
            Some(b"for another cluster"),
        );
        assert!(view.borrow().is_none());
        reader.apply(FeedEvent::Synced { revision: 1 });
        assert_eq!(current(&view).unwrap().certificate_request, None);

        reader.set(&Drains::key().to_string(), Some(b"drained"));
        assert_eq!(
            reader.apply(FeedEvent::TooManyKeys { limit: 1 }),
            Some(RELIST_INTERVAL)
        );
        let mut reader = Reader::new(&paris, &sender);
        reader.set(&WantedLabels::key().to_string(), Some(b"labels"));
        assert!(current(&view).is_none() && drains().is_some());
        reader.apply(FeedEvent::Synced { revision: 2 });
        assert!(current(&view).unwrap().wanted_labels.is_some() && drains().is_none());
    }
}
