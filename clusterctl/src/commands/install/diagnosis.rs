//! Explains why an installation makes no progress, long before the command times out.
//!
//! Kubernetes spreads the reasons over the status of pods and nodes, events and logs. This module
//! collects them, and adds the next step for those that it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::time::{Duration, Instant, SystemTime};

use anyhow::anyhow;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Node, Pod};
use kube::api::{ListParams, LogParams};
use kube::{Api, Client, ResourceExt as _};
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_output::{Mark, escaped, print_line};

use super::facts::AGENTS;
use super::rollout::{OWN_PODS, PROXY, is_component, is_lost, is_on, is_ready};

/// How long a step may take before it counts as stalled. The kubelet alone needs up to 15 seconds
/// to notice a new CNI configuration and to report its node as Ready.
const STALL_TIME: Duration = Duration::from_secs(20);
/// How often the causes of a stall are looked up again.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Older events belong to an earlier command. The margin allows for clocks that differ.
const EVENT_AGE_MARGIN: Duration = Duration::from_secs(30);
/// The maximum number of pods, and of nodes, whose state is explained at a time.
const SHOWN_SUBJECTS: usize = 3;
const LOG_LINES: i64 = 20;
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

/// Parts of messages from Kubernetes and container runtimes, each with the next step for the user.
const ADVICE: [(&[&str], &str); 6] = [
    (
        &["kube_client", "client error (connect)"],
        "the apiserver cannot reach the Kubernetes API: check k8sServiceHost and k8sServicePort",
    ),
    (
        &[
            "cni plugin not initialized",
            "cni config uninitialized",
            "no cni configuration file",
        ],
        "the container runtime has not found the agent's CNI configuration: set cni.confPath to the directory \
         that the runtime reads (conf_dir in the configuration of containerd)",
    ),
    (
        &["\"cgroup\" : hostpath type check failed"],
        "the node lacks this directory: set cgroup.hostRoot to where the node mounts cgroup v2",
    ),
    (
        &["read-only file system"],
        "this directory has to be writable on the node; if it is for the CNI, set cni.binPath or cni.confPath",
    ),
    (
        &["not a shared mount", "not a shared or slave mount"],
        "run mount --make-rshared / on the node, and at each of its starts",
    ),
    (
        &["violates podsecurity"],
        "label the namespace with pod-security.kubernetes.io/enforce=privileged",
    ),
];

/// Follows the progress of a wait, and prints the causes when it stalls.
pub(super) struct Diagnosis<'a> {
    client: &'a Client,
    namespace: &'a str,
    /// The time of the oldest event that may be relevant, in seconds since the Unix epoch.
    oldest_event: i64,
    /// The steps that the wait has reached. Returning to one of them is no progress.
    steps: BTreeSet<String>,
    next_check: Instant,
    /// The causes that were printed, without their timestamps and IDs.
    printed: BTreeSet<String>,
}

/// The objects that may be holding an installation up.
#[derive(Clone, Copy)]
pub(super) struct Suspects<'a> {
    pub(super) pods: &'a [Pod],
    pub(super) nodes: &'a [Node],
}

/// Why an object is not ready.
#[derive(Debug, PartialEq, Eq)]
struct Cause {
    subject: String,
    message: String,
}

/// What is known besides the status of the suspects.
#[derive(Default)]
struct Evidence {
    /// The recent warnings in the namespace, oldest first.
    warnings: Vec<Event>,
    /// The last warning or error in the log of each running pod, by the name of the pod.
    log_lines: BTreeMap<String, String>,
}

impl<'a> Diagnosis<'a> {
    pub(super) fn new(client: &'a Client, namespace: &'a str) -> Self {
        Self {
            client,
            namespace,
            oldest_event: unix_seconds(SystemTime::now() - EVENT_AGE_MARGIN),
            steps: BTreeSet::new(),
            next_check: Instant::now() + STALL_TIME,
            printed: BTreeSet::new(),
        }
    }

