//! Collects the results of `cargo xtask check` and formats its summary.

use std::time::{Duration, Instant};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ok,
    /// The check failed. The string names the failed command or describes the problem.
    Failed(String),
    /// Contains the reason why the check was skipped.
    Skipped(String),
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    checks: Vec<(&'static str, Outcome, Duration)>,
}

impl Report {
    /// Runs a check and records its result.
    pub(crate) fn record(&mut self, name: &'static str, check: impl FnOnce() -> Outcome) {
        let start = Instant::now();
        let outcome = check();
        self.checks.push((name, outcome, start.elapsed()));
    }

    pub(crate) fn any_failed(&self) -> bool {
        self.count(|outcome| matches!(outcome, Outcome::Failed(_))) > 0
    }

    /// Formats the summary: one line for each check, followed by a line with the totals.
    pub(crate) fn lines(&self) -> Vec<String> {
        let width = self
            .checks
            .iter()
            .map(|(name, ..)| name.len())
            .max()
            .unwrap_or(0);
        let line = |(name, outcome, duration): &(&'static str, Outcome, Duration)| {
            let outcome = match outcome {
                Outcome::Ok => format!("ok ({:.1} s)", duration.as_secs_f64()),
                Outcome::Failed(cause) => format!("failed: {cause}"),
                Outcome::Skipped(reason) => format!("skipped: {reason}"),
            };
            format!("check: {name:width$}  {outcome}")
        };

        let totals = format!(
            "check: {} ok, {} failed, {} skipped",
            self.count(|outcome| *outcome == Outcome::Ok),
            self.count(|outcome| matches!(outcome, Outcome::Failed(_))),
            self.count(|outcome| matches!(outcome, Outcome::Skipped(_))),
        );
        self.checks.iter().map(line).chain([totals]).collect()
    }

    fn count(&self, predicate: impl Fn(&Outcome) -> bool) -> usize {
        self.checks
            .iter()
            .filter(|(_, outcome, _)| predicate(outcome))
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_has_a_line_per_check_and_the_totals() {
        let mut report = Report::default();
        report.record("format", || Outcome::Ok);
        report.record("advisories", || Outcome::Skipped("no network".into()));
        assert!(!report.any_failed());
        report.record("lints", || Outcome::Failed("`cargo clippy`".into()));
        assert!(report.any_failed());

        let lines = report.lines();
        assert!(lines[0].starts_with("check: format      ok ("), "{lines:?}");
        assert_eq!(lines[1], "check: advisories  skipped: no network");
        assert_eq!(lines[2], "check: lints       failed: `cargo clippy`");
        assert_eq!(lines[3], "check: 1 ok, 1 failed, 1 skipped");
    }
}
