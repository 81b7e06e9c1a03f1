//! A small HTTP/1 server for probes and metrics.
//!
//! Its clients are not trusted, so connections are limited in number and time.

use std::io;
use std::time::Duration;

use axum::Router;
use axum::http::header::X_CONTENT_TYPE_OPTIONS;
use axum::middleware::map_response;
use axum::response::Response;
use axum::serve::Listener;
use bytes::BytesMut;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::proxy_protocol;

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

    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        let connection = serve_request(stream, router.clone());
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

async fn serve_request(mut stream: TcpStream, router: Router) -> io::Result<()> {
    let (mut reader, writer) = stream.split();

    // A load balancer that uses the PROXY protocol may also send the header in its health checks. AWS
    // has no setting against that (https://github.com/istio/istio/issues/39868).
    let mut unread = BytesMut::new();
    proxy_protocol::read_header(&mut reader, &mut unread).await?;
    let connection = tokio::io::join(unread.as_ref().chain(reader), writer);

    http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .serve_connection(TokioIo::new(connection), TowerToHyperService::new(router))
        .await
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn a_health_check_may_start_with_a_proxy_protocol_header() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve(listener, Router::new().fallback(async || "healthy")));

        let binary_header = [ppp::v2::PROTOCOL_PREFIX, &[0x20, 0, 0, 0]].concat();
        let cases: [(&[u8], &str); 4] = [
            (b"", "GET"),
            (b"", "POST"),
            (b"PROXY TCP4 192.0.2.7 192.0.2.1 50000 80\r\n", "GET"),
            (&binary_header, "GET"),
        ];

        for (header, method) in cases {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!("{method} /healthz HTTP/1.1\r\nHost: node\r\n\r\n");
            let message = [header, request.as_bytes()].concat();
            stream.write_all(&message).await.unwrap();

            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("healthy"), "{header:?}: {response}");
        }
        server.abort();
    }
}
