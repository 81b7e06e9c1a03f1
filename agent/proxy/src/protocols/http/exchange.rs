//! Handles one HTTP request to one server: authorizes it, records it in the flow log, and
//! builds the response to the client.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, EXPECT, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, Response, StatusCode, Version};
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::control::Options;
use landbridge_proxy_contract::events::{Details, HttpDetails, Outcome};
use tokio::time::timeout;

use super::refusal::Refusal;
use super::{ClientRequest, Forwarding, HTTP2_LIMITS, PendingTunnel, Session};
use crate::access_log::OpenEntry;
use crate::authorization::{Decision, Defect, Head, Traffic, authorize, is_grpc};
use crate::balancer::{Attempt, OpenRequest};
use crate::body::{BoxError, ReceivedBody, SharedRevocation, metered};
use crate::connection::{Grant, Selection};
use crate::events::Pending;
use crate::http_client::{INITIAL_BUFFER_BYTES, POOLED_WINDOW_BYTES, StreamSlot};
use crate::quota::{Permit, Reservation, Resource, header_bytes};
use crate::rules::Access;
use crate::sync::lock;

/// Size and time limits for draining the body of a rejected request. If data stayed unread, the
/// kernel would reset the connection.
const MAX_DISCARDED_BYTES: usize = 1 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// The HTTP status that the flow log shows if the client disconnects before the response, as in
/// nginx.
pub(super) const CLIENT_LEFT: u16 = 499;
/// The HTTP methods that get their own label value in metrics.
const KNOWN_METHODS: [&str; 9] = [
    "GET", "POST", "PUT", "DELETE", "HEAD", "PATCH", "OPTIONS", "CONNECT", "TRACE",
];
/// The maximum length of a request's method, host, target, or header name or value in the flow
/// log.
const MAX_FLOW_TEXT_BYTES: usize = 512;
const MAX_FLOW_HEADERS: usize = 32;
const GRPC_UNKNOWN: u8 = 2;
const MAX_GRPC_STATUS: u8 = 16;
/// The estimated memory for the tasks and the state of an open request.
const REQUEST_BYTES: usize = 16 << 10;

/// The properties of the client's original request that determine the form of the response.
/// They are saved up front, because a Gateway may rewrite the request.
#[derive(Clone, Copy)]
pub(super) struct RequestKind {
    version: Version,
    is_grpc: bool,
    pub(super) expects_continue: bool,
}

/// A request in flight. Dropping it records the outcome.
pub(super) struct Exchange {
    session: Arc<Session>,
    kind: RequestKind,
    /// The pending flow log record of this request, or `None` once its outcome is recorded.
    flow: Option<Flow>,
    /// The handle through which a policy change aborts this request. It is `None` if a Gateway
    /// sends the request, or if the proxy answers the request itself.
    grant: Option<Arc<Grant>>,
    permit: Option<Permit>,
    memory: Option<Reservation>,
    /// Keeps the request counted towards the server's HTTP/2 stream limit until the response has
    /// ended.
    pub(super) stream_slot: Option<StreamSlot>,
    /// Keeps the request counted as load on its backend until the response has ended.
    pub(super) attempt: Option<Attempt>,
    /// The backend that the proxy has selected for the request, whether or not it has responded.
    pub(super) backend: Option<SocketAddr>,
    /// Keeps the request counted towards the client's request limit until the response has ended.
    open_request: Option<OpenRequest>,
}

struct Flow {
    pending: Pending,
    outcome: Outcome,
}

/// Why a request has no response from a server.
pub(super) enum Failure {
    /// The proxy answers the failed request with its own error response.
    Refuse(Refusal),
    /// The proxy resets the client's connection or stream, so that the failure looks as it would
    /// without a proxy.
    Abort(BoxError),
}

