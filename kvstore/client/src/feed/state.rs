//! The list-and-watch state machine, which decides what to read next and which events to send.
//!
//! ```text
//!            ┌── history compacted, or store replaced ─────┐
//!            ▼                                             │
//! start ► Listing ── last page: deletes, Synced ──► Watching ── changes, progress ──► events
//!            ▲  └─ the member only lags behind ────►   │
//!            └── revision decreased ───────────────────┘
//! ```
//!
//! Invariants:
//! - `delivered` contains exactly the keys that the receiver has after applying all events so far.
//!   Its size is limited to protect against untrusted stores.
//! - All changes up to `reached` were delivered, so a watch can start at the next revision.
//! - Revisions are only compared within one history. A store has a new history if its cluster ID changes or
//!   its revision decreases.

use super::FeedEvent;
use super::key_map::KeyMap;
use crate::error::ClientError;
use crate::key_value::{Header, KeyValue};
use crate::page::{Page, Position};

/// Maximum average key length when watching an untrusted store. Limiting the number of keys is not
/// enough, because a single key can exceed a megabyte.
const AVERAGE_KEY_BYTES: usize = 256;

/// A put or deletion of a key, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Put(KeyValue),
    Delete { key: String, revision: i64 },
}

impl Change {
    pub(crate) fn revision(&self) -> i64 {
        match self {
            Self::Put(key_value) => key_value.mod_revision,
            Self::Delete { revision, .. } => *revision,
        }
    }
}

/// The result of the latest list or watch request to the store.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// The store returned a page of the key listing.
    Page(Page),
    /// The requested watch was created.
    Watching(Header),
    /// The watch delivered all key changes of one or more revisions, in order.
    Changes(Header, Vec<Change>),
    /// A progress notification with the store's current revision.
    ///
    /// An unsolicited notification confirms that all changes up to its revision were delivered. A
    /// requested notification does not: etcd before 3.5.13 sends it too early (etcd issue 15220).
    Progress { header: Header, requested: bool },
    /// The requested revision is compacted or does not exist.
    Compacted,
    /// A list request to the store or the watch has failed.
    Failed(ClientError),
}

/// The next request that the list-and-watch task sends to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Read the listing page with the given start key and revision, or the first page if `None`.
    List(Option<Position>),
    /// Watch for key changes, starting at revision `from`.
    Watch { from: i64 },
}

#[derive(Clone, Debug)]
enum Phase {
    Listing {
        /// The start key and revision of the next listing page, or `None` before the first page.
        next_page: Option<Position>,
        /// Whether this key listing was started because the store seems to have been replaced, for
        /// example because its revision decreased. The listing is abandoned if its first page shows
        /// that a store member was only lagging behind.
        in_doubt: bool,
    },
    Watching,
}

/// What the list-and-watch task remembers about a key that it has delivered to its receiver.
#[derive(Clone, Copy, Debug)]
struct Delivered {
    /// The mod revision of the delivered value, or 0 if the store has been replaced since.
    mod_revision: i64,
    /// The sequence number of the most recent key listing that contained this key.
    list: u64,
}

/// Tracks which keys and revisions a list-and-watch task has delivered, and what it reads next.
#[derive(Debug)]
pub(crate) struct FeedState {
    phase: Phase,
    delivered: KeyMap<Delivered>,
    /// The event stream ends if the number of watched keys exceeds this limit.
    max_keys: usize,
    cluster_id: Option<u64>,
    /// The revision up to which all changes have been delivered.
    reached: i64,
    /// The highest revision that the store has reported.
    highest: i64,
    /// The number of key listings started so far, which also identifies the current listing.
    lists: u64,
    interrupted: bool,
    failures: u32,
}

impl FeedState {
    pub(crate) fn new(max_keys: usize) -> Self {
        Self {
            phase: Phase::Listing {
                next_page: None,
                in_doubt: false,
            },
            delivered: KeyMap::new(),
            max_keys,
            cluster_id: None,
            reached: 0,
            highest: 0,
            lists: 0,
            interrupted: false,
            failures: 0,
        }
    }

    /// Returns the next request to send to the store.
    pub(crate) fn step(&self) -> Step {
        match &self.phase {
            Phase::Listing { next_page, .. } => Step::List(next_page.clone()),
            Phase::Watching => Step::Watch {
                from: self.reached + 1,
            },
        }
    }

