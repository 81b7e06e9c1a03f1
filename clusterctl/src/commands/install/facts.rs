//! Reads the cluster state that `clusterctl install` needs for its preflight checks and its default
//! chart values.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::Context as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};

use super::distribution::{Distribution, kube_prism};
use super::rollout::linux_nodes;
use super::values::Values;
use crate::client::kubernetes::{ServerAddress, api_error};

/// The node annotation that lists the pod CIDRs that the apiserver has assigned to the node.
pub(super) const POD_CIDRS_ANNOTATION: &str = "landbridge.io/pod-cidrs";
/// The name of the `DaemonSet` that runs the Landbridge agents.
pub(super) const AGENTS: &str = "landbridge-agent";
/// The name of the `ConfigMap` in which `clusterctl` stores the chart values of an installation.
pub(super) const VALUES: &str = "landbridge-values";
/// The `ConfigMap` key that holds the installed chart values, as JSON.
const VALUES_ENTRY: &str = "values.json";
/// The `ConfigMap` key that holds the version of `clusterctl` that last installed or upgraded.
const VERSION_ENTRY: &str = "version";
/// The `ConfigMap` key that holds the UIDs of the pods that predate the installation, one per line.
const OLD_PODS_ENTRY: &str = "old-pods";
/// The maximum number of pre-existing pods whose UIDs are stored for a later restart, because a
/// `ConfigMap` is limited to 1 MiB. An interrupted installation forgets any further pods.
const MAX_OLD_PODS: usize = 25_000;
/// The default number of apiserver replicas in a cluster that has enough nodes.
const HIGH_AVAILABILITY_REPLICAS: u8 = 3;

/// Domains of the EKS and AKS API servers, which are addressed by name because their IPs change.
/// Any other host name in a kubeconfig may belong to a proxy that does not accept pod tokens.
const MANAGED_DOMAINS: [&str; 4] = [
    ".eks.amazonaws.com",
    ".eks.amazonaws.com.cn",
    ".api.aws",
    ".azmk8s.io",
];

/// A pod that was created before this installation, and needs a restart to get a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OldPod {
    pub(super) namespace: String,
    pub(super) name: String,
    uid: String,
    node: Option<String>,
    /// The time at which the pod's network was set up.
    network_since: Option<Time>,
}

/// The state of a Landbridge installation that `clusterctl` keeps in a `ConfigMap` between runs.
#[derive(Clone, Debug)]
pub(super) struct Installation {
    pub(super) values: Value,
    version: Option<String>,
    /// The UIDs of the pods that predate the installation, including pods that no longer exist.
    old_pods: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// Major and minor version of Kubernetes.
    pub(super) version: (u32, u32),
    pub(super) nodes: Vec<Node>,
    pub(super) distribution: Distribution,
    /// Whether the kubelets run kube-proxy as static pods.
    pub(super) has_static_kube_proxy: bool,
    /// Names of the `DaemonSet`s in the host network, with their namespaces.
    pub(super) daemon_sets: BTreeMap<String, String>,
    pub(super) old_pods: Vec<OldPod>,
    /// The pod CIDRs that are configured in the control plane.
    pub(super) pod_cidrs: Vec<String>,
    /// The IP and port of each Kubernetes API server, not including the service IP.
    pub(super) api_servers: Vec<(String, i32)>,
    /// The loopback address at which each node reaches all Kubernetes API servers, if the
    /// distribution has one.
    pub(super) local_api_server: Option<SocketAddr>,
    /// Host and port of the Kubernetes API in the user's kubeconfig.
    pub(super) server: ServerAddress,
    /// The chart values of the existing Landbridge installation, if there is one.
    pub(super) installed: Option<Value>,
    pub(super) installed_version: Option<String>,
    /// The image of the agents of an existing installation.
    pub(super) installed_image: Option<String>,
    /// Name of the Helm release of an existing installation.
    pub(super) helm_release: Option<String>,
}

