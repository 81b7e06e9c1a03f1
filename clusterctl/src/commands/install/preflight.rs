//! Finds problems that prevent an installation, before anything changes. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{bail, ensure};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use landbridge_checks::Version;
use landbridge_kvstore_schema::{IpPrefix, MIGRATED_LABEL};

use super::distribution::{Arguments, Distribution};
use super::facts::{AGENTS, Facts, address};
use super::values::{IpamMode, Values};

/// The oldest supported Kubernetes version, the first to bind service account tokens to nodes.
const OLDEST_KUBERNETES: (u32, u32) = (1, 30);

/// The taint that Cilium recommends for new nodes. Cilium's operator removes it once the node has a
/// Cilium agent.
const CILIUM_STARTUP_TAINT: &str = "node.cilium.io/agent-not-ready";

/// A CNI or service proxy that does the same work as Landbridge.
struct OtherNetwork {
    daemon_set: &'static str,
    /// The product name of the CNI or service proxy, as shown in error messages.
    name: &'static str,
    /// Advice for the user, in which `NAMESPACE` stands for the namespace of the `DaemonSet`.
    removal_steps: &'static str,
}

const OTHER_NETWORKS: [OtherNetwork; 15] = [
    OtherNetwork {
        daemon_set: "anetd",
        name: "GKE Dataplane V2",
        removal_steps: "a cluster cannot change this network: create another one without --enable-dataplane-v2",
    },
    OtherNetwork {
        daemon_set: "antrea-agent",
        name: "Antrea",
        removal_steps: "uninstall it as you installed it",
    },
    OtherNetwork {
        daemon_set: "azure-cns",
        name: "Azure CNI",
        removal_steps: "a cluster cannot change this network: create another one with: az aks create --network-plugin none",
    },
    OtherNetwork {
        daemon_set: "aws-node",
        name: "the CNI plugin of EKS",
        removal_steps: "run: kubectl delete daemonset --namespace NAMESPACE aws-node",
    },
    OtherNetwork {
        daemon_set: "calico-node",
        name: "Calico",
        removal_steps: "uninstall it as you installed it, then delete /etc/cni/net.d/10-calico.conflist on all nodes",
    },
    OtherNetwork {
        daemon_set: "cilium",
        name: "Cilium",
        removal_steps: "uninstall it, as docs/from-cilium.md says; then delete /etc/cni/net.d/05-cilium.conflist on all nodes, and restart them",
    },
    OtherNetwork {
        daemon_set: "canal",
        name: "Canal",
        removal_steps: "uninstall it as you installed it, then delete the interface flannel.1 on all nodes",
    },
    OtherNetwork {
        daemon_set: "kube-flannel",
        name: "Flannel",
        removal_steps: "uninstall it as you installed it, then delete the interface flannel.1 on all nodes",
    },
    OtherNetwork {
        daemon_set: "rke2-canal",
        name: "Canal",
        removal_steps: "start the servers of RKE2 with cni: none, then delete the interface flannel.1 on all nodes",
    },
    OtherNetwork {
        daemon_set: "kindnet",
        name: "the network of kind",
        removal_steps: "run: kubectl delete daemonset --namespace NAMESPACE kindnet",
    },
    OtherNetwork {
        daemon_set: "kube-flannel-ds",
        name: "Flannel",
        removal_steps: "run: kubectl delete daemonset --namespace NAMESPACE kube-flannel-ds; then \
         delete the interface flannel.1 and /etc/cni/net.d/10-flannel.conflist on all nodes",
    },
    OtherNetwork {
        daemon_set: "kube-proxy",
        name: "kube-proxy",
        removal_steps: "run: kubectl delete daemonset --namespace NAMESPACE kube-proxy; then run kube-proxy --cleanup on all nodes, or \
         restart them",
    },
    OtherNetwork {
        daemon_set: "kube-router",
        name: "kube-router",
        removal_steps: "uninstall it as you installed it",
    },
    OtherNetwork {
        daemon_set: "ovnkube-node",
        name: "OVN-Kubernetes",
        removal_steps: "a cluster cannot change this network: create another cluster",
    },
    OtherNetwork {
        daemon_set: "weave-net",
        name: "Weave Net",
        removal_steps: "uninstall it as you installed it",
    },
];

