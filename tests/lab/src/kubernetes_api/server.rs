//! Serves the simulated API over HTTP, in its own thread.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, sleep_until};

use super::handler::{self, Answer, Request};
use super::request::Target;
use super::watch::{Step, Watch, expired};
use super::{ApiFault, ApiRequest, Shared};
use crate::LabError;
use crate::error::IoContext;

/// Kubernetes sends a bookmark to a quiet watch every minute. Tests should see some.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(5);

/// Default duration of a watch.
const MAX_WATCH_TIME: Duration = Duration::from_mins(30);

type Data = BoxStream<'static, io::Result<Bytes>>;
type Body = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// The thread that serves. Dropping this closes all connections.
#[derive(Debug)]
pub(super) struct Server {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub(super) fn start(port: u16, shared: Arc<Shared>) -> Result<Self, LabError> {
        let context = || format!("serve a simulated Kubernetes API at port {port}");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context(context)?;
        let listener = std::net::TcpListener::bind(("127.0.0.1", port)).context(context)?;
        listener.set_nonblocking(true).context(context)?;
        let (stop, stopped) = oneshot::channel();
        let serve = move || run(&runtime, listener, &shared, stopped);
        let thread = thread::Builder::new()
            .name("kubernetes-api".to_owned())
            .spawn(serve)
            .context(context)?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop = None;
        // The thread has no result, and a panic in it was printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn run(
    runtime: &Runtime,
    listener: std::net::TcpListener,
    shared: &Arc<Shared>,
    stopped: oneshot::Receiver<()>,
) {
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener).expect("the runtime has a reactor");
        let mut connections = JoinSet::new();
        let accept = async {
            loop {
                // A failed connection is the client's to repeat.
                if let Ok((stream, _)) = listener.accept().await {
                    // As Kubernetes does. Otherwise events would wait for acknowledgements.
                    let _ = stream.set_nodelay(true);
                    connections.spawn(serve_connection(stream, Arc::clone(shared)));
                }
                while connections.try_join_next().is_some() {}
            }
        };
        tokio::select! {
            _ = stopped => {}
            () = accept => {}
        }
    });
}

async fn serve_connection(stream: TcpStream, shared: Arc<Shared>) {
    let service = service_fn(move |request| {
        let shared = Arc::clone(&shared);
        async move { respond(request, shared).await }
    });
    // Clients close connections at any time.
    let _ = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn respond(
    request: hyper::Request<Incoming>,
    shared: Arc<Shared>,
) -> Result<Response<Body>, io::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let content_type = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let target = Target::parse(head.uri.path());

    let (answer, fault) = shared.change(|store| {
        let resource = target
            .as_ref()
            .and_then(|target| store.resource_mut(&target.resource));
        let fault = resource.and_then(|resource| resource.faults.pop_front());
        let answer = match (&target, fault) {
            (_, Some(ApiFault::TooManyRequests(_))) => Answer::error(
                StatusCode::TOO_MANY_REQUESTS,
                "TooManyRequests",
                "simulated overload",
            ),
            (_, Some(ApiFault::InternalError)) => Answer::error(
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalError",
                "simulated error",
            ),
            (Some(target), _) => {
                let request = Request {
                    method: &head.method,
                    target,
                    query: head.uri.query().unwrap_or_default(),
                    content_type: content_type.unwrap_or_default(),
                    body: &body,
                };
                handler::answer(store, &request)
            }
            (None, _) => Answer::error(StatusCode::BAD_REQUEST, "BadRequest", "unknown path"),
        };
        let line = format!("{} {}", head.method, head.uri);
        store.requests.push(ApiRequest {
            time: Instant::now(),
            line,
            status: answer.status().as_u16(),
        });
        (answer, fault)
    });

    let (status, data) = match (answer, fault) {
        (Answer::Whole(..), Some(ApiFault::Stall)) => (StatusCode::OK, stream::pending().boxed()),
        (Answer::Watch(watch), Some(ApiFault::Stall)) => {
            (StatusCode::OK, events(watch.stalled(), shared))
        }
        (Answer::Watch(_), Some(ApiFault::Expired)) => (StatusCode::OK, whole(expired(0))),
        (Answer::Whole(status, body), _) => (status, whole(body)),
        (Answer::Watch(watch), _) => (StatusCode::OK, events(watch, shared)),
    };
    let data = if fault == Some(ApiFault::Cut) {
        cut(data)
    } else {
        data
    };
    let mut response = Response::new(StreamBody::new(
        data.map(|data| data.map(Frame::data)).boxed(),
    ));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(ApiFault::TooManyRequests(time)) = fault {
        headers.insert(RETRY_AFTER, HeaderValue::from(time.as_secs()));
    }
    Ok(response)
}

fn whole(body: Bytes) -> Data {
    stream::iter([Ok(body)]).boxed()
}

/// Sends half of the first data, and then closes the connection.
fn cut(data: Data) -> Data {
    let half = data
        .take(1)
        .map(|first| first.map(|first| first.slice(..first.len() / 2)));
    let end = stream::once(async {
        // hyper writes the data only while it waits for more.
        yield_now().await;
        Err(io::Error::other("the simulation cuts the connection"))
    });
    half.chain(end).boxed()
}

fn events(watch: Watch, shared: Arc<Shared>) -> Data {
    let changes = shared.changes.subscribe();
    let timeout = watch.selection.timeout.unwrap_or(MAX_WATCH_TIME);
    let end = tokio::time::Instant::now() + timeout;
    stream::unfold(
        (watch, shared, changes),
        move |(mut watch, shared, mut changes)| async move {
            loop {
                changes.mark_unchanged();
                let step = watch.next(&shared.store());
                match step {
                    Step::Send(events) => return Some((Ok(events), (watch, shared, changes))),
                    Step::End => return None,
                    Step::Wait => {}
                }
                tokio::select! {
                    changed = changes.changed() => changed.ok()?,
                    () = sleep_until(end) => return None,
                    () = sleep(BOOKMARK_INTERVAL) => {
                        let bookmark = watch.bookmark(&shared.store());
                        if let Some(bookmark) = bookmark {
                            return Some((Ok(bookmark), (watch, shared, changes)));
                        }
                    }
                }
            }
        },
    )
    .boxed()
}
