//! `clusterctl check` runs health checks, each identified by a code. `clusterctl explain` describes
//! what the failure of a check means.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::anyhow;
use clap::Args;
use landbridge_checks::{self as checks, Check, Part, Problem};
use landbridge_output::{API_VERSION, Mark, Tone, escaped, print_line};
use serde::Serialize;

use crate::commands::services::list::services_without_backends;
use crate::terminal::completion::checks as check_codes;
use crate::terminal::reading::{Answers, Reading, SUMMARY, Shown};

/// Run diagnostic checks and suggest fixes
///
/// Each check has a code. `clusterctl explain CODE` says what a failure means and what to do.
#[derive(Args, Debug)]
#[command(name = "check", after_help = EXAMPLES)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    reading: Reading,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl check
  clusterctl check a -o json | jq -r '.checks[] | select(.problems != []).code'

Exit codes:
  0  all checks passed
  1  no cluster responded
  3  a check failed
  5  some clusters did not respond";

/// The machine-readable output of `clusterctl check`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    api_version: &'static str,
    kind: &'static str,
    checks: Vec<Outcome>,
}

/// The result of a check in all clusters.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Outcome {
    code: String,
    part: String,
    /// A description of the healthy state that the check verifies.
    description: String,
    /// The problems that the check found. The list is empty if the check has passed.
    problems: Vec<Finding>,
}

/// One problem that a health check has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Finding {
    /// The cluster that has the problem. Empty if no single cluster reported it.
    cluster: String,
    message: String,
}

impl Outcome {
    /// Whether the outcome counts as a failure. A service without backends is only a warning,
    /// because it may be intentional.
    fn has_failed(&self) -> bool {
        !self.problems.is_empty() && self.code != checks::BACKENDS.code
    }
}

impl CheckArgs {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        self.reading.run(SUMMARY, |answers| {
            let outcomes = outcomes(answers);
            let has_problems = outcomes.iter().any(Outcome::has_failed);
            let text = if self.reading.output.is_for_people() {
                text(&outcomes)
            } else {
                let report = Report {
                    api_version: API_VERSION,
                    kind: "CheckReport",
                    checks: outcomes,
                };
                let failed_codes = || {
                    let failed = report.checks.iter().filter(|outcome| outcome.has_failed());
                    failed
                        .map(|outcome| outcome.code.as_str())
                        .collect::<Vec<_>>()
                        .join("\n")
                };
                self.reading
                    .output
                    .document(&report)?
                    .unwrap_or_else(failed_codes)
            };
            Ok(Shown { text, has_problems })
        })
    }
}

/// Renders the check results as human-readable text.
pub(crate) fn report_text(answers: &Answers) -> String {
    text(&outcomes(answers))
}

/// Collects the problems that the clusters report, and the problems that only show when their
/// statuses are compared. The result is keyed by check code.
fn problems_by_code(answers: &Answers) -> BTreeMap<String, Vec<Finding>> {
    let mut problems: BTreeMap<String, Vec<Finding>> = BTreeMap::new();
    let mut add = |cluster: &str, problem: Problem| {
        let finding = Finding {
            cluster: cluster.to_owned(),
            message: problem.text,
        };
        problems.entry(problem.code).or_default().push(finding);
    };

    for cluster in &answers.clusters {
        for problem in cluster.iter_problems().filter(Problem::has_code) {
            add(&cluster.cluster, problem);
        }
    }
    for unreachable in &answers.unreachable {
        add("", Problem::new(&checks::RESPONSE, &unreachable.reason));
    }
    for (cluster, peer) in one_way_connections(answers) {
        let text = format!(
            "{peer} does not have {cluster} as its peer; run clusterctl connect {cluster} {peer}"
        );
        add(cluster, Problem::new(&checks::CONNECTED, text));
    }
    for service in services_without_backends(answers) {
        let text = format!("service {service} has no healthy backend");
        add("", Problem::new(&checks::BACKENDS, text));
    }
    problems
}

/// Returns the result of each health check, sorted by code.
fn outcomes(answers: &Answers) -> Vec<Outcome> {
    let mut problems = problems_by_code(answers);

    // Skip the policy checks, which `clusterctl policy lint` runs instead.
    let cluster_checks = checks::ALL
        .iter()
        .filter(|check| check.part != Part::Policies);
    let known_outcomes = cluster_checks.map(|check| Outcome {
        code: check.code.to_owned(),
        part: check.part.to_string(),
        description: check.healthy.to_owned(),
        problems: problems.remove(check.code).unwrap_or_default(),
    });
    let mut outcomes: Vec<Outcome> = known_outcomes.collect();

    // A newer apiserver may report check codes that this program does not know. List them last.
    outcomes.extend(problems.into_iter().map(|(code, problems)| Outcome {
        code,
        part: "Other".to_owned(),
        description: "upgrade clusterctl to see what this check means".to_owned(),
        problems,
    }));
    outcomes
}

