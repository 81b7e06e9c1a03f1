//! Outlier detection: ejects backends based on the results of real connections, and enforces their
//! connection limits.
//!
//! ```text
//! results, proxy ─────┐                   ┌─► ALLOWANCES, proxy
//! connection table ───┼─► Outliers (pure) ┤
//! NodeView: services ─┘                   └─► ServiceHealth ─► report, metrics, why
//! ```

mod inquirer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use landbridge_agent_mesh::{BackendResults, EjectionKey, Interest, Outliers};
use landbridge_bpf_loader::{BackendHealth, MapError};
use landbridge_bpf_maps::{BACKEND_KEYS_LEN, BackendKey, ConnectResult, ConnectStats};
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{NamespacedName, ObjectName};
use landbridge_proxy_contract::control::Request;
use landbridge_proxy_contract::results::{Allowance, ResultCounts};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use self::inquirer::Inquirer;
use crate::datapath::view::{NodeView, QueryError, ServiceHealth};
use crate::health::ServiceHandles;

/// The minimum interval for counting open connections and reloading service settings. If a service
/// has a connection limit, connections are counted in every outlier detection round instead.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between scans of the connection table, as a multiple of the last scan's duration. This
/// limits CPU usage when the table is large.
const PAUSE_RATIO: u32 = 200;
/// The longest pause between scans of the connection table, however slow the last scan was.
const MAX_COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// How long backend ejections and connection limits stay in effect if the agent stops refreshing
/// them. Their expiry does not stop the datapath from retrying failed connections.
const ALLOWANCE_LIFETIME: Duration = Duration::from_secs(10);
/// The timeout for requests to the proxy, so that a slow proxy does not hold up outlier detection.
const PROXY_TIMEOUT: Duration = Duration::from_millis(250);
/// For how long entries are reserved in the map of connection results after the map was full.
const RESERVATION_TIME: Duration = Duration::from_mins(1);
/// The maximum number of reserved entries. The rest of the map stays available to new clients.
const MAX_RESERVED_KEYS: usize = BACKEND_KEYS_LEN as usize / 2;

type Results = BTreeMap<BackendKey, BackendResults>;

pub(crate) struct OutlierDetector {
    maps: BackendHealth,
    view: NodeView,
    outliers: Outliers,
    inquirer: Inquirer,
    /// Tells the prober which nodes have backends of the called services.
    interest: watch::Sender<Interest>,
    /// When open connections are counted next, or `None` before the first count.
    next_count: Option<Instant>,
    /// When the BPF map of connection results was last full.
    stats_full_at: Option<Instant>,
    /// Whether the BPF map of backend ejections and connection limits may have entries.
    has_allowances: bool,
    /// Whether an injected fault (`clusterctl drill`) was active in the previous detection round.
    had_faults: bool,
    /// The UDP backends that were ejected for the node's own sockets at the last update.
    ejected_for_node: BTreeSet<BackendKey>,
    /// The backend ejections whose end still has to be logged, each with the backend's service.
    logged_ejections: BTreeMap<EjectionKey, NamespacedName>,
    /// Wakes the task that closes sockets whose backend is no longer usable.
    socket_checks: watch::Sender<()>,
    health: watch::Sender<Arc<ServiceHealth>>,
}

impl OutlierDetector {
    pub(crate) fn new(
        maps: BackendHealth,
        view: NodeView,
        health: watch::Sender<Arc<ServiceHealth>>,
        socket_checks: watch::Sender<()>,
        probes: ServiceHandles,
    ) -> Self {
        Self {
            maps,
            inquirer: Inquirer::new(probes.inquiries, view.clone()),
            interest: probes.interest,
            view,
            outliers: Outliers::default(),
            next_count: None,
            stats_full_at: None,
            has_allowances: true,
            had_faults: false,
            ejected_for_node: BTreeSet::new(),
            logged_ejections: BTreeMap::new(),
            socket_checks,
            health,
        }
    }

