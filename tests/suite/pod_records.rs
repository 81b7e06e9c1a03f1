//! Nodes and clusters that read only the pods of other clusters that they need, as in a large mesh.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use landbridge_bpf_loader::PinnedIpcache;
use landbridge_demo::{Load, Mesh, Requests, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Deployment, Flags, RunningPod, try_wait_until, wait_until};
use serde_json::{Value, json};

use crate::two_clusters::{Credentials, both_clusters_answer_for_a_global_service, start_with};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Further pods of cluster b, each with its own namespace and its address.
const DECLARED_PODS: [(&str, &str); 5] = [
    ("asked", "10.2.1.201"),
    ("named", "10.2.1.202"),
    ("allowed", "10.2.1.203"),
    ("late", "10.2.1.204"),
    ("unused", "10.2.1.205"),
];

/// Allows the clients of cluster a to call only the pods `web` of cluster b.
const EGRESS_POLICY: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: to-web, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: client}}
  egress:
    - toEndpoints:
        - matchLabels: {app: web, io.cilium.k8s.policy.cluster: b}
";

/// Connects to a service until a pod of cluster b answers, and then waits for that connection to end.
const IDLE_CLIENT: &str = r#"
until [[ $response == *'"cluster":"b"'* ]]; do
  exec 3<>"/dev/tcp/$SERVICE"
  printf 'GET / HTTP/1.1\r\nHost: web\r\n\r\n' >&3
  read -r -d '}' -u 3 response
done
echo idle
cat <&3
"#;

#[test]
fn nodes_read_the_pods_that_their_policies_and_traffic_need() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let flags = Flags {
        agents: &["--pod-records", "needed"],
        apiservers: &[],
    };
    let mut mesh = start_with("records", flags);
    clusterctl(&mesh, &["connect", "a", "b"]);

    // Only the pod `vault` on node b2 has a policy, which selects the clients of cluster a.
    assert_eq!(known_pods(&mesh, "b2", &mesh.a), ["client-a1", "client-a2"]);
    for (node, peer) in [("a1", &mesh.b), ("a2", &mesh.b), ("b1", &mesh.a)] {
        assert_eq!(known_pods(&mesh, node, peer), [""; 0], "{node}");
    }

    the_first_flow_to_a_pod_has_its_name_and_labels(&mesh);
    why_finds_a_pod_that_the_node_has_not_read(&mesh);
    a_policy_keeps_its_pods_while_the_agent_restarts(&mut mesh);
    an_idle_connection_to_a_deleted_backend_is_closed(&mut mesh);
}

#[test]
fn clusters_copy_the_pods_that_their_policies_services_and_nodes_need() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let needed = &["--pod-records", "needed"];
    let flags = Flags {
        agents: needed,
        apiservers: needed,
    };
    let mut mesh = start_with("copies", flags);
    for (namespace, address) in DECLARED_PODS {
        declare_pod(&mesh.b, namespace, address);
    }
    clusterctl(&mesh, &["connect", "a", "b"]);

    // The namespace `shop` has a global service, which any node may call at any time.
    wait_until("the pods of the namespace shop", || {
        is_copied_to_a(&mesh, server(&mesh, "web-b1").ip())
    });
    assert_eq!(mesh.status("a").unwrap()["peers"][0]["isPartial"], true);
    assert_eq!(copied_namespaces(&mesh), [""; 0]);
    both_clusters_answer_for_a_global_service(&mesh);

    a_question_on_any_node_fetches_a_pod(&mesh);
    a_policy_fetches_its_pods_before_any_node_needs_them(&mesh);
    the_copy_stays_when_another_replica_takes_over(&mut mesh);
    the_copy_stays_while_the_apiservers_restart(&mut mesh);
    no_request_fails_while_the_reader_rebuilds_its_store(&mut mesh);
    status_says_when_a_policy_lacks_the_pods_of_an_unreachable_peer(&mut mesh);

    clusterctl(&mesh, &["disconnect", "a", "b", "--force"]);
    wait_until("the copy to be deleted", || {
        keys_in_a(&mesh, "cilium/cache/").is_empty()
    });
}

