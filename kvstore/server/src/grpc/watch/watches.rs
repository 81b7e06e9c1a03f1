//! Tracks the watches of one stream and their progress, and decides which response to send next.
//!
//! The hub is the task that dispatches store changes to watch streams. A synced watch has caught up
//! with the store and gets its events from the hub. An unsynced watch reads the store's history.
//!
//! ```text
//! create ─► unsynced ── step ─► events ─► unsynced or synced
//!   │         ▲           └───► compacted ─► ended
//!   │         │ events were dropped
//!   └──────► synced ◄─► events from the hub ── step ─► events
//! ```
//!
//! Invariants:
//! - A bounded number of undelivered events that the hub has dispatched are buffered. A watch reads
//!   all other undelivered events from the store's history.
//! - A synced watch without pending events has received everything that had been dispatched when
//!   the stream last read its event buffer. Such a watch costs nothing until its next event.
//! - A progress notification covers only events that were already sent, because no watch advances
//!   while events are being sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_store::{Event, KeyRange, Store, WatchFilter, WatchStep, Watcher};

use super::super::proto::etcdserverpb as pb;
use super::counters::{Counted, Gauge};
use super::delivery::{Delivery, Format};
use super::hub::{HubStream, Registration};
use crate::access::{AccessError, Permissions};
use crate::engine::Engine;
use crate::grpc::selection::{self, Transition, WatchedRecords};
use crate::planted::{PlantedBug, planted};

/// The watch ID in responses about the whole stream, or about a watch that was not created.
pub(super) const NO_WATCH: i64 = -1;

/// The maximum number of watches that a gRPC stream checks for new events before it yields to other
/// streams.
const WATCHES_PER_TURN: usize = 128;

/// Gives read access to the store for the duration of a short closure.
pub(super) trait ReadStore {
    fn read<R>(&self, read: impl FnOnce(&Store) -> R) -> R;
}

impl ReadStore for Engine {
    fn read<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        Self::read(self, read)
    }
}

/// All watches that a client has created on one gRPC watch stream.
#[derive(Debug)]
pub(super) struct Watches {
    by_id: BTreeMap<i64, Watch>,
    next_id: i64,
    /// IDs of the watches that may have something to send, without duplicates. A watch may have
    /// been canceled since it was queued.
    due: VecDeque<i64>,
    /// The number of watches that have caught up with the store and have events waiting to be sent.
    with_pending: usize,
    /// The store revision up to which this stream has collected the events for its caught-up
    /// watches.
    position: i64,
    /// The revision that all watches must reach before the client's pending progress request is
    /// answered.
    requested_progress: Option<i64>,
    hub_stream: HubStream,
}

#[derive(Debug)]
struct Watch {
    watcher: Watcher,
    range: KeyRange,
    /// The optional records that the client wants, or `None` for all.
    selection: Option<Arc<WatchedRecords>>,
    /// The start revision that the client requested, or 0 if the client did not specify one.
    start: i64,
    format: Format,
    progress_notify: ProgressNotify,
    sync_state: SyncState,
    /// Whether the watch is in the stream's queue of watches that may have something to send.
    due: bool,
    _registration: Registration,
}

/// The state of a watch's periodic progress notifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProgressNotify {
    /// The client did not ask for progress notifications.
    Disabled,
    /// The watch has sent no event since the progress timer last fired, so it gets a progress
    /// notification at the next tick.
    Idle,
    /// The watch has sent events since the progress timer last fired, so it needs no progress
    /// notification at the next tick.
    EventsSent,
}

struct CreatedWatch {
    id: i64,
    /// The store's revision when the watch was created.
    revision: i64,
}

#[derive(Debug)]
enum SyncState {
    /// The watch is behind, and catches up by reading the store's history.
    Unsynced { _slow: Counted },
    /// The watch has caught up with the store, except for these events, which have not been sent
    /// yet.
    Synced(Vec<Event>),
}

/// The next item to send on a watch stream.
#[derive(Debug)]
pub(super) enum Output {
    /// A batch of key change events to send to one watch.
    Events(Delivery),
    /// A watch response without events, such as a progress notification, and the store revision for
    /// its header.
    Message(i64, pb::WatchResponse),
}

impl Watch {
    /// Returns the revision up to which the watch has received all events, or `None` if the watch
    /// may not get a progress notification yet.
    fn progress(&self, position: i64) -> Option<i64> {
        let SyncState::Synced(pending) = &self.sync_state else {
            return None;
        };
        let received = position.max(self.watcher.next_revision() - 1);
        // As in newer etcd versions, a watch gets no progress notification before its start
        // revision.
        (pending.is_empty() && received >= self.start).then_some(received)
    }

