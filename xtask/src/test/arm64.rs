//! `cargo xtask test --arch arm64`: cross-compiles `tests/suite`, and runs tests of it in QEMU.
//!
//! nextest is not used, because it would boot a virtual machine for each test binary of the
//! workspace, only to list its tests.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{Args, run_libtest, verdict::Run};
use crate::{
    architecture::Architecture,
    cargo, lab, process,
    setup::{self, Extra, Linux},
    workspace,
};

/// The package of `tests/suite`.
const SUITE_PACKAGE: &str = "landbridge-tests";
/// The packages whose programs a mesh consists of.
const PROGRAM_PACKAGES: [&str; 6] = [
    "clusterctl",
    "landbridge-agent",
    "landbridge-apiserver",
    "landbridge-demo",
    "landbridge-proxy",
    "landbridge-wireguard",
];
/// The tests that run without a filter: two connected clusters, and what depends on the page size.
const DEFAULT_FILTERS: [&str; 2] = ["kernels::guest::", "page_size"];

/// Runs the selected tests once on each of `kernels`, and adds the results to `run`.
pub(super) fn run_tests(args: &Args, kernels: &[Linux], run: &mut Run) -> anyhow::Result<()> {
    let guests: Vec<Extra> = kernels.iter().copied().map(Extra::Guest).collect();
    setup::install(&guests)?;
    cargo::build_programs(&[lab::GUEST])?;
    let suite = build_suite()?;

    for linux in kernels {
        println!("test: running on Linux {}", linux.name());
        let mut guest = Command::new(workspace::target_dir().join("debug").join(lab::GUEST));
        guest.current_dir(workspace::root().join("tests"));
        guest.arg(linux.name()).arg(&suite).arg("--test-threads=1");

        if args.show_output {
            guest.arg("--nocapture");
        }
        if args.filters.is_empty() {
            guest.args(DEFAULT_FILTERS);
        }
        guest.args(&args.filters);

        args.set_variables(&mut guest);
        run_libtest(guest, run)?;
    }
    Ok(())
}

/// Builds the programs and `tests/suite` for arm64. Returns the path of the test binary.
fn build_suite() -> anyhow::Result<PathBuf> {
    let mut build = setup::install_compiler(Architecture::Arm64)?.cargo_build(&[]);
    build.args([
        "--bins",
        "--test",
        "suite",
        "--message-format=json-render-diagnostics",
    ]);
    for package in PROGRAM_PACKAGES.into_iter().chain([SUITE_PACKAGE]) {
        build.args(["--package", package]);
    }

    let output = build
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(
        output.status.success(),
        "`{}` failed",
        process::describe(&build)
    );

    // Other packages also have a test binary named `suite`, but their manifests are elsewhere.
    let manifest = workspace::root().join("tests/Cargo.toml");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|message| message["manifest_path"].as_str() == manifest.to_str())
        .filter(|message| message["target"]["name"] == "suite")
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .context("cargo has not reported the binary of tests/suite")
}
