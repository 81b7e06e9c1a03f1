//! `clusterctl drain` and `clusterctl undrain`: take a cluster, node or service out of service, and
//! put it back.

mod external_clients;
pub(crate) mod progress;

use std::cmp;
use std::collections::BTreeSet;
use std::env;
use std::fmt;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use landbridge_api::admin::{DrainRequest, DrainResponse, DrainStatus};
use landbridge_output::{API_VERSION, Format, Mark, eprintln, escaped, print_line};
use serde::Serialize;
use tonic::Code;

use self::progress::{Wait, Watched};
use crate::client::contexts::Contexts;
use crate::client::mesh::{Member, Mesh};
use crate::terminal::cells::names;
use crate::terminal::completion::{clusters, services};
use crate::{PARTIAL, REFUSED, TIMED_OUT, runtime};

/// The exit code for a drain that did not start, was undone, or whose state is unknown.
const FAILED: u8 = 1;

/// Take a cluster, a node or a service out of service
///
/// New connections go to backends in other clusters or on other nodes. Open connections and pods
/// are not affected. The drain persists across restarts until you run `undrain`.
///
/// The command refuses to drain the last healthy backends available to the clients of any cluster.
/// With --force, it lists the affected services, which refuse new connections until they have other
/// backends.
#[derive(Args, Debug)]
#[command(after_help = DRAIN_EXAMPLES)]
pub(crate) struct Drain {
    #[command(flatten)]
    target: Target,
    /// Shift new connections away gradually over this period [default: immediately]
    #[arg(long, value_name = "DURATION")]
    over: Option<humantime::Duration>,
    /// Reason for the drain, shown in `clusterctl status` and visible to connected clusters
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    wait: Wait,
    /// Reset connections that are still open this long after the drain has completed
    #[arg(long, value_name = "DURATION", conflicts_with = "from")]
    close_after: Option<humantime::Duration>,
    /// Spread the connection resets over this period
    #[arg(
        long,
        default_value = "10s",
        value_name = "DURATION",
        requires = "close_after"
    )]
    close_over: humantime::Duration,
    /// Drain even the last healthy backends of a service, which then refuses new connections
    #[arg(long)]
    force: bool,
    /// Only check whether services would lose their last healthy backends
    #[arg(long, conflicts_with_all = ["confirmed", "idle"])]
    dry_run: bool,
    /// Output format. Formats other than `table` print the drain at the end, and send all messages
    /// to standard error
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

const DRAIN_EXAMPLES: &str = "\
Examples:
  # Take cluster b out of service within 5 minutes, for example before an upgrade
  clusterctl drain b --over 5m --wait --reason 'upgrade to 1.37'
  clusterctl undrain b

  # Also wait for open connections, and close those that are left after 10 minutes
  clusterctl drain b --wait-idle --close-after 10m

  # Drain a single node or service
  clusterctl drain b/node1
  clusterctl drain b --service shop/cart

  # Cluster b is down: keep the clients of cluster a away from it, even after it recovers
  clusterctl drain b --from a

Exit codes:
  0  success; with --wait: every node of every client cluster has confirmed
  1  failure, or another user cancelled the drain
  4  with --wait-idle: connections are still open after --wait-timeout
  5  some clusters are unchanged or were not checked; with --wait: the target may still get new connections
  6  refused, because services have no healthy backend elsewhere";

/// The machine-readable output of `clusterctl drain`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    api_version: &'static str,
    kind: &'static str,
    /// The response of each cluster that received the drain request.
    responses: &'a [DrainResponse],
    /// The last drain status that each cluster reported.
    drains: &'a [DrainStatus],
}

/// Restore traffic to a drained cluster, node or service
#[derive(Args, Debug)]
#[command(after_help = UNDRAIN_EXAMPLES)]
pub(crate) struct Undrain {
    #[command(flatten)]
    target: Target,
    /// Restore traffic gradually over this period [default: immediately]
    #[arg(long, value_name = "DURATION")]
    over: Option<humantime::Duration>,
    /// Only print what would change
    #[arg(long)]
    dry_run: bool,
}

