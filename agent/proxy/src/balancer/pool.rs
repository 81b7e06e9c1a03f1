//! The connections of one pod or Gateway to one backend.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response, Version};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::authorization::Security;
use crate::body::{Replay, Revocable};
use crate::dialer::{DialError, Dialed, Dialer, Hop};
use crate::http_client::{
    Http2Connections, Http2Limits, Http2Status, INITIAL_BUFFER_BYTES, POOLED_WINDOW_BYTES,
    StreamSlot, start_http1,
};
use crate::quota::charged_to;
use crate::sync::lock;
use crate::transport::{Transport, cut_unless_finished, cut_when, tapped};

/// The limits of a pooled HTTP/2 connection. Streams beyond the limit get another connection, so
/// that one failed connection affects fewer requests.
const HTTP2_LIMITS: Http2Limits = Http2Limits {
    stream_window_bytes: POOLED_WINDOW_BYTES,
    max_streams: 100,
};
/// Idle timeout of pooled HTTP/1 connections. It is below the 5 s after which Node.js and Apache
/// close them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a connection may have been idle and still be used for a request that cannot be retried.
/// The request fails if the backend closes the connection at the same moment, which gunicorn does
/// after 2 s.
const UNREPEATABLE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type PooledBody = Revocable<Replay>;

/// The reason why an attempt to send a request to a backend produced no response.
#[derive(Debug)]
pub(crate) enum Fault {
    Dial(DialError),
    /// The backend stopped accepting requests on the connection before it processed this request,
    /// so a retry is safe (RFC 9113, section 8.7).
    Unprocessed,
    /// The backend connection closed before the response arrived.
    Died,
    /// The backend's node no longer answers probes.
    Unreachable,
    Timeout,
    /// The response is not HTTP.
    Invalid,
    /// The backend or the client has cancelled this request, or a memory quota has ended it.
    Reset(hyper::Error),
}

pub(super) struct Pool {
    /// Connections without mTLS. Plain and mTLS connections are both pooled, because a policy that
    /// requires mTLS can be added or removed at any time.
    plain: Connections,
    with_mtls: Connections,
    /// Cancelled when the backend's node stops answering health probes, which fails the requests
    /// that are waiting to connect to the backend.
    pub(super) unreachable: CancellationToken,
    /// Cancelled when the backend's node has been unreachable for a long time, or the backend pod
    /// is deleted. This aborts all connections of the pool.
    pub(super) lost: CancellationToken,
}

struct Connections {
    http1: Mutex<Vec<Http1Connection>>,
    http2: Http2Connections<PooledBody>,
}

struct Http1Connection {
    sender: http1::SendRequest<PooledBody>,
    /// When the head of the last response arrived. Its body may still be on its way.
    last_response: Instant,
}

/// The parameters for connecting to a backend and sending one request to it.
pub(super) struct Sending<'a> {
    pub(super) dialer: &'a Arc<Dialer>,
    pub(super) hop: &'a Hop,
    pub(super) connect_timeout: Duration,
    /// A flag that the pool sets once it has a backend connection for the request.
    pub(super) is_connected: &'a AtomicBool,
    pub(super) on_http2: &'a (dyn Fn(&Arc<Http2Status>) + Sync),
}

/// The result of sending a request on one connection.
struct Sent {
    response: Result<Response<Incoming>, TrySendError<Request<PooledBody>>>,
    was_on_new_connection: bool,
}

impl Fault {
    /// Whether the failed request may be retried on another backend. If the first backend may have
    /// processed the request, it has to be idempotent.
    pub(crate) const fn is_safe_to_repeat(&self, is_idempotent: bool) -> bool {
        match self {
            Self::Dial(_) | Self::Unprocessed => true,
            Self::Died | Self::Unreachable | Self::Timeout => is_idempotent,
            Self::Invalid | Self::Reset(_) => false,
        }
    }

