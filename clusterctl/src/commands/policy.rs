//! `clusterctl policy`: finds mistakes in network policies, and shows what a change would do.

mod preview;

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use landbridge_api::policies::policies_client::PoliciesClient;
use landbridge_api::policies::{File, Finding, LintRequest, LintResponse};
use landbridge_objects::policy_lint::lint_files;
use landbridge_output::{Format, Listing, Mark, Tone, escaped, print_line};
use serde_json::json;

use crate::client::admin::Cluster;
use crate::runtime;
use crate::terminal::cells::in_cluster;
use crate::terminal::reading::Asking;
use crate::terminal::reading::calls::Responses;

/// Check network policies
#[derive(Args, Debug)]
pub(crate) struct Policy {
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
enum PolicyCommand {
    Lint(Lint),
    Preview(preview::Preview),
}

/// Find likely mistakes in network policies
///
/// Reports policies that select no pods, rules that match nothing or are redundant, fields that
/// cannot be evaluated, and selectors that accidentally exclude connected clusters. Selectors are
/// evaluated against the pods of all connected clusters.
///
/// You can check the policies in a cluster, or check files before you apply them. Checking files
/// does not require a cluster.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
struct Lint {
    /// Check the policies in this file or directory instead; `-` reads standard input (repeatable)
    #[arg(short, long = "filename", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Do not contact a cluster, and skip checking which pods the policies select [default: on if
    /// no cluster is specified and none responds]
    #[arg(long, requires = "files", conflicts_with_all = ["clusters", "context"])]
    offline: bool,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    asking: Asking,
}

const EXAMPLES: &str = "\
Examples:
  # Check the policies of all clusters
  clusterctl policy lint

  # Check files before they are applied to cluster a
  clusterctl policy lint -f policies/ a
  helm template shop | clusterctl policy lint -f - a

  # Before installing Landbridge, check which traffic would be lost
  clusterctl policy lint -f policies/ --offline

Exit codes:
  0  no mistakes found
  1  no cluster responded
  3  mistakes found
  5  some clusters did not respond";

/// The extensions of the files in a folder that are read as manifests.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

impl Policy {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        match &self.command {
            PolicyCommand::Lint(lint) => lint.run(),
            PolicyCommand::Preview(preview) => preview.run(),
        }
    }
}

impl Lint {
    /// Lints policies, in the clusters or offline, and prints the findings.
    fn run(&self) -> anyhow::Result<ExitCode> {
        let request = LintRequest {
            files: read_all(&self.files)?,
        };
        let responses = match self.lint_in_clusters(&request)? {
            Some(responses) => responses,
            None => Responses {
                // Lint the files locally. No cluster is involved, so the result has an empty
                // cluster name.
                clusters: vec![(String::new(), lint_files(&request.files))],
                unreachable: Vec::new(),
            },
        };
        let has_findings = responses
            .clusters
            .iter()
            .any(|(_, response)| !response.findings.is_empty());

        let text = match self.output {
            Format::Table | Format::Wide => {
                responses.report_unreachable();
                text(&responses, !self.files.is_empty())
            }
            _ => listing(&responses)?.render(
                self.output,
                &[("unreachable", json!(responses.unreachable))],
            )?,
        };
        if !text.is_empty() {
            print_line(text)?;
        }
        Ok(responses.exit_code(has_findings))
    }

    /// Sends the request to the clusters. Returns `None` if the files should be linted offline:
    /// with `--offline`, or if the user named no cluster and none responds.
    fn lint_in_clusters(
        &self,
        request: &LintRequest,
    ) -> anyhow::Result<Option<Responses<LintResponse>>> {
        if self.offline {
            return Ok(None);
        }

        let lint = async |cluster: &Cluster| {
            PoliciesClient::new(cluster.channel.clone())
                .lint(request.clone())
                .await
        };
        let responses = runtime().and_then(|runtime| runtime.block_on(self.asking.call(lint)));
        let needs_cluster = self.files.is_empty() || self.asking.names_clusters();
        if needs_cluster {
            return responses.map(Some);
        }

        let Ok(responses) = responses else {
            return Ok(None);
        };
        if responses.clusters.is_empty() {
            responses.report_unreachable();
            return Ok(None);
        }
        Ok(Some(responses))
    }
}

