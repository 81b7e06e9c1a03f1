//! Compares what a cluster uses of Cilium with what Landbridge has. Pure.
//!
//! The names of settings are those in the `ConfigMap` cilium-config of Cilium 1.20.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt as _;
use kube::api::DynamicObject;
use landbridge_api::checks;
use landbridge_api::policies::File;
use landbridge_apiserver::admin::policies::lint_files;
use landbridge_kvstore_schema::IpPrefix;
use serde::Serialize;
use serde_json::{Value, json};

use self::Outcome::{Differs, Missing, Works};

/// Objects that a sentence names.
const MAX_NAMES: usize = 3;

/// Kinds that users write for Cilium, with what happens to them.
pub(super) const UNREAD_KINDS: [(&str, &str, &str); 10] = [
    (
        "cilium.io/v2",
        "CiliumEgressGatewayPolicy",
        "pods leave with the address of their own node",
    ),
    (
        "cilium.io/v2",
        "CiliumLocalRedirectPolicy",
        "connections go to the backends of the service",
    ),
    ("cilium.io/v2", "CiliumEnvoyConfig", "there is no Envoy"),
    (
        "cilium.io/v2",
        "CiliumClusterwideEnvoyConfig",
        "there is no Envoy",
    ),
    (
        "cilium.io/v2",
        "CiliumBGPClusterConfig",
        "nothing is announced by BGP",
    ),
    (
        "cilium.io/v2",
        "CiliumLoadBalancerIPPool",
        "put its addresses into loadBalancer.pool, then delete it",
    ),
    (
        "cilium.io/v2alpha1",
        "CiliumL2AnnouncementPolicy",
        "nodes announce the addresses of loadBalancer.pool, and no others",
    ),
    (
        "cilium.io/v2alpha1",
        "CiliumPodIPPool",
        "all pods get addresses of one pool",
    ),
    (
        "cilium.io/v2",
        "CiliumNodeConfig",
        "all nodes have the same settings",
    ),
    (
        "policy.networking.k8s.io/v1alpha2",
        "ClusterNetworkPolicy",
        "it has no effect",
    ),
];

