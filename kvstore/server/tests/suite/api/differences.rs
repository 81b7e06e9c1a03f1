//! Behaviour that differs between versions of etcd, or that etcd does not have. Checked against our store
//! only.

use std::time::Duration;

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::{AccessRules, CompactionMode, ServiceSettings};
use landbridge_kvstore_store::Store;
use landbridge_lab::wait_until_async;
use tonic::Code;

use crate::api::conformance::assert_refused;
use crate::api::store::{Client, TestStore};

/// etcd 3.5 crashes.
#[tokio::test]
async fn an_unknown_sort_order_is_refused() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let text = "etcdserver: invalid sort option";
    let target = pb::RangeRequest {
        sort_target: 9,
        ..client.range_of("a", "b")
    };
    assert_refused(client.range(target).await, Code::InvalidArgument, text);
    let order = pb::RangeRequest {
        sort_order: 9,
        ..client.range_of("a", "b")
    };
    assert_refused(client.range(order).await, Code::InvalidArgument, text);
    ours.stop().await;
}

/// etcd's response depends on its version.
#[tokio::test]
async fn a_watch_from_a_negative_revision_is_refused() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut watch = client.watch();
    let request = pb::WatchCreateRequest {
        key: client.key("a"),
        start_revision: -1,
        ..Default::default()
    };
    let response = watch.create(request).await;
    assert_eq!((response.watch_id, response.canceled), (-1, true));
    assert_eq!(
        response.cancel_reason,
        "mvcc: required revision has been compacted"
    );
    ours.stop().await;
}

#[tokio::test]
async fn a_slow_watch_misses_nothing_until_a_compaction() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    // A connection of its own, since flow control also applies to connections.
    let slow = Client::connect(&ours.endpoint("http"), "a").await;
    let mut watch = slow.watch();
    watch
        .create(pb::WatchCreateRequest {
            key: client.key("a"),
            ..Default::default()
        })
        .await;
    let mut last = 0;
    for _ in 0..20 {
        let value = vec![b'x'; 1_000_000].into();
        let request = pb::PutRequest {
            key: client.key("a"),
            value,
            ..Default::default()
        };
        last = client
            .kv()
            .put(request)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision;
    }
    client.compact(last).await.unwrap();

    let mut expected = last - 19;
    loop {
        let response = watch.next().await;
        if response.canceled {
            assert_eq!(response.compact_revision, last);
            break;
        }
        for event in response.events {
            assert_eq!(event.kv.unwrap().mod_revision(), expected);
            expected += 1;
        }
    }
    assert!(
        expected < last,
        "some events were not read before the compaction"
    );
    ours.stop().await;
}

#[tokio::test]
async fn events_stop_when_the_permission_ends() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let first = client.revision().await + 1;
    for _ in 0..20 {
        let value = vec![b'x'; 1_000_000].into();
        let request = pb::PutRequest {
            key: client.key("a"),
            value,
            ..Default::default()
        };
        client.kv().put(request).await.unwrap();
    }
    let mut watch = client.watch();
    watch
        .create(pb::WatchCreateRequest {
            key: client.key("a"),
            start_revision: first,
            ..Default::default()
        })
        .await;
    assert_eq!(
        watch.next().await.events.len(),
        1,
        "a large response ends after one revision"
    );
    ours.access
        .send(AccessRules::ByUser(Vec::new().into()))
        .unwrap();
    let mut events = 1;
    let end = loop {
        let response = watch.next().await;
        if response.canceled {
            break response;
        }
        events += response.events.len();
    };
    assert_eq!(
        end.cancel_reason,
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    );
    assert!(events < 20, "only events that were sent before arrive");
    ours.stop().await;
}

/// etcd forgets a request that arrives before the watch has caught up.
#[tokio::test]
async fn an_early_progress_request_is_answered() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let first = client.put("a", "").await;
    for _ in 0..50 {
        client.put("a", "").await;
    }
    let mut watch = client.watch();
    watch
        .create(pb::WatchCreateRequest {
            key: client.key("a"),
            start_revision: first,
            ..Default::default()
        })
        .await;
    watch.request_progress().await;
    let mut events = 0;
    loop {
        let response = watch.next().await;
        if response.watch_id == -1 {
            assert_eq!(
                (events, response.header.unwrap().revision),
                (51, first + 50)
            );
            break;
        }
        events += response.events.len();
    }
    ours.stop().await;
}

