//! Submits batches of requests to the Raft leader, either through the local openraft instance or
//! over the network.
//!
//! ```text
//! batch ─┬─► this member leads: openraft ─────────────┬─► committed ─► applied here ─► answers
//!        └─► another member leads: its openraft ──────┘
//! ```
//!
//! Invariants:
//! - A batch is submitted again only if it is certain that it was not proposed: the other member does not
//!   lead, or was not reached.
//! - Otherwise the batch may still be applied, so its waiters wait until their timeout.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::ProposeError;
use super::batch::Batch;
use super::codec::batch_to_proto;
use super::codec::proto::{ForwardRequest, leader_response::Answer};
use super::error::End;
use super::identity::Identity;
use super::log::Failure;
use super::peers::{CallError, Peers, TrafficClass};
use super::proposals::{Submit, Waiters};
use super::types::{Proposal, Raft};

#[derive(Clone)]
pub(super) struct Forwarder {
    pub(super) raft: Raft,
    pub(super) identity: Identity,
    pub(super) failure: Failure,
    pub(super) peers: Peers,
    pub(super) waiters: Arc<Waiters>,
    pub(super) request_timeout: Duration,
    /// The Raft heartbeat interval, which is the longest wait for a new leader before a retry.
    pub(super) heartbeat: Duration,
    pub(super) stop: CancellationToken,
}

/// The outcome of one attempt to submit a batch of requests to the Raft leader.
enum Submitted {
    /// The Raft leader has committed and applied the batch of requests.
    Applied,
    /// The batch was certainly not proposed, so it is safe to submit it again.
    NotProposed,
    /// The batch may have been proposed, so it must not be submitted again.
    Unknown,
}

impl Submit for Forwarder {
    async fn submit(&self, batch: Arc<Batch>) -> Result<(), ProposeError> {
        let deadline = Instant::now() + self.request_timeout;
        loop {
            match self.try_submit(&batch, deadline).await? {
                Submitted::Applied => return Ok(()),
                Submitted::Unknown => {
                    self.expire_later(&batch);
                    return Ok(());
                }
                Submitted::NotProposed if Instant::now() >= deadline => {
                    return Err(self.timed_out());
                }
                Submitted::NotProposed => self.leader_changes().await,
            }
        }
    }

    async fn other_leader(&self, previous_leader: Option<u64>) -> Option<u64> {
        other_leader(&self.raft, previous_leader).await
    }
}

impl Forwarder {
    async fn try_submit(
        &self,
        batch: &Arc<Batch>,
        deadline: Instant,
    ) -> Result<Submitted, ProposeError> {
        // First check whether this member was removed from the cluster, because openraft may still
        // report a leader in that case.
        if self.peers.is_removed() {
            return Err(ProposeError::Removed);
        }

        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        match leader {
            None => {
                if let Err(fatal) = &self.raft.metrics().borrow_watched().running_state {
                    return Err(End::new(&self.failure, &self.peers, Some(fatal)).into());
                }
                Ok(Submitted::NotProposed)
            }
            Some(leader) if leader == self.identity.member_id => {
                self.propose(batch, deadline).await
            }
            Some(leader) => self.forward(leader, batch, deadline).await,
        }
    }

    async fn propose(
        &self,
        batch: &Arc<Batch>,
        deadline: Instant,
    ) -> Result<Submitted, ProposeError> {
        let Ok(written) = timeout_at(
            deadline,
            self.raft.client_write(Proposal(Arc::clone(batch))),
        )
        .await
        else {
            return Ok(Submitted::Unknown);
        };

        match written
            .map_err(|error| ProposeError::new(error, self.identity, &self.failure, &self.peers))
        {
            Ok(_) => Ok(Submitted::Applied),
            Err(ProposeError::NoLeader | ProposeError::NotLeader { .. }) => {
                Ok(Submitted::NotProposed)
            }
            Err(ProposeError::LeaderChanged) => Ok(Submitted::Unknown),
            Err(error) => Err(error),
        }
    }

    /// Sends a batch of requests to the leader over the network, and classifies the outcome by
    /// whether it is safe to send the batch again.
    async fn forward(
        &self,
        leader: u64,
        batch: &Batch,
        deadline: Instant,
    ) -> Result<Submitted, ProposeError> {
        // Refresh the leader's peer URLs from the Raft membership, in case they have changed.
        {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            if let Some(member) = metrics.membership_config.get_node(&leader) {
                self.peers.set_urls(leader, &member.peer_urls);
            }
        }

        let mut client = self.peers.client(leader, TrafficClass::Log);
        let request = self.peers.request(
            leader,
            ForwardRequest {
                batch: Some(batch_to_proto(batch)),
            },
        );

        Ok(match timeout_at(deadline, client.forward(request)).await {
            Ok(Ok(response)) => match response.into_inner().answer {
                Some(Answer::Index(_)) => Submitted::Applied,
                Some(Answer::NotLeader(_)) => Submitted::NotProposed,
                Some(Answer::NoRoom(_)) => return Err(ProposeError::NoSpace),
                _ => Submitted::Unknown,
            },
            Ok(Err(status)) => match self.peers.call_error(&status) {
                CallError::Unreachable(_) | CallError::Removed => Submitted::NotProposed,
                CallError::Unknown(_) => Submitted::Unknown,
            },
            Err(_) => Submitted::Unknown,
        })
    }

    /// Fails the requests of a batch that are still unanswered once the request timeout has passed.
    fn expire_later(&self, batch: &Batch) {
        let forwarder = self.clone();
        let origin = batch.origin;
        tokio::spawn(async move {
            let has_timed_out = forwarder
                .stop
                .run_until_cancelled(sleep(forwarder.request_timeout))
                .await
                .is_some();
            for answer in forwarder.waiters.take(origin).into_iter().flatten() {
                let error = if has_timed_out {
                    forwarder.timed_out()
                } else {
                    ProposeError::Stopped
                };
                drop(answer.send(Err(error)));
            }
        });
    }

    fn timed_out(&self) -> ProposeError {
        let has_leader = self
            .raft
            .server_metrics()
            .borrow_watched()
            .current_leader
            .is_some();
        ProposeError::TimedOut { has_leader }
    }

    /// Waits until the leader changes, up to a heartbeat interval.
    async fn leader_changes(&self) {
        let previous_leader = self.raft.server_metrics().borrow_watched().current_leader;
        wait_for_other_leader(&self.raft, previous_leader, self.heartbeat).await;
    }
}

/// Waits up to `max_wait` for the leader to differ from `previous_leader`.
pub(super) async fn wait_for_other_leader(
    raft: &Raft,
    previous_leader: Option<u64>,
    max_wait: Duration,
) {
    let _ = timeout(max_wait, other_leader(raft, previous_leader)).await;
}

/// Waits until the leader differs from `previous_leader`, and returns the new leader.
async fn other_leader(raft: &Raft, previous_leader: Option<u64>) -> Option<u64> {
    let mut metrics = raft.server_metrics();
    loop {
        let leader = metrics.borrow_watched().current_leader;
        if leader != previous_leader {
            return leader;
        }
        if metrics.changed().await.is_err() {
            // Raft has stopped. Callers retry when this function returns, so returning would cause
            // a busy loop.
            std::future::pending::<()>().await;
        }
    }
}
