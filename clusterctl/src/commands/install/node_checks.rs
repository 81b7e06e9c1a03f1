//! Runs `landbridge-agent --check` in a pod on each node, before agents get a new image.
//!
//! This finds problems that the Kubernetes API does not show: a missing image, missing kernel
//! features, and leftovers of other CNIs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Container, Node, Pod, PodSpec, Taint, Toleration};
use kube::api::{DeleteParams, DynamicObject, ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt};
use landbridge_api::certificates::CA_CONFIG_MAP;
use landbridge_output::print_line;
use tokio::time::sleep;

use super::diagnosis::{Diagnosis, Suspects, unready_container};
use super::facts::Facts;
use super::objects::{Change, apply, delete, is_kind};
use super::rollout::{NAME_LABEL, POLL_INTERVAL, is_lost, is_ready};
use crate::client::kubernetes::api_error;
use crate::client::short_lived_pods::wait_for_service_account;

/// The name of the short-lived pods that check an installation.
pub(super) const NAME: &str = "landbridge-check";
/// The agent's volumes that are also mounted in the preflight check pods.
const VOLUMES: [&str; 3] = ["bpf", "cgroup", "cni-conf"];
/// The minimum time allowed for deleting the namespace that was created for the preflight checks,
/// if they fail. It applies even if the command has timed out.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(1);
/// The maximum number of node names listed in the message about one preflight problem.
const SHOWN_NODES: usize = 5;

/// Runs a preflight check pod on each node, and returns a message for each problem found. Skips the
/// checks if the agent image does not change.
///
/// `objects` must start with the namespace. If the checks have to create the namespace, they delete
/// it again unless all nodes pass.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses a request.
pub(super) async fn problems(
    client: &Client,
    facts: &Facts,
    objects: &[DynamicObject],
    deadline: Instant,
) -> anyhow::Result<Vec<String>> {
    let spec = pod_spec(objects)?;
    let image = spec.containers[0].image.clone();
    if image == facts.installed_image {
        return Ok(Vec::new());
    }

    let nodes = nodes_to_check(facts, &spec);
    print_line(format_args!(
        "checking the nodes with the image {}",
        image.unwrap_or_default()
    ))?;

    let namespace_object = &objects[0];
    let namespace = namespace_object.name_any();
    let dry_run = false;
    let created_namespace = apply(client, namespace_object, dry_run).await? == Change::Created;
    let nodes_by_problem = run(client, &namespace, &spec, nodes, deadline).await;

    // Clean up before returning any error, so that failed checks leave nothing in the cluster.
    delete_pods(client, &namespace).await?;
    let all_passed = nodes_by_problem.as_ref().is_ok_and(BTreeMap::is_empty);
    if created_namespace && !all_passed {
        let cleanup_deadline = deadline.max(Instant::now() + CLEANUP_TIMEOUT);
        delete(client, namespace_object, cleanup_deadline).await?;
    }

    Ok(nodes_by_problem?
        .into_iter()
        .map(|(problem, nodes)| format!("{}: {problem}", list(&nodes)))
        .collect())
}

/// Returns the names of the nodes that will run an agent and are able to start a check pod.
fn nodes_to_check(facts: &Facts, spec: &PodSpec) -> Vec<String> {
    // Skip nodes that are not Ready, because they may be unable to start a pod. Before the first
    // installation no node is Ready, so only unresponsive nodes are skipped then.
    let is_first_install = facts.installed_image.is_none();
    let can_start_pod = |node: &Node| {
        if is_first_install {
            !is_lost(node)
        } else {
            is_ready(node)
        }
    };
    let is_selected = |node: &Node| {
        spec.node_selector
            .iter()
            .flatten()
            .all(|(name, value)| node.labels().get(name) == Some(value))
    };

    facts
        .nodes
        .iter()
        .filter(|node| can_start_pod(node) && is_selected(node) && tolerates(spec, node))
        .map(ResourceExt::name_any)
        .collect()
}

/// Deletes all check pods, including any that an interrupted command has left behind.
///
/// # Errors
/// If the Kubernetes API does not respond, or refuses the request.
pub(super) async fn delete_pods(client: &Client, namespace: &str) -> anyhow::Result<()> {
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let no_grace_period = DeleteParams::default().grace_period(0);
    pods.delete_collection(&no_grace_period, &selector())
        .await
        .map(drop)
        .map_err(api_error)
}

fn selector() -> ListParams {
    ListParams::default().labels(&format!("{NAME_LABEL}={NAME}"))
}

/// Runs a check pod on each node. Returns each problem with the nodes that have it.
async fn run(
    client: &Client,
    namespace: &str,
    spec: &PodSpec,
    nodes: Vec<String>,
    deadline: Instant,
) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    wait_for_service_account(client, namespace, deadline).await?;

    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let metadata = ObjectMeta {
        generate_name: Some(format!("{NAME}-")),
        labels: Some(BTreeMap::from([(NAME_LABEL.to_owned(), NAME.to_owned())])),
        ..ObjectMeta::default()
    };
    let mut node_by_pod = BTreeMap::new();
    for node in nodes {
        let spec = Some(PodSpec {
            node_name: Some(node.clone()),
            ..spec.clone()
        });
        let pod = Pod {
            metadata: metadata.clone(),
            spec,
            status: None,
        };
        let created_pod = pods
            .create(&PostParams::default(), &pod)
            .await
            .map_err(api_error)
            .context("cannot create a pod for the checks")?;
        node_by_pod.insert(created_pod.name_any(), node);
    }

    let diagnosis = Diagnosis::new(client, namespace);
    collect_problems(&pods, node_by_pod, diagnosis, deadline).await
}

