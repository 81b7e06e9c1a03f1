//! Nodes are replaced below an installation by Helm, without a command to Landbridge.
//!
//! Node a2 stays, and has only the client. The others come and go.

use std::time::{Duration, Instant, SystemTime};

use landbridge_demo::{Load, Request};
use landbridge_lab::{Deployment, Kubernetes, Lab, WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

use crate::helm::{APISERVERS, NAMESPACE, WEB, clusterctl, import_image, install, kubectl, logs};
use crate::peer;

/// Kubernetes needs a minute to delete the pods of a deleted node, and another to update a volume.
const TIMEOUT: Duration = Duration::from_mins(5);
const CLIENT: &str = r#"
{apiVersion: v1, kind: Pod, metadata: {name: client}, spec: {nodeName: a2, volumes: [{name: node, hostPath: {path: /}}],
  containers: [{name: client, image: "landbridge.test/busybox:1", volumeMounts: [{name: node, mountPath: /node, readOnly: true}]}]}}
"#;

fn values() -> Value {
    json!({
        "ipam": {"operator": {"clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"], "clusterPoolIPv6PodCIDRList": ["fd10:1::/32"]}},
        "k8sServiceHost": "auto",
        "kubeProxyReplacement": "strict",
        "bpf": {"masquerade": false, "lbMapMax": 131_072},
        "operator": {"replicas": 1},
        "hubble": {"ui": {"enabled": true}},
    })
}

fn members(cluster: &Kubernetes) -> Value {
    let text = kubectl(
        cluster,
        &format!(
            "get configmap landbridge-members {NAMESPACE} -o jsonpath={{.data.members\\.json}}"
        ),
    );
    serde_json::from_str(&text).unwrap()
}

/// Waits until these nodes have the members of the store, and all pods run. Returns the generation of the store.
fn wait_for_members(cluster: &Kubernetes, nodes: [&str; 3]) -> Value {
    let found = try_wait_until(&format!("members on {nodes:?}"), TIMEOUT, || {
        Some(members(cluster))
            .filter(|record| record["members"].as_object().unwrap().keys().eq(nodes))
    });
    let record = found.unwrap_or_else(|error| panic!("{error}\n{}", logs(cluster)));
    for workload in [
        "deployment/landbridge-apiserver",
        "daemonset/landbridge-agent",
    ] {
        kubectl(
            cluster,
            &format!("rollout status {workload} {NAMESPACE} --timeout=5m"),
        );
    }
    println!("members: {nodes:?}, generation {}", record["generation"]);
    record["generation"].clone()
}

/// Returns the first event of the map with a status, through the port at which a port-forward arrives.
fn the_map(cluster: &Kubernetes) -> String {
    let pod = kubectl(
        cluster,
        &format!("get pods {NAMESPACE} {APISERVERS} --field-selector=spec.nodeName=a3 -o name"),
    );
    let log = kubectl(
        cluster,
        &format!("logs {NAMESPACE} {} --container=map", pod.trim()),
    );
    let token = log.split_once("#token=").unwrap().1.trim();
    let script = format!(
        "curl -sN -m 20 -H 'Authorization: Bearer {token}' http://127.0.0.1:8800/events | grep -m1 nodes"
    );
    let output = cluster
        .node_command("a3", "sh")
        .unwrap()
        .args(["-c", &script])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn remove(cluster: &mut Kubernetes, node: &str) {
    cluster.kill_node(node).unwrap();
    kubectl(cluster, &format!("delete node {node}"));
}

fn add(cluster: &mut Kubernetes, node: &str) {
    cluster
        .apply(&format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {node}}}}}"
        ))
        .unwrap();
    // As a cloud does.
    let unavailable =
        r#"{"status":{"conditions":[{"type":"NetworkUnavailable","status":"True"}]}}"#;
    kubectl(
        cluster,
        &format!("patch node {node} --subresource=status --patch={unavailable}"),
    );
    cluster.start_node(node).unwrap();
}

/// Waits until the peer has the records of a new node, and reaches it.
fn wait_for_peer(lab: &Lab, cluster: &Kubernetes, peer: &Deployment, node: &str) {
    let (address, config) = (
        format!("172.30.1.{}", &node[1..]),
        lab.data().join("peer.yaml"),
    );
    std::fs::write(
        &config,
        format!("clusters: [{{name: b, admin: {:?}}}]", peer::target(peer)),
    )
    .unwrap();
    let is_known = format!(
        "bpf ipcache list b/b1 {address} --config {}",
        config.display()
    );
    try_wait_until("the peer to follow", TIMEOUT, || {
        clusterctl(cluster, &is_known).and_then(|text| {
            if text.contains(&format!("\n{address}")) {
                Ok(())
            } else {
                Err(text)
            }
        })?;
        clusterctl(cluster, &format!("status {}", peer::target(peer)))
    })
    .unwrap();
}

