//! Adds, removes, updates and promotes cluster members, with the same checks and errors as etcd.
//!
//! ```text
//! add member ──► no vote yet ─► it has started and caught up ─► voter
//! add learner ─► no vote ─────► promote ──────────────────────► voter
//! ```
//!
//! Invariants:
//! - Only the leader changes the membership, one change at a time. The previous change has to be committed.
//! - Unlike in etcd, a new member becomes a voter only after it has caught up. A single-member
//!   cluster therefore keeps its quorum if the second member never starts.
//! - A change of the voters takes two log entries. After the first one, the joint configuration,
//!   every decision needs a quorum of both the old and the new voters. If the change is interrupted
//!   there, the leader completes it.

mod error;
mod tasks;

pub use error::MemberError;
pub(super) use tasks::run_membership_tasks;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

use super::codec::proto::{
    AddMember, ChangeMembersRequest, UpdateMember, change_members_request::Change,
    leader_response::Answer,
};
use super::identity::member_id;
use super::peers::{CallError, TrafficClass};
use super::types::{LogId, Member, TypeConfig};
use super::{ClusterMember, Engine};

/// A learner can be promoted once it has replicated this percentage of the leader's log.
const IN_SYNC_PERCENT: u64 = 90;

/// The number of new voters to assume when checking whether adding a member would endanger the
/// quorum.
const ONE_NEW_VOTER: usize = 1;

/// An ID that is never assigned to a member.
const NO_MEMBER: u64 = 0;

/// How much of the leader's log a member has replicated.
pub(super) struct ReplicationProgress {
    /// The index of the last entry in the leader's log.
    pub(super) leader_index: u64,
    /// The index of the last log entry that the member is known to have replicated.
    pub(super) member_index: Option<u64>,
}

/// A membership change that has passed etcd's checks.
struct CheckedChange {
    /// The ID of the member that is added, removed, updated or promoted.
    member: u64,
    change: ChangeMembers<u64, Member>,
}

/// How far the latest membership change has come, as far as the local member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangeStage {
    /// The latest membership entry in the log is not committed yet.
    Uncommitted,
    /// The joint configuration is committed, and the entry that leaves it is not in the log yet.
    Joint,
    /// No change is in progress.
    Complete,
}

impl Engine {
    /// Returns all cluster members that the local member knows of.
    pub fn members(&self) -> Vec<ClusterMember> {
        let state = self.0.shared.state();
        if state.membership.nodes().next().is_some() {
            return state.members.list(&state.membership);
        }
        // Right after startup, the state machine may not have applied a membership entry yet, so
        // use the membership from the Raft log.
        state
            .members
            .list(&self.0.server_metrics.borrow_watched().membership_config)
    }

    /// Returns the IDs of all voting members of the cluster. During a membership change, these are
    /// both the old and the new voters.
    pub fn voters(&self) -> Vec<u64> {
        self.0
            .server_metrics
            .borrow_watched()
            .membership_config
            .voter_ids()
            .collect()
    }

    /// Whether this member knows of a membership change that is not complete. Until it is, a
    /// majority of [`Self::voters`] may not be a quorum.
    pub fn is_changing_members(&self) -> bool {
        self.change_stage() != ChangeStage::Complete
    }

    /// Whether `member` is one of [`Self::voters`].
    pub fn is_voter(&self, member: u64) -> bool {
        self.voters().contains(&member)
    }

    fn change_stage(&self) -> ChangeStage {
        let metrics = self.0.server_metrics.borrow_watched();
        let latest = &metrics.membership_config;

        if latest.log_id() != metrics.committed_membership_config.log_id() {
            ChangeStage::Uncommitted
        } else if latest.get_joint_config().len() > 1 {
            ChangeStage::Joint
        } else {
            ChangeStage::Complete
        }
    }

    /// Whether all voters have answered this leader within an election timeout.
    pub fn has_contact_with_all(&self) -> bool {
        self.voters()
            .into_iter()
            .all(|voter| self.has_contact(voter))
    }

