//! Unpacks Debian's OCI registry into the cache, for the test of a release. It is not installed,
//! because the package would start a service.

use std::path::{Path, PathBuf};

use super::apt;
use crate::cache::{Cache, LockedCache, PEERS};

const PACKAGE: &str = "docker-registry";

pub(super) fn is_unpacked(cache: &Cache) -> bool {
    cache.peers().join(PACKAGE).is_dir()
}

/// Returns the folder that has the files of the package.
pub(super) fn unpack(locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let staging = locked.staging(PACKAGE)?;
    let unpacked = staging.path().join("unpacked");
    for package in apt::download(PACKAGE, staging.path())? {
        apt::unpack(&package, &unpacked)?;
    }
    locked.publish(&unpacked.join("usr"), &Path::new(PEERS).join(PACKAGE))
}
