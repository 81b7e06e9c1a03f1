//! Schedules repairs, which restore the node's desired network configuration after the kernel has
//! reported a change. This module does no I/O.

use std::time::{Duration, Instant};

/// The delay between the kernel's first change notification and the repair of the network
/// configuration. Changes come in bursts, so the delay lets one repair cover several changes.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// The pause after a network repair, as a multiple of the time that the repair took. A repair lists
/// all routes, so the pause is needed to limit CPU usage.
const PAUSE_FACTOR: u32 = 10;
/// The longest pause after a network repair. It keeps the time until the next repair below one second
/// on a busy node. A repair that took even longer is followed by a pause of its own duration, so
/// that repairs never take more than half of the time.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// How often routes are audited for each thousand nodes, and the longest time between two audits.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_AUDIT_INTERVAL: Duration = Duration::from_mins(10);

/// Returns the time between two periodic audits of the routes to `node_count` nodes. An audit reads
/// all routes, and only backs up the kernel's notifications, so a large mesh gets fewer of them.
pub(crate) fn audit_interval(node_count: usize) -> Duration {
    let thousands = u32::try_from(node_count.div_ceil(1000)).unwrap_or(u32::MAX);
    (AUDIT_INTERVAL * thousands).clamp(AUDIT_INTERVAL, MAX_AUDIT_INTERVAL)
}

#[derive(Debug, Default)]
pub(crate) struct RepairSchedule {
    due: Option<Instant>,
    paused_until: Option<Instant>,
}

impl RepairSchedule {
    /// Schedules a network repair unless one is already pending, and returns when it is due.
    pub(crate) fn request(&mut self, now: Instant) -> Instant {
        let earliest = self.paused_until.unwrap_or(now).max(now + SETTLE_TIME);
        *self.due.get_or_insert(earliest)
    }

    pub(crate) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether a network repair is due. If so, unschedules it, and the caller must run it.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.due.take_if(|due| *due <= now).is_some()
    }

    /// Starts the pause after a network repair that ran from `begin` until `now`.
    pub(crate) fn finished(&mut self, begin: Instant, now: Instant) {
        let duration = now - begin;
        let pause = (duration * PAUSE_FACTOR).min(MAX_PAUSE).max(duration);
        self.paused_until = Some(now + pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_repair_does_not_delay_the_next_one_by_seconds() {
        // Each row has the duration of a repair and the delay of the next one, in milliseconds.
        let rows = [(1, 100), (30, 300), (60, 500), (300, 500), (2000, 2000)];

        for (duration, expected_delay) in rows {
            let begin = Instant::now();
            let end = begin + Duration::from_millis(duration);
            let mut schedule = RepairSchedule::default();
            schedule.finished(begin, end);

            let delay = schedule.request(end) - end;
            assert_eq!(delay.as_millis(), expected_delay, "after {duration} ms");
        }
    }
}
