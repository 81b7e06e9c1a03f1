//! Shifts traffic between clusters: drains, and weights of services.
//!
//! ```text
//! Drain of this cluster ─► landbridge/shared/drains ─► agents, and the apiservers of all peers ─► their agents
//! Drain of a peer ──┬────► landbridge/local/client-traffic ─► agents
//! SetWeights ───────┘
//! ```
//!
//! A drain only begins if no cluster depends on the backends to be drained ([`guard`]). It counts
//! as complete when all nodes have confirmed it ([`client_views`]).
//!
//! A cluster only controls its own backends and its own clients. No cluster can take another
//! cluster out of service, but the other clusters can still avoid a cluster that is down.

mod client_views;
mod guard;
mod last_backends;

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use landbridge_api::admin::{
    DrainRequest, DrainResponse, DrainStatus, SetWeightsRequest, SetWeightsResponse,
};
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{
    ClientTraffic, ClusterName, DrainNote, Drains, LandbridgeKey, LandbridgeRecord, LoadBalancing,
    LocalService, NamespacedName, ObjectName, Ramp,
};
use tracing::info;

pub(super) use self::client_views::confirmations;
pub(crate) use self::client_views::publish_client_views;
use self::guard::Guard;
pub(super) use self::last_backends::needed_by_cilium;
use self::last_backends::{Part, ServiceState, failing_backends};
use super::AdminContext;
use super::error::AdminError;
use super::status::collect::{reports, services};
use super::status::details::add_details;
use super::status::traffic::drain_status;
use crate::store::{RecordView, has_record};

/// Maximum duration of a gradual traffic shift: 7 days.
const MAX_MILLIS: u64 = 7 * 24 * 3600 * 1000;
/// Maximum number of attempts to update a record that is being changed concurrently.
const MAX_ATTEMPTS: usize = 10;

/// The outcome of updating a record in the store.
struct RecordUpdate<T> {
    /// The value returned by the caller's closure, which was run to modify the store record.
    result: T,
    /// Whether the record changed or, in a dry run, would have changed.
    is_changed: bool,
}

/// The outcome of applying a drain or undrain request to a copy of a cluster's drain record.
struct DrainPlan {
    /// Which of the cluster's backends are drained of traffic once the request has been applied.
    drains: Drains,
    /// The Unix time in milliseconds at which the traffic shift ends.
    complete_millis: i64,
    is_changed: bool,
}

impl DrainPlan {
    /// Plans a gradual traffic shift away from `part`, which is a cluster, node or service, or back
    /// to it for an undrain. The shift starts at `now` and takes `duration` milliseconds. The
    /// services in `stranded_services` stop using the drained backends even though they have no
    /// others.
    fn new(
        current_drains: &Drains,
        request: &DrainRequest,
        part: &Part,
        stranded_services: &[NamespacedName],
        now: i64,
        duration: i64,
    ) -> Self {
        let target_share = if request.undrain { Ramp::ALL } else { 0 };
        let mut drains = current_drains.clone();
        part.force(&mut drains, stranded_services);
        let ramp = part.shift(&mut drains, target_share, now, duration);

        let is_changed = drains != *current_drains;
        Self {
            drains,
            complete_millis: ramp.end,
            is_changed,
        }
    }
}

