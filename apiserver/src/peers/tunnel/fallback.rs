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

use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::ClusterName;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::http2::{self, MAX_STREAMS};
use super::{Service, Target, Tunnels, lock};

/// The address of the local ports that lead into tunnels. It is not 127.0.0.1, so that these
/// connections are easy to recognize.
const LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 76, 0, 1);
/// How long a store may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest and the longest pause between attempts to use a tunnel during an outage. Each
/// attempt asks all other replicas.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(15);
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

impl Fallback {
    /// Runs until the future is dropped.
    pub(in crate::peers) async fn run(self) {
        let mut state = self.state.subscribe();
        let mut pause = MIN_RETRY_INTERVAL;

        while state.wait_for(|state| state.outage.is_some()).await.is_ok() {
            if let Err(error) = Box::pin(self.try_tunnel()).await {
                warn!(cluster = %self.peer, %error, "cannot open a local port for a tunnel");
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
    async fn try_tunnel(&self) -> io::Result<()> {
        let store = self.target(Service::Store);
        if self.tunnels.open(&store).await.is_err() {
            return Ok(());
        }

        let store_port = TcpListener::bind((LOOPBACK, 0)).await?;
        let relay_port = TcpListener::bind((LOOPBACK, 0)).await?;
        let url = format!("https://{}", store_port.local_addr()?);
        let relay_address = relay_port.local_addr()?;

        // Leaving this block closes the forwarded connections, which makes their clients reconnect.
        tokio::select! {
            outcome = self.forward(store_port, store) => outcome,
            outcome = self.forward(relay_port, self.target(Service::FlowRelay)) => outcome,
            () = self.use_while_needed(url, relay_address) => Ok(()),
        }
    }

    async fn use_while_needed(&self, url: String, relay_address: SocketAddr) {
        // After a restart of the peer, both ways come back at about the same time.
        let tunnel = [url];
        let (is_tunnel_working, is_direct_working) =
            tokio::join!(self.responds(&tunnel), self.responds_directly());
        if !is_tunnel_working || is_direct_working {
            return;
        }

        info!(cluster = %self.peer, "cannot connect to the peer's store, reading it through the peer's own connection");
        let _in_use = TunnelInUse::new(self, &tunnel, relay_address);

        loop {
            sleep(RETURN_INTERVAL).await;
            if self.responds_directly().await {
                info!(cluster = %self.peer, "connecting to the peer's store directly again");
                return;
            }

            // Without a working way, errors should name the addresses that an operator knows.
            let has_outage = self.state.borrow().outage.is_some();
            if has_outage && !self.responds(&tunnel).await {
                return;
            }
        }
    }

    /// Joins each connection at `port` to a new stream to `target`.
    async fn forward(&self, port: TcpListener, target: Target) -> io::Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let (connection, _) = tokio::select! {
                accepted = port.accept(), if connections.len() < MAX_STREAMS => accepted?,
                Some(_) = connections.join_next() => continue,
            };
            connection.set_nodelay(true)?;

            let tunnels = self.tunnels.clone();
            let target = target.clone();
            connections.spawn(async move {
                if let Ok(stream) = tunnels.open(&target).await {
                    http2::join(connection, stream).await;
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

    fn set_endpoints(&self, urls: &[String], is_tunneled: bool) {
        let urls: BTreeSet<_> = urls.iter().cloned().collect();
        self.peer_store
            .set_endpoints(&urls)
            .expect("a client has been created with these URLs before");
        self.state
            .send_modify(|state| state.is_tunneled = is_tunneled);
    }

    fn target(&self, service: Service) -> Target {
        Target {
            cluster: self.peer.clone(),
            service,
        }
    }
}

/// Directs the clients of a peer into a tunnel until it is dropped.
struct TunnelInUse<'a>(&'a Fallback);

impl<'a> TunnelInUse<'a> {
    fn new(fallback: &'a Fallback, urls: &[String], relay_address: SocketAddr) -> Self {
        fallback.set_endpoints(urls, true);
        lock(&fallback.tunnels.0.flow_relay_ports).insert(fallback.peer.clone(), relay_address);
        Self(fallback)
    }
}

impl Drop for TunnelInUse<'_> {
    fn drop(&mut self) {
        let Self(fallback) = self;
        fallback.set_endpoints(&fallback.endpoints, false);
        lock(&fallback.tunnels.0.flow_relay_ports).remove(&fallback.peer);
    }
}
