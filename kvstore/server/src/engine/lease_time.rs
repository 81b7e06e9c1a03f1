//! The time source for lease expiry. It advances with the member's clock, but ignores clock jumps.
//!
//! Invariants:
//! - Lease time never goes backwards.
//! - A long gap between two clock reads does not count towards lease expiry. It means that the clock
//!   jumped or the member was suspended, so clients could not renew their leases.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::platform::Clock;

/// The clock for lease expiry must be read at least this often, because a long gap between two
/// reads is treated as a clock jump and does not count towards expiry.
pub(super) const MAX_READ_INTERVAL: Duration = Duration::from_millis(250);
/// The longest plausible gap between two clock reads on a busy member. A longer gap is treated as a
/// clock jump, which must not make leases expire.
const MAX_STEP: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct LeaseTime {
    clock: Arc<dyn Clock>,
    last: Mutex<LastRead>,
}

#[derive(Debug)]
struct LastRead {
    /// The time that the member's clock reported when it was last read.
    clock: Instant,
    /// The time used for lease expiry, which excludes clock jumps.
    time: Instant,
}

impl LeaseTime {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let now = clock.now();
        Self {
            clock,
            last: Mutex::new(LastRead {
                clock: now,
                time: now,
            }),
        }
    }

    pub(super) fn now(&self) -> Instant {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.clock.now();
        // The elapsed time counts as zero if the clock went backwards.
        let step = now.saturating_duration_since(last.clock);
        last.clock = now;
        if step <= MAX_STEP {
            last.time += step;
        }
        last.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct ManualClock(Mutex<Instant>);

    impl Clock for ManualClock {
        fn now(&self) -> Instant {
            *self.0.lock().unwrap()
        }
    }

    #[test]
    fn jumps_of_the_clock_do_not_count() {
        let start = Instant::now() + Duration::from_hours(1);
        let clock = Arc::new(ManualClock(Mutex::new(start)));
        let time = LeaseTime::new(Arc::<ManualClock>::clone(&clock));
        let before = start.checked_sub(Duration::from_mins(30)).unwrap();
        let at = |now: Instant| {
            *clock.0.lock().unwrap() = now;
            time.now().duration_since(start)
        };
        assert_eq!(at(start + MAX_READ_INTERVAL), MAX_READ_INTERVAL);
        assert_eq!(at(start + Duration::from_mins(30)), MAX_READ_INTERVAL);
        assert_eq!(at(before), MAX_READ_INTERVAL);
        assert_eq!(at(before + MAX_READ_INTERVAL), MAX_READ_INTERVAL * 2);
        assert_eq!(at(before + MAX_READ_INTERVAL), MAX_READ_INTERVAL * 2);
    }
}
