//! `clusterctl rotate-keys`: replaces the WireGuard keys of nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;
use landbridge_api::admin::{GetStatusRequest, NodeStatus, RotateKeysRequest};
use landbridge_output::{Mark, eprintln, escaped, print_line};

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::terminal::cells::first_few;
use crate::terminal::completion::clusters;
use crate::{TimedOut, runtime};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Replace the WireGuard keys of nodes. No connection breaks
///
/// Each node creates a key, and changes to it when all nodes that it reaches have learned it. A node whose agent is down does so
/// when that is back. Nodes also replace their keys by themselves, every 30 days by default.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RotateKeys {
    /// A context of the kubeconfig, a name in the configuration, or the address of an admin API
    #[arg(add = clusters())]
    cluster: String,
    /// Only this node (repeatable) [default: all]
    #[arg(long, value_name = "NODE")]
    node: Vec<String>,
    /// Do not wait for other nodes. Those that do not know the new key have no traffic with its node until they do
    #[arg(long)]
    force: bool,
    /// Longest wait. The nodes go on after it
    #[arg(long, default_value = "1m", value_name = "DURATION")]
    timeout: humantime::Duration,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl rotate-keys paris

  # The key of a node was stolen
  clusterctl rotate-keys paris --node n1 --force";

impl RotateKeys {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let context = self.contexts.find(&self.cluster)?;
        runtime()?.block_on(async {
            let (start, mut cluster) = (Instant::now(), Cluster::open(context).await?);
            let started =
                cluster.api.rotate_keys(RotateKeysRequest { nodes: self.node, force: self.force }).await;
            let retired = started.map_err(|status| cluster.error(&status))?.into_inner().retired;
            if self.force {
                eprintln!(
                    "{} nodes whose agent or store is down have no traffic with these until they are back",
                    Mark::Warning
                );
            }
            loop {
                let status = cluster
                    .api
                    .get_status(GetStatusRequest { without_paths: true, without_services: true })
                    .await;
                let nodes = status.map_err(|status| cluster.error(&status))?.into_inner().nodes;
                let nodes = nodes
                    .iter()
                    .filter_map(|node| Some((node, *retired.get(&node.name)? != node.public_key)));
                let (done, old): (Vec<_>, Vec<_>) = nodes.partition(|(_, is_new)| *is_new);
                let (waiting, down): (Vec<_>, Vec<_>) =
                    old.into_iter().map(|(node, _)| node).partition(|node| node.reporting);
                if waiting.is_empty() && down.is_empty() {
                    let nodes = if done.len() == 1 {
                        "1 node has a new key"
                    } else {
                        &format!("{} nodes have new keys", done.len())
                    };
                    return print_line(format_args!(
                        "{} {nodes}, after {:.1} s",
                        Mark::Good,
                        start.elapsed().as_secs_f64()
                    ));
                }
                if waiting.is_empty() || start.elapsed() >= *self.timeout {
                    let all = done.len() + waiting.len() + down.len();
                    let text =
                        format!("{} of {all} nodes have new keys; {}", done.len(), reasons(&waiting, &down));
                    return Err(anyhow!(escaped(&text)).context(TimedOut));
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        })
    }
}

/// Explains why nodes still have their old keys.
fn reasons(waiting: &[&NodeStatus], down: &[&NodeStatus]) -> String {
    let names = |nodes: &[&NodeStatus]| {
        first_few(
            &nodes
                .iter()
                .map(|node| node.name.clone())
                .collect::<Vec<_>>(),
        )
    };
    let others: BTreeSet<_> = waiting
        .iter()
        .flat_map(|node| node.key_waits_for.clone())
        .collect();
    let waits = (!waiting.is_empty()).then(|| match &Vec::from_iter(others)[..] {
        [] => format!("{} will follow: see `clusterctl status`", names(waiting)),
        others => format!(
            "{} will follow when {} have learned the keys; check their agents and `clusterctl peers`",
            names(waiting),
            first_few(others)
        ),
    });
    let rest = (!down.is_empty())
        .then(|| format!("{} will follow when their agents report again", names(down)));
    waits.into_iter().chain(rest).collect::<Vec<_>>().join("; ")
}
