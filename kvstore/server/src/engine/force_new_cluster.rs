//! etcd's `--force-new-cluster`: removes all other members after the majority was lost for good.
//!
//! Invariants:
//! - All entries of the log count as committed. This member may not know of each acknowledged entry that it
//!   was committed. So entries that were never acknowledged can be applied, too.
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
    let own = identity.member_id;
    let (known, vote, last) = {
        let memory = memory.lock();
        let mut known = applied.membership().clone();
        for entry in memory.read(..) {
            if let Payload::Membership(in_log) = entry.map_err(|error| failed(&error))?.payload {
                known = in_log;
            }
        }
        (known, memory.vote, memory.last_log_id())
    };
    let others: BTreeSet<u64> = known
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| *id != own)
        .collect();
    if others.is_empty() {
        info!("this is the only member: --force-new-cluster has no effect");
        return Ok(());
    }
    if let Some(applied) = last_applied.filter(|applied| Some(*applied) > last) {
        // A crash interrupted the purge of the log after a snapshot was installed.
        log.purge(applied).await.map_err(|error| failed(&error))?;
    }
    let last = last.max(last_applied);
    let term = vote
        .map(|vote| vote.leader_id().term)
        .max(last.map(|last| **last.committed_leader_id()));
    let term = term.unwrap_or(0) + 1;
    let member = Member {
        name: options.name.clone(),
        peer_urls: options.peers.advertise.clone(),
        is_learner: false,
    };
    let membership = Membership::new(vec![BTreeSet::from([own])], BTreeMap::from([(own, member)]));
    let membership = membership.map_err(|error| failed(&error))?;
    let index = last.map_or(0, |last| last.index + 1);
    let entry = Entry {
        log_id: LogId::new_term_index(term, index),
        payload: Payload::Membership(membership),
    };
    log.save_vote(&Vote::new(term, own))
        .await
        .map_err(|error| failed(&error))?;
    log.blocking_append([entry])
        .await
        .map_err(|error| failed(&error))?;
    let others: Vec<String> = others.iter().map(|id| format!("{id:016x}")).collect();
    warn!(
        removed = others.join(","),
        "--force-new-cluster has removed all other members: do not start them with their old data again"
    );
    Ok(())
}
