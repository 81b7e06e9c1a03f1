//! Feeds: list-then-watch streams of the store prefixes that the agent reads.
//!
//! Each feed is a task. When the reconciler's queue is full, the feed waits, which slows down the
//! store's stream. If the store does not deliver the initial list, the feed starts with the records
//! that the previous agent saved in the [journal](super::journal).

mod first_list;
mod kept_records;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_client::{Feed, FeedEvent, KvClient, Write};
use landbridge_kvstore_schema::{Layout, RecordSelection};
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use self::first_list::FirstList;
use self::kept_records::KeptRecords;
use super::journal::Journal;

/// The prefix of the records that the apiserver has copied from other clusters.
pub(crate) const CACHE_PREFIX: &str = Layout::Cache.prefix();

/// The store prefixes that the agent reads. They deliberately exclude the health reports of other
/// nodes, because each node runs its own probes.
pub(crate) const PREFIXES: [&str; 6] = [
    "cilium/cluster-config/",
    "cilium/synced/",
    "cilium/state/",
    CACHE_PREFIX,
    "landbridge/local/",
    "landbridge/shared/",
];

/// The capacity of the reconciler's store event queue. When it is full, the store watches pause.
pub(crate) const EVENT_QUEUE_LEN: usize = 4096;

/// How long the initial listing of a store prefix may stall before the agent falls back to the
/// records that the previous agent saved.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// An event for the reconciler: a changed store record, or progress in reading the store.
#[derive(Debug)]
pub(crate) enum StoreEvent {
    /// An event from the local store, with the index of the watched key prefix in [`PREFIXES`].
    Feed(usize, FeedEvent),
    /// A change read directly from a connected cluster's store. It uses the key under which the
    /// local apiserver caches the same record.
    Direct(Write),
    /// A store record that the previous agent saved, and that is used until the store responds.
    Saved { key: String, value: Vec<u8> },
    /// Marks the end of the records that the previous agent saved for one store key prefix. The
    /// value is the index in `PREFIXES`.
    Restored(usize),
}

/// The record that a [`StoreEvent`] changes.
pub(crate) struct Change<'a> {
    pub(crate) key: &'a str,
    /// The new value of the record, or `None` if the record is deleted.
    pub(crate) value: Option<&'a [u8]>,
}

/// The task that lists and then watches one key prefix of the store.
struct FeedTask {
    /// The index in [`PREFIXES`] of the store key prefix that this task watches.
    number: usize,
    feed: Feed,
    kept: KeptRecords,
    events: mpsc::Sender<StoreEvent>,
}

impl StoreEvent {
    pub(crate) fn change(&self) -> Option<Change<'_>> {
        match self {
            Self::Feed(_, FeedEvent::Upsert(record)) => Some(Change {
                key: &record.key,
                value: Some(&record.value),
            }),
            Self::Direct(Write::Put { key, value }) | Self::Saved { key, value } => Some(Change {
                key,
                value: Some(value),
            }),
            Self::Feed(_, FeedEvent::Delete { key, .. }) | Self::Direct(Write::Delete { key }) => {
                Some(Change { key, value: None })
            }
            Self::Feed(..) | Self::Restored(_) => None,
        }
    }

    /// If this event completes the initial listing of a store key prefix, returns the index of that
    /// prefix. The listing may come from the store or from the records saved by the previous agent.
    pub(crate) const fn completed_feed(&self) -> Option<usize> {
        match self {
            Self::Feed(feed, FeedEvent::Synced { .. }) | Self::Restored(feed) => Some(*feed),
            _ => None,
        }
    }
}

/// Lists and then watches the store key prefix `PREFIXES[number]`, and sends the resulting events
/// to the reconciler. `selection` limits the records of other clusters that are delivered.
pub(crate) async fn run(
    client: KvClient,
    number: usize,
    selection: Option<watch::Receiver<Arc<RecordSelection>>>,
    journal: Journal,
    events: mpsc::Sender<StoreEvent>,
) {
    let prefix = PREFIXES[number];
    let feed = match selection {
        Some(selection) => client.feed_with_selection(prefix, selection),
        None => client.feed(prefix),
    };
    let mut task = FeedTask {
        number,
        feed,
        kept: KeptRecords::default(),
        events,
    };

    task.read_first_list(&journal).await;
    while let Some(event) = task.feed.next().await {
        task.forward(event).await;
    }
}

impl FeedTask {
    /// Forwards the initial listing of the key prefix to the reconciler.
    ///
    /// If the store sends no record for [`SILENCE_TIMEOUT`], the records that the previous agent
    /// saved in `journal` are sent once. When the listing completes, saved records that the store
    /// no longer has are deleted.
    async fn read_first_list(&mut self, journal: &Journal) {
        let mut list = FirstList::default();
        let mut deadline = Instant::now() + SILENCE_TIMEOUT;
        let mut has_tried_journal = false;

        loop {
            let event = tokio::select! {
                biased;
                event = self.feed.next() => event,
                () = sleep_until(deadline), if !has_tried_journal => {
                    has_tried_journal = true;
                    self.restore(journal, &mut list).await;
                    continue;
                }
            };
            let Some(event) = event else { return };
            let is_record = matches!(event, FeedEvent::Upsert(_));
            let is_last = matches!(event, FeedEvent::Synced { .. });

            for deletion in list.observe(&event) {
                self.forward(deletion).await;
            }
            self.forward(event).await;

            if is_last {
                return;
            }
            if is_record {
                deadline = Instant::now() + SILENCE_TIMEOUT;
            }
        }
    }

    async fn restore(&self, journal: &Journal, list: &mut FirstList) {
        let prefix = PREFIXES[self.number];
        let saved = match block_in_place(|| journal.read(prefix)) {
            Ok(Some(saved)) => saved,
            Ok(None) => return,
            Err(error) => {
                warn!(prefix, path = %journal.path().display(), %error, "cannot read the saved records, waiting for the store");
                return;
            }
        };

        for (key, value) in list.restore(saved) {
            self.send(StoreEvent::Saved { key, value }).await;
        }
        self.send(StoreEvent::Restored(self.number)).await;
    }

    async fn forward(&mut self, event: FeedEvent) {
        for event in self.kept.filter(event) {
            self.send(StoreEvent::Feed(self.number, event)).await;
        }
    }

    async fn send(&self, event: StoreEvent) {
        if self.events.send(event).await.is_err() {
            // The reconciler has ended. Wait forever, so that the agent reports the reconciler's
            // error.
            pending::<()>().await;
        }
    }
}
