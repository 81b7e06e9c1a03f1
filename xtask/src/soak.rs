//! `cargo xtask soak`: repeats random scenarios for a long time, or runs the tests of Kubernetes or etcd.

mod etcd;
mod upgrade;

use std::{
    ffi::OsString,
    process::{Command, ExitCode},
};

use clap::Parser as _;

use crate::{cargo, process, setup, workspace};

/// Repeat random scenarios for a given time, or run the tests of Kubernetes or etcd
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Duration of the random scenarios
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), required_unless_present = "rest")]
    minutes: Option<u32>,
    /// `upgrade`, `kubernetes` or `etcd` with its options, or more options of the scenarios, such as --seed 7
    #[arg(value_name = "ARGS", trailing_var_arg = true, allow_hyphen_values = true)]
    rest: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
  # Find failures and leaks by random scenarios
  cargo xtask soak --minutes 60

  # Run Kubernetes' own tests of services on a real Kubernetes with Landbridge
  cargo xtask soak kubernetes --focus '\\] Services '

  # Upgrade a mesh from an earlier commit under load, and roll its agents back
  cargo xtask soak upgrade

  # Run etcd's own tests of leases against the store
  cargo xtask soak etcd --focus Lease";

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    if args.rest.first().is_some_and(|first| first == "etcd") {
        return etcd::run(&etcd::Args::parse_from(args.rest));
    }
    if args.rest == ["upgrade"] {
        return upgrade::run();
    }
    if args.rest.first().is_some_and(|first| first == "kubernetes") {
        setup::install(&setup::KUBERNETES_TESTS)?;
        cargo::build_programs(&[&cargo::PROGRAMS[..], &["landbridge-soak"]].concat())?;
        let mut command = Command::new(workspace::target_dir().join("debug/landbridge-soak"));
        command.args(args.rest);
        return process::become_command(command);
    }
    let mut command = cargo::cargo();
    command.args(["run", "--release", "--package", "landbridge-soak", "--"]);
    command.args(args.minutes.map(|minutes| format!("--minutes={minutes}"))).args(args.rest);
    process::become_command(command)
}
