//! Keeps the addresses of this node's Gateways in the store. They have no lease, because Gateways work without the agent.

use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{LandbridgeRecord as _, NodeGateways, ObjectName};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

/// How often the record is compared with the store, which may have lost its data.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the future is dropped.
pub(crate) async fn publish(
    store: KvClient,
    node: ObjectName,
    mut gateways: watch::Receiver<Option<NodeGateways>>,
) -> ! {
    let (key, mut is_failing) = (NodeGateways::key(&node).to_string(), false);
    loop {
        let own = gateways.borrow_and_update().clone();
        if let Some(own) = &own {
            let written = write(&store, &key, own).await;
            if let Err(error) = &written
                && !is_failing
            {
                warn!(
                    error = chain(error),
                    "addresses of Gateways not published, retrying"
                );
            }
            is_failing = written.is_err();
        }
        let is_checked = is_failing || own.is_some_and(|own| !own.addresses.is_empty());
        if let Ok(Err(_)) = timeout(
            if is_checked {
                CHECK_INTERVAL
            } else {
                Duration::MAX
            },
            gateways.changed(),
        )
        .await
        {
            // The reconciler has ended, and its error is the one to report.
            std::future::pending::<()>().await;
        }
    }
}

async fn write(store: &KvClient, key: &str, own: &NodeGateways) -> Result<(), ClientError> {
    let stored = store
        .get(key)
        .await?
        .and_then(|found| NodeGateways::decode(key, &found.value).ok());
    if stored.unwrap_or_default() != *own {
        store.put(key, own.encode(), None).await?;
    }
    Ok(())
}
