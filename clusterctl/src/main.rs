//! The command line of Landbridge. Each subcommand has a file of its own.

// The modules are grouped into layers, highest first. A module may import only from lower layers,
// which `cargo xtask check` enforces.

mod commands;
mod help;

mod terminal;

mod client;

use std::path::Path;
use std::process::ExitCode;
use std::{env, fmt};

use anyhow::Context as _;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::CompleteEnv;
use landbridge_daemon::name_service;
use landbridge_output::{OutputArgs, print_error};

use crate::commands::{
    bgp, bpf, certs, check, connect, connectivity, demo, disconnect, drain, drill, events, forward,
    install, invite, man_pages, node_cidrs, nodes, observe, peers, policy, prune, replace_ca,
    report, rotate_keys, services, status, top, transit, ui, why,
};
use crate::terminal::completion;

/// Connect Kubernetes clusters into one network
#[derive(Parser)]
#[command(name = "clusterctl", version, long_version = LONG_VERSION, after_help = EXAMPLES)]
struct Args {
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    command: Command,
}

/// The long version text identifies this program, because Kubernetes Cluster API also has a program
/// named `clusterctl`.
const LONG_VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    "\nThis is Landbridge's clusterctl, not the Cluster API tool of the same name."
);

const EXAMPLES: &str = "\
Examples:
  # Try Landbridge on this machine, without Kubernetes
  sudo clusterctl demo up

  # Install Landbridge on a Kubernetes cluster
  clusterctl install --wait --set cluster.name=paris

  # Connect two clusters by their kubeconfig contexts, and check the result
  clusterctl connect paris rome
  clusterctl status paris rome

  # Enable shell completion (zsh and fish are also supported)
  source <(COMPLETE=bash clusterctl)

Exit codes:
  0  success
  1  failure
  2  invalid usage
  3  the command found problems
  4  --wait took longer than --timeout
  5  some clusters did not respond
  6  refused, because it would harm a service";

#[derive(Subcommand)]
enum Command {
    Status(status::StatusArgs),
    Why(why::Why),
    Observe(Box<observe::Observe>),
    Ui(ui::Ui),
    Check(check::CheckArgs),
    Explain(check::Explain),
    Connectivity(connectivity::Connectivity),
    Report(report::Report),
    Events(events::Events),
    Services(services::Services),
    Top(top::Top),
    Nodes(nodes::Nodes),
    Peers(peers::Peers),
    Certs(certs::Certs),
    Policy(policy::Policy),
    Bpf(bpf::Bpf),
    Bgp(bgp::Bgp),
    Connect(connect::Connect),
    Disconnect(disconnect::Disconnect),
    Apply(connect::Apply),
    NodeCidrs(node_cidrs::NodeCidrs),
    Transit(transit::Transit),
    Invite(invite::Invite),
    Invites(invite::Invites),
    Join(invite::Join),
    Drain(drain::Drain),
    Undrain(drain::Undrain),
    Drill(drill::Drill),
    Forward(forward::Forward),
    Prune(prune::Prune),
    ReplaceCa(replace_ca::ReplaceCa),
    RotateKeys(rotate_keys::RotateKeys),
    Install(install::Install),
    Migrate(install::Migrate),
    FromCilium(install::FromCilium),
    Upgrade(install::Upgrade),
    Uninstall(install::Uninstall),
    Demo(demo::Demo),
    Version(commands::version::Version),
    #[command(hide = true)]
    ManPages(man_pages::ManPages),
}

/// Exit code: the command worked and found problems.
const PROBLEMS: u8 = 3;
/// Exit code: the command timed out while waiting for an operation to complete.
const TIMED_OUT: u8 = 4;
/// Exit code: some clusters did not respond.
const PARTIAL: u8 = 5;
/// Exit code: the command would harm a service, and needs `--force`.
const REFUSED: u8 = 6;

/// The error of a command whose `--wait` has taken longer than its `--timeout`.
#[derive(Debug)]
struct TimedOut;

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not ready in time")
    }
}

