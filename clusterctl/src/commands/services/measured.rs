//! `clusterctl services weight --watch`: compares the measured distribution of connections across
//! clusters with the configured weights.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use futures_util::StreamExt;
use landbridge_api::traffic::{WatchRequest, WatchResponse};
use landbridge_flows::{merged_traffic, reason};
use landbridge_output::{Mark, escaped_lines, print_line};

use super::shares;
use crate::client::admin::relay_metadata;
use crate::client::mesh::Mesh;
use crate::client::traffic::by_service;

/// The number of recent traffic reports whose connection counts are summed. They cover 10 seconds.
const INTERVALS: usize = 5;
/// The minimum number of connections for their measured distribution across clusters to be
/// meaningful.
const MIN_CONNECTIONS: u64 = 50;
/// The largest accepted difference between the measured and the configured percentage of
/// connections for a cluster, in percentage points.
const TOLERANCE: u64 = 5;

/// A sliding window with a service's connection counts from the most recent traffic reports.
#[derive(Debug, Default)]
struct Window(VecDeque<Interval>);

#[derive(Debug)]
struct Interval {
    length: Duration,
    /// The number of new connections, keyed by the cluster of the backend.
    connections: BTreeMap<String, u64>,
}

impl Window {
    fn add(&mut self, length: Duration, connections: BTreeMap<String, u64>) {
        self.0.push_back(Interval {
            length,
            connections,
        });
        if self.0.len() > INTERVALS {
            self.0.pop_front();
        }
    }

    fn sum(&self) -> BTreeMap<String, u64> {
        let mut sum = BTreeMap::new();
        for (cluster, connections) in self.0.iter().flat_map(|interval| &interval.connections) {
            *sum.entry(cluster.clone()).or_default() += connections;
        }
        sum
    }

    fn seconds(&self) -> u64 {
        self.0
            .iter()
            .map(|interval| interval.length)
            .sum::<Duration>()
            .as_secs()
    }
}

/// Prints how a service's new connections are distributed across clusters. Returns once the gradual
/// weight change has ended at `ramp_end` and the measured distribution matches the weights.
pub(super) async fn watch(
    mesh: &Mesh,
    service: &str,
    weights: &BTreeMap<String, u32>,
    ramp_end: SystemTime,
) -> anyhow::Result<()> {
    let metadata = relay_metadata(mesh.members.len());
    let servers: Vec<_> = mesh
        .members
        .iter()
        .map(|member| member.cluster.flow_server())
        .collect();
    let request = WatchRequest {
        service: service.to_owned(),
        history_millis: 0,
    };
    let mut traffic = pin!(merged_traffic(
        Arc::new(move || servers.clone()),
        request,
        metadata
    ));

    let mut window = Window::default();
    while let Some(response) = traffic.next().await {
        let response: WatchResponse = match response {
            Ok(response) => response,
            Err(status) => bail!("{}", escaped_lines(&reason(&status))),
        };
        let measured = by_service(&response).remove(service).unwrap_or_default();
        window.add(
            Duration::from_millis(response.interval_millis.into()),
            measured.connections,
        );

        let connections_by_cluster = window.sum();
        let seconds = window.seconds();
        let total: u64 = connections_by_cluster.values().sum();
        if total == 0 {
            print_line(format_args!(
                "  no new connections within the last {seconds} s"
            ))?;
            continue;
        }

        let is_done =
            SystemTime::now() >= ramp_end && matches_weights(&connections_by_cluster, weights);
        let mark = if is_done {
            Mark::Good.to_string()
        } else {
            " ".to_owned()
        };
        print_line(format_args!(
            "{mark} {total} connections within the last {seconds} s: {}",
            shares(&connections_by_cluster)
        ))?;
        if is_done {
            break;
        }
    }
    Ok(())
}

/// Returns whether enough connections were measured, and each cluster's percentage of them is
/// close to its configured weight.
fn matches_weights(connections: &BTreeMap<String, u64>, weights: &BTreeMap<String, u32>) -> bool {
    let total: u64 = connections.values().sum();
    let total_weight: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
    let is_close = |cluster: &String| {
        let measured_percent =
            connections.get(cluster).copied().unwrap_or_default() * 100 / total.max(1);
        let target_percent = u64::from(weights.get(cluster).copied().unwrap_or_default()) * 100
            / total_weight.max(1);
        measured_percent.abs_diff(target_percent) <= TOLERANCE
    };
    total >= MIN_CONNECTIONS && connections.keys().chain(weights.keys()).all(is_close)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts<T: Copy>(counts: &[(&str, T)]) -> BTreeMap<String, T> {
        counts
            .iter()
            .map(|(cluster, count)| ((*cluster).to_owned(), *count))
            .collect()
    }

    #[test]
    fn the_split_has_to_follow_from_the_weights() {
        let weights = counts(&[("a", 90), ("b", 10)]);
        for (connections, expected) in [
            (counts(&[("a", 86), ("b", 14)]), true),
            (counts(&[("a", 100)]), false),
            (counts(&[("a", 9), ("b", 1)]), false),
            (counts(&[("a", 80), ("b", 10), ("c", 10)]), false),
        ] {
            assert_eq!(
                matches_weights(&connections, &weights),
                expected,
                "{connections:?}"
            );
        }
    }

    #[test]
    fn old_intervals_are_forgotten() {
        let mut window = Window::default();
        (0..20).for_each(|_| window.add(Duration::from_secs(2), counts(&[("a", 1)])));
        assert_eq!((window.sum(), window.seconds()), (counts(&[("a", 5)]), 10));
    }
}
