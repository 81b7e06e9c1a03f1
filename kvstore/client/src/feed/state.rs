//! The list-and-watch state machine, which decides what to read next and which events to send.
//!
//! ```text
//!            ┌── history compacted, or store replaced ─────┐
//!            ▼                                             │
//! start ► Listing ── last page: deletes, Synced ──► Watching ── changes, progress ──► events
//!            ▲  └─ the member only lags behind ────►   │
//!            └── revision decreased ───────────────────┘
//!
//! Watching ── another selection ──► Extending ── last page: Selected, deletes ──► Watching
//! ```
//!
//! Invariants:
//! - `delivered` contains exactly the keys that the receiver has after applying all events so far.
//!   Its size is limited to protect against untrusted stores.
//! - All changes up to `reached` were delivered, so a watch can start at the next revision.
//! - Revisions are only compared within one history. A store has a new history if its cluster ID changes or
//!   its revision decreases.

use std::sync::Arc;

use landbridge_kvstore_schema::{OptionalRecord, RecordSelection, RecordTraits};

use super::FeedEvent;
use super::key_map::KeyMap;
use super::large_values::LargeValues;
use super::selection::Selections;
use super::shared_traits::SharedTraits;
use crate::error::ClientError;
use crate::key_value::{Header, KeyValue};
use crate::page::{Page, Position};

/// Maximum average key length when watching an untrusted store. Limiting the number of keys is not
/// enough, because a single key can exceed a megabyte.
const AVERAGE_KEY_BYTES: usize = 256;

/// The key limit of a feed that trusts its store.
pub(crate) const UNLIMITED_KEYS: usize = usize::MAX;

/// A put or deletion of a key, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Put(KeyValue),
    /// A put whose value is a [delta](landbridge_kvstore_schema::ValueDelta).
    Delta(KeyValue),
    Delete {
        key: String,
        revision: i64,
    },
}

impl Change {
    pub(crate) fn revision(&self) -> i64 {
        match self {
            Self::Put(key_value) | Self::Delta(key_value) => key_value.mod_revision,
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
    /// Read a page of the complete listing.
    List {
        /// The start key and revision of the page, or `None` for the first page.
        position: Option<Position>,
        selection: Option<Arc<RecordSelection>>,
    },
    /// Read a page of the records that a new selection adds.
    Extend {
        position: Position,
        added: Arc<RecordSelection>,
    },
    /// Watch for key changes, starting at revision `from`.
    Watch {
        from: i64,
        selection: Arc<RecordSelection>,
    },
}

impl Step {
    /// Whether this step can continue a watch that was opened with `watched`.
    pub(crate) fn can_use(&self, watched: &Arc<RecordSelection>) -> bool {
        matches!(self, Self::Watch { selection, .. } if Arc::ptr_eq(selection, watched))
    }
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
    /// Listing the records that a new selection adds, at the revision that the watch has reached.
    Extending {
        added: Arc<RecordSelection>,
        next_key: Vec<u8>,
    },
    Watching,
}

/// What the list-and-watch task remembers about a key that it has delivered to its receiver.
#[derive(Clone, Debug)]
struct Delivered {
    /// The mod revision of the delivered value, or 0 if the store has been replaced since.
    mod_revision: i64,
    /// The sequence number of the most recent key listing that contained this key.
    list: u32,
    /// The traits of the delivered value, if it is an optional record.
    traits: Option<Arc<RecordTraits>>,
}

/// Tracks which keys and revisions a list-and-watch task has delivered, and what it reads next.
#[derive(Debug)]
pub(crate) struct FeedState {
    phase: Phase,
    delivered: KeyMap<Delivered>,
    selections: Selections,
    traits: SharedTraits,
    /// `None` if the store is not trusted. It could otherwise fill the memory with large values.
    large_values: Option<LargeValues>,
    /// The event stream ends if the number of watched keys exceeds this limit.
    max_keys: usize,
    cluster_id: Option<u64>,
    /// The revision up to which all changes have been delivered.
    reached: i64,
    /// The highest revision that the store has reported.
    highest: i64,
    /// The number of key listings started so far, which also identifies the current listing.
    lists: u32,
    /// Whether the watch has not reported progress since added records were listed.
    is_catching_up: bool,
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
            selections: Selections::new(),
            traits: SharedTraits::default(),
            large_values: (max_keys == UNLIMITED_KEYS).then(LargeValues::default),
            max_keys,
            cluster_id: None,
            reached: 0,
            highest: 0,
            lists: 0,
            is_catching_up: false,
            interrupted: false,
            failures: 0,
        }
    }