/// Returns each `(cluster, peer)` pair in which the peer is not connected back to the cluster.
fn one_way_connections(answers: &Answers) -> Vec<(&str, &str)> {
    let has_peer = |cluster: &str, peer: &str| {
        let status = answers
            .clusters
            .iter()
            .find(|other| other.cluster == cluster);
        status.is_none_or(|status| status.peers.iter().any(|other| other.name == peer))
    };

    let pairs = answers.clusters.iter().flat_map(|cluster| {
        cluster
            .peers
            .iter()
            .map(|peer| (cluster.cluster.as_str(), peer.name.as_str()))
    });
    pairs
        .filter(|(cluster, peer)| !has_peer(peer, cluster))
        .collect()
}

/// Renders the result of one check. Any problems follow, with the command that explains them.
fn outcome_lines(outcome: &Outcome) -> Vec<String> {
    let code = escaped(&outcome.code);
    let description = &outcome.description;
    if outcome.problems.is_empty() {
        return vec![format!("  {} {code} {description}", Mark::Good)];
    }

    let (mark, tone) = if outcome.has_failed() {
        (Mark::Bad, Tone::Bad)
    } else {
        (Mark::Warning, Tone::Warning)
    };
    let mut lines = vec![format!("  {mark} {code} {}", tone.paint(description))];
    for Finding { cluster, message } in &outcome.problems {
        let cluster = if cluster.is_empty() {
            String::new()
        } else {
            format!("cluster {cluster}: ")
        };
        lines.push(format!("      {}", escaped(&format!("{cluster}{message}"))));
    }
    lines.push(format!(
        "      {}",
        Tone::Command.paint(format!("clusterctl explain {code}"))
    ));
    lines
}

/// Renders the check results under one heading per part of the system, followed by a summary.
fn text(outcomes: &[Outcome]) -> String {
    let mut lines = Vec::new();
    let mut current_part = "";
    for outcome in outcomes {
        if outcome.part != current_part {
            current_part = &outcome.part;
            lines.push(current_part.to_owned());
        }
        lines.extend(outcome_lines(outcome));
    }

    let failed_count = outcomes
        .iter()
        .filter(|outcome| outcome.has_failed())
        .count();
    lines.push(if failed_count == 0 {
        format!("\n{} all {} checks passed", Mark::Good, outcomes.len())
    } else {
        format!(
            "\n{} {failed_count} of {} checks failed",
            Mark::Bad,
            outcomes.len()
        )
    });
    lines.join("\n")
}

/// Explain a check: what a failure means and what to do
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  clusterctl explain M0302\n  clusterctl explain        # lists all codes"
)]
pub(crate) struct Explain {
    /// Check code to explain [default: list all codes]
    #[arg(value_name = "CODE", add = check_codes())]
    code: Option<String>,
}

impl Explain {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        match &self.code {
            None => checks::ALL
                .iter()
                .try_for_each(|check| print_line(title(check)))?,
            Some(code) => {
                let unknown = || {
                    anyhow!(
                        "there is no check {code:?}: `clusterctl explain` lists the codes of all checks"
                    )
                };
                let check = checks::find(code).ok_or_else(unknown)?;
                print_line(format_args!("{}\n\n{}", title(check), check.explanation))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn title(check: &Check) -> String {
    format!("{}  {}: {}", check.code, check.part, check.healthy)
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::{GetStatusResponse, PeerStatus};

    use super::*;

    #[test]
    fn failed_checks_have_their_problems() {
        let peer = PeerStatus {
            name: "b".to_owned(),
            ..PeerStatus::default()
        };
        let cluster = |name: &str, peers| GetStatusResponse {
            cluster: name.to_owned(),
            peers,
            problems: vec!["x".to_owned()],
            problem_codes: vec!["M9999".to_owned()],
            ..GetStatusResponse::default()
        };
        let clusters = vec![cluster("a", vec![peer]), cluster("b", vec![])];
        let outcomes = outcomes(&Answers {
            clusters,
            ..Answers::default()
        });
        let failed: Vec<_> = outcomes
            .iter()
            .filter(|outcome| !outcome.problems.is_empty())
            .collect();
        assert_eq!(
            failed
                .iter()
                .map(|outcome| outcome.code.as_str())
                .collect::<Vec<_>>(),
            ["M0502", "M9999"]
        );
        assert!(text(&outcomes).contains("clusterctl connect a b"));
    }
}
