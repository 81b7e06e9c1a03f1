//! Runs the gate with random seeds for the property tests and for the fuzzer of the datapath. The gate itself has fixed ones.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Packets for the fuzzer. With fewer, its checks of coverage would fail by chance.
const PACKETS: u32 = 1_000_000;

pub(crate) fn run(random: &mut fastrand::Rng) -> Result<()> {
    let seed = random.u64(..).to_string();
    let mut gate = Command::new(env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo")));
    gate.args(["xtask", "test"])
        .env("PROPTEST_RNG_SEED", &seed)
        .env("LANDBRIDGE_FUZZ_SEED", &seed);
    let status = gate
        .env("LANDBRIDGE_FUZZ_PACKETS", PACKETS.to_string())
        .status()
        .context("cannot run cargo")?;
    ensure!(
        status.success(),
        "a test failed with PROPTEST_RNG_SEED={seed} LANDBRIDGE_FUZZ_SEED={seed}: see the output above"
    );
    Ok(())
}
