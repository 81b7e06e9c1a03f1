//! `clusterctl policy preview`: lists the recent connections that changed policies would drop or allow.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use humantime::format_duration;
use landbridge_api::policies::policies_client::PoliciesClient;
use landbridge_api::policies::{Change, PreviewRequest, PreviewResponse};
use landbridge_output::{Format, Listing, Mark, escaped, print_line};
use serde_json::json;

use super::read_all;
use crate::client::admin::Cluster;
use crate::terminal::cells::in_cluster;
use crate::terminal::reading::Asking;
use crate::terminal::reading::calls::Responses;
use crate::{PARTIAL, runtime};

/// List the recent connections that changed policies would drop or allow
///
/// Each node replays its buffered flows, including cross-cluster flows, against the policies in the
/// files and the cluster's other policies. No changes are made.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, mut_arg("timeout", |timeout| timeout.default_value("30s")))]
pub(super) struct Preview {
    /// File or directory with new or changed policies; `-` reads standard input (repeatable)
    #[arg(short, long = "filename", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Show what happens if these policies are deleted
    #[arg(long)]
    delete: bool,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    asking: Asking,
}

const EXAMPLES: &str = "\
Examples:
  # What if all clusters had this policy, or only cluster b?
  clusterctl policy preview -f cart.yaml
  clusterctl policy preview -f cart.yaml b

Exit codes:
  0  no recent connection would be dropped
  1  failure
  3  some would be dropped, or may be
  5  some clusters or nodes did not respond";

impl Preview {
    /// Asks the clusters to replay their recent flows against the changed policies, and prints the
    /// connections whose verdict would change.
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        let request = PreviewRequest {
            files: read_all(&self.files)?,
            delete: self.delete,
        };
        let preview = async |cluster: &Cluster| {
            PoliciesClient::new(cluster.channel.clone())
                .preview(request.clone())
                .await
        };
        let responses = runtime()?.block_on(self.asking.call(preview))?;

        let changes = listing(&responses)?;
        if self.output.is_for_people() {
            responses.report_unreachable();
            if !changes.is_empty() {
                print_line(format!(
                    "{}\n",
                    changes.render(self.output, &[])?.trim_end()
                ))?;
            }
            summary(&responses).into_iter().try_for_each(print_line)?;
        } else {
            // The output already lists the connections whose verdict changes, so do not repeat them
            // in the per-cluster summaries.
            let cluster_summaries = responses.clusters.iter().map(|(cluster, response)| {
                json!(in_cluster(
                    cluster,
                    &PreviewResponse {
                        changes: Vec::new(),
                        ..response.clone()
                    }
                ))
            });
            print_line(changes.render(
                self.output,
                &[
                    ("clusters", cluster_summaries.collect()),
                    ("unreachable", json!(responses.unreachable)),
                ],
            )?)?;
        }

        let all_responses = || responses.clusters.iter().map(|(_, response)| response);
        if all_responses().any(|response| !response.missing_nodes.is_empty()) {
            return Ok(ExitCode::from(PARTIAL));
        }
        let has_drops = all_responses()
            .flat_map(|response| &response.changes)
            .any(|change| change.effect != "allowed");
        let is_incomplete = all_responses().any(|response| response.is_incomplete);
        Ok(responses.exit_code(has_drops || is_incomplete))
    }
}

/// Builds the table of connections whose policy verdict would change. The port column also shows
/// the DNS query or L7 request, if there is one.
fn listing(responses: &Responses<PreviewResponse>) -> anyhow::Result<Listing> {
    let mut list = Listing::new(
        "PolicyChangeList",
        &["NEWLY", "CLIENT", "SERVER", "PORT", "CONNECTIONS", "AT"],
        &["POLICIES"],
    );
    for (cluster, response) in &responses.clusters {
        for change in &response.changes {
            let Change {
                effect,
                direction,
                client,
                server,
                port,
                query,
                request,
                policies,
                connections,
            } = change;
            let port = if query.is_empty() {
                port.clone()
            } else {
                format!("{port} query for {query}")
            };
            let port = if request.is_empty() {
                port
            } else {
                format!("{port} {request}")
            };

            let cells = [
                effect,
                client,
                server,
                &port,
                &connections.to_string(),
                &format!("{direction} in {cluster}"),
                &policies.join(", "),
            ];
            list.push(
                escaped(client),
                &in_cluster(cluster, change),
                cells.map(|cell| escaped(cell)).into(),
            )?;
        }
    }
    Ok(list)
}

/// Returns the warnings of all clusters, followed by one line of totals per cluster.
fn summary(responses: &Responses<PreviewResponse>) -> Vec<String> {
    let mut warnings = BTreeSet::new();
    let mut lines = Vec::new();
    for (cluster, response) in &responses.clusters {
        let cluster = escaped(cluster);

        warnings.extend(response.warnings.iter().map(|warning| escaped(warning)));
        warnings.extend(
            response
                .missing_nodes
                .iter()
                .map(|node| format!("connections are missing from {cluster}/{}", escaped(node))),
        );
        if response.omitted > 0 {
            warnings.insert(format!(
                "cluster {cluster} has {} more rows",
                response.omitted
            ));
        }
        if connection_count(response, "unknown") > 0 {
            let explanation = "unknown: allowed only if the server has a name in toFQDNs; nodes learn names once the client has rules.dns";
            warnings.insert(explanation.to_owned());
        }

        lines.push(totals_line(&cluster, response));
    }

    warnings
        .into_iter()
        .map(|warning| format!("{} {warning}", Mark::Warning))
        .chain(lines)
        .collect()
}

/// Counts the connections on which a policy change has the given effect, such as `dropped`.
fn connection_count(response: &PreviewResponse, effect: &str) -> u64 {
    response
        .changes
        .iter()
        .filter(|change| change.effect == effect)
        .map(|change| change.connections)
        .sum()
}

/// Summarizes how many of a cluster's recent connections would be newly dropped or allowed.
fn totals_line(cluster: &str, response: &PreviewResponse) -> String {
    let dropped = connection_count(response, "dropped");
    let allowed = connection_count(response, "allowed");
    let unknown = connection_count(response, "unknown");

    let period = format_duration(Duration::from_secs(response.period_millis.div_ceil(1000)));
    let unknown_text = if unknown > 0 {
        format!(", {unknown} unknown")
    } else {
        String::new()
    };
    let mark = if dropped + unknown > 0 {
        Mark::Bad
    } else if response.is_incomplete {
        Mark::Warning
    } else {
        Mark::Good
    };

    match response.connections {
        0 => format!(
            "{} cluster {cluster}: no recent connections to check",
            Mark::Warning
        ),
        total => format!(
            "{mark} cluster {cluster}: {dropped} newly dropped, {allowed} newly allowed{unknown_text}, of {total} connections in the last {period} or more"
        ),
    }
}