const UNDRAIN_EXAMPLES: &str = "\
Examples:
  # Return cluster b to service gradually, because its caches are cold
  clusterctl undrain b --over 10m

Exit codes:
  0  success
  1  failure, or the target remains drained
  5  some clusters did not respond";

/// What the commands change.
#[derive(Args, Clone, Debug)]
struct Target {
    /// A cluster, or one of its nodes
    #[arg(value_name = "CLUSTER[/NODE]", add = clusters())]
    name: String,
    /// Only apply to this service in the cluster
    #[arg(long, value_name = "NAMESPACE/NAME", add = services())]
    service: Option<String>,
    /// Only apply to clients in these clusters, separated by commas. Works even if CLUSTER is down
    /// [default: all clusters]
    #[arg(long, value_name = "CLUSTERS", value_delimiter = ',')]
    from: Vec<String>,
    /// Timeout for connecting to a cluster. Does not apply to --wait
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    timeout: humantime::Duration,
    #[command(flatten)]
    contexts: Contexts,
}

impl Drain {
    /// Drains the cluster, node or service, and prints the result in the requested output format.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let part = self.target.part()?;
        runtime()?.block_on(async {
            // The request normally goes to the cluster that is being drained. With `--from`, it
            // goes to the client clusters instead, and `peer` names the cluster that they must
            // avoid.
            let (members, peer) = if self.target.from.is_empty() {
                (vec![self.target.owner(&part).await?], String::new())
            } else {
                let (mut mesh, peer) = self.target.clients(&part).await?;
                if let Some(error) = mesh.unreachable.pop() {
                    return Err(error.context("nothing has changed"));
                }
                (mesh.members, peer)
            };

            let request = DrainRequest {
                peer,
                force: self.force,
                dry_run: self.dry_run,
                over_millis: millis(self.over),
                author: author(),
                reason: self.reason.clone().unwrap_or_default(),
                close_after_millis: self.close_after.map(|after| millis(Some(after))),
                close_over_millis: millis(Some(self.close_over)),
                ..part.request()
            };

            let mut responses = Vec::new();
            let mut drains = Vec::new();
            let exit_code = self
                .drain(&part, members, &request, &mut responses, &mut drains)
                .await?;

            let document = Document {
                api_version: API_VERSION,
                kind: "Drain",
                responses: &responses,
                drains: &drains,
            };
            if let Some(text) = self.output.document(&document)? {
                print_line(text)?;
            }
            Ok(ExitCode::from(exit_code))
        })
    }

    /// Validates and starts the drain in each cluster of `members`, and waits for it to take
    /// effect. Returns the exit code, and stores the replies of the clusters in `responses` and
    /// `drains`.
    async fn drain(
        &self,
        part: &Part,
        members: Vec<Member>,
        request: &DrainRequest,
        responses: &mut Vec<DrainResponse>,
        drains: &mut Vec<DrainStatus>,
    ) -> anyhow::Result<u8> {
        // With several clusters, do a dry run in all of them before changing any.
        let first_request = DrainRequest {
            dry_run: request.dry_run || members.len() > 1,
            ..request.clone()
        };
        *responses = try_join_all(
            members
                .iter()
                .map(|member| call(member, first_request.clone())),
        )
        .await?;
        if !may_begin(part, responses, self.force) {
            return Ok(REFUSED);
        }

        // Report a partial success if a connected cluster has not said whether its clients depend
        // on the backends that are being drained.
        let is_fully_checked = responses
            .iter()
            .all(|response| response.unchecked.is_empty());
        let mut exit_code = if is_fully_checked { 0 } else { PARTIAL };
        if self.dry_run {
            // With `--from`, the drained cluster keeps its external clients anyway.
            if request.peer.is_empty() {
                for member in &members {
                    external_clients::predict(member, part).await?;
                }
            }

            let has_other_backends = responses
                .iter()
                .all(|response| response.last_backends.is_empty());
            if is_fully_checked && has_other_backends {
                self.say(format_args!(
                    "{} {part} can be drained: services have other backends",
                    Mark::Good
                ))?;
            }
            return Ok(exit_code);
        }

        // Start the drain everywhere before waiting for any cluster.
        let member_count = members.len();
        let mut started_drains = Vec::new();
        for (member, response) in members.into_iter().zip(responses) {
            // Start the drain if only a dry run has been sent so far. A drain in a single cluster
            // skips the dry run, and has already started.
            if first_request.dry_run {
                match self.start_after_dry_run(&member, request).await {
                    Ok(new_response) => *response = new_response,
                    Err(error) => {
                        let from = client_suffix(&member, request);
                        eprintln!("{} {part} is not drained{from}: {error:#}", Mark::Bad);
                        continue;
                    }
                }
            }

            let watched = Watched {
                part,
                cluster: drained_cluster(&member, request),
                from: client_suffix(&member, request),
                response: &*response,
                output: &self.output,
            };
            started_drains.push((member, watched));
        }

        if started_drains.is_empty() {
            return Ok(FAILED);
        }
        if started_drains.len() < member_count {
            exit_code = PARTIAL;
        }

        for (member, watched) in started_drains {
            let outcome = self.wait.follow(&watched, member).await?;
            drains.extend(outcome.last_status);
            exit_code = worse_exit_code(exit_code, outcome.exit_code);
        }

        self.say(format_args!(
            "  Progress: clusterctl status    Undo: {}",
            self.target.undo()
        ))?;
        Ok(exit_code)
    }

    /// Starts the drain in a cluster that has accepted a dry run. Without `--force`, fails if the
    /// drain target has become a service's last source of healthy backends since the dry run.
    async fn start_after_dry_run(
        &self,
        member: &Member,
        request: &DrainRequest,
    ) -> anyhow::Result<DrainResponse> {
        let response = call(member, request.clone()).await?;
        ensure!(
            self.force || response.last_backends.is_empty(),
            "a service has just lost its other backends"
        );
        Ok(response)
    }

    fn say(&self, line: fmt::Arguments<'_>) -> anyhow::Result<()> {
        say(&self.output, line)
    }
}