/// `DaemonSet`s that can never run beside Landbridge, because they attach programs to the same
/// hooks or make packets bypass the network stack.
const EXCLUSIVE: [&str; 3] = ["anetd", "cilium", "ovnkube-node"];

/// The `DaemonSet`s that Talos creates from its machine configuration.
const TALOS_DAEMON_SETS: [&str; 2] = ["kube-flannel", "kube-proxy"];

/// Whether another CNI or kube-proxy may keep running beside Landbridge, given the chart values.
fn may_stay(daemon_set: &str, values: &Values) -> bool {
    match daemon_set {
        "kube-proxy" => !values.replaces_kube_proxy(),
        // These CNIs may keep running in CNI chaining mode, because they add the route to each pod
        // that Landbridge needs in that mode.
        "aws-node" | "azure-cns" | "calico-node" | "kindnet" if values.is_chained() => true,
        _ => values.migration.enabled && !EXCLUSIVE.contains(&daemon_set),
    }
}

/// `DaemonSet`s that are safe to delete: their leftovers on the nodes do not disturb Landbridge.
const REMOVABLE: [&str; 3] = ["aws-node", "kindnet", "kube-proxy"];

/// A `DaemonSet` that `install --remove-others` deletes.
pub(super) struct RemovableDaemonSet {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// Returns the `DaemonSet`s in `kube-system` that `install` can delete itself.
pub(super) fn removable(facts: &Facts) -> Vec<RemovableDaemonSet> {
    // Talos would create them again when a control plane node restarts.
    if facts.distribution == Distribution::Talos {
        return Vec::new();
    }

    facts
        .daemon_sets
        .iter()
        .filter(|(name, namespace)| {
            *namespace == "kube-system" && REMOVABLE.contains(&name.as_str())
        })
        .map(|(name, namespace)| RemovableDaemonSet {
            namespace: namespace.clone(),
            name: name.clone(),
        })
        .collect()
}

/// Checks that this `clusterctl` may modify the existing Landbridge installation, if any.
///
/// # Errors
/// If the installation is managed by Helm, is in another namespace, or has a version from which
/// this program cannot upgrade.
pub(super) fn check_installed(
    facts: &Facts,
    namespace: &str,
    ignores_versions: bool,
) -> anyhow::Result<()> {
    if let Some(release) = &facts.helm_release {
        bail!("Helm has installed Landbridge as release {release}: use helm upgrade");
    }
    if let Some(other) = facts
        .daemon_sets
        .get(AGENTS)
        .filter(|other| *other != namespace)
        && facts.installed.is_none()
    {
        bail!(
            "namespace {other} has a DaemonSet {AGENTS}: if you have installed Landbridge there, add --namespace {other}; \
             otherwise delete it"
        );
    }

    let installed_version = facts.installed_version.as_deref().and_then(Version::parse);
    match installed_version {
        Some(installed_version) if !ignores_versions => {
            check_version_step(installed_version, Version::current())
        }
        _ => Ok(()),
    }
}

/// Checks that a cluster may go directly from the `installed` version to the `new` version.
fn check_version_step(installed: Version, new: Version) -> anyhow::Result<()> {
    // Old and new programs run together during the rollout, so the rule for version skew applies.
    ensure!(
        installed.is_compatible_with(new),
        "the cluster has Landbridge {installed}, and this clusterctl has {new}: change the version by one minor \
         version at a time, each with the clusterctl of that release, or add --ignore-problems"
    );
    ensure!(
        installed <= new,
        "the cluster has Landbridge {installed}, and this clusterctl would downgrade it to {new}: use a newer clusterctl, \
         or add --ignore-problems"
    );
    Ok(())
}

/// Returns only the preflight problems that new chart values introduce. Problems that the
/// installation already has must not prevent an upgrade.
pub(super) fn new_problems(facts: &Facts, values: &Values) -> Vec<String> {
    // The previous CNI is still installed during the upgrade that ends a migration, and must not
    // block that upgrade. Check the installed chart values as if migration were already off, so
    // that the conflict with that CNI counts as an existing problem.
    let without_migration = serde_json::json!({"migration": {"enabled": false}});
    let known_problems = Values::new(&[facts.installed_layer(), without_migration])
        .map_or_default(|installed| problems(facts, &installed));
    let mut new_problems = problems(facts, values);
    new_problems.retain(|problem| !known_problems.contains(problem));

    let ends_migration =
        !values.migration.enabled && facts.installed_layer()["migration"]["enabled"] == true;
    if ends_migration && let Some(node) = facts.nodes.iter().find(|node| !is_migrated(node)) {
        new_problems.push(format!(
            "node {} is not migrated yet, so its pods would have no policies: run clusterctl migrate",
            node.name_any()
        ));
    }
    new_problems
}

pub(super) fn is_migrated(node: &Node) -> bool {
    node.labels()
        .get(MIGRATED_LABEL)
        .is_some_and(|value| value == "true")
}

/// Returns all problems that prevent an installation. Each message says how to fix the problem.
pub(super) fn problems(facts: &Facts, values: &Values) -> Vec<String> {
    let mut problems = Vec::new();
    let (major, minor) = facts.version;
    if facts.version < OLDEST_KUBERNETES {
        problems.push(format!(
            "the cluster has Kubernetes {major}.{minor}: upgrade it to 1.30 or newer"
        ));
    }
    if facts.nodes.is_empty() {
        problems.push("the cluster has no nodes: add one".to_owned());
    }

    let replicas = values.apiserver.replicas.max(1);
    let nodes = facts.nodes_for_apiservers(values);
    if !facts.nodes.is_empty() && nodes < replicas.into() {
        problems.push(format!(
            "{replicas} apiservers need as many nodes, but the cluster has {nodes} eligible: change apiserver.replicas or apiserver.nodeSelector"
        ));
    }

    problems.extend(daemon_set_problems(facts, values));
    problems.extend(distribution_problems(facts, values));
    problems.extend(startup_taint_problem(facts));
    problems.extend(duplicate_node_ip_problems(facts));
    problems.extend(pod_cidr_problems(facts, values));
    problems
}

/// Finds the `DaemonSet`s of other CNIs and of kube-proxy that conflict with Landbridge.
fn daemon_set_problems(facts: &Facts, values: &Values) -> Vec<String> {
    let mut problems = Vec::new();
    for OtherNetwork {
        daemon_set,
        name,
        removal_steps,
    } in OTHER_NETWORKS
    {
        if let Some(namespace) = facts.daemon_sets.get(daemon_set)
            && !may_stay(daemon_set, values)
        {
            let is_from_talos = facts.distribution == Distribution::Talos
                && TALOS_DAEMON_SETS.contains(&daemon_set);
            let removal_steps = if is_from_talos {
                format!(
                    "disable it in the machine configuration, as docs/distributions.md shows; then run: \
                     kubectl delete daemonset --namespace {namespace} {daemon_set}; then restart all nodes"
                )
            } else {
                removal_steps.replace("NAMESPACE", namespace)
            };
            let alternative = if EXCLUSIVE.contains(&daemon_set) {
                ""
            } else {
                "; or keep it, see docs/migration.md"
            };
            problems.push(format!(
                "{name} runs as DaemonSet {namespace}/{daemon_set}: {removal_steps}{alternative}"
            ));
        }
    }
    problems
}

/// Finds conflicting components that a distribution runs without a `DaemonSet`.
fn distribution_problems(facts: &Facts, values: &Values) -> Vec<String> {
    let is_gke = |node: &Node| {
        let info = node
            .status
            .as_ref()
            .and_then(|status| status.node_info.as_ref());
        info.is_some_and(|info| info.kubelet_version.contains("-gke."))
    };

    let problems = match &facts.distribution {
        Distribution::K3s(arguments) => k3s_problems(arguments, values),
        _ if !values.replaces_kube_proxy() => Vec::new(),
        Distribution::Rke2(_) if facts.has_static_kube_proxy => vec![
            "RKE2 runs kube-proxy as static pods: set disable-kube-proxy: true on its servers, then restart all nodes; \
             or keep it, see docs/migration.md",
        ],
        _ if facts.nodes.iter().any(is_gke) => {
            vec![
                "GKE runs kube-proxy as static pods, which cannot be removed: see docs/migration.md",
            ]
        }
        _ => Vec::new(),
    };
    problems.into_iter().map(str::to_owned).collect()
}

/// Finds conflicting components that are built into k3s. Only its arguments show them.
fn k3s_problems(arguments: &Arguments, values: &Values) -> Vec<&'static str> {
    let mut problems = Vec::new();
    let replaces_network = !values.migration.enabled && !values.is_chained();

