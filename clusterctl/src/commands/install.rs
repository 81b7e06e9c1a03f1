//! `clusterctl install`, `upgrade` and `uninstall`: manage Landbridge on a Kubernetes cluster.
//!
//! ```text
//! facts of the cluster ─┐
//! installed values ─────┼─► values ─► preflight ─► objects of the chart ─► node checks ─► apply ─► wait
//! --values, --set ──────┘
//! ```
//!
//! Each step can be repeated. After an interruption, the same command finishes the work.

mod chart;
mod diagnosis;
mod distribution;
mod facts;
pub(super) mod from_cilium;
mod migrate;
mod naming;
mod node_checks;
mod objects;
mod pod_network;
mod preflight;
pub(super) mod rollout;
mod template;
mod uninstall;
mod values;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use clap::Args;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{DeleteParams, DynamicObject};
use kube::{Api, Client, ResourceExt};
use landbridge_api::policy_crds::{POLICY_CRDS, lacking_fields};
use landbridge_output::{Mark, eprintln, escaped, print_line};
use serde_json::{Value, json};

use self::chart::{MANAGED_BY_CLUSTERCTL, MANAGED_BY_LABEL};
use self::facts::{Facts, OldPod, VALUES, installation_data};
pub(crate) use self::from_cilium::FromCilium;
pub(crate) use self::migrate::Migrate;
use self::objects::{Change, apply, check_kinds, delete, describe, is_kind};
use self::preflight::RemovableDaemonSet;
use self::rollout::{Goal, SkippedNodes, delete_lost_apiservers, is_stuck, wait_for};
pub(crate) use self::uninstall::Uninstall;
pub(super) use self::values::IMAGE_REPOSITORY;
use self::values::{Normalized, Values};
use crate::client::kubernetes::{Connection, api_error, connect};
use crate::runtime;

/// The cluster, and the namespace for Landbridge.
#[derive(Args, Debug)]
struct Target {
    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
    /// Path to the kubeconfig file [default: KUBECONFIG or ~/.kube/config]
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    /// Namespace that Landbridge runs in
    #[arg(
        long,
        value_name = "NAME",
        default_value = "landbridge-system",
        global = true
    )]
    namespace: String,
}

impl Target {
    async fn connect(&self) -> anyhow::Result<Connection> {
        connect(self.kubeconfig.as_deref(), self.context.as_deref()).await
    }
}

/// Settings of the installation.
#[derive(Args, Debug)]
struct Settings {
    /// Set a Helm chart value (repeatable, or separated by commas). Takes precedence over --values
    ///
    /// `clusterctl install --show-values` lists all values.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// YAML file with Helm chart values (repeatable; later files take precedence)
    #[arg(short = 'f', long, value_name = "FILE")]
    values: Vec<PathBuf>,
    /// Only print the objects that would change
    #[arg(long)]
    dry_run: bool,
    /// Wait until the agents run, all nodes are Ready, and a new pod gets a network
    #[arg(long)]
    wait: bool,
    /// Continue even if the preflight checks find problems, and do not start preflight pods
    #[arg(long)]
    ignore_problems: bool,
    /// Total timeout for the preflight checks and --wait. If it expires during --wait, the rollout
    /// continues in the background
    #[arg(long, value_name = "TIME", default_value = "5m")]
    timeout: humantime::Duration,
}

impl Settings {
    /// Reads the values from `--values` and `--set`, and warns about values that have no effect.
    fn user_values(&self) -> anyhow::Result<Value> {
        let Normalized {
            values,
            without_effect,
        } = values::normalized(values::read(&self.values, &self.set)?)?;
        if !without_effect.is_empty() {
            eprintln!(
                "{} these values have no effect in Landbridge: {}",
                Mark::Warning,
                without_effect.join(", ")
            );
        }
        Ok(values)
    }

    /// Prints the problems that the preflight checks found. Fails if there are any, unless
    /// `--ignore-problems` is set.
    fn fail_on_problems(&self, problems: &[String]) -> anyhow::Result<()> {
        for problem in problems {
            print_line(format_args!("{} {}", Mark::Bad, escaped(problem)))?;
        }
        ensure!(
            problems.is_empty() || self.ignore_problems,
            "nothing was changed; resolve these problems, or add --ignore-problems"
        );
        Ok(())
    }
}

