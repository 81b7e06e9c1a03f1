//! Statistics about the traffic with each other member.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::Poll;

use tokio::time::Instant;

use crate::engine::counters::{Counter, Durations};

/// Statistics about the traffic with one remote member since the local member started.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The number of bytes sent to the member, exported as etcd's
    /// `etcd_network_peer_sent_bytes_total`.
    pub sent_bytes: Counter,
    /// The number of bytes received from the member, exported as etcd's
    /// `etcd_network_peer_received_bytes_total`.
    pub received_bytes: Counter,
    /// The number of failed calls to the member, exported as etcd's
    /// `etcd_network_peer_sent_failures_total`.
    pub sent_failures: Counter,
    /// The number of invalid log entries and interrupted streams from the member, exported as
    /// etcd's `etcd_network_peer_received_failures_total`.
    pub received_failures: Counter,
    /// The round-trip times of the leader's heartbeats, exported as etcd's
    /// `etcd_network_peer_round_trip_time_seconds`.
    pub round_trips: Durations,
    /// The error message of the last call to the member, or an empty string if the call succeeded.
    last_error: Mutex<String>,
}

impl Traffic {
    /// Counts a failed call to the member, and stores its error message.
    pub(in crate::engine) fn record_error(&self, error: String) {
        self.sent_failures.add(1);
        *self
            .last_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = error;
    }

    pub(in crate::engine) fn record_success(&self) {
        self.last_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
    }

    /// Why the last call to the member failed. Empty if it succeeded.
    pub(in crate::engine) fn last_error(&self) -> String {
        self.last_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Counts the bytes of a connection, once the member at the other end is known.
#[derive(Clone, Debug, Default)]
pub(super) struct ByteCounter(Arc<OnceLock<Arc<Traffic>>>);

impl ByteCounter {
    pub(super) fn new(traffic: Arc<Traffic>) -> Self {
        Self(Arc::new(OnceLock::from(traffic)))
    }

    /// Sets which Raft member is at the other end of the connection, so that further bytes count
    /// towards that member's statistics. Only the first call has an effect.
    pub(super) fn set_member(&self, traffic: impl FnOnce() -> Arc<Traffic>) {
        self.0.get_or_init(traffic);
    }

    /// Adds the bytes of a successful socket write to the sent-bytes counter, and returns the write
    /// result unchanged.
    pub(super) fn count_written(
        &self,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let (Poll::Ready(Ok(bytes)), Some(traffic)) = (&written, self.0.get()) {
            traffic.sent_bytes.add(*bytes as u64);
        }
        written
    }

    pub(super) fn add_received(&self, bytes: usize) {
        if let Some(traffic) = self.0.get() {
            traffic.received_bytes.add(bytes as u64);
        }
    }
}

/// Measures the round-trip times of heartbeats on a stream whose responses arrive in request order.
#[derive(Clone, Debug)]
pub(in crate::engine) struct RoundTripTimer {
    traffic: Arc<Traffic>,
    sent: Arc<Mutex<VecDeque<Instant>>>,
}

impl RoundTripTimer {
    pub(in crate::engine) fn new(traffic: Arc<Traffic>) -> Self {
        Self {
            traffic,
            sent: Arc::default(),
        }
    }

    pub(in crate::engine) fn request_sent(&self) {
        self.sent
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push_back(Instant::now());
    }

    pub(in crate::engine) fn response_received(&self) {
        let sent = self
            .sent
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pop_front();
        if let Some(sent) = sent {
            self.traffic.round_trips.observe(sent.elapsed());
        }
    }
}
