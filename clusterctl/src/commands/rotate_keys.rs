//! `clusterctl rotate-keys`: replaces the WireGuard keys of nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;
use landbridge_api::admin::{NodeStatus, RotateKeysRequest};
use landbridge_output::{Mark, eprintln, escaped, print_line};

use crate::client::admin::Cluster;
use crate::client::contexts::{ClusterContext, Contexts};
use crate::terminal::cells::first_few;
use crate::terminal::completion::clusters;
use crate::terminal::reading::SUMMARY;
use crate::{TimedOut, runtime};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Rotate the nodes' WireGuard keys without breaking connections
///
/// Each node generates a key, and switches to it once all reachable nodes have learned it. If a
/// node's agent is down, the key is rotated when the agent returns. Keys are also rotated
/// automatically, every 30 days by default.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RotateKeys {
    /// A kubeconfig context, a configured cluster name, or an admin API address
    #[arg(add = clusters())]
    cluster: String,
    /// Only rotate this node's key (repeatable) [default: all nodes]
    #[arg(long, value_name = "NODE")]
    node: Vec<String>,
    /// Do not wait for other nodes. They cannot exchange traffic with the node until they learn its
    /// new key
    #[arg(long)]
    force: bool,
    /// How long to wait. The rotation continues after the timeout
    #[arg(long, default_value = "1m", value_name = "DURATION")]
    timeout: humantime::Duration,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl rotate-keys paris

  # Replace a compromised node key
  clusterctl rotate-keys paris --node n1 --force";

impl RotateKeys {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let context = self.contexts.find(&self.cluster)?;
        runtime()?.block_on(self.rotate(context))
    }

    /// Starts the WireGuard key rotation, and polls the status until every affected node has a new
    /// key. Fails on timeout, or when only nodes whose agent is down still have their old key.
    async fn rotate(self, context: ClusterContext) -> anyhow::Result<()> {
        let start = Instant::now();
        let mut cluster = Cluster::open(context).await?;
        let request = RotateKeysRequest {
            nodes: self.node,
            force: self.force,
        };
        let response = cluster.api.rotate_keys(request).await;
        let retired_keys = response
            .map_err(|status| cluster.error(&status))?
            .into_inner()
            .retired;
        if self.force {
            eprintln!(
                "{} nodes whose agent or store is down cannot reach the rotated nodes until they recover",
                Mark::Warning
            );
        }

        loop {
            let status = cluster.api.get_status(SUMMARY).await;
            let nodes = status
                .map_err(|status| cluster.error(&status))?
                .into_inner()
                .nodes;

            let mut rotated_count: usize = 0;
            let mut waiting_nodes = Vec::new();
            let mut down_nodes = Vec::new();
            for node in &nodes {
                match retired_keys.get(&node.name) {
                    // Skip nodes that are not part of this key rotation.
                    None => {}
                    Some(retired_key) if *retired_key != node.public_key => rotated_count += 1,
                    Some(_) if node.reporting => waiting_nodes.push(node),
                    Some(_) => down_nodes.push(node),
                }
            }

            if waiting_nodes.is_empty() && down_nodes.is_empty() {
                let summary = if rotated_count == 1 {
                    "1 node has a new key"
                } else {
                    &format!("{rotated_count} nodes have new keys")
                };
                return print_line(format_args!(
                    "{} {summary}, after {:.1} s",
                    Mark::Good,
                    start.elapsed().as_secs_f64()
                ));
            }
            if waiting_nodes.is_empty() || start.elapsed() >= *self.timeout {
                let total_count = waiting_nodes.len() + down_nodes.len() + rotated_count;
                let text = format!(
                    "{rotated_count} of {total_count} nodes have new keys; {}",
                    reasons(&waiting_nodes, &down_nodes)
                );
                return Err(anyhow!(escaped(&text)).context(TimedOut));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Explains why nodes still have their old WireGuard keys. `waiting` lists the nodes with a running
/// agent, and `down` the nodes whose agent does not report.
fn reasons(waiting: &[&NodeStatus], down: &[&NodeStatus]) -> String {
    let names = |nodes: &[&NodeStatus]| {
        first_few(
            &nodes
                .iter()
                .map(|node| node.name.clone())
                .collect::<Vec<_>>(),
        )
    };
    let awaited_nodes: BTreeSet<_> = waiting
        .iter()
        .flat_map(|node| node.key_waits_for.clone())
        .collect();

    let mut reasons = Vec::new();
    if !awaited_nodes.is_empty() {
        reasons.push(format!(
            "{} will follow when {} have learned the keys; check their agents and `clusterctl peers`",
            names(waiting),
            first_few(&Vec::from_iter(awaited_nodes))
        ));
    } else if !waiting.is_empty() {
        reasons.push(format!(
            "{} will follow when all nodes have confirmed the keys, which can take minutes in a large mesh; see `clusterctl status`",
            names(waiting)
        ));
    }
    if !down.is_empty() {
        reasons.push(format!(
            "{} will follow when their agents report again",
            names(down)
        ));
    }
    reasons.join("; ")
}