    /// Returns the next request to send to the store.
    pub(crate) fn step(&self) -> Step {
        match &self.phase {
            Phase::Listing { next_page, .. } => Step::List {
                position: next_page.clone(),
                // The first page decides whether the listing is selective. Later pages may come
                // from a member with another version.
                selection: match next_page {
                    None => self.selections.wanted().cloned(),
                    Some(_) => self.selections.target().cloned(),
                },
            },
            Phase::Extending { added, next_key } => Step::Extend {
                position: Position {
                    start: next_key.clone(),
                    revision: self.reached,
                },
                added: Arc::clone(added),
            },
            Phase::Watching => Step::Watch {
                from: self.reached + 1,
                selection: Arc::clone(self.selections.watched()),
            },
        }
    }

    pub(crate) const fn accepts_deltas(&self) -> bool {
        self.large_values.is_some()
    }

    pub(crate) const fn is_listing(&self) -> bool {
        matches!(self.phase, Phase::Listing { .. })
    }

    /// Whether a listing is about to start. All its pages need the same selection.
    pub(crate) const fn is_before_listing(&self) -> bool {
        matches!(
            self.phase,
            Phase::Listing {
                next_page: None,
                ..
            }
        )
    }

    /// Whether the feed is watching, and has caught up since the selection last changed.
    ///
    /// A receiver that keeps changing its selection would otherwise get no changes from the store.
    pub(crate) const fn can_pause_watch(&self) -> bool {
        matches!(self.phase, Phase::Watching) && !self.is_catching_up
    }

    /// Whether the watch has to report as soon as it has caught up.
    pub(crate) const fn is_catching_up(&self) -> bool {
        self.is_catching_up
    }

    /// Sets the records that the receiver wants, and returns the events for the receiver. Does nothing
    /// if it passes the same `Arc` again.
    ///
    /// Call this only if [`Self::is_before_listing`] or [`Self::can_pause_watch`].
    pub(crate) fn select(&mut self, selection: Arc<RecordSelection>) -> Vec<FeedEvent> {
        self.selections.want(selection);
        if self.is_listing() {
            return Vec::new();
        }

        if let Some(added) = self.selections.missing() {
            self.phase = Phase::Extending {
                added: Arc::new(added),
                next_key: Vec::new(),
            };
        }

        // The confirmation would end the interruption from the receiver's point of view.
        if self.interrupted {
            return Vec::new();
        }
        Vec::from_iter(self.selections.announce_without_listing())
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
            Input::Page(page) if self.is_listing() => self.page(page),
            Input::Page(page) => self.page_of_added_records(page),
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
                self.selections.set_supported(page.is_selective);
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

    /// Processes one page of the records that a new selection adds. After the last page, deletes the
    /// records that are no longer selected and switches to watching.
    fn page_of_added_records(&mut self, page: Page) -> Vec<FeedEvent> {
        if !self.is_same_history(page.header) {
            self.failures = self.failures.saturating_add(1);
            self.relist();
            return Vec::new();
        }

        let mut events = self.upserts(page.key_values);
        if let Some(key) = page.next
            && let Phase::Extending { next_key, .. } = &mut self.phase
        {
            *next_key = key;
            return events;
        }

        self.phase = Phase::Watching;
        self.is_catching_up = true;
        self.interrupted = false;
        if self.selections.is_shrinking() {
            events.extend(self.selections.replace());
            events.extend(self.delete_unselected_records());
        } else {
            events.extend(self.selections.extend());
        }
        events
    }

    fn delete_unselected_records(&mut self) -> Vec<FeedEvent> {
        let is_unselected = |(key, delivered): &(String, Delivered)| {
            let traits = delivered.traits.as_deref();
            let record = traits.and_then(|traits| OptionalRecord::with_traits(key, traits));
            record.is_some_and(|record| !self.selections.is_listed(&record))
        };
        let unselected = self.delivered.iter().filter(is_unselected);
        let keys: Vec<String> = unselected.map(|(key, _)| key).collect();

        // In reverse key order, each pod goes before its identity.
        let revision = self.reached;
        let deletions = keys.into_iter().rev().map(|key| {
            self.forget(&key);
            FeedEvent::Delete { key, revision }
        });
        deletions.collect()
    }

    /// Records the start of a key listing, given the response header of its first page.
    fn begin_listing(&mut self, header: Header) {
        if !self.is_same_history(header) {
            self.start_new_history(header.cluster_id);
        }
        self.lists = self.lists.checked_add(1).unwrap_or(1);
        self.highest = self.highest.max(header.revision);
    }

    /// Completes a key listing and switches to watching. Appends a deletion to `events` for every
    /// delivered key that the listing did not contain, followed by [`FeedEvent::Synced`].
    fn finish_listing(&mut self, revision: i64, events: &mut Vec<FeedEvent>) {
        events.extend(self.selections.replace());

        let deleted_keys: Vec<_> = self
            .delivered
            .iter()
            .filter(|(_, delivered)| delivered.list != self.lists)
            .map(|(key, _)| key)
            .collect();
        for key in deleted_keys {
            self.forget(&key);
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
        let mut events = Vec::new();
        for record in key_values {
            let optional = self.as_optional(&record);
            if optional.is_some_and(|optional| !self.selections.is_listed(&optional)) {
                continue;
            }

            let previous = self.remember(&record);
            if previous.is_none_or(|previous| previous.mod_revision != record.mod_revision) {
                events.push(FeedEvent::Upsert(record));
            }
        }
        events
    }

    /// Records that the receiver gets `record`. Returns what it had under that key before.
    fn remember(&mut self, record: &KeyValue) -> Option<Delivered> {
        if let Some(large_values) = &mut self.large_values {
            large_values.update(record);
        }

        let optional = self.as_optional(record);
        let delivered = Delivered {
            mod_revision: record.mod_revision,
            list: self.lists,
            traits: optional.map(|optional| self.traits.share(optional.traits())),
        };
        let previous = self.delivered.insert(&record.key, delivered);
        previous.inspect(|previous| self.release_traits(previous))
    }

    /// Records that the receiver loses a key. Returns what it had under that key.
    fn forget(&mut self, key: &str) -> Option<Delivered> {
        if let Some(large_values) = &mut self.large_values {
            large_values.remove(key);
        }

        let previous = self.delivered.remove(key);
        previous.inspect(|previous| self.release_traits(previous))
    }

    fn release_traits(&mut self, delivered: &Delivered) {
        if let Some(traits) = &delivered.traits {
            self.traits.release(traits);
        }
    }

    /// Returns `None` if `record` is not optional, or if the feed has no selection.
    fn as_optional<'a>(&self, record: &'a KeyValue) -> Option<OptionalRecord<'a>> {
        self.selections.wanted()?;
        OptionalRecord::new(record.key.as_bytes(), &record.value)
    }