pub(super) fn all_nodes_are_replaced(lab: &Lab, cluster: &mut Kubernetes) {
    import_image(cluster);
    for spare in ["a6", "a7", "a8"] {
        remove(cluster, spare);
    }
    kubectl(cluster, "taint node a2 client:NoSchedule");
    let notes = install(cluster, values());
    assert!(
        notes.contains("no effect in Landbridge: bpf.masquerade, operator\n"),
        "{notes}"
    );
    let first = wait_for_members(cluster, ["a3", "a4", "a5"]);
    assert!(the_map(cluster).contains(r#""cluster":"a""#));
    cluster.apply(&[WEB, CLIENT].join("---")).unwrap();
    kubectl(cluster, "rollout status deployment/web --timeout=5m");
    cluster
        .wait_for("condition=Ready", &["pod/client"])
        .unwrap();
    let web = kubectl(cluster, "get service web -o jsonpath={.spec.clusterIP}:80");
    let command = format!(
        "exec client -- chroot /node /opt/landbridge/landbridge-demo load {web} --interval 50ms --timeout 10s"
    );
    let command = cluster
        .kubectl_command(&command.split(' ').collect::<Vec<_>>())
        .unwrap();
    let load = Load::start(cluster.control_plane(), command).unwrap();
    let is_served = || {
        let now = SystemTime::now();
        load.wait_until("answers", TIMEOUT, |seen| {
            seen.time_to_settle(now, Some("a"), 50)
        })
        .unwrap();
    };
    is_served();
    let peer = peer::connect(lab, cluster);

    for (old, new, nodes) in [
        ("a3", "a6", ["a4", "a5", "a6"]),
        ("a4", "a7", ["a5", "a6", "a7"]),
        ("a5", "a8", ["a6", "a7", "a8"]),
    ] {
        add(cluster, new);
        for condition in ["condition=Ready", "condition=NetworkUnavailable=False"] {
            cluster.wait_for(condition, &["node", new]).unwrap();
        }
        kubectl(
            cluster,
            &format!("drain {old} --ignore-daemonsets --delete-emptydir-data --timeout=5m"),
        );
        remove(cluster, old);
        assert_eq!(wait_for_members(cluster, nodes), first);
        wait_for_peer(lab, cluster, &peer, new);
    }
    is_served();
    let requests = load.requests().unwrap();
    println!("while all nodes were replaced: {requests}");
    let failed = requests.iter().filter(|request| request.answer().is_none());
    let times: Vec<_> = failed.map(Request::sent_at).collect();
    assert!(
        times.is_empty(),
        "requests failed at {times:?}\n{}",
        logs(cluster)
    );

    // Two of three fail.
    let identities = || {
        kubectl(
            cluster,
            &format!(
                "get configmaps {NAMESPACE} --selector=landbridge.io/backup -o jsonpath={{..data}}"
            ),
        )
    };
    let before = identities();
    for node in ["a6", "a7"] {
        cluster.kill_node(node).unwrap();
    }
    let readiness = format!(
        "get pods {NAMESPACE} {APISERVERS} -o jsonpath={{..conditions[?(@.type=='Ready')].status}}"
    );
    try_wait_until("no apiserver to be ready", WAIT_TIMEOUT, || {
        !kubectl(cluster, &readiness).contains("True")
    })
    .unwrap();
    // Longer than a replica waits before it rebuilds the store.
    let end = Instant::now() + Duration::from_secs(30);
    try_wait_until("the store to wait", WAIT_TIMEOUT, || {
        assert_eq!(
            members(cluster)["generation"],
            first,
            "the nodes are only unreachable"
        );
        Instant::now() >= end
    })
    .unwrap();
    kubectl(cluster, "delete node a6 a7");
    let second = try_wait_until("a rebuild", TIMEOUT, || {
        Some(members(cluster)["generation"].clone()).filter(|now| *now != first)
    })
    .unwrap();
    // They have the data of the former generation.
    add(cluster, "a3");
    add(cluster, "a4");
    assert_eq!(
        wait_for_members(cluster, ["a3", "a4", "a8"]),
        second,
        "it is rebuilt once"
    );
    wait_for_peer(lab, cluster, &peer, "a4");
    kubectl(cluster, "rollout restart deployment/web");
    kubectl(cluster, "rollout status deployment/web --timeout=5m");
    is_served();
    let after = kubectl(
        cluster,
        &format!(
            "get configmaps {NAMESPACE} --selector=landbridge.io/backup -o jsonpath={{..data}}"
        ),
    );
    let identities = before
        .split("\\\",")
        .filter(|record| record.contains("k8s:app=web"));
    assert!(
        identities
            .map(|record| assert!(
                after.contains(record.trim_end_matches(['}', '"', '\\'])),
                "{record}: {after}"
            ))
            .count()
            > 0,
        "{before}"
    );
}