/// Install Landbridge on a Kubernetes cluster
///
/// Landbridge replaces the cluster's CNI and kube-proxy, or runs alongside them (see `migrate`).
/// Run the command again to resume an interrupted installation.
///
/// Before making changes, preflight checks look for other CNIs, kube-proxy, outdated Kubernetes or
/// Linux versions, and node IPs inside the pod CIDR. A short-lived pod on each node then checks the
/// image and the kernel, and looks for conflicting leftovers from other CNIs.
///
/// Afterwards, refer to the cluster by its kubeconfig context in `clusterctl status` and
/// `clusterctl connect`.
#[derive(Args, Debug)]
#[command(after_help = INSTALL_EXAMPLES)]
pub(crate) struct Install {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    settings: Settings,
    /// Print the manifests, for example for Git. Does not connect to the cluster
    #[arg(long, conflicts_with_all = ["dry_run", "wait"])]
    print: bool,
    /// Print all Helm chart values with their descriptions and defaults
    #[arg(long, exclusive = true)]
    show_values: bool,
    /// Delete kube-proxy, aws-node and kindnet first, and restart the pods of the old network afterwards
    ///
    /// All of these pods are restarted at the same time. Other CNIs require manual steps on the
    /// nodes, which the preflight checks describe.
    #[arg(long, requires = "wait", conflicts_with = "dry_run")]
    remove_others: bool,
}

const INSTALL_EXAMPLES: &str = "\
Examples:
  # Install Landbridge on the cluster of the current context
  clusterctl install --wait --set cluster.name=paris

  # Print the manifests. The cluster is not contacted, so specify the Kubernetes API address
  # and the pod CIDR
  clusterctl install --print --set k8sServiceHost=192.0.2.7 \\
    --set ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16}";

/// Upgrade or reconfigure Landbridge on a Kubernetes cluster
///
/// The cluster is upgraded to the version of clusterctl. Values that you do not specify are left
/// unchanged.
///
/// The command runs the same preflight checks as `install`. All nodes pull the new image before any
/// agent restarts.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  clusterctl upgrade --wait --set policyAuditMode=true

  # Rename a cluster that has no peers
  clusterctl upgrade --wait --set cluster.name=rome")]
pub(crate) struct Upgrade {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    settings: Settings,
}

impl Install {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        if self.show_values {
            return print_line(values::defaults().trim_end());
        }
        if self.print {
            let user_values = self.settings.user_values()?;
            return print(&Values::new(&[user_values])?, &self.target.namespace);
        }

        let mode = if self.remove_others {
            Mode::Replace
        } else {
            Mode::Install
        };
        runtime()?.block_on(deploy_and_finish(&self.target, &self.settings, mode))
    }
}

impl Upgrade {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        runtime()?.block_on(deploy_and_finish(
            &self.target,
            &self.settings,
            Mode::Upgrade,
        ))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Install,
    /// Installs Landbridge, and removes other CNIs.
    Replace,
    Upgrade,
}

/// Whether [`deploy`] has changed the name of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Naming {
    Unchanged,
    Renamed,
}

/// Runs [`deploy`]. After a rename, runs it once more, so that later changes restart the apiservers
/// one at a time again.
async fn deploy_and_finish(target: &Target, settings: &Settings, mode: Mode) -> anyhow::Result<()> {
    if deploy(target, settings, mode).await? == Naming::Unchanged {
        return Ok(());
    }

    if settings.wait {
        deploy(target, settings, Mode::Upgrade).await.map(drop)
    } else {
        print_line("when all agents have restarted, finish the rename with `clusterctl upgrade`")
    }
}

