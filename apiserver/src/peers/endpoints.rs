//! Tracks the endpoints and the CA of a peer's store. The peer's apiservers may move to other nodes
//! or be scaled up, and its CA may be replaced.
//!
//! - A peer publishes such changes in its store, where they are read through a known endpoint.
//! - If all apiservers of the peer have moved at once, no known endpoint is left. The store is then
//!   searched on the peer's other nodes. Its certificate shows that it is the right store.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::slice;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_schema::{ClusterName, IpPrefix, LandbridgeRecord, Peer, StoreEndpoints};
use landbridge_objects::addresses::{comma_separated, url_host, url_port};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::REQUEST_TIMEOUT;
use super::shared_keys::{SharedKeys, SharedKeysError};
use crate::store::RecordView;
use landbridge_kvstore_peers::admission::AdmissionRules;
use landbridge_kvstore_peers::pace::Pace;
use landbridge_kvstore_peers::shared_view::{self, SharedView};
use landbridge_kvstore_peers::state::PeerState;

/// The number of saved store URLs that a peer cluster must still advertise for the saved list to be
/// kept when the peer advertises new URLs.
const MIN_VALID_ENDPOINTS: usize = 3;
/// The maximum number of URLs that are used for a peer cluster's store or flow relay.
const MAX_ENDPOINTS: usize = 10;
/// The number of a peer's nodes on which its store is searched at the same time.
const NODES_PER_SEARCH: usize = 8;

/// Keeps the endpoints and the CA of a peer up to date.
pub(super) struct EndpointUpdater {
    pub peer: ClusterName,
    /// The name of the local cluster.
    pub cluster: ClusterName,
    pub local_store: KvClient,
    /// The client that reads the peer's store, directly or through a tunnel.
    pub peer_store: KvClient,
    pub peers: RecordView<ClusterName, Peer>,
    pub shared: SharedView,
    pub state: watch::Receiver<PeerState>,
    /// The rules for the peer's records, which also say which node IPs belong to the peer.
    pub rules: watch::Receiver<AdmissionRules>,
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
    pub(super) async fn run(self) {
        tokio::join!(self.follow_published(), self.search_during_outages());
    }

    async fn follow_published(&self) {
        let mut shared = self.shared.clone();
        loop {
            shared_view::wait_until_current(&mut shared).await;
            let started = Instant::now();
            if *self.is_publisher.borrow()
                && let Err(error) = self.update().await
            {
                warn!(cluster = %self.peer, error = chain(&error), "cannot update the addresses and the CA of a peer's store");
            }
            sleep_until(self.pace.next_check(started)).await;
        }
    }

    async fn search_during_outages(&self) {
        // The position in the list of candidates at which the next search continues.
        let mut position = 0;
        loop {
            sleep_until(self.pace.next_check(Instant::now())).await;

            let is_unreachable = self.state.borrow().outage.is_some();
            if !is_unreachable || !*self.is_publisher.borrow() {
                continue;
            }

            if let Err(error) = self.search(position).await {
                warn!(cluster = %self.peer, error = chain(&error), "cannot save the new address of a peer's store");
            }
            position = position.wrapping_add(NODES_PER_SEARCH);
        }
    }

    /// Tries some of the peer's nodes, and saves the first URL at which the peer's store responds.
    /// The other URLs follow once the store can be read again.
    async fn search(&self, position: usize) -> Result<(), ClientError> {
        // Cilium publishes no URLs, so nothing would restore those that the operator has chosen.
        let Some(known_peer) = self.known_peer().filter(|peer| !peer.is_cilium) else {
            return Ok(());
        };

        // If the local store was rebuilt during the outage, these are the nodes that the peer had
        // when it was connected.
        let owners = Arc::clone(&self.rules.borrow().node_owners);
        let to_real = |node_ip| known_peer.translation.to_real(node_ip);
        let nodes = owners.of(&self.peer).map(to_real).collect();
        let node_cidrs = known_peer.node_cidrs.as_deref().unwrap_or_default();
        let candidates = urls_on_other_nodes(&known_peer.endpoints, node_cidrs, &nodes);

        let to_search = part_to_search(&candidates, position);
        let Some(url) = self.first_to_respond(to_search).await else {
            return Ok(());
        };

        // Keep the known URLs if the outage has just ended.
        if self.responds(&known_peer.endpoints, self.tls.clone()).await {
            return Ok(());
        }

        info!(cluster = %self.peer, url, "found the peer's store on another node");
        let peer = Peer {
            endpoints: vec![url.clone()],
            ..known_peer.clone()
        };
        self.replace(&known_peer, &peer).await
    }

