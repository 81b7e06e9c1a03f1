//! Leased keys: restored after the loss of their lease, changes by other clients, and a new store.

use std::time::Duration;

use landbridge_kvstore_client::{KvClient, LeasedKeys};
use tokio::time::timeout;

use crate::proxy::Proxy;
use crate::store::{Kind, Store, client_of, until_serving};
use crate::view::View;

scenarios! {
    leased_keys_share_a_lease_and_follow_changes,
    leased_keys_are_restored_after_their_lease_is_revoked,
    leased_keys_are_restored_after_changes_by_other_clients,
    leased_keys_are_restored_after_an_outage_longer_than_their_lease,
    leased_keys_are_written_to_a_replaced_store,
    dropped_keys_expire,
}

const TTL: Duration = Duration::from_secs(2);

async fn synced(keys: &mut LeasedKeys) {
    timeout(Duration::from_mins(1), keys.synced())
        .await
        .expect("the keys are not written");
}

/// Names without the prefix, values and leases.
async fn found(client: &KvClient) -> Vec<(String, String, i64)> {
    let found = client.list("k/").await.unwrap().key_values.into_iter();
    let text = |bytes: &[u8]| str::from_utf8(bytes).unwrap().to_owned();
    found
        .map(|kv| {
            (
                kv.key.trim_start_matches("k/").to_owned(),
                text(&kv.value),
                kv.lease,
            )
        })
        .collect()
}

fn names_and_values(found: &[(String, String, i64)]) -> Vec<(&str, &str)> {
    found
        .iter()
        .map(|(name, value, _)| (name.as_str(), value.as_str()))
        .collect()
}

async fn leased_keys_share_a_lease_and_follow_changes(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    client.put("k/other", "other", None).await.unwrap();
    let mut keys = client.leased_keys("k/", Duration::from_mins(1));
    // More than fit into one transaction.
    (0..300).for_each(|n| keys.set(&format!("{n:03}"), n.to_string()));
    synced(&mut keys).await;
    let all = found(&client).await;
    let lease = all[0].2;
    assert!(
        all.len() == 301 && lease != 0 && all[..300].iter().all(|(.., of)| *of == lease),
        "{all:?}"
    );
    assert_eq!(all[300], ("other".to_owned(), "other".to_owned(), 0));

    (1..300).for_each(|n| keys.remove(&format!("{n:03}")));
    keys.set("000", "changed");
    synced(&mut keys).await;
    let left = found(&client).await;
    assert_eq!(
        names_and_values(&left),
        [("000", "changed"), ("other", "other")]
    );
    assert_eq!(left[0].2, lease);
    // Unchanged keys are not written again.
    let revision = client.probe().await.unwrap().revision;
    keys.set("000", "changed");
    synced(&mut keys).await;
    assert_eq!(client.probe().await.unwrap().revision, revision);

    keys.withdraw().await.unwrap();
    assert_eq!(
        names_and_values(&found(&client).await),
        [("other", "other")]
    );
}

async fn leased_keys_are_restored_after_their_lease_is_revoked(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut keys = client.leased_keys("k/", TTL);
    keys.set("a", "1");
    keys.set("b", "2");
    synced(&mut keys).await;
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.synced == 1 && view.keys.len() == 2)
        .await;
    let lease = view.keys["k/a"].lease;
    let mut other = etcd_client::Client::connect([store.endpoint()], None)
        .await
        .unwrap();
    other.lease_revoke(lease).await.unwrap();
    view.until("the expiry", |view| view.deletes.len() == 2)
        .await;
    view.until("the keys", |view| view.keys.len() == 2).await;
    assert_eq!(view.values(), [("k/a", "1"), ("k/b", "2")]);
    assert!(
        view.keys
            .values()
            .all(|kv| kv.lease != lease && kv.lease != 0),
        "{:?}",
        view.keys
    );
}

async fn leased_keys_are_restored_after_changes_by_other_clients(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut keys = client.leased_keys("k/", Duration::from_mins(1));
    keys.set("a", "1");
    keys.set("b", "2");
    synced(&mut keys).await;
    let before = found(&client).await;
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.synced == 1 && view.keys.len() == 2)
        .await;
    client.delete("k/a").await.unwrap();
    client.put("k/b", "changed", None).await.unwrap();
    view.until("the changes by another client", |view| {
        view.deletes == ["k/a"] && view.keys.get("k/b").is_some_and(|kv| kv.value == "changed")
    })
    .await;
    view.until("the repair", |view| {
        view.values() == [("k/a", "1"), ("k/b", "2")]
    })
    .await;
    assert_eq!(found(&client).await, before);
}

async fn leased_keys_are_restored_after_an_outage_longer_than_their_lease(kind: Kind) {
    let store = Store::start(kind).await;
    let proxy = Proxy::start(store.address()).await;
    let client = store.client();
    let mut keys = client_of(&[&proxy.endpoint()]).leased_keys("k/", TTL);
    keys.set("a", "1");
    synced(&mut keys).await;
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.keys.len() == 1).await;
    proxy.cut();
    view.until("the end of the lease", |view| view.deletes == ["k/a"])
        .await;
    keys.set("b", "2");
    proxy.restore();
    view.until("the keys", |view| {
        view.values() == [("k/a", "1"), ("k/b", "2")]
    })
    .await;
    synced(&mut keys).await;
}

async fn leased_keys_are_written_to_a_replaced_store(kind: Kind) {
    let mut store = Store::start(kind).await;
    let mut keys = store.client().leased_keys("k/", TTL);
    keys.set("a", "1");
    synced(&mut keys).await;
    store.replace("second").await;
    let client = store.client();
    until_serving(&client).await;
    let mut view = View::of(client.feed("k/"));
    view.until("the key", |view| view.values() == [("k/a", "1")])
        .await;
    assert_ne!(view.keys["k/a"].lease, 0);
}

async fn dropped_keys_expire(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut keys = client.leased_keys("k/", TTL);
    keys.set("a", "1");
    synced(&mut keys).await;
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.keys.len() == 1).await;
    drop(keys);
    view.until("the expiry", |view| view.keys.is_empty()).await;
}
