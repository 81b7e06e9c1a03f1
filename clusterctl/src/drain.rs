//! `clusterctl drain` and `clusterctl undrain`: take a part of the mesh out of service, and return it.

mod progress;

use std::fmt;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use clap::Args;
use landbridge_apiserver_api::v1::DrainRequest;
use landbridge_output::{Mark, eprintln, escaped, print_line};
use tonic::Code;

use crate::completion::{clusters, services};
use crate::contexts::Contexts;
use crate::mesh::{Member, Mesh};
use crate::{PARTIAL, REFUSED, runtime};

/// Take a cluster, a node or a service out of service
///
/// New connections go to the backends of other clusters and nodes. Open connections and pods stay. This lasts until
/// `undrain`, also after restarts.
///
/// If a service has healthy backends only there, the command refuses. With --force, such a service continues to use them.
#[derive(Args, Debug)]
#[command(after_help = DRAIN_EXAMPLES)]
pub(crate) struct Drain {
    #[command(flatten)]
    target: Target,
    /// Move new connections gradually, over this time [default: at once]
    #[arg(long, value_name = "DURATION")]
    over: Option<humantime::Duration>,
    /// Wait until there are no new connections, and print the progress. Ctrl-C ends the command, not the drain
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Drain also if services have no healthy backend elsewhere
    #[arg(long)]
    force: bool,
    /// Only check whether services would lose their last healthy backends
    #[arg(long)]
    dry_run: bool,
}

const DRAIN_EXAMPLES: &str = "\
Examples:
  # Take cluster b out of service within 5 minutes, for example before an upgrade
  clusterctl drain b --over 5m --wait
  clusterctl undrain b

  # One node of it, or one service
  clusterctl drain b/node1
  clusterctl drain b --service shop/cart

  # Cluster b is down: keep the clients of cluster a away from it, also when it returns
  clusterctl drain b --from a

Exit codes:
  0  success
  1  failure
  6  refused, because services have no healthy backend elsewhere";

/// Send new connections to a drained cluster, node or service again
#[derive(Args, Debug)]
#[command(after_help = UNDRAIN_EXAMPLES)]
pub(crate) struct Undrain {
    #[command(flatten)]
    target: Target,
    /// Return gradually, over this time [default: at once]
    #[arg(long, value_name = "DURATION")]
    over: Option<humantime::Duration>,
}

const UNDRAIN_EXAMPLES: &str = "\
Examples:
  # Return cluster b to service, gently, because its caches are empty
  clusterctl undrain b --over 10m

Exit codes:
  0  success
  1  failure
  5  some clusters did not respond";

/// What the commands change.
#[derive(Args, Clone, Debug)]
struct Target {
    /// A cluster, or one of its nodes
    #[arg(value_name = "CLUSTER[/NODE]", add = clusters())]
    name: String,
    /// Only this service in the cluster
    #[arg(long, value_name = "NAMESPACE/NAME", add = services())]
    service: Option<String>,
    /// Change only the clients in these clusters. This works also if CLUSTER is down [default: all clusters]
    #[arg(long, value_name = "CLUSTERS", value_delimiter = ',')]
    from: Vec<String>,
    /// Longest wait for a cluster
    #[arg(long, default_value = "3s", value_name = "DURATION")]
    timeout: humantime::Duration,
    #[command(flatten)]
    contexts: Contexts,
}

