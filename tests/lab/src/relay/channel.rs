//! One direction of a degraded link: decides which frames are delivered, and when. Pure; the clock is an
//! argument.

use std::collections::VecDeque;
use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::error::LabError;

/// A rate-limited link drops frames that would wait longer until their transmission starts.
const MAX_BACKLOG: Duration = Duration::from_millis(500);
/// Limits the memory for a fast link with a long delay.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Longer than any real delay. Prevents overflows of the departure time.
const MAX_DELAY: Duration = Duration::from_mins(1);

/// The settings of one direction of a link. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Impairment {
    /// Drops all frames.
    pub cut: bool,
    /// Added to the latency of every frame, at most a minute.
    pub delay: Duration,
    /// The probability of dropping a frame.
    pub loss: Share,
    /// The probability of delivering a frame twice.
    pub duplicate: Share,
    /// Limits the bandwidth, counting whole Ethernet frames.
    pub rate_bits_per_second: Option<NonZeroU64>,
}

impl Impairment {
    pub const NONE: Self = Self {
        cut: false,
        delay: Duration::ZERO,
        loss: Share::ZERO,
        duplicate: Share::ZERO,
        rate_bits_per_second: None,
    };

    pub const CUT: Self = Self {
        cut: true,
        ..Self::NONE
    };

    pub(crate) fn validate(&self) -> Result<(), LabError> {
        if self.delay > MAX_DELAY {
            let (delay, longest) = (self.delay.as_secs(), MAX_DELAY.as_secs());
            return Err(LabError::InvalidImpairment(format!(
                "the delay of {delay} s is longer than {longest} s"
            )));
        }
        Ok(())
    }
}

/// A share from 0% to 100%, in millionths. Its text form is a percentage, such as `0.5%`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Share(u32);

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a percentage between 0% and 100%, such as 0.5%")]
pub struct InvalidShare(String);

impl Share {
    pub const ZERO: Self = Self(0);
    const WHOLE: u32 = 1_000_000;

    /// Values above 100 count as 100.
    pub const fn percent(percent: u8) -> Self {
        let percent = if percent > 100 { 100 } else { percent };
        Self(percent as u32 * (Self::WHOLE / 100))
    }

    /// Returns true with this probability.
    fn draw(self, random: &mut fastrand::Rng) -> bool {
        self.0 > 0 && random.u32(..Self::WHOLE) < self.0
    }
}

