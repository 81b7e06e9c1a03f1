//! `clusterctl nodes`: lists the nodes of clusters.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use landbridge_api::admin::{GetStatusRequest, GetStatusResponse, NodeStatus, OmittedPaths};
use landbridge_output::{Listing, Tone, escaped};

use crate::terminal::cells::{in_cluster, list, millis};
use crate::terminal::reading::{Answers, Reading};

/// List the nodes of clusters
///
/// Nodes measure reachability, round-trip times and loss with probes that take the path of pod traffic.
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

fn cells(cluster: &GetStatusResponse, node: &NodeStatus) -> Vec<String> {
    let omitted = |count: fn(&OmittedPaths) -> u32| -> usize {
        node.omitted_paths
            .iter()
            .map(|paths| count(paths) as usize)
            .sum()
    };
    let replying = omitted(|paths| paths.replying);
    let reachable = node.paths.iter().filter(|path| path.reachable).count() + replying;
    let all = node.paths.len() + replying + omitted(|paths| paths.silent);
    let longest = node
        .omitted_paths
        .iter()
        .map(|paths| paths.longest_round_trip_micros);
    let slowest = node
        .paths
        .iter()
        .map(|path| path.round_trip_micros)
        .chain(longest)
        .max()
        .unwrap_or(0);
    let mut drops: BTreeMap<&str, u64> = BTreeMap::new();
    for drop in &node.drops {
        *drops.entry(&drop.name).or_default() += drop.packets;
    }
    let drops = drops
        .into_iter()
        .map(|(reason, packets)| format!("{packets} {}", escaped(reason)));
    let avoided = node
        .paths
        .iter()
        .filter(|path| !path.reachable || !path.fault.is_empty())
        .map(|path| {
            escaped(&format!(
                "{}/{} {}",
                path.cluster,
                path.node,
                if path.reachable {
                    &path.fault
                } else {
                    "unreachable"
                }
            ))
        });
    let reachable_nodes = format!("{reachable}/{all}");
    vec![
        escaped(&cluster.cluster),
        escaped(&node.name),
        // As in `kubectl get nodes`.
        if node.reporting {
            Tone::Good.paint("Ready")
        } else {
            Tone::Bad.paint("NotReady")
        },
        node.endpoints.to_string(),
        if reachable < all {
            Tone::Bad.paint(reachable_nodes)
        } else {
            reachable_nodes
        },
        millis(slowest),
        match node.paths.iter().map(|path| path.loss_percent).max() {
            None => "-".to_owned(),
            Some(0) => "0 %".to_owned(),
            Some(percent) => Tone::Bad.paint(format!("{percent} %")),
        },
        list(avoided),
        escaped(&node.address),
        escaped(&node.pod_cidr),
        escaped(&node.proxy),
        if node.wireguard.is_empty() {
            "-".to_owned()
        } else {
            escaped(&node.wireguard)
        },
        list(drops),
    ]
}
