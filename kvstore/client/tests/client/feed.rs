//! List then watch.

use std::time::Duration;

use landbridge_kvstore_client::{ClientOptions, FeedEvent, KvClient, Write};
use tokio::time::timeout;

use crate::proxy::Proxy;
use crate::store::{Kind, Store, client_of, until_serving};
use crate::view::View;

scenarios! {
    existing_keys_come_before_synced_and_changes_after_it,
    idle_feed_reports_progress,
    feed_of_a_store_without_writes_is_not_interrupted,
    feed_reports_progress_at_the_requested_interval,
    feed_resumes_after_a_restart_without_a_list,
    compaction_during_an_outage_needs_a_list,
    store_of_another_cluster_replaces_all_keys,
    emptied_store_of_the_same_cluster_replaces_all_keys,
    feed_continues_over_another_endpoint,
    silent_connection_is_replaced,
    watch_leaves_a_failed_endpoint_as_soon_as_it_is_removed,
    listing_over_a_slow_link_uses_smaller_pages,
    watch_over_a_slow_link_waits_for_a_large_change,
    slow_receiver_misses_nothing,
    slow_receiver_buffers_a_bounded_amount,
    feed_starts_when_the_store_becomes_available,
    feed_with_a_limit_ends_beyond_it,
    untrusted_store_is_read_without_large_messages,
}

async fn fill(client: &KvClient, keys: std::ops::Range<u32>) {
    let put = |n: u32| Write::Put {
        key: format!("k/{n:04}"),
        value: n.to_string().into_bytes(),
    };
    client.apply(keys.map(put).collect()).await.unwrap();
}

async fn existing_keys_come_before_synced_and_changes_after_it(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    fill(&client, 0..1201).await;
    client
        .put("other", "outside of the prefix", None)
        .await
        .unwrap();
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    assert_eq!((view.keys.len(), view.upserts.len()), (1201, 1201));
    client.put("k/0007", "changed", None).await.unwrap();
    client.put("k/empty", "", None).await.unwrap();
    client.delete("k/0008").await.unwrap();
    client.put("other", "still outside", None).await.unwrap();
    let last = client.put("k/last", "", None).await.unwrap();
    view.until("the last write", |view| view.keys.contains_key("k/last"))
        .await;
    assert_eq!(view.keys["k/0007"].value, "changed");
    assert_eq!(
        (
            view.keys["k/empty"].value.len(),
            view.keys["k/last"].mod_revision
        ),
        (0, last)
    );
    assert_eq!(
        (view.deletes.as_slice(), view.synced, view.interrupted),
        (&["k/0008".to_owned()][..], 1, 0)
    );
    let listing = client.list("k/").await.unwrap();
    assert_eq!(
        listing.key_values,
        view.keys.into_values().collect::<Vec<_>>()
    );
}

async fn idle_feed_reports_progress(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    let other = client.put("other", "", None).await.unwrap();
    view.until("progress", |view| view.progress >= other).await;
}

async fn feed_of_a_store_without_writes_is_not_interrupted(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let last = client.put("k/a", "", None).await.unwrap();
    let mut view = View::of(client.feed("k/"));
    view.until("progress or an interruption", |view| {
        view.progress == last || view.interrupted > 0
    })
    .await;
    assert_eq!((view.interrupted, view.upserts.len()), (0, 1));
}

async fn feed_reports_progress_at_the_requested_interval(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut view = View::of(client.feed_with_progress("k/", Duration::from_millis(100)));
    let rounds = async {
        for _ in 0..3 {
            let other = client.put("other", "", None).await.unwrap();
            view.until("progress", |view| view.progress >= other).await;
        }
    };
    // With the default interval, each round takes 15 seconds.
    timeout(Duration::from_secs(44), rounds).await.unwrap();
}