impl Facts {
    /// Reads the cluster's version, nodes and network setup, and any existing Landbridge
    /// installation in `namespace`. `server` is the Kubernetes API host and port from the
    /// kubeconfig.
    ///
    /// # Errors
    /// If the Kubernetes API does not respond, or the user may not read something.
    pub(super) async fn gather(
        client: &Client,
        server: ServerAddress,
        namespace: &str,
    ) -> anyhow::Result<Self> {
        let version = client.apiserver_version().await.map_err(api_error)?;
        // Strip the plus sign that some Kubernetes distributions append to the version number.
        let number = |text: &str| text.trim_end_matches('+').parse().unwrap_or_default();

        let list_params = ListParams::default();
        let nodes = linux_nodes(client).await?;
        let daemon_sets = Api::<DaemonSet>::all(client.clone())
            .list(&list_params)
            .await
            .map_err(api_error)?;
        let installed_image = agent_image(&daemon_sets.items, namespace);

        // The endpoints of the `kubernetes` Service are the addresses of the Kubernetes API
        // servers.
        let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default");
        let slices = slices
            .list(
                &list_params
                    .clone()
                    .labels("kubernetes.io/service-name=kubernetes"),
            )
            .await;

        let installation = installation(client, namespace).await?;
        let mut old_pods = old_pods(client, installation.as_ref()).await?;
        if installation.is_none() {
            // Existing pods must be restarted to join the Landbridge network. Leave out pods that
            // already got their IP from an earlier, now deleted Landbridge installation.
            old_pods.retain(|pod| !has_landbridge(pod, &nodes));
        }

        let distribution = Distribution::detect(&nodes);
        let first_node_ip = nodes.iter().find_map(|node| address(node)?.parse().ok());
        let mut pod_cidrs = pod_cidrs(client).await?;
        if pod_cidrs.is_empty() {
            pod_cidrs = distribution.pod_cidrs(first_node_ip);
        }
        let local_api_server = local_api_server(client, &distribution, &pod_cidrs).await?;

        Ok(Self {
            version: (number(&version.major), number(&version.minor)),
            nodes,
            distribution,
            has_static_kube_proxy: !system_pods(client, "component=kube-proxy,tier=control-plane")
                .await?
                .is_empty(),
            local_api_server,
            daemon_sets: daemon_set_namespaces(&daemon_sets.items),
            pod_cidrs,
            api_servers: slices
                .map_err(api_error)?
                .iter()
                .flat_map(api_servers)
                .collect(),
            server,
            installed_version: installation
                .as_ref()
                .and_then(|installation| installation.version.clone()),
            installed_image,
            installed: installation.map(|installation| installation.values),
            old_pods,
            helm_release: helm_release(client, namespace).await?,
        })
    }

    /// Returns the chart values of the existing installation. An empty Kubernetes API address is
    /// left out, so that it does not override the detected address.
    pub(super) fn installed_layer(&self) -> Value {
        let mut installed = self.installed.clone().unwrap_or(json!({}));
        if let Some(values) = installed
            .as_object_mut()
            .filter(|values| values.get("k8sServiceHost") == Some(&json!("")))
        {
            values.remove("k8sServiceHost");
            values.remove("k8sServicePort");
        }
        installed
    }

    /// Returns the chart values that can be detected from the cluster.
    pub(super) fn values(&self) -> Value {
        let (v4, v6): (Vec<_>, Vec<_>) =
            self.pod_cidrs.iter().partition(|cidr| !cidr.contains(':'));
        let mut values = self.distribution.node_values();
        values["ipam"] = json!({"operator": {"clusterPoolIPv4PodCIDRList": v4, "clusterPoolIPv6PodCIDRList": v6}});

        // Configure a direct address for the Kubernetes API, because its service IP works only
        // after Landbridge has started. Managed clusters are addressed by name, because their IPs
        // change.
        let ServerAddress { host, port } = &self.server;
        if MANAGED_DOMAINS.iter().any(|domain| host.ends_with(domain)) {
            values["k8sServiceHost"] = host.clone().into();
            values["k8sServicePort"] = (*port).into();
        } else if let Some(address) = self.local_api_server
            // `hostIP` is preferred, because it also keeps the apiservers on the control plane nodes.
            && !self.has_local_api_servers()
        {
            values["k8sServiceHost"] = address.ip().to_string().into();
            values["k8sServicePort"] = address.port().into();
        } else if let Some((address, port)) = self.api_servers.first() {
            // If possible, each Landbridge apiserver uses the Kubernetes API server on its own
            // node, so that losing one Kubernetes API server does not stop all replicas.
            let api_host = if self.has_local_api_servers() {
                HOST_IP
            } else {
                address.as_str()
            };
            values["k8sServiceHost"] = api_host.into();
            values["k8sServicePort"] = (*port).into();
        }
        values
    }