    /// Probes all `urls` at once, and returns the first at which the peer's store responds.
    async fn first_to_respond<'a>(
        &self,
        urls: impl Iterator<Item = &'a String>,
    ) -> Option<&'a String> {
        let mut probes = FuturesUnordered::new();
        for url in urls {
            probes.push(async move {
                let responds = self.responds(slice::from_ref(url), self.tls.clone()).await;
                responds.then_some(url)
            });
        }

        while let Some(result) = probes.next().await {
            if result.is_some() {
                return result;
            }
        }
        None
    }

    fn known_peer(&self) -> Option<Peer> {
        let peers = self.peers.borrow();
        peers.as_ref()?.records.get(&self.peer).cloned()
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

        let Some(known_peer) = self.known_peer() else {
            return Ok(());
        };
        let mut peer = known_peer.clone();

        if !ca_certificates.is_empty() {
            self.update_cas(&ca_certificates, &self.peer_store.endpoints())
                .await?;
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

/// Returns the URLs to which a store may have moved: the port of a `known` URL, on another of the
/// peer's `nodes` in the same address family.
///
/// Returns no URLs if no known URL is in the peer's `node_cidrs`. Such a store is behind NAT or an
/// external load balancer, so the port on its nodes is unknown.
fn urls_on_other_nodes(
    known: &[String],
    node_cidrs: &[IpPrefix],
    nodes: &BTreeSet<IpAddr>,
) -> Vec<String> {
    let is_in_node_cidrs = |ip: IpAddr| node_cidrs.iter().any(|cidr| cidr.contains(ip));
    let address_of = |url: &String| {
        let ip = url_host(url)?.parse().ok()?;
        Some(SocketAddr::new(ip, url_port(url)?))
    };

    let mut known_addresses = known.iter().filter_map(address_of);
    let Some(previous) = known_addresses.find(|address| is_in_node_cidrs(address.ip())) else {
        return Vec::new();
    };

    nodes
        .iter()
        .filter(|ip| ip.is_ipv4() == previous.is_ipv4() && is_in_node_cidrs(**ip))
        .map(|ip| format!("https://{}", SocketAddr::new(*ip, previous.port())))
        .filter(|url| !known.contains(url))
        .collect()
}

/// Returns up to `NODES_PER_SEARCH` candidates from `position` on, and wraps around at the end.
fn part_to_search<T>(candidates: &[T], position: usize) -> impl Iterator<Item = &T> {
    let start = position.checked_rem(candidates.len()).unwrap_or_default();
    let (before, after) = candidates.split_at(start);
    after.iter().chain(before).take(NODES_PER_SEARCH)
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

    #[test]
    fn a_store_is_searched_only_on_the_nodes_of_its_cluster() {
        let node_cidrs = ["172.30.2.0/24", "fd30:2::/64"].map(|cidr| cidr.parse().unwrap());
        let nodes = ["172.30.2.1", "172.30.2.2", "fd30:2::2", "203.0.113.7"];
        let nodes = nodes.map(|ip| ip.parse().unwrap()).into();

        let cases: [(&str, &[&str]); 5] = [
            ("https://172.30.2.1:2479", &["https://172.30.2.2:2479"]),
            (
                // The node of this URL has been deleted.
                "https://172.30.2.9:32379",
                &["https://172.30.2.1:32379", "https://172.30.2.2:32379"],
            ),
            ("https://[fd30:2::1]:2479", &["https://[fd30:2::2]:2479"]),
            ("https://203.0.113.9:2479", &[]),
            ("https://store.example:2479", &[]),
        ];
        for (known, expected) in cases {
            let urls = urls_on_other_nodes(&[known.to_owned()], &node_cidrs, &nodes);
            assert_eq!(urls, expected, "{known}");
        }
    }

    #[test]
    fn successive_searches_try_every_node() {
        for count in [0_usize, 1, 8, 9, 100] {
            let candidates: Vec<_> = (0..count).collect();

            let mut tried = BTreeSet::<&usize>::new();
            for search in 0..count.div_ceil(NODES_PER_SEARCH).max(1) {
                let position = (search + 3) * NODES_PER_SEARCH;
                let part: Vec<_> = part_to_search(&candidates, position).collect();
                assert_eq!(part.len(), count.min(NODES_PER_SEARCH));
                tried.extend(part);
            }
            assert_eq!(tried.len(), count);
        }
    }
}
