//! The HTTP/2 connections to one server. A stream never waits for another stream:
//!
//! - The connection window holds the windows of all streams, so stalled streams cannot fill it.
//! - At the server's limit of concurrent streams, the next stream gets a new connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::client::conn::http2::{Builder, Connection as Driver, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{MAX_HEAD_BYTES, OutgoingBody, SEND_BUFFER_BYTES};
use crate::dialer::{DialError, Dialer, Hop};
use crate::quota::{MeteredExecutor, guarded, spawn_metered};
use crate::sync::when_woken;
use crate::transport::{Tap, Transport, cut_when, tapped};

/// The client's connection preface, followed by an empty SETTINGS frame (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// How long the proxy waits for data from the server after a client has sent an HTTP/2 ping. It
/// then opens a second connection to test whether the server is alive.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// A server that accepts a connection but sends no SETTINGS within this time counts as frozen.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new connection waits for the server's SETTINGS frame. gRPC clients use the same
/// timeout. It must exceed [`PROBE_TIMEOUT`]: if another proxy probes a frozen server through this
/// proxy, the probe must time out before this proxy gives up on the connection.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(20);
/// The estimated memory for the buffers and header tables of a connection.
const CONNECTION_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Http2Limits {
    /// The flow control window of a stream: the number of bytes that a peer may send before the
    /// other side reads them.
    pub(crate) stream_window_bytes: u32,
    /// The maximum number of concurrent streams on one HTTP/2 connection.
    pub(crate) max_streams: u32,
}

pub(crate) struct Http2Connections<B> {
    limits: Http2Limits,
    /// The open HTTP/2 connections. The lock is held while a connection is being opened, so that a
    /// burst of requests opens only one.
    connections: Mutex<Vec<Connection<B>>>,
}

struct Connection<B> {
    sender: SendRequest<B>,
    status: Arc<Http2Status>,
}

/// A reserved HTTP/2 stream, on which one request can be sent.
pub(crate) struct Http2Stream<B> {
    pub(crate) sender: SendRequest<B>,
    pub(crate) slot: StreamSlot,
    /// Whether the connection was opened for this stream.
    pub(crate) is_on_new_connection: bool,
}

/// A guard that counts one stream towards the stream limit of an HTTP/2 connection. Keep it
/// until the response has ended.
pub(crate) struct StreamSlot(Arc<Http2Status>);

/// The stream counts and liveness of an HTTP/2 server connection, shared by its tasks and
/// requests.
#[derive(Default)]
pub(crate) struct Http2Status {
    open_streams: AtomicUsize,
    /// The server's limit of concurrent streams.
    server_max_streams: AtomicUsize,
    /// The number of socket reads that have returned data. An increase shows that the server is
    /// alive.
    reads: AtomicU64,
    closed: CancellationToken,
    /// Set if the server has rejected the client's certificate.
    rejection: OnceLock<DialError>,
    /// Wakes waiting tasks when data arrives from the server or the connection closes.
    progress: Notify,
    client_ping: Notify,
    frozen: CancellationToken,
}

struct ReadCounter(Arc<Http2Status>);

impl Http2Limits {
    pub(crate) const fn connection_window_bytes(self) -> u32 {
        self.stream_window_bytes * self.max_streams
    }
}

impl<B: OutgoingBody> Http2Connections<B> {
    pub(crate) fn new(limits: Http2Limits) -> Self {
        Self {
            limits,
            connections: Mutex::default(),
        }
    }

    /// Reserves a stream on an open connection, if that is possible without waiting.
    pub(crate) fn try_reserve(&self) -> Option<Http2Stream<B>> {
        let connections = self.connections.try_lock().ok()?;
        self.reserve_among(&connections)
    }