    /// Adds a member to the cluster and returns its ID. The new member must be started afterwards,
    /// with an empty data directory.
    ///
    /// # Errors
    /// [`MemberError`] if the cluster refuses the change, or does not commit it in time.
    pub async fn add_member(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<u64, MemberError> {
        self.change_members(Change::Add(AddMember {
            peer_urls,
            is_learner,
        }))
        .await
    }

    /// Removes a member from the cluster. The removed member stops itself.
    ///
    /// # Errors
    /// [`MemberError`] if the cluster refuses the removal, or does not commit it in time.
    pub async fn remove_member(&self, member: u64) -> Result<(), MemberError> {
        self.change_members(Change::Remove(member)).await.map(drop)
    }

    /// Changes the peer URLs of a member.
    ///
    /// # Errors
    /// [`MemberError`] if the cluster refuses the update, or does not commit it in time.
    pub async fn update_member(
        &self,
        member: u64,
        peer_urls: Vec<String>,
    ) -> Result<(), MemberError> {
        self.change_members(Change::Update(UpdateMember {
            id: member,
            peer_urls,
        }))
        .await
        .map(drop)
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// [`MemberError`] if the cluster refuses the promotion, or does not commit it in time.
    pub async fn promote_member(&self, member: u64) -> Result<(), MemberError> {
        self.change_members(Change::Promote(member)).await.map(drop)
    }

    /// Transfers leadership to another member. Only the leader can do this.
    ///
    /// # Errors
    /// [`MemberError`] if this member is not the leader, `to` is not a voter, or the transfer does
    /// not complete in time.
    pub async fn move_leader(&self, to: u64) -> Result<(), MemberError> {
        if !self.leads() {
            return Err(MemberError::NotLeader);
        }
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        if !metrics
            .membership_config
            .voter_ids()
            .any(|voter| voter == to)
        {
            return Err(MemberError::BadTransferee);
        }
        if to == self.0.identity.member_id {
            return Ok(());
        }

        // openraft refuses writes during a leadership transfer, so wait until the new leader is
        // reachable before starting the transfer.
        let contact_deadline = Instant::now() + self.0.options.election_timeout;
        while !self.has_contact(to) {
            if Instant::now() >= contact_deadline {
                return Err(MemberError::TimedOut);
            }
            sleep(self.0.options.heartbeat).await;
        }

        self.0
            .raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|_| MemberError::Stopped)?;
        self.wait_for_leadership_of(to).await
    }

    /// Waits up to the request timeout until `member` is the leader.
    async fn wait_for_leadership_of(&self, member: u64) -> Result<(), MemberError> {
        let mut metrics = self.0.raft.server_metrics();
        let moved = async {
            while metrics.borrow_watched().current_leader != Some(member) {
                if metrics.changed().await.is_err() {
                    return Err(MemberError::Stopped);
                }
            }
            Ok(())
        };
        let deadline = Instant::now() + self.request_timeout();
        timeout_at(deadline, moved)
            .await
            .unwrap_or(Err(MemberError::TimedOut))
    }

    /// Transfers leadership before this member stops or is removed, if it leads and another member is
    /// reachable. Best effort.
    pub(super) async fn step_down(&self) {
        let successors = if self.leads() {
            self.successors()
        } else {
            Vec::new()
        };
        let Some(successor) = successors.first().copied() else {
            return;
        };

        let deadline = Instant::now() + self.0.options.election_timeout * 2;
        if let Ok(Ok(())) = timeout_at(deadline, self.move_leader(successor)).await {
            info!(to = format!("{successor:016x}"), "transferred leadership");
        } else {
            warn!(
                to = format!("{successor:016x}"),
                "cannot transfer leadership"
            );
        }
    }

    /// Returns the voters that can take over from this leader, with the most up-to-date voter
    /// first.
    pub(super) fn successors(&self) -> Vec<u64> {
        let local_id = self.0.identity.member_id;
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication.unwrap_or_default();
        let connected_voters = metrics
            .membership_config
            .voter_ids()
            .filter(|voter| *voter != local_id && self.has_contact(*voter));
        let mut successors: Vec<u64> = connected_voters.collect();
        successors.sort_by_key(|voter| Reverse(replication.get(voter).copied().flatten()));
        successors
    }

    /// Whether a member has answered this leader within an election timeout.
    pub fn has_contact(&self, member: u64) -> bool {
        if member == self.0.identity.member_id {
            return true;
        }
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_heartbeat = metrics
            .heartbeat
            .as_ref()
            .and_then(|heartbeats| heartbeats.get(&member).copied().flatten());
        last_heartbeat.is_some_and(|time| time.elapsed() <= self.0.options.election_timeout)
    }

    /// Has the leader make a membership change, and returns the ID of the affected member. Retries
    /// until the request timeout while there is no leader.
    async fn change_members(&self, change: Change) -> Result<u64, MemberError> {
        let deadline = Instant::now() + self.request_timeout();
        let member_to_remove = match change {
            Change::Remove(id) if self.members().iter().any(|member| member.id == id) => Some(id),
            _ => None,
        };

        let mut is_retry = false;
        loop {
            let outcome = match self.leader() {
                Some(leader) if leader == self.0.identity.member_id => {
                    self.change_members_as_leader(change.clone()).await
                }
                Some(leader) => self.forward_change(leader, change.clone(), deadline).await,
                None => Err(MemberError::NoLeader),
            };

            match outcome {
                Err(MemberError::NoLeader)
                    if self.0.stop.is_cancelled() || self.0.peers.is_removed() =>
                {
                    return Err(MemberError::Stopped);
                }
                Err(MemberError::NoLeader) if Instant::now() < deadline => {
                    self.leader_changes().await;
                    is_retry = true;
                }
                // The leader has completed the removal that an earlier attempt began.
                Err(MemberError::NotFound) if is_retry => {
                    return member_to_remove.ok_or(MemberError::NotFound);
                }
                outcome => return outcome,
            }
        }
    }

    /// Sends a membership change to the remote `leader`, and returns the ID of the affected member.
    async fn forward_change(
        &self,
        leader: u64,
        change: Change,
        deadline: Instant,
    ) -> Result<u64, MemberError> {
        let peers = &self.0.peers;
        self.update_urls(leader);
        let mut client = peers.client(leader, TrafficClass::Control);
        let request = peers.request(
            leader,
            ChangeMembersRequest {
                change: Some(change),
            },
        );

        match timeout_at(deadline, client.change_members(request)).await {
            Ok(Ok(response)) => match response.into_inner().answer {
                Some(Answer::MemberId(member)) => Ok(member),
                Some(Answer::Refusal(refusal)) => Err(MemberError::from_code(refusal.code)),
                Some(Answer::NotLeader(_)) => Err(MemberError::NoLeader),
                _ => Err(MemberError::LeaderChanged),
            },
            Ok(Err(status)) => match peers.call_error(&status) {
                CallError::Unreachable(_) | CallError::Removed => Err(MemberError::NoLeader),
                CallError::Unknown(_) => Err(MemberError::LeaderChanged),
            },
            Err(_) => Err(MemberError::TimedOut),
        }
    }

    /// Validates and commits a membership change on the leader, and returns the ID of the affected
    /// member. Fails with `NoLeader` if the caller should retry with the next leader.
    pub(super) async fn change_members_as_leader(
        &self,
        change: Change,
    ) -> Result<u64, MemberError> {
        let deadline = Instant::now() + self.request_timeout();
        let lock_result = timeout_at(deadline, self.0.membership_change.lock()).await;
        let _change_guard = lock_result.map_err(|_| MemberError::TimedOut)?;

        // Apply all committed entries first, so that the checks see the current membership.
        let applied = self.read_barrier().await;
        applied.map_err(|_| MemberError::NoLeader)?;

        if self
            .check_change(change.clone())
            .is_err_and(|error| error == MemberError::Unhealthy)
        {
            // The cluster may look unhealthy only because a new leader has not heard from all
            // members yet. Wait for one heartbeat before validating the membership change again.
            sleep(self.0.options.heartbeat).await;
        }
        let CheckedChange { member, change } = self.check_change(change)?;

        let removes_leader =
            member == self.0.identity.member_id && matches!(change, ChangeMembers::RemoveVoters(_));
        if removes_leader {
            // Let the next leader remove this member, so that writes do not stall for an election
            // timeout.
            self.step_down().await;
            if !self.leads() {
                return Err(MemberError::NoLeader);
            }
        }

        self.commit(change, deadline).await?;
        Ok(member)
    }

    /// Validates a membership change by etcd's rules, and converts it to openraft's representation.
    fn check_change(&self, change: Change) -> Result<CheckedChange, MemberError> {
        let state = self.0.shared.state();
        let members = state.members.list(&state.membership);
        drop(state);

        match change {
            Change::Add(request) => self.check_add(&members, request),
            Change::Remove(id) => self.check_remove(&members, id),
            Change::Update(request) => check_update(&members, request),
            Change::Promote(id) => self.check_promote(&members, id),
        }
    }

    /// Returns whether membership changes that risk a loss of quorum are refused.
    fn has_strict_checks(&self) -> bool {
        self.0.options.strict_reconfig_check.is_some()
    }

    /// Validates the addition of a member, and generates the new member's ID.
    ///
    /// The peer URLs must be valid and unused, and a learner must fit within the learner limit.
    /// With strict checks, the cluster must also keep its quorum if the new member never starts.
    fn check_add(
        &self,
        members: &[ClusterMember],
        request: AddMember,
    ) -> Result<CheckedChange, MemberError> {
        let AddMember {
            peer_urls,
            is_learner,
        } = request;
        let is_strict = self.has_strict_checks();

        check_urls(&peer_urls)?;
        if !is_learner && is_strict {
            enough_started(members, ONE_NEW_VOTER, None)?;
        }
        if is_strict && !self.keeps_quorum_with_new_member() {
            return Err(MemberError::Unhealthy);
        }
        if are_urls_taken(members, &peer_urls, NO_MEMBER) {
            return Err(MemberError::PeerUrlsExist);
        }
        let learner_count = members.iter().filter(|member| member.is_learner).count();
        if is_learner && learner_count >= self.0.options.max_learners {
            return Err(MemberError::TooManyLearners);
        }

        let id = member_id(
            &self.0.options.cluster.token,
            &peer_urls,
            fastrand::u64(1..),
        );
        let member = Member {
            name: String::new(),
            peer_urls,
            is_learner,
        };
        // Every new member starts without a vote. Unless it is a learner, the leader promotes it
        // automatically once it has caught up.
        Ok(CheckedChange {
            member: id,
            change: ChangeMembers::AddNodes([(id, member)].into()),
        })
    }

    /// Validates the removal of a member. With strict checks, the remaining voters need a quorum.
    fn check_remove(
        &self,
        members: &[ClusterMember],
        id: u64,
    ) -> Result<CheckedChange, MemberError> {
        let member = find_member(members, id)?;
        if !self.is_voter(id) {
            return Ok(CheckedChange {
                member: id,
                change: ChangeMembers::RemoveNodes([member.id].into()),
            });
        }

        if self.has_strict_checks() {
            enough_started(members, 0, Some(id))?;
            if self.has_contact(id) && !self.keeps_quorum_without(members, id) {
                return Err(MemberError::Unhealthy);
            }
        }
        Ok(CheckedChange {
            member: id,
            change: ChangeMembers::RemoveVoters([member.id].into()),
        })
    }

    /// Validates the promotion of a learner, which must have replicated most of the leader's log.
    fn check_promote(
        &self,
        members: &[ClusterMember],
        id: u64,
    ) -> Result<CheckedChange, MemberError> {
        let mut member = to_raft_member(find_member(members, id)?);
        if !member.is_learner {
            return Err(MemberError::NotLearner);
        }

        let progress = self.replication_progress(id);
        let is_lagging = progress.member_index.is_none_or(|member_index| {
            member_index.saturating_mul(100) < progress.leader_index.saturating_mul(IN_SYNC_PERCENT)
        });
        if is_lagging {
            return Err(MemberError::NotInSync);
        }
        if self.has_strict_checks() {
            enough_started(members, ONE_NEW_VOTER, None)?;
        }

        member.is_learner = false;
        let nodes: BTreeMap<u64, Member> = [(id, member)].into();
        let changes = vec![
            ChangeMembers::SetNodes(nodes),
            ChangeMembers::AddVoterIds([id].into()),
        ];
        Ok(CheckedChange {
            member: id,
            change: ChangeMembers::Batch(changes),
        })
    }

    /// Replicates a membership change through Raft.
    async fn commit(
        &self,
        change: ChangeMembers<u64, Member>,
        deadline: Instant,
    ) -> Result<(), MemberError> {
        match timeout_at(deadline, self.0.raft.change_membership(change, false)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(_))) => Err(MemberError::Stopped),
            Ok(Err(RaftError::APIError(error))) => Err(refused(&error)),
            Err(_) => Err(MemberError::TimedOut),
        }
    }

    /// Returns how much of this leader's log `member` has replicated.
    pub(super) fn replication_progress(&self, member: u64) -> ReplicationProgress {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matching_log_id = metrics
            .replication
            .as_ref()
            .and_then(|all| all.get(&member).copied().flatten());
        ReplicationProgress {
            leader_index: metrics.last_log_index.unwrap_or(0),
            member_index: matching_log_id.map(|log_id: LogId| log_id.index()),
        }
    }

    /// Whether the connected voters are a quorum even with one more voter that is down.
    ///
    /// The check also applies to a new learner, because it may become a voter. A cluster with a
    /// single voter always passes.
    fn keeps_quorum_with_new_member(&self) -> bool {
        let voters = self.voters();
        let connected = voters
            .iter()
            .filter(|voter| self.has_contact(**voter))
            .count();
        voters.len() == 1 || self.knows_connections() && connected > voters.len().div_ceil(2)
    }

    /// Whether this member has been up long enough for quorum checks to rely on its view of which
    /// members are reachable.
    fn knows_connections(&self) -> bool {
        self.0
            .options
            .strict_reconfig_check
            .is_none_or(|min_uptime| self.0.peers.uptime() >= min_uptime)
    }

    /// Returns whether the connected voters still form a quorum after `removed_id` is removed.
    fn keeps_quorum_without(&self, members: &[ClusterMember], removed_id: u64) -> bool {
        let voters: Vec<_> = members
            .iter()
            .filter(|member| member.id != removed_id && self.is_voter(member.id))
            .collect();
        let connected = voters
            .iter()
            .filter(|member| self.has_contact(member.id))
            .count();
        self.knows_connections() && connected > voters.len() / 2
    }
}

