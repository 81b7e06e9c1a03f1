//! The HTTP port for probes and metrics.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use landbridge_daemon::metrics::registry;
use landbridge_daemon::{Readiness, ReadinessCheck, StatusServer, Tasks};
use tokio::time::interval;

use crate::metrics::{ApiserverMetrics, MetricSources};
use crate::store::StoreMembers;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The flags for probes and metrics.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Monitoring")]
pub(crate) struct StatusArgs {
    /// Address for /healthz, /readyz and /metrics (repeatable, or separated by commas)
    #[arg(
        long,
        value_name = "IP:PORT",
        value_delimiter = ',',
        default_value = "0.0.0.0:9880"
    )]
    pub(crate) status_address: Vec<SocketAddr>,
}

/// The running HTTP server for health probes and metrics.
pub(crate) struct StatusPort {
    pub(crate) tasks: Tasks,
    pub(crate) addresses: Vec<SocketAddr>,
    /// The readiness check that passes when the store serves all records of this cluster.
    pub(crate) store_ready: ReadinessCheck,
    pub(crate) has_leader: ReadinessCheck,
    /// The sources of metric values, which are set once all components are running. Until then,
    /// most metrics are missing.
    pub(crate) metric_sources: Arc<OnceLock<MetricSources>>,
}

impl StatusPort {
    pub(crate) async fn start(args: &StatusArgs) -> anyhow::Result<Self> {
        let mut readiness = Readiness::default();
        let store_ready = readiness.add("store");
        let has_leader = readiness.add("leader");

        let metric_sources = Arc::new(OnceLock::new());
        let mut registry = registry("apiserver", VERSION);
        registry.register_collector(Box::new(ApiserverMetrics(Arc::clone(&metric_sources))));

        let server = StatusServer::bind(&args.status_address, readiness, registry)
            .await
            .context("--status-address")?;
        let addresses = server.local_addresses();

        let mut tasks = Tasks::new();
        tasks.spawn_cancellable("status server", server.run());
        Ok(Self {
            tasks,
            addresses,
            store_ready,
            has_leader,
            metric_sources,
        })
    }
}

/// Fails the readiness check while this replica sees no store leader. A partitioned replica must
/// leave the Service, and must not count towards the disruption budget.
pub(crate) async fn follow_leader(
    members: StoreMembers,
    ready: ReadinessCheck,
) -> anyhow::Result<()> {
    let mut ticks = interval(LEADER_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if members.has_leader() {
            ready.set(Ok(()));
        } else {
            ready.set(Err("this replica cannot reach a quorum".to_owned()));
        }
    }
}
