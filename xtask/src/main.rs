//! The `cargo xtask` developer commands, with one module per command.
//!
//! The logic lives in pure, unit-tested functions, and only thin wrappers start processes.
//! This is the first crate that new contributors compile, so it has few dependencies.

mod architecture;
mod archive;
mod bench;
mod cache;
mod cargo;
mod cargo_tool;
mod check;
mod commit_build;
mod demo;
mod dependencies;
mod docs;
mod fuzz;
mod images;
mod lab;
mod oci;
mod package;
mod process;
mod programs;
mod registry;
mod release;
mod setup;
mod soak;
mod test;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Development tasks for Landbridge
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  # Connect two clusters on this machine and watch them fail over
  cargo xtask demo

  # Run the tests whose names contain a word, then all checks of CI
  cargo xtask test failover
  cargo xtask check

  # Send packets between two clusters on Linux 6.1, in a virtual machine
  cargo xtask test --kernel 6.1";

#[derive(Subcommand)]
enum Command {
    Demo(demo::Args),
    Setup(setup::Args),
    Test(test::Args),
    Check(check::Args),
    Docs(docs::Args),
    Bench(bench::Args),
    Soak(soak::Args),
    Fuzz(fuzz::Args),
    Lab(lab::Args),
    Images(images::Args),
    Package(package::Args),
    Release(release::Args),
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Setup(args) => setup::run(&args).map(|()| ExitCode::SUCCESS),
        Command::Demo(args) => demo::run(args),
        Command::Test(args) => test::run(&args),
        Command::Check(args) => Ok(check::run(&args)),
        Command::Docs(args) => docs::run(&args).map(|()| ExitCode::SUCCESS),
        Command::Bench(args) => bench::run(args),
        Command::Soak(args) => soak::run(args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Lab(args) => lab::run(args),
        Command::Images(args) => images::run(&args),
        Command::Package(args) => package::run(&args),
        Command::Release(args) => release::run(&args).map(|()| ExitCode::SUCCESS),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
