//! The link table: the state of pod traffic and store replication for each pair of clusters.

use std::collections::BTreeMap;

use landbridge_api::admin::{GetStatusResponse, LinkStatus};
use landbridge_output::{Tone, escaped, table};

use crate::terminal::cells::{encryption, millis, route};

/// The maximum number of rows in the table of cluster pairs. If there are more pairs, only the
/// pairs that have a problem are listed.
const MAX_ROWS: usize = 15;

/// The combined status that two connected clusters report about each other.
#[derive(Default)]
struct Pair<'a> {
    /// The status of the node-to-node paths between the two clusters, combined for both directions.
    link: LinkStatus,
    directions: Vec<&'a LinkStatus>,
    /// Store replication problems, such as "a cannot read b".
    store_problems: Vec<String>,
}

impl<'a> Pair<'a> {
    fn add(&mut self, other: &'a LinkStatus) {
        self.directions.push(other);

        let link = &mut self.link;
        link.paths = link.paths.saturating_add(other.paths);
        link.unreachable = link.unreachable.saturating_add(other.unreachable);
        link.lossy = link.lossy.saturating_add(other.lossy);
        link.slow = link.slow.saturating_add(other.slow);
        link.unproven = link.unproven.saturating_add(other.unproven);
        link.loss_percent = link.loss_percent.max(other.loss_percent);
        link.round_trip_micros = link.round_trip_micros.max(other.round_trip_micros);
        link.mtu = [link.mtu, other.mtu]
            .into_iter()
            .filter(|mtu| *mtu > 0)
            .min()
            .unwrap_or_default();
    }

    /// Describes the faulty node-to-node paths that new connections avoid. Returns `None` if all
    /// paths are healthy.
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

        let mut clauses = Vec::new();
        for (count, kind) in kinds {
            if count == 0 {
                continue;
            }
            clauses.push(if count == paths {
                kind.to_owned()
            } else {
                format!("{count} of {paths} paths {kind}")
            });
        }
        if mtu > 0 {
            clauses.push(format!("MTU {mtu}"));
        }

        if clauses.is_empty() {
            None
        } else {
            Some(clauses.join(", "))
        }
    }

    fn is_forwarded(&self) -> bool {
        self.directions.iter().any(|link| link.forwarding.is_some())
    }

    fn row(&self, cluster_names: [&str; 2], has_route: bool) -> Vec<String> {
        let healthy_text = if self.link.paths == 0 {
            "unknown".to_owned()
        } else {
            Tone::Good.paint("ok")
        };
        let store_problems = self.store_problems.join(", ");

        let mut row = vec![
            escaped(&cluster_names.join(" - ")),
            self.bad_paths()
                .map_or(healthy_text, |text| Tone::Bad.paint(text)),
            millis(self.link.round_trip_micros),
            if self.link.round_trip_micros == 0 {
                "-".to_owned()
            } else {
                format!("{} %", self.link.loss_percent)
            },
            if store_problems.is_empty() {
                Tone::Good.paint("synced")
            } else {
                Tone::Bad.paint(escaped(&store_problems))
            },
            encryption(self.directions.iter().copied()),
        ];
        row.extend(has_route.then(|| route(self.directions.iter().copied())));
        row
    }
}

/// Merges what connected clusters report about each other, keyed by their two names in sorted order.
fn cluster_pairs(clusters: &[GetStatusResponse]) -> BTreeMap<[&str; 2], Pair<'_>> {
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
    pairs
}

/// Renders a table with one row per pair of connected clusters. In a large mesh, healthy pairs are
/// only counted. Returns an empty string if no clusters are connected.
pub(super) fn pair_table(clusters: &[GetStatusResponse]) -> String {
    let pairs = cluster_pairs(clusters);
    let is_shown = |pair: &Pair<'_>| {
        pairs.len() <= MAX_ROWS || pair.bad_paths().is_some() || !pair.store_problems.is_empty()
    };
    let shown_pairs: Vec<_> = pairs.iter().filter(|(_, pair)| is_shown(pair)).collect();

    // The route is the same for all pairs unless there are border nodes or transit clusters.
    let has_routes = pairs.values().any(Pair::is_forwarded);
    let mut header = vec![
        "CLUSTERS",
        "PODS' PATH",
        "ROUND TRIP",
        "LOSS",
        "RECORDS",
        "ENCRYPTION",
    ];
    header.extend(has_routes.then_some("ROUTE"));

    let rows: Vec<_> = shown_pairs
        .iter()
        .take(MAX_ROWS)
        .map(|(names, pair)| pair.row(**names, has_routes))
        .collect();

    let mut lines = Vec::new();
    if !rows.is_empty() {
        lines.push(table(&header, &rows));
    }
    if shown_pairs.len() > rows.len() {
        lines.push(format!(
            "{} more pairs of clusters have problems",
            shown_pairs.len() - rows.len()
        ));
    }
    if pairs.len() > shown_pairs.len() {
        lines.push(format!(
            "{} pairs of clusters are ok",
            pairs.len() - shown_pairs.len()
        ));
    }
    lines.join("\n")
}
