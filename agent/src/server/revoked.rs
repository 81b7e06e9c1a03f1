//! Tracks the client certificate keys that the cluster has revoked. No key counts as revoked until
//! the store has responded for the first time.

use std::collections::BTreeSet;

use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_schema::ClientKey;
use tokio::sync::watch;

/// Watches the store and adds each revoked client key to `revoked`, until the future is dropped.
pub(super) async fn follow(store: KvClient, revoked: watch::Sender<BTreeSet<ClientKey>>) -> ! {
    let prefix = ClientKey::revoked();
    let mut feed = store.feed(prefix.as_str());
    loop {
        match feed.next().await {
            Some(FeedEvent::Upsert(record)) => {
                revoked.send_modify(|keys| keys.extend(ClientKey::from_key(&prefix, &record.key)));
            }
            // A client certificate's key stays revoked even if its revocation record is deleted
            // from the store.
            Some(_) => {}
            None => std::future::pending().await,
        }
    }
}
