//! `clusterctl bgp`: lists the routes that a node announces.

use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, Subcommand};
use landbridge_api::bgp::bgp_client::BgpClient;
use landbridge_api::bgp::{ListRoutesRequest, Route};
use landbridge_output::{Format, Listing, eprintln, escaped, print_paged};

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::commands::why::{Name, Target};
use crate::runtime;
use crate::terminal::completion::clusters;

/// Inspect what nodes announce with BGP
///
/// `status` shows the sessions with the routers.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Bgp {
    #[command(subcommand)]
    command: BgpCommand,
}

const EXAMPLES: &str = "\
Examples:
  # List the routes that node a1 of cluster a announces
  clusterctl bgp routes a/a1";

#[derive(Debug, Subcommand)]
enum BgpCommand {
    /// List the routes that a node announces in its established sessions
    Routes(Routes),
}

#[derive(Args, Debug)]
struct Routes {
    /// Node to query
    #[arg(value_name = "CLUSTER/NODE", add = clusters())]
    node: String,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    contexts: Contexts,
}

impl Bgp {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let BgpCommand::Routes(routes) = &self.command;
        routes.run()
    }
}

impl Routes {
    fn run(&self) -> anyhow::Result<ExitCode> {
        let is_cluster = |name: &str| self.contexts.find(name).is_ok();
        let Name::Node { cluster, node } = Target::parse(&self.node, is_cluster)?.name else {
            bail!("{}: use CLUSTER/NODE", self.node);
        };

        let routes = runtime()?.block_on(async {
            let cluster = Cluster::open(self.contexts.find(&cluster)?).await?;
            fetch(&cluster, node).await
        })?;
        print_paged(&listing(&routes)?.render(self.output, &[])?)?;

        if routes.is_empty() && self.output.is_for_people() {
            eprintln!(
                "the node announces no route; `clusterctl status {cluster}` shows its sessions"
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the routes that a node announces in its established sessions.
pub(super) async fn fetch(cluster: &Cluster, node: String) -> anyhow::Result<Vec<Route>> {
    let mut client = BgpClient::new(cluster.channel.clone()).max_decoding_message_size(usize::MAX);

    let response = client.list_routes(ListRoutesRequest { node }).await;
    let response = response.map_err(|status| cluster.error(&status))?;
    Ok(response.into_inner().routes)
}

fn listing(routes: &[Route]) -> anyhow::Result<Listing> {
    let mut list = Listing::new(
        "BgpRouteList",
        &["ROUTER", "PREFIX", "FOR", "PREFERENCE", "COMMUNITIES"],
        &[],
    );

    for route in routes {
        let preference = preference_cell(route);
        let communities = if route.communities.is_empty() {
            "-".to_owned()
        } else {
            route.communities.join(",")
        };

        let cells = [
            &route.router,
            &route.prefix,
            &route.origin,
            &preference,
            &communities,
        ];
        list.push(&route.prefix, route, cells.map(|cell| escaped(cell)).into())?;
    }
    Ok(list)
}

/// Formats a route's preference, such as `normal, 30.0 % of the traffic`.
fn preference_cell(route: &Route) -> String {
    if route.preference != "normal" {
        return route.preference.clone();
    }

    let preference = match route.local_preference {
        Some(local_preference) => local_preference.to_string(),
        None => route.preference.clone(),
    };
    match route.weight {
        Some(millionths) => {
            let percent = f64::from(millionths) / 10_000.0;
            format!("{preference}, {percent:.1} % of the traffic")
        }
        None => preference,
    }
}
