//! `clusterctl nodes`: lists the nodes of clusters.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use landbridge_api::admin::{GetStatusRequest, GetStatusResponse, NodeStatus};
use landbridge_output::{Listing, Tone, escaped};

use crate::terminal::cells::{in_cluster, list, millis};
use crate::terminal::reading::{Answers, Reading};

/// List the nodes of clusters
///
/// Nodes measure reachability, round-trip time and packet loss with health probes, which take the
/// same path as pod traffic.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl nodes\n  clusterctl nodes a -o wide --watch")]
pub(crate) struct Nodes {
    #[command(flatten)]
    reading: Reading,
}

impl Nodes {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        self.reading
            .list(GetStatusRequest::default(), "no nodes found", listing)
    }
}

/// Builds the table of `clusterctl nodes`, with one row per node of each responding cluster.
pub(crate) fn listing(answers: &Answers) -> anyhow::Result<Listing> {
    let mut nodes = Listing::new(
        "NodeList",
        &[
            "CLUSTER",
            "NODE",
            "STATUS",
            "PODS",
            "REACHABLE NODES",
            "MAX RTT",
            "MAX LOSS",
        ],
        &[
            "AVOIDED NODES",
            "ADDRESS",
            "POD CIDR",
            "PROXY",
            "WIREGUARD",
            "BORDER",
            "DROPPED PACKETS",
        ],
    );
    for cluster in &answers.clusters {
        for node in &cluster.nodes {
            let name = escaped(&format!("{}/{}", cluster.cluster, node.name));
            nodes.push(
                name,
                &in_cluster(&cluster.cluster, node),
                cells(cluster, node),
            )?;
        }
    }
    Ok(nodes)
}

/// Formats the table row of one node, including the extra columns of `-o wide`.
fn cells(cluster: &GetStatusResponse, node: &NodeStatus) -> Vec<String> {
    // The status uses the same words as `kubectl get nodes`.
    let status = if node.reporting {
        Tone::Good.paint("Ready")
    } else {
        Tone::Bad.paint("NotReady")
    };
    let max_loss = match node.paths.iter().map(|path| path.loss_percent).max() {
        None => "-".to_owned(),
        Some(0) => "0 %".to_owned(),
        Some(percent) => Tone::Bad.paint(format!("{percent} %")),
    };
    let wireguard = if node.wireguard.is_empty() {
        "-".to_owned()
    } else {
        escaped(&node.wireguard)
    };

    vec![
        escaped(&cluster.cluster),
        escaped(&node.name),
        status,
        node.endpoints.to_string(),
        reachable_nodes_cell(node),
        millis(max_round_trip_micros(node)),
        max_loss,
        avoided_nodes_cell(node),
        escaped(&node.address),
        escaped(&node.pod_cidr),
        escaped(&node.proxy),
        wireguard,
        if node.is_border { "yes" } else { "-" }.to_owned(),
        drops_cell(node),
    ]
}

/// Formats how many other nodes answer the health probes of `node`, as `reachable/total`. In a
/// large mesh, the status lists only some nodes and gives totals for the rest, so both are added
/// up.
fn reachable_nodes_cell(node: &NodeStatus) -> String {
    let mut reachable_count = node.paths.iter().filter(|path| path.reachable).count();
    let mut total_count = node.paths.len();
    for paths in &node.omitted_paths {
        reachable_count += paths.replying as usize;
        total_count += paths.replying as usize + paths.silent as usize;
    }

    let text = format!("{reachable_count}/{total_count}");
    if reachable_count < total_count {
        Tone::Bad.paint(text)
    } else {
        text
    }
}

fn max_round_trip_micros(node: &NodeStatus) -> u32 {
    let listed_times = node.paths.iter().map(|path| path.round_trip_micros);
    let omitted_times = node
        .omitted_paths
        .iter()
        .map(|paths| paths.longest_round_trip_micros);
    listed_times.chain(omitted_times).max().unwrap_or(0)
}

/// Lists the nodes that are unreachable or have a faulty path, each with the reason.
fn avoided_nodes_cell(node: &NodeStatus) -> String {
    let avoided_paths = node
        .paths
        .iter()
        .filter(|path| !path.reachable || !path.fault.is_empty());
    list(avoided_paths.map(|path| {
        let reason = if path.reachable {
            path.fault.as_str()
        } else {
            "unreachable"
        };
        escaped(&format!("{}/{} {reason}", path.cluster, path.node))
    }))
}

/// Lists the number of dropped packets per reason.
fn drops_cell(node: &NodeStatus) -> String {
    let mut drops: BTreeMap<&str, u64> = BTreeMap::new();
    for drop in &node.drops {
        *drops.entry(&drop.name).or_default() += drop.packets;
    }
    list(
        drops
            .into_iter()
            .map(|(reason, packets)| format!("{packets} {}", escaped(reason))),
    )
}
