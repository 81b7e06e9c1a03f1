//! The watches of one stream, and how far each is. Decides what to send next, but sends nothing itself.
//!
//! ```text
//! create ─► unsynced ── step ─► events ─► unsynced or synced
//!   │         ▲           └───► compacted ─► ended
//!   │         │ events were dropped
//!   └──────► synced ◄─► events from the hub ── step ─► events
//! ```
//!
//! Invariants:
//! - Of the events that a watch has not received, those that the hub has found are kept, within bounds. All
//!   others are in the history of the store.
//! - A synced watch without pending events has received everything up to the hub's position at the last read
//!   of the inbox. It costs nothing until the hub finds an event.
//! - Progress covers only events that were sent before: no watch steps while events are being sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_store::{Event, KeyRange, Store, WatchFilter, WatchStep, Watcher};

use super::super::proto::etcdserverpb as pb;
use super::counters::{Counted, Kind};
use super::delivery::Delivery;
use super::hub::{HubStream, Registration};
use crate::access::{AccessError, Permissions};
use crate::engine::Engine;
use crate::planted::{PlantedBug, planted};

/// The watch ID in responses about the whole stream, or about a watch that was not created.
pub(super) const NO_WATCH: i64 = -1;

/// Watches that are checked before other streams get their turn.
const WATCHES_PER_TURN: usize = 128;

/// Short reads of the store.
pub(super) trait ReadStore {
    fn read<R>(&self, read: impl FnOnce(&Store) -> R) -> R;
}

impl ReadStore for Engine {
    fn read<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        Self::read(self, read)
    }
}

/// All watches of a stream.
#[derive(Debug)]
pub(super) struct Watches {
    by_id: BTreeMap<i64, Watch>,
    next_id: i64,
    /// Watches that may have something to send, each once. Some may have ended since.
    due: VecDeque<i64>,
    /// Number of synced watches with pending events.
    with_pending: usize,
    /// The hub's position when the inbox was read last.
    position: i64,
    /// A request for progress waits until all watches have received this revision.
    requested_progress: Option<i64>,
    hub_stream: HubStream,
}

#[derive(Debug)]
struct Watch {
    watcher: Watcher,
    range: KeyRange,
    /// The first revision that the client wants to receive; 0 if it named none.
    start: i64,
    fragment: bool,
    /// Whether events were sent since the last progress notification; `None` if the client wants none.
    sent_since_progress: Option<bool>,
    sync_state: SyncState,
    /// Whether it is in [`Watches::due`].
    due: bool,
    _registration: Registration,
}

#[derive(Debug)]
enum SyncState {
    /// The watch reads the history.
    Unsynced { _slow: Counted },
    /// The watch has received everything but these events, which the hub has found.
    Synced(Vec<Event>),
}

/// What to send next.
#[derive(Debug)]
pub(super) enum Output {
    /// Events for one watch.
    Events(Delivery),
    /// A response without events, with the revision of the store.
    Message(i64, pb::WatchResponse),
}

impl Watch {
    /// Returns the revision up to which the watch has received everything, if a progress notification may
    /// name it.
    fn progress(&self, position: i64) -> Option<i64> {
        let SyncState::Synced(pending) = &self.sync_state else {
            return None;
        };
        let received = position.max(self.watcher.next_revision() - 1);
        // As in etcd's newer versions, a watch of the future receives no progress before its start.
        (pending.is_empty() && received >= self.start).then_some(received)
    }
}

impl Watches {
    pub(super) fn new(hub_stream: HubStream) -> Self {
        Self {
            by_id: BTreeMap::new(),
            next_id: 0,
            due: VecDeque::new(),
            with_pending: 0,
            position: 0,
            requested_progress: None,
            hub_stream,
        }
    }

    pub(super) fn hub_stream(&self) -> &HubStream {
        &self.hub_stream
    }

