//! One line for each pair of connected clusters: the path of pods, and that of records.

use std::collections::BTreeMap;

use landbridge_api::admin::{GetStatusResponse, LinkStatus};
use landbridge_output::{Tone, escaped, table};

use crate::terminal::cells::{encryption, millis};

/// With more pairs, only those with a problem get a line, and only so many of them.
const MAX_ROWS: usize = 15;

/// What both clusters of a pair say.
#[derive(Default)]
struct Pair<'a> {
    /// The paths of both directions together.
    link: LinkStatus,
    directions: Vec<&'a LinkStatus>,
    /// Such as "a cannot read b".
    store_problems: Vec<String>,
}

impl<'a> Pair<'a> {
    fn add(&mut self, other: &'a LinkStatus) {
        self.directions.push(other);
        let link = &mut self.link;
        let counts = [
            &mut link.paths,
            &mut link.unreachable,
            &mut link.lossy,
            &mut link.slow,
            &mut link.unproven,
        ];
        for (sum, count) in counts.into_iter().zip([
            other.paths,
            other.unreachable,
            other.lossy,
            other.slow,
            other.unproven,
        ]) {
            *sum = sum.saturating_add(count);
        }
        link.loss_percent = link.loss_percent.max(other.loss_percent);
        link.round_trip_micros = link.round_trip_micros.max(other.round_trip_micros);
        link.mtu = [link.mtu, other.mtu]
            .into_iter()
            .filter(|mtu| *mtu > 0)
            .min()
            .unwrap_or_default();
    }

    /// Describes the paths that new connections avoid. `None` if all are good.
    fn bad_paths(&self) -> Option<String> {
        let LinkStatus {
            paths,
            unreachable,
            lossy,
            slow,
            unproven,
            mtu,
            ..
        } = self.link;
        let kinds = [
            (unreachable, "down"),
            (lossy, "lossy"),
            (slow, "slow"),
            (unproven, "being tested"),
        ];
        let clauses = kinds
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, kind)| {
                if count == paths {
                    kind.to_owned()
                } else {
                    format!("{count} of {paths} paths {kind}")
                }
            });
        clauses
            .chain((mtu > 0).then(|| format!("MTU {mtu}")))
            .reduce(|all, clause| format!("{all}, {clause}"))
    }

    fn row(&self, [one, other]: [&str; 2]) -> [String; 6] {
        let good = if self.link.paths == 0 {
            "unknown".to_owned()
        } else {
            Tone::Good.paint("ok")
        };
        let stores = self.store_problems.join(", ");
        [
            escaped(&format!("{one} - {other}")),
            self.bad_paths().map_or(good, |text| Tone::Bad.paint(text)),
            millis(self.link.round_trip_micros),
            if self.link.round_trip_micros == 0 {
                "-".to_owned()
            } else {
                format!("{} %", self.link.loss_percent)
            },
            if stores.is_empty() {
                Tone::Good.paint("synced")
            } else {
                Tone::Bad.paint(escaped(&stores))
            },
            encryption(self.directions.iter().copied()),
        ]
    }
}

/// Returns the table; nothing without connected clusters.
pub(super) fn pair_table(clusters: &[GetStatusResponse]) -> String {
    let mut pairs: BTreeMap<[&str; 2], Pair<'_>> = BTreeMap::new();
    for cluster in clusters {
        let links: BTreeMap<_, _> = cluster
            .links
            .iter()
            .map(|link| (&link.cluster, link))
            .collect();
        for peer in &cluster.peers {
            let mut names = [cluster.cluster.as_str(), peer.name.as_str()];
            names.sort_unstable();
            let pair = pairs.entry(names).or_default();
            if let Some(link) = links.get(&peer.name) {
                pair.add(link);
            }
            match peer.state.as_str() {
                "synced" => {}
                "unreachable" => {
                    pair.store_problems
                        .push(format!("{} cannot read {}", cluster.cluster, peer.name));
                }
                state => pair
                    .store_problems
                    .push(format!("{} is {state}", cluster.cluster)),
            }
        }
    }
    let is_shown = |pair: &Pair<'_>| {
        pairs.len() <= MAX_ROWS || pair.bad_paths().is_some() || !pair.store_problems.is_empty()
    };
    let shown: Vec<_> = pairs.iter().filter(|(_, pair)| is_shown(pair)).collect();
    let rows: Vec<_> = shown
        .iter()
        .take(MAX_ROWS)
        .map(|(names, pair)| pair.row(**names))
        .collect();
    let mut lines = Vec::from_iter((!rows.is_empty()).then(|| {
        table(
            &[
                "CLUSTERS",
                "PODS' PATH",
                "ROUND TRIP",
                "LOSS",
                "RECORDS",
                "ENCRYPTION",
            ],
            &rows,
        )
    }));
    lines.extend((shown.len() > rows.len()).then(|| {
        format!(
            "{} more pairs of clusters have problems",
            shown.len() - rows.len()
        )
    }));
    lines.extend(
        (pairs.len() > shown.len())
            .then(|| format!("{} pairs of clusters are ok", pairs.len() - shown.len())),
    );
    lines.join("\n")
}
