//! Creates and deletes the Kubernetes objects of a connectivity test in one cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Namespace, Pod, PodStatus, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{AttachParams, DeleteParams, ListParams, PostParams};
use kube::{Api, Client, Resource, ResourceExt as _};
use landbridge_api::admin::GetStatusRequest;
use landbridge_kvstore_schema::Translation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};

use super::plan::{TestCluster, TestPod};
use super::probe::{GUARDED_PORT, OPEN_PORT, Probe};
use crate::client::aliases;
use crate::client::contexts::Access;
use crate::client::kubernetes::is_pod_ready;
use crate::client::kubernetes::{self, api_error};
use crate::client::mesh::Member;
use crate::client::short_lived_pods::{
    ConnectivityPod, wait_for_service_account, wait_until_deleted,
};

const NAME_LABEL: &str = "app.kubernetes.io/name";
/// The `app.kubernetes.io/name` label value that identifies the namespaces of connectivity tests.
const NAME: &str = "landbridge-connectivity-test";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for running all probes of one pod.
const PROBE_TIMEOUT: Duration = Duration::from_mins(10);
const DELETE_TIMEOUT: Duration = Duration::from_mins(1);

/// A node that runs a test pod.
struct TestNode {
    name: String,
    /// The container image of the node's agent, which the test pod reuses.
    image: String,
}

pub(super) struct Workload {
    pub(super) cluster: String,
    peers: BTreeMap<String, Translation>,
    client: Client,
    namespace: String,
}

impl Workload {
    /// Prepares a Kubernetes client for the cluster, without creating any objects.
    pub(super) async fn new(member: &Member, namespace: &str) -> anyhow::Result<Self> {
        let Access::Kubernetes {
            kubeconfig,
            context,
        } = &member.cluster.context.access
        else {
            bail!(
                "cluster {} has no context of the kubeconfig, and the test needs Kubernetes to start pods: use `clusterctl \
                 check`, or `clusterctl demo requests` in the demo",
                member.cluster
            );
        };
        let client = kubernetes::client((**kubeconfig).clone(), context).await?;

        let request = GetStatusRequest {
            without_paths: true,
            without_services: true,
        };
        let status = member.cluster.api.clone().get_status(request).await;
        let status = status.map_err(|status| member.cluster.error(&status))?;
        let with_aliases =
            |peer: &String| (peer.clone(), aliases::translation(status.get_ref(), peer));

        Ok(Self {
            cluster: member.name.clone(),
            peers: member.peers.iter().map(with_aliases).collect(),
            client,
            namespace: namespace.to_owned(),
        })
    }

    /// Creates the test's namespace, policy and services, starts test pods on up to `count` nodes,
    /// and waits until the pods are ready.
    pub(super) async fn start(
        &self,
        count: usize,
        selector: Option<&str>,
        deadline: Instant,
    ) -> anyhow::Result<TestCluster> {
        let started = tokio::time::timeout_at(
            deadline + DELETE_TIMEOUT,
            self.try_start(count, selector, deadline),
        )
        .await;
        let started = started
            .context("the Kubernetes API does not respond")
            .flatten();
        started.with_context(|| format!("cannot start the test in cluster {}", self.cluster))
    }

    /// Creates the test's Kubernetes objects, waits for the pods, and returns the addresses to
    /// probe. The API calls have no timeout of their own, so the caller has to set one.
    async fn try_start(
        &self,
        count: usize,
        selector: Option<&str>,
        deadline: Instant,
    ) -> anyhow::Result<TestCluster> {
        let nodes = self.nodes(count, selector).await?;

        self.create_namespace().await?;

        self.create::<NetworkPolicy>(policy()).await?;
        let local_service = self
            .create::<Service>(service("local", false))
            .await?
            .spec
            .unwrap_or_default();
        let global_service = self
            .create::<Service>(service("global", true))
            .await?
            .spec
            .unwrap_or_default();

        wait_for_service_account(&self.client, &self.namespace, deadline.into_std()).await?;
        for (number, node) in nodes.iter().enumerate() {
            self.create::<Pod>(self.pod(&format!("echo-{number}"), "echo", node))
                .await?;
        }
        // The network policy does not allow the "stranger" role, so this pod can test denials.
        self.create::<Pod>(self.pod("stranger", "stranger", &nodes[0]))
            .await?;

        let parse_ips = |texts: Option<Vec<String>>| {
            texts
                .iter()
                .flatten()
                .filter_map(|text| text.parse().ok())
                .collect()
        };
        let node_port = global_service
            .ports
            .iter()
            .flatten()
            .find_map(|port| u16::try_from(port.node_port?).ok());
        Ok(TestCluster {
            name: self.cluster.clone(),
            peers: self.peers.clone(),
            pods: self.ready_pods(deadline).await?,
            local_service_name: format!("local.{}.svc", self.namespace),
            local_service_ips: parse_ips(local_service.cluster_ips),
            global_service: parse_ips(global_service.cluster_ips),
            node_port: node_port.context("the service has no node port")?,
        })
    }

