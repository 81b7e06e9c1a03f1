//! The outcomes of connections to services, summed over all nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use landbridge_api::admin::{EjectedBackend, ServiceHealth};
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{
    ClusterName, ConnectErrors, Ejection, Failover, NamespacedName, NodeReport, ObjectName,
    ServiceReport,
};

use super::snapshot::StatusSnapshot;

fn sums(reports: &BTreeMap<ObjectName, NodeReport>) -> BTreeMap<&NamespacedName, ServiceReport> {
    let add = |sum: &mut BTreeMap<ClusterName, u64>, counts: &BTreeMap<ClusterName, u64>| {
        for (cluster, count) in counts {
            let sum = sum.entry(cluster.clone()).or_default();
            *sum = sum.saturating_add(*count);
        }
    };

    let mut sums: BTreeMap<_, ServiceReport> = BTreeMap::new();
    for (name, report) in reports.values().flat_map(|report| &report.services) {
        let sum = sums.entry(name).or_default();
        add(&mut sum.accepted, &report.accepted);
        add(&mut sum.open, &report.open);
        sum.errors += report.errors;
        sum.has_too_many_errors |= report.has_too_many_errors;
        sum.ejected.extend(report.ejected.clone());
    }
    sums
}

/// Returns each service's connection counts, errors and ejected backends, summed over all nodes.
pub(super) fn service_health(reports: &BTreeMap<ObjectName, NodeReport>) -> Vec<ServiceHealth> {
    let by_name = |counts: BTreeMap<ClusterName, u64>| -> HashMap<_, _> {
        counts
            .into_iter()
            .map(|(cluster, count)| (cluster.to_string(), count))
            .collect()
    };

    let health = sums(reports).into_iter().map(|(name, sum)| {
        let ConnectErrors {
            refused,
            unanswered,
            stalled,
            failed,
            server_errors,
        } = sum.errors;
        let ejected = sum
            .ejected
            .into_iter()
            .map(|(address, ejection)| EjectedBackend {
                address: address.to_string(),
                cluster: ejection.cluster.to_string(),
                cause: ejection.cause.text().to_owned(),
            });
        ServiceHealth {
            service: name.to_string(),
            accepted: by_name(sum.accepted),
            refused,
            unanswered,
            stalled,
            failed,
            server_errors,
            failing: sum.has_too_many_errors,
            open: by_name(sum.open),
            ejected: ejected.collect(),
        }
    });
    health.collect()
}

/// Reports the services that have too many connection errors or have ejected backends.
pub(super) fn problems(reports: &BTreeMap<ObjectName, NodeReport>, problems: &mut Vec<Problem>) {
    for (name, sum) in sums(reports) {
        if sum.has_too_many_errors {
            let effect = describe_effect(&sum);
            let cause = describe_cause(&sum.errors);
            problems.push(Problem::new(
                &checks::SERVICE_ERRORS,
                format!("service {name}: {effect} within 10 s; {cause}"),
            ));
        }

        if let Some((address, ejection)) = sum.ejected.first_key_value() {
            let Ejection {
                cluster,
                cause,
                is_udp,
            } = ejection;
            let protocol = if *is_udp { " (UDP)" } else { "" };
            let more = match sum.ejected.len() - 1 {
                0 => String::new(),
                1 => ", as is 1 other backend".to_owned(),
                others => format!(", as are {others} other backends"),
            };
            let text = format!(
                "service {name}: backend {address}{protocol} in cluster {cluster} {} and is ejected{more}",
                cause.text()
            );
            problems.push(Problem::new(&checks::EJECTED, text));
        }
    }
}

/// Describes, for a status message, how many connections to a service have failed or stalled from
/// the clients' point of view.
fn describe_effect(report: &ServiceReport) -> String {
    let errors = &report.errors;
    let accepted = report
        .accepted
        .values()
        .fold(0, |sum: u64, count| sum.saturating_add(*count));
    let all = errors.failed.saturating_add(accepted.max(errors.stalled));

    match errors.failed.saturating_add(errors.stalled) {
        0 => "retries saved all connections".to_owned(),
        failed => format!("{failed} of {all} connections failed"),
    }
}

fn describe_cause(errors: &ConnectErrors) -> String {
    let mut causes = Vec::new();
    if errors.refused > 0 || errors.unanswered > 0 {
        causes.push(format!(
            "{} attempts were refused and {} not answered",
            errors.refused, errors.unanswered
        ));
    }
    if errors.stalled > 0 {
        causes.push(format!(
            "backends accepted {} connections but did not respond",
            errors.stalled
        ));
    }
    if errors.server_errors > 0 {
        causes.push("backends closed connections or answered with errors".to_owned());
    }

    if causes.is_empty() {
        "it had no backend, or was at its max-connections or max-requests, or its clients had no certificate for mTLS".to_owned()
    } else {
        causes.join("; ")
    }
}

/// Warns about unknown cluster names in failover orders and weights. These are only warnings,
/// because the clusters may be connected later.
pub(super) fn unknown_clusters(snapshot: &StatusSnapshot) -> Vec<String> {
    const MAX_WARNINGS: usize = 20;
    if snapshot.peers.is_empty() {
        return Vec::new();
    }

    let is_known =
        |name: &ClusterName| *name == snapshot.cluster || snapshot.peers.contains_key(name);
    let global_services = snapshot
        .services
        .iter()
        .filter(|(_, service)| service.global);

    let mut warnings = Vec::new();
    for (name, service) in global_services {
        let balance = &service.balance;
        let unknown_names: BTreeSet<&str> = balance
            .failover
            .order
            .iter()
            .filter(|cluster| cluster.as_str() != Failover::LOCAL)
            .chain(balance.weights.keys())
            .filter(|cluster| !is_known(cluster))
            .map(ClusterName::as_str)
            .collect();
        if unknown_names.is_empty() {
            continue;
        }

        let unknown_names = unknown_names.into_iter().collect::<Vec<_>>().join(", ");
        let warning = format!(
            "the order or the weights of service {name} name {unknown_names}, but no such cluster is connected"
        );
        warnings.push(warning);
        if warnings.len() == MAX_WARNINGS {
            break;
        }
    }
    warnings
}
