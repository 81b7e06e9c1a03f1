//! The hub wakes streams with a matching watch, and no others.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use landbridge_kvstore_store::{DeleteRequest, PutRequest, Store};

use super::*;

struct Fixture {
    store: Store,
    feed: Arc<ChangeFeed>,
    hub: Arc<Hub>,
}

impl Fixture {
    fn new() -> Self {
        let store = Store::new();
        let feed = Arc::new(ChangeFeed::new(store.revision()));
        let hub = Hub::new(Arc::clone(&feed), 7);
        Self { store, feed, hub }
    }

    fn put(&mut self, key: &str) {
        self.store
            .put(&PutRequest {
                key: Bytes::from(key.to_owned()),
                ..PutRequest::default()
            })
            .unwrap();
        self.feed.record(&self.store);
    }

    /// A stream with a watch of all keys that begin with `prefix`.
    fn watch(&self, prefix: &str) -> (HubStream, Registration) {
        let stream = self.hub.add_stream();
        let registration = stream.register(
            0,
            KeyRange::prefix(prefix.as_bytes()),
            WatchFilter::default(),
            None,
        );
        (stream, registration)
    }
}

/// Whether a stream was woken since the last call.
async fn was_woken(stream: &HubStream) -> bool {
    let mut woken = pin!(stream.woken());
    poll_fn(|context| Poll::Ready(woken.as_mut().poll(context).is_ready())).await
}

#[tokio::test]
async fn a_write_wakes_only_streams_with_a_matching_watch() {
    let mut fixture = Fixture::new();
    let idle: Vec<_> = (0..2_000)
        .map(|number| fixture.watch(&format!("idle/{number}/")))
        .collect();
    let (hot, _registration) = fixture.watch("hot/");
    for number in 0..100 {
        fixture.put(&format!("hot/{number}"));
        assert!(fixture.hub.advance(&fixture.store));
        assert!(was_woken(&hot).await);
        assert_eq!(hot.take().1.events.len(), 1);
    }
    assert_eq!(fixture.hub.counters().wakes(), 100);
    for (stream, _) in &idle {
        assert!(!was_woken(stream).await && stream.take().1.events.is_empty());
    }
    assert_eq!(
        (
            fixture.hub.counters().streams(),
            fixture.hub.counters().watchers()
        ),
        (2_001, 2_001)
    );
    drop(idle);
    assert_eq!(
        (
            fixture.hub.counters().streams(),
            fixture.hub.counters().watchers()
        ),
        (1, 1)
    );
}

#[tokio::test]
async fn the_inbox_of_a_stream_that_reads_nothing_is_bounded() {
    let mut fixture = Fixture::new();
    let (slow, _registration) = fixture.watch("");
    for number in 0..1_000 {
        fixture.put(&format!("{number}"));
        fixture.hub.advance(&fixture.store);
    }
    let (position, taken) = slow.take();
    assert_eq!(position, 1_001);
    assert!(
        taken.events.is_empty(),
        "events that do not fit are read from the history"
    );
    assert_eq!(taken.unsynced.into_iter().collect::<Vec<_>>(), [(0, 2)]);
    assert_eq!(fixture.hub.counters().pending_events(), 0);
    // Later events arrive in the inbox again.
    fixture.put("a");
    fixture.hub.advance(&fixture.store);
    assert_eq!(slow.take().1.events.len(), 1);
}

#[tokio::test]
async fn a_filtered_change_wakes_no_stream() {
    let mut fixture = Fixture::new();
    let stream = fixture.hub.add_stream();
    let filter = WatchFilter {
        no_put: true,
        ..WatchFilter::default()
    };
    let _registration = stream.register(0, KeyRange::prefix(b"a"), filter, None);
    fixture.put("a");
    fixture.hub.advance(&fixture.store);
    assert!(!was_woken(&stream).await);
    fixture
        .store
        .delete(&DeleteRequest {
            range: KeyRange::prefix(b"a"),
            prev_kv: false,
        })
        .unwrap();
    fixture.feed.record(&fixture.store);
    fixture.hub.advance(&fixture.store);
    assert!(was_woken(&stream).await);
}

#[tokio::test]
async fn after_lost_changes_all_watches_read_the_history_from_there_on() {
    let mut fixture = Fixture::new();
    let (one, _first) = fixture.watch("a");
    let (other, _second) = fixture.watch("b");
    fixture.put("a");
    fixture.hub.advance(&fixture.store);
    fixture.feed.replace(&fixture.store);
    fixture.hub.advance(&fixture.store);
    for stream in [&one, &other] {
        assert!(was_woken(stream).await);
    }
    let (_, taken) = one.take();
    assert_eq!(
        (
            taken.unsynced.into_iter().collect::<Vec<_>>(),
            taken.all_unsynced
        ),
        (vec![(0, 2)], Some(3))
    );
    assert_eq!(other.take().1.all_unsynced, Some(3));
}

#[tokio::test]
async fn a_stream_is_woken_at_the_revision_that_it_waits_for() {
    let mut fixture = Fixture::new();
    let mut stream = fixture.hub.add_stream();
    stream.wake_at(3);
    fixture.put("a");
    fixture.hub.advance(&fixture.store);
    assert!(!was_woken(&stream).await);
    fixture.put("a");
    fixture.hub.advance(&fixture.store);
    assert!(was_woken(&stream).await);
    stream.wake_at(2);
    assert!(
        was_woken(&stream).await,
        "the revision is dispatched already"
    );
}
