//! Shifts traffic between clusters: drains, and weights of services.
//!
//! ```text
//! Drain of this cluster ─► landbridge/shared/drains ─► agents, and the apiservers of all peers ─► their agents
//! Drain of a peer ──┬────► landbridge/local/client-traffic ─► agents
//! SetWeights ───────┘
//! ```
//!
//! A drain begins only if no cluster needs the part ([`guard`]), and counts as complete when all nodes have confirmed it
//! ([`client_views`]).
//!
//! A cluster decides about its own backends and its own clients. So no cluster can take another one out of service, and one
//! that is down can still be avoided by the others.

mod client_views;
mod guard;
mod last_backends;

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use landbridge_api::admin::{DrainRequest, DrainResponse, SetWeightsRequest, SetWeightsResponse};
use landbridge_kvstore_schema::{
    ClientTraffic, ClusterName, DrainNote, Drains, LandbridgeKey, LandbridgeRecord, LoadBalancing,
    LocalService, NamespacedName, ObjectName, Ramp,
};
use tracing::info;

pub(super) use self::client_views::confirmations;
pub use self::client_views::publish_client_views;
use self::guard::Guard;
pub(super) use self::last_backends::needed_by_cilium;
use self::last_backends::{Part, ServiceState, failing_backends};
use super::AdminContext;
use super::error::AdminError;
use super::status::collect::{reports, services};
use super::status::traffic::drain_status;
use crate::store::{RecordView, has_record};

/// Longest duration of a shift: 7 days.
const MAX_MILLIS: u64 = 7 * 24 * 3600 * 1000;
/// Attempts to change a record while others change it, too.
const MAX_ATTEMPTS: usize = 10;

impl AdminContext {
    /// Drains a part of this cluster or of a peer, or returns it to service.
    pub(super) async fn drain(
        &self,
        request: &DrainRequest,
        now: SystemTime,
    ) -> Result<DrainResponse, AdminError> {
        let (now, duration) = (unix_millis(now), duration(request.over_millis)?);
        let peer = if request.peer.is_empty() {
            None
        } else {
            Some(self.parse_known_peer(&request.peer)?)
        };
        let part = Part {
            cluster: peer
                .clone()
                .unwrap_or_else(|| self.config.cluster().clone()),
            node: self.parse_node(request, peer.is_some())?,
            service: (!request.service.is_empty())
                .then(|| parse_service(&request.service))
                .transpose()?,
        };
        let note = note(request, now, duration, peer.is_some())?;
        let guard = if request.undrain {
            Guard::default()
        } else {
            self.guard(&part, request.dry_run).await?
        };
        let last: BTreeSet<_> = guard
            .needed_by
            .iter()
            .map(|(service, _)| service.clone())
            .collect();
        let last: Vec<_> = last.into_iter().collect();
        let is_refused = !last.is_empty() && !request.force;
        let target = if request.undrain { Ramp::ALL } else { 0 };
        let change = |drains: &mut Drains| {
            if !request.undrain {
                drains.proposals.remove(&part.key());
            }
            let mut changed = drains.clone();
            part.force(&mut changed, &last);
            let ramp = part.shift(&mut changed, target, now, duration);
            let is_changed = changed != *drains;
            if !is_refused && !request.dry_run {
                drains.clone_from(&changed);
                if !request.undrain {
                    amend(
                        drains
                            .notes
                            .entry(part.key())
                            .or_insert_with(|| note.clone()),
                        &note,
                    );
                }
            }
            (ramp, is_changed, changed)
        };
        let (ramp, is_changed, drains) = self.change_drains(&part.cluster, now, change).await?;
        let checked = DrainResponse {
            last_backends: last.iter().map(ToString::to_string).collect(),
            ..guard.into()
        };
        if is_refused {
            return Ok(checked);
        }
        if is_changed && !request.dry_run {
            info!(%part, undrain = request.undrain, duration_ms = duration, "traffic is shifted by an operator");
        }
        let mut remaining = Vec::new();
        if request.undrain {
            remaining.extend(drain_status(&part.cluster, &drains, peer.is_some(), now));
            if let Some(peer) = &peer {
                let published = self
                    .traffic()
                    .await?
                    .drains
                    .remove(peer)
                    .unwrap_or_default();
                remaining.extend(drain_status(peer, &published, false, now));
            }
            remaining.retain(|drain| drain.target < Ramp::ALL);
        }
        Ok(DrainResponse {
            changed: is_changed,
            complete_millis: ramp.end,
            remaining,
            ..checked
        })
    }