    /// Returns whether the cluster has enough control plane nodes for high availability, and each
    /// of these nodes runs a Kubernetes API server.
    fn has_local_api_servers(&self) -> bool {
        let control_plane: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| is_control_plane(node))
            .collect();
        let runs_api_server = |node: &&Node| {
            self.api_servers
                .iter()
                .any(|(server, _)| addresses(node).any(|node_ip| node_ip == server))
        };

        control_plane.len() >= usize::from(HIGH_AVAILABILITY_REPLICAS)
            && control_plane.iter().all(runs_api_server)
    }

    /// Returns the number of nodes that may run an apiserver.
    pub(super) fn nodes_for_apiservers(&self, values: &Values) -> usize {
        let is_selected = |node: &&Node| {
            values
                .apiserver
                .node_selector
                .iter()
                .all(|(name, value)| node.labels().get(name) == Some(value))
        };
        self.nodes
            .iter()
            .filter(is_selected)
            .filter(|node| values.k8s_service_host != HOST_IP || is_control_plane(node))
            .count()
    }

    /// Fills in the default number of apiserver replicas. The chart cannot count the nodes itself.
    pub(super) fn with_replicas(&self, mut values: Values) -> Values {
        if values.apiserver.replicas == 0 {
            let node_count = self.nodes_for_apiservers(&values);
            values.apiserver.replicas = if node_count >= usize::from(HIGH_AVAILABILITY_REPLICAS) {
                HIGH_AVAILABILITY_REPLICAS
            } else {
                1
            };
        }
        values
    }
}

/// The special value of the chart's `k8sServiceHost` that makes a pod use the Kubernetes API server
/// on its own node.
const HOST_IP: &str = "hostIP";

/// Returns the container image of the Landbridge agents that are installed in `namespace`, if any.
fn agent_image(daemon_sets: &[DaemonSet], namespace: &str) -> Option<String> {
    // Find the agents' `DaemonSet` by both name and namespace, because a tenant can create a
    // `DaemonSet` of the same name in another namespace.
    let agents = daemon_sets.iter().find(|daemon_set| {
        daemon_set.name_any() == AGENTS && daemon_set.namespace().as_deref() == Some(namespace)
    })?;
    let pod_spec = agents.spec.as_ref()?.template.spec.as_ref()?;
    pod_spec.containers.first()?.image.clone()
}

fn is_control_plane(node: &Node) -> bool {
    node.labels()
        .contains_key("node-role.kubernetes.io/control-plane")
}

/// Returns the internal IP of a node. Prefers IPv4, because the apiserver listens on IPv4 in a
/// dual-stack cluster.
pub(super) fn address(node: &Node) -> Option<&str> {
    let addresses = node.status.as_ref()?.addresses.iter().flatten();
    let internal = addresses
        .filter(|address| address.type_ == "InternalIP")
        .map(|address| &*address.address);
    internal.min_by_key(|address| address.contains(':'))
}

fn addresses(node: &Node) -> impl Iterator<Item = &String> {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    addresses.map(|address| &address.address)
}

/// Returns the name of the Helm release that installed Landbridge in a namespace.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn helm_release(
    client: &Client,
    namespace: &str,
) -> anyhow::Result<Option<String>> {
    let deployments = Api::<Deployment>::namespaced(client.clone(), namespace);
    let deployment = deployments
        .get_opt("landbridge-apiserver")
        .await
        .map_err(api_error)?;
    Ok(deployment.and_then(|deployment| {
        deployment
            .annotations()
            .get("meta.helm.sh/release-name")
            .cloned()
    }))
}

/// Reads what `clusterctl` has stored about the installation in a namespace.
///
/// # Errors
/// If the `ConfigMap` cannot be read or parsed.
pub(super) async fn installation(
    client: &Client,
    namespace: &str,
) -> anyhow::Result<Option<Installation>> {
    let config_map = Api::<ConfigMap>::namespaced(client.clone(), namespace)
        .get_opt(VALUES)
        .await;
    let Some(data) = config_map
        .map_err(api_error)?
        .and_then(|config_map| config_map.data)
    else {
        return Ok(None);
    };

    let values = data.get(VALUES_ENTRY).map_or_default(String::as_str);
    let context = || {
        format!("ConfigMap {namespace}/{VALUES} is damaged: delete it, and install with all values")
    };
    let values = with_new_names(serde_json::from_str(values).with_context(context)?);
    let old_pods = data
        .get(OLD_PODS_ENTRY)
        .into_iter()
        .flat_map(|uids| uids.lines());
    let version = data.get(VERSION_ENTRY).cloned();
    Ok(Some(Installation {
        values,
        version,
        old_pods: old_pods.map(str::to_owned).collect(),
    }))
}

