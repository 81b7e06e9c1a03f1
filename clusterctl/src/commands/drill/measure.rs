//! Computes statistics from the test calls that a failure drill makes to a service. This module
//! does no I/O and reads no clock.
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

/// Traffic counts as moved after this long without a new connection to the faulty cluster or node,
/// and as recovered after this long without an error.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// The minimum interval between two data points in the charts of a failure drill's report.
const SHORTEST_STEP: Duration = Duration::from_millis(500);
/// The maximum number of data points in a time series of the drill report.
const MAX_POINTS: u32 = 300;

/// The reason why a test call to the service failed during a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Cause {
    Timeout,
    Refused,
    Reset,
    Unreachable,
    HttpError,
    Unresolved,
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
            Self::Unresolved => "name not resolved",
            Self::Other => "other error",
        }
    }
}

/// One test call that a failure drill makes to the measured service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    /// The start time of the call, relative to the start of the drill.
    pub(crate) start: Duration,
    pub(crate) duration: Duration,
    /// Why the call failed, or `None` if it succeeded.
    pub(crate) error: Option<Cause>,
    /// The cluster of the backend that the test call went to. Empty if the call reached no backend.
    pub(crate) cluster: Arc<str>,
    /// The backend's node as `CLUSTER/NODE` if the injected fault targets that node, otherwise
    /// empty.
    pub(crate) node: Arc<str>,
}

impl Call {
    fn end(&self) -> Duration {
        self.start + self.duration
    }

    /// Whether the call went to a backend in `place`, which has the form `CLUSTER[/NODE]`.
    pub(crate) fn is_to(&self, place: &str) -> bool {
        *self.cluster == *place || *self.node == *place
    }

    /// Returns the timestamp that decides which drill phase a test call belongs to. This is
    /// normally the call's start time. A call in flight when the fault is injected may be affected,
    /// so it gets the fault's start time instead.
    pub(crate) fn counts_at(&self, phases: Phases) -> Duration {
        phases
            .fault_on
            .filter(|fault_start| (self.start..self.end()).contains(fault_start))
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

/// The results of a drill's test calls: statistics per phase, failover times and a time series.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Measurement {
    pub(crate) phases: Vec<Phase>,
    #[serde(flatten)]
    pub(crate) times: Times,
    pub(crate) curve: Vec<Point>,
}

/// How long the steps of the failover took, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(clippy::struct_field_names, reason = "JSON has the unit in each name")]
pub(crate) struct Times {
    /// The time from the start of the fault to the last new connection to the faulty cluster or
    /// node. `None` if the traffic has not moved away.
    pub(crate) detect_millis: Option<u64>,
    /// The time from the start of the fault to the end of the last failed call. It is 0 if no call
    /// failed, and `None` if the errors did not stop.
    pub(crate) recover_millis: Option<u64>,
    /// The time from the end of the fault to the first successful call to the restored cluster or
    /// node, if the traffic had moved away.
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

/// The error counts and latencies of the test calls in one time interval of a drill.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    pub(crate) calls: u32,
    pub(crate) errors: u32,
    pub(crate) causes: BTreeMap<Cause, u32>,
    /// The number of successful calls, keyed by the cluster of the backend.
    pub(crate) clusters: BTreeMap<String, u32>,
    /// The latency of the successful calls.
    pub(crate) latency: Latency,
}

/// Latency percentiles in microseconds. All values are 0 if there were no calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(clippy::struct_field_names, reason = "JSON has the unit in each name")]
pub(crate) struct Latency {
    pub(crate) p50_micros: u64,
    pub(crate) p90_micros: u64,
    pub(crate) p99_micros: u64,
    pub(crate) max_micros: u64,
}

/// One interval of the time series that the report's charts show.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Point {
    pub(crate) start_millis: u64,
    #[serde(flatten)]
    pub(crate) summary: Summary,
}

impl Summary {
    pub(crate) fn of<'a>(calls: impl IntoIterator<Item = &'a Call>) -> Self {
        let mut summary = Self::default();
        let mut durations = Vec::new();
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

    /// Returns the percentage of successful calls that backends in `cluster` served.
    pub(crate) fn share(&self, cluster: &str) -> f64 {
        let total: u32 = self.clusters.values().sum();
        percent(
            self.clusters.get(cluster).copied().unwrap_or_default(),
            total,
        )
    }

    /// Returns the percentage of calls that failed.
    pub(crate) fn error_percent(&self) -> f64 {
        percent(self.errors, self.calls)
    }
}

