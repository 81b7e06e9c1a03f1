//! Renews leases and queries their remaining time. Only the leader tracks lease deadlines.

use std::time::Duration;

use landbridge_kvstore_store::LeaseId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout};

use super::codec::proto::{LeaseAnswer, LeaseRequest, leader_response::Answer};
use super::peers::TrafficClass;
use super::{Engine, ReadError};
use crate::planted::{PlantedBug, planted};

#[derive(Clone, Copy)]
enum LeaseCall {
    Renew,
    Remaining,
}

impl Engine {
    /// Renews a lease and returns its TTL in seconds, or `None` if the lease does not exist.
    ///
    /// If the lease has expired, this waits until its keys are deleted.
    ///
    /// # Errors
    /// [`ReadError`] if no leader confirms the renewal. The lease may still have been renewed.
    pub async fn renew_lease(&self, id: LeaseId) -> Result<Option<i64>, ReadError> {
        self.call_leader(id, LeaseCall::Renew).await
    }

    /// Returns the remaining time of a lease, or `None` if the lease does not exist. The time is
    /// zero if the lease has expired but has not been revoked yet.
    ///
    /// # Errors
    /// [`ReadError`] if no leader responds in time, or the engine stops.
    pub async fn lease_time_left(&self, id: LeaseId) -> Result<Option<Duration>, ReadError> {
        let time_left = self.call_leader(id, LeaseCall::Remaining).await?;
        Ok(time_left
            .map(|milliseconds| Duration::from_millis(u64::try_from(milliseconds).unwrap_or(0))))
    }

    /// Renews or queries a lease on the leader, which may be this member. Retries until the request
    /// timeout while there is no leader.
    ///
    /// The result is the TTL in seconds for a renewal, and otherwise the remaining time in
    /// milliseconds.
    async fn call_leader(&self, id: LeaseId, call: LeaseCall) -> Result<Option<i64>, ReadError> {
        let deadline = Instant::now() + self.request_timeout();
        loop {
            let outcome = match self.leader() {
                _ if self.0.peers.is_removed() => return Err(ReadError::Removed),
                _ if self.0.stop.is_cancelled() => return Err(ReadError::Stopped),
                Some(leader) if leader != self.0.identity.member_id => {
                    self.call_remote_leader(leader, id, call).await
                }
                Some(_) if self.0.shared.has_clock() => self.call_local_leader(id, call).await,
                // Either there is no leader, or this member was just elected and has not started
                // tracking lease deadlines yet.
                Some(_) | None => match self.0.failure.get() {
                    Some(reason) => {
                        return Err(ReadError::Io {
                            reason: reason.clone(),
                        });
                    }
                    None => Err(ReadError::NoLeader),
                },
            };

            match outcome {
                Err(ReadError::NoLeader | ReadError::NotLeader { .. })
                    if Instant::now() < deadline =>
                {
                    self.leader_changes().await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Renews or queries a lease on this member, which must be the leader.
    async fn call_local_leader(
        &self,
        id: LeaseId,
        call: LeaseCall,
    ) -> Result<Option<i64>, ReadError> {
        match call {
            LeaseCall::Renew => self.renew_lease_as_leader(id).await,
            LeaseCall::Remaining => Ok(self
                .lease_remaining(id)
                .map(|time_left| i64::try_from(time_left.as_millis()).unwrap_or(i64::MAX))),
        }
    }

    /// Sends a lease renewal or query to the leader. Returns the TTL in seconds for a renewal, the
    /// remaining milliseconds for a query, or `None` if the lease does not exist.
    async fn call_remote_leader(
        &self,
        leader: u64,
        id: LeaseId,
        call: LeaseCall,
    ) -> Result<Option<i64>, ReadError> {
        let peers = &self.0.peers;
        self.update_urls(leader);
        let mut client = peers.client(leader, TrafficClass::Control);
        let request = peers.request(leader, LeaseRequest { id: id.get() });
        let answer = async {
            match call {
                LeaseCall::Renew => client.renew_lease(request).await,
                LeaseCall::Remaining => client.lease_remaining(request).await,
            }
        };
        let Ok(answer) = timeout(self.request_timeout(), answer).await else {
            return Err(ReadError::TimedOut);
        };

        // Report failures as `NoLeader` so that the caller retries. Renewing twice is harmless.
        match answer.map(tonic::Response::into_inner) {
            Ok(response) => match response.answer {
                Some(Answer::Lease(LeaseAnswer {
                    found,
                    milliseconds,
                })) => Ok(found.then_some(milliseconds)),
                _ => Err(ReadError::NoLeader),
            },
            Err(status) => {
                // If the error says that this member was removed from the cluster, `call_error`
                // records the removal. Its return value is not needed.
                peers.call_error(&status);
                Err(ReadError::NoLeader)
            }
        }
    }

    /// Returns whether this member believes that it is the leader in `term`, and tracks lease
    /// deadlines for that term.
    fn leads_in(&self, term: u64) -> bool {
        let metrics = self.0.server_metrics.borrow_watched();
        self.0.shared.leading_term() == term
            && metrics.state.is_leader()
            && metrics.vote.leader_id().term == term
    }

    /// Renews a lease as the leader, and returns its TTL in seconds. Returns `None` if the lease
    /// does not exist. If the lease has expired, waits for its revocation first.
    ///
    /// Leadership is confirmed after the renewal, because a deposed leader's renewals are lost. A
    /// later leader resets every lease to its full TTL when its term begins, so a confirmed renewal
    /// stays valid.
    pub(super) async fn renew_lease_as_leader(
        &self,
        id: LeaseId,
    ) -> Result<Option<i64>, ReadError> {
        let shared = &self.0.shared;
        let mut applied = shared.applied.subscribe();
        loop {
            // Mark the applied log index as seen, so that only a newer entry triggers a retry.
            applied.borrow_and_update();
            let term = shared.leading_term();
            let renewed_ttl = shared
                .with_clock(|clock, now| {
                    // Tests can inject a bug that backdates the renewal, so the lease expires early.
                    let backdating = if planted(PlantedBug::LeaseExpiredEarly) {
                        Duration::from_secs(1)
                    } else {
                        Duration::ZERO
                    };
                    clock.renew(now.checked_sub(backdating).unwrap_or(now), id)
                })
                .ok_or(ReadError::NoLeader)?;

            if let Some(ttl_seconds) = renewed_ttl {
                self.confirm_leadership_in(term).await?;
                return Ok(Some(i64::try_from(ttl_seconds).unwrap_or(i64::MAX)));
            }

            // The lease has expired or is unknown, so catch up with the Raft log. If the lease
            // still exists, its revocation may be pending: retry once the next log entry is
            // applied.
            self.read_barrier().await?;
            if !shared.has_lease(id) {
                return Ok(None);
            }

            tokio::select! {
                biased;
                () = self.0.stop.cancelled() => return Err(ReadError::Stopped),
                // Waiting for the next applied entry cannot fail, because the channel's sender
                // lives as long as this engine handle.
                _ = applied.changed() => {}
            }
        }
    }

    /// Confirms with a quorum that this member is still the leader in `term`.
    async fn confirm_leadership_in(&self, term: u64) -> Result<(), ReadError> {
        if self.leads_as_only_voter() {
            return Ok(());
        }

        self.read_index().await?;
        // Check the term again, because the read index may have been confirmed by another leader,
        // or by this member in a later term.
        if self.leads_in(term) {
            Ok(())
        } else {
            Err(ReadError::NoLeader)
        }
    }
}