    if !values.migration.enabled && arguments.runs_flannel() {
        problems.push(
            "k3s runs Flannel: start its servers with --flannel-backend=none, then restart all nodes; \
             or keep it, see docs/migration.md",
        );
    }
    // This controller also runs without Flannel, and adds iptables rules for each pod.
    if replaces_network && arguments.lacks("--disable-network-policy") {
        problems.push(
            "k3s enforces network policies itself: start its servers with --disable-network-policy, then restart all nodes",
        );
    }
    if values.replaces_kube_proxy() && arguments.lacks("--disable-kube-proxy") {
        problems.push(
            "k3s runs kube-proxy: start its servers with --disable-kube-proxy, then restart all nodes",
        );
    }
    problems
}

/// Finds a node that waits for Cilium. The agent tolerates the taint, so the node would become Ready,
/// but would never run an application.
fn startup_taint_problem(facts: &Facts) -> Option<String> {
    let waits_for_cilium = |node: &&Node| {
        let taints = node.spec.iter().flat_map(|spec| &spec.taints);
        taints
            .flatten()
            .any(|taint| taint.key == CILIUM_STARTUP_TAINT)
    };

    let node = facts.nodes.iter().find(waits_for_cilium)?;
    Some(format!(
        "node {} has the taint {CILIUM_STARTUP_TAINT}, which only Cilium removes: delete it from the settings for new \
         nodes; then run: kubectl taint nodes --all {CILIUM_STARTUP_TAINT}-",
        node.name_any()
    ))
}