    /// Returns the number of consecutive failures, which determines the backoff.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Processes the result of a list or watch request, and returns the events for the receiver.
    pub(crate) fn handle(&mut self, input: Input) -> Vec<FeedEvent> {
        let events = self.process(input);
        let max_bytes = self.max_keys.saturating_mul(AVERAGE_KEY_BYTES);
        if self.delivered.len() > self.max_keys || self.delivered.key_bytes() > max_bytes {
            return vec![FeedEvent::TooManyKeys {
                limit: self.max_keys,
            }];
        }
        events
    }

    /// Advances the state machine by one store response or failure, and returns the events for the
    /// receiver. The caller enforces the key limit.
    fn process(&mut self, input: Input) -> Vec<FeedEvent> {
        match input {
            Input::Page(page) => self.page(page),
            Input::Watching(header) => {
                self.check_history(header);
                Vec::new()
            }
            Input::Changes(header, changes) => self.process_watch_batch(header, changes),
            Input::Progress { header, requested } => self.progress(header, requested),
            Input::Compacted => {
                self.failures = self.failures.saturating_add(1);
                // The store no longer has the revisions to resume from, so list all keys again.
                self.relist();
                Vec::new()
            }
            Input::Failed(error) => {
                self.failures = self.failures.saturating_add(1);
                // Tell the receiver only once per outage that the store cannot be read, instead of
                // after every failed retry.
                if self.interrupted {
                    return Vec::new();
                }
                self.interrupted = true;
                vec![FeedEvent::Interrupted { error }]
            }
        }
    }

    /// Processes a batch of key changes from the watch. Discards the batch and starts a new listing
    /// if it comes from a different etcd cluster.
    fn process_watch_batch(&mut self, header: Header, changes: Vec<Change>) -> Vec<FeedEvent> {
        if !self.is_same_cluster(header) {
            self.failures = self.failures.saturating_add(1);
            self.relist_if_store_was_replaced();
            return Vec::new();
        }

        // Reset the backoff only for new changes. A watch starts by replaying changes that were
        // already delivered, and may fail right after them.
        let has_new_changes = changes
            .iter()
            .any(|change| change.revision() > self.reached);
        if has_new_changes {
            self.failures = 0;
            self.interrupted = false;
        }
        self.changes(changes)
    }

    /// Processes one page of a key listing, and returns events for the keys that differ from what
    /// the receiver has. After the last page, switches to watching.
    fn page(&mut self, page: Page) -> Vec<FeedEvent> {
        let Phase::Listing {
            next_page,
            in_doubt,
        } = &self.phase
        else {
            return Vec::new();
        };

        let mut events = Vec::new();

        // All pages of a listing are read at the revision of its first page.
        let revision = match next_page {
            Some(_) if !self.is_same_cluster(page.header) => {
                // Restart the key listing, because this page comes from a different etcd cluster
                // than the earlier pages.
                self.relist();
                return Vec::new();
            }
            Some(position) => position.revision,
            None if *in_doubt && self.is_same_history(page.header) => {
                // The store seemed to have been replaced, but one member was only lagging behind.
                // Abandon the listing and resume the watch.
                self.phase = Phase::Watching;
                return Vec::new();
            }
            None => {
                if self.lists > 0 {
                    events.push(FeedEvent::Relisting);
                }
                self.begin_listing(page.header);
                page.header.revision
            }
        };

        events.extend(self.upserts(page.key_values));
        if let Some(start) = page.next {
            self.phase = Phase::Listing {
                next_page: Some(Position { start, revision }),
                in_doubt: false,
            };
        } else {
            self.finish_listing(revision, &mut events);
        }
        events
    }

    /// Records the start of a key listing, given the response header of its first page.
    fn begin_listing(&mut self, header: Header) {
        if !self.is_same_history(header) {
            self.start_new_history(header.cluster_id);
        }
        self.lists += 1;
        self.highest = self.highest.max(header.revision);
    }

