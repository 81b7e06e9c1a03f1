//! Evaluates the calls of a drill. Pure: all times are arguments.
//!
//! ```text
//!  0           fault on                                       fault off
//!  ├─ baseline ──┼─ ✗ ✗ ✗ ─────────────────────────────────────┼─ recovery ──────┤
//!                ├ detect ┤ last new connection to the target  ├ return ┤ the first again
//!                ├ recover ───┤ end of the last failed call
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Time without a connection to the target, after which the traffic counts as moved.
const MOVED: Duration = Duration::from_secs(1);
/// Time between two points of the curves in a short drill.
const SHORTEST_STEP: Duration = Duration::from_millis(500);
/// Largest number of points in a curve.
const MAX_POINTS: u32 = 300;

/// Why a call has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Cause {
    Timeout,
    Refused,
    Reset,
    Unreachable,
    HttpError,
    Other,
}

impl Cause {
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Refused => "connection refused",
            Self::Reset => "connection reset",
            Self::Unreachable => "host unreachable",
            Self::HttpError => "HTTP status 5xx",
            Self::Other => "other error",
        }
    }
}

/// One call to the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    /// Since the start of the drill.
    pub(crate) start: Duration,
    pub(crate) duration: Duration,
    /// `None` if it succeeded.
    pub(crate) error: Option<Cause>,
    /// Cluster of the backend, empty without one.
    pub(crate) cluster: Arc<str>,
    /// `CLUSTER/NODE` of the backend if that node has the fault, otherwise empty.
    pub(crate) node: Arc<str>,
}

impl Call {
    fn end(&self) -> Duration {
        self.start + self.duration
    }

    /// Whether its backend is in a `CLUSTER[/NODE]`.
    pub(crate) fn is_to(&self, place: &str) -> bool {
        *self.cluster == *place || *self.node == *place
    }

    /// The time that decides about the phase of the call: its start. But a call that is open when the fault begins may be
    /// hit by it, and counts from then.
    pub(crate) fn counts_at(&self, phases: Phases) -> Duration {
        phases
            .fault_on
            .filter(|on| (self.start..self.end()).contains(on))
            .unwrap_or(self.start)
    }
}

/// When the fault was injected and removed, since the start of the drill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Phases {
    pub(crate) fault_on: Option<Duration>,
    pub(crate) fault_off: Option<Duration>,
    pub(crate) end: Duration,
}

/// The result of the calls.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Measurement {
    pub(crate) phases: Vec<Phase>,
    #[serde(flatten)]
    pub(crate) times: Times,
    pub(crate) curve: Vec<Point>,
}

/// What the failover took, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(clippy::struct_field_names, reason = "JSON has the unit in each name")]
pub(crate) struct Times {
    /// From the start of the fault to the last new connection to its target. `None` if the traffic has not moved.
    pub(crate) detect_millis: Option<u64>,
    /// From the start of the fault to the end of the last failed call. 0 without errors, `None` if errors did not end.
    pub(crate) recover_millis: Option<u64>,
    /// From the end of the fault to the first successful call to its target, if the traffic had moved.
    pub(crate) return_millis: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PhaseName {
    Baseline,
    Fault,
    Recovery,
}

impl PhaseName {
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Baseline => "before",
            Self::Fault => "during",
            Self::Recovery => "after",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Phase {
    pub(crate) name: PhaseName,
    pub(crate) start_millis: u64,
    pub(crate) end_millis: u64,
    #[serde(flatten)]
    pub(crate) summary: Summary,
}

/// Calls that started in the same time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    pub(crate) calls: u32,
    pub(crate) errors: u32,
    pub(crate) causes: BTreeMap<Cause, u32>,
    /// Successful calls by cluster of the backend.
    pub(crate) clusters: BTreeMap<String, u32>,
    /// Of successful calls.
    pub(crate) latency: Latency,
}

/// In microseconds; 0 without calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(clippy::struct_field_names, reason = "JSON has the unit in each name")]
pub(crate) struct Latency {
    pub(crate) p50_micros: u64,
    pub(crate) p90_micros: u64,
    pub(crate) p99_micros: u64,
    pub(crate) max_micros: u64,
}

/// A part of the curves.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Point {
    pub(crate) start_millis: u64,
    #[serde(flatten)]
    pub(crate) summary: Summary,
}

