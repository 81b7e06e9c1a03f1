//! `clusterctl install` without a cluster.

use std::collections::BTreeMap;
use std::process::Command;

use landbridge_lab::requirement::{Requirement, helm, met, programs_of};
use serde_json::Value;

use crate::{clusterctl, error_line, succeed};

const COMPLETE: &str = "cluster.name=a,cluster.id=1,\
                        k8sServiceHost=192.0.2.1,ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}";

#[test]
fn print_writes_all_manifests() {
    let manifests = succeed(&["install", "--print", "--set", COMPLETE]);
    let kinds: Vec<_> = manifests
        .lines()
        .filter_map(|line| line.strip_prefix("kind: "))
        .collect();
    assert_eq!(
        kinds,
        [
            "Namespace",
            "CustomResourceDefinition",
            "CustomResourceDefinition",
            "CustomResourceDefinition",
            "ConfigMap",
            "ServiceAccount",
            "ServiceAccount",
            "ServiceAccount",
            "ClusterRole",
            "ClusterRoleBinding",
            "Role",
            "RoleBinding",
            "Deployment",
            "PodDisruptionBudget",
            "Service",
            "ServiceAccount",
            "DaemonSet",
            "Service",
            "DaemonSet",
        ]
    );
    assert!(manifests.contains("replicas: 3"), "{manifests}");
}

#[test]
fn errors_name_the_flag_to_set() {
    let error = |args: &[&str]| error_line(clusterctl(&[&["install", "--print"], args].concat()));
    assert!(error(&[]).contains("add --set ipam.operator.clusterPoolIPv4PodCIDRList"));
    assert!(
        error(&["--set", COMPLETE, "--set", "k8sServiceHost="])
            .contains("k8sServiceHost: set the address")
    );
    assert!(error(&["--set", COMPLETE, "--set", "cluster.nam=b"]).contains("unknown field `nam`"));
    let unknown = clusterctl(&["install", "--kubeconfig", "/missing", "--set", COMPLETE]);
    assert!(error_line(unknown).contains("--kubeconfig: cannot use /missing"));
}

/// Parses manifests. Returns each object by its kind and name.
fn objects(manifests: &str) -> BTreeMap<String, Value> {
    let documents = manifests
        .split("---\n")
        .filter(|document| document.contains("kind:"));
    let parsed = documents.map(|document| serde_saphyr::from_str::<Value>(document).unwrap());
    parsed
        .map(|object| {
            (
                format!("{} {}", object["kind"], object["metadata"]["name"]).replace('"', ""),
                object,
            )
        })
        .collect()
}

mod full {
    use super::*;

    const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");

