//! Unpacks etcd into the cache. It is not installed, because the package would start a service.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, anyhow, bail, ensure};

use super::{
    apt,
    apt_sources::Mirror,
    etcd_version::{EtcdVersion, OLDEST_WANTED},
    packages,
};
use crate::{
    architecture::Architecture,
    cache::{LockedCache, PEERS},
    process::{self, CommandError},
};

/// The Debian releases to try for a newer etcd than the host's distribution provides, the most
/// stable first.
const NEWER_SUITES: [&str; 3] = ["trixie", "forky", "sid"];

/// Unpacks the distribution's etcd package into the cache, and returns the resulting folder.
pub(crate) fn unpack_own(locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let staging = locked.staging("etcd")?;
    let packages = apt::download(packages::ETCD_SERVER, staging.path())?;
    unpack(&packages, staging.path(), locked)
}

/// Unpacks etcd and etcdctl from a newer Debian release, and returns their folder.
///
/// # Errors
/// Fails if no release provides a usable etcd. The error lists the reason for each release.
pub(crate) fn unpack_newer(mirror: &Mirror, locked: &LockedCache<'_>) -> anyhow::Result<PathBuf> {
    let mut reasons = Vec::new();
    for suite in NEWER_SUITES {
        let staging = locked.staging(&format!("etcd-{suite}"))?;
        let names = [packages::ETCD_SERVER, packages::ETCD_CLIENT];
        let packages = apt::Release::open(mirror, suite, Architecture::host()?, staging.path())
            .and_then(|release| release.download(&names));
        let unpacked = packages.and_then(|packages| {
            let version = upstream_version(&packages)?;
            if version < OLDEST_WANTED {
                bail!("it has etcd {version}");
            }
            unpack(&packages, staging.path(), locked)
        });
        match unpacked {
            Ok(place) => return Ok(place),
            Err(error) => reasons.push(format!("{suite} {}", reason(&error))),
        }
    }
    Err(anyhow!(reasons.join("; ")))
}

/// Describes why etcd could not be taken from a Debian release. Network errors are shortened,
/// because they repeat for every release.
fn reason(error: &anyhow::Error) -> String {
    match error.downcast_ref::<CommandError>() {
        Some(error) if error.looks_unreachable() => "cannot be reached".to_owned(),
        _ => format!("failed: {error:#}"),
    }
}

fn unpack(
    packages: &[PathBuf],
    staging: &Path,
    locked: &LockedCache<'_>,
) -> anyhow::Result<PathBuf> {
    let version = upstream_version(packages)?;
    let tree = staging.join("tree");
    fs::create_dir(&tree).with_context(|| format!("cannot create {}", tree.display()))?;
    for package in packages {
        apt::unpack(package, &tree)?;
    }

    // Test that the binary starts, because it may need a newer libc.
    process::run_quietly(Command::new(tree.join("usr/bin/etcd")).arg("--version"))?;
    locked.publish(&tree, &Path::new(PEERS).join(version.folder()))
}

/// Returns the etcd version of the given package files. Fails if their versions differ.
fn upstream_version(packages: &[PathBuf]) -> anyhow::Result<EtcdVersion> {
    let mut versions = packages.iter().map(|package| {
        let version = apt::version_of(package)?;
        EtcdVersion::parse(&version).ok_or_else(|| {
            anyhow!(
                "unexpected version of the etcd package: {:?}",
                version.trim()
            )
        })
    });
    let first = versions.next().context("there are no packages")??;
    for other in versions {
        let other = other?;
        ensure!(
            other == first,
            "the packages have different versions, {first} and {other}"
        );
    }
    Ok(first)
}
