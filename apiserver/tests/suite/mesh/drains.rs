//! What a cluster takes out of service, in its own store and in those of its peers.

use std::fs;

use landbridge_api::admin::{
    DrainRequest, DrainResponse, DrainStatus, RemovePeerRequest, SetWeightsRequest,
};
use landbridge_kvstore_schema::{ClusterName, Drains, LandbridgeRecord, Ramp};
use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

async fn drain(cluster: &mut Cluster, request: DrainRequest) -> DrainResponse {
    cluster.admin.drain(request).await.unwrap().into_inner()
}

/// Waits until `reader` has the copy of what `peer` drains.
async fn wait_until_copied(reader: &Cluster, peer: &str, expected: Option<&Drains>) {
    let key = Drains::copy_key(&ClusterName::new(peer).unwrap()).to_string();
    wait_until_async("the peer has the drains", async || {
        let copy = reader
            .store
            .get(&key)
            .await
            .unwrap()
            .map(|copy| Drains::decode(&key, &copy.value).unwrap());
        (copy.map(|copy| copy.cluster) == expected.map(|expected| expected.cluster)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drains_are_copied_and_survive_restarts_and_the_loss_of_the_store() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    assert!(drain(&mut lyon, DrainRequest::default()).await.changed);
    let out = Drains {
        cluster: Some(Ramp::constant(0)),
        ..Drains::default()
    };
    wait_until_copied(&paris, "lyon", Some(&out)).await;
    let refused = drain(&mut paris, DrainRequest::default()).await;
    assert_eq!(
        (refused.last_backends, refused.changed),
        (vec!["shop/cart".to_owned()], false)
    );
    let weights = [("paris".to_owned(), 1), ("lyon".to_owned(), 3)].into();
    let request = SetWeightsRequest {
        service: "shop/cart".to_owned(),
        weights,
        ..SetWeightsRequest::default()
    };
    lyon.admin.set_weights(request).await.unwrap();

    // A record that paris cannot use does not replace the last one.
    let key = Drains::key().to_string();
    let published = lyon.store.get(&key).await.unwrap().unwrap();
    lyon.store
        .put(&key, "{\"cluster\": 7}", None)
        .await
        .unwrap();
    wait_until_async("the record to be refused", async || {
        let problems = paris.status().await.problems;
        problems
            .iter()
            .any(|problem| problem.contains("cannot apply its drains"))
            .then_some(())
    })
    .await;
    wait_until_copied(&paris, "lyon", Some(&out)).await;
    lyon.store
        .put(&key, published.value.to_vec(), None)
        .await
        .unwrap();

    let before = lyon.status().await;
    assert_eq!((before.drains.len(), before.weights.len()), (1, 1));
    wait_until_async("the records are backed up", async || {
        let backup =
            fs::read_to_string(lyon.args.store.data_dir.join("backup/traffic.json")).ok()?;
        (backup.contains("client-traffic") && !backup.contains(": 7")).then_some(())
    })
    .await;
    for loses_store in [false, true] {
        lyon.stop().await;
        if loses_store {
            fs::remove_dir_all(lyon.args.store.data_dir.join("store")).unwrap();
        }
        lyon.restart().await;
        lyon.wait_until_synced("paris").await;
        // The publisher has compared all records by then.
        paris.wait_until_synced("lyon").await;
        let after = lyon.status().await;
        let decided = |drains: &[DrainStatus]| DrainStatus {
            effect: None,
            ..drains[0].clone()
        };
        assert_eq!(
            decided(&after.drains),
            decided(&before.drains),
            "{loses_store}"
        );
        assert_eq!(after.weights, before.weights, "{loses_store}");
        wait_until_copied(&paris, "lyon", Some(&out)).await;
    }

    drain(
        &mut lyon,
        DrainRequest {
            undrain: true,
            ..DrainRequest::default()
        },
    )
    .await;
    wait_until_copied(&paris, "lyon", Some(&Drains::default())).await;
    paris
        .admin
        .remove_peer(RemovePeerRequest {
            peer: "lyon".to_owned(),
        })
        .await
        .unwrap();
    wait_until_copied(&paris, "lyon", None).await;
    paris.stop().await;
    lyon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completed_drain_no_longer_depends_on_clocks() {
    let mut lyon = Cluster::start("lyon", 2).await;
    let request = DrainRequest {
        force: true,
        over_millis: 1000,
        ..DrainRequest::default()
    };
    drain(&mut lyon, request).await;
    let key = Drains::key().to_string();
    wait_until_async("the drain is complete", async || {
        let record = lyon.store.get(&key).await.unwrap().unwrap();
        (Drains::decode(&key, &record.value).unwrap().cluster == Some(Ramp::constant(0)))
            .then_some(())
    })
    .await;
    let request = DrainRequest {
        undrain: true,
        over_millis: 1000,
        ..DrainRequest::default()
    };
    drain(&mut lyon, request).await;
    wait_until_async("nothing is drained", async || {
        let record = lyon.store.get(&key).await.unwrap().unwrap();
        Drains::decode(&key, &record.value)
            .unwrap()
            .is_empty()
            .then_some(())
    })
    .await;
    lyon.stop().await;
}
