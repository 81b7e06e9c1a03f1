//! Forwards and retries a request to a service with L7 load balancing, or to the backend of a
//! route.
//!
//! ```text
//! circuit breaker ─► select a backend ─► authorize ─► send ─► report the result ─► response
//!                           ▲                                        │
//!                           └───────── if a retry is safe ───────────┘
//! ```
//!
//! The flow log shows each attempt separately, with the backend as its destination.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderMap};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, Version};
use landbridge_kvstore_schema::{RequestBalancing, RouteRetry, RouteRule};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::exchange::{Exchange, Failure, Reply, request_bytes};
use super::refusal::Refusal;
use super::{ClientRequest, Session};
use crate::authorization::{Head, Traffic, authorize, wants_tunnel};
use crate::balancer::{Attempt, Fault, PooledBody, Service};
use crate::body::{BoxError, Replay, Revocable};
use crate::connection::{Connection, Selection};
use crate::dialer::{DialError, Hop};
use crate::quota::spawn_metered;
use crate::sockets::Origin;

/// Time limit for a mirrored request, including its response.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of one client request that is shared by all attempts to send it to a backend.
struct Call<'a> {
    session: &'a Arc<Session>,
    service: &'a Service,
    settings: &'a RequestBalancing,
    /// The route's retry settings, which replace those in `settings`.
    retry: Option<&'a RouteRetry>,
    request: ClientRequest,
    body: &'a Replay,
    /// The deadline for receiving the response headers, across all attempts.
    deadline: Option<Instant>,
    client_upgrade: Option<OnUpgrade>,
}

/// Whether a request is finished or retried after an attempt at one backend.
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost every request an allocation"
)]
enum Next {
    Respond(Result<Response<Reply>, BoxError>),
    Retry,
}

/// Whether a retry is charged to the retry budget of the calling pod or Gateway.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetryCost {
    Free,
    Budgeted,
}

impl Session {
    /// Sends a request to a backend of `service`, and retries with other backends if that fails.
    /// The timeout and the retry settings of `rule` override the service's settings.
    pub(super) async fn balance(
        self: &Arc<Self>,
        service: &Service,
        rule: Option<&RouteRule>,
        mut request: ClientRequest,
        body: &Replay,
    ) -> Result<Response<Reply>, BoxError> {
        let client = self.connection.client.ip();
        let frontend = service.caller.frontend();
        let settings = &frontend.source.settings;

        // The circuit breaker rejects the request if the client has too many open requests. Ejections
        // stay with the sender, because a forwarded address could name a pod of another tenant.
        let mut open_request =
            service
                .caller
                .admit_through(client, request.client, settings.max_requests);
        if open_request.is_none() {
            return Ok(self
                .refuse_without_backend(&Refusal::TooManyRequests, &request, body)
                .await);
        }

        let route_timeout_millis = rule.and_then(|rule| rule.timeout_millis);
        let retry = rule.and_then(|rule| rule.retry.as_deref());
        let max_attempts = retry.map_or_else(
            || frontend.source.tries.into(),
            |retry| usize::from(retry.retries) + 1,
        );

        let mut call = Call {
            retry,
            session: self,
            service,
            settings,
            body,
            deadline: deadline_after(route_timeout_millis.unwrap_or(settings.timeout_millis)),
            client_upgrade: request.parts.extensions.remove::<OnUpgrade>(),
            request,
        };
        let mut tried_backends = Vec::new();

        loop {
            let Some(attempt) =
                service
                    .caller
                    .select_with_limit(client, &tried_backends, max_attempts)
            else {
                return Ok(self
                    .refuse_without_backend(&Refusal::NoBackend, &call.request, body)
                    .await);
            };
            let backend = attempt.backend();

            match call.try_backend(attempt).await {
                Next::Respond(mut response) => {
                    // Keep the request counted by the circuit breaker until the response body has ended.
                    if let Ok(response) = &mut response {
                        response.body_mut().hold(open_request.take());
                    }
                    return response;
                }
                Next::Retry => tried_backends.push(backend),
            }

            let backoff = call.backoff();
            if !backoff.is_zero() {
                Box::pin(sleep(backoff)).await;
            }
        }
    }

    /// Starts tracking a request that the proxy answers itself instead of forwarding it to a
    /// backend, and discards the request body.
    pub(super) async fn begin_without_backend(
        self: &Arc<Self>,
        request: &ClientRequest,
        body: &Replay,
    ) -> Exchange {
        let exchange = Exchange::unchecked(self, request, self.connection.ends());
        request.kind.discard(body.again()).await;
        exchange
    }

    pub(super) async fn refuse_without_backend(
        self: &Arc<Self>,
        refusal: &Refusal,
        request: &ClientRequest,
        body: &Replay,
    ) -> Response<Reply> {
        self.begin_without_backend(request, body)
            .await
            .refuse(refusal)
    }
}

