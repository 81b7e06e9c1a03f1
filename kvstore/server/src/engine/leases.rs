//! Expiry of leases: the leader proposes to revoke them.
//!
//! ```text
//! elected ─► earlier entries applied ─► clock starts ─► a lease expires ─► LeaseRevoke ─► applied
//! ```
//!
//! Invariants:
//! - Only the leader has a lease clock, and it starts a new clock in each term. The new clock gives
//!   every lease its full TTL plus one election timeout, during which the previous leader may still
//!   have renewed the lease.
//! - A lease is removed from the clock only when its revocation is applied. So a lost command is proposed
//!   again.

use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_store::LeaseId;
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

/// The maximum number of leases that one log entry revokes.
const BATCH_LEN: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Revokes expired leases whenever this member is the leader, until `stop` is cancelled.
///
/// Each time the member is elected, it starts a lease clock, which tracks the lease deadlines. Every
/// lease then starts with its full TTL plus `extension`.
pub(super) async fn run(
    raft: Raft,
    shared: Arc<Shared>,
    extension: Duration,
    stop: CancellationToken,
) {
    let leading = async {
        loop {
            let term = wait_until_leading(&raft).await;
            // A linearizable read ensures that all earlier grants and revocations have been
            // applied.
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

/// Waits until this member becomes the Raft leader, and returns the term of its leadership.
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
            // openraft has stopped, so wait here until the engine's `stop` token cancels this task.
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

/// Revokes leases in batches as they expire, as the leader of `term`. Returns if this member no
/// longer tracks lease deadlines.
async fn revoke_expired(raft: &Raft, shared: &Shared, term: u64) {
    loop {
        let expired = shared.with_clock(|clock, now| {
            let time_to_next_expiry = clock
                .next_deadline()
                .map(|deadline| deadline.saturating_duration_since(now));
            (clock.expired(now, BATCH_LEN), time_to_next_expiry)
        });
        let Some((expired, time_to_next_expiry)) = expired else {
            return;
        };

        if expired.is_empty() {
            wait_for_next_expiry(shared, time_to_next_expiry).await;
            continue;
        }

        let outcome = propose_revocations(raft, expired, term).await;
        if shared.is_corrupt() {
            // Back off, because lease revocations fail until an operator disarms the CORRUPT alarm.
            sleep(RETRY_INTERVAL).await;
        }
        if let Err(error) = outcome {
            warn!(error, "cannot revoke expired leases, will retry");
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Waits until the next lease may have expired, or until the lease deadlines change. While a lease
/// exists, this returns often enough for the clock to be read regularly. A long gap between
/// readings would be treated as a clock jump, and would not count towards lease expiry.
async fn wait_for_next_expiry(shared: &Shared, time_to_next_expiry: Option<Duration>) {
    let deadline = async {
        match time_to_next_expiry {
            Some(time_left) => sleep(time_left.min(MAX_READ_INTERVAL)).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = shared.clock_changed.notified() => {}
        () = deadline => {}
    }
}

/// Revokes the `expired` leases with one log entry, and waits until the entry is applied.
///
/// The entry is accepted only in `term`, because the leader of another term first resets every
/// lease to its full TTL.
async fn propose_revocations(raft: &Raft, expired: Vec<LeaseId>, term: u64) -> Result<(), String> {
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
    outcome?.map(drop).map_err(|error| error.to_string())
}