    /// Changes the drains of this cluster, or what it has decided about those of a peer.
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
                .0);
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
        Ok(self.update(&ClientTraffic::key(), false, change).await?.0)
    }

    /// Sets the weights of a service for the clients of this cluster.
    pub(super) async fn set_weights(
        &self,
        request: &SetWeightsRequest,
        now: SystemTime,
    ) -> Result<SetWeightsResponse, AdminError> {
        let (now, duration) = (unix_millis(now), duration(request.over_millis)?);
        let name = parse_service(&request.service)?;
        let state = self.service_state().await?;
        let service = state.services.get(&name).filter(|service| service.global);
        let Some(service) = service else {
            return if request.weights.is_empty() {
                self.remove_weights(&name, request.dry_run).await
            } else {
                Err(AdminError::NoService {
                    name,
                    cluster: self.config.cluster().clone(),
                })
            };
        };
        if request.weights.is_empty() {
            return self.remove_weights(&name, request.dry_run).await;
        }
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
        let targets = thousandths(&weights);
        let usual = usual_shares(
            service,
            self.config.cluster(),
            state.backends.count(&name, |_, _| true),
        );
        let change = |traffic: &mut ClientTraffic| {
            let before = traffic.weights.remove(&name);
            let ramps = shift_weights(before.as_ref(), &usual, &targets, now, duration);
            let end = ramps
                .values()
                .map(|ramp| ramp.end)
                .max()
                .unwrap_or_default();
            traffic.weights.insert(name.clone(), ramps);
            (before, end)
        };
        let ((replaced, end), is_changed, _) = self
            .update(&ClientTraffic::key(), request.dry_run, change)
            .await?;
        Ok(SetWeightsResponse {
            changed: is_changed,
            complete_millis: end,
            replaced: targets_of(replaced),
        })
    }

    async fn remove_weights(
        &self,
        name: &NamespacedName,
        dry_run: bool,
    ) -> Result<SetWeightsResponse, AdminError> {
        let change = |traffic: &mut ClientTraffic| traffic.weights.remove(name);
        let (replaced, changed, _) = self.update(&ClientTraffic::key(), dry_run, change).await?;
        Ok(SetWeightsResponse {
            changed,
            complete_millis: 0,
            replaced: targets_of(replaced),
        })
    }

    /// Makes completed shifts independent of the clocks of nodes, and removes those about former peers.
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

    /// Changes a record. If its `view` shows that nothing would change, the store gets no request.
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

    /// Changes a record that other replicas may change at the same time. Returns the result of `change`, whether the record
    /// is different now, and the record.
    async fn update<R: LandbridgeRecord + Default + Clone + PartialEq, T>(
        &self,
        key: &LandbridgeKey,
        dry_run: bool,
        change: impl Fn(&mut R) -> T,
    ) -> Result<(T, bool, R), AdminError> {
        let key = key.to_string();
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.store.get(&key).await?;
            let before = stored
                .as_ref()
                .map(|stored| R::decode(&key, &stored.value))
                .transpose()?;
            let before = before.unwrap_or_default();
            let mut record = before.clone();
            let result = change(&mut record);
            if record == before || dry_run {
                return Ok((result, record != before, record));
            }
            let revision = stored.map_or(0, |stored| stored.mod_revision);
            if self.store.replace(&key, record.encode(), revision).await? {
                return Ok((result, true, record));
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
        // Unreadable records are in the status.
        let mut problems = Vec::new();
        let services = services(&self.store, &mut problems).await?;
        let reports = reports(&self.store, &mut problems).await?;
        let traffic = self.traffic().await?;
        let backends = self
            .backends(&peers.records, &services, &reports, &traffic)
            .await?;
        Ok(ServiceState {
            services,
            backends,
            traffic,
            failing: failing_backends(&reports),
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

    /// Parses the node of a request. To return a node to service, it need not exist any more.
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
                nodes: crate::objects::addresses::comma_separated(nodes.records.keys()),
            }),
        }
    }
}

