//! A request to a service with L7 load balancing, or to the backend of a route.
//!
//! ```text
//! circuit breaker ─► select a backend ─► authorize ─► send ─► report the result ─► response
//!                           ▲                                        │
//!                           └───────── if a retry is safe ───────────┘
//! ```
//!
//! Each attempt is a flow of its own, with the backend as its destination.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderMap};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, Version};
use landbridge_kvstore_schema::RequestBalancing;
use tokio::time::{Instant, timeout, timeout_at};

use super::exchange::{Exchange, Failure, Reply};
use super::refusal::Refusal;
use super::{ClientRequest, Session};
use crate::authorization::{Head, Traffic, authorize, wants_tunnel};
use crate::balancer::{Attempt, Fault, PooledBody, Service};
use crate::body::{BoxError, Replay, Revocable};
use crate::connection::{Connection, Selection};
use crate::dialer::{DialError, Hop};
use crate::sockets::Origin;

/// Time limit for a mirrored request, including its response.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);

/// A request on its way to the backends of one service.
struct Call<'a> {
    session: &'a Arc<Session>,
    service: &'a Service,
    settings: &'a RequestBalancing,
    request: ClientRequest,
    body: &'a Replay,
    /// The time limit for the head of the response, over all attempts.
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

impl Session {
    /// Sends a request to a backend, and to others if that fails. `route_timeout_millis` replaces
    /// the timeout of the service; 0 means no limit.
    pub(super) async fn balance(
        self: &Arc<Self>,
        service: &Service,
        route_timeout_millis: Option<u32>,
        mut request: ClientRequest,
        body: &Replay,
    ) -> Result<Response<Reply>, BoxError> {
        let client = self.connection.client.ip();
        let frontend = service.caller.frontend();
        let settings = &frontend.source.settings;

        let mut open_request = service.caller.admit(client, settings.max_requests);
        if open_request.is_none() {
            return Ok(self
                .refuse_without_backend(&Refusal::TooManyRequests, &request, body)
                .await);
        }

        let mut call = Call {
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
            let Some(attempt) = service.caller.select(client, &tried_backends) else {
                return Ok(self
                    .refuse_without_backend(&Refusal::NoBackend, &call.request, body)
                    .await);
            };
            let backend = attempt.backend();

            match call.try_backend(attempt).await {
                Next::Respond(mut response) => {
                    if let Ok(response) = &mut response {
                        response.body_mut().hold(open_request.take());
                    }
                    return response;
                }
                Next::Retry => tried_backends.push(backend),
            }
        }
    }

    /// Records a request that goes to no backend, and discards its body.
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
    async fn try_backend(&mut self, mut attempt: Attempt) -> Next {
        let selection = self.session.connection.selection(self.service, &attempt);
        let hop = selection.hop.clone();

        // The rules for each backend may change the request in their own way.
        let mut request = ClientRequest {
            parts: self.request.parts.clone(),
            ..self.request
        };
        let (mut exchange, refusal) = self.authorize(&mut request, selection);
        if let Some(refusal) = refusal {
            request.kind.discard(self.body.again()).await;
            return Next::Respond(Ok(exchange.refuse(&refusal)));
        }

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
                attempt.count_fault(&fault);
                if self.may_retry_after(&attempt, &fault) {
                    exchange.set_status(refusal_for(&fault).status());
                    return Next::Retry;
                }

                attempt.count_failure(&fault);
                self.request.kind.discard(self.body.again()).await;
                Next::Respond(exchange.fail(failure_for(fault)))
            }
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
            // A Gateway's connections pass the datapath like a pod's connections.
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
        // Only an attempt that can be repeated gets a timeout of its own.
        let is_repeatable = self.is_idempotent() && !attempt.is_last();
        let attempt_deadline = if is_repeatable {
            deadline_after(self.settings.try_timeout_millis)
        } else {
            None
        };

        let dialer = &self.session.connection.context.dialer;
        let can_move = || is_repeatable && self.body.can_repeat();
        let on_http2 = |server: &_| self.session.note_http2_server(server);
        let sending = attempt.send(dialer, hop, request, can_move, &on_http2);

        match self.deadline.into_iter().chain(attempt_deadline).min() {
            Some(deadline) => timeout_at(deadline, sending)
                .await
                .unwrap_or(Err(Fault::Timeout)),
            None => sending.await,
        }
    }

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

        let has_retry_code = self
            .settings
            .retry_codes
            .contains(&response.status().as_u16());
        if has_retry_code && self.is_idempotent() && self.prepare_retry(&attempt, true) {
            return Next::Retry;
        }
        if exchange.has_failed() {
            attempt.count_error_for_client();
        }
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
            // The client connection outlives the backend connection.
            remove_connection_options(response.headers_mut());
            *response.version_mut() = response.version().max(Version::HTTP_11);
        }
        Next::Respond(Ok(exchange.forward(response)))
    }

    fn may_retry_after(&self, attempt: &Attempt, fault: &Fault) -> bool {
        // The retry budget protects backends from repeated work. A failed connection attempt has
        // caused no work, so its retry is free.
        let needs_budget = !matches!(fault, Fault::Dial(_));
        fault.is_safe_to_repeat(self.is_idempotent()) && self.prepare_retry(attempt, needs_budget)
    }

    /// Returns whether another attempt may follow. If so, the body is ready to be sent again.
    fn prepare_retry(&self, attempt: &Attempt, needs_budget: bool) -> bool {
        let has_time = self
            .deadline
            .is_none_or(|deadline| Instant::now() < deadline);

        !attempt.is_last()
            && has_time
            && self.body.can_repeat()
            && (!needs_budget || self.service.caller.take_retry())
            && self.body.rewind()
    }

    fn is_idempotent(&self) -> bool {
        self.request.parts.method.is_idempotent()
    }
}

/// Sends the copy of a request once, in the background, and discards the response.
pub(super) fn spawn_mirror(
    connection: &Arc<Connection>,
    service: Service,
    request: Request<Replay>,
) {
    let connection = Arc::clone(connection);
    let mirror = Box::pin(async move { send_mirror(&connection, &service, request).await });

    // The service's request limit bounds the number of these tasks, and the timeout their life.
    tokio::spawn(timeout(MIRROR_TIMEOUT, mirror));
}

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

    if service.method.origin() == Origin::Client {
        let head = Head::with_headers(&parts, false);
        let (grant, rights) = connection.grant(Traffic::Request(head.clone()), Some(selection));
        let decision = authorize(&rights.access, rights.security, &grant.traffic);
        if decision.is_denied() {
            return None;
        }
        head.rewrite(&mut parts, &rights.access, &decision);
    }

    let request = Request::from_parts(parts, Revocable::new(body, None));
    let sending = attempt.send(&connection.context.dialer, &hop, request, || false, &|_| ());
    let response = match sending.await {
        Ok(response) => response,
        Err(fault) => {
            attempt.count_fault(&fault);
            return None;
        }
    };
    attempt.count_response(response.status().is_server_error());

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
