//! The flags, status queries and `--watch` loop that all read-only commands share.

pub(crate) mod calls;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::future::join_all;
use landbridge_api::admin::{GetStatusRequest, GetStatusResponse};
use landbridge_api::traffic::WatchResponse;
use landbridge_flows::TrafficTotals;
use landbridge_kvstore_schema::NamespacedName;
use landbridge_output::{
    Format, Listing, Mark, clear_screen, disable_pager, eprintln, escaped_lines, print_paged,
};
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep;

use crate::client::admin::{Cluster, in_time};
use crate::client::contexts::{ClusterContext, Contexts};
use crate::client::traffic::{missing, recent};
use crate::terminal::completion::clusters;
use crate::{PARTIAL, PROBLEMS, runtime};

/// The polling interval of `--watch`.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// A status request that omits node-to-node paths and services, for commands that do not show them.
pub(crate) const SUMMARY: GetStatusRequest = GetStatusRequest {
    without_paths: true,
    without_services: true,
};

/// The data that a command requests from each cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Question {
    pub(crate) status: GetStatusRequest,
    /// How much traffic history to fetch. Zero skips the traffic query.
    pub(crate) traffic: Duration,
}

impl From<GetStatusRequest> for Question {
    fn from(status: GetStatusRequest) -> Self {
        Self {
            status,
            traffic: Duration::ZERO,
        }
    }
}

/// The flags of commands that ask several clusters.
#[derive(Args, Clone, Debug)]
pub(crate) struct Asking {
    /// Kubeconfig contexts, configured cluster names, or admin API addresses [default: all
    /// configured clusters; without a configuration, the `demo up` clusters, this machine's
    /// cluster, or the current context]
    #[arg(value_name = "CLUSTER", add = clusters())]
    clusters: Vec<String>,
    /// Same as CLUSTER, for consistency with kubectl
    #[arg(long, value_name = "CLUSTER", conflicts_with = "clusters", add = clusters(), hide_short_help = true)]
    context: Option<String>,
    /// How long to wait for a cluster to respond
    #[arg(long, default_value = "3s", value_name = "DURATION")]
    timeout: humantime::Duration,
    #[command(flatten)]
    contexts: Contexts,
}

/// The flags of commands that read the state of clusters.
#[derive(Args, Clone, Debug)]
pub(crate) struct Reading {
    #[command(flatten)]
    asking: Asking,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    pub(crate) output: Format,
    /// Watch for changes until interrupted
    #[arg(short, long)]
    watch: bool,
}

/// The responses of all clusters to a status and traffic query.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answers {
    pub(crate) clusters: Vec<GetStatusResponse>,
    pub(crate) unreachable: Vec<Unreachable>,
    /// The combined traffic of all clusters. Empty if no traffic was requested.
    pub(crate) traffic: WatchResponse,
    /// The clusters that answered the status query, but not the query for traffic statistics.
    pub(crate) without_traffic: Vec<String>,
}

/// A cluster whose status could not be fetched, and the reason why.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Unreachable {
    pub(crate) name: String,
    pub(crate) reason: String,
}

/// What a command prints, and whether it has found problems.
pub(crate) struct Shown {
    pub(crate) text: String,
    pub(crate) has_problems: bool,
}

impl Answers {
    fn exit_code(&self, has_problems: bool) -> ExitCode {
        match (self.clusters.is_empty(), self.unreachable.is_empty()) {
            (true, _) => ExitCode::FAILURE,
            (false, false) => ExitCode::from(PARTIAL),
            (false, true) if has_problems => ExitCode::from(PROBLEMS),
            (false, true) => ExitCode::SUCCESS,
        }
    }
}

impl Reading {
    /// Queries the status of all clusters concurrently, and prints the output that `show` renders
    /// from the responses. With `--watch`, keeps polling and prints again when the output changes.
    pub(crate) fn run(
        &self,
        question: impl Into<Question>,
        show: impl Fn(&Answers) -> anyhow::Result<Shown>,
    ) -> anyhow::Result<ExitCode> {
        let question = question.into();
        runtime()?.block_on(async {
            let mut last_text = None;
            loop {
                let answers = self.asking.ask(question).await?;
                let Shown { text, has_problems } = show(&answers)?;
                if last_text.as_ref() != Some(&text) {
                    if self.watch {
                        clear_screen()?;
                        disable_pager();
                    }
                    print_paged(&text)?;
                    if self.output.is_excerpt() {
                        answers.report_unreachable();
                    }
                    last_text = Some(text);
                }

                if !self.watch {
                    return Ok(answers.exit_code(has_problems));
                }
                sleep(WATCH_INTERVAL).await;
            }
        })
    }

    /// Polls all clusters until `is_done` holds or `timeout` expires. Returns the last responses.
    pub(crate) fn wait_until(
        &self,
        request: GetStatusRequest,
        timeout: Duration,
        is_done: impl Fn(&Answers) -> bool,
    ) -> anyhow::Result<Answers> {
        let start_time = Instant::now();
        runtime()?.block_on(async {
            loop {
                let answers = self.asking.ask(request).await?;
                if is_done(&answers) || start_time.elapsed() >= timeout {
                    return Ok(answers);
                }
                sleep(WATCH_INTERVAL).await;
            }
        })
    }