/// Installs or upgrades Landbridge: runs the preflight checks, renders the Helm chart, applies its
/// objects, and then handles the pods that still use the previous CNI.
async fn deploy(target: &Target, settings: &Settings, mode: Mode) -> anyhow::Result<Naming> {
    let user_values = settings.user_values()?;
    let Connection { client, server, .. } = target.connect().await?;
    let namespace = &target.namespace;
    let deadline = Instant::now() + *settings.timeout;

    let mut facts = Facts::gather(&client, server, namespace).await?;
    preflight::check_installed(&facts, namespace, settings.ignore_problems)?;
    ensure!(
        mode != Mode::Upgrade || facts.installed.is_some(),
        "clusterctl has not installed Landbridge in namespace {namespace}: use clusterctl install"
    );

    if let Some(name) = facts.distribution.name() {
        print_line(format_args!("detected {name}"))?;
    }

    // The preflight checks must not report the DaemonSets that this command is about to delete.
    let replaced_daemon_sets = if mode == Mode::Replace {
        preflight::removable(&facts)
    } else {
        Vec::new()
    };
    for daemon_set in &replaced_daemon_sets {
        facts.daemon_sets.remove(&daemon_set.name);
    }

    let values = checked_values(&mut facts, user_values, settings, mode)?;

    let mut chart_values = facts.with_replicas(values.clone());
    chart_values.cluster = naming::resolve(
        &client,
        namespace,
        facts.installed.as_ref(),
        &values.cluster,
    )
    .await?;
    let mut objects = all_objects(&values, &chart_values, namespace, &facts.old_pods)?;
    check_kinds(&client, &objects).await?;

    if !settings.dry_run {
        finish_deletion(&client, namespace, deadline).await?;
    }
    if owner(&client, namespace).await? == Owner::User {
        // Remove the managed-by label from the namespace, which is the first object, so that
        // `uninstall` leaves a namespace that the user created in place.
        objects[0].labels_mut().remove(MANAGED_BY_LABEL);
    }

    if !settings.dry_run && !settings.ignore_problems {
        let node_problems = node_checks::problems(&client, &facts, &objects, deadline).await?;
        settings.fail_on_problems(&node_problems)?;
    }

    let rollout = Rollout {
        client: &client,
        namespace,
        dry_run: settings.dry_run,
        deadline,
    };
    if chart_values.shared_crds.enabled {
        rollout.apply_shared_crds().await?;
    }
    rollout
        .apply(
            &objects,
            chart_values.apiserver.replicas,
            &replaced_daemon_sets,
        )
        .await?;
    rollout
        .delete_obsolete(&objects, facts.installed.as_ref())
        .await?;
    if settings.dry_run {
        print_line("nothing was changed (--dry-run)")?;
        return Ok(Naming::Unchanged);
    }

    if settings.wait {
        let skipped_nodes = wait_for(&client, namespace, Goal::Running, deadline).await?;
        // During a migration, the previous CNI may still be responsible for new pods.
        if !values.migration.enabled {
            Box::pin(pod_network::verify(&client, namespace, deadline)).await?;
        }
        print_node_readiness(&skipped_nodes)?;
    }

    if mode == Mode::Replace {
        restart_pods(&client, &facts.old_pods).await?;
    } else if !facts.old_pods.is_empty() {
        print_restart_commands(&facts.old_pods)?;
    }

    Ok(if chart_values.cluster.previous_name.is_empty() {
        Naming::Unchanged
    } else {
        Naming::Renamed
    })
}

/// Merges the chart values detected in the cluster, the installed values and the user's values, and
/// runs the preflight checks on the result. When migrating from another CNI, also clears the list
/// of pods to restart, `facts.old_pods`.
fn checked_values(
    facts: &mut Facts,
    user_values: Value,
    settings: &Settings,
    mode: Mode,
) -> anyhow::Result<Values> {
    let values = Values::new(&[facts.values(), facts.installed_layer(), user_values])?;
    values.check()?;

    let needs_other_cni = values.migration.enabled || values.is_chained();
    ensure!(
        mode != Mode::Replace || !needs_other_cni,
        "--remove-others: these values require the existing CNI; remove the flag"
    );
    if values.migration.enabled {
        // Leave the pods of the previous CNI alone, because `clusterctl migrate` restarts them
        // later.
        facts.old_pods.clear();
    }
    if let Some(installed) = &facts.installed {
        values.check_change(installed)?;
    }

    let problems = if mode == Mode::Upgrade {
        preflight::new_problems(facts, &values)
    } else {
        preflight::problems(facts, &values)
    };
    settings.fail_on_problems(&problems)?;
    Ok(values)
}

/// Prints that the nodes are Ready, and lists as exceptions the nodes that do not respond or that
/// get no agent because of a taint.
fn print_node_readiness(skipped_nodes: &SkippedNodes) -> anyhow::Result<()> {
    let mut exceptions = Vec::new();
    for (nodes, reason) in [
        (&skipped_nodes.lost, "do not respond"),
        (
            &skipped_nodes.without_agent,
            "get no agent because of a taint",
        ),
    ] {
        if !nodes.is_empty() {
            exceptions.push(format!(
                ", except those that {reason}: {}",
                nodes.join(", ")
            ));
        }
    }

    let mark = if exceptions.is_empty() {
        Mark::Good
    } else {
        Mark::Warning
    };
    print_line(format_args!(
        "{mark} all nodes are Ready{}",
        exceptions.concat()
    ))
}

