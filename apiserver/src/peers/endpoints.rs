//! Tracks the endpoints and the CA of a peer's store. The peer's apiservers may move to other nodes
//! or be scaled up, and its CA may be replaced.

use std::time::SystemTime;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_schema::{ClusterName, LandbridgeRecord, Peer, StoreEndpoints};
use landbridge_objects::addresses::{comma_separated, url_host};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::REQUEST_TIMEOUT;
use super::shared_keys::{SharedKeys, SharedKeysError};
use crate::store::RecordView;
use landbridge_kvstore_peers::pace::Pace;
use landbridge_kvstore_peers::shared_view::{self, SharedView};

/// The number of saved store URLs that a peer cluster must still advertise for the saved list to be
/// kept when the peer advertises new URLs.
const MIN_VALID_ENDPOINTS: usize = 3;
/// The maximum number of URLs that are used for a peer cluster's store or flow relay.
const MAX_ENDPOINTS: usize = 10;

/// Keeps the endpoints and the CA of a peer up to date.
pub(super) struct EndpointUpdater {
    pub peer: ClusterName,
    /// The name of the local cluster.
    pub cluster: ClusterName,
    pub local_store: KvClient,
    pub peers: RecordView<ClusterName, Peer>,
    pub shared: SharedView,
    /// TLS files for connections to the peer's store.
    pub tls: TlsFiles,
    pub pace: Pace,
    pub keys: SharedKeys,
    /// Whether this apiserver replica is the elected leader, which alone updates the records of
    /// peers.
    pub is_publisher: watch::Receiver<bool>,
}

impl EndpointUpdater {
    /// Applies changes of the peer's store endpoints and CA until the future is dropped.
    pub(super) async fn run(mut self) {
        loop {
            shared_view::wait_until_current(&mut self.shared).await;
            let started = Instant::now();
            if *self.is_publisher.borrow()
                && let Err(error) = self.update().await
            {
                warn!(cluster = %self.peer, error = chain(&error), "cannot update the addresses and the CA of a peer's store");
            }
            sleep_until(self.pace.next_check(started)).await;
        }
    }

    /// Updates the local record of the peer with the CA, store URLs and flow relay URLs that the
    /// peer currently publishes. New CAs and store URLs are tested before they are used.
    async fn update(&self) -> Result<(), SharedKeysError> {
        let key = StoreEndpoints::key().to_string();
        let published =
            shared_view::current(&self.shared).and_then(|shared| shared.store_endpoints);
        let Some(Ok(published)) = published.map(|value| StoreEndpoints::decode(&key, &value))
        else {
            return Ok(());
        };
        let StoreEndpoints {
            urls,
            ca_certificates,
            flow_relay,
        } = published;

        let known_peer = self
            .peers
            .borrow()
            .as_ref()
            .and_then(|peers| peers.records.get(&self.peer).cloned());
        let Some(known_peer) = known_peer else {
            return Ok(());
        };
        let mut peer = known_peer.clone();

        if !ca_certificates.is_empty() {
            self.update_cas(&ca_certificates, &peer.endpoints).await?;
        }
        // Update the CA in the peer cluster's record only once the peer has a single CA. While it
        // is replacing its CA, it has two, and connections may still rely on the old one.
        if let [ca] = &self.keys.files.cas(&self.peer)?[..] {
            ca.pem().clone_into(&mut peer.ca_certificate);
        }

        let urls = usable(urls);
        if is_outdated(&peer.endpoints, &urls) && self.responds(&urls, self.tls.clone()).await {
            info!(cluster = %self.peer, addresses = comma_separated(&urls), "the peer's store endpoints have changed");
            peer.endpoints = urls;
        }

        // Use the peer's flow relay only if the peer allows this cluster to read its flows.
        let flow_relay = flow_relay.filter(|relay| relay.readers.contains(&self.cluster));
        peer.flow_relays = usable(flow_relay.unwrap_or_default().urls);

        if peer != known_peer {
            self.replace(&known_peer, &peer).await?;
        }
        Ok(())
    }

    /// Updates the peer cluster's record in the local store, unless the record has changed since it
    /// was read as `known_peer`.
    async fn replace(&self, known_peer: &Peer, peer: &Peer) -> Result<(), ClientError> {
        let key = Peer::key(&self.peer).to_string();
        if let Some(record) = self.local_store.get(&key).await?
            && Peer::decode(&key, &record.value).is_ok_and(|stored| stored == *known_peer)
        {
            self.local_store
                .replace(&key, peer.encode(), record.mod_revision)
                .await?;
        }
        Ok(())
    }

    /// Trusts the CA certificates that the peer cluster has published, if a test connection to its
    /// store succeeds with them. Updates arrive through that store, so adopting wrong certificates
    /// would cut this cluster off from any later fix.
    async fn update_cas(
        &self,
        published: &str,
        endpoints: &[String],
    ) -> Result<(), SharedKeysError> {
        let files = &self.keys.files;
        let Some(ca) = files.stage_cas(&self.peer, published, SystemTime::now())? else {
            return Ok(());
        };
        if self
            .responds(
                endpoints,
                TlsFiles {
                    ca,
                    ..self.tls.clone()
                },
            )
            .await
        {
            files.use_staged_cas(&self.peer)?;
            self.keys.share(&self.peer).await?;
            info!(cluster = %self.peer, "the peer is replacing its CA");
        }
        Ok(())
    }

    /// Tests whether the peer cluster's store responds at `endpoints`. New URLs must pass this
    /// test, because wrong URLs would prevent reading further URL updates from that store.
    async fn responds(&self, endpoints: &[String], tls: TlsFiles) -> bool {
        let client = KvClient::untrusted(ClientOptions {
            endpoints: endpoints.to_vec(),
            tls: Some(tls),
            request_timeout: REQUEST_TIMEOUT,
        });
        match client {
            Ok(client) => client.probe().await.is_ok(),
            Err(_) => false,
        }
    }
}

fn usable(mut urls: Vec<String>) -> Vec<String> {
    urls.retain(|url| url_host(url).is_some());
    urls.truncate(MAX_ENDPOINTS);
    urls
}

/// Returns whether the `known` store endpoints of a peer must be replaced. They are kept if they
/// include all `published` endpoints, or at least `MIN_VALID_ENDPOINTS` of them.
fn is_outdated(known: &[String], published: &[String]) -> bool {
    let valid = published.iter().filter(|url| known.contains(url)).count();
    valid < published.len().min(MIN_VALID_ENDPOINTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_replaced_when_too_few_are_valid() {
        let urls = |hosts: &str| {
            hosts
                .chars()
                .map(|host| format!("https://{host}:2379"))
                .collect::<Vec<_>>()
        };
        let outdated = |known: &str, published: &str| is_outdated(&urls(known), &urls(published));
        assert!(outdated("a", "abc") && outdated("abc", "abd") && outdated("a", "b"));
        assert!(
            !outdated("abc", "abc")
                && !outdated("abcde", "abcdf")
                && !outdated("abc", "a")
                && !outdated("a", "")
        );
        assert_eq!(
            usable(vec!["http://a:1".to_owned(), "https://a:1".to_owned()]),
            ["https://a:1"]
        );
    }
}
