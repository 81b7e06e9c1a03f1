//! Confirms epochs on behalf of peers that run Cilium, which sends no confirmations.
//!
//! The store closes a connection that stops answering pings. So if a peer's watch stream is still
//! open well after an epoch was written, the peer has received that epoch's changes. Every replica
//! runs this task, because a replica only knows its own clients.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{ClusterName, Confirmations, Epoch, LandbridgeRecord as _, Peer};
use landbridge_kvstore_server::WatchingUsers;
use landbridge_pki::user::User;
use tokio::time::sleep;
use tracing::debug;

use super::{CHECK_INTERVAL, read};
use crate::store::{DEAD_CLIENT_TIMEOUT, RecordView};

/// How long a watch stream must outlive an epoch before the epoch counts as received.
const DELIVERY_TIME: Duration = DEAD_CLIENT_TIMEOUT.saturating_add(CHECK_INTERVAL);

/// Writes the [`Confirmations`] of the Cilium peers that watch the store through this replica.
pub(in crate::peers) struct CiliumConfirmer {
    pub cluster: ClusterName,
    pub store: KvClient,
    pub peers: RecordView<ClusterName, Peer>,
    pub watching_users: WatchingUsers,
}

/// The epoch that the store had at some time.
struct Sample {
    epoch: u64,
    read_at: Instant,
}

impl CiliumConfirmer {
    /// Runs until the future is dropped.
    pub(in crate::peers) async fn run(self) -> anyhow::Result<()> {
        let mut samples = VecDeque::new();

        loop {
            if let Err(error) = self.check(&mut samples).await {
                debug!(
                    error = chain(&error),
                    "cannot confirm the epochs of Cilium peers, retrying"
                );
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Adds the current epoch to `samples`, and confirms the latest sample that is old enough. A
    /// peer that watches for the first time gets the current epoch.
    async fn check(&self, samples: &mut VecDeque<Sample>) -> Result<(), ClientError> {
        let peers = self.cilium_peers();
        if peers.is_empty() {
            return Ok(());
        }

        let epoch: Epoch = read(&self.store, Epoch::KEY).await?;
        samples.push_back(Sample {
            epoch: epoch.number,
            read_at: Instant::now(),
        });

        let old_count = samples.partition_point(|sample| sample.read_at.elapsed() >= DELIVERY_TIME);
        let delivered = samples.drain(..old_count).next_back();

        for peer in peers {
            let user = User::Remote(peer.clone()).common_name(&self.cluster);
            let Some(watching_since) = self.watching_users.watching_since(&user) else {
                continue;
            };

            let delivered_epoch = match &delivered {
                Some(sample) if watching_since <= sample.read_at => sample.epoch,
                _ => 0,
            };
            self.confirm(&peer, delivered_epoch, epoch.number).await?;
        }
        Ok(())
    }

    fn cilium_peers(&self) -> Vec<ClusterName> {
        let peers = self.peers.borrow();
        peers
            .iter()
            .flat_map(|peers| &peers.records)
            .filter(|(_, peer)| peer.is_cilium)
            .map(|(name, _)| name.clone())
            .collect()
    }

    async fn confirm(
        &self,
        peer: &ClusterName,
        delivered_epoch: u64,
        current_epoch: u64,
    ) -> Result<(), ClientError> {
        let key = Confirmations::copy_key(peer).to_string();
        let stored: Confirmations = read(&self.store, &key).await?;

        // A peer counts as up to date until its first confirmation, so it gets one as soon as it
        // starts to watch. It has just listed the records, and an earlier epoch would cut its
        // connections to pods with reused addresses.
        let epoch = if stored.epoch == 0 {
            current_epoch
        } else {
            delivered_epoch
        };

        if stored.epoch < epoch {
            let confirmations = Confirmations {
                epoch,
                ..Confirmations::default()
            };
            self.store.put(&key, confirmations.encode(), None).await?;
        }
        Ok(())
    }
}