    /// Runs a round of outlier detection at a fixed interval, until the future is dropped. Between
    /// rounds, handles the queries and answers about backends that other nodes send.
    pub(crate) async fn run(mut self) -> ! {
        while !self.view.status().is_written {
            self.view.status_changed().await;
        }

        // Discard the connection counters from before the agent started, because their age is
        // unknown. An error here recurs in the first detection round, which logs it.
        let _ = self.maps.take_stats();
        let _ = self.maps.take_external_stats();

        let mut ticks = interval(Outliers::INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_failing = false;
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                messages = self.inquirer.receive() => {
                    self.inquirer.handle(&mut self.outliers, messages).await;
                    continue;
                }
            }

            // On a busy node the timer above may always fire first, leaving messages from other
            // nodes unread. Handle them before deciding on ejections, because they may explain why
            // a backend did not respond.
            if let Some(messages) = self.inquirer.receive().now_or_never() {
                self.inquirer.handle(&mut self.outliers, messages).await;
            }

            let outcome = self.update().await;
            if let Err(error) = &outcome
                && !is_failing
            {
                warn!(
                    error = chain(&**error),
                    "cannot update backend health, retrying"
                );
            }
            is_failing = outcome.is_err();
        }
    }

    /// Runs one round of outlier detection: collects the connection results since the last round,
    /// decides which backends are ejected or limited, and applies and publishes those decisions.
    async fn update(&mut self) -> anyhow::Result<()> {
        let mut results = self.take_datapath_results()?;
        let external_results = self.maps.take_external_stats()?;
        let proxy_results = self.take_proxy_results().await;
        let now = Instant::now();

        // Services are reloaded and open connections are counted less often than outlier detection
        // runs, so check whether they are due in this round.
        let is_count_due = self.next_count.is_none_or(|next| next <= now);
        let internal_keys = || results.keys().chain(proxy_results.keys());
        let all_keys = || internal_keys().chain(external_results.keys());

        // Reload the services and pods ahead of schedule if the connection results mention any that
        // are not known yet. Otherwise a new pod would be mistaken for an external client.
        let needs_refresh = all_keys().any(|key| self.outliers.is_unknown(key))
            || !internal_keys().all(|key| self.is_local(key));
        if is_count_due || needs_refresh {
            let service_ids = all_keys().map(|key| key.service).collect();
            if self.refresh_services(service_ids).await.is_err() {
                // Reloading services only fails during shutdown, so skip this round silently.
                return Ok(());
            }
        }

        // Merge the connection results of all sources. Ignore the datapath's results for deleted
        // pods and for network namespaces that are not pods.
        results.retain(|key, _| self.is_local(key));
        for (key, counts) in proxy_results {
            *results.entry(key).or_default() += counts;
        }
        for (key, counts) in external_results {
            // Ignore external clients that spoof a local IP, so that they cannot get a backend
            // ejected for the node or for a pod.
            if !self.is_local(&key) {
                *results.entry(key).or_default() += counts.into();
            }
        }
        self.outliers.observe(now, &results);
        self.forget_injected_failures();

        // Connection limits need a fresh count of open connections in every round.
        let has_limits = self.outliers.has_limits();
        if has_limits {
            self.maps.begin_recount()?;
        }
        if is_count_due || has_limits {
            self.count_open_connections(now, is_count_due);
        }

        let has_new_nodes = self.outliers.used_node_count() > self.interest.borrow().used.len();
        if is_count_due || has_new_nodes {
            self.interest.send_replace(self.outliers.interest());
        }
        self.apply_decisions(now).await?;

        // Ask the nodes that host unresponsive backends why the traffic went unanswered.
        self.inquirer.ask(&mut self.outliers).await;
        Ok(())
    }

    /// Clears the recorded failures once fault injection has ended, so that injected failures do
    /// not keep backends ejected.
    fn forget_injected_failures(&mut self) {
        let has_faults = self.view.status().has_faults;
        if self.had_faults && !has_faults {
            self.outliers.forget_failures();
        }
        self.had_faults = has_faults;
    }

    /// Enforces the current backend ejections and connection limits, and publishes service health.
    async fn apply_decisions(&mut self, now: Instant) -> Result<(), MapError> {
        let allowances = self.outliers.allowances(now);
        self.write_allowances(&allowances).await?;
        self.publish(now, &allowances);
        self.close_sockets_of_ejected(&allowances);
        Ok(())
    }

    /// Returns whether the client in `key` is the node, a local pod or the placeholder for all
    /// external clients, rather than the IP of an individual external client.
    fn is_local(&self, key: &BackendKey) -> bool {
        [BackendKey::NODE, BackendKey::OUTSIDE].contains(&key.client)
            || self.outliers.pod_tag(&key.client).is_some()
    }

    /// Returns the connection successes and failures that the BPF programs have counted since the
    /// last call.
    ///
    /// One pod can fill the map of results. If the map was recently full, this reserves entries for
    /// all known clients, so that their failing backends are still ejected.
    fn take_datapath_results(&mut self) -> Result<Results, MapError> {
        // Select the keys first, because the map starts to fill again as soon as it is drained.
        let now = Instant::now();
        let reserved_keys = match self.stats_full_at {
            Some(full_at) if now < full_at + RESERVATION_TIME => {
                self.outliers.expected_keys(MAX_RESERVED_KEYS)
            }
            _ => Vec::new(),
        };

        let stats = self.maps.take_stats()?;
        self.maps.reserve_stats(&reserved_keys);
        if stats.len() >= BACKEND_KEYS_LEN as usize {
            self.stats_full_at = Some(now);
        }

        // A reserved entry that was never used must not count as a call to its service.
        Ok(stats
            .into_iter()
            .filter(|(_, connects)| *connects != ConnectStats::default())
            .map(|(key, connects)| (key, connects.into()))
            .collect())
    }

    /// Returns the successes and failures per backend that the proxy has counted since the last
    /// call. The result is empty if no proxy is running.
    async fn take_proxy_results(&mut self) -> Results {
        let reported: Vec<ResultCounts> = self
            .view
            .ask_proxy(Request::Results, PROXY_TIMEOUT)
            .await
            .unwrap_or_default();

        let mut results = Results::new();
        for report in &reported {
            let (key, counts) = report.parts();
            *results.entry(key).or_default() += counts;

            if let Some(gateway) = report.gateway
                && report.counts.get(ConnectResult::Unanswered) > 0
            {
                self.outliers.note_gateway(Instant::now(), &key, gateway);
            }
        }
        results
    }

    /// Reloads the node's pods, and the settings and backends of services. This covers the services
    /// that outlier detection already tracks and the service IDs in `called`.
    async fn refresh_services(&mut self, mut called: BTreeSet<u32>) -> Result<(), QueryError> {
        called.extend(self.outliers.services());
        // On the first call, load all services rather than only those with new connections, because
        // any service may have connections from before the agent started.
        let ids = self.next_count.is_some().then_some(called);

        let reply = self.view.called_services(ids).await?;
        self.outliers.set_services(reply.services);
        self.outliers.set_pods(reply.pod_tags);
        Ok(())
    }

    /// Passes the backend ejections and connection limits to the BPF programs and to the proxy.
    async fn write_allowances(
        &mut self,
        allowances: &BTreeMap<BackendKey, u32>,
    ) -> Result<(), MapError> {
        if !self.has_allowances && allowances.is_empty() {
            return Ok(());
        }
        // A failed write may leave some backend ejections in the BPF map. Mark the map as non-empty
        // first, so that the next call does not skip clearing it.
        self.has_allowances = true;
        self.maps.set_allowances(allowances, ALLOWANCE_LIFETIME)?;
        self.has_allowances = !allowances.is_empty();

        let for_proxy: Vec<_> = allowances
            .iter()
            .filter(|(key, _)| self.outliers.is_for_proxy(key))
            .map(|(key, requests)| Allowance::new(key, *requests))
            .collect();
        // Ignore a failure to reach the proxy, because the node's status already reports a proxy
        // that is not running.
        let _ = self
            .view
            .tell_proxy(Request::Allowances, &for_proxy, PROXY_TIMEOUT)
            .await;
        Ok(())
    }

    /// Triggers the closing of the node's own UDP sockets when their backend is newly ejected. The
    /// BPF programs cannot move a connected host socket to another backend.
    fn close_sockets_of_ejected(&mut self, allowances: &BTreeMap<BackendKey, u32>) {
        let ejected: BTreeSet<BackendKey> = allowances
            .iter()
            .filter(|(key, allowed)| {
                key.client == BackendKey::NODE && key.is_udp != 0 && **allowed == 0
            })
            .map(|(key, _)| *key)
            .collect();
        if !ejected.is_subset(&self.ejected_for_node) {
            self.socket_checks.send_replace(());
        }
        self.ejected_for_node = ejected;
    }

    fn publish(&mut self, now: Instant, allowances: &BTreeMap<BackendKey, u32>) {
        const MAX_PROBLEMS: usize = 5;

        let truncated_namespaces = self.outliers.truncated_namespaces(now, allowances);
        let health = Arc::new(ServiceHealth {
            reports: self.outliers.reports(now),
            totals: self.outliers.totals(),
            ejected: self.outliers.ejected(now),
            problems: truncated_namespaces
                .iter()
                .take(MAX_PROBLEMS)
                .map(truncation_problem)
                .collect(),
        });
        log_changes(&mut self.logged_ejections, &health);
        self.health.send_replace(health);
    }

    fn count_open_connections(&mut self, now: Instant, is_due: bool) {
        let begin = Instant::now();
        if !self.outliers.services().is_empty() || self.outliers.used_node_count() > 0 {
            let open = block_in_place(|| {
                self.maps
                    .open_connections(|client, tag| self.outliers.pod_tag(client) == Some(tag))
            });
            self.outliers.set_open(now, open);
        }
        if is_due {
            self.next_count = Some(
                now + (begin.elapsed() * PAUSE_RATIO).clamp(COUNT_INTERVAL, MAX_COUNT_INTERVAL),
            );
        }
    }
}

