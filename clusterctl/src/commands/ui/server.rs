//! The HTTP server of the page.

use std::convert::Infallible;
use std::future::ready;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::stream::{self, Stream, StreamExt};
use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::traffic::WatchRequest;
use landbridge_flows::{FlowJson, merged_flows, merged_traffic, reason};
use landbridge_output::eprintln;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::access::{Access, Refusal};
use super::clusters::State;
use super::{client_user, flows};
use crate::client::contexts::Contexts;
use crate::commands::observe::Failure;
use crate::commands::why;

/// Everything comes from this server, and scripts only from files.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const LINES: &str = "application/x-ndjson";
const TEXT: &str = "text/plain; charset=utf-8";
/// The first response about traffic covers this time, so that the page does not start empty.
const HISTORY_MILLIS: u32 = 30_000;
/// Pause after a failure to accept a connection, such as for lack of file descriptors.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for another user of this machine to read the refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Connections at the same time. A page needs a few, and further ones wait.
const MAX_CONNECTIONS: usize = 100;

type Lines = Pin<Box<dyn Stream<Item = String> + Send>>;
type Body = StreamBody<Pin<Box<dyn Stream<Item = Result<Frame<Bytes>, Infallible>> + Send>>>;

#[derive(Clone)]
pub(super) struct Server(Arc<Inner>);

struct Inner {
    access: Access,
    state: watch::Receiver<State>,
    contexts: Contexts,
    flow_json: FlowJson,
}

impl Server {
    pub(super) fn new(access: Access, state: watch::Receiver<State>, contexts: Contexts) -> Self {
        Self(Arc::new(Inner { access, state, contexts, flow_json: FlowJson::default() }))
    }

    /// Serves until the future is dropped.
    pub(super) async fn run(self, listener: TcpListener) -> anyhow::Result<()> {
        let address = listener.local_addr().context("the page has no address")?;
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, client)) => {
                        connections.spawn(self.clone().serve(stream, client, address));
                    }
                    // Other users of this machine can cause it, and must not end the page.
                    Err(error) => {
                        eprintln!("cannot accept a connection, retrying: {error}");
                        sleep(RETRY_INTERVAL).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn serve(self, stream: TcpStream, client: SocketAddr, address: SocketAddr) {
        let is_allowed = client_user::is_allowed(client, address);
        let service = service_fn(move |request: Request<Incoming>| {
            let server = self.clone();
            async move {
                let response = if is_allowed {
                    server.respond(&request)
                } else {
                    refused(StatusCode::FORBIDDEN, "this page belongs to another user of this machine")
                };
                Ok::<_, Infallible>(response)
            }
        });
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        // A browser that closes its connection needs no answer.
        if is_allowed {
            let _ = connection.await;
        } else {
            let _ = timeout(REFUSAL_TIMEOUT, connection).await;
        }
    }

    fn respond(&self, request: &Request<Incoming>) -> Response<Body> {
        if request.method() != Method::GET {
            return refused(StatusCode::METHOD_NOT_ALLOWED, "this page only reads");
        }
        let path = request.uri().path().trim_start_matches('/');
        let query = request.uri().query().unwrap_or_default();
        let is_data = ["events", "flows", "why"].contains(&path);
        let access = if is_data {
            self.0.access.check(request.headers())
        } else {
            Access::check_site(request.headers())
        };
        if let Err(refusal) = access {
            let status = match refusal {
                Refusal::Site => StatusCode::FORBIDDEN,
                Refusal::Token => StatusCode::UNAUTHORIZED,
            };
            return refused(status, "open the link that clusterctl ui has printed");
        }
        match path {
            "events" => lines(self.events()),
            "flows" => match self.flows(query) {
                Ok(flows) => lines(flows),
                Err(error) => refused(StatusCode::BAD_REQUEST, &format!("{error:#}")),
            },
            "why" => lines(self.why(query)),
            _ => file(if path.is_empty() { "index.html" } else { path }),
        }
    }

    /// Status and traffic, as they change.
    fn events(&self) -> Lines {
        let (state, servers) = (self.0.state.clone(), self.0.state.clone());
        let metadata = state.borrow().metadata();
        let request = WatchRequest { history_millis: HISTORY_MILLIS, ..WatchRequest::default() };
        let traffic = merged_traffic(Arc::new(move || servers.borrow().servers.to_vec()), request, metadata);
        let traffic = traffic.map(|response| match response {
            Ok(mut traffic) => {
                // The page shows percentiles, which are much shorter.
                traffic.edges.iter_mut().for_each(|edge| edge.latencies.clear());
                json!({ "traffic": traffic }).to_string()
            }
            Err(status) => error_line(&reason(&status)),
        });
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

    /// The last flows of two cards, the oldest first.
    fn flows(&self, query: &str) -> anyhow::Result<Lines> {
        let state = self.0.state.borrow().clone();
        let (request, metadata, servers) = (flows::request(query)?, state.metadata(), state.servers);
        let flows = merged_flows(Arc::new(move || servers.to_vec()), request, metadata);
        let server = self.clone();
        Ok(Box::pin(flows.filter_map(move |response| {
            ready(match response {
                Ok(response) => server.flow(&response),
                Err(status) => Some(error_line(&reason(&status))),
            })
        })))
    }

    /// Returns the line for a flow, or for nodes that send none. `None` for other responses.
    fn flow(&self, response: &GetFlowsResponse) -> Option<String> {
        let Some(ResponseTypes::Flow(flow)) = &response.response_types else {
            return Failure::of(response).map(|failure| error_line(&failure.text));
        };
        Some(self.0.flow_json.encode(response, flow)?.to_string())
    }

    fn why(&self, query: &str) -> Lines {
        let value = |wanted: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs.find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned()).unwrap_or_default()
        };
        let (from, to, contexts) = (value("from"), value("to"), self.0.contexts.clone());
        Box::pin(stream::once(async move {
            match why::explain(from, to, contexts).await {
                Ok(answer) => answer.to_string(),
                Err(error) => error_line(&format!("{error:#}")),
            }
        }))
    }
}

fn error_line(error: &str) -> String {
    json!({ "error": error }).to_string()
}

fn lines(lines: Lines) -> Response<Body> {
    let frames = lines.map(|line| Ok::<_, Infallible>(Frame::data(Bytes::from(line + "\n"))));
    response(StatusCode::OK, LINES, StreamBody::new(Box::pin(frames)))
}

fn refused(status: StatusCode, text: &str) -> Response<Body> {
    response(status, TEXT, whole(Bytes::from(text.to_owned())))
}

fn file(name: &str) -> Response<Body> {
    let Some((_, content)) = landbridge_map::FILES.iter().find(|(file, _)| *file == name) else {
        return refused(StatusCode::NOT_FOUND, "there is no such page");
    };
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => TEXT,
    };
    let mut response = response(StatusCode::OK, media_type, whole(Bytes::from_static(content)));
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response
}

fn whole(content: Bytes) -> Body {
    StreamBody::new(Box::pin(stream::once(ready(Ok::<_, Infallible>(Frame::data(content))))))
}

fn response(status: StatusCode, media_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = [
        (CONTENT_TYPE, media_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ];
    let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}
