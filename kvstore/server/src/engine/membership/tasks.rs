//! Background maintenance of the membership. Each member does the following:
//!
//! - Updates its connection pool when the peer URLs of other members change.
//! - Confirms that it has not lost its data.
//! - As the leader: completes a membership change that was interrupted.
//! - As the leader: promotes members that were added as voters, once they have caught up.
//! - Publishes its name and client URLs.
//! - Stops once it was removed.

use std::collections::BTreeSet;
use std::sync::Weak;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, Interval};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::ChangeStage;
use crate::engine::members::Attributes;
use crate::engine::{Command, Engine, EngineOptions, Inner};

/// The maximum number of log entries by which a member may trail the leader when it becomes a voter.
const MAX_LAG: u64 = 1000;

/// Runs the membership tasks at each tick, until `stop` is cancelled or the member stops
/// permanently.
pub(in crate::engine) async fn run_membership_tasks(
    engine: Weak<Inner>,
    mut ticks: Interval,
    stop: CancellationToken,
) {
    loop {
        // Do not hold an engine handle while waiting, so that dropping the last handle stops the
        // engine.
        let Some(peers) = engine.upgrade().map(|engine| engine.peers.clone()) else {
            return;
        };
        let is_removed = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = peers.removed() => true,
            _ = ticks.tick() => false,
        };

        let Some(engine) = engine.upgrade().map(Engine) else {
            return;
        };
        let local_id = engine.0.identity.member_id;
        if is_removed || engine.0.shared.state().members.removed.contains(&local_id) {
            engine.stop_removed().await;
            return;
        }

        engine.follow_peer_urls();
        let keeps_running = stop.run_until_cancelled(engine.maintain_membership()).await;
        if keeps_running != Some(true) {
            return;
        }
    }
}

impl Engine {
    /// Checks for data loss, advances membership changes, and publishes this member's name and
    /// client URLs. Returns false if this member has lost its data and was stopped.
    async fn maintain_membership(&self) -> bool {
        if let Err(data_lost) = self.confirm_first_start().await {
            self.stop_for_good(data_lost.to_string()).await;
            return false;
        }

        self.complete_interrupted_change().await;
        self.promote_caught_up().await;
        self.publish().await;
        true
    }

    /// Passes the current peer URLs to the connection pool. openraft keeps its clients when a peer
    /// URL changes, and the clients use the new URL when they reconnect.
    fn follow_peer_urls(&self) {
        for (id, member) in self
            .0
            .server_metrics
            .borrow_watched()
            .membership_config
            .nodes()
        {
            self.0.peers.set_urls(*id, &member.peer_urls);
        }
    }

    /// Leaves a committed joint configuration that no running change is going to leave.
    ///
    /// openraft proposes the second entry of a change from the task that serves the request. So that
    /// entry is never written if the request times out or is cancelled, or if the leader changes or
    /// briefly loses its lease.
    async fn complete_interrupted_change(&self) {
        let Ok(_changing) = self.0.membership_change.try_lock() else {
            return;
        };
        if !self.leads() || self.change_stage() != ChangeStage::Joint {
            return;
        }

        // A change that changes nothing makes openraft write the new voters alone.
        let no_change = ChangeMembers::AddVoterIds(BTreeSet::new());
        let deadline = Instant::now() + self.request_timeout();
        match self.commit(no_change, deadline).await {
            Ok(()) => info!("completed a membership change that was interrupted"),
            Err(error) => {
                warn!(%error, "cannot complete a membership change that was interrupted, will retry");
            }
        }
    }

    async fn promote_caught_up(&self) {
        for member in self.caught_up() {
            let _changing = self.0.membership_change.lock().await;
            let deadline = Instant::now() + self.request_timeout();
            match self
                .commit(ChangeMembers::AddVoterIds([member].into()), deadline)
                .await
            {
                Ok(()) => {
                    info!(
                        member = format!("{member:016x}"),
                        "promoted a new member to voter after it caught up"
                    );
                }
                Err(error) => {
                    warn!(%error, member = format!("{member:016x}"), "cannot promote a new member to voter, will retry");
                }
            }
        }
    }

    /// Returns the members that were added as voters, have no vote yet, and have caught up with the
    /// leader's log. Returns an empty list if this member is not the leader.
    fn caught_up(&self) -> Vec<u64> {
        if !self.leads() {
            return Vec::new();
        }

        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref();
        let membership = &metrics.membership_config;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let last_index = metrics.last_log_index.unwrap_or(0);

        let has_caught_up = |id: &u64| {
            let log_id = replication.and_then(|all| all.get(id).copied().flatten());
            log_id.is_some_and(|log_id| log_id.index() + MAX_LAG >= last_index)
        };
        let future_voters = membership
            .nodes()
            .filter(|(id, node)| !voters.contains(id) && !node.is_learner);
        future_voters
            .map(|(id, _)| *id)
            .filter(has_caught_up)
            .collect()
    }

    /// Publishes the name and the client URLs of this member, unless the cluster knows them.
    ///
    /// In a cluster with several members, the attributes are published even without client URLs,
    /// because `describe_members` relies on them to know that this member has run.
    async fn publish(&self) {
        let EngineOptions {
            name, client_urls, ..
        } = &self.0.options;
        let member_id = self.0.identity.member_id;
        let attributes = Attributes {
            name: name.clone(),
            client_urls: client_urls.clone(),
        };
        let is_known =
            || self.0.shared.state().members.attributes.get(&member_id) == Some(&attributes);
        let is_needed = !client_urls.is_empty() || self.members().len() > 1;

        if is_needed && !is_known() {
            if self.leader().is_none() {
                return;
            }
            let Attributes { name, client_urls } = attributes.clone();
            // Replicate this member's name and client URLs through Raft. Ignore a failure, because
            // this function runs periodically and will try again.
            let _ = self
                .propose(Command::MemberAttributes {
                    member_id,
                    name,
                    client_urls,
                })
                .await;
            if !is_known() {
                return;
            }
        }

        // Signal that this member's name and URLs are published. The error is ignored, because it
        // only means that an earlier call has already done so.
        let _ = self.0.published.set(());
    }

    async fn stop_removed(&self) {
        self.0.peers.set_removed();
        let reason = "the member has been permanently removed from the cluster: delete its data directory, then it can \
                      be added again";
        self.stop_for_good(reason.to_owned()).await;
    }

    /// Stops this member because of a permanent failure that a restart cannot fix.
    async fn stop_for_good(&self, reason: String) {
        if self.0.failure.get().is_none() {
            error!(
                member_id = format!("{:016x}", self.0.identity.member_id),
                reason, "the store stops"
            );
        }
        let _ = self.0.failure.set(reason);
        let _ = self.0.raft.shutdown().await;
    }
}