    /// Returns the watch's next events. A watch that has caught up returns its buffered events,
    /// which are complete up to `dispatched_revision`. Any other watch reads the store's history.
    fn next_events(&mut self, store: &impl ReadStore, dispatched_revision: i64) -> WatchStep {
        let watcher = &mut self.watcher;
        match &mut self.sync_state {
            SyncState::Synced(pending) => {
                let events = std::mem::take(pending);
                // Read the store only if the client asked for the previous values of changed keys.
                WatchStep::Events(if watcher.wants_previous() {
                    store.read(|store| watcher.batch(events, dispatched_revision, Some(store)))
                } else {
                    watcher.batch(events, dispatched_revision, None)
                })
            }
            SyncState::Unsynced { .. } => {
                let selection = self.selection.as_deref();
                let (step, store_revision) = store.read(|store| {
                    let step = only_selected(watcher.step(store), selection, store);
                    (step, store.revision())
                });
                if watcher.next_revision() > store_revision {
                    self.sync_state = SyncState::Synced(Vec::new());
                }
                step
            }
        }
    }

    /// Whether the watch has caught up with the store, and no longer reads the store's history.
    fn is_synced(&self) -> bool {
        matches!(self.sync_state, SyncState::Synced(_))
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

    /// Whether the stream may have events or a progress response to send.
    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty() || self.progress().is_some()
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns whether any watch on this stream has requested progress notifications.
    pub(super) fn want_progress(&self) -> bool {
        self.by_id
            .values()
            .any(|watch| watch.progress_notify != ProgressNotify::Disabled)
    }

    /// Creates a watch and returns the response for the client. If the watch cannot be created, the
    /// response reports it as canceled and gives the reason.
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
            Ok(CreatedWatch { id, revision }) => {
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

    /// Validates the request and creates the watch. The error is the cancel reason for the client.
    fn try_create(
        &mut self,
        store: &impl ReadStore,
        request: pb::WatchCreateRequest,
        permissions: Result<Arc<Permissions>, AccessError>,
    ) -> Result<CreatedWatch, String> {
        let filter = event_filter(&request);

        // An empty key stands for the smallest possible key.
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

        let selection = selection::decode(&request.record_selection)
            .map_err(|status| status.message().to_owned())?
            .map(|selection| Arc::new(WatchedRecords::new(selection)));
        let id = self.assign_id(request.watch_id)?;

        // Register the watch before reading the store, so that every later change is dispatched to
        // the watch.
        let registration = self
            .hub_stream
            .register(id, range.clone(), filter, selection.clone());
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

        // A watch that starts at an existing revision must first catch up from the store's history,
        // so it is queued for processing right away.
        let is_unsynced = watcher.next_revision() <= revision;
        let sync_state = if is_unsynced {
            self.unsynced()
        } else {
            SyncState::Synced(Vec::new())
        };
        let watch = Watch {
            watcher,
            range,
            selection,
            start: request.start_revision,
            format: Format {
                has_fragments: request.fragment,
                has_deltas: request.value_deltas,
            },
            progress_notify: if request.progress_notify {
                ProgressNotify::Idle
            } else {
                ProgressNotify::Disabled
            },
            sync_state,
            due: is_unsynced,
            _registration: registration,
        };

        self.by_id.insert(id, watch);
        if is_unsynced {
            self.due.push_back(id);
        }
        Ok(CreatedWatch { id, revision })
    }

    /// Returns the ID for a new watch: the ID that the client requested, or an unused ID if the
    /// client sent 0. Fails if the requested ID is already in use on this stream.
    fn assign_id(&mut self, requested_id: i64) -> Result<i64, String> {
        match requested_id {
            0 => Ok(self.free_id()),
            id if self.by_id.contains_key(&id) => {
                Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned())
            }
            id => Ok(id),
        }
    }

    fn unsynced(&self) -> SyncState {
        SyncState::Unsynced {
            _slow: self.hub_stream.counters().count(Gauge::SlowWatcher),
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

    /// Cancels a watch at the client's request. An unknown watch ID is ignored.
    pub(super) fn cancel(&mut self, store: &impl ReadStore, id: i64) -> Option<Output> {
        self.remove(id)?;
        let response = pb::WatchResponse {
            watch_id: id,
            canceled: true,
            ..pb::WatchResponse::default()
        };
        Some(Output::Message(store.read(Store::revision), response))
    }

    /// Cancels the watches on key ranges that the user may no longer read, and returns the
    /// cancellation responses for the client.
    pub(super) fn cancel_forbidden(
        &mut self,
        store: &impl ReadStore,
        permissions: &Result<Arc<Permissions>, AccessError>,
    ) -> Vec<Output> {
        let mut forbidden_watches = Vec::new();
        for (id, watch) in &self.by_id {
            let access = match permissions {
                Ok(permissions) => permissions.read(&watch.range),
                Err(error) => Err(*error),
            };
            if let Err(error) = access {
                forbidden_watches.push((*id, error));
            }
        }

        let revision = store.read(Store::revision);
        let mut cancellations = Vec::new();
        for (id, error) in forbidden_watches {
            self.remove(id);
            let response = pb::WatchResponse {
                watch_id: id,
                canceled: true,
                cancel_reason: refusal(error),
                ..pb::WatchResponse::default()
            };
            cancellations.push(Output::Message(revision, response));
        }
        cancellations
    }

    /// Moves events from the stream's event buffer to their watches. Does nothing while earlier
    /// events are waiting to be sent.
    pub(super) fn take_inbox(&mut self) {
        if self.with_pending > 0 {
            return;
        }

        let (position, inbox) = self.hub_stream.take();
        self.position = position;

        // Watches whose events were dropped from the buffer must catch up from the store's history.
        if let Some(first_revision) = inbox.all_unsynced {
            let ids: Vec<i64> = self.by_id.keys().copied().collect();
            for id in ids {
                self.mark_unsynced(
                    id,
                    inbox.unsynced.get(&id).copied().unwrap_or(first_revision),
                );
            }
        } else {
            for (id, first_revision) in inbox.unsynced {
                self.mark_unsynced(id, first_revision);
            }
        }

        for (id, event) in inbox.events {
            self.queue_event(id, event);
        }
    }

    /// Adds `event` to the unsent events of the watch `id`, and schedules that watch for sending.
    fn queue_event(&mut self, id: i64, event: Event) {
        let Some(watch) = self.by_id.get_mut(&id) else {
            return;
        };

        // Skip events that the watch has already seen. A watch that is still catching up skips all
        // events, because it reads them from the store's history.
        if event.revision() < watch.watcher.next_revision() {
            return;
        }
        let SyncState::Synced(pending) = &mut watch.sync_state else {
            return;
        };
        if planted(PlantedBug::EventDropped) && event.revision() % 3 == 0 {
            return;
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

    /// Makes a watch that was up to date catch up from the store's history, starting at
    /// `first_revision`.
    fn mark_unsynced(&mut self, id: i64, first_revision: i64) {
        let unsynced = self.unsynced();
        let Some(watch) = self.by_id.get_mut(&id) else {
            return;
        };
        if let SyncState::Synced(_) = watch.sync_state {
            watch.watcher.skip_to(first_revision);
            watch.sync_state = unsynced;
            watch.due = true;
            self.due.push_back(id);
        }
    }

    /// Handles a progress request. The response is sent when all watches have reached the store's
    /// current revision. As in etcd, a stream without watches gets no response.
    pub(super) fn request_progress(&mut self, store: &impl ReadStore) {
        if self.by_id.is_empty() {
            return;
        }

        let revision = store.read(Store::revision);
        self.requested_progress = Some(revision);
        self.hub_stream.advance_to(revision, store);
        self.take_inbox();
        self.wake_for_progress();
    }

    /// Returns progress notifications for the watches that asked for them and have received no
    /// event in the past interval.
    pub(super) fn notify_progress(&mut self, store: &impl ReadStore) -> Vec<Output> {
        self.hub_stream
            .advance_to(store.read(Store::revision), store);
        self.take_inbox();

        let mut outputs = Vec::new();
        for (id, watch) in &mut self.by_id {
            let progress = watch.progress(self.position);
            if watch.progress_notify == ProgressNotify::Disabled {
                continue;
            }

            let is_idle = watch.progress_notify == ProgressNotify::Idle;
            watch.progress_notify = ProgressNotify::Idle;
            if is_idle && let Some(revision) = progress {
                let response = pb::WatchResponse {
                    watch_id: *id,
                    ..pb::WatchResponse::default()
                };
                outputs.push(Output::Message(revision, response));
            }
        }
        outputs
    }

    /// Returns the next response to send on the watch stream, if one is ready.
    ///
    /// Checks the watches that may have something to send, until a watch produces a response or
    /// [`WATCHES_PER_TURN`] watches were checked. If no watch produces a response, tries to answer
    /// the client's pending progress request.
    pub(super) fn step(&mut self, store: &impl ReadStore) -> Option<Output> {
        self.take_inbox();

        for _ in 0..WATCHES_PER_TURN {
            let Some(id) = self.due.pop_front() else {
                break;
            };
            // Skip a watch that was canceled after it was queued.
            let Some(watch) = self.by_id.get_mut(&id).filter(|watch| watch.due) else {
                continue;
            };
            watch.due = false;

            // A watch that has caught up with the store is queued only if it has buffered events.
            // All of them are sent below, so stop counting it among the watches with unsent events.
            if watch.is_synced() {
                self.with_pending -= 1;
            }
            let step = watch.next_events(store, self.position);

            // Queue a watch that has not caught up yet again, behind the other waiting watches.
            if !watch.is_synced() {
                watch.due = true;
                self.due.push_back(id);
            }

            match step {
                WatchStep::UpToDate(_) | WatchStep::Waiting => {}
                // The watch has reached its limit for reading history in one step. Return, so that
                // the stream can yield to other tasks.
                WatchStep::Behind => return None,
                WatchStep::Events(batch) => {
                    if watch.progress_notify == ProgressNotify::Idle {
                        watch.progress_notify = ProgressNotify::EventsSent;
                    }
                    self.hub_stream.counters().sent(batch.events.len());
                    return Some(Output::Events(Delivery::new(id, watch.format, batch)));
                }
                WatchStep::Compacted(oldest_revision) => {
                    self.remove(id);
                    return Some(compacted_response(id, oldest_revision));
                }
            }
        }

        self.take_progress_response()
    }

    /// Answers a pending progress request if all watches have reached the requested revision.
    fn take_progress_response(&mut self) -> Option<Output> {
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

    /// Returns the revision that all watches have reached, if it satisfies a pending progress
    /// request.
    fn progress(&self) -> Option<i64> {
        let requested_revision = self.requested_progress?;
        if !self.due.is_empty() {
            return None;
        }

        // `None` sorts before any revision, so a single watch that is still catching up delays the
        // progress response.
        let received_revision = self
            .by_id
            .values()
            .map(|watch| watch.progress(self.position))
            .min()?;

        // A watch must not get a progress notification for a revision before its start revision.
        let all_watches_started =
            |revision: i64| self.by_id.values().all(|watch| watch.start <= revision);
        received_revision
            .filter(|revision| *revision >= requested_revision && all_watches_started(*revision))
    }

    /// Schedules a wake-up of an idle stream for when enough store revisions have been dispatched
    /// to answer the client's pending progress request.
    fn wake_for_progress(&mut self) {
        let Some(requested_revision) = self.requested_progress else {
            return;
        };
        if self.is_due() {
            return;
        }

        let latest_start = self
            .by_id
            .values()
            .map(|watch| watch.start)
            .max()
            .unwrap_or(requested_revision);
        self.hub_stream
            .wake_at(requested_revision.max(latest_start));
    }
}

/// Removes the events about records outside `selection` from a step through the store's history.
fn only_selected(step: WatchStep, selection: Option<&WatchedRecords>, store: &Store) -> WatchStep {
    let Some(selection) = selection else {
        return step;
    };
    let WatchStep::Events(mut batch) = step else {
        return step;
    };

    batch.events.retain(|(event, _)| {
        !Transition::may_be_limited(event)
            || Transition::read(event, store)
                .audience()
                .includes(selection)
    });
    if batch.events.is_empty() {
        WatchStep::Behind
    } else {
        WatchStep::Events(batch)
    }
}

/// Returns the filter for the event types (puts or deletes) that a watch request excludes.
fn event_filter(request: &pb::WatchCreateRequest) -> WatchFilter {
    use pb::watch_create_request::FilterType;

    let has_filter = |filter: FilterType| request.filters.contains(&filter.into());
    WatchFilter {
        no_put: has_filter(FilterType::Noput),
        no_delete: has_filter(FilterType::Nodelete),
    }
}

/// Builds the response that cancels a watch because the revisions it needs have been compacted.
fn compacted_response(watch_id: i64, oldest_revision: i64) -> Output {
    let response = pb::WatchResponse {
        watch_id,
        canceled: true,
        compact_revision: oldest_revision,
        ..pb::WatchResponse::default()
    };
    // As in etcd, the header of a compaction response carries no revision.
    Output::Message(0, response)
}

/// Formats an access error as a cancel reason. Like etcd, it uses the Go gRPC client's error
/// format.
fn refusal(error: AccessError) -> String {
    let code = match error {
        AccessError::Anonymous | AccessError::OldRevision => "InvalidArgument",
        AccessError::InvalidToken => "Unauthenticated",
        // As in etcd, a watch by a user who no longer exists is refused with `PermissionDenied`.
        AccessError::Denied | AccessError::UserNotFound => "PermissionDenied",
    };
    format!("rpc error: code = {code} desc = {error}")
}

#[cfg(test)]
mod tests;
