//! Unpacks Debian's PostgreSQL into the cache. It is not installed, because the package would start a
//! service.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::apt;
use crate::cache::{Cache, LockedCache, PEERS};

const FOLDER: &str = "postgresql";

pub(super) fn is_unpacked(cache: &Cache) -> bool {
    cache.peers().join(FOLDER).is_dir()
}

/// Returns the folder that has the programs in `bin`.
pub(super) fn unpack(locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let version = major_version()?;
    let staging = locked.staging(FOLDER)?;
    let unpacked = staging.path().join("unpacked");

    for name in ["postgresql", "postgresql-client"] {
        for package in apt::download(&format!("{name}-{version}"), staging.path())? {
            apt::unpack(&package, &unpacked)?;
        }
    }

    let tree = unpacked.join("usr");
    symlink(format!("lib/postgresql/{version}/bin"), tree.join("bin"))?;
    locked.publish(&tree, &Path::new(PEERS).join(FOLDER))
}

/// Returns the version in the names of the distribution's packages, such as "15".
fn major_version() -> anyhow::Result<String> {
    let output = Command::new("apt-cache")
        .args(["depends", "postgresql"])
        .output()?;

    let text = String::from_utf8_lossy(&output.stdout);
    let mut words = text.split_whitespace();
    let version = words.find_map(|word| word.strip_prefix("postgresql-")?.parse::<u8>().ok());
    Ok(version.context("apt knows no PostgreSQL")?.to_string())
}