impl Summary {
    pub(crate) fn of<'a>(calls: impl IntoIterator<Item = &'a Call>) -> Self {
        let (mut summary, mut durations) = (Self::default(), Vec::new());
        for call in calls {
            summary.calls += 1;
            match call.error {
                Some(cause) => {
                    summary.errors += 1;
                    *summary.causes.entry(cause).or_default() += 1;
                }
                None => {
                    durations.push(u64::try_from(call.duration.as_micros()).unwrap_or(u64::MAX));
                }
            }
            if call.error.is_none() && !call.cluster.is_empty() {
                *summary
                    .clusters
                    .entry(call.cluster.to_string())
                    .or_default() += 1;
            }
        }
        summary.latency = Latency::of(durations);
        summary
    }

    /// Share of a cluster in the successful calls, in percent.
    pub(crate) fn share(&self, cluster: &str) -> f64 {
        let all: u32 = self.clusters.values().sum();
        percent(self.clusters.get(cluster).copied().unwrap_or_default(), all)
    }

    /// Share of calls that failed, in percent.
    pub(crate) fn error_percent(&self) -> f64 {
        percent(self.errors, self.calls)
    }
}

pub(crate) fn percent(part: u32, all: u32) -> f64 {
    if all == 0 {
        0.0
    } else {
        f64::from(part) * 100.0 / f64::from(all)
    }
}

impl Latency {
    fn of(mut micros: Vec<u64>) -> Self {
        micros.sort_unstable();
        // The nearest rank: the smallest value that is not below this share of all values.
        let at = |percent: usize| {
            let rank = (micros.len() * percent).div_ceil(100).max(1);
            micros.get(rank - 1).copied().unwrap_or_default()
        };
        Self {
            p50_micros: at(50),
            p90_micros: at(90),
            p99_micros: at(99),
            max_micros: at(100),
        }
    }
}

/// Evaluates the calls of a drill, in any order. `target` is the `CLUSTER[/NODE]` that they should avoid, if any.
pub(crate) fn measure(calls: &[Call], phases: Phases, target: Option<&str>) -> Measurement {
    let fault_off = phases.fault_off.unwrap_or(phases.end);
    let spans = match phases.fault_on {
        None => vec![(PhaseName::Baseline, Duration::ZERO, phases.end)],
        Some(on) => vec![
            (PhaseName::Baseline, Duration::ZERO, on),
            (PhaseName::Fault, on, fault_off),
            (PhaseName::Recovery, fault_off, phases.end),
        ],
    };
    let phase = |(name, start, end): (PhaseName, Duration, Duration)| Phase {
        name,
        start_millis: millis(start),
        end_millis: millis(end),
        summary: Summary::of(counted_in(calls, phases, start, end)),
    };
    Measurement {
        phases: spans
            .into_iter()
            .filter(|(_, start, end)| start < end)
            .map(phase)
            .collect(),
        times: times(calls, phases, target),
        curve: curve(calls, phases.end),
    }
}