/// Returns the more severe of two exit codes. A drain that may still admit new connections is worse
/// than a drain that only has connections left open.
fn worse_exit_code(first: u8, second: u8) -> u8 {
    cmp::max_by_key(first, second, |code| match *code {
        0 => 0,
        TIMED_OUT => 1,
        PARTIAL => 2,
        _ => 3,
    })
}

/// Returns the name of the cluster whose backends a request drains: the peer that the request
/// names, or else the cluster that receives the request.
fn drained_cluster(member: &Member, request: &DrainRequest) -> String {
    if request.peer.is_empty() {
        member.name.clone()
    } else {
        request.peer.clone()
    }
}

/// Returns a message suffix such as " from cluster a" if the drain applies only to the clients in
/// `member`, and an empty string if it applies to all clients.
fn client_suffix(member: &Member, request: &DrainRequest) -> String {
    if request.peer.is_empty() {
        String::new()
    } else {
        format!(" from cluster {}", escaped(&member.name))
    }
}

/// Prints a message to standard output, or to standard error if the output is machine-readable.
fn say(output: &Format, line: fmt::Arguments<'_>) -> anyhow::Result<()> {
    if output.is_for_people() {
        return print_line(line);
    }
    eprintln!("{line}");
    Ok(())
}

/// Reports services that would lose their last healthy backends. Returns whether to proceed.
fn may_begin(part: &Part, responses: &[DrainResponse], force: bool) -> bool {
    let affected_services: BTreeSet<_> = responses
        .iter()
        .flat_map(|response| &response.last_backends)
        .collect();
    let services = affected_services
        .iter()
        .map(|name| escaped(name))
        .collect::<Vec<_>>()
        .join(", ");
    let clusters = responses
        .iter()
        .flat_map(|response| &response.needed_by)
        .map(|user| user.cluster.clone());
    let clients = match names(&clusters.collect()).as_str() {
        // `names` formats an empty list as a dash. Do not mention client clusters in that case.
        "-" => String::new(),
        clusters => format!(" for clients in {clusters}"),
    };

    if !affected_services.is_empty() && !force {
        eprintln!(
            "{} nothing has changed: {part} has the last healthy backends of {services}{clients}; start others elsewhere, wait \
             for other drains, or use --force",
            Mark::Bad
        );
        return false;
    }
    if !affected_services.is_empty() {
        eprintln!(
            "{} {part} has the last healthy backends of {services}{clients}: --force removes them, too",
            Mark::Warning
        );
    }

    for cluster in responses.iter().flat_map(|response| &response.unchecked) {
        eprintln!(
            "{} cluster {name} has not reported whether all its clients can do without {part}: run clusterctl status {name}",
            Mark::Warning,
            name = escaped(cluster)
        );
    }
    true
}

