//! Reports the agent's status: the node report in the store, metrics, and warnings about full BPF
//! maps.

pub(crate) mod crashes;
pub(crate) mod map_pressure;
pub(crate) mod metrics;
mod proxy_quotas;
pub(crate) mod report;

use std::net::SocketAddr;
use std::time::SystemTime;

use anyhow::Context as _;
use landbridge_bpf_loader::MapSizes;
use landbridge_daemon::{Readiness, StatusServer};

use self::crashes::HelperCrashes;
use self::map_pressure::MapPressure;
use self::metrics::NodeMetrics;
use self::report::{ReportOutlet, Reporter};
use crate::datapath::OpenDatapath;
use crate::datapath::view::NodeView;
use crate::node::{NodeContext, NodeSettings};
use crate::store::feeds::PREFIXES;

/// The flags for probes and metrics.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Files and ports")]
pub(crate) struct StatusArgs {
    /// Addresses for /healthz, /readyz and /metrics (repeatable, or separated by commas)
    ///
    /// Each address serves all three paths. Setting this flag replaces both defaults.
    #[arg(
        long,
        value_name = "IP:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:9879,0.0.0.0:9962"
    )]
    status_address: Vec<SocketAddr>,
}

/// Adds the tasks that publish the node report and serve `/healthz`, `/readyz` and `/metrics`.
///
/// This takes the report sections and the metrics registry out of `node`, so call it after all
/// other components have registered theirs.
///
/// # Errors
/// If an address is in use, or if the counters of the BPF maps cannot be read.
pub(crate) async fn start(
    node: &mut NodeContext<'_>,
    args: &StatusArgs,
    datapath: &mut OpenDatapath,
    map_sizes: MapSizes,
    outlet: ReportOutlet,
) -> anyhow::Result<()> {
    let crashes = helper_crashes(node.settings);
    node.report
        .add(move |report| report.crashes = crashes.recent(SystemTime::now()));
    proxy_quotas::start(node, datapath.view.clone());

    let map_usage = datapath
        .maps
        .take_usage()
        .context("bug: the map usage handle was already taken")?;
    let reporter = Reporter::new(
        node,
        datapath,
        MapPressure::new(map_usage, map_sizes)?,
        outlet,
    );

    let mut metrics = std::mem::take(&mut node.metrics);
    metrics.register_collector(Box::new(NodeMetrics {
        cluster: node.settings.local.cluster.clone(),
        view: datapath.view.clone(),
        reports: reporter.reports(),
    }));
    node.tasks.add_graceful("node report", |stop| async move {
        reporter.run(stop).await;
        Ok(())
    });

    let readiness = start_readiness_checks(node, datapath.view.clone());
    let server = StatusServer::bind(&args.status_address, readiness, metrics).await?;
    node.tasks.add("status server", server.run());

    Ok(())
}

pub(crate) fn helper_crashes(settings: &NodeSettings) -> HelperCrashes {
    HelperCrashes::new(&settings.proxy_folder().0, &settings.wireguard_folder())
}

/// Adds the task that updates the conditions of `/readyz` whenever the reconciler makes progress.
fn start_readiness_checks(node: &mut NodeContext<'_>, mut view: NodeView) -> Readiness {
    let mut readiness = Readiness::default();
    let store_check = readiness.add("store");
    let datapath_check = readiness.add("datapath");

    node.tasks.add("readiness", async move {
        loop {
            let status = view.status();
            let synced_feeds = status.synced_feeds;
            let all_feeds = PREFIXES.len();

            if synced_feeds == all_feeds {
                store_check.pass();
            } else {
                store_check.fail(format!("{synced_feeds} of {all_feeds} store prefixes read"));
            }
            if status.is_written {
                datapath_check.pass();
            } else {
                datapath_check.fail("BPF maps not up to date");
            }

            view.status_changed().await;
        }
    });

    readiness
}
