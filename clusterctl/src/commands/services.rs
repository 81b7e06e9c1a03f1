//! `clusterctl services`: lists the services that span clusters, shares them, and sets their weights.

mod at_risk;
pub(crate) mod health;
pub(crate) mod list;
mod measured;
mod publish;

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use clap::{Args, Subcommand};
use futures_util::future::join_all;
use landbridge_api::admin::{GetStatusRequest, SetWeightsRequest, SetWeightsResponse};
use landbridge_output::{Mark, eprintln, escaped, print_line};
use tonic::{Code, Response, Status};

use crate::client::contexts::Contexts;
use crate::client::mesh::{Member, Mesh};
use crate::commands::drain::{millis, time_until};
use crate::terminal::cells::list;
use crate::terminal::completion::services;
use crate::terminal::reading::{Question, Reading};
use crate::{PARTIAL, runtime};

/// How much traffic history the service list covers.
const TRAFFIC_PERIOD: Duration = Duration::from_mins(1);

/// List and manage services that span clusters
///
/// Shows which clusters share a service's backends, and which clusters use them. `2/3` means that 2
/// of 3 backends are healthy. The TRAFFIC column lists the clusters that served new connections in
/// the last 10 s or, if there were none, in the last minute. FAILED and OPEN refer to TCP
/// connections. Arguments of the form NAMESPACE/NAME select services.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, after_help = LIST_EXAMPLES)]
pub(crate) struct Services {
    #[command(subcommand)]
    command: Option<ServicesCommand>,
    /// Also list services that belong to a single cluster
    #[arg(long)]
    all: bool,
    /// Only list services in this namespace
    #[arg(short, long, value_name = "NAMESPACE", conflicts_with = "at_risk")]
    namespace: Option<String>,
    /// Only list services that would lose all healthy backends if one cluster or node failed. The exit code is 3 if there are any
    #[arg(long)]
    at_risk: bool,
    #[command(flatten)]
    reading: Reading,
}

const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl services
  clusterctl services --all -o wide
  clusterctl services shop/cart

  # Which services does the loss of one cluster or node take down?
  clusterctl services --at-risk

  # Let all clusters use the backends of a service
  clusterctl services publish shop/web

  # Move most connections to cluster a
  clusterctl services weight shop/cart a=90 b=10";

#[derive(Debug, Subcommand)]
enum ServicesCommand {
    Weight(Weight),
    Publish(publish::Publish),
    Unpublish(publish::Unpublish),
}

/// Split a service's new connections between clusters by weight
///
/// The weights apply to clients in all clusters that have the service, and override the
/// landbridge.io/weights annotation. Clusters without a weight only receive new connections if the
/// other clusters have no healthy backends.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
struct Weight {
    /// Service whose traffic to shift
    #[arg(value_name = "NAMESPACE/NAME", add = services())]
    service: String,
    /// Weight of each cluster, from 0 to 1000
    #[arg(
        value_name = "CLUSTER=WEIGHT",
        required_unless_present = "reset",
        conflicts_with = "reset"
    )]
    weights: Vec<ClusterWeight>,
    /// Change the weights gradually over this period [default: immediately]
    #[arg(long, value_name = "DURATION", conflicts_with = "reset")]
    over: Option<humantime::Duration>,
    /// Restore the weights configured on the Service
    #[arg(long)]
    reset: bool,
    /// Show how new connections are distributed, until each share is within 5 percentage points of its weight, or Ctrl-C
    #[arg(short, long, conflicts_with = "reset")]
    watch: bool,
    /// Only check whether all clusters accept the weights
    #[arg(long, conflicts_with = "watch")]
    dry_run: bool,
    /// Timeout for connecting to a cluster
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    timeout: humantime::Duration,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  # Move most connections to cluster a within half an hour
  clusterctl services weight shop/cart a=90 b=10 --over 30m

  # Restore the original weights
  clusterctl services weight shop/cart --reset

Exit codes:
  0  success
  1  failure
  5  the clients of some clusters are unchanged";

