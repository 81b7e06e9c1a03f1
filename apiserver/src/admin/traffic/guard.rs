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
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_api::admin::{DrainResponse, ServiceUser};
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{ClientView, ClusterName, Drains, NamespacedName, Proposal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::last_backends::{Part, ServiceState, last_backends, needed_by_cilium};
use crate::admin::AdminContext;
use crate::admin::error::AdminError;

/// How long to wait for peers to answer a proposed drain.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between attempts to propose a drain while another request to drain the same
/// cluster, node or service is being checked.
const PROPOSAL_RETRY_INTERVAL: Duration = POLL_INTERVAL.saturating_mul(10);
/// A drain proposal expires after this time if the apiserver that wrote it has not removed it.
const PROPOSAL_LIFETIME: Duration = Duration::from_secs(15);

/// The result of asking this cluster and its peers whether a proposed drain would leave any of
/// their services without backends.
#[derive(Debug, Default)]
pub(super) struct Guard {
    /// The services that would lose their last backends through the drain, each with the cluster
    /// whose clients need it.
    pub(super) needed_by: BTreeSet<(NamespacedName, ClusterName)>,
    /// The clusters that have not answered the drain proposal, or could not check it.
    unchecked: Vec<ClusterName>,
}

impl Guard {
    /// Returns the services that the drain would leave without backends, sorted and deduplicated.
    pub(super) fn stranded_services(&self) -> Vec<NamespacedName> {
        let services: BTreeSet<_> = self.needed_by.iter().map(|(service, _)| service).collect();
        services.into_iter().cloned().collect()
    }

    /// Records what a peer has answered to the proposal to drain `part`, if it has answered.
    pub(super) fn add_answer(
        &mut self,
        peer: &ClusterName,
        answer: Option<&ClientView>,
        part: &Part,
        state: &ServiceState,
    ) {
        if answer.is_none_or(|view| view.is_incomplete) {
            self.unchecked.push(peer.clone());
        }

        // Ignore services that are not global, because this cluster does not offer them to peers.
        let services = answer.and_then(|view| view.last_backends.get(&part.key()));
        let global_services = services
            .into_iter()
            .flatten()
            .filter(|name| state.is_global(name));
        self.add_needs(peer, global_services.cloned());
    }

    /// Records that the drain would leave the clients in `cluster` without backends for `services`.
    fn add_needs(
        &mut self,
        cluster: &ClusterName,
        services: impl IntoIterator<Item = NamespacedName>,
    ) {
        for service in services {
            self.needed_by.insert((service, cluster.clone()));
        }
    }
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
        if let Some(name) = &part.service
            && !state.is_global(name)
        {
            return Err(AdminError::NoService {
                name: name.clone(),
                cluster: local_cluster.clone(),
            });
        }

        self.propose(part, is_dry_run).await?;
        // Read the drain records again now that this drain is proposed in the store. Two concurrent
        // drains could otherwise miss each other, and together remove all backends of a service.
        state.traffic = self.traffic().await?;
        let mut guard = Guard::default();
        guard.add_needs(local_cluster, last_backends(&state, part));
        if !state.knows_all_failures {
            guard.unchecked.push(local_cluster.clone());
        }

        // Ask the peers only if the backends to drain are in this cluster. A drain of another
        // cluster's backends affects only this cluster's clients.
        if part.cluster == *local_cluster {
            self.add_needs_of_peers(part, &state, &mut guard).await?;
        }
        Ok(guard)
    }

    /// Asks the peer clusters whether draining the local backends in `part` would leave any of
    /// their services without backends. Adds those services to `guard`, along with the peers that
    /// did not answer in time.
    async fn add_needs_of_peers(
        &self,
        part: &Part,
        state: &ServiceState,
        guard: &mut Guard,
    ) -> Result<(), AdminError> {
        let local_cluster = self.config.cluster();
        // Note the version of the drain record that contains the proposal, so that peers' answers
        // to earlier versions can be ignored.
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

        // Cilium peers do not answer drain proposals, so derive the services that they depend on
        // from the service records that they publish.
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
            guard.add_needs(peer, needed.into_iter().cloned());
        }

        let answers = wait_for_answers(&peers, part, generation, deadline).await;
        for peer in peers.keys() {
            let answer = answers.get(peer).map(Arc::as_ref);
            guard.add_answer(peer, answer, part, state);
        }
        Ok(())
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

/// Waits until every reachable peer cluster has reported which of its services would lose their
/// last backends through the proposed drain, or until `deadline`. Returns those services by peer.
async fn wait_for_answers<'a>(
    peers: &'a BTreeMap<ClusterName, watch::Receiver<PeerState>>,
    part: &Part,
    generation: i64,
    deadline: Instant,
) -> BTreeMap<&'a ClusterName, Arc<ClientView>> {
    let mut answers = BTreeMap::new();
    loop {
        let mut is_waiting = false;
        for (name, peer) in peers {
            let peer = peer.borrow();
            if let Some(view) = &peer.clients
                && view.generation >= generation
                && view.last_backends.contains_key(&part.key())
            {
                answers.insert(name, Arc::clone(view));
            }
            is_waiting |= !answers.contains_key(name) && peer.outage.is_none();
        }

        if !is_waiting || Instant::now() >= deadline {
            return answers;
        }
        sleep(POLL_INTERVAL).await;
    }
}
