//! Back-off after failures, and the choice of the next endpoint.

use std::time::{Duration, Instant};

/// Delay after the first failure.
const FIRST: Duration = Duration::from_millis(100);
/// Upper limit, so that clients find a recovered store within this time.
const LONGEST: Duration = Duration::from_secs(5);

/// Delay after `failures` consecutive failures. It doubles each time, and `random` in 0..1 spreads it over
/// its upper half.
///
/// Without the jitter, all clients of a recovered store would reconnect at the same time.
pub(crate) fn delay(failures: u32, random: f64) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else {
        return Duration::ZERO;
    };
    let whole = 2_u32
        .checked_pow(doublings)
        .map_or(LONGEST, |factor| FIRST.saturating_mul(factor).min(LONGEST));
    whole.mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
}

/// The pauses between attempts at something that fails: from 0.1 s, doubling up to 5 s, with jitter.
#[derive(Debug, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Counts a failure, and returns the pause before the next attempt.
    pub fn failed(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        delay(self.failures, fastrand::f64())
    }

    /// Returns the pause after a failure. After a success it returns `None`, and begins with short pauses again.
    pub fn after(&mut self, has_succeeded: bool) -> Option<Duration> {
        if has_succeeded {
            self.failures = 0;
        }
        (!has_succeeded).then(|| self.failed())
    }
}

/// The selected endpoint, and when to connect to it. There is no delay until all endpoints have been tried.
#[derive(Debug)]
pub(crate) struct Rotation {
    endpoints: usize,
    selected: usize,
    failures: u32,
    not_before: Option<Instant>,
}

impl Rotation {
    /// `endpoints` must be at least 1.
    pub(crate) fn new(endpoints: usize) -> Self {
        Self {
            endpoints,
            selected: 0,
            failures: 0,
            not_before: None,
        }
    }

    /// Index of the selected endpoint.
    pub(crate) fn selected(&self) -> usize {
        self.selected
    }

    /// When to connect. `None` for immediately.
    pub(crate) fn not_before(&self) -> Option<Instant> {
        self.not_before
    }

    /// The selected endpoint has responded.
    pub(crate) fn succeeded(&mut self) {
        self.failures = 0;
        self.not_before = None;
    }

    /// The selected endpoint has failed: selects the next one.
    pub(crate) fn failed(&mut self, now: Instant, random: f64) {
        self.selected = (self.selected + 1) % self.endpoints;
        self.failures = self.failures.saturating_add(1);
        let round = u32::try_from(self.endpoints).unwrap_or(u32::MAX);
        let ends_round = self.failures.is_multiple_of(round);
        self.not_before = ends_round.then(|| now + delay(self.failures / round, random));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_five_seconds_with_jitter() {
        assert_eq!(delay(0, 0.7), Duration::ZERO);
        assert_eq!(delay(1, 0.0), Duration::from_millis(50));
        assert_eq!(delay(1, 1.0), Duration::from_millis(100));
        assert_eq!(delay(3, 1.0), Duration::from_millis(400));
        assert_eq!(delay(u32::MAX, 0.0), Duration::from_millis(2500));
        assert_eq!(delay(u32::MAX, 1.0), Duration::from_secs(5));
    }

    #[test]
    fn a_success_resets_the_pause() {
        let mut backoff = Backoff::default();
        assert!((0..10).map(|_| backoff.failed()).last() >= Some(LONGEST / 2));
        assert_eq!(backoff.after(true), None);
        assert!(backoff.after(false).is_some_and(|pause| pause <= FIRST));
    }

    #[test]
    fn every_endpoint_is_tried_before_a_delay() {
        let now = Instant::now();
        let mut rotation = Rotation::new(3);
        let mut tried = Vec::new();
        for _ in 0..3 {
            assert_eq!(rotation.not_before(), None);
            tried.push(rotation.selected());
            rotation.failed(now, 1.0);
        }
        assert_eq!((tried, rotation.selected()), (vec![0, 1, 2], 0));
        assert_eq!(
            rotation.not_before(),
            Some(now + Duration::from_millis(100))
        );
        rotation.failed(now, 1.0);
        assert_eq!((rotation.selected(), rotation.not_before()), (1, None));
        rotation.succeeded();
        rotation.failed(now, 1.0);
        assert_eq!((rotation.selected(), rotation.not_before()), (2, None));
    }
}
