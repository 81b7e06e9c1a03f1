//! Limits the memory that slow clients take: for responses they have not read, and for requests they have not
//! finished.
//!
//! ```text
//! request ─► RequestBuffer::set(): refused beyond the limit
//!         ─► wait_for_room() ─► response ─► track_response() ─► kernel
//! ```
//!
//! Invariants:
//! - A response counts from when it is built until its last byte is written to the kernel or its
//!   stream ends. No further response is built from the store while the per-connection limit or
//!   the global limit is reached.
//! - Streams, such as watches and lease renewals, wait only for unread stream responses. Otherwise
//!   large reads on the same connection would delay them. A connection can thus use twice its limit.
//! - A large request counts from its arrival until it is answered. Beyond the limit the request is
//!   rejected, because leaving it unread would block the other requests on its connection.
//! - When a request waits or is rejected because of the global limit, connections that hold memory
//!   and have neither read nor sent anything for [`STALL_TIMEOUT`] are closed.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Responses below this size in bytes do not count against the buffer limit, because they use
/// little more memory than their HTTP/2 stream.
const MIN_COUNTED_RESPONSE: usize = 1 << 10;
/// Requests below this size in bytes do not count against the buffer limit, because they use little
/// more memory than their HTTP/2 stream.
pub(crate) const MIN_COUNTED_REQUEST: usize = 64 << 10;
/// How long a connection may make no progress while others wait for the memory it holds.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a task that is waiting for buffer space checks for stalled connections.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// One connection may use `1 / CONNECTION_SHARE` of the response limit.
const CONNECTION_SHARE: usize = 8;

/// The global buffer limit across all connections. Clones share the same counters.
#[derive(Clone, Debug)]
pub(crate) struct BufferLimit(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The global buffer limit in bytes. It applies to responses and to requests separately.
    limit: usize,
    response_bytes: AtomicUsize,
    request_bytes: AtomicUsize,
    started: Instant,
    connections: Mutex<Vec<Weak<Connection>>>,
    response_read: Notify,
}

/// Tracks the buffered bytes of one connection. Clones share the same counters.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionBuffers(Arc<Connection>);

#[derive(Debug)]
struct Connection {
    shared: Arc<Shared>,
    response_bytes: AtomicUsize,
    /// The part of `response_bytes` that belongs to on-demand responses, which are built piece by
    /// piece as the client reads them.
    on_demand_bytes: AtomicUsize,
    request_bytes: AtomicUsize,
    /// When the client last read or sent something, in milliseconds since the server started.
    last_progress: AtomicU64,
    response_read: Arc<Notify>,
    close: CancellationToken,
}

/// Whether a response is built all at once, or piece by piece as the client reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Built {
    /// The whole response is built at once, after waiting for buffer space with
    /// [`ConnectionBuffers::wait_for_room`].
    AtOnce,
    /// The response is streamed, and each part is built only when
    /// [`ConnectionBuffers::has_room_on_demand`] reports free buffer space.
    OnDemand,
}

/// The limit for buffered requests is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BufferLimitExceeded;

impl BufferLimit {
    /// Allows about `limit` bytes of buffered responses, and another `limit` bytes of buffered
    /// requests.
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(Shared {
            limit,
            response_bytes: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            started: Instant::now(),
            connections: Mutex::default(),
            response_read: Notify::new(),
        }))
    }

    /// Starts tracking a connection. `close` is canceled if the connection has to be closed as
    /// stalled.
    pub(crate) fn add_connection(&self, close: CancellationToken) -> ConnectionBuffers {
        let connection = Arc::new(Connection {
            shared: Arc::clone(&self.0),
            response_bytes: AtomicUsize::new(0),
            on_demand_bytes: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            last_progress: AtomicU64::new(self.0.now()),
            response_read: Arc::default(),
            close,
        });

        let mut connections = self
            .0
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(Arc::downgrade(&connection));
        ConnectionBuffers(connection)
    }
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn is_full(&self) -> bool {
        self.response_bytes.load(Relaxed) >= self.limit
    }

    /// Closes the connections that hold memory and make no progress.
    fn close_stalled(&self) {
        let stall_timeout = u64::try_from(STALL_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        let now = self.now();
        let connections = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);

        for connection in connections.iter().filter_map(Weak::upgrade) {
            let response_bytes = connection.response_bytes.load(Relaxed);
            let request_bytes = connection.request_bytes.load(Relaxed);
            let is_stalled =
                now.saturating_sub(connection.last_progress.load(Relaxed)) >= stall_timeout;
            if is_stalled && response_bytes + request_bytes > 0 && !connection.close.is_cancelled()
            {
                warn!(
                    response_bytes,
                    request_bytes,
                    "closing a stalled connection: other connections are waiting for its memory"
                );
                connection.close.cancel();
            }
        }
    }
}