impl AdminContext {
    /// Drains a whole cluster, a node or a service, or returns it to service. The target may be in
    /// this cluster or in a peer.
    ///
    /// A drain that would remove the last backends of a service is refused unless it is forced. The
    /// response lists such services in both cases.
    pub(super) async fn drain(
        &self,
        request: &DrainRequest,
        now: SystemTime,
    ) -> Result<DrainResponse, AdminError> {
        let now = unix_millis(now);
        let duration = duration(request.over_millis)?;
        let peer = if request.peer.is_empty() {
            None
        } else {
            Some(self.parse_known_peer(&request.peer)?)
        };
        let part = self.parse_drain_target(request, peer.as_ref())?;
        let note = note(request, now, duration, peer.is_some())?;

        // First publish the drain as a proposal, to which each cluster replies with the services
        // that it would leave without backends.
        let guard = if request.undrain {
            Guard::default()
        } else {
            self.guard(&part, request.dry_run).await?
        };
        let stranded_services = guard.stranded_services();
        let is_refused = !stranded_services.is_empty() && !request.force;

        let change = |drains: &mut Drains| {
            // The drain was published as a proposal so that other clusters could report whether
            // they depend on its backends. That check is over, so remove the proposal even if the
            // drain is refused or is a dry run.
            if !request.undrain {
                drains.proposals.remove(&part.key());
            }

            let plan = DrainPlan::new(drains, request, &part, &stranded_services, now, duration);
            if !is_refused && !request.dry_run {
                drains.clone_from(&plan.drains);
                if !request.undrain {
                    let note_entry = drains.notes.entry(part.key());
                    amend(note_entry.or_insert_with(|| note.clone()), &note);
                }
            }
            plan
        };
        let plan = self.change_drains(&part.cluster, now, change).await?;

        let safety_check_response = DrainResponse {
            last_backends: stranded_services.iter().map(ToString::to_string).collect(),
            ..guard.into()
        };
        if is_refused {
            return Ok(safety_check_response);
        }
        if plan.is_changed && !request.dry_run {
            info!(%part, undrain = request.undrain, duration_ms = duration, "traffic is shifted by an operator");
        }

        let remaining = if request.undrain {
            self.remaining_drains(&part.cluster, &plan.drains, peer.as_ref(), now)
                .await?
        } else {
            Vec::new()
        };
        Ok(DrainResponse {
            changed: plan.is_changed,
            complete_millis: plan.complete_millis,
            remaining,
            ..safety_check_response
        })
    }

    /// Parses the cluster, node or service to drain. The target is in `peer`, or else in this
    /// cluster.
    fn parse_drain_target(
        &self,
        request: &DrainRequest,
        peer: Option<&ClusterName>,
    ) -> Result<Part, AdminError> {
        let cluster = peer.unwrap_or(self.config.cluster()).clone();
        let node = self.parse_node(request, peer.is_some())?;
        let service = if request.service.is_empty() {
            None
        } else {
            Some(parse_service(&request.service)?)
        };
        Ok(Part {
            cluster,
            node,
            service,
        })
    }

    /// Returns the drains of `cluster` that are still in effect after an undrain. For a peer, this
    /// includes the drains that the peer has published itself.
    async fn remaining_drains(
        &self,
        cluster: &ClusterName,
        drains: &Drains,
        peer: Option<&ClusterName>,
        now: i64,
    ) -> Result<Vec<DrainStatus>, AdminError> {
        let mut remaining: Vec<_> = drain_status(cluster, drains, peer.is_some(), now).collect();
        if let Some(peer) = peer {
            let published = self
                .traffic()
                .await?
                .drains
                .remove(peer)
                .unwrap_or_default();
            remaining.extend(drain_status(peer, &published, false, now));
        }

        remaining.retain(|drain| drain.target < Ramp::ALL);
        Ok(remaining)
    }

    /// Applies `change` to the stored drains of `cluster`. This cluster's own drains are shared
    /// with all peers, while the drains that it sets for a peer only apply to local clients.
    async fn change_drains<T>(
        &self,
        cluster: &ClusterName,
        now: i64,
        change: impl Fn(&mut Drains) -> T,
    ) -> Result<T, AdminError> {
        if cluster == self.config.cluster() {
            return Ok(self
                .update(&Drains::key(), false, |drains: &mut Drains| {
                    drains.change(now, &change)
                })
                .await?
                .result);
        }

        let change = |traffic: &mut ClientTraffic| {
            let result = traffic
                .peers
                .entry(cluster.clone())
                .or_default()
                .change(now, &change);
            traffic.peers.retain(|_, drains| !drains.is_empty());
            result
        };
        Ok(self
            .update(&ClientTraffic::key(), false, change)
            .await?
            .result)
    }