    /// Classifies the HTTP error of a request that was at least partly sent to a backend. The
    /// result determines whether the request may be retried.
    pub(crate) fn of(error: hyper::Error) -> Self {
        if let Some(rejection) = DialError::behind(&error) {
            return Self::Dial(rejection);
        }

        let http2_error = error
            .source()
            .and_then(|source| source.downcast_ref::<h2::Error>());

        if let Some(cause) = http2_error {
            let is_refused = cause.reason() == Some(h2::Reason::REFUSED_STREAM);
            let is_shutting_down =
                cause.is_go_away() && cause.reason() == Some(h2::Reason::NO_ERROR);
            if cause.is_remote() && (is_refused || is_shutting_down) {
                return Self::Unprocessed;
            }
            if cause.is_reset() {
                return Self::Reset(error);
            }
        }

        let is_over_quota = error
            .source()
            .and_then(|source| source.downcast_ref::<std::io::Error>())
            .is_some_and(|cause| cause.kind() == std::io::ErrorKind::OutOfMemory);

        if error.is_user() || is_over_quota {
            Self::Reset(error)
        } else if error.is_parse() {
            Self::Invalid
        } else {
            Self::Died
        }
    }
}

impl Pool {
    pub(super) fn new(lost: CancellationToken) -> Self {
        let connections = || Connections {
            http1: Mutex::default(),
            http2: Http2Connections::new(HTTP2_LIMITS),
        };

        Self {
            plain: connections(),
            with_mtls: connections(),
            unreachable: CancellationToken::new(),
            lost,
        }
    }

