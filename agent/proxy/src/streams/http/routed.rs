//! A request to a Gateway, or to a service that may have routes.
//!
//! ```text
//! normalise ─► listener ─► rule ─► filters ─┬─► a backend, by weight ─► its filters ─► balanced ─► filters ─► response
//!                                           └─► redirect, preflight                       └─► mirrors
//! ```

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::Incoming;
use hyper::header::ORIGIN;
use hyper::http::request::Parts;
use hyper::{Request, Response, Version};
use landbridge_agent_mesh::{RouteEntry, RouteTable, RoutedRequest};
use landbridge_kvstore_schema::{Filters, ListenerProtocol, Mirror, RouteBackend};
use tokio::time::timeout;

use super::balanced::Call;
use super::filters::{self, Arrival};
use super::request::{self, Refusal};
use super::{Error, Kind, Reply, Session};
use crate::streams::Parent;
use crate::streams::balancer::{Dial, Directory, Replay, Routes};
use crate::streams::gateway::{GatewayPort, Way, draw};

/// Longest time for the copy of a request, with its response.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);

impl Session {
    pub(super) async fn route(
        self: Arc<Self>,
        (mut parts, body): (Parts, Incoming),
        kind: Kind,
        has_two_lengths: bool,
    ) -> Result<Response<Reply>, Error> {
        let (directory, parent) = self
            .connection
            .routes
            .as_ref()
            .ok_or("the connection has no routes")?;
        let (body, routes, packet) = (
            Replay::new(body),
            directory.routes(),
            self.connection.packet,
        );
        let mut of_service = None;
        if let Some(caller) = &self.connection.caller {
            self.upstream.set_connected();
            let port = caller.frontend().source.port.clone();
            of_service = port.and_then(|port| {
                routes
                    .tables()
                    .of_service(&port, routes.consumer(packet.client.ip()))
            });
            if of_service.is_none() {
                drop(routes);
                let way = &Way {
                    source: packet.client.ip(),
                    caller: Arc::clone(caller),
                    dial: Dial::AsClient,
                };
                return self
                    .balance(
                        Call {
                            way,
                            kind,
                            has_two_lengths,
                            timeout_millis: None,
                        },
                        parts,
                        &body,
                    )
                    .await;
            }
        }
        let found = request::normalise(&mut parts, has_two_lengths)
            .and_then(|()| find(&routes, parent, of_service, &parts));
        let matched = match found {
            Ok(entry) => entry.matched(),
            Err(refusal) => return self.refuse_for_service(refusal, (parts, &body), kind).await,
        };
        // A slow request must not keep a version of all routes.
        drop(routes);
        let (rule, is_secure) = (
            matched.rule(),
            matches!(
                parent,
                Parent::Gateway(GatewayPort {
                    secured_by: Some(_),
                    ..
                })
            ),
        );
        let arrival = Arrival {
            is_secure,
            port: packet.server.port(),
            prefix: &matched.condition().path.value,
        };
        let (backend, origin) = (draw(rule), parts.headers.get(ORIGIN).cloned());
        let all = || {
            rule.filters
                .iter()
                .chain(backend.and_then(|backend| backend.filters.as_ref()))
                .map(|filters| &**filters)
        };
        if matches!(parent, Parent::Gateway(_)) {
            filters::add_forwarded(&mut parts.headers, packet.client.ip(), is_secure);
        }
        let mut response = if let Some(own) =
            all().find_map(|filters| filters::own_response(filters, &parts, &arrival))
        {
            let exchange = self.begin_without_backend((parts, &body), kind).await;
            exchange.reply(own.map(|()| Either::Right(Full::default())), kind)
        } else {
            let is_valid = all()
                .all(|filters| filters::change_request(filters, &mut parts, &arrival).is_some());
            let mirrors: Vec<_> = all()
                .flat_map(|filters: &Filters| &filters.mirrors)
                .filter(|mirror| is_drawn(mirror))
                .collect();
            let copy = (!mirrors.is_empty()).then(|| parts.clone());
            let way = backend
                .filter(|_| is_valid)
                .and_then(|backend| self.prepare(directory, parent, backend, &mut parts));
            let Some(way) = way else {
                return self
                    .refuse_for_service(Refusal::InvalidRoute, (parts, &body), kind)
                    .await;
            };
            // Without an answer of the agent, it has no backends.
            let _ = way.caller.wait_for_service().await;
            let call = Call {
                way: &way,
                kind,
                has_two_lengths: false,
                timeout_millis: rule.timeout_millis,
            };
            let response = self.balance(call, parts, &body).await?;
            for (mirror, mut copy) in mirrors.into_iter().zip(std::iter::repeat(copy).flatten()) {
                if let Some((body, way)) =
                    body.copy()
                        .zip(self.prepare(directory, parent, &mirror.backend, &mut copy))
                {
                    self.mirror(way, Request::from_parts(copy, body));
                }
            }
            response
        };
        for filters in all() {
            filters::change_response(filters, origin.as_ref(), response.headers_mut());
        }
        Ok(response)
    }

