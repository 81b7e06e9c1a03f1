//! `clusterctl migrate`: moves the nodes of a running cluster from another CNI to Landbridge, and back.
//!
//! ```text
//! cordon ─► drain ─► switch (a label of the node) ─► check ─► restart the pods of DaemonSets ─► uncordon
//! ```
//!
//! All state is kept in Kubernetes objects. The same command therefore resumes after an
//! interruption, and a node can be moved back after any step.

mod check;
mod pods;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use kube::api::{EvictParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use landbridge_kvstore_schema::{IpPrefix, MIGRATED_LABEL};
use landbridge_output::{Mark, print_line, print_table};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use self::pods::{Network, is_of_daemon_set, name, node_of, owner};
use super::facts::{AGENTS, installation};
use super::rollout::{POLL_INTERVAL, is_ready, linux_nodes};
use super::{Mode, Settings, Target, deploy};
use crate::client::kubernetes::api_error;
use crate::runtime;

/// The annotation on a node that the migration has cordoned. Only these nodes are uncordoned
/// afterwards, so that a node that someone else cordoned stays cordoned.
const CORDONED: &str = "landbridge.io/cordoned";

/// The time after which an eviction counts as refused. The Kubernetes client would otherwise retry
/// for minutes while a disruption budget blocks the eviction.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for redeploying Landbridge with `migration.enabled=false`, the last step of a
/// migration from another CNI.
const FINISH_TIMEOUT: Duration = Duration::from_mins(30);

const POLICIES: &str = "\
Until the migration is finished, these policies hold:
  pods of the former CNI   those that the former CNI enforces
  pods of Landbridge       all, but connections from the world pass and are reported (clusterctl observe --verdict AUDIT).
                           If the former CNI masquerades its pods, they count as the world.";

/// Migrate a running cluster from another CNI, one node at a time
///
/// Install Landbridge with migration.enabled=true first. Without a subcommand, this shows the
/// progress of the migration and which policies are enforced in the meantime.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  clusterctl migrate node worker-1
  clusterctl migrate back worker-1
  clusterctl migrate node --all
  clusterctl migrate finish")]
pub(crate) struct Migrate {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move nodes to Landbridge: cordon, drain, switch, check, uncordon
    Node(Move),
    /// Move nodes back to the previous CNI, using the same steps
    Back(Move),
    /// Complete the migration after the last node, so that all policies are enforced
    Finish,
}

#[derive(Args, Debug)]
struct Move {
    /// Names of the nodes
    #[arg(value_name = "NODE", required_unless_present = "all")]
    nodes: Vec<String>,
    /// Migrate all nodes, one at a time
    #[arg(long, conflicts_with = "nodes")]
    all: bool,
    /// Also evict pods without a controller, which are not recreated, and pods with emptyDir data
    #[arg(long)]
    force: bool,
    /// Skip the connectivity check, for example if a policy denies its connections
    #[arg(long)]
    no_check: bool,
    /// Timeout per node
    #[arg(long, value_name = "TIME", default_value = "10m")]
    timeout: humantime::Duration,
}

impl Migrate {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        runtime()?.block_on(async {
            let cluster =
                Cluster::find(self.target.connect().await?.client, &self.target.namespace).await?;
            match &self.command {
                None => cluster.show().await,
                Some(Command::Node(options)) => {
                    cluster.move_nodes(options, Network::Landbridge).await
                }
                Some(Command::Back(options)) => cluster.move_nodes(options, Network::Former).await,
                Some(Command::Finish) => cluster.finish(&self.target).await,
            }
        })
    }
}

/// The result of a request to evict a pod.
enum Eviction {
    Accepted,
    PodIsGone,
    /// A pod disruption budget blocks the eviction, or the eviction request timed out.
    Blocked,
}

/// A cluster that is being migrated between another CNI and Landbridge.
struct Cluster {
    client: Client,
    namespace: String,
    /// The CIDRs from which Landbridge assigns pod IPs.
    ranges: Vec<IpPrefix>,
    agents: DaemonSet,
}

