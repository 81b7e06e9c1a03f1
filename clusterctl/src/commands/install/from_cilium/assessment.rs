//! Compares the Cilium features that a cluster uses with Landbridge. This module does no I/O.
//!
//! The names of settings are those in the `ConfigMap` cilium-config of Cilium 1.20.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt as _;
use kube::api::DynamicObject;
use landbridge_api::policies::File;
use landbridge_checks as checks;
use landbridge_kvstore_schema::IpPrefix;
use landbridge_objects::policy_lint::lint_files;
use landbridge_objects::{bgp, load_balancer_pool};
use serde::Serialize;
use serde_json::{Value, json};

use self::Outcome::{Differs, Missing, Works};

/// The maximum number of Kubernetes objects that one line of the migration report lists by name.
const MAX_NAMES: usize = 3;

/// A kind of resource that users write for Cilium, and that Landbridge ignores.
pub(super) struct UnreadKind {
    pub(super) api_version: &'static str,
    pub(super) kind: &'static str,
    /// Describes what happens under Landbridge, which ignores this kind of Cilium resource.
    consequence: &'static str,
}

pub(super) const UNREAD_KINDS: [UnreadKind; 7] = [
    UnreadKind {
        api_version: "cilium.io/v2",
        kind: "CiliumEgressGatewayPolicy",
        consequence: "egress traffic uses the IP of the pod's node",
    },
    UnreadKind {
        api_version: "cilium.io/v2",
        kind: "CiliumLocalRedirectPolicy",
        consequence: "connections go to the backends of the service",
    },
    UnreadKind {
        api_version: "cilium.io/v2",
        kind: "CiliumEnvoyConfig",
        consequence: "there is no Envoy",
    },
    UnreadKind {
        api_version: "cilium.io/v2",
        kind: "CiliumClusterwideEnvoyConfig",
        consequence: "there is no Envoy",
    },
    UnreadKind {
        api_version: "cilium.io/v2alpha1",
        kind: "CiliumBGPPeeringPolicy",
        consequence: "convert it to a CiliumBGPClusterConfig",
    },
    UnreadKind {
        api_version: "cilium.io/v2alpha1",
        kind: "CiliumPodIPPool",
        consequence: "all pods get addresses of one pool",
    },
    UnreadKind {
        api_version: "cilium.io/v2",
        kind: "CiliumNodeConfig",
        consequence: "all nodes have the same settings",
    },
];

/// A rule that adds a line to the migration report if a Cilium setting has certain values.
struct SettingRule {
    key: &'static str,
    /// The values of the Cilium setting for which the migration report includes this rule's text.
    /// An empty list matches every value.
    values: &'static [&'static str],
    outcome: Outcome,
    text: &'static str,
}

