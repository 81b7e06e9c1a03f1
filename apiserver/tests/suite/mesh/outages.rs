//! Copied records stay while the peer or this apiserver is down.

use std::fs;
use std::time::{Duration, SystemTime};

use landbridge_api::admin::PruneRequest;
use landbridge_kvstore_schema::rfc3339;
use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

#[tokio::test(flavor = "multi_thread")]
async fn records_of_a_stopped_peer_stay_and_are_updated_when_it_is_back() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let before = paris.list("cilium/cache/").await;
    lyon.stop().await;
    let peer = wait_until_async("the status shows the outage", async || {
        paris
            .status()
            .await
            .peers
            .into_iter()
            .find(|peer| peer.state == "unreachable")
    })
    .await;
    assert!(
        peer.message.contains("no response from its store for"),
        "{}",
        peer.message
    );
    assert_eq!(paris.list("cilium/cache/").await, before);

    // They also survive a restart of this apiserver, and so does their age.
    let last_response = "landbridge/lock/last-response/lyon";
    wait_until_async("the outage is in the store", async || {
        paris.store.get(last_response).await.unwrap()
    })
    .await;
    let a_week = Duration::from_hours(7 * 24);
    paris
        .store
        .put(last_response, rfc3339(SystemTime::now() - a_week), None)
        .await
        .unwrap();
    paris.stop().await;
    paris.restart().await;
    wait_until_async(
        "the status shows the whole outage after the restart",
        async || {
            paris
                .status()
                .await
                .peers
                .into_iter()
                .find(|peer| peer.message.contains("from its store for 604"))
        },
    )
    .await;
    assert_eq!(paris.list("cilium/cache/").await, before);
    assert_eq!(paris.keys("cilium/synced/lyon/").await.len(), 4);

    fs::remove_file(lyon.manifest("shop.yaml")).unwrap();
    lyon.restart().await;
    paris.wait_until_synced("lyon").await;
    wait_until_async(
        "the pod that was deleted meanwhile is deleted here, too",
        async || {
            (!paris
                .keys("cilium/cache/")
                .await
                .iter()
                .any(|key| key.contains("/ip/")))
            .then_some(())
        },
    )
    .await;
    assert_eq!(paris.keys("cilium/cache/nodes/").await.len(), 1);
    wait_until_async("the outage is forgotten", async || {
        paris.keys(last_response).await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_sync_repairs_a_copy_that_was_changed() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let complete = paris.list("cilium/cache/").await;
    paris
        .store
        .put("cilium/cache/ip/v1/lyon/10.2.9.9", "stale", None)
        .await
        .unwrap();
    paris
        .store
        .delete("cilium/cache/nodes/v1/lyon/lyon1")
        .await
        .unwrap();
    paris
        .store
        .put("cilium/cache/ip/v1/lyon/10.2.1.7", "torn", None)
        .await
        .unwrap();
    // An interrupted purge leaves such records.
    paris
        .store
        .put("cilium/cluster-config/nice", "{}", None)
        .await
        .unwrap();
    paris
        .store
        .put("cilium/cache/ip/v1/nice/10.3.0.1", "x", None)
        .await
        .unwrap();
    paris.stop().await;
    paris.restart().await;
    paris.wait_until_synced("lyon").await;
    wait_until_async("the copy is repaired", async || {
        (paris.list("cilium/cache/").await == complete).then_some(())
    })
    .await;
    assert_eq!(paris.keys("cilium/cluster-config/").await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_of_a_wiped_peer_stay_until_it_has_published_again() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let before = paris.list("cilium/cache/").await;
    let copy = lyon.args.store.data_dir.join("backup/peers.json");
    wait_until_async("lyon has copied its peer", async || {
        fs::read_to_string(&copy).is_ok_and(|copy| copy.contains("landbridge/config/readers/paris"))
    })
    .await;
    lyon.stop().await;
    fs::remove_dir_all(lyon.args.store.data_dir.join("store")).unwrap();
    let manifests = ["node1.yaml", "shop.yaml"]
        .map(|name| (lyon.manifest(name), lyon.args.store.data_dir.join(name)));
    for (manifest, aside) in &manifests {
        fs::rename(manifest, aside).unwrap();
    }
    lyon.restart().await;
    // Until all objects are published, only administrators may read the new store.
    wait_until_async("the status of lyon shows the rebuild", async || {
        lyon.status()
            .await
            .problems
            .into_iter()
            .find(|problem| problem.contains("is being rebuilt"))
    })
    .await;
    wait_until_async(
        "the status of paris shows that lyon does not admit it",
        async || {
            let peers = paris.status().await.peers;
            peers
                .into_iter()
                .find(|peer| peer.message.contains("permission denied"))
        },
    )
    .await;
    assert_eq!(paris.list("cilium/cache/").await, before);

    for (manifest, aside) in &manifests {
        fs::rename(aside, manifest).unwrap();
    }
    paris.wait_until_synced("lyon").await;
    // A rebuilt store has one more identity, which keeps new numbers away from lost ones.
    let is_mark = |(_, value): &(String, Vec<u8>)| {
        String::from_utf8_lossy(value).contains("landbridge:restored=")
    };
    let (marks, records): (Vec<_>, Vec<_>) = paris
        .list("cilium/cache/")
        .await
        .into_iter()
        .partition(is_mark);
    assert_eq!(
        marks.len(),
        1,
        "the peer is synced before its rebuilt store was read"
    );
    assert_eq!(records, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_copied_directory_at_a_start_removes_nothing_until_it_is_confirmed() {
    let mut paris = Cluster::start("paris", 1).await;
    let pod = |number: u8| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: p{number}, namespace: shop}}\nspec: {{nodeName: paris1}}\nstatus: \
             {{phase: Running, podIP: 10.1.1.{number}, podIPs: [{{ip: 10.1.1.{number}}}]}}\n"
        )
    };
    let pods: Vec<_> = (100..112).map(pod).collect();
    fs::write(paris.manifest("pods.yaml"), pods.join("---\n")).unwrap();
    let has_pods = async |paris: &Cluster, expected: usize| {
        wait_until_async(&format!("{expected} pods are published"), async || {
            (paris.keys("landbridge/local/pods/").await.len() == expected).then_some(())
        })
        .await;
    };
    has_pods(&paris, 13).await;

    paris.stop().await;
    fs::remove_file(paris.manifest("pods.yaml")).unwrap();
    paris.restart().await;
    wait_until_async("the status says what to do", async || {
        let problems = paris.status().await.problems;
        let is_held = |problem: &String| {
            problem.contains("12 published objects are missing")
                && problem.contains("clusterctl prune")
        };
        problems.iter().any(is_held).then_some(())
    })
    .await;
    has_pods(&paris, 13).await;
    paris.admin.prune(PruneRequest {}).await.unwrap();
    has_pods(&paris, 1).await;
}
