//! Saves the time at which an unreachable peer cluster last responded, so that a restarted
//! apiserver still knows how stale the peer's records are.

use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::jiff::Timestamp;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{Area, ClusterName, LandbridgeKey, rfc3339};
use tokio::sync::watch;
use tracing::debug;

use landbridge_kvstore_peers::state::PeerState;

/// Returns the key of a peer's last response time. The record exists only during an outage.
pub(super) fn last_response_key(peer: &ClusterName) -> String {
    let key = LandbridgeKey::new(Area::Lock, &["last-response", peer.as_str()]);
    key.expect("a cluster name is a valid segment of a key")
        .to_string()
}

/// Maintains the store record that says when one unreachable peer last responded.
pub(super) struct LastResponse {
    pub peer: ClusterName,
    pub local_store: KvClient,
    /// Whether this apiserver replica may write the peer's last response time to the store. Only
    /// the replica that holds the publisher lock may do so.
    pub may_write: watch::Receiver<bool>,
    pub state: watch::Sender<PeerState>,
}

impl LastResponse {
    /// Keeps the peer's last response time in the store up to date until the future is dropped.
    pub(super) async fn run(self) {
        let mut states = self.state.subscribe();
        let mut handled_situation = None;
        // Each probe of the peer updates its state and wakes this loop, so failed store requests
        // are retried.
        while states.changed().await.is_ok() {
            let (is_unreachable, last_response) = {
                let state = states.borrow_and_update();
                (state.outage.is_some(), state.last_response)
            };
            let situation = Some((
                is_unreachable,
                last_response.is_some(),
                *self.may_write.borrow(),
            ));
            if handled_situation != situation {
                match self.update(is_unreachable, last_response).await {
                    Ok(()) => handled_situation = situation,
                    Err(error) => {
                        debug!(cluster = %self.peer, error = chain(&error), "cannot sync the peer's last response time");
                    }
                }
            }
        }
    }

    /// Synchronizes the peer's last response time between memory and the local store.
    async fn update(
        &self,
        is_unreachable: bool,
        last_response: Option<Instant>,
    ) -> Result<(), ClientError> {
        let key = last_response_key(&self.peer);
        let may_write = *self.may_write.borrow();

        match last_response {
            // The peer has not responded since its watcher started, so restore the start of the
            // outage from the store.
            None if is_unreachable => {
                if let Some(last_response) = self
                    .local_store
                    .get(&key)
                    .await?
                    .and_then(|record| parse(&record.value))
                {
                    self.state
                        .send_modify(|state| state.extend_outage(last_response));
                }
            }
            // The peer has become unreachable, so save its last response time for a restart.
            Some(last_response) if is_unreachable && may_write => {
                self.local_store
                    .put(
                        &key,
                        rfc3339(SystemTime::now() - last_response.elapsed()),
                        None,
                    )
                    .await?;
            }
            // The peer is responding, so delete the record of any earlier outage.
            Some(_) if may_write => drop(self.local_store.delete(&key).await?),
            _ => {}
        }
        Ok(())
    }
}

fn parse(time: &[u8]) -> Option<Instant> {
    let time: Timestamp = str::from_utf8(time).ok()?.parse().ok()?;
    Instant::now().checked_sub(Duration::try_from(Timestamp::now().duration_since(time)).ok()?)
}
