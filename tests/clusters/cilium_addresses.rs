//! An installation by Helm with the values of a typical Cilium user, and with Cilium's objects for load
//! balancer addresses.

use landbridge_lab::{Kubernetes, Lab, wait_until};
use serde_json::json;

use crate::helm::{APISERVERS, NAMESPACE, import_image, install, kubectl};

const SHARED_IP: &str = "172.30.1.190";

/// Stands for the static pod in which Helm looks up the pod CIDRs. The lab's control plane is not on a node.
const CONTROLLER_MANAGER: &str = r#"
{apiVersion: v1, kind: Pod, metadata: {name: kube-controller-manager, namespace: kube-system, labels: {component: kube-controller-manager}},
  spec: {schedulerName: none, hostNetwork: true, containers: [{name: main, image: "landbridge.test/busybox:1",
    command: [kube-controller-manager, "--cluster-cidr=10.1.0.0/16,fd10:1::/32"]}]}}
"#;

/// Two services that share the only address of a pool.
const OBJECTS: &str = r#"
{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {name: lan}, spec: {blocks: [{cidr: 172.30.1.190/32}]}}
---
{apiVersion: cilium.io/v2alpha1, kind: CiliumL2AnnouncementPolicy, metadata: {name: lan},
  spec: {loadBalancerIPs: true, interfaces: ["^eth[0-9]+"], nodeSelector: {matchLabels: {kubernetes.io/os: linux}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}, spec: {containers: [{name: main, image: "landbridge.test/busybox:1",
  command: [sh, -c, "echo hello >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: first, annotations: {lbipam.cilium.io/sharing-key: web}},
  spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: second, annotations: {lbipam.cilium.io/sharing-key: web}},
  spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 81, targetPort: 8080}]}}
"#;

pub(super) fn work_unchanged(_: &Lab, cluster: &Kubernetes) {
    import_image(cluster);
    cluster.apply(CONTROLLER_MANAGER).unwrap();
    let notes = install(
        cluster,
        json!({
            "ipam": {"mode": "kubernetes"},
            "k8sServiceHost": "auto",
            "loadBalancer": {"algorithm": "maglev"},
            "enableIPv4BIGTCP": true,
            "egressGateway": {"enabled": false},
            "localRedirectPolicies": {"enabled": true},
        }),
    );
    assert!(
        notes.contains("enableIPv4BIGTCP, localRedirectPolicies, egressGateway"),
        "{notes}"
    );

    cluster.apply(OBJECTS).unwrap();
    both_services_answer(cluster);
    wait_for_condition(cluster, "l2announcement/lan", "True");

    let typing_error = r#"{"spec":{"blocks":[{"cidr":"172.30.1.190/33"}]}}"#;
    kubectl(
        cluster,
        &format!("patch ippool/lan --type=merge --patch={typing_error}"),
    );
    wait_for_condition(cluster, "ippool/lan", "invalid address range");

    // New apiservers have never seen the valid pool.
    kubectl(cluster, &format!("delete pods {NAMESPACE} {APISERVERS}"));
    kubectl(cluster, "delete service first");
    wait_until("the nodes to have the new state", || !answers(cluster, 80));
    assert!(answers(cluster, 81));
}

fn both_services_answer(cluster: &Kubernetes) {
    for port in [80, 81] {
        wait_until("an answer at the shared address", || answers(cluster, port));
    }
}

/// Calls the shared address from the host of the control plane, which is in the network of the nodes.
fn answers(cluster: &Kubernetes, port: u16) -> bool {
    let call = format!("curl --silent --noproxy '*' --max-time 3 http://{SHARED_IP}:{port}/");
    let answer = cluster.control_plane().shell(&call);
    answer.is_ok_and(|text| text.contains("hello"))
}

fn wait_for_condition(cluster: &Kubernetes, object: &str, text: &str) {
    wait_until(&format!("a condition of {object} with {text:?}"), || {
        let request = format!("get {object} --output=jsonpath={{.status.conditions}}");
        kubectl(cluster, &request).contains(text)
    });
}
