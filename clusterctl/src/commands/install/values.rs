//! The values of the Helm chart. `deploy/chart/values.yaml` explains them and has the defaults.

mod bgp;
mod fixed_values;
mod global_dns;

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use landbridge_kvstore_schema::{
    AddressRange, ClusterName, FrontendSettings, IpPrefix, NodePortRange,
};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use self::bgp::{Bgp, BgpControlPlane};
use self::fixed_values::FixedValue;
use self::global_dns::GlobalDns;

/// The image repository in the sources of the chart, for an image that is loaded on each node.
const LOCAL_IMAGE_REPOSITORY: &str = "localhost/landbridge";
/// The default image repository. A release sets the variable to the registry that has its image.
pub(crate) const IMAGE_REPOSITORY: &str = match option_env!("LANDBRIDGE_IMAGE_REPOSITORY") {
    Some(repository) => repository,
    None => LOCAL_IMAGE_REPOSITORY,
};

/// Returns the chart's `values.yaml`, which has the default values and their descriptions.
pub(super) fn defaults() -> String {
    include_str!("../../../../deploy/chart/values.yaml")
        .replace(LOCAL_IMAGE_REPOSITORY, IMAGE_REPOSITORY)
}

fn default_values() -> anyhow::Result<Value> {
    serde_saphyr::from_str(&defaults()).context("the chart's values.yaml is invalid")
}

/// Values from Cilium's chart and from earlier versions that are accepted but ignored, one per
/// line.
const WITHOUT_EFFECT: &str = include_str!("../../../../deploy/chart/without-effect.txt");

/// Values that a subchart receives from its parent chart. Helm adds `global`, and `enabled` is the
/// usual `condition` of a dependency.
const PARENT_CHART_VALUES: [&str; 2] = ["global", "enabled"];

