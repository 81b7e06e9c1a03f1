//! `clusterctl migrate`: moves the nodes of a running cluster from another CNI to Landbridge, and back.
//!
//! ```text
//! cordon ─► drain ─► switch (a label of the node) ─► check ─► restart the pods of DaemonSets ─► uncordon
//! ```
//!
//! All state is in the objects of Kubernetes. So the same command continues after an interruption, and the other direction
//! works from each step on.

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

/// Marks a node that this command has cordoned. Any other cordon stays.
const CORDONED: &str = "landbridge.io/cordoned";

/// The client repeats an eviction that a budget refuses, for minutes. After this time, it counts as refused.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(3);

const POLICIES: &str = "\
Until the migration is finished, these policies hold:
  pods of the former CNI   those that the former CNI enforces
  pods of Landbridge       all, but connections from the world pass and are reported (clusterctl observe --verdict AUDIT).
                           If the former CNI masquerades its pods, they count as the world.";

/// Move the nodes of a running cluster from another CNI to Landbridge, one at a time
///
/// Install Landbridge with migration.enabled=true first. Without a command, it shows how far the migration is, and which
/// policies hold meanwhile.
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
    /// Move nodes back to the former CNI, with the same steps
    Back(Move),
    /// End the migration after the last node, so that all policies hold
    Finish,
}

#[derive(Args, Debug)]
struct Move {
    /// Names of the nodes
    #[arg(value_name = "NODE", required_unless_present = "all")]
    nodes: Vec<String>,
    /// All nodes, one after the other
    #[arg(long, conflicts_with = "nodes")]
    all: bool,
    /// Also evict pods without a controller, which do not come back, and pods with data in an emptyDir
    #[arg(long)]
    force: bool,
    /// Do not check connections, for example because a policy denies them
    #[arg(long)]
    no_check: bool,
    /// Longest time for one node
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

/// A cluster in a migration.
struct Cluster {
    client: Client,
    namespace: String,
    /// Of the pods of Landbridge.
    ranges: Vec<IpPrefix>,
    agents: DaemonSet,
}

impl Cluster {
    async fn find(client: Client, namespace: &str) -> anyhow::Result<Self> {
        let agents = Api::<DaemonSet>::namespaced(client.clone(), namespace)
            .get_opt(AGENTS)
            .await
            .map_err(api_error)?;
        let agents = agents.with_context(|| {
            format!("namespace {namespace} has no Landbridge: install it with migration.enabled=true, or add --namespace")
        })?;
        ensure!(
            agents
                .spec
                .as_ref()
                .and_then(|spec| variable(&spec.template, "LANDBRIDGE_AGENT_MIGRATION"))
                == Some("true"),
            "the cluster is in no migration: migration.enabled is false"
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
            .context("invalid range for pods")?;
        Ok(Self {
            client,
            namespace: namespace.to_owned(),
            ranges,
            agents,
        })
    }

    /// Returns the pods of a node, or of all, except for those of the checks.
    async fn pods(&self, node: Option<&str>) -> anyhow::Result<Vec<Pod>> {
        let listed = ListParams::default().labels(&format!("!{}", check::LABEL));
        let listed = listed.fields(
            &node
                .map(|node| format!("spec.nodeName={node}"))
                .unwrap_or_default(),
        );
        Ok(Api::all(self.client.clone())
            .list(&listed)
            .await
            .map_err(api_error)?
            .items)
    }

    /// Returns the pods that have an address of another network than `to`.
    fn to_move<'a>(&self, pods: &'a [Pod], to: Network) -> impl Iterator<Item = &'a Pod> {
        pods.iter().filter(move |pod| {
            Network::of_pod(pod, &self.ranges).is_some_and(|network| network != to)
        })
    }

    /// Whether no step is left for a node.
    fn is_done(&self, node: &Node, pods: &[Pod], to: Network) -> bool {
        let has_pod = self
            .to_move(pods, to)
            .any(|pod| node_of(pod) == node.metadata.name.as_deref());
        Network::of_node(node) == to && !has_pod && !node.annotations().contains_key(CORDONED)
    }