/// A setting, the values that matter (none for all), and what follows from them.
const SETTINGS: [(&str, &[&str], Outcome, &str); 29] = [
    (
        "enable-hubble",
        &["true"],
        Works,
        "Hubble's command line and relay read the flows",
    ),
    (
        "enable-host-firewall",
        &["true"],
        Works,
        "host policies apply",
    ),
    (
        "enable-wireguard",
        &["true"],
        Differs,
        "WireGuard works, but not with Cilium's. Connections to Cilium clusters are plain text",
    ),
    (
        "enable-ipsec",
        &["true"],
        Differs,
        "WireGuard replaces IPsec",
    ),
    (
        "encrypt-node",
        &["true"],
        Missing,
        "only the traffic of pods is encrypted",
    ),
    (
        "enable-bpf-masquerade",
        &["false"],
        Differs,
        "eBPF masquerades, instead of iptables",
    ),
    (
        "enable-bandwidth-manager",
        &["true"],
        Works,
        "new pods are paced",
    ),
    (
        "bpf-lb-algorithm",
        &["maglev"],
        Differs,
        "each service selects Maglev with service.cilium.io/lb-algorithm",
    ),
    (
        "bpf-lb-mode",
        &["dsr", "hybrid"],
        Differs,
        "direct server return works, but not with Cilium's nodes. Set loadBalancer.mode when all nodes have moved",
    ),
    (
        "bpf-lb-acceleration",
        &["native", "best-effort"],
        Works,
        "XDP forwards clients of node ports",
    ),
    (
        "datapath-mode",
        &["netkit", "netkit-l2"],
        Differs,
        "pods have veth interfaces",
    ),
    (
        "kube-proxy-replacement",
        &["false"],
        Differs,
        "Landbridge serves all services, also beside kube-proxy",
    ),
    (
        "identity-allocation-mode",
        &["kvstore"],
        Differs,
        "identities are in Landbridge's own store, or in an etcd of its own",
    ),
    (
        "policy-default-local-cluster",
        &["false"],
        Differs,
        "a selector without a cluster label selects only pods of this cluster. `clusterctl policy lint` finds those",
    ),
    (
        "tofqdns-dns-reject-response-code",
        &["refused"],
        Differs,
        "denied names get NXDOMAIN, unless you set dnsProxy.dnsRejectResponseCode",
    ),
    (
        "clustermesh-default-global-namespace",
        &["false"],
        Missing,
        "all namespaces are global, unless they have clustermesh.cilium.io/global=false",
    ),
    (
        "enable-policy",
        &["always", "never"],
        Missing,
        "pods are isolated exactly if a policy selects them",
    ),
    (
        "auto-direct-node-routes",
        &["true"],
        Missing,
        "the network has to route the pod CIDRs. Otherwise use tunnels",
    ),
    (
        "ipam",
        &[
            "eni",
            "azure",
            "alibabacloud",
            "multi-pool",
            "crd",
            "delegated-plugin",
        ],
        Missing,
        "pods get addresses of their node's CIDR, or of another CNI with cni.chainingMode",
    ),
    (
        "cni-chaining-mode",
        &["flannel"],
        Missing,
        "use cni.chainingMode=generic-veth, or `clusterctl migrate`",
    ),
    (
        "enable-ingress-controller",
        &["true"],
        Missing,
        "there is no ingress controller",
    ),
    (
        "enable-gateway-api",
        &["true"],
        Differs,
        "set gatewayAPI.enabled, and the gatewayClassName landbridge; Gateways get new addresses",
    ),
    (
        "enable-bgp-control-plane",
        &["true"],
        Missing,
        "there is no BGP",
    ),
    (
        "enable-ip-masq-agent",
        &["true"],
        Missing,
        "all traffic that leaves the mesh is masqueraded, or none",
    ),
    (
        "ipv4-native-routing-cidr",
        &[],
        Differs,
        "traffic to hosts of this range outside of the mesh is masqueraded, too",
    ),
    (
        "hubble-metrics",
        &[],
        Differs,
        "the metrics of Hubble and their labels are fixed, see docs/monitoring.md",
    ),
    (
        "enable-k8s-networkpolicy",
        &["false"],
        Missing,
        "objects of the kind NetworkPolicy always apply",
    ),
    (
        "enable-cilium-network-policy",
        &["false"],
        Missing,
        "objects of the kind CiliumNetworkPolicy always apply",
    ),
    (
        "enable-vtep",
        &["true"],
        Missing,
        "there are no tunnels to outside devices",
    ),
];

/// Settings, and the values of our chart that take them as they are.
const VALUES: [(&str, &str); 23] = [
    ("cluster-name", "cluster.name"),
    ("cluster-id", "cluster.id"),
    ("max-connected-clusters", "clustermesh.maxConnectedClusters"),
    ("clustermesh-enable-mcs-api", "clustermesh.mcsapi.enabled"),
    (
        "clustermesh-enable-endpoint-sync",
        "clustermesh.enableEndpointSliceSynchronization",
    ),
    ("routing-mode", "routingMode"),
    ("tunnel-protocol", "tunnelProtocol"),
    ("tunnel-port", "tunnelPort"),
    ("kube-proxy-replacement", "kubeProxyReplacement"),
    ("mtu", "MTU"),
    ("enable-ipv4-masquerade", "enableIPv4Masquerade"),
    ("policy-audit-mode", "policyAuditMode"),
    ("bpf-lb-sock-hostns-only", "socketLB.hostNamespaceOnly"),
    ("bpf-lb-acceleration", "loadBalancer.acceleration"),
    ("enable-bandwidth-manager", "bandwidthManager.enabled"),
    ("enable-hubble", "hubble.enabled"),
    ("enable-wireguard", "encryption.enabled"),
    ("enable-ipsec", "encryption.enabled"),
    ("labels", "labels"),
    ("devices", "devices"),
    ("node-port-range", "nodePort.range"),
    (
        "cluster-pool-ipv4-cidr",
        "ipam.operator.clusterPoolIPv4PodCIDRList",
    ),
    (
        "cluster-pool-ipv6-cidr",
        "ipam.operator.clusterPoolIPv6PodCIDRList",
    ),
];

