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

/// Starts one Raft election each time the leader has been silent for a randomized election timeout.
/// openraft retries if that election fails. Runs until `stop` is cancelled.
pub(super) async fn run(engine: Weak<Inner>, election_timeout: Duration, stop: CancellationToken) {
    // The timeout is randomized so that members rarely start elections at the same time.
    let random_timeout = || election_timeout.mul_f64(1.0 + fastrand::f64() / 4.0);
    let mut silence_timeout = random_timeout();
    let mut next_check_delay = election_timeout;
    // When the leader had last been heard from, as of the most recent election timeout. No further
    // election is started until a newer message arrives, so each period of silence causes at most
    // one.
    let mut expired_contact_time = None;

    while stop
        .run_until_cancelled(sleep(next_check_delay))
        .await
        .is_some()
    {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };
        let Inner { peers, raft, .. } = &*engine.0;

        next_check_delay = election_timeout;
        let Some(last_contact_time) = peers.last_leader_contact() else {
            continue;
        };
        if expired_contact_time == Some(last_contact_time) {
            continue;
        }

        // Sleep until the leader has been silent for the whole election timeout. The time of its
        // last message is relative to this member's start, so compare it with the uptime.
        let time_left = (last_contact_time + silence_timeout).saturating_sub(peers.uptime());
        if !time_left.is_zero() {
            next_check_delay = time_left;
            continue;
        }

        expired_contact_time = Some(last_contact_time);
        silence_timeout = random_timeout();

        // Start an election only if this member follows a known leader. If it knows no leader, an
        // election is already in progress.
        let is_follower = engine.leader().is_some() && !engine.leads();
        if is_follower && !engine.is_disk_full() {
            // The result is ignored: triggering an election fails only if openraft has stopped, and
            // does nothing on a non-voting member.
            let with_pre_vote = true;
            drop(
                stop.run_until_cancelled(raft.trigger().elect(with_pre_vote))
                    .await,
            );
        }
    }
}