/// A cluster's load balancing weight, parsed from a `CLUSTER=WEIGHT` command-line argument.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterWeight {
    cluster: String,
    weight: u32,
}

impl FromStr for ClusterWeight {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (cluster, weight) = text
            .rsplit_once('=')
            .ok_or("use CLUSTER=WEIGHT, such as a=90")?;
        let weight = weight
            .parse()
            .map_err(|_| format!("{weight:?} is not a number from 0 to 1000"))?;
        Ok(Self {
            cluster: cluster.to_owned(),
            weight,
        })
    }
}

impl Services {
    pub(crate) fn run(mut self) -> anyhow::Result<ExitCode> {
        match self.command {
            Some(ServicesCommand::Weight(weight)) => weight.run(),
            Some(ServicesCommand::Publish(publish)) => publish.run(),
            Some(ServicesCommand::Unpublish(unpublish)) => unpublish.run(),
            None if self.at_risk => at_risk::run(&self.reading, self.all),
            None => self.print_list(),
        }
    }

    /// Prints the services named on the command line, or by default all global services.
    fn print_list(&mut self) -> anyhow::Result<ExitCode> {
        let status = GetStatusRequest {
            without_paths: true,
            without_services: false,
        };
        let question = Question {
            status,
            traffic: TRAFFIC_PERIOD,
        };

        let requested_names = self.reading.take_services();
        let is_selected = |name: &str, is_global: bool| {
            let namespace = name.split_once('/').map(|(namespace, _)| namespace);
            let is_listed = if requested_names.is_empty() {
                is_global || self.all
            } else {
                requested_names
                    .iter()
                    .any(|requested_name| requested_name == name)
            };
            is_listed && (self.namespace.is_none() || self.namespace.as_deref() == namespace)
        };
        let empty_message = if requested_names.is_empty() {
            "no global services found; `--all` also lists cluster-local services"
        } else {
            "no cluster has such a service"
        };
        self.reading.list(question, empty_message, |answers| {
            list::listing(answers, is_selected)
        })
    }
}

impl Weight {
    /// Checks that each cluster is named only once, then changes the service's weights.
    fn run(self) -> anyhow::Result<ExitCode> {
        let names: Vec<String> = self
            .weights
            .iter()
            .map(|weight| weight.cluster.clone())
            .collect();
        for (index, name) in names.iter().enumerate() {
            if names[..index].contains(name) {
                bail!("cluster {name} has two weights: name each cluster once");
            }
        }

        runtime()?.block_on(self.change_weights(&names))
    }

    /// Sets the service's weights in every cluster that has the service. A dry run comes first, so
    /// that nothing changes if any cluster rejects the weights.
    async fn change_weights(&self, cluster_names: &[String]) -> anyhow::Result<ExitCode> {
        let mut mesh = Mesh::open(&self.contexts, cluster_names, *self.timeout).await;
        let weights = self
            .weights
            .iter()
            .map(|weight| (mesh.own_name(&weight.cluster), weight.weight));
        let weights: BTreeMap<_, _> = weights.collect();
        let request = SetWeightsRequest {
            service: self.service.clone(),
            weights: weights.clone().into_iter().collect(),
            over_millis: millis(self.over),
            dry_run: false,
        };

        let (members, unavailable_errors) =
            Self::check(&mesh.members, &mesh.unreachable, &request).await?;
        mesh.unreachable.extend(unavailable_errors);
        if self.dry_run {
            let names = list(members.iter().map(|member| escaped(&member.name)));
            print_line(format_args!(
                "{} clients in {names} can get these weights; nothing has changed",
                Mark::Good
            ))?;
            return Ok(report_unchanged(&mesh));
        }

        let WeightUpdate {
            updated_clusters,
            errors,
            replaced,
            complete_millis,
        } = WeightUpdate::send(&members, &request).await;
        mesh.unreachable.extend(errors);
        if updated_clusters.is_empty() {
            // The command has failed, whichever clusters are reported.
            let _ = report_unchanged(&mesh);
            return Ok(ExitCode::FAILURE);
        }

        self.print(&updated_clusters, &replaced, complete_millis)?;
        if self.watch {
            let ramp_end = u64::try_from(complete_millis)
                .map_or(SystemTime::UNIX_EPOCH, |millis| {
                    SystemTime::UNIX_EPOCH + Duration::from_millis(millis)
                });
            measured::watch(&mesh, &self.service, &weights, ramp_end).await?;
        }
        Ok(report_unchanged(&mesh))
    }

