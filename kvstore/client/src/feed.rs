//! A feed lists the store keys with a prefix and then watches them, as a single event stream.
//!
//! ```text
//! store ── pages, watch ──► task: FeedState decides ── bounded queue ──► Feed::next
//! ```
//!
//! When the queue is full, the task stops reading, and later changes stay in the store's history.

mod key_map;
mod large_values;
mod selection;
mod shared_traits;
mod state;
#[cfg(test)]
mod tests;
mod watch;
mod wire;

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use landbridge_kvstore_schema::RecordSelection;
use tokio::sync::mpsc;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, debug_span, info};

pub(crate) use self::state::UNLIMITED_KEYS;
use self::state::{FeedState, Input, Step};
use self::watch::{CatchUpTimeout, Watch};
use crate::backoff::delay;
use crate::client::KvClient;
use crate::error::ClientError;
use crate::extended_api::WatchOptions;
use crate::key_range::KeyRange;
use crate::key_value::KeyValue;
use crate::page::{Listed, PageLimit};

/// Capacity of the queue of key events, slightly more than the number of keys in one listing page.
const QUEUE_LEN: usize = 512;
/// Limits the memory of queued key events. After queuing this many bytes, the list-and-watch task
/// waits until the receiver has emptied the queue.
const QUEUE_BYTES: usize = 4 << 20;
/// How often to poll the store for a new revision while watching is impossible, because the latest
/// revision's events are too large to receive.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After listing added records, a feed waits this many times as long before it does so again. This
/// limits the share of the store's time that one receiver can use.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// An event from listing and watching store keys with a [`Feed`].
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// A key was created or changed, or was found by the initial listing of the prefix.
    Upsert(KeyValue),
    /// A key was deleted, or its record is no longer selected.
    Delete {
        /// The deleted key, which an earlier [`FeedEvent::Upsert`] has always announced.
        key: String,
        /// The revision of the deletion. If the watch history was lost, this is the revision of the
        /// listing that found the key missing.
        revision: i64,
    },
    /// The watch history is lost, so the keys are listed again.
    ///
    /// Until the next [`FeedEvent::Synced`], events are not in the order of the writes: changed keys
    /// arrive in key order, and deletions arrive last.
    Relisting,
    /// Applying all events so far yields exactly the watched keys that the store held at
    /// `revision`.
    ///
    /// Sent after the initial list, and after each relist that follows a loss of watch history.
    Synced { revision: i64 },
    /// From now on, the feed delivers at least the records in this selection. The records that it adds were
    /// delivered before this event, and the records that it drops are deleted after it.
    ///
    /// Only [`KvClient::feed_with_selection`] sends this event: before each [`FeedEvent::Synced`],
    /// and after a change of the selection.
    Selected {
        selection: Arc<RecordSelection>,
        /// Whether the store supports selections. Otherwise the feed delivers all records.
        is_applied: bool,
    },
    /// All changes up to `revision` were delivered.
    ///
    /// An idle watch sends this event about every 15 seconds, or at the interval passed to
    /// [`KvClient::feed_with_progress`]. The event is also sent soon after an interruption. etcd
    /// before 3.5.13 can report progress slightly too early.
    Progress { revision: i64 },
    /// The store cannot be read. Sent once per interruption.
    ///
    /// The client resumes automatically. The keys delivered so far may be outdated until the next
    /// event of another kind.
    Interrupted { error: ClientError },
    /// The watched prefix has more keys than the limit passed to [`KvClient::feed_with_limit`].
    /// This is the last event.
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

/// An event stream that delivers the store keys with a prefix, and then every change to them. See
/// [`KvClient::feed`]. Dropping the stream stops its background task.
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

