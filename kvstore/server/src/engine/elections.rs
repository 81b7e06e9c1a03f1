//! Starts the first election after the leader has fallen silent.
//!
//! openraft would start the election after 1.25 to 1.5 election timeouts. Lowering openraft's
//! timeouts would also shorten the time allowed for votes, which distant members need. This task
//! therefore starts the election after 1 to 1.25 election timeouts. If that election fails,
//! openraft retries.
//!
//! The election begins with pre-votes, so it does not depose a leader that the other members still hear.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Engine, Inner};

/// Starts one election each time the leader falls silent, until `stop` is cancelled.
pub(super) async fn run(engine: Weak<Inner>, election_timeout: Duration, stop: CancellationToken) {
    // The timeout is randomized so that members rarely start elections at the same time.
    let random_timeout = || election_timeout.mul_f64(1.0 + fastrand::f64() / 4.0);
    let mut silence_timeout = random_timeout();
    let mut pause = election_timeout;
    let mut handled_contact = None;

    while stop.run_until_cancelled(sleep(pause)).await.is_some() {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };
        let Inner { peers, raft, .. } = &*engine.0;

        pause = election_timeout;
        let Some(contact) = peers
            .last_leader_contact()
            .filter(|contact| Some(*contact) != handled_contact)
        else {
            continue;
        };
        let time_left = (contact + silence_timeout).saturating_sub(peers.uptime());
        if !time_left.is_zero() {
            pause = time_left;
            continue;
        }

        handled_contact = Some(contact);
        silence_timeout = random_timeout();
        // Without a known leader, an election is in progress already.
        if engine.leader().is_some() && !engine.leads() && !engine.is_disk_full() {
            // Triggering an election fails only if openraft has stopped, and does nothing on a
            // non-voting member.
            drop(stop.run_until_cancelled(raft.trigger().elect(true)).await);
        }
    }
}