    async fn create_namespace(&self) -> anyhow::Result<()> {
        let namespace = json!({"metadata": {
            "name": self.namespace,
            "labels": {NAME_LABEL: NAME, "pod-security.kubernetes.io/enforce": "restricted"},
            "annotations": {"clustermesh.cilium.io/global": "true"},
        }});
        let namespaces = Api::<Namespace>::all(self.client.clone());
        namespaces
            .create(&PostParams::default(), &serde_json::from_value(namespace)?)
            .await
            .map_err(api_error)?;
        Ok(())
    }

    /// Selects up to `count` schedulable nodes that have a ready agent. Fails if there are none.
    async fn nodes(&self, count: usize, selector: Option<&str>) -> anyhow::Result<Vec<TestNode>> {
        let node_filter = ListParams::default().labels(selector.unwrap_or_default());
        let nodes = Api::<k8s_openapi::api::core::v1::Node>::all(self.client.clone())
            .list(&node_filter)
            .await;
        let agents = ListParams::default().labels(&format!("{NAME_LABEL}=landbridge-agent"));
        let agents = Api::<Pod>::all(self.client.clone())
            .list(&agents)
            .await
            .map_err(api_error)?
            .items;

        let mut nodes = nodes.map_err(api_error)?.items;
        nodes.retain(|node| {
            node.spec
                .as_ref()
                .is_none_or(|spec| spec.unschedulable != Some(true))
        });
        // Prefer worker nodes, which have the fewest taints.
        nodes.sort_by_key(|node| {
            node.spec
                .as_ref()
                .and_then(|spec| spec.taints.as_ref())
                .map_or(0, Vec::len)
        });

        let usable_nodes = nodes.iter().filter_map(|node| {
            let name = node.name_any();
            let image = agent_image(&agents, &name)?;
            Some(TestNode { name, image })
        });
        let usable_nodes: Vec<_> = usable_nodes.take(count).collect();
        ensure!(
            !usable_nodes.is_empty(),
            "no schedulable node has a ready agent: check --node-selector and `clusterctl nodes`"
        );
        Ok(usable_nodes)
    }

    fn pod(&self, name: &str, role: &str, node: &TestNode) -> Value {
        let args = ["serve".to_owned(), self.cluster.clone()];
        let pod = ConnectivityPod {
            metadata: json!({"name": name, "labels": {"role": role}}),
            node: &node.name,
            container_name: "test",
            image: &node.image,
            image_pull_secrets: None,
            args: &args,
            readiness_port: Some(OPEN_PORT),
            resources: Some(json!({"requests": {"cpu": "10m", "memory": "32Mi"}})),
        };
        pod.manifest()
    }