/// Returns the user and host to record as the author of a drain, such as `ann@laptop`.
fn author() -> String {
    let user = ["SUDO_USER", "USER", "LOGNAME"]
        .into_iter()
        .find_map(|name| env::var(name).ok());
    let host = rustix::system::uname();
    format!(
        "{}@{}",
        user.unwrap_or_else(|| rustix::process::getuid().as_raw().to_string()),
        host.nodename().to_string_lossy()
    )
}

async fn call(member: &Member, request: DrainRequest) -> anyhow::Result<DrainResponse> {
    let response = member.cluster.api.clone().drain(request).await;
    Ok(response
        .map_err(|status| member.cluster.error(&status))?
        .into_inner())
}

impl Undrain {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let part = self.target.part()?;
        let request = DrainRequest {
            undrain: true,
            dry_run: self.dry_run,
            over_millis: millis(self.over),
            ..part.request()
        };
        runtime()?.block_on(self.undrain(&part, &request))
    }

    /// Ends the drain of `part` in the cluster that owns it, and in the client clusters that were
    /// told to avoid it with `drain --from`.
    async fn undrain(&self, part: &Part, request: &DrainRequest) -> anyhow::Result<ExitCode> {
        let Target {
            contexts,
            timeout,
            from,
            ..
        } = &self.target;
        let (mut mesh, owner) = if from.is_empty() {
            let mesh = Mesh::open(contexts, std::slice::from_ref(&part.cluster), **timeout).await;
            let owner = mesh.own_name(&part.cluster);
            (mesh, owner)
        } else {
            self.target.clients(part).await?
        };

        let mut responses = Vec::new();
        for member in &mesh.members {
            // An empty `peer` tells a cluster to undrain itself, while a client cluster needs the
            // name of the drained cluster. Undraining a node involves only the node's own cluster.
            let peer = if member.name == owner {
                String::new()
            } else if part.node.is_none() && member.peers.contains(&owner) {
                owner.clone()
            } else {
                continue;
            };
            let request = DrainRequest {
                peer,
                ..request.clone()
            };
            match member.cluster.api.clone().drain(request).await {
                Ok(response) => responses.push((member.name.as_str(), response.into_inner())),
                // Older apiservers do not support drains, so they have nothing to undo.
                Err(status) if status.code() == Code::Unimplemented => {}
                Err(status) => mesh.unreachable.push(member.cluster.error(&status)),
            }
        }

        for error in &mesh.unreachable {
            eprintln!("{} {error:#}", Mark::Bad);
        }
        if responses.is_empty() {
            bail!(
                "no cluster has returned {part} to service; check its name, and run the command again"
            );
        }

        let is_in_service = self.print(part, &owner, &responses)?;
        Ok(match (mesh.unreachable.is_empty(), is_in_service) {
            (false, _) => ExitCode::from(PARTIAL),
            (true, false) => ExitCode::FAILURE,
            (true, true) => ExitCode::SUCCESS,
        })
    }

    /// Prints the result of an undrain, and the drains that remain in effect. `responses` pairs
    /// each cluster's name with its response. Returns false if `part` is still drained.
    fn print(
        &self,
        part: &Part,
        owner: &str,
        responses: &[(&str, DrainResponse)],
    ) -> anyhow::Result<bool> {
        let has_owner = responses.iter().any(|(name, _)| *name == owner);
        let mut lines = BTreeSet::new();
        let mut is_in_service = true;
        for (name, response) in responses {
            // Prefer the response of the cluster that owns the drain target, because its peers may
            // not have received the change yet.
            let is_current = |drain: &&DrainStatus| drain.only_here || *name == owner || !has_owner;
            for drain in response.remaining.iter().filter(is_current) {
                is_in_service &= !part.is_drained_by(owner, drain);
                lines.insert(format!(
                    "  {} is still drained: {}",
                    Part::of(drain),
                    undo_of(drain, name)
                ));
            }
        }

        let state = if is_in_service {
            self.describe_return_to_service(responses)
        } else {
            "remains drained, because a drain for all clusters still applies".to_owned()
        };
        print_line(format_args!(
            "{} {part} {state}",
            if is_in_service { Mark::Good } else { Mark::Bad }
        ))?;
        lines.iter().try_for_each(print_line)?;
        Ok(is_in_service)
    }

    /// Describes when the undrained target receives traffic again, such as "is in service again".
    fn describe_return_to_service(&self, responses: &[(&str, DrainResponse)]) -> String {
        let has_changed = responses.iter().any(|(_, response)| response.changed);
        if !has_changed {
            return "was in service".to_owned();
        }
        if self.dry_run {
            return "would return to service; nothing has changed".to_owned();
        }

        let time_left = responses
            .iter()
            .filter_map(|(_, response)| time_until(response.complete_millis))
            .max();
        match time_left.map(humantime::format_duration) {
            None => "is in service again".to_owned(),
            Some(time_left) => format!("returns to service within {time_left}"),
        }
    }
}