/// Finds nodes that have the same node IP.
fn duplicate_node_ip_problems(facts: &Facts) -> Vec<String> {
    let mut problems = Vec::new();
    let mut by_address: BTreeMap<&str, String> = BTreeMap::new();
    for node in &facts.nodes {
        let Some(address) = address(node) else {
            continue;
        };
        if let Some(other) = by_address.insert(address, node.name_any()) {
            problems.push(format!(
                "nodes {other} and {} have the same address {address}: start the kubelet of each with --node-ip and an \
                 address that the other nodes reach",
                node.name_any()
            ));
        }
    }
    problems
}

/// Checks the configured pod CIDRs against the node IPs and the pod CIDRs that are already in use.
fn pod_cidr_problems(facts: &Facts, values: &Values) -> Vec<String> {
    let mut problems = Vec::new();
    let operator = &values.ipam.operator;
    let configured_cidrs: Vec<IpPrefix> = operator
        .ipv4
        .iter()
        .chain(&operator.ipv6)
        .filter_map(|cidr| cidr.parse().ok())
        .collect();

    if !values.is_chained() {
        problems.extend(node_ip_overlap_problems(facts, &configured_cidrs));
    }
    if values.migration.enabled {
        problems.extend(migration_cidr_problems(facts, values, &configured_cidrs));
    }
    if values.ipam.mode == IpamMode::Kubernetes {
        problems.extend(uncovered_pod_cidr_problem(facts, &configured_cidrs));
    }
    problems
}

/// Finds the nodes whose node IP lies inside a configured pod CIDR.
fn node_ip_overlap_problems(facts: &Facts, configured_cidrs: &[IpPrefix]) -> Vec<String> {
    let mut problems = Vec::new();
    for node in &facts.nodes {
        if let Some(address) = address(node).and_then(|address| address.parse::<IpAddr>().ok())
            && let Some(range) = configured_cidrs
                .iter()
                .find(|range| range.contains(address))
        {
            problems.push(format!(
                "node {} has the address {address}, which is in the range {range} for pods: use another range",
                node.name_any()
            ));
        }
    }
    problems
}

