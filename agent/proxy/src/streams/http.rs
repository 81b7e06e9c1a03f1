//! HTTP/1 and HTTP/2, with gRPC and WebSocket.
//!
//! ```text
//! client ─► hyper ─► request (pure): normalise, decide ─┬─► upstream ─► server
//!                                                       ├─► balanced ─► a backend for each try
//!                                                       ├─► routed: filters (pure) ─► balanced
//!                                                       └─► 400, 403
//! ```
//!
//! - The server gets each request at most once. Only routes and balanced services have retries.
//! - Bodies are streamed. Only Gateways change the version of HTTP, and only they and routes add headers.

mod balanced;
mod client_stream;
mod filters;
mod request;
mod routed;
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
use hyper::http::request::Parts;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::{interval_at, sleep, timeout};
use tokio_util::either::Either as OneOf;

use self::client_stream::ClientStream;
use self::request::{Head, Refusal};
use self::upstream::{Failure, Upstream};
use super::balancer::{OpenRequest, Try};
use super::events::Pending;
use super::handshake::{MAX_HEAD_BYTES, SEND_BUFFER_BYTES};
use super::quota::{Permit, Resource};
use super::server_stream::ServerStream;
use super::transport::Transport;
use super::{Connection, Details, FIRST_REQUEST_TIMEOUT, Outcome};
use crate::rules::{Access, Verdict};
use crate::sockets::Intercepted;

const MAX_STREAMS: u32 = 256;
/// What a side of HTTP/2 may send before the other one has taken it: on a stream, and on a connection.
const LARGE_WINDOWS: [u32; 2] = [256 << 10, 2 << 20];
/// The same beyond [`Resource::LargeWindows`]. One stream that stalls leaves room for others.
const SMALL_WINDOWS: [u32; 2] = [32 << 10, 64 << 10];
/// So much of a refused body is read, for so long. With unread data, the kernel would reset the connection.
const DISCARDED: (usize, Duration) = (1 << 20, Duration::from_secs(1));
/// The status in flows if the client has left before the response, as in nginx.
const CLIENT_LEFT: u16 = 499;
/// How long a connection of HTTP/1 stays open once its service is no longer balanced. A response ends it sooner.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How the requests begin that a service gets one by one, with the preface of HTTP/2.
const BEGINNINGS: [&[u8]; 9] = [
    b"GET ", b"POST", b"PUT ", b"DELE", b"HEAD", b"PATC", b"OPTI", b"TRAC", b"PRI ",
];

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
    /// The backend and the service count it as open.
    balanced: Option<(Try, OpenRequest)>,
}

/// What the response to a request has to know about it.
#[derive(Clone, Copy)]
struct Kind {
    is_grpc: bool,
    is_http1: bool,
    expects_continue: bool,
}

/// The body of a response.
struct Reply {
    body: Either<Incoming, Full<Bytes>>,
    exchange: Exchange,
}

/// Whether the first bytes of a connection, as many as there are, fit a request with a common method.
pub(super) fn may_begin_request(first: &[u8]) -> bool {
    BEGINNINGS
        .iter()
        .any(|known| known.iter().zip(first).all(|(one, other)| one == other))
}

/// `first` are the bytes that were read from the client.
pub(super) async fn serve(
    connection: Connection,
    client: Transport,
    first: Bytes,
) -> io::Result<()> {
    let is_http2 = first.starts_with(b"PRI ");
    let (client, has_two_lengths) = ClientStream::new(client, first, !is_http2);
    let permit = is_http2
        .then(|| connection.share.try_take(Resource::LargeWindows))
        .flatten();
    let windows = if permit.is_some() {
        LARGE_WINDOWS
    } else {
        SMALL_WINDOWS
    };
    let session = Arc::new(Session {
        connection,
        upstream: Upstream::new(windows),
        has_two_lengths,
        has_requests: false.into(),
    });
    let (client, service) = (
        TokioIo::new(client),
        service_fn(|request| Arc::clone(&session).respond(request)),
    );
    if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HEAD_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .auto_date_header(false);
        builder
            .initial_stream_window_size(windows[0])
            .initial_connection_window_size(windows[1]);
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
        Box::pin(session.run(
            served,
            false,
            http1::UpgradeableConnection::graceful_shutdown,
        ))
        .await
    }
}

