//! When the stores of peers are polled, so that an idle apiserver stays idle.
//!
//! - With many peers, each is polled less often. Records do not wait for this: watches deliver them.
//! - Requests are sent at whole seconds since the start. A wake-up of the process costs more than a request.
//! - The ID of a peer decides in which second of an interval it has its turn. So about `GROUP_LEN` peers share a second.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The shortest interval of probes of a peer's store.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval of checks of a peer's config, addresses and certificates.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time after which a watch without events is asked for its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// A renewal needs two checks. The shortest certificates, of 10 minutes, leave 200 s for it.
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// The intervals become longer with each group of this many peers.
const GROUP_LEN: usize = 25;

/// Computes the times of requests to one peer.
#[derive(Clone, Debug)]
pub struct Pace {
    pub peer_count: watch::Receiver<usize>,
    /// The same for all peers.
    pub start: Instant,
    pub peer_id: u16,
}

impl Pace {
    /// The time of the next probe, if the last one began at `last`.
    pub fn next_probe(&self, last: Instant) -> Instant {
        self.next_turn(last, self.stretched(PROBE_INTERVAL))
    }

    /// Likewise for checks.
    pub fn next_check(&self, last: Instant) -> Instant {
        self.next_turn(last, self.stretched(CHECK_INTERVAL))
    }

    pub fn progress_interval(&self) -> Duration {
        self.stretched(PROGRESS_INTERVAL)
    }

    fn stretched(&self, interval: Duration) -> Duration {
        interval_for(*self.peer_count.borrow(), interval)
    }

    /// The first turn after `last`. It is at most `interval` later, which has whole seconds.
    fn next_turn(&self, last: Instant, interval: Duration) -> Instant {
        let (second, interval) = (
            last.duration_since(self.start).as_secs(),
            interval.as_secs(),
        );
        let since_turn = (second + u64::from(self.peer_id)) % interval;
        self.start + Duration::from_secs(second + interval - since_turn)
    }
}

/// Returns the interval of a task in a mesh with this many `peers`. With few of them, it is `shortest`.
pub fn interval_for(peers: usize, shortest: Duration) -> Duration {
    let groups = u32::try_from(peers.div_ceil(GROUP_LEN).max(1)).unwrap_or(u32::MAX);
    shortest.saturating_mul(groups).min(MAX_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace(peers: usize, peer_id: u16, start: Instant) -> Pace {
        Pace {
            peer_count: watch::channel(peers).1,
            start,
            peer_id,
        }
    }

    #[test]
    fn many_peers_are_polled_less_often() {
        let start = Instant::now();
        let seconds = [0, 25, 26, 250].map(|peers| {
            let pace = pace(peers, 0, start);
            [
                pace.next_probe(start) - start,
                pace.next_check(start) - start,
                pace.progress_interval(),
            ]
            .map(|interval| interval.as_secs())
        });
        assert_eq!(
            seconds,
            [[1, 10, 15], [1, 10, 15], [2, 20, 30], [10, 60, 60]]
        );
    }

    #[test]
    fn peers_take_turns_at_whole_seconds() {
        let start = Instant::now();
        let last = start + Duration::from_millis(100_300);
        let turns: Vec<_> = (1..=250)
            .map(|id| pace(250, id, start).next_probe(last) - start)
            .collect();
        for second in (101..=110).map(Duration::from_secs) {
            assert_eq!(
                turns.iter().filter(|turn| **turn == second).count(),
                GROUP_LEN,
                "{second:?}"
            );
        }
    }
}