/// Spawns the task that lists and watches `prefix`. The task requests a progress notification after
/// being idle for `progress_interval`, and ends if the prefix has more than `max_keys` keys.
pub(crate) fn start(
    client: KvClient,
    prefix: &str,
    progress_interval: Duration,
    max_keys: usize,
    selection: Option<Receiver<Arc<RecordSelection>>>,
) -> Feed {
    let (sender, events) = mpsc::channel(QUEUE_LEN);
    let rng = client.requests().connections.fork_rng();
    let range = KeyRange::of_prefix(prefix);
    let source = Source {
        client,
        prefix: prefix.to_owned(),
        range,
        progress_interval,
        max_keys,
    };
    let selection = selection.map(|wanted| SelectionSource {
        wanted,
        not_before: Instant::now(),
    });
    let task = source
        .run(sender, selection, rng)
        .instrument(debug_span!("feed", prefix));
    Feed {
        events,
        _task: AbortOnDropHandle::new(tokio::spawn(task)),
    }
}

/// The store client, key range and limits of one list-and-watch task.
struct Source {
    client: KvClient,
    prefix: String,
    range: KeyRange,
    progress_interval: Duration,
    max_keys: usize,
}

/// The selections that the receiver of a feed wants.
struct SelectionSource {
    wanted: Receiver<Arc<RecordSelection>>,
    /// The earliest time at which added records may be listed again.
    not_before: Instant,
}

/// What one read from the store passes on to the next.
#[derive(Default)]
struct ReadState {
    watch: Option<Watch>,
    /// Whether a new watch has to report at once when it has caught up.
    needs_progress: bool,
    accepts_deltas: bool,
    page_limit: PageLimit,
    catch_up_timeout: CatchUpTimeout,
}

impl Source {
    /// Lists and watches the keys, and sends the resulting events to `events`.
    ///
    /// Each iteration performs the read that the [`FeedState`] state machine asks for, and hands it
    /// the result. Runs until the receiver is dropped or the key limit is exceeded.
    async fn run(
        self,
        events: mpsc::Sender<FeedEvent>,
        mut selection: Option<SelectionSource>,
        mut rng: Rng,
    ) {
        let mut state = FeedState::new(self.max_keys);
        let mut reads = ReadState {
            accepts_deltas: state.accepts_deltas(),
            ..ReadState::default()
        };
        let mut queue = EventQueue {
            sender: events,
            queued_bytes: 0,
        };

        loop {
            let wanted = selection
                .as_mut()
                .and_then(|source| source.wanted_now(&state));
            if let Some(wanted) = wanted
                && queue.send(state.select(wanted)).await.is_break()
            {
                return;
            }

            let Some(input) = self
                .next_input(&state, &mut reads, selection.as_mut())
                .await
            else {
                continue;
            };
            let ends_watch = matches!(input, Input::Failed(_) | Input::Compacted);
            let previous_failures = state.failures();

            if queue.send(state.handle(input)).await.is_break() {
                return;
            }

            // Close the watch if it has ended, or if the state machine has gone back to listing.
            let needs_relist = reads.watch.is_some() && state.is_listing();
            if needs_relist {
                info!(prefix = self.prefix, "watch history is lost, listing again");
            }
            if ends_watch || needs_relist {
                reads.watch = None;
            }

            let step_failed = state.failures() > previous_failures;
            if step_failed {
                tokio::time::sleep(delay(state.failures(), rng.f64())).await;
            }
        }
    }

    /// Performs the read that `state` asks for. Returns `None` if the receiver wants another
    /// selection before the watch has a message.
    async fn next_input(
        &self,
        state: &FeedState,
        reads: &mut ReadState,
        mut selection: Option<&mut SelectionSource>,
    ) -> Option<Input> {
        // A watch has to be replaced when the records that it should report have changed.
        let step = state.step();
        reads.watch.take_if(|watch| !step.can_use(&watch.selection));
        reads.needs_progress = state.is_catching_up();

        let is_extending = matches!(step, Step::Extend { .. });
        let started = Instant::now();
        let result = tokio::select! {
            result = self.read(step, reads) => result,
            () = changed(selection.as_deref_mut()), if state.can_pause_watch() => return None,
        };
        if is_extending && let Some(source) = selection {
            source.note_listing(started);
        }

        Some(match result {
            Ok(input) => input,
            Err(ClientError::RevisionGone { .. }) => Input::Compacted,
            Err(error) => Input::Failed(error),
        })
    }

