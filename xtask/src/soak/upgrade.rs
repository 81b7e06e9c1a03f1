//! `cargo xtask soak upgrade`: builds an earlier and a later version, and runs the scenario that moves between them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::{Context, ensure};

use crate::{cache::Cache, cargo, process, workspace};

/// The commit that the test upgrades from: the latest release, 0.1.0.
const EARLIER: &str = "e7d13a73287cbce5780269377127d81f9d5d9727";
/// The constants that are doubled in `HEAD` to simulate a future version: the schema version of the
/// BPF maps, and the size of one map. Each entry is a file and the start of the declaration.
const CHANGES: [(&str, &str); 2] = [
    ("bpf/maps/src/lib.rs", "pub const SCHEMA: u32 = "),
    ("bpf/maps/src/host.rs", "pub const EXEMPTIONS_LEN: u32 = "),
];

pub(super) fn run() -> anyhow::Result<ExitCode> {
    let earlier = Cache::open()?
        .peers()
        .join(format!("landbridge-{}-debug", &EARLIER[..7]));
    if !earlier.is_dir() {
        build(EARLIER, &[], &cargo::PROGRAMS, &earlier)?;
    }

    let later = folder().join("later");
    build("HEAD", &CHANGES, &["landbridge-agent"], &later)?;
    cargo::build_programs(&[&cargo::PROGRAMS[..], &["landbridge-soak"]].concat())?;

    let mut command = Command::new(workspace::target_dir().join("debug/landbridge-soak"));
    command
        .arg("upgrade")
        .arg("--earlier")
        .arg(earlier)
        .arg("--later")
        .arg(later);
    process::become_command(command)
}

/// Returns a separate build folder for the upgrade test. In the usual target directory, cargo would
/// mistake the artifacts of another version for current artifacts.
fn folder() -> PathBuf {
    workspace::target_dir().join("upgrade")
}

/// Builds `programs` from a Git commit, and replaces the folder `destination` with one that holds
/// the binaries. `changes` lists source constants to double first, which simulates a future
/// version.
fn build(
    commit: &str,
    changes: &[(&str, &str)],
    programs: &[&str],
    destination: &Path,
) -> anyhow::Result<()> {
    // Extract the sources into the cache folder outside the repository, because cargo refuses a
    // workspace that is nested in another workspace.
    let source = Cache::open()?.peers().join("upgrade-source");
    let staging = destination.with_extension("new");
    for directory in [&source, &staging] {
        let _ = fs::remove_dir_all(directory);
        fs::create_dir_all(directory)?;
    }

    extract_commit(commit, &source)?;
    double_constants(&source, changes)?;

    let mut build = cargo::cargo();
    build
        .current_dir(&source)
        .env("CARGO_TARGET_DIR", folder())
        .env("CARGO_INCREMENTAL", "0");
    build
        .args(["build", "--workspace"])
        .args(programs.iter().flat_map(|program| ["--bin", program]));
    ensure!(build.status()?.success(), "cannot build commit {commit}");

    // Collect the binaries in a staging folder first, so that `destination` is never incomplete.
    for program in programs {
        fs::copy(folder().join("debug").join(program), staging.join(program))?;
    }
    let _ = fs::remove_dir_all(destination);
    fs::rename(staging, destination)?;
    Ok(fs::remove_dir_all(source)?)
}

/// Extracts the files of a Git commit into the folder `source`.
fn extract_commit(commit: &str, source: &Path) -> anyhow::Result<()> {
    let archive = folder().join("source.tar");
    fs::create_dir_all(folder())?;
    process::run_quietly(
        Command::new("git")
            .current_dir(workspace::root())
            .args(["archive", commit, "--output"])
            .arg(&archive),
    )
    .context("the test needs the history of the repository: run `git fetch --unshallow`")?;

    process::run_quietly(
        Command::new("tar")
            .args(["--extract", "--touch", "--file"])
            .arg(&archive)
            .current_dir(source),
    )?;
    Ok(())
}

/// Simulates a future version by doubling constants, such as a BPF map size, in the source tree
/// `source`. Each of `changes` is a file and the text of a constant's declaration up to its value.
fn double_constants(source: &Path, changes: &[(&str, &str)]) -> anyhow::Result<()> {
    for (file, declaration) in changes {
        let text = fs::read_to_string(source.join(file))?;
        ensure!(
            text.contains(declaration),
            "{file} no longer has `{declaration}`: change CHANGES in {}",
            file!()
        );
        fs::write(
            source.join(file),
            text.replace(declaration, &format!("{declaration}2 * ")),
        )?;
    }
    Ok(())
}
