//! Routes an HTTP request that is sent to a Gateway, or to a service that may have routes.
//!
//! ```text
//! listener ─► rule ─► filters ─┬─► a backend, by weight ─► balanced ─► filters ─► response
//!                              └─► redirect, preflight        └─► mirrors
//! ```

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{HOST, ORIGIN, UPGRADE};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Response, Version};
use landbridge_agent_mesh::{RouteEntry, RouteTable, RoutedRequest};
use landbridge_kvstore_schema::{Filters, ListenerProtocol, Mirror, RouteBackend};

use super::balanced::spawn_mirror;
use super::exchange::Reply;
use super::filters::{self, Arrival};
use super::forwarded::{self, OriginalClient};
use super::logged::RouteName;
use super::refusal::Refusal;
use super::{ClientRequest, Forwarding, Session};
use crate::authorization::{Defect, Head, UpgradePolicy, remove_hop_by_hop};
use crate::balancer::Service;
use crate::body::{BoxError, ContinueSignal, Replay, RequestBody};
use crate::dialer::DialMethod;
use crate::routes::{GatewayPort, Routes, draw_backend};

/// The result of the search for a request's route.
enum Routing<'a> {
    /// The service has no routes, so its own backends get the request.
    Unrouted(&'a Service),
    Matched(RouteEntry),
}

/// A route rule, with the backend that was randomly selected for one request.
struct Route<'a> {
    entry: &'a RouteEntry,
    backend: Option<&'a RouteBackend>,
    arrival: Arrival<'a>,
}

impl Session {
    /// Handles a request to a Gateway or a load-balanced service. Finds the matching route rule and
    /// applies it. For a service without routes, the request is only load-balanced.
    pub(super) async fn route(
        self: Arc<Self>,
        mut request: ClientRequest,
        body: RequestBody,
    ) -> Result<Response<Reply>, BoxError> {
        let body = Replay::new(body, self.connection.share.empty_reservation());

        let entry = match self.find_route(&mut request) {
            Ok(Routing::Matched(entry)) => entry,
            Ok(Routing::Unrouted(service)) => {
                return Box::pin(self.balance(service, None, request, &body)).await;
            }
            Err(refusal) => {
                return Ok(self.refuse_without_backend(&refusal, &request, &body).await);
            }
        };

        let mut arrival = Arrival {
            is_secure: false,
            port: self.connection.destination.port(),
            prefix: &entry.condition().path.value,
        };
        if let Forwarding::Gateway(port) = &self.forwarding {
            let client = OriginalClient::of(&request.parts.headers, port);
            client.add_headers(&mut request.parts.headers, port);

            // A proxy that changes the scheme listens at another port, which can only be guessed.
            arrival.is_secure = client.is_secure;
            if client.is_secure != port.secured_by.is_some() {
                arrival.port = if client.is_secure { 443 } else { 80 };
            }
        }
        let route = Route {
            entry: &entry,
            backend: draw_backend(entry.rule()),
            arrival,
        };

        // Save the `Origin` header for the CORS filter of the response, because sending
        // consumes the request.
        let origin = request.parts.headers.get(ORIGIN).cloned();

        // Redirects and CORS preflight requests are answered without a backend.
        let filter_response = route
            .filters()
            .find_map(|filters| filters::own_response(filters, &request.parts, &route.arrival));
        let mut response = match filter_response {
            Some(response) => {
                let exchange = self.begin_without_backend(&request, &body).await;
                exchange.reply_by_itself(response.map(|()| Bytes::new()))
            }
            None => self.send_to_backend(&route, request, &body).await?,
        };

        for filters in route.filters() {
            filters::change_response(filters, origin.as_ref(), response.headers_mut());
        }
        if matches!(&self.forwarding, Forwarding::Gateway(port) if port.record.frontend.has_access_log)
        {
            response
                .extensions_mut()
                .insert(RouteName(Arc::clone(&entry.name)));
        }
        Ok(response)
    }

    /// Finds the route rule for a request, and gives the request the form that filters expect: a
    /// target without scheme and host, and a `Host` header. Rejects ambiguous and CONNECT requests.
    ///
    /// The rule is copied, so that a slow request does not keep an outdated routing table in
    /// memory.
    fn find_route(&self, request: &mut ClientRequest) -> Result<Routing<'_>, Refusal> {
        let routes = self.connection.context.directory.routes();

        // Look up the service's routes before modifying the request, because a request to a service
        // without routes must stay unchanged.
        let service_table = match &self.forwarding {
            Forwarding::Service { service, .. } => match self.table_of_service(&routes, service) {
                Some(table) => Some(table),
                None => return Ok(Routing::Unrouted(service)),
            },
            Forwarding::Gateway(_) | Forwarding::Direct(_) => None,
        };