impl Target {
    /// Parses `CLUSTER[/NODE]`. The argument is split at its last `/`, unless the whole argument
    /// names a cluster.
    fn part(&self) -> anyhow::Result<Part> {
        let target = &self.name;
        // Reject an empty service name, which the admin API would take to mean the whole cluster.
        ensure!(
            self.service.as_deref() != Some(""),
            "--service is empty; use NAMESPACE/NAME"
        );

        let cluster_part = Part {
            cluster: target.clone(),
            node: None,
            service: self.service.clone(),
        };
        match target.rsplit_once('/') {
            Some((cluster, node)) if self.contexts.find(target).is_err() => {
                ensure!(
                    !node.is_empty(),
                    "{target} names no node; use CLUSTER or CLUSTER/NODE"
                );
                ensure!(
                    self.service.is_none(),
                    "{target} is a node: name either a node or a service"
                );
                Ok(Part {
                    cluster: cluster.to_owned(),
                    node: Some(node.to_owned()),
                    service: None,
                })
            }
            _ => Ok(cluster_part),
        }
    }

    /// Connects to the cluster that owns the drain target.
    async fn owner(&self, part: &Part) -> anyhow::Result<Member> {
        match Member::open_within(self.contexts.find(&part.cluster)?, *self.timeout).await {
            Ok(owner) => Ok(owner),
            Err(error) => bail!("{error:#}\n{}", self.advice(part).await),
        }
    }

    /// Connects to the `--from` clusters. Also returns the name by which these clusters know the
    /// drained cluster.
    async fn clients(&self, part: &Part) -> anyhow::Result<(Mesh, String)> {
        let mesh = Mesh::of(self.contexts.find_all(&self.from)?, *self.timeout).await;
        // The name on the command line may differ from the drained cluster's name in the mesh. That
        // cluster is probably down, so ask it only if no `--from` cluster has a peer with the given
        // name.
        let is_known_peer = mesh
            .members
            .iter()
            .any(|member| member.peers.contains(&part.cluster));
        if !is_known_peer
            && let Ok(context) = self.contexts.find(&part.cluster)
            && let Ok(owner) = Member::open_within(context, *self.timeout).await
        {
            return Ok((mesh, owner.name));
        }
        Ok((mesh, part.cluster.clone()))
    }

