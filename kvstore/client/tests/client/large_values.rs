//! Feeds get the changes of large values as deltas, and deliver the whole values.

use std::ops::Range;
use std::time::Duration;

use landbridge_kvstore_client::KvClient;
use landbridge_lab::requirement::{Requirement, met};

use crate::proxy::Proxy;
use crate::store::{ETCD, LANDBRIDGE, Store, client_of};
use crate::view::View;

const PREFIX: &str = "services/";
const KEY: &str = "services/shop";

/// Returns a value like a service's, which lists each backend in two places.
fn service(backends: Range<u32>) -> String {
    let Range { start, end } = backends;
    let list = |field: &str| -> String {
        let item = |number| format!(r#""backend-{number}":{{"{field}":"value-{number}"}}"#);
        (start..end).map(item).collect::<Vec<_>>().join(",")
    };
    format!(
        r#"{{"backends":{{{}}},"zones":{{{}}}}}"#,
        list("port"),
        list("zone")
    )
}

/// Writes a value, and waits until `view` has exactly that value.
async fn put(writer: &KvClient, view: &mut View, value: &str) {
    let revision = writer.put(KEY, value.to_owned(), None).await.unwrap();
    let has_revision = |view: &View| {
        view.keys
            .get(KEY)
            .is_some_and(|record| record.mod_revision == revision)
    };

    view.until("the new value", has_revision).await;
    assert_eq!(view.keys[KEY].value, value);
}

/// Replaces 50 of 500 backends one by one. Returns the bytes that the reader has received, as a
/// percentage of the size of all versions.
async fn percent_sent_in_rollout(store: &Store, start_feed: impl Fn(&KvClient) -> View) -> usize {
    let writer = store.client();
    writer.put(KEY, service(0..500), None).await.unwrap();

    let proxy = Proxy::start(store.address()).await;
    let mut view = start_feed(&client_of(&[&proxy.endpoint()]));
    view.until("the list", |view| view.synced == 1).await;

    let bytes_before = proxy.forwarded();
    let mut value_bytes = 0;
    for first in 1..=50 {
        let value = service(first..first + 500);
        put(&writer, &mut view, &value).await;
        value_bytes += value.len();
    }

    assert_eq!(view.synced, 1, "the feed has listed again");
    (proxy.forwarded() - bytes_before) * 100 / value_bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_sends_only_the_changed_backends() {
    let store = Store::start(LANDBRIDGE).await;

    let percent = percent_sent_in_rollout(&store, |client| View::of(client.feed(PREFIX))).await;
    assert!(percent < 5, "{percent} %");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_untrusted_store_is_asked_for_whole_values() {
    let store = Store::start(LANDBRIDGE).await;
    let interval = Duration::from_secs(15);

    let start_feed = |client: &KvClient| View::of(client.feed_with_limit(PREFIX, 100, interval));
    assert!(percent_sent_in_rollout(&store, start_feed).await >= 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_sends_whole_values() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let store = Store::start(ETCD).await;

    let percent = percent_sent_in_rollout(&store, |client| View::of(client.feed(PREFIX))).await;
    assert!(percent >= 100, "{percent} %");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deltas_survive_changes_of_size_deletions_and_outages() {
    let store = Store::start(LANDBRIDGE).await;
    let writer = store.client();
    let proxy = Proxy::start(store.address()).await;
    let mut view = View::of(client_of(&[&proxy.endpoint()]).feed(PREFIX));
    view.until("the list", |view| view.synced == 1).await;

    // The value grows and shrinks across the size from which deltas are used.
    for count in (45..75).chain((45..75).rev()).chain([500, 1, 500]) {
        put(&writer, &mut view, &service(0..count)).await;
    }

    writer.delete(KEY).await.unwrap();
    put(&writer, &mut view, &service(1..500)).await;

    // The next watch repeats a revision, and reads the later ones from the history.
    proxy.cut();
    for first in 2..10 {
        writer.put(KEY, service(first..500), None).await.unwrap();
    }
    proxy.restore();
    put(&writer, &mut view, &service(10..500)).await;

    assert_eq!(view.synced, 1, "the feed has listed again");
}
