//! Connections to the flow relays of connected clusters.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use landbridge_flows::FlowServer;
use landbridge_kvstore_schema::{ClusterName, Peer};
use landbridge_objects::addresses::{url_host, url_port};
use landbridge_pki::private_files::read_text;
use landbridge_pki::{Credentials, store_name};
use tonic::transport::Channel;

use super::peer_response;
use crate::mutual_tls;
use crate::peers::key_files::KeyFiles;
use crate::store::RecordView;

pub(super) struct PeerRelays {
    peers: RecordView<ClusterName, Peer>,
    /// The client certificates for the peers' stores, which their relays also accept.
    keys: KeyFiles,
    /// The channel to each peer's relay, with the URLs that it connects to.
    channels: Mutex<BTreeMap<ClusterName, (Vec<String>, Channel)>>,
}

impl PeerRelays {
    pub(super) fn new(peers: RecordView<ClusterName, Peer>, keys: KeyFiles) -> Self {
        Self {
            peers,
            keys,
            channels: Mutex::default(),
        }
    }

    /// Returns the relays of all peers whose flows this cluster may read.
    pub(super) fn servers(&self) -> Vec<FlowServer> {
        let Some(peers) = self.peers.borrow().clone() else {
            return Vec::new();
        };
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let current = |name: &ClusterName| peers.records.get(name).map(|peer| &peer.flow_relays);
        channels.retain(|name, (urls, _)| current(name) == Some(urls));

        let readable = peers
            .records
            .iter()
            .filter(|(_, peer)| !peer.flow_relays.is_empty());
        let server = |(name, peer): (&ClusterName, &Peer)| {
            let urls = &peer.flow_relays;
            let (_, channel) = channels
                .entry(name.clone())
                .or_insert_with(|| (urls.clone(), self.open(name, urls)));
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
        let keys = self.keys.clone();
        let peer = peer.clone();

        mutual_tls::channel(move || {
            let addresses = addresses.clone();
            let keys = keys.clone();
            let peer = peer.clone();
            async move {
                let config = mutual_tls::client_config(&credentials(&keys, &peer)?)?;
                mutual_tls::connect(&addresses, &store_name(&peer), Arc::new(config)).await
            }
        })
    }
}

fn credentials(keys: &KeyFiles, peer: &ClusterName) -> io::Result<Credentials> {
    let files = keys.of(peer);
    let [ca, certificate, key] = [files.ca, files.certificate, files.key]
        .map(|path| read_text(&path).map_err(io::Error::other));
    Ok(Credentials {
        ca: ca?,
        certificate: certificate?,
        key: key?,
    })
}
