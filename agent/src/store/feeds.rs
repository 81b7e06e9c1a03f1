//! Feeds: list-then-watch streams of the store prefixes that the agent reads.
//!
//! Each feed is a task. When the reconciler's queue is full, the feed waits, which slows down the store's
//! stream.

mod kept_records;

use std::future::pending;

use landbridge_kvstore_client::{FeedEvent, KvClient, Write};
use tokio::sync::mpsc;

use self::kept_records::KeptRecords;

/// Health reports of other nodes are missing on purpose: each node probes the others itself.
pub(crate) const PREFIXES: [&str; 6] = [
    "cilium/cluster-config/",
    "cilium/synced/",
    "cilium/state/",
    "cilium/cache/",
    "landbridge/local/",
    "landbridge/shared/",
];

/// Store events that wait for the reconciler. When the queue is full, the feeds wait.
pub(crate) const EVENT_QUEUE_LEN: usize = 4096;

/// A change of the records that the agent uses.
#[derive(Debug)]
pub(crate) enum StoreEvent {
    /// With the index of its feed in [`PREFIXES`].
    Feed(usize, FeedEvent),
    /// From the store of a peer, with the key that its copy has.
    Direct(Write),
}

/// Sends the events of feed `number` to the reconciler.
pub(crate) async fn run(client: KvClient, number: usize, events: mpsc::Sender<StoreEvent>) {
    let mut feed = client.feed(PREFIXES[number]);
    let mut kept = KeptRecords::default();
    while let Some(event) = feed.next().await {
        for event in kept.filter(event) {
            if events.send(StoreEvent::Feed(number, event)).await.is_err() {
                // The reconciler has ended. Its error has to be the first that the agent sees.
                return pending().await;
            }
        }
    }
}
