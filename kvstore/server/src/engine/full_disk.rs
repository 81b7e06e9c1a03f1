//! Keeps the cluster writable while the disk of a member is full.
//!
//! - A leader with a full disk transfers leadership to a member that has space, so that writes
//!   continue.
//! - A follower with a full disk does not stand for election, unless the cluster stays leaderless
//!   for a while, as happens when every disk is full. A leader without space can still serve reads.

use std::sync::Weak;

use tokio::time::{Instant, Interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::codec::proto::MembersRequest;
use super::peers::TrafficClass;
use super::{Engine, Inner};

/// The number of election timeouts without a leader after which a member with a full disk stands
/// for election.
const LEADERLESS_TIMEOUTS: u32 = 10;

/// Checks the disk space at each tick, until `stop` is cancelled. While the disk is full, this
/// member gives up leadership and avoids being elected.
pub(super) async fn run(engine: Weak<Inner>, mut ticks: Interval, stop: CancellationToken) {
    let mut was_full = false;
    let mut leader_last_seen = Instant::now();
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };

        let is_full = engine.is_disk_full();
        match (was_full, is_full) {
            (false, true) => {
                error!("the disk is full: this member accepts no writes until there is space");
            }
            (true, false) => info!("the disk has space again"),
            _ => {}
        }
        was_full = is_full;

        // A member with a full disk stands for election only if the cluster has been leaderless for
        // a long time, because a leader without space can at least serve reads.
        if engine.has_leader() {
            leader_last_seen = Instant::now();
        }
        let is_last_resort =
            leader_last_seen.elapsed() > engine.0.options.election_timeout * LEADERLESS_TIMEOUTS;
        let may_stand_for_election = !is_full || is_last_resort;
        engine.0.raft.runtime_config().elect(may_stand_for_election);

        if is_full && engine.leads() {
            stop.run_until_cancelled(engine.hand_over()).await;
        }
    }
}

impl Engine {
    /// Whether this member accepts no writes for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.0.disk_space.is_low()
    }

    /// Transfers leadership to the member with the newest log among those that have space.
    async fn hand_over(&self) {
        for successor in self.successors() {
            // Do not transfer leadership to a member whose Raft log is behind, because it cannot
            // win the election. It is considered again at the next disk space check.
            let progress = self.replication_progress(successor);
            if progress.member_index < Some(progress.leader_index)
                || !self.has_space(successor).await
            {
                continue;
            }

            let to = format!("{successor:016x}");
            match self.move_leader(successor).await {
                Ok(()) => return info!(to, "transferred leadership to a member with disk space"),
                Err(error) => {
                    warn!(to, %error, "cannot transfer leadership to a member with disk space");
                }
            }
        }
    }

    async fn has_space(&self, member: u64) -> bool {
        let mut client = self.0.peers.client(member, TrafficClass::Control);
        let request = self.0.peers.request(member, MembersRequest {});
        let answer = timeout(self.0.options.election_timeout, client.members(request)).await;
        answer.is_ok_and(|answer| answer.is_ok_and(|members| !members.into_inner().is_disk_full))
    }
}