/// Checks the pod CIDRs for a migration from another CNI. They must cover every IP family that
/// pods use today, and must not contain the pod CIDRs of the previous CNI.
fn migration_cidr_problems(
    facts: &Facts,
    values: &Values,
    configured_cidrs: &[IpPrefix],
) -> Vec<String> {
    let mut problems = Vec::new();
    let node_cidrs = facts
        .nodes
        .iter()
        .filter_map(|node| node.spec.as_ref()?.pod_cidrs.as_ref())
        .flatten();
    let mut former_cidrs = facts.pod_cidrs.iter().chain(node_cidrs);

    let is_family_missing = |cidr: &&String| {
        if cidr.contains(':') {
            values.ipam.operator.ipv6.is_empty()
        } else {
            values.ipam.operator.ipv4.is_empty()
        }
    };
    if let Some(cidr) = former_cidrs.clone().find(is_family_missing) {
        problems.push(format!(
            "pods have addresses in {cidr}, and migrated pods would get no address of this IP family: \
             add a range to ipam.operator"
        ));
    }

    if let Some(cidr) = former_cidrs.find(|cidr| !is_outside(cidr, configured_cidrs)) {
        problems.push(format!(
            "the former CNI uses {cidr}: set a second range for pods in ipam.operator"
        ));
    }
    problems
}

/// Finds the first node to which Kubernetes has assigned a pod CIDR outside the configured CIDRs.
fn uncovered_pod_cidr_problem(facts: &Facts, configured_cidrs: &[IpPrefix]) -> Option<String> {
    let (node, cidr) = facts.nodes.iter().find_map(|node| {
        let cidrs = node.spec.as_ref()?.pod_cidrs.as_ref()?;
        let cidr = cidrs
            .iter()
            .find(|cidr| is_outside(cidr, configured_cidrs))?;
        Some((node.name_any(), cidr))
    })?;
    Some(format!(
        "node {node} has the range {cidr} for its pods, which is not in the ranges of the cluster: add the range of \
         this family to ipam.operator, or other clusters will refuse the node"
    ))
}

