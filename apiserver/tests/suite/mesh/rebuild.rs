//! A store that lost all data is rebuilt from the copies outside of it.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};

use landbridge_apiserver::config::Config;
use landbridge_apiserver::serve::Apiserver;
use landbridge_apiserver::store::{LocalStore, StoreOptions};
use landbridge_kvstore_client::{FeedEvent, KvClient};
use landbridge_kvstore_schema::{ClusterName, PUBLISHER_LOCK, StalePeer};
use landbridge_lab::wait_until_async;
use landbridge_pki::Pki;
use tokio::sync::mpsc;

use super::cluster::{Cluster, connect, is_epoch};

/// The prefixes that agents read.
const AGENT_PREFIXES: [&str; 6] = [
    "cilium/cluster-config/",
    "cilium/synced/",
    "cilium/state/",
    "cilium/cache/",
    "landbridge/local/",
    "landbridge/shared/",
];

/// Prefixes of the records that have to survive.
const DURABLE: [&str; 2] = ["cilium/state/identities/", "landbridge/config/"];

/// Its labels sort before those of the first pod, so that a new allocation would swap both identities.
const EARLIER_POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: basket, namespace: shop, labels: \
                           {app: basket}}\nspec: {nodeName: lyon1, containers: [{name: c, image: i}]}\nstatus: \
                           {phase: Running, podIP: 10.2.1.8, podIPs: [{ip: 10.2.1.8}]}\n";

async fn durable_records(cluster: &Cluster) -> BTreeMap<String, Vec<u8>> {
    let mut records = BTreeMap::new();
    for prefix in DURABLE {
        records.extend(cluster.list(prefix).await);
    }
    // These are in files, and encrypted again.
    records.retain(|key, _| !key.contains("peer-keys/"));
    records
}

/// Connects both clusters, and waits until lyon has copies of its identities and peers.
async fn connected() -> (Cluster, Cluster) {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    fs::write(lyon.manifest("basket.yaml"), EARLIER_POD).unwrap();
    wait_until_async("both pods have an identity", async || {
        (lyon.keys("cilium/state/identities/").await.len() == 2).then_some(())
    })
    .await;
    let records = durable_records(&lyon).await;
    wait_until_async("all records are copied", async || {
        let files = fs::read_dir(lyon.args.store.data_dir.join("backup")).ok()?;
        let copies: String = files
            .map(|file| fs::read_to_string(file.unwrap().path()).unwrap_or_default())
            .collect();
        let is_copied = |key: &String| copies.contains(&format!("\"{key}\""));
        (records.keys().all(is_copied) && !copies.contains("unconfirmedUntil\\\":1")).then_some(())
    })
    .await;
    (paris, lyon)
}

/// Sends the events of all prefixes, as an agent reads them.
fn agent_events(store: &KvClient) -> mpsc::UnboundedReceiver<(&'static str, FeedEvent)> {
    let (sender, events) = mpsc::unbounded_channel();
    for prefix in AGENT_PREFIXES {
        let (mut feed, sender) = (store.feed(prefix), sender.clone());
        tokio::spawn(async move {
            while let Some(event) = feed.next().await {
                if sender.send((prefix, event)).is_err() {
                    return;
                }
            }
        });
    }
    events
}

/// Whether agents lose nothing if this key is deleted.
///
/// They keep the last epoch until there is a new one. A peer is marked as stale only while it restarts, and only if that takes long.
fn is_transient(key: &str) -> bool {
    is_epoch(key) || StalePeer::prefix().contains(key.as_bytes())
}

