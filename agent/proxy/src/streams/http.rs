//! HTTP/1 and HTTP/2 without TLS, with gRPC and WebSocket.
//!
//! ```text
//! client ─► hyper ─► request (pure): normalise, decide ─┬─► upstream ─► server
//!                                                       └─► 400, 403
//! ```
//!
//! - The server gets the version that the client speaks, and each request at most once.
//! - Bodies are streamed. The proxy adds no header.

mod client_stream;
mod request;
mod upstream;

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, CONTENT_TYPE, EXPECT, HeaderMap, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::time::{interval_at, timeout};

use self::client_stream::ClientStream;
use self::request::{Head, Refusal};
use self::upstream::{Failure, Upstream};
use super::events::Pending;
use super::quota::{Permit, Resource};
use super::{Connection, Details, FIRST_REQUEST_TIMEOUT, Outcome};
use crate::rules::{Access, Verdict};

/// Limit for the headers of a request, and for a read of HTTP/1.
const MAX_HEAD_BYTES: u32 = 64 << 10;
const MAX_STREAMS: u32 = 256;
/// What a side of HTTP/2 may send before the other one has taken it: on a stream, and on a connection.
const LARGE_WINDOWS: [u32; 2] = [256 << 10, 2 << 20];
/// The same beyond [`Resource::LargeWindows`]. One stream that stalls leaves room for others.
const SMALL_WINDOWS: [u32; 2] = [32 << 10, 64 << 10];
/// What a stream of HTTP/2 may queue for a side that does not read.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// So much of a refused body is read, for so long. With unread data, the kernel would reset the connection.
const DISCARDED: (usize, Duration) = (1 << 20, Duration::from_secs(1));
/// The status in flows if the client has left before the response, as in nginx.
const CLIENT_LEFT: u16 = 499;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// What the requests of a connection share.
struct Session {
    connection: Connection,
    upstream: Upstream,
    /// See [`ClientStream`].
    has_two_lengths: Arc<AtomicBool>,
    has_requests: AtomicBool,
}

/// A request in flight. Dropping it reports the outcome.
struct Exchange {
    session: Arc<Session>,
    pending: Option<(Pending, Outcome)>,
    _permit: Option<Permit>,
}

/// The body of a response.
struct Reply {
    body: Either<Incoming, Full<Bytes>>,
    exchange: Exchange,
}

/// `first` are the bytes that were read from the client.
pub(super) async fn serve(connection: Connection, client: TcpStream, first: Bytes) -> io::Result<()> {
    let is_http2 = first.starts_with(b"PRI ");
    let (client, has_two_lengths) = ClientStream::new(client, first, !is_http2);
    let permit = is_http2.then(|| connection.share.try_take(Resource::LargeWindows)).flatten();
    let windows = if permit.is_some() { LARGE_WINDOWS } else { SMALL_WINDOWS };
    let session = Arc::new(Session {
        connection,
        upstream: Upstream::new(windows),
        has_two_lengths,
        has_requests: false.into(),
    });
    let (client, service) =
        (TokioIo::new(client), service_fn(|request| Arc::clone(&session).respond(request)));
    if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HEAD_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .auto_date_header(false);
        builder.initial_stream_window_size(windows[0]).initial_connection_window_size(windows[1]);
        Box::pin(session.run(
            builder.serve_connection(client, service),
            true,
            http2::Connection::graceful_shutdown,
        ))
        .await
    } else {
        let mut builder = http1::Builder::new();
        // For a small message, a copy costs less than `writev`.
        builder
            .writev(false)
            .half_close(true)
            .preserve_header_case(true)
            .auto_date_header(false)
            .max_buf_size(MAX_HEAD_BYTES as usize);
        let served = builder.serve_connection(client, service).with_upgrades();
        Box::pin(session.run(served, false, http1::UpgradeableConnection::graceful_shutdown)).await
    }
}

