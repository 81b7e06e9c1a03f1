//! Records of the local store, kept in memory and up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_daemon::{Tasks, chain};
use landbridge_kvstore_client::{FeedEvent, KeyValue, KvClient};
use tokio::sync::watch;
use tracing::warn;

/// A snapshot of the decoded store records under one key prefix.
#[derive(Debug)]
pub struct Records<K, T> {
    pub records: BTreeMap<K, T>,
    /// Errors of the records that cannot be decoded, by key.
    pub unreadable: BTreeMap<String, String>,
}

/// The latest records of a prefix. `None` until the first list is complete.
pub type RecordView<K, T> = watch::Receiver<Option<Arc<Records<K, T>>>>;

/// Watches `prefix` in the task `name`.
///
/// `decode` returns the name and the record of a key. The view never has a partial list.
pub(super) fn spawn_view<K, T>(
    tasks: &mut Tasks,
    name: &'static str,
    client: &KvClient,
    prefix: &impl ToString,
    decode: impl Fn(&KeyValue) -> Result<(K, T), String> + Send + 'static,
) -> RecordView<K, T>
where
    K: Ord + Clone + Send + Sync + 'static,
    T: Clone + Send + Sync + 'static,
{
    let (sender, view) = watch::channel(None);
    let watching = watch_records(client.clone(), prefix.to_string(), decode, sender);
    tasks.spawn_cancellable(name, async {
        watching.await;
        Ok(())
    });
    view
}

/// Whether the view has a record for which `is_match` holds. `false` before the first list.
pub fn has_record<K, T>(view: &RecordView<K, T>, is_match: impl Fn(&T) -> bool) -> bool {
    view.borrow()
        .as_ref()
        .is_some_and(|view| view.records.values().any(is_match))
}

/// Sends a new snapshot of the watched store records after each change, until the future is
/// dropped.
async fn watch_records<K: Ord + Clone, T: Clone>(
    client: KvClient,
    prefix: String,
    decode: impl Fn(&KeyValue) -> Result<(K, T), String>,
    sender: watch::Sender<Option<Arc<Records<K, T>>>>,
) {
    let mut feed = client.feed(&prefix);
    let mut by_key: BTreeMap<String, (K, T)> = BTreeMap::new();
    let mut unreadable = BTreeMap::new();
    let mut is_complete = false;
    while let Some(event) = feed.next().await {
        match event {
            FeedEvent::Upsert(key_value) => match decode(&key_value) {
                Ok(record) => {
                    unreadable.remove(&key_value.key);
                    by_key.insert(key_value.key, record);
                }
                Err(error) => {
                    warn!(
                        key = key_value.key,
                        error, "cannot decode a record of the local store"
                    );
                    by_key.remove(&key_value.key);
                    unreadable.insert(key_value.key, error);
                }
            },
            FeedEvent::Delete { key, .. } => {
                by_key.remove(&key);
                unreadable.remove(&key);
            }
            FeedEvent::Synced { .. } => is_complete = true,
            FeedEvent::Progress { .. } | FeedEvent::TooManyKeys { .. } => continue,
            FeedEvent::Interrupted { error } => {
                warn!(
                    prefix,
                    error = chain(&error),
                    "lost the connection to the local store"
                );
                continue;
            }
        }
        if is_complete {
            let records = by_key.values().cloned().collect();
            sender.send_replace(Some(Arc::new(Records {
                records,
                unreadable: unreadable.clone(),
            })));
        }
    }
}

/// Waits for the first complete list. `None` if the task that watches the prefix has ended.
pub async fn wait_for_records<K, T>(view: &mut RecordView<K, T>) -> Option<Arc<Records<K, T>>> {
    view.wait_for(Option::is_some).await.ok()?.clone()
}
