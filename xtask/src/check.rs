//! `cargo xtask check`: runs the same static checks as CI.

mod bindings;
mod cargo_deny;
mod layers;
mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context as _;

use crate::{cargo, process, setup, workspace};
use report::{Outcome, Report};

/// Check formatting, layering, lints, licences, advisories and documentation, as CI does
///
/// Runs all checks, even if one fails, and ends with a summary.
#[derive(clap::Args)]
pub(crate) struct Args {}

/// Runs every static check, even after a failure, and prints a summary of the results.
pub(crate) fn run(_: &Args) -> ExitCode {
    // Clippy and rustdoc compile the BPF programs, so install the BPF build tools first.
    setup::install_or_warn(&[]);

    let mut report = Report::default();
    report.record("format", || {
        stream(cargo::cargo().args(["fmt", "--all", "--check"]))
    });
    report.record("format, bpf/programs", check_bpf_format);
    report.record("format, xtask/launcher", || {
        check_launcher(&["fmt", "--check"])
    });
    report.record("layers", || check_sources(layers::violations));
    report.record("bindings", || check_sources(bindings::violations));

    report.record("lints", || {
        let arguments = [
            "clippy",
            "--workspace",
            "--all-targets",
            "--locked",
            "--",
            "--deny",
            "warnings",
        ];
        stream(cargo::cargo().args(arguments))
    });

    // Clippy also reports standard library functions that the launcher's old Rust version lacks.
    report.record("lints, xtask/launcher", || {
        check_launcher(&["clippy", "--locked", "--", "--deny", "warnings"])
    });

    // Also compile the BPF loader on its own, as releases do. In a workspace build, the tests
    // enable the loader's `trial` feature.
    report.record("loader without test features", || {
        stream(cargo::cargo().args(["check", "--package", "landbridge-bpf-loader", "--locked"]))
    });

    cargo_deny::check(&mut report);
    report.record("documentation", || {
        let arguments = ["doc", "--workspace", "--no-deps", "--locked"];
        stream(
            cargo::cargo()
                .args(arguments)
                .env("RUSTDOCFLAGS", "-Dwarnings"),
        )
    });

    println!();
    for line in report.lines() {
        println!("{line}");
    }
    if report.any_failed() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn check_bpf_format() -> Outcome {
    let manifest = workspace::bpf_programs_manifest();
    if !manifest.is_file() {
        return Outcome::Skipped("there is no bpf/programs/Cargo.toml".to_owned());
    }
    stream(
        cargo::cargo()
            .args(["fmt", "--check", "--manifest-path"])
            .arg(manifest),
    )
}

/// Runs cargo on the launcher, which is not part of the workspace.
fn check_launcher(arguments: &[&str]) -> Outcome {
    let launcher = workspace::root().join("xtask/launcher");
    stream(cargo::cargo().current_dir(launcher).args(arguments))
}

/// Runs a check that reads the source files of the workspace and returns a message for each violation.
fn check_sources(violations: fn(&Path) -> anyhow::Result<Vec<String>>) -> Outcome {
    match violations(&workspace::root()) {
        Ok(messages) if messages.is_empty() => Outcome::Ok,
        Ok(messages) => Outcome::Failed(format!("violations\n  {}", messages.join("\n  "))),
        Err(error) => Outcome::Failed(format!("{error:#}")),
    }
}

/// Returns the Rust source files below a folder, without build output.
fn rust_files(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;

    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() && !is_build_output(&path) {
            files.extend(rust_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }

    files.sort();
    Ok(files)
}

/// Whether cargo or npm has created a folder. A `target` folder that is not next to a manifest is
/// an ordinary module.
fn is_build_output(folder: &Path) -> bool {
    let is_cargo_output =
        folder.ends_with("target") && folder.with_file_name("Cargo.toml").exists();
    is_cargo_output || folder.ends_with("node_modules")
}

/// Runs a command and shows its output.
fn stream(command: &mut Command) -> Outcome {
    let shown = process::describe(command);
    println!("check: {shown}");
    match command.status() {
        Ok(status) if status.success() => Outcome::Ok,
        Ok(status) => Outcome::Failed(format!("`{shown}` ({status})")),
        Err(error) => Outcome::Failed(format!("cannot start `{shown}`: {error}")),
    }
}
