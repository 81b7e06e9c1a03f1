//! Unpacks Debian's Unbound and BIND into the cache. They are not installed, because their packages would
//! start name servers on this machine.

use std::fs;
use std::path::{Path, PathBuf};

use super::apt;
use crate::cache::{Cache, LockedCache, PEERS};

const FOLDER: &str = "resolvers";

pub(super) fn are_unpacked(cache: &Cache) -> bool {
    cache.peers().join(FOLDER).is_dir()
}

/// Returns the folder that has `unbound` and `named` in `bin`.
pub(super) fn unpack(locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let staging = locked.staging(FOLDER)?;
    let unpacked = staging.path().join("unpacked");

    for name in ["unbound", "bind9"] {
        for package in apt::download(name, staging.path())? {
            apt::unpack(&package, &unpacked)?;
        }
    }

    let tree = staging.path().join("tree");
    fs::create_dir(&tree)?;
    fs::rename(unpacked.join("usr/sbin"), tree.join("bin"))?;
    locked.publish(&tree, &Path::new(PEERS).join(FOLDER))
}