/// Prints the `kubectl` commands that restart the pods whose IP comes from another CNI.
fn print_restart_commands(pods: &[OldPod]) -> anyhow::Result<()> {
    print_line(
        "These pods are older than this installation and need a restart to use Landbridge:",
    )?;
    let mut by_namespace: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for OldPod {
        namespace, name, ..
    } in pods
    {
        by_namespace.entry(namespace).or_default().push(name);
    }
    for (namespace, names) in by_namespace {
        print_line(format_args!(
            "  kubectl delete pod --namespace {namespace} {}",
            names.join(" ")
        ))?;
    }
    Ok(())
}

/// Deletes the pods whose IP comes from another CNI, so that their controllers recreate them. A pod
/// without a controller is only reported.
async fn restart_pods(client: &Client, pods: &[OldPod]) -> anyhow::Result<()> {
    for OldPod {
        namespace, name, ..
    } in pods
    {
        let api = Api::<Pod>::namespaced(client.clone(), namespace);
        let has_controller = api
            .get_opt(name)
            .await
            .map_err(api_error)?
            .is_some_and(|pod| {
                pod.owner_references()
                    .iter()
                    .any(|owner| owner.controller == Some(true))
            });
        if has_controller {
            api.delete_opt(name, &DeleteParams::default())
                .await
                .map_err(api_error)?;
            print_line(format_args!("restarted  Pod {namespace}/{name}"))?;
        } else {
            print_line(format_args!(
                "{} Pod {namespace}/{name} has its address from another CNI, and no controller that would recreate it: recreate it manually",
                Mark::Bad
            ))?;
        }
    }
    Ok(())
}

/// Applies and deletes the Kubernetes objects of a Landbridge installation.
struct Rollout<'a> {
    client: &'a Client,
    namespace: &'a str,
    dry_run: bool,
    deadline: Instant,
}

impl Rollout<'_> {
    /// Applies the Cilium and MCS API CRDs, except for CRDs that another program has installed.
    /// `uninstall` deletes neither these CRDs nor their objects.
    async fn apply_shared_crds(&self) -> anyhow::Result<()> {
        const PART_OF: &str = "app.kubernetes.io/part-of";
        for text in POLICY_CRDS
            .into_iter()
            .chain(chart::LOAD_BALANCER_CRDS)
            .chain(chart::MCS_CRDS)
        {
            let bundled_crd = chart::parse(text)?;
            let existing_crd = objects::get(self.client, &bundled_crd).await?;
            let Some(foreign_crd) = existing_crd
                .filter(|crd| crd.labels().get(PART_OF) != bundled_crd.labels().get(PART_OF))
            else {
                let change = apply(self.client, &bundled_crd, self.dry_run).await?;
                print_line(format_args!("{change:<9}  {}", describe(&bundled_crd)))?;
                continue;
            };

            if let Some(lacking) =
                lacking_fields(&serde_json::to_value(&bundled_crd)?, &foreign_crd.data)
            {
                print_line(format_args!(
                    "{} {}; it belongs to another program, and is kept",
                    Mark::Warning,
                    escaped(&lacking)
                ))?;
            }
        }
        Ok(())
    }

    /// Applies the installation's Kubernetes objects in order. The networking `DaemonSet`s that
    /// Landbridge replaces are deleted as late as possible, right before the agents' `DaemonSet` is
    /// applied.
    async fn apply(
        &self,
        objects: &[DynamicObject],
        replicas: u8,
        replaced_daemon_sets: &[RemovableDaemonSet],
    ) -> anyhow::Result<()> {
        let Self {
            client,
            namespace,
            dry_run,
            ..
        } = *self;
        if !dry_run {
            let include_unready_nodes = false;
            delete_lost_apiservers(client, namespace, include_unready_nodes).await?;
        }

        for object in objects {
            let is_replicated_apiserver = replicas > 1 && is_kind(object, "Deployment");
            if is_replicated_apiserver && !dry_run {
                self.delete_deployment_if_stuck(object).await?;
            }

            if is_kind(object, "DaemonSet") {
                delete_daemon_sets(client, replaced_daemon_sets).await?;
            }

            let change = apply(client, object, dry_run).await?;
            print_line(format_args!("{change:<9}  {}", describe(object)))?;
        }
        Ok(())
    }

    /// Deletes the apiserver Deployment if it has to change but is stuck, so that it can be
    /// recreated. Kubernetes cannot roll out a change while the replicas lack a quorum. The store's
    /// data stays on the nodes.
    async fn delete_deployment_if_stuck(&self, deployment: &DynamicObject) -> anyhow::Result<()> {
        if !is_stuck(self.client, self.namespace).await? {
            return Ok(());
        }

        let dry_run = true;
        if apply(self.client, deployment, dry_run).await? == Change::Changed {
            let include_unready_nodes = true;
            delete_lost_apiservers(self.client, self.namespace, include_unready_nodes).await?;
            delete(self.client, deployment, self.deadline).await?;
        }
        Ok(())
    }

    /// Deletes the Kubernetes objects that the previously `installed` chart values produced, but
    /// that are no longer among the new `objects`.
    async fn delete_obsolete(
        &self,
        objects: &[DynamicObject],
        installed: Option<&Value>,
    ) -> anyhow::Result<()> {
        let is_current =
            |object: &DynamicObject| objects.iter().any(|new| describe(new) == describe(object));
        // Render the Helm chart with the previous values to find the old objects. Ignore errors,
        // because an interrupted installation may have left incomplete values.
        let previous_objects = installed
            .and_then(|installed| Values::new(std::slice::from_ref(installed)).ok())
            .and_then(|values| chart::objects(&values, self.namespace).ok())
            .unwrap_or_default();

        for object in previous_objects.iter().filter(|object| !is_current(object)) {
            if self.dry_run || delete(self.client, object, self.deadline).await? {
                print_line(format_args!("deleted    {}", describe(object)))?;
            }
        }
        Ok(())
    }
}

