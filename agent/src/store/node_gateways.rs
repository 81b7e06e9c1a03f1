//! Keeps the addresses of this node's Gateways in the store. They have no lease, because Gateways work without the agent.
//!
//! A separate [`GatewayLease`] tells the other nodes that this agent runs.

use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{Backoff, ClientError, KvClient};
use landbridge_kvstore_schema::{GatewayLease, LandbridgeRecord as _, NodeGateways, ObjectName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// How often the agent checks that the store still has the node's Gateway addresses, in case the
/// store has lost its data.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The TTL of the lease that shows this agent to be alive. When it expires, another node prepares
/// to take over this node's Gateway addresses. It can be short, because expiring too early only
/// causes extra ARP requests.
const LEASE_TTL: Duration = Duration::from_secs(4);

/// Publishes the addresses of the node's Gateways to the store, until the future is dropped.
pub(crate) async fn publish(
    store: KvClient,
    node: ObjectName,
    mut gateways: watch::Receiver<Option<NodeGateways>>,
) -> ! {
    let key = NodeGateways::key(&node).to_string();
    let mut is_failing = false;

    loop {
        let record = gateways.borrow_and_update().clone();
        if let Some(record) = &record {
            let written = write(&store, &key, record).await;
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

        // Wake up periodically only to retry a failed write, or to restore Gateway addresses that
        // the store may lose.
        let needs_periodic_check =
            is_failing || record.is_some_and(|record| !record.addresses.is_empty());
        let wait_time = if needs_periodic_check {
            CHECK_INTERVAL
        } else {
            Duration::MAX
        };
        if let Ok(Err(_)) = timeout(wait_time, gateways.changed()).await {
            // The channel has closed because the reconciler task has ended. Wait forever instead of
            // failing, so that the agent reports the reconciler's error.
            std::future::pending::<()>().await;
        }
    }
}

/// While the node serves Gateways, keeps a [leased key](GatewayLease) in the store that tells other
/// nodes that this agent is alive. Runs until the future is dropped.
pub(crate) async fn keep_lease(
    store: KvClient,
    node: ObjectName,
    mut gateways: watch::Receiver<Option<NodeGateways>>,
) -> ! {
    let key = GatewayLease::key(&node).to_string();
    let is_ready =
        |record: &Option<NodeGateways>| record.as_ref().is_some_and(|record| record.is_ready);
    let mut backoff = Backoff::default();

    loop {
        if gateways.wait_for(is_ready).await.is_err() {
            // The reconciler has ended. Wait forever, so that the agent reports the reconciler's
            // error.
            std::future::pending::<()>().await;
        }

        tokio::select! {
            held = hold_lease(&store, &key) => match held {
                Ok(()) => backoff = Backoff::default(),
                // Log at debug level, because the task that publishes the Gateway addresses already
                // warns about an unavailable store.
                Err(error) => debug!(error = chain(&error), "Gateway lease not written, retrying"),
            },
            // When the node stops serving Gateways, stop renewing its store lease, and let the
            // lease expire rather than revoking it.
            () = async { drop(gateways.wait_for(|record| !is_ready(record)).await) } => continue,
        }
        sleep(backoff.failed()).await;
    }
}

/// Writes `key` to the store with a new lease, and keeps the lease alive until it is lost.
async fn hold_lease(store: &KvClient, key: &str) -> Result<(), ClientError> {
    let mut lease = store.keep_lease(LEASE_TTL).await?;
    store.put(key, Vec::new(), Some(lease.id())).await?;
    lease.lost().await;
    Ok(())
}

async fn write(store: &KvClient, key: &str, record: &NodeGateways) -> Result<(), ClientError> {
    let stored = store
        .get(key)
        .await?
        .and_then(|entry| NodeGateways::decode(key, &entry.value).ok());
    if stored.unwrap_or_default() != *record {
        store.put(key, record.encode(), None).await?;
    }
    Ok(())
}
