//! What `install` has to know about a Kubernetes cluster.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};

use super::rollout::{is_lost, is_ready, linux_nodes};
use super::values::{Apiserver, ApiserverNode, Values};
use crate::client::kubernetes::api_error;

/// Ranges of pod addresses that the apiserver has assigned to a node.
pub(super) const POD_CIDRS_ANNOTATION: &str = "landbridge.io/pod-cidrs";
/// The `DaemonSet` of the agents.
pub(super) const AGENTS: &str = "landbridge-agent";
/// The `ConfigMap` with the values of the installation.
pub(super) const VALUES: &str = "landbridge-values";
/// Its entry with the values, as JSON.
const VALUES_ENTRY: &str = "values.json";
/// Its entry with the version of `clusterctl` that wrote it.
const VERSION_ENTRY: &str = "version";
/// Its entry with the UIDs of old pods, one in each line.
const OLD_PODS_ENTRY: &str = "old-pods";
/// An object has at most 1 MiB. If there are more old pods, an interrupted installation forgets the others.
const MAX_OLD_PODS: usize = 25_000;

/// Domains of the API servers of EKS and AKS, which change their addresses. Any other name in a kubeconfig may be that
/// of a proxy, which accepts no token of a pod.
const MANAGED_DOMAINS: [&str; 4] = [".eks.amazonaws.com", ".eks.amazonaws.com.cn", ".api.aws", ".azmk8s.io"];

/// A pod that was created before this installation, and needs a restart to get a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OldPod {
    pub(super) namespace: String,
    pub(super) name: String,
    uid: String,
    node: Option<String>,
    /// When it got its network.
    network_since: Option<Time>,
}

/// What `clusterctl` has stored about an installation.
#[derive(Clone, Debug)]
pub(super) struct Installation {
    pub(super) values: Value,
    version: Option<String>,
    /// Also those that do not exist any more.
    old_pods: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// Major and minor version of Kubernetes.
    pub(super) version: (u32, u32),
    pub(super) nodes: Vec<Node>,
    /// Names of all `DaemonSet`s, with their namespaces.
    pub(super) daemon_sets: BTreeMap<String, String>,
    pub(super) old_pods: Vec<OldPod>,
    /// Ranges of pod addresses, as the control plane has them.
    pub(super) pod_cidrs: Vec<String>,
    /// Addresses of the Kubernetes API servers, without the service address.
    pub(super) api_servers: Vec<(String, i32)>,
    /// Host and port of the Kubernetes API in the user's kubeconfig.
    pub(super) server: (String, u16),
    /// Values of an existing installation.
    pub(super) installed: Option<Value>,
    pub(super) installed_version: Option<String>,
    /// The image of the agents of an existing installation.
    pub(super) installed_image: Option<String>,
    /// Name of the Helm release of an existing installation.
    pub(super) helm_release: Option<String>,
}

impl Facts {
    /// # Errors
    /// If the Kubernetes API does not respond, or the user may not read something.
    pub(super) async fn gather(
        client: &Client,
        server: (String, u16),
        namespace: &str,
    ) -> anyhow::Result<Self> {
        let version = client.apiserver_version().await.map_err(api_error)?;
        // Some distributions append a plus sign.
        let number = |text: &str| text.trim_end_matches('+').parse().unwrap_or_default();
        let all = ListParams::default();
        let nodes = linux_nodes(client).await?;
        let daemon_sets = Api::<DaemonSet>::all(client.clone()).list(&all).await.map_err(api_error)?;
        // A tenant can use the same name in another namespace.
        let agents = daemon_sets
            .iter()
            .find(|found| found.name_any() == AGENTS && found.namespace().as_deref() == Some(namespace));
        let installed_image = agents.and_then(|agents| {
            agents.spec.as_ref()?.template.spec.as_ref()?.containers.first()?.image.clone()
        });
        let daemon_sets =
            daemon_sets.iter().map(|found| (found.name_any(), found.namespace().unwrap_or_default()));
        let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default");
        let slices = slices.list(&all.clone().labels("kubernetes.io/service-name=kubernetes")).await;
        let installation = installation(client, namespace).await?;
        let mut old_pods = old_pods(client, installation.as_ref()).await?;
        if installation.is_none() {
            old_pods.retain(|pod| !has_landbridge(pod, &nodes));
        }
        Ok(Self {
            version: (number(&version.major), number(&version.minor)),
            nodes,
            daemon_sets: daemon_sets.collect(),
            pod_cidrs: pod_cidrs(client).await?,
            api_servers: slices.map_err(api_error)?.iter().flat_map(api_servers).collect(),
            server,
            installed_version: installation.as_ref().and_then(|installation| installation.version.clone()),
            installed_image,
            installed: installation.map(|installation| installation.values),
            old_pods,
            helm_release: helm_release(client, namespace).await?,
        })
    }

