//! Unpacks Debian's FRR and BIRD into the cache. They are not installed, because their packages would
//! start routing daemons on this machine.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::apt;
use crate::cache::{Cache, LockedCache, PEERS};

const FOLDER: &str = "routers";

pub(super) fn are_unpacked(cache: &Cache) -> bool {
    cache.peers().join(FOLDER).is_dir()
}

/// Returns the folder that has BIRD in `bin`, and FRR in `lib/frr`.
pub(super) fn unpack(locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let staging = locked.staging(FOLDER)?;
    let unpacked = staging.path().join("unpacked");

    for name in ["bird2", "frr"] {
        for package in apt::download(name, staging.path())? {
            apt::unpack(&package, &unpacked)?;
        }
    }

    let tree = unpacked.join("usr");
    symlink("../sbin/bird", tree.join("bin/bird"))?;
    locked.publish(&tree, &Path::new(PEERS).join(FOLDER))
}
