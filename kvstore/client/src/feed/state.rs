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
//! - `delivered` has the keys of the receiver: those that result from all events so far. It has a limit, for stores
//!   that are not trusted.
//! - All changes up to `reached` were delivered, so a watch can start at the next revision.
//! - Revisions are only compared within one history. A store has a new history if its cluster ID changes or
//!   its revision decreases.

use super::FeedEvent;
use super::key_map::KeyMap;
use crate::error::ClientError;
use crate::key_value::{Header, KeyValue};
use crate::page::{Page, Position};

/// A feed with a limit has this much room for each key. A single key may have more than a megabyte.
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

/// Result of the last step.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// The requested page.
    Page(Page),
    /// The requested watch was created.
    Watching(Header),
    /// All changes of one or more revisions, in order.
    Changes(Header, Vec<Change>),
    /// The store's revision.
    ///
    /// An unrequested one confirms that all changes up to it were delivered. The response to a request does
    /// not: etcd before 3.5.13 sends it too early (etcd issue 15220).
    Progress { header: Header, requested: bool },
    /// The requested revision is compacted or does not exist.
    Compacted,
    /// The request or the watch has failed.
    Failed(ClientError),
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Read the page at a position, or the first one.
    List(Option<Position>),
    /// Watch, starting with this revision.
    Watch { from: i64 },
}

#[derive(Clone, Debug)]
enum Phase {
    Listing {
        /// The next page; `None` before the first one.
        rest: Option<Position>,
        /// The revision has decreased. If the first page shows that only a member lags behind, no list is
        /// needed.
        in_doubt: bool,
    },
    Watching,
}

/// A key that was delivered.
#[derive(Clone, Copy, Debug)]
struct Delivered {
    /// 0 if the value is from an earlier history.
    mod_revision: i64,
    /// Number of the last list that contained the key.
    list: u64,
}

/// State of a feed.
#[derive(Debug)]
pub(crate) struct FeedState {
    phase: Phase,
    delivered: KeyMap<Delivered>,
    /// A feed with more keys ends.
    max_keys: usize,
    cluster_id: Option<u64>,
    reached: i64,
    /// The highest revision that the store has reported.
    highest: i64,
    lists: u64,
    interrupted: bool,
    failures: u32,
}

impl FeedState {
    pub(crate) fn new(max_keys: usize) -> Self {
        Self {
            phase: Phase::Listing {
                rest: None,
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

    /// What to do next.
    pub(crate) fn step(&self) -> Step {
        match &self.phase {
            Phase::Listing { rest, .. } => Step::List(rest.clone()),
            Phase::Watching => Step::Watch {
                from: self.reached + 1,
            },
        }
    }

    /// Consecutive failures, for the back-off.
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
                // A watch begins with changes that were delivered before, and may fail right after them.
                if changes
                    .iter()
                    .any(|change| change.revision() > self.reached)
                {
                    (self.failures, self.interrupted) = (0, false);
                }
                self.changes(changes)
            }
            Input::Progress { header, requested } => self.progress(header, requested),
            Input::Compacted => {
                self.failures = self.failures.saturating_add(1);
                // The first pages are from another cluster.
                self.relist(false);
                Vec::new()
            }
            Input::Failed(error) => {
                self.failures = self.failures.saturating_add(1);
                let first = !std::mem::replace(&mut self.interrupted, true);
                first
                    .then_some(FeedEvent::Interrupted { error })
                    .into_iter()
                    .collect()
            }
        }
    }

    fn page(&mut self, page: Page) -> Vec<FeedEvent> {
        let Phase::Listing { rest, in_doubt } = &self.phase else {
            return Vec::new();
        };
        let revision = match rest {
            Some(_) if !self.is_known(page.header) => {
                // The rest of another cluster's list: its first pages are missing.
                self.relist(false);
                return Vec::new();
            }
            Some(position) => position.revision,
            None => {
                let same = self.is_known(page.header) && page.header.revision >= self.highest;
                if *in_doubt && same {
                    self.phase = Phase::Watching;
                    return Vec::new();
                }
                if !same {
                    self.delivered
                        .values_mut()
                        .for_each(|key| key.mod_revision = 0);
                    (self.cluster_id, self.highest) = (Some(page.header.cluster_id), 0);
                }
                self.lists += 1;
                self.highest = self.highest.max(page.header.revision);
                page.header.revision
            }
        };
        let mut events = self.upserts(page.key_values);
        if let Some(start) = page.next {
            self.phase = Phase::Listing {
                rest: Some(Position { start, revision }),
                in_doubt: false,
            };
            return events;
        }
        let vanished: Vec<_> = self
            .delivered
            .iter()
            .filter(|(_, key)| key.list != self.lists)
            .collect();
        for (key, _) in vanished {
            self.delivered.remove(&key);
            events.push(FeedEvent::Delete { key, revision });
        }
        events.push(FeedEvent::Synced { revision });
        self.phase = Phase::Watching;
        self.interrupted = false;
        self.reached = revision;
        events
    }

    /// Returns the keys that are new or have changed since they were delivered.
    fn upserts(&mut self, key_values: Vec<KeyValue>) -> Vec<FeedEvent> {
        let list = self.lists;
        let changed = key_values.into_iter().filter(|kv| {
            let now = Delivered {
                mod_revision: kv.mod_revision,
                list,
            };
            let before = self.delivered.insert(&kv.key, now);
            before.is_none_or(|before| before.mod_revision != now.mod_revision)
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
                    let delivered = self.delivered.remove(&key);
                    events.extend(delivered.map(|_| FeedEvent::Delete { key, revision }));
                }
            }
        }
        // Not the revision in the header: older batches may follow this one (etcd `watchable_store.go`).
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

    /// Whether a watch belongs to the history that was delivered. Otherwise, lists again.
    fn check_history(&mut self, header: Header) -> bool {
        if !matches!(self.phase, Phase::Watching) {
            return false;
        }
        let known = self.is_known(header);
        let same = known && header.revision >= self.highest;
        if !same {
            self.failures = self.failures.saturating_add(1);
            self.relist(known);
        }
        same
    }

    fn relist(&mut self, in_doubt: bool) {
        self.phase = Phase::Listing {
            rest: None,
            in_doubt,
        };
    }

    fn is_known(&self, header: Header) -> bool {
        self.cluster_id == Some(header.cluster_id)
    }
}
