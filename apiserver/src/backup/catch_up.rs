//! Brings restored records up to date before agents and peers may read them.
//!
//! A store may be older than its cluster, for example on a restored disk. Agents and peers delete what a list lacks,
//! so after a start they are admitted only when the publisher and the watchers of peers have compared all records.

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

/// How long to wait for the publisher. After that, stale records are better than no records, because
/// an agent may have lost its state. The publisher itself waits if many objects are missing.
const PUBLISH_TIMEOUT: Duration = HOLD_TIME.saturating_mul(4);
/// How long to wait for the records of peers that are reachable.
const PEERS_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks the progress of the components that bring the store up to date after a start.
#[derive(Clone, Debug)]
pub struct Writers {
    /// The configured peers.
    pub peers: RecordView<ClusterName, Peer>,
    pub peer_states: PeerStates,
}

impl Writers {
    /// Opens the store first to peers and then to all clients, as soon as the records that they
    /// read are newer than `revision`.
    pub(super) async fn catch_up(
        mut self,
        store: &KvClient,
        revision: i64,
        admission: &watch::Sender<Admission>,
    ) {
        // Check the store rather than local state, because any replica may be the publisher.
        let is_published = async || {
            let published = store.get(&published_key()).await.ok().flatten();
            published.is_some_and(|published| published.mod_revision > revision)
        };
        let published = async {
            while !is_published().await {
                sleep(CHECK_INTERVAL).await;
            }
        };
        if timeout(PUBLISH_TIMEOUT, published).await.is_err() {
            warn!(
                "cannot compare the records with the objects of this cluster yet, agents get old ones"
            );
        }

        if wait_for_records(&mut self.peers).await.is_none() {
            return std::future::pending().await;
        }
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
                    "cannot update the records of these clusters yet, agents get old ones"
                );
            }
        }

        admission.send_replace(Admission::Everyone);
    }

    /// Returns the peers that respond, although the store lacks their latest records.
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
