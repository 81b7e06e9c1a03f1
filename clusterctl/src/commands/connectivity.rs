//! `clusterctl connectivity test`: tests the network with temporary pods.
//!
//! ```text
//! workload: creates pods, services, a policy ─► plan: who calls whom (pure) ─► probe: runs in each pod ─► report
//! ```

mod plan;
pub(super) mod probe;
mod workload;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{anyhow, bail};
use clap::{Args, Subcommand};
use futures_util::future::{join_all, try_join_all};
use landbridge_api::admin::GetStatusRequest;
use landbridge_output::{API_VERSION, Format, Mark, eprintln, escaped, print_line};
use serde::Serialize;
use tokio::time::Instant;

use self::plan::{Kind, Outcome};
use self::workload::Workload;
use crate::client::contexts::Contexts;
use crate::client::mesh::{Member, Mesh};
use crate::terminal::completion::clusters;
use crate::terminal::signals::Signals;
use crate::{PARTIAL, PROBLEMS, runtime};

/// Timeout for connecting to a cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of failures that the summary shows for each kind of check.
const SHOWN_FAILURES: usize = 5;

/// Test the network with temporary pods
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Connectivity {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Test(Box<Test>),
    /// Respond to probes from other pods
    #[command(hide = true)]
    Serve {
        name: String,
    },
    /// Run the probes on the first line of the input
    #[command(hide = true)]
    Probe,
    /// Fail unless the servers at these addresses echo a stream
    #[command(hide = true)]
    Reach {
        addresses: Vec<std::net::SocketAddr>,
    },
}

/// Check pods, services, node ports, DNS, policies, large packets and encryption, within and between clusters
///
/// The test starts a few pods in a temporary namespace in each cluster, and deletes the namespace
/// afterwards, even if interrupted. The pods are unprivileged and use the agent image. Traffic
/// between connected clusters is also tested. Requires Kubernetes.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
struct Test {
    /// Clusters to test [default: all configured clusters, or the current context]
    #[arg(value_name = "CLUSTER", add = clusters())]
    clusters: Vec<String>,
    /// Number of nodes per cluster that run a test pod
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=20))]
    nodes: u8,
    /// Only use nodes with these labels, such as pool=new
    #[arg(long, value_name = "SELECTOR")]
    node_selector: Option<String>,
    /// How long to wait for the pods to start
    #[arg(long, default_value = "2m", value_name = "DURATION")]
    timeout: humantime::Duration,
    /// Instead of testing, delete all test namespaces, such as those left by a killed run
    #[arg(long)]
    cleanup: bool,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT", value_parser = Format::without_columns())]
    output: Format,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl connectivity test paris rome

  # Test a new group of nodes
  clusterctl connectivity test paris --node-selector pool=new --nodes 5

Exit codes:
  0  all checks passed
  1  the test did not run
  3  a check failed
  5  some clusters did not respond, or still have the namespace";

/// The machine-readable output of a connectivity test.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    api_version: &'static str,
    kind: &'static str,
    checks: Vec<Outcome>,
}

impl Connectivity {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime()?.block_on(async {
            match self.command {
                Command::Test(test) => test.run().await,
                Command::Serve { name } => probe::serve(name).await,
                Command::Reach { addresses } => {
                    probe::reach(addresses).await.map(|()| ExitCode::SUCCESS)
                }
                Command::Probe => probe::run_input().await.map(|()| ExitCode::SUCCESS),
            }
        })
    }
}

impl Test {
    /// Runs the connectivity test in all reachable clusters, deletes the test namespace and prints
    /// the results. With `--cleanup`, only deletes the namespaces that earlier tests left behind.
    async fn run(&self) -> anyhow::Result<ExitCode> {
        let mesh = Mesh::of(self.contexts.find_all(&self.clusters)?, CONNECT_TIMEOUT).await;
        warn_about_untested_clusters(&mesh);
        if mesh.members.is_empty() {
            bail!("no cluster responds");
        }

        // All clusters use the same namespace name, because the test's global service requires
        // that.
        let namespace = new_namespace_name();
        let workloads = try_join_all(
            mesh.members
                .iter()
                .map(|member| Workload::new(member, &namespace)),
        )
        .await?;

        if self.cleanup {
            delete_all_test_namespaces(&workloads).await?;
            return Ok(if mesh.unreachable.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::from(PARTIAL)
            });
        }

        let mut signals = Signals::new()?;
        eprintln!("starting pods in the namespace {namespace}");
        let outcomes = tokio::select! {
            outcomes = self.test(&mesh, &workloads) => outcomes,
            () = signals.next() => Err(anyhow!("interrupted")),
        };

        // Delete the test namespace even if the test failed or was interrupted.
        let is_cleaned_up = delete_workloads(&workloads).await;
        let is_complete = is_cleaned_up && mesh.unreachable.is_empty();

        let report = Report {
            api_version: API_VERSION,
            kind: "ConnectivityTest",
            checks: outcomes?,
        };
        print_line(
            self.output
                .document(&report)?
                .unwrap_or_else(|| summary(&report.checks)),
        )?;

