//! Publishes the state of the node: to the metrics every second, and to the store when it has changed, for
//! clusterctl and the apiserver.
//!
//! - The report in the store has a lease, so that it expires when the agent is gone.
//! - Every agent writes reports, and every agent and apiserver reads them. Measured values such as round trips
//!   change all the time, so a report that differs only in them waits: the longer, the larger the report and the
//!   cluster are.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures_util::future::join3;
use landbridge_agent_mesh::NodeRef;
use landbridge_bpf_maps::{Direction, Reason, TrafficCount};
use landbridge_daemon::{chain, latest};
use landbridge_kvstore_client::{ClientError, KvClient, LeaseKeeper};
use landbridge_kvstore_schema::{
    AppliedDrains, ClusterName, ConnectErrors, DrainedConnections, DropCount, EdgeReport,
    EncryptionReport, IpPrefix, LandbridgeRecord, NodeReport, ObjectName, PathReport,
    TunnelProtocol,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::datapath::faults::FaultClient;
use crate::datapath::reconciler::AddressStatus;
use crate::datapath::view::{NodeView, QueryError};
use crate::datapath::writer::DatapathStats;
use crate::health::Health;
use crate::status::crashes::HelperCrashes;
use crate::status::map_pressure::MapPressure;
use crate::store::certificate::CertificateState;
use crate::store::certificate::workloads::WorkloadState;

const INTERVAL: Duration = Duration::from_secs(1);
/// Limits of what a node writes on average, in bytes per second.
const MAX_CHANGE_RATE: u32 = 20_000;
const MAX_MEASUREMENT_RATE: u32 = 200;
/// The limit for measured values of all nodes together.
const MAX_CLUSTER_MEASUREMENT_RATE: u32 = 1_000;
/// The log has all of them.
const MAX_PREFILTER_PROBLEMS: usize = 5;
/// How long a report remains after the agent has crashed.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// Longest wait for the reconciler.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the lease to be revoked when the agent stops.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Reporter {
    client: KvClient,
    cluster: ClusterName,
    key: String,
    sources: ReportSources,
    map_pressure: MapPressure,
    /// The last report, for the metrics. `None` while the node cannot be measured.
    latest: watch::Sender<Option<NodeReport>>,
    lease: Option<LeaseKeeper>,
    /// The last report in the store, and when it was written.
    written: Option<(NodeReport, Instant)>,
    /// As of the last time when the maps were up to date.
    drains: BTreeMap<ClusterName, AppliedDrains>,
    /// Whether the last write failed. Only the first failure is logged.
    is_failing: bool,
}

/// Where the values of the report come from.
pub(crate) struct ReportSources {
    pub(crate) view: NodeView,
    pub(crate) health: watch::Receiver<Health>,
    pub(crate) faults: FaultClient,
    /// Packets that audit mode forwarded although policies deny them. `None` without audit mode.
    pub(crate) audited: Option<watch::Receiver<u64>>,
    /// Whether that is limited to host policies.
    pub(crate) audits_only_host: bool,
    pub(crate) crashes: HelperCrashes,
    pub(crate) addresses: watch::Receiver<AddressStatus>,
    /// Why this node cannot read the stores of peers. `None` if it should not.
    pub(crate) unread_peers: Option<watch::Receiver<Vec<String>>>,
    /// Why the records cannot be saved for the next agent.
    pub(crate) journal_problem: watch::Receiver<Option<String>>,
    pub(crate) aborted_connections: watch::Receiver<u64>,
    pub(crate) drained_connections: watch::Receiver<Option<DrainedConnections>>,
    pub(crate) encryption: watch::Receiver<EncryptionReport>,
    /// With the settings.
    pub(crate) edge: EdgeReport,
    pub(crate) workloads: watch::Receiver<WorkloadState>,
    pub(crate) prefilter: watch::Receiver<PrefilterState>,
    pub(crate) has_return_path: watch::Receiver<Option<bool>>,
    /// `None` with direct routing.
    pub(crate) tunnel_port: Option<u16>,
    pub(crate) tunnel_protocol: TunnelProtocol,
    /// The networks of the uplinks.
    pub(crate) subnets: Vec<IpPrefix>,
    /// Request to renew the agent's certificate. `None` if the report is not used for that.
    pub(crate) certificate_request: Option<watch::Receiver<String>>,
    /// The agent's certificate for the store. `None` without TLS.
    pub(crate) certificate: Option<CertificateState>,
}

/// What the map of the prefilter has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PrefilterState {
    pub(crate) cidrs: u32,
    /// One sentence each.
    pub(crate) problems: Vec<String>,
}