/// The annotations of Cilium that Landbridge reads.
const READ_ANNOTATIONS: [&str; 14] = [
    "service.cilium.io/global",
    "service.cilium.io/forwarding-mode",
    "service.cilium.io/shared",
    "service.cilium.io/affinity",
    "service.cilium.io/lb-algorithm",
    "service.cilium.io/lb-l7",
    "service.cilium.io/lb-l7-algorithm",
    "service.cilium.io/global-sync-endpoint-slices",
    "io.cilium/global-service",
    "io.cilium/shared-service",
    "io.cilium/service-affinity",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "clustermesh.cilium.io/global",
];
/// Prefixes of those that Cilium writes for itself.
const INTERNAL_ANNOTATIONS: [&str; 4] = [
    "network.cilium.io/",
    "io.cilium.network.",
    "cilium.io/",
    "clustermesh.cilium.io/supported-ip-families",
];

/// What was read from a cluster.
#[derive(Default)]
pub(super) struct CiliumCluster {
    pub(super) config: BTreeMap<String, String>,
    /// The type of the Service of its store, if it has one.
    pub(super) store_service: Option<String>,
    pub(super) policies: Vec<DynamicObject>,
    /// Of [`UNREAD_KINDS`].
    pub(super) others: Vec<DynamicObject>,
    /// Objects that may have annotations of Cilium. Only Services have more than their metadata.
    pub(super) annotated: Vec<DynamicObject>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Outcome {
    Works,
    Differs,
    Missing,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) outcome: Outcome,
    pub(super) text: String,
}

pub(super) struct Assessment {
    pub(super) findings: Vec<Finding>,
    /// For our chart.
    pub(super) values: Value,
}

/// Returns a value of cilium-config. Switches are `true` or `false`, although Go's `ParseBool` knows more ways to write them.
pub(crate) fn setting<'a>(config: &'a BTreeMap<String, String>, key: &str) -> Option<&'a str> {
    let is_switch = key.contains("enable-");
    match config.get(key)?.trim() {
        "" => None,
        "True" | "TRUE" => Some("true"),
        "False" | "FALSE" => Some("false"),
        "1" | "t" | "T" if is_switch => Some("true"),
        "0" | "f" | "F" if is_switch => Some("false"),
        value => Some(value),
    }
}

fn kind(object: &DynamicObject) -> &str {
    object.types.as_ref().map_or("", |types| &types.kind)
}

fn name(object: &DynamicObject) -> String {
    format!(
        "{} {}{}",
        kind(object),
        object
            .namespace()
            .map(|namespace| namespace + "/")
            .unwrap_or_default(),
        object.name_any()
    )
}

/// The `externalIPs` of a Service. Landbridge ignores them by default.
fn external_cidrs(object: &DynamicObject) -> impl Iterator<Item = String> {
    let addresses = object.data["spec"]["externalIPs"]
        .as_array()
        .into_iter()
        .flatten();
    addresses
        .filter_map(|address| Some(IpPrefix::host(address.as_str()?.parse().ok()?).to_string()))
}

fn some_of<'a>(objects: impl Iterator<Item = &'a DynamicObject>) -> Option<String> {
    let mut names: Vec<_> = objects.map(name).collect();
    let more = names.split_off(MAX_NAMES.min(names.len())).len();
    names.extend((more > 0).then(|| format!("{more} more")));
    (!names.is_empty()).then(|| names.join(", "))
}

impl CiliumCluster {
    pub(super) fn assess(&self) -> Assessment {
        let settings = SETTINGS
            .into_iter()
            .filter_map(|(key, values, outcome, text)| {
                let value = self
                    .setting(key)
                    .filter(|value| values.is_empty() || values.contains(value))?;
                Some((outcome, format!("{key}={value}: {text}")))
            });
        let kinds = UNREAD_KINDS.into_iter().filter_map(|(_, unread, text)| {
            let names = some_of(self.others.iter().filter(|object| kind(object) == unread))?;
            Some((Missing, format!("{names}: not read; {text}")))
        });
        let (values, unnamed) = self.values();
        let external = some_of(self.annotated.iter().filter(|object| external_cidrs(object).next().is_some())).map(|names| {
            let advice = "they work for the addresses in externalIPs.cidrs. Check these values: any tenant can have added one";
            (Differs, format!("externalIPs of {names}: {advice}"))
        });
        let mask = self
            .setting("cluster-pool-ipv4-mask-size")
            .filter(|size| *size != "24");
        let mask = mask.map(|size| {
            (
                Differs,
                format!("cluster-pool-ipv4-mask-size={size}: each node gets a /24"),
            )
        });
        let all = settings
            .chain(self.policies())
            .chain(kinds)
            .chain(self.annotations())
            .chain(external)
            .chain(mask)
            .chain(unnamed);
        Assessment {
            findings: all
                .map(|(outcome, text)| Finding { outcome, text })
                .collect(),
            values,
        }
    }

