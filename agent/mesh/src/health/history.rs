//! Tracks the packet loss and the round-trip times of the recent health probes to one node.
//!
//! ```text
//!  ✓✓✓✓✓✗✗✗✗✗✗✗✗✗✓✓✓✓✓    one gap: an outage, which the health checks handle
//!  ✓✗✓✓✗✗✓✓✓✗✓✓✓✓✗✓✓✓✓    four gaps: a lossy path
//! ```

use std::time::Duration;

/// A path is lossy if the last [`WINDOW`] probes contain this many separate runs of losses.
/// Detection takes about 5 s with 30 % loss in each direction, and 10 s with 10 %.
const GAPS: u32 = 4;
const WINDOW: u32 = 32;
/// A lossy path recovers after this many consecutive probes are answered, which takes about 20 s.
const CLEAN: u32 = 48;
/// The number of round-trip samples to keep. Their minimum is used, because a busy agent reads some
/// replies late.
const ROUND_TRIPS: usize = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// The number of health probes that have been recorded for this path.
    sent: u32,
    /// A bitmap of the recent probes that have no reply. The lowest bit is the newest probe.
    unanswered: u64,
    is_lossy: bool,
    /// The most recent round-trip times, newest first.
    round_trips: [Option<Duration>; ROUND_TRIPS],
    is_slow: bool,
}

impl History {
    /// Records that a probe was sent, and returns its number. Do not record path MTU probes, which
    /// may be lost because of their size.
    pub(super) const fn on_probe(&mut self) -> u32 {
        self.unanswered = self.unanswered << 1 | 1;
        self.sent = self.sent.wrapping_add(1);
        self.sent
    }

    /// Updates the path's loss and latency state from the reply to a health probe. `number` is the
    /// probe's sequence number, or `None` if its loss is not tracked. The path counts as slow above
    /// `max_round_trip`, and recovers at three quarters of that value.
    pub(super) fn on_reply(
        &mut self,
        number: Option<u32>,
        round_trip: Duration,
        max_round_trip: Duration,
    ) {
        if let Some(bit) =
            number.and_then(|number| 1_u64.checked_shl(self.sent.wrapping_sub(number)))
        {
            self.unanswered &= !bit;
        }
        self.is_lossy = if self.is_lossy {
            self.gaps(CLEAN) > 0
        } else {
            self.gaps(WINDOW) >= GAPS
        };

        self.round_trips.rotate_right(1);
        self.round_trips[0] = Some(round_trip);
        let limit = if self.is_slow {
            max_round_trip * 3 / 4
        } else {
            max_round_trip
        };
        self.is_slow = self
            .round_trips
            .iter()
            .all(|sample| sample.is_some_and(|sample| sample > limit));
    }

    pub(super) const fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    pub(super) const fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Returns the minimum round-trip time of the most recent probes.
    pub(super) fn delay(&self) -> Option<Duration> {
        self.round_trips.iter().flatten().min().copied()
    }

    /// Returns the percentage of recent probes that were lost, or 0 if all losses were consecutive,
    /// which indicates an outage.
    pub(super) fn loss_percent(&self) -> u8 {
        if self.gaps(WINDOW) < 2 {
            return 0;
        }
        let percent = self.lost(WINDOW).count_ones() * 100 / self.sent.clamp(1, WINDOW);
        u8::try_from(percent).unwrap_or(100)
    }

    /// Returns a bitmap of the losses among the last `count` probes. Probes that are newer than the
    /// last answered probe are skipped, because they may still be in flight.
    fn lost(&self, count: u32) -> u64 {
        self.unanswered
            .checked_shr(self.unanswered.trailing_ones())
            .unwrap_or_default()
            & ((1 << count) - 1)
    }

    /// Returns the number of runs of consecutive losses among the last `count` probes.
    fn gaps(&self, count: u32) -> u32 {
        let lost = self.lost(count);
        (lost & !(lost << 1)).count_ones()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(400);

    /// Adds probes: `.` is answered after `millis`, `x` is lost.
    fn probe(history: &mut History, probes: &str, millis: u64) {
        for probe in probes.chars() {
            let number = history.on_probe();
            if probe == '.' {
                history.on_reply(Some(number), Duration::from_millis(millis), LIMIT);
            }
        }
    }

    #[test]
    fn an_outage_is_no_loss_and_a_lossy_path_does_not_flap() {
        let mut history = History::default();
        probe(&mut history, "....xxxxxxxxxxxx....", 1);
        assert_eq!((history.is_lossy(), history.loss_percent()), (false, 0));
        probe(&mut history, "x..xx.x.", 1);
        assert!(history.is_lossy());
        probe(&mut history, &format!("{0}x{0}", ".".repeat(40)), 1);
        assert!(history.is_lossy(), "a single loss keeps it");
        probe(&mut history, &".".repeat(8), 1);
        assert!(!history.is_lossy());
    }

    #[test]
    fn a_path_is_slow_if_all_recent_replies_are() {
        let mut history = History::default();
        for (probes, millis, is_slow) in [
            ("....", 1, false),
            ("...", 900, false),
            (".", 500, true),
            ("....", 350, true),
            (".", 290, false),
        ] {
            probe(&mut history, probes, millis);
            assert_eq!(history.is_slow(), is_slow, "{millis} ms");
        }
    }
}
