//! Changes of the membership, with etcd's checks and errors.
//!
//! ```text
//! add member ──► no vote yet ─► it has started and caught up ─► voter
//! add learner ─► no vote ─────► promote ──────────────────────► voter
//! ```
//!
//! Invariants:
//! - Only the leader changes the membership, one change at a time. The previous change has to be committed.
//! - Unlike in etcd, a new member gets its vote only when it has caught up. So a cluster of one keeps its
//!   quorum if the second member never starts.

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
use super::{ClusterMember, Engine, EngineOptions};

/// A learner can be promoted when it has this part of the leader's log.
const IN_SYNC_PERCENT: u64 = 90;

impl Engine {
    /// All members, as far as this one knows.
    pub fn members(&self) -> Vec<ClusterMember> {
        let state = self.0.shared.state();
        if state.membership.nodes().next().is_some() {
            return state.members.list(&state.membership);
        }
        // After a start nothing may be applied yet. Use the membership in the log.
        state
            .members
            .list(&self.0.server_metrics.borrow_watched().membership_config)
    }

    /// IDs of all voters.
    pub fn voters(&self) -> Vec<u64> {
        self.0
            .server_metrics
            .borrow_watched()
            .membership_config
            .voter_ids()
            .collect()
    }

    /// Whether all voters have answered this leader within an election timeout.
    pub fn has_contact_with_all(&self) -> bool {
        self.voters()
            .into_iter()
            .all(|voter| self.has_contact(voter))
    }

    /// Adds a member and returns its ID. Start it afterwards, with an empty data directory.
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

    /// Removes a member. It stops.
    ///
    /// # Errors
    /// As for [`Self::add_member`].
    pub async fn remove_member(&self, member: u64) -> Result<(), MemberError> {
        self.change_members(Change::Remove(member)).await.map(drop)
    }

    /// Changes the peer URLs of a member.
    ///
    /// # Errors
    /// As for [`Self::add_member`].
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

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// As for [`Self::add_member`].
    pub async fn promote_member(&self, member: u64) -> Result<(), MemberError> {
        self.change_members(Change::Promote(member)).await.map(drop)
    }

