//! Switches the client of a peer's store between direct connections and a tunnel.
//!
//! ```text
//! direct ── outage, and only the tunnel responds ──► tunnel
//!    ▲                                                 │
//!    └──── a direct probe succeeds, or the tunnel fails┘
//! ```

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::select_ok;
use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_peers::state::{PeerState, TunnelKind};
use landbridge_kvstore_schema::ClusterName;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::wire::{self, Stream};
use super::{MAX_STREAMS, OfferName, Service, Target, Tunnels, lock};

/// The address of the local ports that lead into tunnels. It is not 127.0.0.1, so that these
/// connections are easy to recognize.
const LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 76, 0, 1);
/// How long a store may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest and the longest pause between attempts to use a tunnel during an outage. Each
/// attempt asks all other replicas.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// How much later than the peer's own offer the transit cluster is tried. The two overlap, because an
/// offer over a broken path fails only with a timeout.
const TRANSIT_DELAY: Duration = Duration::from_millis(300);
/// How much longer than a tunnel a direct connection may take to respond, and still be preferred at
/// once. Behind a firewall, it fails only with a timeout.
const DIRECT_HEAD_START: Duration = Duration::from_millis(500);
/// How long a tunnel stays in use although it does not work. If a replica or a transit cluster only
/// restarts, the clients then reconnect without first waiting for direct connections to time out.
const OUTAGE_TOLERANCE: Duration = Duration::from_secs(10);
/// How often direct connections are tried while a tunnel is in use.
const RETURN_INTERVAL: Duration = Duration::from_secs(15);

/// Chooses the endpoints of the client that reads a peer's store.
pub(in crate::peers) struct Fallback {
    pub tunnels: Tunnels,
    pub peer: ClusterName,
    pub peer_store: KvClient,
    /// The URLs at which the peer's store is reached directly.
    pub endpoints: Vec<String>,
    pub tls: TlsFiles,
    pub state: watch::Sender<PeerState>,
}

/// A working tunnel, and the stream that was opened to test it.
struct FoundTunnel {
    kind: TunnelKind,
    stream: Stream,
}

/// Whether an attempt has led to a tunnel that was in use for a while.
enum Attempt {
    Used,
    NotUsed,
}

impl Fallback {
    /// Runs until the future is dropped.
    pub(in crate::peers) async fn run(self) {
        let mut state = self.state.subscribe();
        let mut pause = MIN_RETRY_INTERVAL;

        while state.wait_for(|state| state.outage.is_some()).await.is_ok() {
            match Box::pin(self.try_tunnel()).await {
                // Another kind of tunnel may work at once. A tunnel is in use for at least
                // `MIN_RETRY_INTERVAL`, so this is no busy loop.
                Ok(Attempt::Used) => {
                    pause = MIN_RETRY_INTERVAL;
                    continue;
                }
                Ok(Attempt::NotUsed) => {}
                Err(error) => {
                    warn!(cluster = %self.peer, %error, "cannot open a local port for a tunnel");
                }
            }

            sleep(pause).await;
            pause = if state.borrow().outage.is_some() {
                MAX_RETRY_INTERVAL.min(pause + MIN_RETRY_INTERVAL)
            } else {
                MIN_RETRY_INTERVAL
            };
        }
    }

    /// Uses a tunnel for as long as it is the only way to the peer's store.
    async fn try_tunnel(&self) -> io::Result<Attempt> {
        let Some(FoundTunnel { kind, stream }) = self.find_tunnel().await else {
            return Ok(Attempt::NotUsed);
        };

        let store_port = TcpListener::bind((LOOPBACK, 0)).await?;
        let relay_port = TcpListener::bind((LOOPBACK, 0)).await?;
        let url = format!("https://{}", store_port.local_addr()?);
        let relay_address = relay_port.local_addr()?;

        // Leaving this block closes the forwarded connections, which makes their clients reconnect.
        tokio::select! {
            Err(error) = self.forward(store_port, kind, Service::Store, Some(stream)) => Err(error),
            Err(error) = self.forward(relay_port, kind, Service::FlowRelay, None) => Err(error),
            attempt = self.use_while_needed(kind, url, relay_address) => Ok(attempt),
        }
    }

    /// Returns the first kind of tunnel through which a stream to the peer's store can be opened.
    async fn find_tunnel(&self) -> Option<FoundTunnel> {
        let store = self.target(Service::Store);
        let attempt = async |kind, delay| {
            sleep(delay).await;
            let stream = self.tunnels.open(kind, &store).await;
            stream.map(|stream| FoundTunnel { kind, stream })
        };

        let attempts = [
            Box::pin(attempt(TunnelKind::Offer, Duration::ZERO)),
            Box::pin(attempt(TunnelKind::Transit, TRANSIT_DELAY)),
        ];
        select_ok(attempts).await.ok().map(|(found, _)| found)
    }

    async fn can_open(&self, kind: TunnelKind) -> bool {
        let store = self.target(Service::Store);
        self.tunnels.open(kind, &store).await.is_ok()
    }