    /// Validates the weights with a dry run in all clusters. Returns the clusters that have the
    /// service, and the errors of clusters whose store is unavailable. These errors are not fatal,
    /// because weights are needed most while a cluster is in trouble.
    async fn check<'a>(
        all_members: &'a [Member],
        unreachable: &[anyhow::Error],
        request: &SetWeightsRequest,
    ) -> anyhow::Result<(Vec<&'a Member>, Vec<anyhow::Error>)> {
        let all_members: Vec<_> = all_members.iter().collect();
        let responses = set_weights(
            &all_members,
            &SetWeightsRequest {
                dry_run: true,
                ..request.clone()
            },
        )
        .await;

        let mut members = Vec::new();
        let mut unavailable_errors = Vec::new();
        let mut skip_reasons = Vec::new();
        for (member, response) in all_members.into_iter().zip(responses) {
            match response {
                Ok(_) => members.push(member),
                // Skip a cluster that lacks the service. A missing service is an error only if
                // there is no other cluster in which the weights can be set.
                Err(status) if status.code() == Code::FailedPrecondition => {
                    skip_reasons.push(member.cluster.error(&status).to_string());
                }
                Err(status)
                    if [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled]
                        .contains(&status.code()) =>
                {
                    unavailable_errors.push(member.cluster.error(&status));
                }
                Err(status) => {
                    return Err(member.cluster.error(&status).context("nothing has changed"));
                }
            }
        }

        if members.is_empty() {
            skip_reasons.extend(
                unreachable
                    .iter()
                    .chain(&unavailable_errors)
                    .map(|error| format!("{error:#}")),
            );
            bail!("{}", skip_reasons.join("\n"));
        }
        Ok((members, unavailable_errors))
    }

    /// Prints the new weights, and the command that restores the `replaced` weights.
    fn print(
        &self,
        clusters: &[String],
        replaced: &HashMap<String, u32>,
        complete_millis: i64,
    ) -> anyhow::Result<()> {
        let mark = Mark::Good;
        let service = escaped(&self.service);
        let clients = format!("clients in {}", clusters.join(", "));
        if self.reset {
            print_line(format_args!(
                "{mark} {clients} use the weights of the Service {service} again"
            ))?;
        } else {
            let within = time_until(complete_millis).map_or_default(|time_left| {
                format!(", within {}", humantime::format_duration(time_left))
            });
            let weights = self
                .weights
                .iter()
                .map(|weight| (weight.cluster.clone(), weight.weight))
                .collect();
            let shares = shares(&weights);
            print_line(format_args!(
                "{mark} {clients} distribute new connections to {service}: {shares}{within}"
            ))?;
        }

        self.print_undo_command(replaced)
    }

    /// Prints the command that restores the service's previous weights, if there is a change to undo.
    fn print_undo_command(&self, replaced: &HashMap<String, u32>) -> anyhow::Result<()> {
        let service = escaped(&self.service);
        let previous_weights: BTreeMap<_, _> = replaced.iter().collect();
        let previous_weights: Vec<_> = previous_weights
            .into_iter()
            .map(|(cluster, weight)| format!("{}={weight}", escaped(cluster)))
            .collect();
        match (previous_weights.is_empty(), self.reset) {
            (true, true) => Ok(()),
            (true, false) => print_line(format_args!(
                "  Undo: clusterctl services weight {service} --reset"
            )),
            (false, _) => print_line(format_args!(
                "  Undo: clusterctl services weight {service} {}",
                previous_weights.join(" ")
            )),
        }
    }
}

