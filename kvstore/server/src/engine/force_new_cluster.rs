//! etcd's `--force-new-cluster`: removes all other members after quorum was permanently lost.
//!
//! Invariants:
//! - Every entry in the log is treated as committed, because this member may not know that an
//!   acknowledged entry was committed. Entries that were never acknowledged may therefore be
//!   applied too.
//! - The log continues in a new term with an entry that makes this member the only one.
//! - Nothing changes if this is the only member already, so that the flag does no harm at the next start.

use std::collections::{BTreeMap, BTreeSet};

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use tracing::{info, warn};

use super::identity::Identity;
use super::log::{LogStore, MemoryLog, SharedLog};
use super::types::{Entry, LogId, Member, Membership, Payload, StoredMembership, Vote};
use super::{EngineOptions, OpenError};

/// Appends a membership entry to the Raft log that removes all other members. Call this before
/// openraft uses the log. `applied` and `last_applied` describe the recovered state machine.
///
/// # Errors
/// [`OpenError::Failed`] if the log cannot be read or written.
pub(super) async fn force_new_cluster(
    log: &mut LogStore,
    memory: &SharedLog,
    applied: &StoredMembership,
    last_applied: Option<LogId>,
    options: &EngineOptions,
    identity: Identity,
) -> Result<(), OpenError> {
    let local_id = identity.member_id;
    let LogSummary {
        latest_membership,
        vote,
        last_log_id,
    } = LogSummary::read(&memory.lock(), applied)?;

    let removed_ids: BTreeSet<u64> = latest_membership
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| *id != local_id)
        .collect();
    if removed_ids.is_empty() {
        info!("this is the only member: --force-new-cluster has no effect");
        return Ok(());
    }

    if let Some(applied_log_id) = last_applied
        && last_applied > last_log_id
    {
        // The snapshot is ahead of the log, so finish the log purge that a crash interrupted.
        log.purge(applied_log_id)
            .await
            .map_err(|error| failed(&error))?;
    }

    // The membership entry needs a term that is higher than any term this member has seen.
    let last_log_id = last_log_id.max(last_applied);
    let vote_term = vote.map_or(0, |vote| vote.leader_id().term);
    let log_term = last_log_id.map_or(0, |last_log_id| **last_log_id.committed_leader_id());
    let term = vote_term.max(log_term) + 1;
    let membership = single_voter_membership(local_id, options)?;
    let index = last_log_id.map_or(0, |last_log_id| last_log_id.index + 1);
    let entry = Entry {
        log_id: LogId::new_term_index(term, index),
        payload: Payload::Membership(membership),
    };

    // The vote for a Raft term must be on disk before any log entry of that term.
    log.save_vote(&Vote::new(term, local_id))
        .await
        .map_err(|error| failed(&error))?;
    log.blocking_append([entry])
        .await
        .map_err(|error| failed(&error))?;

    let removed_ids: Vec<String> = removed_ids.iter().map(|id| format!("{id:016x}")).collect();
    warn!(
        removed = removed_ids.join(","),
        "--force-new-cluster has removed all other members: do not start them with their old data again"
    );
    Ok(())
}

/// The latest membership, vote and entry ID in a member's Raft log.
struct LogSummary {
    latest_membership: Membership,
    vote: Option<Vote>,
    last_log_id: Option<LogId>,
}

impl LogSummary {
    /// Scans the Raft log. The `applied` membership is used if the log has no membership entry.
    fn read(log: &MemoryLog, applied: &StoredMembership) -> Result<Self, OpenError> {
        let mut latest_membership = applied.membership().clone();
        for entry in log.read(..) {
            let entry = entry.map_err(|error| failed(&error))?;
            if let Payload::Membership(membership) = entry.payload {
                latest_membership = membership;
            }
        }

        Ok(Self {
            latest_membership,
            vote: log.vote,
            last_log_id: log.last_log_id(),
        })
    }
}

/// Returns a Raft membership that consists only of the local member.
fn single_voter_membership(
    local_id: u64,
    options: &EngineOptions,
) -> Result<Membership, OpenError> {
    let member = Member {
        name: options.name.clone(),
        peer_urls: options.peers.advertise.clone(),
        is_learner: false,
    };
    let voters = BTreeSet::from([local_id]);
    Membership::new(vec![voters], BTreeMap::from([(local_id, member)]))
        .map_err(|error| failed(&error))
}

fn failed(error: &dyn std::error::Error) -> OpenError {
    OpenError::Failed {
        reason: error.to_string(),
    }
}
