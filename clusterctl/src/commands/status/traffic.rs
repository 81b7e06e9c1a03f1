//! Drains, weights and failovers in the tables of `clusterctl status`.

use std::collections::{BTreeMap, HashMap};

use landbridge_api::admin::{DrainStatus, FailoverStatus, GetStatusResponse, WeightStatus};
use landbridge_output::escaped;

use crate::commands::drain::{Part, time_until, undo_of};
use crate::commands::services::shares;

/// The whole share of a cluster, in the unit of the admin API.
const ALL: u32 = 1000;
/// Drains that the table shows for each cluster.
const MAX_DRAINS: usize = 20;

/// Returns the drains that a cluster has to report: its own, and those of clusters that are not in the status.
pub(super) fn drain_rows(clusters: &[GetStatusResponse], cluster: &GetStatusResponse) -> Vec<[String; 4]> {
    let is_reported = |name: &str| clusters.iter().any(|cluster| cluster.cluster == name);
    let mut drains = cluster
        .drains
        .iter()
        .filter(|drain| drain.only_here || drain.cluster == cluster.cluster || !is_reported(&drain.cluster));
    let row = |drain: &DrainStatus| {
        let clients = if drain.only_here {
            format!("cluster {}", escaped(&cluster.cluster))
        } else {
            "all clusters".to_owned()
        };
        [Part::of(drain).to_string(), connections(drain), clients, undo_of(drain, &cluster.cluster)]
    };
    let mut rows: Vec<_> = drains.by_ref().take(MAX_DRAINS).map(row).collect();
    if let more @ 1.. = drains.count() {
        let command = format!("clusterctl status {} -o yaml", escaped(&cluster.cluster));
        rows.push([format!("and {more} more"), String::new(), String::new(), command]);
    }
    rows
}

fn connections(drain: &DrainStatus) -> String {
    let share = |share: u32| match share {
        0 => "none".to_owned(),
        ALL => "all".to_owned(),
        share => format!("{} %", share / 10),
    };
    match time_until(drain.complete_millis) {
        None => share(drain.target),
        Some(left) => {
            format!("{}, {} in {}", share(drain.share), share(drain.target), humantime::format_duration(left))
        }
    }
}

pub(super) fn weight_rows(cluster: &GetStatusResponse) -> Vec<[String; 3]> {
    let row = |weights: &WeightStatus| {
        let (now, target) = (shares(&sorted(&weights.shares)), shares(&sorted(&weights.targets)));
        let text = match time_until(weights.complete_millis) {
            None => target,
            Some(left) => format!("{now}; {target} in {}", humantime::format_duration(left)),
        };
        [escaped(&cluster.cluster), escaped(&weights.service), text]
    };
    cluster.weights.iter().map(row).collect()
}

/// Returns the services whose preferred clusters do not get all connections.
pub(super) fn failover_rows(cluster: &GetStatusResponse) -> Vec<[String; 4]> {
    let row = |failover: &FailoverStatus| {
        let FailoverStatus { service, shares: found, reason, nodes, all_nodes } = failover;
        let name = escaped(&cluster.cluster);
        let clients =
            if nodes == all_nodes { name } else { format!("{name}, on {nodes} of {all_nodes} nodes") };
        [clients, escaped(service), shares(&sorted(found)), escaped(reason)]
    };
    cluster.failovers.iter().map(row).collect()
}

fn sorted(shares: &HashMap<String, u32>) -> BTreeMap<String, u32> {
    shares.iter().map(|(name, share)| (name.clone(), *share)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_has_its_shares_and_the_reason() {
        let failover = FailoverStatus {
            service: "shop/cart".to_owned(),
            shares: [("b", 286), ("a", 714)].map(|(name, share)| (name.to_owned(), share)).into(),
            reason: "2 of 4 backends in a are healthy, below 70 %".to_owned(),
            nodes: 1,
            all_nodes: 2,
        };
        let cluster = "a".to_owned();
        let status = GetStatusResponse { cluster, failovers: vec![failover], ..GetStatusResponse::default() };
        let [clients, service, shares, _] = &failover_rows(&status)[0];
        assert_eq!([clients, service, shares], ["a, on 1 of 2 nodes", "shop/cart", "a 71 %, b 29 %"]);
    }

    #[test]
    fn a_drain_is_reported_once() {
        let drain = DrainStatus { cluster: "b".to_owned(), ..DrainStatus::default() };
        let status = |cluster: &str| GetStatusResponse {
            cluster: cluster.to_owned(),
            drains: vec![drain.clone()],
            ..GetStatusResponse::default()
        };
        let both = [status("a"), status("b")];
        assert!(drain_rows(&both, &both[0]).is_empty());
        let expected = ["cluster b", "none", "all clusters", "clusterctl undrain b"].map(str::to_owned);
        assert_eq!(drain_rows(&both, &both[1]), std::slice::from_ref(&expected));
        assert_eq!(drain_rows(&both[..1], &both[0]), [expected]);
        let many = GetStatusResponse { drains: vec![drain.clone(); 3000], ..status("a") };
        assert_eq!(drain_rows(&[], &many)[MAX_DRAINS][0], "and 2980 more");
    }
}
