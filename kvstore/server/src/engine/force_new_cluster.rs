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
use super::log::{LogStore, SharedLog};
use super::types::{Entry, LogId, Member, Membership, Payload, StoredMembership, Vote};
use super::{EngineOptions, OpenError};

/// Appends an entry that removes all other members. Call this before openraft uses the log.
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
    let failed = |error: &dyn std::error::Error| OpenError::Failed {
        reason: error.to_string(),
    };
    let local_id = identity.member_id;

    let (latest_membership, vote, last_log_id) = {
        let memory = memory.lock();
        let mut latest_membership = applied.membership().clone();
        for entry in memory.read(..) {
            if let Payload::Membership(membership) = entry.map_err(|error| failed(&error))?.payload
            {
                latest_membership = membership;
            }
        }
        (latest_membership, memory.vote, memory.last_log_id())
    };
    let removed_ids: BTreeSet<u64> = latest_membership
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| *id != local_id)
        .collect();
    if removed_ids.is_empty() {
        info!("this is the only member: --force-new-cluster has no effect");
        return Ok(());
    }

    if let Some(applied) = last_applied.filter(|applied| Some(*applied) > last_log_id) {
        // A crash interrupted the purge of the log after a snapshot was installed.
        log.purge(applied).await.map_err(|error| failed(&error))?;
    }

    let last_log_id = last_log_id.max(last_applied);
    let term = vote
        .map(|vote| vote.leader_id().term)
        .max(last_log_id.map(|last_log_id| **last_log_id.committed_leader_id()));
    let term = term.unwrap_or(0) + 1;
    let member = Member {
        name: options.name.clone(),
        peer_urls: options.peers.advertise.clone(),
        is_learner: false,
    };
    let membership = Membership::new(
        vec![BTreeSet::from([local_id])],
        BTreeMap::from([(local_id, member)]),
    );
    let membership = membership.map_err(|error| failed(&error))?;
    let index = last_log_id.map_or(0, |last_log_id| last_log_id.index + 1);
    let entry = Entry {
        log_id: LogId::new_term_index(term, index),
        payload: Payload::Membership(membership),
    };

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
