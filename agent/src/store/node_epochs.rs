//! Reports to the store how far this node has applied each cluster's changes to its BPF maps.
//! Progress is measured by a per-cluster counter, the epoch. From these reports, a node that has
//! released a pod IP learns that the other nodes have seen the release.

use std::future::pending;
use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{Backoff, ClientError, KvClient};
use landbridge_kvstore_schema::{LandbridgeRecord as _, NodeEpochs, ObjectName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::node::plan::EpochReport;

/// How often the agent checks that its report of the changes applied to the BPF maps is still in
/// the store, in case the store has lost its data.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Keeps the store informed of how far this node has applied each cluster's changes, until the
/// future is dropped. The report also requests `key_epoch`, the epoch that a key rotation waits for.
pub(crate) async fn publish(
    store: KvClient,
    node: ObjectName,
    mut reports: watch::Receiver<EpochReport>,
    mut key_epoch: watch::Receiver<u64>,
) -> anyhow::Result<()> {
    let key = NodeEpochs::key(&node).to_string();
    let mut backoff = Backoff::default();

    loop {
        let mut report = reports.borrow_and_update().clone();
        report.record.wanted = report.record.wanted.max(*key_epoch.borrow_and_update());

        if !report.record.applied.is_empty()
            && let Err(error) = write(&store, &key, &report.record).await
        {
            // Debug level is enough: the node report task already warns about an unavailable store.
            debug!(error = chain(&error), "epochs not written, retrying");
            sleep(backoff.failed()).await;
            continue;
        }
        backoff = Backoff::default();

        sleep(NodeEpochs::write_interval(report.cluster_size)).await;

        let change = async {
            tokio::select! {
                outcome = reports.changed() => outcome,
                Ok(()) = key_epoch.changed() => Ok(()),
            }
        };
        if let Ok(Err(_)) = timeout(CHECK_INTERVAL, change).await {
            // The reconciler has ended. Wait forever, so that the agent reports the reconciler's
            // error.
            return pending().await;
        }
    }
}

async fn write(store: &KvClient, key: &str, record: &NodeEpochs) -> Result<(), ClientError> {
    let value = record.encode();
    let stored = store.get(key).await?;
    if stored.is_none_or(|stored| *stored.value != *value) {
        store.put(key, value, None).await?;
    }
    Ok(())
}
