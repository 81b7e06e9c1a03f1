//! Decides whether a test run succeeded, and formats its summary.

use super::{counts::Counts, skip_log::Skip};

/// The results collected during one run of `cargo xtask test`.
#[derive(Debug, Default)]
pub(crate) struct Run {
    /// The test totals from nextest and `cargo test`, which count self-skipped tests as passed.
    pub(crate) counts: Counts,
    pub(crate) skips: Vec<Skip>,
    /// Errors other than failed tests that fail the run, such as a crash of the test runner.
    pub(crate) problems: Vec<String>,
    /// Notes for the summary about tests that this run left out.
    pub(crate) notes: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// The lines of the test summary. The last line is `N passed, N failed, N skipped`.
    pub(crate) lines: Vec<String>,
    pub(crate) ok: bool,
}

impl Run {
    /// Formats the summary of the test run. The run succeeds if it included at least one test, no
    /// test failed, and no other error occurred.
    pub(crate) fn verdict(&self) -> Verdict {
        let Counts {
            passed,
            failed,
            ignored,
        } = self.counts;

        let mut lines: Vec<String> = self
            .skips
            .iter()
            .map(|skip| format!("skipped {} ({}): {}", skip.test, skip.group, skip.reason))
            .collect();
        if ignored > 0 {
            lines.push(format!("skipped {ignored} tests with #[ignore]"));
        }
        lines.extend(self.notes.iter().map(|note| format!("note: {note}")));

        let mut errors = self.problems.clone();
        if errors.is_empty() && passed + failed == 0 {
            errors.push("no test ran: check the filter".to_owned());
        }
        lines.extend(errors.iter().map(|error| format!("error: {error}")));

        // The test runners count a test that skipped itself as passed, so subtract those tests.
        let passed_count = passed.saturating_sub(self.skips.len());
        lines.push(format!(
            "{passed_count} passed, {failed} failed, {} skipped",
            self.skips.len() + ignored
        ));
        Verdict {
            lines,
            ok: failed == 0 && errors.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn skip(group: &str, test: &str) -> Skip {
        Skip {
            group: group.into(),
            test: test.into(),
            reason: "not here".into(),
        }
    }

    fn run(passed: usize, failed: usize, skips: Vec<Skip>) -> Run {
        Run {
            counts: Counts {
                passed,
                failed,
                ignored: 0,
            },
            skips,
            ..Run::default()
        }
    }

    #[test]
    fn skipped_tests_are_listed_and_do_not_count_as_passed() {
        let verdict = run(10, 0, vec![skip("ebpf", "loads")]).verdict();
        assert_eq!(
            verdict.lines,
            [
                "skipped loads (ebpf): not here",
                "9 passed, 0 failed, 1 skipped"
            ]
        );
        assert!(verdict.ok);
    }

    #[test]
    fn ignored_tests_count_as_skipped() {
        let counts = Counts {
            passed: 3,
            failed: 0,
            ignored: 2,
        };
        let verdict = Run {
            counts,
            ..Run::default()
        }
        .verdict();
        assert_eq!(
            verdict.lines,
            [
                "skipped 2 tests with #[ignore]",
                "3 passed, 0 failed, 2 skipped"
            ]
        );
    }

    #[test]
    fn a_failed_test_or_runner_fails_the_run() {
        assert!(!run(10, 1, vec![]).verdict().ok);
        let verdict = Run {
            problems: vec!["`cargo test` failed".into()],
            ..run(10, 0, vec![])
        }
        .verdict();
        assert!(!verdict.ok);
        assert_eq!(
            verdict.lines,
            [
                "error: `cargo test` failed",
                "10 passed, 0 failed, 0 skipped"
            ]
        );
    }

    #[test]
    fn a_run_without_tests_fails() {
        assert!(!run(0, 0, vec![]).verdict().ok);
    }
}
