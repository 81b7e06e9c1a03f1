//! The report of a drill, and its human-readable form.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use landbridge_output::{Mark, Tone, escaped, table};
use serde::{Deserialize, Serialize};

use super::external::ExternalReport;
use super::measure::{Cause, Latency, Measurement, PhaseName, Summary, percent};
use crate::commands::services::shares;

pub(super) const KIND: &str = "DrillReport";

/// The saved report of a failure drill: its setup, its result and its measurements.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    pub(super) api_version: String,
    pub(super) kind: String,
    /// The report ID, which consists of the date and a sequence number, such as `2026-11-20-3`.
    pub(super) id: String,
    /// The start time of the drill, in RFC 3339 format.
    pub(super) started: String,
    /// A one-sentence description of the fault.
    pub(super) fault: String,
    /// The name of the cluster that the injected fault targeted.
    pub(super) cluster: String,
    /// The command that repeats the drill.
    pub(super) command: String,
    /// The measured service, as `NAMESPACE/NAME`.
    pub(super) service: String,
    /// The node that called the service, as `CLUSTER/NODE`.
    pub(super) source: String,
    /// The requested rate of test calls, in calls per second.
    pub(super) rate: u32,
    /// Remarks for the report's reader, one sentence each, about connections that broke during the
    /// drill and about limitations of the measurement.
    #[serde(default)]
    pub(super) notes: Vec<String>,
    /// The number of calls that were skipped because too many calls were in flight.
    pub(super) skipped: u32,
    pub(super) result: DrillResult,
    /// The reason why the drill failed or ended early. Empty if there is nothing to explain.
    pub(super) message: String,
    pub(super) budget: BudgetUse,
    /// Set if the drill was run with `--external`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) external: Option<ExternalReport>,
    #[serde(flatten)]
    pub(super) measurement: Measurement,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum DrillResult {
    Passed,
    /// The drill caused more failed calls than `--max-errors` allows.
    BudgetExceeded,
    /// Calls failed for longer than `--max-recovery`.
    TooSlow,
    Interrupted,
    Failed,
    /// The report is the preliminary version saved at the start of the drill. The drill is still
    /// running or was killed.
    Unfinished,
}

impl DrillResult {
    pub(super) const fn text(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::BudgetExceeded => "too many errors",
            Self::Interrupted => "interrupted",
            Self::TooSlow => "slow recovery",
            Self::Failed => "failed",
            Self::Unfinished => "running or killed",
        }
    }

    const fn tone(self) -> Tone {
        match self {
            Self::Passed => Tone::Good,
            Self::Interrupted | Self::Unfinished => Tone::Warning,
            Self::BudgetExceeded | Self::TooSlow | Self::Failed => Tone::Bad,
        }
    }
}

/// The number of failed calls since the start of the fault, and the number that was allowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BudgetUse {
    pub(super) max_percent: f64,
    /// The drill's error budget, converted from a percentage to a number of failed test calls.
    pub(super) max_errors: u32,
    pub(super) errors: u32,
    pub(super) calls: u32,
}

impl Report {
    /// Returns the number of failed calls per cause since the start of the fault, with the most
    /// frequent cause first.
    pub(super) fn causes(&self) -> Vec<(Cause, u32)> {
        let mut causes: BTreeMap<Cause, u32> = BTreeMap::new();
        let phases = self
            .measurement
            .phases
            .iter()
            .filter(|phase| phase.name != PhaseName::Baseline);
        for (cause, count) in phases.flat_map(|phase| &phase.summary.causes) {
            *causes.entry(*cause).or_default() += count;
        }

        let mut causes: Vec<_> = causes.into_iter().collect();
        causes.sort_by_key(|(cause, count)| (std::cmp::Reverse(*count), *cause));
        causes
    }

