//! Determines the cluster ID and member ID of a member that starts with an empty data directory.
//!
//! ```text
//! no initial members ─► a new cluster of one
//! state "new" ────────► IDs are computed from the initial members ─┬─► refused if the member has run before
//! state "existing" ───► the leader finds the ID by the peer URLs ──┘
//! state "joining" ────► the leader adds the member, and removes an earlier one that lost its data
//! ```
//!
//! Invariants:
//! - All members of a new cluster compute the same IDs and the same first log entry, without asking each
//!   other.
//! - A member that has run does not start again with an empty data directory. It has forgotten its votes and
//!   the writes that it acknowledged, so a majority with its vote could elect a leader that lacks
//!   acknowledged writes.
//! - Any member can prove that another member has run. Only a leader that a quorum has confirmed
//!   can prove the opposite, because the other members may be behind.
//! - An initial member may find no member to ask, because all members of a new cluster start at
//!   once. Until it is certain that this is its first start, the member accepts no entries and
//!   votes only for members that have no log either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::batch::Batch;
use super::codec::proto::{MemberFacts, MembersResponse};
use super::identity::{Identity, member_id};
use super::joining::add_itself;
use super::peers::ask_members;
use super::types::{Member, Proposal};
use super::{ClusterOptions, ClusterState, Engine, EngineOptions, InitialMember, Inner, OpenError};
use crate::planted::{PlantedBug, planted};
use crate::platform::Platform;

/// How long a joining member waits for the leader to list it as a member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a request to another member during startup. In a new cluster, no member answers yet.
pub(super) const START_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader may take to confirm its leadership with a quorum when it is asked for the
/// member list. After this time it sends the list unconfirmed, so that the response arrives before
/// the requesting member times out.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

fn invalid(reason: String) -> OpenError {
    OpenError::Options { reason }
}

/// Determines the cluster ID and member ID of a member with an empty data directory, by creating or
/// joining a cluster as the options specify.
///
/// # Errors
/// [`OpenError::Options`] if the options contradict each other or the cluster that they name.
/// [`OpenError::DataLost`] if the member has run before.
pub(super) async fn identify(
    options: &EngineOptions,
    platform: &Platform,
) -> Result<Identity, OpenError> {
    let own_urls = &options.peers.advertise;
    let ClusterOptions {
        initial,
        state,
        token,
        ..
    } = &options.cluster;
    match (initial.is_empty(), state) {
        (true, ClusterState::Existing | ClusterState::Joining) => Err(invalid(
            "a member that joins a cluster needs the list of its members".to_owned(),
        )),
        (true, ClusterState::New) => Ok(Identity::alone(token, own_urls, fastrand::u64(..))),
        (false, ClusterState::New) => {
            check_initial(options)?;
            let identity = Identity::of_cluster(token, initial, own_urls);
            refuse_second_start(options, platform, identity).await?;
            Ok(identity)
        }
        (false, ClusterState::Existing) => {
            check_initial(options)?;
            join(options, platform).await
        }
        (false, ClusterState::Joining) => {
            check_initial(options)?;
            add_itself(options, platform).await
        }
    }
}

/// Returns the members to record in the first Raft log entry of a new cluster, keyed by member ID.
/// The result is empty if this member is joining an existing cluster.
pub(super) fn initial_members(
    options: &EngineOptions,
    identity: Identity,
) -> BTreeMap<u64, Member> {
    let cluster = &options.cluster;
    let member = |name: &str, peer_urls: &[String]| Member {
        name: name.to_owned(),
        peer_urls: peer_urls.to_vec(),
        is_learner: false,
    };

    match cluster.state {
        ClusterState::Existing | ClusterState::Joining => BTreeMap::new(),
        ClusterState::New if !cluster.initial.is_empty() => {
            let mut members = BTreeMap::new();
            for InitialMember { name, peer_urls } in &cluster.initial {
                members.insert(
                    member_id(&cluster.token, peer_urls, 0),
                    member(name, peer_urls),
                );
            }
            members
        }
        ClusterState::New => {
            if !identity.alone {
                // The member joined a cluster, but was restarted without its original options
                // before it received any log entry. It must not create a cluster of its own.
                return BTreeMap::new();
            }
            let local_member = member(&options.name, &options.peers.advertise);
            BTreeMap::from([(identity.member_id, local_member)])
        }
    }
}