    /// Notes the current `step` of the wait. If the wait has stalled, prints each new cause.
    ///
    /// # Errors
    /// If the output cannot be written.
    pub(super) async fn explain_if_stalled(
        &mut self,
        step: &str,
        suspects: Suspects<'_>,
    ) -> anyhow::Result<()> {
        if self.steps.insert(step.to_owned()) {
            self.next_check = Instant::now() + STALL_TIME;
        }
        if Instant::now() < self.next_check {
            return Ok(());
        }

        for cause in self.causes(suspects).await {
            // Each retry has its own time, and its own ID for the container.
            let gist = cause
                .message
                .replace(|letter: char| letter.is_ascii_hexdigit(), "");
            if self.printed.insert(format!("{}: {gist}", cause.subject)) {
                print_line(format_args!("{} {cause}", Mark::Warning))?;
            }
        }
        self.next_check = Instant::now() + CHECK_INTERVAL;
        Ok(())
    }

    /// Returns the error for a wait that has timed out at `step`, with the causes.
    pub(super) async fn timeout_error(&self, step: &str, suspects: Suspects<'_>) -> anyhow::Error {
        let mut details = format!("{step}\n");
        for cause in self.causes(suspects).await {
            let _ = writeln!(details, "  {cause}");
        }

        let namespace = self.namespace;
        anyhow!("{details}see the logs: kubectl logs --namespace {namespace} --selector {OWN_PODS} --prefix")
            .context(crate::TimedOut)
    }

    /// Looks up the causes. A request that fails only makes the result less specific, so that the
    /// wait goes on for a user who may not read events or logs.
    async fn causes(&self, suspects: Suspects<'_>) -> Vec<Cause> {
        let events = Api::<Event>::namespaced(self.client.clone(), self.namespace);
        let warnings = events
            .list(&ListParams::default().fields("type=Warning"))
            .await;
        let mut warnings = warnings.map_or_default(|list| list.items);
        warnings.retain(|event| time_of(event) >= Some(self.oldest_event));
        warnings.sort_by_key(time_of);

        let mut log_lines = BTreeMap::new();
        for pod in unready_pods(suspects) {
            if let Some(line) = self.last_logged_problem(pod).await {
                log_lines.insert(pod.name_any(), line);
            }
        }

        find_causes(
            suspects,
            &Evidence {
                warnings,
                log_lines,
            },
        )
    }

    async fn last_logged_problem(&self, pod: &Pod) -> Option<String> {
        let container = unready_container(pod)?;
        container.state.as_ref()?.running.as_ref()?;

        let pods = Api::<Pod>::namespaced(self.client.clone(), self.namespace);
        let name = pod.name_any();
        let parameters = LogParams {
            container: Some(container.name.clone()),
            tail_lines: Some(LOG_LINES),
            ..LogParams::default()
        };
        let log = tokio::time::timeout(LOG_TIMEOUT, pods.logs(&name, &parameters)).await;
        let log = log.ok()?.ok()?;

        // The messages of libraries lack the context that Landbridge adds to its own.
        let is_problem = |line: &&str| line.contains("WARN") || line.contains("ERROR");
        let mut problems = log.lines().filter(is_problem);
        let own_problem = problems.clone().rfind(|line| line.contains(" landbridge_"));
        own_problem
            .or_else(|| problems.next_back())
            .map(str::to_owned)
    }
}

/// Returns when an event last occurred, in seconds since the Unix epoch.
fn time_of(event: &Event) -> Option<i64> {
    let repeated = event
        .series
        .as_ref()
        .and_then(|series| series.last_observed_time.as_ref());
    let precise = repeated.or(event.event_time.as_ref()).map(|time| time.0);
    let time = event
        .last_timestamp
        .as_ref()
        .map(|time| time.0)
        .or(precise)?;
    Some(time.as_second())
}

