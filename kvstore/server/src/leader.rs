//! Detects that the cluster has lost its leader, so that streams that require a leader can be
//! ended.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

/// After this many consecutive checks find no leader, streams that require a leader end, as in
/// etcd.
const MAX_MISSED_CHECKS: u32 = 3;

/// Checks for a leader every `election_timeout`, and signals `losses` after each check while the
/// leader has been missing for too long.
///
/// A signal does not affect streams that start later. Runs until `losses` has no receivers.
pub(crate) async fn watch_leader(
    has_leader: impl Fn() -> bool,
    election_timeout: Duration,
    losses: watch::Sender<()>,
) {
    let mut checks = interval(election_timeout);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut missed = MissedChecks::default();

    loop {
        tokio::select! {
            () = losses.closed() => return,
            _ = checks.tick() => {}
        }
        if missed.too_many_after(has_leader()) {
            losses.send_replace(());
        }
    }
}

/// Counts the consecutive checks that found no Raft leader.
#[derive(Debug, Default)]
struct MissedChecks(u32);

impl MissedChecks {
    /// Records whether a check found a Raft leader. Returns whether the leader has been missing for
    /// too long.
    fn too_many_after(&mut self, has_leader: bool) -> bool {
        self.0 = if has_leader {
            0
        } else {
            self.0.saturating_add(1)
        };
        self.0 >= MAX_MISSED_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_lost_after_three_checks_without_one_until_it_is_back() {
        let mut missed = MissedChecks::default();
        let checks = [
            true, false, false, true, false, false, false, false, true, false,
        ];
        let lost = checks.map(|has_leader| missed.too_many_after(has_leader));
        assert_eq!(
            lost,
            [
                false, false, false, false, false, false, true, true, false, false
            ]
        );
    }

    /// There may be a leader again since the last check: a loss that it found must not end a new stream.
    #[tokio::test(start_paused = true)]
    async fn a_loss_reaches_only_streams_that_exist_then() {
        let (has_leader, is_there) = watch::channel(false);
        let (losses, lost) = watch::channel(());
        let mut listener = lost.clone();
        let timeout = Duration::from_secs(1);
        let watcher = tokio::spawn(watch_leader(move || *is_there.borrow(), timeout, losses));
        listener.changed().await.unwrap();
        has_leader.send_replace(true);
        let mut later = lost.clone();
        later.mark_unchanged();
        let lost = tokio::time::timeout(timeout * 10, later.changed()).await;
        assert!(lost.is_err(), "{lost:?}");
        has_leader.send_replace(false);
        later.changed().await.unwrap();
        watcher.abort();
    }
}