/// Converts the chart values stored by an earlier version to the current names and defaults.
fn with_new_names(mut values: Value) -> Value {
    let device = values
        .as_object_mut()
        .and_then(|values| values.remove("device"));
    if let Some(device) = device {
        values["devices"] = device;
    }
    if let Some(ipam) = values.get_mut("ipam").and_then(Value::as_object_mut) {
        ipam.entry("mode").or_insert(json!("kubernetes"));
    }
    if let Some(cni) = values.get_mut("cni").and_then(Value::as_object_mut) {
        cni.entry("chainingMode").or_insert(json!("none"));
    }
    if let Some(values) = values.as_object_mut() {
        values.entry("etcd").or_insert(json!({"enabled": false}));
    }

    // Older versions pinned the apiservers to nodes with the chart value `apiserver.node`. If it is
    // present, discard all `apiserver` values except `resources` and a replica count other than 1.
    if let Some(apiserver) = values
        .get_mut("apiserver")
        .and_then(Value::as_object_mut)
        .filter(|old| old.contains_key("node"))
    {
        apiserver.retain(|name, value| name == "resources" || (name == "replicas" && *value != 1));
    }
    values
}

/// Serializes the chart values, the `clusterctl` version and the UIDs of pre-existing pods as the
/// `ConfigMap` data that [`installation`] reads back.
pub(super) fn installation_data(values: &Values, old_pods: &[OldPod]) -> anyhow::Result<Value> {
    let uids: Vec<_> = old_pods
        .iter()
        .take(MAX_OLD_PODS)
        .map(|pod| pod.uid.as_str())
        .collect();
    Ok(json!({
        VALUES_ENTRY: serde_json::to_string_pretty(values)?,
        VERSION_ENTRY: env!("CARGO_PKG_VERSION"),
        OLD_PODS_ENTRY: uids.join("\n"),
    }))
}

/// Returns the running pods whose IP does not come from Landbridge. Without an installation, this
/// is every pod that does not use the host network.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn old_pods(
    client: &Client,
    installation: Option<&Installation>,
) -> anyhow::Result<Vec<OldPod>> {
    if installation.is_some_and(|installation| installation.old_pods.is_empty()) {
        return Ok(Vec::new());
    }

    let running = ListParams::default().fields("status.phase=Running,spec.hostNetwork=false");
    let pods = Api::<Pod>::all(client.clone())
        .list(&running)
        .await
        .map_err(api_error)?;
    let pods = pods
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let pods = pods.map(|pod| OldPod {
        namespace: pod.namespace().unwrap_or_default(),
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        network_since: network_since(pod),
    });
    Ok(pods
        .filter(|pod| {
            installation.is_none_or(|installation| installation.old_pods.contains(&pod.uid))
        })
        .collect())
}

fn network_since(pod: &Pod) -> Option<Time> {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let has_network = conditions.find(|condition| condition.type_ == "PodReadyToStartContainers");
    has_network.and_then(|condition| condition.last_transition_time.clone())
}

/// Returns whether a pod got its IP from a Landbridge installation whose namespace has since been
/// deleted. This is the case if the pod's network was set up after Landbridge annotated its node.
fn has_landbridge(pod: &OldPod, nodes: &[Node]) -> bool {
    let node = nodes.iter().find(|node| node.metadata.name == pod.node);
    let annotation_writes = node
        .into_iter()
        .flat_map(ResourceExt::managed_fields)
        .filter(|managed| {
            let fields = managed.fields_v1.as_ref();
            let annotations =
                fields.and_then(|fields| fields.0.get("f:metadata")?.get("f:annotations"));
            annotations
                .is_some_and(|names| names.get(format!("f:{POD_CIDRS_ANNOTATION}")).is_some())
        });
    let installed_at = annotation_writes
        .filter_map(|managed| managed.time.as_ref())
        .max();
    installed_at
        .zip(pod.network_since.as_ref())
        .is_some_and(|(installed_at, network_since)| installed_at <= network_since)
}

