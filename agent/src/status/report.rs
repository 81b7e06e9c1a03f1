//! Publishes the state of the node: to the metrics every second, and to the store when it has changed, for
//! clusterctl and the apiserver.
//!
//! - The report in the store has a lease, so that it expires when the agent is gone.
//! - Every agent writes reports, and every agent and apiserver reads them. Measurements such as
//!   round-trip times change constantly, so a report that differs only in measurements is delayed.
//!   The delay grows with the size of the report and of the cluster.
//! - In a large mesh, the store gets only a summary, and the apiserver asks for the rest when it
//!   needs it (`docs/decisions/0017-report-summaries.md`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join3;
use landbridge_bpf_loader::TrafficCounter;
use landbridge_bpf_maps::Direction;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient, LeaseKeeper};
use landbridge_kvstore_schema::{
    AppliedDrains, ClusterName, ConnectErrors, DatapathReport, DropCount, LandbridgeRecord,
    LinkFault, NodeReport,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::datapath::OpenDatapath;
use crate::datapath::faults::FaultClient;
use crate::datapath::view::{NodeView, QueryError, SyncStatus};
use crate::datapath::writer::DatapathStats;
use crate::node::{NodeContext, ReportSections};
use crate::status::map_pressure::MapPressure;

const INTERVAL: Duration = Duration::from_secs(1);
/// The average rate at which a node may write reports with state changes, in bytes per second.
const MAX_CHANGE_RATE: u32 = 20_000;
/// The average rate at which a node may write reports in which only measurements such as
/// round-trip times changed, in bytes per second.
const MAX_MEASUREMENT_RATE: u32 = 200;
/// The rate at which all nodes of a cluster together may write reports in which only measurements
/// such as round-trip times changed, in bytes per second.
const MAX_CLUSTER_MEASUREMENT_RATE: u32 = 1_000;
/// How long the node report remains in the store after the agent has crashed.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// How long to wait for the reconciler task to supply the datapath state for a node report.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the agent waits at shutdown for the store to revoke the node report's lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// The channel on which the latest report is offered to the metrics and to the apiserver.
pub(crate) struct ReportOutlet {
    /// The value is `None` while the node's state cannot be read.
    pub(crate) latest: watch::Sender<Option<NodeReport>>,
    /// Whether the apiserver can ask for the report. Without certificates, the agent's port is closed.
    pub(crate) is_served: bool,
}

pub(crate) struct Reporter {
    client: KvClient,
    cluster: ClusterName,
    key: String,
    view: NodeView,
    faults: FaultClient,
    sections: ReportSections,
    map_pressure: MapPressure,
    outlet: ReportOutlet,
    lease: Option<LeaseKeeper>,
    /// The last report in the store, and when it was written.
    written: Option<(NodeReport, Instant)>,
    /// The backend drains of each cluster that were in effect when the BPF maps were last in sync.
    drains: BTreeMap<ClusterName, AppliedDrains>,
    /// Whether the last write of the node report failed. Repeated failures are logged only once.
    is_failing: bool,
}

impl Reporter {
    /// Creates the publisher of the node report. The report includes only the sections that other
    /// agent components have registered before this call.
    pub(crate) fn new(
        node: &mut NodeContext<'_>,
        datapath: &OpenDatapath,
        map_pressure: MapPressure,
        outlet: ReportOutlet,
    ) -> Self {
        let local = &node.settings.local;

        Self {
            client: node.store.clone(),
            cluster: local.cluster.clone(),
            key: NodeReport::key(&local.node).to_string(),
            view: datapath.view.clone(),
            faults: datapath.faults.clone(),
            sections: std::mem::take(&mut node.report),
            map_pressure,
            outlet,
            lease: None,
            written: None,
            drains: BTreeMap::new(),
            is_failing: false,
        }
    }

    /// Returns a receiver for the latest node report, which is `None` while the node's state cannot
    /// be read.
    pub(crate) fn reports(&self) -> watch::Receiver<Option<NodeReport>> {
        self.outlet.latest.subscribe()
    }

    /// Publishes the node report until `stop` is cancelled, and then deletes the report from the
    /// store.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = lost(&mut self.lease) => {
                    self.lease = None;
                    self.written = None;
                }
                _ = ticks.tick() => tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    () = self.report() => {}
                },
            }
        }

        if let Some(lease) = self.lease.take() {
            // Ignore a failure to revoke the report's lease, because the lease expires by itself.
            let _ = timeout(REVOKE_TIMEOUT, lease.revoke()).await;
        }
    }

    /// Collects the node's current state into a report, and publishes it to the metrics and the
    /// store. If the state cannot be read, the previous report is withdrawn.
    async fn report(&mut self) {
        let queries = join3(
            self.view.datapath_stats(),
            self.faults.list(),
            self.view.applied_drains(),
        );
        let (mut stats, faults, drains) = match timeout(QUERY_TIMEOUT, queries).await {
            Ok((Ok(stats), Ok(faults), Ok(drains))) => (stats, faults, drains),
            // The agent is shutting down, so there is nothing to report.
            Ok((Err(QueryError::Stopping), ..) | (_, Err(_), _) | (.., Err(_))) => return,
            Ok((Err(error), ..)) => return self.withdraw(&chain(&error)),
            Err(_) => return self.withdraw("the reconciler does not respond"),
        };
        let unwritten = match self.map_pressure.update(&mut stats.maps).await {
            Ok(unwritten) => unwritten,
            Err(error) => return self.withdraw(&chain(&error)),
        };

        let faults = faults
            .into_iter()
            .filter_map(|active| Some(active.fault?.id))
            .collect();
        // While changes to the BPF maps are pending, it is unknown which backend drains are in
        // effect on this node. Keep reporting the last known drains in that case.
        if let Some(drains) = drains {
            self.drains = drains;
        }

        let mut report = datapath_report(&self.view.status(), stats);
        report.datapath.unwritten = unwritten;
        report.datapath.faults = faults;
        report.drains.clone_from(&self.drains);
        self.sections.fill_in(&mut report);
        self.outlet.latest.send_replace(Some(report.clone()));
        self.write_if_due(report).await;
    }

    /// Trims the node report and writes it to the store, unless it is unchanged or rate limited.
    async fn write_if_due(&mut self, mut report: NodeReport) {
        // Nodes in larger clusters write their reports less often. Estimate the cluster size as
        // this node plus the nodes of its cluster to which it sends health probes.
        let cluster_size = 1 + report.paths.get(&self.cluster).map_or(0, BTreeMap::len);
        if self.outlet.is_served && report.needs_summary() {
            report = report.summary(&self.cluster);
        } else {
            report.limit_paths();
            report.limit_services();
        }

        if let Some((written, written_at)) = &self.written
            && !is_due(written, &report, written_at.elapsed(), cluster_size)
        {
            return;
        }

        match self.write(&report).await {
            Ok(()) => {
                if self.is_failing {
                    info!("node report written again");
                }
                self.is_failing = false;
                self.written = Some((report, Instant::now()));
            }
            Err(error) => {
                if !self.is_failing {
                    warn!(error = chain(&error), "node report not written, retrying");
                }
                self.is_failing = true;
            }
        }
    }

    /// Lets the node report expire from the store, because its values may no longer be correct.
    fn withdraw(&mut self, error: &str) {
        if self.lease.take().is_some() {
            warn!(
                error,
                "cannot read the node's state; its report will expire"
            );
        }
        self.written = None;
        self.outlet.latest.send_replace(None);
    }

    async fn write(&mut self, report: &NodeReport) -> Result<(), ClientError> {
        let lease = match &self.lease {
            Some(lease) => lease.id(),
            None => self
                .lease
                .insert(self.client.keep_lease(LEASE_TTL).await?)
                .id(),
        };

        let written = self
            .client
            .put(&self.key, report.encode(), Some(lease))
            .await;
        if matches!(written, Err(ClientError::LeaseNotFound { .. })) {
            self.lease = None;
        }
        written.map(drop)
    }
}