/// Checks that none of the events that have arrived so far takes a record away from an agent.
fn assert_nothing_lost(events: &mut mpsc::UnboundedReceiver<(&'static str, FeedEvent)>) {
    while let Ok((_, event)) = events.try_recv() {
        if let FeedEvent::Delete { key, .. } = event {
            assert!(is_transient(&key), "{key} was deleted");
        }
    }
}

/// Waits until every prefix was listed, and returns the deleted keys.
async fn wait_until_listed(
    events: &mut mpsc::UnboundedReceiver<(&'static str, FeedEvent)>,
) -> Vec<String> {
    /// Only connected clusters use these records. They have no copy, and the leader writes them again.
    const FOR_PEERS: [&str; 2] = [
        "landbridge/shared/used-cas/",
        "landbridge/shared/store-endpoints",
    ];
    let (mut missing, mut deleted) = (Vec::from(AGENT_PREFIXES), Vec::new());
    while !missing.is_empty() {
        match events.recv().await.unwrap() {
            (prefix, FeedEvent::Synced { .. }) => missing.retain(|missing| *missing != prefix),
            (_, FeedEvent::Delete { key, .. }) if is_transient(&key) => {}
            (_, FeedEvent::Delete { key, .. })
                if !FOR_PEERS.iter().any(|start| key.starts_with(start)) =>
            {
                deleted.push(key);
            }
            _ => {}
        }
    }
    deleted
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_lost_its_store_keeps_identities_allocations_and_peers() {
    let (mut paris, mut lyon) = Box::pin(connected()).await;
    let before = durable_records(&lyon).await;
    let copy = paris.list("cilium/cache/").await;
    let mut agent = agent_events(&lyon.store_as("agent-lyon1"));
    let mut reader = agent_events(&paris.store_as("agent-paris1"));
    assert_eq!(wait_until_listed(&mut agent).await, [""; 0]);

    lyon.stop().await;
    fs::remove_dir_all(lyon.args.store.data_dir.join("store")).unwrap();
    lyon.restart().await;
    assert_eq!(
        wait_until_listed(&mut agent).await,
        [""; 0],
        "no agent may see an incomplete store"
    );
    let after = durable_records(&lyon).await;
    for (key, value) in &before {
        assert_eq!(after.get(key), Some(value), "{key}");
    }
    paris.wait_until_synced("lyon").await;
    lyon.wait_until_synced("paris").await;
    // The copy may have one more identity, which the rebuild reserved.
    let copied = paris.list("cilium/cache/").await;
    assert!(
        copy.iter().all(|record| copied.contains(record)),
        "{copied:?}"
    );
    assert_eq!(wait_until_listed(&mut reader).await, [""; 0]);
    assert_nothing_lost(&mut reader);
    wait_until_async("the rebuild is complete", async || {
        (!lyon
            .status()
            .await
            .problems
            .iter()
            .any(|problem| problem.contains("rebuilt")))
        .then_some(())
    })
    .await;
}

/// Writes keys while the apiserver is stopped. They are deleted five seconds after its start.
async fn put_while_stopped(cluster: &Cluster, records: &[(&str, &str)]) {
    let (name, now) = (ClusterName::new(cluster.name).unwrap(), SystemTime::now());
    let pki = Pki::load(&cluster.args.store.data_dir.join("pki"), &name, now).unwrap();
    let options = StoreOptions {
        cluster: name,
        data_dir: cluster.args.store.data_dir.join("store"),
        quota_bytes: 1 << 30,
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: vec![],
        server_certificate: pki.server(&[], now).unwrap(),
        admin_certificate: pki.admin(now).unwrap(),
        replica: None,
    };
    let store = LocalStore::start(options).await.unwrap();
    let lease = store
        .client()
        .keep_lease(Duration::from_secs(5))
        .await
        .unwrap();
    for (key, value) in records {
        store
            .client()
            .put(key, *value, Some(lease.id()))
            .await
            .unwrap();
    }
    store.shutdown().await.unwrap();
}

/// A pod with the last byte 9 in its address.
fn later_pod(cluster: &Cluster) -> String {
    EARLIER_POD
        .replace("basket", "later")
        .replace("lyon1", &format!("{}1", cluster.name))
        .replace(
            "10.2.1.8",
            &format!("10.{}.1.9", cluster.args.cluster.cluster_id.unwrap()),
        )
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_keep_what_an_old_copy_of_the_store_lacks() {
    let (mut paris, mut lyon) = Box::pin(connected()).await;
    lyon.stop().await;
    let [store, old] = ["store", "old"].map(|name| lyon.args.store.data_dir.join(name));
    let copied = Command::new("cp")
        .arg("-a")
        .args([&store, &old])
        .status()
        .unwrap();
    assert!(copied.success());

    lyon.restart().await;
    for cluster in [&paris, &lyon] {
        fs::write(cluster.manifest("later.yaml"), later_pod(cluster)).unwrap();
    }
    wait_until_async("lyon has both pods", async || {
        let addresses = lyon
            .keys("cilium/")
            .await
            .into_iter()
            .filter(|key| key.ends_with(".1.9"));
        (addresses.count() == 2).then_some(())
    })
    .await;
    let mut agent = agent_events(&lyon.store_as("agent-lyon1"));
    let mut reader = agent_events(&paris.store_as("agent-paris1"));
    for events in [&mut agent, &mut reader] {
        assert_eq!(wait_until_listed(events).await, [""; 0]);
    }
    let revision = lyon.store.probe().await.unwrap().revision;

    lyon.stop().await;
    fs::remove_dir_all(&store).unwrap();
    fs::rename(&old, &store).unwrap();
    // Until the lock expires, the records are old.
    let records = [
        ("cilium/.heartbeat", "2026-01-01T00:00:00Z"),
        (PUBLISHER_LOCK, "lost"),
    ];
    put_while_stopped(&lyon, &records).await;
    lyon.restart().await;
    assert_eq!(wait_until_listed(&mut agent).await, [""; 0]);
    assert!(
        lyon.store.probe().await.unwrap().revision > revision + 1_000_000,
        "no revision is used twice"
    );
    assert_eq!(
        lyon.keys("cilium/")
            .await
            .iter()
            .filter(|key| key.ends_with(".1.9"))
            .count(),
        2
    );
    paris.wait_until_synced("lyon").await;
    assert_nothing_lost(&mut reader);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_copies_and_interrupted_rebuilds_lose_nothing() {
    let (_paris, mut lyon) = Box::pin(connected()).await;
    let before = durable_records(&lyon).await;
    lyon.stop().await;
    let store_dir = lyon.args.store.data_dir.join("store");
    fs::remove_dir_all(&store_dir).unwrap();

    let peers = lyon.args.store.data_dir.join("backup/peers.json");
    let intact = fs::read(&peers).unwrap();
    fs::write(&peers, &intact[..intact.len() / 2]).unwrap();
    let refused = Box::pin(Apiserver::start(
        Config::try_from(lyon.args.clone()).unwrap(),
    ))
    .await;
    let error = format!("{:#}", refused.err().unwrap());
    assert!(
        error.contains("cannot rebuild the store") && error.contains("peers.json"),
        "{error}"
    );
    fs::write(&peers, &intact).unwrap();

    // As if the apiserver was killed after the first write.
    put_while_stopped(&lyon, &[("landbridge/lock/rebuild", "restoring")]).await;

    lyon.restart().await;
    let after = durable_records(&lyon).await;
    for (key, value) in &before {
        assert_eq!(after.get(key), Some(value), "{key}");
    }
    lyon.wait_until_synced("paris").await;
    wait_until_async("agents are admitted", async || {
        lyon.store_as("agent-lyon1")
            .list("cilium/state/")
            .await
            .ok()
            .map(drop)
    })
    .await;
}