impl Cluster {
    /// Reads the Landbridge installation in `namespace`, and fails unless it is in migration mode.
    async fn find(client: Client, namespace: &str) -> anyhow::Result<Self> {
        let agents = Api::<DaemonSet>::namespaced(client.clone(), namespace)
            .get_opt(AGENTS)
            .await
            .map_err(api_error)?;
        let agents = agents.with_context(|| {
            format!("namespace {namespace} has no Landbridge: install it with migration.enabled=true, or add --namespace")
        })?;

        let migration_flag = agents
            .spec
            .as_ref()
            .and_then(|spec| variable(&spec.template, "LANDBRIDGE_AGENT_MIGRATION"));
        ensure!(
            migration_flag == Some("true"),
            "the cluster is not being migrated: migration.enabled is false"
        );

        let apiservers = Api::<Deployment>::namespaced(client.clone(), namespace)
            .get("landbridge-apiserver")
            .await;
        let apiservers = apiservers.map_err(api_error)?.spec.unwrap_or_default();
        let ranges = variable(&apiservers.template, "LANDBRIDGE_APISERVER_POD_CIDR")
            .unwrap_or_default()
            .split(',');
        let ranges = ranges
            .map(str::parse)
            .collect::<Result<_, _>>()
            .context("invalid pod CIDR")?;

        Ok(Self {
            client,
            namespace: namespace.to_owned(),
            ranges,
            agents,
        })
    }

    /// Lists the pods of one node or of all nodes, except for the pods of the connectivity checks.
    async fn pods(&self, node: Option<&str>) -> anyhow::Result<Vec<Pod>> {
        let params = ListParams::default().labels(&format!("!{}", check::LABEL));
        let params = params.fields(&node.map_or_default(|node| format!("spec.nodeName={node}")));
        Ok(Api::all(self.client.clone())
            .list(&params)
            .await
            .map_err(api_error)?
            .items)
    }

