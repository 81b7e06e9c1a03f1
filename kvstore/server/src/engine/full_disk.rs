//! Keeps the cluster writable while the disk of a member is full.
//!
//! - A leader hands over to a member that has space, so that writes continue.
//! - Other members do not stand for election. If the disks of all of them are full, they do after a while,
//!   because a leader without space can still answer reads.

use std::sync::Weak;

use tokio::time::{Instant, Interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::codec::proto::MembersRequest;
use super::peers::TrafficClass;
use super::{Engine, Inner};

/// Election timeouts without a leader after which a member without space stands for election.
const LEADERLESS_TIMEOUTS: u32 = 10;

/// Looks at the disk space at each tick, until `stop`.
pub(super) async fn run(engine: Weak<Inner>, mut ticks: Interval, stop: CancellationToken) {
    let mut was_full = false;
    let mut last_leader = Instant::now();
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
        if engine.has_leader() {
            last_leader = Instant::now();
        }
        let is_last_resort =
            last_leader.elapsed() > engine.0.options.election_timeout * LEADERLESS_TIMEOUTS;
        engine
            .0
            .raft
            .runtime_config()
            .elect(!is_full || is_last_resort);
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
            // One that lacks entries could not win. At the next interval, it may have caught up.
            let (own, theirs) = self.matching(successor);
            if theirs < Some(own) || !self.has_space(successor).await {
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
