//! Waits until Landbridge runs on all nodes, and explains why it does not.

use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, ListParams};
use kube::{Api, Client, ResourceExt};
use landbridge_output::{Progress, escaped, print_line};
use tokio::time::sleep;

use super::diagnosis::{Diagnosis, Suspects};
use crate::client::kubernetes::api_error;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
pub(super) const NAME_LABEL: &str = "app.kubernetes.io/name";
/// The label selector that matches all Landbridge pods.
pub(super) const OWN_PODS: &str = "app.kubernetes.io/part-of=landbridge";
/// The name of the proxy's `DaemonSet`, and the [`NAME_LABEL`] of its pods.
pub(super) const PROXY: &str = "landbridge-proxy";
/// The grace period of proxies whose `DaemonSet` is deleted, in seconds.
const REMOVED_PROXY_GRACE_SECONDS: u32 = 10;

/// The state of the Landbridge installation that a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// All Landbridge components are running, and all nodes are Ready.
    Running,
    /// The apiserver has stopped.
    ApiserverStopped,
    /// The agents have removed all Landbridge state from their nodes.
    CleanedUp,
}

/// The Kubernetes objects that show whether the installation has reached the awaited state.
struct Observed {
    apiserver: Option<Box<Deployment>>,
    /// All Landbridge pods, including terminating pods.
    pods: Vec<Pod>,
    agents: Option<Box<DaemonSet>>,
    nodes: Vec<Node>,
}

impl Observed {
    async fn read(client: &Client, namespace: &str) -> anyhow::Result<Self> {
        let deployments = Api::<Deployment>::namespaced(client.clone(), namespace);
        let daemon_sets = Api::<DaemonSet>::namespaced(client.clone(), namespace);
        Ok(Self {
            apiserver: deployments
                .get_opt("landbridge-apiserver")
                .await
                .map_err(api_error)?
                .map(Box::new),
            agents: daemon_sets
                .get_opt("landbridge-agent")
                .await
                .map_err(api_error)?
                .map(Box::new),
            pods: own_pods(client, namespace).await?,
            nodes: linux_nodes(client).await?,
        })
    }

    /// Returns the responsive nodes that have an agent pod.
    fn nodes_with_agent(&self) -> impl Iterator<Item = &Node> {
        let agents = self.pods_on_responsive_nodes("landbridge-agent");
        let nodes = self.nodes.iter().filter(|node| !is_lost(node));
        nodes.filter(move |node| agents.iter().any(|pod| is_on(pod, node)))
    }

    /// Returns the responsive nodes that have no agent pod, for example because of a taint.
    fn nodes_without_agent(&self) -> impl Iterator<Item = &Node> {
        let agents = self.pods_on_responsive_nodes("landbridge-agent");
        let nodes = self.nodes.iter().filter(|node| !is_lost(node));
        nodes.filter(move |node| !agents.iter().any(|pod| is_on(pod, node)))
    }

    fn lost_node_names(&self) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| is_lost(node))
            .map(ResourceExt::name_any)
            .collect()
    }

    fn pods_on_responsive_nodes(&self, component: &str) -> Vec<&Pod> {
        self.pods
            .iter()
            .filter(|pod| is_component(pod, component) && !is_on_lost_node(pod, &self.nodes))
            .collect()
    }

    fn pods_on_lost_nodes(&self, component: &str) -> Vec<&Pod> {
        self.pods
            .iter()
            .filter(|pod| is_component(pod, component) && is_on_lost_node(pod, &self.nodes))
            .collect()
    }
}

pub(super) fn is_component(pod: &Pod, component: &str) -> bool {
    pod.labels()
        .get(NAME_LABEL)
        .is_some_and(|name| name == component)
}

/// The names of the nodes that a rollout did not wait for, because no agent can become ready on
/// them.
pub(super) struct SkippedNodes {
    /// Nodes whose kubelet has stopped reporting.
    pub(super) lost: Vec<String>,
    /// Nodes that have a taint that the agents do not tolerate.
    pub(super) without_agent: Vec<String>,
}