    /// Waits until all test pods are ready. Gives up at `deadline`, or earlier for a failed pod.
    async fn ready_pods(&self, deadline: Instant) -> anyhow::Result<Vec<TestPod>> {
        loop {
            let pods = self
                .api::<Pod>()
                .list(&ListParams::default())
                .await
                .map_err(api_error)?
                .items;
            let Some(unready_pod) = pods.iter().find(|pod| test_pod(pod).is_none()) else {
                return Ok(pods.iter().filter_map(test_pod).collect());
            };

            let status = unready_pod.status.clone().unwrap_or_default();
            if Instant::now() >= deadline || status.phase.as_deref() == Some("Failed") {
                let node = unready_pod
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.node_name.as_deref())
                    .unwrap_or_default();
                let reason = unready_reason(status);
                bail!("the pod on node {node} is not ready: {}", reason.trim_end());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs probes in a pod. Returns one entry per probe: its error, or `None` if it passed.
    pub(super) async fn probe(
        &self,
        pod: &str,
        probes: Vec<&Probe>,
    ) -> anyhow::Result<Vec<Option<String>>> {
        let run = async {
            let command = ["clusterctl", "connectivity", "probe"];
            let streams = AttachParams::default().stdin(true).stderr(false);
            let mut process = self
                .api::<Pod>()
                .exec(pod, command, &streams)
                .await
                .map_err(api_error)?;
            let (mut input, mut output) = process
                .stdin()
                .zip(process.stdout())
                .context("no streams")?;

            input
                .write_all(format!("{}\n", serde_json::to_string(&probes)?).as_bytes())
                .await?;
            let mut text = String::new();
            output.read_to_string(&mut text).await?;
            let errors = serde_json::from_str::<Vec<_>>(&text)
                .ok()
                .filter(|errors| errors.len() == probes.len());
            errors.context(
"the probe command returned no results: use the clusterctl of the cluster's release",
            )
        };

        let errors = timeout(PROBE_TIMEOUT, run)
            .await
            .context("timed out waiting for the probe results")
            .flatten();
        errors.with_context(|| {
            format!(
                "cannot run the checks in pod {pod} of cluster {}",
                self.cluster
            )
        })
    }

    /// Deletes the namespace, and waits until its pods are gone.
    pub(super) async fn delete(&self) -> anyhow::Result<()> {
        let delete = async {
            let namespaces = Api::<Namespace>::all(self.client.clone());
            if namespaces
                .get_opt(&self.namespace)
                .await
                .map_err(api_error)?
                .is_some()
            {
                namespaces
                    .delete(&self.namespace, &DeleteParams::default())
                    .await
                    .map_err(api_error)?;
            }

            wait_until_deleted(&self.api::<Pod>(), &ListParams::default()).await
        };

        let deleted = timeout(DELETE_TIMEOUT, delete)
            .await
            .context("timed out waiting for the test pods to terminate")
            .flatten();
        deleted.with_context(|| {
            format!(
                "cluster {} still has the namespace {}",
                self.cluster, self.namespace
            )
        })
    }

    /// Deletes the namespaces of all connectivity tests, and returns how many were deleted.
    pub(super) async fn delete_all(&self) -> anyhow::Result<usize> {
        let namespaces = Api::<Namespace>::all(self.client.clone());
        let test_namespaces = namespaces
            .list_metadata(&ListParams::default().labels(&format!("{NAME_LABEL}={NAME}")))
            .await;
        let test_namespaces = test_namespaces.map_err(api_error)?.items;
        for namespace in &test_namespaces {
            namespaces
                .delete(&namespace.name_any(), &DeleteParams::default())
                .await
                .map_err(api_error)?;
        }
        Ok(test_namespaces.len())
    }

    fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    async fn create<K>(&self, object: Value) -> anyhow::Result<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + std::fmt::Debug
            + Serialize
            + DeserializeOwned,
    {
        self.api()
            .create(
                &PostParams::default(),
                &serde_json::from_value::<K>(object)?,
            )
            .await
            .map_err(api_error)
    }
}

/// Returns the container image of the agent on `node`, or `None` if the node has no ready agent.
fn agent_image(agents: &[Pod], node: &str) -> Option<String> {
    let spec = agents
        .iter()
        .filter(|agent| is_pod_ready(agent))
        .filter_map(|agent| agent.spec.as_ref())
        .find(|spec| spec.node_name.as_deref() == Some(node))?;
    spec.containers.first()?.image.clone()
}

fn service(name: &str, is_global: bool) -> Value {
    json!({"metadata": {"name": name, "annotations": {"service.cilium.io/global": is_global.to_string()}}, "spec": {
        "type": if is_global { "NodePort" } else { "ClusterIP" },
        "ipFamilyPolicy": "PreferDualStack",
        "selector": {"role": "echo"},
        "ports": [{"name": "echo", "port": OPEN_PORT}],
    }})
}

/// Returns the network policy that restricts [`GUARDED_PORT`] to the echo pods of all clusters.
fn policy() -> Value {
    let any_cluster = json!({"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"});
    let echo_pods = json!({"podSelector": {"matchLabels": {"role": "echo"}, "matchExpressions": [any_cluster]}});
    json!({"metadata": {"name": "echo"}, "spec": {
        "podSelector": {"matchLabels": {"role": "echo"}},
        "ingress": [
            {"ports": [{"port": OPEN_PORT}, {"port": OPEN_PORT, "protocol": "UDP"}]},
            {"ports": [{"port": GUARDED_PORT}], "from": [echo_pods]},
        ],
    }})
}

/// Returns the most specific explanation of why a pod is not ready.
fn unready_reason(status: PodStatus) -> String {
    let state = status
        .container_statuses
        .into_iter()
        .flatten()
        .find_map(|container| container.state)
        .unwrap_or_default();
    let termination_message = state.terminated.and_then(|terminated| terminated.message);
    let waiting_message = state
        .waiting
        .and_then(|waiting| waiting.message.or(waiting.reason));

    termination_message
        .or(waiting_message)
        .or(status.message)
        .unwrap_or_else(|| "its readiness probe fails".to_owned())
}

/// Extracts the name, node and addresses of a test pod. Returns `None` if the pod is not ready.
fn test_pod(pod: &Pod) -> Option<TestPod> {
    if !is_pod_ready(pod) {
        return None;
    }

    let status = pod.status.as_ref()?;
    Some(TestPod {
        name: pod.name_any(),
        node: pod.spec.as_ref()?.node_name.clone()?,
        addresses: status
            .pod_ips
            .as_ref()?
            .iter()
            .filter_map(|address| address.ip.parse::<IpAddr>().ok())
            .collect(),
        node_address: status.host_ip.as_ref()?.parse().ok()?,
        is_stranger: pod.labels().get("role")? == "stranger",
    })
}