/// Computes how long the failover took.
pub(crate) fn times(calls: &[Call], phases: Phases, target: Option<&str>) -> Times {
    let Some(on) = phases.fault_on else {
        return Times::default();
    };
    let off = phases.fault_off.unwrap_or(phases.end);
    let is_affected = |call: &&Call| target.is_some_and(|target| call.is_to(target));
    let trials = first_trial(
        counted_in(calls, phases, on, off)
            .map(|call| (call.start, is_affected(&call)))
            .collect(),
    );
    let during = || {
        counted_in(calls, phases, on, off)
            .filter(|call| !is_affected(call) || trials.is_none_or(|first| call.start < first))
    };
    let had_traffic = counted_in(calls, phases, Duration::ZERO, on).any(|call| is_affected(&call));
    let last_affected = during().filter(is_affected).map(|call| call.start).max();
    let detect = match last_affected {
        Some(last) => (off.saturating_sub(last) >= MOVED).then(|| last.saturating_sub(on)),
        None => (had_traffic && off.saturating_sub(on) >= MOVED).then_some(Duration::ZERO),
    };
    let last_error = during()
        .filter(|call| call.error.is_some())
        .max_by_key(|call| call.start);
    // Calls that start shortly before the end of the fault may succeed because of that.
    let recover = match last_error {
        Some(last) => {
            (off.saturating_sub(last.end()) >= MOVED).then(|| last.end().saturating_sub(on))
        }
        None => Some(Duration::ZERO),
    };
    let after = phases
        .fault_off
        .filter(|_| detect.is_some())
        .and_then(|off| {
            let again = counted_in(calls, phases, off, Duration::MAX).filter(is_affected);
            again
                .filter(|call| call.error.is_none())
                .map(|call| call.start.saturating_sub(off))
                .min()
        });
    Times {
        detect_millis: detect.map(millis),
        recover_millis: recover.map(millis),
        return_millis: after.map(millis),
    }
}

/// Returns when a node has begun to give ejected backends single calls again, which is no sign of a slow failover. `calls` are the
/// starts of those during the fault, and whether they went to its target.
fn first_trial(mut calls: Vec<(Duration, bool)>) -> Option<Duration> {
    const MIN_PAUSE: Duration = Duration::from_secs(5);
    const MAX_PERCENT: usize = 2;
    calls.sort_unstable();
    let affected: Vec<Duration> = calls
        .iter()
        .filter(|(_, is_affected)| *is_affected)
        .map(|(start, _)| *start)
        .collect();
    let last = affected
        .windows(2)
        .position(|pair| pair[0] + MIN_PAUSE <= pair[1])?;
    let later = calls
        .iter()
        .filter(|(start, _)| *start > affected[last])
        .count();
    ((affected.len() - last - 1) * 100 <= later * MAX_PERCENT).then(|| affected[last + 1])
}

fn counted_in(
    calls: &[Call],
    phases: Phases,
    start: Duration,
    end: Duration,
) -> impl Iterator<Item = &Call> {
    calls
        .iter()
        .filter(move |call| (start..end).contains(&call.counts_at(phases)))
}

fn curve(calls: &[Call], end: Duration) -> Vec<Point> {
    let step = millis((end / MAX_POINTS).max(SHORTEST_STEP));
    let mut parts: BTreeMap<u64, Vec<&Call>> = (0..millis(end).div_ceil(step))
        .map(|at| (at, Vec::new()))
        .collect();
    for call in calls {
        // Calls after the end are in no phase.
        if let Some(part) = parts.get_mut(&(millis(call.start) / step)) {
            part.push(call);
        }
    }
    let point = |(at, calls)| Point {
        start_millis: at * step,
        summary: Summary::of(calls),
    };
    parts.into_iter().map(point).collect()
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The number of errors that a drill may cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget(u32);

impl Budget {
    /// The share `max_percent` of the calls that are planned from the start of the fault to the end of the drill.
    pub(crate) fn new(max_percent: f64, rate: u32, time: Duration) -> Self {
        let errors = f64::from(rate) * time.as_secs_f64() * max_percent / 100.0;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the cast saturates"
        )]
        let errors = (errors + 1e-6).floor() as u32;
        Self(errors)
    }

    pub(crate) const fn errors(self) -> u32 {
        self.0
    }

    pub(crate) const fn allows(self, errors: u32) -> bool {
        errors <= self.0
    }
}