/// The body of a response to the client. It keeps the request's state alive until it is dropped.
pub(super) struct Reply {
    body: Either<ReceivedBody, Full<Bytes>>,
    exchange: Exchange,
    log_entry: Option<Box<OpenEntry>>,
}

impl RequestKind {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        Self {
            version: request.version(),
            is_grpc: is_grpc(request.headers()),
            expects_continue: request.version() == Version::HTTP_11
                && request.headers().contains_key(EXPECT),
        }
    }

    pub(super) fn is_http1(self) -> bool {
        self.version < Version::HTTP_2
    }

    /// Reads and discards the body of an HTTP/1 request that is not forwarded, so that the client's
    /// connection can be reused.
    pub(super) async fn discard(self, body: impl Body<Error: Into<BoxError>> + Unpin) {
        if !self.is_http1() || self.expects_continue {
            return;
        }

        let mut body = Limited::new(body, MAX_DISCARDED_BYTES);
        let read_all = async { while body.frame().await.is_some_and(|frame| frame.is_ok()) {} };
        let _ = timeout(DISCARD_TIMEOUT, read_all).await;
    }
}

impl Exchange {
    /// Checks a request against the L7 policies for `backend`, or for the server that the client
    /// has called if `backend` is `None`. An allowed request is rewritten to the normalized form
    /// that the rules have matched.
    ///
    /// Returns the in-flight request, and a refusal if it is denied or exceeds the client's quota.
    pub(super) fn authorize(
        session: &Arc<Session>,
        request: &mut ClientRequest,
        backend: Option<Selection>,
    ) -> (Self, Option<Refusal>) {
        let head = Head::with_headers(&request.parts, request.has_two_lengths);
        // Register the request, so that a later policy change can revoke it.
        let (grant, rights) = session.connection.grant(Traffic::Request(head), backend);
        let decision = authorize(&rights.access, rights.security, &grant.traffic);
        let Traffic::Request(head) = &grant.traffic else {
            unreachable!("the grant was just created for a request");
        };

        let denial = if let Decision::Deny(denial) = decision {
            Some(denial.into())
        } else {
            head.rewrite(&mut request.parts, &rights.access, &decision);
            None
        };

        let mut exchange = Self::begin(
            session,
            request,
            head,
            rights.ends,
            &rights.access,
            &decision,
        );
        exchange.grant = Some(Arc::clone(&grant));
        let refusal = denial.or_else(|| exchange.overload());
        (exchange, refusal)
    }

    /// Starts tracking a request without checking L7 policies. This is for requests from a Gateway,
    /// whose policies the datapath enforces, and for requests that the proxy answers itself.
    pub(super) fn unchecked(
        session: &Arc<Session>,
        request: &ClientRequest,
        ends: Intercepted,
    ) -> Self {
        let head = Head::new(&request.parts, request.has_two_lengths);
        let decision = Decision::Allow(Vec::new());
        Self::begin(
            session,
            request,
            &head,
            ends,
            &Access::everything(),
            &decision,
        )
    }

    fn begin(
        session: &Arc<Session>,
        request: &ClientRequest,
        head: &Head,
        ends: Intercepted,
        access: &Access,
        decision: &Decision<'_>,
    ) -> Self {
        let context = &session.connection.context;
        let details = || {
            let options = &context.rules().settings.options;
            Details::Http(flow_details(head, &request.parts, decision, options))
        };
        let flow = Flow {
            pending: context.recorder.begin(ends, access, decision, details),
            outcome: outcome_without_response(head),
        };

        Self {
            session: Arc::clone(session),
            kind: request.kind,
            flow: Some(flow),
            grant: None,
            permit: session.connection.share.try_take(Resource::Requests),
            memory: session
                .connection
                .share
                .reserve(request_bytes(&request.parts))
                .ok(),
            stream_slot: None,
            attempt: None,
            backend: None,
            open_request: None,
        }
    }

