//! Prints a live timeline of events, error counts and latencies while a failure drill runs.

use std::fmt;
use std::time::Duration;

use landbridge_output::{Format, eprintln, escaped, print_line};

use super::measure::{Call, Phases, Summary, Times, times};
use super::report::{latency, seconds};
use crate::commands::services::shares;

/// The minimum time between two checks of a failure drill's test calls for new events to print,
/// such as a first error or a failover.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(500);
/// If a drill has printed nothing for this long, it prints a summary of the recent test calls.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// Prints each event of a running drill once, with a summary of the test calls since the previous
/// output line.
pub(super) struct Narrator {
    is_for_people: bool,
    /// The number of test calls that previous output lines have already summarized.
    summarized_calls: usize,
    last_line: Duration,
    last_evaluation: Duration,
    /// The failover times measured so far, kept so that each failover event is printed only once.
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

    /// Prints a drill event, with a summary of the test calls made since the previous output line.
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
        // Ignore write errors, because the drill must remove its fault even if its output is
        // closed.
        drop(self.say(format_args!("{}", line.trim_end())));
    }

    /// Prints any new events in a running drill: the first failed call, traffic moving away from
    /// the faulty `target`, and traffic returning. `timeout` is the timeout of a single test call.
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
            self.announce_first_error(now, fault_start, calls);

            // When measuring the failover, leave out the most recent period of length `timeout`,
            // because test calls from that period may still be in flight.
            let settled_phases = Phases {
                end: now.saturating_sub(timeout),
                ..phases
            };
            self.announce_failover(now, calls, settled_phases, target);
        }

        if now.saturating_sub(self.last_line) >= MAX_SILENCE {
            self.event(now, "", calls);
        }
    }

    /// Prints the cause of the first test call that failed after the fault began, once per drill.
    fn announce_first_error(&mut self, now: Duration, fault_start: Duration, calls: &[Call]) {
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
    }

    /// Prints one event when traffic moves away from the faulty `target`, and one when it returns.
    fn announce_failover(
        &mut self,
        now: Duration,
        calls: &[Call],
        phases: Phases,
        target: Option<&str>,
    ) {
        let current_times = times(calls, phases, target);

        let is_fault_active = phases.fault_off.is_none();
        let has_just_moved =
            self.announced_times.detect_millis.is_none() && current_times.detect_millis.is_some();
        if is_fault_active && has_just_moved {
            let name = escaped(target.unwrap_or_default());
            let kind = if name.contains('/') {
                "node"
            } else {
                "cluster"
            };
            self.event(now, &format!("new connections avoid {kind} {name}"), calls);
            self.announced_times.detect_millis = current_times.detect_millis;
        }

        let has_just_returned =
            self.announced_times.return_millis.is_none() && current_times.return_millis.is_some();
        if has_just_returned {
            self.event(now, "new connections return", calls);
            self.announced_times.return_millis = current_times.return_millis;
        }
    }
}
