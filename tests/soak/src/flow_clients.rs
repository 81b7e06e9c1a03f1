//! 2,000 clients of the flow API that never read, during a flood of flows.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::control_plane::build_programs;

pub(crate) fn run(_: &mut fastrand::Rng) -> Result<()> {
    build_programs()?;
    let cargo = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut test = Command::new(cargo);
    test.args([
        "test",
        "--release",
        "--package",
        "landbridge-tests",
        "--test",
        "suite",
        "flow_relay::",
    ]);
    test.env("LANDBRIDGE_FLOW_CLIENTS", "2000")
        .env("LANDBRIDGE_FLOWS", "5000000");
    ensure!(
        test.status().context("cannot run cargo test")?.success(),
        "see the output above"
    );
    Ok(())
}
