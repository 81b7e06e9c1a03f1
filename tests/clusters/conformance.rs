//! A short selection of the cases in Kubernetes' own network tests. `cargo xtask soak kubernetes` runs all of them.

use landbridge_lab::{Kubernetes, wait_until};
use serde_json::{Value, json};

use super::pods::{pods, reaches};

pub(super) fn network_policies_are_enforced(cluster: &Kubernetes) {
    let (client, webs) = (pods(cluster, "client").remove(0), pods(cluster, "web"));
    let server = format!("{}:8080", webs[1].address);
    cluster
        .kubectl(&["label", "pod", &webs[1].name, "role=server"])
        .unwrap();
    let allow = |peer: Value| {
        let spec = json!({
            "podSelector": {"matchLabels": {"role": "server"}},
            "ingress": [{"from": [peer], "ports": [{"port": "http"}]}],
        });
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"}, "spec": spec,
        });
        cluster.apply(&policy.to_string()).unwrap();
    };
    let by_labels = json!({"podSelector": {"matchLabels": {"app": "client"}}});
    let by_address =
        json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": [format!("{}/32", client.address)]}});
    for (peer, allowed, denied) in [
        (by_labels, &client, &webs[0]),
        (by_address, &webs[0], &client),
    ] {
        allow(peer);
        wait_until(&format!("only {} to be allowed", allowed.name), || {
            reaches(cluster, allowed, &server) && !reaches(cluster, denied, &server)
        });
    }
    cluster
        .kubectl(&["delete", "networkpolicy", "web"])
        .unwrap();
    wait_until("the client to be allowed again", || {
        reaches(cluster, &client, &server)
    });
}

pub(super) fn services_of_another_proxy_are_not_served(cluster: &Kubernetes) {
    let client = pods(cluster, "client").remove(0);
    let service = cluster
        .kubectl(&[
            "get",
            "service",
            "balanced",
            "--output=jsonpath={.spec.clusterIP}:80",
        ])
        .unwrap();
    wait_until("the service to answer", || {
        reaches(cluster, &client, &service)
    });
    cluster
        .kubectl(&[
            "label",
            "service",
            "balanced",
            "service.kubernetes.io/service-proxy-name=other",
        ])
        .unwrap();
    wait_until("the service to be left alone", || {
        !reaches(cluster, &client, &service)
    });
}
