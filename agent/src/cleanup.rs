//! `landbridge-agent cleanup`: removes the datapath and the files that a stopped agent leaves
//! behind on a node.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, future};

use anyhow::Context;
use clap::Parser;
use landbridge_bpf_loader::Datapath;
use landbridge_daemon::{LogArgs, Readiness, StatusServer, Tasks, metrics, shutdown_signal};
use tokio::task::block_in_place;
use tracing::info;

use crate::config::Places;
use crate::datapath::state_dir::StateDir;
use crate::host::netlink::Netlink;
use crate::host::node_network::OVERLAY_INTERFACE;
use crate::host::proxy_namespace::PROXY_INTERFACE;
use crate::host::routes::{self, RouteChange};
use crate::services::address_announcer;

/// Remove the datapath, pod interfaces and agent files from this node
///
/// Pods lose connectivity unless another CNI provides their network. Stop the agent first. To
/// remove the CNI plugin, set both --cni flags.
#[derive(Debug, Parser)]
#[command(
    name = "landbridge-agent cleanup",
    bin_name = "landbridge-agent cleanup",
    version,
    after_help = EXAMPLE
)]
pub struct CleanupArgs {
    #[command(flatten)]
    places: Places,
    /// Unix socket of the agent, whose directory has its BGP sessions
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/run/landbridge/agent.sock"
    )]
    socket: PathBuf,
    /// Additional directory to delete (repeatable)
    #[arg(long, value_name = "DIR")]
    delete: Vec<PathBuf>,
    /// Keep running afterwards and serve /readyz at this address, for a `DaemonSet`
    #[arg(long, value_name = "IP:PORT")]
    status_address: Option<SocketAddr>,
    #[command(flatten)]
    pub log: LogArgs,
}

const EXAMPLE: &str = "\
Example:
  landbridge-agent cleanup --delete /run/landbridge --cni-bin-dir /opt/cni/bin --cni-conf-dir /etc/cni/net.d";

impl CleanupArgs {
    /// Removes the datapath and the agent's files from this node.
    ///
    /// # Errors
    /// Fails at the first item that cannot be removed. It is safe to run the cleanup again.
    pub async fn run(self) -> anyhow::Result<()> {
        let Some(status_address) = self.status_address else {
            return self.clean_up().await;
        };

        let signal = shutdown_signal().context("cannot listen for signals")?;
        let mut readiness = Readiness::default();
        let cleanup = readiness.add("cleanup");
        let registry = metrics::registry("agent", env!("CARGO_PKG_VERSION"));
        let server = StatusServer::bind(&[status_address], readiness, registry).await?;

        let mut tasks = Tasks::new();
        tasks.spawn_cancellable("status server", server.run());
        tasks.spawn_cancellable("cleanup", async move {
            self.clean_up().await?;
            cleanup.pass();
            future::pending().await
        });
        tasks
            .run_until(async { info!(signal = signal.await, "stopping") })
            .await
    }

    /// Removes the CNI plugin, interfaces, routes, BPF programs and directories that the agent
    /// created.
    async fn clean_up(&self) -> anyhow::Result<()> {
        let Places {
            bpf_dir, state_dir, ..
        } = &self.places;
        // The directory's lock proves that no agent is running, which would recreate everything.
        let state = StateDir::open(state_dir)?;

        // Routers have to stop sending traffic before the node stops forwarding it.
        crate::bgp::withdrawal::withdraw_all(&self.socket).await;

        if let Some(dirs) = self.places.cni_dirs() {
            dirs.remove()?;
        }

        let netlink = Netlink::connect()?;
        // Remove pod interfaces before their BPF programs, or they would let every packet through.
        // Interfaces that another CNI created (chaining mode) are left alone.
        for endpoint in state
            .endpoints()?
            .into_iter()
            .filter(|endpoint| endpoint.chained.is_empty())
        {
            netlink.remove_link(&endpoint.host_interface).await?;
        }

        for (destination, route) in routes::read(&netlink, routes::MAIN_TABLE).await? {
            routes::apply(
                &netlink,
                routes::MAIN_TABLE,
                RouteChange::Remove(destination, route),
            )
            .await?;
        }

        address_announcer::clean_up(&netlink).await?;
        netlink.remove_fair_queues().await?;
        netlink.remove_link(OVERLAY_INTERFACE).await?;
        crate::encryption::clean_up(&netlink).await?;
        // The proxy exits when its interface is gone.
        netlink.remove_link(PROXY_INTERFACE).await?;
        block_in_place(|| Datapath::remove(bpf_dir))?;

        drop(state);
        for directory in [bpf_dir, state_dir].into_iter().chain(&self.delete) {
            delete(directory)?;
        }
        info!("removed everything from this node");
        Ok(())
    }
}

fn delete(directory: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", directory.display()))
        }
        _ => Ok(()),
    }
}