async fn delete_daemon_sets(
    client: &Client,
    daemon_sets: &[RemovableDaemonSet],
) -> anyhow::Result<()> {
    for RemovableDaemonSet { namespace, name } in daemon_sets {
        let api = Api::<DaemonSet>::namespaced(client.clone(), namespace);
        api.delete_opt(name, &DeleteParams::default())
            .await
            .map_err(api_error)?;
        print_line(format_args!("deleted    DaemonSet {namespace}/{name}"))?;
    }
    Ok(())
}

/// Returns all objects of an installation, starting with its namespace.
///
/// `stored_values` are saved in the cluster for later commands. `chart_values` render the chart,
/// and also contain values that each run derives from the cluster, such as the replica count.
fn all_objects(
    stored_values: &Values,
    chart_values: &Values,
    namespace: &str,
    old_pods: &[OldPod],
) -> anyhow::Result<Vec<DynamicObject>> {
    let mut objects = chart::prerequisites(namespace)?;
    objects.push(values_object(stored_values, namespace, old_pods)?);
    objects.extend(chart::objects(chart_values, namespace)?);
    Ok(objects)
}

/// Returns the `ConfigMap` that stores the values of the installation for later commands.
fn values_object(
    values: &Values,
    namespace: &str,
    old_pods: &[OldPod],
) -> anyhow::Result<DynamicObject> {
    let object = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": VALUES, "namespace": namespace, "labels": {"app.kubernetes.io/part-of": "landbridge"}},
        "data": installation_data(values, old_pods)?,
    });
    Ok(serde_json::from_value(object)?)
}

/// Whether `clusterctl` or the user created the namespace in which Landbridge is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    /// The namespace does not exist, or is being deleted.
    None,
    Clusterctl,
    User,
}

async fn owner(client: &Client, namespace: &str) -> anyhow::Result<Owner> {
    let object = Api::<Namespace>::all(client.clone())
        .get_opt(namespace)
        .await
        .map_err(api_error)?;
    let Some(object) = object.filter(|object| object.metadata.deletion_timestamp.is_none()) else {
        return Ok(Owner::None);
    };

    let manager = object.labels().get(MANAGED_BY_LABEL);
    if manager.is_some_and(|manager| manager == MANAGED_BY_CLUSTERCTL) {
        Ok(Owner::Clusterctl)
    } else {
        Ok(Owner::User)
    }
}

/// Waits until a terminating namespace is gone, because Kubernetes creates no objects in it.
async fn finish_deletion(
    client: &Client,
    namespace: &str,
    deadline: Instant,
) -> anyhow::Result<()> {
    let object = Api::<Namespace>::all(client.clone())
        .get_opt(namespace)
        .await
        .map_err(api_error)?;
    if object.is_some_and(|object| object.metadata.deletion_timestamp.is_some()) {
        delete(client, &chart::prerequisites(namespace)?[0], deadline).await?;
    }
    Ok(())
}

/// Prints all Kubernetes objects of an installation as YAML documents.
fn print(values: &Values, namespace: &str) -> anyhow::Result<()> {
    values.check()?;
    for object in &all_objects(values, values, namespace, &[])? {
        let yaml = serde_saphyr::to_string(object)
            .with_context(|| format!("cannot print {}", describe(object)))?;
        print_line(format_args!("---\n{}", yaml.trim_end()))?;
    }
    Ok(())
}