/// Returns the note for a drain that begins now, and takes `duration` milliseconds.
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
    let start = request
        .close_after_millis
        .map(self::duration)
        .transpose()?
        .map(|after| now + duration + after);
    let over = self::duration(request.close_over_millis)?;
    let [author, reason] =
        [&request.author, &request.reason].map(|text| text.chars().take(MAX_CHARS).collect());
    let close = start.map(|start| Ramp {
        start,
        end: start + over,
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

/// Adds what a repeated command says to the note of a drain. Its age stays.
fn amend(note: &mut DrainNote, new: &DrainNote) {
    if !new.reason.is_empty() {
        (note.author, note.reason) = (new.author.clone(), new.reason.clone());
    }
    note.close = new.close.or(note.close);
}

pub(super) fn parse_service(name: &str) -> Result<NamespacedName, AdminError> {
    name.parse().map_err(|_| AdminError::ServiceName {
        name: name.to_owned(),
    })
}

fn duration(millis: u64) -> Result<i64, AdminError> {
    let valid = i64::try_from(millis).ok().filter(|_| millis <= MAX_MILLIS);
    valid.ok_or(AdminError::Duration)
}

pub(crate) fn unix_millis(now: SystemTime) -> i64 {
    let now = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis();
    i64::try_from(now).unwrap_or(i64::MAX)
}

/// Returns the share of each weight in thousandths. A weight above 0 has at least one.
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

/// Returns the shares of clusters without the weights of an operator. `healthy` has their numbers of backends.
fn usual_shares(
    service: &LocalService,
    own: &ClusterName,
    mut healthy: BTreeMap<ClusterName, u32>,
) -> BTreeMap<ClusterName, u32> {
    if service.balance.weights.values().any(|weight| *weight > 0) {
        return thousandths(&service.balance.weights);
    }
    healthy.retain(|_, count| *count > 0);
    let best = healthy
        .keys()
        .map(|cluster| service.preference(own, cluster))
        .min();
    healthy.retain(|cluster, _| Some(service.preference(own, cluster)) == best);
    thousandths(&healthy)
}

/// Returns ramps from the present weights to `targets`. Without a present weight, a cluster starts with its `usual` one.
fn shift_weights(
    before: Option<&BTreeMap<ClusterName, Ramp>>,
    usual: &BTreeMap<ClusterName, u32>,
    targets: &BTreeMap<ClusterName, u32>,
    now: i64,
    duration: i64,
) -> BTreeMap<ClusterName, Ramp> {
    let present = |cluster: &ClusterName| match before {
        Some(before) => before.get(cluster).copied().unwrap_or(Ramp::constant(0)),
        None => Ramp::constant(usual.get(cluster).copied().unwrap_or_default()),
    };
    let known = before.into_iter().flat_map(BTreeMap::keys);
    let usual = usual.keys().filter(|_| before.is_none());
    let clusters: BTreeSet<&ClusterName> = targets.keys().chain(known).chain(usual).collect();
    let ramp = |cluster: &ClusterName| {
        let target = targets.get(cluster).copied().unwrap_or_default();
        present(cluster).towards(target, now, duration)
    };
    clusters
        .into_iter()
        .map(|cluster| (cluster.clone(), ramp(cluster)))
        .collect()
}

/// The weights at the end of their ramps.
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
