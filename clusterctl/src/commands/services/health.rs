//! Connection outcomes per service, for the tables of `status`, `services` and `top`.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::{GetStatusResponse, ServiceHealth};
use landbridge_output::{Tone, escaped};
use serde::Serialize;

use crate::terminal::cells::list;

/// The connection outcomes of one service in the last ten seconds, summed over client clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Health {
    /// The number of accepted connections, keyed by the cluster of the backend.
    pub(crate) accepted: BTreeMap<String, u64>,
    refused: u64,
    unanswered: u64,
    stalled: u64,
    failed: u64,
    server_errors: u64,
    /// The number of open connections, keyed by the cluster of the backend.
    pub(crate) open: BTreeMap<String, u64>,
    /// The addresses of ejected backends, by cluster.
    pub(crate) ejected: BTreeMap<String, BTreeSet<String>>,
}

impl Health {
    pub(crate) fn by_service(clusters: &[GetStatusResponse]) -> BTreeMap<String, Self> {
        let mut views_by_service: BTreeMap<&String, Vec<&ServiceHealth>> = BTreeMap::new();
        for service in clusters.iter().flat_map(|cluster| &cluster.service_health) {
            views_by_service
                .entry(&service.service)
                .or_default()
                .push(service);
        }
        views_by_service
            .into_iter()
            .map(|(name, views)| (name.clone(), Self::of(views)))
            .collect()
    }

    pub(crate) fn of<'a>(views: impl IntoIterator<Item = &'a ServiceHealth>) -> Self {
        let mut sum = Self::default();
        for view in views {
            for (cluster, count) in &view.accepted {
                *sum.accepted.entry(cluster.clone()).or_default() += count;
            }
            for (cluster, count) in &view.open {
                *sum.open.entry(cluster.clone()).or_default() += count;
            }

            sum.refused += view.refused;
            sum.unanswered += view.unanswered;
            sum.stalled += view.stalled;
            sum.failed += view.failed;
            sum.server_errors += view.server_errors;
            for backend in &view.ejected {
                sum.ejected
                    .entry(backend.cluster.clone())
                    .or_default()
                    .insert(backend.address.clone());
            }
        }
        sum
    }

    /// Formats the percentage of failed or stalled connections, rounded up so that 0 % means none.
    pub(crate) fn failed_share(&self) -> String {
        let accepted = self.accepted.values().sum::<u64>().max(self.stalled);
        let bad_count = self.failed + self.stalled;
        let total_count = self.failed + accepted;

        match bad_count {
            _ if total_count == 0 => "-".to_owned(),
            0 => "0 %".to_owned(),
            _ => Tone::Bad.paint(format!("{} %", (bad_count * 100).div_ceil(total_count))),
        }
    }

    /// Formats the failed connection attempts by cause, such as `12 refused, 3 unanswered`.
    pub(crate) fn failed_attempts(&self) -> String {
        let kinds = [
            (self.refused, "refused"),
            (self.unanswered, "unanswered"),
            (self.stalled, "stalled"),
            (self.server_errors, "server errors"),
        ];
        list(
            kinds
                .into_iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, kind)| format!("{count} {kind}")),
        )
    }

    /// Formats the number of ejected backends per cluster, such as `2 in b`.
    pub(crate) fn ejected_cell(&self) -> String {
        list(self.ejected.iter().map(|(cluster, backends)| {
            Tone::Warning.paint(format!("{} in {}", backends.len(), escaped(cluster)))
        }))
    }

    pub(crate) fn open_cell(&self) -> String {
        self.open.values().sum::<u64>().to_string()
    }
}
