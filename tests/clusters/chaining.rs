//! Landbridge is installed behind the plugin `ptp`, beside kube-proxy.

use landbridge_lab::{Kubernetes, wait_until};
use serde_json::json;

use crate::helm::{WEB, clusterctl, import_image, install, kubectl};
use crate::migration::{ONLY_CLIENTS, stranger_is_served};

pub(super) fn policies_and_services_work(cluster: &Kubernetes) {
    import_image(cluster);
    cluster.apply(&[WEB, ONLY_CLIENTS].join("---")).unwrap();
    kubectl(cluster, "rollout status deployment/web --timeout=5m");
    let ranges = json!({"clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"], "clusterPoolIPv6PodCIDRList": ["fd10:1::/32"]});
    install(
        cluster,
        json!({"cni": {"chainingMode": "generic-veth"}, "ipam": {"operator": ranges}}),
    );
    assert!(
        stranger_is_served(cluster, "a2"),
        "a new pod reaches old ones"
    );
    wait_until("the old pods to be reported", || {
        clusterctl(cluster, "status")
            .is_err_and(|status| status.contains("pods were started without Landbridge"))
    });
    for deployment in [
        "deployment/web",
        "deployment/coredns --namespace=kube-system",
    ] {
        kubectl(cluster, &format!("rollout restart {deployment}"));
        kubectl(
            cluster,
            &format!("rollout status {deployment} --timeout=5m"),
        );
    }
    wait_until("no problems", || clusterctl(cluster, "status").is_ok());
    assert!(!stranger_is_served(cluster, "a2"));
    clusterctl(cluster, "connectivity test").unwrap();
}