fn api_servers(slice: &EndpointSlice) -> Vec<(String, i32)> {
    let port = slice.ports.iter().flatten().find_map(|port| port.port);
    let addresses = slice
        .endpoints
        .iter()
        .flat_map(|endpoint| endpoint.addresses.clone());
    addresses
        .filter_map(|address| Some((address, port?)))
        .collect()
}

/// Finds the cluster's pod CIDRs in the kubeadm configuration, or else in the `--cluster-cidr` flag
/// of kube-controller-manager.
async fn pod_cidrs(client: &Client) -> anyhow::Result<Vec<String>> {
    let split_cidrs = |text: &str| text.split(',').map(|cidr| cidr.trim().to_owned()).collect();
    let kubeadm = system_setting(client, "kubeadm-config", "ClusterConfiguration").await?;
    if let Some(subnet) = kubeadm.as_deref().and_then(pod_subnet) {
        return Ok(split_cidrs(&subnet));
    }

    // Older versions of Talos set only the second label.
    let mut managers = system_pods(client, "component=kube-controller-manager").await?;
    managers.extend(system_pods(client, "k8s-app=kube-controller-manager").await?);
    let containers = managers
        .iter()
        .filter_map(|pod| pod.spec.as_ref())
        .flat_map(|spec| &spec.containers);
    let mut flags =
        containers.flat_map(|container| container.command.iter().chain(&container.args).flatten());
    let cidrs = flags.find_map(|flag| flag.strip_prefix("--cluster-cidr="));
    Ok(cidrs.map_or_default(split_cidrs))
}

/// Finds the loopback address at which each node reaches the Kubernetes API, if there is one.
async fn local_api_server(
    client: &Client,
    distribution: &Distribution,
    pod_cidrs: &[String],
) -> anyhow::Result<Option<SocketAddr>> {
    if *distribution != Distribution::Talos {
        return Ok(distribution.local_api_server(pod_cidrs));
    }

    let kubeconfig = system_setting(client, "kubeconfig-in-cluster", "kubeconfig").await?;
    Ok(kubeconfig.as_deref().and_then(kube_prism))
}

/// Returns an entry of a `ConfigMap` in `kube-system`.
async fn system_setting(client: &Client, name: &str, key: &str) -> anyhow::Result<Option<String>> {
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    let config_map = config_maps.get_opt(name).await.map_err(api_error)?;
    Ok(config_map.and_then(|config_map| config_map.data?.remove(key)))
}

/// Returns the pods in `kube-system` that match a label selector.
async fn system_pods(client: &Client, selector: &str) -> anyhow::Result<Vec<Pod>> {
    let pods = Api::<Pod>::namespaced(client.clone(), "kube-system");
    let selected = pods.list(&ListParams::default().labels(selector)).await;
    Ok(selected.map_err(api_error)?.items)
}