const SETTINGS: [SettingRule; 53] = [
    SettingRule {
        key: "enable-hubble",
        values: &["true"],
        outcome: Works,
        text: "Hubble's command line and relay read the flows",
    },
    SettingRule {
        key: "enable-host-firewall",
        values: &["true"],
        outcome: Works,
        text: "host policies apply",
    },
    SettingRule {
        key: "enable-wireguard",
        values: &["true"],
        outcome: Differs,
        text: "WireGuard works, but not with Cilium's. Connections to Cilium clusters are plain text",
    },
    SettingRule {
        key: "enable-ipsec",
        values: &["true"],
        outcome: Differs,
        text: "WireGuard replaces IPsec",
    },
    SettingRule {
        key: "encrypt-node",
        values: &["true"],
        outcome: Missing,
        text: "only the traffic of pods is encrypted",
    },
    SettingRule {
        key: "enable-bpf-masquerade",
        values: &["false"],
        outcome: Differs,
        text: "eBPF masquerades, instead of iptables",
    },
    SettingRule {
        key: "enable-bandwidth-manager",
        values: &["true"],
        outcome: Works,
        text: "new pods are paced",
    },
    SettingRule {
        key: "bpf-lb-algorithm",
        values: &["maglev"],
        outcome: Works,
        text: "all nodes select the same backend",
    },
    SettingRule {
        key: "bpf-lb-mode",
        values: &["dsr", "hybrid"],
        outcome: Differs,
        text: "direct server return works, but not with Cilium's nodes. Set loadBalancer.mode after all nodes have been migrated",
    },
    SettingRule {
        key: "bpf-lb-acceleration",
        values: &["native", "best-effort"],
        outcome: Works,
        text: "XDP forwards clients of node ports",
    },
    SettingRule {
        key: "datapath-mode",
        values: &["netkit", "netkit-l2"],
        outcome: Differs,
        text: "pods have veth interfaces",
    },
    SettingRule {
        key: "kube-proxy-replacement",
        values: &["false"],
        outcome: Differs,
        text: "Landbridge serves all services, also beside kube-proxy",
    },
    SettingRule {
        key: "identity-allocation-mode",
        values: &["kvstore"],
        outcome: Differs,
        text: "identities are in Landbridge's own store, or in an etcd of its own",
    },
    SettingRule {
        key: "policy-default-local-cluster",
        values: &["false"],
        outcome: Differs,
        text: "a selector without a cluster label selects only pods of this cluster. `clusterctl policy lint` finds those",
    },
    SettingRule {
        key: "tofqdns-dns-reject-response-code",
        values: &["refused"],
        outcome: Differs,
        text: "denied names get NXDOMAIN, unless you set dnsProxy.dnsRejectResponseCode",
    },
    SettingRule {
        key: "clustermesh-default-global-namespace",
        values: &["false"],
        outcome: Missing,
        text: "all namespaces are global, unless they have clustermesh.cilium.io/global=false",
    },
    SettingRule {
        key: "enable-policy",
        values: &["always", "never"],
        outcome: Missing,
        text: "pods are isolated exactly if a policy selects them",
    },
    SettingRule {
        key: "ipam",
        values: &[
            "eni",
            "azure",
            "alibabacloud",
            "multi-pool",
            "crd",
            "delegated-plugin",
        ],
        outcome: Missing,
        text: "pods get addresses of their node's CIDR, or of another CNI with cni.chainingMode",
    },
    SettingRule {
        key: "cni-chaining-mode",
        values: &["flannel"],
        outcome: Missing,
        text: "use cni.chainingMode=generic-veth, or `clusterctl migrate`",
    },
    SettingRule {
        key: "enable-ingress-controller",
        values: &["true"],
        outcome: Missing,
        text: "there is no ingress controller",
    },
    SettingRule {
        key: "enable-gateway-api",
        values: &["true"],
        outcome: Differs,
        text: "set gatewayAPI.enabled, and the gatewayClassName landbridge; Gateways get new addresses",
    },
    SettingRule {
        key: "enable-bgp-control-plane",
        values: &["true"],
        outcome: Differs,
        text: "nodes announce no load balancer addresses from outside the pools. docs/bgp.md lists all differences",
    },
    SettingRule {
        key: "enable-l2-announcements",
        values: &["true"],
        outcome: Differs,
        text: "nodes announce only addresses from pools, and external IPs within externalIPs.cidrs",
    },
    SettingRule {
        key: "enable-l2-pod-announcements",
        values: &["true"],
        outcome: Missing,
        text: "nodes do not answer ARP requests for pod IPs",
    },
    SettingRule {
        key: "enable-node-ipam",
        values: &["true"],
        outcome: Missing,
        text: "services of type LoadBalancer do not get node IPs",
    },
    SettingRule {
        key: "enable-lb-ipam",
        values: &["false"],
        outcome: Differs,
        text: "every CiliumLoadBalancerIPPool assigns addresses",
    },
    SettingRule {
        key: "bpf-lb-external-clusterip",
        values: &["true"],
        outcome: Differs,
        text: "loadBalancerSourceRanges also restrict external clients at cluster IPs",
    },
    SettingRule {
        key: "bpf-lb-source-range-all-types",
        values: &["true"],
        outcome: Missing,
        text: "source ranges do not restrict node ports and cluster IPs",
    },
    SettingRule {
        key: "enable-non-default-deny-policies",
        values: &["false"],
        outcome: Missing,
        text: "enableDefaultDeny in a policy always applies",
    },
    SettingRule {
        key: "enable-masquerade-to-route-source",
        values: &["true"],
        outcome: Missing,
        text: "egress traffic uses the IP of its interface, not the source of its route",
    },
    SettingRule {
        key: "enable-nat46x64-gateway",
        values: &["true"],
        outcome: Missing,
        text: "there is no translation between IPv4 and IPv6",
    },
    SettingRule {
        key: "gateway-api-hostnetwork-enabled",
        values: &["true"],
        outcome: Missing,
        text: "Gateways do not listen on the IPs of nodes",
    },
    SettingRule {
        key: "enable-ip-masq-agent",
        values: &["true"],
        outcome: Missing,
        text: "all traffic that leaves the mesh is masqueraded, or none",
    },
    SettingRule {
        key: "ipv4-native-routing-cidr",
        values: &[],
        outcome: Differs,
        text: "traffic to hosts of this range outside of the mesh is masqueraded, too",
    },
    SettingRule {
        key: "hubble-metrics",
        values: &[],
        outcome: Differs,
        text: "the metrics of Hubble and their labels are fixed, see docs/monitoring.md",
    },
    SettingRule {
        key: "enable-k8s-networkpolicy",
        values: &["false"],
        outcome: Missing,
        text: "objects of the kind NetworkPolicy always apply",
    },
    SettingRule {
        key: "enable-cilium-network-policy",
        values: &["false"],
        outcome: Missing,
        text: "objects of the kind CiliumNetworkPolicy always apply",
    },
    SettingRule {
        key: "enable-vtep",
        values: &["true"],
        outcome: Missing,
        text: "there are no tunnels to outside devices",
    },
    SettingRule {
        key: "nodeport-addresses",
        values: &[],
        outcome: Missing,
        text: "node ports are open at all addresses of the uplinks",
    },
    SettingRule {
        key: "disable-external-ip-mitigation",
        values: &["true"],
        outcome: Differs,
        text: "external IPs work for the addresses in externalIPs.cidrs",
    },
    SettingRule {
        key: "service-no-backend-response",
        values: &["drop"],
        outcome: Differs,
        text: "connections to a service without backends are refused",
    },
    SettingRule {
        key: "policy-deny-response",
        values: &["icmp"],
        outcome: Differs,
        text: "denied packets get no ICMP response",
    },
    SettingRule {
        key: "hubble-drop-events",
        values: &["true"],
        outcome: Differs,
        text: "dropped packets cause no Kubernetes events",
    },
    SettingRule {
        key: "underlay-protocol",
        values: &["ipv6"],
        outcome: Differs,
        text: "tunnels use the first InternalIP of each node",
    },
    SettingRule {
        key: "egress-masquerade-interfaces",
        values: &[],
        outcome: Differs,
        text: "traffic is masqueraded on all interfaces in the value devices",
    },
    SettingRule {
        key: "enable-health-check-loadbalancer-ip",
        values: &["true"],
        outcome: Missing,
        text: "health checks are answered only at node IPs",
    },
    SettingRule {
        key: "loadbalancer-l7-ports",
        values: &[],
        outcome: Missing,
        text: "only services with the annotation service.cilium.io/lb-l7 get L7 load balancing",
    },
    SettingRule {
        key: "enable-source-ip-verification",
        values: &["false"],
        outcome: Missing,
        text: "pods can send only from their own IPs",
    },
    SettingRule {
        key: "policy-cidr-match-mode",
        values: &[],
        outcome: Missing,
        text: "toCIDR and fromCIDR match neither nodes nor pods",
    },
    SettingRule {
        key: "allow-localhost",
        values: &["policy"],
        outcome: Missing,
        text: "a node can always connect to its own pods",
    },
    SettingRule {
        key: "enable-cilium-clusterwide-network-policy",
        values: &["false"],
        outcome: Missing,
        text: "objects of the kind CiliumClusterwideNetworkPolicy always apply",
    },
    SettingRule {
        key: "hubble-export-file-path",
        values: &[],
        outcome: Missing,
        text: "flows are not written to a file",
    },
    SettingRule {
        key: "hubble-flowlogs-config-path",
        values: &[],
        outcome: Missing,
        text: "flows are not written to files",
    },
];

