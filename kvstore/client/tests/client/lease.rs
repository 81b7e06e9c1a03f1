//! Renewal and loss of leases, and writes that are fenced by a lock.

use std::time::{Duration, Instant};

use landbridge_kvstore_client::{ClientError, Creation, Fence, Write};
use landbridge_lab::wait_until_async;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::proxy::Proxy;
use crate::store::{Kind, Store, client_of};

scenarios! {
    held_lease_is_renewed_and_dropped_one_expires,
    revoked_lease_deletes_its_keys,
    lease_revoked_by_another_client_is_lost,
    lease_without_renewals_is_lost_after_its_ttl,
    lease_survives_a_restart_of_the_store,
    replace_keeps_the_lease_and_put_detaches_it,
    fenced_writes_need_the_lock,
}

const TTL: Duration = Duration::from_secs(10);

async fn until_gone(store: &Store, key: &str) {
    let is_gone = async || store.client().get(key).await.unwrap().is_none();
    wait_until_async(&format!("{key} to be deleted"), is_gone).await;
}

async fn held_lease_is_renewed_and_dropped_one_expires(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut kept = client.keep_lease(TTL).await.unwrap();
    let dropped = client.keep_lease(TTL).await.unwrap();
    assert!(kept.ttl() >= TTL);
    client.put("kept", "", Some(kept.id())).await.unwrap();
    client.put("dropped", "", Some(dropped.id())).await.unwrap();
    drop(dropped);
    until_gone(&store, "dropped").await;
    timeout(TTL, kept.lost()).await.unwrap_err();
    assert_eq!(client.get("kept").await.unwrap().unwrap().lease, kept.id());
}

async fn revoked_lease_deletes_its_keys(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let lease = client.keep_lease(Duration::from_mins(1)).await.unwrap();
    client.put("key", "", Some(lease.id())).await.unwrap();
    lease.revoke().await.unwrap();
    assert_eq!(client.get("key").await.unwrap(), None);
}

async fn lease_revoked_by_another_client_is_lost(kind: Kind) {
    let store = Store::start(kind).await;
    let mut lease = store
        .client()
        .keep_lease(Duration::from_secs(15))
        .await
        .unwrap();
    let mut other = etcd_client::Client::connect([store.endpoint()], None)
        .await
        .unwrap();
    other.lease_revoke(lease.id()).await.unwrap();
    let next_renewal_shows_it = timeout(Duration::from_secs(14), lease.lost());
    next_renewal_shows_it.await.unwrap();
    lease.revoke().await.unwrap();
}

async fn lease_without_renewals_is_lost_after_its_ttl(kind: Kind) {
    let store = Store::start(kind).await;
    for silent in [false, true] {
        let proxy = Proxy::start(store.address()).await;
        let asked = Instant::now();
        let mut lease = client_of(&[&proxy.endpoint()])
            .keep_lease(TTL)
            .await
            .unwrap();
        if silent {
            proxy.silence();
        } else {
            proxy.cut();
        }
        timeout(Duration::from_mins(1), lease.lost()).await.unwrap();
        assert!(asked.elapsed() >= TTL);
    }
}

async fn lease_survives_a_restart_of_the_store(kind: Kind) {
    let mut store = Store::start(kind).await;
    let client = store.client();
    let mut lease = client.keep_lease(Duration::from_secs(15)).await.unwrap();
    client.put("key", "", Some(lease.id())).await.unwrap();
    store.kill();
    timeout(Duration::from_millis(300), lease.lost())
        .await
        .unwrap_err();
    store.run().await;
    crate::store::until_serving(&store.client()).await;
    timeout(Duration::from_secs(6), lease.lost())
        .await
        .unwrap_err();
    assert!(client.get("key").await.unwrap().is_some());
}