impl Drain {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let part = self.target.part()?;
        let request = DrainRequest {
            force: self.force,
            dry_run: self.dry_run,
            over_millis: millis(self.over),
            ..part.request()
        };
        runtime()?.block_on(async {
            if self.target.from.is_empty() {
                let context = self.target.contexts.find(&part.cluster)?;
                let mut owner = match Member::open(context).await {
                    Ok(owner) => owner,
                    Err(error) => bail!("{error:#}\n{}", self.target.advice(&part).await),
                };
                return self.drain(&part, &mut owner, request).await;
            }
            let mesh = Mesh::open(&self.target.contexts, &self.target.clusters(), *self.target.timeout).await;
            let peer = mesh.own_name(&part.cluster);
            let mut outcome = ExitCode::SUCCESS;
            for name in &self.target.from {
                let mut client = Member::open(self.target.contexts.find(name)?).await?;
                let request = DrainRequest { peer: peer.clone(), ..request.clone() };
                let done = self.drain(&part, &mut client, request).await?;
                if done != ExitCode::SUCCESS {
                    outcome = done;
                }
            }
            Ok(outcome)
        })
    }

    async fn drain(
        &self,
        part: &Part,
        member: &mut Member,
        request: DrainRequest,
    ) -> anyhow::Result<ExitCode> {
        let clients = (!request.peer.is_empty()).then(|| member.name.clone());
        let drained = if request.peer.is_empty() { member.name.clone() } else { request.peer.clone() };
        let response = member.cluster.api.drain(request).await;
        let response = response.map_err(|status| member.cluster.error(&status))?.into_inner();
        let of_clients = clients.map(|name| format!(" from cluster {}", escaped(&name))).unwrap_or_default();
        if !response.last_backends.is_empty() {
            let services: Vec<_> = response.last_backends.iter().map(|name| escaped(name)).collect();
            eprintln!(
                "{} nothing has changed: {part} has the last healthy backends of {}; start others elsewhere, or use --force",
                Mark::Bad,
                services.join(", ")
            );
            return Ok(ExitCode::from(REFUSED));
        }
        if self.dry_run {
            print_line(format_args!("{} {part} can be drained: services have other backends", Mark::Good))?;
            return Ok(ExitCode::SUCCESS);
        }
        let left = time_until(response.complete_millis).map(humantime::format_duration);
        let is_gradual = left.is_some();
        let again = if response.changed { "" } else { ", as before" };
        match left {
            None => {
                print_line(format_args!("{} {part} gets no new connections{of_clients}{again}", Mark::Good))?;
            }
            Some(left) => print_line(format_args!(
                "{} {part} gets fewer new connections{of_clients}, and none in {left}{again}",
                Mark::Good
            ))?,
        }
        print_line(format_args!("  Progress: clusterctl status    Undo: {}", self.target.undo()))?;
        if self.wait && is_gradual {
            progress::wait(part, &drained, member).await?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Undrain {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let part = self.target.part()?;
        let request = DrainRequest { undrain: true, over_millis: millis(self.over), ..part.request() };
        runtime()?.block_on(async {
            let mesh = Mesh::open(&self.target.contexts, &self.target.clusters(), *self.target.timeout).await;
            let owner = mesh.own_name(&part.cluster);
            let is_wanted = |member: &Member| {
                let mut from = self.target.from.iter();
                self.target.from.is_empty() || from.any(|name| mesh.own_name(name) == member.name)
            };
            let (mut latest, mut has_changed, mut asked) = (None, false, 0);
            for member in mesh.members.iter().filter(|member| is_wanted(member)) {
                let is_owner = member.name == owner;
                if !is_owner && (part.node.is_some() || !member.peers.contains(&owner)) {
                    continue;
                }
                let peer = if is_owner { String::new() } else { owner.clone() };
                let mut api = member.cluster.api.clone();
                let response = match api.drain(DrainRequest { peer, ..request.clone() }).await {
                    Err(status) if status.code() == Code::Unimplemented => continue,
                    response => response.map_err(|status| member.cluster.error(&status))?.into_inner(),
                };
                asked += 1;
                has_changed |= response.changed;
                latest = latest.max(time_until(response.complete_millis));
                for drain in &response.remaining {
                    let other = Part::of(drain);
                    print_line(format_args!("  {other} is still drained: {}", undo_of(drain, &member.name)))?;
                }
            }
            for error in &mesh.unreachable {
                eprintln!("{} {error:#}", Mark::Bad);
            }
            if asked == 0 {
                bail!("no cluster that knows {part} responds; check its name, and run the command again");
            }
            match (has_changed, latest) {
                (false, _) => print_line(format_args!("{} {part} was in service", Mark::Good))?,
                (true, None) => print_line(format_args!("{} {part} is in service again", Mark::Good))?,
                (true, Some(left)) => print_line(format_args!(
                    "{} {part} returns to service within {}",
                    Mark::Good,
                    humantime::format_duration(left)
                ))?,
            }
            let is_complete = mesh.unreachable.is_empty();
            Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::from(PARTIAL) })
        })
    }
}

