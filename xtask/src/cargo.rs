//! Runs cargo without the environment variables of xtask's own build.
//!
//! `cargo xtask` is a `cargo run`, which sets variables that describe the xtask package. Rustup also sets the
//! toolchain. Neither must affect other builds.

use std::{env, path::Path, process::Command};

use crate::{process, workspace};

/// Returns cargo for this workspace, with the toolchain and settings of the user.
pub(crate) fn cargo() -> Command {
    with_cargo_environment(Path::new("cargo"))
}

/// Returns a command with the same environment as [`cargo`], for a program that runs cargo itself.
pub(crate) fn with_cargo_environment(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(workspace::root());
    remove_variables(&mut command, describes_a_package);
    command
}

/// The names of the Landbridge binaries: the cluster components, the CLI and the demo.
pub(crate) const PROGRAMS: [&str; 8] = [
    "clusterctl",
    "landbridge-agent",
    "landbridge-apiserver",
    "landbridge-cni",
    "landbridge-demo",
    "landbridge-kvstore",
    "landbridge-proxy",
    "landbridge-wireguard",
];

/// Builds the named binaries for this machine, with the same profile and features as the tests.
///
/// A debug build is good enough for network benchmarks, because packets are processed in the
/// kernel.
pub(crate) fn build_programs(programs: &[&str]) -> anyhow::Result<()> {
    let mut build = cargo();
    // Select the same dependency features as the tests, to avoid a rebuild. That takes
    // `--workspace` instead of `--package`, and `--examples`, which builds nothing but enables the
    // features of dev-dependencies.
    build.args(["build", "--workspace", "--examples"]);
    build.args(programs.iter().flat_map(|program| ["--bin", program]));
    process::run(&mut build)
}

/// Returns a `cargo` command for installing tools. Build settings in the environment are removed,
/// because they are meant for this workspace only.
pub(crate) fn cargo_for_install() -> Command {
    let mut command = Command::new("cargo");
    command.current_dir(workspace::root());
    remove_variables(&mut command, changes_a_build);
    command
}

fn remove_variables(command: &mut Command, unwanted: fn(&str) -> bool) {
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(unwanted) {
            command.env_remove(name);
        }
    }
}

/// Whether a variable describes the package that cargo runs or builds.
fn describes_a_package(name: &str) -> bool {
    const EXACT: [&str; 4] = [
        "CARGO",
        "CARGO_CRATE_NAME",
        "CARGO_PRIMARY_PACKAGE",
        "OUT_DIR",
    ];
    const PREFIXES: [&str; 4] = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "DEP_"];
    EXACT.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether an environment variable affects the result of a build, as opposed to only downloads and
/// caches.
fn changes_a_build(name: &str) -> bool {
    const KEPT: [&str; 6] = [
        "CARGO_HOME",
        "CARGO_NET_",
        "CARGO_HTTP_",
        "CARGO_REGISTR",
        "CARGO_SOURCE_",
        "CARGO_TERM_",
    ];
    let configures_cargo =
        name.starts_with("CARGO") && !KEPT.iter().any(|prefix| name.starts_with(prefix));
    let configures_rustc =
        name.starts_with("RUSTC") || name.starts_with("RUSTFLAGS") || name.starts_with("RUSTDOC");
    configures_cargo || configures_rustc || name == "RUSTUP_TOOLCHAIN" || describes_a_package(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_of_the_workspace_keep_the_users_settings() {
        for kept in [
            "CARGO_HOME",
            "CARGO_TARGET_DIR",
            "RUSTFLAGS",
            "RUSTUP_TOOLCHAIN",
            "CARGO_INCREMENTAL",
        ] {
            assert!(!describes_a_package(kept), "{kept}");
        }
        for removed in [
            "CARGO",
            "CARGO_MANIFEST_DIR",
            "CARGO_PKG_NAME",
            "CARGO_PRIMARY_PACKAGE",
            "OUT_DIR",
        ] {
            assert!(describes_a_package(removed), "{removed}");
        }
    }

    #[test]
    fn cargo_install_keeps_only_network_settings() {
        for kept in [
            "CARGO_HOME",
            "CARGO_HTTP_PROXY",
            "CARGO_REGISTRIES_MINE_INDEX",
            "RUSTUP_HOME",
            "PATH",
        ] {
            assert!(!changes_a_build(kept), "{kept}");
        }
        for removed in [
            "CARGO",
            "CARGO_BUILD_TARGET",
            "CARGO_ENCODED_RUSTFLAGS",
            "CARGO_PROFILE_DEV_LTO",
            "CARGO_TARGET_DIR",
            "RUSTC",
            "RUSTC_WRAPPER",
            "RUSTFLAGS",
            "RUSTUP_TOOLCHAIN",
        ] {
            assert!(changes_a_build(removed), "{removed}");
        }
    }
}
