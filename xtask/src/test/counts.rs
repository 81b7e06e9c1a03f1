//! Reads the results of tests from the output of libtest, and from the report of nextest.

use std::ops::Add;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// The number of tests that did not run because they are marked `#[ignore]`.
    pub(crate) ignored: usize,
}

impl Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            passed: self.passed + other.passed,
            failed: self.failed + other.failed,
            ignored: self.ignored + other.ignored,
        }
    }
}

/// Adds up the summary lines in the output of `cargo test`. Returns `None` if there are none.
///
/// ```text
/// test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 2 filtered out; finished in 0.00s
/// ```
pub(crate) fn parse_libtest(output: &str) -> Option<Counts> {
    let results = output
        .lines()
        .filter_map(|line| line.strip_prefix("test result: "));
    results.map(parse_test_result).reduce(Counts::add)
}

fn parse_test_result(result: &str) -> Counts {
    let number = |outcome: &str| {
        let part = result
            .split(['.', ';'])
            .find_map(|part| part.trim().strip_suffix(outcome));
        part.and_then(|number| number.trim().parse().ok())
            .unwrap_or(0)
    };
    Counts {
        passed: number(" passed"),
        failed: number(" failed"),
        ignored: number(" ignored"),
    }
}

/// Reads the test totals from nextest's `junit.xml` report. Returns `None` if they are missing.
///
/// ```text
/// <testsuites name="nextest-run" tests="12" failures="1" errors="0" …>
/// ```
pub(crate) fn parse_junit(report: &str) -> Option<Counts> {
    let (totals, _) = report.split_once("<testsuites ")?.1.split_once('>')?;
    let number = |name: &str| {
        totals
            .split_once(&format!(" {name}=\""))?
            .1
            .split_once('"')?
            .0
            .parse::<usize>()
            .ok()
    };
    let failed = number("failures")? + number("errors")?;
    Some(Counts {
        passed: number("tests")?.checked_sub(failed)?,
        failed,
        ignored: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_all_test_binaries_are_added_up() {
        let output = "running 3 tests\ntest a ... ok\n\n\
            test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 9 filtered out; finished in 0.00s\n\n\
            test result: FAILED. 10 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.50s\n";
        assert_eq!(
            parse_libtest(output),
            Some(Counts {
                passed: 13,
                failed: 2,
                ignored: 1
            })
        );
    }

    #[test]
    fn failures_and_errors_of_a_report_count_as_failed() {
        let report = r#"<?xml version="1.0"?>
<testsuites name="nextest-run" tests="12" failures="2" errors="1" time="3.5">
    <testsuite name="xtask" tests="5" disabled="0" errors="0" failures="0">"#;
        assert_eq!(
            parse_junit(report),
            Some(Counts {
                passed: 9,
                failed: 3,
                ignored: 0
            })
        );
        assert_eq!(parse_junit(""), None);
    }

    #[test]
    fn a_failed_build_has_no_counts() {
        let output = "error: could not compile `xtask` (bin \"xtask\") due to 1 previous error\n";
        assert_eq!(parse_libtest(output), None);
    }
}
