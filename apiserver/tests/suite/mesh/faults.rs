//! Faults for drills: what the apiserver refuses, and which nodes it reports.

use landbridge_api::faults::faults_client::FaultsClient;
use landbridge_api::faults::{
    Effect, Fault, InjectRequest, ListRequest, Remote, RemoveRequest, StoreLeader, fault::Target,
};
use tonic::Code;

use super::cluster::{Cluster, connect};

fn request(target: Target) -> InjectRequest {
    let effect = matches!(target, Target::Remote(_)).then(|| Effect {
        loss: 1000,
        ..Effect::default()
    });
    let fault = Some(Fault {
        id: "drill".to_owned(),
        target: Some(target),
        effect,
    });
    InjectRequest {
        fault,
        lease_millis: 5000,
        dry_run: false,
    }
}

fn remote(cluster: &str, node: &str, service: &str) -> InjectRequest {
    let [cluster, node, service] = [cluster, node, service].map(str::to_owned);
    request(Target::Remote(Remote {
        cluster,
        node,
        service,
    }))
}

#[tokio::test]
async fn targets_are_checked_and_nodes_without_an_agent_are_named() {
    let (mut paris, mut nice) = (
        Cluster::start("paris", 1).await,
        Cluster::start("nice", 2).await,
    );
    connect(&mut paris, &mut nice).await;
    let socket = format!("unix:{}", paris.args.admin.admin_socket.display());
    let mut faults = FaultsClient::connect(socket).await.unwrap();
    for (request, code, expected) in [
        (remote("lyon", "", ""), Code::NotFound, "no peer lyon"),
        (
            remote("nice", "paris1", ""),
            Code::NotFound,
            "cluster nice has no node paris1; it has nice1",
        ),
        (remote("paris", "x", ""), Code::NotFound, "it has paris1"),
        (
            remote("nice", "", "shop/nothing"),
            Code::FailedPrecondition,
            "shop/nothing",
        ),
        (
            remote("nice", "", "cart"),
            Code::InvalidArgument,
            "NAMESPACE/NAME",
        ),
        (
            InjectRequest {
                lease_millis: 0,
                ..remote("nice", "", "")
            },
            Code::InvalidArgument,
            "the lease",
        ),
        (
            request(Target::StoreLeader(StoreLeader {})),
            Code::FailedPrecondition,
            "at least 3",
        ),
    ] {
        let error = faults.inject(request).await.unwrap_err();
        assert!(
            error.code() == code && error.message().contains(expected),
            "{error:?}"
        );
    }
    for request in [
        remote("nice", "nice1", ""),
        remote("nice", "", "shop/cart"),
        remote("paris", "", "shop/cart"),
    ] {
        let missing = faults
            .inject(request)
            .await
            .unwrap()
            .into_inner()
            .missing_nodes;
        let [node] = &missing[..] else {
            panic!("{missing:?}")
        };
        assert!(
            node.node == "paris1" && node.reason.contains("does not respond"),
            "{node:?}"
        );
    }
    assert_eq!(
        faults
            .list(ListRequest {})
            .await
            .unwrap()
            .into_inner()
            .faults,
        []
    );
    assert!(
        !faults
            .remove(RemoveRequest {
                id: "drill".to_owned(),
                stop: false
            })
            .await
            .unwrap()
            .into_inner()
            .removed
    );
}