    /// Performs one read from the store: the next page of the key listing, or the next watch
    /// message. Opens the watch if necessary.
    async fn read(&self, step: Step, reads: &mut ReadState) -> Result<Input, ClientError> {
        let Self {
            client,
            prefix,
            range,
            progress_interval,
            ..
        } = self;
        let ReadState {
            watch,
            needs_progress,
            accepts_deltas,
            page_limit,
            catch_up_timeout,
        } = reads;

        let (start_revision, selection) = match step {
            Step::List {
                position,
                selection,
            } => {
                let listed = selection
                    .as_deref()
                    .map_or(Listed::Everything, Listed::WithSelected);
                let page = client.page(prefix, range, position, listed, page_limit);
                return Ok(Input::Page(page.await?));
            }
            Step::Extend { position, added } => {
                let listed = Listed::OnlySelected(&added);
                let position = position.within(range);
                let page = client.page(prefix, range, Some(position), listed, page_limit);
                return Ok(Input::Page(page.await?));
            }
            Step::Watch { from, selection } => (from, selection),
        };

        let open_watch = if let Some(open_watch) = watch {
            open_watch
        } else {
            let options = WatchOptions {
                selection,
                accepts_deltas: *accepts_deltas,
            };
            let mut new_watch = Watch::open(
                client.requests(),
                prefix,
                range,
                start_revision,
                options,
                *progress_interval,
            )
            .await?;
            if *needs_progress {
                new_watch.request_progress().await;
            }
            watch.insert(new_watch)
        };

        match open_watch.next(client.requests(), catch_up_timeout).await {
            // The watch response is too large to receive. A new watch would get the same response,
            // so catch up by listing the keys instead.
            Err(ClientError::TooLarge { .. }) => {
                *watch = None;

                // Wait for a new store revision before listing the keys again. The watch that
                // follows a listing replays the events of the listed revision, so it could
                // otherwise hit the same oversized response.
                let last_known_revision = start_revision - 1;
                while client.probe().await?.revision == last_known_revision {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }

                info!(prefix, "a batch of changes is too large, listing again");
                // Report the oversized watch response as a compaction, because the state machine
                // recovers from a compaction by listing all keys again.
                Ok(Input::Compacted)
            }
            input => input,
        }
    }
}

impl SelectionSource {
    /// Returns the latest selection, if the feed can switch to it now.
    fn wanted_now(&mut self, state: &FeedState) -> Option<Arc<RecordSelection>> {
        let is_rested = Instant::now() >= self.not_before;
        let can_switch = state.is_before_listing() || (state.can_pause_watch() && is_rested);

        can_switch.then(|| Arc::clone(&self.wanted.borrow_and_update()))
    }

    /// Records that the store has worked on a page of added records since `started`.
    fn note_listing(&mut self, started: Instant) {
        let now = Instant::now();
        let pause = (now - started) * (PAUSE_FACTOR + 1);
        self.not_before = (self.not_before.max(started) + pause).min(now + MAX_PAUSE);
    }
}

/// Waits until the receiver of a feed wants another selection, and may have it.
async fn changed(source: Option<&mut SelectionSource>) {
    if let Some(source) = source {
        sleep_until(source.not_before).await;
        if source.wanted.changed().await.is_ok() {
            return;
        }
    }
    pending::<()>().await;
}

/// The queue from which the receiver of a feed takes its events.
struct EventQueue {
    sender: mpsc::Sender<FeedEvent>,
    /// The size of the events that were queued since the queue was last seen empty.
    queued_bytes: usize,
}

impl EventQueue {
    /// Queues events, and waits for the queue to drain after every [`QUEUE_BYTES`]. Returns `Break`
    /// if the receiver is gone, or after the event that reports too many keys.
    async fn send(&mut self, events: Vec<FeedEvent>) -> ControlFlow<()> {
        for event in events {
            let is_last = matches!(event, FeedEvent::TooManyKeys { .. });
            self.queued_bytes += event.bytes();
            if self.sender.send(event).await.is_err() || is_last {
                return ControlFlow::Break(());
            }
        }

        if self.queued_bytes > QUEUE_BYTES {
            self.queued_bytes = 0;
            // Reserving the whole capacity waits until the receiver has drained the queue.
            drop(self.sender.reserve_many(QUEUE_LEN).await);
        }
        ControlFlow::Continue(())
    }
}