/// Publishes a pod `db` on the first node of `cluster`. Nothing runs there.
fn declare_pod(cluster: &Deployment, namespace: &str, address: &str) {
    let node = cluster.nodes().next().unwrap().name();
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": namespace, "name": "db", "labels": {"app": namespace}},
        "spec": {"nodeName": node, "containers": [{"name": "main", "image": "none"}]},
        "status": {"phase": "Running", "podIPs": [{"ip": address}]},
    });
    let file = format!("db-in-{namespace}.yaml");
    cluster.apply(&file, &pod.to_string()).unwrap();
}

/// Lets the pods `app` of cluster a call only the pod that [`declare_pod`] has put into `namespace` of
/// cluster b. The policy selects that pod by its label, so only identities tell its namespace.
fn allow_only_declared_pod(mesh: &Mesh, app: &str, namespace: &str) {
    let peer = json!({
        "matchLabels": {"app": namespace, "io.cilium.k8s.policy.cluster": "b"},
        "matchExpressions": [{"key": "io.kubernetes.pod.namespace", "operator": "Exists"}],
    });
    let policy = json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": "shop", "name": format!("to-{namespace}")},
        "spec": {
            "endpointSelector": {"matchLabels": {"app": app}},
            "egress": [{"toEndpoints": [peer]}],
        },
    });
    let file = format!("to-{namespace}.yaml");
    mesh.a.apply(&file, &policy.to_string()).unwrap();
}

/// Returns the trace of a connection to a declared pod. It fails on the pod's node, where nothing runs.
fn why(mesh: &Mesh, client: &str, server: &str) -> String {
    let mut command = mesh.clusterctl(&["why", client, server]).unwrap();
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

fn keys_in_a(mesh: &Mesh, prefix: &str) -> Vec<String> {
    let args = ["get", "--prefix", "--keys-only", prefix];
    let admin = Credentials::admin(&mesh.a);
    let output = wait_until("the store to answer", || admin.etcdctl(&mesh.a, &args));
    output.split_whitespace().map(str::to_owned).collect()
}

fn is_copied_to_a(mesh: &Mesh, address: impl Display) -> bool {
    let key = format!("cilium/cache/ip/v1/b/{address}");
    keys_in_a(mesh, &key).contains(&key)
}

/// Returns the namespaces of the [`DECLARED_PODS`] that cluster a has copied.
fn copied_namespaces(mesh: &Mesh) -> Vec<&'static str> {
    let pods = DECLARED_PODS.into_iter();
    let copied = pods.filter(|(_, address)| is_copied_to_a(mesh, address));
    copied.map(|(namespace, _)| namespace).collect()
}

/// Each node watches one of three replicas, of which only one writes the copies.
fn a_question_on_any_node_fetches_a_pod(mesh: &Mesh) {
    let by_address = format!("{}:80", DECLARED_PODS[0].1);
    let answer = why(mesh, "a/shop/client-a1", &by_address);
    assert!(answer.contains("asked/db"), "{answer}");

    why(mesh, "a/shop/client-a2", "b/named/db:80");
    assert_eq!(copied_namespaces(mesh), ["asked", "named"]);
}

fn a_policy_fetches_its_pods_before_any_node_needs_them(mesh: &Mesh) {
    allow_only_declared_pod(mesh, "nightly-job", "allowed");
    wait_until("the policy's pods", || {
        copied_namespaces(mesh) == ["asked", "named", "allowed"]
    });
}

fn the_copy_stays_when_another_replica_takes_over(mesh: &mut Mesh) {
    let copies_before = copies_with_revisions(mesh);
    let first = wait_until("a replica to publish", || publisher_of_a(mesh));

    mesh.a.kill_replica(&first).unwrap();
    wait_until("another replica to publish", || {
        publisher_of_a(mesh).is_some_and(|publisher| publisher != first)
    });
    mesh.a.restart_replica(&first).unwrap();

    declare_pod(&mesh.b, "shop", "10.2.1.98");
    wait_until("the new publisher to follow cluster b", || {
        is_copied_to_a(mesh, "10.2.1.98")
    });
    assert_eq!(copies_with_revisions(mesh), copies_before);
}

/// Returns the name of the replica that writes the records of cluster a.
fn publisher_of_a(mesh: &Mesh) -> Option<String> {
    let status = mesh.status("a").ok()?;
    let mut replicas = status["replicas"].as_array()?.iter();
    let publisher = replicas.find(|replica| replica["publisher"] == true)?;

    Some(publisher["name"].as_str()?.to_owned())
}

