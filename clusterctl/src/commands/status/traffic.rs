//! Drains, weights and failovers in the tables of `clusterctl status`.

use std::collections::{BTreeMap, HashMap};
use std::time::SystemTime;

use landbridge_api::admin::{DrainStatus, FailoverStatus, GetStatusResponse, WeightStatus};
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_output::{Tone, escaped};

use crate::commands::drain::progress::{open_connections, resets};
use crate::commands::drain::{Part, time_until, undo_of};
use crate::commands::services::health::Health;
use crate::commands::services::shares;

/// The fraction of its usual new connections that an undrained cluster receives, in thousandths.
const FULL_SHARE: u32 = 1000;
/// The maximum number of drains or degraded services listed per cluster.
const MAX_ROWS: usize = 20;

/// Returns a table row for each traffic drain in the status of `cluster`. To avoid duplicates, a
/// drain that another cluster has published is omitted if that cluster's own status is in
/// `clusters`.
pub(super) fn drain_rows(
    clusters: &[GetStatusResponse],
    cluster: &GetStatusResponse,
) -> Vec<[String; 6]> {
    let is_reported = |name: &str| clusters.iter().any(|cluster| cluster.cluster == name);
    let mut drains = cluster.drains.iter().filter(|drain| {
        drain.only_here || drain.cluster == cluster.cluster || !is_reported(&drain.cluster)
    });

    let mut rows: Vec<_> = drains
        .by_ref()
        .take(MAX_ROWS)
        .map(|drain| drain_row(drain, &cluster.cluster))
        .collect();
    if let omitted_count @ 1.. = drains.count() {
        let command = format!("clusterctl status {} -o yaml", escaped(&cluster.cluster));
        rows.push([
            format!("and {omitted_count} more"),
            String::new(),
            String::new(),
            String::new(),
            String::new(),
            command,
        ]);
    }
    rows
}

/// Formats the table row of one drain: its target, new and open connections, affected clients,
/// author, and the command that undoes it.
fn drain_row(drain: &DrainStatus, reporting_cluster: &str) -> [String; 6] {
    let clients = if drain.only_here {
        format!("cluster {}", escaped(reporting_cluster))
    } else {
        "all clusters".to_owned()
    };
    let open = drain
        .effect
        .as_ref()
        .map_or_else(|| "-".to_owned(), open_connections);
    let open = match drain.effect.as_ref().and_then(resets) {
        Some(resets) => format!("{open}; {resets}"),
        None => open,
    };

    [
        Part::of(drain).to_string(),
        connections(drain),
        open,
        clients,
        note(drain),
        undo_of(drain, reporting_cluster),
    ]
}

/// Describes what percentage of its usual new connections the target of a drain still receives,
/// both now and at the end of a gradual drain.
fn connections(drain: &DrainStatus) -> String {
    let share = |share: u32| match share {
        0 => "none".to_owned(),
        FULL_SHARE => "all".to_owned(),
        share => format!("{} %", share / 10),
    };
    match time_until(drain.complete_millis) {
        None => match &drain.effect {
            Some(effect) if !effect.last_resort.is_empty() => {
                Tone::Bad.paint("some, as last resort")
            }
            Some(effect) if !effect.confirmed => Tone::Warning.paint("not confirmed"),
            _ => share(drain.target),
        },
        Some(time_left) => {
            format!(
                "{}, {} in {}",
                share(drain.share),
                share(drain.target),
                humantime::format_duration(time_left)
            )
        }
    }
}

/// Formats the author, age and reason of a drain, such as `ann@laptop, 5m ago: upgrade`.
fn note(drain: &DrainStatus) -> String {
    if drain.since_millis == 0 {
        return "-".to_owned();
    }

    let seconds = u64::try_from(unix_seconds(SystemTime::now()) - drain.since_millis / 1000)
        .unwrap_or_default();
    let age = [(86_400, "d"), (3600, "h"), (60, "m")]
        .into_iter()
        .find(|(unit, _)| seconds >= *unit);
    let age = age.map_or_else(
        || "just now".to_owned(),
        |(unit, name)| format!("{}{name} ago", seconds / unit),
    );

    let author = if drain.author.is_empty() {
        String::new()
    } else {
        format!("{}, ", drain.author)
    };
    let reason = if drain.reason.is_empty() {
        String::new()
    } else {
        format!(": {}", drain.reason)
    };
    escaped(&format!("{author}{age}{reason}"))
}

