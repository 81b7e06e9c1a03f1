//! Two clusters on one machine: the harness of the end-to-end tests, and `clusterctl demo`.
//!
//! [`Mesh`] starts the clusters and sends requests between their pods. [`Demo`] is the program `landbridge-demo`, which
//! `clusterctl demo` and `cargo xtask lab` start: the playground of
//! `demo up`, the tour of `demo run`, commands for a [`landbridge_lab::Lab`], and the programs that the demo's pods run.

mod bond;
mod fair_queues;
mod fleet;
pub mod global_dns;
pub mod guides;
mod lab;
pub mod layer7;
mod load;
mod manifests;
mod map;
pub mod matrix;
mod mesh;
pub mod names;
mod outage;
mod playground;
mod requests;
mod router;
mod serve;
mod sites;
mod tour;
mod vpn;

use std::env;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use landbridge_output::OutputArgs;

pub use crate::bond::move_node_to_bond;
pub use crate::fair_queues::check_fair_queue_repair;
pub use crate::fleet::Fleet;
pub use crate::map::Map;
pub use crate::mesh::{Load, Mesh, WEB_PORT};
pub use crate::outage::Outage;
pub use crate::requests::{Answer, Request, Requests};
pub use crate::router::Router;
pub use crate::sites::{Site, Sites, forwarded_bytes};
pub use crate::vpn::{VpnKind, move_node_to_vpn};

/// Try Landbridge on this machine, without Kubernetes
///
/// Each node and pod is a network namespace on this machine. Requires root.
///
/// `up` starts two clusters with a sample shop, which keep running until `down`. Other commands
/// refer to them as `a` and `b`. `run` gives a tour of Landbridge, and cleans up afterwards.
#[derive(Parser)]
#[command(name = PROGRAM, after_help = EXAMPLES)]
pub struct Demo {
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    command: Command,
}

const PROGRAM: &str = "landbridge-demo";
/// Subcommands that only `cargo xtask lab` lists.
const FOR_DEVELOPERS: [&str; 4] = ["capture", "create", "load", "serve"];

const EXAMPLES: &str = "\
Examples:
  # Start two clusters, connect them, and drain one
  clusterctl demo up
  clusterctl connect a b
  clusterctl drain b
  clusterctl status

  # Add latency to the uplink of cluster b
  clusterctl demo link b --delay 50ms

  # Remove everything
  clusterctl demo down";

#[derive(Subcommand)]
enum Command {
    Up(playground::Up),
    Down(lab::Down),
    Requests(playground::RequestsArgs),
    Run(tour::Run),
    List(lab::List),
    Hosts(lab::Hosts),
    Exec(lab::Exec),
    Link(lab::LinkArgs),
    Capture(lab::CaptureArgs),
    #[command(alias = "lab")]
    Create(lab::Create),
    Clean(lab::Clean),
    Load(load::LoadArgs),
    Serve(serve::Serve),
    #[command(hide = true)]
    Relay(lab::Relay),
    #[command(hide = true)]
    Probe(matrix::ProbeArgs),
}

impl Demo {
    /// Reads the command line. Ends the program if it is invalid.
    pub fn from_command_line() -> Self {
        let command = if called_as().ends_with(PROGRAM) {
            Self::command().bin_name("cargo xtask lab")
        } else {
            let hide =
                |command: clap::Command, name| command.mut_subcommand(name, |tool| tool.hide(true));
            FOR_DEVELOPERS
                .into_iter()
                .fold(Self::command().bin_name("clusterctl demo"), hide)
        };
        Self::from_arg_matches(&command.get_matches()).unwrap_or_else(|error| error.exit())
    }

    /// # Errors
    /// If the subcommand fails.
    pub fn run(self) -> anyhow::Result<()> {
        self.output.apply();
        let outcome = match self.command {
            Command::Requests(command) => command.run(),
            Command::Run(command) => command.run(),
            Command::Up(command) => command.run(),
            Command::List(command) => command.run(),
            Command::Hosts(command) => command.run(),
            Command::Exec(command) => command.run(),
            Command::Link(command) => command.run(),
            Command::Capture(command) => command.run(),
            Command::Down(command) => command.run(),
            Command::Create(command) => command.run(),
            Command::Clean(command) => command.run(),
            Command::Load(command) => command.run(),
            Command::Serve(command) => command.run(),
            Command::Relay(command) => command.run(),
            Command::Probe(command) => command.run(),
        };
        if outcome.is_err() && landbridge_lab::is_ending() {
            // A signal is removing the lab, which caused the error. Let the signal end the process.
            landbridge_lab::wait_for_end();
        }
        outcome
    }
}

/// The first argument. `clusterctl demo` passes its own.
fn called_as() -> PathBuf {
    env::args_os()
        .next()
        .map_or_else(|| "clusterctl".into(), PathBuf::from)
}

/// The name by which the user calls `clusterctl`, for commands to copy.
fn program_name() -> String {
    let name = called_as();
    if name.ends_with(PROGRAM) {
        name.with_file_name("clusterctl")
    } else {
        name
    }
    .display()
    .to_string()
}

/// The runtime of the client and the server. One thread is enough, because both only wait.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")
}
