//! `clusterctl demo exec`: runs a program on a host of a lab.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;

use anyhow::Context;
use clap::Args;

use super::LabChoice;

/// Run a program on a node or in a pod
///
/// Exits with the program's exit code.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  clusterctl demo exec a/web-1 -- bash\n  clusterctl demo exec a1 -- ip route"
)]
pub(crate) struct Exec {
    #[command(flatten)]
    lab: LabChoice,
    /// A node such as a1, or a pod such as a/web-1
    host: String,
    /// Program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Exec {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let host = self.lab.host(&self.host)?;
        let (program, args) = self
            .command
            .split_first()
            .context("name a program to run after --")?;
        // The program replaces this process, so that signals and the exit code are its own.
        let error = host.command(program)?.args(args).exec();
        Err(error).with_context(|| format!("cannot run {}", program.display()))
    }
}