/// Creates the async runtime for commands that call clusters. One thread is enough, because the
/// commands mostly wait for I/O.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")
}

fn main() -> ExitCode {
    name_service::use_built_in_sources();

    // If a shell invoked this program for tab completion, print the candidates and exit.
    CompleteEnv::with_factory(Args::command).complete();
    let outcome = completion::answer_kubectl(&mut Args::command()).and_then(|is_completion| {
        if is_completion {
            Ok(ExitCode::SUCCESS)
        } else {
            parse().run()
        }
    });
    outcome.unwrap_or_else(|error| {
        print_error(&error);
        if error.is::<TimedOut>() {
            ExitCode::from(TIMED_OUT)
        } else {
            ExitCode::FAILURE
        }
    })
}

/// Reads the command line. Ends the program if it is invalid.
fn parse() -> Args {
    let mut command = help::with_command_groups(Args::command());
    // As a kubectl plugin, this program runs through the link `kubectl-landbridge`. Show the
    // plugin's command name in the help text in that case.
    let program = env::args_os().next().unwrap_or_default();
    if Path::new(&program)
        .file_name()
        .is_some_and(|name| name == "kubectl-landbridge")
    {
        command = command.bin_name("kubectl landbridge");
    }
    Args::from_arg_matches(&command.get_matches()).unwrap_or_else(|error| error.exit())
}

impl Args {
    /// Applies the global output flags, runs the subcommand, and returns its exit code.
    fn run(self) -> anyhow::Result<ExitCode> {
        self.output.apply();
        match self.command {
            Command::Status(status) => status.run(),
            Command::Why(why) => why.run(),
            Command::Observe(observe) => observe.run(),
            Command::Ui(ui) => ui.run().map(|()| ExitCode::SUCCESS),
            Command::Check(check) => check.run(),
            Command::Explain(explain) => explain.run(),
            Command::Connectivity(connectivity) => connectivity.run(),
            Command::Report(report) => report.run(),
            Command::Events(events) => events.run(),
            Command::Services(services) => services.run(),
            Command::Top(top) => top.run(),
            Command::Nodes(nodes) => nodes.run(),
            Command::Peers(peers) => peers.run(),
            Command::Certs(certs) => certs.run(),
            Command::Policy(policy) => policy.run(),
            Command::Bpf(bpf) => bpf.run(),
            Command::Bgp(bgp) => bgp.run(),
            Command::Connect(connect) => connect.run().map(|()| ExitCode::SUCCESS),
            Command::Disconnect(disconnect) => disconnect.run(),
            Command::Apply(apply) => apply.run(),
            Command::Invite(invite) => invite.run().map(|()| ExitCode::SUCCESS),
            Command::Invites(invites) => invites.run(),
            Command::Join(join) => join.run().map(|()| ExitCode::SUCCESS),
            Command::Drain(drain) => drain.run(),
            Command::Undrain(undrain) => undrain.run(),
            Command::Drill(drill) => drill.run(),
            Command::Forward(forward) => forward.run().map(|()| ExitCode::SUCCESS),
            Command::NodeCidrs(node_cidrs) => node_cidrs.run(),
            Command::Transit(transit) => transit.run(),
            Command::Prune(prune) => prune.run(),
            Command::ReplaceCa(replace_ca) => replace_ca.run(),
            Command::RotateKeys(rotate) => rotate.run().map(|()| ExitCode::SUCCESS),
            Command::Install(install) => install.run().map(|()| ExitCode::SUCCESS),
            Command::Migrate(migrate) => migrate.run().map(|()| ExitCode::SUCCESS),
            Command::FromCilium(assessment) => assessment.run(),
            Command::Upgrade(upgrade) => upgrade.run().map(|()| ExitCode::SUCCESS),
            Command::Uninstall(uninstall) => uninstall.run().map(|()| ExitCode::SUCCESS),
            Command::Demo(demo) => demo.run(&self.output).map(|never| match never {}),
            Command::Version(version) => version.run(),
            Command::ManPages(man_pages) => man_pages.run(),
        }
    }
}
