//! Starts the [epochs](Epoch) of this cluster, and confirms the epochs that its nodes have applied.
//! An epoch is a marker in a cluster's record stream: a node that has received it has also received
//! all earlier changes.

mod checkpoint;
pub(super) mod cilium;
mod tally;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KeyValue, KvClient};
use landbridge_kvstore_schema::{
    Area, ClusterName, Confirmations, Epoch, LandbridgeRecord, NodeEpochs, ObjectName,
};
use tokio::time::{sleep, timeout};
use tracing::warn;

use self::checkpoint::{AppliedEpochs, Checkpoint};
use self::tally::Tally;
use super::PeersContext;
use crate::store::RecordFeed;

/// The minimum pause between reports to each cluster of how far the local nodes have applied its
/// changes. The pause grows with the number of clusters, because every peer watches the reports for
/// all peers.
const MIN_PAUSE: Duration = Duration::from_millis(300);
const PAUSE_PER_CLUSTER: Duration = Duration::from_millis(100);
/// How long to wait before checking the sync progress of nodes again, after an error or if no node
/// reports progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum time between two checkpoints of the nodes' epochs. Each checkpoint is backed up, which
/// costs a write to the Kubernetes API.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// How far in the future an epoch number that a node requests may lie: one century. Epoch numbers
/// are ever-increasing timestamps, and a node may remember one from a clock that ran ahead. Without
/// a limit, a request for the largest integer would leave no numbers for later epochs.
const MAX_CLOCK_ERROR_MILLIS: u64 = 100 * 365 * 86_400_000;

