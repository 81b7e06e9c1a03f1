//! Connections between workloads: each counts once, and clusters that share their flows see it.

use std::time::Duration;

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{LabName, WAIT_TIMEOUT, try_wait_until, wait_until};
use serde_json::Value;

/// The shortest wait for a backend.
const RETRY_DELAY: Duration = Duration::from_millis(125);

/// The output of a command that lists services, for `shop/web`.
fn web(mesh: &Mesh, args: &[&str]) -> Value {
    let output = mesh
        .clusterctl(&[args, &["-o", "json", "--timeout", "15s"]].concat())
        .unwrap()
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {text}");
    let list: Value = serde_json::from_slice(&output.stdout).unwrap();
    let items = list["items"].as_array().unwrap();
    let is_web = |item: &&Value| item["service"] == "shop/web" || item["name"] == "web";
    items.iter().find(is_web).cloned().unwrap_or_default()
}

#[test]
fn calls_from_another_cluster_have_the_right_numbers() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = Mesh::start_connected(LabName::unique("traffic").unwrap()).unwrap();
    let shared = mesh
        .clusterctl(&["connect", "a", "b", "--share-flows"])
        .unwrap()
        .output()
        .unwrap();
    assert!(
        shared.status.success(),
        "{}",
        String::from_utf8_lossy(&shared.stderr)
    );

    let (client, service) = (
        mesh.a.pod("client-a1").unwrap(),
        mesh.web_service("a").unwrap()[0],
    );
    let by_sockets = mesh.send_requests(client.host(), service, 200).unwrap();
    assert_eq!(by_sockets.clusters().len(), 2, "{by_sockets}");
    // As a virtual machine calls the service: its packets are translated, and only replies name the service.
    let by_packets = mesh
        .send_requests_outside_cgroup(client.host(), service, 100)
        .unwrap();
    let requests = || by_sockets.iter().chain(by_packets.iter());
    let in_a = requests()
        .filter(|request| request.cluster() == Some("a"))
        .count();
    // On a busy machine, a first backend can still win after a connection retry has begun.
    let slow = requests()
        .filter(|request| request.took() >= RETRY_DELAY)
        .count();
    // Cluster b alone: the node of the client, which knows the service, is in cluster a.
    for clusters in [&["b"][..], &["a", "b"]] {
        // The numbers are those of the last minute, so the last ones say nothing about a failure.
        let mut seen = Vec::new();
        let counted = try_wait_until("the connections", WAIT_TIMEOUT, || {
            let found = web(&mesh, &[&["services"], clusters].concat())["connections"].clone();
            let [a, b] =
                ["a", "b"].map(|name| usize::try_from(found[name].as_u64().unwrap_or(0)).unwrap());
            seen.push((a, b));
            seen.dedup();
            a + b == requests().count() && a.abs_diff(in_a) <= slow
        });
        assert!(
            counted.is_ok(),
            "{clusters:?}: {seen:?}; {in_a} in a, {slow} slow\n{}",
            mesh.log_tails()
        );
    }

    let load = mesh.start_load(client.host(), service).unwrap();
    let traffic = wait_until("the latency", || {
        let traffic = web(&mesh, &["top", "a"]);
        (traffic["latency"]["p99Micros"].as_u64() > Some(0)).then_some(traffic)
    });
    assert!(
        traffic["latency"]["p50Micros"].as_u64() < Some(100_000),
        "{traffic}"
    );
    drop(load);
}