    /// Sets how this cluster's clients split a global service's traffic between clusters. Traffic
    /// moves to the new weights over the requested duration. A request without weights removes the
    /// weights.
    pub(super) async fn set_weights(
        &self,
        request: &SetWeightsRequest,
        now: SystemTime,
    ) -> Result<SetWeightsResponse, AdminError> {
        let now = unix_millis(now);
        let duration = duration(request.over_millis)?;
        let name = parse_service(&request.service)?;
        let state = self.service_state().await?;
        if request.weights.is_empty() {
            return self.remove_weights(&name, request.dry_run).await;
        }
        let Some(service) = state.services.get(&name).filter(|service| service.global) else {
            return Err(AdminError::NoService {
                name,
                cluster: self.config.cluster().clone(),
            });
        };
        let weights = self.parse_weights(request)?;

        // If no weights are set yet, the gradual shift starts from the service's usual traffic
        // split.
        let targets = thousandths(&weights);
        let usual = usual_shares(
            service,
            self.config.cluster(),
            state.backends.count(&name, |_, _| true),
        );

        let change = |traffic: &mut ClientTraffic| {
            let old_ramps = traffic.weights.remove(&name);
            let ramps = shift_weights(old_ramps.as_ref(), &usual, &targets, now, duration);
            let end = ramps
                .values()
                .map(|ramp| ramp.end)
                .max()
                .unwrap_or_default();
            traffic.weights.insert(name.clone(), ramps);
            (old_ramps, end)
        };
        let RecordUpdate {
            result: (replaced, end),
            is_changed,
        } = self
            .update(&ClientTraffic::key(), request.dry_run, change)
            .await?;
        Ok(SetWeightsResponse {
            changed: is_changed,
            complete_millis: end,
            replaced: targets_of(replaced),
        })
    }

    /// Parses the requested weights. Every cluster must be this cluster or a peer, and at least one
    /// weight must be positive.
    fn parse_weights(
        &self,
        request: &SetWeightsRequest,
    ) -> Result<BTreeMap<ClusterName, u32>, AdminError> {
        let mut weights = BTreeMap::new();
        for (cluster, weight) in &request.weights {
            let cluster = ClusterName::new(cluster)?;
            if cluster != *self.config.cluster() {
                self.parse_known_peer(cluster.as_str())?;
            }
            weights.insert(cluster, *weight);
        }

        if weights.values().all(|weight| *weight == 0)
            || weights
                .values()
                .any(|weight| *weight > LoadBalancing::MAX_WEIGHT)
        {
            return Err(AdminError::Weights {
                max: LoadBalancing::MAX_WEIGHT,
            });
        }
        Ok(weights)
    }

    async fn remove_weights(
        &self,
        name: &NamespacedName,
        dry_run: bool,
    ) -> Result<SetWeightsResponse, AdminError> {
        let change = |traffic: &mut ClientTraffic| traffic.weights.remove(name);
        let update = self.update(&ClientTraffic::key(), dry_run, change).await?;
        Ok(SetWeightsResponse {
            changed: update.is_changed,
            complete_millis: 0,
            replaced: targets_of(update.result),
        })
    }

    /// Replaces each finished gradual traffic shift in the store with its final traffic share, so
    /// that nodes no longer compute the share from their clocks. Also removes the drain records of
    /// clusters that are no longer connected.
    pub(super) async fn settle_traffic(&self, now: SystemTime) -> Result<(), AdminError> {
        let now = unix_millis(now);
        let peers = self
            .records
            .peers
            .borrow()
            .clone()
            .filter(|peers| peers.unreadable.is_empty());
        self.settle(&Drains::key(), &self.records.drains, |drains| {
            drains.settle(now);
        })
        .await?;

        let settle = |traffic: &mut ClientTraffic| {
            traffic.settle(now);
            if let Some(peers) = &peers {
                traffic
                    .peers
                    .retain(|peer, _| peers.records.contains_key(peer));
            }
        };
        self.settle(&ClientTraffic::key(), &self.records.client_traffic, settle)
            .await
    }

    /// Applies `change` to a store record. Sends no request if the cached copy in `view` shows that
    /// nothing would change.
    async fn settle<R: LandbridgeRecord + Default + Clone + PartialEq>(
        &self,
        key: &LandbridgeKey,
        view: &RecordView<String, R>,
        change: impl Fn(&mut R),
    ) -> Result<(), AdminError> {
        let would_change = |record: &R| {
            let mut changed = record.clone();
            change(&mut changed);
            changed != *record
        };
        if has_record(view, would_change) {
            self.update(key, false, change).await?;
        }
        Ok(())
    }

