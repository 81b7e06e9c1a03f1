//! `cargo xtask demo`: installs the tools, builds Landbridge and starts connected demo clusters.

use std::{
    ffi::OsString,
    process::{Command, ExitCode},
};

use crate::{cargo, images, process, setup, workspace};

/// Connect two clusters on this machine and show what Landbridge does
///
/// Installs missing tools, builds all programs, then runs `clusterctl demo run`. Needs root.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  # Start two clusters and leave them running
  cargo xtask demo up")]
pub(crate) struct Args {
    /// Use two real Kubernetes clusters, and install Landbridge on them
    ///
    /// Builds Kubernetes first, which needs Go and takes 15 minutes the first time.
    #[arg(long)]
    kubernetes: bool,
    /// Options for `clusterctl demo run`, or another `clusterctl demo` subcommand
    #[arg(
        value_name = "OPTIONS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    rest: Vec<OsString>,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut command = Command::new(workspace::target_dir().join("debug/clusterctl"));
    let is_command = args
        .rest
        .first()
        .is_some_and(|first| !first.as_encoded_bytes().starts_with(b"-"));
    command.arg("demo");
    if !is_command {
        command.arg("run");
    }

    setup::install(if args.kubernetes {
        &[setup::Extra::Kubernetes]
    } else {
        &[]
    })?;

    // Only the Kubernetes control plane needs the standalone store.
    let mut programs = cargo::PROGRAMS.to_vec();
    programs.retain(|program| args.kubernetes || *program != "landbridge-kvstore");
    cargo::build_programs(&programs)?;

    if args.kubernetes {
        images::write_debug()?;
        command.arg("--kubernetes");
    }

    command.args(args.rest);
    process::become_command(command)
}