    /// Returns the `clusterctl undrain` command line that reverts a drain of this target.
    fn undo(&self) -> String {
        let service = self
            .service
            .as_ref()
            .map(|service| format!(" --service {service}"));
        let from = (!self.from.is_empty()).then(|| format!(" --from {}", self.from.join(",")));
        format!(
            "clusterctl undrain {}{}{}",
            self.name,
            service.unwrap_or_default(),
            from.unwrap_or_default()
        )
    }

    /// Returns advice for the user when the cluster to be drained does not respond.
    async fn advice(&self, part: &Part) -> String {
        let mesh = Mesh::open(&self.contexts, &[], *self.timeout).await;
        let other_clusters: Vec<_> = mesh
            .members
            .iter()
            .map(|member| member.cluster.context.name.as_str())
            .collect();
        let service = self
            .service
            .as_ref()
            .map_or_default(|service| format!(" --service {service}"));

        if part.node.is_some() || other_clusters.is_empty() {
            return "nodes that do not respond get no new connections anyway".to_owned();
        }
        format!(
            "other clusters can still decide to open no new connections to it, also when it returns: \
             clusterctl drain {}{service} --from {}",
            part.cluster,
            other_clusters.join(",")
        )
    }
}

/// The target of a drain: a whole cluster, one of its nodes, or one of its services.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    cluster: String,
    node: Option<String>,
    service: Option<String>,
}

impl Part {
    pub(crate) fn of(drain: &DrainStatus) -> Self {
        let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
        Self {
            cluster: drain.cluster.clone(),
            node: non_empty(&drain.node),
            service: non_empty(&drain.service),
        }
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

/// Returns the command that undoes `drain`, which the cluster `reported_by` lists in its status.
pub(crate) fn undo_of(drain: &DrainStatus, reported_by: &str) -> String {
    let node = if drain.node.is_empty() {
        String::new()
    } else {
        format!("/{}", drain.node)
    };
    let service = if drain.service.is_empty() {
        String::new()
    } else {
        format!(" --service {}", drain.service)
    };
    let from = if drain.only_here {
        format!(" --from {reported_by}")
    } else {
        String::new()
    };
    escaped(&format!(
        "clusterctl undrain {}{node}{service}{from}",
        drain.cluster
    ))
}

pub(crate) fn millis(duration: Option<humantime::Duration>) -> u64 {
    duration.map_or(0, |duration| {
        u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
    })
}

/// Returns the time until `unix_millis`, rounded up to seconds, or `None` if it has passed.
pub(crate) fn time_until(unix_millis: i64) -> Option<Duration> {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let until = Duration::from_millis(u64::try_from(unix_millis).unwrap_or_default());
    let time_left = until.saturating_sub(now);
    if time_left.is_zero() {
        return None;
    }

    let seconds = time_left.as_millis().div_ceil(1000);
    Some(Duration::from_secs(seconds.try_into().unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_undo_command_names_the_same_part() {
        let drain = DrainStatus {
            cluster: "b".to_owned(),
            service: "shop/cart".to_owned(),
            only_here: true,
            ..Default::default()
        };
        assert_eq!(
            undo_of(&drain, "a"),
            "clusterctl undrain b --service shop/cart --from a"
        );
        assert_eq!(
            Part::of(&drain).to_string(),
            "service shop/cart in cluster b"
        );
    }

    #[test]
    fn the_worst_outcome_of_all_clusters_is_the_exit_code() {
        for (milder, worse) in [(0, TIMED_OUT), (TIMED_OUT, PARTIAL), (PARTIAL, FAILED)] {
            assert_eq!(worse_exit_code(milder, worse), worse);
            assert_eq!(worse_exit_code(worse, milder), worse);
        }
    }
}