/// Returns a report that has only the state of the reconciler and the counters of the BPF programs.
fn datapath_report(status: &SyncStatus, stats: DatapathStats) -> NodeReport {
    NodeReport {
        datapath: DatapathReport {
            applied_revision: status.applied_revision,
            synced: status.synced_clusters.to_vec(),
            endpoints: status.endpoints,
            drops: stats.drops.into_iter().map(drop_count).collect(),
            maps: stats.maps,
            ..DatapathReport::default()
        },
        version: env!("CARGO_PKG_VERSION").to_owned(),
        problems: status.problems.to_vec(),
        failovers: BTreeMap::clone(&status.failovers),
        proxy: status.proxy,
        edge: stats.edge,
        ..NodeReport::default()
    }
}

/// Returns whether `report` should replace the report that was `written` to the store `age` ago.
/// `nodes` is the number of nodes in the cluster.
fn is_due(written: &NodeReport, report: &NodeReport, age: Duration, nodes: usize) -> bool {
    if written == report {
        return false;
    }

    let bytes = u32::try_from(report.encode().len()).unwrap_or(u32::MAX);
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    let interval_at_rate = |rate| Duration::from_secs(1) * bytes / rate;
    if without_measurements(written) == without_measurements(report) {
        age >= interval_at_rate(MAX_MEASUREMENT_RATE)
            .max(interval_at_rate(MAX_CLUSTER_MEASUREMENT_RATE) * nodes)
    } else {
        age >= interval_at_rate(MAX_CHANGE_RATE)
    }
}

