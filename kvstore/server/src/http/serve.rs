//! Serves client connections over HTTP/1 or HTTP/2.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;
use tracing::debug;

use super::body::ResponseBody;
use super::calls::ResponseFuture;
use super::preface::DetectedConnection;
use super::requests::Requests;
use super::router::Router;
use crate::access::Credentials;
use crate::buffer_limit::ConnectionBuffers;
use crate::connection::Connection;
use crate::grpc::ServiceSettings;

/// How many requests a client may reset before the server has accepted them. The limit is high
/// because closing hundreds of watches at once is legitimate.
const MAX_PENDING_RESETS: usize = 4096;

/// Serves client connections until `stop` is cancelled, then waits for open connections to end.
pub(crate) async fn serve(
    mut connections: mpsc::Receiver<io::Result<Connection>>,
    router: Router,
    stop: CancellationToken,
) {
    let router = Arc::new(router);
    let mut connection_tasks = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = connection_tasks.join_next() => {}
            connection = connections.recv() => match connection {
                Some(Ok(connection)) => {
                    connection_tasks.spawn(serve_connection(connection, Arc::clone(&router), stop.clone()));
                }
                Some(Err(error)) => debug!(%error, "connection failed before it was served"),
                None => break,
            },
        }
    }

    drop(connections);
    while connection_tasks.join_next().await.is_some() {}
}

/// Limit for the headers of a call, in bytes; etcd allows 16 MiB.
///
/// A connection buffers at most two requests' headers before the server handles them. With this
/// limit, a client can tie up hardly more memory with headers than with body data.
const MAX_HEADER_LIST_SIZE: u32 = 1 << 20;

/// Detects whether a client speaks HTTP/1 or HTTP/2, and serves its connection until it closes.
async fn serve_connection(connection: Connection, router: Arc<Router>, stop: CancellationToken) {
    let credentials = connection.connect_info();
    let has_tls = connection.has_tls();
    let settings = router.settings();

    let detected = tokio::select! {
        biased;
        () = stop.cancelled() => return,
        detected = timeout(settings.head_timeout, DetectedConnection::detect(connection)) => detected,
    };
    let Ok(Ok((connection, is_http2))) = detected else {
        debug!("closing a connection that sent no request");
        return;
    };

    let io = TokioIo::new(connection);

    // This token lets the server close the connection to enforce its memory limit for buffered
    // data.
    let close = CancellationToken::new();
    let buffers = router.add_connection(close.clone());
    let service = ConnectionService {
        router,
        credentials,
        has_tls,
        buffers,
    };

    let outcome = close
        .run_until_cancelled(drive(io, is_http2, service, settings, stop))
        .await;
    if let Some(Err(error)) = outcome {
        debug!(%error, "connection failed");
    }
}

/// Runs hyper's HTTP/1 or HTTP/2 server on a connection, and shuts the connection down gracefully
/// when `stop` is cancelled.
async fn drive(
    io: TokioIo<DetectedConnection<Connection>>,
    is_http2: bool,
    service: ConnectionService,
    settings: ServiceSettings,
    stop: CancellationToken,
) -> hyper::Result<()> {
    if is_http2 {
        let requests = Requests::default();
        let connection = http2::Builder::new(requests.clone())
            .timer(TokioTimer::new())
            .keep_alive_interval(settings.ping_interval)
            .keep_alive_timeout(settings.ping_timeout)
            .max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
            .max_concurrent_streams(settings.max_streams)
            .max_header_list_size(MAX_HEADER_LIST_SIZE)
            // Omit the `Date` header, which gRPC clients do not use.
            .auto_date_header(false)
            .serve_connection(io, service);
        requests
            .drive(until_stop(
                connection,
                stop,
                http2::Connection::graceful_shutdown,
            ))
            .await
    } else {
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(settings.head_timeout)
            .serve_connection(io, service);
        until_stop(connection, stop, http1::Connection::graceful_shutdown).await
    }
}

/// Runs a connection to its end, and shuts it down gracefully after `stop`.
async fn until_stop<C: Future>(
    connection: C,
    stop: CancellationToken,
    shut_down: impl FnOnce(Pin<&mut C>),
) -> C::Output {
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        output = &mut connection => return output,
        () = stop.cancelled_owned() => {}
    }
    shut_down(connection.as_mut());
    connection.await
}

/// Handles the requests of one connection.
#[derive(Clone, Debug)]
struct ConnectionService {
    router: Arc<Router>,
    credentials: Credentials,
    has_tls: bool,
    buffers: ConnectionBuffers,
}

impl hyper::service::Service<Request<Incoming>> for ConnectionService {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.router
            .handle(&self.credentials, self.has_tls, &self.buffers, request)
    }
}
