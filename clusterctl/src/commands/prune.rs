//! `clusterctl prune`: confirms a mass deletion of pods, services, policies or nodes, so that it
//! takes effect without the usual grace period.

use std::process::ExitCode;

use clap::Args;
use landbridge_api::admin::PruneRequest;
use landbridge_output::{Mark, print_line};

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::runtime;

/// Confirm a mass deletion of objects, skipping the grace period
///
/// If at least ten, and more than a fifth, of a cluster's pods, services, policies or nodes
/// disappear at once, they are kept for 30 seconds in case the manifest directory is only partially
/// copied. `clusterctl status` reports this. If the deletion was intended, this command removes the
/// objects immediately.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Prune {
    /// A kubeconfig context, a configured cluster name, or an admin API address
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