    /// Sends a request over a pooled connection of the same HTTP version. For HTTP/2, the stream
    /// reservation is stored in `stream_slot`, which the caller must keep until the response ends.
    pub(super) async fn send(
        &self,
        sending: &Sending<'_>,
        mut request: Request<PooledBody>,
        stream_slot: &mut Option<StreamSlot>,
    ) -> Result<Response<Incoming>, Fault> {
        loop {
            let sent = if request.version() == Version::HTTP_2 {
                self.send_http2(sending, request, stream_slot).await
            } else {
                self.send_http1(sending, request).await
            };
            let sent = sent.map_err(Fault::Dial)?;

            let mut error = match sent.response {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            request = match error.take_message() {
                // The reused connection closed before the request was written, so try another
                // connection.
                Some(unsent) if !sent.was_on_new_connection => unsent,
                Some(_) => {
                    let rejection = DialError::behind(&error.into_error());
                    return Err(rejection.map_or(Fault::Unprocessed, Fault::Dial));
                }
                None => return Err(Fault::of(error.into_error())),
            };
        }
    }

    /// Opens a connection that the pool does not keep.
    pub(super) async fn open(
        &self,
        dialer: &Dialer,
        hop: &Hop,
        connect_timeout: Duration,
    ) -> Result<Dialed, DialError> {
        self.within(connect_timeout, self.dial(dialer, hop)).await
    }

    /// Closes the HTTP/1 connections that have been idle for too long.
    pub(super) fn close_idle(&self, now: Instant) {
        for connections in [&self.plain, &self.with_mtls] {
            lock(&connections.http1)
                .retain(|connection| now < connection.last_response + IDLE_TIMEOUT);
            connections.http2.remove_closed();
        }
    }

    /// Closes each connection as soon as its open requests have ended.
    pub(super) fn close_all(&self) {
        for connections in [&self.plain, &self.with_mtls] {
            lock(&connections.http1).clear();
            connections.http2.close_all();
        }
    }

    /// Sends a request over an idle HTTP/1 connection, or over a new connection if none is idle.
    /// The connection returns to the pool once the response headers have arrived.
    async fn send_http1(
        &self,
        sending: &Sending<'_>,
        request: Request<PooledBody>,
    ) -> Result<Sent, DialError> {
        let connections = self.connections_for(sending.hop);
        let idle_sender = connections.take_idle_http1(request.method().is_idempotent());
        let was_on_new_connection = idle_sender.is_none();

        let mut sender = if let Some(sender) = idle_sender {
            sender
        } else {
            let opening = async {
                let memory = sending.hop.account.reserve(2 * INITIAL_BUFFER_BYTES)?;
                let transport = tapped(self.dial_pooled(sending).await?, memory);
                start_http1(transport, || ())
                    .await
                    .map_err(|_| DialError::Refused)
            };
            let opening = charged_to(sending.hop.account.for_pooled_connection(), opening);
            Box::pin(self.within(sending.connect_timeout, opening)).await?
        };

        sending.is_connected.store(true, Relaxed);

        let response = sender.try_send_request(request).await;
        if response.is_ok() {
            lock(&connections.http1).push(Http1Connection {
                sender,
                last_response: Instant::now(),
            });
        }
        Ok(Sent {
            response,
            was_on_new_connection,
        })
    }

    async fn send_http2(
        &self,
        sending: &Sending<'_>,
        request: Request<PooledBody>,
        stream_slot: &mut Option<StreamSlot>,
    ) -> Result<Sent, DialError> {
        let connections = &self.connections_for(sending.hop).http2;

        let mut stream = if let Some(stream) = connections.try_reserve() {
            stream
        } else {
            Box::pin(async {
                let dial = self.dial_pooled(sending);
                let opening = connections.reserve(sending.dialer, sending.hop, dial, || ());
                let opening = charged_to(sending.hop.account.for_pooled_connection(), opening);
                self.within(sending.connect_timeout, opening).await
            })
            .await?
        };
        sending.is_connected.store(true, Relaxed);
        (sending.on_http2)(stream.slot.connection());
        *stream_slot = Some(stream.slot);

        Ok(Sent {
            response: stream.sender.try_send_request(request).await,
            was_on_new_connection: stream.is_on_new_connection,
        })
    }

    /// Opens a connection that is cut when the backend is deleted or its node is lost.
    async fn dial(&self, dialer: &Dialer, hop: &Hop) -> Result<Dialed, DialError> {
        let Dialed { transport, peer } = dialer.dial(hop).await?;

        // Each connection gets its own cancellation token, so that connections do not contend for a
        // lock.
        let lost = self.lost.child_token();
        let transport = cut_unless_finished(transport, async move {
            lost.cancelled().await;
            "the backend is deleted, or its node is lost"
        });
        Ok(Dialed { transport, peer })
    }

    /// Opens a backend connection for the pool, and closes it if the backend's CA stops being
    /// trusted. A pooled connection needs its own check, because it is not tied to any client
    /// connection.
    async fn dial_pooled(&self, sending: &Sending<'_>) -> Result<Transport, DialError> {
        let dialed = self.dial(sending.dialer, sending.hop).await?;
        let Some(peer) = dialed.peer else {
            return Ok(dialed.transport);
        };

        let distrusted = sending.dialer.authenticator.distrusted(peer);
        Ok(cut_when(dialed.transport, async move {
            distrusted.await;
            "the CA of the backend is no longer trusted"
        }))
    }

    fn connections_for(&self, hop: &Hop) -> &Connections {
        match hop.method.security() {
            Security::Plain => &self.plain,
            Security::Mtls => &self.with_mtls,
        }
    }

    /// Waits for a backend connection to open. Fails after `limit`, or as soon as the backend's
    /// node is unreachable.
    async fn within<T>(
        &self,
        limit: Duration,
        opening: impl Future<Output = Result<T, DialError>>,
    ) -> Result<T, DialError> {
        match self
            .unreachable
            .run_until_cancelled(timeout(limit, opening))
            .await
        {
            Some(Ok(opened)) => opened,
            Some(Err(_)) | None => Err(DialError::Unanswered),
        }
    }
}

impl Connections {
    /// Takes the most recently used connection that is ready for a request.
    fn take_idle_http1(&self, is_idempotent: bool) -> Option<http1::SendRequest<PooledBody>> {
        let mut connections = lock(&self.http1);
        let position = connections
            .iter()
            .rposition(|connection| connection.sender.is_ready())?;

        let idle_time = connections[position].last_response.elapsed();
        if !is_idempotent && idle_time >= UNREPEATABLE_IDLE_TIMEOUT {
            return None;
        }
        Some(connections.remove(position).sender)
    }
}