/// Checks that the initial members have distinct URLs and include the local member.
fn check_initial(options: &EngineOptions) -> Result<(), OpenError> {
    let name = &options.name;
    let mut urls = BTreeSet::new();
    for member in &options.cluster.initial {
        if member.peer_urls.is_empty() {
            return Err(invalid(format!(
                "the initial member {} has no URL",
                member.name
            )));
        }
        if let Some(url) = member.peer_urls.iter().find(|url| !urls.insert(*url)) {
            return Err(invalid(format!("the initial cluster has {url} twice")));
        }
    }

    let local_member = options
        .cluster
        .initial
        .iter()
        .find(|member| member.name == *name);
    let local_member = local_member.ok_or_else(|| {
        invalid(format!(
            "couldn't find local name {name:?} in the initial cluster configuration"
        ))
    })?;
    if !has_same_urls(&local_member.peer_urls, &options.peers.advertise) {
        return Err(invalid(format!(
            "the initial cluster has {:?} for {name}, and it advertises {:?} to other members",
            local_member.peer_urls, options.peers.advertise
        )));
    }
    Ok(())
}

/// Compares URLs regardless of their order.
pub(super) fn has_same_urls(left: &[String], right: &[String]) -> bool {
    left.iter().collect::<BTreeSet<_>>() == right.iter().collect::<BTreeSet<_>>()
}

pub(super) fn initial_urls(options: &EngineOptions) -> Vec<Vec<String>> {
    options
        .cluster
        .initial
        .iter()
        .map(|member| member.peer_urls.clone())
        .collect()
}

/// Requests the member list from the members at `pending_urls`, and then from the members that they
/// name, until the leader has answered or every member has been asked.
///
/// Returns only the leader's response if a quorum confirmed it (`is_linearizable`). Otherwise,
/// returns all responses, which may be stale. Each inner list holds the peer URLs of one member.
pub(super) async fn ask_cluster(
    mut pending_urls: Vec<Vec<String>>,
    options: &EngineOptions,
    platform: &Platform,
    request_timeout: Duration,
) -> Vec<MembersResponse> {
    let tls = options.peers.tls.as_ref();
    let mut asked_urls = vec![options.peers.advertise.clone()];
    let mut responses: Vec<MembersResponse> = Vec::new();
    loop {
        pending_urls.retain(|urls| !asked_urls.iter().any(|asked| has_same_urls(asked, urls)));
        if pending_urls.is_empty() {
            return responses;
        }

        let requests = pending_urls.iter().map(|urls| async move {
            (
                urls,
                ask_members(urls, tls, platform, request_timeout).await,
            )
        });
        let mut results: FuturesUnordered<_> = requests.collect();
        while let Some((urls, result)) = results.next().await {
            match result {
                // Ignore an empty member list, which comes from a member that has not joined yet.
                Ok(response) if response.members.is_empty() => {}
                Ok(response) if response.is_linearizable => return vec![response],
                Ok(response) => responses.push(response),
                Err(error) => debug!(?urls, error, "cannot fetch the member list from a member"),
            }
        }
        drop(results);

        // No member list came from the leader, so next ask the members that the received lists
        // name.
        asked_urls.append(&mut pending_urls);
        pending_urls = responses
            .iter()
            .flat_map(|response| &response.members)
            .map(|member| member.peer_urls.clone())
            .collect();
        pending_urls.sort_unstable();
        pending_urls.dedup();
    }
}

