//! Embeds the Helm chart from `deploy/chart` in the binary, and renders it into Kubernetes objects.

use anyhow::Context as _;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::template::Chart;
use super::values::Values;

const TEMPLATES: [(&str, &str); 4] = [
    (
        "apiserver.yaml",
        include_str!("../../../../deploy/chart/templates/apiserver.yaml"),
    ),
    (
        "agent.yaml",
        include_str!("../../../../deploy/chart/templates/agent.yaml"),
    ),
    (
        "proxy.yaml",
        include_str!("../../../../deploy/chart/templates/proxy.yaml"),
    ),
    (
        "monitoring.yaml",
        include_str!("../../../../deploy/chart/templates/monitoring.yaml"),
    ),
];
const HELPERS: &str = include_str!("../../../../deploy/chart/templates/_helpers.tpl");
/// The alert rules and dashboards that the chart templates include, each with its path in the
/// chart.
const FILES: [(&str, &str); 3] = [
    (
        "monitoring/alerts.yaml",
        include_str!("../../../../deploy/chart/monitoring/alerts.yaml"),
    ),
    (
        "monitoring/mesh.json",
        include_str!("../../../../deploy/chart/monitoring/mesh.json"),
    ),
    (
        "monitoring/flows.json",
        include_str!("../../../../deploy/chart/monitoring/flows.json"),
    ),
];
/// The CRDs of the MCS API. A cluster may already have the upstream CRDs instead.
pub(super) const MCS_CRDS: [&str; 2] = [
    include_str!("../../../../deploy/crds/multicluster.x-k8s.io_serviceexports.yaml"),
    include_str!("../../../../deploy/crds/multicluster.x-k8s.io_serviceimports.yaml"),
];
/// The CRDs of Cilium's objects for load balancers and BGP. A cluster may already have Cilium's own
/// CRDs instead.
pub(super) const LOAD_BALANCER_CRDS: [&str; 6] = [
    include_str!("../../../../deploy/crds/cilium.io_ciliumbgpadvertisements.yaml"),
    include_str!("../../../../deploy/crds/cilium.io_ciliumbgpclusterconfigs.yaml"),
    include_str!("../../../../deploy/crds/cilium.io_ciliumbgpnodeconfigoverrides.yaml"),
    include_str!("../../../../deploy/crds/cilium.io_ciliumbgppeerconfigs.yaml"),
    include_str!("../../../../deploy/crds/cilium.io_ciliuml2announcementpolicies.yaml"),
    include_str!("../../../../deploy/crds/cilium.io_ciliumloadbalancerippools.yaml"),
];
const CRDS: [&str; 3] = [
    include_str!("../../../../deploy/crds/landbridge.io_meshpeers.yaml"),
    include_str!("../../../../deploy/crds/landbridge.io_globalservicepolicies.yaml"),
    include_str!("../../../../deploy/crds/landbridge.io_prefilters.yaml"),
];

/// Returns all objects of the chart, in the order in which they are applied.
///
/// # Errors
/// If a required value is missing.
pub(super) fn objects(values: &Values, namespace: &str) -> anyhow::Result<Vec<DynamicObject>> {
    let context = json!({
        "Values": values,
        "Release": {"Namespace": namespace},
        "Chart": {"AppVersion": env!("CARGO_PKG_VERSION")},
    });
    let chart = Chart {
        helpers: HELPERS,
        files: &FILES,
    };

    let mut objects = Vec::new();
    for (name, template) in TEMPLATES {
        let text = chart
            .render(template, &context)
            .with_context(|| format!("template {name} of the chart"))?;
        for document in text
            .split("\n---\n")
            .filter(|document| !document.trim().is_empty())
        {
            objects.push(parse(document).with_context(|| format!("template {name} of the chart"))?);
        }
    }
    Ok(objects)
}

/// The label that records which program created a namespace.
pub(super) const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
/// The label value for a namespace that `install` has created, and that `uninstall` may delete.
pub(super) const MANAGED_BY_CLUSTERCTL: &str = "clusterctl";