    /// Turns the key changes from a watch into events, and records the revision up to which the
    /// receiver has all changes.
    fn changes(&mut self, changes: Vec<Change>) -> Vec<FeedEvent> {
        let mut events = Vec::new();
        let reached = self.reached;
        let watched = Arc::clone(self.selections.watched());

        // Skip the changes that a store repeats when a watch resumes. Applying them again could
        // restore deleted keys.
        for change in changes
            .into_iter()
            .filter(|change| change.revision() > reached)
        {
            // If the watched records have changed, this watch may have left out changes of the later
            // revisions. The next watch delivers these revisions again.
            let is_outdated = !Arc::ptr_eq(&watched, self.selections.watched());
            if is_outdated && change.revision() > self.reached {
                break;
            }

            self.reached = self.reached.max(change.revision());
            events.extend(match change {
                Change::Put(record) => self.put(record),
                Change::Delta(delta) => {
                    let large_values = self.large_values.as_ref();
                    let Some(record) = large_values.and_then(|values| values.restore(delta)) else {
                        // The store and the receiver disagree about the previous version.
                        self.failures = self.failures.saturating_add(1);
                        self.relist();
                        break;
                    };
                    self.put(record)
                }
                Change::Delete { key, revision } => self.delete(key, revision),
            });
        }

        // Take the highest known store revision from the changes themselves. The revision in a
        // watch response's header may be ahead of responses that are still to come (etcd
        // `watchable_store.go`).
        self.highest = self.highest.max(self.reached);
        events
    }

    /// Returns the event for a put that the watch has reported. The put is a deletion for the
    /// receiver if it takes a record out of the selection.
    fn put(&mut self, record: KeyValue) -> Option<FeedEvent> {
        let previous = self.remember(&record);
        let was_delivered = previous.is_some();
        let was_optional = previous.is_some_and(|previous| previous.traits.is_some());

        let optional = self.as_optional(&record);
        let unselected = optional.filter(|optional| !self.selections.watched().includes(optional));
        let Some(unselected) = unselected else {
            return Some(FeedEvent::Upsert(record));
        };
        if was_optional && self.selections.follow_relabelled(&unselected) {
            return Some(FeedEvent::Upsert(record));
        }

        let deletion = self.delete(record.key, record.mod_revision);
        if was_delivered { deletion } else { None }
    }

    fn delete(&mut self, key: String, revision: i64) -> Option<FeedEvent> {
        self.forget(&key)?;
        Some(FeedEvent::Delete { key, revision })
    }

    fn progress(&mut self, header: Header, requested: bool) -> Vec<FeedEvent> {
        if !self.check_history(header) {
            return Vec::new();
        }

        self.failures = 0;
        self.interrupted = false;
        self.is_catching_up = false;
        self.highest = header.revision;

        // Unlike an old etcd, a store that applies selections answers a progress request only after
        // all events. A watch with few events has to advance, because added records cannot be listed
        // at a revision that has been compacted.
        if !requested || self.selections.is_supported() {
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
