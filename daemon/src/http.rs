//! A small HTTP/1 server for probes and metrics.
//!
//! Its clients are not trusted, so connections are limited in number and time.

use std::time::Duration;

use axum::Router;
use axum::http::header::X_CONTENT_TYPE_OPTIONS;
use axum::middleware::map_response;
use axum::response::Response;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Timeout for reading one HTTP request and sending its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections that a listener serves at the same time.
pub const MAX_CONNECTIONS: usize = 64;
/// How long the server waits for a free slot at its connection limit before it closes all
/// connections. Legitimate requests finish at once, so the connections still open by then are
/// stalled.
const FULL_TIMEOUT: Duration = Duration::from_millis(100);

/// Serves one request per connection, until the future is dropped.
pub async fn serve(mut listener: TcpListener, router: Router) {
    let router = router.layer(map_response(async |response: Response| {
        ([(X_CONTENT_TYPE_OPTIONS, "nosniff")], response)
    }));

    let mut http = http1::Builder::new();
    http.keep_alive(false).half_close(true);

    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        let connection = http.serve_connection(
            TokioIo::new(stream),
            TowerToHyperService::new(router.clone()),
        );
        // Ignore connection errors: a probe or scraper that disconnects early retries by itself.
        connections.spawn(timeout(REQUEST_TIMEOUT, connection));

        while connections.try_join_next().is_some() {}
        if connections.len() == MAX_CONNECTIONS
            && timeout(FULL_TIMEOUT, connections.join_next())
                .await
                .is_err()
        {
            connections.shutdown().await;
        }
    }
}
