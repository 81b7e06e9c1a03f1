//! Reports the services that are failing over, which means that agents send some of their
//! connections to clusters other than the preferred clusters.

use std::collections::BTreeMap;

use landbridge_api::admin::FailoverStatus;
use landbridge_kvstore_schema::{FailoverReport, NamespacedName, NodeReport, ObjectName};

use super::summary::count;

/// Returns the failover status of each service. If nodes disagree, the most frequent report wins.
pub(super) fn failovers(reports: &BTreeMap<ObjectName, NodeReport>) -> Vec<FailoverStatus> {
    let mut report_counts: BTreeMap<&NamespacedName, BTreeMap<&FailoverReport, usize>> =
        BTreeMap::new();
    for (service, failover) in reports.values().flat_map(|report| &report.failovers) {
        *report_counts
            .entry(service)
            .or_default()
            .entry(failover)
            .or_default() += 1;
    }

    let status = |(service, views): (&NamespacedName, BTreeMap<&FailoverReport, usize>)| {
        let (FailoverReport { shares, reason }, nodes) =
            views.into_iter().max_by_key(|(_, nodes)| *nodes)?;
        Some(FailoverStatus {
            service: service.to_string(),
            shares: shares
                .iter()
                .map(|(cluster, share)| (cluster.to_string(), *share))
                .collect(),
            reason: reason.clone(),
            nodes: count(nodes),
            all_nodes: count(reports.len()),
        })
    };
    report_counts.into_iter().filter_map(status).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_view_of_most_nodes_counts() {
        let cart = NamespacedName::new("shop", "cart").unwrap();
        let report = |reason: &str| {
            let failover = FailoverReport {
                reason: reason.to_owned(),
                ..FailoverReport::default()
            };
            NodeReport {
                failovers: [(cart.clone(), failover)].into(),
                ..NodeReport::default()
            }
        };
        let reports = [report("x"), report("y"), report("x"), NodeReport::default()];
        let reports = reports.into_iter().enumerate();
        let reports =
            reports.map(|(at, report)| (ObjectName::new(&format!("a{at}")).unwrap(), report));
        let found = failovers(&reports.collect());
        let [
            FailoverStatus {
                service,
                reason,
                nodes,
                all_nodes,
                ..
            },
        ] = &found[..]
        else {
            panic!("{found:?}")
        };
        assert_eq!(
            (service.as_str(), reason.as_str(), *nodes, *all_nodes),
            ("shop/cart", "x", 2, 4)
        );
    }
}
