//! Schedules repairs, which restore the node's desired network configuration after the kernel has
//! reported a change. This module does no I/O.

use std::time::{Duration, Instant};

/// The delay between the kernel's first change notification and the repair of the network
/// configuration. Changes come in bursts, so the delay lets one repair cover several changes.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// The pause after a network repair, as a multiple of the time that the repair took. A repair lists
/// all routes, so the pause is needed to limit CPU usage.
const PAUSE_FACTOR: u32 = 10;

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

    pub(crate) fn finished(&mut self, begin: Instant, now: Instant) {
        self.paused_until = Some(now + (now - begin) * PAUSE_FACTOR);
    }
}
