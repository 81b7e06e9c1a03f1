//! Offers this cluster's store to a peer, in case the peer cannot connect to it.

use std::io;
use std::time::{Duration, Instant};

use landbridge_checks::Version;
use landbridge_kvstore_client::Backoff;
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::{ClusterName, Grantee};
use landbridge_kvstore_server::TUNNEL_PROTOCOL;
use landbridge_pki::CertificateFiles;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::http2::Duplex;
use super::transit::{Purpose, via};
use super::{Service, Target, Tunnels, dial, http2};
use crate::store::RecordView;

/// An offer that has lasted this long counts as a success, which resets the backoff.
const STABLE_TIME: Duration = Duration::from_secs(10);

/// Keeps one offer open to a peer, and another one through its transit cluster.
pub(in crate::peers) struct Offering {
    pub tunnels: Tunnels,
    pub peer: ClusterName,
    /// The URLs of the peer's store.
    pub endpoints: Vec<String>,
    /// The certificate with which this cluster reads the peer's store.
    pub certificate: CertificateFiles,
    pub state: watch::Receiver<PeerState>,
    /// The clusters that may read this cluster's store, and possibly its flows.
    pub readers: RecordView<ClusterName, Grantee>,
}

impl Offering {
    /// Runs until the future is dropped.
    pub(in crate::peers) async fn run(self) {
        tokio::join!(self.offer_directly(), self.offer_through_transit());
    }

    async fn offer_directly(&self) {
        let mut state = self.state.clone();
        let mut backoff = Backoff::default();
        for url in self.endpoints.iter().cycle() {
            // An offer needs what a direct connection needs, so wait until one works. Cilium and
            // Landbridge 0.1 would only log the attempt.
            let can_offer = |state: &PeerState| {
                state.outage.is_none() && state.tunnel.is_none() && knows_tunnels(&state.version)
            };
            if state.wait_for(can_offer).await.is_err() {
                return;
            }

            let start = Instant::now();
            let connecting = dial(url, &self.peer, &self.certificate, TUNNEL_PROTOCOL);
            if let Err(error) = self.offer(connecting).await {
                debug!(cluster = %self.peer, url, %error, "a tunnel to a peer has ended");
            }

            if let Some(pause) = backoff.after(start.elapsed() > STABLE_TIME) {
                sleep(pause).await;
            }
        }
    }

    async fn offer_through_transit(&self) {
        let mut peers = self.tunnels.0.settings.peers.clone();
        let purpose = Purpose::OfferTo(self.peer.clone());
        let mut backoff = Backoff::default();

        loop {
            let transit = via(&peers.borrow_and_update(), &self.peer).cloned();
            let offering = async {
                while transit.is_some() {
                    let start = Instant::now();
                    if let Err(error) = self.offer(self.tunnels.dial_transit(&purpose)).await {
                        debug!(cluster = %self.peer, %error, "a tunnel to a transit cluster has ended");
                    }

                    if let Some(pause) = backoff.after(start.elapsed() > STABLE_TIME) {
                        sleep(pause).await;
                    }
                }
                std::future::pending::<()>().await;
            };

            tokio::select! {
                () = offering => {}
                changed = peers.wait_for(|peers| via(peers, &self.peer) != transit.as_ref()) => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for a connection, and serves the peer's streams until the connection ends.
    async fn offer(
        &self,
        connecting: impl Future<Output = io::Result<impl Duplex>>,
    ) -> io::Result<()> {
        let connection = connecting.await?;

        let connect = move |target: Target| {
            let settings = &self.tunnels.0.settings;
            let address = match target.service {
                _ if target.offer.cluster != settings.cluster => None,
                Service::Store => Some(settings.store),
                Service::FlowRelay if self.may_read_flows() => settings.flow_relay,
                Service::FlowRelay => None,
            };

            async move {
                let stream = TcpStream::connect(address.ok_or(io::ErrorKind::NotFound)?).await?;
                stream.set_nodelay(true)?;
                Ok(stream)
            }
        };
        http2::serve(connection, connect).await
    }

    /// The flow relay checks this too. But streams reach it from loopback, where its limit for
    /// unfinished handshakes from one address does not apply.
    fn may_read_flows(&self) -> bool {
        let readers = self.readers.borrow();
        let reader = readers
            .as_ref()
            .and_then(|readers| readers.records.get(&self.peer));
        reader.is_some_and(|reader| reader.reads_flows)
    }
}

fn knows_tunnels(version: &str) -> bool {
    Version::parse(version).is_some_and(Version::accepts_tunnels)
}