impl Session {
    /// Drives the client's connection. `close` ends it after its open requests.
    ///
    /// A drain closes no idle connection of HTTP/1, because a request may be on its way. Its next response does that.
    async fn run<F: Future<Output = hyper::Result<()>>>(
        &self,
        served: F,
        has_goaway: bool,
        close: fn(Pin<&mut F>),
    ) -> io::Result<()> {
        let mut served = pin!(served);
        let idle = async {
            let mut ticks =
                interval_at(tokio::time::Instant::now() + FIRST_REQUEST_TIMEOUT, FIRST_REQUEST_TIMEOUT);
            while !self.upstream.is_connected() {
                ticks.tick().await;
                if !self.has_requests.swap(false, Relaxed) && !self.upstream.is_connected() {
                    return true;
                }
            }
            false
        };
        let is_idle = tokio::select! {
            biased;
            ended = &mut served => return ended.map_err(io::Error::other),
            () = self.upstream.ended() => false,
            () = self.connection.draining.cancelled(), if has_goaway => false,
            true = idle => true,
        };
        close(served.as_mut());
        // A request that never completes must not keep it.
        if is_idle { timeout(FIRST_REQUEST_TIMEOUT, served).await? } else { served.await }
            .map_err(io::Error::other)
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Reply>, Error> {
        self.has_requests.store(true, Relaxed);
        let ((mut parts, body), access) = (request.into_parts(), self.connection.access());
        let has_two_lengths = self.has_two_lengths.swap(false, Relaxed);
        let checked = request::check(&access, &mut parts, has_two_lengths);
        let details = || {
            Details::Http(checked.head.details(
                &parts,
                (&checked.mismatches, checked.refusal),
                &self.connection.rules().settings.options,
            ))
        };
        let pending =
            self.connection.begin(&access, checked.rule.map(|(list, rule)| (list, rule as _)), details);
        let (is_denied, refusal, head) = (pending.verdict == Verdict::Denied, checked.refusal, checked.head);
        let permit = self.connection.share.try_take(Resource::Requests);
        let refusal = if is_denied { Some(refusal) } else { permit.is_none().then_some(Refusal::Overloaded) };
        let (is_grpc, is_http1) = (request::is_grpc(&parts.headers), parts.version < Version::HTTP_2);
        let mut exchange =
            Exchange { session: self, pending: Some((pending, head.outcome(CLIENT_LEFT))), _permit: permit };
        let mut response = if let Some(refusal) = refusal {
            if is_http1 && !parts.headers.contains_key(EXPECT) {
                let mut body = Limited::new(body, DISCARDED.0);
                let _ = timeout(DISCARDED.1, async { while let Some(Ok(_)) = body.frame().await {} }).await;
            }
            refuse(refusal, is_grpc)
        } else {
            match exchange.session.forward(Request::from_parts(parts, body), head).await {
                Ok(response) => response.map(Either::Left),
                Err(Failure::Refuse(refusal)) => refuse(refusal, is_grpc),
                Err(Failure::Abort(error)) => {
                    exchange.set_status(StatusCode::BAD_GATEWAY);
                    return Err(error);
                }
            }
        };
        let is_last =
            exchange.session.connection.draining.is_cancelled() || refusal == Some(Refusal::AmbiguousLength);
        if is_http1 && is_last && !exchange.session.upstream.is_upgraded() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        exchange.set_status(response.status());
        // The status of gRPC is in the trailers, unless there is no body.
        if exchange.set_grpc_status(response.headers()) || !is_grpc {
            exchange.report();
        }
        Ok(response.map(|body| Reply { body, exchange }))
    }

    async fn forward(
        self: &Arc<Self>,
        mut request: Request<Incoming>,
        head: Head,
    ) -> Result<Response<Incoming>, Failure> {
        let upgrade =
            request.extensions_mut().remove::<OnUpgrade>().filter(|_| request::wants_tunnel(&request));
        // The rules may change while the tunnel is open.
        let upgrade = upgrade.map(|upgrade| (upgrade, head, request.headers().clone()));
        let is_connect = request.method() == hyper::Method::CONNECT;
        let mut response = self.upstream.send(&self.connection.packet, request, upgrade.is_some()).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS
            && !(is_connect && response.status().is_success())
        {
            self.upstream.stay();
            return Ok(response);
        }
        let (client, head, headers) = upgrade.ok_or(Failure::Refuse(Refusal::BadResponse))?;
        let (session, server) = (Arc::clone(self), upgrade::on(&mut response));
        tokio::spawn(async move {
            let client = client.await.ok()?.downcast::<TokioIo<ClientStream>>().ok()?;
            let server = server.await.ok()?.downcast::<TokioIo<TcpStream>>().ok()?;
            let sides = [
                client.io.into_inner().into_parts(client.read_buf),
                (server.io.into_inner(), server.read_buf),
            ];
            let is_allowed = |access: &Access| !access.is_enforced() || head.allows_tunnel(access, &headers);
            session.connection.tunnel(sides, is_allowed).await.ok()
        });
        Ok(response)
    }
}

/// Returns the proxy's own response. A client of gRPC gets a status of gRPC, as from Envoy.
fn refuse(refusal: Refusal, is_grpc: bool) -> Response<Either<Incoming, Full<Bytes>>> {
    let (status, grpc_status, text) = refusal.parts();
    let mut response =
        Response::new(Either::Right(if is_grpc { Full::default() } else { format!("{text}\r\n").into() }));
    if is_grpc {
        response.headers_mut().insert("grpc-status", u16::from(grpc_status).into());
        response.headers_mut().insert("grpc-message", HeaderValue::from_static(text));
    } else {
        *response.status_mut() = status;
    }
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static(if is_grpc { "application/grpc" } else { "text/plain" }),
    );
    response
}

impl Exchange {
    fn set_status(&mut self, new: StatusCode) {
        if let Some((_, Outcome::Http { status, .. })) = &mut self.pending {
            *status = new.as_u16();
        }
    }

    /// Returns whether the headers have one.
    fn set_grpc_status(&mut self, headers: &HeaderMap) -> bool {
        const UNKNOWN: u8 = 2;
        let Some((_, Outcome::Http { grpc_status, .. })) = &mut self.pending else { return false };
        let code = |value: &HeaderValue| value.to_str().ok()?.parse().ok().filter(|code| *code <= 16);
        *grpc_status = headers.get("grpc-status").map(|value| code(value).unwrap_or(UNKNOWN));
        grpc_status.is_some()
    }

    fn report(&mut self) {
        if let Some((pending, outcome)) = self.pending.take() {
            self.session.connection.end(pending, outcome);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.report();
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(trailers) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.trailers_ref()) {
            self.exchange.set_grpc_status(trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
