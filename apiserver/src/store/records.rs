//! Records of the local store, kept in memory and up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_daemon::{Tasks, chain};
use landbridge_kvstore_client::{FeedEvent, KeyValue, KvClient};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

/// The pause after a snapshot, as a multiple of the time that it took. A snapshot copies all
/// records, so one for each change would take quadratic time when thousands of nodes arrive.
const PAUSE_FACTOR: u32 = 9;

/// A snapshot of the decoded store records under one key prefix.
#[derive(Debug)]
pub struct Records<K, T> {
    pub records: BTreeMap<K, T>,
    /// The error message for each record that cannot be decoded, indexed by its store key.
    pub unreadable: BTreeMap<String, String>,
}

/// A channel with the latest snapshot of the store records under one key prefix. It holds `None`
/// until the initial list is complete.
pub type RecordView<K, T> = watch::Receiver<Option<Arc<Records<K, T>>>>;

/// Spawns a task called `name` that watches the store records under `prefix`, and returns a channel
/// with their latest snapshot. A snapshot never contains a partial list.
///
/// `decode` converts a stored key and value into the name and content of a record.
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

/// Returns whether any store record in `view` satisfies `is_match`. Returns `false` until the
/// initial list is complete.
pub fn has_record<K, T>(view: &RecordView<K, T>, is_match: impl Fn(&T) -> bool) -> bool {
    view.borrow()
        .as_ref()
        .is_some_and(|view| view.records.values().any(is_match))
}

/// Sends a new snapshot of the watched store records after changes, until the future is dropped.
async fn watch_records<K: Ord + Clone, T: Clone>(
    client: KvClient,
    prefix: String,
    decode: impl Fn(&KeyValue) -> Result<(K, T), String>,
    sender: watch::Sender<Option<Arc<Records<K, T>>>>,
) {
    let mut feed = client.feed(&prefix);
    let mut records = DecodedRecords::new(prefix);
    let mut next_snapshot = Instant::now();

    loop {
        tokio::select! {
            event = feed.next() => match event {
                Some(event) => records.apply(event, &decode),
                None => return,
            },
            () = sleep_until(next_snapshot), if records.needs_snapshot() => {}
        }

        let started = Instant::now();
        if records.needs_snapshot() && started >= next_snapshot {
            sender.send_replace(Some(Arc::new(records.take_snapshot())));
            next_snapshot = Instant::now() + started.elapsed() * PAUSE_FACTOR;
        }
    }
}

/// The current records under one key prefix, by store key.
struct DecodedRecords<K, T> {
    prefix: String,
    by_key: BTreeMap<String, (K, T)>,
    unreadable: BTreeMap<String, String>,
    /// Whether the initial list is complete. Subscribers must never see a partial list.
    is_complete: bool,
    /// Whether anything has changed since the last snapshot.
    has_changes: bool,
}

impl<K: Ord + Clone, T: Clone> DecodedRecords<K, T> {
    const fn new(prefix: String) -> Self {
        Self {
            prefix,
            by_key: BTreeMap::new(),
            unreadable: BTreeMap::new(),
            is_complete: false,
            has_changes: false,
        }
    }

    fn apply(&mut self, event: FeedEvent, decode: impl Fn(&KeyValue) -> Result<(K, T), String>) {
        match event {
            FeedEvent::Upsert(key_value) => match decode(&key_value) {
                Ok(record) => {
                    self.unreadable.remove(&key_value.key);
                    self.by_key.insert(key_value.key, record);
                }
                Err(error) => {
                    warn!(
                        key = key_value.key,
                        error, "cannot decode a record of the local store"
                    );
                    self.by_key.remove(&key_value.key);
                    self.unreadable.insert(key_value.key, error);
                }
            },
            FeedEvent::Delete { key, .. } => {
                self.by_key.remove(&key);
                self.unreadable.remove(&key);
            }
            FeedEvent::Synced { .. } => self.is_complete = true,
            FeedEvent::Progress { .. }
            | FeedEvent::Relisting
            | FeedEvent::Selected { .. }
            | FeedEvent::TooManyKeys { .. } => return,
            FeedEvent::Interrupted { error } => {
                warn!(
                    prefix = self.prefix,
                    error = chain(&error),
                    "lost the connection to the local store"
                );
                return;
            }
        }
        self.has_changes = true;
    }

    const fn needs_snapshot(&self) -> bool {
        self.is_complete && self.has_changes
    }

    fn take_snapshot(&mut self) -> Records<K, T> {
        self.has_changes = false;
        Records {
            records: self.by_key.values().cloned().collect(),
            unreadable: self.unreadable.clone(),
        }
    }
}

/// Waits until `view` has its first complete snapshot of store records. Returns `None` if the task
/// that watches the store has ended.
pub async fn wait_for_records<K, T>(view: &mut RecordView<K, T>) -> Option<Arc<Records<K, T>>> {
    view.wait_for(Option::is_some).await.ok()?.clone()
}
