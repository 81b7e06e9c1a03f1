//! Back-off after failures, and the choice of the next endpoint.

use std::time::{Duration, Instant};

/// The backoff delay after the first failed attempt.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay between attempts. Clients reconnect to a recovered store within this time.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Returns the delay after `failures` consecutive failures. The delay doubles with each failure,
/// and `random` (0 to 1) scales it to between 50% and 100%.
///
/// Without the jitter, all clients of a recovered store would reconnect at the same time.
pub(crate) fn delay(failures: u32, random: f64) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else {
        return Duration::ZERO;
    };
    let full_delay = 2_u32.checked_pow(doublings).map_or(MAX_DELAY, |factor| {
        INITIAL_DELAY.saturating_mul(factor).min(MAX_DELAY)
    });
    full_delay.mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
}

/// Exponential backoff with jitter. The delay starts at 0.1 s and doubles up to 5 s.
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

    /// Records the outcome of an attempt. A failure returns the delay before the next attempt, and
    /// a success resets the backoff and returns `None`.
    pub fn after(&mut self, has_succeeded: bool) -> Option<Duration> {
        if has_succeeded {
            self.failures = 0;
            return None;
        }
        Some(self.failed())
    }
}

/// Selects store endpoints in round-robin order, and decides when to connect. The backoff applies
/// only after a full round in which every endpoint has failed.
#[derive(Debug)]
pub(crate) struct Rotation {
    endpoints: usize,
    selected: usize,
    failures: u32,
    not_before: Option<Instant>,
}

impl Rotation {
    /// Creates a round-robin selector for the given number of store endpoints, which must be at
    /// least 1.
    pub(crate) fn new(endpoints: usize) -> Self {
        Self {
            endpoints,
            selected: 0,
            failures: 0,
            not_before: None,
        }
    }

    /// Returns the index of the store endpoint to connect to.
    pub(crate) fn selected(&self) -> usize {
        self.selected
    }

    /// Returns the earliest time of the next connection attempt, or `None` if there is no delay.
    pub(crate) fn not_before(&self) -> Option<Instant> {
        self.not_before
    }

    /// Resets the backoff after the selected endpoint has responded.
    pub(crate) fn succeeded(&mut self) {
        self.failures = 0;
        self.not_before = None;
    }

    /// Records a failure of the selected endpoint and selects the next endpoint.
    pub(crate) fn failed(&mut self, now: Instant, random: f64) {
        self.selected = (self.selected + 1) % self.endpoints;
        self.failures = self.failures.saturating_add(1);

        let attempts_per_round = u32::try_from(self.endpoints).unwrap_or(u32::MAX);
        let ends_round = self.failures.is_multiple_of(attempts_per_round);
        self.not_before =
            ends_round.then(|| now + delay(self.failures / attempts_per_round, random));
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
        assert!((0..10).map(|_| backoff.failed()).last() >= Some(MAX_DELAY / 2));
        assert_eq!(backoff.after(true), None);
        assert!(
            backoff
                .after(false)
                .is_some_and(|pause| pause <= INITIAL_DELAY)
        );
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