    fn setting(&self, key: &str) -> Option<&str> {
        setting(&self.config, key)
    }

    fn policies(&self) -> Vec<(Outcome, String)> {
        let gaps = |policy: &DynamicObject| {
            let found = lint_files(&[File {
                name: String::new(),
                text: json!(policy).to_string(),
            }])
            .findings
            .into_iter();
            let gaps = found.filter(|finding| {
                [checks::POLICY_READABLE.code, checks::POLICY_PARTS.code]
                    .contains(&finding.code.as_str())
            });
            gaps.map(|gap| {
                (
                    Missing,
                    format!("{}: {}: {}", name(policy), gap.field, gap.message),
                )
            })
            .collect::<Vec<_>>()
        };
        let gaps: Vec<_> = self.policies.iter().map(gaps).collect();
        let whole = gaps.iter().filter(|gaps| gaps.is_empty()).count();
        let summary = (whole > 0).then(|| {
            (
                Works,
                format!("{whole} of {} policies, with all their fields", gaps.len()),
            )
        });
        summary.into_iter().chain(gaps.concat()).collect()
    }

    fn annotations(&self) -> Vec<(Outcome, String)> {
        let keys = self
            .annotated
            .iter()
            .flat_map(|object| object.annotations().keys());
        let is_of_cilium = |key: &&String| {
            key.split('/').next().is_some_and(|group| {
                group.ends_with(".cilium.io") || group.starts_with("io.cilium")
            })
        };
        let keys: BTreeSet<_> = keys
            .filter(is_of_cilium)
            .filter(|key| !INTERNAL_ANNOTATIONS.iter().any(|own| key.starts_with(own)))
            .collect();
        let finding = |key: &String| {
            let names = some_of(
                self.annotated
                    .iter()
                    .filter(|object| object.annotations().contains_key(key)),
            )?;
            let is_read = READ_ANNOTATIONS.contains(&key.as_str());
            Some(if is_read {
                (Works, format!("annotation {key} of {names}"))
            } else {
                (
                    Missing,
                    format!("annotation {key} of {names}: it has no effect"),
                )
            })
        };
        keys.into_iter().filter_map(finding).collect()
    }