/// Values that mean "use the default" in Cilium's `values.yaml`, such as an empty `routingMode`. Each
/// entry has the dotted path and the value as JSON. This chart applies its own default for them.
const PLACEHOLDERS: [(&str, &str); 7] = [
    ("agent", "true"),
    // Only Cilium's agent mounts the cgroups there.
    ("cgroup.hostRoot", r#""/run/cilium/cgroupv2""#),
    ("cni.chainingMode", "null"),
    ("enableIPv4Masquerade", "null"),
    ("k8sServiceHost", "null"),
    ("priorityClassName", r#""""#),
    ("routingMode", r#""""#),
];
/// The values among [`PLACEHOLDERS`] for which `clusterctl` detects a default in the cluster.
const DETECTED_VALUES: [&str; 2] = ["cgroup.hostRoot", "k8sServiceHost"];

/// The upper limit for the proxy's drain timeout: one week. A larger value was probably given in
/// milliseconds by mistake.
const MAX_DRAIN_TIMEOUT_SECONDS: u32 = 7 * 24 * 3600;

/// Values of the Helm chart.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a value of the chart"
)]
pub(super) struct Values {
    pub(super) cluster: Cluster,
    clustermesh: ClusterMesh,
    etcd: Etcd,
    pub(super) ipam: Ipam,
    #[serde(default)]
    ipv4: IpFamily,
    #[serde(default)]
    ipv6: IpFamily,
    image: Image,
    image_pull_secrets: Vec<Map<String, Value>>,
    #[schemars(pattern(r"^([A-Za-z0-9.-]*|[0-9A-Fa-f.]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*)$"))]
    pub(super) k8s_service_host: String,
    #[schemars(schema_with = "port_schema")]
    pub(super) k8s_service_port: u16,
    #[schemars(schema_with = "replacement_schema")]
    pub(super) kube_proxy_replacement: bool,
    pub(super) migration: Switch,
    auto_direct_node_routes: bool,
    routing_mode: RoutingMode,
    tunnel_protocol: TunnelProtocol,
    tunnel_port: u16,
    #[schemars(extend("type" = ["string", "array"]))]
    devices: String,
    #[serde(rename = "MTU")]
    mtu: u16,
    #[schemars(pattern(r"^[0-9]+m?s$"))]
    max_round_trip: String,
    #[serde(rename = "externalIPs")]
    external_ips: ExternalIps,
    load_balancer: LoadBalancer,
    bgp: Bgp,
    bgp_control_plane: BgpControlPlane,
    #[serde(rename = "globalDNS")]
    global_dns: GlobalDns,
    bandwidth_manager: Switch,
    #[serde(rename = "socketLB")]
    socket_lb: SocketLb,
    node_port: NodePort,
    #[serde(rename = "enableIPv4Masquerade")]
    enable_ipv4_masquerade: bool,
    #[serde(rename = "enableIPv6Masquerade")]
    enable_ipv6_masquerade: Option<bool>,
    policy_audit_mode: bool,
    host_firewall: HostFirewall,
    encryption: Encryption,
    proxy: Proxy,
    #[serde(rename = "gatewayAPI")]
    gateway_api: GatewayApi,
    dns_proxy: DnsProxy,
    labels: String,
    bpf: Bpf,
    hubble: Hubble,
    prometheus: Prometheus,
    dashboards: Dashboards,
    cni: Cni,
    cgroup: Cgroup,
    #[serde(default)]
    resources: Map<String, Value>,
    agent: Agent,
    #[serde(default)]
    extra_env: Vec<Map<String, Value>>,
    pod_annotations: BTreeMap<String, String>,
    pod_labels: BTreeMap<String, String>,
    #[serde(default)]
    affinity: Map<String, Value>,
    node_selector: BTreeMap<String, String>,
    #[serde(default)]
    tolerations: Vec<Map<String, Value>>,
    priority_class_name: String,
    max_unavailable: NumberOrPercentage,
    pub(super) apiserver: Apiserver,
    #[serde(rename = "sharedCRDs")]
    pub(super) shared_crds: Switch,
    pub(super) cleanup: bool,
}

/// Spellings of `kubeProxyReplacement: true` in Cilium's versions.
const TRUE_SPELLINGS: [&str; 3] = ["true", "strict", "probe"];

fn replacement_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"enum": [true, false, TRUE_SPELLINGS[0], TRUE_SPELLINGS[1], TRUE_SPELLINGS[2], "false", "disabled"]})
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum ChainingMode {
    None,
    Portmap,
    GenericVeth,
    AwsCni,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Switch {
    pub(super) enabled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum IpamMode {
    Kubernetes,
    ClusterPool,
}

fn port_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": ["integer", "string"], "minimum": 1, "maximum": 65535, "pattern": "^[0-9]{0,5}$"})
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Agent {
    resources: Map<String, Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Bpf {
    auto_mount: Switch,
    #[serde(default, rename = "lbExternalClusterIP")]
    lb_external_cluster_ip: bool,
    map_sizes: BTreeMap<String, u32>,
    #[serde(default)]
    lb_map_max: u32,
    #[serde(default)]
    ct_tcp_max: u32,
    #[serde(default)]
    nat_max: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct HubbleUi {
    enabled: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Proxy {
    enabled: bool,
    #[schemars(range(max = MAX_DRAIN_TIMEOUT_SECONDS))]
    drain_timeout_seconds: u32,
    resources: Map<String, Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Encryption {
    enabled: bool,
    r#type: EncryptionType,
    #[schemars(pattern(r"^[0-9]+[smhd]$"))]
    key_lifetime: String,
    #[serde(default)]
    keep_all_sessions: bool,
    user_space_resources: Map<String, Value>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum TunnelProtocol {
    Vxlan,
    Geneve,
    /// The default of Cilium's chart. It means VXLAN.
    #[serde(rename = "")]
    Unset,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum EncryptionType {
    Wireguard,
    /// The default of Cilium's chart. It is accepted only while encryption is off.
    Ipsec,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct HostFirewall {
    audit_mode: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DnsProxy {
    dns_reject_response_code: DnsResponseCode,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
enum DnsResponseCode {
    NameError,
    Refused,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Cluster {
    #[schemars(pattern(r"^([a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?)?$"))]
    pub(super) name: String,
    #[schemars(pattern(r"^([a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?)?$"))]
    #[serde(default)]
    pub(super) previous_name: String,
    #[schemars(range(max = 511))]
    pub(super) id: u16,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ClusterMesh {
    max_connected_clusters: u16,
    #[serde(rename = "aliasCIDRs", default)]
    alias_cidrs: Vec<String>,
    mcsapi: Switch,
    enable_endpoint_slice_synchronization: bool,
    #[serde(default)]
    pod_records: PodRecords,
    apiserver: StoreAccess,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum PodRecords {
    #[default]
    Auto,
    All,
    Needed,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Etcd {
    enabled: bool,
    #[schemars(inner(pattern(r"^https://")))]
    endpoints: Vec<String>,
    secret_name: String,
    ssl: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct StoreAccess {
    service: StoreService,
    kvstoremesh: Switch,
    #[serde(rename = "publicURLs")]
    public_urls: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct StoreService {
    #[serde(rename = "type")]
    service_type: ServiceType,
    #[serde(rename = "nodePort")]
    node_port: u16,
    annotations: Map<String, Value>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default, rename = "loadBalancerClass")]
    load_balancer_class: String,
    #[serde(default, rename = "loadBalancerIP")]
    load_balancer_ip: String,
    #[serde(default, rename = "loadBalancerSourceRanges")]
    load_balancer_source_ranges: Vec<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
enum ServiceType {
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    NodePort,
    LoadBalancer,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Ipam {
    pub(super) mode: IpamMode,
    pub(super) operator: IpamOperator,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct IpamOperator {
    #[serde(rename = "clusterPoolIPv4PodCIDRList")]
    #[schemars(inner(pattern(r"^[0-9.]+/[0-9]+$")))]
    #[schemars(extend("type" = ["array", "string"], "pattern" = "^[0-9./ ]*$"))]
    pub(super) ipv4: Vec<String>,
    #[serde(rename = "clusterPoolIPv6PodCIDRList")]
    #[schemars(inner(pattern(r"^[0-9A-Fa-f:]+/[0-9]+$")))]
    #[schemars(extend("type" = ["array", "string"], "pattern" = "^[0-9A-Fa-f:/ ]*$"))]
    pub(super) ipv6: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct IpFamily {
    enabled: Option<bool>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Image {
    repository: String,
    tag: String,
    #[schemars(pattern(r"^(sha256:[0-9a-f]{64})?$"))]
    digest: String,
    use_digest: bool,
    pull_policy: String,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum RoutingMode {
    Tunnel,
    Native,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GatewayApi {
    enabled: bool,
    #[schemars(range(max = 16))]
    xff_num_trusted_hops: u8,
    enable_proxy_protocol: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExternalIps {
    enabled: bool,
    cidrs: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct LoadBalancer {
    pool: Vec<String>,
    is_default: bool,
    #[serde(default)]
    algorithm: Algorithm,
    acceleration: Acceleration,
    mode: ForwardingMode,
    #[schemars(inner(pattern(r"^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$")))]
    dsr_clusters: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum Algorithm {
    #[default]
    Random,
    RoundRobin,
    Maglev,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum Acceleration {
    Disabled,
    Native,
    BestEffort,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum ForwardingMode {
    Snat,
    Dsr,
    Hybrid,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Hubble {
    enabled: bool,
    redact: Redact,
    relay: HubbleRelay,
    ui: HubbleUi,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Redact {
    http: RedactHttp,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RedactHttp {
    url_query: bool,
    headers: RedactHeaders,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RedactHeaders {
    allow: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct HubbleRelay {
    enabled: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Prometheus {
    service_monitor: ServiceMonitor,
    prometheus_rule: PrometheusRule,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ServiceMonitor {
    enabled: bool,
    interval: String,
    labels: Map<String, Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PrometheusRule {
    enabled: bool,
    labels: Map<String, Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Dashboards {
    enabled: bool,
    label: String,
    label_value: String,
    annotations: Map<String, Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SocketLb {
    host_namespace_only: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NodePort {
    localhost: bool,
    #[schemars(pattern(r"^[0-9]+[-,][0-9]+$"))]
    range: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Cni {
    chaining_mode: ChainingMode,
    bin_path: String,
    conf_path: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Cgroup {
    host_root: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
enum NumberOrPercentage {
    Number(u32),
    Percentage(String),
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Apiserver {
    #[schemars(extend("enum" = [0, 1, 3, 5]))]
    pub(super) replicas: u8,
    pub(super) node_selector: BTreeMap<String, String>,
    tolerations: Vec<Map<String, Value>>,
    extra_env: Vec<Map<String, Value>>,
    resources: Map<String, Value>,
}

impl Values {
    /// Merges layers of values over the chart's defaults. Later layers take precedence.
    ///
    /// # Errors
    /// If a value is unknown to the chart, has the wrong type, or asks for a missing feature.
    pub(super) fn new(layers: &[Value]) -> anyhow::Result<Self> {
        let mut values = default_values()?;
        for layer in layers {
            merge(&mut values, &normalized(layer.clone())?.values);
        }
        remove_nulls(&mut values);

        let mut values: Self =
            serde_path_to_error::deserialize(values).context("invalid value for the chart")?;

        // Cilium's default values have a pod CIDR also for the IP family that they switch off.
        if values.ipv4.enabled == Some(false) {
            values.ipam.operator.ipv4.clear();
        }
        if values.ipv6.enabled == Some(false) {
            values.ipam.operator.ipv6.clear();
        }
        Ok(values)
    }

    pub(super) const fn is_chained(&self) -> bool {
        matches!(
            self.cni.chaining_mode,
            ChainingMode::GenericVeth | ChainingMode::AwsCni
        )
    }

    pub(super) const fn replaces_kube_proxy(&self) -> bool {
        self.kube_proxy_replacement && !self.is_chained()
    }

    /// Checks that required values are set, and that the apiserver would accept all values.
    ///
    /// # Errors
    /// If a chart value is invalid. The error names the first invalid value.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Cluster { name, id, .. } = &self.cluster;
        if !name.is_empty() {
            ClusterName::new(name).context("cluster.name")?;
        }
        ensure!(
            !self.cleanup,
            "cleanup: `clusterctl uninstall` sets this value; add --set cleanup=false if it is set"
        );

        let max_clusters = self.clustermesh.max_connected_clusters;
        ensure!(
            [255, 511].contains(&max_clusters),
            "clustermesh.maxConnectedClusters: {max_clusters} is not 255 or 511"
        );
        ensure!(
            *id <= max_clusters,
            "cluster.id: {id} is not in 1 to {max_clusters}"
        );

        let drain_timeout = self.proxy.drain_timeout_seconds;
        ensure!(
            drain_timeout <= MAX_DRAIN_TIMEOUT_SECONDS,
            "proxy.drainTimeoutSeconds: {drain_timeout} is not in 0 to {MAX_DRAIN_TIMEOUT_SECONDS} (a week)"
        );

        for cidr in &self.clustermesh.alias_cidrs {
            cidr.parse::<IpPrefix>().context("clustermesh.aliasCIDRs")?;
        }

        self.check_pod_cidrs()?;
        self.check_service_settings()?;
        ensure!(
            self.gateway_api.xff_num_trusted_hops <= FrontendSettings::MAX_TRUSTED_HOPS,
            "gatewayAPI.xffNumTrustedHops: use at most {}",
            FrontendSettings::MAX_TRUSTED_HOPS
        );
        self.bgp.check()?;
        self.global_dns.check().context("globalDNS")?;
        self.check_deployment_settings()
    }

    /// Checks that at least one pod CIDR is configured, and that all pod CIDRs are valid.
    fn check_pod_cidrs(&self) -> anyhow::Result<()> {
        let IpamOperator { ipv4, ipv6 } = &self.ipam.operator;
        ensure!(
            !(ipv4.is_empty() && ipv6.is_empty()),
            "cannot find the range of pod addresses: add \
             --set ipam.operator.clusterPoolIPv4PodCIDRList={{10.1.0.0/16}}, with the range of your cluster"
        );
        for range in ipv4.iter().chain(ipv6) {
            range
                .parse::<IpPrefix>()
                .with_context(|| format!("invalid range of pod addresses {range:?}"))?;
        }
        Ok(())
    }

    /// Validates the chart values for external IPs, load balancers and node ports.
    fn check_service_settings(&self) -> anyhow::Result<()> {
        for cidr in &self.external_ips.cidrs {
            cidr.parse::<IpPrefix>().context("externalIPs.cidrs")?;
        }
        for range in &self.load_balancer.pool {
            range.parse::<AddressRange>().context("loadBalancer.pool")?;
        }
        for name in &self.load_balancer.dsr_clusters {
            ClusterName::new(name).context("loadBalancer.dsrClusters")?;
        }
        self.node_port
            .range
            .parse::<NodePortRange>()
            .map_err(|error| anyhow!("nodePort.range: {error}"))?;
        Ok(())
    }

    /// Validates the apiserver replica count, the Kubernetes API host and the paths on the nodes.
    fn check_deployment_settings(&self) -> anyhow::Result<()> {
        let replicas = self.apiserver.replicas;
        ensure!(
            [0, 1, 3, 5].contains(&replicas),
            "apiserver.replicas: {replicas} is not 1, 3 or 5"
        );

        let host = &self.k8s_service_host;
        let is_host_name = host
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "-.".contains(char));
        ensure!(
            is_host_name || host.parse::<IpAddr>().is_ok(),
            "k8sServiceHost: {host:?} is not an IP address or host name; the port is in k8sServicePort"
        );

        for (name, path) in [
            ("cni.binPath", &self.cni.bin_path),
            ("cni.confPath", &self.cni.conf_path),
            ("cgroup.hostRoot", &self.cgroup.host_root),
        ] {
            ensure!(
                path.starts_with('/'),
                "{name}: {path:?} is not an absolute path, such as /opt/cni/bin"
            );
        }
        Ok(())
    }

    /// Checks that an upgrade leaves the immutable chart values, such as the IPAM mode, unchanged.
    /// The module `naming` checks the name and ID of the cluster.
    ///
    /// # Errors
    /// If an immutable value differs from its `installed` value.
    pub(super) fn check_change(&self, installed: &Value) -> anyhow::Result<()> {
        let new_values = serde_json::to_value(self)?;
        for pointer in [
            "/clustermesh/maxConnectedClusters",
            "/ipam/mode",
            "/cni/chainingMode",
            "/etcd/enabled",
        ] {
            let name = pointer.trim_start_matches('/').replace('/', ".");
            let old_value = installed.pointer(pointer).unwrap_or(&Value::Null);
            let new_value = new_values.pointer(pointer).unwrap_or(&Value::Null);
            ensure!(
                old_value.is_null() || old_value == new_value,
                "{name} is {old_value} and cannot become {new_value}, because addresses, identities and certificates depend on it: \
                 uninstall Landbridge first"
            );
        }
        Ok(())
    }
}

/// Chart values in the form that this chart expects, with the ignored values removed.
pub(super) struct Normalized {
    pub(super) values: Value,
    /// The names of the values that were removed because they have no effect in Landbridge.
    pub(super) without_effect: Vec<&'static str>,
}

/// Converts the alternative forms of chart values that Cilium accepts, such as a list of devices
/// or a port in quotes, to the form that this chart expects. Removes values that have no effect.
///
/// # Errors
/// If a value switches on a feature that Landbridge lacks.
pub(super) fn normalized(mut values: Value) -> anyhow::Result<Normalized> {
    for fixed in FixedValue::all() {
        fixed.check(&values)?;
    }

    let without_effect = ignored_paths()
        .filter(|path| remove_value(&mut values, path))
        .collect();

    replace_placeholders(&mut values)?;

    for pointer in [
        "/ipam/operator/clusterPoolIPv4PodCIDRList",
        "/ipam/operator/clusterPoolIPv6PodCIDRList",
    ] {
        if let Some(list) = values.pointer_mut(pointer)
            && let Some(text) = list.as_str()
        {
            *list = text.split_whitespace().collect();
        }
    }

    if let Some(values) = values.as_object_mut() {
        // Drop `k8sServiceHost: auto` and an empty `k8sServicePort`, so that they do not override
        // the Kubernetes API address that was detected in the cluster.
        values.retain(|name, value| name != "k8sServiceHost" || *value != "auto");
        values.retain(|name, value| name != "k8sServicePort" || *value != "");
        values.retain(|name, _| !PARENT_CHART_VALUES.contains(&name.as_str()));

        if let Some(Value::Array(devices)) = values.get("devices") {
            let names: Vec<_> = devices.iter().filter_map(Value::as_str).collect();
            values["devices"] = names.join(",").into();
        }

        for (name, value) in values {
            *value = match (name.as_str(), value.as_str()) {
                ("k8sServicePort", Some(text)) => scalar(text),
                ("kubeProxyReplacement", Some(text)) if TRUE_SPELLINGS.contains(&text) => {
                    true.into()
                }
                ("kubeProxyReplacement", Some("false" | "disabled")) => false.into(),
                _ => continue,
            };
        }
    }
    Ok(Normalized {
        values,
        without_effect,
    })
}

/// Replaces each of Cilium's [`PLACEHOLDERS`] with the default of this chart, which then overrides an
/// installed value, as it does with Helm.
fn replace_placeholders(values: &mut Value) -> anyhow::Result<()> {
    for (path, placeholder) in PLACEHOLDERS {
        let pointer = format!("/{}", path.replace('.', "/"));
        let Some(given) = values.pointer_mut(&pointer) else {
            continue;
        };
        if *given != serde_json::from_str::<Value>(placeholder)? {
            continue;
        }

        if DETECTED_VALUES.contains(&path) {
            remove_value(values, path);
        } else {
            let default = default_values()?.pointer(&pointer).cloned();
            *given = default.unwrap_or_default();
        }
    }
    Ok(())
}

/// Returns the dotted paths of all values that are accepted but ignored.
fn ignored_paths() -> impl Iterator<Item = &'static str> {
    let fixed_paths = FixedValue::all().map(|fixed| fixed.ignored_path());
    WITHOUT_EFFECT.lines().chain(fixed_paths)
}

/// Removes the value at a path such as `hubble.export.static`, and each parent that held nothing
/// else, because this chart may not know that parent. Returns whether the value existed.
fn remove_value(values: &mut Value, path: &str) -> bool {
    let Some(values) = values.as_object_mut() else {
        return false;
    };
    let Some((name, rest)) = path.split_once('.') else {
        return values.remove(path).is_some();
    };
    let Some(parent) = values.get_mut(name) else {
        return false;
    };

    let removed = remove_value(parent, rest);
    if removed && parent.as_object().is_some_and(Map::is_empty) {
        values.remove(name);
    }
    removed
}

/// Recursively removes all `null` fields. As in Helm, setting a value to `null` unsets its default.
fn remove_nulls(values: &mut Value) {
    if let Value::Object(values) = values {
        values.retain(|_, value| !value.is_null());
        values.values_mut().for_each(remove_nulls);
    }
}

/// Recursively merges the chart values in `layer` into `values`. Lists are replaced as a whole.
///
/// A number that replaces a string becomes a string, as in `--set image.tag=12`.
fn merge(values: &mut Value, layer: &Value) {
    match (values, layer) {
        (Value::Object(values), Value::Object(layer)) => {
            for (name, value) in layer {
                merge(values.entry(name).or_insert(Value::Null), value);
            }
        }
        (Value::String(text), Value::Number(number)) => *text = number.to_string(),
        (values, layer) => layer.clone_into(values),
    }
}

/// Reads the chart values from the command line: first the `--values` files, then the `--set`
/// assignments.
///
/// # Errors
/// If a file cannot be read, or an assignment is malformed.
pub(super) fn read(files: &[PathBuf], assignments: &[String]) -> anyhow::Result<Value> {
    let mut values = json!({});
    for file in files {
        merge(&mut values, &read_file(file)?);
    }
    for assignment in assignments.iter().flat_map(|list| split(list)) {
        merge(&mut values, &parse(assignment)?);
    }
    Ok(values)
}

fn read_file(path: &Path) -> anyhow::Result<Value> {
    let text = fs::read_to_string(path)
        .with_context(|| format!("--values: cannot read {}", path.display()))?;
    // Lift the limit of serde-saphyr 2.1, which rejects more than 32 comment lines before a list item.
    let options = serde_saphyr::options! { budget: serde_saphyr::budget! { max_buffered_comment_events: usize::MAX } };
    let values = serde_saphyr::from_str_with_options(&text, options);
    values.map_err(|error| anyhow!("--values: {} is not valid YAML: {error}", path.display()))
}

/// Splits `a=1,b={2,3}` into its assignments.
fn split(list: &str) -> Vec<&str> {
    let mut depth = 0;
    list.split(|char| {
        depth += i32::from(char == '{') - i32::from(char == '}');
        char == ',' && depth == 0
    })
    .collect()
}

/// Parses `a.b=c` as Helm does: numbers, `true`, `false` and `null` have their types, and `{x,y}` is a list. `\.`
/// is a dot in a name.
fn parse(assignment: &str) -> anyhow::Result<Value> {
    let (path, value) = assignment.split_once('=').with_context(|| {
        format!("--set: {assignment:?} is not an assignment, use NAME=VALUE such as cluster.id=1")
    })?;
    let list = value
        .strip_prefix('{')
        .and_then(|value| value.strip_suffix('}'));
    let value = match list {
        Some("") => json!([]),
        Some(values) => values.split(',').map(scalar).collect(),
        None => scalar(value),
    };

    // A `--set` path must not be split at escaped dots, so temporarily replace them with line
    // breaks, which no value name contains.
    let path = path.replace("\\.", "\n");
    Ok(path.rsplit('.').fold(
        value,
        |value, name| json!({ name.replace('\n', "."): value }),
    ))
}

/// Parses an integer, a boolean or `null`. Any other text stays a string.
fn scalar(text: &str) -> Value {
    match serde_json::from_str::<Value>(text) {
        Ok(value @ (Value::Null | Value::Bool(_) | Value::Number(_))) if !value.is_f64() => value,
        _ => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_have_the_types_of_helm() {
        let values = read(
            &[],
            &[
                "a.b=1,a.c=x,d={10.1.0.0/16,y}".to_owned(),
                "a.b=true,e=1.20".to_owned(),
            ],
        );
        let expected = json!({"a": {"b": true, "c": "x"}, "d": ["10.1.0.0/16", "y"], "e": "1.20"});
        assert_eq!(values.unwrap(), expected);
        assert_eq!(
            read(&[], &[r"a.b\.io/c=x".to_owned()]).unwrap(),
            json!({"a": {"b.io/c": "x"}})
        );
        assert!(
            read(&[], &["a".to_owned()])
                .unwrap_err()
                .to_string()
                .contains("use NAME=VALUE")
        );
    }

    #[test]
    fn values_for_cilium_are_accepted() {
        let given = json!({
            "kubeProxyReplacement": "strict", "k8sServicePort": "443", "k8sServiceHost": "auto", "global": {},
            "bpf": {"masquerade": false, "natMax": 1024}, "operator": {"replicas": 1}, "hubble": {"ui": {"enabled": true}},
        });
        assert_eq!(
            normalized(given.clone()).unwrap().without_effect,
            ["bpf.masquerade", "operator"]
        );
        let values = Values::new(&[json!({"k8sServiceHost": "found"}), given]).unwrap();
        assert_eq!(
            (
                values.k8s_service_host.as_str(),
                values.k8s_service_port,
                values.bpf.nat_max
            ),
            ("found", 443, 1024)
        );
        assert!(values.kube_proxy_replacement && values.enable_ipv4_masquerade);
    }

    #[test]
    fn the_placeholders_of_cilium_select_the_defaults() {
        let defaults = json!(Values::new(&[]).unwrap());

        for (path, placeholder) in PLACEHOLDERS {
            let nest = |value, name: &str| json!({name: value});
            let placeholder = serde_json::from_str(placeholder).unwrap();
            let given = path.rsplit('.').fold(placeholder, nest);

            assert_eq!(json!(Values::new(&[given]).unwrap()), defaults, "{path}");
        }

        let earlier = json!({"routingMode": "native", "k8sServiceHost": "detected"});
        let given = json!({"routingMode": "", "k8sServiceHost": null});
        let values = json!(Values::new(&[earlier, given]).unwrap());
        assert_eq!(values["routingMode"], "tunnel");
        assert_eq!(values["k8sServiceHost"], "detected");
    }

    #[test]
    fn a_missing_feature_is_accepted_only_while_it_is_off() {
        let off = json!({
            "egressGateway": {"enabled": false},
            "extraArgs": {},
            "ingressController": {"loadbalancerMode": "shared"},
            "policyEnforcementMode": "default",
        });
        assert_eq!(
            normalized(off.clone()).unwrap().without_effect,
            [
                "egressGateway",
                "extraArgs",
                "ingressController",
                "policyEnforcementMode"
            ]
        );
        Values::new(&[off]).unwrap();

        for (given, expected) in [
            (
                json!({"egressGateway": {"enabled": true}}),
                "egressGateway.enabled: Landbridge supports only false",
            ),
            (
                json!({"policyEnforcementMode": "always"}),
                "only \"default\", and not \"always\"",
            ),
            // The rest of this section has no effect.
            (
                json!({"daemon": {"enableSourceIPVerification": false}}),
                "only true, and not false",
            ),
            (
                json!({"clustermesh": {"config": {"clusters": [{"tls": {"key": "secret"}}]}}}),
                "clustermesh.config.clusters: Landbridge supports only []; remove",
            ),
        ] {
            let error = Values::new(&[given]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn each_ignored_value_is_accepted_alone() {
        for path in ignored_paths() {
            let nest = |value, name: &str| json!({name: value});
            let given = path.rsplit('.').fold(Value::Null, nest);

            let remaining = normalized(given).unwrap().values;
            assert_eq!(remaining, json!({}), "{path}");
        }
    }

    #[test]
    fn wrong_values_are_refused() {
        let check = |assignments: &str| {
            let valid = "cluster.name=a,cluster.id=1,ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}";
            let given = read(&[], &[valid.to_owned(), assignments.to_owned()])?;
            Values::new(&[given])?.check()
        };
        check("devices=eth0,image.tag=12,cluster.name=123").unwrap();
        check("k8sServiceHost=api.example.org").unwrap();
        check("cluster.name=,cluster.id=0").unwrap();
        for (wrong, expected) in [
            ("cluster.nam=b", "unknown field `nam`"),
            (
                "clustermesh.aliasCIDRs={10.0.0.0}",
                "clustermesh.aliasCIDRs",
            ),
            ("cluster.name=Paris", "cluster.name"),
            ("cluster.id=256", "256 is not in 1 to 255"),
            ("cluster.id=x", "cluster.id: invalid type"),
            ("cleanup=true", "clusterctl uninstall"),
            ("encryption.type=ztunnel", "expected `wireguard`"),
            ("routingMode=magic", "`tunnel` or `native`"),
            (
                "ipam.operator.clusterPoolIPv4PodCIDRList={}",
                "cannot find the range",
            ),
            (
                "ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0}",
                "invalid range",
            ),
            (
                "loadBalancer.pool={192.0.2.9-192.0.2.1}",
                "loadBalancer.pool: invalid range \"192.0.2.9-192.0.2.1\"",
            ),
            ("proxy.drainTimeoutSeconds=3600000", "not in 0 to 604800"),
            (
                "proxy.drainTimeoutSeconds=1h",
                "proxy.drainTimeoutSeconds: invalid type",
            ),
            ("apiserver.replicas=2", "is not 1, 3 or 5"),
            ("k8sServiceHost=https://192.0.2.7:6443", "k8sServicePort"),
            (
                "cni.confPath=etc/cni",
                "cni.confPath: \"etc/cni\" is not an absolute path",
            ),
        ] {
            let error = format!("{:#}", check(wrong).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_schema_of_the_chart_is_that_of_the_types() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/chart/values.schema.json");
        let generator = schemars::generate::SchemaSettings::default()
            .with(|settings| settings.inline_subschemas = true);
        let mut schema =
            serde_json::to_value(generator.into_generator().into_root_schema_for::<Values>())
                .unwrap();

        let is_in_ignored_section =
            |path: &str| ignored_paths().any(|section| path.starts_with(&format!("{section}.")));
        for path in ignored_paths().chain(PARENT_CHART_VALUES) {
            if !is_in_ignored_section(path) {
                let field = field_schema(&mut schema, path);
                assert!(field.is_null(), "{path} has an effect, or is listed twice");
                *field = json!(true);
            }
        }

        for (path, placeholder) in PLACEHOLDERS {
            allow_placeholder(
                &mut schema,
                path,
                &serde_json::from_str(placeholder).unwrap(),
            );
        }

        if std::env::var_os("LANDBRIDGE_WRITE_DOCS").is_some() {
            fs::write(&path, format!("{schema:#}\n")).unwrap();
        }
        let current = fs::read_to_string(&path).unwrap_or_default();
        let current: Value = serde_json::from_str(&current).unwrap_or_default();
        assert!(
            current == schema,
            "{} is outdated: run this test with LANDBRIDGE_WRITE_DOCS=1",
            path.display()
        );
    }

    fn allow_placeholder(schema: &mut Value, path: &str, placeholder: &Value) {
        if !placeholder.is_null() {
            let field = field_schema(schema, path);
            *field = json!({"anyOf": [field.take(), {"const": placeholder}]});
            return;
        }

        // Helm deletes a value that is null before it validates the others.
        let (parent, name) = match path.rsplit_once('.') {
            Some((parent_path, name)) => (field_schema(schema, parent_path), name),
            None => (schema, path),
        };
        let required = parent["required"].as_array_mut().unwrap();
        required.retain(|required_name| required_name != name);
    }

    /// Returns the part of a JSON schema that describes the value at a dotted path.
    fn field_schema<'a>(schema: &'a mut Value, path: &str) -> &'a mut Value {
        let names = path.split('.');
        names.fold(schema, |parent, name| &mut parent["properties"][name])
    }
}