    async fn show(&self) -> anyhow::Result<()> {
        let (nodes, pods) = (linux_nodes(&self.client).await?, self.pods(None).await?);
        let rows = nodes.iter().map(|node| {
            let count = |to| {
                self.to_move(&pods, to)
                    .filter(|pod| node_of(pod) == node.metadata.name.as_deref())
                    .count()
                    .to_string()
            };
            let network = Network::of_node(node);
            let state = if self.is_done(node, &pods, network) {
                ""
            } else {
                "half moved"
            };
            [
                node.name_any(),
                network.to_string(),
                count(Network::Landbridge),
                count(Network::Former),
                state.to_owned(),
            ]
        });
        print_table(
            ["NODE", "NETWORK", "FORMER PODS", "LANDBRIDGE PODS", "STATE"],
            rows,
        )?;
        let next = nodes
            .iter()
            .find(|node| !self.is_done(node, &pods, Network::Landbridge));
        let next = match (
            nodes
                .iter()
                .find(|node| node.annotations().contains_key(CORDONED)),
            next,
        ) {
            (Some(half), _) => format!("node {0}, or clusterctl migrate back {0}", half.name_any()),
            (None, Some(next)) => format!("node {}", next.name_any()),
            (None, None) => "finish".to_owned(),
        };
        print_line(format_args!(
            "\n{POLICIES}\n\nNext: clusterctl migrate {next}"
        ))
    }

    async fn move_nodes(&self, options: &Move, to: Network) -> anyhow::Result<()> {
        let mut nodes = linux_nodes(&self.client).await?;
        if let Some(unknown) = options
            .nodes
            .iter()
            .find(|name| !nodes.iter().any(|node| node.name_any() == **name))
        {
            bail!("the cluster has no node {unknown}: `clusterctl migrate` lists all");
        }
        let pods = self.pods(None).await?;
        let mut cordoned = nodes
            .iter()
            .filter(|node| node.annotations().contains_key(CORDONED))
            .map(Node::name_any);
        let stuck = cordoned.find(|name| !options.all && !options.nodes.contains(name));
        nodes.sort_by_key(|node| !node.annotations().contains_key(CORDONED));
        nodes.retain(|node| {
            (options.all || options.nodes.contains(&node.name_any()))
                && !self.is_done(node, &pods, to)
        });
        ensure!(
            nodes.is_empty() || to == Network::Former || stuck.is_none(),
            "node {} is half moved: finish that one first, in either direction",
            stuck.unwrap_or_default()
        );
        if nodes.is_empty() {
            print_line(format_args!("{} nothing to do: they use {to}", Mark::Good))?;
        }
        let status = self.agents.status.clone().unwrap_or_default();
        ensure!(
            to == Network::Former || status.number_ready == status.desired_number_scheduled,
            "only {} of {} agents are ready, and pods on the other nodes would not reach moved ones: see clusterctl status",
            status.number_ready,
            status.desired_number_scheduled
        );
        for node in &nodes {
            ensure!(
                is_ready(node),
                "node {} is not ready: repair or delete it",
                node.name_any()
            );
            let on_node = self
                .to_move(&pods, to)
                .filter(|pod| node_of(pod) == node.metadata.name.as_deref());
            let losses: Vec<_> = on_node
                .filter_map(|pod| Some(format!("{} {}", name(pod), pods::loss(pod)?)))
                .collect();
            ensure!(
                options.force || losses.is_empty(),
                "nothing was changed, because on node {}, {}: move these pods yourself, or add --force",
                node.name_any(),
                losses.join(", ")
            );
        }
        for node in &nodes {
            let (name, [again, other]) = (node.name_any(), to.commands());
            self.move_node(&name, options, to).await.with_context(|| {
                format!("node {name} is half moved: repeat `clusterctl migrate {again} {name}`, or use `clusterctl migrate {other} {name}`")
            })?;
        }
        print_line("")?;
        self.show().await
    }

    async fn move_node(&self, node: &str, options: &Move, to: Network) -> anyhow::Result<()> {
        let (nodes, deadline) = (
            Api::<Node>::all(self.client.clone()),
            Instant::now() + *options.timeout,
        );
        let patch = async |patch: Value| {
            nodes
                .patch(node, &PatchParams::default(), &Patch::Merge(patch))
                .await
                .map_err(api_error)
        };
        let say = |step: &str| print_line(format_args!("{} {node}: {step}", Mark::Good));
        let mut current = nodes.get(node).await.map_err(api_error)?;
        if current
            .spec
            .as_ref()
            .is_none_or(|spec| spec.unschedulable != Some(true))
        {
            current = patch(
                json!({"metadata": {"annotations": {CORDONED: "true"}}, "spec": {"unschedulable": true}}),
            )
            .await?;
            say("cordoned")?;
        }
        let healthy = pods::healthy_owners(&self.pods(None).await?);
        let mut owners = self
            .evict(node, to, |pod| !is_of_daemon_set(pod), deadline)
            .await?;
        say("drained")?;
        let label = (to == Network::Landbridge).then_some("true");
        patch(json!({"metadata": {"labels": {MIGRATED_LABEL: label}}})).await?;
        let reached = check::run(self, node, to, !options.no_check, deadline).await?;
        say(&format!("switched to {to}{reached}"))?;
        owners.extend(self.evict(node, to, |_| true, deadline).await?);
        if current.annotations().contains_key(CORDONED) {
            patch(json!({"metadata": {"annotations": {CORDONED: null}}, "spec": {"unschedulable": null}}))
                .await?;
            say("uncordoned")?;
        }
        // Otherwise the next node could take the last ready pod of a service.
        let owners = &owners & &healthy;
        while let Some(late) = pods::first_unready(&self.pods(None).await?, &owners) {
            ensure!(
                Instant::now() < deadline,
                "the new pod {} is not ready in time",
                name(late)
            );
            sleep(2 * POLL_INTERVAL).await;
        }
        say("the new pods are ready")
    }

