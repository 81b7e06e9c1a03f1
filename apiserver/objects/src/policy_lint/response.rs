//! Builds the API response of the policy linter, which lists each problem found with its file, line
//! and column.

use landbridge_api::policies::{File, Finding, LintResponse};
use landbridge_checks as checks;
use landbridge_kvstore_schema::ClusterName;

use super::{Facts, Workloads, lint};
use crate::identities::LabelFilter;
use crate::source::{PolicyManifest, PolicyManifests, Position, UnreadableManifest};

/// The maximum number of policy problems that a lint response lists. Further problems are only
/// counted.
const MAX_FINDINGS: usize = 1000;

/// Lints policy files with only the checks that need no cluster, for offline use by `clusterctl`.
#[expect(clippy::missing_panics_doc, reason = "the name is valid")]
pub fn lint_files(files: &[File]) -> LintResponse {
    let cluster = ClusterName::new("own").expect("a valid name");
    let filter = LabelFilter::default();
    let facts = Facts {
        cluster: &cluster,
        identity_labels: &filter,
        workloads: Workloads::unknown(),
        pod_cidrs: Vec::new(),
    };
    lint_manifests(&PolicyManifests::of_files(files), &[], &facts)
}

/// Lints the policies in `manifests`. The policies in `others` are only used for comparison, for
/// example to find redundant rules.
pub fn lint_manifests(
    manifests: &PolicyManifests,
    others: &[PolicyManifest],
    facts: &Facts<'_>,
) -> LintResponse {
    let PolicyManifests {
        policies,
        unreadable,
    } = manifests;
    let mut policy_findings: Vec<(usize, Finding)> = lint(policies, others, facts)
        .iter()
        .map(|finding| (finding.policy, message(&policies[finding.policy], finding)))
        .collect();
    policy_findings.sort_by_key(|(policy, finding)| (*policy, finding.line, finding.column));
    let policy_findings = policy_findings.into_iter().map(|(_, finding)| finding);

    let mut findings: Vec<_> = unreadable
        .iter()
        .map(unreadable_finding)
        .chain(policy_findings)
        .collect();
    let omitted = findings.len().saturating_sub(MAX_FINDINGS);
    findings.truncate(MAX_FINDINGS);
    LintResponse {
        findings,
        omitted: count(omitted),
        policies: count(policies.len()),
    }
}

fn message(policy: &PolicyManifest, finding: &super::Finding) -> Finding {
    let (file, position) = policy.position(&finding.path).unwrap_or_default();
    let (line, column) = line_and_column(position);
    Finding {
        code: finding.check.code.to_owned(),
        policy: policy.id.to_string(),
        field: finding.path.to_string(),
        file: file.to_owned(),
        line,
        column,
        message: finding.message.clone(),
    }
}

fn unreadable_finding(part: &UnreadableManifest) -> Finding {
    let UnreadableManifest {
        file,
        position,
        id,
        message,
    } = part;
    let (line, column) = line_and_column(*position);
    Finding {
        code: checks::POLICY_READABLE.code.to_owned(),
        policy: id.as_ref().map_or_default(ToString::to_string),
        field: String::new(),
        file: file.clone(),
        line,
        column,
        message: message.clone(),
    }
}

fn line_and_column(position: Option<Position>) -> (u32, u32) {
    let number = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    position.map_or((0, 0), |Position { line, column }| {
        (number(line), number(column))
    })
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
