//! A request to a service that is balanced per request.
//!
//! ```text
//! circuit breaker ─► select a backend ─► check the client's rules for it ─► send ─► response
//!                           ▲                                                 │
//!                           └──── if it is safe, and the budget allows it ────┘
//! ```
//!
//! Each try is a flow of its own, with the backend as its destination.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::Either;
use hyper::header::{CONNECTION, HeaderMap};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, Version};
use tokio::time::{Instant, timeout_at};

use super::request::{self, Refusal};
use super::upstream::Failure;
use super::{Error, Exchange, Kind, Reply, Session, opens_tunnel};
use crate::rules::Access;
use crate::sockets::Intercepted;
use crate::streams::balancer::{Dial, Fault, Replay};
use crate::streams::gateway::Way;

/// A request on its way to the backends of one service.
pub(super) struct Call<'a> {
    pub(super) way: &'a Way,
    /// That of the client's request. A Gateway may have changed the version since.
    pub(super) kind: Kind,
    pub(super) has_two_lengths: bool,
    /// In place of that of the service.
    pub(super) timeout_millis: Option<u32>,
}

impl Session {
    pub(super) async fn balance(
        self: &Arc<Self>,
        Call {
            way:
                Way {
                    source,
                    caller,
                    dial,
                },
            kind,
            has_two_lengths,
            timeout_millis,
        }: Call<'_>,
        mut parts: Parts,
        body: &Replay,
    ) -> Result<Response<Reply>, Error> {
        let frontend = caller.frontend();
        let (settings, mut upgrade) = (
            &frontend.source.settings,
            parts.extensions.remove::<OnUpgrade>(),
        );
        let Some(open) = caller.admit(settings.max_requests) else {
            return self
                .refuse_for_service(Refusal::TooManyRequests, (parts, body), kind)
                .await;
        };
        let after = |millis: u32| {
            (millis > 0).then(|| Instant::now() + Duration::from_millis(millis.into()))
        };
        let (deadline, is_idempotent, mut tried) = (
            after(timeout_millis.unwrap_or(settings.timeout_millis)),
            parts.method.is_idempotent(),
            Vec::new(),
        );
        loop {
            let is_last = tried.len() + 1 >= frontend.source.tries.into();
            let Some(mut attempt) = caller.select(&tried, is_last) else {
                return self
                    .refuse_for_service(Refusal::NoBackend, (parts, body), kind)
                    .await;
            };
            let backend = attempt.backend();
            let packet = attempt.packet((*source, self.connection.packet.client.port()).into());
            let (access, with_mtls) = self.access_to(&packet, dial);
            let mut sent = parts.clone();
            let (mut exchange, head, refusal) =
                self.begin(packet, &access, &mut sent, has_two_lengths);
            if let Some(refusal) = refusal {
                kind.discard(body.again()).await;
                return exchange.fail(Failure::Refuse(refusal), kind);
            }
            let mut request = Request::from_parts(sent, body.again());
            let headers = request::wants_tunnel(&request).then(|| request.headers().clone());
            if headers.is_none() {
                remove_connection_options(request.headers_mut());
            }
            let can_repeat = || !is_last && body.can_repeat();
            let of_try = after(settings.try_timeout_millis).filter(|_| is_idempotent && !is_last);
            let sending = attempt.send(
                (&packet, with_mtls.as_ref().unwrap_or(dial)),
                request,
                is_last,
                || is_idempotent && can_repeat(),
            );
            let sent = match deadline.into_iter().chain(of_try).min() {
                Some(limit) => timeout_at(limit, sending)
                    .await
                    .unwrap_or(Err(Fault::Timeout)),
                None => sending.await,
            };
            let may_repeat = || {
                can_repeat()
                    && deadline.is_none_or(|end| Instant::now() < end)
                    && caller.take_retry()
                    && body.rewind()
            };
            match sent {
                Ok(mut response) => {
                    exchange.set_status(response.status());
                    exchange.set_grpc_status(response.headers());
                    attempt.count_response(exchange.has_failed());
                    if !(is_idempotent
                        && settings.retry_codes.contains(&response.status().as_u16())
                        && may_repeat())
                    {
                        if opens_tunnel(response.status(), parts.method == Method::CONNECT) {
                            let Some((upgrade, headers)) = upgrade.take().zip(headers) else {
                                return exchange.fail(Failure::Refuse(Refusal::BadResponse), kind);
                            };
                            self.open_tunnel(
                                (upgrade, head, headers),
                                &mut response,
                                matches!(dial, Dial::AsClient).then_some(packet),
                            );
                        } else {
                            // The connection of the client outlives that to the backend.
                            remove_connection_options(response.headers_mut());
                            *response.version_mut() = response.version().max(Version::HTTP_11);
                        }
                        exchange.balanced = Some((attempt, open));
                        return Ok(exchange.reply(response.map(Either::Left), kind));
                    }
                }
                Err(fault) => {
                    attempt.count_fault(&fault);
                    if !(fault.is_safe_to_repeat(is_idempotent) && may_repeat()) {
                        attempt.count_failure(&fault);
                        kind.discard(body.again()).await;
                        return exchange.fail(failure(fault), kind);
                    }
                    // For its flow.
                    drop(exchange.fail(failure(fault), kind));
                }
            }
            tried.push(backend);
        }
    }

    /// Returns what the client may send to a backend, and the way there if that needs mTLS.
    pub(super) fn access_to(&self, backend: &Intercepted, dial: &Dial) -> (Access, Option<Dial>) {
        // The connections of a Gateway pass the programs like those of a pod.
        let is_gateway = matches!(dial, Dial::AsGateway(_));
        let access = if is_gateway {
            Access::everything()
        } else {
            self.connection.rules().for_backend(backend)
        };
        let with_mtls = access
            .is_authenticated
            .then(|| Dial::WithMtls(Arc::clone(&self.connection.authenticator)));
        (access, with_mtls)
    }

    /// Reports a request that goes to no backend.
    pub(super) async fn begin_without_backend(
        self: &Arc<Self>,
        (mut parts, body): (Parts, &Replay),
        kind: Kind,
    ) -> Exchange {
        let (exchange, ..) = self.begin(
            self.connection.packet,
            &Access::everything(),
            &mut parts,
            false,
        );
        kind.discard(body.again()).await;
        exchange
    }

    pub(super) async fn refuse_for_service(
        self: &Arc<Self>,
        refusal: Refusal,
        request: (Parts, &Replay),
        kind: Kind,
    ) -> Result<Response<Reply>, Error> {
        self.begin_without_backend(request, kind)
            .await
            .fail(Failure::Refuse(refusal), kind)
    }
}

fn remove_connection_options(headers: &mut HeaderMap) {
    if headers.remove(CONNECTION).is_some() {
        headers.remove("keep-alive");
    }
}

fn failure(fault: Fault) -> Failure {
    Failure::Refuse(match fault {
        Fault::Refused | Fault::Unanswered | Fault::Unprocessed | Fault::Unreachable => {
            Refusal::Unreachable
        }
        Fault::Handshake => Refusal::BackendTls,
        Fault::Timeout => Refusal::Timeout,
        Fault::Died => Refusal::Interrupted,
        Fault::Invalid => Refusal::BadResponse,
        Fault::Reset(error) => return Failure::Abort(error.into()),
    })
}