impl Session {
    /// Drives the client's connection. `close` ends it after its open requests.
    ///
    /// A drain closes no idle connection of HTTP/1, because a request may be on its way. Its next response does that.
    async fn run<F: Future<Output = hyper::Result<()>>>(
        self: &Arc<Self>,
        served: F,
        has_goaway: bool,
        close: fn(Pin<&mut F>),
    ) -> io::Result<()> {
        let mut served = pin!(served);
        let idle = async {
            let mut ticks = interval_at(
                tokio::time::Instant::now() + FIRST_REQUEST_TIMEOUT,
                FIRST_REQUEST_TIMEOUT,
            );
            while !self.upstream.is_connected() {
                ticks.tick().await;
                // Each open request holds the session.
                let is_used = self.upstream.is_connected() || Arc::strong_count(self) > 1;
                if !self.has_requests.swap(false, Relaxed) && !is_used {
                    return true;
                }
            }
            false
        };
        let unbalanced = async {
            self.connection.caller.as_ref()?.service_removed().await;
            sleep(if has_goaway {
                Duration::ZERO
            } else {
                LAST_REQUEST_TIMEOUT
            })
            .await;
            Some(())
        };
        let is_idle = tokio::select! {
            biased;
            ended = &mut served => return ended.map_err(io::Error::other),
            () = self.upstream.ended() => false,
            () = self.connection.draining.cancelled(), if has_goaway => false,
            Some(()) = unbalanced => false,
            true = idle => true,
        };
        close(served.as_mut());
        // A request that never completes must not keep it.
        if is_idle {
            timeout(FIRST_REQUEST_TIMEOUT, served).await?
        } else {
            served.await
        }
        .map_err(io::Error::other)
    }

    /// The future is boxed, because hyper and tokio move it several times for each stream of HTTP/2.
    fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Reply>, Error>> {
        self.has_requests.store(true, Relaxed);
        let (parts, body) = request.into_parts();
        let (kind, has_two_lengths) = (Kind::of(&parts), self.has_two_lengths.swap(false, Relaxed));
        if self.connection.routes.is_some() {
            OneOf::Left(Box::pin(self.route((parts, body), kind, has_two_lengths)))
        } else {
            OneOf::Right(Box::pin(self.pass((parts, body), kind, has_two_lengths)))
        }
    }

    /// Sends a request to the server of the connection, if the rules allow it.
    async fn pass(
        self: Arc<Self>,
        (mut parts, body): (Parts, Incoming),
        kind: Kind,
        has_two_lengths: bool,
    ) -> Result<Response<Reply>, Error> {
        let (packet, access) = (self.connection.packet, self.connection.access());
        let (exchange, head, refusal) = self.begin(packet, &access, &mut parts, has_two_lengths);
        if let Some(refusal) = refusal {
            kind.discard(body).await;
            return exchange.fail(Failure::Refuse(refusal), kind);
        }
        match self.forward(Request::from_parts(parts, body), head).await {
            Ok(response) => Ok(exchange.reply(response.map(Either::Left), kind)),
            Err(failure) => exchange.fail(failure, kind),
        }
    }

    /// Checks a request to the server of `packet`, and reports it. Returns why it must not be sent, if so.
    fn begin(
        self: &Arc<Self>,
        packet: Intercepted,
        access: &Access,
        parts: &mut Parts,
        has_two_lengths: bool,
    ) -> (Exchange, Head, Option<Refusal>) {
        let checked = request::check(access, parts, has_two_lengths);
        let details = || {
            let options = &self.connection.rules().settings.options;
            Details::Http(checked.head.details(
                parts,
                (&checked.mismatches, checked.refusal),
                options,
            ))
        };
        let (verdict, rule) = (
            access.verdict(checked.rule.is_some()),
            checked.rule.map(|(list, rule)| (list, rule as _)),
        );
        let pending = Some((
            self.connection
                .begin_at(packet, verdict, access, rule, details),
            checked.head.outcome(CLIENT_LEFT),
        ));
        let permit = self.connection.share.try_take(Resource::Requests);
        let refusal = if verdict == Verdict::Denied {
            Some(checked.refusal)
        } else {
            permit.is_none().then_some(Refusal::Overloaded)
        };
        (
            Exchange {
                session: Arc::clone(self),
                pending,
                _permit: permit,
                balanced: None,
            },
            checked.head,
            refusal,
        )
    }

    async fn forward(
        self: &Arc<Self>,
        mut request: Request<Incoming>,
        head: Head,
    ) -> Result<Response<Incoming>, Failure> {
        let upgrade = request
            .extensions_mut()
            .remove::<OnUpgrade>()
            .filter(|_| request::wants_tunnel(&request));
        let upgrade = upgrade.map(|upgrade| (upgrade, head, request.headers().clone()));
        let is_connect = request.method() == hyper::Method::CONNECT;
        let mut response = self
            .upstream
            .send(&self.connection, request, upgrade.is_some())
            .await?;
        if opens_tunnel(response.status(), is_connect) {
            self.open_tunnel(
                upgrade.ok_or(Failure::Refuse(Refusal::BadResponse))?,
                &mut response,
                None,
            );
        } else {
            self.upstream.stay();
        }
        Ok(response)
    }