    /// Whether the store responds through `tunnel`, but not directly. After a restart of the peer, both
    /// ways come back at about the same time.
    async fn is_only_way(&self, tunnel: &[String]) -> bool {
        let is_tunnel_working = async {
            let is_working = self.responds(tunnel).await;
            if is_working {
                sleep(DIRECT_HEAD_START).await;
            }
            is_working
        };

        // The pattern disables its branch if the direct probe fails.
        tokio::select! {
            true = self.responds_directly() => false,
            is_working = is_tunnel_working => is_working,
        }
    }

    async fn use_while_needed(
        &self,
        kind: TunnelKind,
        url: String,
        relay_address: SocketAddr,
    ) -> Attempt {
        let tunnel = [url];
        if !self.is_only_way(&tunnel).await {
            return Attempt::NotUsed;
        }

        info!(cluster = %self.peer, tunnel = ?kind, "cannot connect to the peer's store, reading it through a tunnel");
        let _in_use = TunnelInUse::new(self, kind, &tunnel, relay_address);

        loop {
            // An outage ends the wait early, because another kind of tunnel may work.
            sleep(MIN_RETRY_INTERVAL).await;
            let mut state = self.state.subscribe();
            let outage = state.wait_for(|state| state.outage.is_some());
            let _ = timeout(RETURN_INTERVAL, outage).await.is_ok();

            if self.responds_directly().await {
                info!(cluster = %self.peer, "connecting to the peer's store directly again");
                return Attempt::Used;
            }

            if kind == TunnelKind::Transit && self.can_open(TunnelKind::Offer).await {
                info!(cluster = %self.peer, "the peer's store no longer needs the transit cluster");
                return Attempt::Used;
            }

            let outage_start = self
                .state
                .borrow()
                .outage
                .as_ref()
                .map(|outage| outage.since);
            let Some(outage_start) = outage_start else {
                continue;
            };
            if self.responds(&tunnel).await {
                continue;
            }

            // Without a working way, errors should name the addresses that an operator knows.
            if outage_start.elapsed() >= OUTAGE_TOLERANCE {
                return Attempt::Used;
            }
            if kind == TunnelKind::Offer && self.can_open(TunnelKind::Transit).await {
                return Attempt::Used;
            }
        }
    }

    /// Joins each connection at `port` to a new stream to the peer's `service`. The first connection
    /// gets `first_stream`, so that it need not wait until the peer has replaced that offer.
    async fn forward(
        &self,
        port: TcpListener,
        kind: TunnelKind,
        service: Service,
        mut first_stream: Option<Stream>,
    ) -> io::Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let (connection, _) = tokio::select! {
                accepted = port.accept(), if connections.len() < MAX_STREAMS => accepted?,
                Some(_) = connections.join_next() => continue,
            };
            connection.set_nodelay(true)?;

            let tunnels = self.tunnels.clone();
            let target = self.target(service);
            let existing_stream = first_stream.take();
            connections.spawn(async move {
                let stream = match existing_stream {
                    Some(stream) => Ok(stream),
                    None => tunnels.open(kind, &target).await,
                };
                if let Ok(stream) = stream {
                    wire::join(connection, stream).await;
                }
            });
        }
    }

    async fn responds_directly(&self) -> bool {
        let mut urls = self.endpoints.clone();
        urls.retain(|url| !self.tunnels.is_own_store(url));
        self.responds(&urls).await
    }

    async fn responds(&self, urls: &[String]) -> bool {
        let client = KvClient::untrusted(ClientOptions {
            endpoints: urls.to_vec(),
            tls: Some(self.tls.clone()),
            request_timeout: PROBE_TIMEOUT,
        });
        match client {
            Ok(client) => client.probe().await.is_ok(),
            Err(_) => false,
        }
    }

    fn set_endpoints(&self, urls: &[String], tunnel: Option<TunnelKind>) {
        let urls: BTreeSet<_> = urls.iter().cloned().collect();
        self.peer_store
            .set_endpoints(&urls)
            .expect("a client has been created with these URLs before");
        self.state.send_modify(|state| state.tunnel = tunnel);
    }

    fn target(&self, service: Service) -> Target {
        let offer = OfferName {
            cluster: self.peer.clone(),
            reader: None,
        };
        Target { offer, service }
    }
}

/// Directs the clients of a peer into a tunnel until it is dropped.
struct TunnelInUse<'a>(&'a Fallback);

impl<'a> TunnelInUse<'a> {
    fn new(
        fallback: &'a Fallback,
        kind: TunnelKind,
        urls: &[String],
        relay_address: SocketAddr,
    ) -> Self {
        fallback.set_endpoints(urls, Some(kind));
        lock(&fallback.tunnels.0.flow_relay_ports).insert(fallback.peer.clone(), relay_address);
        Self(fallback)
    }
}

impl Drop for TunnelInUse<'_> {
    fn drop(&mut self) {
        let Self(fallback) = self;
        fallback.set_endpoints(&fallback.endpoints, None);
        lock(&fallback.tunnels.0.flow_relay_ports).remove(&fallback.peer);
    }
}