        let head = Head::new(&request.parts, request.has_two_lengths);
        if let Some(defect) = head.framing_defect() {
            return Err(Refusal::Ambiguous(defect));
        }
        if head.method == Method::CONNECT {
            return Err(Refusal::Denied);
        }

        let parts = &mut request.parts;
        remove_hop_by_hop(parts, UpgradePolicy::AnyExceptHttp);
        parts.headers.insert(HOST, head.host.clone());
        let host = filters::host(&parts.headers);

        // A Gateway's routes depend on the listener that the host selects.
        let table = match &self.forwarding {
            Forwarding::Gateway(port) => table_of_gateway(&routes, port, &host, parts)?,
            Forwarding::Service { .. } | Forwarding::Direct(_) => {
                service_table.ok_or(Refusal::NoRoute)?
            }
        };
        let (entry, target) = match_target(table, &host, &head, parts)?;

        // Use the destination address if `Host` is missing, as in many HTTP/1.0 health checks.
        // The backend may be sent a later HTTP version, which requires a host.
        if head.host.is_empty()
            && let Ok(address) = self.connection.destination.to_string().try_into()
        {
            parts.headers.insert(HOST, address);
        }

        parts.uri = target.clone().into();
        Ok(Routing::Matched(entry.matched()))
    }

    fn table_of_service<'a>(
        &self,
        routes: &'a Routes,
        service: &Service,
    ) -> Option<&'a RouteTable> {
        let frontend = service.caller.frontend();
        let client_namespace = routes.namespace_of(self.connection.client.ip());
        routes
            .tables()
            .of_service(frontend.source.port.as_ref()?, client_namespace)
    }

    /// Applies the route's request filters and sends the request to the route's backend. Once the
    /// backend has responded, sends copies to the route's mirrors.
    async fn send_to_backend(
        self: &Arc<Self>,
        route: &Route<'_>,
        mut request: ClientRequest,
        body: &Replay,
    ) -> Result<Response<Reply>, BoxError> {
        let are_filters_valid = route.apply_request_filters(&mut request.parts).is_some();

        // Copy the request for the mirrors before it is converted to the backend's HTTP
        // version.
        let mirrors: Vec<(&Mirror, Parts)> = route
            .filters()
            .flat_map(|filters| &filters.mirrors)
            .filter(|mirror| is_sampled(mirror))
            .map(|mirror| (mirror, request.parts.clone()))
            .collect();

        let service = match route.backend {
            Some(backend) if are_filters_valid => self.prepare_for(backend, &mut request.parts),
            _ => None,
        };
        let Some(service) = service else {
            return Ok(self
                .refuse_without_backend(&Refusal::InvalidRoute, &request, body)
                .await);
        };

        // If the service is new, wait briefly for the agent to send its backends. After a timeout,
        // continue as if the service had no backends.
        let _ = service.caller.wait_for_service().await;
        let response = self
            .balance(&service, Some(route.entry.rule()), request, body)
            .await?;

        // A request can be mirrored only if its whole body is still buffered.
        for (mirror, mut parts) in mirrors {
            if let Some(body) = body.copy()
                && let Some(service) = self.prepare_for(&mirror.backend, &mut parts)
            {
                spawn_mirror(&self.connection, service, Request::from_parts(parts, body));
            }
        }
        Ok(response)
    }

    /// Converts a request to the HTTP version that a route's backend needs, and returns the
    /// backend's service. Returns `None` if the backend is invalid, or the request cannot be
    /// expressed in that version.
    fn prepare_for(&self, backend: &RouteBackend, request: &mut Parts) -> Option<Service> {
        let directory = &self.connection.context.directory;

        let (service, version) = match &self.forwarding {
            Forwarding::Gateway(port) => {
                // Use HTTP/1.1 for a protocol upgrade, also in ALPN, because HTTP/2 has no `Upgrade`
                // header.
                let mut backend = Cow::Borrowed(backend);
                if backend.is_http2 && request.headers.contains_key(UPGRADE) {
                    backend.to_mut().is_http2 = false;
                }

                let version = if backend.is_http2 {
                    Version::HTTP_2
                } else {
                    Version::HTTP_11
                };
                let may_encrypt = true;
                let service =
                    directory.service_for_gateway(&port.gateway, &backend, may_encrypt)?;
                (service, version)
            }
            Forwarding::Service { tag, .. } => {
                let client = self.connection.client.ip();
                let service = directory.service_for_pod(backend.port.as_ref()?, client, *tag);
                (service, request.version)
            }
            Forwarding::Direct(_) => return None,
        };

        // Send the body of an `Expect: 100-continue` request without waiting for the server's
        // `100 Continue`, because hyper does not report that response over HTTP/2.
        if version == Version::HTTP_2
            && let Some(signal) = request.extensions.get::<ContinueSignal>()
        {
            signal.release_body();
        }

        let is_secure = matches!(service.method, DialMethod::AsGatewayWithTls(_));
        filters::set_version(request, version, is_secure)?;
        Some(service)
    }
}

