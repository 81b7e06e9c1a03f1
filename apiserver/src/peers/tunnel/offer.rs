//! Offers this cluster's store to a peer, in case the peer cannot connect to it.

use std::io;
use std::time::{Duration, Instant};

use landbridge_checks::Version;
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::ClusterName;
use landbridge_pki::CertificateFiles;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::{Service, Target, Tunnels, dial, http2};

/// The pause after an offer has ended. It doubles while offers end early.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Keeps one offer open to a peer.
pub(in crate::peers) struct Offering {
    pub tunnels: Tunnels,
    pub peer: ClusterName,
    /// The URLs of the peer's store.
    pub endpoints: Vec<String>,
    /// The certificate with which this cluster reads the peer's store.
    pub certificate: CertificateFiles,
    pub state: watch::Receiver<PeerState>,
}

impl Offering {
    /// Runs until the future is dropped, or returns at once if the peer has no URL.
    pub(in crate::peers) async fn run(mut self) {
        let mut pause = MIN_PAUSE;
        for url in self.endpoints.iter().cycle() {
            // An offer needs what a direct connection needs, so wait until one works. Cilium and
            // Landbridge 0.1 would only log the attempt.
            let can_offer = |state: &PeerState| {
                state.outage.is_none() && !state.is_tunneled && knows_tunnels(&state.version)
            };
            if self.state.wait_for(can_offer).await.is_err() {
                return;
            }

            let start = Instant::now();
            if let Err(error) = self.offer(url).await {
                debug!(cluster = %self.peer, url, %error, "a tunnel to a peer has ended");
            }

            if start.elapsed() > MAX_PAUSE {
                pause = MIN_PAUSE;
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    /// Connects to the peer at `url`, and serves its streams until the connection ends.
    async fn offer(&self, url: &str) -> io::Result<()> {
        let connection = dial(url, &self.peer, &self.certificate).await?;

        let tunnels = self.tunnels.clone();
        let connect = move |target: Target| {
            let settings = &tunnels.0.settings;
            let address = match target.service {
                _ if target.cluster != settings.cluster => None,
                Service::Store => Some(settings.store),
                Service::FlowRelay => settings.flow_relay,
            };

            async move {
                let stream = TcpStream::connect(address.ok_or(io::ErrorKind::NotFound)?).await?;
                stream.set_nodelay(true)?;
                Ok(stream)
            }
        };
        http2::serve(connection, connect).await
    }
}

fn knows_tunnels(version: &str) -> bool {
    Version::parse(version).is_some_and(Version::accepts_tunnels)
}