fn truncation_problem(namespace: &ObjectName) -> Problem {
    let text = format!(
        "some connection limits or ejections of the services in namespace {namespace} are not \
         enforced, because a node has room for only {BACKEND_KEYS_LEN}; remove max-connections from \
         services with many backends, or repair the failing backends"
    );
    Problem::new(&checks::NODE_OBJECTS, text)
}

/// Logs the backend ejections that have begun or ended, and updates `logged`. Ejections are per
/// client and can be numerous, so each call logs only the first few.
fn log_changes(logged: &mut BTreeMap<EjectionKey, NamespacedName>, health: &ServiceHealth) {
    const MAX_LINES: usize = 5;

    let mut begun = Vec::new();
    for (key, ejection) in &health.ejected {
        if !ejection.is_fault_of_client && !logged.contains_key(key) {
            logged.insert(*key, ejection.service.clone());
            begun.push((key, ejection));
        }
    }
    for (key, ejection) in begun.into_iter().take(MAX_LINES) {
        warn!(
            service = %ejection.service,
            backend = %key.backend,
            udp = key.is_udp,
            client = %key.client,
            cause = ejection.cause.text(),
            "backend ejected"
        );
    }

    let ended: Vec<_> = logged
        .extract_if(.., |key, _| !health.ejected.contains_key(key))
        .collect();
    for (key, service) in ended.into_iter().take(MAX_LINES) {
        info!(%service, backend = %key.backend, udp = key.is_udp, client = %key.client, "backend no longer ejected");
    }
}
