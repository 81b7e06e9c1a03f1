//! `cargo xtask lab`: runs test environments that use network namespaces, a real Kubernetes
//! cluster, or another kernel.

use std::{
    ffi::OsString,
    process::{Command, ExitCode},
};

use anyhow::anyhow;

use crate::{
    cargo, process,
    setup::{self, Extra, Linux},
    workspace,
};

/// Simulate hosts with network namespaces, run a Kubernetes cluster, or run a command on another
/// kernel
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// `kubernetes` with its options, `kernel` with a series and a command, or a command that `cargo xtask lab help` lists
    #[arg(
        value_name = "ARGS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    rest: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
  # Build hosts without Landbridge, and watch the packets of one
  cargo xtask lab create --clusters 3 --nodes 1
  cargo xtask lab capture a1

  # Run a Kubernetes cluster with Landbridge until Ctrl-C
  cargo xtask lab kubernetes

  # Run a command as root in a virtual machine with Linux 6.1, which sees the files of this one
  cargo xtask lab kernel 6.1 target/debug/clusterctl demo run

  # Remove labs of killed tests
  cargo xtask lab clean";

/// The name of the program that runs a command in a virtual machine with a chosen Linux kernel.
pub(crate) const GUEST: &str = "landbridge-guest";

pub(crate) fn run(Args { rest }: Args) -> anyhow::Result<ExitCode> {
    let (extra, program, arguments) = match &rest[..] {
        [first, options @ ..] if first == "kubernetes" => (
            Some(Extra::Kubernetes),
            "landbridge-kubernetes-lab",
            options.to_vec(),
        ),
        [first, arguments @ ..] if first == "kernel" => {
            let series = arguments
                .first()
                .map_or_default(|series| series.to_string_lossy());
            let linux = Linux::parse(&series)
                .map_err(|known| anyhow!("there is no kernel {series:?}: {known}"))?;
            (Some(Extra::Guest(linux)), GUEST, arguments.to_vec())
        }
        _ => (None, "landbridge-demo", rest),
    };

    setup::install(extra.as_slice())?;
    cargo::build_programs(&[&cargo::PROGRAMS[..], &[program]].concat())?;

    let mut command = Command::new(workspace::target_dir().join("debug").join(program));
    command.args(arguments);
    process::become_command(command)
}
