//! Version skew between clusters.

use landbridge_api::admin::{AddPeerRequest, DescribeClusterResponse};
use landbridge_kvstore_schema::{LandbridgeRecord, SharedFacts};
use landbridge_lab::wait_until_async;
use tonic::Status;

use super::cluster::{Cluster, connect};

const FAR_NEWER_VERSION: &str = "0.900.1";

/// Asks `cluster` to add `peer`, as if the peer had the given version.
async fn add_with_version(
    cluster: &mut Cluster,
    peer: &mut Cluster,
    version: &str,
) -> Result<(), Status> {
    let description = DescribeClusterResponse {
        version: version.to_owned(),
        ..peer.describe().await
    };
    let request = AddPeerRequest {
        certificate: cluster.certificate_from(peer).await,
        peer: Some(description),
        confirm_within_seconds: 60,
        ..AddPeerRequest::default()
    };
    cluster.admin.add_peer(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn version_skew_prevents_a_new_connection_but_not_a_renewal() {
    let mut paris = Cluster::start("paris", 1).await;
    let mut lyon = Cluster::start("lyon", 2).await;

    let refusal = add_with_version(&mut paris, &mut lyon, FAR_NEWER_VERSION)
        .await
        .unwrap_err();
    assert!(
        refusal.message().contains("so upgrade paris first"),
        "{refusal}"
    );
    assert_eq!(paris.status().await.peers, []);

    connect(&mut paris, &mut lyon).await;
    add_with_version(&mut paris, &mut lyon, FAR_NEWER_VERSION)
        .await
        .unwrap();

    paris.stop().await;
    lyon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_reports_a_peer_that_was_upgraded_too_far() {
    let mut paris = Cluster::start("paris", 1).await;
    let mut lyon = Cluster::start("lyon", 2).await;
    connect(&mut paris, &mut lyon).await;

    for (version, is_reported) in [
        (FAR_NEWER_VERSION, true),
        (env!("CARGO_PKG_VERSION"), false),
    ] {
        let facts = SharedFacts {
            version: version.to_owned(),
            ..SharedFacts::default()
        };
        let key = SharedFacts::key().to_string();
        lyon.store.put(&key, facts.encode(), None).await.unwrap();

        wait_until_async("the status to follow the peer's version", async || {
            let problems = paris.status().await.problems;
            let has_problem = problems.iter().any(|problem| {
                problem.starts_with("cluster lyon has version 0.900.1,")
                    && problem.ends_with("upgrade cluster paris")
            });
            has_problem == is_reported
        })
        .await;
    }

    paris.stop().await;
    lyon.stop().await;
}
