//! An in-memory view of the local store's records under a key prefix. A single task owns the view,
//! so changes are applied in place.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;
use landbridge_kvstore_client::{Feed, FeedEvent, KeyValue, KvClient};

/// The decoded store records under one key prefix, kept up to date by a watch.
pub(crate) struct RecordFeed<T> {
    feed: Feed,
    decode: fn(&KeyValue) -> Option<T>,
    records: BTreeMap<String, T>,
}

impl<T: PartialEq> RecordFeed<T> {
    /// Starts watching a key prefix, and waits for the initial list. Records that `decode` refuses
    /// are left out.
    pub(crate) async fn open(
        client: &KvClient,
        prefix: &(impl ToString + Sync),
        decode: fn(&KeyValue) -> Option<T>,
    ) -> Self {
        let mut this = Self {
            feed: client.feed(&prefix.to_string()),
            decode,
            records: BTreeMap::new(),
        };
        loop {
            match this.next().await {
                FeedEvent::Synced { .. } => return this,
                event => drop(this.apply(event)),
            }
        }
    }

    /// Returns the decoded records by store key.
    pub(crate) const fn records(&self) -> &BTreeMap<String, T> {
        &self.records
    }

    /// Waits until a watched store record changes its decoded value, and applies all watch events
    /// that have arrived. This method is cancel safe.
    pub(crate) async fn changed(&mut self) {
        loop {
            let event = self.next().await;
            if self.apply(event) | self.catch_up() {
                return;
            }
        }
    }

    /// Applies the pending watch events without waiting. Returns whether any decoded record changed.
    pub(crate) fn catch_up(&mut self) -> bool {
        let mut is_changed = false;
        while let Some(Some(event)) = self.feed.next().now_or_never() {
            is_changed |= self.apply(event);
        }
        is_changed
    }

    async fn next(&mut self) -> FeedEvent {
        // A store watch only ends when the async runtime shuts down.
        let Some(event) = self.feed.next().await else {
            return std::future::pending().await;
        };
        event
    }

    fn apply(&mut self, event: FeedEvent) -> bool {
        let (record, key) = match event {
            FeedEvent::Upsert(key_value) => ((self.decode)(&key_value), key_value.key),
            FeedEvent::Delete { key, .. } => (None, key),
            _ => return false,
        };
        let is_changed = self.records.remove(&key) != record;
        self.records.extend(record.map(|record| (key, record)));
        is_changed
    }
}