/// Returns whether `cidr` is a valid CIDR whose network address is in none of `ranges`.
fn is_outside(cidr: &str, ranges: &[IpPrefix]) -> bool {
    cidr.parse::<IpPrefix>()
        .is_ok_and(|cidr| !ranges.iter().any(|range| range.contains(cidr.network())))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::DaemonSet;
    use serde_json::json;

    use super::super::distribution::tests::cluster;
    use super::super::facts::daemon_set_namespaces;
    use super::super::values;
    use super::*;

    fn values() -> Values {
        let complete =
            "cluster.name=a,cluster.id=1,ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}";
        Values::new(&[values::read(&[], &[complete.to_owned()]).unwrap()]).unwrap()
    }

    fn facts(kernel: &str, address: &str) -> Facts {
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}],
            "nodeInfo": {
                "architecture": "amd64", "bootID": "", "containerRuntimeVersion": "containerd://2.0.0",
                "kernelVersion": kernel, "kubeProxyVersion": "", "kubeletVersion": "v1.33.1", "machineID": "",
                "operatingSystem": "linux", "osImage": "", "systemUUID": "",
            },
        });
        let node = json!({"metadata": {"name": "a1"}, "status": status});
        Facts {
            version: (1, 33),
            nodes: vec![serde_json::from_value(node).unwrap()],
            ..Facts::default()
        }
    }

    #[test]
    fn an_installation_is_neither_duplicated_nor_downgraded() {
        let mut facts = facts("6.8.0", "192.0.2.1");
        facts
            .daemon_sets
            .insert(AGENTS.to_owned(), "kube-system".to_owned());
        let error = check_installed(&facts, "landbridge-system", true)
            .unwrap_err()
            .to_string();
        assert!(error.contains("add --namespace kube-system"), "{error}");
        for (version, is_accepted) in [(env!("CARGO_PKG_VERSION"), true), ("100.0.0-rc.1", false)] {
            facts.installed_version = Some(version.to_owned());
            assert_eq!(
                check_installed(&facts, "kube-system", false).is_ok(),
                is_accepted,
                "{version}"
            );
            check_installed(&facts, "kube-system", true).unwrap();
        }
    }

    #[test]
    fn an_upgrade_skips_no_minor_version() {
        for (installed, new, expected_error) in [
            ("0.1.0", "0.1.3", None),
            ("0.1.3", "0.2.0", None),
            ("0.1.3", "0.3.0", Some("one minor version at a time")),
            ("0.2.0", "0.1.3", Some("would downgrade it to 0.1.3")),
            ("0.3.0", "0.1.3", Some("one minor version at a time")),
        ] {
            let version = |text| Version::parse(text).unwrap();
            let result = check_version_step(version(installed), version(new));
            match (result, expected_error) {
                (Ok(()), None) => {}
                (Err(error), Some(expected)) if error.to_string().contains(expected) => {}
                (result, _) => panic!("{installed} to {new}: {result:?}"),
            }
        }
    }

    #[test]
    fn only_new_problems_prevent_an_upgrade() {
        let (mut facts, mut values) = (facts("5.4.17", "192.0.2.1"), values());
        facts.installed = Some(serde_json::to_value(&values).unwrap());
        values.apiserver.replicas = 3;
        assert_eq!(
            new_problems(&facts, &values),
            [
                "3 apiservers need as many nodes, but the cluster has 1 eligible: change apiserver.replicas or apiserver.nodeSelector"
            ]
        );
    }

    #[test]
    fn a_migration_keeps_the_former_network_and_needs_a_second_range() {
        let mut facts = facts("6.8.0", "192.0.2.1");
        facts.daemon_sets.extend(
            ["kube-flannel-ds", "kube-proxy"]
                .map(|name| (name.to_owned(), "kube-system".to_owned())),
        );
        let mut values = values();
        (
            values.migration.enabled,
            values.kube_proxy_replacement,
            values.ipam.mode,
        ) = (true, false, IpamMode::ClusterPool);
        facts.nodes[0].spec.get_or_insert_default().pod_cidrs =
            Some(vec!["10.1.3.0/24".to_owned()]);
        assert_eq!(
            problems(&facts, &values),
            ["the former CNI uses 10.1.3.0/24: set a second range for pods in ipam.operator"]
        );
        values.ipam.operator.ipv4 = vec!["10.2.0.0/16".to_owned()];
        assert_eq!(problems(&facts, &values), [""; 0]);
        facts.installed = Some(serde_json::to_value(&values).unwrap());
        facts.pod_cidrs.push("fd00::/48".to_owned());
        assert!(
            problems(&facts, &values)
                .concat()
                .contains("would get no address of this IP family")
        );
        values.migration.enabled = false;
        assert!(
            new_problems(&facts, &values)
                .concat()
                .contains("is not migrated yet")
        );
        for node in &mut facts.nodes {
            node.labels_mut()
                .insert(MIGRATED_LABEL.to_owned(), "true".to_owned());
        }
        assert_eq!(new_problems(&facts, &values), [""; 0]);
        values.kube_proxy_replacement = true;
        assert!(
            new_problems(&facts, &values)
                .concat()
                .starts_with("kube-proxy runs")
        );
    }

    #[test]
    fn each_problem_has_a_next_step() {
        let fine = facts("6.8.0-45-generic", "192.0.2.1");
        assert_eq!(problems(&fine, &values()), Vec::<String>::new());
        // The checks on the nodes decide about kernels. RHEL 9 has the BPF features of much newer ones.
        assert_eq!(
            problems(&facts("5.14.0-570.el9.x86_64", "192.0.2.1"), &values()),
            Vec::<String>::new()
        );
        let mut bad = facts("6.8.0", "10.1.0.7");
        bad.version = (1, 29);
        bad.nodes[0].spec.get_or_insert_default().pod_cidrs =
            Some(vec!["10.1.3.0/24".to_owned(), "fd10:1::/64".to_owned()]);
        bad.daemon_sets
            .insert("kube-flannel-ds".to_owned(), "kube-flannel".to_owned());
        bad.distribution = cluster(
            "k3s",
            &["server --flannel-backend none --disable-network-policy"],
        );
        let mut values = values();
        values.apiserver.replicas = 5;
        let found = problems(&bad, &values);
        let expected = [
            "upgrade it to 1.30",
            "5 apiservers need",
            "--namespace kube-flannel kube-flannel-ds",
            "--disable-kube-proxy",
            "10.1.0.7",
            "fd10:1::/64",
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (problem, expected) in found.iter().zip(expected) {
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[test]
    fn components_without_a_daemon_set_are_found() {
        let k3s = |flags: &str| cluster("k3s", &["agent", &format!("server {flags}")]);
        let all_off = "--flannel-backend none --disable-network-policy --disable-kube-proxy";

        for (distribution, has_static_kube_proxy, expected) in [
            (k3s(all_off), false, &[][..]),
            (k3s(&format!("{all_off} true")), false, &[]),
            (k3s(&format!("{all_off} false")), false, &["kube-proxy"]),
            (
                k3s("--flannel-backend none --disable-kube-proxy"),
                false,
                &["network policies"],
            ),
            (
                k3s("--flannel-backend vxlan"),
                false,
                &["Flannel", "network policies", "kube-proxy"],
            ),
            (cluster("rke2", &["server"]), false, &[]),
            (
                cluster("rke2", &["server"]),
                true,
                &["disable-kube-proxy: true"],
            ),
        ] {
            let facts = Facts {
                distribution,
                has_static_kube_proxy,
                ..Facts::default()
            };

            let problems = distribution_problems(&facts, &values());
            assert_eq!(problems.len(), expected.len(), "{problems:?}");
            for (problem, expected) in problems.iter().zip(expected) {
                assert!(problem.contains(expected), "{problem}");
            }
        }
    }

    #[test]
    fn what_talos_would_create_again_is_not_just_deleted() {
        for name in TALOS_DAEMON_SETS {
            let facts = Facts {
                distribution: Distribution::Talos,
                daemon_sets: [(name.to_owned(), "kube-system".to_owned())].into(),
                ..Facts::default()
            };

            let problem = daemon_set_problems(&facts, &values()).concat();
            assert!(problem.contains("machine configuration"), "{problem}");
            assert!(removable(&facts).is_empty());
        }
    }

    #[test]
    fn a_tenants_daemon_set_is_not_mistaken_for_kube_proxy() {
        let kube_proxy = |namespace: &str, host_network: bool| -> DaemonSet {
            let pod = json!({"spec": {"containers": [], "hostNetwork": host_network}});
            let object = json!({
                "metadata": {"name": "kube-proxy", "namespace": namespace},
                "spec": {"selector": {}, "template": pod},
            });
            serde_json::from_value(object).unwrap()
        };

        for (daemon_sets, problem_count, expected_namespaces) in [
            (vec![kube_proxy("shop", false)], 0, vec![]),
            (vec![kube_proxy("shop", true)], 1, vec![]),
            (
                vec![
                    kube_proxy("cart", true),
                    kube_proxy("kube-system", true),
                    kube_proxy("shop", true),
                ],
                1,
                vec!["kube-system"],
            ),
        ] {
            let facts = Facts {
                daemon_sets: daemon_set_namespaces(&daemon_sets),
                ..Facts::default()
            };
            let removable_namespaces: Vec<String> = removable(&facts)
                .into_iter()
                .map(|daemon_set| daemon_set.namespace)
                .collect();

            assert_eq!(daemon_set_problems(&facts, &values()).len(), problem_count);
            assert_eq!(removable_namespaces, expected_namespaces);
        }
    }

    #[test]
    fn only_the_startup_taint_of_cilium_is_a_problem() {
        for (key, effect, is_problem) in [
            ("node.cilium.io/agent-not-ready", "NoExecute", true),
            ("node.cilium.io/agent-not-ready", "NoSchedule", true),
            ("node.kubernetes.io/not-ready", "NoSchedule", false),
        ] {
            let node = json!({
                "metadata": {"name": "pi"},
                "spec": {"taints": [{"key": key, "effect": effect}]},
            });
            let facts = Facts {
                nodes: vec![serde_json::from_value(node).unwrap()],
                ..Facts::default()
            };

            let problems = problems(&facts, &values()).concat();
            assert_eq!(
                problems.contains("node pi has the taint"),
                is_problem,
                "{key}"
            );
        }
    }

    #[test]
    fn removal_advice_names_the_namespace_of_the_daemon_set() {
        for name in ["aws-node", "kindnet", "kube-flannel-ds", "kube-proxy"] {
            let facts = Facts {
                daemon_sets: [(name.to_owned(), "network".to_owned())].into(),
                ..Facts::default()
            };

            let problem = daemon_set_problems(&facts, &values()).concat();
            let command = format!("kubectl delete daemonset --namespace network {name};");
            assert!(problem.contains(&command), "{problem}");
        }
    }
}