impl ConnectionBuffers {
    /// Waits until the buffer limits allow building a response. The response must be tracked before
    /// the task awaits anything else, or many waiting tasks would build their responses at once.
    pub(crate) async fn wait_for_room(&self) {
        let Connection { shared, .. } = &*self.0;
        while self.is_full() || shared.is_full() {
            // Subscribe to "response read" notifications before checking the buffer limits again,
            // so that no wake-up is missed.
            let read_on_this_connection = self.0.response_read.notified();
            let read_on_any_connection = shared.response_read.notified();
            let response_read = match (self.is_full(), shared.is_full()) {
                (true, _) => read_on_this_connection,
                (false, true) => read_on_any_connection,
                (false, false) => return,
            };

            if timeout(STALL_CHECK_INTERVAL, response_read).await.is_err() && shared.is_full() {
                shared.close_stalled();
            }
        }
    }

    /// Returns whether the responses that the client has not read yet have reached the
    /// per-connection buffer limit.
    fn is_full(&self) -> bool {
        self.0.response_bytes.load(Relaxed) >= self.share()
    }

    /// Returns whether the buffer limit allows building the next part of a streamed response.
    pub(crate) fn has_room_on_demand(&self) -> bool {
        self.0.on_demand_bytes.load(Relaxed) < self.share()
    }

    fn share(&self) -> usize {
        self.0.shared.limit / CONNECTION_SHARE
    }

    /// Returns a future that completes when, or soon after, the client next reads a response and so
    /// frees buffer space.
    pub(crate) fn response_read(&self) -> OwnedNotified {
        Arc::clone(&self.0.response_read).notified_owned()
    }

    /// Counts a response, or a part of a response, against the buffer limit until the returned
    /// bytes are dropped.
    pub(crate) fn track_response(&self, bytes: Bytes, built: Built) -> Bytes {
        let len = bytes.len();
        if len < MIN_COUNTED_RESPONSE {
            return bytes;
        }

        if self.0.response_bytes.fetch_add(len, Relaxed) == 0 {
            // Restart the timer that detects clients that have stopped reading, because this client
            // had nothing to read until now.
            self.note_progress();
        }
        self.0.shared.response_bytes.fetch_add(len, Relaxed);
        if built == Built::OnDemand {
            self.0.on_demand_bytes.fetch_add(len, Relaxed);
        }

        Bytes::from_owner(TrackedResponse {
            bytes,
            built,
            buffers: self.clone(),
        })
    }

    /// Restarts the connection's stall timer, because the client has read or sent data.
    pub(crate) fn note_progress(&self) {
        self.0.last_progress.store(self.0.shared.now(), Relaxed);
    }
}

/// Response bytes that count against the buffer limit until they are sent and dropped.
struct TrackedResponse {
    bytes: Bytes,
    built: Built,
    buffers: ConnectionBuffers,
}

impl AsRef<[u8]> for TrackedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedResponse {
    fn drop(&mut self) {
        let Connection {
            shared,
            response_bytes,
            on_demand_bytes,
            response_read,
            ..
        } = &*self.buffers.0;
        if self.built == Built::OnDemand {
            on_demand_bytes.fetch_sub(self.bytes.len(), Relaxed);
        }
        response_bytes.fetch_sub(self.bytes.len(), Relaxed);
        shared.response_bytes.fetch_sub(self.bytes.len(), Relaxed);

        self.buffers.note_progress();
        response_read.notify_waiters();
        shared.response_read.notify_waiters();
    }
}

/// Counts the memory of one request against the buffer limit, from the arrival of its first bytes
/// until it is answered.
#[derive(Debug)]
pub(crate) struct RequestBuffer {
    buffers: ConnectionBuffers,
    counted: usize,
}

impl RequestBuffer {
    pub(crate) fn new(buffers: ConnectionBuffers) -> Self {
        Self {
            buffers,
            counted: 0,
        }
    }

    /// Updates how many bytes of the request count against the buffer limit. Small requests count
    /// as 0. If the global limit is exceeded, stalled connections are closed to free memory.
    ///
    /// # Errors
    /// [`BufferLimitExceeded`] if the request has grown and the per-connection or global limit is
    /// exceeded.
    pub(crate) fn set(&mut self, bytes: usize) -> Result<(), BufferLimitExceeded> {
        let bytes = if bytes < MIN_COUNTED_REQUEST {
            0
        } else {
            bytes
        };
        if bytes == 0 && self.counted == 0 {
            return Ok(());
        }

        let Connection {
            shared,
            request_bytes,
            ..
        } = &*self.buffers.0;
        self.buffers.note_progress();

        // Add the request's new size before subtracting its old size, so that other tasks never
        // underestimate the buffered bytes.
        let connection_bytes = request_bytes.fetch_add(bytes, Relaxed) + bytes - self.counted;
        let total_bytes = shared.request_bytes.fetch_add(bytes, Relaxed) + bytes - self.counted;
        request_bytes.fetch_sub(self.counted, Relaxed);
        shared.request_bytes.fetch_sub(self.counted, Relaxed);
        let has_grown = bytes > self.counted;
        self.counted = bytes;

        if total_bytes > shared.limit {
            shared.close_stalled();
        }

        // A single connection may use at most half of the buffer limit for requests.
        let exceeds_limit =
            connection_bytes > shared.limit.div_ceil(2) || total_bytes > shared.limit;
        if has_grown && exceeds_limit {
            return Err(BufferLimitExceeded);
        }
        Ok(())
    }
}

