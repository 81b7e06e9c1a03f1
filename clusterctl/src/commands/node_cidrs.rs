//! `clusterctl node-cidrs`: changes the CIDRs in which a peer's node IPs are accepted.

use std::process::ExitCode;
use std::str::FromStr;

use clap::{ArgGroup, Args};
use landbridge_api::admin::{ChangeNodeCidrsRequest, ChangeNodeCidrsResponse};
use landbridge_kvstore_schema::IpPrefix;
use landbridge_output::{Mark, eprintln, escaped, print_line};

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::terminal::completion::clusters;
use crate::{REFUSED, runtime};

/// Change the allowed node CIDRs of a connected cluster
///
/// Traffic to a peer's node IPs is sent to that peer. `clusterctl connect` therefore pins the
/// peer's node subnets, and node IPs outside them are rejected. `clusterctl peers -o wide` shows
/// the CIDRs.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct NodeCidrs {
    /// Your cluster: a kubeconfig context, a configured cluster name, or an admin API address
    #[arg(add = clusters())]
    cluster: String,
    /// Name of the connected cluster
    #[arg(add = clusters())]
    peer: String,
    /// Allow nodes in these CIDRs
    #[arg(long, value_name = "CIDR", value_parser = cidr, value_delimiter = ',', group = "change")]
    add: Vec<IpPrefix>,
    /// No longer allow nodes in these CIDRs
    #[arg(long, value_name = "CIDR", value_parser = cidr, value_delimiter = ',', group = "change")]
    remove: Vec<IpPrefix>,
    /// Remove a CIDR even if it contains nodes. Their pods become unreachable
    #[arg(long, requires = "remove")]
    force: bool,
    #[command(flatten)]
    contexts: Contexts,
}

/// A node CIDR with a prefix shorter than this many bits triggers a warning when it is added,
/// because it covers more hosts than a cluster's nodes.
const WIDE_PREFIX_LEN: u8 = 16;

const EXAMPLES: &str = "\
Examples:
  # Cluster b gets a node pool in another subnet
  clusterctl node-cidrs a b --add 10.20.64.0/20";

/// Parses a CIDR, or a single address.
fn cidr(text: &str) -> Result<IpPrefix, <IpPrefix as FromStr>::Err> {
    text.parse().map(IpPrefix::host).or_else(|_| text.parse())
}

impl NodeCidrs {
    /// Adds and removes allowed node CIDRs of a peer, and prints the resulting list. Without
    /// `--force`, the cluster refuses a change that would cut off existing nodes of the peer.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let context = self.contexts.find(&self.cluster)?;
        let wide_cidrs: Vec<_> = self
            .add
            .iter()
            .filter(|cidr| cidr.len() < WIDE_PREFIX_LEN)
            .map(ToString::to_string)
            .collect();

        let peer = escaped(&self.peer);
        let force = self.force;
        let request = ChangeNodeCidrsRequest {
            peer: self.peer,
            add: self.add.iter().map(ToString::to_string).collect(),
            remove: self.remove.iter().map(ToString::to_string).collect(),
            force,
        };

        runtime()?.block_on(async {
            let mut cluster = Cluster::open_for_change(context).await?;
            let changed = cluster.api.change_node_cidrs(request).await;
            let ChangeNodeCidrsResponse { node_cidrs, refused_nodes } =
                changed.map_err(|status| cluster.error(&status))?.into_inner();

            let nodes = listed(&refused_nodes);
            if !refused_nodes.is_empty() && !force {
                eprintln!(
                    "{} nothing changed: {peer} has nodes at {nodes}; --add their subnets in the same command, or --force cuts them off",
                    Mark::Bad
                );
                return Ok(ExitCode::from(REFUSED));
            }

            print_line(format_args!(
                "{} cluster {cluster} accepts nodes of {peer} in {}",
                Mark::Good,
                listed(&node_cidrs)
            ))?;
            if !wide_cidrs.is_empty() {
                print_line(format_args!("  {peer} can now receive the traffic for any host in {}", listed(&wide_cidrs)))?;
            }
            if !refused_nodes.is_empty() {
                print_line(format_args!("  it rejects the nodes at {nodes}"))?;
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Formats CIDRs or IP addresses as a comma-separated list, escaped for the terminal.
pub(crate) fn listed(cidrs: &[String]) -> String {
    if cidrs.is_empty() {
        "no CIDR".to_owned()
    } else {
        escaped(&cidrs.join(", "))
    }
}