/// Waits until the installation reaches a goal state, such as running on all nodes, and prints the
/// progress. When there is no progress, it also prints why.
///
/// # Errors
/// If the goal is not reached by the deadline. The error describes what is not ready.
pub(super) async fn wait_for(
    client: &Client,
    namespace: &str,
    goal: Goal,
    deadline: Instant,
) -> anyhow::Result<SkippedNodes> {
    let started_at = Instant::now();
    let mut last_message = None;
    let mut diagnosis = Diagnosis::new(client, namespace);
    let progress = Progress::start("waiting");

    loop {
        let observed = Box::pin(Observed::read(client, namespace)).await?;
        if goal != Goal::ApiserverStopped
            && let Some(agents) = count_agents(&observed)
        {
            progress.set(agents.ready as u64, agents.desired as u64);
        }

        let lost = observed.lost_node_names();
        let Some(mut missing) = missing(goal, &observed) else {
            let without_agent = observed
                .nodes_without_agent()
                .map(ResourceExt::name_any)
                .collect();
            return Ok(SkippedNodes {
                lost,
                without_agent,
            });
        };

        if goal == Goal::Running && !lost.is_empty() {
            missing = format!(
                "{missing}; these nodes do not respond, and count for maxUnavailable until you start or delete them: {}",
                lost.join(", ")
            );
        }
        if last_message.as_ref() != Some(&missing) {
            print_line(format_args!(
                "{:>5.1} s  waiting: {}",
                started_at.elapsed().as_secs_f32(),
                escaped(&missing)
            ))?;
        }

        let suspects = Suspects {
            pods: &observed.pods,
            // Nodes are expected not to be Ready while Landbridge is removed.
            nodes: if goal == Goal::Running {
                &observed.nodes
            } else {
                &[]
            },
        };
        if Instant::now() >= deadline {
            return Err(diagnosis.timeout_error(&missing, suspects).await);
        }
        diagnosis.explain_if_stalled(&missing, suspects).await?;

        last_message = Some(missing);
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn own_pods(client: &Client, namespace: &str) -> anyhow::Result<Vec<Pod>> {
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    Ok(pods
        .list(&ListParams::default().labels(OWN_PODS))
        .await
        .map_err(api_error)?
        .items)
}

/// Lists all nodes except Windows nodes, which get no agent.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn linux_nodes(client: &Client) -> anyhow::Result<Vec<Node>> {
    let linux = ListParams::default().labels("kubernetes.io/os!=windows");
    Ok(Api::<Node>::all(client.clone())
        .list(&linux)
        .await
        .map_err(api_error)?
        .items)
}

/// Force-deletes terminating Landbridge pods on unresponsive nodes. Otherwise Kubernetes would
/// keep the pods until their nodes come back.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn release_lost_pods(client: &Client, namespace: &str) -> anyhow::Result<()> {
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let nodes = linux_nodes(client).await?;
    for pod in own_pods(client, namespace).await? {
        if pod.metadata.deletion_timestamp.is_some() && is_on_lost_node(&pod, &nodes) {
            let no_grace_period = DeleteParams::default().grace_period(0);
            pods.delete_opt(&pod.name_any(), &no_grace_period)
                .await
                .map_err(api_error)?;
        }
    }
    Ok(())
}

/// Shortens the termination grace period of proxy pods after their `DaemonSet` has been deleted.
///
/// Without the `DaemonSet`, each agent starts its own proxy process. The old proxy pods mistake the
/// new process for an upgrade, and would drain their connections for up to
/// `proxy.drainTimeoutSeconds`.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn cut_proxy_drains_short(client: &Client, namespace: &str) -> anyhow::Result<()> {
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let short_grace_period = DeleteParams::default().grace_period(REMOVED_PROXY_GRACE_SECONDS);
    for pod in own_pods(client, namespace).await? {
        if is_proxy_in_long_drain(&pod) {
            pods.delete_opt(&pod.name_any(), &short_grace_period)
                .await
                .map_err(api_error)?;
        }
    }
    Ok(())
}

fn is_proxy_in_long_drain(pod: &Pod) -> bool {
    let is_proxy = is_component(pod, PROXY);
    let grace_period = pod.metadata.deletion_grace_period_seconds;
    is_proxy && grace_period.is_some_and(|seconds| seconds > REMOVED_PROXY_GRACE_SECONDS.into())
}

/// Whether a rolling update of the apiservers is stuck because fewer than a quorum are available.
///
/// # Errors
/// If the Kubernetes API does not respond.
pub(super) async fn is_stuck(client: &Client, namespace: &str) -> anyhow::Result<bool> {
    let deployments = Api::<Deployment>::namespaced(client.clone(), namespace);
    let deployment = deployments
        .get_opt("landbridge-apiserver")
        .await
        .map_err(api_error)?;
    Ok(deployment.is_some_and(|deployment| {
        let replicas = deployment.spec.and_then(|spec| spec.replicas).unwrap_or(1);
        let available = deployment
            .status
            .and_then(|status| status.available_replicas)
            .unwrap_or(0);
        replicas > 1 && available <= replicas / 2
    }))
}