    /// Joins both connections after the response. It keeps the request, because the rules may change while the tunnel is open.
    fn open_tunnel(
        self: &Arc<Self>,
        (client, head, headers): (OnUpgrade, Head, HeaderMap),
        response: &mut Response<Incoming>,
        backend: Option<Intercepted>,
    ) {
        let (session, server) = (Arc::clone(self), upgrade::on(response));
        tokio::spawn(async move {
            let client = client
                .await
                .ok()?
                .downcast::<TokioIo<ClientStream>>()
                .ok()?;
            let server = server
                .await
                .ok()?
                .downcast::<TokioIo<ServerStream>>()
                .ok()?;
            let sides = [
                client.io.into_inner().into_parts(client.read_buf),
                (server.io.into_inner().into_inner(), server.read_buf),
            ];
            let is_plain = matches!(sides[1].0, Transport::Left(_));
            let is_allowed = |access: &Access| {
                let of_backend =
                    backend.map(|backend| session.connection.rules().for_backend(&backend));
                let access = of_backend.as_ref().unwrap_or(access);
                let is_of_gateway = backend.is_none() && session.connection.routes.is_some();
                let lacks_mtls = backend.is_some() && access.is_authenticated && is_plain;
                is_of_gateway
                    || !lacks_mtls
                        && (!access.is_enforced() || head.allows_tunnel(access, &headers))
            };
            session.connection.tunnel(sides, is_allowed).await.ok()
        });
    }
}

fn opens_tunnel(status: StatusCode, is_connect: bool) -> bool {
    status == StatusCode::SWITCHING_PROTOCOLS || is_connect && status.is_success()
}

impl Kind {
    fn of(request: &Parts) -> Self {
        let Parts {
            headers, version, ..
        } = request;
        Self {
            is_grpc: request::is_grpc(headers),
            is_http1: *version < Version::HTTP_2,
            expects_continue: headers.contains_key(EXPECT),
        }
    }

    /// Reads the body of a request that no server gets, so that its connection can go on.
    async fn discard(self, body: impl Body<Error: Into<Error>> + Unpin) {
        if self.is_http1 && !self.expects_continue {
            let mut body = Limited::new(body, DISCARDED.0);
            let _ = timeout(DISCARDED.1, async {
                while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
            })
            .await;
        }
    }
}

/// Returns the proxy's own response. A client of gRPC gets a status of gRPC, as from Envoy.
fn refuse(refusal: Refusal, is_grpc: bool) -> Response<Either<Incoming, Full<Bytes>>> {
    let (status, grpc_status, text) = refusal.parts();
    let mut response = Response::new(Either::Right(if is_grpc {
        Full::default()
    } else {
        format!("{text}\r\n").into()
    }));
    if is_grpc {
        response
            .headers_mut()
            .insert("grpc-status", u16::from(grpc_status).into());
        response
            .headers_mut()
            .insert("grpc-message", HeaderValue::from_static(text));
    } else {
        *response.status_mut() = status;
    }
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static(if is_grpc {
            "application/grpc"
        } else {
            "text/plain"
        }),
    );
    response
}

impl Exchange {
    /// Ends a request that has no response of a server.
    fn fail(mut self, failure: Failure, kind: Kind) -> Result<Response<Reply>, Error> {
        match failure {
            Failure::Refuse(refusal) => {
                let mut response = refuse(refusal, kind.is_grpc);
                if kind.is_http1 && refusal == Refusal::AmbiguousLength {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok(self.reply(response, kind))
            }
            Failure::Abort(error) => {
                self.set_status(StatusCode::BAD_GATEWAY);
                Err(error)
            }
        }
    }

    fn reply(
        mut self,
        mut response: Response<Either<Incoming, Full<Bytes>>>,
        kind: Kind,
    ) -> Response<Reply> {
        let Session {
            connection,
            upstream,
            ..
        } = &*self.session;
        let is_last = connection.draining.is_cancelled()
            || connection
                .caller
                .as_ref()
                .is_some_and(|caller| caller.is_removed());
        if kind.is_http1
            && is_last
            && !upstream.is_upgraded()
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.set_status(response.status());
        // The status of gRPC is in the trailers, unless there is no body.
        if self.set_grpc_status(response.headers()) || !kind.is_grpc {
            self.report();
        }
        response.map(|body| Reply {
            body,
            exchange: self,
        })
    }

    fn set_status(&mut self, new: StatusCode) {
        if let Some((_, Outcome::Http { status, .. })) = &mut self.pending {
            *status = new.as_u16();
        }
    }

    /// Returns whether the headers have one.
    fn set_grpc_status(&mut self, headers: &HeaderMap) -> bool {
        const UNKNOWN: u8 = 2;
        let Some((_, Outcome::Http { grpc_status, .. })) = &mut self.pending else {
            return false;
        };
        let code =
            |value: &HeaderValue| value.to_str().ok()?.parse().ok().filter(|code| *code <= 16);
        *grpc_status = headers
            .get("grpc-status")
            .map(|value| code(value).unwrap_or(UNKNOWN));
        grpc_status.is_some()
    }

    /// Whether the response so far says that the server has failed.
    fn has_failed(&self) -> bool {
        self.pending
            .as_ref()
            .is_some_and(|(_, outcome)| outcome.is_failure())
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
        if let Some(trailers) = frame
            .as_ref()
            .and_then(|frame| frame.as_ref().ok()?.trailers_ref())
        {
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
