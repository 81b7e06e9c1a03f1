//! Peers and records that are refused.

use std::fs;

use landbridge_api::admin::{
    AddPeerRequest, ChangeNodeCidrsRequest, ChangeNodeCidrsResponse, DescribeClusterResponse,
    RequestCertificateRequest, SignCertificateRequest,
};
use landbridge_kvstore_schema::{LandbridgeRecord, Peer};
use tonic::{Code, Status};

use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

/// Changes a description so that it conflicts.
type Change = fn(&mut DescribeClusterResponse);

async fn add(
    cluster: &mut Cluster,
    peer: DescribeClusterResponse,
    certificate: &str,
    dry_run: bool,
) -> Status {
    let request = AddPeerRequest {
        peer: Some(peer),
        certificate: certificate.to_owned(),
        confirm_within_seconds: 60,
        dry_run,
        ..AddPeerRequest::default()
    };
    cluster
        .admin
        .add_peer(request)
        .await
        .map(|added| panic!("was added: {added:?}"))
        .unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflicting_peer_is_refused_with_the_reason_and_nothing_is_changed() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    let good = lyon.describe().await;
    let certificate = paris.certificate_from(&mut lyon).await;

    let dry_run = AddPeerRequest {
        peer: Some(good.clone()),
        dry_run: true,
        ..AddPeerRequest::default()
    };
    assert_eq!(
        paris
            .admin
            .add_peer(dry_run)
            .await
            .unwrap()
            .into_inner()
            .revision,
        0
    );

    let cases: [(&str, Change); 5] = [
        ("both clusters are named paris", |description| {
            description.name = "paris".to_owned();
        }),
        ("lyon and paris both have ID 1", |description| {
            description.id = 1;
        }),
        ("lyon has --max-clusters 511", |description| {
            description.max_clusters = 511;
        }),
        ("pod CIDR 10.1.128.0/17 of lyon overlaps", |description| {
            description.pod_cidrs = vec!["10.1.128.0/17".to_owned()];
        }),
        ("node IP 172.30.1.1 of lyon overlaps", |description| {
            description.node_addresses = vec!["172.30.1.1".to_owned()];
            description.node_cidrs = vec!["172.30.1.0/24".to_owned()];
        }),
    ];
    for (expected, change) in cases {
        // Conflicts of IDs and addresses are refused only if they cannot be translated.
        let mut description = DescribeClusterResponse {
            can_translate: false,
            ..good.clone()
        };
        change(&mut description);
        for dry_run in [true, false] {
            let status = add(&mut paris, description.clone(), &certificate, dry_run).await;
            assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
            assert!(
                status.message().contains(expected),
                "{status:?} should say {expected:?}"
            );
        }
    }
    let own = paris.describe().await;
    let same_ca = DescribeClusterResponse {
        ca_certificate: own.ca_certificate.clone(),
        ca_fingerprint: own.ca_fingerprint.clone(),
        ..good.clone()
    };
    assert!(
        add(&mut paris, same_ca, &certificate, false)
            .await
            .message()
            .contains("the same CA")
    );
    let forged = DescribeClusterResponse {
        ca_certificate: own.ca_certificate,
        ..good.clone()
    };
    assert_eq!(
        add(&mut paris, forged, &certificate, false).await.code(),
        Code::InvalidArgument
    );

    // Certificates for another key or cluster, or from another CA.
    let other_key = paris.certificate_from(&mut lyon).await;
    assert_eq!(
        add(&mut paris, good.clone(), &certificate, false)
            .await
            .code(),
        Code::FailedPrecondition
    );
    let own_user = lyon.certificate_from(&mut paris).await;
    let status = add(&mut paris, good.clone(), &own_user, false).await;
    assert!(
        status.message().contains("not signed by the CA"),
        "{status:?}"
    );
    assert_eq!(
        add(&mut paris, good.clone(), "none", false).await.code(),
        Code::InvalidArgument
    );

    let config = paris.keys("landbridge/config/peers/").await;
    assert_eq!(config, Vec::<String>::new());
    assert!(paris.keys("cilium/cache/").await.is_empty());
    assert!(!paris.key_file("lyon").exists());
    // The right certificate works at once.
    let request = AddPeerRequest {
        peer: Some(good),
        certificate: other_key,
        ..AddPeerRequest::default()
    };
    assert!(
        paris
            .admin
            .add_peer(request)
            .await
            .unwrap()
            .into_inner()
            .revision
            > 0
    );
    paris.confirm("lyon").await.unwrap();
    paris.wait_until_synced("lyon").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused_with_the_reason() {
    let mut paris = Cluster::start("paris", 1).await;
    for (peer, expected) in [
        ("paris", "own name"),
        ("Lyon", "cluster name \"Lyon\""),
        ("../x", "cluster name"),
        ("", "cluster name"),
    ] {
        let request = RequestCertificateRequest {
            peer: peer.to_owned(),
        };
        let status = paris.admin.request_certificate(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains(expected), "{status:?}");
        let request = SignCertificateRequest {
            is_lasting: false,
            peer: peer.to_owned(),
            certificate_request: "x".to_owned(),
        };
        assert!(
            paris
                .admin
                .sign_certificate(request)
                .await
                .unwrap_err()
                .message()
                .contains(expected)
        );
    }
    let request = SignCertificateRequest {
        is_lasting: false,
        peer: "lyon".to_owned(),
        certificate_request: "x".to_owned(),
    };
    let status = paris.admin.sign_certificate(request).await.unwrap_err();
    assert!(status.message().contains("PKCS #10"), "{status:?}");
    assert_eq!(
        paris.keys("landbridge/config/readers/").await,
        Vec::<String>::new()
    );
    let status = paris
        .admin
        .add_peer(AddPeerRequest::default())
        .await
        .unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::InvalidArgument, "the request has no peer")
    );
    assert_eq!(paris.confirm("lyon").await, Err(Code::NotFound));
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_a_peer_must_not_publish_are_refused_and_reported() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let pod = |ip: &str, host: &str, id: u32| {
        format!(r#"{{"IP":"{ip}","Mask":null,"HostIP":"{host}","ID":{id},"Key":0,"Metadata":""}}"#)
    };
    let (lyon_identity, paris_identity) = (2 * 65_536 + 300, 65_536 + 300);
    let records = [
        ("10.1.1.9", pod("10.1.1.9", "172.30.2.1", lyon_identity)),
        ("10.2.1.9", pod("10.2.1.9", "172.30.1.1", lyon_identity)),
        ("10.2.1.10", pod("10.2.1.10", "172.30.2.1", paris_identity)),
        ("10.2.1.11", pod("10.2.1.11", "172.30.2.1", 1)),
        ("10.2.1.12", "{".to_owned()),
        ("10.2.1.13", pod("10.2.1.13", "172.30.2.1", lyon_identity)),
    ];
    for (ip, value) in records {
        lyon.store
            .put(&format!("cilium/state/ip/v1/default/{ip}"), value, None)
            .await
            .unwrap();
    }
    wait_until_async("the valid record is copied", async || {
        paris
            .store
            .get("cilium/cache/ip/v1/lyon/10.2.1.13")
            .await
            .unwrap()
    })
    .await;
    assert_eq!(
        paris.keys("cilium/cache/ip/").await,
        [
            "cilium/cache/ip/v1/lyon/10.2.1.13",
            "cilium/cache/ip/v1/lyon/10.2.1.7"
        ]
    );
    let peer = wait_until_async("the refused records are counted", async || {
        paris
            .status()
            .await
            .peers
            .into_iter()
            .find(|peer| peer.refused == 5)
    })
    .await;
    for expected in [
        "not in the agreed",
        "overlaps 172.30.1.1/32 of cluster paris",
        "not one of cluster",
        "reserved identity 1",
        "not valid JSON",
    ] {
        assert!(
            peer.refusals
                .iter()
                .any(|refusal| refusal.contains(expected)),
            "{expected}: {:?}",
            peer.refusals
        );
    }
    assert!(
        paris
            .status()
            .await
            .problems
            .iter()
            .any(|problem| problem.contains("refused 5 of its records"))
    );
}

