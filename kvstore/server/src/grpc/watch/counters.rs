//! Counts watch streams, watches and watch events for the `/metrics` endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::watched_selections::WatchedSelections;
use crate::watching_users::WatchingUsers;

/// Watch metrics. Each counter is exact, but the counters are not read as a consistent snapshot.
#[derive(Debug, Default)]
pub struct WatchCounters {
    streams: AtomicI64,
    watchers: AtomicI64,
    slow_watchers: AtomicI64,
    pending_events: AtomicI64,
    events: AtomicU64,
    wakes: AtomicU64,
    users: WatchingUsers,
    selections: WatchedSelections,
}

/// What a gauge in [`WatchCounters`] counts: streams, watches, or watches that are catching up.
#[derive(Clone, Copy, Debug)]
pub(super) enum Gauge {
    Stream,
    Watcher,
    SlowWatcher,
}

/// A guard that keeps a watch stream or a watch counted in a metrics gauge until it is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    counters: Arc<WatchCounters>,
    kind: Gauge,
}

impl WatchCounters {
    /// The users that have an open watch stream.
    pub const fn users(&self) -> &WatchingUsers {
        &self.users
    }

    /// The records of other clusters that the open watches have selected.
    pub const fn selections(&self) -> &WatchedSelections {
        &self.selections
    }

    /// The number of open watch streams, exported as etcd's
    /// `etcd_debugging_mvcc_watch_stream_total`.
    pub fn streams(&self) -> i64 {
        self.streams.load(Ordering::Relaxed)
    }

    /// The number of active watches, exported as etcd's `etcd_debugging_mvcc_watcher_total`.
    pub fn watchers(&self) -> i64 {
        self.watchers.load(Ordering::Relaxed)
    }

    /// The number of watches that are reading the store's history to catch up, exported as etcd's
    /// `etcd_debugging_mvcc_slow_watcher_total`.
    pub fn slow_watchers(&self) -> i64 {
        self.slow_watchers.load(Ordering::Relaxed)
    }

    /// The number of watch events that are waiting to be sent, exported as etcd's
    /// `etcd_debugging_mvcc_pending_events_total`.
    pub fn pending_events(&self) -> i64 {
        self.pending_events.load(Ordering::Relaxed)
    }

    /// The number of watch events that were sent, exported as etcd's
    /// `etcd_debugging_mvcc_events_total`.
    pub fn events(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }

    /// The number of times that a stream was woken because a store change may match one of its
    /// watches.
    pub fn wakes(&self) -> u64 {
        self.wakes.load(Ordering::Relaxed)
    }
}

impl WatchCounters {
    /// Increments a gauge until the returned value is dropped.
    pub(super) fn count(self: &Arc<Self>, kind: Gauge) -> Counted {
        self.gauge(kind).fetch_add(1, Ordering::Relaxed);
        Counted {
            counters: Arc::clone(self),
            kind,
        }
    }

    fn gauge(&self, kind: Gauge) -> &AtomicI64 {
        match kind {
            Gauge::Stream => &self.streams,
            Gauge::Watcher => &self.watchers,
            Gauge::SlowWatcher => &self.slow_watchers,
        }
    }

    pub(super) fn add_pending(&self, delta: i64) {
        self.pending_events.fetch_add(delta, Ordering::Relaxed);
    }

    pub(super) fn sent(&self, events: usize) {
        self.events.fetch_add(events as u64, Ordering::Relaxed);
    }

    pub(super) fn woken(&self) {
        self.wakes.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.counters
            .gauge(self.kind)
            .fetch_sub(1, Ordering::Relaxed);
    }
}
