//! Implements linearizable reads. In each round, the leader confirms its leadership and returns a
//! read index: the log index that a member must apply before it serves the waiting reads.
//!
//! ```text
//! read ─┬─► this member is the only voter and leads: at once
//!       └─► the next round ─► the leader confirms by a quorum that it leads ─► read index ─► applied here
//! ```
//!
//! Invariants:
//! - A round serves only the reads that were waiting when the round began. A later read may have to
//!   see a write that was committed after the round's read index.
//! - Only one round runs at a time. All reads that arrive during a round share the next round.

use std::sync::{Mutex, MutexGuard, PoisonError};

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::codec::proto::{ReadIndexRequest, leader_response::Answer};
use super::error::End;
use super::forward::wait_for_other_leader;
use super::peers::TrafficClass;
use super::{Engine, ReadError};
use crate::planted::{PlantedBug, planted};

type ReadIndex = Result<u64, ReadError>;

/// The linearizable reads that are waiting for the next round in which the leader confirms its
/// leadership with a quorum.
#[derive(Debug, Default)]
pub(super) struct ReadRounds(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    /// Whether a task is already running leadership confirmations for the waiting reads.
    is_running: bool,
    next: Vec<oneshot::Sender<ReadIndex>>,
}

impl ReadRounds {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a read for the next leadership confirmation. Returns true if the caller has to
    /// start the task that runs the confirmations.
    fn join(&self) -> (oneshot::Receiver<ReadIndex>, bool) {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.lock();
        waiting.next.push(sender);
        (receiver, !std::mem::replace(&mut waiting.is_running, true))
    }

    /// Takes the reads that the next leadership confirmation will serve. If there are none, the
    /// confirmation task ends.
    fn take(&self) -> Vec<oneshot::Sender<ReadIndex>> {
        let mut waiting = self.lock();
        waiting.is_running = !waiting.next.is_empty();
        std::mem::take(&mut waiting.next)
    }
}

impl Engine {
    /// Waits until this member has applied all entries that were committed when this was called.
    ///
    /// A read after that sees every write that was answered before.
    ///
    /// # Errors
    /// [`ReadError`] if no leader responds in time, or the engine stops.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        if self.leads_as_only_voter()
            || planted(PlantedBug::StaleReadOnDeposedLeader) && self.leads()
        {
            return Ok(());
        }

        let deadline = Instant::now() + self.request_timeout();
        let index = self.read_index().await?;
        self.wait_applied(index, deadline).await
    }

    /// Returns the log index that this member must apply before it serves a linearizable read that
    /// begins now.
    pub(super) async fn read_index(&self) -> ReadIndex {
        let (index, has_to_start) = self.0.read_rounds.join();
        if has_to_start {
            let engine = self.clone();
            self.0.tasks.spawn_short(async move {
                loop {
                    let waiting_reads = engine.0.read_rounds.take();
                    if waiting_reads.is_empty() {
                        return;
                    }
                    let index = engine.run_round().await;
                    for answer in waiting_reads {
                        drop(answer.send(index.clone()));
                    }
                }
            });
        }
        index.await.unwrap_or(Err(ReadError::Stopped))
    }

    pub(super) async fn wait_applied(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        let mut applied = self.0.shared.applied.subscribe();
        tokio::select! {
            biased;
            () = self.0.stop.cancelled() => Err(ReadError::Stopped),
            waited = timeout_at(deadline, applied.wait_for(|applied| *applied >= index)) => match waited {
                Ok(_) => Ok(()),
                Err(_) => Err(ReadError::TimedOut),
            },
        }
    }

    /// Whether this member leads and is the only voter, so that it needs no confirmation of others.
    ///
    /// While this member is the only voter in the last appended membership, no other member can be
    /// elected without its vote. Adding a voter takes several entries in this leader's log, and the
    /// metrics show each entry before the next is appended. The local state is also current: writes
    /// are answered only after they are applied locally, and `leading_term` is set only after all
    /// entries of earlier terms are applied.
    pub(super) fn leads_as_only_voter(&self) -> bool {
        let term = self.0.shared.leading_term();
        if term == 0 || self.0.stop.is_cancelled() || self.0.failure.get().is_some() {
            return false;
        }

        let metrics = self.0.server_metrics.borrow_watched();
        let voters = metrics.membership_config.get_joint_config();
        metrics.state.is_leader()
            && metrics.vote.leader_id().term == term
            && voters.len() == 1
            && voters
                .iter()
                .all(|voters| voters.len() == 1 && voters.contains(&self.0.identity.member_id))
    }

    /// Obtains a read index from the leader, and retries until the request timeout while there is
    /// no leader.
    async fn run_round(&self) -> ReadIndex {
        let deadline = Instant::now() + self.request_timeout();
        loop {
            let outcome = tokio::select! {
                biased;
                () = self.0.stop.cancelled() => return Err(ReadError::Stopped),
                outcome = timeout_at(deadline, self.ask_leader()) => outcome,
            };
            match outcome {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(ReadError::NoLeader | ReadError::NotLeader { .. })) => {
                    if Instant::now() >= deadline {
                        return Err(ReadError::TimedOut);
                    }
                    self.leader_changes().await;
                }
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(ReadError::TimedOut),
            }
        }
    }

    /// Makes one attempt to obtain a read index from the leader, which first confirms its leadership
    /// with a quorum. Returns `NoLeader` for failures that the caller should retry.
    async fn ask_leader(&self) -> ReadIndex {
        // First check whether this member has been removed from the cluster, because openraft may
        // still report a leader in that case.
        if self.0.peers.is_removed() {
            return Err(ReadError::Removed);
        }
        let leader = self.leader().ok_or(ReadError::NoLeader)?;
        if leader == self.0.identity.member_id {
            return self.confirm().await;
        }

        let peers = &self.0.peers;
        self.update_urls(leader);
        let mut client = peers.client(leader, TrafficClass::Control);
        let request_timeout = self.0.options.election_timeout * 2;
        let answer = tokio::select! {
            biased;
            answer = client.read_index(peers.request(leader, ReadIndexRequest {})) => answer,
            // Stop waiting if the leader changes, because a former leader may never respond.
            () = wait_for_other_leader(&self.0.raft, Some(leader), request_timeout) => {
                return Err(ReadError::NoLeader);
            }
        };

        match answer {
            Ok(response) => match response.into_inner().answer {
                Some(Answer::Index(index)) => Ok(index),
                _ => Err(ReadError::NoLeader),
            },
            // The failed call can be retried, because repeating a read is safe.
            Err(status) => {
                // Call `call_error` only for its side effect: if the leader replied that this
                // member has been removed from the cluster, it records the removal.
                peers.call_error(&status);
                Err(ReadError::NoLeader)
            }
        }
    }

    /// Confirms with a quorum that this member is still the leader, and returns the read index.
    async fn confirm(&self) -> ReadIndex {
        match self.0.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(confirmed) => Ok(confirmed.read_log_id().index()),
            Err(RaftError::APIError(
                LinearizableReadError::ForwardToLeader(_)
                | LinearizableReadError::QuorumNotEnough(_),
            )) => Err(ReadError::NoLeader),
            Err(RaftError::Fatal(fatal)) => {
                Err(End::new(&self.0.failure, &self.0.peers, Some(&fatal)).into())
            }
        }
    }

    /// Waits until the leader changes, up to a heartbeat interval.
    pub(super) async fn leader_changes(&self) {
        wait_for_other_leader(&self.0.raft, self.leader(), self.0.options.heartbeat).await;
    }
}
