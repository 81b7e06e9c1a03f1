//! Compares the samples of a cell with its expectation. Everything here is pure.

use std::time::{Duration, SystemTime};

use super::clients::{Backend, Cell, Lifetime};
use super::expectations::{EJECTION_DEADLINE, Ending, Expectation};
use super::probe::{Failure, Sample};

/// An ejection takes five failures at one of three backends. This many requests all but certainly contain them.
const REQUESTS_UNTIL_EJECTION: u32 = 40;
/// The time from a request to the ejection that it causes: the client's timeout, and the agent's next look at the counts.
const EJECTION_DELAY: Duration = Duration::from_secs(3);
/// How many requests may fail each time an ejected backend is tried again. The backend gets at most two connections per
/// second, and the agent ejects it again within [`EJECTION_DELAY`].
const FAILURES_PER_TRIAL: usize = 6;
/// Ejections last 10 s, 20 s, and so on. So on average, a backend is tried again less often than this.
const TRIAL_PERIOD: Duration = Duration::from_secs(30);
/// The number of failed requests that are shown for a cell.
const EXAMPLES: usize = 3;

/// The times of one fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeline {
    /// When all clients were steady, and the injection of the fault began.
    pub(super) steady_at: SystemTime,
    /// When the injection was complete. Deadlines count from here.
    pub(super) injected_at: SystemTime,
    /// If set, the requests from this time on count, whatever the deadline of their cell is.
    pub(super) counted_from: Option<SystemTime>,
    /// Requests from this time on do not count, because some of them have no result yet.
    pub(super) end: SystemTime,
    /// The time between two new connections of a cell.
    pub(super) interval: Duration,
}

/// What the clients of a cell got.
#[derive(Clone, Debug)]
pub struct CellOutcome {
    pub cell: Cell,
    /// The requests that count, which are those after the cell's deadline. For pinned connections, the connections.
    pub counted: usize,
    /// How many of those have failed.
    pub failed: usize,
    /// How the expectation was missed, with some examples. `None` if it was met.
    pub violation: Option<String>,
}

pub(super) fn judge(
    cell: Cell,
    expectation: Expectation,
    samples: &[Sample],
    timeline: &Timeline,
) -> CellOutcome {
    if cell.lifetime == Lifetime::Pinned {
        judge_connections(cell, expectation, samples, timeline)
    } else {
        judge_requests(cell, expectation, samples, timeline)
    }
}

fn judge_requests(
    cell: Cell,
    expectation: Expectation,
    samples: &[Sample],
    timeline: &Timeline,
) -> CellOutcome {
    let start = timeline.start_of(expectation);
    let counted: Vec<&Sample> = samples
        .iter()
        .filter(|sample| (start..timeline.end).contains(&sample.sent_at))
        .collect();
    let failed = counted.iter().filter(|sample| sample.result.is_err());

    let is_unexpected = |sample: &&Sample| match expectation {
        Expectation::Denied { .. } => sample.result.is_ok(),
        Expectation::Avoids { backend, .. } if sample.result == Ok(backend) => {
            sample.sent_at > timeline.injected_at
        }
        _ => sample.result.is_err(),
    };
    let unexpected: Vec<&Sample> = counted.iter().copied().filter(is_unexpected).collect();

    let tolerated = match expectation {
        Expectation::Recovers { .. } => counted.len() / 1000,
        Expectation::Ejects { .. } => {
            let length = timeline.end.duration_since(start).unwrap_or_default();
            let trials = 1 + length.as_secs() / TRIAL_PERIOD.as_secs();
            // Each cluster at which the clients enter makes its own trials.
            let trials = trials * u64::from(cell.client.site_count());
            let trials = usize::try_from(trials).unwrap_or(1);
            (counted.len() / 100).max(trials * FAILURES_PER_TRIAL)
        }
        Expectation::Degraded { percent, .. } => (counted.len() * percent).div_ceil(100),
        Expectation::Unavailable { .. } => counted.len(),
        _ => 0,
    };

    let violation = if counted.is_empty() {
        Some("no request was sent after the deadline".to_owned())
    } else if unexpected.len() > tolerated {
        // The examples are spread over the whole time, to show whether the cell was late or never recovered.
        let examples = unexpected
            .iter()
            .step_by(unexpected.len().div_ceil(EXAMPLES));
        let examples: Vec<_> = examples.map(|sample| timeline.describe(sample)).collect();
        Some(format!(
            "{} of {} unexpected, {tolerated} tolerated: {}",
            unexpected.len(),
            counted.len(),
            examples.join("; ")
        ))
    } else {
        None
    };

    CellOutcome {
        cell,
        counted: counted.len(),
        failed: failed.count(),
        violation,
    }
}