    /// Removes the service names (`NAMESPACE/NAME`) from the positional arguments and returns them.
    /// An argument that also names a configured cluster is left in place.
    pub(crate) fn take_services(&mut self) -> Vec<String> {
        let Asking {
            clusters, contexts, ..
        } = &mut self.asking;
        clusters
            .extract_if(.., |name| {
                name.parse::<NamespacedName>().is_ok() && contexts.find(name).is_err()
            })
            .collect()
    }

    /// Runs a command that prints a list. An empty table is replaced with `empty_message`.
    pub(crate) fn list(
        &self,
        question: impl Into<Question>,
        empty_message: &str,
        list: impl Fn(&Answers) -> anyhow::Result<Listing>,
    ) -> anyhow::Result<ExitCode> {
        self.run(question, |answers| {
            let list = list(answers)?;
            let text = list.render(self.output, &[("unreachable", json!(answers.unreachable))])?;
            if self.output.is_for_people() {
                answers.report_unreachable();
                if list.is_empty() && !answers.clusters.is_empty() {
                    eprintln!("{empty_message}");
                }
            }
            Ok(Shown {
                text,
                has_problems: false,
            })
        })
    }
}

impl Asking {
    pub(crate) fn timeout(&self) -> Duration {
        *self.timeout
    }

    /// Returns the flags that select the configuration files in which cluster names are looked up.
    pub(crate) const fn files(&self) -> &Contexts {
        &self.contexts
    }

    /// Returns whether the user named at least one cluster on the command line.
    pub(crate) const fn names_clusters(&self) -> bool {
        !self.clusters.is_empty() || self.context.is_some()
    }

    /// Resolves the clusters named on the command line, or the default clusters.
    pub(crate) fn contexts(&self) -> anyhow::Result<Vec<ClusterContext>> {
        self.contexts
            .find_all(&[&self.clusters, self.context.as_slice()].concat())
    }

    /// Fetches the status, and optionally the traffic, of all selected clusters concurrently.
    /// Clusters that fail or time out are listed as unreachable in the result.
    pub(crate) async fn ask(&self, question: impl Into<Question>) -> anyhow::Result<Answers> {
        let question = question.into();
        let contexts = self.contexts()?;
        let is_only_cluster = contexts.len() == 1;

        // Give the traffic query half of the timeout, so that the status is returned even if the
        // traffic query is slow.
        let traffic_timeout = *self.timeout / 2;
        let ask = async |context: ClusterContext| {
            let name = context.name.clone();
            self.in_time(
                &name,
                answer(context, question, is_only_cluster, traffic_timeout),
            )
            .await
        };

        let mut answers = Answers::default();
        let mut traffic = TrafficTotals::default();
        for answer in join_all(contexts.into_iter().map(ask)).await {
            match answer {
                Ok((status, cluster_traffic)) => {
                    match cluster_traffic {
                        Some(cluster_traffic) => traffic.add(cluster_traffic),
                        None if question.traffic.is_zero() => {}
                        None => answers.without_traffic.push(status.cluster.clone()),
                    }
                    answers.clusters.push(status);
                }
                Err(error) => answers.unreachable.push(error),
            }
        }

        // Cilium clusters have no admin API, so they are not reported as unreachable.
        let peers = answers.clusters.iter().flat_map(|cluster| &cluster.peers);
        answers.unreachable.retain(|cluster| {
            !peers
                .clone()
                .any(|peer| peer.is_cilium && peer.name == cluster.name)
        });

        answers.traffic = traffic.finish(usize::MAX);
        Ok(answers)
    }

    /// Waits up to `--timeout` for a cluster's response.
    async fn in_time<T>(
        &self,
        name: &str,
        answer: impl Future<Output = anyhow::Result<T>>,
    ) -> Result<T, Unreachable> {
        let answer = in_time(name, *self.timeout, answer).await;
        answer.map_err(|error| Unreachable {
            name: name.to_owned(),
            reason: escaped_lines(&format!("{error:#}")),
        })
    }
}

impl Answers {
    /// Prints the clusters that did not respond, and the nodes whose traffic data is missing.
    pub(crate) fn report_unreachable(&self) {
        for Unreachable { reason, .. } in &self.unreachable {
            eprintln!("{} {reason}", Mark::Bad);
        }
        if let Some(names) = missing(&self.traffic) {
            eprintln!("{} the traffic of {names} is missing", Mark::Warning);
        }
    }
}

/// Fetches a cluster's status and traffic statistics. If the command queries only this cluster, the
/// statistics include the traffic of its peer clusters.
async fn answer(
    context: ClusterContext,
    question: Question,
    is_only_cluster: bool,
    traffic_timeout: Duration,
) -> anyhow::Result<(GetStatusResponse, Option<WatchResponse>)> {
    let cluster = Cluster::open(context).await?;
    let mut api = cluster.api.clone();
    let traffic = async {
        if question.traffic.is_zero() {
            return None;
        }
        recent(
            &cluster,
            question.traffic,
            !is_only_cluster,
            traffic_timeout,
        )
        .await
    };

    let (status, traffic) = tokio::join!(api.get_status(question.status), traffic);
    let status = status.map_err(|status| cluster.error(&status))?;
    Ok((status.into_inner(), traffic))
}
