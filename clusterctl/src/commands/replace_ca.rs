//! `clusterctl replace-ca`: replaces the CA of a cluster without an interruption.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use landbridge_api::admin::{FinishCaReplacementRequest, StartCaReplacementRequest};
use landbridge_output::{Mark, escaped, print_line};

use crate::client::admin::Cluster;
use crate::client::contexts::Contexts;
use crate::runtime;
use crate::terminal::cells::first_few;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long `--force` waits before it retires the old CA. By then, every running agent has
/// received the new CA.
const FORCE_AFTER: Duration = Duration::from_mins(5);

/// Rotate a cluster's CA without downtime
///
/// Creates a new CA, waits until all agents, apiservers and connected clusters use it, and then
/// stops trusting the old CA. On Kubernetes, this takes a few minutes. If you interrupt the
/// command, both CAs remain valid; run it again to resume.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ReplaceCa {
    /// A kubeconfig context, a configured cluster name, or an admin API address
    cluster: String,
    /// Keep trusting the old CA, for clients with certificates from
    /// `landbridge-apiserver certificate`. Reissue their certificates, then run the command again
    /// without this flag
    #[arg(long)]
    keep_old: bool,
    /// Wait at most 5 minutes. Agents and clusters that still use the old CA then lose access to the store
    #[arg(long, conflicts_with = "keep_old")]
    force: bool,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl replace-ca paris";

impl ReplaceCa {
    /// Creates a new CA, waits until all components use it, and then retires the old CA unless
    /// `--keep-old` is set.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let context = self.contexts.find(&self.cluster)?;
        runtime()?.block_on(async {
            let mut cluster = Cluster::open(context).await?;
            let started = cluster
                .api
                .start_ca_replacement(StartCaReplacementRequest {})
                .await;
            let ca_fingerprint = started
                .map_err(|status| cluster.error(&status))?
                .into_inner()
                .ca_fingerprint;
            print_line(format_args!(
                "{} cluster {cluster} has a new CA with the fingerprint {}",
                Mark::Good,
                escaped(&ca_fingerprint)
            ))?;

            // Keep trying to finish the replacement until nothing uses the old CA any more.
            let mut request = FinishCaReplacementRequest {
                ca_fingerprint,
                force: false,
                // A dry run reports who still uses the old CA, but does not retire it.
                dry_run: self.keep_old,
            };
            let start = Instant::now();
            let mut last_printed = Vec::new();
            loop {
                let finished = cluster.api.finish_ca_replacement(request.clone()).await;
                let waiting_for = finished
                    .map_err(|status| cluster.error(&status))?
                    .into_inner()
                    .waiting_for;
                if waiting_for.is_empty() {
                    break;
                }

                if waiting_for != last_printed {
                    print_line(format_args!(
                        "  waiting for {}",
                        escaped(&first_few(&waiting_for))
                    ))?;
                    last_printed = waiting_for;
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
                request.force = self.force && start.elapsed() >= FORCE_AFTER;
            }

            let result = if self.keep_old {
                "all agents, apiservers and connected clusters use it; the old one stays valid"
            } else {
                "the old CA is no longer valid"
            };
            print_line(format_args!("{} {result}", Mark::Good))?;
            Ok(ExitCode::SUCCESS)
        })
    }
}
