//! `cargo xtask soak`: repeats random scenarios for a long time, or tests with Kubernetes, Cilium or etcd.

mod etcd;
mod upgrade;

use std::{
    ffi::OsString,
    process::{Command, ExitCode},
};

use clap::Parser as _;

use crate::{cargo, images, process, setup, setup::Extra, workspace};

/// Repeat random scenarios for a given time, or test with Kubernetes, Cilium or etcd
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Duration of the random scenarios
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), required_unless_present = "rest")]
    minutes: Option<u32>,
    /// `matrix`, `upgrade`, `kubernetes`, `mcs`, `any-network`, `gateway`, `network-policy`, `cilium`, `release` or `etcd` with its options, or more options of the scenarios, such as --seed 7
    #[arg(
        value_name = "ARGS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    rest: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
  # Find failures and leaks by random scenarios
  cargo xtask soak --minutes 60

  # Check what every kind of client gets during every fault
  cargo xtask soak matrix

  # Run Kubernetes' own tests of services on a real Kubernetes with Landbridge
  cargo xtask soak kubernetes --focus '\\] Services '

  # Upgrade a mesh from an earlier commit under load, and roll its agents back
  cargo xtask soak upgrade

  # Run the conformance suite of the MCS API on two real clusters
  cargo xtask soak mcs

  # Connect three real clusters that have the same addresses
  cargo xtask soak any-network

  # Run the conformance suite of the Gateway API
  cargo xtask soak gateway

  # Run the conformance suite of ClusterNetworkPolicy
  cargo xtask soak network-policy

  # Connect to a real Cilium cluster, and replace Cilium at the end
  cargo xtask soak cilium

  # Install, connect and drill two clusters with the files of a release
  cargo xtask soak release target/releases/landbridge-0.1.0

  # Run etcd's own tests of leases against the store
  cargo xtask soak etcd --focus Lease";

/// Runs the test suite that the first argument names, after installing the software that the suite
/// needs. If no suite is named, runs the random scenarios in a release build.
pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    // Every suite builds Landbridge.
    setup::install(&[])?;

    if args.rest.first().is_some_and(|first| first == "etcd") {
        return etcd::run(&etcd::Args::parse_from(args.rest));
    }
    if args.rest == ["upgrade"] {
        return upgrade::run();
    }

    let suite = args.rest.first().and_then(|first| first.to_str());
    let extras: &[Extra] = match suite {
        Some("matrix") => &[Extra::Routers, Extra::Resolvers],
        Some("kubernetes") => &setup::KUBERNETES_TESTS,
        Some("mcs") => &[Extra::Kubernetes, Extra::Programs(&setup::MCS_TESTS)],
        Some("gateway") => &[Extra::Kubernetes, Extra::Programs(&setup::GATEWAY_TESTS)],
        Some("network-policy") => &[
            Extra::Kubernetes,
            Extra::Programs(&setup::NETWORK_POLICY_TESTS),
        ],
        Some("cilium") => &setup::CILIUM_CLUSTER,
        Some("any-network" | "release") => &[Extra::Kubernetes],
        _ => &[],
    };
    let is_named_suite = !extras.is_empty();
    if is_named_suite {
        setup::install(extras)?;
        cargo::build_programs(&[&cargo::PROGRAMS[..], &["landbridge-soak"]].concat())?;
        let needs_image = matches!(
            suite,
            Some("any-network" | "mcs" | "gateway" | "network-policy" | "cilium")
        );
        if needs_image {
            images::write_debug()?;
        }

        let mut command = Command::new(workspace::target_dir().join("debug/landbridge-soak"));
        command.args(args.rest);
        return process::become_command(command);
    }

    let mut command = cargo::cargo();
    command.args(["run", "--release", "--package", "landbridge-soak", "--"]);
    command
        .args(args.minutes.map(|minutes| format!("--minutes={minutes}")))
        .args(args.rest);
    process::become_command(command)
}