/// Deletes the apiserver pods on nodes that no longer exist, and optionally on unready nodes.
///
/// Kubernetes counts these pods as running for a minute, so a rolling update would stop one more
/// replica than the store can tolerate.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn delete_lost_apiservers(
    client: &Client,
    namespace: &str,
    include_unready_nodes: bool,
) -> anyhow::Result<()> {
    let nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(api_error)?;
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let apiservers = ListParams::default().labels("app.kubernetes.io/name=landbridge-apiserver");

    for pod in pods.list(&apiservers).await.map_err(api_error)? {
        let Some(node_name) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) else {
            continue;
        };
        let node = nodes.iter().find(|node| node.name_any() == node_name);
        if node.is_none_or(|node| include_unready_nodes && !is_ready(node)) {
            let no_grace_period = DeleteParams::default().grace_period(0);
            pods.delete_opt(&pod.name_any(), &no_grace_period)
                .await
                .map_err(api_error)?;
        }
    }
    Ok(())
}

/// Describes what a rollout is still waiting for, or returns `None` if it has reached `goal`.
fn missing(goal: Goal, observed: &Observed) -> Option<String> {
    match goal {
        Goal::ApiserverStopped => {
            let is_running = !observed
                .pods_on_responsive_nodes("landbridge-apiserver")
                .is_empty();
            is_running.then(|| "the apiserver stops".to_owned())
        }
        Goal::CleanedUp => agents_missing(observed, "everything is removed from"),
        Goal::Running => {
            if !observed.apiserver.as_deref().is_some_and(is_rolled_out) {
                return Some("the apiserver starts".to_owned());
            }
            if let Some(message) = agents_missing(observed, "agents are ready on") {
                return Some(message);
            }
            if observed.nodes_with_agent().next().is_none() {
                return Some("no node has an agent: check the value tolerations".to_owned());
            }

            let unready_nodes: Vec<_> = observed
                .nodes_with_agent()
                .filter(|node| !is_ready(node))
                .map(ResourceExt::name_any)
                .collect();
            (!unready_nodes.is_empty())
                .then(|| format!("nodes are not Ready: {}", unready_nodes.join(", ")))
        }
    }
}

/// Whether all replicas of a Deployment are up to date and available.
fn is_rolled_out(deployment: &Deployment) -> bool {
    let status = deployment.status.clone().unwrap_or_default();
    let replicas = deployment
        .spec
        .as_ref()
        .and_then(|spec| spec.replicas)
        .unwrap_or(1);
    status.observed_generation == deployment.metadata.generation
        && status.updated_replicas.unwrap_or(0) >= replicas
        && status.available_replicas.unwrap_or(0) >= replicas
}

/// Describes the progress of the agent rollout. Returns `None` if no agent is left to wait for.
fn agents_missing(observed: &Observed, prefix: &str) -> Option<String> {
    observed.agents.as_ref()?;
    match count_agents(observed) {
        None => Some("Kubernetes replaces the agents".to_owned()),
        Some(AgentCounts { ready, desired }) => {
            (ready < desired).then(|| format!("{prefix} {ready} of {desired} nodes"))
        }
    }
}

/// The number of agents on responding nodes.
struct AgentCounts {
    /// Agents that are both ready and up to date.
    ready: usize,
    desired: usize,
}

/// Counts the agents. Returns `None` until Kubernetes has observed the latest `DaemonSet` spec.
fn count_agents(observed: &Observed) -> Option<AgentCounts> {
    let daemon_set = observed.agents.as_ref()?;
    let status = daemon_set.status.clone().unwrap_or_default();
    if status.observed_generation != daemon_set.metadata.generation {
        return None;
    }

    let lost_agents = observed.pods_on_lost_nodes("landbridge-agent");
    // Exclude unresponsive nodes from the number of updated agent pods. A pod on such a node must
    // be up to date unless it is terminating, because Kubernetes immediately deletes outdated pods
    // that are not ready.
    let updated_lost = lost_agents
        .iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        .count();
    let count = |number: i32| usize::try_from(number).unwrap_or(0);
    let updated = count(status.updated_number_scheduled.unwrap_or(0)).saturating_sub(updated_lost);
    let ready = updated.min(count(status.number_ready));
    let desired = count(status.desired_number_scheduled).saturating_sub(lost_agents.len());
    Some(AgentCounts { ready, desired })
}

pub(crate) fn is_ready(node: &Node) -> bool {
    readiness(node) == Some("True")
}