    /// Returns an overload error if this request exceeds a quota of requests or memory.
    pub(super) fn overload(&self) -> Option<Refusal> {
        (self.permit.is_none() || self.memory.is_none()).then_some(Refusal::Overloaded)
    }

    pub(super) fn revocation(&self) -> Option<SharedRevocation> {
        Some(self.grant.clone()?)
    }

    /// Waits for `sending`, the future that forwards the request. Returns `None` if a policy change
    /// revokes the request first.
    ///
    /// The future is passed by reference, because an async function would store a large argument
    /// twice.
    pub(super) async fn unless_revoked<T>(
        &self,
        sending: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        let Some(grant) = &self.grant else {
            return Some(sending.await);
        };

        tokio::select! {
            biased;
            () = grant.revocation.revoked() => None,
            sent = sending => Some(sent),
        }
    }

    /// Whether a response switches the connection to another protocol.
    pub(super) fn opens_tunnel(method: &Method, status: StatusCode) -> bool {
        status == StatusCode::SWITCHING_PROTOCOLS
            || (method == Method::CONNECT && status.is_success())
    }

    /// Arranges for a tunnel between the client and server connections to start after this
    /// response.
    ///
    /// `client_upgrade` is `None` if the request that the server got did not ask for an upgrade.
    pub(super) fn open_tunnel(
        &mut self,
        client_upgrade: Option<OnUpgrade>,
        response: &mut Response<Incoming>,
    ) -> Result<(), Refusal> {
        let client = client_upgrade.ok_or(Refusal::BadResponse)?;

        let grant = match &self.grant {
            Some(request_grant) => {
                let (grant, rights) = self.session.connection.grant_upgrade(request_grant);
                if let Decision::Deny(denial) =
                    authorize(&rights.access, rights.security, &grant.traffic)
                {
                    return Err(denial.into());
                }
                Some(grant)
            }
            None => None,
        };

        *lock(&self.session.tunnel) = Some(PendingTunnel {
            client,
            server: upgrade::on(response),
            grant,
            _attempt: self.attempt.take(),
            open_request: None,
        });
        Ok(())
    }

    /// Ends a request that no server has answered. Returns either an error response for the client,
    /// or an error that resets the client's connection or stream.
    pub(super) fn fail(mut self, failure: Failure) -> Result<Response<Reply>, BoxError> {
        match failure {
            Failure::Refuse(refusal) => Ok(self.refuse(&refusal)),
            Failure::Abort(error) => {
                self.set_status(StatusCode::BAD_GATEWAY);
                Err(error)
            }
        }
    }

    pub(super) fn refuse(self, refusal: &Refusal) -> Response<Reply> {
        let mut response = refusal.response(self.kind.is_grpc);

        // Close an HTTP/1 connection after a request with an ambiguous body length, because the
        // start of the next request cannot be found.
        if self.kind.is_http1() && *refusal == Refusal::Ambiguous(Defect::BodyLength) {
            close_after(&mut response);
        }
        self.reply_by_itself(response)
    }

    /// Sends a response that the proxy has created.
    pub(super) fn reply_by_itself(mut self, response: Response<Bytes>) -> Response<Reply> {
        // Stop checking the request against the policies. The next check would revoke a denied
        // request and abort its error response.
        self.grant = None;
        self.reply(response.map(|body| Either::Right(Full::new(body))))
    }

    /// Turns the upstream server's response into the response to the client.
    pub(super) fn forward(self, mut response: Response<Incoming>) -> Response<Reply> {
        let account = &self.session.connection.share.account;
        if !self.kind.is_http1() && account.count_headers(response.headers_mut()).is_err() {
            return self.refuse(&Refusal::Overloaded);
        }

        let is_all_http1 = self.kind.is_http1() && response.version() < Version::HTTP_2;
        let window_bytes = match self.session.forwarding {
            Forwarding::Direct(_) => HTTP2_LIMITS.stream_window_bytes,
            Forwarding::Service { .. } | Forwarding::Gateway(_) => POOLED_WINDOW_BYTES,
        };

        // `ClientStream` counts the buffers of HTTP/1, which belong to the connection.
        let response = response.map(|body| {
            if is_all_http1 {
                Either::Left(body)
            } else {
                metered(body, &self.session.connection.share, window_bytes)
            }
        });
        self.reply(response.map(Either::Left))
    }