fn second_node(cluster: &Cluster) -> String {
    format!(
        "apiVersion: v1\nkind: Node\nmetadata: {{name: {0}2}}\nspec: {{podCIDR: 10.{1}.2.0/24}}\nstatus: \
         {{addresses: [{{type: InternalIP, address: 172.30.9.9}}]}}\n",
        cluster.name,
        cluster.args.cluster.cluster_id.unwrap()
    )
}

async fn change_node_cidrs(
    cluster: &mut Cluster,
    peer: &str,
    add: &[&str],
    remove: &[&str],
) -> Result<ChangeNodeCidrsResponse, Code> {
    let [add, remove] = [add, remove].map(|cidrs| cidrs.iter().map(ToString::to_string).collect());
    let request = ChangeNodeCidrsRequest {
        peer: peer.to_owned(),
        add,
        remove,
        force: false,
    };
    let changed = cluster.admin.change_node_cidrs(request).await;
    changed
        .map(tonic::Response::into_inner)
        .map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_has_nodes_only_where_an_administrator_allows_them() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    fs::write(lyon.manifest("node2.yaml"), second_node(&lyon)).unwrap();
    let refusal = "node address 172.30.9.9 is not in the node CIDRs of lyon";
    wait_until_async("the status names the address", async || {
        paris
            .status()
            .await
            .problems
            .iter()
            .any(|problem| problem.contains(refusal))
            .then_some(())
    })
    .await;
    assert_eq!(
        paris.keys("cilium/cache/nodes/").await,
        ["cilium/cache/nodes/v1/lyon/lyon1"]
    );

    // A renewal does not accept what the peer lists by now.
    assert_eq!(
        lyon.describe().await.node_cidrs,
        ["172.30.2.0/24", "172.30.9.0/24"]
    );
    connect(&mut paris, &mut lyon).await;
    assert_eq!(
        change_node_cidrs(&mut paris, "lyon", &[], &[])
            .await
            .unwrap()
            .node_cidrs,
        ["172.30.2.0/24"]
    );

    assert_eq!(
        change_node_cidrs(&mut paris, "lyon", &["172.30.9.9"], &[]).await,
        Err(Code::InvalidArgument)
    );
    assert_eq!(
        change_node_cidrs(&mut paris, "lyon", &[], &["172.30.9.0/24"]).await,
        Err(Code::NotFound)
    );
    change_node_cidrs(&mut paris, "lyon", &["172.30.9.0/28"], &[])
        .await
        .unwrap();
    wait_until_async("the node is copied", async || {
        paris
            .store
            .get("cilium/cache/nodes/v1/lyon/lyon2")
            .await
            .unwrap()
    })
    .await;
    let kept = change_node_cidrs(&mut paris, "lyon", &[], &["172.30.9.0/28"])
        .await
        .unwrap();
    assert_eq!(
        (kept.node_cidrs.len(), kept.refused_nodes),
        (2, vec!["172.30.9.9".to_owned()])
    );

    // The record of an older version gets the subnets of all nodes.
    let key = "landbridge/config/peers/lyon";
    let record = Peer::decode(key, &paris.store.get(key).await.unwrap().unwrap().value).unwrap();
    let old = Peer {
        node_cidrs: None,
        node_addresses: Vec::new(),
        ..record
    };
    paris.store.put(key, old.encode(), None).await.unwrap();
    wait_until_async("the CIDRs are derived", async || {
        (paris.status().await.peers[0].node_cidrs == ["172.30.2.0/24", "172.30.9.0/24"])
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_of_two_peers_keeps_a_node_address() {
    let mut paris = Cluster::start("paris", 1).await;
    let (mut lyon, mut nice) = (
        Cluster::start("lyon", 2).await,
        Cluster::start("nice", 3).await,
    );
    connect(&mut paris, &mut lyon).await;
    connect(&mut paris, &mut nice).await;
    for peer in ["lyon", "nice"] {
        change_node_cidrs(&mut paris, peer, &["172.30.9.0/24"], &[])
            .await
            .unwrap();
    }
    let copies = async |paris: &Cluster, names: &[&str]| {
        wait_until_async(&format!("paris has the nodes {names:?}"), async || {
            let keys = paris.keys("cilium/cache/nodes/v1/").await;
            let found = keys.iter().filter_map(|key| key.rsplit('/').next());
            found.eq(names.iter().copied()).then_some(())
        })
        .await;
    };
    fs::write(lyon.manifest("node2.yaml"), second_node(&lyon)).unwrap();
    copies(&paris, &["lyon1", "lyon2", "nice1"]).await;
    fs::write(nice.manifest("node2.yaml"), second_node(&nice)).unwrap();
    let refusal = "node address 172.30.9.9 belongs to a node of cluster lyon";
    let is_refused = async |paris: &mut Cluster| {
        wait_until_async(
            "the status says which cluster has the address",
            async || {
                let problems = paris.status().await.problems;
                problems
                    .iter()
                    .any(|problem| problem.contains(refusal))
                    .then_some(())
            },
        )
        .await;
    };
    is_refused(&mut paris).await;

    paris.stop().await;
    paris.restart().await;
    is_refused(&mut paris).await;
    copies(&paris, &["lyon1", "lyon2", "nice1"]).await;

    // The node registers again.
    fs::remove_file(lyon.manifest("node2.yaml")).unwrap();
    copies(&paris, &["lyon1", "nice1"]).await;
    fs::write(lyon.manifest("node2.yaml"), second_node(&lyon)).unwrap();
    copies(&paris, &["lyon1", "lyon2", "nice1"]).await;
    is_refused(&mut paris).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_shares_too_much_is_a_problem() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    // Few keys, but long ones.
    for number in 0..3 {
        let key = format!("landbridge/shared/{number}{}", "x".repeat(500_000));
        lyon.store.put(&key, "", None).await.unwrap();
    }
    wait_until_async("the status has the problem", async || {
        let problems = paris.status().await.problems;
        problems
            .into_iter()
            .find(|problem| problem.contains("too many keys below landbridge/shared/"))
    })
    .await;
}
