//! The lines that a drill prints while it runs.

use std::fmt;
use std::time::Duration;

use landbridge_output::{Format, eprintln, escaped, print_line};

use super::measure::{Call, Phases, Summary, Times, times};
use super::report::{latency, seconds};
use crate::commands::services::shares;

/// The minimum interval at which the test calls of a running drill are evaluated for events to
/// print.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(500);
/// A summary line is printed after this time even if there is no event.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// Prints each event of a running drill once, with a summary of the test calls since the previous
/// output line.
pub(super) struct Narrator {
    is_for_people: bool,
    /// The number of calls that earlier lines have summarized.
    summarized_calls: usize,
    last_line: Duration,
    last_evaluation: Duration,
    /// The failover times whose events have already been printed.
    announced_times: Times,
    has_announced_error: bool,
}

impl Narrator {
    pub(super) const fn new(format: Format) -> Self {
        Self {
            is_for_people: format.is_for_people(),
            summarized_calls: 0,
            last_line: Duration::ZERO,
            last_evaluation: Duration::ZERO,
            announced_times: Times {
                detect_millis: None,
                recover_millis: None,
                return_millis: None,
            },
            has_announced_error: false,
        }
    }

    /// Prints a line. With a machine-readable format, the line goes to standard error, so that
    /// standard output contains only the report.
    pub(super) fn say(&self, line: fmt::Arguments<'_>) -> anyhow::Result<()> {
        if self.is_for_people {
            return print_line(line);
        }
        eprintln!("{line}");
        Ok(())
    }

    /// Prints an event, with a summary of the calls since the previous line.
    pub(super) fn event(&mut self, elapsed: Duration, event: &str, calls: &[Call]) {
        let summary = Summary::of(calls.iter().skip(self.summarized_calls));
        self.summarized_calls = calls.len();
        self.last_line = elapsed;

        let time = seconds(super::measure::millis(elapsed));
        let line = if summary.calls == 0 {
            format!("{time:>8}  {event}")
        } else {
            let errors = if summary.errors == 1 {
                "error"
            } else {
                "errors"
            };
            let p99 = latency(summary.latency.p99_micros);
            let shares = shares(&summary.clusters);
            format!(
                "{time:>8}  {event:<38}  {:>4} {errors:<6}  p99 {p99:<8}  {shares}",
                summary.errors
            )
        };
        // The drill has to end its fault even if standard output is closed.
        drop(self.say(format_args!("{}", line.trim_end())));
    }

    /// Prints the events that the latest calls reveal. Calls that started less than `timeout` ago
    /// may still be in flight, so that period does not count towards the failover times yet.
    pub(super) fn observe(
        &mut self,
        calls: &[Call],
        phases: Phases,
        target: Option<&str>,
        timeout: Duration,
    ) {
        let now = phases.end;
        if now.saturating_sub(self.last_evaluation) < EVALUATION_INTERVAL {
            return;
        }
        self.last_evaluation = now;

        if let Some(fault_start) = phases.fault_on {
            let first_error = calls
                .iter()
                .filter(|call| call.start >= fault_start)
                .find_map(|call| call.error);
            if !self.has_announced_error
                && let Some(cause) = first_error
            {
                self.has_announced_error = true;
                self.event(now, &format!("first error: {}", cause.text()), calls);
            }

            let current_times = times(
                calls,
                Phases {
                    end: now.saturating_sub(timeout),
                    ..phases
                },
                target,
            );
            if phases.fault_off.is_none()
                && self.announced_times.detect_millis.is_none()
                && current_times.detect_millis.is_some()
            {
                let name = escaped(target.unwrap_or_default());
                let place = format!(
                    "{} {name}",
                    if name.contains('/') {
                        "node"
                    } else {
                        "cluster"
                    }
                );
                self.event(now, &format!("new connections avoid {place}"), calls);
                self.announced_times.detect_millis = current_times.detect_millis;
            }
            if self.announced_times.return_millis.is_none() && current_times.return_millis.is_some()
            {
                self.event(now, "new connections return", calls);
                self.announced_times.return_millis = current_times.return_millis;
            }
        }

        if now.saturating_sub(self.last_line) >= MAX_SILENCE {
            self.event(now, "", calls);
        }
    }
}