    /// Returns the values of the existing installation, without those of a node that is gone.
    pub(super) fn installed_layer(&self) -> Value {
        let mut installed = self.installed.clone().unwrap_or(json!({}));
        let Some(values) = installed.as_object_mut() else { return installed };
        let node = values.get("apiserver").and_then(|apiserver| apiserver["node"].as_str());
        let is_gone = node.is_some_and(|node| !self.nodes.iter().any(|found| found.name_any() == node));
        let host = values.get("k8sServiceHost").and_then(Value::as_str);
        let is_empty = host == Some("");
        // Any other host, such as a load balancer, does not go with the node.
        let is_of_node = host == values.get("apiserver").and_then(|apiserver| apiserver["address"].as_str());
        if is_gone && let Some(apiserver) = values.get_mut("apiserver").and_then(Value::as_object_mut) {
            apiserver.remove("node");
            apiserver.remove("address");
            // Another replica takes its place, because it has the data.
            let exists =
                |other: &&Value| self.nodes.iter().any(|found| other["name"] == found.name_any().as_str());
            let others = apiserver.get("otherNodes").and_then(Value::as_array);
            if let Some(next) = others.and_then(|others| others.iter().find(exists)).cloned() {
                apiserver.insert("node".to_owned(), next["name"].clone());
                apiserver.insert("address".to_owned(), next["address"].clone());
            }
        }
        if (is_gone && is_of_node) || is_empty {
            values.remove("k8sServiceHost");
            values.remove("k8sServicePort");
        }
        installed
    }

    /// Returns the values that follow from the cluster.
    pub(super) fn values(&self) -> Value {
        let (v4, v6): (Vec<_>, Vec<_>) = self.pod_cidrs.iter().partition(|cidr| !cidr.contains(':'));
        let mut values = json!({
            "ipam": {"operator": {"clusterPoolIPv4PodCIDRList": v4, "clusterPoolIPv6PodCIDRList": v6}},
        });
        let control_plane = self.nodes.iter().filter(|node| is_control_plane(node)).count();
        let node = self.nodes.iter().min_by_key(|node| rank(node));
        let address = node.and_then(address);
        if let (Some(node), Some(address)) = (node, address) {
            let replicas = if control_plane >= 3 { 3 } else { 1 };
            values["apiserver"] = json!({"node": node.name_any(), "address": address, "replicas": replicas});
        }
        // The service address of the API server works only after Landbridge has started.
        let (name, port) = &self.server;
        let on_the_same_node = self.api_servers.iter().find(|(server, _)| Some(server.as_str()) == address);
        if MANAGED_DOMAINS.iter().any(|domain| name.ends_with(domain)) {
            values["k8sServiceHost"] = name.clone().into();
            values["k8sServicePort"] = (*port).into();
        } else if let Some((address, port)) = on_the_same_node.or(self.api_servers.first()) {
            values["k8sServiceHost"] = address.clone().into();
            values["k8sServicePort"] = (*port).into();
        }
        values
    }
}

