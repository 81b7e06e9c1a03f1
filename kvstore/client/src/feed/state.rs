//! State machine of a feed: decides which events it sends, and what it does next.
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

/// Average key length that a limited feed allows. Limiting the number of keys is not enough,
/// because a single key can exceed a megabyte.
const AVERAGE_KEY_BYTES: usize = 256;

/// A change from a watch.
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
    /// The requested page.
    Page(Page),
    /// The requested watch was created.
    Watching(Header),
    /// All changes of one or more revisions, in order.
    Changes(Header, Vec<Change>),
    /// A progress notification with the store's current revision.
    ///
    /// An unsolicited notification confirms that all changes up to its revision were delivered. A
    /// requested notification does not: etcd before 3.5.13 sends it too early (etcd issue 15220).
    Progress { header: Header, requested: bool },
    /// The requested revision is compacted or does not exist.
    Compacted,
    /// The request or the watch has failed.
    Failed(ClientError),
}

/// The next request that a feed sends to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Read the page at the given position, or the first page.
    List(Option<Position>),
    /// Watch, starting with this revision.
    Watch { from: i64 },
}

#[derive(Clone, Debug)]
enum Phase {
    Listing {
        /// The position of the next page, or `None` before the first page.
        next_page: Option<Position>,
        /// Whether the list was started on the mere suspicion that the store was replaced. The list
        /// is abandoned if its first page shows that a member was only lagging behind.
        in_doubt: bool,
    },
    Watching,
}

/// What the feed remembers about a key that it has delivered to its receiver.
#[derive(Clone, Copy, Debug)]
struct Delivered {
    /// The mod revision of the delivered value, or 0 if the store has been replaced since.
    mod_revision: i64,
    /// The sequence number of the most recent key listing that contained this key.
    list: u64,
}

/// State of a feed.
#[derive(Debug)]
pub(crate) struct FeedState {
    phase: Phase,
    delivered: KeyMap<Delivered>,
    /// The feed ends if the number of keys exceeds this limit.
    max_keys: usize,
    cluster_id: Option<u64>,
    /// The revision up to which all changes have been delivered.
    reached: i64,
    /// The highest revision that the store has reported.
    highest: i64,
    /// The number of lists started so far, which also identifies the current list.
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

    /// Processes the result of a step, and returns the events to send.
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

    fn process(&mut self, input: Input) -> Vec<FeedEvent> {
        match input {
            Input::Page(page) => self.page(page),
            Input::Watching(header) => {
                self.check_history(header);
                Vec::new()
            }
            Input::Changes(header, changes) => {
                if !self.is_known(header) {
                    self.failures = self.failures.saturating_add(1);
                    self.relist(true);
                    return Vec::new();
                }

                // Only new changes show that the watch works. A watch starts by replaying delivered
                // changes, and may fail right after them.
                if changes
                    .iter()
                    .any(|change| change.revision() > self.reached)
                {
                    self.failures = 0;
                    self.interrupted = false;
                }
                self.changes(changes)
            }
            Input::Progress { header, requested } => self.progress(header, requested),
            Input::Compacted => {
                self.failures = self.failures.saturating_add(1);
                // The history is gone, so a full list is needed in any case.
                self.relist(false);
                Vec::new()
            }
            Input::Failed(error) => {
                self.failures = self.failures.saturating_add(1);
                if self.interrupted {
                    return Vec::new();
                }
                self.interrupted = true;
                vec![FeedEvent::Interrupted { error }]
            }
        }
    }

    /// Processes one page of a list. After the last page, switches to watching.
    fn page(&mut self, page: Page) -> Vec<FeedEvent> {
        let Phase::Listing {
            next_page,
            in_doubt,
        } = &self.phase
        else {
            return Vec::new();
        };

        let revision = match next_page {
            Some(_) if !self.is_known(page.header) => {
                // The cluster ID changed during the list, so the earlier pages do not belong to it.
                self.relist(false);
                return Vec::new();
            }
            Some(position) => position.revision,
            None => {
                let is_same_history =
                    self.is_known(page.header) && page.header.revision >= self.highest;
                if *in_doubt && is_same_history {
                    self.phase = Phase::Watching;
                    return Vec::new();
                }
                if !is_same_history {
                    self.start_new_history(page.header.cluster_id);
                }
                self.lists += 1;
                self.highest = self.highest.max(page.header.revision);
                page.header.revision
            }
        };

        let mut events = self.upserts(page.key_values);
        if let Some(start) = page.next {
            self.phase = Phase::Listing {
                next_page: Some(Position { start, revision }),
                in_doubt: false,
            };
            return events;
        }

        // The list is complete, so every delivered key that it did not contain has been deleted.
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
        events
    }

    /// Forgets all revisions after the store was replaced, so that every key is delivered again.
    fn start_new_history(&mut self, cluster_id: u64) {
        for key in self.delivered.values_mut() {
            key.mod_revision = 0;
        }
        self.cluster_id = Some(cluster_id);
        self.highest = 0;
    }

    /// Returns the keys that are new or have changed since they were delivered.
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

    fn changes(&mut self, changes: Vec<Change>) -> Vec<FeedEvent> {
        let mut events = Vec::new();
        let reached = self.reached;
        // A store may repeat changes when a watch resumes. Applying them again could restore deleted keys.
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

        // The header revision is not used here, because batches with older revisions may still
        // follow (etcd `watchable_store.go`).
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

    /// Returns whether a watch response continues the delivered history. Starts a relist if not.
    fn check_history(&mut self, header: Header) -> bool {
        if !matches!(self.phase, Phase::Watching) {
            return false;
        }

        let is_same_cluster = self.is_known(header);
        let is_same_history = is_same_cluster && header.revision >= self.highest;
        if !is_same_history {
            self.failures = self.failures.saturating_add(1);
            self.relist(is_same_cluster);
        }
        is_same_history
    }

    fn relist(&mut self, in_doubt: bool) {
        self.phase = Phase::Listing {
            next_page: None,
            in_doubt,
        };
    }

    fn is_known(&self, header: Header) -> bool {
        self.cluster_id == Some(header.cluster_id)
    }
}
