//! The store's server, which serves an engine to clients on listening sockets.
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
use crate::connection::{Connection, User};
use crate::engine::{Engine, EngineOptions, OpenError, ShutdownError};
use crate::fair_semaphore::FairSemaphore;
use crate::grpc::{Service, ServiceSettings, WatchCounters};
use crate::handover::Handover;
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

/// The configuration of a store server: storage engine, listen URLs, TLS and access control.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    pub engine: EngineOptions,
    /// The URLs on which the server listens for clients.
    pub listen: Vec<ListenUrl>,
    /// Further URLs that serve metrics and health only; etcd's `--listen-metrics-urls`.
    pub listen_metrics: Vec<ListenUrl>,
    /// URLs that the member list shows to clients.
    pub advertise: Vec<String>,
    /// The server's TLS settings. They are required if any listen URL uses TLS.
    pub tls: Option<ServerTls>,
    pub access: Access,
    pub web_pages: WebPages,
}

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {url}")]
    Listen { url: ListenUrl, source: io::Error },
    #[error("no client listen URL is configured: specify at least one")]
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

/// A running store server. Dropping the value stops the server immediately, whereas
/// [`Server::shutdown`] lets requests in progress finish.
#[derive(Debug)]
pub struct Server {
    engine: Engine,
    listen_urls: Vec<ListenUrl>,
    metrics_urls: Vec<ListenUrl>,
    watch_counters: Arc<WatchCounters>,
    handover: Handover,
    tasks: JoinSet<()>,
    stop: DropGuard,
    close: DropGuard,
}

impl Server {
    /// Opens the store and starts serving clients, with the default limits and intervals.
    ///
    /// # Errors
    /// [`StartError`] if the data directory, an address or a TLS file cannot be used.
    pub async fn start(options: ServerOptions) -> Result<Self, StartError> {
        Self::start_with(options, ServiceSettings::default()).await
    }

    /// Like [`Server::start`], but with custom limits and intervals.
    ///
    /// # Errors
    /// Returns the same errors as [`Server::start`].
    pub async fn start_with(
        options: ServerOptions,
        settings: ServiceSettings,
    ) -> Result<Self, StartError> {
        Self::start_on(options, settings, Platform::default()).await
    }

    /// Binds the listen URLs, opens the store, and starts serving clients. The store uses the file
    /// system and clock of `platform`, which tests can replace.
    ///
    /// # Errors
    /// Returns the same errors as [`Server::start`].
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
        warn_about_plaintext(&listeners);
        let metrics_listeners = bind_all(&listen_metrics, tls.as_ref())?;

        let election_timeout = engine.election_timeout;
        let engine = Engine::open_on(engine, platform).await?;

        // Shutdown has two phases: `stop` ends accept loops, streams and background tasks, and
        // `close` then closes the remaining connections.
        let stop = CancellationToken::new();
        let close = CancellationToken::new();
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
        let handover = Handover::default();
        let acceptor = Acceptor {
            handover: &handover,
            permits: FairSemaphore::new(settings.max_connections),
            stop: &stop,
            close: &close,
        };
        let clients = acceptor.spawn(&mut tasks, listeners, "all");
        let metrics = acceptor.spawn(&mut tasks, metrics_listeners, "metrics");

        // Start the background tasks: leader loss detection, automatic compaction and watch
        // dispatch.
        let observed_engine = engine.clone();
        let leader_watcher = watch_leader(
            move || observed_engine.has_leader(),
            election_timeout,
            leader_lost,
        );
        run_until_stop(&mut tasks, &stop, leader_watcher);

        let compacted_engine = engine.clone();
        run_until_stop(&mut tasks, &stop, async move {
            compact_regularly(&compacted_engine, settings.compaction).await;
        });
        run_until_stop(&mut tasks, &stop, service.clone().run_watches());
        wait_for_detached_tasks(&mut tasks, &stop, &service);

        let watch_counters = Arc::clone(service.watch_hub().counters());
        let router = Router::new(service, web_pages);
        tasks.spawn(serve(
            metrics.connections,
            router.metrics_only(),
            stop.clone(),
        ));
        tasks.spawn(serve(clients.connections, router, stop.clone()));