fn find_causes(suspects: Suspects<'_>, evidence: &Evidence) -> Vec<Cause> {
    // A controller whose pods are rejected has no pod that could show the reason.
    let rejections = evidence
        .warnings
        .iter()
        .rfind(|event| {
            let controller = event.involved_object.name.as_deref().unwrap_or_default();
            event.reason.as_deref() == Some("FailedCreate") && controller.starts_with("landbridge-")
        })
        .and_then(|event| {
            let controller = &event.involved_object;
            Some(Cause {
                subject: format!(
                    "{} {}",
                    controller.kind.as_ref()?,
                    controller.name.as_ref()?
                ),
                message: event.message.clone()?,
            })
        });

    let pods = unready_pods(suspects).into_iter().filter_map(|pod| {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        Some(Cause {
            subject: format!("{} on {}", pod.name_any(), node.unwrap_or("no node")),
            message: pod_message(pod, evidence)?,
        })
    });

    // Until its agent is ready, a node is expected to lack a network.
    let has_ready_agent = |node: &Node| {
        let mut agents = suspects.pods.iter().filter(|pod| is_component(pod, AGENTS));
        agents.any(|pod| is_on(pod, node) && is_pod_ready(pod))
    };
    let nodes = suspects
        .nodes
        .iter()
        .filter(|node| !is_ready(node) && !is_lost(node) && has_ready_agent(node))
        .filter_map(|node| {
            let conditions = node.status.as_ref()?.conditions.as_ref()?;
            let readiness = conditions
                .iter()
                .find(|condition| condition.type_ == "Ready")?;
            Some(Cause {
                subject: format!("node {}", node.name_any()),
                message: readiness.message.clone()?,
            })
        })
        .take(SHOWN_SUBJECTS);

    rejections.into_iter().chain(pods).chain(nodes).collect()
}

/// Returns the first few pods that hold the installation up.
///
/// Agents wait for an apiserver, and proxies wait for their agent. So only the first of these
/// components that has unready pods is a cause.
fn unready_pods(suspects: Suspects<'_>) -> Vec<&Pod> {
    let is_on_lost_node = |pod: &Pod| {
        suspects
            .nodes
            .iter()
            .any(|node| is_on(pod, node) && is_lost(node))
    };
    let mut pods: Vec<&Pod> = suspects
        .pods
        .iter()
        .filter(|pod| {
            // Nothing waits for a proxy that is draining its connections.
            if pod.metadata.deletion_timestamp.is_some() {
                !is_component(pod, PROXY)
            } else {
                !is_pod_ready(pod)
            }
        })
        .filter(|pod| !is_on_lost_node(pod))
        .collect();

    let first_component = ["landbridge-apiserver", AGENTS]
        .into_iter()
        .find(|component| pods.iter().any(|pod| is_component(pod, component)));
    if let Some(component) = first_component {
        pods.retain(|pod| is_component(pod, component));
    }

    pods.truncate(SHOWN_SUBJECTS);
    pods
}

fn is_pod_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns the first container that is not ready. An init container is ready when it has succeeded.
pub(super) fn unready_container(pod: &Pod) -> Option<&ContainerStatus> {
    let status = pod.status.as_ref()?;
    let containers = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses);
    containers.flatten().find(|container| !container.ready)
}

/// Returns the most specific explanation of why a pod is not ready.
fn pod_message(pod: &Pod, evidence: &Evidence) -> Option<String> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Some("is still terminating".to_owned());
    }

    let container = unready_container(pod);
    let state = container.and_then(|container| container.state.as_ref());
    let waiting = state.and_then(|state| state.waiting.as_ref());
    let termination = state
        .and_then(|state| state.terminated.as_ref())
        .or_else(|| container?.last_state.as_ref()?.terminated.as_ref());

    // The termination message holds the end of the container's log, so use its last line.
    let last_words =
        termination.and_then(|termination| termination.message.as_ref()?.lines().last());
    let exit_code =
        termination.map(|termination| format!("ended with exit code {}", termination.exit_code));

    // A failed probe only repeats that the pod is not ready.
    let warning = evidence.warnings.iter().rfind(|event| {
        event.involved_object.uid == pod.metadata.uid
            && event.reason.as_deref() != Some("Unhealthy")
    });
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    let failed_condition = conditions
        .flatten()
        .find(|condition| condition.status == "False");

    // The warnings about a running pod describe obstacles that it has overcome.
    let is_running = state.is_some_and(|state| state.running.is_some());
    let current_warning = if is_running {
        None
    } else {
        warning.and_then(|event| event.message.clone())
    };

    let explanations = [
        last_words.map(str::to_owned),
        evidence.log_lines.get(&pod.name_any()).cloned(),
        waiting.and_then(|waiting| waiting.message.clone()),
        exit_code,
        current_warning,
        waiting.and_then(|waiting| waiting.reason.clone()),
        failed_condition.and_then(|condition| condition.message.clone()),
    ];
    explanations.into_iter().flatten().next()
}