    /// Returns the measured test calls per second, which is below the requested rate on a busy
    /// node.
    pub(super) fn measured_rate(&self) -> u64 {
        let calls: u64 = self
            .measurement
            .phases
            .iter()
            .map(|phase| u64::from(phase.summary.calls))
            .sum();
        let millis = self
            .measurement
            .phases
            .last()
            .map_or(0, |phase| phase.end_millis);
        (calls * 1000 + millis / 2)
            .checked_div(millis)
            .unwrap_or_default()
    }

    /// Returns whether the targeted cluster served any test call before the fault was injected.
    pub(super) fn had_traffic(&self) -> bool {
        let baseline = self.measurement.phases.first();
        baseline.is_some_and(|phase| phase.summary.clusters.contains_key(&self.cluster))
    }

    /// Formats the report for the terminal: the result, the failover times and a table of phases.
    pub(super) fn text(&self) -> String {
        let BudgetUse {
            max_percent,
            errors,
            calls,
            ..
        } = self.budget;
        let mark = match self.result {
            DrillResult::Passed => Mark::Good,
            DrillResult::Interrupted | DrillResult::Unfinished => Mark::Warning,
            DrillResult::BudgetExceeded | DrillResult::TooSlow | DrillResult::Failed => Mark::Bad,
        };
        let mut text = format!("{mark} {}", self.result.tone().paint(self.result.text()));
        if calls > 0 {
            let share = percent_text(percent(errors, calls));
            let _ = write!(
                text,
                ": {errors} of {calls} calls failed since the start of the fault, {share}; the limit is {max_percent} %"
            );
        }

        if !self.message.is_empty() {
            let _ = write!(text, "\n  {}", escaped(&self.message));
        }
        for line in self.times() {
            let _ = write!(text, "\n  {line}");
        }
        let causes = self.causes();
        if !causes.is_empty() {
            let causes: Vec<_> = causes
                .iter()
                .map(|(cause, count)| format!("{count} x {}", cause.text()))
                .collect();
            let _ = write!(text, "\n  errors: {}", causes.join(", "));
        }

        for note in &self.notes {
            let _ = write!(text, "\n  {}", escaped(note));
        }
        if self.skipped > 0 {
            let _ = write!(
                text,
                "\n  {} calls were skipped, because too many were in flight",
                self.skipped
            );
        }

        let mut rows: Vec<_> = self
            .measurement
            .phases
            .iter()
            .map(|phase| row(phase.name.text(), &phase.summary))
            .collect();
        rows.extend(
            self.external
                .iter()
                .map(|external| row("external", &external.summary)),
        );

        let header = ["FAULT", "CALLS", "ERRORS", "P50", "P99", "ANSWERED BY"];
        let _ = write!(text, "\n\n{}", table(&header, &rows));
        text
    }

    /// Returns sentences that describe how quickly the mesh reacted to the fault.
    pub(super) fn times(&self) -> Vec<String> {
        let times = self.measurement.times;
        let cluster = escaped(&self.cluster);
        let mut lines = Vec::new();
        let was_fault_injected = self.measurement.phases.len() >= 2;
        if !was_fault_injected {
            return lines;
        }

        match times.detect_millis {
            Some(millis) => lines.push(format!(
                "time to detect: {}, until new connections avoided the fault",
                seconds(millis)
            )),
            // Omit the time to detect the fault if no test call failed, because there was no
            // failing backend to detect. This is the case in a `--store-leader` drill.
            None if self.had_traffic() && times.recover_millis == Some(0) => {}
            None if self.had_traffic() => {
                lines
                    .push("time to detect: none, because new connections did not avoid the fault".to_owned());
            }
            None => lines.push(format!(
                "cluster {cluster} had no connections before the fault, so this drill shows no failover"
            )),
        }

        match times.recover_millis {
            Some(0) => {
                lines.push("time to recover: none needed, because no call failed".to_owned());
            }
            Some(millis) => {
                lines.push(format!(
                    "time to recover: {}, until the last failed call",
                    seconds(millis)
                ));
            }
            None => {
                lines.push(
                    "time to recover: unknown, because calls failed until the fault ended"
                        .to_owned(),
                );
            }
        }

        if let Some(millis) = times.return_millis {
            lines.push(format!(
                "new connections returned {} after the end of the fault",
                seconds(millis)
            ));
        }

        if let Some(external) = &self.external {
            let outcome = match external.recover_millis {
                Some(0) => "no call failed".to_owned(),
                Some(millis) => format!("recovered after {}", seconds(millis)),
                None => "did not recover during the fault".to_owned(),
            };
            lines.push(format!(
                "external clients of {}: {outcome}",
                escaped(&external.target)
            ));
            lines.push(
                "external clients could still reach every cluster; to see them leave one, drain it"
                    .to_owned(),
            );
        }
        lines
    }
}