/// Cilium settings that are reported only if the user has changed them. Each entry has the key,
/// Cilium's default value, and what happens under Landbridge.
const CHANGED_DEFAULTS: [(&str, &str, &str); 3] = [
    (
        "agent-not-ready-taint-key",
        "node.cilium.io/agent-not-ready",
        "nothing removes this taint, so delete it from your node pools first",
    ),
    (
        "tunnel-source-port-range",
        "0-0",
        "tunnels use any source port",
    ),
    (
        "clustermesh-cache-ttl",
        "0s",
        "probes decide whether the backends of a disconnected cluster are used",
    ),
];

/// Cilium's settings for features that Landbridge lacks behind another CNI, each with the values that
/// switch the feature on, and the consequence.
const NOT_WITH_CHAINING: [(&str, &[&str], &str); 8] = [
    (
        "kube-proxy-replacement",
        &["true", "strict"],
        "kube-proxy has to serve external clients",
    ),
    ("enable-gateway-api", &["true"], "there are no Gateways"),
    ("enable-wireguard", &["true"], "traffic is not encrypted"),
    ("enable-ipsec", &["true"], "traffic is not encrypted"),
    (
        "enable-bandwidth-manager",
        &["true"],
        "there is no bandwidth manager",
    ),
    (
        "bpf-lb-acceleration",
        &["native", "best-effort"],
        "there is no XDP",
    ),
    (
        "bpf-lb-mode",
        &["dsr", "hybrid"],
        "there is no direct server return",
    ),
    (
        "enable-l2-announcements",
        &["true"],
        "nodes do not serve load balancer addresses",
    ),
];

/// Maps each Cilium setting to the equivalent value of the Landbridge chart.
const VALUES: [(&str, &str); 31] = [
    ("cluster-name", "cluster.name"),
    ("cluster-id", "cluster.id"),
    ("max-connected-clusters", "clustermesh.maxConnectedClusters"),
    ("clustermesh-enable-mcs-api", "clustermesh.mcsapi.enabled"),
    (
        "clustermesh-enable-endpoint-sync",
        "clustermesh.enableEndpointSliceSynchronization",
    ),
    ("enable-ipv4", "ipv4.enabled"),
    ("enable-ipv6", "ipv6.enabled"),
    ("routing-mode", "routingMode"),
    ("auto-direct-node-routes", "autoDirectNodeRoutes"),
    ("tunnel-protocol", "tunnelProtocol"),
    ("tunnel-port", "tunnelPort"),
    ("kube-proxy-replacement", "kubeProxyReplacement"),
    ("mtu", "MTU"),
    ("policy-audit-mode", "policyAuditMode"),
    ("bpf-lb-sock-hostns-only", "socketLB.hostNamespaceOnly"),
    ("bpf-lb-acceleration", "loadBalancer.acceleration"),
    ("bpf-lb-external-clusterip", "bpf.lbExternalClusterIP"),
    ("bpf-lb-algorithm", "loadBalancer.algorithm"),
    ("enable-bandwidth-manager", "bandwidthManager.enabled"),
    ("enable-bgp-control-plane", "bgpControlPlane.enabled"),
    (
        "bgp-secrets-namespace",
        "bgpControlPlane.secretsNamespace.name",
    ),
    (
        "enable-gateway-api-proxy-protocol",
        "gatewayAPI.enableProxyProtocol",
    ),
    (
        "gateway-api-xff-num-trusted-hops",
        "gatewayAPI.xffNumTrustedHops",
    ),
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
const READ_ANNOTATIONS: [&str; 18] = [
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
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
    "clustermesh.cilium.io/global",
];
/// Prefixes of the annotations that Cilium writes for its own use.
const INTERNAL_ANNOTATIONS: [&str; 4] = [
    "network.cilium.io/",
    "io.cilium.network.",
    "cilium.io/",
    "clustermesh.cilium.io/supported-ip-families",
];

/// The Cilium configuration and the related Kubernetes objects that were read from a cluster.
#[derive(Default)]
pub(super) struct CiliumCluster {
    pub(super) config: BTreeMap<String, String>,
    /// The type of the `clustermesh-apiserver` Service, if the cluster has this Service.
    pub(super) store_service: Option<String>,
    pub(super) policies: Vec<DynamicObject>,
    /// The objects for BGP, the pools of load balancer addresses, and the L2 policies.
    pub(super) address_objects: Vec<DynamicObject>,
    /// The pools and BGP objects that the cluster serves only in an older version than Landbridge reads.
    pub(super) outdated_objects: Vec<DynamicObject>,
    /// The cluster's objects of the resource kinds that Landbridge ignores ([`UNREAD_KINDS`]).
    pub(super) others: Vec<DynamicObject>,
    /// The objects that may carry Cilium annotations. Services are read in full, and for other
    /// objects only the metadata is read.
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
    /// The values for the Landbridge chart that match Cilium's settings, or `None` if a feature is
    /// missing. An installation with these values would break the cluster.
    pub(super) values: Option<Value>,
}

/// Returns a value from `cilium-config`. The boolean spellings that Go's `ParseBool` accepts are
/// normalized to `true` or `false`.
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
            .map_or_default(|namespace| namespace + "/"),
        object.name_any()
    )
}