impl Call<'_> {
    /// Makes one attempt: authorizes the request for the selected backend, sends it, and decides
    /// whether to respond to the client or to retry.
    async fn try_backend(&mut self, mut attempt: Attempt) -> Next {
        let selection = self.session.connection.selection(self.service, &attempt);
        let hop = selection.hop.clone();

        // Work on a copy of the request, because each backend's L7 rules may rewrite it
        // differently.
        let mut request = ClientRequest {
            parts: self.request.parts.clone(),
            ..self.request
        };
        let (mut exchange, refusal) = self.authorize(&mut request, selection);
        exchange.backend = Some(attempt.backend().address);
        if let Some(refusal) = refusal {
            request.kind.discard(self.body.again()).await;
            return Next::Respond(Ok(exchange.refuse(&refusal)));
        }

        // The `Connection` header describes only the client's own connection, so do not forward its
        // options on a pooled backend connection, unless a protocol upgrade needs them.
        let asks_for_tunnel = wants_tunnel(&request.parts);
        if !asks_for_tunnel {
            remove_connection_options(&mut request.parts.headers);
        }

        let body = Revocable::new(self.body.again(), exchange.revocation());
        let sending = self.send(&mut attempt, &hop, Request::from_parts(request.parts, body));
        let sent = exchange.unless_revoked(pin!(sending)).await;

        match sent {
            Some(Ok(response)) => {
                self.handle_response(exchange, attempt, response, asks_for_tunnel)
            }
            Some(Err(fault)) => {
                // Tell outlier detection that this attempt got no response, even if a retry hides
                // the error from the client.
                attempt.count_fault(&fault);
                if self.may_retry_after(&attempt, &fault) {
                    // Record the status of the failed attempt for the flow log.
                    exchange.set_status(refusal_for(&fault).status());
                    return Next::Retry;
                }

                // The request is not retried, so tell outlier detection that the error reaches the
                // client.
                attempt.count_failure(&fault);
                self.request.kind.discard(self.body.again()).await;
                Next::Respond(exchange.fail(failure_for(fault)))
            }
            // The policies changed while the request was waiting for its response, and now deny the
            // request.
            None => Next::Respond(Ok(exchange.refuse(&Refusal::Denied))),
        }
    }

    fn authorize(
        &self,
        request: &mut ClientRequest,
        selection: Selection,
    ) -> (Exchange, Option<Refusal>) {
        match self.service.method.origin() {
            Origin::Client => Exchange::authorize(self.session, request, Some(selection)),
            // Skip authorization for a Gateway, because the datapath enforces its policies.
            Origin::Gateway => {
                let exchange = Exchange::unchecked(self.session, request, selection.hop.ends);
                let refusal = exchange.overload();
                (exchange, refusal)
            }
        }
    }

    async fn send(
        &self,
        attempt: &mut Attempt,
        hop: &Hop,
        request: Request<PooledBody>,
    ) -> Result<Response<Incoming>, Fault> {
        // Apply the service's per-attempt timeout only if the request could be retried afterwards.
        let is_repeatable = self.is_idempotent() && !attempt.is_last();
        let attempt_deadline = match self.retry {
            Some(retry) if retry.attempt_timeout_millis > 0 => {
                deadline_after(retry.attempt_timeout_millis)
            }
            _ if is_repeatable => deadline_after(self.settings.try_timeout_millis),
            _ => None,
        };

        let dialer = &self.session.connection.context.dialer;
        let can_retry = || is_repeatable && self.body.can_repeat();
        let on_http2 = |server: &_| self.session.note_http2_server(server);
        let sending = attempt.send(dialer, hop, request, can_retry, &on_http2);

        match self.deadline.into_iter().chain(attempt_deadline).min() {
            Some(deadline) => timeout_at(deadline, sending)
                .await
                .unwrap_or(Err(Fault::Timeout)),
            None => sending.await,
        }
    }

    /// Reports a backend's response to outlier detection. Retries the request if the status is one
    /// of the service's retry codes, and otherwise forwards the response. `asks_for_tunnel` means
    /// that the request was a protocol upgrade or a CONNECT.
    fn handle_response(
        &mut self,
        mut exchange: Exchange,
        mut attempt: Attempt,
        mut response: Response<Incoming>,
        asks_for_tunnel: bool,
    ) -> Next {
        exchange.set_status(response.status());
        exchange.set_grpc_status(response.headers());
        attempt.count_response(exchange.has_failed());

        // A route can match on the method, so its codes apply to all of its requests.
        let code = response.status().as_u16();
        let has_retry_code = match self.retry {
            Some(retry) => retry.codes.contains(&code),
            None => self.is_idempotent() && self.settings.retry_codes.contains(&code),
        };
        if has_retry_code && self.prepare_retry(&attempt, RetryCost::Budgeted) {
            return Next::Retry;
        }

        if exchange.has_failed() {
            attempt.count_error_for_client();
        }

        // Keep the attempt counted as load on the backend until the response has ended.
        exchange.attempt = Some(attempt);

        if Exchange::opens_tunnel(&self.request.parts.method, response.status()) {
            let client_upgrade = if asks_for_tunnel {
                self.client_upgrade.take()
            } else {
                None
            };
            if let Err(refusal) = exchange.open_tunnel(client_upgrade, &mut response) {
                return Next::Respond(Ok(exchange.refuse(&refusal)));
            }
        } else {
            // Hide the backend's `Connection: close` and HTTP/1.0 version, so that the client's
            // connection stays open.
            remove_connection_options(response.headers_mut());
            *response.version_mut() = response.version().max(Version::HTTP_11);
        }
        Next::Respond(Ok(exchange.forward(response)))
    }

    fn may_retry_after(&self, attempt: &Attempt, fault: &Fault) -> bool {
        // The retry budget protects backends from repeated work. A failed connection attempt has
        // caused no work, so its retry is free.
        let cost = if matches!(fault, Fault::Dial(_)) {
            RetryCost::Free
        } else {
            RetryCost::Budgeted
        };
        fault.is_safe_to_repeat(self.is_idempotent()) && self.prepare_retry(attempt, cost)
    }

    /// Returns whether the request may be retried. If so, its body has been rewound for the retry.
    fn prepare_retry(&self, attempt: &Attempt, cost: RetryCost) -> bool {
        let has_time = self
            .deadline
            .is_none_or(|deadline| Instant::now() + self.backoff() < deadline);

        !attempt.is_last()
            && has_time
            && self.body.can_repeat()
            && (cost == RetryCost::Free || self.service.caller.take_retry())
            && self.body.rewind()
    }

    fn backoff(&self) -> Duration {
        let millis = self.retry.map_or(0, |retry| retry.backoff_millis);
        Duration::from_millis(millis.into())
    }

    fn is_idempotent(&self) -> bool {
        self.request.parts.method.is_idempotent()
    }
}

