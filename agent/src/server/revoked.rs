//! The keys of clients that the cluster has revoked. None are known until the store has responded once.

use std::collections::BTreeSet;

use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_schema::ClientKey;
use tokio::sync::watch;

/// Keeps `revoked` up to date until the future is dropped.
pub(super) async fn follow(store: KvClient, revoked: watch::Sender<BTreeSet<ClientKey>>) -> ! {
    let prefix = ClientKey::revoked();
    let mut feed = store.feed(prefix.as_str());
    loop {
        match feed.next().await {
            Some(FeedEvent::Upsert(record)) => {
                revoked.send_modify(|keys| keys.extend(ClientKey::from_key(&prefix, &record.key)));
            }
            // A revocation is permanent, even if its record disappears from the store.
            Some(_) => {}
            None => std::future::pending().await,
        }
    }
}
