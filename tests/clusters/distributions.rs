//! `clusterctl install` on clusters that imitate a distribution, with no value but the cluster's name and ID.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use landbridge_lab::{Distribution, Kubernetes, Programs, try_wait_until};

use crate::helm::{NAMESPACE, clusterctl, import_image, kubectl, logs};

const INSTALL: &str = "install --wait --set cluster.name=a";

/// A client, and a service on another node. They meet the `restricted` Pod Security Standard.
const PODS: &str = r#"
{apiVersion: v1, kind: Pod, metadata: {name: client, labels: {app: client}}, spec: {nodeName: a2,
  terminationGracePeriodSeconds: 1,
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}},
  containers: [{name: main, image: "landbridge.test/busybox:1",
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}, spec: {nodeName: a3,
  terminationGracePeriodSeconds: 1,
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}},
  containers: [{name: main, image: "landbridge.test/busybox:1", command: [httpd, -f, -p, "8080", -h, /etc],
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
"#;

/// The client may resolve a single external name.
const DNS_POLICY: &str = r#"
{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: client}, spec: {
  endpointSelector: {matchLabels: {app: client}},
  egress: [{toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: kube-system, k8s-app: kube-dns}}],
    toPorts: [{ports: [{port: "53", protocol: ANY}], rules: {dns: [{matchName: outside.example}]}}]}]}}
"#;

/// Installs Landbridge, uses it, and removes it again.
pub(super) fn need_no_values(cluster: &Kubernetes, distribution: Distribution) {
    import_image(cluster);
    let output = install(cluster, INSTALL);
    assert!(output.contains("detected "), "{output}");

    if let Some(port) = distribution.local_api_port() {
        let variables = kubectl(
            cluster,
            &format!("set env deployment/landbridge-apiserver {NAMESPACE} --list"),
        );
        let address =
            format!("KUBERNETES_SERVICE_HOST=127.0.0.1\nKUBERNETES_SERVICE_PORT={port}\n");
        assert!(variables.contains(&address), "{variables}");
    }

    a_client_reaches_a_service_by_name(cluster);
    match distribution {
        Distribution::Talos => external_names_are_resolved_by_the_node(cluster),
        Distribution::Kind => the_datapath_outlives_its_agent(cluster),
        Distribution::K3s | Distribution::Rke2 => {}
    }

    kubectl(cluster, "delete pod client web");
    clusterctl(cluster, "uninstall").unwrap();
    for path in [
        "/etc/cni/net.d",
        "/opt/cni/bin",
        "/run",
        "/sys/fs/bpf",
        "/var/lib",
    ] {
        let files = on_node(cluster, &format!("ls {path}"));
        assert!(!files.contains("landbridge"), "{path}: {files}");
    }
}

/// Installs Landbridge with one wrong value after the other, and then with the right values.
pub(super) fn wrong_values_are_explained(cluster: &Kubernetes) {
    import_image(cluster);

    // Values that are not set again stay as they are.
    let explains = |values, expected| {
        assert_is_explained_before_the_timeout(cluster, values, expected);
    };
    explains("cgroup.hostRoot=/missing", "set cgroup.hostRoot");
    explains(
        "k8sServicePort=6445",
        "check k8sServiceHost and k8sServicePort",
    );
    explains(
        "k8sServicePort=6444,cni.confPath=/var/lib/net.d,cni.binPath=/var/lib/bin",
        "set cni.confPath",
    );

    // Users of Helm see no output of `install`, so `status` has to name this cause too.
    let status = clusterctl(cluster, "status").unwrap_err();
    assert!(status.contains("M0320"), "{status}");

    explains(
        "cni.confPath=/etc/cni/net.d",
        "set cni.binPath=/opt/cni/bin",
    );

    install(cluster, &format!("{INSTALL},cni.binPath=/opt/cni/bin"));
    a_client_reaches_a_service_by_name(cluster);
}