    /// Returns the values for our chart, and what the user has to add.
    fn values(&self) -> (Value, Option<(Outcome, String)>) {
        let mut values = json!({"k8sServiceHost": "auto"});
        let mut set = |path: &str, value: Value| {
            *path
                .split('.')
                .fold(&mut values, |parent, name| &mut parent[name]) = value;
        };
        for (key, path) in VALUES {
            let words = |text: &'_ str| {
                text.split([' ', ','])
                    .filter(|word| !word.is_empty())
                    .map(str::to_owned)
                    .collect::<Vec<_>>()
            };
            let value = match (key, self.setting(key)) {
                (_, None | Some("0"))
                | ("cluster-name", Some("default"))
                | ("enable-wireguard" | "enable-ipsec", Some("false")) => continue,
                ("cluster-pool-ipv4-cidr" | "cluster-pool-ipv6-cidr", Some(text)) => {
                    json!(words(text))
                }
                ("devices", Some(text)) => json!(words(text).join(",")),
                ("node-port-range", Some(text)) => json!(words(text).join("-")),
                ("cluster-name" | "labels", Some(text)) => json!(text),
                (_, Some(text)) => serde_json::from_str(text).unwrap_or_else(|_| json!(text)),
            };
            set(path, value);
        }
        if self.setting("ipam") == Some("cluster-pool") {
            set("ipam.mode", json!("cluster-pool"));
        }
        if let Some(mode @ ("generic-veth" | "aws-cni")) = self.setting("cni-chaining-mode") {
            set("cni.chainingMode", json!(mode));
        }
        let external: BTreeSet<_> = self.annotated.iter().flat_map(external_cidrs).collect();
        if !external.is_empty() {
            set("externalIPs", json!({"enabled": true, "cidrs": external}));
        }
        if let Some(service) = &self.store_service {
            set("clustermesh.apiserver.service.type", json!(service));
        }
        let is_unnamed = values["cluster"]["name"].is_null() || values["cluster"]["id"].is_null();
        (
            values,
            is_unnamed.then(|| {
                (
                    Differs,
                    "each cluster needs a name and an ID: add cluster.name and cluster.id to the values"
                        .to_owned(),
                )
            }),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::values::Values;
    use super::*;

    #[test]
    fn settings_objects_and_annotations_are_sorted_by_their_fate() {
        let config = json!({
            "cluster-name": "7", "cluster-id": "7", "ipam": "cluster-pool", "cluster-pool-ipv4-cidr": "10.7.0.0/16 10.8.0.0/16",
            "tunnel-protocol": "geneve", "tunnel-port": "0", "enable-wireguard": "1", "enable-ipsec": "False", "devices": "eth0 eth1",
            "node-port-range": "20000,21000", "kube-proxy-replacement": "true", "bpf-lb-mode": "dsr",
            "ipv4-native-routing-cidr": "10.0.0.0/8",
        });
        let object = |kind: &str, annotations: Value, spec: Value| {
            let metadata = json!({"name": "x", "namespace": "shop", "annotations": annotations});
            serde_json::from_value(
                json!({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": metadata, "spec": spec}),
            )
            .unwrap()
        };
        let policy = |ports: Value| {
            object(
                "CiliumNetworkPolicy",
                json!({}),
                json!({"endpointSelector": {}, "ingress": [{"toPorts": [ports]}]}),
            )
        };
        let annotations = json!({"service.cilium.io/global": "true", "service.cilium.io/node": "edge", "network.cilium.io/wg-pub-key": "k"});
        let cluster = CiliumCluster {
            config: serde_json::from_value(config).unwrap(),
            store_service: Some("NodePort".to_owned()),
            policies: vec![
                policy(json!({"ports": [{"port": "80"}]})),
                policy(json!({"ports": [{"port": "80"}], "listener": {"name": "l"}})),
            ],
            others: vec![object("CiliumEgressGatewayPolicy", json!({}), json!({}))],
            annotated: vec![object(
                "Service",
                annotations,
                json!({"externalIPs": ["192.0.2.1"]}),
            )],
        };
        let Assessment { findings, values } = cluster.assess();
        let expected = [
            (Differs, "enable-wireguard=true"),
            (Differs, "bpf-lb-mode=dsr"),
            (Differs, "ipv4-native-routing-cidr=10.0.0.0/8"),
            (Works, "1 of 2 policies"),
            (
                Missing,
                "CiliumNetworkPolicy shop/x: spec.ingress[0].toPorts[0].listener",
            ),
            (Missing, "CiliumEgressGatewayPolicy shop/x"),
            (
                Works,
                "annotation service.cilium.io/global of Service shop/x",
            ),
            (Missing, "annotation service.cilium.io/node"),
            (Differs, "externalIPs of Service shop/x"),
        ];
        let fits = |(finding, (outcome, start)): (&Finding, (Outcome, &str))| {
            finding.outcome == outcome && finding.text.starts_with(start)
        };
        assert!(
            findings.len() == expected.len() && findings.iter().zip(expected).all(fits),
            "{findings:#?}"
        );
        Values::new(std::slice::from_ref(&values))
            .unwrap()
            .check()
            .unwrap();
        let shown = [
            &values["encryption"]["enabled"],
            &values["devices"],
            &values["nodePort"]["range"],
            &values["tunnelProtocol"],
            &values["externalIPs"]["cidrs"],
        ];
        assert_eq!(
            json!(shown),
            json!([true, "eth0,eth1", "20000-21000", "geneve", ["192.0.2.1/32"]])
        );
    }

    #[test]
    fn the_annotations_are_those_of_the_reference() {
        let reference = include_str!("../../../../../docs/reference/annotations.md");
        let names = reference
            .split('`')
            .filter(|word| word.contains("cilium") && word.contains('/') && !word.contains(' '));
        assert_eq!(names.collect::<BTreeSet<_>>(), READ_ANNOTATIONS.into());
    }
}