async fn feed_resumes_after_a_restart_without_a_list(kind: Kind) {
    let mut store = Store::start(kind).await;
    let client = store.client();
    fill(&client, 0..5).await;
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    for round in 0..3_u32 {
        client
            .put("k/round", round.to_string(), None)
            .await
            .unwrap();
        store.kill();
        view.until("the interruption", |view| view.interrupted == round + 1)
            .await;
        store.run().await;
        let writer = store.client();
        until_serving(&writer).await;
        fill(&writer, 100 * (round + 1)..100 * (round + 1) + 50).await;
        let last = writer.put("k/last", round.to_string(), None).await.unwrap();
        view.until("the last write", |view| {
            view.keys
                .get("k/last")
                .is_some_and(|kv| kv.mod_revision == last)
        })
        .await;
    }
    assert_eq!((view.synced, view.deletes.len()), (1, 0));
    let upserts = view.upserts.len();
    view.upserts.sort();
    view.upserts.dedup();
    assert_eq!(
        (upserts, view.upserts.len()),
        (5 + 3 * (1 + 50 + 1), upserts),
        "a change came twice"
    );
}

async fn compaction_during_an_outage_needs_a_list(kind: Kind) {
    let store = Store::start(kind).await;
    let proxy = Proxy::start(store.address()).await;
    let writer = store.client();
    fill(&writer, 0..600).await;
    let mut view = View::of(client_of(&[&proxy.endpoint()]).feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    proxy.cut();
    view.until("the interruption", |view| view.interrupted == 1)
        .await;
    writer.delete("k/0003").await.unwrap();
    writer.put("k/0004", "changed", None).await.unwrap();
    let revision = writer.put("k/new", "", None).await.unwrap();
    store.compact(revision).await;
    proxy.restore();
    view.until("the second list", |view| view.synced == 2).await;
    assert_eq!(view.deletes, ["k/0003"]);
    assert_eq!(
        view.upserts.len(),
        600 + 2,
        "only changes must be delivered again"
    );
    writer.put("k/new", "later", None).await.unwrap();
    view.until("the next change", |view| {
        view.keys["k/new"].value == "later"
    })
    .await;
    assert_eq!(view.interrupted, 1);
    let listing = writer.list("k/").await.unwrap();
    assert_eq!(
        listing.key_values,
        view.keys.into_values().collect::<Vec<_>>()
    );
}

async fn store_of_another_cluster_replaces_all_keys(kind: Kind) {
    replaced(kind, "second", 20).await;
}

async fn emptied_store_of_the_same_cluster_replaces_all_keys(kind: Kind) {
    replaced(kind, "first", 1).await;
}

async fn replaced(kind: Kind, token: &str, keys_after: u32) {
    let mut store = Store::start(kind).await;
    // The feed only sees the new store once it has its keys.
    let proxy = Proxy::start(store.address()).await;
    let client = store.client();
    for n in 0..3 {
        client.put(&format!("k/{n:04}"), "old", None).await.unwrap();
    }
    let mut view = View::of(client_of(&[&proxy.endpoint()]).feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    proxy.cut();
    store.replace(token).await;
    until_serving(&client).await;
    for n in 1..=keys_after {
        client.put(&format!("k/{n:04}"), "new", None).await.unwrap();
    }
    proxy.restore();
    view.until("the second list", |view| view.synced == 2).await;
    assert_eq!(view.keys.len(), usize::try_from(keys_after).unwrap());
    assert!(
        view.values().iter().all(|(_, value)| *value == "new"),
        "{:?}",
        view.values()
    );
    client.put("k/last", "", None).await.unwrap();
    view.until("the next change", |view| view.keys.contains_key("k/last"))
        .await;
}

async fn feed_continues_over_another_endpoint(kind: Kind) {
    let store = Store::start(kind).await;
    let proxies = [
        Proxy::start(store.address()).await,
        Proxy::start(store.address()).await,
    ];
    let writer = store.client();
    let mut view =
        View::of(client_of(&[&proxies[0].endpoint(), &proxies[1].endpoint()]).feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    for (round, proxy) in [0_u32, 1].into_iter().zip(&proxies) {
        proxy.cut();
        writer
            .put("k/round", round.to_string(), None)
            .await
            .unwrap();
        view.until("the write", |view| {
            view.values() == [("k/round", round.to_string().as_str())]
        })
        .await;
        proxy.restore();
    }
    assert_eq!(view.synced, 1);
    assert!(view.interrupted > 0, "one of the endpoints was in use");
}

/// Takes ten seconds: the timeout for progress.
async fn silent_connection_is_replaced(kind: Kind) {
    let store = Store::start(kind).await;
    let proxy = Proxy::start(store.address()).await;
    let mut view = View::of(client_of(&[&proxy.endpoint()]).feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    proxy.silence();
    view.until("the interruption", |view| view.interrupted == 1)
        .await;
    proxy.restore();
    store.client().put("k/a", "", None).await.unwrap();
    view.until("the write", |view| view.keys.contains_key("k/a"))
        .await;
    assert_eq!(view.synced, 1);
}

async fn watch_leaves_a_failed_endpoint_as_soon_as_it_is_removed(kind: Kind) {
    let store = Store::start(kind).await;
    until_serving(&store.client()).await;
    let proxy = Proxy::start(store.address()).await;
    let client = KvClient::new(ClientOptions {
        endpoints: vec![proxy.endpoint()],
        tls: None,
        request_timeout: Duration::from_secs(2),
    })
    .unwrap();

    // Progress shows that the list is complete and the watch is open.
    let mut feed = client.feed("k/");
    while !matches!(feed.next().await, Some(FeedEvent::Progress { .. })) {}

    proxy.silence();
    client.probe().await.unwrap_err();
    client
        .set_endpoints(&[store.endpoint().to_owned()].into())
        .unwrap();

    // A watch that had to notice the silence by itself would report a timeout.
    let interruption = loop {
        if let Some(event @ FeedEvent::Interrupted { .. }) = feed.next().await {
            break format!("{event:?}");
        }
    };
    assert!(interruption.contains("other endpoints"), "{interruption}");
}

async fn listing_over_a_slow_link_uses_smaller_pages(kind: Kind) {
    let store = Store::start(kind).await;
    let puts = (0..500).map(|number| Write::Put {
        key: format!("k/{number:04}"),
        value: vec![b'x'; 6_000],
    });
    store.client().apply(puts.collect()).await.unwrap();

    // A single page with all keys would take three seconds.
    let link = Proxy::start(store.address()).await;
    link.slow_down(1_000_000);
    let options = ClientOptions {
        endpoints: vec![link.endpoint()],
        tls: None,
        request_timeout: Duration::from_secs(2),
    };

    let mut view = View::of(KvClient::untrusted(options).unwrap().feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    assert_eq!(view.keys.len(), 500);
}

async fn watch_over_a_slow_link_waits_for_a_large_change(kind: Kind) {
    let store = Store::start(kind).await;
    let link = Proxy::start(store.address()).await;
    let client = client_of(&[&link.endpoint()]);
    let mut view = View::of(client.feed_with_progress("k/", Duration::from_millis(500)));
    view.until("the list", |view| view.synced == 1).await;

    // The change takes 13 seconds, and a watch normally gives up after 10.
    link.slow_down(100_000);
    let value = vec![b'x'; 1_300_000];
    store.client().put("k/large", value, None).await.unwrap();

    view.until("the change", |view| view.keys.contains_key("k/large"))
        .await;
    assert_eq!(view.synced, 1);
}

async fn slow_receiver_misses_nothing(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    let mut view = View::of(client.feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    // Far more than the queue can hold, and only received afterwards.
    for _ in 0..3 {
        fill(&client, 0..1500).await;
    }
    view.until("all of it", |view| view.upserts.len() == 4500)
        .await;
    assert_eq!(
        (view.keys.len(), view.synced, view.interrupted),
        (1500, 1, 0)
    );
    assert!(view.upserts.is_sorted_by_key(|(_, revision)| *revision));
}

async fn slow_receiver_buffers_a_bounded_amount(kind: Kind) {
    /// Far more than the queue, the HTTP/2 windows and the socket buffers can hold.
    const ROUNDS: usize = 150;
    const KEYS: usize = 30;
    const VALUE_BYTES: usize = 8 << 10;
    let store = Store::start(kind).await;
    let proxy = Proxy::start(store.address()).await;
    let client = store.client();
    let mut rests = View::of(client_of(&[&proxy.endpoint()]).feed("k/"));
    rests.until("the list", |view| view.synced == 1).await;
    let mut reads = View::of(client.feed("k/"));
    for _ in 0..ROUNDS {
        let put = |n| Write::Put {
            key: format!("k/{n}"),
            value: vec![b'v'; VALUE_BYTES],
        };
        client.apply((0..KEYS).map(put).collect()).await.unwrap();
    }
    let last = client.put("k/last", "", None).await.unwrap();
    reads
        .until("all of it", |view| view.keys.contains_key("k/last"))
        .await;
    let (forwarded, all) = (proxy.forwarded(), ROUNDS * KEYS * VALUE_BYTES);
    assert!(
        forwarded < all / 2,
        "{forwarded} of {all} bytes were taken from the store"
    );
    rests
        .until("all of it", |view| view.upserts.len() == ROUNDS * KEYS + 1)
        .await;
    assert_eq!(
        (
            rests.keys["k/last"].mod_revision,
            rests.synced,
            rests.interrupted
        ),
        (last, 1, 0)
    );
}

async fn feed_starts_when_the_store_becomes_available(kind: Kind) {
    let mut store = Store::start(kind).await;
    store.kill();
    let mut feed = store.client().feed("k/");
    let event = feed.next().await.unwrap();
    let FeedEvent::Interrupted { error } = event else {
        panic!("{event:?}")
    };
    assert!(error.to_string().contains(store.endpoint()), "{error}");
    store.run().await;
    let mut view = View::of(feed);
    view.until("the list", |view| view.synced == 1).await;
    assert_eq!(view.interrupted, 0, "an outage is reported once");
}

async fn feed_with_a_limit_ends_beyond_it(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    fill(&client, 0..20).await;
    let mut feed = client.feed_with_limit("k/", 20, Duration::from_secs(15));
    while !matches!(feed.next().await.unwrap(), FeedEvent::Synced { .. }) {}
    client.put("k/last", "", None).await.unwrap();
    let event = feed.next().await.unwrap();
    assert!(
        matches!(event, FeedEvent::TooManyKeys { limit: 20 }),
        "{event:?}"
    );
    assert!(feed.next().await.is_none());
    let event = client
        .feed_with_limit("k/", 20, Duration::from_secs(15))
        .next()
        .await
        .unwrap();
    assert!(matches!(event, FeedEvent::TooManyKeys { .. }), "{event:?}");
}

async fn untrusted_store_is_read_without_large_messages(kind: Kind) {
    let store = Store::start(kind).await;
    let client = store.client();
    // Together they exceed the limit of a message: as a page, and as the events of one revision.
    for number in 0..5 {
        client
            .put(
                &format!("k/large/{number}/{}", "k".repeat(1 << 20)),
                "",
                None,
            )
            .await
            .unwrap();
    }
    fill(&client, 0..600).await;
    let endpoints = vec![store.endpoint().to_owned()];
    let options = ClientOptions {
        endpoints,
        tls: None,
        request_timeout: Duration::from_secs(30),
    };
    let untrusted = KvClient::untrusted(options).unwrap();
    assert_eq!(untrusted.list("k/").await.unwrap().key_values.len(), 605);
    let mut view = View::of(untrusted.feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    client.delete_prefix("k/large/").await.unwrap();
    view.until("another list", |view| view.synced == 2).await;
    // The next watch starts with the same large revision.
    let third_list = timeout(
        Duration::from_secs(2),
        view.until("a list", |view| view.synced > 2),
    )
    .await;
    assert!(third_list.is_err(), "an unchanged store is listed again");
    client.put("k/last", "", None).await.unwrap();
    view.until("the last write", |view| view.keys.contains_key("k/last"))
        .await;
    assert_eq!(
        (view.keys.len(), view.deletes.len(), view.interrupted),
        (601, 5, 0)
    );
}