fn judge_connections(
    cell: Cell,
    expectation: Expectation,
    samples: &[Sample],
    timeline: &Timeline,
) -> CellOutcome {
    let mut failed = 0;
    let mut violations = Vec::new();

    for backend in Backend::ALL {
        let ending = match expectation {
            Expectation::Interrupted {
                backends, ending, ..
            } if backends.contains(&backend) => Some(ending),
            _ => None,
        };

        // A connection ends at its first failure, so its last sample tells its fate.
        let last = samples
            .iter()
            .rfind(|sample| sample.pinned_to == Some(backend));
        let Some(last) = last else {
            violations.push(format!("there was no connection to {backend}"));
            continue;
        };
        let failure = match &last.result {
            Err(failure) => Some(failure),
            // Its next request is still waiting.
            Ok(_) if last.ended_at < timeline.end => Some(&Failure::Timeout),
            Ok(_) => None,
        };
        failed += usize::from(failure.is_some());

        if !is_allowed(ending, failure) {
            violations.push(match (&last.result, failure) {
                (_, None) => format!("the connection to {backend} still works"),
                (Ok(_), Some(_)) => format!(
                    "the connection to {backend} hangs since {}",
                    timeline.offset(last.ended_at)
                ),
                (Err(_), Some(_)) => {
                    format!("the connection to {backend}: {}", timeline.describe(last))
                }
            });
        }
    }

    CellOutcome {
        cell,
        counted: Backend::ALL.len(),
        failed,
        violation: (!violations.is_empty()).then(|| violations.join("; ")),
    }
}

/// Whether a connection may have this fate. `ending` is `None` if the fault must not affect it.
fn is_allowed(ending: Option<Ending>, failure: Option<&Failure>) -> bool {
    use Ending::{Error, ErrorOrSilence, PossibleError, PossibleSilence};

    match failure {
        Some(Failure::EndOfFile) => false,
        _ if ending == Some(Ending::PossibleErrorOrSilence) => true,
        None => matches!(ending, None | Some(PossibleError | PossibleSilence)),
        Some(Failure::Error(_)) => matches!(ending, Some(Error | ErrorOrSilence | PossibleError)),
        Some(Failure::Timeout) => matches!(ending, Some(ErrorOrSilence | PossibleSilence)),
    }
}

impl Timeline {
    /// When the requests of a cell begin to count.
    fn start_of(&self, expectation: Expectation) -> SystemTime {
        if let Some(start) = self.counted_from {
            return start;
        }
        match expectation {
            Expectation::Recovers { deadline, .. } | Expectation::Denied { deadline, .. } => {
                self.injected_at + deadline
            }
            Expectation::Ejects { .. } => {
                // At a low rate, the failures that an ejection needs take longer than its deadline.
                let needed = self.interval * REQUESTS_UNTIL_EJECTION + EJECTION_DELAY;
                self.injected_at + EJECTION_DEADLINE.max(needed)
            }
            _ => self.steady_at,
        }
    }

    /// Formats a time relative to the injection, such as `+2.5 s`.
    fn offset(&self, time: SystemTime) -> String {
        let seconds = match time.duration_since(self.injected_at) {
            Ok(later) => later.as_secs_f64(),
            Err(earlier) => -earlier.duration().as_secs_f64(),
        };
        format!("{seconds:+.1} s")
    }

