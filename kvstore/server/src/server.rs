//! The store as clients reach it: an engine behind listening sockets.
//!
//! ```text
//! sockets ─► accept loops ─► connections ─► HTTP ─► gRPC services ─► access rules ─► Engine
//! ```
//!
//! Invariants:
//! - Every task belongs to the [`Server`] and ends with it. On shutdown, streams end first, requests in
//!   progress get [`DRAIN_TIMEOUT`], and then connections are closed.

mod proxy;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

pub use self::proxy::{Proxy, ProxyOptions};
use crate::accept::{AcceptOptions, Protocol, READY_CONNECTIONS, accept_loop};
use crate::access::Access;
use crate::compaction::compact_regularly;
use crate::connection::Connection;
use crate::engine::{Engine, EngineOptions, OpenError, ShutdownError};
use crate::fair_semaphore::FairSemaphore;
use crate::grpc::{Service, ServiceSettings, WatchCounters};
use crate::http::{Router, WebPages, serve};
use crate::leader::watch_leader;
use crate::listen::{ListenAddress, ListenUrl};
use crate::platform::Platform;
use crate::tls::{TlsError, TlsSource};
use crate::tls_settings::ServerTls;
use crate::transport::Listener;

/// How long requests in progress may take when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

const CLIENTS: AcceptOptions = AcceptOptions {
    endpoint: "client",
    max_handshakes: 256,
    handshake_timeout: Duration::from_secs(10),
};

/// Settings of a server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    pub engine: EngineOptions,
    /// Where clients connect.
    pub listen: Vec<ListenUrl>,
    /// Further URLs that serve metrics and health only; etcd's `--listen-metrics-urls`.
    pub listen_metrics: Vec<ListenUrl>,
    /// URLs that the member list shows to clients.
    pub advertise: Vec<String>,
    /// Required if a URL uses TLS.
    pub tls: Option<ServerTls>,
    pub access: Access,
    pub web_pages: WebPages,
}

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {url}")]
    Listen { url: ListenUrl, source: io::Error },
    #[error("there is no URL to listen on for clients: give one")]
    NoListenUrl,
    #[error("{url} needs a certificate and its key: give both, or listen without TLS")]
    NoCertificate { url: ListenUrl },
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    #[error("cannot use the credentials for etcd")]
    Etcd(#[source] io::Error),
    #[error("cannot open the store")]
    Engine(#[from] OpenError),
}

/// A running store. Dropping it stops it at once; [`Server::shutdown`] lets requests finish.
#[derive(Debug)]
pub struct Server {
    engine: Engine,
    listen_urls: Vec<ListenUrl>,
    metrics_urls: Vec<ListenUrl>,
    watch_counters: Arc<WatchCounters>,
    tasks: JoinSet<()>,
    stop: DropGuard,
    close: DropGuard,
}

impl Server {
    /// Opens the store and serves it.
    ///
    /// # Errors
    /// [`StartError`] if the data directory, an address or a TLS file cannot be used.
    pub async fn start(options: ServerOptions) -> Result<Self, StartError> {
        Self::start_with(options, ServiceSettings::default()).await
    }

    /// Like [`Server::start`], with other limits and intervals than the defaults.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_with(
        options: ServerOptions,
        settings: ServiceSettings,
    ) -> Result<Self, StartError> {
        Self::start_on(options, settings, Platform::default()).await
    }

    /// Like [`Server::start_with`], with another file system and clock, for tests.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_on(
        options: ServerOptions,
        settings: ServiceSettings,
        platform: Platform,
    ) -> Result<Self, StartError> {
        let ServerOptions {
            mut engine,
            listen,
            listen_metrics,
            advertise,
            tls,
            access,
            web_pages,
        } = options;
        engine.client_urls.clone_from(&advertise);
        let tls = tls.map(TlsSource::new).transpose()?.map(Arc::new);
        if listen.is_empty() {
            return Err(StartError::NoListenUrl);
        }
        let listeners = bind_all(&listen, tls.as_ref())?;
        for url in listeners.iter().flat_map(|bound| &bound.urls) {
            let is_remote =
                matches!(&url.address, ListenAddress::Tcp(address) if !address.ip().is_loopback());
            if !url.tls && is_remote {
                warn!(%url, "serving other machines without TLS: anybody may read and write");
            }
        }
        let metrics_listeners = bind_all(&listen_metrics, tls.as_ref())?;
        let election_timeout = engine.election_timeout;
        let engine = Engine::open_on(engine, platform).await?;

        let (stop, close) = (CancellationToken::new(), CancellationToken::new());
        let (leader_lost, leader_losses) = watch::channel(());
        let service = Service::new(
            engine.clone(),
            settings,
            access,
            leader_losses,
            stop.clone(),
            advertise,
            min_lease_seconds(election_timeout),
        );
        let mut tasks = JoinSet::new();
        let connections = FairSemaphore::new(settings.max_connections);
        let mut accept = |listeners: Vec<BoundListener>, served: &str| {
            let (ready, accepted) = mpsc::channel(READY_CONNECTIONS);
            let mut all_urls = Vec::with_capacity(listeners.len());
            for BoundListener {
                urls,
                listener,
                protocol,
            } in listeners
            {
                for url in urls {
                    info!(%url, served, "listening");
                    all_urls.push(url);
                }
                let (connections, close) = (connections.clone(), close.clone());
                let admit = move |stream| Connection::admit(stream, &connections, close.clone());
                tasks.spawn(accept_loop(
                    listener,
                    protocol,
                    CLIENTS,
                    admit,
                    ready.clone(),
                    stop.clone(),
                ));
            }
            (all_urls, accepted)
        };
        let (listen_urls, client_connections) = accept(listeners, "all");
        let (metrics_urls, metrics_connections) = accept(metrics_listeners, "metrics");

        let observed = engine.clone();
        let leader_watcher =
            watch_leader(move || observed.has_leader(), election_timeout, leader_lost);
        run_until_stop(&mut tasks, &stop, leader_watcher);
        let compacted = engine.clone();
        run_until_stop(&mut tasks, &stop, async move {
            compact_regularly(&compacted, settings.compaction).await;
        });
        run_until_stop(&mut tasks, &stop, service.clone().run_watches());
        let (tracker, stopped) = (service.tracker().clone(), stop.clone());
        tasks.spawn(async move {
            stopped.cancelled().await;
            tracker.close();
            tracker.wait().await;
        });
        let watch_counters = Arc::clone(service.watch_hub().counters());
        let router = Router::new(service, web_pages);
        tasks.spawn(serve(
            metrics_connections,
            router.metrics_only(),
            stop.clone(),
        ));
        tasks.spawn(serve(client_connections, router, stop.clone()));
        let (stop, close) = (stop.drop_guard(), close.drop_guard());
        Ok(Self {
            engine,
            listen_urls,
            metrics_urls,
            watch_counters,
            tasks,
            stop,
            close,
        })
    }

    /// The URLs where clients connect, with the ports that the kernel chose.
    pub fn listen_urls(&self) -> &[ListenUrl] {
        &self.listen_urls
    }

    /// The URLs that serve metrics and health only.
    pub fn metrics_urls(&self) -> &[ListenUrl] {
        &self.metrics_urls
    }

    /// The first TCP address where clients connect; `None` if there are only Unix sockets.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.listen_urls.iter().find_map(|url| match &url.address {
            ListenAddress::Tcp(address) => Some(*address),
            ListenAddress::Unix(_) => None,
        })
    }

    pub fn watch_counters(&self) -> &WatchCounters {
        &self.watch_counters
    }

    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Ends streams, lets requests finish within a timeout, closes connections and then the store.
    ///
    /// # Errors
    /// [`ShutdownError`]; the server has stopped nevertheless.
    pub async fn shutdown(self) -> Result<(), ShutdownError> {
        let Self {
            engine,
            mut tasks,
            stop,
            close,
            ..
        } = self;
        drop(stop);
        let drained = timeout(DRAIN_TIMEOUT, async {
            while tasks.join_next().await.is_some() {}
        })
        .await;
        drop(close);
        if drained.is_err() {
            info!("closing connections of clients that are still connected");
            let closed = timeout(DRAIN_TIMEOUT, async {
                while tasks.join_next().await.is_some() {}
            })
            .await;
            if closed.is_err() {
                warn!("some connections did not end when they were closed");
            }
        }
        tasks.shutdown().await;
        engine.shutdown().await
    }
}

