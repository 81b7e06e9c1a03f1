//! The entry point of the node agent and of its commands `monitor`, `cleanup` and `mount-bpffs`.

use std::env;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use landbridge_agent::agent;
use landbridge_agent::bpffs::MountArgs;
use landbridge_agent::cleanup::CleanupArgs;
use landbridge_agent::config::{Args, Config};
use landbridge_agent::flows::monitor::MonitorArgs;
use landbridge_agent::preflight;
use landbridge_daemon::chart::translate_flags;
use landbridge_daemon::{name_service, shutdown_signal};
use tracing::{error, info};

/// Runs a command, the `--check` preflight, or otherwise the agent itself.
#[tokio::main]
async fn main() -> ExitCode {
    name_service::use_built_in_sources();

    // The commands are not clap subcommands, because the agent's required flags do not apply to
    // them.
    let command = env::args_os().nth(1).unwrap_or_default();
    if command == "monitor" {
        return exit_code(MonitorArgs::parse_from(env::args_os().skip(1)).run().await);
    }
    if command == "mount-bpffs" {
        return exit_code(MountArgs::parse_from(env::args_os().skip(1)).run());
    }
    if command == "cleanup" {
        let args = CleanupArgs::parse_from(env::args_os().skip(1));
        let initialized = args.log.init();
        return exit_code(match initialized {
            Ok(()) => Box::pin(args.run()).await,
            failed => failed,
        });
    }

    let args = Args::parse();
    if args.check {
        return exit_code(Box::pin(check(args)).await);
    }
    if let Err(error) = args.log.init() {
        eprintln!("{error:#}");
        return ExitCode::from(2);
    }

    match Box::pin(run(args)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!(error = format!("{error:#}"), "agent failed");
            ExitCode::FAILURE
        }
    }
}

fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let message = format!("{error:#}");
            eprintln!("{}", translate_flags(&message));
            ExitCode::FAILURE
        }
    }
}

async fn check(args: Args) -> anyhow::Result<()> {
    preflight::check_only(&Config::try_from(args)?).await
}

async fn run(args: Args) -> anyhow::Result<()> {
    let config = Config::try_from(args)?;
    let signal = shutdown_signal().context("cannot listen for signals")?;
    let shutdown = async move {
        info!(
            signal = signal.await,
            "agent stopping, the datapath keeps its state"
        );
    };
    Box::pin(agent::run(config, shutdown)).await
}
