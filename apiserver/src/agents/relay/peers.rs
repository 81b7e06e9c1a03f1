//! Connections to the flow relays of connected clusters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use landbridge_flows::FlowServer;
use landbridge_kvstore_schema::{ClusterName, Peer};
use landbridge_objects::addresses::{url_host, url_port};
use landbridge_pki::store_name;
use tonic::transport::Channel;

use super::peer_response;
use crate::mutual_tls;
use crate::peers::key_files::KeyFiles;
use crate::peers::tunnel::Tunnels;
use crate::store::RecordView;

pub(super) struct PeerRelays {
    peers: RecordView<ClusterName, Peer>,
    /// The client certificates for the peers' stores, which their relays also accept.
    keys: KeyFiles,
    tunnels: Tunnels,
    channels: Mutex<BTreeMap<ClusterName, RelayChannel>>,
}

/// The gRPC channel to a peer's flow relay, with the URLs that it connects to.
struct RelayChannel {
    urls: Vec<String>,
    channel: Channel,
}

impl PeerRelays {
    pub(super) fn new(
        peers: RecordView<ClusterName, Peer>,
        keys: KeyFiles,
        tunnels: Tunnels,
    ) -> Self {
        Self {
            peers,
            keys,
            tunnels,
            channels: Mutex::default(),
        }
    }

    /// Returns the relays of all peers whose flows this cluster may read.
    pub(super) fn servers(&self) -> Vec<FlowServer> {
        let Some(peers) = self.peers.borrow().clone() else {
            return Vec::new();
        };

        // Drop the cached channels of peers that were removed or whose relay URLs have changed.
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let current_urls =
            |name: &ClusterName| peers.records.get(name).map(|peer| &peer.flow_relays);
        channels.retain(|name, relay| current_urls(name) == Some(&relay.urls));

        let readable = peers
            .records
            .iter()
            .filter(|(_, peer)| !peer.flow_relays.is_empty());
        let server = |(name, peer): (&ClusterName, &Peer)| {
            let urls = &peer.flow_relays;
            let RelayChannel { channel, .. } =
                channels
                    .entry(name.clone())
                    .or_insert_with(|| RelayChannel {
                        urls: urls.clone(),
                        channel: self.open(name, urls),
                    });
            let cluster = name.clone();
            FlowServer {
                name: name.to_string(),
                is_relay: true,
                channel: Ok(channel.clone()),
                check: Some(Arc::new(move |response| {
                    peer_response::check(&cluster, response)
                })),
            }
        };
        readable.map(server).collect()
    }

    fn open(&self, peer: &ClusterName, urls: &[String]) -> Channel {
        let address = |url: &String| Some((url_host(url)?.to_owned(), url_port(url)?));
        let addresses: Vec<_> = urls.iter().filter_map(address).collect();
        let files = self.keys.of(peer);
        let tunnels = self.tunnels.clone();
        let peer = peer.clone();

        mutual_tls::channel(move || {
            let addresses = match tunnels.flow_relay_of(&peer) {
                Some(port) => vec![(port.ip().to_string(), port.port())],
                None => addresses.clone(),
            };
            let credentials = mutual_tls::read_credentials(&files);
            let name = store_name(&peer);

            async move {
                let config = mutual_tls::client_config(&credentials?)?;
                mutual_tls::connect(&addresses, &name, Arc::new(config)).await
            }
        })
    }
}