    /// Transfers leadership to another member. Only the leader can do this.
    ///
    /// # Errors
    /// As for [`Self::add_member`].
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
        // openraft refuses writes during the transfer, so the other member has to be reachable.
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
        let mut metrics = self.0.raft.server_metrics();
        let moved = async {
            while metrics.borrow_watched().current_leader != Some(to) {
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

    /// The voters that can take over from this leader, those with the newest log first.
    pub(super) fn successors(&self) -> Vec<u64> {
        let own = self.0.identity.member_id;
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication.unwrap_or_default();
        let others = metrics
            .membership_config
            .voter_ids()
            .filter(|voter| *voter != own && self.has_contact(*voter));
        let mut successors: Vec<u64> = others.collect();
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
        let last = metrics
            .heartbeat
            .as_ref()
            .and_then(|last| last.get(&member).copied().flatten());
        last.is_some_and(|last| last.elapsed() <= self.0.options.election_timeout)
    }

    async fn change_members(&self, change: Change) -> Result<u64, MemberError> {
        let deadline = Instant::now() + self.request_timeout();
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
                }
                outcome => return outcome,
            }
        }
    }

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

    /// Changes the membership as the leader. Returns the ID of the member that changes.
    pub(super) async fn change_members_as_leader(
        &self,
        change: Change,
    ) -> Result<u64, MemberError> {
        let deadline = Instant::now() + self.request_timeout();
        let changing = timeout_at(deadline, self.0.membership_change.lock()).await;
        let _changing = changing.map_err(|_| MemberError::TimedOut)?;
        let applied = self.read_barrier().await;
        applied.map_err(|_| MemberError::NoLeader)?;
        if self
            .check_change(change.clone())
            .is_err_and(|error| error == MemberError::Unhealthy)
        {
            // A new leader has not heard from all members yet.
            sleep(self.0.options.heartbeat).await;
        }
        let (member, change) = self.check_change(change)?;
        if member == self.0.identity.member_id && matches!(change, ChangeMembers::RemoveVoters(_)) {
            // The next leader removes this member. So writes do not wait for an election timeout.
            self.step_down().await;
            if !self.leads() {
                return Err(MemberError::NoLeader);
            }
        }
        self.commit(change, deadline).await?;
        Ok(member)
    }

    /// Checks a change by etcd's rules, and translates it for openraft.
    fn check_change(
        &self,
        change: Change,
    ) -> Result<(u64, ChangeMembers<u64, Member>), MemberError> {
        let EngineOptions {
            strict_reconfig_check,
            max_learners,
            ..
        } = &self.0.options;
        let state = self.0.shared.state();
        let members = state.members.list(&state.membership);
        drop(state);
        let find = |id: u64| {
            members
                .iter()
                .find(|member| member.id == id)
                .ok_or(MemberError::NotFound)
        };
        let taken = |urls: &[String], except: u64| {
            let others = members.iter().filter(|member| member.id != except);
            others
                .flat_map(|member| &member.peer_urls)
                .any(|url| urls.contains(url))
        };
        let node = |member: &ClusterMember| Member {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
        };
        let is_strict = strict_reconfig_check.is_some();
        match change {
            Change::Add(AddMember {
                peer_urls,
                is_learner,
            }) => {
                check_urls(&peer_urls)?;
                if !is_learner && is_strict {
                    enough_started(&members, 1, None)?;
                }
                if is_strict && !self.keeps_quorum_with_new_member() {
                    return Err(MemberError::Unhealthy);
                }
                if taken(&peer_urls, 0) {
                    return Err(MemberError::PeerUrlsExist);
                }
                if is_learner
                    && members.iter().filter(|member| member.is_learner).count() >= *max_learners
                {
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
                Ok((id, ChangeMembers::AddNodes([(id, member)].into())))
            }
            Change::Remove(id) => {
                let member = find(id)?;
                if self.is_voter(id) {
                    if is_strict {
                        enough_started(&members, 0, Some(id))?;
                    }
                    if is_strict && self.has_contact(id) && !self.keeps_quorum_without(&members, id)
                    {
                        return Err(MemberError::Unhealthy);
                    }
                    return Ok((id, ChangeMembers::RemoveVoters([member.id].into())));
                }
                Ok((id, ChangeMembers::RemoveNodes([member.id].into())))
            }
            Change::Update(UpdateMember { id, peer_urls }) => {
                check_urls(&peer_urls)?;
                let mut member = node(find(id)?);
                if taken(&peer_urls, id) {
                    return Err(MemberError::PeerUrlsExist);
                }
                member.peer_urls = peer_urls;
                Ok((id, ChangeMembers::SetNodes([(id, member)].into())))
            }
            Change::Promote(id) => {
                let mut member = node(find(id)?);
                if !member.is_learner {
                    return Err(MemberError::NotLearner);
                }
                let (own, theirs) = self.matching(id);
                if theirs.is_none_or(|theirs| {
                    theirs.saturating_mul(100) < own.saturating_mul(IN_SYNC_PERCENT)
                }) {
                    return Err(MemberError::NotInSync);
                }
                if is_strict {
                    enough_started(&members, 1, None)?;
                }
                member.is_learner = false;
                let nodes: BTreeMap<u64, Member> = [(id, member)].into();
                let changes = vec![
                    ChangeMembers::SetNodes(nodes),
                    ChangeMembers::AddVoterIds([id].into()),
                ];
                Ok((id, ChangeMembers::Batch(changes)))
            }
        }
    }

    /// Replicates a change.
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

    fn is_voter(&self, member: u64) -> bool {
        self.voters().contains(&member)
    }

    /// The index of this leader's last entry, and of the last one that a member has.
    pub(super) fn matching(&self, member: u64) -> (u64, Option<u64>) {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let theirs = metrics
            .replication
            .as_ref()
            .and_then(|all| all.get(&member).copied().flatten());
        (
            metrics.last_log_index.unwrap_or(0),
            theirs.map(|log_id: LogId| log_id.index()),
        )
    }

    /// Whether the connected voters are a quorum even with one more voter that is down.
    ///
    /// Learners count, too, because they may become voters. A single member can always be joined.
    fn keeps_quorum_with_new_member(&self) -> bool {
        let voters = self.voters();
        let connected = voters
            .iter()
            .filter(|voter| self.has_contact(**voter))
            .count();
        voters.len() == 1 || self.knows_connections() && connected > voters.len().div_ceil(2)
    }

    /// Whether this member has run long enough to know which members stay connected.
    fn knows_connections(&self) -> bool {
        self.0
            .options
            .strict_reconfig_check
            .is_none_or(|after| self.0.peers.uptime() >= after)
    }

    /// Whether the connected voters are a quorum without one that is removed.
    fn keeps_quorum_without(&self, members: &[ClusterMember], without: u64) -> bool {
        let voters: Vec<_> = members
            .iter()
            .filter(|member| member.id != without && self.is_voter(member.id))
            .collect();
        let connected = voters
            .iter()
            .filter(|member| self.has_contact(member.id))
            .count();
        self.knows_connections() && connected > voters.len() / 2
    }
}

/// Translates an error of openraft to etcd's.
fn refused(error: &ClientWriteError<TypeConfig>) -> MemberError {
    match error {
        ClientWriteError::ForwardToLeader(_) => MemberError::NoLeader,
        // Another change is in progress, perhaps one of the previous leader.
        ClientWriteError::ChangeMembershipError(_) => MemberError::Unhealthy,
        _ => MemberError::LeaderChanged,
    }
}

/// etcd's check before a member is added or removed: a quorum of the future voters has started.
fn enough_started(
    members: &[ClusterMember],
    added: usize,
    removed: Option<u64>,
) -> Result<(), MemberError> {
    let voters = members
        .iter()
        .filter(|member| !member.is_learner && Some(member.id) != removed);
    let (mut all, mut started) = (added, 0);
    for voter in voters {
        all += 1;
        started += usize::from(!voter.name.is_empty());
    }
    // A second member can always be added to a single one, to replicate its data.
    let is_second = added == 1 && all == 2 && started == 1;
    if is_second || (all > 0 && started > all / 2) {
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