/// Refuses to start an initial cluster member with an empty data directory if other members report
/// that it has run before.
async fn refuse_second_start(
    options: &EngineOptions,
    platform: &Platform,
    identity: Identity,
) -> Result<(), OpenError> {
    let answers = ask_cluster(
        initial_urls(options),
        options,
        platform,
        START_REQUEST_TIMEOUT,
    )
    .await;
    for answer in answers {
        if answer.cluster_id != identity.cluster_id {
            // As in etcd, a different cluster ID is not an error, because an old cluster may be
            // replaced member by member at the same URLs.
            warn!(
                running = format!("{:016x}", answer.cluster_id),
                own = format!("{:016x}", identity.cluster_id),
                "cluster ID mismatch: another cluster runs at the initial cluster's URLs; waiting for this cluster's members"
            );
            continue;
        }
        if has_run(&answer, identity) {
            return Err(data_lost(options, identity.member_id));
        }
    }
    Ok(())
}

/// Whether a member list shows that the given initial member has run before or has been removed.
fn has_run(answer: &MembersResponse, identity: Identity) -> bool {
    let local_member = answer
        .members
        .iter()
        .find(|member| member.id == identity.member_id);
    // Every initial member is in the member list from the first Raft log entry on. If this member
    // is not listed, it must have been removed from the cluster.
    local_member.is_none_or(|member| member.has_started) && !planted(PlantedBug::RejoinsWithoutData)
}