        Ok(Self {
            engine,
            listen_urls: clients.urls,
            metrics_urls: metrics.urls,
            watch_counters,
            handover,
            tasks,
            stop: stop.drop_guard(),
            close: close.drop_guard(),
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

    pub const fn handover(&self) -> &Handover {
        &self.handover
    }

    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Ends streams, lets requests finish within a timeout, closes connections and then the store.
    ///
    /// # Errors
    /// Returns [`ShutdownError`] if the engine does not shut down cleanly. The server stops in any
    /// case.
    pub async fn shutdown(self) -> Result<(), ShutdownError> {
        let Self {
            engine,
            mut tasks,
            stop,
            close,
            ..
        } = self;

        // Dropping this guard signals all tasks to stop. Give requests in progress time to finish.
        drop(stop);
        let drained = timeout(DRAIN_TIMEOUT, async {
            while tasks.join_next().await.is_some() {}
        })
        .await;

        // Dropping this guard closes the connections that are still open.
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

/// Starts accept loops that share one connection limit.
struct Acceptor<'a> {
    permits: FairSemaphore<User>,
    handover: &'a Handover,
    /// A token that stops the accept loops when it is cancelled.
    stop: &'a CancellationToken,
    /// A token that closes the accepted connections when it is cancelled.
    close: &'a CancellationToken,
}

/// A group of running listeners, and the queue of connections that they have accepted.
struct ListenerGroup {
    urls: Vec<ListenUrl>,
    connections: mpsc::Receiver<io::Result<Connection>>,
}

impl Acceptor<'_> {
    /// Spawns an accept loop for each listener. `served` is logged with each URL, and says whether
    /// the listeners serve all APIs or only metrics.
    fn spawn(
        &self,
        tasks: &mut JoinSet<()>,
        listeners: Vec<BoundListener>,
        served: &str,
    ) -> ListenerGroup {
        let (sender, connections) = mpsc::channel(READY_CONNECTIONS);
        let mut urls = Vec::with_capacity(listeners.len());

        for socket in listeners {
            for url in socket.urls {
                info!(%url, served, "listening");
                urls.push(url);
            }

            let permits = self.permits.clone();
            let close = self.close.clone();
            let handover = self.handover.clone();
            let admit = move |stream| {
                let connection = Connection::admit(stream, &permits, close.clone())?;
                Ok(handover.filter(connection))
            };
            tasks.spawn(accept_loop(
                socket.listener,
                socket.protocol,
                CLIENTS,
                admit,
                sender.clone(),
                self.stop.clone(),
            ));
        }

        ListenerGroup { urls, connections }
    }
}

/// Logs a warning for each URL that other machines can reach without TLS.
fn warn_about_plaintext(listeners: &[BoundListener]) {
    for url in listeners.iter().flat_map(|listener| &listener.urls) {
        let is_remote =
            matches!(&url.address, ListenAddress::Tcp(address) if !address.ip().is_loopback());
        if !url.tls && is_remote {
            warn!(%url, "serving remote clients without TLS: anyone can read and write");
        }
    }
}

/// Makes server shutdown wait for the tasks of `service` that outlive their requests.
fn wait_for_detached_tasks(tasks: &mut JoinSet<()>, stop: &CancellationToken, service: &Service) {
    let tracker = service.tracker().clone();
    let stop = stop.clone();
    tasks.spawn(async move {
        stop.cancelled().await;
        tracker.close();
        tracker.wait().await;
    });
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

/// A listening socket, and the listen URLs that it serves. A plaintext URL and a TLS URL can share
/// one socket.
struct BoundListener {
    urls: Vec<ListenUrl>,
    listener: Listener,
    protocol: Protocol,
}

/// An address to listen on.
#[derive(Clone, Copy)]
struct Port<'a> {
    url: &'a ListenUrl,
    /// Whether the port serves both plaintext and TLS, because a listen URL of each kind names the
    /// same address.
    is_shared: bool,
}

/// Listens on all of `urls`. Two URLs that differ only in TLS share a port, as in etcd.
fn bind_all(
    urls: &[ListenUrl],
    tls: Option<&Arc<TlsSource>>,
) -> Result<Vec<BoundListener>, StartError> {
    let mut ports: Vec<Port<'_>> = Vec::new();
    for url in urls {
        let same_port = ports.iter_mut().find(|port| {
            port.url.address == url.address && port.url.tls != url.tls && !port.is_shared
        });
        match same_port {
            Some(port) => port.is_shared = true,
            None => ports.push(Port {
                url,
                is_shared: false,
            }),
        }
    }

    ports.into_iter().map(|port| bind(port, tls)).collect()
}

/// Opens the listening socket for `port`, and selects plaintext, TLS or both. The returned URLs
/// contain the bound address, so port 0 is replaced by the port that the kernel chose.
fn bind(port: Port<'_>, tls: Option<&Arc<TlsSource>>) -> Result<BoundListener, StartError> {
    let Port { url, is_shared } = port;
    let protocol = match (url.tls || is_shared, tls) {
        (false, _) => Protocol::Plain,
        (true, Some(tls)) if is_shared => Protocol::PlainOrTls(Arc::clone(tls)),
        (true, Some(tls)) => Protocol::Tls(Arc::clone(tls)),
        (true, None) => return Err(StartError::NoCertificate { url: url.clone() }),
    };

    let listen_error = |source| StartError::Listen {
        url: url.clone(),
        source,
    };
    let listener = Listener::bind(&url.address).map_err(listen_error)?;
    let address = listener.address().map_err(listen_error)?;

    let mut urls = vec![ListenUrl {
        tls: url.tls,
        address: address.clone(),
    }];
    if is_shared {
        urls.push(ListenUrl {
            tls: !url.tls,
            address,
        });
    }
    Ok(BoundListener {
        urls,
        listener,
        protocol,
    })
}

/// Returns the minimum lease TTL in seconds. As in etcd, a lease must not expire before a new
/// leader can renew it.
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
