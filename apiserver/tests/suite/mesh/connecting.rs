//! Connecting clusters, copying their records, and disconnecting them.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use landbridge_api::admin::RemovePeerRequest;
use landbridge_kvstore_schema::{ClusterConfig, ClusterName, LandbridgeRecord, MaxClusters, Peer};
use tokio::runtime::Runtime;
use tonic::Code;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Lab, LabName, LabSpec, wait_until_async};

use super::cluster::{Cluster, connect, is_epoch};

#[tokio::test(flavor = "multi_thread")]
async fn connected_clusters_have_each_others_records() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;

    // The values are the same, and the keys are those of the cache.
    let published = lyon.list("cilium/state/").await;
    let copied = paris.list("cilium/cache/").await;
    let mirrored_key = |key: &str| {
        let key = key.replacen("cilium/state/", "cilium/cache/", 1);
        key.replace("ip/v1/default/", "ip/v1/lyon/")
            .replace("identities/v1/", "identities/v1/lyon/")
    };
    let mut expected: Vec<_> = published
        .iter()
        .map(|(key, value)| (mirrored_key(key), value.clone()))
        .collect();
    expected.sort();
    assert_eq!(copied, expected);
    for part in [
        "/ip/v1/lyon/10.2.1.7",
        "/nodes/v1/lyon/lyon1",
        "/services/v1/lyon/shop/cart",
    ] {
        assert!(
            copied.iter().any(|(key, _)| key.ends_with(part)),
            "{part} is missing in {copied:?}"
        );
    }

    // Agents read the config first and the canaries last.
    let config = paris
        .store
        .get("cilium/cluster-config/lyon")
        .await
        .unwrap()
        .unwrap();
    let name = ClusterName::new("lyon").unwrap();
    let read = ClusterConfig::decode(&name, MaxClusters::Of255, &config.value).unwrap();
    assert_eq!(read.id.get(), 2);
    assert!(read.capabilities.cached && read.capabilities.synced_canaries);
    let canaries = paris
        .store
        .list("cilium/synced/lyon/")
        .await
        .unwrap()
        .key_values;
    let kinds = ["identities", "ip", "nodes", "services"];
    let keys: Vec<_> = canaries.iter().map(|canary| canary.key.clone()).collect();
    assert_eq!(
        keys,
        kinds.map(|kind| format!("cilium/synced/lyon/cilium/cache/{kind}/v1"))
    );
    let mut records = paris.store.list("cilium/cache/").await.unwrap().key_values;
    records.retain(|record| !is_epoch(&record.key));
    let latest = records
        .iter()
        .map(|record| record.create_revision)
        .max()
        .unwrap();
    assert!(
        config.create_revision
            < records
                .iter()
                .map(|record| record.create_revision)
                .min()
                .unwrap()
    );
    assert!(
        canaries
            .iter()
            .all(|canary| canary.create_revision > latest)
    );

    // The status shows the peer.
    let status = paris.status().await;
    let peer = &status.peers[0];
    assert_eq!(
        (peer.name.as_str(), peer.id, peer.confirmed),
        ("lyon", 2, true)
    );
    assert_eq!(
        (peer.nodes, peer.addresses, peer.services, peer.refused),
        (1, 1, 1, 0)
    );
    assert!(peer.revision > 0 && peer.mirrored_revision > 0);
    assert_eq!(
        status.services[0].backends,
        [("paris".to_owned(), 1), ("lyon".to_owned(), 1)].into()
    );
    assert!(
        status
            .problems
            .iter()
            .all(|problem| problem.contains("its agent does not report")),
        "{:?}",
        status.problems
    );

    // Changes are copied.
    fs::remove_file(lyon.manifest("shop.yaml")).unwrap();
    wait_until_async(
        "the copies of the pod and the service are deleted",
        async || {
            let keys = paris.keys("cilium/cache/").await;
            (!keys
                .iter()
                .any(|key| key.contains("/ip/") || key.contains("/services/")))
            .then_some(())
        },
    )
    .await;
    assert_eq!(
        paris.keys("cilium/cache/nodes/").await,
        ["cilium/cache/nodes/v1/lyon/lyon1"]
    );
    paris.stop().await;
    lyon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_peer_leaves_no_records_and_loses_its_access() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    assert!(paris.key_file("lyon").exists());
    let reader = paris.store_as("remote-lyon");
    assert!(reader.list("cilium/state/").await.is_ok());

    let request = RemovePeerRequest {
        peer: "lyon".to_owned(),
    };
    assert!(
        paris
            .admin
            .remove_peer(request.clone())
            .await
            .unwrap()
            .into_inner()
            .removed
    );

    // With a slow store, the call returns before the purge has finished.
    wait_until_async("the records of the peer are deleted", async || {
        let mut leftovers = paris.keys("landbridge/config/").await;
        leftovers.retain(|key| key.contains("lyon"));
        for prefix in [
            "cilium/cache/",
            "cilium/cluster-config/lyon",
            "cilium/synced/lyon/",
        ] {
            leftovers.extend(paris.keys(prefix).await);
        }
        leftovers.is_empty().then_some(())
    })
    .await;
    assert!(!paris.key_file("lyon").exists());
    assert!(
        !paris
            .admin
            .remove_peer(request)
            .await
            .unwrap()
            .into_inner()
            .removed,
        "it was already removed"
    );
    assert!(paris.status().await.peers.is_empty());

    // Its certificate is still valid, but its user no longer exists.
    wait_until_async("the former reader has no access", async || {
        reader.list("cilium/state/").await.err()
    })
    .await;
    let lyon_status = lyon.status().await;
    assert_eq!(
        lyon_status.peers.len(),
        1,
        "each cluster removes its peer separately"
    );
    wait_until_async("the other cluster reports the outage", async || {
        lyon.status()
            .await
            .peers
            .into_iter()
            .find(|peer| peer.state == "unreachable")
    })
    .await;
    assert!(
        !lyon.keys("cilium/cache/").await.is_empty(),
        "records of an unreachable peer stay"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unconfirmed_peers_and_readers_are_removed_at_their_deadline() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    // On a busy machine, the first copy takes seconds.
    paris.add(&mut lyon, 10).await.unwrap();
    wait_until_async(
        "the records of the unconfirmed peer are copied",
        async || (!paris.keys("cilium/cache/").await.is_empty()).then_some(()),
    )
    .await;
    let peers = "landbridge/config/peers/";
    wait_until_async("the peer is removed", async || {
        paris.keys(peers).await.is_empty().then_some(())
    })
    .await;
    wait_until_async("its records are purged", async || {
        (paris.keys("cilium/cache/").await.is_empty()
            && paris.keys("cilium/synced/lyon/").await.is_empty())
        .then_some(())
    })
    .await;
    assert!(!paris.key_file("lyon").exists());
    assert_eq!(paris.confirm("lyon").await, Err(Code::NotFound));

    // A reader has a deadline, too.
    let key = "landbridge/config/readers/paris";
    let record = String::from_utf8(lyon.list(key).await[0].1.clone()).unwrap();
    assert!(record.contains("\"unconfirmedUntil\":1"), "{record}");
    lyon.store
        .put(key, r#"{"unconfirmedUntil":1}"#, None)
        .await
        .unwrap();
    wait_until_async("the reader is removed", async || {
        lyon.keys(key).await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_has_the_deadline_of_the_peer_with_the_same_name() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    paris.certificate_from(&mut lyon).await;
    lyon.add(&mut paris, 1800).await.unwrap();
    let deadline = async |key: &str| {
        let record: serde_json::Value = serde_json::from_slice(&lyon.list(key).await[0].1).unwrap();
        record["unconfirmedUntil"].as_i64().unwrap()
    };
    let (reader, peer) = (
        deadline("landbridge/config/readers/paris").await,
        deadline("landbridge/config/peers/paris").await,
    );
    assert_eq!(reader, peer, "one call confirms both");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_a_peer_with_an_unreadable_record_stays() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    paris
        .store
        .put(
            "landbridge/config/peers/lyon",
            "in the format of a newer version",
            None,
        )
        .await
        .unwrap();
    wait_until_async(
        "the unreadable record is a problem in the status",
        async || {
            paris.status().await.problems.into_iter().find(|problem| {
                problem.contains("cannot read the record landbridge/config/peers/lyon")
            })
        },
    )
    .await;
    let peers = paris.args.store.data_dir.join("peers");
    let long_ago = SystemTime::now() - Duration::from_hours(2);
    let make_old = |name: &str| {
        File::open(peers.join(name))
            .unwrap()
            .set_modified(long_ago)
            .unwrap();
    };
    make_old("lyon");
    // The second key is deleted by a later check, so the first one is complete then.
    for name in ["nice", "nancy"] {
        fs::create_dir(peers.join(name)).unwrap();
        make_old(name);
        wait_until_async("an abandoned key is deleted", async || {
            (!peers.join(name).exists()).then_some(())
        })
        .await;
    }
    assert!(paris.key_file("lyon").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_moves_its_store_is_still_found() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let endpoints = async |paris: &Cluster| {
        let record = paris
            .store
            .get("landbridge/config/peers/lyon")
            .await
            .unwrap()
            .unwrap();
        Peer::decode(&record.key, &record.value).unwrap().endpoints
    };
    let known = endpoints(&paris).await;
    lyon.stop().await;
    let moved = known[0].replace("127.0.0.1", "localhost");
    lyon.args.store.advertise = vec![moved.clone()];
    lyon.restart().await;
    wait_until_async("paris uses the new address", async || {
        (endpoints(&paris).await == [moved.as_str()]).then_some(())
    })
    .await;
    paris.wait_until_synced("lyon").await;
}

/// Runs a test on a host that has the addresses of the nodes 1 and 2 of cluster 2.
fn with_node_addresses(test: impl AsyncFnOnce() + Send) {
    let spec = LabSpec::new(LabName::unique("moved").unwrap()).with_clusters(1, 1, 0);
    let lab = Lab::start(spec).unwrap();
    let host = lab.host("a1").unwrap();

    for address in ["172.30.2.1/32", "172.30.2.2/32"] {
        let mut ip = host.command("ip").unwrap();
        ip.args(["address", "add", address, "dev", "lo"]);
        assert!(ip.status().unwrap().success());
    }

    // The threads of the runtime inherit the network namespace.
    host.inside(|| Runtime::new().unwrap().block_on(test()))
        .unwrap();
}

#[test]
fn a_peer_whose_only_apiserver_moves_to_another_node_is_found_there() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }

    let move_to = async |cluster: &mut Cluster, node_ip: [u8; 4]| {
        cluster.stop().await;
        let store = &mut cluster.args.store;
        store.listen.set_ip(node_ip.into());
        store.advertise = vec![format!("https://{}", store.listen)];
        cluster.restart().await;
    };

    with_node_addresses(async || {
        let mut paris = Cluster::start("paris", 1).await;
        let mut lyon = Cluster::start("lyon", 2).await;
        let second_node = "{apiVersion: v1, kind: Node, metadata: {name: lyon2}, \
                           spec: {podCIDR: 10.2.2.0/24}, \
                           status: {addresses: [{type: InternalIP, address: 172.30.2.2}]}}";
        fs::write(lyon.manifest("node2.yaml"), second_node).unwrap();
        move_to(&mut lyon, [172, 30, 2, 1]).await;

        connect(&mut paris, &mut lyon).await;
        wait_until_async("paris has both nodes of lyon", async || {
            paris.keys("cilium/cache/nodes/").await.len() == 2
        })
        .await;

        move_to(&mut lyon, [172, 30, 2, 2]).await;
        fs::remove_file(lyon.manifest("node1.yaml")).unwrap();

        wait_until_async("paris receives a change from lyon", async || {
            paris.keys("cilium/cache/nodes/").await.len() == 1
        })
        .await;
        paris.wait_until_synced("lyon").await;
    });
}