/// The nodes have forgotten their questions, so only the store knows that they were asked.
fn the_copy_stays_while_the_apiservers_restart(mesh: &mut Mesh) {
    for index in 0..2 {
        mesh.a.restart_agent(index).unwrap();
    }
    let copies_before = copies_with_revisions(mesh);
    mesh.a.restart_apiserver().unwrap();

    declare_pod(&mesh.b, "shop", "10.2.1.99");
    wait_until("the copy to follow cluster b again", || {
        is_copied_to_a(mesh, "10.2.1.99")
    });
    assert_eq!(copies_with_revisions(mesh), copies_before);
}

/// Returns the copies of the [`DECLARED_PODS`]. A copy that is deleted and written again differs.
fn copies_with_revisions(mesh: &Mesh) -> Value {
    let args = [
        "get",
        "--prefix",
        "-w",
        "json",
        "cilium/cache/ip/v1/b/10.2.1.20",
    ];
    let admin = Credentials::admin(&mesh.a);
    let output = wait_until("the store to answer", || admin.etcdctl(&mesh.a, &args));

    let response: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(response["count"], 3, "{response}");
    response["kvs"].clone()
}

/// The pod `vault` of cluster b has a policy that allows the clients of cluster a by their labels.
fn no_request_fails_while_the_reader_rebuilds_its_store(mesh: &mut Mesh) {
    let client = mesh.a.pod("client-a1").unwrap().host();
    let load = mesh.start_load(client, server(mesh, "vault")).unwrap();
    let start = SystemTime::now();
    wait_for_requests(&load);

    mesh.b.lose_store().unwrap();
    wait_until("cluster b to have a partial copy again", || {
        let status = mesh.status("b").unwrap();
        let peer = &status["peers"][0];
        peer["state"] == "synced" && peer["isPartial"] == true && status["problems"] == json!([])
    });
    wait_for_requests(&load);

    let requests = load.requests().unwrap().since(start);
    assert_eq!(requests.failed(), 0, "{requests}");
}

fn wait_for_requests(load: &Load) {
    let now = SystemTime::now();
    let has_enough = |seen: &Requests| seen.since(now).sent() >= 50;
    load.wait_until("requests", TIMEOUT, has_enough).unwrap();
}

fn status_says_when_a_policy_lacks_the_pods_of_an_unreachable_peer(mesh: &mut Mesh) {
    let has_problem = |mesh: &Mesh| {
        let problems = mesh.status("a").unwrap()["problems"].to_string();
        problems.contains("need records of cluster b that cannot be fetched")
    };

    mesh.b.kill_replica("b1").unwrap();
    allow_only_declared_pod(mesh, "client", "late");
    wait_until("the problem", || has_problem(mesh));
    assert!(!client_a1_reaches(mesh, "web-b1"), "the policy applies");

    let answer = why(mesh, "a/shop/client-a1", "10.2.1.204:80");
    assert!(
        answer.contains("the store of cluster b is unreachable"),
        "{answer}"
    );

    mesh.b.restart_replica("b1").unwrap();
    wait_until("the problem to be gone", || !has_problem(mesh));

    let answer = why(mesh, "a/shop/client-a1", "b/late/db:80");
    assert!(
        answer.contains("allowed by CiliumNetworkPolicy shop/to-late"),
        "{answer}"
    );
    assert!(!copied_namespaces(mesh).contains(&"unused"));
}

fn clusterctl(mesh: &Mesh, args: &[&str]) -> String {
    let output = mesh.clusterctl(args).unwrap().output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the names of the pods of `peer` that are in the ipcache of `node`.
fn known_pods<'a>(mesh: &Mesh, node: &str, peer: &'a Deployment) -> Vec<&'a str> {
    let folder = mesh.lab.host(node).unwrap().bpf_folder().unwrap();
    let ipcache = PinnedIpcache::open(&folder).unwrap();

    let pods = peer.pods().iter();
    let known = pods.filter(|pod| ipcache.get(&pod.address().into()).unwrap().is_some());
    let mut names: Vec<_> = known.map(RunningPod::name).collect();
    names.sort_unstable();
    names
}

fn server(mesh: &Mesh, pod: &str) -> SocketAddr {
    SocketAddr::new(mesh.b.pod(pod).unwrap().address(), WEB_PORT)
}