        let has_failures = report.checks.iter().any(|outcome| outcome.error.is_some());
        Ok(if has_failures {
            ExitCode::from(PROBLEMS)
        } else if is_complete {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(PARTIAL)
        })
    }

    /// Starts the test pods in each cluster, runs their probes concurrently, and returns the result
    /// of every check.
    async fn test(&self, mesh: &Mesh, workloads: &[Workload]) -> anyhow::Result<Vec<Outcome>> {
        let deadline = Instant::now() + *self.timeout;
        let selector = self.node_selector.as_deref();
        let started = workloads
            .iter()
            .map(|workload| workload.start(self.nodes.into(), selector, deadline));
        let clusters = try_join_all(started).await?;

        let pods = workloads
            .iter()
            .zip(&clusters)
            .flat_map(|(workload, cluster)| {
                cluster.pods.iter().map(move |pod| (workload, cluster, pod))
            });
        let outcomes = try_join_all(pods.map(async |(workload, cluster, pod)| {
            let checks = plan::checks(&clusters, cluster, pod);
            let probes = checks
                .iter()
                .filter_map(|check| check.probe.as_ref())
                .collect();
            let errors = workload.probe(&pod.name, probes).await?;
            anyhow::Ok(
                checks
                    .into_iter()
                    .zip(errors)
                    .map(|(check, error)| Outcome { check, error }),
            )
        }));
        let mut outcomes: Vec<_> = outcomes.await?.into_iter().flatten().collect();

        // Pods cannot observe encryption or direct server return, so check both in the node status.
        for Member { cluster, .. } in &mesh.members {
            let status = cluster
                .api
                .clone()
                .get_status(GetStatusRequest {
                    without_paths: false,
                    without_services: true,
                })
                .await;
            let status = status
                .map_err(|status| cluster.error(&status))?
                .into_inner();
            outcomes.extend(plan::encryption(&status));
            outcomes.extend(plan::direct_return(&status));
        }
        Ok(outcomes)
    }
}

/// Warns about the clusters that the test skips because they are unreachable or run Cilium.
fn warn_about_untested_clusters(mesh: &Mesh) {
    for error in &mesh.unreachable {
        eprintln!("{} not tested: {error:#}", Mark::Bad);
    }
    for name in mesh.cilium_peers() {
        eprintln!(
            "{} not tested: the paths to cluster {}, which runs Cilium",
            Mark::Warning,
            escaped(name)
        );
    }
}

/// Returns a name for the test namespace. A time-based suffix keeps concurrent tests apart.
fn new_namespace_name() -> String {
    let micros = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_micros();
    format!("landbridge-test-{:06x}", micros & 0xff_ffff)
}

/// Deletes the namespaces of all connectivity tests, and prints how many each cluster had.
async fn delete_all_test_namespaces(workloads: &[Workload]) -> anyhow::Result<()> {
    for workload in workloads {
        let count = workload.delete_all().await?;
        print_line(format_args!(
            "{} cluster {}: deleted {count} namespaces",
            Mark::Good,
            workload.cluster
        ))?;
    }
    Ok(())
}

/// Deletes this test's namespace in every cluster. Prints each failure, and returns whether all
/// deletions succeeded.
async fn delete_workloads(workloads: &[Workload]) -> bool {
    let results = join_all(workloads.iter().map(Workload::delete)).await;

    let mut all_deleted = true;
    for error in results.into_iter().filter_map(Result::err) {
        eprintln!(
            "{} {error:#}; run `clusterctl connectivity test --cleanup` later",
            Mark::Bad
        );
        all_deleted = false;
    }
    all_deleted
}

/// Formats the test results for the terminal, grouped by the kind of check. Checks within clusters
/// come first, followed by checks between clusters and the overall result.
fn summary(outcomes: &[Outcome]) -> String {
    let mut kinds: BTreeMap<(bool, Kind), Vec<&Outcome>> = BTreeMap::new();
    for outcome in outcomes {
        kinds
            .entry((outcome.check.between_clusters, outcome.check.kind))
            .or_default()
            .push(outcome);
    }

    let mut lines = Vec::new();
    let mut current_section = None;
    for ((between_clusters, kind), kind_outcomes) in kinds {
        if current_section != Some(between_clusters) {
            current_section = Some(between_clusters);
            let heading = if between_clusters {
                "Between clusters"
            } else {
                "Within clusters"
            };
            lines.push(heading.to_owned());
        }

        lines.extend(summarize_kind(kind, &kind_outcomes));
    }

    let failed_count = outcomes
        .iter()
        .filter(|outcome| outcome.error.is_some())
        .count();
    lines.push(if failed_count == 0 {
        format!("all {} checks passed", outcomes.len())
    } else {
        format!(
            "{failed_count} of {} checks failed; `-o json` lists all",
            outcomes.len()
        )
    });
    lines.join("\n")
}

/// Formats how many checks of one kind passed, followed by the first few failures and a hint.
fn summarize_kind(kind: Kind, kind_outcomes: &[&Outcome]) -> Vec<String> {
    let failures: Vec<_> = kind_outcomes
        .iter()
        .filter_map(|outcome| Some((&outcome.check, outcome.error.as_ref()?)))
        .collect();
    let mark = if failures.is_empty() {
        Mark::Good
    } else {
        Mark::Bad
    };
    let mut lines = vec![format!(
        "  {mark} {}: {} of {}",
        kind.title(),
        kind_outcomes.len() - failures.len(),
        kind_outcomes.len()
    )];

    for (check, error) in failures.iter().take(SHOWN_FAILURES) {
        let plan::Check {
            from, to, probe, ..
        } = check;
        let target = probe
            .as_ref()
            .map_or_default(|probe| format!(" ({})", probe.target()));
        lines.push(escaped(&format!("      {from} to {to}{target}: {error}")));
    }
    if !failures.is_empty() {
        lines.push(format!("      hint: {}", kind.hint()));
    }
    lines
}
