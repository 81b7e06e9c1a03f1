//! Drains and weights in the status.

use std::collections::BTreeMap;

use landbridge_api::admin::{DrainStatus, WeightStatus};
use landbridge_kvstore_schema::{
    ClientTraffic, ClusterName, Drains, LandbridgeRecord, NamespacedName, Ramp, TrafficRecords,
};

use super::super::AdminContext;
use super::super::error::AdminError;

pub(super) fn drain_statuses(traffic: &TrafficRecords, now: i64) -> Vec<DrainStatus> {
    let published = traffic.drains.iter().flat_map(|(name, drains)| drain_status(name, drains, false, now));
    let here = traffic.clients.peers.iter().flat_map(|(name, drains)| drain_status(name, drains, true, now));
    published.chain(here).collect()
}

pub(super) fn weight_statuses(traffic: &TrafficRecords, now: i64) -> Vec<WeightStatus> {
    let status = |(service, weights): (&NamespacedName, &BTreeMap<ClusterName, Ramp>)| WeightStatus {
        service: service.to_string(),
        shares: weights.iter().map(|(name, ramp)| (name.to_string(), ramp.at(now))).collect(),
        targets: weights.iter().map(|(name, ramp)| (name.to_string(), ramp.to)).collect(),
        complete_millis: weights.values().map(|ramp| complete_millis(ramp, now)).max().unwrap_or_default(),
    };
    traffic.clients.weights.iter().map(status).collect()
}

impl AdminContext {
    /// Reads the records that say where operators have shifted traffic.
    pub(in super::super) async fn traffic(&self) -> Result<TrafficRecords, AdminError> {
        let mut drains: BTreeMap<ClusterName, Drains> = self.list_records(&Drains::copies()).await?;
        let key = Drains::key().to_string();
        if let Some(record) = self.store.get(&key).await? {
            drains.insert(self.config.cluster().clone(), Drains::decode(&key, &record.value)?);
        }
        let key = ClientTraffic::key().to_string();
        let clients = self.store.get(&key).await?;
        let clients = clients.map(|record| ClientTraffic::decode(&key, &record.value)).transpose()?;
        Ok(TrafficRecords { drains, clients: clients.unwrap_or_default() })
    }
}

/// Returns the parts of a cluster that are not completely in service.
pub(in super::super) fn drain_status(
    cluster: &ClusterName,
    drains: &Drains,
    only_here: bool,
    now: i64,
) -> impl Iterator<Item = DrainStatus> {
    let status = move |node: String, service: String, ramp: &Ramp| DrainStatus {
        cluster: cluster.to_string(),
        node,
        service,
        share: ramp.at(now),
        target: ramp.to,
        complete_millis: complete_millis(ramp, now),
        only_here,
    };
    let whole = drains.cluster.iter().map(move |ramp| status(String::new(), String::new(), ramp));
    let nodes = drains.nodes.iter().map(move |(node, ramp)| status(node.to_string(), String::new(), ramp));
    let services = drains.services.iter();
    let services = services.map(move |(service, ramp)| status(String::new(), service.to_string(), ramp));
    whole
        .chain(nodes)
        .chain(services)
        .filter(|status| (status.share, status.target) != (Ramp::ALL, Ramp::ALL))
}

/// When a ramp is complete, or 0 if it is.
const fn complete_millis(ramp: &Ramp, now: i64) -> i64 {
    if ramp.end > now { ramp.end } else { 0 }
}
