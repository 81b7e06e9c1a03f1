//! Passes the requests of `clusterctl prune` to all replicas through the store.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, FeedEvent, KvClient};
use landbridge_kvstore_schema::{Area, LandbridgeKey, rfc3339};
use landbridge_objects::source::brake::PruneRequests;
use tracing::info;

/// The lifetime of a `clusterctl prune` request. A replica that does not see the request in time
/// ignores it.
const REQUEST_TTL: Duration = Duration::from_secs(10);

fn prune_key() -> String {
    LandbridgeKey::new(Area::Lock, &["prune"])
        .expect("the segment is valid")
        .to_string()
}

/// Asks all replicas to delete the store records of Kubernetes objects that no longer exist. This
/// overrides the safeguard that postpones the deletion when many objects disappear at once.
pub(crate) async fn request_prune(store: &KvClient) -> Result<(), ClientError> {
    let lease = store.keep_lease(REQUEST_TTL).await?;
    store
        .put(
            &prune_key(),
            rfc3339(std::time::SystemTime::now()),
            Some(lease.id()),
        )
        .await?;
    Ok(())
}

/// Watches the store for `clusterctl prune` requests, and signals each one through `requests`. Runs
/// until the future is dropped.
pub(crate) async fn follow_prune_requests(
    store: KvClient,
    requests: PruneRequests,
) -> anyhow::Result<()> {
    let mut feed = store.feed(&prune_key());
    while let Some(event) = feed.next().await {
        match event {
            // Ignore old prune requests. A lease normally deletes them, but leases do not expire
            // while the store is stopped.
            FeedEvent::Upsert(request) if is_recent(&request.value) => {
                info!("an administrator has confirmed that missing objects are deleted");
                requests.send_modify(|count| *count += 1);
            }
            FeedEvent::Interrupted { error } => {
                tracing::debug!(error = chain(&error), "cannot read requests to prune");
            }
            _ => {}
        }
    }
    std::future::pending().await
}

fn is_recent(time: &[u8]) -> bool {
    let time = str::from_utf8(time)
        .ok()
        .and_then(|time| time.parse::<Timestamp>().ok());
    time.is_some_and(|time| Timestamp::now().duration_since(time).unsigned_abs() < 2 * REQUEST_TTL)
}