fn run_until_stop(
    tasks: &mut JoinSet<()>,
    stop: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let stop = stop.clone();
    tasks.spawn(async move {
        stop.run_until_cancelled(task).await;
    });
}

/// A listening socket with its URLs.
struct BoundListener {
    urls: Vec<ListenUrl>,
    listener: Listener,
    protocol: Protocol,
}

/// Listens on all of `urls`. Two URLs that differ only in TLS share a port, as in etcd.
fn bind_all(
    urls: &[ListenUrl],
    tls: Option<&Arc<TlsSource>>,
) -> Result<Vec<BoundListener>, StartError> {
    // With each URL, whether another one shares its port.
    let mut ports: Vec<(&ListenUrl, bool)> = Vec::new();
    for url in urls {
        let same_port = |(known, is_shared): &&mut (&ListenUrl, bool)| {
            known.address == url.address && known.tls != url.tls && !*is_shared
        };
        match ports.iter_mut().find(same_port) {
            Some((_, is_shared)) => *is_shared = true,
            None => ports.push((url, false)),
        }
    }
    let bind = |(url, is_shared): (&ListenUrl, bool)| {
        let protocol = match (url.tls || is_shared, tls) {
            (false, _) => Protocol::Plain,
            (true, Some(tls)) if is_shared => Protocol::PlainOrTls(Arc::clone(tls)),
            (true, Some(tls)) => Protocol::Tls(Arc::clone(tls)),
            (true, None) => return Err(StartError::NoCertificate { url: url.clone() }),
        };
        let failed = |source| StartError::Listen {
            url: url.clone(),
            source,
        };
        let listener = Listener::bind(&url.address).map_err(failed)?;
        let address = listener.address().map_err(failed)?;
        let both = [url.tls, !url.tls];
        let urls = both[..=usize::from(is_shared)].iter();
        let urls = urls
            .map(|tls| ListenUrl {
                tls: *tls,
                address: address.clone(),
            })
            .collect();
        Ok(BoundListener {
            urls,
            listener,
            protocol,
        })
    };
    ports.into_iter().map(bind).collect()
}

/// Returns the shortest time to live of a lease, as in etcd: it must not expire before a new leader can renew
/// it.
fn min_lease_seconds(election_timeout: Duration) -> i64 {
    let milliseconds = election_timeout.as_millis() * 3 / 2;
    i64::try_from(milliseconds.div_ceil(1000)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_lives_longer_than_an_election_takes() {
        assert_eq!(min_lease_seconds(Duration::from_secs(1)), 2);
        assert_eq!(min_lease_seconds(Duration::from_secs(2)), 3);
        assert_eq!(min_lease_seconds(Duration::from_millis(100)), 1);
    }
}