fn check_update(
    members: &[ClusterMember],
    request: UpdateMember,
) -> Result<CheckedChange, MemberError> {
    let UpdateMember { id, peer_urls } = request;
    check_urls(&peer_urls)?;
    let mut member = to_raft_member(find_member(members, id)?);
    if are_urls_taken(members, &peer_urls, id) {
        return Err(MemberError::PeerUrlsExist);
    }

    member.peer_urls = peer_urls;
    Ok(CheckedChange {
        member: id,
        change: ChangeMembers::SetNodes([(id, member)].into()),
    })
}

fn find_member(members: &[ClusterMember], id: u64) -> Result<&ClusterMember, MemberError> {
    members
        .iter()
        .find(|member| member.id == id)
        .ok_or(MemberError::NotFound)
}

/// Returns whether a member other than `ignored_id` uses any of `urls`. No member has the ID 0.
fn are_urls_taken(members: &[ClusterMember], urls: &[String], ignored_id: u64) -> bool {
    members
        .iter()
        .filter(|member| member.id != ignored_id)
        .flat_map(|member| &member.peer_urls)
        .any(|url| urls.contains(url))
}

fn to_raft_member(member: &ClusterMember) -> Member {
    Member {
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        is_learner: member.is_learner,
    }
}

/// Translates an openraft error to the corresponding etcd error.
fn refused(error: &ClientWriteError<TypeConfig>) -> MemberError {
    match error {
        ClientWriteError::ForwardToLeader(_) => MemberError::NoLeader,
        // Report an unhealthy cluster while another membership change is in progress. The previous
        // leader may have started that change.
        ClientWriteError::ChangeMembershipError(_) => MemberError::Unhealthy,
        _ => MemberError::LeaderChanged,
    }
}