impl Facts {
    /// Chooses a node for each replica of the apiserver. Nodes that were chosen before stay if they exist.
    ///
    /// # Errors
    /// If the cluster has too few nodes.
    pub(super) fn choose_nodes(&self, values: &mut Values) -> anyhow::Result<()> {
        let Apiserver { node, address: first, replicas, other_nodes, force_new_cluster, .. } =
            &mut values.apiserver;
        let others = usize::from(*replicas).saturating_sub(1);
        let find = |name: &str| self.nodes.iter().find(|found| found.name_any() == name);
        let is_ready = |name: &str| find(name).is_some_and(is_ready);
        if *force_new_cluster
            && !is_ready(node)
            && let Some(ready) = other_nodes.iter().find(|other| is_ready(&other.name))
        {
            (*node, *first) = (ready.name.clone(), ready.address.clone());
        }
        // A node may be created again with another address.
        let refresh = |name: &str, known: &mut String| {
            let found = find(name)?;
            if !addresses(found).any(|address| address == known)
                && let Some(address) = address(found)
            {
                address.clone_into(known);
            }
            Some(())
        };
        let former_address = first.clone();
        refresh(node, first);
        other_nodes
            .retain_mut(|other| other.name != *node && refresh(&other.name, &mut other.address).is_some());
        other_nodes.truncate(others);
        let mut candidates: Vec<_> = self.nodes.iter().collect();
        candidates.sort_by_key(|node| rank(node));
        for candidate in candidates {
            let name = candidate.name_any();
            let is_taken = name == *node || other_nodes.iter().any(|other| other.name == name);
            if let Some(address) = address(candidate).filter(|_| !is_taken && other_nodes.len() < others) {
                other_nodes.push(ApiserverNode { name, address: address.to_owned() });
            }
        }
        let found = other_nodes.len() + 1;
        ensure!(
            found > others,
            "apiserver.replicas: {replicas} replicas need as many nodes, and there are {found}"
        );
        let Apiserver { address, other_nodes, .. } = &values.apiserver;
        // The apiserver has moved, probably because its former node is about to be removed.
        let staying = self.api_servers.iter().filter(|(server, _)| *server != former_address);
        if values.k8s_service_host == former_address
            && *address != former_address
            && let Some((server, port)) = staying.min_by_key(|(server, _)| server != address)
        {
            server.clone_into(&mut values.k8s_service_host);
            values.k8s_service_port = u16::try_from(*port).unwrap_or(values.k8s_service_port);
        }
        // The loss of one API server must not stop all replicas.
        let is_api_server = |address: &String| self.api_servers.iter().any(|(server, _)| server == address);
        let nodes = || other_nodes.iter().map(|other| &other.address).chain([address]);
        let have_all = nodes().all(is_api_server);
        if others > 0 && is_api_server(&values.k8s_service_host) && have_all {
            HOST_IP.clone_into(&mut values.k8s_service_host);
        } else if values.k8s_service_host == HOST_IP
            && !have_all
            && let Some((server, port)) = self.api_servers.first()
        {
            server.clone_into(&mut values.k8s_service_host);
            values.k8s_service_port = u16::try_from(*port).unwrap_or(values.k8s_service_port);
        }
        Ok(())
    }
}

/// The value of `k8sServiceHost` for the API server on the same node.
const HOST_IP: &str = "hostIP";

/// Orders nodes for the apiserver, the best one first. A cordoned node is about to be stopped.
fn rank(node: &Node) -> (bool, bool, bool) {
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    (is_lost(node), is_cordoned, !is_control_plane(node))
}

fn is_control_plane(node: &Node) -> bool {
    node.labels().contains_key("node-role.kubernetes.io/control-plane")
}

/// Returns the address of a node in the cluster's network. Prefers IPv4, because the apiserver of a dual-stack cluster listens there.
pub(super) fn address(node: &Node) -> Option<&str> {
    let addresses = node.status.as_ref()?.addresses.iter().flatten();
    let internal = addresses.filter(|address| address.type_ == "InternalIP").map(|address| &*address.address);
    internal.min_by_key(|address| address.contains(':'))
}

fn addresses(node: &Node) -> impl Iterator<Item = &String> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.map(|address| &address.address)
}

/// Returns the name of the Helm release that installed Landbridge in a namespace.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn helm_release(client: &Client, namespace: &str) -> anyhow::Result<Option<String>> {
    let deployments = Api::<Deployment>::namespaced(client.clone(), namespace);
    let deployment = deployments.get_opt("landbridge-apiserver").await.map_err(api_error)?;
    Ok(deployment.and_then(|found| found.annotations().get("meta.helm.sh/release-name").cloned()))
}

