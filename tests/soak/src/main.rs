//! Repeats random scenarios for a given time. Ends at the first failure or leak.

mod any_network;
mod cilium;
mod control_plane;
mod flow_clients;
mod gateway;
mod kubernetes;
mod kvstore_differential;
mod kvstore_faults;
mod lab_churn;
mod matrix;
mod mcs;
mod network_policy;
mod random_seeds;
mod release;
mod resources;
mod upgrade;

use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use landbridge_lab::{is_ending, wait_for_end};

use resources::Resources;

/// Repeat random scenarios for a given time
///
/// Ends at the first failure or resource leak. The error has the command that repeats it.
#[derive(Parser)]
#[command(name = "cargo xtask soak", bin_name = "cargo xtask soak", version)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Duration of the test
    #[arg(long, value_name = "N", required = true, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// Seed of the random choices [default: a random one]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
}

#[derive(Subcommand)]
enum Command {
    AnyNetwork(any_network::Args),
    Kubernetes(kubernetes::Args),
    Matrix(matrix::Args),
    Mcs(mcs::Args),
    Gateway(gateway::Args),
    NetworkPolicy(network_policy::Args),
    Cilium(cilium::Args),
    Upgrade(upgrade::Args),
    Release(release::Args),
}

/// A scenario uses this random generator for all choices, and cleans up after itself.
type Scenario = fn(&mut fastrand::Rng) -> Result<()>;

const SCENARIOS: [(&str, Scenario); 9] = [
    ("lab churn", lab_churn::run),
    ("random seeds", random_seeds::run),
    ("kvstore differential", kvstore_differential::run),
    ("kvstore simulation", kvstore_faults::simulation),
    ("kvstore garbage", kvstore_faults::garbage),
    ("kvstore faults", kvstore_faults::members),
    ("kvstore processes", kvstore_faults::processes),
    ("control plane", control_plane::run),
    ("flow clients", flow_clients::run),
];

fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = match &args.command {
        Some(Command::AnyNetwork(args)) => any_network::run(args),
        Some(Command::Kubernetes(args)) => kubernetes::run(args),
        Some(Command::Matrix(args)) => matrix::run(args),
        Some(Command::Mcs(args)) => mcs::run(args),
        Some(Command::Gateway(args)) => gateway::run(args),
        Some(Command::NetworkPolicy(args)) => network_policy::run(args),
        Some(Command::Cilium(args)) => cilium::run(args),
        Some(Command::Upgrade(args)) => upgrade::run(args),
        Some(Command::Release(args)) => release::run(args),
        None => run(&args),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if is_ending() {
                // Ctrl-C is removing the lab, which caused the error.
                wait_for_end();
            }
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    let minutes = args.minutes.context("--minutes is missing")?;
    let end = Instant::now() + Duration::from_secs(minutes * 60);
    let seed = args.seed.unwrap_or_else(|| {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |time| u64::from(time.subsec_nanos()))
    });
    println!("seed {seed}");
    let mut round = 0;
    let mut first = None;
    while Instant::now() < end {
        for (name, scenario) in SCENARIOS {
            let mut random = fastrand::Rng::with_seed(seed + round);
            scenario(&mut random).with_context(|| {
                format!(
                    "{name} failed in round {round}: repeat with --minutes 1 --seed {}",
                    seed + round
                )
            })?;
        }
        // The first round is the reference, because it includes everything that a process opens once.
        let now = Resources::of_this_process()?;
        first
            .get_or_insert(now)
            .check_not_exceeded(now)
            .with_context(|| format!("after round {round}"))?;
        round += 1;
    }
    println!("{round} rounds passed, 0 failed");
    Ok(())
}
