//! The entry point of `landbridge-wireguard`, which runs WireGuard in user space.

use std::process::ExitCode;

use clap::Parser;
use landbridge_wireguard::Args;
use tracing::error;

fn main() -> ExitCode {
    let args = Args::parse();
    if let Err(error) = args.log.init() {
        eprintln!("{error:#}");
        return ExitCode::from(2);
    }
    if let Err(error) = landbridge_wireguard::run(&args) {
        error!(error = format!("{error:#}"), "WireGuard failed");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
