//! Finds and installs the pinned versions of bpf-linker, cargo-nextest and cargo-fuzz.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use super::gather::on_path;
use crate::{
    cache::{Cache, LockedCache, TOOLS_BIN},
    cargo_tool::CargoTool,
    process,
};

/// The pinned bpf-linker version. All patch releases of a minor version accept the same arguments
/// and write the same BTF.
pub(crate) const BPF_LINKER_VERSION: &str = "0.13.0";

/// Describes how to build bpf-linker against the distribution's LLVM of version `llvm_major`.
pub(crate) fn bpf_linker(llvm_major: u32) -> CargoTool {
    let prefix = format!("/usr/lib/llvm-{llvm_major}");
    // Put the chosen LLVM first in `PATH`, because bpf-linker builds with the first `llvm-config`.
    let path = format!("{prefix}/bin:{}", env::var("PATH").unwrap_or_default());
    CargoTool {
        name: "bpf-linker",
        version: BPF_LINKER_VERSION,
        arguments: vec![
            "--no-default-features".into(),
            "--features".into(),
            format!("llvm-{llvm_major}"),
        ],
        variables: vec![("LLVM_PREFIX", prefix), ("PATH", path)],
        minutes: 1,
    }
}

/// The oldest cargo-nextest version that `.config/nextest.toml` accepts.
pub(crate) const NEXTEST_VERSION: &str = "0.9.132";
const NEXTEST: &str = "cargo-nextest";

/// Finds a cargo-nextest that is new enough, in the cache or in the PATH.
pub(crate) fn nextest(cache: &Cache) -> Option<PathBuf> {
    std::iter::once(cache.tools_bin().join(NEXTEST))
        .chain(on_path(NEXTEST))
        .find(|program| is_nextest(program))
}

fn is_nextest(program: &Path) -> bool {
    process::query(Command::new(program).arg("--version"))
        .is_some_and(|output| is_new_nextest(&output))
}

fn is_new_nextest(output: &str) -> bool {
    let numbers = |version: &str| -> Vec<u32> {
        version
            .split('.')
            .filter_map(|number| number.parse().ok())
            .collect()
    };
    output
        .split_whitespace()
        .nth(1)
        .is_some_and(|version| numbers(version) >= numbers(NEXTEST_VERSION))
}

/// Tries to install a prebuilt cargo-nextest from conda-forge into the cache. Returns its path, or
/// `None` if there is no conda client, the installation fails, or the binary does not run.
fn download_nextest(locked: &LockedCache<'_>) -> anyhow::Result<Option<PathBuf>> {
    let clients = ["micromamba", "mamba", "conda"];
    let Some(conda) = clients.into_iter().find_map(|name| on_path(name).next()) else {
        return Ok(None);
    };

    let staging = locked.staging("conda")?;
    let prefix = staging.path().join("prefix");
    let package = format!("{NEXTEST}={NEXTEST_VERSION}");
    let mut create = Command::new(conda);
    create.args(["create", "--yes", "--override-channels"]);
    create.args(["--channel", "conda-forge", &package, "--prefix"]);
    if process::run_quietly(create.arg(&prefix)).is_err() {
        return Ok(None);
    }

    let program = prefix.join("bin").join(NEXTEST);
    let cached_program = locked.publish(&program, &Path::new(TOOLS_BIN).join(NEXTEST));
    Ok(cached_program.ok().filter(|path| is_nextest(path)))
}

/// Installs cargo-nextest from conda-forge if possible, and otherwise builds it from source.
pub(crate) fn install_nextest(locked: &LockedCache<'_>) -> anyhow::Result<()> {
    if let Some(program) = download_nextest(locked)? {
        println!(
            "setup: installed {NEXTEST} {NEXTEST_VERSION} from conda-forge as {}",
            program.display()
        );
        return Ok(());
    }

    let arguments = vec![
        "--no-default-features".into(),
        "--features=default-no-update".into(),
    ];
    let tool = CargoTool {
        name: NEXTEST,
        version: NEXTEST_VERSION,
        arguments,
        variables: Vec::new(),
        minutes: 3,
    };
    tool.install(locked).map(drop)
}

pub(crate) const CARGO_FUZZ_VERSION: &str = "0.13.2";
const CARGO_FUZZ: &str = "cargo-fuzz";

/// Finds the pinned version of cargo-fuzz, in the cache or in the PATH.
pub(crate) fn cargo_fuzz(cache: &Cache) -> Option<PathBuf> {
    let is_pinned_version = |program: &PathBuf| {
        process::query(Command::new(program).arg("--version"))
            .is_some_and(|output| output.trim() == format!("{CARGO_FUZZ} {CARGO_FUZZ_VERSION}"))
    };

    std::iter::once(cache.tools_bin().join(CARGO_FUZZ))
        .chain(on_path(CARGO_FUZZ))
        .find(is_pinned_version)
}

pub(crate) fn install_cargo_fuzz(locked: &LockedCache<'_>) -> anyhow::Result<()> {
    let tool = CargoTool {
        name: CARGO_FUZZ,
        version: CARGO_FUZZ_VERSION,
        arguments: Vec::new(),
        variables: Vec::new(),
        minutes: 1,
    };
    tool.install(locked).map(drop)
}

/// Whether `program` is a bpf-linker of the pinned minor version. Running it also verifies that its
/// LLVM library can be loaded.
pub(crate) fn is_bpf_linker(program: &Path) -> bool {
    process::query(Command::new(program).arg("--version"))
        .is_some_and(|output| has_pinned_version(&output))
}

fn has_pinned_version(output: &str) -> bool {
    let version = output
        .trim()
        .strip_prefix("bpf-linker ")
        .unwrap_or_default();
    let minor = |version: &str| version.rsplit_once('.').map(|(minor, _)| minor.to_owned());
    minor(version).is_some_and(|found| Some(found) == minor(BPF_LINKER_VERSION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_versions_of_nextest_are_accepted() {
        assert!(
            is_new_nextest("cargo-nextest 0.9.132\nrelease: 0.9.132\n")
                && is_new_nextest("cargo-nextest 0.10.0 (abc)")
        );
        assert!(!is_new_nextest("cargo-nextest 0.9.99") && !is_new_nextest(""));
        let settings =
            std::fs::read_to_string(crate::workspace::root().join(".config/nextest.toml")).unwrap();
        assert!(settings.contains(&format!("nextest-version = \"{NEXTEST_VERSION}\"")));
    }

    #[test]
    fn all_patch_releases_of_the_pinned_minor_version_are_accepted() {
        assert!(has_pinned_version("bpf-linker 0.13.0\n"));
        assert!(has_pinned_version("bpf-linker 0.13.7\n"));
        for other in [
            "bpf-linker 0.12.0",
            "bpf-linker 0.130.0",
            "bpf-linker",
            "",
            "ld 0.13.0",
        ] {
            assert!(!has_pinned_version(other), "{other}");
        }
    }
}
