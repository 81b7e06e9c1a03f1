//! Runs the fault tests of the store's crates with many random seeds.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Seeds of the simulation per round.
const SIMULATION_SEEDS: u32 = 10_000;
/// Seeds per test with corrupt files or messages.
const GARBAGE_SEEDS: u32 = 50_000;
/// Seeds of tests with real members. Each takes about half a minute.
const REAL_SEEDS: u32 = 5;

/// Simulated clusters with random faults.
pub(crate) fn simulation(random: &mut fastrand::Rng) -> Result<()> {
    test(
        &["--package", "landbridge-kvstore-server", "--lib"],
        "simulation",
        "SIMULATION",
        SIMULATION_SEEDS,
        random,
    )
}

/// Corrupt files and messages.
pub(crate) fn garbage(random: &mut fastrand::Rng) -> Result<()> {
    test(
        &["--package", "landbridge-kvstore-server", "--test", "suite"],
        "api::garbage",
        "GARBAGE",
        GARBAGE_SEEDS,
        random,
    )?;
    test(
        &["--package", "landbridge-kvstore-server", "--lib"],
        "garbage",
        "GARBAGE",
        GARBAGE_SEEDS,
        random,
    )
}

/// Members in one process that lose connections, disks and data.
pub(crate) fn members(random: &mut fastrand::Rng) -> Result<()> {
    test(
        &["--package", "landbridge-kvstore-server", "--test", "faults"],
        "",
        "FAULT",
        REAL_SEEDS,
        random,
    )
}

/// Members as processes, on loopback and on the hosts of a lab.
pub(crate) fn processes(random: &mut fastrand::Rng) -> Result<()> {
    test(
        &["--package", "landbridge-kvstore", "--test", "standalone"],
        "faults::",
        "FAULT",
        REAL_SEEDS,
        random,
    )
}

/// Runs the tests whose names contain `filter`, with random seeds.
fn test(
    which: &[&str],
    filter: &str,
    seeds: &str,
    count: u32,
    random: &mut fastrand::Rng,
) -> Result<()> {
    run(command(which, filter, seeds, count, random))
}

pub(crate) fn run(mut command: Command) -> Result<()> {
    let status = command.status().context("cannot run cargo test")?;
    ensure!(
        status.success(),
        "a fault test failed: see the output above"
    );
    Ok(())
}

/// The command of `test`.
pub(crate) fn command(
    which: &[&str],
    filter: &str,
    seeds: &str,
    count: u32,
    random: &mut fastrand::Rng,
) -> Command {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut command = Command::new(cargo);
    command
        .args(["test", "--release"])
        .args(which)
        .args([filter, "--", "--nocapture"]);
    command.env(
        format!("LANDBRIDGE_{seeds}_FIRST_SEED"),
        random.u32(..).to_string(),
    );
    command.env(format!("LANDBRIDGE_{seeds}_SEEDS"), count.to_string());
    command
}
