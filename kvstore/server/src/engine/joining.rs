//! Lets a member change the cluster membership by itself, to join a running cluster or to announce
//! that its URL has changed.
//!
//! In etcd, an operator does this with `member remove`, `member add` and `member update`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::info;

use super::bootstrap::{START_REQUEST_TIMEOUT, ask_cluster, has_same_urls, initial_urls};
use super::codec::proto::change_members_request::Change;
use super::codec::proto::{AddMember, MemberFacts, MembersResponse, UpdateMember};
use super::identity::Identity;
use super::peers::change_members_of;
use super::{Engine, EngineOptions, OpenError};
use crate::platform::Platform;

/// How long a new member keeps trying to join the cluster before it gives up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a request that asks the leader to add, remove or update a member.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of election timeouts for which a member must be silent before a joining member may
/// replace it. The resulting time is shorter than [`CHANGE_TIMEOUT`].
const REPLACED_AFTER: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Adds a member with an empty data directory to the cluster of the initial members.
///
/// Each attempt fetches the member list from the leader and requests one change: stale members are
/// removed first, and then this member is added. Returns once the list contains this member.
///
/// # Errors
/// [`OpenError::CannotJoin`] if the cluster refuses the member, or does not respond in time.
pub(super) async fn add_itself(
    options: &EngineOptions,
    platform: &Platform,
) -> Result<Identity, OpenError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut last_refusal = String::new();
    // The members that looked obsolete because this member's initial configuration does not list
    // them, but that the leader refused to remove. They are assumed to be running.
    let mut running_members = BTreeSet::new();

    loop {
        let answers = ask_cluster(
            initial_urls(options),
            options,
            platform,
            START_REQUEST_TIMEOUT,
        )
        .await;
        let refusal = match answers.iter().find(|answer| answer.is_linearizable) {
            None => "no leader of the cluster answers".to_owned(),
            Some(leader) => match next_step(options, &leader.members, &running_members) {
                Step::Join { member_id } => {
                    return Ok(Identity {
                        cluster_id: leader.cluster_id,
                        member_id,
                        alone: false,
                    });
                }
                Step::Change(change) => {
                    try_change(options, platform, leader, change, &mut running_members)
                        .await
                        .err()
                        .unwrap_or_default()
                }
            },
        };

        // Log why joining fails only when the reason changes. An empty reason means no failure.
        if refusal != last_refusal && !refusal.is_empty() {
            info!(reason = refusal, "cannot join the cluster yet");
            last_refusal = refusal;
        }
        if Instant::now() >= deadline {
            let urls = options.peers.advertise.join(",");
            return Err(OpenError::CannotJoin {
                waited: JOIN_TIMEOUT,
                name: options.name.clone(),
                urls,
                reason: last_refusal,
            });
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Asks the leader for a membership change.
///
/// The leader does not let a joining member remove a member that is still running. So if a removal
/// fails, the member is added to `running_members`. The next attempt leaves it in the cluster,
/// unless it has the joining member's name or URLs.
async fn try_change(
    options: &EngineOptions,
    platform: &Platform,
    leader: &MembersResponse,
    change: Change,
    running_members: &mut BTreeSet<u64>,
) -> Result<(), String> {
    let result = ask_for_change(options, platform, leader, change.clone()).await;
    match change {
        Change::Remove(id) if result.is_err() => {
            running_members.insert(id);
        }
        // Allow another attempt to remove the members whose removal was refused earlier, because
        // they may have stopped in the meantime.
        _ => running_members.clear(),
    }
    result
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Join { member_id: u64 },
    Change(Change),
}

/// Decides what a joining member without data does next, given the cluster's current `members`:
/// remove a stale member, add itself, or start under the ID that it has been given.
///
/// A member in `running_members` is not removed, unless it has the joining member's name or URLs.
fn next_step(
    options: &EngineOptions,
    members: &[MemberFacts],
    running_members: &BTreeSet<u64>,
) -> Step {
    let own_urls = &options.peers.advertise;
    let is_initial_member = |member: &MemberFacts| {
        options
            .cluster
            .initial
            .iter()
            .any(|initial| has_same_urls(&initial.peer_urls, &member.peer_urls))
    };
    let is_stale = |member: &&MemberFacts| {
        if has_same_urls(&member.peer_urls, own_urls) {
            // A listed member that has the joining member's URLs and has started before is an
            // earlier instance of the joining member, whose data was lost.
            member.has_started
        } else {
            // A member at other URLs is stale if it has the joining member's name, or is no longer
            // among the configured members. Asking for its removal is safe, because the leader
            // refuses to remove a running member.
            let has_same_name = member.name == options.name;
            let was_replaced = !is_initial_member(member) && !running_members.contains(&member.id);
            has_same_name || was_replaced
        }
    };

    if let Some(stale) = members.iter().find(is_stale) {
        return Step::Change(Change::Remove(stale.id));
    }

    match members
        .iter()
        .find(|member| has_same_urls(&member.peer_urls, own_urls))
    {
        Some(member) => Step::Join {
            member_id: member.id,
        },
        None => Step::Change(Change::Add(AddMember {
            peer_urls: own_urls.clone(),
            is_learner: false,
        })),
    }
}

/// Asks the leader to change the membership. The caller sees the result the next time it requests
/// the member list.
async fn ask_for_change(
    options: &EngineOptions,
    platform: &Platform,
    leader: &MembersResponse,
    change: Change,
) -> Result<(), String> {
    let member = leader
        .members
        .iter()
        .find(|member| member.id == leader.member_id);
    let member = member.ok_or("the leader has an earlier version: update it first")?;
    let tls = options.peers.tls.as_ref();
    change_members_of(
        &member.peer_urls,
        tls,
        platform,
        CHANGE_TIMEOUT,
        leader.cluster_id,
        leader.member_id,
        change,
    )
    .await
}

/// Whether a cluster with a leader runs at the URLs of the initial members.
pub async fn has_running_cluster(options: &EngineOptions) -> bool {
    let platform = Platform::default();
    let answers = ask_cluster(
        initial_urls(options),
        options,
        &platform,
        START_REQUEST_TIMEOUT,
    )
    .await;
    answers.iter().any(|answer| answer.is_linearizable)
}

impl Engine {
    /// Returns whether `member` stays silent for `REPLACED_AFTER` election timeouts, so that a
    /// joining member may replace it.
    ///
    /// This wait protects a healthy member from a misconfigured joining member that has the same
    /// name or URL and keeps retrying.
    pub(super) async fn is_silent(&self, member: u64) -> bool {
        let deadline = Instant::now() + self.0.options.election_timeout * REPLACED_AFTER;
        while Instant::now() < deadline {
            if !self.leads() || self.has_contact(member) {
                return false;
            }
            sleep(self.0.options.heartbeat).await;
        }
        true
    }

    /// Tells the cluster this member's peer URLs if they changed while the member was stopped,
    /// because the leader cannot reach the member otherwise. Returns whether the member still
    /// belongs to the cluster.
    ///
    /// # Errors
    /// Fails if no leader responds, or if the leader does not accept the new URLs.
    pub async fn announce_urls(&self) -> Result<bool, String> {
        let options = &self.0.options;
        let platform = self.0.peers.platform();
        let local_id = self.0.identity.member_id;
        let other_members = self
            .members()
            .into_iter()
            .filter(|member| member.id != local_id);
        let urls = other_members
            .map(|member| member.peer_urls)
            .chain(initial_urls(options));

        let answers = ask_cluster(urls.collect(), options, platform, START_REQUEST_TIMEOUT).await;
        let leader = answers
            .iter()
            .find(|answer| answer.is_linearizable)
            .ok_or("no leader answers")?;

        let Some(member) = leader.members.iter().find(|member| member.id == local_id) else {
            return Ok(false);
        };
        if !has_same_urls(&member.peer_urls, &options.peers.advertise) {
            let update = UpdateMember {
                id: local_id,
                peer_urls: options.peers.advertise.clone(),
            };
            ask_for_change(options, platform, leader, Change::Update(update)).await?;
        }
        Ok(true)
    }

    /// Checks whether a Raft cluster other than this member's runs at `urls`, and returns its
    /// member count if so.
    ///
    /// Another cluster is recognized by its leader, which is either missing from this member's
    /// member list or uses this member's own ID.
    pub async fn other_cluster(&self, urls: Vec<Vec<String>>) -> Option<usize> {
        let local_id = self.0.identity.member_id;
        let answers = ask_cluster(
            urls,
            &self.0.options,
            self.0.peers.platform(),
            START_REQUEST_TIMEOUT,
        )
        .await;

        let members = self.members();
        let is_known = |id: u64| id != local_id && members.iter().any(|member| member.id == id);
        // Only an answer from a leader proves that a separate Raft cluster is running. Members
        // without a leader may just be waiting to join this member's cluster.
        let is_other =
            |answer: &&MembersResponse| answer.is_linearizable && !is_known(answer.member_id);
        answers
            .iter()
            .filter(is_other)
            .map(|answer| answer.members.len())
            .max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{InitialMember, PeerOptions};

    fn member(id: u64, name: &str, url: &str, has_started: bool) -> MemberFacts {
        let (name, peer_urls) = (name.to_owned(), vec![url.to_owned()]);
        MemberFacts {
            id,
            name,
            peer_urls,
            has_started,
            ..MemberFacts::default()
        }
    }

    #[test]
    fn earlier_members_are_removed_before_the_new_one_joins() {
        let mut options = EngineOptions {
            name: "c".to_owned(),
            ..EngineOptions::new("")
        };
        options.peers = PeerOptions {
            advertise: vec!["c:1".to_owned()],
            ..PeerOptions::default()
        };
        let initial = |name: &str| InitialMember {
            name: name.to_owned(),
            peer_urls: vec![format!("{name}:1")],
        };
        options.cluster.initial = ["a", "b", "c"].map(initial).into();
        let step = |others: &[MemberFacts]| {
            next_step(
                &options,
                &[&[member(1, "a", "a:1", true)], others].concat(),
                &[9].into(),
            )
        };
        let add = AddMember {
            peer_urls: vec!["c:1".to_owned()],
            is_learner: false,
        };
        assert_eq!(step(&[]), Step::Change(Change::Add(add.clone())));
        assert_eq!(
            step(&[member(3, "", "c:1", false)]),
            Step::Join { member_id: 3 }
        );
        // It lost its data, maybe with its address.
        assert_eq!(
            step(&[member(3, "c", "c:1", true)]),
            Step::Change(Change::Remove(3))
        );
        assert_eq!(
            step(&[member(3, "c", "old:1", true)]),
            Step::Change(Change::Remove(3))
        );
        // A wrong address was corrected. Another member that is starting stays.
        assert_eq!(
            step(&[member(3, "", "wrong:1", false)]),
            Step::Change(Change::Remove(3))
        );
        assert_eq!(
            step(&[member(2, "", "b:1", false)]),
            Step::Change(Change::Add(add))
        );
        // This one takes the place of another.
        assert_eq!(
            step(&[member(4, "d", "d:1", true)]),
            Step::Change(Change::Remove(4))
        );
        assert_eq!(
            step(&[member(9, "d", "d:1", true)]),
            step(&[]),
            "the leader has refused that"
        );
    }
}
