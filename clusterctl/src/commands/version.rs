//! `clusterctl version`: the versions of this program and of the clusters.

use std::process::ExitCode;

use clap::Args;
use landbridge_checks as checks;
use landbridge_output::{Mark, eprintln, escaped, print_line};

use crate::terminal::reading::{Asking, SUMMARY};
use crate::{PARTIAL, runtime};

/// Print the client and cluster versions
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl version\n  clusterctl version --client")]
pub(crate) struct Version {
    /// Only print the client version
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    asking: Asking,
}

impl Version {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        print_line(concat!("clusterctl: ", env!("CARGO_PKG_VERSION")))?;
        if self.client {
            return Ok(ExitCode::SUCCESS);
        }
        let answers = runtime()?.block_on(self.asking.ask(SUMMARY))?;
        for cluster in &answers.clusters {
            print_line(escaped(&format!(
                "cluster {}: {}",
                cluster.cluster, cluster.version
            )))?;

            if checks::Version::current()
                .find_skew(&cluster.version)
                .is_some()
            {
                eprintln!(
                    "{} cluster {} differs from this clusterctl by more than one minor version; use the clusterctl of its release",
                    Mark::Warning,
                    escaped(&cluster.cluster)
                );
            }
        }
        answers.report_unreachable();
        Ok(if answers.unreachable.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(PARTIAL)
        })
    }
}