/// Returns the next step for a message that has a known reason.
fn advice(message: &str) -> Option<String> {
    // libcni, which both containerd and CRI-O use, lists the directories that it has searched.
    if let Some((_, rest)) = message.split_once("failed to find plugin \"")
        && (rest.starts_with("landbridge-cni\"") || rest.starts_with("loopback\""))
        && let Some((_, directories)) = rest.split_once("in path [")
        && let Some(directory) = directories.split([' ', ']']).next()
    {
        return Some(format!(
            "the container runtime looks for CNI plugins in another directory: set cni.binPath={directory}"
        ));
    }

    let message = message.to_lowercase();
    ADVICE
        .iter()
        .find(|(parts, _)| parts.iter().any(|part| message.contains(part)))
        .map(|(_, advice)| (*advice).to_owned())
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", escaped(&self.subject), escaped(&self.message))?;
        match advice(&self.message) {
            Some(advice) => write!(f, "\n    {}", escaped(&advice)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::super::rollout::NAME_LABEL;
    use super::*;

    const APISERVER: &str = "landbridge-apiserver";

    /// Returns a pod on the node a1. Without the state of a container, it is ready.
    fn pod(component: &str, state: Option<Value>) -> Pod {
        let is_ready = state.is_none();
        let condition = json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }});
        let container =
            json!({"name": "main", "ready": is_ready, "state": state.unwrap_or_default()});

        let pod = json!({
            "metadata": {"name": component, "uid": component, "labels": {NAME_LABEL: component}},
            "spec": {"nodeName": "a1"},
            "status": {"conditions": [condition], "containerStatuses": [container]},
        });
        from_value(pod).unwrap()
    }

    fn unready_node(message: &str) -> Node {
        let condition = json!({"type": "Ready", "status": "False", "message": message});
        from_value(json!({"metadata": {"name": "a1"}, "status": {"conditions": [condition]}}))
            .unwrap()
    }

    fn warning(component: &str, reason: &str, message: &str) -> Event {
        let object = json!({"kind": "DaemonSet", "name": component, "uid": component});
        from_value(
            json!({"metadata": {}, "involvedObject": object, "reason": reason, "message": message}),
        )
        .unwrap()
    }

    fn explain(pods: &[Pod], evidence: &Evidence) -> Vec<String> {
        let nodes = [unready_node(
            "NetworkPluginNotReady: cni plugin not initialized",
        )];
        let causes = find_causes(
            Suspects {
                pods,
                nodes: &nodes,
            },
            evidence,
        );
        causes.iter().map(Cause::to_string).collect()
    }

    #[test]
    fn the_most_specific_explanation_of_a_pod_is_chosen() {
        let creating = json!({"waiting": {"reason": "ContainerCreating"}});
        let no_mount = warning(AGENTS, "FailedMount", "no mount");

        for (state, warning, log_line, expected) in [
            (&creating, None, None, Some("ContainerCreating")),
            (&creating, Some(no_mount.clone()), None, Some("no mount")),
            (
                &creating,
                Some(warning("other", "FailedMount", "x")),
                None,
                Some("ContainerCreating"),
            ),
            (
                &json!({"waiting": {"message": "no image"}}),
                None,
                None,
                Some("no image"),
            ),
            (
                &json!({"terminated": {"exitCode": 1, "message": "a\nb\n"}}),
                None,
                None,
                Some("b"),
            ),
            (
                &json!({"terminated": {"exitCode": 137}}),
                None,
                None,
                Some("ended with exit code 137"),
            ),
            (
                &json!({"running": {}}),
                None,
                Some("WARN no API"),
                Some("WARN no API"),
            ),
            (&json!({"running": {}}), Some(no_mount.clone()), None, None),
        ] {
            let evidence = Evidence {
                warnings: warning.into_iter().collect(),
                log_lines: log_line
                    .map(|line| (AGENTS.to_owned(), line.to_owned()))
                    .into_iter()
                    .collect(),
            };

            let message = pod_message(&pod(AGENTS, Some(state.clone())), &evidence);
            assert_eq!(message.as_deref(), expected, "{state}");
        }
    }

    #[test]
    fn only_the_first_link_of_the_chain_is_blamed() {
        let failing = || Some(json!({"waiting": {"message": "fails"}}));

        for (apiserver, agent, expected) in [
            (failing(), failing(), "landbridge-apiserver on a1: fails"),
            (None, failing(), "landbridge-agent on a1: fails"),
            (None, None, "node a1: NetworkPluginNotReady"),
        ] {
            let pods = [pod(AGENTS, agent), pod(APISERVER, apiserver)];

            let causes = explain(&pods, &Evidence::default());
            assert!(
                causes.len() == 1 && causes[0].starts_with(expected),
                "{causes:?}"
            );
        }
    }

    #[test]
    fn a_pod_that_does_not_terminate_is_a_cause_unless_it_is_a_proxy() {
        for (component, expected) in [
            (
                APISERVER,
                &["landbridge-apiserver on a1: is still terminating"][..],
            ),
            (PROXY, &[]),
        ] {
            let mut pod = pod(component, None);
            pod.metadata.deletion_timestamp = from_value(json!("2027-01-01T00:00:00Z")).unwrap();

            assert_eq!(explain(&[pod], &Evidence::default()), expected);
        }
    }

    #[test]
    fn pods_that_are_rejected_are_explained_by_their_controller() {
        let evidence = Evidence {
            warnings: vec![warning(
                AGENTS,
                "FailedCreate",
                "violates PodSecurity \"baseline\"",
            )],
            ..Evidence::default()
        };

        let causes = explain(&[], &evidence).concat();
        assert!(
            causes.starts_with("DaemonSet landbridge-agent: violates"),
            "{causes}"
        );
        assert!(causes.ends_with("enforce=privileged"), "{causes}");
    }

    #[test]
    fn known_messages_get_a_next_step() {
        for (message, expected) in [
            (
                "failed to find plugin \"landbridge-cni\" in path [/a/bin /b]",
                "set cni.binPath=/a/bin",
            ),
            (
                "failed to find plugin \"loopback\" in path [/opt/cni/bin]",
                "set cni.binPath=/opt/cni/bin",
            ),
            (
                "Network plugin returns error: cni plugin not initialized",
                "cni.confPath",
            ),
            ("failed with error client error (Connect)", "k8sServiceHost"),
            (
                "No CNI configuration file in /etc/cni/net.d/",
                "cni.confPath",
            ),
            (
                "for volume \"cgroup\" : hostPath type check failed: /c is not a directory",
                "cgroup.hostRoot",
            ),
            ("mkdir /usr/libexec/cni: read-only file system", "writable"),
            (
                "path /run/netns is mounted on / but it is not a shared or slave mount",
                "--make-rshared",
            ),
        ] {
            let advice = advice(message).unwrap_or_default();
            assert!(advice.contains(expected), "{message}: {advice}");
        }
        for message in [
            "0/3 nodes are available",
            "failed to find plugin \"portmap\" in path [/opt/cni/bin]",
            "for volume \"bpf\" : hostPath type check failed: /sys/fs/bpf is not a directory",
        ] {
            assert_eq!(advice(message), None, "{message}");
        }
    }
}
