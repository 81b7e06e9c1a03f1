//! Reads the store of a peer that this cluster cannot connect to, through a connection that the
//! peer opens.
//!
//! ```text
//!  cluster that can be reached                              cluster that can only dial
//!
//!  peer watcher ─► loopback port ─► store's port ◄══ offer ═══ apiserver ─► own store
//!       └──────────────────── the usual mutual TLS ───────────────────────────┘
//! ```
//!
//! - Every replica keeps one *offer* open to each peer: a connection to the peer's store port, on
//!   which the roles of HTTP/2 are reversed. So nothing has to be configured, and a firewall that
//!   starts to block one direction does no harm.
//! - Each stream of an offer is a `CONNECT` request for a `Service`. It cannot name an address.
//! - The streams carry the same TLS sessions as direct connections, so access rules, renewal and
//!   revocation need no changes. A tunnel can neither read nor forge records.
//! - An offer reaches only one replica. The other replicas ask their siblings.
//! - If neither cluster can dial the other, both dial their transit cluster (`transit`).
//! - Tunnels are used only while direct connections fail (`Fallback`).

mod accept;
mod fallback;
mod http2;
mod offer;
mod transit;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use landbridge_kvstore_peers::state::TunnelKind;
use landbridge_kvstore_schema::{ClusterName, Peer};
use landbridge_kvstore_server::TUNNEL_PROTOCOL;
use landbridge_objects::addresses::{url_host, url_port};
use landbridge_pki::{CertificateFiles, store_name};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

pub(super) use self::fallback::Fallback;
pub(super) use self::offer::Offering;

use self::http2::{Duplex, Opener, Stream};
use super::key_files::KeyFiles;
use crate::mutual_tls;
use crate::store::{RecordView, StoreMembers};

/// How long it may take to connect to an apiserver, or to open a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// What a cluster lets its peers reach through a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Store,
    FlowRelay,
}

/// The destination of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    offer: OfferName,
    service: Service,
}

/// Says whose services an offer leads to, and who may use it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OfferName {
    cluster: ClusterName,
    /// The cluster for which this transit cluster keeps the offer. `None` if the offer is for this
    /// cluster itself.
    reader: Option<ClusterName>,
}

/// What this replica needs to know about itself for tunnels.
#[derive(Debug)]
pub struct TunnelSettings {
    pub cluster: ClusterName,
    /// The address at which this replica reaches its own store.
    pub store: SocketAddr,
    /// The same for its flow relay, if it has one.
    pub flow_relay: Option<SocketAddr>,
    /// The replicas of this cluster, and the URLs that belong to this replica.
    pub members: StoreMembers,
    pub own_urls: Vec<String>,
    /// The certificate with which replicas connect to each other's store port.
    pub admin_certificate: CertificateFiles,
    /// The connected clusters and the client keys for their stores, which transit needs.
    pub peers: RecordView<ClusterName, Peer>,
    pub peer_keys: KeyFiles,
}

/// The tunnels of this replica. Clones share their state.
#[derive(Clone, Debug)]
pub struct Tunnels(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: TunnelSettings,
    /// The offers of each peer, oldest first. Only [`Tunnels::accept`] changes them.
    offers: Mutex<BTreeMap<OfferName, Vec<Opener>>>,
    /// The loopback ports that lead to the flow relays of peers. A peer's [`Fallback`] sets its
    /// entry while it uses a tunnel.
    flow_relay_ports: Mutex<BTreeMap<ClusterName, SocketAddr>>,
}

impl Tunnels {
    pub fn new(settings: TunnelSettings) -> Self {
        Self(Arc::new(Shared {
            settings,
            offers: Mutex::default(),
            flow_relay_ports: Mutex::default(),
        }))
    }

    /// Returns the local address that leads to the flow relay of `peer`, or `None` unless that peer
    /// is reached through a tunnel.
    pub(crate) fn flow_relay_of(&self, peer: &ClusterName) -> Option<SocketAddr> {
        lock(&self.0.flow_relay_ports).get(peer).copied()
    }

    /// Opens a stream to a service of a peer.
    async fn open(&self, kind: TunnelKind, target: &Target) -> io::Result<Stream> {
        match kind {
            TunnelKind::Offer => self.open_on_any_replica(target).await,
            TunnelKind::Transit => self.open_through_transit(target).await,
        }
    }

    /// Opens a stream through an offer to this replica or to one of its siblings.
    async fn open_on_any_replica(&self, target: &Target) -> io::Result<Stream> {
        let mut outcome = self.open_offered(target).await;

        let settings = &self.0.settings;
        for url in settings.members.client_urls() {
            if outcome.is_err() && !settings.own_urls.contains(&url) {
                outcome = self.open_through_sibling(&url, target).await;
            }
        }
        outcome
    }

    /// Opens a stream through an offer to this replica. The newest offer is tried first, because
    /// older ones may be from a replica that has vanished.
    async fn open_offered(&self, target: &Target) -> io::Result<Stream> {
        let offers = lock(&self.0.offers).get(&target.offer).cloned();

        let mut outcome = Err(io::Error::other(
            "the peer has not connected to this replica",
        ));
        for offer in offers.into_iter().flatten().rev() {
            outcome = in_time(offer.open(target)).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    async fn open_through_sibling(&self, url: &str, target: &Target) -> io::Result<Stream> {
        let settings = &self.0.settings;
        let certificate = &settings.admin_certificate;
        let connection = dial(url, &settings.cluster, certificate, TUNNEL_PROTOCOL).await?;
        open_only_stream(connection, target).await
    }

    /// Whether `url` leads to a store of this cluster. That happens if a peer's nodes have the same
    /// IPs as ours.
    fn is_own_store(&self, url: &str) -> bool {
        self.0
            .settings
            .members
            .client_urls()
            .iter()
            .any(|own| own == url)
    }
}

/// Opens a stream on a connection that is closed together with that stream.
async fn open_only_stream(connection: impl Duplex, target: &Target) -> io::Result<Stream> {
    let (opener, driver) = http2::client(connection).await?;

    tokio::spawn(driver);
    in_time(opener.open(target)).await
}

/// Connects to the store port of `cluster` at `url`, and selects `protocol`.
async fn dial(
    url: &str,
    cluster: &ClusterName,
    certificate: &CertificateFiles,
    protocol: &[u8],
) -> io::Result<TlsStream<TcpStream>> {
    let address = url_host(url).zip(url_port(url));
    let address = address.ok_or_else(|| io::Error::other(format!("{url} is not a valid URL")))?;

    let mut config = mutual_tls::client_config(&mutual_tls::read_credentials(certificate)?)?;
    config.alpn_protocols = vec![protocol.to_vec()];
    let name = store_name(cluster);

    in_time(mutual_tls::connect(&[address], &name, Arc::new(config))).await
}

async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let outcome = timeout(OPEN_TIMEOUT, step).await;
    outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
