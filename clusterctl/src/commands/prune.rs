//! `clusterctl prune`: removes missing objects without the usual delay.

use std::process::ExitCode;

use clap::Args;
use landbridge_api::admin::PruneRequest;
use landbridge_output::{Mark, print_line};

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::runtime;

/// Remove objects that are missing all at once, without waiting
///
/// If ten or more, and over a fifth, of a cluster's pods, services, policies or nodes vanish at once, it keeps them for 30
/// seconds: its directory of manifests may be half copied. `clusterctl status` says so. If you have deleted them, this
/// command removes them now.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Prune {
    /// A context of the kubeconfig, a name in the configuration, or the address of an admin API
    cluster: String,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl prune paris";

impl Prune {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let context = self.contexts.find(&self.cluster)?;
        runtime()?.block_on(async {
            let mut cluster = Cluster::open(context).await?;
            let pruned = cluster.api.prune(PruneRequest {}).await;
            pruned.map_err(|status| cluster.error(&status))?;
            print_line(format_args!(
                "{} cluster {cluster} removes missing objects now",
                Mark::Good
            ))?;
            Ok(ExitCode::SUCCESS)
        })
    }
}