/// The combined result of setting a service's weights in several clusters.
#[derive(Default)]
struct WeightUpdate {
    updated_clusters: Vec<String>,
    errors: Vec<anyhow::Error>,
    /// The service's previous weights, keyed by cluster name.
    replaced: HashMap<String, u32>,
    /// The time at which all clusters will have finished gradually shifting traffic to the new
    /// weights, as Unix time in milliseconds.
    complete_millis: i64,
}

impl WeightUpdate {
    async fn send(members: &[&Member], request: &SetWeightsRequest) -> Self {
        let mut update = Self::default();
        for (member, response) in members.iter().zip(set_weights(members, request).await) {
            match response {
                Ok(response) => {
                    update.complete_millis = update.complete_millis.max(response.complete_millis);
                    update.replaced.extend(response.replaced);
                    update.updated_clusters.push(escaped(&member.name));
                }
                Err(status) => update.errors.push(member.cluster.error(&status)),
            }
        }
        update
    }
}

/// Sends a service's weights to several clusters concurrently. Returns the results in the order of
/// `members`.
async fn set_weights(
    members: &[&Member],
    request: &SetWeightsRequest,
) -> Vec<Result<SetWeightsResponse, Status>> {
    let call = async |member: &&Member| {
        member
            .cluster
            .api
            .clone()
            .set_weights(request.clone())
            .await
            .map(Response::into_inner)
    };
    join_all(members.iter().map(call)).await
}

/// Reports the clusters in which the service weights were not changed, because the clusters are
/// unreachable or unknown. Returns the exit code.
fn report_unchanged(mesh: &Mesh) -> ExitCode {
    for error in &mesh.unreachable {
        eprintln!("{} its clients are unchanged: {error:#}", Mark::Bad);
    }

    let is_member = |name: &&String| mesh.members.iter().any(|member| member.name == **name);
    let peers = mesh.members.iter().flat_map(|member| &member.peers);
    let mut unknown_peers: Vec<&String> = peers.filter(|peer| !is_member(peer)).collect();
    unknown_peers.sort_unstable();
    unknown_peers.dedup();
    if mesh.unreachable.is_empty() {
        for name in &unknown_peers {
            let name = escaped(name);
            eprintln!(
                "{} clients in cluster {name} are unchanged, because clusterctl does not know it: run the command with \
                 a configuration that has it",
                Mark::Bad
            );
        }
    }

    let is_complete = unknown_peers.is_empty() && mesh.unreachable.is_empty();
    if is_complete {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(PARTIAL)
    }
}

/// Formats per-cluster weights or connection counts as percentages of their sum, such as
/// `a 90 %, b 10 %`. Returns `-` for an empty map.
pub(crate) fn shares<T: Copy + Into<u64>>(counts: &BTreeMap<String, T>) -> String {
    let sum = counts
        .values()
        .map(|count| -> u64 { (*count).into() })
        .sum::<u64>();
    let share = |count: u64| (count * 100 + sum / 2) / sum.max(1);
    list(
        counts
            .iter()
            .map(|(cluster, count)| format!("{} {} %", escaped(cluster), share((*count).into()))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_shown_as_percentages() {
        let weights = |pairs: &[(&str, u32)]| {
            pairs
                .iter()
                .map(|(name, weight)| ((*name).to_owned(), *weight))
                .collect()
        };
        assert_eq!(shares(&weights(&[("a", 90), ("b", 10)])), "a 90 %, b 10 %");
        assert_eq!(
            shares(&weights(&[("a", 1), ("b", 2), ("c", 0)])),
            "a 33 %, b 67 %, c 0 %"
        );
    }

    #[test]
    fn the_name_of_a_cluster_may_contain_an_equals_sign() {
        let parsed: ClusterWeight = "x=y=7".parse().unwrap();
        assert_eq!(
            parsed,
            ClusterWeight {
                cluster: "x=y".to_owned(),
                weight: 7
            }
        );
        assert!("a".parse::<ClusterWeight>().is_err() && "a=-1".parse::<ClusterWeight>().is_err());
    }
}
