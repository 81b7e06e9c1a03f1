//! Lets two clusters that cannot dial each other read each other's store through a third one.
//!
//! ```text
//! home ══ "read shop" ══► transit cluster ◄══ "offer to home" ══ shop
//!   └──────────────────── the usual mutual TLS ────────────────────┘
//! ```
//!
//! - A connection to the transit cluster starts with a [`Purpose`], and is then an ordinary tunnel.
//! - Each pair has connections of its own. So a reader that stalls its streams or uses up their
//!   number cannot hold up the transit cluster or any other reader.
//! - The transit cluster never dials. It closes the connections of a pair when it withdraws its consent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures_util::future::select_ok;
use landbridge_kvstore_schema::{ClusterName, Peer};
use landbridge_kvstore_server::TRANSIT_PROTOCOL;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tracing::debug;

use super::accept::{Permits, run_until};
use super::http2::{self, Duplex, Stream};
use super::{OfferName, Target, Tunnels, dial, in_time, open_only_stream};
use crate::store::Records;

/// The number of connections that one cluster may have for one of its peers. Each of its replicas
/// needs one for its offer, and one for each stream.
pub(super) const MAX_TRANSIT_CONNECTIONS: usize = 32;

const OFFER: u8 = 1;
const READ: u8 = 2;

/// What a connection to a transit cluster is for. It is encoded as one byte for the kind, one for
/// the length of the cluster name, and the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The client offers its services to this cluster.
    OfferTo(ClusterName),
    /// The client opens streams to the services of this cluster.
    Read(ClusterName),
}

impl Purpose {
    const fn peer(&self) -> &ClusterName {
        let (Self::OfferTo(peer) | Self::Read(peer)) = self;
        peer
    }

    fn encode(&self) -> Vec<u8> {
        let kind = match self {
            Self::OfferTo(_) => OFFER,
            Self::Read(_) => READ,
        };
        let name = self.peer().as_str().as_bytes();
        let len = u8::try_from(name.len()).expect("a cluster name is short");

        [&[kind, len], name].concat()
    }

    async fn receive(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = connection.read_u8().await?;
        let mut name = vec![0; connection.read_u8().await?.into()];
        connection.read_exact(&mut name).await?;

        let peer = ClusterName::new(&String::from_utf8_lossy(&name)).map_err(io::Error::other)?;
        match kind {
            OFFER => Ok(Self::OfferTo(peer)),
            READ => Ok(Self::Read(peer)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

type Peers = Option<Arc<Records<ClusterName, Peer>>>;

/// Returns the transit cluster through which this cluster reaches `peer`.
pub(super) fn via<'a>(peers: &'a Peers, peer: &ClusterName) -> Option<&'a ClusterName> {
    peers.as_ref()?.records.get(peer)?.via()
}

/// Whether this cluster has agreed to be the transit cluster of a pair.
fn has_consent(peers: &Peers, [first, second]: [&ClusterName; 2]) -> bool {
    let allows = |peer: &ClusterName, other: &ClusterName| {
        let record = peers.as_ref().and_then(|peers| peers.records.get(peer));
        record.is_some_and(|record| record.has_transit_to(other))
    };
    allows(first, second) && allows(second, first)
}

impl Tunnels {
    pub(super) async fn open_through_transit(&self, target: &Target) -> io::Result<Stream> {
        let purpose = Purpose::Read(target.offer.cluster.clone());
        open_only_stream(self.dial_transit(&purpose).await?, target).await
    }

    /// Connects to the replica of the transit cluster that responds first.
    pub(super) async fn dial_transit(&self, purpose: &Purpose) -> io::Result<TlsStream<TcpStream>> {
        let settings = &self.0.settings;
        let peers = settings.peers.borrow().clone();
        let transit = via(&peers, purpose.peer())
            .and_then(|name| peers.as_ref()?.records.get_key_value(name))
            .filter(|(_, record)| !record.endpoints.is_empty());
        let (name, record) =
            transit.ok_or_else(|| io::Error::other("the peer has no transit cluster"))?;

        let certificate = settings.peer_keys.of(name);
        let urls = record.endpoints.iter();
        let dials = urls.map(|url| Box::pin(dial(url, name, &certificate, TRANSIT_PROTOCOL)));
        let (mut connection, _) = select_ok(dials).await?;

        connection.write_all(&purpose.encode()).await?;
        connection.flush().await?;
        Ok(connection)
    }

    /// Serves a connection with which the peer `client` wants to reach another peer of this cluster.
    pub(super) async fn serve_transit(
        self,
        client: ClusterName,
        mut connection: impl Duplex,
        permits: Permits<[ClusterName; 2]>,
    ) {
        let Ok(purpose) = in_time(Purpose::receive(&mut connection)).await else {
            return;
        };

        let pair = [client.clone(), purpose.peer().clone()];
        let mut peers = self.0.settings.peers.clone();
        if !has_consent(&peers.borrow(), pair.each_ref()) {
            return debug!(cluster = %client, ?purpose, "refused transit without consent");
        }
        let Some(_permit) = permits.try_acquire(&pair) else {
            return debug!(cluster = %client, ?purpose, "refused transit, because the pair has too many connections");
        };

        let withdrawn = async {
            let _ = peers
                .wait_for(|peers| !has_consent(peers, pair.each_ref()))
                .await;
        };
        match purpose {
            Purpose::OfferTo(reader) => {
                let offer = OfferName {
                    cluster: client,
                    reader: Some(reader),
                };
                run_until(self.keep_offer(offer, connection), withdrawn).await;
            }
            Purpose::Read(cluster) => {
                let offer = OfferName {
                    cluster,
                    reader: Some(client),
                };
                run_until(self.serve_reader(offer, connection), withdrawn).await;
            }
        }
    }

    /// Joins the stream of a reader to `offer`, whichever cluster the stream names.
    ///
    /// A stream can cost a connection to each sibling, so the reader has to pay a connection for it, too.
    async fn serve_reader(self, offer: OfferName, connection: impl Duplex) {
        let has_stream = AtomicBool::new(false);

        let connect = move |requested: Target| {
            let is_first = !has_stream.swap(true, Relaxed);
            let tunnels = self.clone();
            let target = Target {
                offer: offer.clone(),
                service: requested.service,
            };

            async move {
                if !is_first {
                    return Err(io::ErrorKind::QuotaExceeded.into());
                }
                tunnels.open_on_any_replica(&target).await
            }
        };

        if let Err(error) = http2::serve(connection, connect).await {
            debug!(%error, "a tunnel through this cluster has ended");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_complete_purpose_with_a_valid_name_is_accepted() {
        let shop = ClusterName::new("shop").unwrap();
        for purpose in [Purpose::OfferTo(shop.clone()), Purpose::Read(shop)] {
            let bytes = purpose.encode();
            assert_eq!(Purpose::receive(&mut &bytes[..]).await.unwrap(), purpose);

            for len in 0..bytes.len() {
                assert!(Purpose::receive(&mut &bytes[..len]).await.is_err());
            }
        }

        for mut bytes in [&b"\x09\x04shop"[..], b"\x01\x00", b"\x02\x03a.b"] {
            assert!(Purpose::receive(&mut bytes).await.is_err());
        }
    }
}
