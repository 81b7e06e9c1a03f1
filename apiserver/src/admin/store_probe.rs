//! Finds out whether this apiserver can connect to the store of a cluster that is not its peer yet.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use landbridge_objects::addresses::{url_host, url_port};
use landbridge_pki::store_name;
use tokio::time::{sleep, timeout};

use crate::mutual_tls;
use crate::peers::compatibility::ClusterDescription;

/// How long the probe tries. This is shorter than the callers' timeout of 10 s.
const PROBE_TIME: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const MAX_PROBED_URLS: usize = 10;

/// Returns whether a server with the store certificate of `peer` answers at one of its URLs.
///
/// A TCP connection is not enough, because a private address may belong to another host here. The
/// probe needs no client certificate: with TLS 1.3, a client has verified the server before the server
/// looks at the client.
pub(super) async fn reaches_store(peer: &ClusterDescription) -> bool {
    let Ok(config) = mutual_tls::anonymous_config(peer.ca.pem()).map(Arc::new) else {
        return false;
    };
    let name = store_name(&peer.name);

    let urls = peer.endpoints.iter().take(MAX_PROBED_URLS);
    let addresses = urls.filter_map(|url| url_host(url).zip(url_port(url)));
    let mut probes: FuturesUnordered<_> = addresses
        .map(async |address| {
            while mutual_tls::connect(&[address], &name, Arc::clone(&config))
                .await
                .is_err()
            {
                sleep(RETRY_PAUSE).await;
            }
        })
        .collect();

    matches!(timeout(PROBE_TIME, probes.next()).await, Ok(Some(())))
}
