//! When to renew a lease, and when it is lost.

use std::time::{Duration, Instant};

use crate::backoff::delay;

/// Minimum timeout of a lease renewal attempt, even for short leases, because a new connection
/// needs several round trips.
const MIN_ATTEMPT: Duration = Duration::from_secs(1);

/// The next action of the task that renews a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Renew the lease at this time.
    RenewAt(Instant),
    /// Give up the lease, because it may have expired.
    Lost,
}

/// The renewal schedule and expiry time of one lease.
///
/// The holder considers the lease lost before the store does, because the holder counts the time
/// to live from when it sent the renewal, not from when the store granted it.
#[derive(Debug)]
pub(crate) struct Renewal {
    ttl: Duration,
    /// When the last successful renewal was sent.
    renewed: Instant,
    failures: u32,
    next: Instant,
}

impl Renewal {
    /// Starts the schedule for a lease whose grant request was sent at `requested`.
    pub(crate) fn new(ttl: Duration, requested: Instant) -> Self {
        Self {
            ttl,
            renewed: requested,
            failures: 0,
            next: requested + ttl / 3,
        }
    }

    /// Returns when to renew the lease, or that the lease is lost as of `now`.
    pub(crate) fn next(&self, now: Instant) -> Next {
        let expiry = self.expiry();
        if now >= expiry {
            Next::Lost
        } else {
            Next::RenewAt(self.next.min(expiry))
        }
    }

    /// Deadline for a renewal that is sent at `requested`.
    ///
    /// The deadline leaves time to try another connection or endpoint, and is never later than the
    /// expiry of the lease.
    pub(crate) fn deadline(&self, requested: Instant) -> Instant {
        self.expiry()
            .min(requested + (self.ttl / 3).max(MIN_ATTEMPT))
    }

    /// Returns the time at which the lease expires unless it is renewed.
    fn expiry(&self) -> Instant {
        self.renewed + self.ttl
    }

    /// Records the success of the renewal that was sent at `requested`.
    pub(crate) fn renewed(&mut self, requested: Instant) {
        *self = Self::new(self.ttl, requested);
    }

    /// Records a failed lease renewal, and schedules a retry within a third of the time to live.
    pub(crate) fn failed(&mut self, now: Instant, random: f64) {
        self.failures = self.failures.saturating_add(1);
        self.next = now + delay(self.failures, random).min(self.ttl / 3);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(9);

    #[test]
    fn lease_is_renewed_after_a_third_of_its_ttl() {
        let start = Instant::now();
        let mut renewal = Renewal::new(TTL, start);
        assert_eq!(renewal.next(start), Next::RenewAt(start + TTL / 3));
        let requested = start + TTL / 3;
        renewal.renewed(requested);
        assert_eq!(
            renewal.next(requested + Duration::from_secs(1)),
            Next::RenewAt(requested + TTL / 3)
        );
        assert_eq!(renewal.next(requested + TTL), Next::Lost);
    }

    #[test]
    fn renewal_timeout_leaves_time_for_another_attempt() {
        let start = Instant::now();
        let mut renewal = Renewal::new(TTL, start);
        let mut tries = 0;
        let mut now = start;
        while let Next::RenewAt(at) = renewal.next(now) {
            now = renewal.deadline(at);
            renewal.failed(now, 1.0);
            tries += 1;
        }
        assert_eq!((now, tries), (start + TTL, 2));
        let short = Renewal::new(Duration::from_secs(2), start);
        assert_eq!(short.deadline(start), start + Duration::from_secs(1));
        assert_eq!(
            short.deadline(start + Duration::from_millis(1500)),
            start + Duration::from_secs(2)
        );
    }

    #[test]
    fn failed_renewals_are_retried_until_the_lease_expires() {
        let start = Instant::now();
        let mut renewal = Renewal::new(TTL, start);
        let mut now = start;
        let mut tries = 0;
        while let Next::RenewAt(at) = renewal.next(now) {
            assert!(at - now <= TTL / 3);
            now = at.max(now + Duration::from_millis(1));
            renewal.failed(now, 0.5);
            tries += 1;
        }
        assert_eq!(now, start + TTL);
        assert!(tries > 5, "{tries}");
    }
}
