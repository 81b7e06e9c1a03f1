//! Schedules the polling of peer stores so that an idle apiserver uses little CPU.
//!
//! - The more peers there are, the less often each peer is polled. This does not delay records,
//!   which arrive through watches.
//! - Requests are aligned to whole seconds since the start, because waking the process costs more
//!   than sending a request.
//! - The peer ID selects the second within an interval in which the peer is polled, so about
//!   `GROUP_LEN` peers share each second.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum interval between health probes of a peer cluster's store.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between checks of a peer cluster's config, addresses and certificates.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum idle time of a watch before a progress notification is requested from the peer's store.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum interval between polls of a peer cluster's store. Renewing a certificate takes two
/// polls, which must fit into the 200 s renewal window of the shortest-lived (10-minute)
/// certificates.
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// A polling interval grows by its base value for each additional group of this many peers.
const GROUP_LEN: usize = 25;

/// Schedules the periodic requests to one peer cluster's store.
#[derive(Clone, Debug)]
pub struct Pace {
    pub peer_count: watch::Receiver<usize>,
    /// The instant from which the polling times of all peer clusters are counted.
    pub start: Instant,
    pub peer_id: u16,
}

impl Pace {
    /// Returns when to probe the peer's store next, if the previous probe began at `last`.
    pub fn next_probe(&self, last: Instant) -> Instant {
        self.next_turn(last, self.scaled(PROBE_INTERVAL))
    }

    /// Returns when to check the peer cluster's config, addresses and certificates next, if the
    /// previous check began at `last`.
    pub fn next_check(&self, last: Instant) -> Instant {
        self.next_turn(last, self.scaled(CHECK_INTERVAL))
    }

    pub fn progress_interval(&self) -> Duration {
        self.scaled(PROGRESS_INTERVAL)
    }

    fn scaled(&self, interval: Duration) -> Duration {
        interval_for(*self.peer_count.borrow(), interval)
    }

    /// Returns the first time after `last` at which this peer is due to be polled, at most
    /// `interval` later. `interval` must be a whole number of seconds.
    fn next_turn(&self, last: Instant, interval: Duration) -> Instant {
        let elapsed_secs = last.duration_since(self.start).as_secs();
        let interval_secs = interval.as_secs();
        let secs_since_turn = (elapsed_secs + u64::from(self.peer_id)) % interval_secs;
        self.start + Duration::from_secs(elapsed_secs + interval_secs - secs_since_turn)
    }
}

/// Returns a polling interval that starts at `shortest` and grows with the number of peer clusters,
/// to limit the total request rate.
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
