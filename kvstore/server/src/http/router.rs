//! Routes client requests to the store's gRPC services, its JSON API, or HTTP endpoints such as
//! metrics and health checks.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::body::RequestBody;
use super::calls::{CallCounters, CallSettings, ResponseFuture};
use super::deadline::deadline;
use super::debug_vars::debug_vars;
use super::gateway::Gateway;
use super::gzip::{self, Decompressor};
use super::health;
use super::web_pages::WebPages;
use crate::access::Credentials;
use crate::buffer_limit::{BufferLimit, ConnectionBuffers};
use crate::etcd_version::{CLUSTER_VERSION, ETCD_VERSION};
use crate::grpc::{Api, Service, ServiceSettings, unknown_method};

/// Path prefix of the gRPC reflection services. Their own methods are not in the API descriptors,
/// so they are exempt from the check for unknown methods.
const REFLECTION: &str = "/grpc.reflection.";

/// Limit for the headers of HTTP/2 requests that are not gRPC calls, counted as in [`header_list_size`].
const MAX_HEADERS: usize = 16 << 10;
/// The size that HTTP/2 adds to each header field when it counts a header list (RFC 9113, 6.5.2).
const HEADER_FIELD_OVERHEAD: usize = 32;

/// Routes client requests to gRPC, the JSON API or an HTTP endpoint. Clones share all state.
#[derive(Clone, Debug)]
pub(crate) struct Router {
    service: Service,
    api: Api,
    counters: Arc<CallCounters>,
    gateway: Arc<Gateway>,
    buffer_limit: BufferLimit,
    web_pages: Arc<WebPages>,
    /// Whether only metrics and health checks are served.
    metrics_only: bool,
}

impl Router {
    pub(crate) fn new(service: Service, web_pages: WebPages) -> Self {
        let api = Api::new(&service);
        let ServiceSettings {
            measure_latency,
            slow_request,
            ..
        } = service.settings();
        let counters = Arc::new(CallCounters::new(CallSettings {
            measure_latency,
            slow_request,
        }));

        let gateway = Arc::new(Gateway::new(api.clone(), &service));
        let buffer_limit = BufferLimit::new(service.settings().max_buffered_bytes);
        let web_pages = Arc::new(web_pages);
        Self {
            service,
            api,
            counters,
            gateway,
            buffer_limit,
            web_pages,
            metrics_only: false,
        }
    }

    /// Returns a router that serves metrics and health checks only.
    pub(crate) fn metrics_only(&self) -> Self {
        Self {
            metrics_only: true,
            ..self.clone()
        }
    }

    /// Starts counting a connection's buffered bytes against the global buffer limit.
    pub(super) fn add_connection(&self, close: CancellationToken) -> ConnectionBuffers {
        self.buffer_limit.add_connection(close)
    }

    pub(super) fn settings(&self) -> ServiceSettings {
        self.service.settings()
    }

    /// Handles a client request as either a gRPC call or a plain HTTP request. A plain HTTP request
    /// is rejected if its headers are too large, or if it has no TLS and names a host that is not
    /// allowed.
    pub(super) fn handle(
        &self,
        credentials: &Credentials,
        has_tls: bool,
        buffers: &ConnectionBuffers,
        mut request: Request<Incoming>,
    ) -> ResponseFuture {
        request.extensions_mut().insert(buffers.clone());

        if is_grpc(&request) && !self.metrics_only {
            return self.handle_grpc(credentials, buffers, request);
        }

        if request.version() == Version::HTTP_2 && header_list_size(request.headers()) > MAX_HEADERS
        {
            let text =
                format!("request headers exceed the limit of {MAX_HEADERS} bytes: send fewer\n");
            let refusal = plain(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text);
            return ResponseFuture::http(async { refusal }, buffers);
        }

        // The metrics listener skips the host check, because probes use the member's address as the
        // host.
        if !has_tls
            && !self.metrics_only
            && let Err(host) = self.web_pages.check_host(&request)
        {
            let text =
                format!("host {host:?} is not in --host-whitelist: add it there, or use TLS\n");
            let refusal = plain(StatusCode::MISDIRECTED_REQUEST, text);
            return ResponseFuture::http(async { refusal }, buffers);
        }

        let router = self.clone();
        let credentials = credentials.clone();
        ResponseFuture::http(
            async move { router.handle_http(&credentials, request).await },
            buffers,
        )
    }