    fn describe(&self, sample: &Sample) -> String {
        let sent_at = self.offset(sample.sent_at);
        match &sample.result {
            Ok(backend) => format!("{sent_at} response from {backend}"),
            Err(failure) => format!("{sent_at} {failure}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matrix::clients::{CLIENTS, Family};

    const INTERVAL: Duration = Duration::from_millis(100);

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn passes(lifetime: Lifetime, expectation: Expectation, samples: &[Sample]) -> bool {
        let cell = Cell {
            client: CLIENTS[0],
            family: Family::Ipv4,
            lifetime,
        };
        let timeline = Timeline {
            steady_at: at(0),
            injected_at: at(0),
            counted_from: None,
            end: at(30),
            interval: INTERVAL,
        };
        let outcome = judge(cell, expectation, samples, &timeline);
        outcome.violation.is_none()
    }

    fn sample(time: SystemTime, result: Result<Backend, Failure>) -> Sample {
        Sample {
            cell: 0,
            sent_at: time,
            ended_at: time,
            pinned_to: None,
            result,
        }
    }

    #[test]
    fn requests_may_fail_only_as_their_expectation_says() {
        let deadline = Duration::from_secs(2);
        let reason = "";
        let recovers = Expectation::Recovers { deadline, reason };
        let denied = Expectation::Denied { deadline, reason };
        let ejects = Expectation::Ejects { reason };
        let avoids = |backend| Expectation::Avoids {
            backend,
            reason: "",
        };

        // The range has the numbers of the requests that fail. There are ten a second.
        let cases = [
            (Expectation::Unaffected, 0..0, true),
            (Expectation::Unaffected, 0..1, false),
            (avoids(Backend::B), 0..0, true),
            (avoids(Backend::A), 0..0, false),
            (recovers, 0..20, true),
            (recovers, 0..21, false),
            (ejects, 0..106, true),
            (ejects, 0..107, false),
            (denied, 20..300, true),
            (denied, 20..299, false),
        ];
        for (expectation, failing, expected) in cases {
            let request = |number| {
                let result = if failing.contains(&number) {
                    Err(Failure::Timeout)
                } else {
                    Ok(Backend::A)
                };
                sample(at(0) + INTERVAL * number, result)
            };
            let samples: Vec<_> = (0..300).map(request).collect();
            let passed = passes(Lifetime::New, expectation, &samples);
            assert_eq!(passed, expected, "{expectation:?} with {failing:?}");
        }
    }

    #[test]
    fn a_cell_without_samples_fails() {
        for lifetime in [Lifetime::New, Lifetime::Pooled, Lifetime::Pinned] {
            assert!(!passes(lifetime, Expectation::Unaffected, &[]));
        }
    }

    #[test]
    fn a_lost_connection_has_to_end_with_an_error() {
        let expectation = Expectation::Interrupted {
            backends: &[Backend::B],
            ending: Ending::Error,
            reason: "",
        };
        let reset = sample(at(6), Err(Failure::Error("reset".to_owned())));
        let working = sample(at(31), Ok(Backend::A));
        let waiting = sample(at(1), Ok(Backend::A));
        let finished = sample(at(6), Err(Failure::EndOfFile));

        let cases = [
            ([&working, &reset, &working], true),
            ([&working, &working, &working], false),
            ([&working, &waiting, &working], false),
            ([&working, &finished, &working], false),
            ([&reset, &reset, &working], false),
            ([&waiting, &reset, &working], false),
        ];
        for (last_samples, expected) in cases {
            let mut samples = last_samples.map(Sample::clone);
            for (sample, backend) in samples.iter_mut().zip(Backend::ALL) {
                sample.pinned_to = Some(backend);
            }
            let passed = passes(Lifetime::Pinned, expectation, &samples);
            assert_eq!(passed, expected, "{samples:?}");
        }
    }
}
