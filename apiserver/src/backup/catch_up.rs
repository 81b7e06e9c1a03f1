//! Brings restored records up to date before agents and peers may read them.
//!
//! A store may be out of date, for example on a restored disk. Agents and peers delete every record
//! that the store does not list, so after a start they are only admitted once this cluster's
//! objects have been published again and the peers' records have been copied again.

use std::time::Duration;

use landbridge_kvstore_client::KvClient;
use landbridge_kvstore_schema::{ClusterName, Peer};
use landbridge_objects::addresses::comma_separated;
use landbridge_objects::source::brake::HOLD_TIME;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::peers::PeerStates;
use crate::publish::published_key;
use crate::store::users::Admission;
use crate::store::{RecordView, wait_for_records};

/// How long agents are denied access to the store at startup, while the cluster's objects are
/// published again. After that, agents may read stale records, because an agent that has lost its
/// state would otherwise have none. The timeout allows for the publisher's delay in deleting
/// records when many objects disappear at once.
const PUBLISH_TIMEOUT: Duration = HOLD_TIME.saturating_mul(4);
/// How long to keep agents out of the store while the records of reachable peers are copied.
const PEERS_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks the progress of the components that bring the store up to date after a start.
#[derive(Clone, Debug)]
pub struct Writers {
    /// The connected clusters, as configured in the store.
    pub peers: RecordView<ClusterName, Peer>,
    pub peer_states: PeerStates,
}

/// Waits until the cluster's objects have been published at a store revision above `revision`.
/// Polls the store rather than local state, because any replica may be the publisher.
async fn wait_until_published(store: &KvClient, revision: i64) {
    loop {
        let marker = store.get(&published_key()).await.ok().flatten();
        if marker.is_some_and(|marker| marker.mod_revision > revision) {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

impl Writers {
    /// Admits clients to the store in two stages: peer clusters once this cluster's objects have
    /// been published after `revision`, and all clients once the peers' records have been copied
    /// too.
    pub(super) async fn catch_up(
        mut self,
        store: &KvClient,
        revision: i64,
        admission: &watch::Sender<Admission>,
    ) {
        let published = wait_until_published(store, revision);
        if timeout(PUBLISH_TIMEOUT, published).await.is_err() {
            warn!("this cluster's objects are not published yet; agents will read stale records");
        }

        if wait_for_records(&mut self.peers).await.is_none() {
            return std::future::pending().await;
        }

        // Let peer clusters read this store before waiting to copy records from their stores.
        // Otherwise, two clusters that start together would wait for each other.
        if !self.outdated_peers().is_empty() {
            admission.send_replace(Admission::Peers);
            let updated = async {
                while !self.outdated_peers().is_empty() {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            if timeout(PEERS_TIMEOUT, updated).await.is_err() {
                let clusters = comma_separated(self.outdated_peers());
                info!(
                    clusters,
                    "the records of these clusters are not synced yet; agents will read stale records"
                );
            }
        }

        admission.send_replace(Admission::Everyone);
    }

    /// Returns the peers whose latest records are not copied yet, except for unreachable peers.
    fn outdated_peers(&self) -> Vec<ClusterName> {
        let states = self.peer_states.borrow();
        let is_outdated = |peer: &&ClusterName| {
            states.get(*peer).is_none_or(|state| {
                let state = state.borrow();
                !state.is_written && state.outage.is_none()
            })
        };
        let peers = self.peers.borrow().clone();
        peers
            .iter()
            .flat_map(|peers| peers.records.keys())
            .filter(is_outdated)
            .cloned()
            .collect()
    }
}