    /// Returns the pods whose IP is not yet from the `destination` network.
    fn to_move<'a>(&self, pods: &'a [Pod], destination: Network) -> impl Iterator<Item = &'a Pod> {
        pods.iter().filter(move |pod| {
            Network::of_pod(pod, &self.ranges).is_some_and(|network| network != destination)
        })
    }

    /// Whether a node and all its pods have been moved completely to the `destination` network.
    fn is_done(&self, node: &Node, pods: &[Pod], destination: Network) -> bool {
        let has_pod = self
            .to_move(pods, destination)
            .any(|pod| node_of(pod) == node.metadata.name.as_deref());
        Network::of_node(node) == destination
            && !has_pod
            && !node.annotations().contains_key(CORDONED)
    }

    /// Prints the migration state of each node, and the next command to run.
    async fn show(&self) -> anyhow::Result<()> {
        let nodes = linux_nodes(&self.client).await?;
        let pods = self.pods(None).await?;

        let rows = nodes.iter().map(|node| {
            let count_to_move = |destination| {
                self.to_move(&pods, destination)
                    .filter(|pod| node_of(pod) == node.metadata.name.as_deref())
                    .count()
                    .to_string()
            };
            // Count the pods on each CNI. The pods on the former CNI are those that would have to
            // move to Landbridge, and vice versa.
            let former_pods = count_to_move(Network::Landbridge);
            let landbridge_pods = count_to_move(Network::Former);

            let network = Network::of_node(node);
            let state = if self.is_done(node, &pods, network) {
                ""
            } else {
                "partially migrated"
            };
            [
                node.name_any(),
                network.to_string(),
                former_pods,
                landbridge_pods,
                state.to_owned(),
            ]
        });
        print_table(
            ["NODE", "NETWORK", "FORMER PODS", "LANDBRIDGE PODS", "STATE"],
            rows,
        )?;

        let pending_node = nodes
            .iter()
            .find(|node| !self.is_done(node, &pods, Network::Landbridge));
        let partly_migrated_node = nodes
            .iter()
            .find(|node| node.annotations().contains_key(CORDONED));
        let next_command = match (partly_migrated_node, pending_node) {
            (Some(node), _) => format!("node {0}, or clusterctl migrate back {0}", node.name_any()),
            (None, Some(node)) => format!("node {}", node.name_any()),
            (None, None) => "finish".to_owned(),
        };
        print_line(format_args!(
            "\n{POLICIES}\n\nNext: clusterctl migrate {next_command}"
        ))
    }

    /// Migrates the selected nodes to the `destination` CNI one at a time. A node that an
    /// interrupted run left cordoned ("partially migrated") goes first.
    async fn move_nodes(&self, options: &Move, destination: Network) -> anyhow::Result<()> {
        let mut nodes = linux_nodes(&self.client).await?;
        if let Some(unknown) = options
            .nodes
            .iter()
            .find(|name| !nodes.iter().any(|node| node.name_any() == **name))
        {
            bail!("the cluster has no node {unknown}: `clusterctl migrate` lists all");
        }

        let pods = self.pods(None).await?;
        let is_selected = |node: &Node| options.all || options.nodes.contains(&node.name_any());
        let is_partly_migrated = |node: &Node| node.annotations().contains_key(CORDONED);
        let stuck_node = nodes
            .iter()
            .find(|node| is_partly_migrated(node) && !is_selected(node))
            .map(Node::name_any);

        nodes.sort_by_key(|node| !is_partly_migrated(node));
        nodes.retain(|node| is_selected(node) && !self.is_done(node, &pods, destination));

        // Do not move more nodes to Landbridge while another node's migration is unfinished. Moving
        // nodes back to the former CNI is always allowed.
        ensure!(
            nodes.is_empty() || destination == Network::Former || stuck_node.is_none(),
            "node {} is partially migrated: finish that one first, in either direction",
            stuck_node.unwrap_or_default()
        );
        if nodes.is_empty() {
            print_line(format_args!(
                "{} nothing to do: they use {destination}",
                Mark::Good
            ))?;
        }
        self.check_movable(&nodes, &pods, options, destination)?;

        let retry = destination.subcommand();
        let undo = destination.opposite().subcommand();
        for node in &nodes {
            let name = node.name_any();
            self.move_node(&name, options, destination)
                .await
                .with_context(|| {
                    format!(
                        "node {name} is partially migrated: repeat `clusterctl migrate {retry} {name}`, \
                         or use `clusterctl migrate {undo} {name}`"
                    )
                })?;
        }

        print_line("")?;
        self.show().await
    }

    /// Checks that the agents and the nodes are ready, and that draining would lose no pod or data.
    fn check_movable(
        &self,
        nodes: &[Node],
        pods: &[Pod],
        options: &Move,
        destination: Network,
    ) -> anyhow::Result<()> {
        let status = self.agents.status.clone().unwrap_or_default();
        ensure!(
            destination == Network::Former
                || status.number_ready == status.desired_number_scheduled,
            "only {} of {} agents are ready, and pods on the other nodes would not reach migrated pods: see clusterctl status",
            status.number_ready,
            status.desired_number_scheduled
        );

        for node in nodes {
            ensure!(
                is_ready(node),
                "node {} is not ready: repair or delete it",
                node.name_any()
            );
            let pods_on_node = self
                .to_move(pods, destination)
                .filter(|pod| node_of(pod) == node.metadata.name.as_deref());
            let losses: Vec<_> = pods_on_node
                .filter_map(|pod| Some(format!("{} {}", name(pod), pods::loss(pod)?)))
                .collect();
            ensure!(
                options.force || losses.is_empty(),
                "nothing was changed, because on node {}, {}: move these pods yourself, or add --force",
                node.name_any(),
                losses.join(", ")
            );
        }

        Ok(())
    }

    /// Migrates one node to the `destination` CNI: cordons and drains the node, switches its CNI,
    /// checks its connectivity, uncordons it, and waits for the evicted pods to be replaced.
    async fn move_node(
        &self,
        node: &str,
        options: &Move,
        destination: Network,
    ) -> anyhow::Result<()> {
        let nodes = Api::<Node>::all(self.client.clone());
        let deadline = Instant::now() + *options.timeout;
        let patch = async |patch: Value| {
            nodes
                .patch(node, &PatchParams::default(), &Patch::Merge(patch))
                .await
                .map_err(api_error)
        };
        let print_step = |step: &str| print_line(format_args!("{} {node}: {step}", Mark::Good));

        let mut node_object = nodes.get(node).await.map_err(api_error)?;
        let is_schedulable = node_object
            .spec
            .as_ref()
            .is_none_or(|spec| spec.unschedulable != Some(true));
        if is_schedulable {
            node_object = patch(
                json!({"metadata": {"annotations": {CORDONED: "true"}}, "spec": {"unschedulable": true}}),
            )
            .await?;
            print_step("cordoned")?;
        }

        // Note which workloads are healthy before the drain, so that an already broken workload is
        // not waited for. DaemonSet pods stay for now, because they would restart with the same
        // CNI.
        let healthy_owners = pods::healthy_owners(&self.pods(None).await?);
        let mut owners = self
            .evict(node, destination, |pod| !is_of_daemon_set(pod), deadline)
            .await?;
        print_step("drained")?;

        // A node label selects the CNI for new pods. Patching the label to null removes it.
        let label = (destination == Network::Landbridge).then_some("true");
        patch(json!({"metadata": {"labels": {MIGRATED_LABEL: label}}})).await?;
        let check_summary =
            check::run(self, node, destination, !options.no_check, deadline).await?;
        print_step(&format!("switched to {destination}{check_summary}"))?;

        // Now evict the remaining pods, so that DaemonSets recreate theirs with the new CNI.
        owners.extend(self.evict(node, destination, |_| true, deadline).await?);
        if node_object.annotations().contains_key(CORDONED) {
            patch(json!({"metadata": {"annotations": {CORDONED: null}}, "spec": {"unschedulable": null}}))
                .await?;
            print_step("uncordoned")?;
        }

        // Wait for the replacement pods. Otherwise, draining the next node could evict the last
        // ready pod of a service.
        let awaited_owners = owners.intersection(&healthy_owners).cloned().collect();
        self.wait_for_replacements(&awaited_owners, deadline)
            .await?;
        print_step("the new pods are ready")
    }

    /// Waits until the controllers with the UIDs in `owners` have no unready pods.
    async fn wait_for_replacements(
        &self,
        owners: &BTreeSet<String>,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        while let Some(unready_pod) = pods::first_unready(&self.pods(None).await?, owners) {
            ensure!(
                Instant::now() < deadline,
                "the new pod {} is not ready in time",
                name(unready_pod)
            );
            sleep(2 * POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Evicts the pods on `node` that match `is_chosen` and do not use the `destination` CNI yet,
    /// and waits until they are gone. Blocked evictions are retried until `deadline`. Returns the
    /// UIDs of the pods' controllers.
    async fn evict(
        &self,
        node: &str,
        destination: Network,
        is_chosen: fn(&Pod) -> bool,
        deadline: Instant,
    ) -> anyhow::Result<BTreeSet<String>> {
        let mut owners = BTreeSet::new();
        let mut refused_pods = BTreeSet::new();
        loop {
            let pods = self.pods(Some(node)).await?;
            // Names a pod that is still on the node, for the timeout error. `None` means that all
            // chosen pods are gone.
            let mut wait_reason = None;
            for pod in self
                .to_move(&pods, destination)
                .filter(|pod| is_chosen(pod))
            {
                wait_reason
                    .get_or_insert_with(|| format!("pod {} did not terminate in time", name(pod)));
                if pod.metadata.deletion_timestamp.is_some() {
                    continue;
                }

                match self.request_eviction(pod).await? {
                    Eviction::Accepted => {}
                    Eviction::PodIsGone => continue,
                    Eviction::Blocked => {
                        let reason = format!(
                            "pod {} is not evicted; see its budget with kubectl get pdb",
                            name(pod)
                        );
                        if refused_pods.insert(name(pod)) {
                            print_line(format_args!(
                                "{} {node}: waiting, because {reason}",
                                Mark::Warning
                            ))?;
                        }
                        wait_reason = Some(reason);
                    }
                }

                // Record the pod's controller even if the eviction seemed blocked, because a
                // request that timed out may still have evicted the pod.
                owners.extend(owner(pod).map(|owner| owner.uid.clone()));
            }

            let Some(wait_reason) = wait_reason else {
                return Ok(owners);
            };
            ensure!(Instant::now() < deadline, wait_reason);
            sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// Asks the Kubernetes API once to evict a pod.
    async fn request_eviction(&self, pod: &Pod) -> anyhow::Result<Eviction> {
        const NOT_FOUND: u16 = 404;
        const TOO_MANY_REQUESTS: u16 = 429;

        let api = Api::<Pod>::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
        let pod_name = pod.name_any();
        let params = EvictParams::default();
        let Ok(response) = timeout(EVICTION_TIMEOUT, api.evict(&pod_name, &params)).await else {
            return Ok(Eviction::Blocked);
        };

        match response {
            Ok(_) => Ok(Eviction::Accepted),
            Err(kube::Error::Api(status)) if status.code == NOT_FOUND => Ok(Eviction::PodIsGone),
            Err(kube::Error::Api(status)) if status.code == TOO_MANY_REQUESTS => {
                Ok(Eviction::Blocked)
            }
            Err(error) => Err(api_error(error).context(format!("cannot evict pod {}", name(pod)))),
        }
    }

    /// Checks that all nodes use Landbridge, and turns off `migration.enabled`. If `clusterctl` did
    /// not install Landbridge, tells the user to change that chart value instead.
    async fn finish(&self, target: &Target) -> anyhow::Result<()> {
        let nodes = linux_nodes(&self.client).await?;
        let pods = self.pods(None).await?;
        let pending_nodes = nodes
            .iter()
            .filter(|node| !self.is_done(node, &pods, Network::Landbridge));
        if let [first, others @ ..] = &pending_nodes.map(Node::name_any).collect::<Vec<_>>()[..] {
            let subject = match others.len() {
                0 => format!("node {first} is"),
                count => format!("node {first} and {count} more are"),
            };
            bail!("{subject} not migrated yet: run clusterctl migrate node --all");
        }
        print_line(format_args!(
            "{} all pods of all nodes use Landbridge",
            Mark::Good
        ))?;

        if installation(&self.client, &self.namespace).await?.is_some() {
            let settings = Settings {
                set: vec!["migration.enabled=false".to_owned()],
                values: Vec::new(),
                dry_run: false,
                wait: true,
                ignore_problems: false,
                timeout: FINISH_TIMEOUT.into(),
            };
            Box::pin(deploy(target, &settings, Mode::Upgrade)).await?;
            print_line(format_args!(
                "{} the migration is finished, and all policies are enforced",
                Mark::Good
            ))?;
        } else {
            print_line(
                "Set migration.enabled=false in the values of the chart, and upgrade it. All policies are then enforced.",
            )?;
        }
        print_line(
            "Next: remove the former CNI. If you also remove kube-proxy, set kubeProxyReplacement=true afterwards.",
        )
    }
}

/// Returns the value of an environment variable of the pod's first container.
fn variable<'a>(pod: &'a PodTemplateSpec, name: &str) -> Option<&'a str> {
    let variables = pod.spec.as_ref()?.containers.first()?.env.as_ref()?;
    variables
        .iter()
        .find(|variable| variable.name == name)?
        .value
        .as_deref()
}