/// Returns a copy of the node report in which constantly changing measurements are cleared, or
/// reduced to 0 or 1. Two such copies differ only if the node's state has really changed.
fn without_measurements(report: &NodeReport) -> NodeReport {
    let mut state = report.clone();
    state.datapath.applied_revision = 0;
    state.audit.audited = state.audit.audited.min(1);
    state.edge.accelerated = state.edge.accelerated.min(1);

    for path in state.paths.values_mut().flat_map(BTreeMap::values_mut) {
        path.round_trip_micros = path.round_trip_micros.min(1);
        path.loss_percent = 0;
    }

    for paths in state.encryption.clusters.values_mut() {
        paths.oldest_handshake_seconds = 0;
        if let Some(forwarded) = &mut paths.forwarded {
            forwarded.direct_fault = forwarded.direct_fault.map(LinkFault::without_duration);
        }
    }
    for link in &mut state.encryption.bad_links {
        link.fault = link.fault.without_duration();
    }

    // Reduce each service's counts of failed and stalled connections to 0 or 1 instead of clearing
    // them. Clients notice even a few such errors, so a report must be written as soon as they
    // start or stop.
    state.services.retain(|_, service| {
        service.is_suffering() || service.errors.failed > 0 || service.errors.stalled > 0
    });
    for service in state.services.values_mut() {
        service.errors = ConnectErrors {
            failed: service.errors.failed.min(1),
            stalled: service.errors.stalled.min(1),
            ..ConnectErrors::default()
        };
        service.accepted.clear();
        service.open.clear();
    }

    state
        .omitted_paths
        .values_mut()
        .for_each(|omitted| omitted.longest_round_trip_micros = 0);
    for drop in &mut state.datapath.drops {
        drop.packets = drop.packets.min(1);
        drop.bytes = 0;
    }
    for map in &mut state.datapath.maps {
        map.entries = map.is_nearly_full().into();
    }
    state
        .datapath
        .unwritten
        .values_mut()
        .for_each(|entries| *entries = 1);
    state
}

fn drop_count(counter: TrafficCounter) -> DropCount {
    let TrafficCounter {
        reason,
        direction,
        count,
    } = counter;
    DropCount {
        reason: reason.0,
        name: reason.name().to_owned(),
        direction: match direction {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        }
        .to_owned(),
        packets: count.packets,
        bytes: count.bytes,
    }
}