impl Target {
    /// Splits the target at its last `/`, unless all of it is the name of a cluster.
    fn part(&self) -> anyhow::Result<Part> {
        let target = &self.name;
        let whole = Part { cluster: target.clone(), node: None, service: self.service.clone() };
        match target.rsplit_once('/') {
            Some((cluster, node)) if self.contexts.find(target).is_err() => {
                if self.service.is_some() {
                    bail!("{target} is a node: name either a node or a service");
                }
                Ok(Part { cluster: cluster.to_owned(), node: Some(node.to_owned()), service: None })
            }
            _ => Ok(whole),
        }
    }

    fn clusters(&self) -> Vec<String> {
        let target = self.part().map(|part| part.cluster);
        target.into_iter().chain(self.from.iter().cloned()).collect()
    }

    /// The command that undoes a drain.
    fn undo(&self) -> String {
        let service = self.service.as_ref().map(|service| format!(" --service {service}"));
        let from = (!self.from.is_empty()).then(|| format!(" --from {}", self.from.join(",")));
        format!("clusterctl undrain {}{}{}", self.name, service.unwrap_or_default(), from.unwrap_or_default())
    }

    /// What to do if the cluster to be drained does not respond.
    async fn advice(&self, part: &Part) -> String {
        let mesh = Mesh::open(&self.contexts, &[], *self.timeout).await;
        let others: Vec<_> = mesh.members.iter().map(|member| member.cluster.context.name.as_str()).collect();
        let service =
            self.service.as_ref().map(|service| format!(" --service {service}")).unwrap_or_default();
        if part.node.is_some() || others.is_empty() {
            return "nodes that do not respond get no new connections anyway".to_owned();
        }
        format!(
            "other clusters can still decide to open no new connections to it, also when it returns: \
             clusterctl drain {}{service} --from {}",
            part.cluster,
            others.join(",")
        )
    }
}

/// A cluster, a node or a service in a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    cluster: String,
    node: Option<String>,
    service: Option<String>,
}

impl Part {
    pub(crate) fn of(drain: &landbridge_apiserver_api::v1::DrainStatus) -> Self {
        let given = |text: &String| (!text.is_empty()).then(|| text.clone());
        Self { cluster: drain.cluster.clone(), node: given(&drain.node), service: given(&drain.service) }
    }

    fn request(&self) -> DrainRequest {
        DrainRequest {
            node: self.node.clone().unwrap_or_default(),
            service: self.service.clone().unwrap_or_default(),
            ..DrainRequest::default()
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = escaped(&self.cluster);
        match (&self.node, &self.service) {
            (Some(node), _) => write!(f, "node {cluster}/{}", escaped(node)),
            (None, Some(service)) => write!(f, "service {} in cluster {cluster}", escaped(service)),
            (None, None) => write!(f, "cluster {cluster}"),
        }
    }
}

/// The command that ends a drain. `reported_by` is the cluster whose status has it.
pub(crate) fn undo_of(drain: &landbridge_apiserver_api::v1::DrainStatus, reported_by: &str) -> String {
    let node = if drain.node.is_empty() { String::new() } else { format!("/{}", drain.node) };
    let service =
        if drain.service.is_empty() { String::new() } else { format!(" --service {}", drain.service) };
    let from = if drain.only_here { format!(" --from {reported_by}") } else { String::new() };
    escaped(&format!("clusterctl undrain {}{node}{service}{from}", drain.cluster))
}

pub(crate) fn millis(duration: Option<humantime::Duration>) -> u64 {
    duration.map_or(0, |duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the time from now until a time in milliseconds since 1970, in whole seconds; `None` if it is over.
pub(crate) fn time_until(unix_millis: i64) -> Option<Duration> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let until = Duration::from_millis(u64::try_from(unix_millis).unwrap_or_default());
    let left = until.saturating_sub(now);
    (!left.is_zero())
        .then(|| Duration::from_secs(left.as_millis().div_ceil(1000).try_into().unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_undo_command_names_the_same_part() {
        let drain = landbridge_apiserver_api::v1::DrainStatus {
            cluster: "b".to_owned(),
            service: "shop/cart".to_owned(),
            only_here: true,
            ..Default::default()
        };
        assert_eq!(undo_of(&drain, "a"), "clusterctl undrain b --service shop/cart --from a");
        assert_eq!(Part::of(&drain).to_string(), "service shop/cart in cluster b");
    }
}
