//! Starts the first election after the leader has fallen silent.
//!
//! openraft would start it after 1.25 to 1.5 election timeouts. Shorter settings of openraft also shorten the time
//! for votes, which distant members need. So this task starts it after 1 to 1.25. If it fails, openraft tries again.
//!
//! The election begins with pre-votes, so it does not depose a leader that the other members still hear.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Engine, Inner};

/// Stands for election once for each silence of the leader, until `stop`.
pub(super) async fn run(engine: Weak<Inner>, election_timeout: Duration, stop: CancellationToken) {
    // Random, so that members seldom stand at the same time.
    let random_patience = || election_timeout.mul_f64(1.0 + fastrand::f64() / 4.0);
    let (mut patience, mut pause) = (random_patience(), election_timeout);
    let mut handled = None;
    while stop.run_until_cancelled(sleep(pause)).await.is_some() {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };
        let Inner { peers, raft, .. } = &*engine.0;
        pause = election_timeout;
        let Some(contact) = peers
            .last_leader_contact()
            .filter(|contact| Some(*contact) != handled)
        else {
            continue;
        };
        let left = (contact + patience).saturating_sub(peers.uptime());
        if !left.is_zero() {
            pause = left;
            continue;
        }
        (handled, patience) = (Some(contact), random_patience());
        // Without a known leader, an election is in progress already.
        if engine.leader().is_some() && !engine.leads() && !engine.is_disk_full() {
            // This fails only if openraft has ended. It does nothing on a member without a vote.
            drop(stop.run_until_cancelled(raft.trigger().elect(true)).await);
        }
    }
}
