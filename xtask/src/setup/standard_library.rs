//! Installs Rust's standard library for another architecture.
//!
//! Debian's library is unpacked into the cache, because installing it would add a foreign
//! architecture to dpkg. Without Debian's compiler, rustup provides the library.

use std::{path::Path, process::Command};

use anyhow::Context;

use super::apt;
use crate::{
    architecture::{Architecture, debian_rust_version},
    cache::{LockedCache, PEERS},
    process,
};

pub(super) fn install(architecture: Architecture, locked: &LockedCache<'_>) -> anyhow::Result<()> {
    if let Some(version) = debian_rust_version() {
        return unpack_from_debian(architecture, &version, locked).context(
            "cannot get the library that fits the installed compiler: run `apt-get update` and \
             `apt-get install rustc-web`, then try again",
        );
    }

    let mut rustup = Command::new("rustup");
    process::run_quietly(rustup.args(["target", "add", &architecture.rust_target()]))?;
    Ok(())
}

/// Unpacks the library that fits version `debian_version` of the package `rustc-web`.
fn unpack_from_debian(
    architecture: Architecture,
    debian_version: &str,
    locked: &LockedCache<'_>,
) -> anyhow::Result<()> {
    let folder = architecture.library_folder(debian_version);
    let staging = locked.staging(&folder)?;

    // The package with the shared library has the Rust version in its name, such as 1.96.
    let rust_version: Vec<&str> = debian_version.split('.').take(2).collect();
    let packages = [
        format!("libstd-rust-web-dev={debian_version}"),
        format!(
            "libstd-rust-web-{}={debian_version}",
            rust_version.join(".")
        ),
    ];

    let unpacked = staging.path().join("unpacked");
    for package in apt::Release::of_system(architecture, staging.path())?.download(&packages)? {
        apt::unpack(&package, &unpacked)?;
    }
    locked.publish(&unpacked, &Path::new(PEERS).join(folder))?;
    Ok(())
}
