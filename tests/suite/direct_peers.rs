//! Agents that read the store of another cluster themselves.

use std::net::IpAddr;

use landbridge_bpf_loader::{PinnedIpcache, pinned_entries};
use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, try_wait_until, wait_until};

use crate::two_clusters::start_with;

const SETTING: &str = "LANDBRIDGE_AGENT_DIRECT_PEERS";
/// A node of b with an address of cluster a.
const THIEF: &str = "apiVersion: v1\nkind: Node\nmetadata: {name: thief}\nspec: {podCIDRs: [10.2.9.0/24]}\n\
                     status: {addresses: [{type: InternalIP, address: 172.30.1.77}]}\n";

/// Publishes a backend of the service `web` in cluster b. Nothing runs there.
fn add_pod(mesh: &Mesh, name: &str, node: &str, address: &str) {
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: web, late: {name}}}}}\n\
         spec: {{nodeName: {node}, containers: [{{name: web, ports: [{{name: http, containerPort: 8080}}]}}]}}\n\
         status: {{phase: Running, podIPs: [{{ip: {address}}}], conditions: [{{type: Ready, status: 'True'}}]}}\n"
    );
    mesh.b.apply(&format!("{name}.yaml"), &pod).unwrap();
}

fn knows(mesh: &Mesh, node: &str, address: &str) -> bool {
    let ipcache = PinnedIpcache::open(&mesh.lab.host(node).unwrap().bpf_folder().unwrap()).unwrap();
    ipcache
        .get(&address.parse::<IpAddr>().unwrap().into())
        .unwrap()
        .is_some()
}

#[test]
fn a_node_follows_a_peer_without_its_apiserver_and_gets_the_same_maps() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = start_with(
        "direct",
        Flags {
            agents: &[],
            apiservers: &["--direct-peers"],
        },
    );
    let clusterctl = |mesh: &Mesh, args: &[&str]| {
        mesh.clusterctl(args)
            .unwrap()
            .output()
            .unwrap()
            .status
            .code()
    };
    let maps =
        |mesh: &Mesh| pinned_entries(&mesh.lab.host("a1").unwrap().bpf_folder().unwrap()).unwrap();
    assert_eq!(clusterctl(&mesh, &["connect", "a", "b"]), Some(0));
    // Only node a1 reads cluster b.
    mesh.a.set_agent_env(SETTING, "true");
    mesh.a.restart_agent(0).unwrap();
    let key = mesh
        .lab
        .host("a1")
        .unwrap()
        .data_folder()
        .unwrap()
        .join("agent/peers/b/key.pem");
    wait_until("the agent to have the key for cluster b", || key.exists());
    let service = mesh.web_service("a").unwrap()[0];

    for node in ["a1", "a2", "a3"] {
        mesh.a.kill_replica(node).unwrap();
    }
    mesh.b.apply("thief.yaml", THIEF).unwrap();
    add_pod(&mesh, "stolen", "thief", "10.2.9.99");
    add_pod(&mesh, "late", "b1", "10.2.1.99");
    wait_until("node a1 to know the new pod", || {
        knows(&mesh, "a1", "10.2.1.99")
    });
    assert!(!knows(&mesh, "a2", "10.2.1.99"));
    assert_eq!(
        clusterctl(&mesh, &["drain", "b", "--force"]),
        Some(5),
        "cluster a cannot confirm it"
    );
    let client = mesh.a.pod("client-a1").unwrap().host();
    let only_a_answers = || {
        mesh.send_requests(client, service, 30)
            .unwrap()
            .iter()
            .all(|request| request.cluster() == Some("a"))
    };
    wait_until("node a1 to follow the drain", only_a_answers);
    assert!(!knows(&mesh, "a1", "10.2.9.99") && !knows(&mesh, "a1", "172.30.1.77"));
    add_pod(&mesh, "late", "b1", "10.2.1.98");
    wait_until("the pod to move", || {
        knows(&mesh, "a1", "10.2.1.98") && !knows(&mesh, "a1", "10.2.1.99")
    });
    let direct = maps(&mesh);
    assert!(direct.len() > 20, "{direct:#?}");

    // The same node with the copy. The pod moves there and back, so that it is certain that the new agent writes.
    mesh.a.restart_apiserver().unwrap();
    mesh.a.set_agent_env(SETTING, "false");
    mesh.a.restart_agent(0).unwrap();
    add_pod(&mesh, "late", "b1", "10.2.1.97");
    wait_until("the new agent to write", || knows(&mesh, "a1", "10.2.1.97"));
    add_pod(&mesh, "late", "b1", "10.2.1.98");
    try_wait_until("the same maps", std::time::Duration::from_secs(30), || {
        let cached = maps(&mesh);
        if cached == direct {
            Ok(())
        } else {
            Err(format!("{:#?}", cached.symmetric_difference(&direct)))
        }
    })
    .unwrap();
}
