//! A client that watches a store while it is restored from an older snapshot. It must list again and miss
//! nothing.

use std::time::Duration;

use landbridge_kvstore_client::{ClientOptions, KvClient};
use landbridge_lab::requirement::{Requirement, met};

use crate::program::{Running, etcdctl, free_url, store};
use crate::view::View;

fn client(url: &str) -> KvClient {
    let request_timeout = Duration::from_mins(1);
    KvClient::new(ClientOptions {
        endpoints: vec![url.to_owned()],
        tls: None,
        request_timeout,
    })
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_lists_again_after_a_restore() {
    watch_across_a_restore(&[]).await;
}

/// Then the cluster ID stays the same, but the history is compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_lists_again_after_a_restore_with_higher_revisions() {
    watch_across_a_restore(&["--bump-revision", "1000", "--mark-compacted"]).await;
}

async fn watch_across_a_restore(flags: &[&str]) {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (url, elsewhere) = (free_url(), free_url());
    let file = dir.path().join("saved.db");
    let mut running = Running::start(&dir.path().join("one"), &url, &[]);
    let watcher = client(&url);
    for number in 0..9 {
        watcher
            .put(&format!("k/{number}"), "saved", None)
            .await
            .unwrap();
    }
    let saved = etcdctl(&url, &["snapshot", "save", file.to_str().unwrap()]);
    assert!(saved.status.success(), "{saved:?}");
    let mut view = View::of(watcher.feed("k/"));
    view.until("the list", |view| view.synced == 1).await;
    // The restore reverts these changes.
    watcher.put("k/1", "undone", None).await.unwrap();
    watcher.delete("k/2").await.unwrap();
    watcher.put("k/undone", "", None).await.unwrap();
    view.until("the last write", |view| view.keys.contains_key("k/undone"))
        .await;
    assert_eq!(running.terminate().code(), Some(0));

    let two = dir.path().join("two");
    let restore = [
        "snapshot",
        "restore",
        file.to_str().unwrap(),
        "--data-dir",
        two.to_str().unwrap(),
    ];
    let restored = store(&restore).args(flags).output().unwrap();
    assert!(restored.status.success(), "{restored:?}");
    // The restored store passes the watcher's revision before the watcher connects. So the revision alone
    // does not reveal the restore.
    let mut running = Running::start(&two, &elsewhere, &[]);
    let writer = client(&elsewhere);
    for round in 0..9 {
        writer.put("k/3", round.to_string(), None).await.unwrap();
    }
    writer.delete("k/4").await.unwrap();
    assert_eq!(running.terminate().code(), Some(0));
    let _running = Running::start(&two, &url, &[]);

    view.until("the second list", |view| view.synced == 2).await;
    let expected = [
        ("k/0", "saved"),
        ("k/1", "saved"),
        ("k/2", "saved"),
        ("k/3", "8"),
        ("k/5", "saved"),
        ("k/6", "saved"),
        ("k/7", "saved"),
        ("k/8", "saved"),
    ];
    assert_eq!(view.values(), expected);
    let last = client(&url).put("k/5", "later", None).await.unwrap();
    view.until("the next change", |view| {
        view.keys["k/5"].mod_revision == last
    })
    .await;
    let listing = client(&url).list("k/").await.unwrap();
    assert_eq!(
        listing.key_values,
        view.keys.into_values().collect::<Vec<_>>()
    );
}
