//! Ports at which load balancers ask whether this node has backends of a service (`healthCheckNodePort`).
//!
//! ```text
//! reconciler ── HealthChecks ──► one listener per port ──► 200 with local backends, 503 without
//! ```
//!
//! The responses match kube-proxy's (`pkg/proxy/healthcheck`). The port is closed while no agent
//! runs or the backends are not yet known, so load balancers treat the node as having no backends.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use landbridge_agent_mesh::HealthCheck;
use landbridge_daemon::http;
use landbridge_kvstore_client::Backoff;
use rustix::net::sockopt;
use serde_json::json;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::node::plan::HealthChecks;

/// The length of the kernel's accept queue.
const BACKLOG: u32 = 128;
/// The response header with the number of local backends, for load balancers that weight nodes.
const WEIGHT: &str = "x-load-balancing-endpoint-weight";

/// Runs one HTTP listener for each health check node port in `checks`. Never returns.
pub(crate) async fn run(mut checks: watch::Receiver<HealthChecks>) -> ! {
    let mut tasks = JoinSet::new();
    let mut ports: BTreeMap<NonZeroU16, AbortHandle> = BTreeMap::new();
    loop {
        let current = checks.borrow_and_update().clone();
        for (_, closed) in ports.extract_if(.., |port, _| !current.contains_key(port)) {
            closed.abort();
        }
        for port in current.keys() {
            ports
                .entry(*port)
                .or_insert_with(|| tasks.spawn(serve(*port, checks.clone())));
        }

        tokio::select! {
            // Wait for the health checks to change. If the channel is closed, the current ports
            // stay open until the agent exits.
            Ok(()) = checks.changed() => {}
            // Remove the finished listener task of a closed health check port from the task set.
            Some(_) = tasks.join_next() => {}
            else => std::future::pending().await,
        }
    }
}

async fn serve(port: NonZeroU16, checks: watch::Receiver<HealthChecks>) {
    let listener = listen(None, port.get()).await;
    info!(port, "health check port open");
    let respond = move || ready(checks.borrow().get(&port).map_or_else(closing, response));
    http::serve(listener, Router::new().fallback(respond)).await;
}

/// Binds a TCP listener to `address`, or to all node IPs if it is `None`. Retries until it succeeds.
pub(crate) async fn listen(address: Option<IpAddr>, port: u16) -> TcpListener {
    let mut is_logged = false;
    let mut backoff = Backoff::default();
    loop {
        match bind(address, port) {
            Ok(listener) => return listener,
            Err(error) if !is_logged => {
                warn!(port, %error, "cannot open health check port, retrying");
                is_logged = true;
            }
            Err(_) => {}
        }
        sleep(backoff.failed()).await;
    }
}

/// Binds a TCP listener. If `address` is `None`, the listener is dual-stack, or IPv4-only on a node
/// without IPv6.
fn bind(address: Option<IpAddr>, port: u16) -> io::Result<TcpListener> {
    let (socket, address): (_, IpAddr) = match (address, TcpSocket::new_v6()) {
        (Some(address @ IpAddr::V4(_)), _) => (TcpSocket::new_v4()?, address),
        (Some(address), socket) => (socket?, address),
        (None, Ok(socket)) => {
            // Accept IPv4 connections too, regardless of the sysctl `net.ipv6.bindv6only`.
            sockopt::set_ipv6_v6only(&socket, false)?;
            (socket, Ipv6Addr::UNSPECIFIED.into())
        }
        (None, Err(_)) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
    };

    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(address, port))?;
    socket.listen(BACKLOG)
}

fn response(check: &HealthCheck) -> Response {
    let HealthCheck { service, ready } = check;
    let body = json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": ready,
        "serviceProxyHealthy": true,
    });
    let status = if *ready > 0 {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, [(WEIGHT, *ready)], Json(body)).into_response()
}

/// Returns the 503 response for a health check that arrives just after its service was deleted.
fn closing() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, Json(json!({}))).into_response()
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::net::TcpStream;
    use std::time::Duration;

    use landbridge_kvstore_schema::NamespacedName;
    use tokio::task::spawn_blocking;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn connect(port: NonZeroU16) -> io::Result<TcpStream> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port.get()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }

    /// Returns status line and body of a response.
    async fn get(port: NonZeroU16) -> io::Result<(String, String)> {
        let get = move || {
            let mut stream = connect(port)?;
            stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;
            stream.shutdown(std::net::Shutdown::Write)?;
            let response = io::read_to_string(stream)?;
            let line = |line: Option<&str>| line.unwrap_or_default().to_owned();
            Ok((line(response.lines().next()), line(response.lines().last())))
        };
        spawn_blocking(get).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_port_is_open_while_its_service_exists() {
        let port = {
            let free = std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
            NonZeroU16::new(free.local_addr().unwrap().port()).unwrap()
        };
        let check = |name: &str, ready| {
            let service = NamespacedName::new("shop", name).unwrap();
            HealthChecks::from([(port, HealthCheck { service, ready })])
        };
        let (checks, current) = watch::channel(check("web", 2));
        let ports = tokio::spawn(run(current));
        while get(port).await.is_err() {}
        let (status, body) = get(port).await.unwrap();
        assert_eq!(status, "HTTP/1.0 200 OK");
        let expected = json!({
            "service": {"namespace": "shop", "name": "web"}, "localEndpoints": 2, "serviceProxyHealthy": true
        });
        assert_eq!(body, expected.to_string());

        // Silent connections do not keep other clients out.
        let silent: Vec<_> = (0..=http::MAX_CONNECTIONS)
            .map(|_| connect(port).unwrap())
            .collect();
        checks.send_replace(check("api", 0));
        let (status, body) = get(port).await.unwrap();
        assert_eq!(status, "HTTP/1.0 503 Service Unavailable");
        assert!(body.contains(r#""name":"api""#), "{body}");
        drop(silent);

        checks.send_replace(HealthChecks::new());
        while get(port).await.is_ok() {}
        ports.abort();
    }
}
