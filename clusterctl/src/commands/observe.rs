//! `clusterctl observe`: shows the flows of clusters, with the flags of `hubble observe`.
//!
//! ```text
//! flags ─► filters ─► request ─┬─► flow relay of cluster a ─┐
//!                              └─► flow relay of cluster b ─┴─► flows in the order of their time ─► format
//! ```

mod format;

use std::collections::BTreeSet;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use futures_util::StreamExt;
use k8s_openapi::jiff::Timestamp;
use landbridge_api::FieldMask;
use landbridge_api::hubble::flow::{FlowFilter, LostEvent, Verdict};
use landbridge_api::hubble::observer::get_flows_response::ResponseTypes;
use landbridge_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use landbridge_api::hubble::relay::{NodeState, NodeStatusEvent};
use landbridge_flows::{Filters, FlowJson, loss_reason, merged_flows, reason};
use landbridge_output::{Mark, eprintln, escaped};
use prost::Message;
use tokio::task::JoinSet;

use self::format::{Format, Printer};
use crate::client::admin::{Cluster, relay_metadata};
use crate::client::contexts::Contexts;
use crate::{PARTIAL, runtime};

/// The number of recent flows that `clusterctl observe` shows by default.
const DEFAULT_LAST: u64 = 20;

/// Show flows: forwarded and dropped packets, policy verdicts and service calls
///
/// A flow must match all filters. A repeated filter matches any of its values. By default, the last
/// 20 flows are shown.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Observe {
    /// Show flows from these clusters [default: all configured clusters; without a configuration,
    /// this machine's cluster or the current context]
    ///
    /// With a single cluster, the output includes the flows of connected clusters that share them (`clusterctl connect
    /// --share-flows`).
    #[arg(value_name = "CLUSTER")]
    clusters: Vec<String>,
    /// Show this many of the most recent flows across all nodes
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["first", "all"], help_heading = "Selection")]
    last: Option<u64>,
    /// Show this many of the oldest flows
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["follow", "all"], help_heading = "Selection")]
    first: Option<u64>,
    /// Show all flows in the nodes' buffers
    #[arg(long, help_heading = "Selection")]
    all: bool,
    /// Show flows since this time: a duration such as 5m, or a timestamp such as
    /// 2026-12-01T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time, help_heading = "Selection")]
    since: Option<SystemTime>,
    /// Show flows until this time
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow", help_heading = "Selection")]
    until: Option<SystemTime>,
    /// Stream new flows
    #[arg(short, long, help_heading = "Selection")]
    follow: bool,
    #[command(flatten)]
    filters: Filters,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Compact, value_name = "FORMAT")]
    output: Format,
    /// Show the node that reported each flow
    #[arg(long)]
    print_node_name: bool,
    /// Accepted for compatibility with Hubble. Policy names are always shown
    #[arg(long = "print-policy-names")]
    _print_policy_names: bool,
    /// With -o json, request only these fields, such as `time,source.pod_name,verdict`
    #[arg(long, value_name = "FIELDS", value_delimiter = ',')]
    field_mask: Vec<String>,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  # Show dropped packets as they happen, with the policy that dropped them
  clusterctl observe --follow --verdict DROPPED

  # Show who called the service shop/cart from cluster b within the last minutes
  clusterctl observe --since 5m --to-service shop/cart --from-cluster b

  # Show the last 100 flows of a pod, except for DNS
  clusterctl observe --last 100 --pod shop/web-1 --not --port 53

  # Count drops by reason
  clusterctl observe --all --type drop -o json | jq -r .flow.drop_reason_desc | sort | uniq -c

Exit codes:
  0  success
  1  failure
  5  some clusters or nodes did not respond";