/// etcd keeps all history by default. Here it would fill the memory.
#[tokio::test]
async fn history_is_compacted_after_the_retention_period() {
    let settings = ServiceSettings {
        compaction: CompactionMode::Periodic(Duration::from_millis(50)),
        ..ServiceSettings::default()
    };
    let ours = TestStore::start_with(AccessRules::Open, None, settings).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    client.put("a", "1").await;
    let last = client.put("a", "2").await;
    let compacted = || ours.server.engine().read(Store::compacted_revision);
    wait_until_async("the history is compacted", async || compacted() >= last).await;
    let now = client.range(client.range_of("a", "b")).await.unwrap();
    assert_eq!(
        (
            now.kvs[0].value(),
            now.header.unwrap().revision,
            compacted()
        ),
        (&b"2"[..], last, last)
    );
    ours.stop().await;
}

#[tokio::test]
async fn a_watch_resumes_after_a_restart() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let first = client.put("a", "1").await;
    let mut watch = client.watch();
    let request = || pb::WatchCreateRequest {
        key: client.key("a"),
        ..Default::default()
    };
    watch
        .create(pb::WatchCreateRequest {
            start_revision: first,
            ..request()
        })
        .await;
    let received = watch.next_event().await.header.unwrap().revision;
    let missed = client.put("a", "2").await;
    let dir = ours.stop_and_keep().await;

    let ours = TestStore::start_in(dir, AccessRules::Open, None, ServiceSettings::default()).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut watch = client.watch();
    watch
        .create(pb::WatchCreateRequest {
            start_revision: received + 1,
            ..request()
        })
        .await;
    let response = watch.next_event().await;
    let kv = response.events[0].kv.as_ref().unwrap();
    assert_eq!(
        (response.events.len(), kv.mod_revision(), kv.value()),
        (1, missed, &b"2"[..])
    );
    // New events arrive, too.
    let last = client.put("a", "3").await;
    assert_eq!(
        watch.next_event().await.events[0]
            .kv
            .as_ref()
            .unwrap()
            .mod_revision(),
        last
    );
    ours.stop().await;
}

/// etcd behaves like this, but has no metric for it.
#[tokio::test]
async fn a_write_does_not_wake_watches_of_other_keys() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut idle = Vec::new();
    for stream in 0..20 {
        let mut watch = client.watch();
        for number in 0..100 {
            let key = client.key(&format!("idle/{stream}/{number}"));
            watch
                .create(pb::WatchCreateRequest {
                    key,
                    ..Default::default()
                })
                .await;
        }
        idle.push(watch);
    }
    let mut watch = client.watch();
    watch
        .create(pb::WatchCreateRequest {
            key: client.key("hot"),
            ..Default::default()
        })
        .await;
    let counters = ours.server.watch_counters();
    assert_eq!(
        (
            counters.streams(),
            counters.watchers(),
            counters.slow_watchers()
        ),
        (21, 2_001, 0)
    );
    let before = counters.wakes();
    for _ in 0..50 {
        client.put("hot", "").await;
        assert_eq!(watch.next_event().await.events.len(), 1);
        client.put("cold", "").await;
    }
    // One wake-up for each received event, and none for keys without a watch.
    assert_eq!(
        (
            counters.wakes() - before,
            counters.events(),
            counters.pending_events()
        ),
        (50, 50, 0)
    );
    drop((idle, watch));
    wait_until_async("all watches have ended", async || counters.watchers() == 0).await;
    assert_eq!(counters.streams(), 0);
    ours.stop().await;
}

/// etcd 3.5.16 also sends progress for watches of the future; later versions do not.
#[tokio::test]
async fn a_watch_of_the_future_receives_no_progress_before_its_start() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let now = client.put("a", "0").await;
    let mut watch = client.watch();
    let start_revision = now + 2;
    let request = pb::WatchCreateRequest {
        key: client.key("a"),
        start_revision,
        ..Default::default()
    };
    watch
        .create(pb::WatchCreateRequest {
            progress_notify: true,
            ..request
        })
        .await;
    watch.request_progress().await;
    client.put("elsewhere", "").await;
    client.put("elsewhere", "").await;
    // The request was kept, and answered when that was possible.
    loop {
        let response = watch.next().await;
        assert_eq!(
            (response.events.len(), response.header.unwrap().revision),
            (0, start_revision)
        );
        if response.watch_id == -1 {
            break;
        }
    }
    ours.stop().await;
}