    /// Whether there may be something to send.
    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty() || self.progress().is_some()
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Whether a watch wants progress notifications.
    pub(super) fn want_progress(&self) -> bool {
        self.by_id
            .values()
            .any(|watch| watch.sent_since_progress.is_some())
    }

    /// Creates a watch. The response contains the error if that fails.
    pub(super) fn create(
        &mut self,
        store: &impl ReadStore,
        request: pb::WatchCreateRequest,
        permissions: Result<Arc<Permissions>, AccessError>,
    ) -> Output {
        let mut response = pb::WatchResponse {
            created: true,
            ..pb::WatchResponse::default()
        };
        let revision = match self.try_create(store, request, permissions) {
            Ok((id, revision)) => {
                response.watch_id = id;
                revision
            }
            Err(reason) => {
                response.watch_id = NO_WATCH;
                response.canceled = true;
                response.cancel_reason = reason;
                store.read(Store::revision)
            }
        };
        Output::Message(revision, response)
    }

    fn try_create(
        &mut self,
        store: &impl ReadStore,
        request: pb::WatchCreateRequest,
        permissions: Result<Arc<Permissions>, AccessError>,
    ) -> Result<(i64, i64), String> {
        use pb::watch_create_request::FilterType;
        // An empty key means the first one.
        let key = if request.key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            request.key
        };
        let range = KeyRange::new(key, request.range_end);
        permissions
            .and_then(|permissions| permissions.read(&range))
            .map_err(refusal)?;
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        if request.start_revision < 0 {
            return Err("mvcc: required revision has been compacted".to_owned());
        }
        let id = match request.watch_id {
            0 => self.free_id(),
            id if self.by_id.contains_key(&id) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            id => id,
        };
        let filters = |filter: FilterType| request.filters.contains(&filter.into());
        let filter = WatchFilter {
            no_put: filters(FilterType::Noput),
            no_delete: filters(FilterType::Nodelete),
        };
        // Registered before the store is read: the hub will find every later change.
        let registration = self.hub_stream.register(id, range.clone(), filter);
        let (revision, watcher) = store.read(|store| {
            let watcher = Watcher::new(
                store,
                range.clone(),
                request.start_revision,
                filter,
                request.prev_kv,
            );
            (store.revision(), watcher)
        });
        let is_unsynced = watcher.next_revision() <= revision;
        let sync_state = if is_unsynced {
            self.unsynced()
        } else {
            SyncState::Synced(Vec::new())
        };
        let watch = Watch {
            watcher,
            range,
            start: request.start_revision,
            fragment: request.fragment,
            sent_since_progress: request.progress_notify.then_some(false),
            sync_state,
            due: is_unsynced,
            _registration: registration,
        };
        self.by_id.insert(id, watch);
        if is_unsynced {
            self.due.push_back(id);
        }
        Ok((id, revision))
    }

    fn unsynced(&self) -> SyncState {
        SyncState::Unsynced {
            _slow: self.hub_stream.counters().count(Kind::SlowWatcher),
        }
    }

    fn free_id(&mut self) -> i64 {
        while self.by_id.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn remove(&mut self, id: i64) -> Option<Watch> {
        let watch = self.by_id.remove(&id)?;
        if matches!(&watch.sync_state, SyncState::Synced(pending) if !pending.is_empty()) {
            self.with_pending -= 1;
        }
        Some(watch)
    }

    /// Ends a watch on request of the client. An unknown ID is no error.
    pub(super) fn cancel(&mut self, store: &impl ReadStore, id: i64) -> Option<Output> {
        self.remove(id)?;
        let response = pb::WatchResponse {
            watch_id: id,
            canceled: true,
            ..pb::WatchResponse::default()
        };
        Some(Output::Message(store.read(Store::revision), response))
    }

    /// Ends the watches that the user is no longer allowed to have.
    pub(super) fn cancel_forbidden(
        &mut self,
        store: &impl ReadStore,
        permissions: &Result<Arc<Permissions>, AccessError>,
    ) -> Vec<Output> {
        let refused = |watch: &Watch| {
            let allowed = permissions.as_ref().map_err(|error| *error);
            allowed
                .and_then(|permissions| permissions.read(&watch.range))
                .err()
        };
        let refused: Vec<(i64, AccessError)> = self
            .by_id
            .iter()
            .filter_map(|(id, watch)| Some((*id, refused(watch)?)))
            .collect();
        let revision = store.read(Store::revision);
        let mut ended = Vec::new();
        for (id, error) in refused {
            self.remove(id);
            let response = pb::WatchResponse {
                watch_id: id,
                canceled: true,
                cancel_reason: refusal(error),
                ..pb::WatchResponse::default()
            };
            ended.push(Output::Message(revision, response));
        }
        ended
    }

    /// Distributes the contents of the inbox, once all earlier events were sent.
    pub(super) fn take_inbox(&mut self) {
        if self.with_pending > 0 {
            return;
        }
        let (position, inbox) = self.hub_stream.take();
        self.position = position;
        if let Some(first) = inbox.all_unsynced {
            let ids: Vec<i64> = self.by_id.keys().copied().collect();
            for id in ids {
                self.mark_unsynced(id, inbox.unsynced.get(&id).copied().unwrap_or(first));
            }
        } else {
            for (id, first) in inbox.unsynced {
                self.mark_unsynced(id, first);
            }
        }
        for (id, event) in inbox.events {
            let Some(watch) = self.by_id.get_mut(&id) else {
                continue;
            };
            // An unsynced watch reads the event from the history. It has seen those before its next revision.
            if event.revision() < watch.watcher.next_revision() {
                continue;
            }
            let SyncState::Synced(pending) = &mut watch.sync_state else {
                continue;
            };
            if planted(PlantedBug::EventDropped) && event.revision() % 3 == 0 {
                continue;
            }
            if pending.is_empty() {
                self.with_pending += 1;
                watch.due = true;
                self.due.push_back(id);
            }
            if planted(PlantedBug::EventRepeated) && event.revision() % 3 == 0 {
                pending.push(event.clone());
            }
            pending.push(event);
        }
    }

    /// Makes a watch read the history from revision `first` on.
    fn mark_unsynced(&mut self, id: i64, first: i64) {
        let unsynced = self.unsynced();
        let Some(watch) = self.by_id.get_mut(&id) else {
            return;
        };
        if let SyncState::Synced(_) = watch.sync_state {
            watch.watcher.skip_to(first);
            watch.sync_state = unsynced;
            watch.due = true;
            self.due.push_back(id);
        }
    }

    /// Handles a request for progress: a response follows when all watches have received what is in the store
    /// now. Without a watch there is none, as in etcd.
    pub(super) fn request_progress(&mut self, store: &impl ReadStore) {
        if self.by_id.is_empty() {
            return;
        }
        let revision = store.read(Store::revision);
        self.requested_progress = Some(revision);
        self.hub_stream.advance_to(revision);
        self.take_inbox();
        self.wake_for_progress();
    }

    /// Returns progress notifications for the watches that want them and have received no event since the
    /// last ones.
    pub(super) fn notify_progress(&mut self, store: &impl ReadStore) -> Vec<Output> {
        self.hub_stream.advance_to(store.read(Store::revision));
        self.take_inbox();
        let mut outputs = Vec::new();
        for (id, watch) in &mut self.by_id {
            let progress = watch.progress(self.position);
            let Some(has_sent) = &mut watch.sent_since_progress else {
                continue;
            };
            let is_idle = !std::mem::replace(has_sent, false);
            if let Some(revision) = progress.filter(|_| is_idle) {
                let response = pb::WatchResponse {
                    watch_id: *id,
                    ..pb::WatchResponse::default()
                };
                outputs.push(Output::Message(revision, response));
            }
        }
        outputs
    }

    /// Advances the watches that are due, until one has something to send or enough were checked for one
    /// turn.
    pub(super) fn step(&mut self, store: &impl ReadStore) -> Option<Output> {
        self.take_inbox();
        for _ in 0..WATCHES_PER_TURN {
            let Some(id) = self.due.pop_front() else {
                break;
            };
            let Some(watch) = self.by_id.get_mut(&id).filter(|watch| watch.due) else {
                continue;
            };
            watch.due = false;
            let step = match &mut watch.sync_state {
                SyncState::Synced(pending) => {
                    let (events, position) = (std::mem::take(pending), self.position);
                    self.with_pending -= 1;
                    let watcher = &mut watch.watcher;
                    WatchStep::Events(if watcher.wants_previous() {
                        store.read(|store| watcher.batch(events, position, Some(store)))
                    } else {
                        watcher.batch(events, position, None)
                    })
                }
                SyncState::Unsynced { .. } => {
                    let (step, newest) =
                        store.read(|store| (watch.watcher.step(store), store.revision()));
                    if watch.watcher.next_revision() > newest {
                        watch.sync_state = SyncState::Synced(Vec::new());
                    } else {
                        // Queued again after the others that are due.
                        watch.due = true;
                        self.due.push_back(id);
                    }
                    step
                }
            };
            match step {
                WatchStep::UpToDate(_) | WatchStep::Waiting => {}
                // It has read as much of the history as one turn may.
                WatchStep::Behind => return None,
                WatchStep::Events(batch) => {
                    watch.sent_since_progress = watch.sent_since_progress.map(|_| true);
                    self.hub_stream.counters().sent(batch.events.len());
                    return Some(Output::Events(Delivery::new(id, watch.fragment, batch)));
                }
                WatchStep::Compacted(oldest) => {
                    self.remove(id);
                    let response = pb::WatchResponse {
                        watch_id: id,
                        canceled: true,
                        compact_revision: oldest,
                        ..pb::WatchResponse::default()
                    };
                    // As in etcd, without a revision.
                    return Some(Output::Message(0, response));
                }
            }
        }
        let progress = self.progress();
        self.wake_for_progress();
        let revision = progress?;
        self.requested_progress = None;
        let response = pb::WatchResponse {
            watch_id: NO_WATCH,
            ..pb::WatchResponse::default()
        };
        Some(Output::Message(revision, response))
    }

    /// Returns the revision that all watches have received, once that answers the request for progress.
    fn progress(&self) -> Option<i64> {
        let requested = self.requested_progress.filter(|_| self.due.is_empty())?;
        // `None` is the minimum: an unsynced watch delays the response.
        let received = self
            .by_id
            .values()
            .map(|watch| watch.progress(self.position))
            .min()?;
        // A watch of the future must not receive progress from before its start.
        let started = |revision: i64| self.by_id.values().all(|watch| watch.start <= revision);
        received.filter(|revision| *revision >= requested && started(*revision))
    }

    /// If a requested progress response only waits for the hub, asks the hub to wake the stream.
    fn wake_for_progress(&mut self) {
        let Some(requested) = self.requested_progress.filter(|_| !self.is_due()) else {
            return;
        };
        let start = self
            .by_id
            .values()
            .map(|watch| watch.start)
            .max()
            .unwrap_or(requested);
        self.hub_stream.wake_at(requested.max(start));
    }
}

/// Returns an error in the form that etcd uses in watch responses: that of its Go client.
fn refusal(error: AccessError) -> String {
    let code = match error {
        AccessError::Anonymous | AccessError::OldRevision => "InvalidArgument",
        AccessError::InvalidToken => "Unauthenticated",
        // As in etcd, a deleted user gets the same code.
        AccessError::Denied | AccessError::UserNotFound => "PermissionDenied",
    };
    format!("rpc error: code = {code} desc = {error}")
}

#[cfg(test)]
mod tests;
