//! The entry point of the L7 proxy that runs on each node.

use std::process::ExitCode;

use clap::Parser;
use landbridge_proxy::{Args, MeteringAllocator};
use tracing::error;

#[global_allocator]
static ALLOCATOR: MeteringAllocator = MeteringAllocator;

fn main() -> ExitCode {
    let args = Args::parse();
    if let Err(error) = args.log.init() {
        eprintln!("{error:#}");
        return ExitCode::from(2);
    }
    if let Err(error) = landbridge_proxy::run(&args) {
        error!(error = format!("{error:#}"), "proxy failed");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
