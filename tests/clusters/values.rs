//! One installation by Helm with an external etcd, agents that read peers themselves, encryption, zones and a foreign CRD.

use std::collections::BTreeSet;
use std::time::Duration;

use landbridge_api::policy_crds::POLICY_CRDS;
use landbridge_lab::{Deployment, Etcd, Kubernetes, Lab, frames, try_wait_until};
use serde_json::json;

use crate::certificates::write_certificates;
use crate::helm::{APISERVERS, NAMESPACE, clusterctl, import_image, install, kubectl, logs};
use crate::peer;

const ZONES: [(&str, &str); 5] = [
    ("a2", "x"),
    ("a3", "x"),
    ("a4", "x"),
    ("a5", "y"),
    ("a6", "z"),
];
const MARKER: &str = "-secret-";
const FOREIGN_CRD: &str = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: ciliumcidrgroups.cilium.io},
  spec: {group: cilium.io, scope: Cluster, names: {kind: CiliumCIDRGroup, plural: ciliumcidrgroups},
    versions: [{name: v2, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object}}}}}]}}";
/// The service has backends only in the peer.
const PODS: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop, annotations: {service.cilium.io/global: "true"}},
  spec: {ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: client}, spec: {nodeName: a2, containers: [{name: main, image: "landbridge.test/busybox:1"}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: server}, spec: {nodeName: a3, containers: [{name: main, image: "landbridge.test/busybox:1",
  command: [sh, -c, "echo -secret- >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"], readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}}]}}
"#;

pub(super) fn take_effect(lab: &Lab, cluster: &Kubernetes) {
    import_image(cluster);
    for (node, zone) in ZONES {
        kubectl(
            cluster,
            &format!("label node {node} topology.kubernetes.io/zone={zone}"),
        );
    }
    let folder = tempfile::tempdir().unwrap();
    let [ca, certificate, key] = &write_certificates(folder.path());
    let flags = [
        "--client-cert-auth",
        "--trusted-ca-file",
        ca,
        "--cert-file",
        certificate,
        "--key-file",
        key,
    ];
    let _etcd =
        Etcd::start_cluster_on(std::slice::from_ref(cluster.control_plane()), &flags).unwrap();
    kubectl(cluster, "create namespace landbridge-system");
    let files = format!(
        "--from-file=etcd-client-ca.crt={ca},etcd-client.crt={certificate},etcd-client.key={key}"
    );
    kubectl(
        cluster,
        &format!("create secret generic landbridge-etcd-secrets {NAMESPACE} {files}"),
    );
    // Helm must leave it as it is.
    cluster.apply(FOREIGN_CRD).unwrap();
    let ranges = json!({"clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"], "clusterPoolIPv6PodCIDRList": ["fd10:1::/32"]});
    install(
        cluster,
        json!({
            "ipam": {"operator": ranges},
            "k8sServiceHost": "auto",
            "etcd": {"enabled": true, "endpoints": ["https://172.30.1.1:2479"]},
            "clustermesh": {"apiserver": {"kvstoremesh": {"enabled": false}}},
            "encryption": {"enabled": true, "type": "wireguard"},
        }),
    );

    let nodes = kubectl(
        cluster,
        &format!("get pods {NAMESPACE} {APISERVERS} -o jsonpath={{..spec.nodeName}}"),
    );
    let zones: BTreeSet<_> = ZONES
        .iter()
        .filter(|(node, _)| nodes.contains(node))
        .map(|(_, zone)| zone)
        .collect();
    assert_eq!(zones.len(), 3, "{nodes}");
    let data = cluster
        .node_command("a6", "ls")
        .unwrap()
        .arg("/var/lib/landbridge/apiserver")
        .output()
        .unwrap();
    let data = String::from_utf8(data.stdout).unwrap();
    assert!(data.contains("pki") && !data.contains("store"), "{data}");
    expect(cluster, "the CRD to be reported", || {
        clusterctl(cluster, "status")
            .is_err_and(|status| status.contains("lacks spec.externalCIDRs"))
    });
    cluster.apply(POLICY_CRDS[2]).unwrap();

    cluster.apply(PODS).unwrap();
    cluster
        .wait_for("condition=Ready", &["pod/client", "pod/server"])
        .unwrap();
    traffic_between_nodes_is_encrypted(lab, cluster);
    let peer = peer::connect(lab, cluster);
    // The kubelet has backed off from the volumes of this pod while the node had no network, for up to two minutes.
    kubectl(
        cluster,
        "rollout status deployment/coredns --namespace=kube-system --timeout=5m",
    );
    assert!(
        clusterctl(cluster, "connectivity test a")
            .unwrap()
            .contains("encryption")
    );
    agents_follow_the_peer_without_apiservers(cluster, &peer);
}

fn expect(cluster: &Kubernetes, what: &str, condition: impl FnMut() -> bool) {
    try_wait_until(what, Duration::from_mins(2), condition)
        .unwrap_or_else(|error| panic!("{error}\n{}", logs(cluster)));
}

/// Whether the client gets this text from an address.
fn gets(cluster: &Kubernetes, address: &str, text: &str) -> bool {
    let command = [
        "exec",
        "client",
        "--",
        "timeout",
        "2",
        "wget",
        "-qO-",
        &format!("http://{address}"),
    ];
    cluster
        .kubectl(&command)
        .is_ok_and(|page| page.contains(text))
}

fn traffic_between_nodes_is_encrypted(lab: &Lab, cluster: &Kubernetes) {
    let server = kubectl(cluster, "get pod server -o jsonpath={.status.podIP}:8080");
    // The output of `kubectl exec` also crosses the network, but not at the server's node.
    let (node, file) = (lab.host("a3").unwrap(), lab.data().join("uplink.pcap"));
    let capture = node.capture("eth0", &file).unwrap();
    expect(cluster, "an answer", || gets(cluster, &server, MARKER));
    assert!(capture.stop().unwrap().packets > 0);
    let has_marker = |frame: &Vec<u8>| {
        frame
            .windows(MARKER.len())
            .any(|part| part == MARKER.as_bytes())
    };
    assert!(!frames(&file).unwrap().iter().any(has_marker));
}

fn agents_follow_the_peer_without_apiservers(cluster: &Kubernetes, peer: &Deployment) {
    let web = kubectl(
        cluster,
        "get service web --namespace=shop -o jsonpath={.spec.clusterIP}",
    );
    expect(cluster, "the peer to answer", || {
        gets(cluster, &web, "web-b")
    });
    kubectl(
        cluster,
        &format!("scale deployment/landbridge-apiserver {NAMESPACE} --replicas=0"),
    );
    expect(cluster, "no apiservers", || {
        kubectl(
            cluster,
            &format!("get pods {NAMESPACE} {APISERVERS} -o name"),
        )
        .is_empty()
    });
    let manifest = std::fs::read_to_string(
        landbridge_demo::guides::repository().join("deploy/demo/b/web.yaml"),
    )
    .unwrap();
    peer.apply("web.yaml", &manifest.replace("app: web", "app: nothing"))
        .unwrap();
    expect(cluster, "the backends to be gone", || {
        !gets(cluster, &web, "web-b")
    });
    peer.apply("web.yaml", &manifest).unwrap();
    expect(cluster, "the backends to return", || {
        gets(cluster, &web, "web-b")
    });
}
