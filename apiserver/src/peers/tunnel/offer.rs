//! Offers this cluster's store to a peer, in case the peer cannot connect to it.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use landbridge_checks::Version;
use landbridge_kvstore_client::Backoff;
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::{ClusterName, Grantee};
use landbridge_kvstore_server::TUNNEL_PROTOCOL;
use landbridge_pki::CertificateFiles;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;

use super::transit::{Purpose, via};
use super::wire::{self, Duplex};
use super::{MAX_STREAMS, Service, Target, Tunnels, dial};
use crate::store::RecordView;

/// Offers that have worked for this long count as a success, which resets the backoff.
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
        let mut streams = JoinSet::new();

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
            let connect = || dial(url, &self.peer, &self.certificate, TUNNEL_PROTOCOL);
            let Err(error) = self.offer(connect, &mut streams).await;
            debug!(cluster = %self.peer, url, %error, "an offer to a peer has failed");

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
                let mut streams = JoinSet::new();

                while transit.is_some() {
                    let start = Instant::now();
                    let connect = || self.tunnels.dial_transit(&purpose);
                    let Err(error) = self.offer(connect, &mut streams).await;
                    debug!(cluster = %self.peer, %error, "an offer through a transit cluster has failed");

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

    /// Keeps one offer open until that fails. An offer that the peer uses moves to `streams`, and is
    /// replaced at once.
    async fn offer<C, F>(
        &self,
        connect: impl Fn() -> F,
        streams: &mut JoinSet<()>,
    ) -> io::Result<Infallible>
    where
        C: Duplex,
        F: Future<Output = io::Result<C>>,
    {
        loop {
            while streams.try_join_next().is_some() {}
            if streams.len() >= MAX_STREAMS {
                streams.join_next().await;
            }

            let mut connection = connect().await?;
            let target = wire::wait_for_request(&mut connection).await?;

            let address = self.address_of(&target);
            streams.spawn(async move {
                wire::respond(connection, connect_locally(address).await).await;
            });
        }
    }

    /// Returns the local address of `target`, or `None` if the peer may not reach it.
    fn address_of(&self, target: &Target) -> Option<SocketAddr> {
        let settings = &self.tunnels.0.settings;
        if target.offer.cluster != settings.cluster {
            return None;
        }

        match target.service {
            Service::Store => Some(settings.store),
            Service::FlowRelay if self.may_read_flows() => settings.flow_relay,
            Service::FlowRelay => None,
        }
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

async fn connect_locally(address: Option<SocketAddr>) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address.ok_or(io::ErrorKind::NotFound)?).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn knows_tunnels(version: &str) -> bool {
    Version::parse(version).is_some_and(Version::accepts_tunnels)
}