impl Drop for RequestBuffer {
    fn drop(&mut self) {
        let Connection {
            shared,
            request_bytes,
            ..
        } = &*self.buffers.0;
        request_bytes.fetch_sub(self.counted, Relaxed);
        shared.request_bytes.fetch_sub(self.counted, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(len: usize) -> Bytes {
        vec![7; len].into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_waits_while_its_share_is_unread() {
        let limit = BufferLimit::new(80_000);
        let add_connection = || limit.add_connection(CancellationToken::new());
        let greedy = add_connection();
        let other = add_connection();
        let unread = greedy.track_response(response(10_000), Built::AtOnce);
        assert_eq!(unread, response(10_000));
        other.wait_for_room().await;
        let mut room = std::pin::pin!(greedy.wait_for_room());
        assert!(timeout(STALL_TIMEOUT * 2, room.as_mut()).await.is_err());
        // As long as a part of it is unread, all of it counts.
        let part = unread.slice(..10);
        drop(unread);
        assert!(timeout(STALL_TIMEOUT * 2, room.as_mut()).await.is_err());
        drop(part);
        room.await;
        assert!(
            !greedy.0.close.is_cancelled(),
            "no other connection waited for it"
        );
    }

    #[tokio::test]
    async fn streams_wait_only_for_the_responses_of_streams() {
        let buffers = BufferLimit::new(80_000).add_connection(CancellationToken::new());
        let _range = buffers.track_response(response(50_000), Built::AtOnce);
        assert!(buffers.has_room_on_demand());
        let events = buffers.track_response(response(10_000), Built::OnDemand);
        assert!(!buffers.has_room_on_demand());
        drop(events);
        assert!(buffers.has_room_on_demand());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_connections_are_closed_when_others_wait() {
        let limit = BufferLimit::new(80_000);
        let connect = || limit.add_connection(CancellationToken::new());
        let stalled = connect();
        let idle = connect();
        let active = connect();
        let new = connect();
        let waiting = connect();
        let of_stalled = stalled.track_response(response(40_000), Built::AtOnce);
        let of_active = active.track_response(response(9_000), Built::AtOnce);
        tokio::time::sleep(STALL_TIMEOUT).await;
        active.note_progress();
        let of_new = new.track_response(response(40_000), Built::AtOnce);
        let mut room = std::pin::pin!(waiting.wait_for_room());
        assert!(
            timeout(STALL_CHECK_INTERVAL * 2, room.as_mut())
                .await
                .is_err()
        );
        let is_closed = [&stalled, &idle, &active, &new, &waiting]
            .map(|buffers| buffers.0.close.is_cancelled());
        assert_eq!(is_closed, [true, false, false, false, false]);
        // A closed connection drops its responses.
        drop(of_stalled);
        room.await;
        drop((of_active, of_new));
        assert_eq!(
            (
                limit.0.response_bytes.load(Relaxed),
                limit.0.request_bytes.load(Relaxed)
            ),
            (0, 0)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn requests_count_once_they_are_large_and_until_they_are_dropped() {
        let limit = BufferLimit::new(400_000);
        let add_connection = || limit.add_connection(CancellationToken::new());
        let one = add_connection();
        let other = add_connection();
        let mut requests: Vec<RequestBuffer> =
            (0..3).map(|_| RequestBuffer::new(one.clone())).collect();
        requests[0].set(MIN_COUNTED_REQUEST - 1).unwrap();
        assert_eq!(limit.0.request_bytes.load(Relaxed), 0);
        requests[0].set(100_000).unwrap();
        requests[1].set(100_000).unwrap();
        requests[2].set(100_000).unwrap_err();
        assert_eq!(limit.0.request_bytes.load(Relaxed), 300_000);
        requests[2].set(0).unwrap();
        RequestBuffer::new(other.clone()).set(200_000).unwrap();
        assert_eq!(limit.0.request_bytes.load(Relaxed), 200_000);
        let mut third = RequestBuffer::new(other);
        third.set(200_000).unwrap();
        requests[1].set(150_000).unwrap_err();
        drop((requests, third));
        assert_eq!(limit.0.request_bytes.load(Relaxed), 0);
    }
}