/// Mirrors a request: sends a copy to `service` in the background, without retries, and discards
/// the response.
pub(super) fn spawn_mirror(
    connection: &Arc<Connection>,
    service: Service,
    request: Request<Replay>,
) {
    let connection = Arc::clone(connection);
    let mirror = Box::pin(async move { send_mirror(&connection, &service, request).await });

    // The mirror task can run detached: the service's request limit bounds the number of
    // such tasks, and the timeout bounds their lifetime.
    spawn_metered(timeout(MIRROR_TIMEOUT, mirror));
}

/// Sends a mirrored request to one backend, without retries, and discards the response. Returns
/// `None` if the request is not admitted, is denied by a policy, or fails.
async fn send_mirror(
    connection: &Connection,
    service: &Service,
    request: Request<Replay>,
) -> Option<()> {
    let client = connection.client.ip();
    let max_requests = service.caller.frontend().source.settings.max_requests;
    let _open_request = service.caller.admit(client, max_requests)?;

    let mut attempt = service.caller.select(client, &[])?;
    let selection = connection.selection(service, &attempt);
    let hop = selection.hop.clone();
    let (mut parts, body) = request.into_parts();
    let _memory = connection.share.reserve(request_bytes(&parts)).ok()?;

    // If the client is a pod, check the mirrored request against its L7 policies. A Gateway needs
    // no check here, because the datapath enforces its policies.
    if service.method.origin() == Origin::Client {
        let has_two_lengths = false;
        let head = Head::with_headers(&parts, has_two_lengths);
        let (grant, rights) = connection.grant(Traffic::Request(head.clone()), Some(selection));
        let decision = authorize(&rights.access, rights.security, &grant.traffic);
        if decision.is_denied() {
            return None;
        }
        head.rewrite(&mut parts, &rights.access, &decision);
    }

    let request = Request::from_parts(parts, Revocable::new(body, None));
    let can_retry = || false;
    let sending = attempt.send(
        &connection.context.dialer,
        &hop,
        request,
        can_retry,
        &|_| (),
    );
    let response = match sending.await {
        Ok(response) => response,
        Err(fault) => {
            attempt.count_fault(&fault);
            return None;
        }
    };
    attempt.count_response(response.status().is_server_error());

    // Read the response to its end, so that the backend connection can be reused.
    let mut body = response.into_body();
    while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
    Some(())
}

/// Returns the deadline for a timeout in milliseconds, or `None` for 0, which means no limit.
fn deadline_after(millis: u32) -> Option<Instant> {
    (millis > 0).then(|| Instant::now() + Duration::from_millis(millis.into()))
}

fn remove_connection_options(headers: &mut HeaderMap) {
    if headers.remove(CONNECTION).is_some() {
        headers.remove("keep-alive");
    }
}

fn refusal_for(fault: &Fault) -> Refusal {
    match fault {
        Fault::Dial(DialError::Handshake(reason) | DialError::NoCertificate(reason)) => {
            Refusal::Handshake(reason.clone())
        }
        Fault::Dial(_) | Fault::Unprocessed | Fault::Unreachable => Refusal::Unreachable,
        Fault::Timeout => Refusal::Timeout,
        Fault::Died | Fault::Reset(_) => Refusal::Interrupted,
        Fault::Invalid => Refusal::BadResponse,
    }
}

fn failure_for(fault: Fault) -> Failure {
    match fault {
        Fault::Reset(error) => Failure::Abort(error.into()),
        fault => Failure::Refuse(refusal_for(&fault)),
    }
}