pub(crate) fn percent(part: u32, total: u32) -> f64 {
    if total == 0 {
        0.0
    } else {
        f64::from(part) * 100.0 / f64::from(total)
    }
}

impl Latency {
    fn of(mut micros: Vec<u64>) -> Self {
        micros.sort_unstable();
        // Percentiles use the nearest-rank method.
        let percentile = |percent: usize| {
            let rank = (micros.len() * percent).div_ceil(100).max(1);
            micros.get(rank - 1).copied().unwrap_or_default()
        };
        Self {
            p50_micros: percentile(50),
            p90_micros: percentile(90),
            p99_micros: percentile(99),
            max_micros: percentile(100),
        }
    }
}

/// Computes statistics and failover times from a drill's test calls, which may be in any order.
/// `target` is the faulty `CLUSTER[/NODE]` that traffic should move away from, if any.
pub(crate) fn measure(calls: &[Call], phases: Phases, target: Option<&str>) -> Measurement {
    let fault_off = phases.fault_off.unwrap_or(phases.end);
    let mut measured_phases = Vec::new();
    let mut add_phase = |name: PhaseName, start: Duration, end: Duration| {
        if start < end {
            measured_phases.push(Phase {
                name,
                start_millis: millis(start),
                end_millis: millis(end),
                summary: Summary::of(counted_in(calls, phases, start, end)),
            });
        }
    };
    if let Some(fault_on) = phases.fault_on {
        add_phase(PhaseName::Baseline, Duration::ZERO, fault_on);
        add_phase(PhaseName::Fault, fault_on, fault_off);
        add_phase(PhaseName::Recovery, fault_off, phases.end);
    } else {
        add_phase(PhaseName::Baseline, Duration::ZERO, phases.end);
    }

    Measurement {
        phases: measured_phases,
        times: times(calls, phases, target),
        curve: curve(calls, phases.end),
    }
}

/// Computes from a drill's test calls how long it took to detect the fault, to recover from it, and
/// for traffic to return afterwards. `target` is the faulty `CLUSTER[/NODE]`, if there is one.
pub(crate) fn times(calls: &[Call], phases: Phases, target: Option<&str>) -> Times {
    let Some(fault_start) = phases.fault_on else {
        return Times::default();
    };
    let fault_end = phases.fault_off.unwrap_or(phases.end);
    let is_affected = |call: &&Call| target.is_some_and(|target| call.is_to(target));

    let fault_calls = failover_calls(
        counted_in(calls, phases, fault_start, fault_end).collect(),
        target,
    );

    // Returns how long after the fault was injected a symptom, such as failed calls, last occurred.
    // Returns `None` if that was shortly before the fault was removed, because the removal may have
    // ended the symptom instead of a failover.
    let time_until_quiet = |last_event: Duration| {
        let stayed_quiet = fault_end.saturating_sub(last_event) >= QUIET_PERIOD;
        stayed_quiet.then(|| last_event.saturating_sub(fault_start))
    };

    // The fault counts as detected once no more calls go to the faulty cluster or node.
    let had_traffic =
        counted_in(calls, phases, Duration::ZERO, fault_start).any(|call| is_affected(&call));
    let last_affected = fault_calls
        .iter()
        .copied()
        .filter(is_affected)
        .map(|call| call.start)
        .max();
    let time_to_detect = match last_affected {
        Some(call_start) => time_until_quiet(call_start),
        None if had_traffic => time_until_quiet(fault_start),
        None => None,
    };

    // The service counts as recovered once the last failed call has ended.
    let last_failed_call = fault_calls
        .iter()
        .filter(|call| call.error.is_some())
        .max_by_key(|call| call.start);
    let time_to_recover = match last_failed_call {
        Some(call) => time_until_quiet(call.end()),
        None => Some(Duration::ZERO),
    };

    // Measure how long traffic takes to return to the restored cluster or node. This applies only
    // if the traffic had moved away and the fault has been removed.
    let time_to_return = if phases.fault_off.is_some() && time_to_detect.is_some() {
        counted_in(calls, phases, fault_end, Duration::MAX)
            .filter(is_affected)
            .filter(|call| call.error.is_none())
            .map(|call| call.start.saturating_sub(fault_end))
            .min()
    } else {
        None
    };

    Times {
        detect_millis: time_to_detect.map(millis),
        recover_millis: time_to_recover.map(millis),
        return_millis: time_to_return.map(millis),
    }
}

