//! List then watch: the keys with a prefix and all their changes.
//!
//! ```text
//! store ── pages, watch ──► task: FeedState decides ── bounded queue ──► Feed::next
//! ```
//!
//! When the queue is full, the task stops reading, and later changes stay in the store's history.

mod key_map;
mod state;
#[cfg(test)]
mod tests;
mod watch;
mod wire;

use std::time::Duration;

use fastrand::Rng;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, debug_span, info};

use self::state::{FeedState, Input, Step};
use self::watch::Watch;
use crate::backoff::delay;
use crate::client::KvClient;
use crate::error::ClientError;
use crate::key_range::KeyRange;
use crate::key_value::KeyValue;
use crate::page::PageLimit;

/// Capacity of the event queue, slightly more than the keys of one page.
const QUEUE_LEN: usize = 512;
/// After queuing this many bytes of events, the task waits for the receiver to drain the queue.
const QUEUE_BYTES: usize = 4 << 20;
/// How often the revision of the store is read while no watch can start.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An event of a [`Feed`].
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// A key was created or changed, or is part of the first list.
    Upsert(KeyValue),
    /// A key was deleted.
    Delete {
        /// The key of an earlier [`FeedEvent::Upsert`].
        key: String,
        /// The revision of the deletion. If the history was lost, the revision of the list without the key.
        revision: i64,
    },
    /// Applying all events so far yields exactly the watched keys that the store held at
    /// `revision`.
    ///
    /// Sent after the initial list, and after each relist that follows a loss of watch history.
    Synced { revision: i64 },
    /// All changes up to `revision` were delivered.
    ///
    /// An idle feed sends this event about every 15 seconds, or at the interval passed to
    /// [`KvClient::feed_with_progress`]. The event is also sent soon after an interruption. etcd
    /// before 3.5.13 can report progress slightly too early.
    Progress { revision: i64 },
    /// The store cannot be read. Sent once per interruption.
    ///
    /// The feed continues automatically. Until the next event of another kind, the keys may be outdated.
    Interrupted { error: ClientError },
    /// There are more keys than the feed may have, see [`KvClient::feed_with_limit`]. No event follows.
    TooManyKeys { limit: usize },
}

impl FeedEvent {
    /// Returns the size of the event's key and value in bytes.
    fn bytes(&self) -> usize {
        match self {
            Self::Upsert(key_value) => key_value.key.len() + key_value.value.len(),
            Self::Delete { key, .. } => key.len(),
            _ => 0,
        }
    }
}

/// The keys with a prefix and all their changes, see [`KvClient::feed`]. Dropping it stops its task.
#[derive(Debug)]
pub struct Feed {
    events: mpsc::Receiver<FeedEvent>,
    _task: AbortOnDropHandle<()>,
}

impl Feed {
    /// The next event. `None` when the runtime shuts down, or after [`FeedEvent::TooManyKeys`]. Cancel safe.
    pub async fn next(&mut self) -> Option<FeedEvent> {
        self.events.recv().await
    }
}

/// After this long without a watch message, the client requests a progress notification from the
/// store.
pub(crate) const SILENCE: Duration = Duration::from_secs(15);

/// Starts a feed. The feed requests progress after `silence` without messages, and ends if the
/// prefix has more than `max_keys` keys.
pub(crate) fn start(client: KvClient, prefix: &str, silence: Duration, max_keys: usize) -> Feed {
    let (sender, events) = mpsc::channel(QUEUE_LEN);
    let rng = client.requests().connections.fork_rng();
    let range = KeyRange::of_prefix(prefix);
    let source = Source {
        client,
        prefix: prefix.to_owned(),
        range,
        silence,
        max_keys,
    };
    let task = source
        .run(sender, rng)
        .instrument(debug_span!("feed", prefix));
    Feed {
        events,
        _task: AbortOnDropHandle::new(tokio::spawn(task)),
    }
}

/// The keys that a feed reads.
struct Source {
    client: KvClient,
    prefix: String,
    range: KeyRange,
    silence: Duration,
    max_keys: usize,
}

impl Source {
    /// Runs until the receiver is dropped.
    async fn run(self, events: mpsc::Sender<FeedEvent>, mut rng: Rng) {
        let prefix = &self.prefix;
        let mut state = FeedState::new(self.max_keys);
        let mut watch = None;
        let mut page_limit = PageLimit::default();
        let mut queued_bytes = 0;

        loop {
            let step = state.step();
            let input = self
                .act(step, &mut watch, &mut page_limit)
                .await
                .unwrap_or_else(|error| match error {
                    ClientError::RevisionGone { .. } => Input::Compacted,
                    error => Input::Failed(error),
                });
            let ends_watch = matches!(input, Input::Failed(_) | Input::Compacted);
            let previous_failures = state.failures();

            for event in state.handle(input) {
                let is_last = matches!(event, FeedEvent::TooManyKeys { .. });
                queued_bytes += event.bytes();
                if events.send(event).await.is_err() || is_last {
                    return;
                }
            }
            if queued_bytes > QUEUE_BYTES {
                queued_bytes = 0;
                // Reserving the whole capacity waits until the receiver has drained the queue.
                drop(events.reserve_many(QUEUE_LEN).await);
            }

            let needs_relist = watch.is_some() && matches!(state.step(), Step::List(_));
            if needs_relist {
                info!(prefix, "watch history is lost, listing again");
            }
            if ends_watch || needs_relist {
                watch = None;
            }

            if state.failures() > previous_failures {
                tokio::time::sleep(delay(state.failures(), rng.f64())).await;
            }
        }
    }

    /// Executes `step`: reads one page, or one watch message. Opens the watch if necessary.
    async fn act(
        &self,
        step: Step,
        watch: &mut Option<Watch>,
        page_limit: &mut PageLimit,
    ) -> Result<Input, ClientError> {
        let Self {
            client,
            prefix,
            range,
            silence,
            ..
        } = self;
        let from = match step {
            Step::List(position) => {
                return Ok(Input::Page(
                    client.page(prefix, range, position, page_limit).await?,
                ));
            }
            Step::Watch { from } => from,
        };

        let open_watch = match watch {
            Some(open_watch) => open_watch,
            None => {
                watch.insert(Watch::open(client.requests(), prefix, range, from, *silence).await?)
            }
        };
        match open_watch.next(client.requests()).await {
            // A new watch would receive the same oversized batch, so catch up with a list instead.
            Err(ClientError::TooLarge { .. }) => {
                *watch = None;
                // A watch replays the last known revision. If that revision is the oversized batch,
                // there is nothing new to list until the store's revision changes.
                while client.probe().await?.revision == from - 1 {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                info!(prefix, "a batch of changes is too large, listing again");
                Ok(Input::Compacted)
            }
            input => input,
        }
    }
}