async fn replace_keeps_the_lease_and_put_detaches_it(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let lease = client.keep_lease(Duration::from_mins(1)).await.unwrap();
    let revision = client.put("key", "one", Some(lease.id())).await.unwrap();
    assert!(client.replace("key", "two", revision).await.unwrap());
    let replaced = client.get("key").await.unwrap().unwrap();
    assert_eq!(
        (replaced.value.as_ref(), replaced.lease),
        (&b"two"[..], lease.id())
    );
    client.put("key", "three", None).await.unwrap();
    assert_eq!(client.get("key").await.unwrap().unwrap().lease, 0);
}

async fn fenced_writes_need_the_lock(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let take = async |lease: i64| match client.create("lock", "holder", Some(lease)).await.unwrap()
    {
        Creation::Created { revision } => Fence {
            key: "lock".to_owned(),
            create_revision: revision,
        },
        Creation::Exists(holder) => panic!("{holder:?}"),
    };
    // More than fit into one transaction.
    let writes = |value: &str| -> Vec<Write> {
        let put = |n| Write::Put {
            key: format!("k/{n:03}"),
            value: value.into(),
        };
        (0..300).map(put).collect()
    };
    let first = client.keep_lease(Duration::from_mins(1)).await.unwrap();
    let (holder, fence) = watch::channel(Some(take(first.id()).await));
    let former = client.fenced(fence);
    let revision = former.apply(writes("first")).await.unwrap();
    assert_eq!(former.list("k/").await.unwrap().revision, revision);

    // The lock is lost, but its former holder does not know that.
    first.revoke().await.unwrap();
    let refused = |error: ClientError| {
        assert!(
            matches!(error, ClientError::LockLost { .. }) && !error.may_be_applied(),
            "{error}"
        );
    };
    refused(former.apply(writes("late")).await.unwrap_err());
    let second = client.keep_lease(Duration::from_mins(1)).await.unwrap();
    let taken = take(second.id()).await;
    refused(former.apply(writes("late")).await.unwrap_err());
    refused(former.put("k/000", "late", None).await.unwrap_err());
    refused(former.create("k/new", "late", None).await.unwrap_err());
    refused(former.replace("k/000", "late", 0).await.unwrap_err());
    refused(former.delete("k/000").await.unwrap_err());
    refused(former.delete_prefix("k/").await.unwrap_err());
    let stored = client.list("k/").await.unwrap().key_values;
    assert!(stored.len() == 300 && stored.iter().all(|kv| kv.value == "first"));

    // A holder that knows about the loss sends nothing.
    holder.send_replace(None);
    refused(former.put("k/000", "late", None).await.unwrap_err());

    holder.send_replace(Some(taken));
    let again = former;
    let revision = again.put("k/000", "second", None).await.unwrap();
    assert!(again.replace("k/000", "third", revision).await.unwrap());
    assert!(!again.replace("k/000", "fourth", revision).await.unwrap());
    assert!(matches!(
        again.create("k/000", "", None).await.unwrap(),
        Creation::Exists(_)
    ));
    assert!(matches!(
        again.create("k/new", "", None).await.unwrap(),
        Creation::Created { .. }
    ));
    assert!(again.delete("k/new").await.unwrap() && !again.delete("k/new").await.unwrap());
    assert_eq!(again.delete_prefix("k/00").await.unwrap(), 10);

    // The second of three transactions releases the lock, so the third is not applied.
    let mut handed_over = writes("last");
    handed_over.insert(
        128,
        Write::Delete {
            key: "lock".to_owned(),
        },
    );
    handed_over.insert(
        129,
        Write::Put {
            key: "k/000".to_owned(),
            value: b"again".to_vec(),
        },
    );
    refused(again.apply(handed_over).await.unwrap_err());
    let values = client.list("k/").await.unwrap().key_values;
    let of = |n: usize| &values[n].value[..];
    assert_eq!(
        (of(0), of(127), of(299)),
        (&b"again"[..], &b"last"[..], &b"first"[..])
    );
}