impl Route<'_> {
    /// Applies the route's rewrite and header filters to a request. Returns `None` if the result is
    /// invalid.
    fn apply_request_filters(&self, request: &mut Parts) -> Option<()> {
        self.filters()
            .try_for_each(|filters| filters::change_request(filters, request, &self.arrival))
    }

    /// Returns the rule's filters, and then the backend's filters.
    fn filters(&self) -> impl Iterator<Item = &Filters> + Send {
        let rule_filters = self.entry.rule().filters.as_deref();
        let backend_filters = self.backend.and_then(|backend| backend.filters.as_deref());
        rule_filters.into_iter().chain(backend_filters)
    }
}

fn is_sampled(mirror: &Mirror) -> bool {
    let [numerator, denominator] = mirror.fraction;
    fastrand::u32(..denominator.max(1)) < numerator
}

fn table_of_gateway<'a>(
    routes: &'a Routes,
    port: &GatewayPort,
    host: &str,
    request: &Parts,
) -> Result<&'a RouteTable, Refusal> {
    if forwarded::is_in_loop(&request.headers) {
        return Err(Refusal::Loop);
    }
    let routed_listener = port.listener(routes, host).ok_or(Refusal::NoRoute)?;

    // Reject a request that reuses a TLS connection for a host that belongs to another
    // listener.
    let listener = &routed_listener.listener;
    let fits_connection = match &port.secured_by {
        Some(name) => listener.protocol == ListenerProtocol::Https && listener.name == *name,
        None => listener.protocol == ListenerProtocol::Http,
    };
    if !fits_connection {
        return Err(Refusal::Misdirected);
    }
    Ok(&routed_listener.routes)
}

/// Returns the route rule that matches a request, and the path and query to send to the
/// backend.
///
/// Rules match the normalized path. The backend still receives the client's original path,
/// which signed URLs depend on, unless the backend could interpret it as the path of another
/// rule.
fn match_target<'t, 'h>(
    table: &'t RouteTable,
    host: &str,
    head: &'h Head,
    request: &Parts,
) -> Result<(&'t RouteEntry, &'h PathAndQuery), Refusal> {
    let find_rule = |target: &PathAndQuery| {
        let routed_request = RoutedRequest {
            method: head.method.as_str(),
            host,
            path: target.path(),
            query: target.query().unwrap_or_default(),
        };
        table.find(&routed_request, |name| {
            filters::joined(&request.headers, name, b",")
        })
    };

    // In the common case, the client's path is already normalized.
    let original = head.original_target();
    if head.normal_target() == Some(original) {
        return Ok((find_rule(original).ok_or(Refusal::NoRoute)?, original));
    }

    // If routing neither matches on the path nor rewrites it, skip normalization. It then does not
    // matter whether the backend interprets the path differently from the proxy.
    if !table.looks_at_paths(host) {
        let entry = find_rule(original).ok_or(Refusal::NoRoute)?;
        if !changes_path(entry) {
            return Ok((entry, original));
        }
    }

    let normal = head
        .normal_target()
        .ok_or(Refusal::Ambiguous(Defect::Path))?;
    let entry = find_rule(normal).ok_or(Refusal::NoRoute)?;

    let matches_same_rule = find_rule(original).is_some_and(|other| std::ptr::eq(other, entry));
    let keeps_spelling =
        matches_same_rule && !has_dot_segments(original.path()) && !changes_path(entry);
    Ok((entry, if keeps_spelling { original } else { normal }))
}

/// Whether a route rule builds a new path from the request path. A `..` segment could then escape
/// the new prefix.
fn changes_path(entry: &RouteEntry) -> bool {
    let rule = entry.rule();
    let backend_filters = rule
        .backends
        .iter()
        .filter_map(|backend| backend.filters.as_deref());

    rule.filters
        .as_deref()
        .into_iter()
        .chain(backend_filters)
        .any(|filters| {
            // A redirect counts as building a new path, because it can copy the request path into a
            // `Location` header, where a leading `//` or `/\` has a special meaning.
            filters.rewrite.path.is_some() || filters.redirect.is_some()
        })
}

/// Whether a path has `.` or `..` segments. Servers resolve these segments and double slashes in
/// different orders, and so may reach different directories.
fn has_dot_segments(path: &str) -> bool {
    path.split('/').any(|segment| {
        let decoded = segment.replace("%2e", ".").replace("%2E", ".");
        decoded == "." || decoded == ".."
    })
}