/// Returns the `externalIPs` of a Service as single-address CIDRs. Landbridge ignores external IPs
/// unless the chart values allow them.
fn external_cidrs(object: &DynamicObject) -> impl Iterator<Item = String> {
    let addresses = object.data["spec"]["externalIPs"]
        .as_array()
        .into_iter()
        .flatten();
    addresses
        .filter_map(|address| Some(IpPrefix::host(address.as_str()?.parse().ok()?).to_string()))
}

/// Lists the first few objects by name and counts the rest. Returns `None` if there are no objects.
fn list_names<'a>(objects: impl Iterator<Item = &'a DynamicObject>) -> Option<String> {
    let mut names: Vec<_> = objects.map(name).collect();
    let omitted_count = names.split_off(MAX_NAMES.min(names.len())).len();
    if omitted_count > 0 {
        names.push(format!("{omitted_count} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns whether an annotation key belongs to Cilium and is set by users rather than by Cilium.
fn is_cilium_user_annotation(key: &str) -> bool {
    let belongs_to_cilium = key
        .split('/')
        .next()
        .is_some_and(|group| group.ends_with(".cilium.io") || group.starts_with("io.cilium"));
    let is_internal = INTERNAL_ANNOTATIONS
        .iter()
        .any(|prefix| key.starts_with(prefix));
    belongs_to_cilium && !is_internal
}

/// Converts the text of the Cilium setting `key` to the format of the equivalent chart value.
/// Returns `None` if the setting should not be carried over.
fn chart_value(key: &str, text: &str) -> Option<Value> {
    let words = || {
        text.split([' ', ','])
            .filter(|word| !word.is_empty())
            .collect::<Vec<_>>()
    };

    match (key, text) {
        // Skip Cilium's placeholders for unset values. Also skip a disabled encryption method,
        // because WireGuard and IPsec map to the same chart value and must not overwrite each
        // other.
        (_, "0") | ("cluster-name", "default") | ("enable-wireguard" | "enable-ipsec", "false") => {
            None
        }
        ("cluster-pool-ipv4-cidr" | "cluster-pool-ipv6-cidr", _) => Some(json!(words())),
        ("devices", _) => Some(json!(words().join(","))),
        ("node-port-range", _) => Some(json!(words().join("-"))),
        ("cluster-name" | "labels" | "bgp-secrets-namespace", _) => Some(json!(text)),
        // Cilium stores all settings as strings. Try to parse the remaining ones as JSON, so that
        // they become numbers and booleans in the chart values.
        _ => Some(serde_json::from_str(text).unwrap_or_else(|_| json!(text))),
    }
}

impl CiliumCluster {
    pub(super) fn assess(&self) -> Assessment {
        let mut findings = self.setting_findings();
        findings.extend(self.chaining_findings());
        findings.extend(self.changed_default_findings());
        findings.extend(self.pod_pool_findings());
        findings.extend(self.custom_cni_finding());
        findings.extend(self.masquerade_finding());
        findings.extend(self.policy_findings());
        findings.extend(self.dormant_host_policies_finding());
        findings.extend(self.dormant_admin_policies_finding());
        findings.extend(self.bgp_findings());
        findings.extend(self.pool_findings());
        findings.extend(self.outdated_objects_finding());
        findings.extend(self.unread_kind_findings());
        findings.extend(self.annotation_findings());
        findings.extend(self.external_ip_finding());
        if let Some(size) = self.setting("cluster-pool-ipv4-mask-size")
            && size != "24"
        {
            findings.push(Finding {
                outcome: Differs,
                text: format!("cluster-pool-ipv4-mask-size={size}: each node gets a /24"),
            });
        }

        let is_complete = findings.iter().all(|finding| finding.outcome != Missing);
        Assessment {
            findings,
            values: is_complete.then(|| self.values()),
        }
    }

    fn setting(&self, key: &str) -> Option<&str> {
        setting(&self.config, key)
    }

    fn setting_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for SettingRule {
            key,
            values,
            outcome,
            text,
        } in SETTINGS
        {
            if let Some(value) = self.setting(key)
                && (values.is_empty() || values.contains(&value))
            {
                findings.push(Finding {
                    outcome,
                    text: format!("{key}={value}: {text}"),
                });
            }
        }
        findings
    }

    fn chaining_mode(&self) -> Option<&str> {
        let mode = self.setting("cni-chaining-mode")?;
        ["generic-veth", "aws-cni"].contains(&mode).then_some(mode)
    }

    /// Reports the features that work in Landbridge, but not behind another CNI.
    fn chaining_findings(&self) -> Vec<Finding> {
        let Some(mode) = self.chaining_mode() else {
            return Vec::new();
        };

        let mut findings = Vec::new();
        for (key, values, consequence) in NOT_WITH_CHAINING {
            if let Some(value) = self.setting(key)
                && values.contains(&value)
            {
                findings.push(Finding {
                    outcome: Missing,
                    text: format!("{key}={value} with cni-chaining-mode={mode}: behind another CNI, {consequence}"),
                });
            }
        }
        findings
    }

    /// Reports a CNI configuration that the user has written, which may name further plugins. Behind
    /// another CNI, a custom configuration only adds Cilium to the chain, so Landbridge does not need it.
    fn custom_cni_finding(&self) -> Option<Finding> {
        let is_custom = self.setting("custom-cni-conf") == Some("true")
            || self.setting("read-cni-conf").is_some();

        (is_custom && self.chaining_mode().is_none()).then(|| Finding {
            outcome: Missing,
            text: "a custom CNI configuration: the agent writes its own, without further plugins"
                .to_owned(),
        })
    }

    fn changed_default_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (key, default, consequence) in CHANGED_DEFAULTS {
            if let Some(value) = self.setting(key)
                && value != default
            {
                findings.push(Finding {
                    outcome: Differs,
                    text: format!("{key}={value}: {consequence}"),
                });
            }
        }
        findings
    }

    /// Reports the pools of pod CIDRs that are too small for the nodes. Landbridge allocates only from
    /// the first range of each IP family, and its sizes are fixed.
    fn pod_pool_findings(&self) -> Vec<Finding> {
        if self.setting("ipam") != Some("cluster-pool") || self.chaining_mode().is_some() {
            return Vec::new();
        }
        let nodes = self
            .annotated
            .iter()
            .filter(|object| kind(object) == "Node");
        let node_count = nodes.count().max(1);

        let mut findings = Vec::new();
        for (key, node_len) in [
            ("cluster-pool-ipv4-cidr", 24_u8),
            ("cluster-pool-ipv6-cidr", 64),
        ] {
            let first = self
                .setting(key)
                .and_then(|list| list.split([' ', ',']).next());
            let Some(range) = first.and_then(|text| text.parse::<IpPrefix>().ok()) else {
                continue;
            };

            let free_bits = node_len.checked_sub(range.len());
            let capacity = free_bits.map_or(0, |bits| 2_usize.saturating_pow(bits.into()));
            if capacity < node_count {
                findings.push(Finding {
                    outcome: Missing,
                    text: format!(
                        "{key}={range}: each node gets a /{node_len} of this range, which is enough for {capacity} of \
                         {node_count} nodes; install Landbridge with a larger range"
                    ),
                });
            }
        }
        findings
    }

    /// Returns the distinct masquerading settings of the IP families that pods have.
    fn masquerade_settings(&self) -> BTreeSet<bool> {
        let is_masqueraded = |key| self.setting(key) != Some("false");

        let mut settings = BTreeSet::new();
        if self.setting("enable-ipv4") != Some("false") {
            settings.insert(is_masqueraded("enable-ipv4-masquerade"));
        }
        if self.setting("enable-ipv6") == Some("true") {
            settings.insert(is_masqueraded("enable-ipv6-masquerade"));
        }
        settings
    }

    /// Reports that only one IP family is masqueraded, because Landbridge has one setting for both.
    fn masquerade_finding(&self) -> Option<Finding> {
        (self.masquerade_settings().len() > 1).then(|| Finding {
            outcome: Differs,
            text: "enable-ipv4-masquerade differs from enable-ipv6-masquerade: both IP families are masqueraded"
                .to_owned(),
        })
    }

    /// Reports unusable pools and L2 policies, and the load balancer addresses that would be lost.
    fn pool_findings(&self) -> Vec<Finding> {
        let pod_cidrs = ["cluster-pool-ipv4-cidr", "cluster-pool-ipv6-cidr"]
            .into_iter()
            .filter_map(|key| self.setting(key))
            .flat_map(|list| list.split([' ', ',']))
            .filter_map(|cidr| cidr.parse().ok());

        let services = self
            .annotated
            .iter()
            .filter(|object| kind(object) == "Service");
        let objects = self.address_objects.iter().chain(services);
        let manifests: Vec<_> = objects.map(|object| json!(object)).collect();

        let problems = load_balancer_pool::migration_problems(&manifests, pod_cidrs.collect());
        let findings = problems.into_iter().map(|text| Finding {
            outcome: Missing,
            text,
        });
        findings.collect()
    }

    fn outdated_objects_finding(&self) -> Option<Finding> {
        let names = list_names(self.outdated_objects.iter())?;
        Some(Finding {
            outcome: Missing,
            text: format!(
                "{names}: not read, because the CRD lacks the version v2; upgrade Cilium first"
            ),
        })
    }

    /// Reports each part of a BGP object that would have no effect.
    fn bgp_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for object in &self.address_objects {
            for gap in bgp::unusable_parts(kind(object), &json!(object)) {
                findings.push(Finding {
                    outcome: Missing,
                    text: format!("{}: {gap}", name(object)),
                });
            }
        }
        findings
    }

    /// Whether BGP announces cluster IPs, which kube-proxy serves to external clients without any setting.
    fn announces_cluster_ips_of_kube_proxy(&self) -> bool {
        let mut objects = self.address_objects.iter();

        self.setting("kube-proxy-replacement") != Some("true")
            && objects.any(|object| bgp::advertises_cluster_ips(kind(object), &json!(object)))
    }

    fn services_with_external_ips(&self) -> impl Iterator<Item = &DynamicObject> {
        let objects = self.annotated.iter();
        objects.filter(|object| external_cidrs(object).next().is_some())
    }

    /// Reports how many policies are fully supported, followed by each unsupported policy field.
    fn policy_findings(&self) -> Vec<Finding> {
        let gaps_by_policy: Vec<_> = self.policies.iter().map(policy_gaps).collect();
        let supported_count = gaps_by_policy.iter().filter(|gaps| gaps.is_empty()).count();

        let mut findings = Vec::new();
        if supported_count > 0 {
            findings.push(Finding {
                outcome: Works,
                text: format!(
                    "{supported_count} of {} policies, with all their fields",
                    gaps_by_policy.len()
                ),
            });
        }
        findings.extend(gaps_by_policy.into_iter().flatten());
        findings
    }

    /// Reports the host policies that Cilium ignores because its host firewall is off. Landbridge has
    /// no such switch, and rules that were never in force can lock administrators out of the nodes.
    fn dormant_host_policies_finding(&self) -> Option<Finding> {
        if self.setting("enable-host-firewall") == Some("true") {
            return None;
        }

        let selects_nodes = |policy: &&DynamicObject| {
            let more_specs = policy.data["specs"].as_array().into_iter().flatten();
            let mut specs = more_specs.chain([&policy.data["spec"]]);
            specs.any(|spec| !spec["nodeSelector"].is_null())
        };
        let names = list_names(self.policies.iter().filter(selects_nodes))?;
        Some(Finding {
            outcome: Missing,
            text: format!(
                "{names}: Cilium's host firewall is off, but Landbridge would enforce these policies on the nodes; \
                 delete them, or try them with Cilium's host firewall first"
            ),
        })
    }

    /// Reports the `ClusterNetworkPolicy` objects that Cilium ignores, as it does by default.
    fn dormant_admin_policies_finding(&self) -> Option<Finding> {
        if self.setting("enable-k8s-cluster-network-policy") == Some("true") {
            return None;
        }

        let policies = self.policies.iter();
        let names = list_names(policies.filter(|policy| kind(policy) == "ClusterNetworkPolicy"))?;
        Some(Finding {
            outcome: Missing,
            text: format!(
                "{names}: Cilium ignores these policies, but Landbridge would enforce them; delete them, or try them \
                 with Cilium's k8sClusterNetworkPolicy.enabled first"
            ),
        })
    }

    fn unread_kind_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for resource in UNREAD_KINDS {
            let objects = self
                .others
                .iter()
                .filter(|object| kind(object) == resource.kind);
            if let Some(names) = list_names(objects) {
                findings.push(Finding {
                    outcome: Missing,
                    text: format!("{names}: not read; {}", resource.consequence),
                });
            }
        }
        findings
    }

    fn external_ip_finding(&self) -> Option<Finding> {
        let names = list_names(self.services_with_external_ips())?;
        let advice = "they work for the addresses in externalIPs.cidrs. Check these values: any tenant could have added an address";
        Some(Finding {
            outcome: Differs,
            text: format!("externalIPs of {names}: {advice}"),
        })
    }

    /// Reports for each Cilium annotation in use whether Landbridge honors it.
    fn annotation_findings(&self) -> Vec<Finding> {
        let keys = self
            .annotated
            .iter()
            .flat_map(|object| object.annotations().keys());
        let keys: BTreeSet<_> = keys.filter(|key| is_cilium_user_annotation(key)).collect();

        let finding = |key: &String| {
            let names = list_names(
                self.annotated
                    .iter()
                    .filter(|object| object.annotations().contains_key(key)),
            )?;
            let is_read = READ_ANNOTATIONS.contains(&key.as_str());
            Some(if is_read {
                Finding {
                    outcome: Works,
                    text: format!("annotation {key} of {names}"),
                }
            } else {
                Finding {
                    outcome: Missing,
                    text: format!("annotation {key} of {names}: it has no effect"),
                }
            })
        };
        keys.into_iter().filter_map(finding).collect()
    }

    /// Translates Cilium's settings to values for the Landbridge chart.
    fn values(&self) -> Value {
        let mut values = json!({"k8sServiceHost": "auto"});
        // Sets the chart value at a dotted path such as `cluster.name`, creating its parent
        // objects.
        let mut set = |path: &str, value: Value| {
            *path
                .split('.')
                .fold(&mut values, |parent, name| &mut parent[name]) = value;
        };

        for (key, path) in VALUES {
            if let Some(text) = self.setting(key)
                && let Some(value) = chart_value(key, text)
            {
                set(path, value);
            }
        }

        // This value applies to both IP families. A family that needs masquerading has no egress
        // without it.
        let is_masqueraded = self.masquerade_settings().contains(&true);
        set("enableIPv4Masquerade", json!(is_masqueraded));

        if self.setting("ipam") == Some("cluster-pool") {
            set("ipam.mode", json!("cluster-pool"));
        }
        if let Some(mode) = self.chaining_mode() {
            set("cni.chainingMode", json!(mode));
        }
        if self.setting("default-lb-service-ipam") == Some("none") {
            set("loadBalancer.isDefault", json!(false));
        }
        let external: BTreeSet<_> = self.annotated.iter().flat_map(external_cidrs).collect();
        if !external.is_empty() {
            set("externalIPs", json!({"enabled": true, "cidrs": external}));
        }
        if self.announces_cluster_ips_of_kube_proxy() {
            set("bpf.lbExternalClusterIP", json!(true));
        }
        if let Some(service) = &self.store_service {
            set("clustermesh.apiserver.service.type", json!(service));
        }

        values
    }
}

