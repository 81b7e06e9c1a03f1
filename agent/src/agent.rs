//! Sets up the node, starts each part of the agent, and runs the parts until the agent stops.

mod join;

use std::pin::pin;
use std::time::{Duration, Instant};

use landbridge_daemon::{PreparedTasks, metrics};
use landbridge_kvstore_client::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::Config;
use crate::datapath::OpenDatapath;
use crate::datapath::state_dir::StateDir;
use crate::datapath::writer::NetworkChanged;
use crate::host::netlink::Netlink;
use crate::host::node_network::NodeNetwork;
use crate::node::plan::NodePlan;
use crate::node::{NodeContext, ReportSections};
use crate::server::node_api::NodeSocket;
use crate::status::report::ReportOutlet;
use crate::{
    bgp, cni, edge, encryption, flows, health, preflight, server, services, status, store,
};

/// How long the setup is retried after the node's network has changed. While an administrator
/// reconfigures the network, the node may briefly lack an address or a default route.
const NETWORK_CHANGE_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs the agent until `shutdown` completes. Maps, programs and routes stay in the kernel afterwards.
///
/// If the node's network changes, the agent sets everything up again, as after a restart. Traffic
/// keeps flowing in the meantime.
///
/// # Errors
/// If the node lacks a requirement, if a step of the setup fails, or if a task fails or does not stop in time.
pub async fn run(config: Config, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
    let mut shutdown = pin!(async {
        shutdown.await;
        status::helper_crashes(&config.node).prepare_for_exit();
    });
    let mut setup_timeout = Duration::ZERO;

    loop {
        let tasks = tokio::select! {
            tasks = set_up_with_retries(&config, setup_timeout) => tasks?,
            () = &mut shutdown => return Ok(()),
        };

        match tasks.start().run_until(&mut shutdown).await {
            Err(error) if error.is::<NetworkChanged>() => {
                warn!(reason = %error.root_cause(), "setting up the node again");
                setup_timeout = NETWORK_CHANGE_TIMEOUT;
            }
            result => return result,
        }
    }
}

async fn set_up_with_retries(config: &Config, timeout: Duration) -> anyhow::Result<PreparedTasks> {
    let deadline = Instant::now() + timeout;
    let mut backoff = Backoff::default();

    loop {
        match Box::pin(set_up(config)).await {
            Err(error) if Instant::now() < deadline => {
                warn!(
                    error = format!("{error:#}"),
                    "cannot set up the node, will retry"
                );
            }
            result => return result,
        }
        sleep(backoff.failed()).await;
    }
}

/// Sets up interfaces, BPF programs and sockets, and returns the tasks that will use them.
async fn set_up(config: &Config) -> anyhow::Result<PreparedTasks> {
    let settings = &config.node;
    let netlink = Netlink::connect()?;
    let uplinks = preflight::check(config, &netlink, preflight::Purpose::Start).await?;
    let store = config.store.new_client()?;

    // The state directory and the socket have locks, which stop a second agent before it changes the node.
    let state = StateDir::open(&settings.state_dir)?;
    let socket = NodeSocket::bind(&settings.socket)?;

    let pods = Box::pin(join::join_cluster(config, &store, &uplinks, &state)).await?;
    let network = NodeNetwork::set_up(
        &netlink,
        &uplinks,
        pods,
        settings.routing,
        settings.has_node_routes,
        settings.ports,
        settings.mtu,
    )
    .await?;
    info!(%uplinks, pod_mtu = network.pod_mtu, "node network set up");

    let mut node = NodeContext {
        settings,
        store,
        uplinks,
        pods,
        network,
        plan: NodePlan::default(),
        report: ReportSections::default(),
        metrics: metrics::registry("agent", env!("CARGO_PKG_VERSION")),
        tasks: PreparedTasks::default(),
    };
    Box::pin(start_parts(&mut node, config, netlink, state, socket)).await?;

    Ok(node.tasks)
}

/// Starts the agent's components, each of which adds its tasks, metrics and section of the node
/// report.
async fn start_parts(
    node: &mut NodeContext<'_>,
    config: &Config,
    netlink: Netlink,
    state: StateDir,
    socket: NodeSocket,
) -> anyhow::Result<()> {
    let has_kept_datapath = config.datapath.has_pinned_objects();
    let key_epoch = watch::Sender::new(0);
    let records = store::start(
        node,
        &config.store,
        has_kept_datapath,
        key_epoch.subscribe(),
    );
    let probes = health::start(node, &config.health)?;
    let health = probes.results.clone();
    let mut datapath = OpenDatapath::open(node, &config.datapath, netlink, records, health).await?;

    services::start(node, &config.services, &mut datapath, probes.services)?;
    encryption::start(
        node,
        &config.encryption,
        &datapath,
        probes.results,
        probes.wireguard,
        key_epoch,
    )?;
    edge::start(node, &config.edge, &mut datapath)?;
    let speaker = bgp::start(node, &mut datapath, has_kept_datapath)?;
    cni::installation::start(node, config.cni_dirs.clone(), datapath.view.clone());

    let flows = flows::start(node, &config.hubble, &mut datapath)?;
    let tls = config.store.client.tls.clone();
    let outlet = ReportOutlet {
        latest: watch::Sender::default(),
        is_served: tls.is_some(),
    };
    let sources = server::Sources {
        flows: flows.recent,
        reports: outlet.latest.subscribe(),
        speaker,
    };
    server::start(node, &config.hubble, tls, &datapath, sources).await?;
    server::start_node_api(node, socket, &datapath, flows.live);

    // Start status reporting and the reconciler last. Status reporting publishes what the other
    // components have registered, and the reconciler takes ownership of all remaining BPF maps.
    let map_sizes = config.datapath.bpf.map_sizes();
    status::start(node, &config.status, &mut datapath, map_sizes, outlet).await?;
    Box::pin(datapath.start_reconciler(node, &config.datapath, state)).await
}
