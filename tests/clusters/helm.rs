//! Installs Landbridge with the real Helm, and operates it.

use std::process::Output;

use landbridge_lab::requirement::helm;
use landbridge_lab::{Kubernetes, Programs};
use serde_json::{Value, json};

pub(crate) const NAMESPACE: &str = "--namespace=landbridge-system";
pub(crate) const APISERVERS: &str = "--selector=app.kubernetes.io/name=landbridge-apiserver";
/// A service with two pods that end gracefully.
///
/// Its times and its share of the CPU suit a machine that runs all nodes: the start of one can stall all others for five seconds.
pub(crate) const WEB: &str = r#"
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 2, selector: {matchLabels: {app: web}}, template: {
  metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 11, containers: [{name: web, image: "landbridge.test/busybox:1",
    command: [sh, -c, 'echo "{\"pod\": \"$HOSTNAME\", \"cluster\": \"a\"}" >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'],
    lifecycle: {preStop: {sleep: {seconds: 10}}}, resources: {requests: {cpu: 500m}},
    readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1, timeoutSeconds: 10}}],
    topologySpreadConstraints: [{topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway,
      labelSelector: {matchLabels: {app: web}}}]}}}}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}, spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
"#;

pub(crate) fn import_image(cluster: &Kubernetes) {
    cluster
        .import_images(
            &Programs::beside_this()
                .unwrap()
                .folder()
                .join("../images/landbridge.tar"),
        )
        .unwrap();
}

/// Installs or upgrades the chart as the dependency of another one. Returns its notes.
pub(crate) fn install(cluster: &Kubernetes, mut values: Value) -> String {
    values["cluster"] = json!({"name": "a", "id": 1});

    let output = run_helm(cluster, values);
    assert!(output.status.success(), "{output:?}\n{}", logs(cluster));
    String::from_utf8(output.stdout).unwrap()
}

/// Helm refuses the values with which the installed apiserver would no longer start.
pub(crate) fn the_identity_cannot_change(cluster: &Kubernetes) {
    let values = json!({
        "cluster": {"name": "a", "id": 1},
        "clustermesh": {"maxConnectedClusters": 255},
        "k8sServiceHost": "auto",
        "ipam": {"operator": {
            "clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"],
            "clusterPoolIPv6PodCIDRList": ["fd10:1::/32"],
        }},
    });
    import_image(cluster);
    install(cluster, values.clone());

    for (section, key, value) in [
        ("cluster", "id", json!(2)),
        ("clustermesh", "maxConnectedClusters", json!(511)),
    ] {
        let mut changed = values.clone();
        changed[section][key] = value;

        let error = String::from_utf8(run_helm(cluster, changed).stderr).unwrap();
        let expected = format!("{section}.{key}: the cluster was installed with");
        assert!(error.contains(&expected), "{error}");
    }

    // An upgrade with the same identity still works.
    install(cluster, values.clone());

    // A rename has to state the old name.
    let mut renamed = values;
    renamed["cluster"] = json!({"name": "b"});
    let error = String::from_utf8(run_helm(cluster, renamed.clone()).stderr).unwrap();
    assert!(error.contains("also set cluster.previousName=a"), "{error}");

    renamed["cluster"]["previousName"] = "a".into();
    let output = run_helm(cluster, renamed);
    assert!(output.status.success(), "{output:?}\n{}", logs(cluster));
}

fn run_helm(cluster: &Kubernetes, mut values: Value) -> Output {
    let parent = tempfile::tempdir().unwrap();
    let chart = json!({"apiVersion": "v2", "name": "platform", "version": "1.0.0"});
    values["cni"]["confPath"] = "/opt/cni/net.d".into();
    values["cgroup"]["hostRoot"] = Kubernetes::cgroup_root().into();
    if values["proxy"].is_null() {
        values["proxy"]["enabled"] = false.into();
    }
    let values = json!({"global": {"team": "platform"}, "landbridge": values});
    let mut shell = cluster.control_plane().command("sh").unwrap();
    let script = format!(
        "echo '{chart}' >Chart.yaml; echo '{values}' >values.yaml; mkdir charts; cp -rL \"$1\" charts/landbridge
         \"$0\" upgrade --install platform . {NAMESPACE} --create-namespace --render-subchart-notes --wait --timeout 5m"
    );
    shell
        .args(["-ec", &script])
        .arg(helm().unwrap())
        .arg(landbridge_demo::guides::repository().join("deploy/chart"));
    shell
        .current_dir(parent.path())
        .env("KUBECONFIG", cluster.kubeconfig())
        .output()
        .unwrap()
}

pub(crate) fn kubectl(cluster: &Kubernetes, words: &str) -> String {
    cluster
        .kubectl(&words.split(' ').collect::<Vec<_>>())
        .unwrap_or_else(|error| panic!("{error}\n{}", logs(cluster)))
}

/// Returns the whole output, as an error if the command fails.
pub(crate) fn clusterctl(cluster: &Kubernetes, words: &str) -> Result<String, String> {
    let mut command = cluster
        .control_plane()
        .command(Programs::beside_this().unwrap().clusterctl())
        .unwrap();
    let output = command
        .args(words.split(' '))
        .env("KUBECONFIG", cluster.kubeconfig())
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    println!("$ clusterctl {words}\n{text}");
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

pub(crate) fn logs(cluster: &Kubernetes) -> String {
    let commands = [
        &["get", "pods", "-A", "-o", "wide"][..],
        &[
            "logs",
            NAMESPACE,
            "--selector=app.kubernetes.io/part-of",
            "--prefix",
            "--tail=30",
            "--ignore-errors",
        ],
    ];
    commands
        .map(|args| {
            cluster
                .kubectl(args)
                .unwrap_or_else(|error| error.to_string())
        })
        .concat()
}
