//! How often the stores of peers are polled. With many peers, each is polled less often, so that an idle apiserver stays idle.
//!
//! Records do not wait for this: watches deliver them.

use std::time::Duration;

use tokio::sync::watch;

/// The shortest time between two probes of a peer's store.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two checks of a peer's config, addresses and certificates.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A renewal needs two checks. The shortest certificates, of 10 minutes, leave 200 s for it.
const MAX_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The intervals become longer with each group of this many peers.
const GROUP_LEN: usize = 25;

/// Computes the intervals from the current number of peers.
#[derive(Clone, Debug)]
pub(super) struct Pace(pub watch::Receiver<usize>);

impl Pace {
    pub(super) fn probe_interval(&self) -> Duration {
        PROBE_INTERVAL.saturating_mul(self.groups())
    }

    pub(super) fn check_interval(&self) -> Duration {
        CHECK_INTERVAL.saturating_mul(self.groups()).min(MAX_CHECK_INTERVAL)
    }

    fn groups(&self) -> u32 {
        u32::try_from(self.0.borrow().div_ceil(GROUP_LEN).max(1)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_peers_are_polled_less_often() {
        let seconds = [0, 25, 26, 250].map(|peers| {
            let pace = Pace(watch::channel(peers).1);
            (pace.probe_interval().as_secs(), pace.check_interval().as_secs())
        });
        assert_eq!(seconds, [(1, 10), (1, 10), (2, 20), (10, 60)]);
    }
}
