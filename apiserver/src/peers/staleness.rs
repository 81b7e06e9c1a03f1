//! Tells the agents which connected clusters have a store that cannot be read, so that clients
//! prefer the service backends of other clusters.

use std::time::{Duration, Instant};

use landbridge_daemon::chain;
use landbridge_kvstore_client::KvClient;
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::{ClusterName, StalePeer};
use tokio::sync::watch;
use tracing::debug;

/// How long a peer cluster's store must be unreadable before clients prefer the backends of other
/// clusters. This is long enough to ride out a leader election or an apiserver restart.
const STALE_AFTER: Duration = Duration::from_secs(15);

/// Maintains the [`StalePeer`] record, which tells agents that the store of one peer cannot be
/// read.
pub(super) struct Staleness {
    pub peer: ClusterName,
    pub local_store: KvClient,
    /// Whether this apiserver replica holds the publisher lock, and so may write to the store.
    pub may_write: watch::Receiver<bool>,
    pub state: watch::Receiver<PeerState>,
}

impl Staleness {
    /// Writes the peer's [`StalePeer`] record once the peer has been out of sync for `STALE_AFTER`,
    /// and deletes it when the peer is synced again. Runs until the future is dropped.
    pub(super) async fn run(mut self) {
        let key = StalePeer::key(&self.peer).to_string();
        let mut last_synced_at = Instant::now();
        // Whether the store marks the peer as stale, or `None` if this replica does not know.
        let mut stored_staleness = None;

        // The loop needs no timer, because each periodic probe of the peer cluster wakes it.
        while self.state.changed().await.is_ok() {
            let is_synced = self.state.borrow().is_synced();
            if is_synced {
                last_synced_at = Instant::now();
            }
            if !*self.may_write.borrow() {
                stored_staleness = None;
                continue;
            }

            // During the first `STALE_AFTER` of an outage, neither mark nor unmark the peer cluster
            // as stale. Another apiserver replica may have marked it after seeing more of the
            // outage.
            let is_stale = last_synced_at.elapsed() >= STALE_AFTER;
            let is_undecided = !is_synced && !is_stale;
            if is_undecided || stored_staleness == Some(is_stale) {
                continue;
            }

            let outcome = if is_stale {
                self.local_store.put(&key, Vec::new(), None).await.map(drop)
            } else {
                self.local_store.delete(&key).await.map(drop)
            };
            stored_staleness = outcome.is_ok().then_some(is_stale);
            if let Err(error) = outcome {
                debug!(cluster = %self.peer, error = chain(&error), "cannot record that a peer is stale, retrying");
            }
        }
    }
}