    /// Reserves an HTTP/2 stream for one request. If no open connection is below its stream limit,
    /// opens a new connection with `dial`, and calls `on_end` once that connection takes no more
    /// requests.
    pub(crate) async fn reserve(
        &self,
        dialer: &Arc<Dialer>,
        hop: &Hop,
        dial: impl Future<Output = Result<Transport, DialError>>,
        on_end: impl FnOnce() + Send + 'static,
    ) -> Result<Http2Stream<B>, DialError> {
        let mut connections = self.connections.lock().await;
        connections.retain(|connection| !connection.sender.is_closed());
        if let Some(stream) = self.reserve_among(&connections) {
            return Ok(stream);
        }

        let prober = Prober {
            dialer: Arc::clone(dialer),
            hop: hop.clone(),
        };
        let memory = hop.account.reserve(CONNECTION_BYTES)?;
        let transport = tapped(dial.await?, memory);
        let start = Connection::start(transport, self.limits, prober, on_end);
        let connection = timeout(SETTINGS_TIMEOUT, start)
            .await
            .map_err(|_| DialError::Unanswered)??;
        let stream = connection.reserve(true);
        connections.push(connection);
        Ok(stream)
    }

    /// Forgets connections that have closed.
    pub(crate) fn remove_closed(&self) {
        if let Ok(mut connections) = self.connections.try_lock() {
            connections.retain(|connection| !connection.sender.is_closed());
        }
    }

    /// Closes each connection as soon as its open streams have ended.
    pub(crate) fn close_all(&self) {
        if let Ok(mut connections) = self.connections.try_lock() {
            connections.clear();
        }
    }

    fn reserve_among(&self, connections: &[Connection<B>]) -> Option<Http2Stream<B>> {
        let has_room = |connection: &&Connection<B>| {
            let server_limit = connection.status.server_max_streams.load(Relaxed);
            let limit = server_limit.min(self.limits.max_streams as usize);
            connection.status.open_streams.load(Relaxed) < limit && !connection.sender.is_closed()
        };
        Some(connections.iter().find(has_room)?.reserve(false))
    }
}

impl<B: OutgoingBody> Connection<B> {
    /// Performs the HTTP/2 handshake and waits for the server's SETTINGS, which contain its stream
    /// limit. Then spawns the task that drives the connection, which calls `on_end` when the
    /// connection takes no more requests.
    async fn start(
        transport: Transport,
        limits: Http2Limits,
        prober: Prober,
        on_end: impl FnOnce() + Send + 'static,
    ) -> Result<Self, DialError> {
        let status = Arc::<Http2Status>::default();
        let frozen = status.frozen.clone();
        // Abort the connection if this future is dropped before the server's SETTINGS arrive.
        let abort_on_drop = frozen.clone().drop_guard();

        let transport = tapped(guarded(transport), ReadCounter(Arc::clone(&status)));
        let transport = cut_when(transport, async move {
            frozen.cancelled().await;
            "the server process does not respond"
        });

        let (sender, driver) = Builder::new(MeteredExecutor)
            .initial_max_send_streams(0)
            .initial_stream_window_size(limits.stream_window_bytes)
            .initial_connection_window_size(limits.connection_window_bytes())
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .max_header_list_size(MAX_HEAD_BYTES)
            .handshake(TokioIo::new(transport))
            .await
            .map_err(|_| DialError::Refused)?;

        // The stream limit is 0 until the server's SETTINGS arrive, so check it after each
        // read. hyper reads on this thread, so it has processed the data before this task wakes
        // up.
        while driver.current_max_send_streams() == 0 {
            if status.closed.is_cancelled() {
                return Err(status
                    .rejection
                    .get()
                    .cloned()
                    .unwrap_or(DialError::Refused));
            }
            status.progress.notified().await;
        }
        let server_limit = driver.current_max_send_streams();
        status.server_max_streams.store(server_limit, Relaxed);
        abort_on_drop.disarm();

        spawn_metered(Self::drive(driver, Arc::clone(&status), prober, on_end));
        Ok(Self { sender, status })
    }