/// Writes epoch markers to the store, and reports to each cluster how far the local nodes have
/// applied its changes. Only the apiserver replica that holds the lock for publishing records does
/// this.
///
/// # Errors
/// If the publisher has ended.
pub async fn run(context: PeersContext) -> anyhow::Result<()> {
    let mut is_publisher = context.is_publisher.clone();
    loop {
        is_publisher.wait_for(|is_publisher| *is_publisher).await?;

        let lock_lost = async {
            is_publisher
                .wait_for(|is_publisher| !is_publisher)
                .await
                .map(drop)
        };
        tokio::select! {
            lost = lock_lost => lost?,
            Err(error) = follow_nodes(&context) => {
                warn!(error = chain(&error), "epochs not written, retrying");
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}

/// A node's report of how far it has applied each cluster's changes. The report can also ask this
/// cluster to write a new epoch marker to the store.
#[derive(PartialEq)]
struct NodeRecord {
    node: ObjectName,
    epochs: NodeEpochs,
}

impl NodeRecord {
    fn decode(key_value: &KeyValue) -> Option<Self> {
        let (_, name) = key_value.key.rsplit_once('/')?;
        Some(Self {
            node: name.parse().ok()?,
            epochs: NodeEpochs::decode(&key_value.key, &key_value.value).ok()?,
        })
    }
}

async fn follow_nodes(context: &PeersContext) -> Result<Infallible, ClientError> {
    let mut feed = RecordFeed::open(
        &context.local_store,
        &Area::Epochs.prefix(),
        NodeRecord::decode,
    )
    .await;
    let mut writer = EpochWriter {
        context,
        epoch: read(&context.local_store, Epoch::KEY).await?,
        tallies: BTreeMap::new(),
    };
    let mut checkpoint: Checkpoint = read(&context.local_store, &Checkpoint::key()).await?;
    let mut next_checkpoint_at = Instant::now();

    loop {
        let records: Vec<&NodeRecord> = feed.records().values().collect();
        let nodes = epochs_by_node(context, &checkpoint, &records);

        // Agents are admitted to a rebuilt store only when it is complete. Until the first report,
        // nodes may be missing, and the checkpoint is older than what the peers already know.
        let has_reports = !records.is_empty();
        let has_lost_node = has_reports
            && checkpoint
                .nodes()
                .any(|(node, _)| !nodes.contains_key(node));
        writer
            .begin_epoch_if_needed(&records, has_lost_node)
            .await?;

        if has_reports {
            writer.confirm(&nodes).await?;

            if (has_lost_node || Instant::now() >= next_checkpoint_at)
                && let latest = Checkpoint::new(&nodes)
                && latest != checkpoint
            {
                let store = &context.local_store;
                store.put(&Checkpoint::key(), latest.encode(), None).await?;
                checkpoint = latest;
                next_checkpoint_at = Instant::now() + CHECKPOINT_INTERVAL;
            }
        }

        let clusters = u32::try_from(writer.tallies.len()).unwrap_or(u32::MAX);
        sleep(MIN_PAUSE.max(PAUSE_PER_CLUSTER * clusters)).await;
        // Recheck how far the nodes have applied changes even if none sends a new report, because a
        // node may have stalled or been removed.
        let _ = timeout(CHECK_INTERVAL, feed.changed()).await;
    }
}

/// Returns the epochs that each node has applied. The checkpoint stands in for the reports that
/// were lost with the store.
fn epochs_by_node<'a>(
    context: &PeersContext,
    checkpoint: &'a Checkpoint,
    records: &[&'a NodeRecord],
) -> BTreeMap<&'a ObjectName, &'a AppliedEpochs> {
    let mut epochs: BTreeMap<_, _> = checkpoint.nodes().collect();
    for record in records {
        epochs.insert(&record.node, &record.epochs.applied);
    }

    if let Some(nodes) = &*context.records.nodes.borrow() {
        epochs.retain(|node, _| nodes.records.contains_key(*node));
    }
    epochs
}

struct EpochWriter<'a> {
    context: &'a PeersContext,
    epoch: Epoch,
    /// Tracks how far the local nodes have applied the changes of this cluster and of each peer.
    tallies: BTreeMap<ClusterName, Tally>,
}

impl EpochWriter<'_> {
    /// Writes a new epoch marker to the store, with which nodes can confirm that they have applied
    /// all earlier changes. Does so only if there is no epoch yet, a node requests one, or a node
    /// was removed. `has_lost_node` says that a node of the checkpoint was removed.
    async fn begin_epoch_if_needed(
        &mut self,
        records: &[&NodeRecord],
        has_lost_node: bool,
    ) -> Result<(), ClientError> {
        let Some(nodes) = self.context.records.nodes.borrow().clone() else {
            return Ok(());
        };

        // Detect removed nodes by the progress reports that they left in the store. The reports
        // have no lease, so they outlive their nodes.
        let removed_nodes: Vec<&ObjectName> = records
            .iter()
            .map(|record| &record.node)
            .filter(|node| !nodes.records.contains_key(node))
            .collect();

        let now = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default();
        let requested_epoch = records
            .iter()
            .map(|record| record.epochs.wanted)
            .filter(|requested_epoch| *requested_epoch < now + MAX_CLOCK_ERROR_MILLIS)
            .max()
            .unwrap_or_default();

        let is_node_removed = has_lost_node || !removed_nodes.is_empty();
        let is_first = self.epoch.number == 0;
        let needs_new_epoch = is_first || requested_epoch > self.epoch.number || is_node_removed;
        if !needs_new_epoch {
            return Ok(());
        }

        // Epoch numbers must keep increasing even after the store is rebuilt, so use the current
        // time in milliseconds. Raise the number if necessary, so that it exceeds the previous one
        // and is at least what any node has requested.
        self.epoch.number = self
            .epoch
            .number
            .saturating_add(1)
            .max(now)
            .max(requested_epoch);
        // Record which epoch a reader must reach to know of the latest node removal, because a new
        // node may reuse the removed node's pod CIDR. Assume a removal before the first epoch too,
        // since a rebuilt store has no record of earlier removals.
        if is_first || is_node_removed {
            self.epoch.after_node_removal = self.epoch.number;
        }

        let store = &self.context.local_store;
        store.put(Epoch::KEY, self.epoch.encode(), None).await?;
        for node in removed_nodes {
            store.delete(&NodeEpochs::key(node).to_string()).await?;
        }
        Ok(())
    }

    /// Tells each cluster how far the local nodes have applied its changes, by writing a
    /// confirmation record for it. Unchanged records are not written again.
    async fn confirm(
        &mut self,
        nodes: &BTreeMap<&ObjectName, &AppliedEpochs>,
    ) -> Result<(), ClientError> {
        let Some(peers) = self.context.records.peers.borrow().clone() else {
            return Ok(());
        };
        let local_cluster = &self.context.origin.keyspace.cluster;
        let mut earlier_tallies = std::mem::take(&mut self.tallies);

        for cluster in peers.records.keys().chain([local_cluster]) {
            // Each peer cluster copies the progress report addressed to it into its own store.
            // Nothing copies the report addressed to the local cluster, so write it directly under
            // the key that a copy would have.
            let key = if cluster == local_cluster {
                Confirmations::copy_key(local_cluster).to_string()
            } else {
                Confirmations::key(cluster).to_string()
            };

            // Start from the last known progress of the local nodes through this cluster's changes.
            // If it is not in memory yet, read the last report from the store.
            let mut tally = match earlier_tallies.remove(cluster) {
                Some(tally) => tally,
                None => Tally::new(read(&self.context.local_store, &key).await?),
            };

            let applied_epochs = nodes
                .iter()
                .filter_map(|(&node, applied)| Some((node, *applied.get(cluster)?)))
                .collect();
            if let Some(confirmations) = tally.update(&applied_epochs, Instant::now()) {
                self.context
                    .local_store
                    .put(&key, confirmations.encode(), None)
                    .await?;
            }
            self.tallies.insert(cluster.clone(), tally);
        }
        Ok(())
    }
}

/// Reads the record at `key` from the local store. Returns the default value if the record is
/// missing or invalid.
async fn read<T: LandbridgeRecord + Default>(
    store: &KvClient,
    key: &str,
) -> Result<T, ClientError> {
    let key_value = store.get(key).await?;
    let record = key_value.and_then(|key_value| T::decode(key, &key_value.value).ok());
    Ok(record.unwrap_or_default())
}