/// Waits until the node report's lease is lost. Waits forever if there is no lease.
async fn lost(lease: &mut Option<LeaseKeeper>) {
    match lease {
        Some(lease) => lease.lost().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use landbridge_checks::{self as checks, Problem};
    use landbridge_kvstore_schema::{MapUsage, ObjectName, PathCounts, PathReport};

    use super::*;

    fn report(nodes: usize) -> NodeReport {
        let path = PathReport {
            reachable: true,
            round_trip_micros: 200,
            ..PathReport::default()
        };
        let node = |number| (ObjectName::new(&format!("node-{number}")).unwrap(), path);
        let drop = DropCount {
            reason: 133,
            packets: 5,
            bytes: 500,
            ..DropCount::default()
        };
        NodeReport {
            datapath: DatapathReport {
                applied_revision: 7,
                drops: vec![drop],
                maps: vec![MapUsage {
                    name: "policy".to_owned(),
                    entries: 5,
                    size: 100,
                    evicts: false,
                }],
                ..DatapathReport::default()
            },
            paths: [(
                ClusterName::new("paris").unwrap(),
                (0..nodes).map(node).collect(),
            )]
            .into(),
            ..NodeReport::default()
        }
    }

    fn path(report: &mut NodeReport) -> &mut PathReport {
        report
            .paths
            .values_mut()
            .next()
            .unwrap()
            .values_mut()
            .next()
            .unwrap()
    }

    #[test]
    fn changes_are_written_at_once_and_measured_values_later() {
        let (second, minute) = (Duration::from_secs(1), Duration::from_mins(1));
        let written = report(3);
        assert!(!is_due(&written, &written, 60 * minute, 4));
        let changes: [fn(&mut NodeReport); 7] = [
            |report| path(report).reachable = false,
            |report| path(report).round_trip_micros = 0,
            |report| report.datapath.endpoints += 1,
            |report| {
                report
                    .problems
                    .push(Problem::new(&checks::NODE_OBJECTS, "an object"));
            },
            |report| report.datapath.drops[0].reason = 181,
            |report| report.datapath.maps[0].entries = 95,
            |report| report.datapath.unwritten = [("policy".to_owned(), 1)].into(),
        ];
        for change in changes {
            let mut report = written.clone();
            change(&mut report);
            assert!(is_due(&written, &report, second, 4), "{report:?}");
        }
        let measurements: [fn(&mut NodeReport); 4] = [
            |report| path(report).round_trip_micros += 1,
            |report| report.datapath.applied_revision += 1,
            |report| report.datapath.drops[0].packets += 1,
            |report| report.datapath.maps[0].entries += 1,
        ];
        for measured in measurements {
            let mut report = written.clone();
            measured(&mut report);
            assert!(
                !is_due(&written, &report, second, 4) && is_due(&written, &report, minute, 4),
                "{report:?}"
            );
        }
    }

    #[test]
    fn a_thousand_nodes_write_less_than_a_kibibyte_of_measured_values_a_second() {
        let mut written = report(999);
        written.limit_paths();
        let bytes = written.encode().len();
        assert!(bytes < 4_096, "{bytes}");
        let mut measured = written.clone();
        path(&mut measured).round_trip_micros += 1;
        let at_the_limit = Duration::from_secs(u64::try_from(1_000 * bytes / 1_024).unwrap());
        assert!(!is_due(&written, &measured, at_the_limit, 1_000));
        assert!(is_due(&written, &measured, 2 * at_the_limit, 1_000));
        let mut changed = written.clone();
        path(&mut changed).reachable = false;
        assert!(is_due(&written, &changed, Duration::from_secs(1), 1_000));
    }

    #[test]
    fn a_summary_changes_only_when_something_fails_and_does_not_grow_with_the_mesh() {
        let in_mesh = |cluster_count: usize| {
            let mut report = report(10);
            let paths = report.paths.pop_first().unwrap().1;
            for number in 0..cluster_count {
                let cluster = ClusterName::new(&format!("c{number}")).unwrap();
                report.paths.insert(cluster.clone(), paths.clone());
                report.datapath.synced.push(cluster);
            }
            report
        };
        let own_cluster = ClusterName::new("c0").unwrap();
        let mut large = in_mesh(255);
        assert!(large.needs_summary() && !in_mesh(16).needs_summary());

        large.datapath.applied_revision += 1;
        path(&mut large).round_trip_micros += 1;
        assert_eq!(
            large.summary(&own_cluster),
            in_mesh(17).summary(&own_cluster)
        );

        path(&mut large).reachable = false;
        assert_eq!(large.summary(&own_cluster).paths.len(), 1);

        for path in large
            .paths
            .values_mut()
            .flat_map(BTreeMap::values_mut)
            .step_by(2)
        {
            path.reachable = false;
        }
        assert!(large.summary(&own_cluster).encode().len() < 4_096);

        for path in large.paths.values_mut().flat_map(BTreeMap::values_mut) {
            path.reachable = false;
        }
        let summary = large.summary(&own_cluster);
        assert_eq!(summary.silent_clusters.len(), 254);
        assert_eq!(summary.paths[&own_cluster].len(), 10);
    }

    #[test]
    fn a_large_report_keeps_paths_with_problems_and_counts_the_others() {
        let (paris, name) = (ClusterName::new("paris").unwrap(), |node| {
            ObjectName::new(node).unwrap()
        });
        let mut report = report(200);
        let paths = report.paths.get_mut(&paris).unwrap();
        paths
            .values_mut()
            .take(50)
            .for_each(|path| path.round_trip_micros = 0);
        paths.get_mut(&name("node-98")).unwrap().reachable = false;
        paths.get_mut(&name("node-99")).unwrap().mtu = 1_200;
        report.limit_paths();
        assert!(
            ["node-98", "node-99"]
                .into_iter()
                .all(|node| report.paths[&paris].contains_key(&name(node)))
        );
        assert_eq!(
            report.omitted_paths[&paris],
            PathCounts {
                replying: 149 - 32,
                silent: 51 - 32,
                longest_round_trip_micros: 200
            }
        );
    }
}