/// Reads the manifests in all files and folders given on the command line.
fn read_all(paths: &[PathBuf]) -> anyhow::Result<Vec<File>> {
    let mut files = Vec::new();
    paths.iter().try_for_each(|path| read(path, &mut files))?;
    if files.is_empty() && !paths.is_empty() {
        bail!("no manifests found: their names end in .yaml, .yml or .json");
    }
    Ok(files)
}

/// Appends the manifests at `path` to `files`. The path is a file, a directory that is searched
/// recursively, or `-` for standard input.
fn read(path: &Path, files: &mut Vec<File>) -> anyhow::Result<()> {
    let name = path.display().to_string();
    if name == "-" {
        let mut text = String::new();
        io::stdin()
            .read_to_string(&mut text)
            .context("cannot read standard input")?;
        files.push(File {
            name: "standard input".to_owned(),
            text,
        });
        return Ok(());
    }

    if !path.is_dir() {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {name}"))?;
        files.push(File { name, text });
        return Ok(());
    }

    let entries = fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut entries: Vec<PathBuf> = entries
        .with_context(|| format!("cannot read {name}"))?
        .iter()
        .map(fs::DirEntry::path)
        .collect();
    entries.sort();
    for entry in entries {
        let extension = entry.extension().and_then(|extension| extension.to_str());
        let is_manifest = extension.is_some_and(|extension| EXTENSIONS.contains(&extension));
        // Symbolic links to folders are skipped, because they could form a cycle.
        if is_manifest || (entry.is_dir() && !entry.is_symlink()) {
            read(&entry, files)?;
        }
    }
    Ok(())
}

fn listing(responses: &Responses<LintResponse>) -> anyhow::Result<Listing> {
    let mut findings = Listing::new("PolicyFindingList", &[], &[]);
    for (cluster, response) in &responses.clusters {
        for finding in &response.findings {
            findings.push(place(finding), &in_cluster(cluster, finding), Vec::new())?;
        }
    }
    Ok(findings)
}

/// Formats lint results for the terminal: the findings and a summary line per cluster, followed by
/// the `clusterctl explain` command for each finding code.
fn text(responses: &Responses<LintResponse>, is_from_files: bool) -> String {
    let mut lines = Vec::new();
    for (cluster, response) in &responses.clusters {
        let cluster = escaped(cluster);
        for finding in &response.findings {
            lines.push(finding_heading(&cluster, finding));
            lines.push(format!("  {}", escaped(&finding.message)));
        }
        if response.omitted > 0 {
            lines.push(format!("  and {} more", response.omitted));
        }

        let place = match (cluster.as_str(), is_from_files) {
            ("", _) => "checked offline".to_owned(),
            (_, true) => format!("for cluster {cluster}"),
            (_, false) => format!("in cluster {cluster}"),
        };
        let policies = match response.policies {
            1 => "1 policy".to_owned(),
            count => format!("{count} policies"),
        };
        lines.push(match response.findings.len() {
            0 => format!("{} {policies} {place}: no mistakes found", Mark::Good),
            1 => format!("{} {policies} {place}: 1 likely mistake", Mark::Bad),
            count => format!("{} {policies} {place}: {count} likely mistakes", Mark::Bad),
        });
    }

    let findings = responses
        .clusters
        .iter()
        .flat_map(|(_, response)| &response.findings);
    let codes: BTreeSet<_> = findings.map(|finding| escaped(&finding.code)).collect();
    lines.extend(codes.iter().map(|code| {
        format!(
            "  {}",
            Tone::Command.paint(format!("clusterctl explain {code}"))
        )
    }));
    lines.join("\n")
}

/// Formats the first line of a lint finding: its location, its code and the policy name.
fn finding_heading(cluster: &str, finding: &Finding) -> String {
    let mark = Mark::Warning;
    let code = escaped(&finding.code);
    let policy = if finding.policy.is_empty() {
        String::new()
    } else {
        format!(" {}", escaped(&finding.policy))
    };

    if finding.file.is_empty() {
        format!(
            "{mark} {cluster}: {code}{policy} {}",
            escaped(&finding.field)
        )
    } else {
        format!("{mark} {}: {code}{policy}", place(finding))
    }
}

/// Returns a finding's location as `FILE:LINE:COLUMN`, or its policy and field if it has no file.
fn place(finding: &Finding) -> String {
    let Finding {
        policy,
        field,
        file,
        line,
        column,
        ..
    } = finding;
    escaped(&match (file.is_empty(), line) {
        (true, _) => format!("{policy}: {field}"),
        (false, 0) => file.clone(),
        (false, _) => format!("{file}:{line}:{column}"),
    })
}
