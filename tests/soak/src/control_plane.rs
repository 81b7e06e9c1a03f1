//! Connected clusters that lose replicas of the apiserver, disks, stores and certificates.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::kvstore_faults;

/// Seeds per round. Each takes about 15 minutes, because all certificates are renewed once.
const SEEDS: u32 = 1;

/// Builds the programs of Landbridge, which tests run.
pub(crate) fn build_programs() -> Result<()> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let status = Command::new(cargo)
        .args(["build", "--release", "--workspace", "--bins"])
        .status();
    ensure!(
        status.context("cannot run cargo build")?.success(),
        "the programs cannot be built"
    );
    Ok(())
}

pub(crate) fn run(random: &mut fastrand::Rng) -> Result<()> {
    build_programs()?;
    let which = ["--package", "landbridge-tests", "--test", "suite"];
    let mut test =
        kvstore_faults::command(&which, "control_plane::", "CONTROL_PLANE", SEEDS, random);
    // The shortest possible, so that each certificate is renewed during the test.
    test.env("LANDBRIDGE_APISERVER_CERTIFICATE_VALIDITY", "10m");
    kvstore_faults::run(test)
}
