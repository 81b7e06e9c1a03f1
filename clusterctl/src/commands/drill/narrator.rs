//! The lines that a drill prints while it runs.

use std::fmt;
use std::time::Duration;

use landbridge_output::{Format, eprintln, escaped, print_line};

use super::measure::{Call, Phases, Summary, Times, times};
use super::report::{latency, seconds};
use crate::commands::services::shares;

/// Time between two looks at all calls.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Longest time without a line.
const SILENCE: Duration = Duration::from_secs(10);

/// Prints each event once, with a summary of the calls since the line before.
pub(super) struct Narrator {
    is_for_people: bool,
    /// Number of calls that former lines have summarised.
    told: usize,
    last_line: Duration,
    last_look: Duration,
    known: Times,
    has_told_error: bool,
}

impl Narrator {
    pub(super) const fn new(format: Format) -> Self {
        Self {
            is_for_people: format.is_for_people(),
            told: 0,
            last_line: Duration::ZERO,
            last_look: Duration::ZERO,
            known: Times {
                detect_millis: None,
                recover_millis: None,
                return_millis: None,
            },
            has_told_error: false,
        }
    }

    /// Prints a line. Standard output is for the report if a program reads it.
    pub(super) fn say(&self, line: fmt::Arguments<'_>) -> anyhow::Result<()> {
        if self.is_for_people {
            return print_line(line);
        }
        eprintln!("{line}");
        Ok(())
    }

    /// Prints an event.
    pub(super) fn event(&mut self, at: Duration, event: &str, calls: &[Call]) {
        let new = Summary::of(calls.iter().skip(self.told));
        (self.told, self.last_line) = (calls.len(), at);
        let at = seconds(super::measure::millis(at));
        let line = if new.calls == 0 {
            format!("{at:>8}  {event}")
        } else {
            let errors = if new.errors == 1 { "error" } else { "errors" };
            let (p99, shares) = (latency(new.latency.p99_micros), shares(&new.clusters));
            format!(
                "{at:>8}  {event:<38}  {:>4} {errors:<6}  p99 {p99:<8}  {shares}",
                new.errors
            )
        };
        // The drill has to end its fault even if standard output is closed.
        drop(self.say(format_args!("{}", line.trim_end())));
    }

    /// Prints what the latest calls show. Those that have started within `timeout` may still be open.
    pub(super) fn observe(
        &mut self,
        calls: &[Call],
        phases: Phases,
        target: Option<&str>,
        timeout: Duration,
    ) {
        let now = phases.end;
        if now.saturating_sub(self.last_look) < LOOK_INTERVAL {
            return;
        }
        self.last_look = now;
        if phases.fault_on.is_some() {
            let since = phases.fault_on.unwrap_or_default();
            let first = calls
                .iter()
                .filter(|call| call.start >= since)
                .find_map(|call| call.error);
            if let Some(cause) = first.filter(|_| !self.has_told_error) {
                self.has_told_error = true;
                self.event(now, &format!("first error: {}", cause.text()), calls);
            }
            let found = times(
                calls,
                Phases {
                    end: now.saturating_sub(timeout),
                    ..phases
                },
                target,
            );
            if phases.fault_off.is_none()
                && let (None, Some(_)) = (self.known.detect_millis, found.detect_millis)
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
                self.known.detect_millis = found.detect_millis;
            }
            if let (None, Some(_)) = (self.known.return_millis, found.return_millis) {
                self.event(now, "new connections return", calls);
                self.known.return_millis = found.return_millis;
            }
        }
        if now.saturating_sub(self.last_line) >= SILENCE {
            self.event(now, "", calls);
        }
    }
}
