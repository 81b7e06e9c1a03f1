//! `cargo xtask check`: the static checks of CI.

mod cargo_deny;
mod layers;
mod report;

use std::process::{Command, ExitCode};

use crate::{cargo, process, setup, workspace};
use report::{Outcome, Report};

/// Check format, layers, lints, licences, advisories and documentation, like CI
///
/// Runs all checks, even if one fails, and ends with a summary.
#[derive(clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(_: &Args) -> ExitCode {
    // Lints and documentation need the BPF programs, and these need the tools of setup.
    setup::install_or_warn(&[]);
    let mut report = Report::default();
    report.record("format", || {
        stream(cargo::cargo().args(["fmt", "--all", "--check"]))
    });
    report.record("format, bpf/programs", check_bpf_format);
    report.record("layers", check_layers);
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
    // Tests enable the loader's feature `trial` for the whole workspace, but releases are built without it.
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

fn check_layers() -> Outcome {
    match layers::violations(&workspace::root()) {
        Ok(lines) if lines.is_empty() => Outcome::Ok,
        Ok(lines) => Outcome::Failed(format!(
            "imports against the layers\n  {}",
            lines.join("\n  ")
        )),
        Err(error) => Outcome::Failed(format!("{error:#}")),
    }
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
