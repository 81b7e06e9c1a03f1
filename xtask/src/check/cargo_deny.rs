//! Checks licences, banned crates, sources and advisories of dependencies with cargo-deny. The rules are in
//! `deny.toml`.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use super::{
    report::{Outcome, Report},
    stream,
};
use crate::{cache::Cache, cargo, cargo_tool::CargoTool, process, workspace};

const VERSION: &str = "0.22.3";

/// Checks the dependencies of the workspace and of the BPF programs against `deny.toml` and the
/// security advisories, and records the results in `report`.
pub(crate) fn check(report: &mut Report) {
    let program = match program() {
        Ok(program) => program,
        Err(error) => {
            return report.record("dependencies", || {
                Outcome::Failed(format!("no cargo-deny: {error:#}"))
            });
        }
    };

    let workspace = workspace::root().join("Cargo.toml");
    let bpf_programs = workspace::bpf_programs_manifest();
    let rules = ["licenses", "bans", "sources"];
    report.record("dependencies", || {
        stream(deny(&program, &workspace).arg("check").args(rules))
    });

    report.record("dependencies, bpf/programs", || {
        if !bpf_programs.is_file() {
            return Outcome::Skipped("there is no bpf/programs/Cargo.toml".to_owned());
        }
        // Do not warn about unused entries in the licence allowlist, because the BPF programs have
        // only a few dependencies.
        stream(
            deny(&program, &bpf_programs)
                .args(["check", "--allow", "license-not-encountered"])
                .args(rules),
        )
    });

    report.record("advisories", || {
        check_advisories(&program, &[workspace, bpf_programs])
    });
}

/// Finds cargo-deny in the PATH or in the cache. Builds it if it is missing.
fn program() -> anyhow::Result<PathBuf> {
    let cache = Cache::open()?;
    let in_cache = cache.tools_bin().join("cargo-deny");
    for program in [PathBuf::from("cargo-deny"), in_cache] {
        if process::query(Command::new(&program).arg("--version")).is_some() {
            return Ok(program);
        }
    }

    let tool = CargoTool {
        name: "cargo-deny",
        version: VERSION,
        arguments: Vec::new(),
        variables: Vec::new(),
        minutes: 2,
    };
    tool.install(&cache.lock()?)
}

fn deny(program: &Path, manifest: &Path) -> Command {
    let mut command = cargo::with_cargo_environment(program);
    command.arg("--locked").arg("--manifest-path").arg(manifest);
    command
        .arg("--config")
        .arg(workspace::root().join("deny.toml"));
    command
}

/// Checks for security advisories. Skipped without access to the advisory database.
fn check_advisories(program: &Path, manifests: &[PathBuf]) -> Outcome {
    let manifests = manifests.iter().filter(|manifest| manifest.is_file());
    let mut outcome = Outcome::Ok;
    for (index, manifest) in manifests.enumerate() {
        if index == 0
            && let Err(error) = process::run_quietly(deny(program, manifest).args(["fetch", "db"]))
        {
            let text = error.to_string();
            let last = text.lines().last().unwrap_or_default().trim();
            return Outcome::Skipped(format!("cannot fetch the advisory database: {last}"));
        }

        let checked =
            stream(deny(program, manifest).args(["check", "--disable-fetch", "advisories"]));
        if checked != Outcome::Ok {
            outcome = checked;
        }
    }
    outcome
}