    /// Completes a key listing and switches to watching. Appends a deletion to `events` for every
    /// delivered key that the listing did not contain, followed by [`FeedEvent::Synced`].
    fn finish_listing(&mut self, revision: i64, events: &mut Vec<FeedEvent>) {
        let deleted_keys: Vec<_> = self
            .delivered
            .iter()
            .filter(|(_, key)| key.list != self.lists)
            .collect();
        for (key, _) in deleted_keys {
            self.delivered.remove(&key);
            events.push(FeedEvent::Delete { key, revision });
        }

        events.push(FeedEvent::Synced { revision });
        self.phase = Phase::Watching;
        self.interrupted = false;
        self.reached = revision;
    }

    /// Forgets the recorded revision of each key, because revisions of a replaced store cannot be
    /// compared with those of the new one. The listing then sends every key to the receiver again.
    fn start_new_history(&mut self, cluster_id: u64) {
        for key in self.delivered.values_mut() {
            key.mod_revision = 0;
        }
        self.cluster_id = Some(cluster_id);
        self.highest = 0;
    }

    /// Returns an upsert event for each listed key that the receiver lacks or has in another
    /// version, and records that the receiver now has these keys.
    fn upserts(&mut self, key_values: Vec<KeyValue>) -> Vec<FeedEvent> {
        let list = self.lists;
        let changed = key_values.into_iter().filter(|kv| {
            let current = Delivered {
                mod_revision: kv.mod_revision,
                list,
            };
            let previous = self.delivered.insert(&kv.key, current);
            previous.is_none_or(|previous| previous.mod_revision != current.mod_revision)
        });
        changed.map(FeedEvent::Upsert).collect()
    }

    /// Turns the key changes from a watch into events, and records the revision up to which the
    /// receiver has all changes.
    fn changes(&mut self, changes: Vec<Change>) -> Vec<FeedEvent> {
        let mut events = Vec::new();
        let reached = self.reached;
        // Skip the changes that a store repeats when a watch resumes. Applying them again could
        // restore deleted keys.
        for change in changes
            .into_iter()
            .filter(|change| change.revision() > reached)
        {
            self.reached = self.reached.max(change.revision());
            match change {
                Change::Put(key_value) => {
                    let delivered = Delivered {
                        mod_revision: key_value.mod_revision,
                        list: self.lists,
                    };
                    self.delivered.insert(&key_value.key, delivered);
                    events.push(FeedEvent::Upsert(key_value));
                }
                Change::Delete { key, revision } => {
                    if self.delivered.remove(&key).is_some() {
                        events.push(FeedEvent::Delete { key, revision });
                    }
                }
            }
        }

        // Take the highest known store revision from the changes themselves. The revision in a
        // watch response's header may be ahead of responses that are still to come (etcd
        // `watchable_store.go`).
        self.highest = self.highest.max(self.reached);
        events
    }

    fn progress(&mut self, header: Header, requested: bool) -> Vec<FeedEvent> {
        if !self.check_history(header) {
            return Vec::new();
        }

        self.failures = 0;
        self.interrupted = false;
        self.highest = header.revision;
        if !requested {
            self.reached = self.reached.max(header.revision);
        }
        vec![FeedEvent::Progress {
            revision: header.revision,
        }]
    }

    /// Returns whether a watch response has the known cluster ID and a revision that has not gone
    /// backwards. If not, the store may have been replaced, and a new key listing starts.
    fn check_history(&mut self, header: Header) -> bool {
        if !matches!(self.phase, Phase::Watching) {
            return false;
        }

        if self.is_same_history(header) {
            return true;
        }

        self.failures = self.failures.saturating_add(1);
        if self.is_same_cluster(header) {
            self.relist_if_store_was_replaced();
        } else {
            self.relist();
        }
        false
    }

    /// Starts a new listing of all watched keys.
    fn relist(&mut self) {
        self.phase = Phase::Listing {
            next_page: None,
            in_doubt: false,
        };
    }

    /// Starts listing all keys again because the store seems to have been replaced. The listing is
    /// abandoned if its first page shows that a store member was merely lagging behind.
    fn relist_if_store_was_replaced(&mut self) {
        self.phase = Phase::Listing {
            next_page: None,
            in_doubt: true,
        };
    }

    /// Returns whether a response shows no sign that the store was replaced: its etcd cluster ID is
    /// unchanged, and its revision has not decreased.
    fn is_same_history(&self, header: Header) -> bool {
        self.is_same_cluster(header) && header.revision >= self.highest
    }

    fn is_same_cluster(&self, header: Header) -> bool {
        self.cluster_id == Some(header.cluster_id)
    }
}