/// Returns a table row for each service with errors or ejected backends, including which clusters
/// accepted its recent connections.
pub(super) fn error_rows(cluster: &GetStatusResponse) -> Vec<[String; 6]> {
    let degraded_services = cluster
        .service_health
        .iter()
        .filter(|service| service.failing || !service.ejected.is_empty());
    let row = |service| {
        let health = Health::of([service]);
        [
            escaped(&cluster.cluster),
            escaped(&service.service),
            health.failed_share(),
            health.failed_attempts(),
            health.ejected_cell(),
            shares(&health.accepted),
        ]
    };
    degraded_services.take(MAX_ROWS).map(row).collect()
}

pub(super) fn weight_rows(cluster: &GetStatusResponse) -> Vec<[String; 3]> {
    let row = |weights: &WeightStatus| {
        let current_shares = shares(&sorted(&weights.shares));
        let target_shares = shares(&sorted(&weights.targets));
        let text = match time_until(weights.complete_millis) {
            None => target_shares,
            Some(time_left) => format!(
                "{current_shares}; {target_shares} in {}",
                humantime::format_duration(time_left)
            ),
        };
        [escaped(&cluster.cluster), escaped(&weights.service), text]
    };
    cluster.weights.iter().map(row).collect()
}

/// Returns a table row for each service that is failing over from its preferred clusters.
pub(super) fn failover_rows(cluster: &GetStatusResponse) -> Vec<[String; 4]> {
    let row = |failover: &FailoverStatus| {
        let FailoverStatus {
            service,
            shares: cluster_shares,
            reason,
            nodes,
            all_nodes,
        } = failover;
        let name = escaped(&cluster.cluster);
        let clients = if nodes == all_nodes {
            name
        } else {
            format!("{name}, on {nodes} of {all_nodes} nodes")
        };
        [
            clients,
            escaped(service),
            shares(&sorted(cluster_shares)),
            escaped(reason),
        ]
    };
    cluster.failovers.iter().map(row).collect()
}

fn sorted(shares: &HashMap<String, u32>) -> BTreeMap<String, u32> {
    shares
        .iter()
        .map(|(name, share)| (name.clone(), *share))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_has_its_shares_and_the_reason() {
        let failover = FailoverStatus {
            service: "shop/cart".to_owned(),
            shares: [("b", 286), ("a", 714)]
                .map(|(name, share)| (name.to_owned(), share))
                .into(),
            reason: "2 of 4 backends in a are healthy, below 70 %".to_owned(),
            nodes: 1,
            all_nodes: 2,
        };
        let cluster = "a".to_owned();
        let status = GetStatusResponse {
            cluster,
            failovers: vec![failover],
            ..GetStatusResponse::default()
        };
        let [clients, service, shares, _] = &failover_rows(&status)[0];
        assert_eq!(
            [clients, service, shares],
            ["a, on 1 of 2 nodes", "shop/cart", "a 71 %, b 29 %"]
        );
    }

    #[test]
    fn a_drain_is_reported_once() {
        let drain = DrainStatus {
            cluster: "b".to_owned(),
            ..DrainStatus::default()
        };
        let status = |cluster: &str| GetStatusResponse {
            cluster: cluster.to_owned(),
            drains: vec![drain.clone()],
            ..GetStatusResponse::default()
        };
        let both = [status("a"), status("b")];
        assert!(drain_rows(&both, &both[0]).is_empty());
        let expected = [
            "cluster b",
            "none",
            "-",
            "all clusters",
            "-",
            "clusterctl undrain b",
        ]
        .map(str::to_owned);
        assert_eq!(drain_rows(&both, &both[1]), std::slice::from_ref(&expected));
        assert_eq!(drain_rows(&both[..1], &both[0]), [expected]);
        let many = GetStatusResponse {
            drains: vec![drain.clone(); 3000],
            ..status("a")
        };
        assert_eq!(drain_rows(&[], &many)[MAX_ROWS][0], "and 2980 more");
    }
}