/// Waits for the check pods to finish, and returns each reported problem with the affected nodes.
/// `node_by_pod` maps the name of each unfinished pod to its node. A pod that is still unfinished
/// at `deadline` counts as a problem.
async fn collect_problems(
    pods: &Api<Pod>,
    mut node_by_pod: BTreeMap<String, String>,
    mut diagnosis: Diagnosis<'_>,
    deadline: Instant,
) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut nodes_by_problem: BTreeMap<String, Vec<String>> = BTreeMap::new();
    while !node_by_pod.is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let mut current_pods = pods.list(&selector()).await.map_err(api_error)?.items;

        // Stop waiting for pods that have disappeared, which happens when their node is deleted.
        node_by_pod.retain(|name, _| {
            current_pods
                .iter()
                .any(|pod| pod.metadata.name.as_ref() == Some(name))
        });

        for pod in &current_pods {
            let Some(problems) = outcome(pod) else {
                continue;
            };
            let Some(node) = node_by_pod.remove(&pod.name_any()) else {
                continue;
            };
            for problem in problems {
                nodes_by_problem
                    .entry(problem)
                    .or_default()
                    .push(node.clone());
            }
        }

        current_pods.retain(|pod| node_by_pod.contains_key(&pod.name_any()));
        let suspects = Suspects {
            pods: &current_pods,
            nodes: &[],
        };
        let step = format!("{} checks are left", node_by_pod.len());
        diagnosis.explain_if_stalled(&step, suspects).await?;
    }

    if !node_by_pod.is_empty() {
        let problem = "the pod for the checks did not finish in time: resolve any warnings above, or raise --timeout";
        nodes_by_problem.insert(problem.to_owned(), node_by_pod.into_values().collect());
    }
    Ok(nodes_by_problem)
}

/// Derives the spec of a preflight check pod from the agent `DaemonSet` in `objects`, so that the
/// check runs with the same image, settings and privileges as the agents.
fn pod_spec(objects: &[DynamicObject]) -> anyhow::Result<PodSpec> {
    let agents = objects
        .iter()
        .find(|object| is_kind(object, "DaemonSet"))
        .context("the chart has no agents")?;
    let agents: DaemonSet = serde_json::from_value(serde_json::to_value(agents)?)
        .context("invalid value for the agents")?;
    let mut spec = agents
        .spec
        .and_then(|spec| spec.template.spec)
        .context("the agent DaemonSet has no pod template")?;
    let mut agent = spec
        .containers
        .pop()
        .context("the agent DaemonSet has no container")?;

    agent
        .volume_mounts
        .get_or_insert_default()
        .retain(|mount| VOLUMES.contains(&mount.name.as_str()));
    spec.volumes
        .get_or_insert_default()
        .retain(|volume| VOLUMES.contains(&volume.name.as_str()));

    // The apiserver has not yet published the name and ID of the cluster. The checks do not depend
    // on them, and 1 is valid as either.
    for variable in agent.env.iter_mut().flatten() {
        let source = variable.value_from.as_ref();
        let config_map = source.and_then(|source| source.config_map_key_ref.as_ref());
        if config_map.is_some_and(|config_map| config_map.name == CA_CONFIG_MAP) {
            variable.value_from = None;
            variable.value = Some("1".to_owned());
        }
    }

    let container = Container {
        args: Some(vec!["--check".to_owned()]),
        resources: None,
        startup_probe: None,
        readiness_probe: None,
        liveness_probe: None,
        ..agent
    };
    Ok(PodSpec {
        containers: vec![container],
        restart_policy: Some("Never".to_owned()),
        service_account_name: None,
        automount_service_account_token: Some(false),
        // Drop the agent's priority class, so that a check pod does not preempt another pod.
        priority_class_name: None,
        ..spec
    })
}

/// Whether a `DaemonSet` pod with this spec tolerates all taints of a node.
fn tolerates(spec: &PodSpec, node: &Node) -> bool {
    let is_tolerated = |taint: &Taint| {
        // Treat node condition taints as tolerated, because Kubernetes adds tolerations for them to
        // DaemonSet pods.
        taint.key.starts_with("node.kubernetes.io/")
            || taint.effect == "PreferNoSchedule"
            || spec
                .tolerations
                .iter()
                .flatten()
                .any(|toleration| matches_taint(toleration, taint))
    };
    node.spec
        .iter()
        .filter_map(|spec| spec.taints.as_ref())
        .flatten()
        .all(is_tolerated)
}

