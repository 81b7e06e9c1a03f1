//! `clusterctl transit`: manages the pairs of clusters that may reach each other through a third one.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use landbridge_api::admin::{GetStatusResponse, SetTransitRequest};
use landbridge_output::{Listing, Mark, escaped, print_line};
use serde::Serialize;

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::runtime;
use crate::terminal::completion::clusters;
use crate::terminal::reading::{Answers, Reading, SUMMARY};

/// Manage the clusters that may reach each other through this one
///
/// A transit cluster forwards only for the pairs that it has allowed. `clusterctl connect --via`
/// allows the pair itself if you have credentials for the transit cluster.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Transit {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl transit allow cloud home shop
  clusterctl transit list cloud
  clusterctl transit revoke cloud home shop";

#[derive(Debug, Subcommand)]
enum Command {
    /// List the allowed pairs
    List(Reading),
    /// Allow two peers to reach each other through a cluster
    Allow(Pair),
    /// Stop forwarding for a pair. This interrupts its traffic unless it has a direct path
    Revoke(Pair),
}

#[derive(Args, Debug)]
struct Pair {
    /// Transit cluster: a kubeconfig context, a configured cluster name, or an admin API address
    #[arg(add = clusters())]
    cluster: String,
    /// Name of a connected cluster
    #[arg(add = clusters())]
    peer: String,
    /// Name of another connected cluster
    #[arg(add = clusters())]
    other_peer: String,
    #[command(flatten)]
    contexts: Contexts,
}

impl Transit {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            Command::List(reading) => reading.list(SUMMARY, "no transit is allowed", listing),
            Command::Allow(pair) => pair.set(true),
            Command::Revoke(pair) => pair.set(false),
        }
    }
}

impl Pair {
    fn set(self, allow: bool) -> anyhow::Result<ExitCode> {
        let context = self.contexts.find(&self.cluster)?;
        let pair = escaped(&format!("{} and {}", self.peer, self.other_peer));
        let request = SetTransitRequest {
            peer: self.peer,
            other_peer: self.other_peer,
            allow,
            dry_run: false,
        };

        runtime()?.block_on(async {
            let mut cluster = Cluster::open_for_change(context).await?;
            let response = cluster.api.set_transit(request).await;
            let response = response.map_err(|status| cluster.error(&status))?;

            let state = match (allow, response.into_inner().changed) {
                (true, true) => "now allows",
                (true, false) => "already allows",
                (false, true) => "no longer allows",
                (false, false) => "did not allow",
            };
            print_line(format_args!(
                "{} cluster {cluster} {state} transit between {pair}",
                Mark::Good
            ))?;
            Ok(ExitCode::SUCCESS)
        })
    }
}

#[derive(Serialize)]
struct AllowedPair<'a> {
    cluster: &'a str,
    peers: [&'a str; 2],
}

fn listing(answers: &Answers) -> anyhow::Result<Listing> {
    let mut list = Listing::new("TransitList", &["CLUSTER", "BETWEEN", "AND"], &[]);
    for pair in answers.clusters.iter().flat_map(allowed_pairs) {
        let names = [pair.cluster, pair.peers[0], pair.peers[1]].map(escaped);
        list.push(names.join("/"), &pair, names.to_vec())?;
    }
    Ok(list)
}

/// Returns each pair once. A pair is only allowed if each of the two peers has an entry for the other.
fn allowed_pairs(status: &GetStatusResponse) -> Vec<AllowedPair<'_>> {
    let mut pairs = Vec::new();
    for (index, first) in status.peers.iter().enumerate() {
        for second in &status.peers[index + 1..] {
            if first.transit_for.contains(&second.name) && second.transit_for.contains(&first.name)
            {
                pairs.push(AllowedPair {
                    cluster: &status.cluster,
                    peers: [&first.name, &second.name],
                });
            }
        }
    }
    pairs
}