    /// Starts a gRPC call. Rejects unknown methods, unsupported compression, and calls whose
    /// headers exceed the buffer limit.
    fn handle_grpc(
        &self,
        credentials: &Credentials,
        buffers: &ConnectionBuffers,
        mut request: Request<Incoming>,
    ) -> ResponseFuture {
        let path = request.uri().path();
        let call = CallCounters::begin(&self.counters, path, buffers);
        if !call.is_known() && !path.starts_with(REFLECTION) {
            let refusal = unknown_method(path, |service| self.counters.has_service(service));
            return ResponseFuture::refused(refusal, call);
        }

        let header_bytes = header_list_size(request.headers());
        if let Err(refusal) = call.set_buffered(header_bytes) {
            return ResponseFuture::refused(refusal, call);
        }

        let is_compressed = match gzip::take_encoding(request.headers_mut()) {
            Ok(is_compressed) => is_compressed,
            Err(refusal) => return ResponseFuture::refused(refusal, call),
        };
        let decompressor = is_compressed.then(|| Decompressor::new(self.service.max_message()));

        let deadline = deadline(request.headers());
        request.extensions_mut().insert(credentials.clone());
        let request =
            request.map(|body| RequestBody::new(body, call.clone(), header_bytes, decompressor));
        ResponseFuture::grpc(self.api.call(request), call, deadline, is_compressed)
    }

    /// Serves a request that is not a gRPC call, and adds CORS headers to the response.
    async fn handle_http(
        &self,
        credentials: &Credentials,
        request: Request<Incoming>,
    ) -> Response<Body> {
        let origin = self.web_pages.allowed_origin(request.headers());
        let mut response = self.route_http(credentials, request).await;

        if let Some(origin) = origin {
            let headers = response.headers_mut();
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
            headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
            let names = HeaderValue::from_static("accept, content-type, authorization");
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
        }
        response
    }

    /// Routes a plain HTTP request by its path, to the JSON API or to the version, metrics, debug
    /// or health endpoint.
    async fn route_http(
        &self,
        credentials: &Credentials,
        request: Request<Incoming>,
    ) -> Response<Body> {
        // Answer a CORS preflight request with an empty body. The caller adds the CORS headers.
        if request.method() == Method::OPTIONS {
            return Response::new(Body::empty());
        }

        let path = request.uri().path();
        let is_client_port_only =
            path == "/version" || path == "/debug/vars" || path.starts_with("/v3");
        if self.metrics_only && is_client_port_only {
            return plain(StatusCode::NOT_FOUND, "404 page not found\n");
        }

        if let Some(call) = path
            .strip_prefix("/v3/")
            .or_else(|| path.strip_prefix("/v3beta/"))
        {
            let call = call.to_owned();
            return self.gateway.handle(credentials, &call, request).await;
        }

        let is_known_path = matches!(path, "/health" | "/version" | "/metrics" | "/debug/vars")
            || health::is_check(path);
        if !is_known_path {
            return plain(StatusCode::NOT_FOUND, "404 page not found\n");
        }
        if request.method() != Method::GET {
            let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            response
                .headers_mut()
                .insert(header::ALLOW, HeaderValue::from_static("GET"));
            return response;
        }

        match path {
            "/version" => {
                let text = format!(
                    "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{CLUSTER_VERSION}\"}}"
                );
                typed(StatusCode::OK, "application/json", text)
            }
            "/metrics" => {
                let text = self.counters.render(&self.service);
                typed(
                    StatusCode::OK,
                    "text/plain; version=0.0.4; charset=utf-8",
                    text,
                )
            }
            "/debug/vars" => debug_vars(&self.service),
            "/health" => health::health(&self.service, &self.counters, request.uri().query()).await,
            check => health::check(&self.service, check, request.uri().query()).await,
        }
    }
}

/// Whether a request is a gRPC call, which requires HTTP/2 and a gRPC content type.
fn is_grpc(request: &Request<Incoming>) -> bool {
    request.version() == Version::HTTP_2
        && request
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the size of headers as HTTP/2 counts it (RFC 9113, 6.5.2).
fn header_list_size(headers: &HeaderMap) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_FIELD_OVERHEAD)
        .sum()
}

/// Builds a plain-text HTTP response with the same headers as Go's `http.Error`.
pub(super) fn plain(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    let mut response = typed(status, "text/plain; charset=utf-8", text);
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

/// Builds an HTTP response with the given status, content type and body text.
pub(super) fn typed(
    status: StatusCode,
    content_type: &'static str,
    text: impl Into<String>,
) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::from(text.into())));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
