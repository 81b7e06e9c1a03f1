//! Describes recent crashes of the proxy and of WireGuard in user space. A crash is a warning, and a crash loop is a problem.

use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{ObjectName, RecentCrashes};

use super::snapshot::StatusSnapshot;

pub(super) fn problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    for (node, report) in &snapshot.reports {
        for (program, crashes) in &report.crashes {
            if crashes.is_crash_loop() {
                let text = describe(node, program, *crashes, snapshot.now_seconds);
                problems.push(Problem::new(
                    &checks::CRASHES,
                    format!("{text}; see its log"),
                ));
            }
        }
    }
}

pub(super) fn warnings(snapshot: &StatusSnapshot) -> Vec<String> {
    let mut warnings = Vec::new();
    for (node, report) in &snapshot.reports {
        for (program, crashes) in &report.crashes {
            if !crashes.is_crash_loop() {
                let text = describe(node, program, *crashes, snapshot.now_seconds);
                let code = checks::CRASHES.code;
                warnings.push(format!("{text}; see `clusterctl explain {code}`"));
            }
        }
    }
    warnings
}

fn describe(node: &ObjectName, program: &str, crashes: RecentCrashes, now_seconds: i64) -> String {
    // Clamp the age at zero, because the node's clock may be ahead of the apiserver's clock.
    let age = match now_seconds.saturating_sub(crashes.last_at).max(0) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    };
    let minutes = RecentCrashes::WINDOW.as_secs() / 60;
    match crashes.count {
        1 => format!("node {node}: {program} crashed or hung once, {age} ago"),
        count => format!(
            "node {node}: {program} crashed or hung {count} times in the last {minutes} minutes, most recently {age} ago"
        ),
    }
}