impl FromStr for Share {
    type Err = InvalidShare;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || InvalidShare(text.to_owned());
        let number = text.strip_suffix('%').unwrap_or(text);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        if whole.is_empty()
            || whole.len() > 3
            || fraction.len() > 4
            || !digits(whole)
            || !digits(fraction)
        {
            return Err(invalid());
        }
        let millionths: u32 = format!("{whole}{fraction:0<4}")
            .parse()
            .map_err(|_| invalid())?;
        if millionths > Self::WHOLE {
            Err(invalid())
        } else {
            Ok(Self(millionths))
        }
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}.{:04}", self.0 / 10_000, self.0 % 10_000);
        write!(f, "{}%", text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Counts the frames of one direction by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelCounters {
    /// All frames that arrived at the relay.
    pub received: u64,
    /// Frames that left the relay, including duplicates.
    pub delivered: u64,
    /// Frames that were dropped because the link was cut.
    pub cut: u64,
    /// Frames that were dropped by `loss`.
    pub lost: u64,
    /// Frames that were delivered twice.
    pub duplicated: u64,
    /// Frames that were dropped because a queue was full: of the rate limit, of delayed frames, or of the
    /// kernel while the relay was not scheduled.
    pub overflowed: u64,
}

/// A frame that waits for its departure time.
struct QueuedFrame<F> {
    due: Instant,
    len: usize,
    frame: F,
}

/// The queue of one direction, in the order of departure.
pub(crate) struct Channel<F> {
    impairment: Impairment,
    random: fastrand::Rng,
    /// The end of the last frame's transmission at the limited rate.
    sender_free_at: Option<Instant>,
    queue: VecDeque<QueuedFrame<F>>,
    queued_bytes: usize,
    counters: ChannelCounters,
}

impl<F: Clone> Channel<F> {
    /// A channel without settings. The same seed gives the same random results.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            impairment: Impairment::NONE,
            random: fastrand::Rng::with_seed(seed),
            sender_free_at: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            counters: ChannelCounters::default(),
        }
    }

    /// Replaces the settings for new frames. A cut also drops the queued ones.
    pub(crate) fn set(&mut self, impairment: Impairment) {
        self.impairment = impairment;
        self.sender_free_at = None;
        if impairment.cut {
            self.counters.cut += u64::try_from(self.queue.len()).unwrap_or(u64::MAX);
            self.queue.clear();
            self.queued_bytes = 0;
        }
    }

    pub(crate) fn impairment(&self) -> Impairment {
        self.impairment
    }

    pub(crate) fn counters(&self) -> ChannelCounters {
        self.counters
    }

    /// Adds a frame of `len` bytes that arrived at `now`.
    pub(crate) fn push(&mut self, now: Instant, len: usize, frame: F) {
        self.counters.received += 1;
        if self.impairment.cut {
            self.counters.cut += 1;
        } else if self.impairment.loss.draw(&mut self.random) {
            self.counters.lost += 1;
        } else {
            if self.impairment.duplicate.draw(&mut self.random) {
                self.counters.duplicated += 1;
                self.send(now, len, frame.clone());
            }
            self.send(now, len, frame);
        }
    }

    fn send(&mut self, now: Instant, len: usize, frame: F) {
        let begins = self.sender_free_at.map_or(now, |free_at| free_at.max(now));
        if begins - now > MAX_BACKLOG || self.queued_bytes + len > MAX_QUEUED_BYTES {
            self.counters.overflowed += 1;
            return;
        }
        let ends = begins + self.transmission_time(len);
        self.sender_free_at = Some(ends);
        // After the delay was reduced, new frames must not overtake older ones.
        let due = self
            .queue
            .back()
            .map_or(ends, |last| last.due)
            .max(ends + self.impairment.delay);
        self.queue.push_back(QueuedFrame { due, len, frame });
        self.queued_bytes += len;
    }

    fn transmission_time(&self, len: usize) -> Duration {
        let Some(rate) = self.impairment.rate_bits_per_second else {
            return Duration::ZERO;
        };
        let bits = u64::try_from(len).unwrap_or(u64::MAX).saturating_mul(8);
        Duration::from_nanos(
            u64::try_from(u128::from(bits) * 1_000_000_000 / u128::from(rate.get()))
                .unwrap_or(u64::MAX),
        )
    }

    /// Removes the next frame, if it is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<F> {
        if self.next_due()? > now {
            None
        } else {
            self.pop()
        }
    }

    /// Removes the next frame, even if it is not due yet.
    pub(crate) fn pop(&mut self) -> Option<F> {
        let QueuedFrame { len, frame, .. } = self.queue.pop_front()?;
        self.queued_bytes -= len;
        self.counters.delivered += 1;
        Some(frame)
    }

    /// Counts frames that the kernel dropped in front of the relay.
    pub(crate) fn count_missed(&mut self, frames: u64) {
        self.counters.received += frames;
        self.counters.overflowed += frames;
    }

    /// Counts a removed frame as dropped, because it could not be sent.
    pub(crate) fn count_overflow(&mut self) {
        self.counters.delivered -= 1;
        self.counters.overflowed += 1;
    }

    /// The departure time of the next frame.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.queue.front().map(|next| next.due)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn channel(impairment: Impairment) -> Channel<usize> {
        let mut channel = Channel::new(1);
        channel.set(impairment);
        channel
    }

    /// Removes all frames that are due until `end`, with their departure times.
    fn pop_until(channel: &mut Channel<usize>, end: Instant) -> Vec<(Instant, usize)> {
        let mut out = Vec::new();
        while let Some(due) = channel.next_due().filter(|due| *due <= end) {
            out.push((due, channel.pop_due(due).unwrap()));
        }
        out
    }

    #[test]
    fn shares_have_the_form_of_percentages() {
        for (text, millionths) in [
            ("0", 0),
            ("10%", 100_000),
            ("0.5%", 5_000),
            ("100%", 1_000_000),
            ("0.0001", 1),
        ] {
            assert_eq!(text.parse::<Share>().unwrap(), Share(millionths), "{text}");
        }
        for text in [
            "",
            "%",
            "101%",
            "100.0001%",
            "-1",
            "1e2",
            "0.00001%",
            ".5",
            "1.2.3",
            "99999999999",
        ] {
            assert!(text.parse::<Share>().is_err(), "{text}");
        }
        assert_eq!(Share(5_000).to_string(), "0.5%");
        assert_eq!(Share::percent(100).to_string(), "100%");
        assert_eq!(Share::ZERO.to_string(), "0%");
    }

    #[test]
    fn delayed_frames_are_due_after_exactly_the_delay() {
        let start = Instant::now();
        let delay = Duration::from_millis(50);
        let mut channel = channel(Impairment {
            delay,
            ..Impairment::NONE
        });
        channel.push(start, 100, 1);
        assert_eq!(
            channel.pop_due(start + Duration::from_nanos(49_999_999)),
            None
        );
        assert_eq!(channel.pop_due(start + delay), Some(1));
    }

    #[test]
    fn a_rate_limit_spaces_frames_and_has_a_short_queue() {
        let start = Instant::now();
        // 1,000 bytes take 8 ms at 1 Mbit/s.
        let rate_bits_per_second = NonZeroU64::new(1_000_000);
        let mut channel = channel(Impairment {
            rate_bits_per_second,
            ..Impairment::NONE
        });
        (0..100).for_each(|frame| channel.push(start, 1_000, frame));
        let left = pop_until(&mut channel, start + Duration::from_secs(10));
        let expected: Vec<_> = (0..63u32)
            .map(|n| (start + Duration::from_millis(8) * (n + 1), n as usize))
            .collect();
        assert_eq!(left, expected, "the queue of 500 ms should hold 63 frames");
        assert_eq!(channel.counters().overflowed, 37);
    }

    #[test]
    fn the_queue_has_a_size_limit() {
        let start = Instant::now();
        let mut channel = channel(Impairment {
            delay: Duration::from_secs(1),
            ..Impairment::NONE
        });
        (0..100).for_each(|frame| channel.push(start, 1 << 20, frame));
        assert_eq!(channel.counters().overflowed, 100 - 64);
        assert_eq!(
            pop_until(&mut channel, start + Duration::from_secs(1)).len(),
            64
        );
        channel.push(start, 1 << 20, 0);
        assert_eq!(channel.pop(), Some(0), "the queue should have space again");
    }

    #[test]
    fn too_long_delays_are_refused() {
        let delayed = |seconds| Impairment {
            delay: Duration::from_secs(seconds),
            ..Impairment::NONE
        };
        assert!(delayed(60).validate().is_ok());
        let error = delayed(u64::MAX).validate().unwrap_err().to_string();
        assert!(error.ends_with("is longer than 60 s"), "{error}");
    }

    #[test]
    fn a_cut_drops_queued_frames() {
        let start = Instant::now();
        let mut channel = channel(Impairment {
            delay: Duration::from_secs(1),
            ..Impairment::NONE
        });
        channel.push(start, 100, 1);
        channel.set(Impairment::CUT);
        channel.push(start, 100, 2);
        channel.set(Impairment::NONE);
        assert_eq!(pop_until(&mut channel, start + Duration::from_secs(9)), []);
        assert_eq!(channel.counters().cut, 2);
    }

    prop_compose! {
        fn any_impairment()(
            cut in prop::bool::weighted(0.1),
            delay in 0u64..100,
            loss in 0u8..=100,
            duplicate in 0u8..=100,
            rate in prop::option::of(1u64..10_000_000),
        ) -> Impairment {
            Impairment {
                cut,
                delay: Duration::from_millis(delay),
                loss: Share::percent(loss),
                duplicate: Share::percent(duplicate),
                rate_bits_per_second: rate.and_then(NonZeroU64::new),
            }
        }
    }

    proptest! {
        /// Frames keep their order, none leaves early, and each is counted.
        #[test]
        fn frames_keep_their_order_and_are_counted(
            steps in prop::collection::vec((any_impairment(), prop::collection::vec((0u64..20, 60usize..2_000), 0..30)), 1..6),
        ) {
            let mut now = Instant::now();
            let mut channel = Channel::new(7);
            let mut sent_at = Vec::new();
            let mut out = Vec::new();
            for (impairment, frames) in steps {
                channel.set(impairment);
                for (wait, len) in frames {
                    now += Duration::from_millis(wait);
                    channel.push(now, len, sent_at.len());
                    sent_at.push(now + impairment.delay);
                    out.extend(pop_until(&mut channel, now));
                }
            }
            out.extend(pop_until(&mut channel, now + Duration::from_secs(1_000_000)));
            prop_assert!(out.is_sorted());
            prop_assert!(out.iter().all(|(left, frame)| *left >= sent_at[*frame]));
            let counters = channel.counters();
            prop_assert_eq!(counters.delivered, out.len() as u64);
            prop_assert_eq!(
                counters.received + counters.duplicated,
                counters.delivered + counters.cut + counters.lost + counters.overflowed
            );
        }
    }

    #[test]
    fn loss_and_duplicates_have_the_configured_probability() {
        let start = Instant::now();
        let impairment = Impairment {
            loss: Share::percent(10),
            duplicate: Share::percent(20),
            ..Impairment::NONE
        };
        let mut channel = channel(impairment);
        (0..50_000).for_each(|frame| {
            channel.push(start, 100, frame);
            while channel.pop_due(start).is_some() {}
        });
        let counters = channel.counters();
        // Five standard deviations of a binomial distribution with 50,000 trials. The seed is fixed.
        assert!(
            (4_664..=5_336).contains(&counters.lost),
            "{}",
            counters.lost
        );
        assert!(
            (8_560..=9_440).contains(&counters.duplicated),
            "{}",
            counters.duplicated
        );
    }
}
