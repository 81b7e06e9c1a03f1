//! Expiry of leases: the leader proposes to revoke them.
//!
//! ```text
//! elected ─► earlier entries applied ─► clock starts ─► a lease expires ─► LeaseRevoke ─► applied
//! ```
//!
//! Invariants:
//! - Only the leader has a lease clock, and a new one for each term. It gives all leases their full time,
//!   plus an election timeout, in which the previous leader may still have renewed them.
//! - A lease is removed from the clock only when its revocation is applied. So a lost command is proposed
//!   again.

use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::vote::leader_id_std::CommittedLeaderId;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::Command;
use super::batch::Batch;
use super::lease_time::MAX_READ_INTERVAL;
use super::state_machine::Shared;
use super::types::{Proposal, Raft};

/// Leases that are revoked by one log entry at most.
const BATCH_LEN: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Revokes expired leases while this member leads, until `stop`.
pub(super) async fn run(
    raft: Raft,
    shared: Arc<Shared>,
    extension: Duration,
    stop: CancellationToken,
) {
    let leading = async {
        loop {
            let term = wait_until_leading(&raft).await;
            // After this, all earlier grants and revocations are applied.
            if raft
                .ensure_linearizable(ReadPolicy::ReadIndex)
                .await
                .is_err()
            {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            shared.start_clock(extension, term);
            tokio::select! {
                biased;
                () = wait_until_deposed(&raft, term) => {}
                () = revoke_expired(&raft, &shared, term) => {}
            }
            shared.stop_clock();
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = leading => {}
    }
    shared.stop_clock();
}

/// Waits until this member leads, and returns the term.
async fn wait_until_leading(raft: &Raft) -> u64 {
    let mut metrics = raft.server_metrics();
    loop {
        {
            let metrics = metrics.borrow_watched();
            if metrics.state.is_leader() {
                return metrics.vote.leader_id().term;
            }
        }
        if metrics.changed().await.is_err() {
            // openraft has ended, so `stop` follows.
            std::future::pending::<()>().await;
        }
    }
}

async fn wait_until_deposed(raft: &Raft, term: u64) {
    let mut metrics = raft.server_metrics();
    loop {
        {
            let metrics = metrics.borrow_watched();
            if !metrics.state.is_leader() || metrics.vote.leader_id().term != term {
                return;
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Revokes leases as they expire, as the leader of `term`.
async fn revoke_expired(raft: &Raft, shared: &Shared, term: u64) {
    loop {
        let expired = shared.with_clock(|clock, now| {
            let next = clock
                .next_deadline()
                .map(|deadline| deadline.saturating_duration_since(now));
            (clock.expired(now, BATCH_LEN), next)
        });
        let Some((expired, next)) = expired else {
            return;
        };
        if expired.is_empty() {
            let deadline = async {
                match next {
                    Some(left) => sleep(left.min(MAX_READ_INTERVAL)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = shared.clock_changed.notified() => {}
                () = deadline => {}
            }
            continue;
        }
        // In this term only: the leader of another term gives all leases their full time first.
        let revokes = expired
            .into_iter()
            .map(|id| Command::LeaseRevoke { id, within: None });
        let batch = Proposal(Arc::new(Batch::internal(revokes)));
        let (responder, written) = ProgressResponder::complete_only();
        let leader = CommittedLeaderId::from(term);
        let write = raft
            .write(batch)
            .with_leader(leader)
            .responder(responder)
            .await;
        let outcome = match write {
            Ok(()) => written
                .await
                .map_err(|_| "the store has stopped".to_owned()),
            Err(fatal) => Err(fatal.to_string()),
        };
        let outcome = outcome.and_then(|written| written.map_err(|error| error.to_string()));
        if shared.is_corrupt() {
            // The alarm refuses the command until an operator disarms it.
            sleep(RETRY_INTERVAL).await;
        }
        if let Err(error) = outcome {
            warn!(error, "cannot revoke expired leases, will retry");
            sleep(RETRY_INTERVAL).await;
        }
    }
}