    /// Reads a store record, applies `change`, and writes it back with compare-and-swap. Retries if
    /// another replica has modified the record in between, so `change` may run several times. A
    /// missing record starts from its default value, and a dry run writes nothing.
    async fn update<R: LandbridgeRecord + Default + Clone + PartialEq, T>(
        &self,
        key: &LandbridgeKey,
        dry_run: bool,
        change: impl Fn(&mut R) -> T,
    ) -> Result<RecordUpdate<T>, AdminError> {
        let key = key.to_string();
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.store.get(&key).await?;
            let old_record = stored
                .as_ref()
                .map(|stored| R::decode(&key, &stored.value))
                .transpose()?;
            let old_record = old_record.unwrap_or_default();

            let mut record = old_record.clone();
            let result = change(&mut record);
            if record == old_record || dry_run {
                return Ok(RecordUpdate {
                    result,
                    is_changed: record != old_record,
                });
            }

            let revision = stored.map_or(0, |stored| stored.mod_revision);
            if self.store.replace(&key, record.encode(), revision).await? {
                return Ok(RecordUpdate {
                    result,
                    is_changed: true,
                });
            }
        }
        Err(AdminError::Contended { key })
    }

    async fn service_state(&self) -> Result<ServiceState, AdminError> {
        let peers = self
            .records
            .peers
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        // Unreadable records are ignored here, because the cluster status lists them.
        let mut problems = Vec::new();
        let services = services(&self.store, &mut problems).await?;
        let mut reports = reports(&self.store, &mut problems).await?;
        add_details(&self.agents, &mut reports).await;
        let traffic = self.traffic().await?;
        let backends = self
            .backends(&peers.records, &services, &reports, &traffic)
            .await?;
        Ok(ServiceState {
            services,
            backends,
            traffic,
            failing: failing_backends(&reports),
            knows_all_failures: reports.values().all(|report| !report.is_summary),
        })
    }

    /// Parses the name of a connected cluster.
    pub(super) fn parse_known_peer(&self, name: &str) -> Result<ClusterName, AdminError> {
        let name = self.parse_peer(name)?;
        let peers = self
            .records
            .peers
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        if peers.records.contains_key(&name) {
            Ok(name)
        } else {
            Err(AdminError::NoPeer { name })
        }
    }

    /// Parses the node name of a drain request. The node must exist, except for an undrain request.
    fn parse_node(
        &self,
        request: &DrainRequest,
        is_of_peer: bool,
    ) -> Result<Option<ObjectName>, AdminError> {
        if request.node.is_empty() {
            return Ok(None);
        }
        if is_of_peer {
            return Err(AdminError::PeerNode);
        }

        let nodes = self
            .records
            .nodes
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let node = ObjectName::new(&request.node).ok();
        match node.filter(|node| request.undrain || nodes.records.contains_key(node)) {
            Some(node) => Ok(Some(node)),
            None => Err(AdminError::NoNode {
                name: request.node.clone(),
                cluster: self.config.cluster().clone(),
                nodes: landbridge_objects::addresses::comma_separated(nodes.records.keys()),
            }),
        }
    }
}

/// Builds the metadata that is stored with a drain: its author, its reason, and the period in which
/// remaining connections are closed. The drain begins at `now` and takes `duration` milliseconds.
fn note(
    request: &DrainRequest,
    now: i64,
    duration: i64,
    is_of_peer: bool,
) -> Result<DrainNote, AdminError> {
    const MAX_CHARS: usize = 200;
    if is_of_peer && request.close_after_millis.is_some() {
        return Err(AdminError::ClosePeer);
    }

    // The grace period for existing connections starts once all traffic has been shifted away.
    let start = request
        .close_after_millis
        .map(self::duration)
        .transpose()?
        .map(|after| now + duration + after);
    let close_duration = self::duration(request.close_over_millis)?;
    let author = request.author.chars().take(MAX_CHARS).collect();
    let reason = request.reason.chars().take(MAX_CHARS).collect();
    let close = start.map(|start| Ramp {
        start,
        end: start + close_duration,
        from: Ramp::ALL,
        to: 0,
    });
    Ok(DrainNote {
        author,
        reason,
        since: now,
        complete_in: 0,
        close,
    })
}

