//! Nodes that read only the pods of other clusters that they need, as they do in a large mesh.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use landbridge_bpf_loader::PinnedIpcache;
use landbridge_demo::{Mesh, Requests, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Deployment, Flags, RunningPod, wait_until};
use serde_json::Value;

use crate::two_clusters::start_with;

const TIMEOUT: Duration = Duration::from_secs(30);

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
    let wait_for_requests = || {
        let now = SystemTime::now();
        let has_enough = |seen: &Requests| seen.since(now).sent() >= 50;
        load.wait_until("requests", TIMEOUT, has_enough).unwrap();
    };

    // The new agent has written its maps when it has dropped the pod that was only looked up.
    wait_until("the denied pod to be looked up", || {
        known_pods(mesh, "a1", &mesh.b).contains(&"vault")
    });
    wait_for_requests();
    mesh.a.restart_agent(0).unwrap();
    wait_until("the new agent", || {
        known_pods(mesh, "a1", &mesh.b) == ["web-b1", "web-b2"]
    });
    wait_for_requests();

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

    // A new agent does not keep look-ups, and an idle connection has no flows.
    mesh.a.restart_agent(1).unwrap();
    wait_until("the node to forget the backend", || {
        known_pods(mesh, "a2", &mesh.b).is_empty()
    });

    // The pods keep running, so only the client's node can end the connection.
    for pod in ["web-b1", "web-b2"] {
        mesh.b.delete(&format!("pods/{pod}.yaml")).unwrap();
    }
    wait_until("the connection to be aborted", || {
        process.log().contains("connection abort")
    });
}