    fn reply(
        mut self,
        mut response: Response<Either<ReceivedBody, Full<Bytes>>>,
    ) -> Response<Reply> {
        if self.kind.is_http1() {
            // HTTP/1.0 has no chunked encoding, so a body of unknown length is ended by closing the
            // connection.
            let len = response.body().size_hint().exact();
            let ends_with_connection = self.kind.version == Version::HTTP_10 && len.is_none();

            // A large message enlarges the connection's buffers for good. Free them if memory is
            // short, so that idle connections do not use up the quota.
            let is_large = len.is_none_or(|len| len > INITIAL_BUFFER_BYTES as u64);
            let has_grown_buffers = self.session.signals.has_grown_buffers.load(Relaxed);
            let frees_buffers = (is_large || has_grown_buffers)
                && self.session.connection.share.is_short_of_memory();
            let is_last = ends_with_connection || frees_buffers || self.session.wants_reconnect();

            if is_last && lock(&self.session.tunnel).is_none() {
                close_after(&mut response);
                if self.kind.version == Version::HTTP_10 {
                    *response.version_mut() = Version::HTTP_10;
                }
            }
        }

        // Record the outcome now, unless this is a gRPC response whose status will arrive in
        // the trailers.
        self.set_status(response.status());
        let has_grpc_status = self.set_grpc_status(response.headers());
        if has_grpc_status || !self.kind.is_grpc {
            self.record_outcome();
        }

        response.map(|body| Reply {
            body,
            exchange: self,
            log_entry: None,
        })
    }

    pub(super) fn set_status(&mut self, new_status: StatusCode) {
        if let Some(Outcome::Http { status, .. }) = self.flow.as_mut().map(|flow| &mut flow.outcome)
        {
            *status = new_status.as_u16();
        }
    }

    /// Records the `grpc-status` header as the outcome of the request. Returns whether a status was
    /// recorded.
    pub(super) fn set_grpc_status(&mut self, headers: &HeaderMap) -> bool {
        let outcome = self.flow.as_mut().map(|flow| &mut flow.outcome);
        let Some(Outcome::Http { grpc_status, .. }) = outcome else {
            return false;
        };
        let Some(value) = headers.get("grpc-status") else {
            return false;
        };

        let code = value.to_str().ok().and_then(|text| text.parse().ok());
        *grpc_status = Some(
            code.filter(|code| *code <= MAX_GRPC_STATUS)
                .unwrap_or(GRPC_UNKNOWN),
        );
        true
    }

    /// Whether the response so far says that the server has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.flow
            .as_ref()
            .is_some_and(|flow| flow.outcome.is_failure())
    }

    fn record_outcome(&mut self) {
        if let Some(flow) = self.flow.take() {
            self.session
                .connection
                .context
                .recorder
                .end(flow.pending, flow.outcome);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.record_outcome();
    }
}

impl Reply {
    /// Adds the backend and the size of this body to an entry of the access log, and ends the entry with
    /// the body.
    pub(super) fn log_to(&mut self, mut entry: OpenEntry) {
        entry.edit(|entry| entry.backend = self.exchange.backend);
        self.log_entry = Some(Box::new(entry));
    }