/// Reads what `clusterctl` has stored about the installation in a namespace.
///
/// # Errors
/// If it cannot be read.
pub(super) async fn installation(client: &Client, namespace: &str) -> anyhow::Result<Option<Installation>> {
    let config_map = Api::<ConfigMap>::namespaced(client.clone(), namespace).get_opt(VALUES).await;
    let Some(data) = config_map.map_err(api_error)?.and_then(|found| found.data) else { return Ok(None) };
    let values = data.get(VALUES_ENTRY).map(String::as_str).unwrap_or_default();
    let context =
        || format!("ConfigMap {namespace}/{VALUES} is damaged: delete it, and install with all values");
    let values = with_new_names(serde_json::from_str(values).with_context(context)?);
    let old_pods = data.get(OLD_PODS_ENTRY).into_iter().flat_map(|uids| uids.lines());
    let version = data.get(VERSION_ENTRY).cloned();
    Ok(Some(Installation { values, version, old_pods: old_pods.map(str::to_owned).collect() }))
}

/// Renames the values that had another name in an earlier version.
fn with_new_names(mut values: Value) -> Value {
    let old = values.as_object_mut().and_then(|values| values.remove("device"));
    if let Some(old) = old {
        values["devices"] = old;
    }
    values
}

/// Returns the content of the `ConfigMap` for [`installation`].
pub(super) fn installation_data(values: &Values, old_pods: &[OldPod]) -> anyhow::Result<Value> {
    let uids: Vec<_> = old_pods.iter().take(MAX_OLD_PODS).map(|pod| pod.uid.as_str()).collect();
    Ok(json!({
        VALUES_ENTRY: serde_json::to_string_pretty(values)?,
        VERSION_ENTRY: env!("CARGO_PKG_VERSION"),
        OLD_PODS_ENTRY: uids.join("\n"),
    }))
}

/// Returns the pods that have no address from Landbridge. Without an installation, these are all.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn old_pods(
    client: &Client,
    installation: Option<&Installation>,
) -> anyhow::Result<Vec<OldPod>> {
    if installation.is_some_and(|known| known.old_pods.is_empty()) {
        return Ok(Vec::new());
    }
    let running = ListParams::default().fields("status.phase=Running,spec.hostNetwork=false");
    let pods = Api::<Pod>::all(client.clone()).list(&running).await.map_err(api_error)?;
    let pods = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let pods = pods.map(|pod| OldPod {
        namespace: pod.namespace().unwrap_or_default(),
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        network_since: network_since(pod),
    });
    Ok(pods.filter(|pod| installation.is_none_or(|known| known.old_pods.contains(&pod.uid))).collect())
}

fn network_since(pod: &Pod) -> Option<Time> {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let has_network = conditions.find(|condition| condition.type_ == "PodReadyToStartContainers");
    has_network.and_then(|condition| condition.last_transition_time.clone())
}

/// Whether a pod has its network from Landbridge, although its installation is gone. This is so after somebody
/// deleted the namespace of Landbridge: the nodes keep their annotations.
fn has_landbridge(pod: &OldPod, nodes: &[Node]) -> bool {
    let node = nodes.iter().find(|node| node.metadata.name == pod.node);
    let annotated = node.into_iter().flat_map(ResourceExt::managed_fields).filter(|managed| {
        let fields = managed.fields_v1.as_ref();
        let annotations = fields.and_then(|fields| fields.0.get("f:metadata")?.get("f:annotations"));
        annotations.is_some_and(|names| names.get(format!("f:{POD_CIDRS_ANNOTATION}")).is_some())
    });
    let since = annotated.filter_map(|managed| managed.time.as_ref()).max();
    since.zip(pod.network_since.as_ref()).is_some_and(|(landbridge, pod)| landbridge <= pod)
}

fn api_servers(slice: &EndpointSlice) -> Vec<(String, i32)> {
    let port = slice.ports.iter().flatten().find_map(|port| port.port);
    let addresses = slice.endpoints.iter().flat_map(|endpoint| endpoint.addresses.clone());
    addresses.filter_map(|address| Some((address, port?))).collect()
}