    /// Renders the chart with Helm and with `clusterctl`, for a values file and the text of `--set`.
    fn assert_same_objects(path: &str, values: &str) {
        let run = |args: &[&str]| {
            let mut command = Command::new(helm().unwrap());
            let output = command
                .args(args)
                .args([CHART, "--values", path, "--set", values])
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        run(&["lint", "--strict"]);
        let mut by_helm = objects(&run(&[
            "template",
            "landbridge",
            "--namespace",
            "landbridge-system",
        ]));
        let mut printed = objects(&succeed(&[
            "install", "--print", "--values", path, "--set", values,
        ]));
        // Helm creates these on its own.
        let is_own = |name: &str| {
            ["Namespace", "CustomResource", "ConfigMap landbridge-values"]
                .iter()
                .any(|kind| name.starts_with(kind))
        };
        let kept = by_helm.extract_if(.., |name, _| name.starts_with("CustomResource"));
        assert_eq!(
            kept.filter(
                |(_, crd)| crd["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
            )
            .count(),
            11
        );
        printed.retain(|name, _| !is_own(name));
        assert_eq!(by_helm, printed);
    }

    /// Many users keep a complete copy of these values, and change a few of them.
    #[test]
    fn helm_accepts_the_default_values_of_cilium() {
        if !met(&[Requirement::Helm, Requirement::Hubble]) {
            return;
        }
        let hubble = programs_of("hubble").unwrap();
        let defaults = hubble.join("source/install/kubernetes/cilium/values.yaml");

        let image = "image.repository=localhost/landbridge,image.tag=";
        assert_same_objects(defaults.to_str().unwrap(), &format!("{COMPLETE},{image}"));
    }

    #[test]
    fn helm_names_each_missing_feature_and_repeats_no_key() {
        if !met(&[Requirement::Helm]) {
            return;
        }
        let missing = "egressGateway.enabled=true,clustermesh.config.clusters[0].tls.key=private";

        let mut command = Command::new(helm().unwrap());
        command.args(["template", CHART, "--set", COMPLETE, "--set", missing]);
        let error = String::from_utf8(command.output().unwrap().stderr).unwrap();

        let expected = "clustermesh.config.clusters: Landbridge supports only []; \
                        egressGateway.enabled: Landbridge supports only false, and not true; remove";
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn helm_renders_the_same_objects() {
        if !met(&[Requirement::Helm]) {
            return;
        }
        let others = r#"{"apiserver": {"nodeSelector": {"pool": "system"}, "tolerations": [{"key": "system"}]}}"#;
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let ipv6 = COMPLETE.replace("192.0.2.1", "fd30::1");
        let ipv6 = ipv6.replace(
            "IPv4PodCIDRList={10.1.0.0/16}",
            "IPv6PodCIDRList={fd10:1::/56}",
        );
        for (in_file, complete, more) in [
            ("{}", COMPLETE, "image.pullPolicy=Never"),
            ("{}", &ipv6, "image.pullPolicy=Never"),
            (
                "{}",
                COMPLETE,
                "devices=eth0,routingMode=native,policyAuditMode=true",
            ),
            (
                r#"{"globalDNS": {"zone": "mesh.example", "owners": [{"name": "*.mesh.example", "namespace": "shop", "clusters": ["a", "b"]}],
                "nameServers": [{"name": "ns-a.example"}, {"name": "ns.mesh.example", "addresses": ["192.0.2.1", "2001:db8::1"]}]}}"#,
                COMPLETE,
                "gatewayAPI.xffNumTrustedHops=1,gatewayAPI.enableProxyProtocol=true,bpf.lbExternalClusterIP=true",
            ),
            (
                r#"{"prometheus": {"serviceMonitor": {"labels": {"release": "x"}}}}"#,
                COMPLETE,
                "prometheus.serviceMonitor.enabled=true,prometheus.prometheusRule.enabled=true,dashboards.enabled=true",
            ),
            (
                r#"{"k8sServicePort": "443", "kubeProxyReplacement": "true", "operator": {"replicas": 1}, "nodeinit": {"enabled": true},
                "bpf": {"masquerade": true, "lbMapMax": 2097152, "mapSizes": {"backends": 4194304}}, "nodeSelector": {"pool": "a"},
                "agent": {"resources": {"limits": {"memory": "1Gi"}}}, "extraEnv": [{"name": "A", "value": "b"}], "labels": "!team"}"#,
                COMPLETE,
                &format!(
                    "hubble.relay.enabled=true,hubble.ui.enabled=true,image.digest=sha256:{}",
                    "0".repeat(64)
                ),
            ),
            (
                r#"{"enabled": true, "resources": null, "tolerations": null, "extraEnv": null, "bpf": {"natMax": null}, "devices": ["eth+", "ens+"],
                "k8sServicePort": "", "podLabels": {"team": "a"}, "podAnnotations": {"a": "b"}, "affinity": {"nodeAffinity": {"a": 1}},
                "clustermesh": {"apiserver": {"service": {"type": "NodePort", "nodePort": 32379}}}}"#,
                COMPLETE,
                &format!(
                    "image.useDigest=false,image.digest=sha256:{}",
                    "0".repeat(64)
                ),
            ),
            (
                r#"{"bgp": {"localASN": 4200000000, "peers": [{"address": "192.0.2.1", "asn": 4200000001}], "podCIDRs": true,
                "communities": ["65000:100"], "bfd": {"enabled": true}, "passwordSecret": "bgp-password"}}"#,
                COMPLETE,
                "bgpControlPlane.enabled=true",
            ),
            (
                r#"{"agent": true, "cgroup": {"hostRoot": "/run/cilium/cgroupv2"}, "cni": {"chainingMode": null}, "routingMode": "",
                "enableIPv4Masquerade": null, "priorityClassName": "", "encryption": {"type": "ipsec"}, "extraArgs": []}"#,
                COMPLETE,
                "localRedirectPolicies.enabled=true",
            ),
            (
                r#"{"ipam": {"operator": {"clusterPoolIPv6PodCIDRList": "fd10:1::/56 fd10:2::/56"}}}"#,
                COMPLETE,
                "ipv4.enabled=false,ipv6.enabled=true",
            ),
            // This is how Helm sees the values of an earlier version with `--reuse-values`.
            ("{}", COMPLETE, "ipv4=null,ipv6=null"),
            (
                others,
                COMPLETE,
                "apiserver.replicas=5,k8sServiceHost=hostIP,maxUnavailable=10%,image.tag=x",
            ),
        ] {
            std::fs::write(path, in_file).unwrap();
            assert_same_objects(path, &format!("{complete},{more}"));
        }
    }
}