/// Updates a drain's author, reason and schedule for closing connections when the drain command is
/// repeated. The drain keeps its original start time.
fn amend(note: &mut DrainNote, new: &DrainNote) {
    if !new.reason.is_empty() {
        note.author.clone_from(&new.author);
        note.reason.clone_from(&new.reason);
    }
    note.close = new.close.or(note.close);
}

pub(super) fn parse_service(name: &str) -> Result<NamespacedName, AdminError> {
    name.parse().map_err(|_| AdminError::ServiceName {
        name: name.to_owned(),
    })
}

fn duration(millis: u64) -> Result<i64, AdminError> {
    if millis > MAX_MILLIS {
        return Err(AdminError::Duration);
    }
    i64::try_from(millis).map_err(|_| AdminError::Duration)
}

/// Converts cluster weights to fractions of the traffic, in thousandths. A positive weight results
/// in at least one thousandth.
fn thousandths(weights: &BTreeMap<ClusterName, u32>) -> BTreeMap<ClusterName, u32> {
    let sum: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
    let share = |weight: u32| {
        let share = (u64::from(weight) * u64::from(Ramp::ALL) + sum / 2) / sum.max(1);
        u32::try_from(share).unwrap_or(Ramp::ALL).max(weight.min(1))
    };
    weights
        .iter()
        .map(|(cluster, weight)| (cluster.clone(), share(*weight)))
        .collect()
}

/// Returns each cluster's share of a service's traffic when no operator has set weights. `healthy`
/// is the number of healthy backends per cluster.
fn usual_shares(
    service: &LocalService,
    local_cluster: &ClusterName,
    mut healthy: BTreeMap<ClusterName, u32>,
) -> BTreeMap<ClusterName, u32> {
    if service.balance.weights.values().any(|weight| *weight > 0) {
        return thousandths(&service.balance.weights);
    }

    healthy.retain(|_, count| *count > 0);
    let best_preference = healthy
        .keys()
        .map(|cluster| service.preference(local_cluster, cluster))
        .min();
    healthy
        .retain(|cluster, _| Some(service.preference(local_cluster, cluster)) == best_preference);
    thousandths(&healthy)
}

/// Returns gradual transitions from the current cluster weights to `targets`. If no weights were
/// set before, each cluster starts at its `usual` share of the traffic.
fn shift_weights(
    old_ramps: Option<&BTreeMap<ClusterName, Ramp>>,
    usual: &BTreeMap<ClusterName, u32>,
    targets: &BTreeMap<ClusterName, u32>,
    now: i64,
    duration: i64,
) -> BTreeMap<ClusterName, Ramp> {
    let current_ramp = |cluster: &ClusterName| match old_ramps {
        Some(old_ramps) => old_ramps.get(cluster).copied().unwrap_or(Ramp::constant(0)),
        None => Ramp::constant(usual.get(cluster).copied().unwrap_or_default()),
    };

    let mut clusters: BTreeSet<&ClusterName> = targets.keys().collect();
    match old_ramps {
        Some(old_ramps) => clusters.extend(old_ramps.keys()),
        None => clusters.extend(usual.keys()),
    }

    let ramp = |cluster: &ClusterName| {
        let target = targets.get(cluster).copied().unwrap_or_default();
        current_ramp(cluster).towards(target, now, duration)
    };
    clusters
        .into_iter()
        .map(|cluster| (cluster.clone(), ramp(cluster)))
        .collect()
}

/// Returns the weight that each cluster will have when its gradual traffic shift ends.
fn targets_of(
    weights: Option<BTreeMap<ClusterName, Ramp>>,
) -> std::collections::HashMap<String, u32> {
    let weights = weights.into_iter().flatten();
    weights
        .map(|(cluster, ramp)| (cluster.to_string(), ramp.to))
        .collect()
}

#[cfg(test)]
mod tests;