/// Finds the ranges of pod addresses in the configuration of kubeadm, or in the flags of the controller
/// manager.
async fn pod_cidrs(client: &Client) -> anyhow::Result<Vec<String>> {
    let list = |text: &str| text.split(',').map(|cidr| cidr.trim().to_owned()).collect();
    let config_map =
        Api::<ConfigMap>::namespaced(client.clone(), "kube-system").get_opt("kubeadm-config").await;
    let data = config_map.map_err(api_error)?.and_then(|found| found.data).unwrap_or_default();
    if let Some(subnet) = data.get("ClusterConfiguration").and_then(|text| pod_subnet(text)) {
        return Ok(list(&subnet));
    }
    let pods = Api::<Pod>::namespaced(client.clone(), "kube-system");
    let managers = pods.list(&ListParams::default().labels("component=kube-controller-manager")).await;
    let managers = managers.map_err(api_error)?;
    let containers = managers.iter().filter_map(|pod| pod.spec.as_ref()).flat_map(|spec| &spec.containers);
    let mut flags =
        containers.flat_map(|container| container.command.iter().chain(&container.args).flatten());
    let cidrs = flags.find_map(|flag| flag.strip_prefix("--cluster-cidr="));
    Ok(cidrs.map(list).unwrap_or_default())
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
    parsed.networking.pod_subnet.filter(|subnet| !subnet.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, address: &str, labels: &Value) -> Node {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}, "status": status}))
            .unwrap()
    }

    #[test]
    fn the_apiserver_runs_on_the_control_plane() {
        let labels = json!({"node-role.kubernetes.io/control-plane": ""});
        let mut facts = Facts {
            nodes: vec![node("a1", "192.0.2.1", &json!({})), node("a2", "192.0.2.2", &labels)],
            pod_cidrs: vec!["10.1.0.0/16".to_owned(), "fd10:1::/32".to_owned()],
            api_servers: vec![("192.0.2.3".to_owned(), 6443), ("192.0.2.2".to_owned(), 6443)],
            ..Facts::default()
        };
        let values = facts.values();
        assert_eq!(values["apiserver"], json!({"node": "a2", "address": "192.0.2.2", "replicas": 1}));
        assert_eq!(values["k8sServiceHost"], "192.0.2.2");
        assert_eq!(values["ipam"]["operator"]["clusterPoolIPv6PodCIDRList"], json!(["fd10:1::/32"]));
        facts.server = ("rancher.example".to_owned(), 443);
        assert_eq!(facts.values()["k8sServiceHost"], "192.0.2.2");
        facts.server = ("ab12.gr7.eu-west-3.eks.amazonaws.com".to_owned(), 443);
        assert_eq!(facts.values()["k8sServiceHost"], facts.server.0);
        assert_eq!(facts.values()["k8sServicePort"], 443);
        facts.nodes[1].spec.get_or_insert_default().unschedulable = Some(true);
        assert_eq!(facts.values()["apiserver"]["node"], "a1");
    }

    #[test]
    fn each_replica_has_a_node_of_its_own() {
        let control_plane = json!({"node-role.kubernetes.io/control-plane": ""});
        let address = |number: u8| format!("192.0.2.{number}");
        let mut facts = Facts {
            nodes: (1..=4)
                .map(|number| {
                    let labels = if number == 1 { json!({}) } else { control_plane.clone() };
                    node(&format!("a{number}"), &address(number), &labels)
                })
                .collect(),
            api_servers: (2..=4).map(|number| (address(number), 6443)).collect(),
            ..Facts::default()
        };
        let names = |values: &Values| {
            values.apiserver.other_nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>()
        };
        let mut values = Values::new(&[facts.values()]).unwrap();
        facts.choose_nodes(&mut values).unwrap();
        assert_eq!(
            (values.apiserver.node.as_str(), names(&values)),
            ("a2", vec!["a3".to_owned(), "a4".to_owned()])
        );
        assert_eq!(values.k8s_service_host, "hostIP");

        facts.nodes.remove(2);
        facts.choose_nodes(&mut values).unwrap();
        assert_eq!(names(&values), ["a4", "a1"], "a3 is gone");
        assert_eq!(values.k8s_service_host, "192.0.2.2", "a1 has no API server");
        facts.nodes[1] = node("a2", "192.0.2.9", &control_plane);
        facts.choose_nodes(&mut values).unwrap();
        assert_eq!(values.apiserver.address, "192.0.2.9", "a2 was created again");
        values.apiserver.replicas = 5;
        let error = facts.choose_nodes(&mut values).unwrap_err().to_string();
        assert!(error.contains("5 replicas need as many nodes, and there are 3"), "{error}");
    }

    #[test]
    fn the_address_of_the_kubernetes_api_moves_with_the_apiserver() {
        let address = |number: u8| format!("192.0.2.{number}");
        let facts = Facts {
            nodes: (1..=3).map(|number| node(&format!("a{number}"), &address(number), &json!({}))).collect(),
            api_servers: (1..=3).map(|number| (address(number), 6443)).collect(),
            ..Facts::default()
        };
        for (host, expected) in [(1, 3), (100, 100)] {
            let given = json!({"apiserver": {"node": "a3"}, "k8sServiceHost": address(host)});
            let mut values = Values::new(&[facts.values(), given]).unwrap();
            facts.choose_nodes(&mut values).unwrap();
            assert_eq!(values.k8s_service_host, address(expected));
        }
    }

    #[test]
    fn a_lost_node_of_the_apiserver_is_replaced() {
        let apiserver = json!({"node": "a1", "address": "192.0.2.1"});
        let installed = json!({"apiserver": apiserver, "k8sServiceHost": "192.0.2.1", "devices": "eth0"});
        let mut facts = Facts {
            nodes: vec![node("a1", "192.0.2.1", &json!({}))],
            installed: Some(installed.clone()),
            ..Facts::default()
        };
        assert_eq!(facts.installed_layer(), installed);
        facts.nodes = vec![node("a2", "192.0.2.2", &json!({}))];
        assert_eq!(facts.installed_layer(), json!({"apiserver": {}, "devices": "eth0"}));
        facts.installed = Some(json!({"apiserver": apiserver, "k8sServiceHost": "192.0.2.100"}));
        assert_eq!(facts.installed_layer()["k8sServiceHost"], "192.0.2.100");
        assert_eq!(with_new_names(json!({"device": "eth0"})), json!({"devices": "eth0"}));
        // Another replica has the data.
        let others = json!([{"name": "a3", "address": "192.0.2.3"}, {"name": "a2", "address": "192.0.2.2"}]);
        facts.installed = Some(
            json!({"apiserver": {"node": "a1", "address": "192.0.2.1", "replicas": 3, "otherNodes": others}}),
        );
        let layer = facts.installed_layer();
        assert_eq!((&layer["apiserver"]["node"], &layer["apiserver"]["replicas"]), (&json!("a2"), &json!(3)));
    }

    #[test]
    fn pods_keep_their_network_without_the_namespace() {
        let annotation = json!({"f:metadata": {"f:annotations": {"f:landbridge.io/pod-cidrs": {}}}});
        let other = json!({"f:metadata": {"f:labels": {}}});
        let managed = |time: &str, fields: &Value| json!({"time": time, "fieldsV1": fields});
        let node = |managed: &[Value]| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "a1", "managedFields": managed}})).unwrap()
        };
        let [before, then, after] = ["2026-01-01T10:00:00Z", "2026-01-01T10:00:05Z", "2026-01-01T10:00:09Z"];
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
        assert!(!has_landbridge(&pod("a1", before), &with_landbridge), "from an earlier network");
        assert!(!has_landbridge(&pod("a2", after), &with_landbridge), "of another node");
        assert!(!has_landbridge(&pod("a1", after), &without));
    }

    #[test]
    fn the_pod_subnet_of_kubeadm_is_found() {
        let configuration = "apiVersion: kubeadm.k8s.io/v1beta4\nnetworking:\n  podSubnet: 10.1.0.0/16\n";
        assert_eq!(pod_subnet(configuration).as_deref(), Some("10.1.0.0/16"));
        assert_eq!(pod_subnet("networking:\n  dnsDomain: cluster.local\n"), None);
    }
}
