//! Reads the report of ginkgo.

use std::fmt;

use anyhow::{Context, Result};
use serde::Deserialize;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Results {
    pub(super) passed: usize,
    pub(super) failed: Vec<Reason>,
    /// By the tests themselves, or because the time was over. Those that the options leave out are not counted.
    pub(super) skipped: Vec<Reason>,
}

/// The message of ginkgo for tests that run when `--timeout` is over.
const TIME_IS_OVER: &str = "A suite timeout occurred";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reason {
    test: String,
    message: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Suite {
    spec_reports: Vec<Spec>,
}

/// A test, or a step before or after all of them.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Spec {
    #[serde(default)]
    container_hierarchy_texts: Option<Vec<String>>,
    leaf_node_type: String,
    leaf_node_text: String,
    state: String,
    #[serde(default)]
    failure: Failure,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Failure {
    message: String,
}

impl Results {
    pub(super) fn parse(report: &[u8]) -> Result<Self> {
        let suites: Vec<Suite> =
            serde_json::from_slice(report).context("cannot read the report of ginkgo")?;
        let mut results = Self::default();
        for spec in suites.into_iter().flat_map(|suite| suite.spec_reports) {
            let is_test = spec.leaf_node_type == "It";
            match spec.state.as_str() {
                "passed" => results.passed += usize::from(is_test),
                "pending" => {}
                "skipped" if spec.failure.message.is_empty() => {}
                "skipped" | "interrupted" => results.skipped.push(spec.into()),
                "timedout" if spec.failure.message == TIME_IS_OVER => {
                    results.skipped.push(spec.into());
                }
                _ => results.failed.push(spec.into()),
            }
        }
        Ok(results)
    }
}

impl From<Spec> for Reason {
    fn from(spec: Spec) -> Self {
        let mut words = spec.container_hierarchy_texts.unwrap_or_default();
        words.push(if spec.leaf_node_text.is_empty() {
            spec.leaf_node_type
        } else {
            spec.leaf_node_text
        });
        let message = spec
            .failure
            .message
            .lines()
            .find(|line| !line.trim().is_empty())
            .unwrap_or_default();
        Self {
            test: words.join(" "),
            message: format!("{}: {}", spec.state, message.trim()),
        }
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for reason in self.skipped.iter().chain(&self.failed) {
            writeln!(f, "{}\n    {}", reason.test, reason.message)?;
        }
        writeln!(
            f,
            "{} passed, {} failed, {} skipped",
            self.passed,
            self.failed.len(),
            self.skipped.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_that_the_options_leave_out_are_not_counted() {
        let spec = |kind: &str, name: &str, state: &str, message: &str| {
            serde_json::json!({
                "ContainerHierarchyTexts": ["[sig-network] Services"], "LeafNodeType": kind, "LeafNodeText": name,
                "State": state, "Failure": { "Message": message },
            })
        };
        let report = serde_json::json!([{ "SpecReports": [
            { "ContainerHierarchyTexts": null, "LeafNodeType": "BeforeSuite", "LeafNodeText": "", "State": "passed" },
            spec("It", "works", "passed", ""),
            spec("It", "left out", "skipped", ""),
            spec("It", "needs a cloud", "skipped", "no provider\nmore"),
            spec("It", "hangs", "timedout", "\nno answer\nmore"),
        ] }]);
        let results = Results::parse(report.to_string().as_bytes()).unwrap();
        let reason = |test: &str, message: &str| {
            vec![Reason {
                test: format!("[sig-network] Services {test}"),
                message: message.to_owned(),
            }]
        };
        let expected = Results {
            passed: 1,
            failed: reason("hangs", "timedout: no answer"),
            skipped: reason("needs a cloud", "skipped: no provider"),
        };
        assert_eq!(results, expected);
    }
}