/// Asks the leader of an existing cluster for the ID under which this member was added. Retries for
/// up to [`JOIN_TIMEOUT`] while there is no leader, or while the member has not been added.
///
/// Fails immediately if the member has run before, because it must then have lost its data.
async fn join(options: &EngineOptions, platform: &Platform) -> Result<Identity, OpenError> {
    let own_urls = &options.peers.advertise;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let answers = ask_cluster(
            initial_urls(options),
            options,
            platform,
            START_REQUEST_TIMEOUT,
        )
        .await;

        // Only a member list confirmed by a quorum can prove that this member has never run. Tests
        // can inject a bug that skips this safeguard.
        let skips_data_loss_check = planted(PlantedBug::RejoinsWithoutData);
        let leader_answer = answers
            .iter()
            .find(|answer| answer.is_linearizable || skips_data_loss_check);
        if let Some(leader_answer) = leader_answer {
            let local_member = leader_answer
                .members
                .iter()
                .find(|member| has_same_urls(&member.peer_urls, own_urls));
            match local_member {
                Some(local_member) if local_member.has_started && !skips_data_loss_check => {
                    return Err(data_lost(options, local_member.id));
                }
                Some(local_member) => {
                    return Ok(Identity {
                        cluster_id: leader_answer.cluster_id,
                        member_id: local_member.id,
                        alone: false,
                    });
                }
                None => {
                    warn!(urls = ?own_urls, "the cluster does not know this member yet: add it first");
                }
            }
        } else {
            warn!(answers = answers.len(), "no leader of the cluster answers");
        }

        if Instant::now() >= deadline {
            return Err(match leader_answer {
                Some(_) => invalid(format!(
                    "the cluster has no member with the peer URLs {own_urls:?}: add it first with `etcdctl member add`"
                )),
                None => OpenError::NoLeader {
                    waited: JOIN_TIMEOUT,
                },
            });
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn data_lost(options: &EngineOptions, member_id: u64) -> OpenError {
    OpenError::DataLost {
        member_id,
        name: options.name.clone(),
        peer_urls: options.peers.advertise.join(","),
    }
}

impl Engine {
    /// Whether this member cannot yet tell if it is starting for the first time, or has run before
    /// and lost its data directory.
    ///
    /// Data loss is ruled out once an initial member has voted for another member or has stored an
    /// entry from a leader.
    pub(super) fn may_have_lost_data(&self) -> bool {
        let Inner {
            log,
            identity,
            is_start_confirmed,
            ..
        } = &*self.0;
        if is_start_confirmed.load(Ordering::Relaxed) || planted(PlantedBug::RejoinsWithoutData) {
            return false;
        }

        let log = log.lock();
        let has_initial_entry_only = log.last_log_id().is_some_and(|last| last.index == 0);
        let has_own_votes_only = log
            .vote
            .is_none_or(|vote| vote.leader_id.voted_for == identity.member_id);
        let may_have_lost_data = has_initial_entry_only && has_own_votes_only;
        is_start_confirmed.store(!may_have_lost_data, Ordering::Relaxed);
        may_have_lost_data
    }

    /// Asks the cluster whether this member has run before, unless data loss is already ruled out.
    ///
    /// Only the leader can confirm a first start. If no leader responds, this returns `Ok` without
    /// confirming the start, and the caller retries later.
    ///
    /// # Errors
    /// [`OpenError::DataLost`] if another member reports that this member has run before.
    pub(super) async fn confirm_first_start(&self) -> Result<(), OpenError> {
        if !self.may_have_lost_data() {
            return Ok(());
        }

        let Inner {
            identity,
            options,
            peers,
            ..
        } = &*self.0;
        let member_urls = self
            .members()
            .into_iter()
            .map(|member| member.peer_urls)
            .collect();
        let mut answers = ask_cluster(
            member_urls,
            options,
            peers.platform(),
            self.request_timeout(),
        )
        .await;
        answers.retain(|answer| answer.cluster_id == identity.cluster_id);

        if !self.may_have_lost_data() {
            // While waiting for the other members to respond, this member took part in the
            // cluster's first election. A response that reports this member as started may
            // therefore refer to the current run, so the responses are ignored.
            return Ok(());
        }

        if answers.iter().any(|answer| has_run(answer, *identity)) {
            return Err(data_lost(options, identity.member_id));
        }
        if answers.iter().any(|answer| answer.is_linearizable) {
            self.0.is_start_confirmed.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Proves that this member is the leader by committing an empty entry. Unlike a read index,
    /// this does not depend on heartbeats, which fail if a round trip takes longer than the
    /// heartbeat interval.
    async fn commit_empty_entry(&self) -> bool {
        self.0
            .raft
            .client_write(Proposal(Arc::new(Batch::internal([]))))
            .await
            .is_ok()
    }

    /// Returns the member list, including whether each member has ever started. A member with an
    /// empty data directory requests this list to find its ID and to detect data loss.
    ///
    /// The response is marked as linearizable if a quorum has just confirmed this member as leader.
    pub(super) async fn describe_members(&self) -> MembersResponse {
        let term = self.term();
        let is_confirmed_leader = self.leads()
            && matches!(
                timeout(CONFIRM_TIMEOUT, self.commit_empty_entry()).await,
                Ok(true)
            );

        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched().clone();
        // The quorum's confirmation is void if leadership has changed in the meantime.
        let is_linearizable =
            is_confirmed_leader && metrics.state.is_leader() && metrics.current_term == term;

        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let replication = metrics.replication.unwrap_or_default();
        let has_started = |id: u64| {
            // A member publishes its name and client URLs once it has started.
            let is_published = self.0.shared.state().members.attributes.contains_key(&id);

            // Only log entries after index 0 prove that a member has started, because every initial
            // member writes the first entry itself.
            let last_replicated = replication.get(&id).and_then(Option::as_ref);
            let has_entries = last_replicated.is_some_and(|log_id| log_id.index() > 0);

            // An added member becomes a voter only after it has caught up. Added members are
            // recognized by their empty name: only initial members have a name in the Raft
            // membership.
            let node = metrics.membership_config.get_node(&id);
            let was_added = node.is_some_and(|node| node.name.is_empty());
            let has_caught_up = was_added && voters.contains(&id);

            is_published || has_entries || has_caught_up
        };

        let members = self.members().into_iter().map(|member| MemberFacts {
            has_started: has_started(member.id),
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.is_learner,
        });
        let members = members.collect();

        let is_disk_full = self.is_disk_full();
        let Identity {
            cluster_id,
            member_id,
            ..
        } = self.0.identity;
        MembersResponse {
            cluster_id,
            member_id,
            members,
            is_linearizable,
            is_disk_full,
        }
    }
}
