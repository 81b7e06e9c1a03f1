//! The HTTP port of a daemon: `/healthz`, `/readyz` and `/metrics`.

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use axum::extract::RawQuery;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::any;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::http::serve;
use crate::metrics::{self, Registry};
use crate::readiness::Readiness;

/// Serves probes and metrics without authentication: none of them contains a secret.
///
/// - `/healthz`: 200 while the process serves requests.
/// - `/readyz`: 200 if every [`Readiness`] check passes, otherwise 503. `?verbose` lists all checks.
/// - `/metrics`: all metrics of the registry.
#[derive(Debug)]
pub struct StatusServer {
    listeners: Vec<TcpListener>,
    router: Router,
}

impl StatusServer {
    /// Binds the HTTP server for probes and metrics to each of `addresses`.
    ///
    /// # Errors
    /// If an address cannot be bound.
    pub async fn bind(
        addresses: &[SocketAddr],
        readiness: Readiness,
        registry: Registry,
    ) -> anyhow::Result<Self> {
        let mut listeners = Vec::new();
        for address in addresses {
            let listener = TcpListener::bind(address).await;
            listeners.push(
                listener.with_context(|| format!("cannot listen at {address} for HTTP probes"))?,
            );
        }
        Ok(Self {
            listeners,
            router: router(readiness, Arc::new(registry)),
        })
    }

    /// Returns the addresses in use, with the ports that the kernel chose for port 0.
    pub fn local_addresses(&self) -> Vec<SocketAddr> {
        self.listeners
            .iter()
            .filter_map(|listener| listener.local_addr().ok())
            .collect()
    }

    /// Serves probes and metrics on all listeners until the future is dropped.
    ///
    /// # Errors
    /// If a handler panics.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut servers = JoinSet::new();
        for listener in self.listeners {
            servers.spawn(serve(listener, self.router.clone()));
        }
        match servers.join_next().await {
            Some(ended) => ended.context("the HTTP server failed"),
            None => std::future::pending().await,
        }
    }
}

fn router(readiness: Readiness, registry: Arc<Registry>) -> Router {
    let readyz = move |RawQuery(query): RawQuery| {
        let is_verbose = query.is_some_and(|query| query.split('&').any(|key| key == "verbose"));
        ready(match (readiness.is_ready(), is_verbose) {
            (false, _) => (StatusCode::SERVICE_UNAVAILABLE, readiness.describe()),
            (true, true) => (StatusCode::OK, readiness.describe()),
            (true, false) => (StatusCode::OK, "ok\n".to_owned()),
        })
    };
    let metrics = move || {
        ready((
            [(CONTENT_TYPE, metrics::CONTENT_TYPE)],
            metrics::render(&registry),
        ))
    };
    Router::new()
        .route("/healthz", any("ok\n"))
        .route("/readyz", any(readyz))
        .route("/metrics", any(metrics))
        .fallback((
            StatusCode::NOT_FOUND,
            "not found, try /healthz, /readyz or /metrics\n",
        ))
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read, Write};
    use std::net::{Ipv4Addr, TcpStream};

    use tokio::task::spawn_blocking;

    use super::*;
    use crate::http::MAX_CONNECTIONS;

    async fn get(address: SocketAddr, path: &'static str) -> (String, String) {
        let request = move || -> io::Result<_> {
            let mut stream = TcpStream::connect(address)?;
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
            Ok((
                head.lines().next().unwrap_or_default().to_owned(),
                body.to_owned(),
            ))
        };
        spawn_blocking(request).await.unwrap().unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn probes_and_metrics_tell_the_state_of_the_daemon() {
        let mut readiness = Readiness::default();
        let store = readiness.add("store");
        let maps = readiness.add("maps");
        let addresses = [SocketAddr::from((Ipv4Addr::LOCALHOST, 0)); 2];
        let server = StatusServer::bind(&addresses, readiness, metrics::registry("agent", "1.2.3"));
        let server = server.await.unwrap();
        let [address, other] = server.local_addresses()[..] else {
            panic!("two addresses")
        };
        let running = tokio::spawn(server.run());

        let unavailable = "HTTP/1.0 503 Service Unavailable";
        assert_eq!(
            get(address, "/healthz").await,
            ("HTTP/1.0 200 OK".into(), "ok\n".into())
        );
        store.pass();
        let expected = "[+]store ok\n[-]maps failed: starting\n";
        assert_eq!(
            get(other, "/readyz").await,
            (unavailable.into(), expected.into())
        );
        maps.pass();
        assert_eq!(
            get(address, "/readyz").await,
            ("HTTP/1.0 200 OK".into(), "ok\n".into())
        );
        store.fail("no leader");
        let (status, body) = get(address, "/readyz?verbose").await;
        assert_eq!(
            (&*status, &*body),
            (unavailable, "[-]store failed: no leader\n[+]maps ok\n")
        );

        // Silent connections do not keep other clients out.
        let silent: Vec<_> = (0..=MAX_CONNECTIONS)
            .map(|_| TcpStream::connect(address).unwrap())
            .collect();
        let (_, metrics) = get(address, "/metrics").await;
        assert!(
            metrics.contains("landbridge_build_info{component=\"agent\",version=\"1.2.3\"} 1"),
            "{metrics}"
        );
        drop(silent);
        assert!(get(address, "/").await.0.contains("404"));
        running.abort();
    }
}