fn row(name: &str, summary: &Summary) -> Vec<String> {
    vec![
        name.to_owned(),
        summary.calls.to_string(),
        summary.errors.to_string(),
        latency(summary.latency.p50_micros),
        latency(summary.latency.p99_micros),
        shares(&summary.clusters),
    ]
}

pub(super) fn latency(micros: u64) -> String {
    match micros {
        0 => "-".to_owned(),
        1..1_000_000 => format!("{}.{} ms", micros / 1000, micros % 1000 / 100),
        _ => seconds(micros / 1000),
    }
}

/// Formats milliseconds as seconds with one decimal place.
pub(super) fn seconds(millis: u64) -> String {
    let tenths = (millis + 50) / 100;
    format!("{}.{} s", tenths / 10, tenths % 10)
}

/// Formats a percentage. Nonzero values below 10 % get two decimal places.
pub(super) fn percent_text(percent: f64) -> String {
    if percent == 0.0 || percent >= 10.0 {
        format!("{percent:.0} %")
    } else {
        format!("{percent:.2} %")
    }
}

/// Returns the latencies of a phase, or zeros if the drill did not reach the phase.
pub(super) fn latency_of(report: &Report, name: PhaseName) -> Latency {
    let phase = report
        .measurement
        .phases
        .iter()
        .find(|phase| phase.name == name);
    phase.map_or_default(|phase| phase.summary.latency)
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::measure::measure;
    use super::super::measure::tests::{killed, phases};
    use super::*;

    /// The report of a drill that kills cluster b.
    pub(in super::super) fn report() -> Report {
        Report {
            external: None,
            api_version: landbridge_output::API_VERSION.to_owned(),
            kind: KIND.to_owned(),
            id: "2026-11-20-3".to_owned(),
            started: "2026-11-20T15:04:05Z".to_owned(),
            fault: "cluster b is unreachable from all other nodes".to_owned(),
            cluster: "b".to_owned(),
            command: "clusterctl drill run --kill b --service shop/cart".to_owned(),
            service: "shop/cart".to_owned(),
            source: "a/a1".to_owned(),
            rate: 100,
            skipped: 0,
            notes: Vec::new(),
            result: DrillResult::BudgetExceeded,
            message: String::new(),
            budget: BudgetUse {
                max_percent: 1.0,
                max_errors: 20,
                errors: 35,
                calls: 2000,
            },
            measurement: measure(&killed(), phases(10_000, 20_000, 30_000), Some("b")),
        }
    }

    #[test]
    fn a_report_has_a_text_and_survives_json() {
        let report = report();
        let text = landbridge_output::strip_colors(&report.text());
        for expected in [
            "too many errors: 35 of 2000 calls failed since the start of the fault, 1.75 %; the limit is 1 %",
            "time to detect: 0.7 s",
            "time to recover: 1.7 s",
            "returned 3.0 s after",
            "35 x timeout",
            "before  1000   0       4.0 ms  6.0 ms  a 50 %, b 50 %",
        ] {
            assert!(
                text.contains(expected),
                "{expected:?} is missing in\n{text}"
            );
        }
        let json = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<Report>(&json).unwrap(), report);
    }
}
