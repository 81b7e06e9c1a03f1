//! Holds the state built from the Raft log, and the channels that notify other tasks of changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use landbridge_kvstore_store::auth::AuthStore;
use landbridge_kvstore_store::{LeaseClock, LeaseId, Store};
use tokio::sync::{Notify, watch};
use tracing::warn;

use super::State;
use super::apply_batch::ApplyBatch;
use crate::engine::alarms::AlarmKind;
use crate::engine::change_feed::ChangeFeed;
use crate::engine::compaction::Compactions;
use crate::engine::counters::Counters;
use crate::engine::lease_time::LeaseTime;
use crate::engine::proposals::Waiters;
use crate::engine::tokens::Tokens;
use crate::engine::types::{Payload, Proposal};
use crate::engine::{Command, EngineOptions, Outcome};
use crate::platform::Clock;

/// The approximate size in bytes of a store without keys, which holds members, users and alarms.
const EMPTY_BYTES: u64 = 4 << 10;

/// State that all parts of an engine share. Locks are taken in the order of the fields.
#[derive(Debug)]
pub(in crate::engine) struct Shared {
    state: RwLock<State>,
    /// The queue of newly applied revisions, from which changes are dispatched to watches.
    pub(in crate::engine) feed: Arc<ChangeFeed>,
    /// The deadlines of all leases, or `None` if this member is not the leader.
    clock: Mutex<Option<LeaseClock>>,
    lease_time: LeaseTime,
    /// Wakes the lease expiry task when a lease is granted, because that lease may expire first.
    pub(in crate::engine) clock_changed: Notify,
    pub(in crate::engine) revisions: watch::Sender<i64>,
    /// Publishes the current users and roles whenever an applied log entry changes them.
    pub(in crate::engine) auth: watch::Sender<Arc<AuthStore>>,
    tokens: Mutex<Tokens>,
    token_clock: Arc<dyn Clock>,
    /// Publishes the index of the last applied log entry. Receivers are also woken when this member
    /// starts or stops tracking lease deadlines.
    pub(in crate::engine) applied: watch::Sender<u64>,
    /// Notified when a compaction request has been applied, so that the old history can be freed.
    pub(in crate::engine) compacted: Notify,
    /// Whether old revisions have been compacted, but their memory has not been freed yet.
    has_compacted_history: watch::Sender<bool>,
    compactions: Mutex<Compactions>,
    counters: Arc<Counters>,
    /// Requests that take this long to apply are logged.
    slow_apply: Duration,
    /// Size of the store in bytes after the last applied entry.
    size: AtomicU64,
    pub(in crate::engine) waiters: Arc<Waiters>,
    /// The term in which this member leads and has applied all earlier entries, or 0 if there is
    /// none.
    leading_term: AtomicU64,
}