/// Returns the objects that the chart needs but has no templates for: first the namespace, then the
/// Landbridge CRDs.
///
/// # Errors
/// If a CRD is invalid.
pub(super) fn prerequisites(namespace: &str) -> anyhow::Result<Vec<DynamicObject>> {
    let namespace = json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {
            "name": namespace,
            // The namespace is privileged because the agents use the host network.
            "labels": {
                MANAGED_BY_LABEL: MANAGED_BY_CLUSTERCTL,
                "app.kubernetes.io/part-of": "landbridge",
                "pod-security.kubernetes.io/enforce": "privileged",
            },
        },
    });

    let crds = CRDS.iter().map(|crd| parse(crd));
    [Ok(serde_json::from_value(namespace)?)]
        .into_iter()
        .chain(crds)
        .collect()
}

pub(super) fn parse(text: &str) -> anyhow::Result<DynamicObject> {
    let value: Value = serde_saphyr::from_str(text).map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(serde_json::from_value(value)?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory as _;
    use kube::ResourceExt;
    use landbridge_checks as checks;

    use super::*;
    use crate::commands::install::values;

    fn rendered(assignments: &str) -> Vec<DynamicObject> {
        let complete = "cluster.name=a,cluster.id=1,k8sServiceHost=api,\
                        ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}";
        let given = values::read(&[], &[complete.to_owned(), assignments.to_owned()]).unwrap();
        objects(&Values::new(&[given]).unwrap(), "landbridge-system").unwrap()
    }

    /// Returns the environment variables of the agent's container.
    fn agent_variables(objects: &[DynamicObject]) -> BTreeSet<String> {
        let agent = objects
            .iter()
            .find(|object| super::super::objects::describe(object).starts_with("DaemonSet"));
        let variables = &agent.unwrap().data["spec"]["template"]["spec"]["containers"][0]["env"];
        variables
            .as_array()
            .unwrap()
            .iter()
            .map(|variable| variable["name"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn spaces_separate_devices_as_they_do_for_cilium() {
        let objects = json!(rendered("devices=eth+ enp+")).to_string();
        assert!(objects.contains(r#""eth+,enp+""#));
    }

    #[test]
    fn a_dns_zone_gets_its_flags_and_a_load_balancer() {
        let given = json!({
            "k8sServiceHost": "api",
            "ipam": {"operator": {"clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"]}},
            "globalDNS": {
                "zone": "mesh.example",
                "nameServers": [{"name": "ns-a.example"}, {"name": "ns.mesh.example", "addresses": ["192.0.2.1", "2001:db8::1"]}],
                "owners": [{"name": "*.mesh.example", "namespace": "shop", "clusters": ["a", "b"]}],
            },
        });

        let with_zone =
            json!(objects(&Values::new(&[given]).unwrap(), "landbridge-system").unwrap())
                .to_string();
        let without_zone = json!(rendered("cluster.name=a")).to_string();

        for text in [
            r#""ns-a.example,ns.mesh.example=192.0.2.1+2001:db8::1""#,
            r#""*.mesh.example=shop@a+b""#,
            r#""landbridge-dns""#,
        ] {
            assert!(with_zone.contains(text), "{text}");
            assert!(!without_zone.contains(text), "{text}");
        }
    }

    #[test]
    fn the_chart_refuses_values_that_cannot_work() {
        let pod_cidr = "ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}";
        let cilium_image = format!("{pod_cidr},image.repository=example.org/cilium/cilium");
        let ipsec = format!("{pod_cidr},encryption.enabled=true,encryption.type=ipsec");
        let dual_stack = format!("{pod_cidr},ipv6.enabled=true");
        let no_family = format!("{pod_cidr},ipv4.enabled=false");
        let both_cidrs = format!("{pod_cidr},ipam.operator.clusterPoolIPv6PodCIDRList=fd00::/104");
        let small_pool = format!("{both_cidrs},ipam.mode=cluster-pool");
        let one_masqueraded_family = format!("{both_cidrs},enableIPv6Masquerade=false");
        for (assignments, expected) in [
            ("cluster.name=a", "clusterPoolIPv4PodCIDRList"),
            (&cilium_image, "Cilium's image"),
            (&ipsec, "set it to wireguard"),
            (&dual_stack, "clusterPoolIPv6PodCIDRList"),
            (&no_family, "clusterPoolIPv4PodCIDRList"),
            (&small_pool, "fd00::/104 is too small"),
            (&one_masqueraded_family, "both IP families or neither"),
        ] {
            let assignments = [format!("k8sServiceHost=api,{assignments}")];
            let given = values::read(&[], &assignments).unwrap();
            let error = objects(&Values::new(&[given]).unwrap(), "landbridge-system").unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }

    #[test]
    fn the_cleanup_after_an_interrupted_installation_needs_no_pod_cidr() {
        let given = json!({"cleanup": true, "k8sServiceHost": "none"});
        objects(&Values::new(&[given]).unwrap(), "landbridge-system").unwrap();
    }

    #[test]
    fn the_chart_has_the_same_objects_for_cleanup() {
        let (normal, cleanup) = (rendered("devices=eth0"), rendered("cleanup=true"));
        let names = |objects: &[DynamicObject]| {
            objects
                .iter()
                .map(ResourceExt::name_any)
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&normal), names(&cleanup));
        assert!(agent_variables(&normal).contains("LANDBRIDGE_AGENT_NODE"));
        assert_eq!(agent_variables(&cleanup).len(), 2);
    }

    #[test]
    fn agents_get_their_node_ip_also_if_a_device_is_excluded() {
        for (devices, uplinks) in [("eth0", "eth0"), ("!wg0", "!wg0,$(NODE_IP)")] {
            let objects = json!(rendered(&format!("devices={devices}"))).to_string();
            let variable = json!({"name": "LANDBRIDGE_AGENT_UPLINK", "value": uplinks});

            assert!(objects.contains(&variable.to_string()), "{devices}");
        }
    }

    #[test]
    fn kubernetes_lets_the_proxy_drain_until_its_timeout() {
        for (assignment, drain_timeout, grace_period) in [
            ("proxy.enabled=true", "180s", 190),
            ("proxy.drainTimeoutSeconds=0", "0s", 10),
            ("proxy.drainTimeoutSeconds=28800", "28800s", 28_810),
        ] {
            let objects = rendered(assignment);
            let proxy = objects
                .iter()
                .find(|object| object.name_any() == "landbridge-proxy");
            let pod = &proxy.unwrap().data["spec"]["template"]["spec"];

            assert_eq!(pod["terminationGracePeriodSeconds"], grace_period);
            assert_eq!(
                pod["containers"][0]["env"],
                json!([{"name": "LANDBRIDGE_PROXY_DRAIN_TIMEOUT", "value": drain_timeout}])
            );
        }
    }

    #[test]
    fn each_alert_has_a_next_step_and_a_section_in_the_documents() {
        let objects = rendered(
            "prometheus.prometheusRule.enabled=true,prometheus.prometheusRule.labels.release=x",
        );
        let rule = objects.last().unwrap();
        assert_eq!(rule.labels()["release"], "x");
        let groups = rule.data["spec"]["groups"].as_array().unwrap();
        let alerts: Vec<_> = groups
            .iter()
            .flat_map(|group| group["rules"].as_array().unwrap())
            .collect();
        assert!(alerts.len() > 10, "{alerts:?}");
        let documents = include_str!("../../../../docs/alerts.md");
        for alert in alerts {
            let name = alert["alert"].as_str().unwrap();
            assert!(
                documents.contains(&format!("\n### {name}\n")),
                "docs/alerts.md has no section {name}"
            );
            let notes = &alert["annotations"];
            assert_eq!(
                notes["runbook"],
                format!("docs/alerts.md#{}", name.to_lowercase())
            );
            assert!(notes["summary"].is_string(), "{name}");
            let severity = alert["labels"]["severity"].as_str().unwrap();
            assert!(
                ["critical", "warning", "info"].contains(&severity),
                "{name}: {severity}"
            );
            let command: Vec<_> = notes["command"].as_str().unwrap().split(' ').collect();
            match command[..] {
                ["clusterctl", "explain", code] if code.starts_with('M') => {
                    assert!(checks::find(code).is_some(), "{name}: {code}");
                }
                ["clusterctl", name, ..] => {
                    assert!(
                        crate::Args::command().find_subcommand(name).is_some(),
                        "{name}"
                    );
                }
                _ => panic!("{name}: {command:?}"),
            }
        }
    }

    #[test]
    fn addresses_are_ipv6_in_a_cluster_without_ipv4() {
        let ipv6 = "ipam.operator.clusterPoolIPv4PodCIDRList={},\
                    ipam.operator.clusterPoolIPv6PodCIDRList={fd10:1::/56}";
        let text = serde_json::to_string(&rendered(ipv6)).unwrap();
        for expected in ["[::]:2390", "[::]:2479", ",[::]:9962"] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("0.0.0.0"), "{text}");
    }

    #[test]
    fn an_ip_family_that_is_switched_off_has_no_pod_cidr() {
        let lists = "ipam.operator.clusterPoolIPv4PodCIDRList=10.1.0.0/16 10.2.0.0/16,\
                     ipam.operator.clusterPoolIPv6PodCIDRList={fd10:1::/56}";

        for (switch, pod_cidrs) in [
            ("ipv6.enabled=true", "10.1.0.0/16,10.2.0.0/16,fd10:1::/56"),
            ("ipv6.enabled=false", "10.1.0.0/16,10.2.0.0/16"),
            ("ipv4.enabled=false", "fd10:1::/56"),
        ] {
            let objects = json!(rendered(&format!("{lists},{switch}"))).to_string();
            let variable = json!({"name": "LANDBRIDGE_APISERVER_POD_CIDR", "value": pod_cidrs});

            assert!(objects.contains(&variable.to_string()), "{switch}");
        }
    }

    #[test]
    fn masquerading_follows_the_value_of_the_only_ip_family() {
        let values =
            "ipam.operator.clusterPoolIPv6PodCIDRList={fd10:1::/56},enableIPv4Masquerade=false";

        for (switches, is_masqueraded) in [
            ("ipv4.enabled=false", "false"),
            ("ipv4.enabled=false,enableIPv6Masquerade=true", "true"),
            ("ipv6.enabled=false,enableIPv6Masquerade=true", "false"),
        ] {
            let objects = json!(rendered(&format!("{values},{switches}"))).to_string();
            let variable = json!({"name": "LANDBRIDGE_AGENT_MASQUERADE", "value": is_masqueraded});

            assert!(objects.contains(&variable.to_string()), "{switches}");
        }
    }

    #[test]
    fn only_a_load_balancer_for_the_store_gets_its_settings() {
        let store_service = |service_type: &str| {
            let assignments = [
                &format!("type={service_type}"),
                "labels.pool=mesh",
                "loadBalancerClass=internal",
                "loadBalancerIP=192.0.2.7",
                "loadBalancerSourceRanges={198.51.100.0/24}",
            ]
            .map(|assignment| format!("clustermesh.apiserver.service.{assignment}"));

            let mut objects = rendered(&assignments.join(",")).into_iter();
            json!(objects.find(|object| object.name_any() == "landbridge-store"))
        };

        let load_balancer = store_service("LoadBalancer");
        let node_port = store_service("NodePort");

        assert_eq!(load_balancer["metadata"]["labels"]["pool"], "mesh");
        for (field, value) in [
            ("loadBalancerClass", json!("internal")),
            ("loadBalancerIP", json!("192.0.2.7")),
            ("loadBalancerSourceRanges", json!(["198.51.100.0/24"])),
        ] {
            assert_eq!(load_balancer["spec"][field], value);
            // Kubernetes refuses these fields in a Service of another type.
            assert_eq!(node_port["spec"][field], Value::Null);
        }
    }

    #[test]
    fn the_chart_has_the_version_of_this_program() {
        let chart = include_str!("../../../../deploy/chart/Chart.yaml");
        for field in ["version", "appVersion"] {
            assert!(
                chart.contains(&format!("\n{field}: {}\n", env!("CARGO_PKG_VERSION"))),
                "{field}"
            );
        }
    }
}