impl Observe {
    /// Prints the matching flows of all selected clusters in time order. The exit code tells
    /// whether all, some or none of the clusters and nodes delivered their flows.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        if self.follow && self.output == Format::Table {
            bail!(
                "-o table needs all flows before it prints the first one: use another format with --follow"
            );
        }
        if !self.field_mask.is_empty() && self.output != Format::Json {
            bail!("--field-mask removes fields that other formats need: add -o json");
        }

        runtime()?.block_on(async {
            let (clusters, has_unreachable_clusters) = self.open().await?;
            let metadata = relay_metadata(clusters.len());
            let servers: Vec<_> = clusters.iter().map(Cluster::flow_server).collect();
            let flows = merged_flows(Arc::new(move || servers.clone()), self.request(), metadata);
            let mut flows = pin!(flows);

            let mut printer = Printer::new(self.output, self.print_node_name);
            let mut failed_sources = BTreeSet::new();
            while let Some(response) = flows.next().await {
                let response = response.map_err(|status| anyhow!("{}", reason(&status)))?;
                if let Some(Failure { names, text }) = Failure::of(&response) {
                    eprintln!("{} {text}", Mark::Bad);
                    failed_sources.extend(names);
                }
                print(&mut printer, &response)?;
            }
            printer.finish()?;

            let all_clusters_failed = clusters
                .iter()
                .all(|cluster| failed_sources.contains(&cluster.context.name));
            Ok(if all_clusters_failed {
                ExitCode::FAILURE
            } else if has_unreachable_clusters || !failed_sources.is_empty() {
                ExitCode::from(PARTIAL)
            } else {
                ExitCode::SUCCESS
            })
        })
    }

    /// Connects to the clusters and prints connection errors. Returns the reachable clusters, and
    /// whether any cluster was unreachable.
    async fn open(&self) -> anyhow::Result<(Vec<Cluster>, bool)> {
        let contexts = self.contexts.find_all(&self.clusters)?;
        let mut opening: JoinSet<_> = contexts.into_iter().map(Cluster::open).collect();
        let mut clusters = Vec::new();
        let mut errors = Vec::new();
        while let Some(opened) = opening.join_next().await {
            match opened.context("a connection panicked")? {
                Ok(cluster) => clusters.push(cluster),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }

        if clusters.is_empty() {
            bail!("{}", errors.join("\n"));
        }
        for error in &errors {
            eprintln!("{} {}", Mark::Bad, escaped(error));
        }
        Ok((clusters, !errors.is_empty()))
    }

    fn request(&self) -> GetFlowsRequest {
        let has_selection = self.all || self.follow || self.since.is_some() || self.until.is_some();
        let number = self
            .first
            .or(self.last)
            .or_else(|| self.all.then_some(u64::MAX));

        GetFlowsRequest {
            number: number.unwrap_or(if has_selection { 0 } else { DEFAULT_LAST }),
            first: self.first.is_some(),
            follow: self.follow,
            since: self.since.map(Into::into),
            until: self.until.map(Into::into),
            whitelist: self.filters.allow_list(),
            blacklist: self.filters.deny_list(),
            field_mask: (!self.field_mask.is_empty()).then(|| FieldMask {
                paths: self.field_mask.clone(),
            }),
        }
    }
}

/// Returns a cluster's most recent dropped flows as newline-delimited JSON.
pub(crate) async fn last_drops(cluster: &Cluster, number: u64) -> anyhow::Result<String> {
    let dropped = FlowFilter {
        verdict: vec![Verdict::Dropped.into()],
        ..FlowFilter::default()
    };
    let request = GetFlowsRequest {
        number,
        whitelist: vec![dropped.encode_to_vec()],
        ..GetFlowsRequest::default()
    };
    let servers = vec![cluster.flow_server()];
    let mut flows = pin!(merged_flows(
        Arc::new(move || servers.clone()),
        request,
        relay_metadata(1)
    ));

    let json = FlowJson::default();
    let mut lines = Vec::new();
    while let Some(response) = flows.next().await {
        let response = response.map_err(|status| anyhow!("{}", reason(&status)))?;
        if let Some(ResponseTypes::Flow(flow)) = &response.response_types {
            lines.extend(json.encode(&response, flow).map(|flow| flow.to_string()));
        }
    }
    Ok(lines.join("\n"))
}