/// Checks, as etcd does, that the voters that have already started still form a quorum after
/// `added` new voters join and the member `removed` leaves. A member has no name until it first
/// starts.
fn enough_started(
    members: &[ClusterMember],
    added: usize,
    removed: Option<u64>,
) -> Result<(), MemberError> {
    let voters = members
        .iter()
        .filter(|member| !member.is_learner && Some(member.id) != removed);
    let mut voter_count = added;
    let mut started_count = 0;
    for voter in voters {
        voter_count += 1;
        started_count += usize::from(!voter.name.is_empty());
    }

    // A single-member cluster may always add a second member, so that its data can be replicated.
    let is_second = added == 1 && voter_count == 2 && started_count == 1;
    if is_second || (voter_count > 0 && started_count > voter_count / 2) {
        Ok(())
    } else {
        Err(MemberError::NotEnoughStarted)
    }
}

fn check_urls(urls: &[String]) -> Result<(), MemberError> {
    let valid = |url: &String| match url.split_once("://") {
        Some(("http" | "https", rest)) => rest
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()),
        Some(("unix" | "unixs", rest)) => !rest.is_empty(),
        _ => false,
    };
    if !urls.is_empty() && urls.iter().all(valid) {
        Ok(())
    } else {
        Err(MemberError::InvalidUrls)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, is_learner: bool) -> ClusterMember {
        let name = name.to_owned();
        ClusterMember {
            id,
            name,
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner,
        }
    }

    #[test]
    fn a_change_needs_a_quorum_of_started_members() {
        let one = [member(1, "one", false)];
        assert_eq!(enough_started(&one, 1, None), Ok(()));
        assert_eq!(
            enough_started(&one, 0, Some(1)),
            Err(MemberError::NotEnoughStarted)
        );
        let half = [member(1, "one", false), member(2, "", false)];
        assert_eq!(
            enough_started(&half, 1, None),
            Err(MemberError::NotEnoughStarted)
        );
        assert_eq!(enough_started(&half, 0, Some(2)), Ok(()));
        assert_eq!(
            enough_started(&half, 0, Some(1)),
            Err(MemberError::NotEnoughStarted)
        );
        let three = [
            member(1, "a", false),
            member(2, "b", false),
            member(3, "", false),
            member(4, "", true),
        ];
        assert_eq!(
            enough_started(&three, 1, None),
            Err(MemberError::NotEnoughStarted)
        );
        assert_eq!(enough_started(&three, 0, Some(3)), Ok(()));
        assert_eq!(
            enough_started(&three, 0, Some(2)),
            Err(MemberError::NotEnoughStarted)
        );
    }

    #[test]
    fn peer_urls_need_a_port() {
        let check = |url: &str| check_urls(&[url.to_owned()]);
        for valid in [
            "http://10.0.0.1:2380",
            "https://name:1",
            "http://[::1]:2380",
            "unix:///run/a",
        ] {
            assert_eq!(check(valid), Ok(()), "{valid}");
        }
        for invalid in [
            "",
            "10.0.0.1:2380",
            "http://name",
            "ftp://name:1",
            "http://:1",
            "http://name:x",
        ] {
            assert_eq!(check(invalid), Err(MemberError::InvalidUrls), "{invalid}");
        }
        assert_eq!(check_urls(&[]), Err(MemberError::InvalidUrls));
    }
}