    /// Gives a request the form that a backend needs, and returns the way there. `None` if either is invalid.
    fn prepare(
        &self,
        directory: &Directory,
        parent: &Parent,
        backend: &RouteBackend,
        request: &mut Parts,
    ) -> Option<Way> {
        let (way, version) = match parent {
            Parent::Gateway(at) => {
                let is_http2 =
                    backend.is_http2 && !request.headers.contains_key(hyper::header::UPGRADE);
                (
                    at.gateway.way(directory, backend, true)?,
                    if is_http2 {
                        Version::HTTP_2
                    } else {
                        Version::HTTP_11
                    },
                )
            }
            Parent::Service(tag) => {
                let client = [self.connection.packet.client.ip()];
                let (source, caller) =
                    directory.route_caller(&client, (*tag).into(), backend.port.as_ref()?)?;
                (
                    Way {
                        source,
                        caller,
                        dial: Dial::AsClient,
                    },
                    request.version,
                )
            }
        };
        filters::set_version(
            request,
            version,
            matches!(way.dial, Dial::AsGateway(Some(_))),
        )?;
        Some(way)
    }

    /// Sends a copy once, if the rules of the client allow it and the service has room.
    fn mirror(
        self: &Arc<Self>,
        Way {
            source,
            caller,
            dial,
        }: Way,
        request: Request<Replay>,
    ) {
        let session = Arc::clone(self);
        let send = async move {
            let _open = caller.admit(caller.frontend().source.settings.max_requests)?;
            let (mut attempt, (mut parts, body)) =
                (caller.select(&[], false)?, request.into_parts());
            let packet = attempt.packet((source, 0).into());
            let (access, with_mtls) = session.access_to(&packet, &dial);
            (!access.is_enforced() || request::check(&access, &mut parts, false).rule.is_some())
                .then_some(())?;
            let response = attempt
                .send(
                    (&packet, &with_mtls.unwrap_or(dial)),
                    Request::from_parts(parts, body),
                    false,
                    || false,
                )
                .await
                .ok()?;
            attempt.count_response(response.status().is_server_error());
            let mut body = response.into_body();
            while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
            Some(())
        };
        tokio::spawn(timeout(MIRROR_TIMEOUT, Box::pin(send)));
    }
}

fn is_drawn(
    Mirror {
        fraction: [some, of],
        ..
    }: &Mirror,
) -> bool {
    fastrand::u32(..(*of).max(1)) < *some
}

fn find<'a>(
    routes: &'a Routes,
    parent: &Parent,
    of_service: Option<&'a RouteTable>,
    request: &Parts,
) -> Result<&'a RouteEntry, Refusal> {
    let host = filters::host(&request.headers);
    let table = match parent {
        Parent::Service(_) => of_service.ok_or(Refusal::NoRoute)?,
        Parent::Gateway(_) if filters::is_in_loop(&request.headers) => return Err(Refusal::Loop),
        Parent::Gateway(at) => {
            let found = at.listener(routes, &host).ok_or(Refusal::NoRoute)?;
            let expected = if at.secured_by.is_some() {
                ListenerProtocol::Https
            } else {
                ListenerProtocol::Http
            };
            if found.listener.protocol != expected
                || at
                    .secured_by
                    .as_ref()
                    .is_some_and(|own| *own != found.listener.name)
            {
                return Err(Refusal::Misdirected);
            }
            &found.routes
        }
    };
    let (path, query) = (request.uri.path(), request.uri.query().unwrap_or_default());
    let wanted = RoutedRequest {
        method: request.method.as_str(),
        host: &host,
        path,
        query,
    };
    table
        .find(&wanted, |name| {
            filters::joined(&request.headers, name, b",")
        })
        .ok_or(Refusal::NoRoute)
}
