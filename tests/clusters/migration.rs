//! A cluster with the plugin `bridge` and kube-proxy moves to Landbridge, under load from pods and from outside.

use std::time::SystemTime;

use landbridge_demo::{Load, Requests};
use landbridge_lab::{Kubernetes, Programs, wait_until};
use serde_json::json;

use crate::helm::{WEB, clusterctl, import_image, install, kubectl, logs};

const NODES: [&str; 3] = ["a2", "a3", "a4"];
/// Each pod writes its requests to a file of its node.
const CLIENTS: &str = r#"
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: client}, spec: {selector: {matchLabels: {app: client}}, template: {
  metadata: {labels: {app: client}}, spec: {terminationGracePeriodSeconds: 1,
    volumes: [{name: node, hostPath: {path: /}}, {name: log, hostPath: {path: /var/log}}],
    containers: [{name: client, image: "landbridge.test/busybox:1",
      volumeMounts: [{name: node, mountPath: /node, readOnly: true}, {name: log, mountPath: /log}],
      command: [sh, -c, 'exec chroot /node /opt/landbridge/landbridge-demo load $WEB_SERVICE_HOST:80 --interval 100ms --timeout 5s
        >/log/$HOSTNAME.requests']}]}}}}
"#;
pub(super) const ONLY_CLIENTS: &str = "
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {podSelector: {matchLabels: {app: web}},
  ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}";

/// Returns the requests of all pods that have ever run on a node.
fn requests_of_pods(cluster: &Kubernetes, node: &str) -> Requests {
    let output = cluster
        .node_command(node, "sh")
        .unwrap()
        .args(["-c", "grep -h '}$' /var/log/*.requests"])
        .output()
        .unwrap();
    Requests::parse(&String::from_utf8(output.stdout).unwrap()).unwrap()
}

fn wait_for_more_requests(cluster: &Kubernetes) {
    let now = SystemTime::now();
    for node in NODES {
        wait_until("requests of each node", || {
            requests_of_pods(cluster, node).since(now).sent() >= 20
        });
    }
}

fn migrate(cluster: &Kubernetes, words: &str) -> String {
    let output = clusterctl(cluster, format!("migrate {words}").trim())
        .unwrap_or_else(|error| panic!("{error}\n{}", logs(cluster)));
    wait_for_more_requests(cluster);
    output
}

/// Starts a pod that no policy allows to call the service. Returns whether it gets an answer.
pub(super) fn stranger_is_served(cluster: &Kubernetes, node: &str) -> bool {
    cluster
        .apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: stranger}}, spec: {{nodeName: {node}, terminationGracePeriodSeconds: 0,
              containers: [{{name: stranger, image: 'landbridge.test/busybox:1'}}]}}}}"
        ))
        .unwrap();
    cluster
        .wait_for("condition=Ready", &["pod/stranger"])
        .unwrap();
    let web = kubectl(cluster, "get service web -o jsonpath={.spec.clusterIP}");
    let call = format!("timeout 3 wget -q -O- {web} || true");
    cluster
        .kubectl(&["exec", "stranger", "--", "sh", "-c", &call])
        .unwrap()
        .contains("web-")
}

pub(super) fn all_nodes_move(cluster: &Kubernetes) {
    import_image(cluster);
    cluster
        .apply(&WEB.replace(
            "ports: [{port: 80,",
            "type: NodePort, ports: [{nodePort: 30080, port: 80,",
        ))
        .unwrap();
    kubectl(cluster, "rollout status deployment/web --timeout=5m");
    cluster.apply(&[CLIENTS, ONLY_CLIENTS].join("---")).unwrap();
    kubectl(cluster, "rollout status daemonset/client --timeout=5m");
    wait_for_more_requests(cluster);
    let start = SystemTime::now();
    let outside = [2, 3, 4].map(|number| {
        let mut command = cluster
            .control_plane()
            .command(Programs::beside_this().unwrap().clusterctl())
            .unwrap();
        command.args([
            "demo",
            "load",
            &format!("172.30.1.{number}:30080"),
            "--interval=100ms",
            "--timeout=5s",
        ]);
        Load::start(cluster.control_plane(), command).unwrap()
    });

    let mut values = json!({
        "migration": {"enabled": true},
        "kubeProxyReplacement": false,
        "ipam": {"mode": "cluster-pool", "operator": {
            "clusterPoolIPv4PodCIDRList": ["10.200.0.0/16"], "clusterPoolIPv6PodCIDRList": ["fd10:c8::/32"],
        }},
        "tunnelPort": 8473,
        "apiserver": {"replicas": 1},
        "maxUnavailable": 3,
    });
    install(cluster, values.clone());
    assert!(migrate(cluster, "").contains("Next: clusterctl migrate node a2"));
    assert!(stranger_is_served(cluster, "a2"));
    assert!(
        clusterctl(cluster, "migrate node a2")
            .unwrap_err()
            .contains("default/stranger has no controller")
    );
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "none"},
        "spec": {"minAvailable": 9, "selector": {}}});
    cluster.apply(&budget.to_string()).unwrap();
    assert!(
        clusterctl(cluster, "migrate node a2 --force --timeout 5s")
            .unwrap_err()
            .contains("kubectl get pdb")
    );
    assert!(
        clusterctl(cluster, "migrate node a3")
            .unwrap_err()
            .contains("node a2 is partially migrated")
    );
    kubectl(cluster, "delete pdb none");
    migrate(cluster, "node a2 --force");
    assert!(
        clusterctl(cluster, "migrate finish")
            .unwrap_err()
            .contains("and 1 more are not migrated yet")
    );
    migrate(cluster, "node a3");
    let addresses = |node| {
        kubectl(
            cluster,
            &format!(
                "get pods -l app=client --field-selector=spec.nodeName={node} -o jsonpath={{..podIP}}"
            ),
        )
    };
    assert!(addresses("a2").starts_with("10.200."));
    migrate(cluster, "back a2");
    assert!(addresses("a2").starts_with("10.1."));
    migrate(cluster, "node --all");
    assert!(!stranger_is_served(cluster, "a2"));
    assert!(migrate(cluster, "finish").contains("all pods of all nodes use Landbridge"));
    let from_outside = outside.map(|load| load.requests().unwrap());

    values["migration"]["enabled"] = false.into();
    install(cluster, values);
    wait_for_more_requests(cluster);
    let from_pods = NODES.map(|node| requests_of_pods(cluster, node).since(start));
    let all = from_pods.iter().chain(&from_outside);
    all.clone().for_each(|requests| println!("{requests}"));
    assert_eq!(all.map(Requests::failed).sum::<usize>(), 0);
    let mut world = cluster.control_plane().command("curl").unwrap();
    assert!(
        !world
            .args(["-s", "-m", "2", "172.30.1.2:30080"])
            .status()
            .unwrap()
            .success(),
        "all policies are enforced"
    );
    wait_until("no problems", || clusterctl(cluster, "status").is_ok());
}
