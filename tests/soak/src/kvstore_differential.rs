//! Sends the same random requests to the store and to a real etcd, and compares the responses.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Seeds per round.
const SEEDS: u32 = 10;
/// Operations per seed, three times as many as in a normal test run.
const OPERATIONS: u32 = 30_000;

/// Runs the differential test of the store's crate with random seeds.
pub(crate) fn run(random: &mut fastrand::Rng) -> Result<()> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut command = Command::new(cargo);
    command.args([
        "test",
        "--release",
        "--package",
        "landbridge-kvstore-server",
        "--test",
        "suite",
    ]);
    command.args(["differential::ours_answers", "--", "--nocapture"]);
    command.env("LANDBRIDGE_TEST_FULL", "1");
    command.env("LANDBRIDGE_DIFF_FIRST_SEED", random.u32(..).to_string());
    command.env("LANDBRIDGE_DIFF_SEEDS", SEEDS.to_string());
    command.env("LANDBRIDGE_DIFF_OPS", OPERATIONS.to_string());
    let status = command.status().context("cannot run cargo test")?;
    ensure!(
        status.success(),
        "the responses of the store and etcd differ: see the output above"
    );
    Ok(())
}
