//! Builds the programs of another commit, for tests and benchmarks that compare two versions.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};

use crate::{cache::Cache, cargo, process, workspace};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    Debug,
    Release,
}

impl Profile {
    /// The name of the profile's folder in a target directory.
    const fn folder_name(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Release => "release",
        }
    }
}

/// Returns a folder in the cache with all programs of `commit`. The first call takes minutes to build them.
pub(crate) fn cached(commit: &str, profile: Profile) -> anyhow::Result<PathBuf> {
    let name = format!("landbridge-{}-{}", &commit[..7], profile.folder_name());
    let destination = Cache::open()?.peers().join(name);

    if !destination.is_dir() {
        build(commit, profile, |_| Ok(()), &cargo::PROGRAMS, &destination)?;
    }
    Ok(destination)
}

/// Returns a separate target directory for other commits. In the usual one, cargo would mistake their
/// artifacts for current artifacts.
pub(crate) fn folder() -> PathBuf {
    workspace::target_dir().join("other-commits")
}

/// Builds `programs` from a Git commit, and replaces the folder `destination` with one that holds
/// the binaries. `edit` gets the folder with the sources, and may change them first.
pub(crate) fn build(
    commit: &str,
    profile: Profile,
    edit: impl FnOnce(&Path) -> anyhow::Result<()>,
    programs: &[&str],
    destination: &Path,
) -> anyhow::Result<()> {
    // Extract the sources into the cache folder outside the repository, because cargo refuses a
    // workspace that is nested in another workspace.
    let source = Cache::open()?.peers().join("commit-source");
    let staging = destination.with_extension("new");
    for directory in [&source, &staging] {
        let _ = fs::remove_dir_all(directory);
        fs::create_dir_all(directory)?;
    }

    extract_commit(commit, &source)?;
    edit(&source)?;

    let mut build = cargo::cargo();
    build
        .current_dir(&source)
        .env("CARGO_TARGET_DIR", folder())
        .env("CARGO_INCREMENTAL", "0");
    build
        .args(["build", "--workspace"])
        .args(programs.iter().flat_map(|program| ["--bin", program]));
    if profile == Profile::Release {
        build.arg("--release");
    }
    ensure!(build.status()?.success(), "cannot build commit {commit}");

    // Collect the binaries in a staging folder first, so that `destination` is never incomplete.
    for program in programs {
        fs::copy(
            folder().join(profile.folder_name()).join(program),
            staging.join(program),
        )?;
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
    .context("this needs the history of the repository: run `git fetch --unshallow`")?;

    process::run_quietly(
        Command::new("tar")
            .args(["--extract", "--touch", "--file"])
            .arg(&archive)
            .current_dir(source),
    )?;
    Ok(())
}