/// A report that the flows of some nodes or clusters are unavailable.
pub(crate) struct Failure {
    names: Vec<String>,
    /// The error message, with control characters escaped for the terminal.
    pub(crate) text: String,
}

impl Failure {
    /// Extracts the unavailable nodes or clusters from a flow stream message, if it reports any.
    pub(crate) fn of(response: &GetFlowsResponse) -> Option<Self> {
        let Some(ResponseTypes::NodeStatus(event)) = &response.response_types else {
            return None;
        };
        let event = NodeStatusEvent::decode(&event[..]).ok()?;
        let text = escaped(&format!(
            "no flows from {}: {}",
            event.node_names.join(", "),
            event.message
        ));
        (event.state_change() != NodeState::NodeConnected).then_some(Self {
            names: event.node_names,
            text,
        })
    }
}

fn print(printer: &mut Printer, response: &GetFlowsResponse) -> anyhow::Result<()> {
    let malformed = || anyhow!("a cluster has sent a malformed response; upgrade clusterctl");
    match &response.response_types {
        Some(ResponseTypes::Flow(flow)) => printer.print(response, flow),
        Some(ResponseTypes::LostEvents(lost)) => {
            let lost = LostEvent::decode(&lost[..]).map_err(|_| malformed())?;
            let node = escaped(&response.node_name);
            eprintln!(
                "{} flows of node {node} are lost: {}",
                lost.num_events_lost,
                loss_reason(&lost)
            );
            Ok(())
        }
        Some(ResponseTypes::NodeStatus(_)) | None => Ok(()),
    }
}

/// Parses an age such as `5m`, or a date.
fn parse_time(text: &str) -> Result<SystemTime, String> {
    if let Ok(age) = humantime::parse_duration(text) {
        return SystemTime::now()
            .checked_sub(age)
            .ok_or_else(|| "this age is too large".to_owned());
    }

    let time: Timestamp = text
        .parse()
        .map_err(|_| "use an age such as 5m, or a date such as 2026-12-01T08:00:00Z".to_owned())?;
    let before_1970 = || "use a date after 1970".to_owned();
    let seconds = u64::try_from(time.as_second()).map_err(|_| before_1970())?;
    let since_1970 = Duration::new(seconds, time.subsec_nanosecond().unsigned_abs());
    SystemTime::UNIX_EPOCH
        .checked_add(since_1970)
        .ok_or_else(before_1970)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        observe: Observe,
    }

    #[test]
    fn the_selection_is_that_of_hubble() {
        let request = |args: &[&str]| {
            Cli::parse_from([&["observe"], args].concat())
                .observe
                .request()
        };
        assert_eq!(request(&[]).number, 20);
        assert_eq!(
            (
                request(&["--first", "3"]).number,
                request(&["--first", "3"]).first
            ),
            (3, true)
        );
        assert_eq!(request(&["--all"]).number, u64::MAX);
        let since = request(&["--since", "2026-12-01T08:00:00+01:00"]);
        assert_eq!(
            (since.number, since.since.unwrap().seconds),
            (0, 1_796_108_400)
        );
        assert_eq!(request(&["-f", "--last", "5"]).number, 5);
        let masked = request(&["--field-mask", "time,verdict", "--print-policy-names"]);
        assert_eq!(masked.field_mask.unwrap().paths, ["time", "verdict"]);
        assert!(request(&["-f"]).follow && request(&["-f"]).number == 0);
        for args in [
            &["-f", "--first", "1"][..],
            &["--since", "yesterday"],
            &["--last", "1", "--all"],
        ] {
            assert!(
                Cli::try_parse_from([&["observe"], args].concat()).is_err(),
                "{args:?}"
            );
        }
    }
}