fn install(cluster: &Kubernetes, command: &str) -> String {
    clusterctl(cluster, command).unwrap_or_else(|output| panic!("{output}\n{}", logs(cluster)))
}

/// Interrupts the installation as soon as it prints `expected`. The error at its timeout does not
/// count, because that goes to the standard error.
fn assert_is_explained_before_the_timeout(cluster: &Kubernetes, values: &str, expected: &str) {
    let program = Programs::beside_this().unwrap().clusterctl();
    let mut command = cluster.control_plane().command(program).unwrap();
    command
        .args(format!("{INSTALL},{values}").split(' '))
        .env("KUBECONFIG", cluster.kubeconfig())
        .stdout(Stdio::piped());

    println!("$ clusterctl {INSTALL},{values}");
    let mut process = command.spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok)
        .inspect(|line| println!("{line}"));
    let is_explained = lines.any(|line| line.contains(expected));

    process.kill().unwrap();
    process.wait().unwrap();
    assert!(is_explained, "{values}\n{}", logs(cluster));
}

fn a_client_reaches_a_service_by_name(cluster: &Kubernetes) {
    // The kubelet backs off from a pod that is older than the network, for up to two minutes.
    kubectl(
        cluster,
        "delete pod --namespace=kube-system --selector=k8s-app=kube-dns --wait=false",
    );
    cluster.apply(PODS).unwrap();
    cluster
        .wait_for("condition=Ready", &["pod/client", "pod/web"])
        .unwrap();

    expect(cluster, "the service to answer", || {
        reaches_service(cluster)
    });
}

fn reaches_service(cluster: &Kubernetes) -> bool {
    client_gets(
        cluster,
        "wget -qO- http://web.default.svc.cluster.local./passwd",
        "root:",
    )
}

/// CoreDNS forwards queries to an address on the loopback interface of its node.
fn external_names_are_resolved_by_the_node(cluster: &Kubernetes) {
    let resolves_external_name =
        || client_gets(cluster, "nslookup -type=a outside.example.", "192.0.2.53");
    expect(cluster, "an external name", resolves_external_name);

    cluster.apply(DNS_POLICY).unwrap();
    expect(cluster, "the policy to apply", || !reaches_service(cluster));
    expect(
        cluster,
        "an external name through the proxy",
        resolves_external_name,
    );
}

/// The BPF filesystem has to belong to the node, and a restart must not mount a second one over it.
fn the_datapath_outlives_its_agent(cluster: &Kubernetes) {
    let count_mounts = || on_node(cluster, "grep -c ' /sys/fs/bpf ' /proc/self/mountinfo");
    let pinned_objects = || {
        on_node(
            cluster,
            "find /sys/fs/bpf -name CONNECTIONS -printf '%D %i %p'",
        )
    };
    let objects_before = pinned_objects();
    assert!(objects_before.contains("landbridge"), "{objects_before}");

    for verb in ["restart", "status"] {
        kubectl(
            cluster,
            &format!("rollout {verb} daemonset/landbridge-agent {NAMESPACE}"),
        );
    }

    assert_eq!(count_mounts(), "1\n");
    assert_eq!(pinned_objects(), objects_before);
    assert!(reaches_service(cluster));
}

fn expect(cluster: &Kubernetes, what: &str, condition: impl FnMut() -> bool) {
    try_wait_until(what, Duration::from_mins(2), condition)
        .unwrap_or_else(|error| panic!("{error}\n{}", logs(cluster)));
}

/// Whether a command in the client pod prints this text.
fn client_gets(cluster: &Kubernetes, command: &str, text: &str) -> bool {
    let command = format!("exec client -- timeout 5 {command}");
    let words: Vec<&str> = command.split(' ').collect();
    cluster
        .kubectl(&words)
        .is_ok_and(|output| output.contains(text))
}

/// Returns the output of a shell command on the client's node.
fn on_node(cluster: &Kubernetes, script: &str) -> String {
    let mut shell = cluster.node_command("a2", "sh").unwrap();
    let output = shell.args(["-c", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
