//! A receiver that applies the events of a feed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_client::{Feed, FeedEvent, KeyValue};
use landbridge_kvstore_schema::RecordSelection;
use tokio::time::timeout;

/// The current keys, and a log of the events.
pub(crate) struct View {
    feed: Feed,
    pub(crate) keys: BTreeMap<String, KeyValue>,
    /// Key and revision of each upsert, in order.
    pub(crate) upserts: Vec<(String, i64)>,
    pub(crate) deletes: Vec<String>,
    pub(crate) synced: u32,
    pub(crate) interrupted: u32,
    pub(crate) progress: i64,
    pub(crate) selected: Option<Arc<RecordSelection>>,
}

impl View {
    pub(crate) fn of(feed: Feed) -> Self {
        let (keys, upserts, deletes) = (BTreeMap::new(), Vec::new(), Vec::new());
        Self {
            feed,
            keys,
            upserts,
            deletes,
            synced: 0,
            interrupted: 0,
            progress: 0,
            selected: None,
        }
    }

    /// Receives events until `done`. Fails after a minute without events.
    pub(crate) async fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        while !done(self) {
            let event = timeout(Duration::from_mins(1), self.feed.next()).await;
            let event = event
                .unwrap_or_else(|_| panic!("timeout waiting for {what}: {:?}", self.summary()));
            match event.expect("a feed has no end") {
                FeedEvent::Upsert(kv) => {
                    self.upserts.push((kv.key.clone(), kv.mod_revision));
                    self.keys.insert(kv.key.clone(), kv);
                }
                FeedEvent::Delete { key, .. } => {
                    assert!(
                        self.keys.remove(&key).is_some(),
                        "deleted an unknown key: {key}"
                    );
                    self.deletes.push(key);
                }
                FeedEvent::Relisting => {}
                FeedEvent::Selected { selection, .. } => self.selected = Some(selection),
                FeedEvent::Synced { .. } => self.synced += 1,
                FeedEvent::Progress { revision } => self.progress = revision,
                FeedEvent::Interrupted { .. } => self.interrupted += 1,
                FeedEvent::TooManyKeys { .. } => unreachable!("the feed has no limit"),
            }
        }
    }

    /// Keys with their values.
    pub(crate) fn values(&self) -> Vec<(&str, &str)> {
        self.keys
            .values()
            .map(|kv| (kv.key.as_str(), str::from_utf8(&kv.value).unwrap()))
            .collect()
    }

    fn summary(&self) -> (usize, u32, u32, i64) {
        (
            self.keys.len(),
            self.synced,
            self.interrupted,
            self.progress,
        )
    }
}
