//! Reports drains and per-cluster service weights in the cluster status.

use std::collections::BTreeMap;

use landbridge_api::admin::{DrainStatus, WeightStatus};
use landbridge_kvstore_schema::{
    ClientTraffic, ClusterName, DrainNote, DrainedPart, Drains, LandbridgeRecord, NamespacedName,
    Ramp, TrafficRecords,
};

use super::super::AdminContext;
use super::super::error::AdminError;
use super::drain_effects::ClientViews;
use super::snapshot::StatusSnapshot;

/// Returns the status of each drain that steers this cluster's clients away from a cluster, node or
/// service. For drains started in this cluster, the status includes whether nodes have applied
/// them.
pub(super) fn drain_statuses(snapshot: &StatusSnapshot) -> Vec<DrainStatus> {
    let TrafficRecords {
        drains: published,
        clients,
    } = &snapshot.traffic;
    let all_drains = published
        .iter()
        .map(|drains| (drains, false))
        .chain(clients.peers.iter().map(|drains| (drains, true)));

    let mut statuses = Vec::new();
    for ((cluster, drains), only_here) in all_drains {
        let views = (only_here || *cluster == snapshot.cluster)
            .then(|| ClientViews::new(snapshot, cluster, drains, only_here));
        for (part, mut status) in parts(cluster, drains, only_here, snapshot.now_seconds * 1000) {
            if status.target == 0 {
                status.effect = views.as_ref().map(|views| views.effect(&part));
            }
            statuses.push(status);
        }
    }
    statuses
}

pub(super) fn weight_statuses(traffic: &TrafficRecords, now: i64) -> Vec<WeightStatus> {
    let status =
        |(service, weights): (&NamespacedName, &BTreeMap<ClusterName, Ramp>)| WeightStatus {
            service: service.to_string(),
            shares: weights
                .iter()
                .map(|(name, ramp)| (name.to_string(), ramp.at(now)))
                .collect(),
            targets: weights
                .iter()
                .map(|(name, ramp)| (name.to_string(), ramp.to))
                .collect(),
            complete_millis: weights
                .values()
                .map(|ramp| complete_millis(ramp, now))
                .max()
                .unwrap_or_default(),
        };
    traffic.clients.weights.iter().map(status).collect()
}

impl AdminContext {
    /// Reads the drains of this cluster and its peers, and the operator-set service weights, from
    /// the store.
    pub(in super::super) async fn traffic(&self) -> Result<TrafficRecords, AdminError> {
        let mut drains: BTreeMap<ClusterName, Drains> =
            self.list_records(&Drains::copies()).await?;
        let key = Drains::key().to_string();
        if let Some(record) = self.store.get(&key).await? {
            drains.insert(
                self.config.cluster().clone(),
                Drains::decode(&key, &record.value)?,
            );
        }

        let key = ClientTraffic::key().to_string();
        let clients = self.store.get(&key).await?;
        let clients = clients
            .map(|record| ClientTraffic::decode(&key, &record.value))
            .transpose()?;
        Ok(TrafficRecords {
            drains,
            clients: clients.unwrap_or_default(),
        })
    }
}

/// Returns what is fully or partly drained in a cluster: the cluster itself, its nodes or its
/// services.
pub(in super::super) fn drain_status(
    cluster: &ClusterName,
    drains: &Drains,
    only_here: bool,
    now: i64,
) -> impl Iterator<Item = DrainStatus> {
    parts(cluster, drains, only_here, now).map(|(_, status)| status)
}

/// Returns the status of each drain target (the cluster, a node or a service) that is not fully in
/// service at `now`, in Unix milliseconds. `only_here` marks drains that only apply to local
/// clients.
fn parts(
    cluster: &ClusterName,
    drains: &Drains,
    only_here: bool,
    now: i64,
) -> impl Iterator<Item = (DrainedPart, DrainStatus)> {
    // A ramp gradually changes the fraction of its normal traffic that a target receives. Skip the
    // targets that receive all of their traffic both now and at the end of the ramp.
    let drained_parts = drains
        .parts()
        .filter(move |(_, ramp)| ramp.at(now) != Ramp::ALL || ramp.to != Ramp::ALL);

    drained_parts.map(move |(part, ramp)| {
        let DrainNote {
            author,
            reason,
            since,
            ..
        } = drains.notes.get(&part).cloned().unwrap_or_default();
        let (node, service) = match &part {
            DrainedPart::Cluster => Default::default(),
            DrainedPart::Node(node) => (node.to_string(), String::new()),
            DrainedPart::Service(service) => (String::new(), service.to_string()),
        };

        let status = DrainStatus {
            cluster: cluster.to_string(),
            node,
            service,
            share: ramp.at(now),
            target: ramp.to,
            complete_millis: complete_millis(ramp, now),
            only_here,
            author,
            reason,
            since_millis: since,
            effect: None,
        };
        (part, status)
    })
}

/// Returns the Unix time in milliseconds at which a gradual traffic shift ends, or 0 if it has
/// already ended.
const fn complete_millis(ramp: &Ramp, now: i64) -> i64 {
    if ramp.end > now { ramp.end } else { 0 }
}