fn client_a1_reaches(mesh: &Mesh, pod: &str) -> bool {
    let client = mesh.a.pod("client-a1").unwrap().host();
    let requests = mesh.send_requests(client, server(mesh, pod), 1).unwrap();
    requests.failed() == 0
}

fn the_first_flow_to_a_pod_has_its_name_and_labels(mesh: &Mesh) {
    assert!(client_a1_reaches(mesh, "web-b1"));

    let address = server(mesh, "web-b1").ip().to_string();
    let flow = wait_until("the flow", || {
        let filters = ["--node-name", "a/a1", "--to-ip", &address];
        let args = [
            &["observe", "a", "--first", "1", "-o", "json"],
            &filters[..],
        ]
        .concat();
        serde_json::from_str::<Value>(&clusterctl(mesh, &args))
    });

    let destination = &flow["flow"]["destination"];
    assert_eq!(destination["pod_name"], "web-b1", "{flow}");
    assert!(
        destination["labels"].to_string().contains("app=web"),
        "{flow}"
    );
    assert_eq!(known_pods(mesh, "a1", &mesh.b), ["web-b1"]);
}

fn why_finds_a_pod_that_the_node_has_not_read(mesh: &Mesh) {
    let answer = clusterctl(mesh, &["why", "a/shop/client-a2", "b/shop/vault:8080"]);
    assert!(
        answer.contains("allowed by CiliumNetworkPolicy shop/vault"),
        "{answer}"
    );
}

fn a_policy_keeps_its_pods_while_the_agent_restarts(mesh: &mut Mesh) {
    mesh.a.apply("to-web.yaml", EGRESS_POLICY).unwrap();
    wait_until("the policy's pods", || {
        known_pods(mesh, "a1", &mesh.b) == ["web-b1", "web-b2"]
    });
    wait_until("the policy", || !client_a1_reaches(mesh, "vault"));

    let client = mesh.a.pod("client-a1").unwrap().host();
    let load = mesh.start_load(client, server(mesh, "web-b2")).unwrap();
    let start = SystemTime::now();

    // The new agent has written its maps when it has dropped the pod that was only looked up.
    wait_until("the denied pod to be looked up", || {
        known_pods(mesh, "a1", &mesh.b).contains(&"vault")
    });
    wait_for_requests(&load);
    mesh.a.restart_agent(0).unwrap();
    wait_until("the new agent", || {
        known_pods(mesh, "a1", &mesh.b) == ["web-b1", "web-b2"]
    });
    wait_for_requests(&load);

    let requests = load.requests().unwrap().since(start);
    assert_eq!(requests.failed(), 0, "{requests}");

    mesh.a.delete("to-web.yaml").unwrap();
    wait_until("the policy to be gone", || client_a1_reaches(mesh, "vault"));
}

fn an_idle_connection_to_a_deleted_backend_is_closed(mesh: &mut Mesh) {
    let client = mesh.a.pod("client-a2").unwrap().host();
    let service = mesh.web_service("a").unwrap()[0];
    let mut command = client.command("bash").unwrap();
    command
        .args(["-c", IDLE_CLIENT])
        .env("LC_ALL", "C")
        .env("SERVICE", format!("{}/{}", service.ip(), service.port()));
    let process = client.spawn("idle-client", command).unwrap();
    wait_until("a connection to cluster b", || {
        process.log().contains("idle")
    });

    // The agent has read the backend's record to name the connection's flows, and a restart makes it
    // forget that record. If the new agent sees one more flow, it reads the record again and keeps it
    // for minutes. Another restart then helps, because the idle connection has no further flows.
    let has_forgotten = (0..3).any(|_| {
        mesh.a.restart_agent(1).unwrap();
        let knows_no_pod = || known_pods(mesh, "a2", &mesh.b).is_empty();
        try_wait_until("the node to forget the backend", TIMEOUT, knows_no_pod).is_ok()
    });
    assert!(has_forgotten, "the node still knows a pod of cluster b");

    // The pods keep running, so only the client's node can end the connection.
    for pod in ["web-b1", "web-b2"] {
        mesh.b.delete(&format!("pods/{pod}.yaml")).unwrap();
    }
    wait_until("the connection to be aborted", || {
        process.log().contains("connection abort")
    });
}
