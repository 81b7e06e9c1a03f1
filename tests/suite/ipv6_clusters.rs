//! Connected clusters, of which one or both have no IPv4 addresses.

use std::fs;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Deployment, Host, Lab, LabName, LabSpec, PodWiring, Programs, wait_until};
use serde_json::Value;

const SERVICE: &str = "\
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, annotations: {service.cilium.io/global: \"true\"}}
spec: {ipFamilyPolicy: PreferDualStack, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
";
/// A node with a pod of the service.
const NODE: &str = "\
---
apiVersion: v1
kind: Node
metadata: {name: NODE}
spec: {podCIDRs: [PODS]}
status: {addresses: [ADDRESSES]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-NODE, namespace: shop, labels: {app: web}}
spec:
  nodeName: NODE
  containers:
    - name: web
      command: [clusterctl, demo, serve]
      env: [{name: POD_NAME, value: web-NODE}, {name: CLUSTER, value: x}]
      ports: [{containerPort: 8080}]
";

fn manifests(lab: &Lab, cluster: &str) -> String {
    let nodes = [1, 2].map(|number| {
        let host = lab.host(&format!("{cluster}{number}")).unwrap();
        // An apiserver assigns IPv6 ranges only in a cluster without IPv4.
        let (addresses, pods) = if host.address().unwrap().is_ipv6() {
            (vec![host.address().unwrap()], String::new())
        } else {
            let [ipv4, ipv6] = host.node_addresses().unwrap().pod_cidrs();
            (
                host.addresses().unwrap().into(),
                format!("\"{ipv4}\", \"{ipv6}\""),
            )
        };
        let addresses = addresses
            .iter()
            .map(|ip| format!("{{type: InternalIP, address: \"{ip}\"}}"));
        let addresses = addresses.collect::<Vec<_>>().join(", ");
        NODE.replace("NODE", host.name())
            .replace("PODS", &pods)
            .replace("ADDRESSES", &addresses)
    });
    SERVICE.to_owned() + &nodes.concat()
}

/// Sends an HTTP request, and returns the response.
fn ask(client: &Host, address: &str, port: u16) -> String {
    let line = format!(
        "exec 3<>/dev/tcp/{address}/{port} && printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3 && timeout 2 cat <&3"
    );
    let output = client.run("timeout", ["5", "bash", "-c", &line]).unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn clusters_without_ipv4_can_be_connected() {
    pods_reach_the_other_cluster(LabSpec::without_ipv4);
}

fn pods_reach_the_other_cluster(change: fn(LabSpec) -> LabSpec) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let programs = Programs::beside_this().unwrap();
    let spec = LabSpec::new(LabName::unique("ipv6").unwrap()).with_clusters(2, 2, 1);
    let lab = Lab::start(change(spec.with_pods(PodWiring::Unwired))).unwrap();
    let clusters = ["a", "b"].map(|cluster| {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("all.yaml"), manifests(&lab, cluster)).unwrap();
        Deployment::start(&lab, cluster, &programs, folder.path()).unwrap()
    });
    let [a, b] = clusters
        .each_ref()
        .map(|cluster| format!("unix://{}", cluster.admin_socket().display()));
    let clusterctl = |args: &[&str]| {
        let output = lab
            .host("a1")
            .unwrap()
            .command(programs.clusterctl())
            .unwrap()
            .args(args)
            .output()
            .unwrap();
        let logs = || clusters.each_ref().map(Deployment::log_tails).join("\n");
        assert!(
            output.status.success() || args[0] == "status",
            "{output:?}\n{}",
            logs()
        );
        String::from_utf8(output.stdout).unwrap()
    };
    let connected = clusterctl(&["connect", &a, &b]);
    assert!(
        connected.contains("all 8 paths between nodes work"),
        "{connected}"
    );

    for (cluster, name) in clusters.iter().zip([&a, &b]) {
        let status: Value =
            serde_json::from_str(&clusterctl(&["status", name, "-o", "json"])).unwrap();
        let status = &status["clusters"][0];
        // The pods of a cluster with IPv4 have 20 bytes more than fit into a tunnel over IPv6.
        let is_mixed = lab.spec().clusters[0].is_ipv6_only != lab.spec().clusters[1].is_ipv6_only;
        let is_expected =
            |problem: &Value| is_mixed && problem.as_str().unwrap().contains("set --mtu");
        assert!(
            status["problems"]
                .as_array()
                .unwrap()
                .iter()
                .all(is_expected),
            "{status}"
        );
        let addresses = status["services"][0]["clusterAddresses"]
            .as_array()
            .unwrap();
        let service = addresses.last().unwrap().as_str().unwrap();
        let client = cluster.pods()[0].host();
        for pod in clusters.iter().flat_map(Deployment::pods) {
            let answer = ask(client, &pod.addresses().last().unwrap().to_string(), 8080);
            assert!(answer.contains(pod.name()), "{answer}");
            wait_until(&format!("{} to answer for the service", pod.name()), || {
                ask(client, service, 80).contains(pod.name())
            });
        }
    }
}

mod full {
    use super::*;

    #[test]
    fn a_dual_stack_cluster_can_be_connected_to_one_without_ipv4() {
        pods_reach_the_other_cluster(|mut spec| {
            spec.clusters[1].is_ipv6_only = true;
            spec
        });
    }
}
