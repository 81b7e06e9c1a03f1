//! Ejects backends by the results of real connections, and keeps their limits of open connections.
//!
//! ```text
//! CONNECT_STATS, proxy┐                   ┌─► ALLOWANCES, proxy
//! connection table ───┼─► Outliers (pure) ┤
//! NodeView: services ─┘                   └─► ServiceHealth ─► report, metrics, why
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{BackendResults, Outliers};
use landbridge_bpf_loader::BackendHealth;
use landbridge_bpf_maps::{Address, BackendKey};
use landbridge_daemon::chain;
use landbridge_proxy_contract::control::Request;
use landbridge_proxy_contract::results::{Allowance, ResultCounts};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use crate::datapath::view::{NodeView, ServiceHealth};

/// How often open connections are counted, unless a service has a limit. Settings of services are read again then, too.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// Ratio of the pause to the duration of the last count, which grows with the size of the connection table.
const PAUSE_RATIO: u32 = 200;
/// The longest pause, also if a busy node has delayed the count.
const MAX_COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// Without an agent, ejected backends return and limits end after this time. Second tries go on.
const ALLOWANCE_LIFETIME: Duration = Duration::from_secs(10);
/// Longest wait for the proxy. The backends of connections do not wait longer for it.
const PROXY_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) struct OutlierDetector {
    maps: BackendHealth,
    view: NodeView,
    outliers: Outliers,
    /// The tags of this node's pods.
    pods: BTreeMap<Address, u16>,
    /// `None` before the first count.
    next_count: Option<Instant>,
    /// Whether the map may have entries.
    has_allowances: bool,
    /// Whether a drill had a fault at the last update.
    had_faults: bool,
    health: watch::Sender<Arc<ServiceHealth>>,
}

impl OutlierDetector {
    pub(crate) fn new(
        maps: BackendHealth,
        view: NodeView,
        health: watch::Sender<Arc<ServiceHealth>>,
    ) -> Self {
        Self {
            maps,
            view,
            outliers: Outliers::default(),
            pods: BTreeMap::new(),
            next_count: None,
            has_allowances: true,
            had_faults: false,
            health,
        }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(mut self) -> ! {
        while !self.view.status().is_written {
            self.view.status_changed().await;
        }
        // Nobody knows how old these counts are. An error comes again below.
        let _ = self.maps.take_stats();
        let mut ticks = interval(Outliers::INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_failing = false;
        loop {
            ticks.tick().await;
            let outcome = self.update().await;
            if let Err(error) = &outcome
                && !is_failing
            {
                warn!(
                    error = chain(&**error),
                    "health of backends not updated, retrying"
                );
            }
            is_failing = outcome.is_err();
        }
    }

    async fn update(&mut self) -> anyhow::Result<()> {
        let stats = self.take_results().await?;
        let now = Instant::now();
        let is_due = self.next_count.is_none_or(|next| next <= now);
        if is_due || self.outliers.has_unknown(&stats) {
            // At first, any service may have connections from before this agent.
            let called = stats.keys().map(|key| key.service);
            let ids = self
                .next_count
                .map(|_| self.outliers.services().into_iter().chain(called).collect());
            // The agent is stopping otherwise.
            let Ok((services, pods)) = self.view.called_services(ids).await else {
                return Ok(());
            };
            self.outliers.set_services(now, services);
            self.outliers.retain_clients(|client| {
                pods.get(client)
                    .is_some_and(|tag| self.pods.get(client).is_none_or(|old| old == tag))
            });
            self.pods = pods;
        }
        self.outliers.observe(now, &stats);
        // Nothing of a drill outlasts it.
        let has_faults = self.view.status().has_faults;
        if std::mem::replace(&mut self.had_faults, has_faults) && !has_faults {
            self.outliers.forget_failures();
        }
        if is_due || self.outliers.has_limits() {
            self.count_open_connections(now, is_due);
        }
        let allowances = self.outliers.allowances(now);
        if self.has_allowances || !allowances.is_empty() {
            self.has_allowances = true;
            self.maps.set_allowances(&allowances, ALLOWANCE_LIFETIME)?;
            self.has_allowances = !allowances.is_empty();
            let of_pods = allowances
                .iter()
                .filter(|(key, _)| self.pods.contains_key(&key.client));
            let of_pods: Vec<_> = of_pods
                .map(|(key, requests)| Allowance::new(key, *requests))
                .collect();
            // The status says if it does not run.
            let _ = self
                .view
                .tell_proxy(Request::Allowances, &of_pods, PROXY_TIMEOUT)
                .await;
        }
        let (reports, totals, ejected) = (
            self.outliers.reports(now),
            self.outliers.totals(),
            self.outliers.ejected(now),
        );
        let health = Arc::new(ServiceHealth {
            reports,
            totals,
            ejected,
        });
        log_changes(&self.health.send_replace(Arc::clone(&health)), &health);
        Ok(())
    }

    /// Returns the results of connections and of requests since the last call.
    async fn take_results(&mut self) -> anyhow::Result<BTreeMap<BackendKey, BackendResults>> {
        let of_maps = self.maps.take_stats()?.into_iter();
        let mut all: BTreeMap<_, _> = of_maps
            .map(|(key, connects)| {
                (
                    key,
                    BackendResults {
                        connects,
                        server_errors: 0,
                    },
                )
            })
            .collect();
        let of_proxy: Vec<ResultCounts> = self
            .view
            .ask_proxy(Request::Results, PROXY_TIMEOUT)
            .await
            .unwrap_or_default();
        for (key, results) in of_proxy.iter().map(ResultCounts::parts) {
            *all.entry(key).or_default() += results;
        }
        Ok(all)
    }

    fn count_open_connections(&mut self, now: Instant, is_due: bool) {
        let begin = Instant::now();
        if !self.outliers.services().is_empty() {
            let open = block_in_place(|| {
                self.maps
                    .open_connections(|client, tag| self.pods.get(client) == Some(&tag))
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

/// Logs a few of the changes, since each client has its own.
fn log_changes(before: &ServiceHealth, now: &ServiceHealth) {
    const MAX_LINES: usize = 5;
    let new = now
        .ejected
        .iter()
        .filter(|(key, _)| !before.ejected.contains_key(key));
    for ((client, backend), (service, cause)) in new.take(MAX_LINES) {
        warn!(%service, %backend, %client, cause = cause.text(), "backend ejected");
    }
    let returned = before
        .ejected
        .iter()
        .filter(|(key, _)| !now.ejected.contains_key(key));
    for ((client, backend), (service, _)) in returned.take(MAX_LINES) {
        info!(%service, %backend, %client, "backend no longer ejected");
    }
}