impl Reporter {
    /// Creates a reporter and a receiver of the latest report.
    pub(crate) fn new(
        client: KvClient,
        NodeRef { cluster, node }: NodeRef,
        sources: ReportSources,
        map_pressure: MapPressure,
    ) -> (Self, watch::Receiver<Option<NodeReport>>) {
        let (latest, reports) = watch::channel(None);
        let key = NodeReport::key(&node).to_string();
        let reporter = Self {
            client,
            cluster,
            key,
            sources,
            map_pressure,
            latest,
            lease: None,
            written: None,
            drains: BTreeMap::new(),
            is_failing: false,
        };
        (reporter, reports)
    }

    /// Reports until `stop`, and then deletes the report from the store.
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
            // On a timeout, the lease expires by itself.
            let _ = timeout(REVOKE_TIMEOUT, lease.revoke()).await;
        }
    }

    async fn report(&mut self) {
        let queries = join3(
            self.sources.view.datapath_stats(),
            self.sources.faults.list(),
            self.sources.view.applied_drains(),
        );
        let (mut stats, faults, drains) = match timeout(QUERY_TIMEOUT, queries).await {
            Ok((Ok(stats), Ok(faults), Ok(drains))) => (stats, faults, drains),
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
        if let Some(drains) = drains {
            self.drains = drains;
        }
        let mut report = NodeReport {
            unwritten,
            faults,
            drains: self.drains.clone(),
            ..self.sources.report(stats)
        };
        self.latest.send_replace(Some(report.clone()));
        let nodes = 1 + report.paths.get(&self.cluster).map_or(0, BTreeMap::len);
        report.limit_paths();
        report.limit_services();
        if let Some((written, at)) = &self.written
            && !is_due(written, &report, at.elapsed(), nodes)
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

    /// Lets the report expire, because its values are no longer known to be correct.
    fn withdraw(&mut self, error: &str) {
        if self.lease.take().is_some() {
            warn!(error, "node cannot be measured, its report expires");
        }
        self.written = None;
        self.latest.send_replace(None);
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

impl ReportSources {
    fn paths(health: &Health) -> BTreeMap<ClusterName, BTreeMap<ObjectName, PathReport>> {
        let mut paths: BTreeMap<ClusterName, BTreeMap<ObjectName, PathReport>> = BTreeMap::new();
        for (node, path) in &health.paths {
            let round_trip = path.round_trip.unwrap_or_default().as_micros();
            let report = PathReport {
                reachable: path.reachable,
                round_trip_micros: u32::try_from(round_trip).unwrap_or(u32::MAX),
                mtu: path.mtu.unwrap_or_default().into(),
                loss_percent: path.loss_percent,
                fault: health.quality.fault(node).filter(|_| path.reachable),
            };
            paths
                .entry(node.cluster.clone())
                .or_default()
                .insert(node.node.clone(), report);
        }
        paths
    }

    fn report(&mut self, DatapathStats { drops, maps, edge }: DatapathStats) -> NodeReport {
        let status = self.view.status();
        let health = latest(&self.health);
        let workloads = latest(&self.workloads);
        let prefilter = latest(&self.prefilter);
        let certificate = self.certificate.as_mut().and_then(CertificateState::get);

        let mut problems = status.problems.to_vec();
        problems.extend(self.unread_peers.iter().flat_map(latest));
        problems.extend(latest(&self.journal_problem));
        problems.extend(workloads.problem);
        problems.extend(prefilter.problems.into_iter().take(MAX_PREFILTER_PROBLEMS));

        NodeReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            workload_certificate: workloads.validity,
            applied_revision: status.applied_revision,
            synced: status.synced_clusters.to_vec(),
            paths: Self::paths(&health),
            omitted_paths: BTreeMap::new(),
            subnets: self.subnets.clone(),
            tunnel_port: self.tunnel_port,
            tunnel_protocol: self.tunnel_protocol,
            endpoints: status.endpoints,
            drops: drops.into_iter().map(drop_count).collect(),
            maps,
            unwritten: BTreeMap::new(),
            problems,
            failovers: BTreeMap::clone(&status.failovers),
            has_own_path_fault: health.quality.is_own_fault,
            services: self.view.service_health().reports.clone(),
            drains: BTreeMap::new(),
            drained_connections: latest(&self.drained_connections),
            aborted_connections: latest(&self.aborted_connections),
            faults: Vec::new(),
            proxy: status.proxy,
            crashes: self.crashes.recent(SystemTime::now()),
            taken_over_addresses: latest(&self.addresses).taken_over,
            encryption: latest(&self.encryption),
            edge: EdgeReport {
                needs_xdp: self.edge.needs_xdp,
                forwarding_mode: self.edge.forwarding_mode,
                has_return_path: latest(&self.has_return_path),
                prefilter_cidrs: prefilter.cidrs,
                ..edge
            },
            policy_audit_mode: self.audited.is_some() && !self.audits_only_host,
            host_policy_audit_mode: self.audited.is_some() && self.audits_only_host,
            audited: self.audited.as_ref().map_or(0, latest),
            certificate_request: self
                .certificate_request
                .as_ref()
                .map(latest)
                .unwrap_or_default(),
            certificate: certificate.as_ref().map(|(validity, _)| *validity),
            used_ca: certificate.map(|(_, ca)| ca).unwrap_or_default(),
        }
    }
}

/// Whether `report` is written, `age` after `written`, in a cluster with this number of nodes.
fn is_due(written: &NodeReport, report: &NodeReport, age: Duration, nodes: usize) -> bool {
    if written == report {
        return false;
    }
    let [bytes, nodes] =
        [report.encode().len(), nodes].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
    let time = |rate| Duration::from_secs(1) * bytes / rate;
    if state(written) == state(report) {
        age >= time(MAX_MEASUREMENT_RATE).max(time(MAX_CLUSTER_MEASUREMENT_RATE) * nodes)
    } else {
        age >= time(MAX_CHANGE_RATE)
    }
}

/// Returns the report with all measured values reduced to whether there are any.
fn state(report: &NodeReport) -> NodeReport {
    let mut state = report.clone();
    state.applied_revision = 0;
    state.audited = state.audited.min(1);
    state.edge.accelerated = state.edge.accelerated.min(1);
    for path in state.paths.values_mut().flat_map(BTreeMap::values_mut) {
        path.round_trip_micros = path.round_trip_micros.min(1);
        path.loss_percent = 0;
    }
    state
        .encryption
        .clusters
        .values_mut()
        .for_each(|paths| paths.oldest_handshake_seconds = 0);
    // Failures that clients have noticed must appear and disappear on time, however few they are.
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
    for drop in &mut state.drops {
        (drop.packets, drop.bytes) = (drop.packets.min(1), 0);
    }
    for map in &mut state.maps {
        map.entries = map.is_nearly_full().into();
    }
    state
        .unwritten
        .values_mut()
        .for_each(|entries| *entries = 1);
    state
}

fn drop_count((reason, direction, count): (Reason, Direction, TrafficCount)) -> DropCount {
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

/// Returns when the lease is lost. Without a lease, it never returns.
async fn lost(lease: &mut Option<LeaseKeeper>) {
    match lease {
        Some(lease) => lease.lost().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use landbridge_kvstore_schema::{MapUsage, PathCounts};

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
            applied_revision: 7,
            paths: [(
                ClusterName::new("paris").unwrap(),
                (0..nodes).map(node).collect(),
            )]
            .into(),
            drops: vec![drop],
            maps: vec![MapUsage {
                name: "policy".to_owned(),
                entries: 5,
                size: 100,
                evicts: false,
            }],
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
            |report| report.endpoints += 1,
            |report| report.problems.push("an object".to_owned()),
            |report| report.drops[0].reason = 181,
            |report| report.maps[0].entries = 95,
            |report| report.unwritten = [("policy".to_owned(), 1)].into(),
        ];
        for change in changes {
            let mut report = written.clone();
            change(&mut report);
            assert!(is_due(&written, &report, second, 4), "{report:?}");
        }
        let measurements: [fn(&mut NodeReport); 4] = [
            |report| path(report).round_trip_micros += 1,
            |report| report.applied_revision += 1,
            |report| report.drops[0].packets += 1,
            |report| report.maps[0].entries += 1,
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

    /// Returns a channel that another thread keeps writing until the receiver is dropped.
    fn busy_channel<T: Default + Send + Sync + 'static>() -> watch::Receiver<T> {
        let (sender, receiver) = watch::channel(T::default());
        thread::spawn(move || {
            while sender.send(T::default()).is_ok() {
                thread::sleep(Duration::from_micros(100));
            }
        });
        receiver
    }

    #[test]
    fn a_report_does_not_deadlock_with_the_writers_of_its_sources() {
        let folder = tempfile::tempdir().unwrap();
        let mut sources = ReportSources {
            view: NodeView::new(busy_channel(), busy_channel()).0,
            health: busy_channel(),
            faults: FaultClient::new().0,
            audited: Some(busy_channel()),
            audits_only_host: false,
            crashes: HelperCrashes::new(folder.path(), folder.path()),
            addresses: busy_channel(),
            unread_peers: Some(busy_channel()),
            journal_problem: busy_channel(),
            aborted_connections: busy_channel(),
            drained_connections: busy_channel(),
            encryption: busy_channel(),
            edge: EdgeReport::default(),
            workloads: busy_channel(),
            prefilter: busy_channel(),
            has_return_path: busy_channel(),
            tunnel_port: None,
            tunnel_protocol: TunnelProtocol::default(),
            subnets: Vec::new(),
            certificate_request: Some(busy_channel()),
            certificate: None,
        };

        let (finished, is_finished) = mpsc::channel();
        thread::spawn(move || {
            for _ in 0..5000 {
                sources.report(DatapathStats {
                    drops: Vec::new(),
                    maps: Vec::new(),
                    edge: EdgeReport::default(),
                });
            }
            finished.send(())
        });
        is_finished
            .recv_timeout(landbridge_lab::WAIT_TIMEOUT)
            .expect("the report is deadlocked");
    }
}