    /// Evicts the chosen pods that have to move, and waits until they are gone. Returns their controllers.
    async fn evict(
        &self,
        node: &str,
        to: Network,
        is_chosen: fn(&Pod) -> bool,
        deadline: Instant,
    ) -> anyhow::Result<BTreeSet<String>> {
        let (mut owners, mut refused) = (BTreeSet::new(), BTreeSet::new());
        loop {
            let (pods, mut waiting) = (self.pods(Some(node)).await?, None);
            for pod in self.to_move(&pods, to).filter(|pod| is_chosen(pod)) {
                waiting.get_or_insert_with(|| format!("pod {} has not ended in time", name(pod)));
                if pod.metadata.deletion_timestamp.is_some() {
                    continue;
                }
                let api = Api::<Pod>::namespaced(
                    self.client.clone(),
                    &pod.namespace().unwrap_or_default(),
                );
                match timeout(
                    EVICTION_TIMEOUT,
                    api.evict(&pod.name_any(), &EvictParams::default()),
                )
                .await
                {
                    Ok(Ok(_)) => {}
                    Ok(Err(kube::Error::Api(status))) if status.code == 404 => continue,
                    Ok(Err(error)) if !matches!(&error, kube::Error::Api(status) if status.code == 429) =>
                    {
                        return Err(
                            api_error(error).context(format!("cannot evict pod {}", name(pod)))
                        );
                    }
                    _ => {
                        let reason = format!(
                            "pod {} is not evicted; see its budget with kubectl get pdb",
                            name(pod)
                        );
                        if refused.insert(name(pod)) {
                            print_line(format_args!(
                                "{} {node}: waiting, because {reason}",
                                Mark::Warning
                            ))?;
                        }
                        waiting = Some(reason);
                    }
                }
                // Also without a response, it may be gone.
                owners.extend(owner(pod).map(|owner| owner.uid.clone()));
            }
            let Some(waiting) = waiting else {
                return Ok(owners);
            };
            ensure!(Instant::now() < deadline, waiting);
            sleep(2 * POLL_INTERVAL).await;
        }
    }

    async fn finish(&self, target: &Target) -> anyhow::Result<()> {
        let (nodes, pods) = (linux_nodes(&self.client).await?, self.pods(None).await?);
        let left = nodes
            .iter()
            .filter(|node| !self.is_done(node, &pods, Network::Landbridge));
        if let [first, others @ ..] = &left.map(Node::name_any).collect::<Vec<_>>()[..] {
            let more = if others.is_empty() {
                String::new()
            } else {
                format!(", like {} more", others.len())
            };
            bail!("node {first} is not moved{more}: run clusterctl migrate node --all");
        }
        print_line(format_args!(
            "{} all pods of all nodes use Landbridge",
            Mark::Good
        ))?;
        if installation(&self.client, &self.namespace).await?.is_some() {
            let set = vec!["migration.enabled=false".to_owned()];
            let timeout = Duration::from_mins(30).into();
            let settings = Settings {
                set,
                values: Vec::new(),
                dry_run: false,
                wait: true,
                ignore_problems: false,
                timeout,
            };
            deploy(target, &settings, Mode::Upgrade).await?;
            print_line(format_args!(
                "{} the migration is finished, and all policies hold",
                Mark::Good
            ))?;
        } else {
            print_line(
                "Set migration.enabled=false in the values of the chart, and upgrade it. Then all policies hold.",
            )?;
        }
        print_line(
            "Next: remove the former CNI. If you also remove kube-proxy, set kubeProxyReplacement=true afterwards.",
        )
    }
}

fn variable<'a>(pod: &'a PodTemplateSpec, name: &str) -> Option<&'a str> {
    let variables = pod.spec.as_ref()?.containers.first()?.env.as_ref()?;
    variables
        .iter()
        .find(|variable| variable.name == name)?
        .value
        .as_deref()
}