/// Filters the test calls of the fault phase, removing the trial calls with which a node checks
/// whether ejected backends have recovered. Trial calls do not indicate a slow failover.
fn failover_calls<'a>(mut calls: Vec<&'a Call>, target: Option<&str>) -> Vec<&'a Call> {
    let is_to_target = |call: &Call| target.is_some_and(|target| call.is_to(target));
    let call_starts = calls
        .iter()
        .map(|call| CallStart {
            time: call.start,
            is_to_target: is_to_target(call),
        })
        .collect();

    if let Some(trials_start) = first_trial(call_starts) {
        calls.retain(|call| !is_to_target(call) || call.start < trials_start);
    }
    calls
}

/// The start time of a test call, and whether the call went to the faulty cluster or node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CallStart {
    time: Duration,
    is_to_target: bool,
}

/// Estimates when outlier detection first let a test call through to an ejected backend to check
/// whether it has recovered.
///
/// These trial calls are recognized by their pattern: the faulty cluster or node gets no calls for
/// several seconds, and then only a small fraction of all calls.
fn first_trial(mut calls: Vec<CallStart>) -> Option<Duration> {
    const MIN_PAUSE: Duration = Duration::from_secs(5);
    const MAX_PERCENT: usize = 2;

    calls.sort_unstable();
    let target_starts: Vec<Duration> = calls
        .iter()
        .filter(|call| call.is_to_target)
        .map(|call| call.time)
        .collect();
    let pause_index = target_starts
        .windows(2)
        .position(|pair| pair[0] + MIN_PAUSE <= pair[1])?;

    let pause_start = target_starts[pause_index];
    let trials = &target_starts[pause_index + 1..];
    let calls_since_pause = calls.iter().filter(|call| call.time > pause_start).count();
    (trials.len() * 100 <= calls_since_pause * MAX_PERCENT).then(|| trials[0])
}

/// Returns the test calls whose timestamp ([`Call::counts_at`]) lies within the period `start..end`
/// of a drill.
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

/// Groups the calls into equal intervals by their start time, and summarizes each interval.
fn curve(calls: &[Call], end: Duration) -> Vec<Point> {
    let step = millis((end / MAX_POINTS).max(SHORTEST_STEP));
    let mut intervals: BTreeMap<u64, Vec<&Call>> = (0..millis(end).div_ceil(step))
        .map(|index| (index, Vec::new()))
        .collect();
    for call in calls {
        // Ignore test calls that started after the end of the drill.
        if let Some(interval) = intervals.get_mut(&(millis(call.start) / step)) {
            interval.push(call);
        }
    }
    let point = |(index, calls)| Point {
        start_millis: index * step,
        summary: Summary::of(calls),
    };
    intervals.into_iter().map(point).collect()
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The error budget of a drill: the number of test calls that may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Budget(u32);

impl Budget {
    /// Creates an error budget of `max_percent` of the calls planned at `rate` per second for
    /// `time`.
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

/// The number of test calls made in one phase of a drill, and how long that phase has lasted so
/// far.
#[derive(Clone, Copy)]
pub(crate) struct PhaseLoad {
    pub(crate) calls: u32,
    pub(crate) duration: Duration,
}

/// Returns how many test calls per second the load generator makes. This is the `planned` rate,
/// unless the measured rate is clearly lower.
///
/// The drill phase with the highest rate is used, because a single stall can distort a short phase.
pub(crate) fn achieved_rate(planned: u32, phases: [PhaseLoad; 2]) -> u32 {
    const BUSY_BELOW_PERCENT: u64 = 80;

    let rates =
        phases.map(|phase| u64::from(phase.calls) * 1000 / millis(phase.duration).max(1000));
    let best_rate = rates.into_iter().max().unwrap_or_default();
    if best_rate * 100 < u64::from(planned) * BUSY_BELOW_PERCENT {
        u32::try_from(best_rate).unwrap_or(planned)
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
                phases.map(|(calls, time)| PhaseLoad {
                    calls,
                    duration: Duration::from_millis(time),
                }),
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