/// Returns a line of the migration report for each part of a network policy that Landbridge cannot
/// parse or does not support.
fn policy_gaps(policy: &DynamicObject) -> Vec<Finding> {
    let file = File {
        name: String::new(),
        text: json!(policy).to_string(),
    };
    let gap_codes = [checks::POLICY_READABLE.code, checks::POLICY_PARTS.code];
    lint_files(&[file])
        .findings
        .into_iter()
        .filter(|finding| gap_codes.contains(&finding.code.as_str()))
        .map(|gap| Finding {
            outcome: Missing,
            text: format!("{}: {}: {}", name(policy), gap.field, gap.message),
        })
        .collect()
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
            address_objects: vec![object(
                "CiliumBGPAdvertisement",
                json!({}),
                json!({"advertisements": [{"advertisementType": "PodCIDR"}, {"advertisementType": "CiliumPodIPPool"}]}),
            )],
            outdated_objects: Vec::new(),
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
            (
                Missing,
                "CiliumBGPAdvertisement shop/x: spec.advertisements[1].advertisementType",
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
        assert_eq!(values, None);

        let values = cluster.values();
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

    fn with_settings(config: Value) -> CiliumCluster {
        CiliumCluster {
            config: serde_json::from_value(config).unwrap(),
            ..CiliumCluster::default()
        }
    }

    #[test]
    fn a_feature_that_is_missing_behind_another_cni_gets_no_values() {
        for (key, values, _) in NOT_WITH_CHAINING {
            let alone = with_settings(json!({key: values[0]}));
            assert!(alone.assess().values.is_some(), "{key}");

            for mode in ["generic-veth", "aws-cni"] {
                let chained = with_settings(json!({key: values[0], "cni-chaining-mode": mode}));
                assert_eq!(chained.assess().values, None, "{key} with {mode}");
            }
        }
    }

    #[test]
    fn a_setting_whose_chart_value_is_refused_gets_no_values() {
        for (key, value) in [
            ("custom-cni-conf", "true"),
            ("enable-health-check-loadbalancer-ip", "true"),
            ("enable-source-ip-verification", "false"),
            ("hubble-export-file-path", "/dev/stdout"),
            ("hubble-flowlogs-config-path", "/flowlogs.yaml"),
            ("loadbalancer-l7-ports", "80"),
            ("nodeport-addresses", "192.0.2.0/24"),
            ("policy-cidr-match-mode", "nodes"),
            ("read-cni-conf", "/tmp/cni-configuration/cni-config"),
        ] {
            let with_value = with_settings(json!({key: value}));
            assert_eq!(with_value.assess().values, None, "{key}");

            // Cilium's chart writes empty settings for some values that are not set.
            let without_value = with_settings(json!({key: ""}));
            assert!(without_value.assess().values.is_some(), "{key}");
        }
    }

    #[test]
    fn traffic_is_masqueraded_if_one_ip_family_of_the_pods_needs_it() {
        // Each row has whether IPv4 and IPv6 are on, and whether each of them is masqueraded.
        for (families, masqueraded, expected) in [
            ([true, false], [false, true], false),
            ([false, true], [false, true], true),
            ([false, true], [true, false], false),
            ([true, true], [false, true], true),
            ([true, true], [false, false], false),
        ] {
            let cluster = with_settings(json!({
                "enable-ipv4": families[0].to_string(),
                "enable-ipv6": families[1].to_string(),
                "enable-ipv4-masquerade": masqueraded[0].to_string(),
                "enable-ipv6-masquerade": masqueraded[1].to_string(),
            }));

            let values = cluster.assess().values.unwrap();
            assert_eq!(values["enableIPv4Masquerade"], expected, "{values}");
            assert_eq!(values["ipv6"]["enabled"], families[1]);
        }
    }

    #[test]
    fn a_cluster_whose_nodes_added_routes_to_each_other_keeps_doing_so() {
        let cluster = with_settings(json!({
            "routing-mode": "native",
            "auto-direct-node-routes": "true",
            "bpf-lb-algorithm": "maglev",
            "default-lb-service-ipam": "none",
        }));

        let values = cluster.assess().values.unwrap();
        assert_eq!(values["routingMode"], "native");
        assert_eq!(values["autoDirectNodeRoutes"], true);
        assert_eq!(
            values["loadBalancer"],
            json!({"algorithm": "maglev", "isDefault": false})
        );
        Values::new(&[values]).unwrap();
    }

    #[test]
    fn host_policies_that_cilium_does_not_enforce_get_no_values() {
        let rule = json!({"nodeSelector": {}, "ingress": [{"fromEntities": ["cluster"]}]});
        for (field, rules) in [("spec", rule.clone()), ("specs", json!([rule]))] {
            for is_firewall_on in [true, false] {
                let policy = json!({
                    "apiVersion": "cilium.io/v2",
                    "kind": "CiliumClusterwideNetworkPolicy",
                    "metadata": {"name": "nodes"},
                    field: rules,
                });
                let cluster = CiliumCluster {
                    policies: vec![serde_json::from_value(policy).unwrap()],
                    ..with_settings(json!({"enable-host-firewall": is_firewall_on.to_string()}))
                };

                let Assessment { findings, values } = cluster.assess();
                assert_eq!(values.is_some(), is_firewall_on, "{findings:?}");
            }
        }
    }

    #[test]
    fn admin_policies_that_cilium_does_not_enforce_get_no_values() {
        let policy = json!({
            "apiVersion": "policy.networking.k8s.io/v1beta1",
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "all"},
            "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}},
        });

        for is_enforced in [true, false] {
            let settings = json!({"enable-k8s-cluster-network-policy": is_enforced.to_string()});
            let cluster = CiliumCluster {
                policies: vec![serde_json::from_value(policy.clone()).unwrap()],
                ..with_settings(settings)
            };

            let Assessment { findings, values } = cluster.assess();
            assert_eq!(values.is_some(), is_enforced, "{findings:?}");
        }
    }

    #[test]
    fn a_pool_without_a_pod_cidr_for_each_node_gets_no_values() {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}});
        let nodes = vec![serde_json::from_value::<DynamicObject>(node).unwrap(); 4];

        for (key, ranges, is_large_enough) in [
            ("cluster-pool-ipv4-cidr", "10.0.0.0/22", true),
            ("cluster-pool-ipv4-cidr", "10.0.0.0/23 10.1.0.0/16", false),
            ("cluster-pool-ipv6-cidr", "fd00::/8", true),
            ("cluster-pool-ipv6-cidr", "fd00::/104", false),
        ] {
            let cluster = CiliumCluster {
                annotated: nodes.clone(),
                ..with_settings(json!({"ipam": "cluster-pool", key: ranges}))
            };

            assert_eq!(
                cluster.assess().values.is_some(),
                is_large_enough,
                "{ranges}"
            );
        }
    }

    #[test]
    fn pools_and_l2_policies_are_checked() {
        let object = |kind: &str, spec: Value| -> DynamicObject {
            let object =
                json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "x"}, "spec": spec});
            serde_json::from_value(object).unwrap()
        };
        let pool = |cidr| {
            object(
                "CiliumLoadBalancerIPPool",
                json!({"blocks": [{"cidr": cidr}]}),
            )
        };
        let policy = || object("CiliumL2AnnouncementPolicy", json!({"externalIPs": true}));

        // Each row has an object, the `externalIPs` of a service, and whether the cluster can move.
        let rows = [
            (pool("192.0.2.0/24"), json!([]), true),
            (pool("224.0.0.0/24"), json!([]), false),
            (policy(), json!([]), true),
            (policy(), json!(["192.0.2.1"]), true),
        ];
        for (address_object, external_ips, can_move) in rows {
            let cluster = CiliumCluster {
                address_objects: vec![address_object],
                annotated: vec![object("Service", json!({"externalIPs": external_ips}))],
                ..CiliumCluster::default()
            };
            let Assessment { findings, values } = cluster.assess();
            assert_eq!(values.is_some(), can_move, "{findings:?}");
        }
    }

    #[test]
    fn announced_cluster_ips_stay_reachable_if_they_have_been() {
        let entry = json!({"advertisementType": "Service", "selector": {}, "service": {"addresses": ["ClusterIP"]}});
        let advertisement = json!({
            "apiVersion": "cilium.io/v2",
            "kind": "CiliumBGPAdvertisement",
            "metadata": {"name": "all"},
            "spec": {"advertisements": [entry]},
        });

        let cases = [
            (json!({"kube-proxy-replacement": "true"}), false),
            (json!({"kube-proxy-replacement": "false"}), true),
            (
                json!({"kube-proxy-replacement": "true", "bpf-lb-external-clusterip": "true"}),
                true,
            ),
        ];
        for (settings, is_served) in cases {
            let cluster = CiliumCluster {
                address_objects: vec![serde_json::from_value(advertisement.clone()).unwrap()],
                ..with_settings(settings)
            };

            assert!(cluster.bgp_findings().is_empty());
            assert_eq!(
                cluster.values()["bpf"]["lbExternalClusterIP"] == true,
                is_served
            );
        }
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
