//! Decides when a task compares the node's network with its desired state, after the kernel has reported a change. Pure.

use std::time::{Duration, Instant};

/// Changes come in bursts, so a repair starts this long after the first notification.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// A repair lists all routes. The pause after it is this many times its duration, which bounds its share of the CPU.
const PAUSE_FACTOR: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct RepairSchedule {
    due: Option<Instant>,
    paused_until: Option<Instant>,
}

impl RepairSchedule {
    /// Notes that the kernel has reported a change. Returns when the repair is due.
    pub(crate) fn request(&mut self, now: Instant) -> Instant {
        let earliest = self.paused_until.unwrap_or(now).max(now + SETTLE_TIME);
        *self.due.get_or_insert(earliest)
    }

    pub(crate) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Returns whether a repair is due. If so, the caller has to run it.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.due.take_if(|due| *due <= now).is_some()
    }

    pub(crate) fn finished(&mut self, begin: Instant, now: Instant) {
        self.paused_until = Some(now + (now - begin) * PAUSE_FACTOR);
    }
}