/// Whether a toleration covers a taint. An empty key or effect matches every key or effect.
fn matches_taint(toleration: &Toleration, taint: &Taint) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let value = toleration.value.as_deref().unwrap_or_default();
    let taint_value = taint.value.as_deref().unwrap_or_default();

    (key.is_empty() || key == taint.key)
        && (effect.is_empty() || effect == taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || value == taint_value)
}

/// Returns the problems that a preflight check pod has found, or `None` if it has not finished.
fn outcome(pod: &Pod) -> Option<Vec<String>> {
    let status = pod.status.as_ref()?;
    // If the kubelet rejected the check pod, for example because the node is full, the checks never
    // ran. Do not treat that as a failed check.
    if status.reason.is_some() {
        return Some(Vec::new());
    }

    let container = unready_container(pod)?;
    let state = container.state.as_ref()?;
    if let Some(reason) = state
        .waiting
        .as_ref()
        .and_then(|waiting| waiting.reason.as_ref())
    {
        // A waiting container is only a problem if its image cannot be pulled.
        let problem = format!(
            "the image {} cannot be pulled: load it on the nodes, or set image.repository and imagePullSecrets",
            container.image
        );
        return reason.contains("Image").then(|| vec![problem]);
    }

    let termination = state.terminated.as_ref()?;
    if termination.exit_code == 0 {
        return Some(Vec::new());
    }

    let output = termination
        .message
        .clone()
        .unwrap_or_else(|| format!("the checks ended with exit code {}", termination.exit_code));
    if output.contains("exec format error") {
        return Some(vec![format!(
            "the image {} is for another processor architecture: use the image of a release, which has amd64 and arm64",
            container.image
        )]);
    }

    // `landbridge-agent --check` prints one bullet point per problem. If its output has no bullet
    // points, report the whole output as a single problem.
    let items: Vec<_> = output
        .lines()
        .filter_map(|line| line.strip_prefix("  - "))
        .map(str::to_owned)
        .collect();
    Some(if items.is_empty() {
        vec![output.trim().replace('\n', " ")]
    } else {
        items
    })
}

/// Formats node names for a message, such as `nodes a1, a2`.
fn list(nodes: &[String]) -> String {
    let mut shown = nodes.to_vec();
    shown.sort();
    shown.truncate(SHOWN_NODES);
    match nodes.len() {
        1 => format!("node {}", shown[0]),
        ..=SHOWN_NODES => format!("nodes {}", shown.join(", ")),
        count => format!(
            "nodes {} and {} more",
            shown.join(", "),
            count - SHOWN_NODES
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_checks_need_nothing_that_the_apiserver_creates() {
        use crate::commands::install::{chart, values::Values};

        let given = json!({
            "k8sServiceHost": "api",
            "ipam": {"operator": {"clusterPoolIPv4PodCIDRList": ["10.1.0.0/16"]}},
        });
        let values = Values::new(&[given]).unwrap();
        let objects = chart::objects(&values, "landbridge-system").unwrap();
        let spec = serde_json::to_string(&pod_spec(&objects).unwrap()).unwrap();
        assert!(!spec.contains("configMap"), "{spec}");
    }

    #[test]
    fn nodes_with_other_taints_are_not_checked() {
        let taints = json!([
            {"key": "gpu", "value": "big", "effect": "NoSchedule"},
            {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"},
        ]);
        let node = serde_json::from_value(json!({"spec": {"taints": taints}})).unwrap();
        for (toleration, expected) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "gpu", "value": "big"}), true),
            (json!({"key": "gpu", "value": "small"}), false),
            (
                json!({"key": "gpu", "operator": "Exists", "effect": "NoExecute"}),
                false,
            ),
            (json!({"key": "spot", "operator": "Exists"}), false),
        ] {
            let spec =
                serde_json::from_value(json!({"containers": [], "tolerations": [toleration]}))
                    .unwrap();
            assert_eq!(tolerates(&spec, &node), expected, "{toleration}");
        }
    }

    #[test]
    fn the_state_of_a_pod_becomes_problems() {
        let problems = |state: Value| {
            let container = json!({"name": "agent", "image": "lb:1", "imageID": "", "ready": false, "restartCount": 0, "state": state});
            outcome(
                &serde_json::from_value(json!({"status": {"containerStatuses": [container]}}))
                    .unwrap(),
            )
        };
        assert_eq!(
            problems(json!({"waiting": {"reason": "ContainerCreating"}})),
            None
        );
        assert_eq!(problems(json!({"running": {}})), None);
        assert_eq!(
            problems(json!({"terminated": {"exitCode": 0}})),
            Some(Vec::new())
        );
        assert!(
            problems(json!({"waiting": {"reason": "ErrImagePull"}})).unwrap()[0]
                .contains("image lb:1")
        );
        let failed = |message: &str| {
            problems(json!({"terminated": {"exitCode": 1, "message": message}})).unwrap()
        };
        assert_eq!(failed("requirements:\n  - one\n  - two\n"), ["one", "two"]);
        assert_eq!(failed("out of memory\n"), ["out of memory"]);
        assert!(
            failed("exec /usr/bin/landbridge-agent: exec format error\n")[0]
                .starts_with("the image lb:1 is for another processor architecture")
        );
    }
}