    /// Runs an HTTP/2 connection until it closes. Keeps the server's stream limit in `status` up to
    /// date, and aborts the connection if the server process stops responding.
    async fn drive(
        mut driver: Driver<TokioIo<Transport>, B, MeteredExecutor>,
        status: Arc<Http2Status>,
        prober: Prober,
        on_end: impl FnOnce() + Send + 'static,
    ) {
        let server_max_streams = &status.server_max_streams;
        let polling = poll_fn(move |context| {
            let server_limit = driver.current_max_send_streams();
            server_max_streams.store(server_limit, Relaxed);
            Pin::new(&mut driver).poll(context)
        });

        let serve = async {
            // A connection error can be ignored here, because the affected requests also receive
            // it.
            let _ = polling.await;
            on_end();
        };

        // Keep probing the server until the socket closes. hyper's connection future ends
        // earlier, while streams may still be open.
        let probe = status.closed.run_until_cancelled(async {
            prober.server_froze(&status).await;
            status.frozen.cancel();
        });
        tokio::join!(serve, when_woken(probe));
    }

    fn reserve(&self, is_on_new_connection: bool) -> Http2Stream<B> {
        self.status.open_streams.fetch_add(1, Relaxed);
        Http2Stream {
            sender: self.sender.clone(),
            slot: StreamSlot(Arc::clone(&self.status)),
            is_on_new_connection,
        }
    }
}

impl StreamSlot {
    pub(crate) const fn connection(&self) -> &Arc<Http2Status> {
        &self.0
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.0.open_streams.fetch_sub(1, Relaxed);
    }
}

impl Http2Status {
    /// Notes that a client of this connection has sent a ping, and so wants to know whether the
    /// server is alive.
    pub(crate) fn note_client_ping(&self) {
        self.client_ping.notify_one();
    }
}

impl Tap for ReadCounter {
    fn on_read_error(&mut self, error: &std::io::Error) {
        if let Some(rejection) = DialError::behind(error) {
            self.0.rejection.get_or_init(|| rejection);
        }
    }

    fn on_read(&mut self) {
        self.0.reads.fetch_add(1, Relaxed);
        self.0.progress.notify_one();
    }
}

impl Drop for ReadCounter {
    fn drop(&mut self) {
        self.0.closed.cancel();
        self.0.progress.notify_one();
    }
}

/// Detects a server process that has stopped responding. Clients cannot detect this themselves,
/// because the proxy answers their HTTP/2 keep-alive pings.
///
/// The proxy cannot forward the pings: gRPC servers close a connection that is pinged more often
/// than they allow (gRFC A8), and a pooled connection has many clients. The prober tests the server
/// by opening a second connection instead.
struct Prober {
    dialer: Arc<Dialer>,
    hop: Hop,
}

impl Prober {
    async fn server_froze(&self, status: &Http2Status) {
        loop {
            status.client_ping.notified().await;
            let reads_before = status.reads.load(Relaxed);
            let is_waiting = || {
                status.reads.load(Relaxed) == reads_before && status.open_streams.load(Relaxed) > 0
            };

            sleep(PROBE_DELAY).await;
            if is_waiting() && Box::pin(self.accepts_but_is_silent()).await && is_waiting() {
                return;
            }
        }
    }

    /// Whether the server accepts a new connection but sends nothing on it. A refusal or an
    /// unanswered SYN proves nothing: the server may be shutting down gracefully, or the network
    /// may be partitioned for a while.
    async fn accepts_but_is_silent(&self) -> bool {
        let Ok(transport) = self.dialer.open(&self.hop).await else {
            return false;
        };

        let exchange = async {
            let mut transport = self.dialer.secure(&self.hop, transport).await?.transport;
            transport.write_all(PREFACE).await?;
            transport.flush().await?;
            transport.read_u8().await?;
            transport.shutdown().await
        };
        timeout(PROBE_TIMEOUT, exchange).await.is_err()
    }
}