impl Shared {
    /// Creates the engine's shared state from the `state` recovered at startup. `session`
    /// distinguishes this run of the member from earlier runs.
    pub(in crate::engine) fn new(
        state: State,
        member: u64,
        session: u64,
        EngineOptions {
            token_ttl,
            slow_apply,
            ..
        }: &EngineOptions,
        clock: &Arc<dyn Clock>,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            waiters: Arc::new(Waiters::new(member, session)),
            leading_term: AtomicU64::new(0),
            clock: Mutex::new(None),
            lease_time: LeaseTime::new(Arc::clone(clock)),
            clock_changed: Notify::new(),
            feed: Arc::new(ChangeFeed::new(state.store.revision())),
            auth: watch::Sender::new(Arc::clone(&state.auth)),
            tokens: Mutex::new(Tokens::new(*token_ttl)),
            token_clock: Arc::clone(clock),
            revisions: watch::Sender::new(state.store.revision()),
            applied: watch::Sender::new(state.last_applied.map_or(0, |last| last.index)),
            compacted: Notify::new(),
            has_compacted_history: watch::Sender::new(true),
            compactions: Mutex::new(Compactions::new(state.store.compacted_revision())),
            counters,
            slow_apply: *slow_apply,
            size: AtomicU64::new(state.store.size_bytes()),
            state: RwLock::new(state),
        }
    }

    pub(in crate::engine) fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state
            .read()
            .expect("the writer has not panicked, which would leave half a change")
    }

    fn clock(&self) -> MutexGuard<'_, Option<LeaseClock>> {
        self.clock.lock().expect("nothing that holds it panics")
    }

    /// Applies a batch of committed log entries under one write lock, and leaves `batch` empty.
    ///
    /// After releasing the lock, publishes the new revision, and only then sends the results to the
    /// callers of `propose` and to openraft.
    pub(super) fn apply(&self, batch: &mut ApplyBatch) {
        let mut caller_results = Vec::with_capacity(batch.requests);
        let mut raft_responders = Vec::with_capacity(batch.entries.len());
        let start_time = Instant::now();

        let revision;
        let index;
        let auth;
        {
            let mut state = self
                .state
                .write()
                .expect("the only writer has not panicked");
            for (entry, responder) in batch.entries.drain(..) {
                // Only entries proposed by this member have waiting callers, one per request.
                let waiters = match &entry.payload {
                    Payload::Normal(Proposal(batch)) => self.waiters.take(batch.origin),
                    Payload::Blank | Payload::Membership(_) => None,
                };
                let mut waiters = waiters.into_iter().flatten();
                state.apply(&entry, |store, command, applied| {
                    self.feed.record(store);
                    if let Ok(outcome) = &applied.outcome {
                        self.handle_outcome(store, command, outcome);
                    }
                    if let Some(waiter) = waiters.next() {
                        caller_results.push((waiter, applied));
                    }
                });
                raft_responders.extend(responder);
            }

            revision = state.store.revision();
            index = state.last_applied.map_or(0, |last| last.index);
            auth = Arc::clone(&state.auth);
            self.size.store(state.store.size_bytes(), Ordering::Relaxed);
        }

        self.record_metrics(batch, start_time);
        batch.requests = 0;
        batch.bytes = 0;
        batch.batches = 0;

        self.publish(revision, index, auth);
        for (waiter, applied) in caller_results {
            // A send error is ignored, because the caller may have stopped waiting for the result.
            drop(waiter.send(Ok(applied)));
        }
        for responder in raft_responders {
            responder.send(());
        }
    }

    /// Updates the metrics, pending compactions, lease deadlines and auth tokens after a command
    /// has been applied successfully.
    fn handle_outcome(&self, store: &Store, command: &Command, outcome: &Outcome) {
        self.counters.operations.count(outcome);
        if matches!(outcome, Outcome::Compacted) {
            self.compactions().add(store.compacted_revision());
            self.has_compacted_history.send_replace(true);
            self.compacted.notify_one();
        }
        self.update_clock(outcome, command);
        self.update_tokens(outcome);
    }

    /// Counts an applied batch, and logs a warning if applying it was slow.
    fn record_metrics(&self, batch: &ApplyBatch, start_time: Instant) {
        self.counters.requests_applied.add(batch.requests as u64);
        self.counters.bytes_applied.add(batch.bytes);
        self.counters.batches_applied.add(batch.batches);

        let took = start_time.elapsed();
        self.counters.applies.observe(took);
        if took >= self.slow_apply {
            let requests = batch.requests;
            warn!(requests, ?took, expected = ?self.slow_apply, "applying requests took long");
        }
    }

    /// Replaces the applied state with the state from a snapshot.
    pub(super) fn install(&self, state: State) {
        let revision = state.store.revision();
        let index = state.last_applied.map_or(0, |last| last.index);
        let auth = Arc::clone(&state.auth);
        {
            let mut current = self
                .state
                .write()
                .expect("the only writer has not panicked");
            self.feed.replace(&state.store);
            self.size.store(state.store.size_bytes(), Ordering::Relaxed);
            *self.compactions() = Compactions::new(state.store.compacted_revision());
            *current = state;
        }

        // The snapshot does not say which passwords were changed, so invalidate all tokens.
        self.tokens().clear();
        self.publish(revision, index, auth);
        self.waiters.abandon();
    }

    /// Notifies other tasks of the new permissions, revision and applied log index. Permissions go
    /// first, so that a reader never sees a change together with outdated permissions.
    fn publish(&self, revision: i64, index: u64, auth: Arc<AuthStore>) {
        self.auth.send_if_modified(|current| {
            let is_new = !Arc::ptr_eq(current, &auth);
            *current = auth;
            is_new
        });
        self.revisions
            .send_if_modified(|current| std::mem::replace(current, revision) != revision);
        self.applied.send_replace(index);
    }

    fn update_tokens(&self, outcome: &Outcome) {
        if let Outcome::Auth(outcome) = outcome {
            self.tokens().update(self.token_clock.now(), outcome);
        }
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().expect("nothing that holds it panics")
    }

    /// Returns the user that a simple (non-JWT) auth token belongs to, and extends the token's
    /// lifetime.
    pub(in crate::engine) fn token_user(&self, text: &str) -> Option<Arc<str>> {
        self.tokens().user(self.token_clock.now(), text)
    }

    fn update_clock(&self, outcome: &Outcome, command: &Command) {
        let (Outcome::LeaseGranted | Outcome::LeaseRevoked) = outcome else {
            return;
        };
        let mut clock = self.clock();
        let Some(clock) = &mut *clock else { return };
        match command {
            Command::LeaseGrant { id, ttl_seconds } => {
                clock.grant(self.lease_time.now(), *id, *ttl_seconds);
                self.clock_changed.notify_one();
            }
            Command::LeaseRevoke { id, .. } => clock.revoke(*id),
            _ => {}
        }
    }

    /// Returns the term in which this member leads and has applied all earlier entries, or else 0.
    pub(in crate::engine) fn leading_term(&self) -> u64 {
        self.leading_term.load(Ordering::Acquire)
    }

    pub(in crate::engine) fn has_clock(&self) -> bool {
        self.clock().is_some()
    }

    /// Starts tracking lease deadlines. Call this once this member is the leader in `term` and has
    /// applied all earlier log entries.
    pub(in crate::engine) fn start_clock(&self, extension: Duration, term: u64) {
        let state = self.state();
        let leases = state
            .store
            .leases()
            .filter_map(|id| Some((id, state.store.lease_ttl_seconds(id)?)));
        *self.clock() = Some(LeaseClock::start(self.lease_time.now(), extension, leases));
        self.leading_term.store(term, Ordering::Release);
        self.applied.send_modify(|_| {});
    }

    /// Stops tracking lease deadlines, because this member is no longer the leader.
    pub(in crate::engine) fn stop_clock(&self) {
        self.leading_term.store(0, Ordering::Release);
        *self.clock() = None;
        // Wake requests that are waiting for a lease to end, so that they notice the leader change.
        self.applied.send_modify(|_| {});
    }

    /// Calls `f` with the lease clock, which tracks lease deadlines, and with the current time for
    /// lease expiry. Returns `None` if this member is not the leader.
    pub(in crate::engine) fn with_clock<R>(
        &self,
        f: impl FnOnce(&mut LeaseClock, Instant) -> R,
    ) -> Option<R> {
        self.clock()
            .as_mut()
            .map(|clock| f(clock, self.lease_time.now()))
    }

    pub(in crate::engine) fn compactions(&self) -> MutexGuard<'_, Compactions> {
        self.compactions
            .lock()
            .expect("nothing that holds it panics")
    }

    /// Frees the compacted history of at most `max_keys` keys. Returns whether history remains to
    /// be freed.
    ///
    /// Frees nothing until the store checksum for each pending compaction has been computed from
    /// that history.
    pub(in crate::engine) fn compact_step(&self, max_keys: usize) -> bool {
        let mut state = self
            .state
            .write()
            .expect("the only writers have not panicked");
        if self.compactions().next().is_some() {
            return true;
        }

        let has_more_history = state.store.compact_step(max_keys);
        self.size.store(state.store.size_bytes(), Ordering::Relaxed);
        if !has_more_history {
            self.compactions().caught_up();
            // Signal the end of the compaction while still holding the state lock. Otherwise a new
            // compaction could start in between, and be reported as finished.
            self.has_compacted_history.send_replace(false);
        }
        has_more_history
    }

    /// Waits until no compacted history is in memory.
    pub(in crate::engine) async fn compaction_finished(&self) {
        // Ignore the result: the watch channel cannot close, because `self` owns its sender.
        let _ = self
            .has_compacted_history
            .subscribe()
            .wait_for(|has_history| !has_history)
            .await;
    }

    /// Returns the approximate size of the store in bytes.
    pub(in crate::engine) fn size_bytes(&self) -> u64 {
        EMPTY_BYTES + self.size.load(Ordering::Relaxed)
    }

    /// Whether the store refuses all changes because of a CORRUPT alarm.
    pub(in crate::engine) fn is_corrupt(&self) -> bool {
        self.state().alarms.has(AlarmKind::Corrupt)
    }

    pub(in crate::engine) fn has_lease(&self, id: LeaseId) -> bool {
        self.state().store.lease_ttl_seconds(id).is_some()
    }
}