    /// Keeps the request counted towards the service's limit on concurrent requests until this
    /// response body has ended.
    ///
    /// If a request to a Gateway upgrades the protocol, it stays counted until the upgraded
    /// connection closes. Otherwise, one client could use up the Gateway's source ports, which all
    /// clients share.
    pub(super) fn hold(&mut self, open_request: Option<OpenRequest>) {
        let session = &self.exchange.session;

        if matches!(session.forwarding, Forwarding::Gateway(_))
            && let Some(tunnel) = &mut *lock(&session.tunnel)
        {
            tunnel.open_request = open_request;
        } else {
            self.exchange.open_request = open_request;
        }
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(grant) = &self.exchange.grant {
            grant.revocation.check_response(context)?;
        }

        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(trailers) = frame.trailers_ref()
        {
            self.exchange.set_grpc_status(trailers);
        }
        if let Some(entry) = &mut self.log_entry
            && let Some(Ok(frame)) = &frame
        {
            entry.edit_request(|request| request.bytes += frame.data_ref().map_or(0, Bytes::len));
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

/// Estimates the memory that an open request occupies, apart from its bodies.
pub(super) fn request_bytes(request: &Parts) -> usize {
    let uri = &request.uri;
    let authority_bytes = uri
        .authority()
        .map_or(0, |authority| authority.as_str().len());
    let target_bytes = uri.path().len() + uri.query().map_or(0, str::len);

    REQUEST_BYTES
        + request.method.as_str().len()
        + authority_bytes
        + target_bytes
        + header_bytes(&request.headers)
}

fn close_after<B>(response: &mut Response<B>) {
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
}

pub(super) const fn protocol_name(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}

fn outcome_without_response(head: &Head) -> Outcome {
    let known_method = KNOWN_METHODS
        .into_iter()
        .find(|method| head.method == *method);

    Outcome::Http {
        method: known_method.unwrap_or("other").into(),
        protocol: protocol_name(head.version).into(),
        status: CLIENT_LEFT,
        grpc_status: None,
    }
}

/// Returns the request headers for the flow log. A value is included only if `options` lists
/// its header.
fn flow_headers(headers: &HeaderMap, options: &Options) -> Vec<(String, Option<String>)> {
    let redacted_headers = headers.iter().take(MAX_FLOW_HEADERS).map(|(name, value)| {
        let is_shown = options
            .shown_headers
            .iter()
            .any(|shown| name == shown.as_str());
        let shown_value = is_shown.then(|| flow_text(value.as_bytes()));
        (flow_text(name.as_ref()), shown_value)
    });
    redacted_headers.collect()
}

/// Describes an HTTP request for the flow log. The query and the header values are redacted
/// unless `options` asks for them.
fn flow_details(
    head: &Head,
    request: &Parts,
    decision: &Decision<'_>,
    options: &Options,
) -> HttpDetails {
    let mismatches = head.mismatches(decision).into_iter().take(MAX_FLOW_HEADERS);

    let target = head.normal_target().unwrap_or(head.original_target());
    let shown_target = if options.shows_queries {
        target.as_str()
    } else {
        target.path()
    };

    // An ambiguous path, host or body length can explain why no policy rule has matched the
    // request, so include it in the flow log in that case.
    let defect = if decision.matched_rules().is_empty() {
        head.defect()
    } else {
        None
    };

    HttpDetails {
        method: flow_text(head.method.as_str().as_bytes()),
        host: flow_text(without_credentials(head.host.as_bytes())),
        target: flow_text(shown_target.as_bytes()),
        protocol: protocol_name(head.version).into(),
        headers: flow_headers(&request.headers, options),
        mismatches: mismatches.map(|header| header.name.clone()).collect(),
        defect: defect.map(|defect| defect.text().into()),
    }
}

/// Strips any `user:password@` prefix from a host, so that no password is logged.
pub(super) fn without_credentials(host: &[u8]) -> &[u8] {
    host.rsplit(|byte| *byte == b'@').next().unwrap_or_default()
}

pub(super) fn flow_text(bytes: &[u8]) -> String {
    let len = bytes.len().min(MAX_FLOW_TEXT_BYTES);
    String::from_utf8_lossy(&bytes[..len]).into_owned()
}
