//! What has become of the connections to a service, for the tables of `status`, `services` and `top`.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::{GetStatusResponse, ServiceHealth};
use landbridge_output::{Tone, escaped};
use serde::Serialize;

use crate::terminal::cells::list;

/// The sum of what the clients of some clusters have seen in the last ten seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Health {
    /// By the cluster of the backend.
    pub(crate) accepted: BTreeMap<String, u64>,
    refused: u64,
    unanswered: u64,
    stalled: u64,
    failed: u64,
    server_errors: u64,
    /// By the cluster of the backend.
    pub(crate) open: BTreeMap<String, u64>,
    /// Addresses by cluster.
    pub(crate) ejected: BTreeMap<String, BTreeSet<String>>,
}

impl Health {
    pub(crate) fn by_service(clusters: &[GetStatusResponse]) -> BTreeMap<String, Self> {
        let mut all: BTreeMap<&String, Vec<&ServiceHealth>> = BTreeMap::new();
        for service in clusters.iter().flat_map(|cluster| &cluster.service_health) {
            all.entry(&service.service).or_default().push(service);
        }
        all.into_iter()
            .map(|(name, views)| (name.clone(), Self::of(views)))
            .collect()
    }

    pub(crate) fn of<'a>(views: impl IntoIterator<Item = &'a ServiceHealth>) -> Self {
        let mut sum = Self::default();
        for view in views {
            for (sums, counts) in [
                (&mut sum.accepted, &view.accepted),
                (&mut sum.open, &view.open),
            ] {
                for (cluster, count) in counts {
                    *sums.entry(cluster.clone()).or_default() += count;
                }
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

    /// The share of connections that have failed or stalled. Only zero is rounded to 0 %.
    pub(crate) fn failed_share(&self) -> String {
        let accepted = self.accepted.values().sum::<u64>().max(self.stalled);
        let bad = self.failed + self.stalled;
        let all = self.failed + accepted;

        match bad {
            _ if all == 0 => "-".to_owned(),
            0 => "0 %".to_owned(),
            _ => Tone::Bad.paint(format!("{} %", (bad * 100).div_ceil(all))),
        }
    }

    /// Such as `12 refused, 3 unanswered`.
    pub(crate) fn bad_tries(&self) -> String {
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

    /// Such as `2 in b`.
    pub(crate) fn ejected_cell(&self) -> String {
        list(self.ejected.iter().map(|(cluster, backends)| {
            Tone::Warning.paint(format!("{} in {}", backends.len(), escaped(cluster)))
        }))
    }

    pub(crate) fn open_cell(&self) -> String {
        self.open.values().sum::<u64>().to_string()
    }
}