fn pod_subnet(cluster_configuration: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct ClusterConfiguration {
        networking: Networking,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Networking {
        pod_subnet: Option<String>,
    }
    let parsed: ClusterConfiguration = serde_saphyr::from_str(cluster_configuration).ok()?;
    parsed
        .networking
        .pod_subnet
        .filter(|subnet| !subnet.is_empty())
}

/// Maps the names of `DaemonSet`s to their namespaces.
///
/// A tenant can use any name. Therefore only `DaemonSet`s in the host network count, where every
/// CNI and service proxy runs, and `kube-system` takes precedence if a name occurs twice.
pub(super) fn daemon_set_namespaces(daemon_sets: &[DaemonSet]) -> BTreeMap<String, String> {
    let mut namespaces = BTreeMap::new();
    for daemon_set in daemon_sets {
        let host_network = daemon_set
            .spec
            .as_ref()
            .and_then(|spec| spec.template.spec.as_ref()?.host_network);
        if host_network != Some(true) {
            continue;
        }

        let name = daemon_set.name_any();
        let namespace = daemon_set.namespace().unwrap_or_default();
        if namespace == "kube-system" || !namespaces.contains_key(&name) {
            namespaces.insert(name, namespace);
        }
    }
    namespaces
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, address: &str, labels: &Value) -> Node {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        serde_json::from_value(
            json!({"metadata": {"name": name, "labels": labels}, "status": status}),
        )
        .unwrap()
    }

    #[test]
    fn apiservers_get_an_address_of_the_kubernetes_api_that_works_on_their_nodes() {
        let labels = json!({"node-role.kubernetes.io/control-plane": ""});
        let address = |number: u8| format!("192.0.2.{number}");
        let mut facts = Facts {
            nodes: (1..=3)
                .map(|number| node(&format!("a{number}"), &address(number), &labels))
                .collect(),
            pod_cidrs: vec!["10.1.0.0/16".to_owned(), "fd10:1::/32".to_owned()],
            api_servers: (1..=3).map(|number| (address(number), 6443)).collect(),
            server: ServerAddress {
                host: "rancher.example".to_owned(),
                port: 443,
            },
            ..Facts::default()
        };
        let chosen = |facts: &Facts| {
            let values = facts.with_replicas(Values::new(&[facts.values()]).unwrap());
            format!(
                "{} at {}:{}",
                values.apiserver.replicas, values.k8s_service_host, values.k8s_service_port
            )
        };
        assert_eq!(
            facts.values()["ipam"]["operator"]["clusterPoolIPv6PodCIDRList"],
            json!(["fd10:1::/32"])
        );
        assert_eq!(chosen(&facts), "3 at hostIP:6443");
        facts.nodes[2].labels_mut().clear();
        assert_eq!(chosen(&facts), "3 at 192.0.2.1:6443");
        facts.nodes.pop();
        facts.server = ServerAddress {
            host: "ab12.gr7.eu-west-3.eks.amazonaws.com".to_owned(),
            port: 443,
        };
        assert_eq!(
            chosen(&facts),
            "1 at ab12.gr7.eu-west-3.eks.amazonaws.com:443"
        );
    }

    #[test]
    fn the_loopback_address_is_used_unless_the_control_plane_has_three_nodes() {
        let labels = json!({"node-role.kubernetes.io/control-plane": ""});

        for (count, expected) in [(1, "127.0.0.1"), (3, HOST_IP)] {
            let addresses = (1..=count).map(|number| format!("192.0.2.{number}"));
            let facts = Facts {
                nodes: addresses
                    .clone()
                    .map(|address| node(&address, &address, &labels))
                    .collect(),
                api_servers: addresses.map(|address| (address, 6443)).collect(),
                local_api_server: "127.0.0.1:7445".parse().ok(),
                ..Facts::default()
            };

            assert_eq!(facts.values()["k8sServiceHost"], expected);
        }
    }

    #[test]
    fn values_of_earlier_versions_are_renamed_or_dropped() {
        let old =
            json!({"device": "eth0", "apiserver": {"node": "a1", "otherNodes": [], "replicas": 1}});
        assert_eq!(
            with_new_names(old),
            json!({"devices": "eth0", "apiserver": {}, "etcd": {"enabled": false}})
        );
    }

    #[test]
    fn pods_keep_their_network_without_the_namespace() {
        let annotation =
            json!({"f:metadata": {"f:annotations": {"f:landbridge.io/pod-cidrs": {}}}});
        let other = json!({"f:metadata": {"f:labels": {}}});
        let managed = |time: &str, fields: &Value| json!({"time": time, "fieldsV1": fields});
        let node = |managed: &[Value]| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "a1", "managedFields": managed}}))
                .unwrap()
        };
        let [before, then, after] = [
            "2026-01-01T10:00:00Z",
            "2026-01-01T10:00:05Z",
            "2026-01-01T10:00:09Z",
        ];
        let with_landbridge = [node(&[managed(before, &other), managed(then, &annotation)])];
        let without = [node(&[managed(before, &other)])];
        let pod = |node: &str, since: &str| OldPod {
            namespace: "shop".to_owned(),
            name: "cart".to_owned(),
            uid: String::new(),
            node: Some(node.to_owned()),
            network_since: serde_json::from_value(json!(since)).unwrap(),
        };
        assert!(has_landbridge(&pod("a1", after), &with_landbridge));
        assert!(
            !has_landbridge(&pod("a1", before), &with_landbridge),
            "from an earlier network"
        );
        assert!(
            !has_landbridge(&pod("a2", after), &with_landbridge),
            "of another node"
        );
        assert!(!has_landbridge(&pod("a1", after), &without));
    }

    #[test]
    fn the_pod_subnet_of_kubeadm_is_found() {
        let configuration =
            "apiVersion: kubeadm.k8s.io/v1beta4\nnetworking:\n  podSubnet: 10.1.0.0/16\n";
        assert_eq!(pod_subnet(configuration).as_deref(), Some("10.1.0.0/16"));
        assert_eq!(
            pod_subnet("networking:\n  dnsDomain: cluster.local\n"),
            None
        );
    }
}