/// Whether the kubelet of a node has stopped reporting.
pub(super) fn is_lost(node: &Node) -> bool {
    readiness(node) == Some("Unknown")
}

fn readiness(node: &Node) -> Option<&str> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| condition.type_ == "Ready")
        .map(|condition| condition.status.as_str())
}

pub(super) fn is_on(pod: &Pod, node: &Node) -> bool {
    pod.spec
        .as_ref()
        .is_some_and(|spec| spec.node_name == node.metadata.name)
}

fn is_on_lost_node(pod: &Pod, nodes: &[Node]) -> bool {
    nodes.iter().any(|node| is_on(pod, node) && is_lost(node))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(program: &str, node: &str) -> Pod {
        let pod = json!({"metadata": {"labels": {NAME_LABEL: program}}, "spec": {"containers": [], "nodeName": node}});
        serde_json::from_value(pod).unwrap()
    }

    fn observed(available: u32, agents: (u32, u32), is_ready: bool) -> Observed {
        let object = |status: Value| json!({"metadata": {"generation": 2}, "status": status});
        let apiserver = object(
            json!({"observedGeneration": 2, "updatedReplicas": 1, "availableReplicas": available}),
        );
        let agents = object(json!({
            "observedGeneration": 2, "currentNumberScheduled": agents.1, "numberMisscheduled": 0,
            "desiredNumberScheduled": agents.1, "updatedNumberScheduled": agents.1, "numberReady": agents.0,
        }));
        let ready = if is_ready { "True" } else { "False" };
        let node = json!({"metadata": {"name": "a1"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        Observed {
            apiserver: serde_json::from_value(apiserver).unwrap(),
            pods: vec![
                pod("landbridge-apiserver", "a1"),
                pod("landbridge-agent", "a1"),
            ],
            agents: serde_json::from_value(agents).unwrap(),
            nodes: vec![serde_json::from_value(node).unwrap()],
        }
    }

    #[test]
    fn nodes_that_do_not_respond_are_left_out() {
        let lost = json!({"metadata": {"name": "a2"}, "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        let mut observed = observed(1, (1, 2), true);
        observed.nodes.push(serde_json::from_value(lost).unwrap());
        observed.pods = vec![
            pod("landbridge-agent", "a1"),
            pod("landbridge-agent", "a2"),
            pod("landbridge-apiserver", "a2"),
        ];
        for goal in [Goal::Running, Goal::ApiserverStopped, Goal::CleanedUp] {
            assert_eq!(missing(goal, &observed), None, "{goal:?}");
        }
        // Only the lost node has the new version.
        observed
            .agents
            .as_mut()
            .unwrap()
            .status
            .as_mut()
            .unwrap()
            .updated_number_scheduled = Some(1);
        assert_eq!(
            missing(Goal::Running, &observed).as_deref(),
            Some("agents are ready on 0 of 1 nodes")
        );
    }

    #[test]
    fn only_long_drains_of_proxies_are_cut_short() {
        for (program, grace_period, expected) in [
            (PROXY, Some(3610), true),
            (PROXY, Some(10), false),
            (PROXY, None, false),
            ("landbridge-agent", Some(30), false),
        ] {
            let mut pod = pod(program, "a1");
            pod.metadata.deletion_grace_period_seconds = grace_period;
            assert_eq!(is_proxy_in_long_drain(&pod), expected, "{pod:?}");
        }
    }

    #[test]
    fn a_node_without_an_agent_need_not_be_ready() {
        let mut observed = observed(1, (1, 1), true);
        observed
            .nodes
            .push(serde_json::from_value(json!({"metadata": {"name": "tainted"}})).unwrap());
        assert_eq!(missing(Goal::Running, &observed), None);
        observed.pods.pop();
        assert!(
            missing(Goal::Running, &observed)
                .unwrap()
                .starts_with("no node has an agent")
        );
    }

    #[test]
    fn the_first_missing_part_is_named() {
        let missing = |observed| missing(Goal::Running, &observed).unwrap_or_default();
        assert_eq!(missing(observed(0, (0, 1), false)), "the apiserver starts");
        assert_eq!(
            missing(observed(1, (1, 2), false)),
            "agents are ready on 1 of 2 nodes"
        );
        assert_eq!(
            missing(observed(1, (2, 2), false)),
            "nodes are not Ready: a1"
        );
        assert_eq!(missing(observed(1, (2, 2), true)), "");
        let stopping = super::missing(Goal::ApiserverStopped, &observed(0, (0, 0), true));
        assert_eq!(stopping.as_deref(), Some("the apiserver stops"));
    }
}