/// Returns the calls per second that a node can make: `planned`, or fewer if it is clearly too busy for them.
///
/// `phases` has the calls and the length of each phase so far. The best one counts, because a single stall empties a short phase.
pub(crate) fn achieved_rate(planned: u32, phases: [(u32, Duration); 2]) -> u32 {
    let rates = phases.map(|(calls, time)| u64::from(calls) * 1000 / millis(time).max(1000));
    let best = rates.into_iter().max().unwrap_or_default();
    if best * 5 < u64::from(planned) * 4 {
        u32::try_from(best).unwrap_or(planned)
    } else {
        planned
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    fn call(start: u64, duration: u64, error: Option<Cause>, cluster: &str) -> Call {
        let [start, duration] = [start, duration].map(Duration::from_millis);
        Call {
            start,
            duration,
            error,
            cluster: cluster.into(),
            node: "".into(),
        }
    }

    pub(crate) fn phases(on: u64, off: u64, end: u64) -> Phases {
        let [on, off, end] = [on, off, end].map(Duration::from_millis);
        Phases {
            fault_on: Some(on),
            fault_off: Some(off),
            end,
        }
    }

    /// 100 calls a second to a and b. Cluster b fails from 10 s to 20 s; connections avoid it from 10.7 s to 23 s.
    pub(crate) fn killed() -> Vec<Call> {
        let call = |at: u64| {
            let start = at * 10;
            let is_b = at % 2 == 1 && !(10_700..23_000).contains(&start);
            let fails = is_b && (10_000..20_000).contains(&start);
            let duration = if fails { 1000 } else { 2 + at % 5 };
            call(
                start,
                duration,
                fails.then_some(Cause::Timeout),
                if is_b { "b" } else { "a" },
            )
        };
        (0..3000).map(call).collect()
    }

    #[test]
    fn a_failover_has_times_and_phases() {
        let measured = measure(&killed(), phases(10_000, 20_000, 30_000), Some("b"));
        assert_eq!(
            measured.times,
            Times {
                detect_millis: Some(690),
                recover_millis: Some(1690),
                return_millis: Some(3010)
            }
        );
        let [before, during, after] = &measured.phases[..] else {
            panic!("{:?}", measured.phases)
        };
        assert_eq!((before.summary.calls, before.summary.errors), (1000, 0));
        assert_eq!(
            during.summary.causes,
            BTreeMap::from([(Cause::Timeout, 35)])
        );
        assert!((during.summary.error_percent() - 3.5).abs() < 1e-9);
        assert!((before.summary.share("b") - 50.0).abs() < 1e-9 && during.summary.share("b") < 4.0);
        assert_eq!(
            before.summary.latency,
            Latency {
                p50_micros: 4000,
                p90_micros: 6000,
                p99_micros: 6000,
                max_micros: 6000
            }
        );
        assert_eq!((after.start_millis, after.end_millis), (20_000, 30_000));
        assert_eq!(measured.curve.len(), 60);
    }

    #[test]
    fn errors_of_other_nodes_do_not_make_them_the_target() {
        let mut calls = killed();
        for call in calls.iter_mut().filter(|call| &*call.cluster == "b") {
            call.node = "b/b2".into();
        }
        calls.push(call(10_100, 5, Some(Cause::Reset), "a"));
        assert_eq!(
            times(&calls, phases(10_000, 20_000, 30_000), Some("b/b2")).detect_millis,
            Some(690)
        );
    }

    #[test]
    fn a_call_that_is_open_when_the_fault_begins_belongs_to_it() {
        let calls = [400, 990].map(|start| call(start, 500, Some(Cause::Timeout), "b"));
        let measured = measure(&calls, phases(1000, 5000, 6000), Some("b"));
        assert_eq!(
            measured
                .phases
                .iter()
                .map(|phase| phase.summary.errors)
                .collect::<Vec<_>>(),
            [1, 1, 0]
        );
        assert_eq!(measured.times.recover_millis, Some(490));
    }

    #[test]
    fn a_failover_that_never_ends_has_no_times() {
        let calls: Vec<_> = (0..3000)
            .map(|at| {
                call(
                    at * 10,
                    5,
                    (1000..2000).contains(&at).then_some(Cause::Refused),
                    "b",
                )
            })
            .collect();
        let measured = times(&calls, phases(10_000, 20_000, 30_000), Some("b"));
        assert_eq!(measured, Times::default());
        // Traffic that did not use the target did not move.
        let other = times(&calls, phases(21_000, 25_000, 30_000), Some("c"));
        assert_eq!(
            other,
            Times {
                recover_millis: Some(0),
                ..Times::default()
            }
        );
    }

    #[test]
    fn a_budget_counts_planned_calls() {
        let budget = Budget::new(0.1, 200, Duration::from_mins(1));
        assert_eq!(budget.errors(), 12);
        assert!(budget.allows(12) && !budget.allows(13));
        assert!(!Budget::new(0.0, 200, Duration::from_mins(1)).allows(1));
    }

    #[test]
    fn a_busy_node_lowers_the_rate_but_a_stall_does_not() {
        let rate = |phases: [(u32, u64); 2]| {
            achieved_rate(
                200,
                phases.map(|(calls, time)| (calls, Duration::from_millis(time))),
            )
        };
        assert_eq!(rate([(1900, 10_000), (0, 0)]), 200);
        assert_eq!(rate([(500, 10_000), (80, 2000)]), 50);
        assert_eq!(rate([(4, 1300), (340, 1700)]), 200);
        // The first calls of a phase say little.
        assert_eq!(rate([(500, 10_000), (5, 10)]), 50);
    }

    proptest! {
        /// The order in which calls end does not matter, and each call is in one phase and one point.
        #[test]
        fn calls_are_counted_once(
            mut calls in proptest::collection::vec((0u64..30_000, 0u64..2000, any::<bool>()), 0..200),
            on in 1u64..29_000,
            length in 1u64..10_000,
        ) {
            let phases = phases(on, (on + length).min(30_000), 30_000);
            let evaluate = |calls: &[(u64, u64, bool)]| {
                let calls: Vec<_> = calls.iter().map(|(start, duration, fails)| {
                    call(*start, *duration, fails.then_some(Cause::Reset), if start % 2 == 0 { "a" } else { "b" })
                }).collect();
                measure(&calls, phases, Some("b"))
            };
            let measured = evaluate(&calls);
            let count = |parts: &mut dyn Iterator<Item = &Summary>| parts.map(|part| part.calls as usize).sum::<usize>();
            prop_assert_eq!(count(&mut measured.phases.iter().map(|phase| &phase.summary)), calls.len());
            prop_assert_eq!(count(&mut measured.curve.iter().map(|point| &point.summary)), calls.len());
            calls.reverse();
            let reversed = evaluate(&calls);
            prop_assert_eq!(reversed.phases, measured.phases);
        }
    }

    #[test]
    fn trials_of_ejected_backends_are_no_slow_recovery_but_a_relapse_is() {
        let recovery = |later: u64| {
            let fails = |at| at < 50 || (1000..1000 + later).contains(&at);
            let one = |at| {
                call(
                    at * 10,
                    0,
                    fails(at).then_some(Cause::Refused),
                    if fails(at) { "b" } else { "a" },
                )
            };
            let end = Duration::from_secs(30);
            let phases = Phases {
                fault_on: Some(Duration::ZERO),
                fault_off: Some(end),
                end,
            };
            times(&(0..3000).map(one).collect::<Vec<_>>(), phases, Some("b")).recover_millis
        };
        assert_eq!([recovery(4), recovery(100)], [Some(490), Some(10_990)]);
    }
}
