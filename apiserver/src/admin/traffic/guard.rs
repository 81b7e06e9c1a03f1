//! Keeps a drain from removing the last backends of a service. Before a cluster, node or service is
//! drained, each cluster with clients is asked whether it depends on those backends.
//!
//! ```text
//! cluster b                                 each peer of b
//!   Drains with a proposal ───────────────►   which of my services have no other backends,
//!                                             if all known proposals become drains?
//!   drain, or refusal ◄──────────────────── ClientView
//! ```
//!
//! A cluster always sees a proposal before answering it. If two drains are proposed concurrently,
//! it therefore takes both into account for at least one answer. Both drains may then be refused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use landbridge_api::admin::{DrainResponse, ServiceUser};
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{ClusterName, Drains, NamespacedName, Proposal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::last_backends::{Part, last_backends, needed_by_cilium};
use crate::admin::AdminContext;
use crate::admin::error::AdminError;

/// How long to wait for peers to answer a proposed drain.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a drain proposal is retried while another proposal for the same drain target is
/// pending.
const PROPOSAL_RETRY_INTERVAL: Duration = POLL_INTERVAL.saturating_mul(10);
/// A drain proposal expires after this time if the apiserver that wrote it has not removed it.
const PROPOSAL_LIFETIME: Duration = Duration::from_secs(15);

/// The answers of all clusters with clients to a proposed drain.
#[derive(Debug, Default)]
pub(super) struct Guard {
    /// The services that would lose their last backends through the drain, each with the cluster
    /// whose clients need it.
    pub(super) needed_by: BTreeSet<(NamespacedName, ClusterName)>,
    /// The peers that have not answered the drain proposal.
    unchecked: Vec<ClusterName>,
}

impl From<Guard> for DrainResponse {
    fn from(
        Guard {
            needed_by,
            unchecked,
        }: Guard,
    ) -> Self {
        let user = |(service, cluster): (NamespacedName, ClusterName)| ServiceUser {
            service: service.to_string(),
            cluster: cluster.to_string(),
        };
        let unchecked = unchecked.iter().map(ToString::to_string).collect();
        Self {
            needed_by: needed_by.into_iter().map(user).collect(),
            unchecked,
            ..Self::default()
        }
    }
}

impl AdminContext {
    /// Proposes to drain a cluster, node or service, and collects from each cluster which services
    /// depend on it. The caller has to remove the proposal.
    pub(super) async fn guard(&self, part: &Part, is_dry_run: bool) -> Result<Guard, AdminError> {
        let local_cluster = self.config.cluster();
        let mut state = self.service_state().await?;
        if let Some(name) = part.service.clone().filter(|name| {
            !state
                .services
                .get(name)
                .is_some_and(|service| service.global)
        }) {
            return Err(AdminError::NoService {
                name,
                cluster: local_cluster.clone(),
            });
        }

        self.propose(part, is_dry_run).await?;
        state.traffic = self.traffic().await?;
        let mut guard = Guard::default();
        guard.needed_by.extend(
            last_backends(&state, part)
                .into_iter()
                .map(|service| (service, local_cluster.clone())),
        );
        if part.cluster != *local_cluster {
            return Ok(guard);
        }

        let generation = state
            .traffic
            .drains
            .get(local_cluster)
            .map_or(0, |drains| drains.generation);
        let mut peers = self.peer_states.borrow().clone();
        let deadline = Instant::now() + TIMEOUT;
        let records = self
            .records
            .peers
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;

        // Cilium peers do not answer proposals, so their needs are derived from their records.
        for (peer, _) in records.records.iter().filter(|(_, peer)| peer.is_cilium) {
            peers.remove(peer);
            let needed = needed_by_cilium(
                &state.services,
                &state.backends,
                &state.traffic,
                local_cluster,
                &part.key(),
                peer,
            );
            guard.needed_by.extend(
                needed
                    .into_iter()
                    .map(|service| (service.clone(), peer.clone())),
            );
        }

        let answers = wait_for_answers(&peers, part, generation, deadline).await;
        guard.unchecked = peers
            .keys()
            .filter(|name| !answers.contains_key(name))
            .cloned()
            .collect();
        for (peer, services) in answers {
            // A peer can only depend on services that this cluster offers to it.
            let offered = services.into_iter().filter(|name| {
                state
                    .services
                    .get(name)
                    .is_some_and(|service| service.global)
            });
            guard
                .needed_by
                .extend(offered.map(|service| (service, peer.clone())));
        }
        Ok(guard)
    }

    /// Writes a drain proposal, after waiting for any other proposal for the same drain target to
    /// end.
    async fn propose(&self, part: &Part, is_dry_run: bool) -> Result<(), AdminError> {
        let deadline = Instant::now() + PROPOSAL_LIFETIME;
        while Instant::now() < deadline {
            let now = unix_millis(SystemTime::now());
            let expires = unix_millis(SystemTime::now() + PROPOSAL_LIFETIME);
            let propose = |drains: &mut Drains| {
                let is_free = drains
                    .proposals
                    .get(&part.key())
                    .is_none_or(|other| other.expires <= now);
                if is_free {
                    drains.proposals.insert(
                        part.key(),
                        Proposal {
                            expires,
                            is_dry_run,
                        },
                    );
                }
                is_free
            };

            if self.change_drains(&part.cluster, now, propose).await? {
                return Ok(());
            }
            sleep(PROPOSAL_RETRY_INTERVAL).await;
        }
        Err(AdminError::Contended {
            key: format!("the drain of {part}"),
        })
    }
}

/// Waits until every reachable peer has answered the proposal for `part`, or until `deadline`.
/// Returns, for each peer that answered, the services whose last backends are in `part`.
async fn wait_for_answers<'a>(
    peers: &'a BTreeMap<ClusterName, watch::Receiver<PeerState>>,
    part: &Part,
    generation: i64,
    deadline: Instant,
) -> BTreeMap<&'a ClusterName, BTreeSet<NamespacedName>> {
    let mut answers = BTreeMap::new();
    loop {
        let mut is_waiting = false;
        for (name, peer) in peers {
            let peer = peer.borrow();
            if let Some(view) = &peer.clients
                && view.generation >= generation
                && let Some(services) = view.last_backends.get(&part.key())
            {
                answers.insert(name, services.clone());
            }
            is_waiting |= !answers.contains_key(name) && peer.outage.is_none();
        }

        if !is_waiting || Instant::now() >= deadline {
            return answers;
        }
        sleep(POLL_INTERVAL).await;
    }
}
