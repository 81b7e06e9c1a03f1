//! The HTTP server behind the web page of `clusterctl ui`.

use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::body::Body;
use axum::extract::{self, Path, Query, RawQuery, Request};
use axum::http::StatusCode;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::middleware::{map_request, map_request_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::Listener;
use futures_util::stream::{self, Stream, StreamExt};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::traffic::WatchRequest;
use landbridge_flows::{FlowJson, merged_flows, merged_traffic, reason};
use serde::Deserialize;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::access::{Access, Refusal};
use super::clusters::State;
use super::{client_user, flows};
use crate::client::contexts::Contexts;
use crate::commands::observe::Failure;
use crate::commands::why;

/// The content security policy: all resources must come from this server, with no inline scripts.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// Security headers that are added to every response.
const HEADERS: [(HeaderName, &str); 4] = [
    (CONTENT_SECURITY_POLICY, POLICY),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    (CACHE_CONTROL, "no-store"),
];
/// How much history the first traffic update covers, so that the page does not start empty.
const HISTORY_MILLIS: u32 = 30_000;
/// How long a connection from another local user stays open to deliver the 403 response.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of concurrent connections. A page needs only a few. Further clients wait.
const MAX_CONNECTIONS: usize = 100;

type Lines = Pin<Box<dyn Stream<Item = String> + Send>>;

#[derive(Clone)]
pub(super) struct Server(Arc<Inner>);

struct Inner {
    access: Access,
    state: watch::Receiver<State>,
    contexts: Contexts,
    flow_json: FlowJson,
}

/// The query parameters of `/why`: the client and the server of the connection to trace.
#[derive(Deserialize)]
struct Question {
    from: String,
    to: String,
}

impl Server {
    pub(super) fn new(access: Access, state: watch::Receiver<State>, contexts: Contexts) -> Self {
        Self(Arc::new(Inner {
            access,
            state,
            contexts,
            flow_json: FlowJson::default(),
        }))
    }

    /// Serves the web UI until the future is dropped. Other local users receive a 403 response.
    pub(super) async fn run(self, mut listener: TcpListener) -> anyhow::Result<()> {
        let address = listener
            .local_addr()
            .context("cannot get the listen address of the web UI")?;
        let page = self.router();
        let refusal = (
            StatusCode::FORBIDDEN,
            "this page belongs to another user of this machine",
        );
        let refusal = Router::new().fallback(refusal);

        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                (stream, client) = Listener::accept(&mut listener), if connections.len() < MAX_CONNECTIONS => {
                    if client_user::is_allowed(client, address) {
                        connections.spawn(serve(stream, page.clone(), Duration::MAX));
                    } else {
                        connections.spawn(serve(stream, refusal.clone(), REFUSAL_TIMEOUT));
                    }
                }
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Builds the HTTP routes of the web UI. All routes check the `Host` and `Origin` headers, and
    /// the routes that return cluster data also require the access token.
    fn router(self) -> Router {
        type ServerState = extract::State<Server>;
        let check_token = async |server: ServerState, request: Request| {
            let extract::State(Self(inner)) = server;
            inner.access.check(request.headers()).map(|()| request)
        };
        let check_site =
            async |request: Request| Access::check_site(request.headers()).map(|()| request);
        let flows = async |server: ServerState, RawQuery(query)| match server
            .flows(&query.unwrap_or_default())
        {
            Ok(flows) => lines(flows),
            Err(error) => (StatusCode::BAD_REQUEST, format!("{error:#}")).into_response(),
        };

        Router::new()
            .route(
                "/events",
                get(async |server: ServerState| lines(server.events())),
            )
            .route("/flows", get(flows))
            .route(
                "/why",
                get(async |server: ServerState, Query(question)| lines(server.why(question))),
            )
            // The token check applies only to the routes above, not to the static files below.
            .route_layer(map_request_with_state(self.clone(), check_token))
            .route("/", get(async || file("index.html")))
            .route("/{name}", get(async |Path(name): Path<String>| file(&name)))
            .layer(map_request(check_site))
            .layer(map_response(async |response: Response| (HEADERS, response)))
            .with_state(self)
    }

    /// Streams status and traffic updates as lines of JSON.
    fn events(&self) -> Lines {
        let state = self.0.state.clone();
        let servers = self.0.state.clone();
        let metadata = state.borrow().metadata();
        let request = WatchRequest {
            history_millis: HISTORY_MILLIS,
            ..WatchRequest::default()
        };
        let traffic = merged_traffic(
            Arc::new(move || servers.borrow().servers.to_vec()),
            request,
            metadata,
        );
        let traffic = traffic.map(|response| match response {
            Ok(mut traffic) => {
                // Drop the latency histograms, because the page shows only the percentiles.
                traffic
                    .edges
                    .iter_mut()
                    .for_each(|edge| edge.latencies.clear());
                json!({ "traffic": traffic }).to_string()
            }
            Err(status) => error_line(&reason(&status)),
        });

        // Send the current status immediately, and then each change.
        let status = stream::unfold((state, true), |(mut state, is_first)| async move {
            if !is_first {
                state.changed().await.ok()?;
            }
            let status = state.borrow_and_update().status.clone();
            Some((status.to_string(), (state, false)))
        });
        let status = status.filter(|status| ready(!status.is_empty()));
        Box::pin(stream::select(status, traffic))
    }

    /// Streams the most recent flows of the pods, services or other items that `query` selects,
    /// oldest first.
    fn flows(&self, query: &str) -> anyhow::Result<Lines> {
        let state = self.0.state.borrow().clone();
        let request = flows::request(query)?;
        let metadata = state.metadata();
        let servers = state.servers;
        let flows = merged_flows(Arc::new(move || servers.to_vec()), request, metadata);

        let server = self.clone();
        Ok(Box::pin(flows.filter_map(move |response| {
            ready(match response {
                Ok(response) => server.flow(&response),
                Err(status) => Some(error_line(&reason(&status))),
            })
        })))
    }

    /// Encodes a flow or a node failure as a line of JSON. Returns `None` for other responses.
    fn flow(&self, response: &GetFlowsResponse) -> Option<String> {
        let Some(ResponseTypes::Flow(flow)) = &response.response_types else {
            return Failure::of(response).map(|failure| error_line(&failure.text));
        };
        Some(self.0.flow_json.encode(response, flow)?.to_string())
    }

    fn why(&self, Question { from, to }: Question) -> Lines {
        let contexts = self.0.contexts.clone();
        Box::pin(stream::once(async move {
            match why::explain(from, to, contexts).await {
                Ok(answer) => answer.to_string(),
                Err(error) => error_line(&format!("{error:#}")),
            }
        }))
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Site => StatusCode::FORBIDDEN,
            Self::Token => StatusCode::UNAUTHORIZED,
        };
        (status, "open the link that clusterctl ui has printed").into_response()
    }
}

/// Serves HTTP/1 on a connection, and closes the connection after the time `limit`.
async fn serve(stream: TcpStream, router: Router, limit: Duration) {
    let connection = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    // Errors are ignored, because a browser may close its connection at any time.
    let _ = timeout(limit, connection).await;
}

fn error_line(error: &str) -> String {
    json!({ "error": error }).to_string()
}

fn lines(lines: Lines) -> Response {
    let body = Body::from_stream(lines.map(|line| Ok::<_, Infallible>(line + "\n")));
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

fn file(name: &str) -> Response {
    let Some((_, content)) = landbridge_map::FILES.iter().find(|(file, _)| *file == name) else {
        return (StatusCode::NOT_FOUND, "there is no such page").into_response();
    };

    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    (
        [(CONTENT_TYPE, media_type), (CONTENT_ENCODING, "gzip")],
        *content,
    )
        .into_response()
}
